//! Formats the list of balancers.

use phalanx::lb::BalancerCondition;

use crate::{
    client::{
        protocol::{BalancerList, BalancerRow, SummaryLevel},
        show::{has_colours, has_text, painted, plural, table},
    },
    report::Report,
};

pub(super) fn list(answer: &BalancerList) -> Report {
    let all = &answer.balancers;
    let troubled = all
        .iter()
        .filter(|row| row.condition != BalancerCondition::Ok)
        .count();
    let empty = all
        .iter()
        .filter(|row| row.level != SummaryLevel::Ok)
        .count();
    let report = match (plural(all.len(), "balancer"), troubled) {
        (count, _) if all.is_empty() => {
            Report::new(count).next("connect one: docs/haproxy.md, envoy.md or templates.md")
        }
        (count, 0) if empty > 0 => {
            Report::new(format!("{count}: {empty} without a backend for some pool"))
        }
        (count, 0) => Report::new(format!("{count}: all answer, obey and are up to date")),
        (count, _) => Report::new(format!("{count}: {troubled} not following the fleet")),
    };
    report
        .lines(rows(
            &all.iter().collect::<Vec<_>>(),
            |row| row.condition.to_string(),
            has_colours(),
        ))
        .fields(answer)
}

/// The table with its header; nothing if there are no balancers. `condition_of` gives the word for
/// CONDITION.
pub(super) fn rows(
    all: &[&BalancerRow],
    condition_of: fn(&BalancerRow) -> String,
    colours: bool,
) -> Vec<String> {
    if all.is_empty() {
        return Vec::new();
    }
    let heads = [
        "BALANCER",
        "CONDITION",
        "ZONE",
        "BACKENDS",
        "OPEN",
        "DETAIL",
    ];
    let cells = all.iter().map(|row| cells_of(row, condition_of(row)));
    let levels = std::iter::once("").chain(all.iter().map(|row| {
        if row.level == SummaryLevel::Ok {
            ""
        } else {
            row.level.as_str()
        }
    }));
    levels
        .zip(table(&heads, cells))
        .map(|(level, line)| painted(level, &line, colours))
        .collect()
}

fn cells_of(row: &BalancerRow, condition: String) -> [String; 6] {
    let or_dash = |cell: Option<String>| cell.unwrap_or_else(|| "-".into());
    [
        format!("{}/{}", row.node_id, row.balancer),
        condition,
        or_dash(row.zone.clone()),
        or_dash(row.backends.map(|count| count.to_string())),
        or_dash(row.open.map(|count| count.to_string())),
        row.why.clone(),
    ]
}

pub(super) fn matches(row: &BalancerRow, filter: &str) -> bool {
    let name = format!("{}/{}", row.node_id, row.balancer);
    let condition = row.shown_condition();
    has_text([&name, &condition].into_iter().chain(&row.zone), filter)
}
