//! Formats the answers of `phalanx roles`.

use phalanx::{
    NodeId,
    certs::{MemberRole, ReviewedOrder, Roles, RolesStatus},
};

use crate::{
    client::{
        format::{plural, sanitize, sanitized_report, table},
        protocol::AdoptedOrders,
    },
    report::Report,
};

/// The report of `roles`. With `is_check`, anything that blocks enforcement makes the exit code 1.
pub(super) fn status(status: &RolesStatus, is_check: bool) -> Report {
    let mut lines = vec![headline(status)];
    for blocker in &status.obstacles {
        lines.push(format!("  {blocker}"));
    }

    let headers = ["NODE", "LIVE", "GRANTS", "ROLES", "ORPHANS", "GUARD-TYPES"];
    lines.extend(table(&headers, status.members.iter().map(member_row)));

    let adopted_label = "adopted by this node; undo any that you do not want";
    lines.extend(order_table(&status.adopted, adopted_label));
    let disputed_label = "disputed: held by peers, and refused by this node";
    lines.extend(order_table(&status.disputed, disputed_label));

    let mut report = sanitized_report(lines).fields(status);
    if !status.disputed.is_empty() {
        report = report.next("phalanx roles --adopt-from NODE   (a holder that you trust)");
    }

    if is_check && !status.obstacles.is_empty() {
        report.negative()
    } else {
        report
    }
}

pub(super) fn adoption_report(from: &str, answer: &AdoptedOrders) -> Report {
    let from = sanitize(from);
    let report = match answer.count {
        0 => {
            let message = format!("{from} holds no disputed order; nothing was changed");
            Report::new(message).negative()
        }
        count => Report::new(format!("adopted {} from {from}", plural(count, "order"))),
    };
    report.fields(answer).next("phalanx roles")
}

fn headline(status: &RolesStatus) -> String {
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

fn member_row((node, member): (&NodeId, &MemberRole)) -> [String; 6] {
    let live = if member.is_live { "yes" } else { "no" };
    let (roles, orphans) = match member.roles {
        Some(roles) => (roles.to_string(), member.orphans.to_string()),
        None => ("off or older".into(), "-".into()),
    };

    [
        node.to_string(),
        live.into(),
        member.grants.to_string(),
        roles,
        orphans,
        list_cell(member.guard_types.iter().map(String::as_str)),
    ]
}

fn order_table(orders: &[ReviewedOrder], label: &str) -> Vec<String> {
    if orders.is_empty() {
        return Vec::new();
    }

    let mut lines = vec![
        String::new(),
        format!("{} {label}", plural(orders.len(), "order")),
    ];
    let headers = ["TYPE", "KEY", "CHANGE", "WRITER", "HOLDERS"];
    lines.extend(table(&headers, orders.iter().map(order_row)));
    lines
}

fn order_row(order: &ReviewedOrder) -> [String; 5] {
    let change = if order.deleted { "removal" } else { "write" };
    [
        order.state_type.clone(),
        order.key.clone(),
        change.into(),
        order.writer.to_string(),
        list_cell(order.holders.iter().map(NodeId::as_str)),
    ]
}

fn list_cell<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let cell = names.collect::<Vec<_>>().join(",");
    if cell.is_empty() { "-".into() } else { cell }
}
