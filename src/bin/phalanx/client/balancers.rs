//! Formats the list of balancers.

use phalanx::lb::external::BalancerCondition;

use crate::{
    client::{
        format::{colourize, has_colours, has_text, plural, table},
        protocol::{BalancerList, BalancerRow, SummaryLevel},
    },
    report::Report,
};

pub(super) fn list(answer: &BalancerList) -> Report {
    let balancers: Vec<_> = answer.balancers.iter().collect();
    let (departed, present): (Vec<_>, Vec<_>) =
        balancers.iter().copied().partition(|row| row.departed);

    let mut report = match departed.len() {
        0 => Report::new(headline(&present)),
        count => Report::new(format!("{}; {count} departed", headline(&present))),
    };
    if balancers.is_empty() {
        report =
            report.next("connect one: docs/haproxy.md, envoy.md, nginx.md, traefik.md or caddy.md");
    }

    report
        .lines(rows(&balancers, plain_condition, has_colours()))
        .fields(answer)
}

fn headline(present: &[&BalancerRow]) -> String {
    let count = plural(present.len(), "balancer");
    let not_following = present
        .iter()
        .filter(|row| row.condition != BalancerCondition::Ok)
        .count();
    let with_empty_pool = present
        .iter()
        .filter(|row| row.level != SummaryLevel::Ok)
        .count();

    if present.is_empty() {
        count
    } else if not_following > 0 {
        format!("{count}: {not_following} not following the fleet")
    } else if with_empty_pool > 0 {
        format!("{count}: {with_empty_pool} without a backend for some pool")
    } else {
        format!("{count}: all answer, obey and are up to date")
    }
}

/// The condition as one word, so that a script can split the table at spaces.
fn plain_condition(row: &BalancerRow) -> String {
    if row.departed {
        row.shown_condition()
    } else {
        row.condition.to_string()
    }
}

/// The table with its header; nothing if there are no balancers. `condition_text` gives the word
/// for CONDITION.
pub(super) fn rows(
    balancers: &[&BalancerRow],
    condition_text: fn(&BalancerRow) -> String,
    use_colours: bool,
) -> Vec<String> {
    if balancers.is_empty() {
        return Vec::new();
    }

    let headers = [
        "BALANCER",
        "CONDITION",
        "ZONE",
        "BACKENDS",
        "OPEN",
        "DETAIL",
    ];
    let cells = balancers
        .iter()
        .map(|row| row_cells(row, condition_text(row)));
    let lines = table(&headers, cells);

    // Neither the header nor a balancer without a problem gets a colour.
    let no_colour = "";
    let row_levels = balancers.iter().map(|row| match row.level {
        SummaryLevel::Ok => no_colour,
        _ => row.level.as_str(),
    });
    let line_levels = std::iter::once(no_colour).chain(row_levels);

    line_levels
        .zip(lines)
        .map(|(level, line)| colourize(level, &line, use_colours))
        .collect()
}

fn row_cells(row: &BalancerRow, condition: String) -> [String; 6] {
    let or_dash = |cell: Option<String>| cell.unwrap_or_else(|| "-".into());
    let detail = match &row.pod {
        Some(pod) if row.why.is_empty() => format!("pod {pod}"),
        Some(pod) => format!("pod {pod}: {}", row.why),
        None => row.why.clone(),
    };

    [
        format!("{}/{}", row.node_id, row.balancer),
        condition,
        or_dash(row.zone.clone()),
        or_dash(row.backends.map(|count| count.to_string())),
        or_dash(row.open.map(|count| count.to_string())),
        detail,
    ]
}

pub(super) fn matches(row: &BalancerRow, filter: &str) -> bool {
    let name = format!("{}/{}", row.node_id, row.balancer);
    let condition = row.shown_condition();
    has_text([&name, &condition].into_iter().chain(&row.zone), filter)
}
