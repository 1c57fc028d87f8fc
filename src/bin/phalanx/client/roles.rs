//! Formats the answers of `phalanx roles`.

use phalanx::{MemberRole, NodeId, ReviewedOrder, Roles, RolesStatus};

use crate::{
    client::{
        protocol::AdoptedOrders,
        show::{clean, plural, report_of, table},
    },
    report::Report,
};

/// With `is_check`, an obstacle makes the exit code 1.
pub(super) fn status(status: &RolesStatus, is_check: bool) -> Report {
    let mut lines = vec![verdict(status)];
    lines.extend(
        status
            .obstacles
            .iter()
            .map(|obstacle| format!("  {obstacle}")),
    );
    let heads = ["NODE", "LIVE", "GRANTS", "ROLES", "ORPHANS", "GUARD-TYPES"];
    lines.extend(table(&heads, status.members.iter().map(member)));
    lines.extend(reviewed(
        &status.adopted,
        "adopted by this node; undo any that you do not want",
    ));
    lines.extend(reviewed(
        &status.disputed,
        "disputed: held by peers, and refused by this node",
    ));
    let mut report = report_of(lines).fields(status);
    if !status.disputed.is_empty() {
        report = report.next("phalanx roles --adopt-from NODE   (a holder that you trust)");
    }
    if is_check && !status.obstacles.is_empty() {
        report.no()
    } else {
        report
    }
}

pub(super) fn adopted(from: &str, answer: &AdoptedOrders) -> Report {
    let report = match (answer.count, clean(from)) {
        (0, from) => Report::new(format!(
            "{from} holds no disputed order; nothing was changed"
        ))
        .no(),
        (count, from) => Report::new(format!("adopted {} from {from}", plural(count, "order"))),
    };
    report.fields(answer).next("phalanx roles")
}

fn verdict(status: &RolesStatus) -> String {
    let member_count = status.members.len();
    let enforcing = status
        .members
        .values()
        .filter(|member| member.roles == Some(Roles::Enforce))
        .count();
    let progress = format!(
        "roles are enforced at {enforcing} of {}",
        plural(member_count, "member")
    );
    match status.obstacles.len() {
        0 if enforcing == member_count => "all members enforce roles".into(),
        0 => format!("{progress}; nothing is in the way of roles = \"enforce\""),
        count => format!("{progress}; {}", plural(count, "obstacle")),
    }
}

fn member((node, member): (&NodeId, &MemberRole)) -> [String; 6] {
    [
        node.to_string(),
        if member.is_live { "yes" } else { "no" }.into(),
        member.grants.to_string(),
        member
            .roles
            .map_or_else(|| "off or older".into(), |roles| roles.to_string()),
        if member.roles.is_some() {
            member.orphans.to_string()
        } else {
            "-".into()
        },
        listed(member.guard_types.iter().map(String::as_str)),
    ]
}

fn reviewed(orders: &[ReviewedOrder], label: &str) -> Vec<String> {
    if orders.is_empty() {
        return Vec::new();
    }
    let mut lines = vec![
        String::new(),
        format!("{} {label}", plural(orders.len(), "order")),
    ];
    lines.extend(table(
        &["TYPE", "KEY", "CHANGE", "WRITER", "HOLDERS"],
        orders.iter().map(order_row),
    ));
    lines
}

fn order_row(order: &ReviewedOrder) -> [String; 5] {
    [
        order.state_type.clone(),
        order.key.clone(),
        if order.deleted { "removal" } else { "write" }.into(),
        order.writer.to_string(),
        listed(order.holders.iter().map(NodeId::as_str)),
    ]
}

fn listed<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let cell = names.collect::<Vec<_>>().join(",");
    if cell.is_empty() { "-".into() } else { cell }
}
