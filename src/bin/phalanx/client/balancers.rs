//! Formats the list of balancers.

use crate::{
    client::{
        protocol::{BalancerList, BalancerRow, SummaryLevel},
        show::{TextTable, has_colours, has_text, painted, plural},
    },
    report::Report,
};

pub(super) fn list(answer: &BalancerList) -> Report {
    let all = &answer.balancers;
    let troubled = all.iter().filter(|row| row.level != SummaryLevel::Ok).count();
    let report = match (plural(all.len(), "balancer"), troubled) {
        (count, _) if all.is_empty() => {
            Report::new("balancers", count).next("connect one: docs/balancers.md")
        }
        (count, 0) => Report::new("balancers", format!("{count}: all answer, obey and are up to date")),
        (count, _) => Report::new("balancers", format!("{count}: {troubled} not following the fleet")),
    };
    rows(&all.iter().collect::<Vec<_>>(), has_colours()).into_iter().fold(report, Report::line).fields(answer)
}

/// The table with its header; nothing if there are no balancers.
pub(super) fn rows(all: &[&BalancerRow], colours: bool) -> Vec<String> {
    let mut table = TextTable::new(&["BALANCER", "CONDITION", "ZONE", "BACKENDS", "OPEN", "DETAIL"]);
    for row in all {
        let numbers = [
            row.zone.clone(),
            row.backends.map(|count| count.to_string()),
            row.open.map(|count| count.to_string()),
        ];
        let cells = [format!("{}/{}", row.node_id, row.balancer), row.condition.to_string()].into_iter();
        table.row(
            cells.chain(numbers.map(|cell| cell.unwrap_or_else(|| "-".into()))).chain([row.why.clone()]),
        );
    }
    let levels = std::iter::once("")
        .chain(all.iter().map(|row| if row.level == SummaryLevel::Ok { "" } else { row.level.as_str() }));
    levels
        .zip(table.lines())
        .filter(|_| !all.is_empty())
        .map(|(level, line)| painted(level, &line, colours))
        .collect()
}

pub(super) fn matches(row: &BalancerRow, filter: &str) -> bool {
    let (name, condition) = (format!("{}/{}", row.node_id, row.balancer), row.condition.to_string());
    has_text([&name, &condition].into_iter().chain(&row.zone), filter)
}
