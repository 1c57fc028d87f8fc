//! `undrain --wait`: waits until every balancer uses the backends again.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::{
    client::{
        connection::Agent,
        format::sanitized_report,
        orders::{ended_order_lines, shell_words, still_drained, undrain_report},
        protocol::{BackendList, ForEach, LostNode, Request, Undrained},
    },
    report::{Failure, Report},
};

/// The agent queries all nodes, and reuses their answers for half a second.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) async fn wait(
    agent: &mut Agent,
    answer: &ForEach<Undrained>,
    wait_timeout: Duration,
    skips_lost: bool,
) -> Result<Report, Failure> {
    if still_drained(answer).next().is_some() {
        return Ok(undrain_report(answer).field("in_use", false));
    }

    let keys: Vec<_> = answer.all().map(|result| result.backend.as_str()).collect();
    // A key with `/` or `:` is a scope, which names no backend once its order has ended.
    let single_backend = match keys.as_slice() {
        [name] if !name.contains(['/', ':']) => Some((*name).to_owned()),
        _ => None,
    };
    let request = Request::Backends {
        backend: single_backend,
    };

    let mut list: BackendList = agent.query(&request).await?;
    let polling = async {
        while !blockers_in(&list, &keys, skips_lost).is_empty() {
            sleep(POLL_INTERVAL).await;
            list = agent.query(&request).await?;
        }
        Ok::<_, Failure>(())
    };

    // After a timeout, the report lists the last blockers.
    if let Ok(Err(failure)) = timeout(wait_timeout, polling).await {
        return Err(failure);
    }

    let blockers = blockers_in(&list, &keys, skips_lost);
    let unconfirmed = unconfirmed_in(&list, &keys, skips_lost);
    let backends = shell_words(answer.all().map(|result| &result.backend));
    let headline = if !blockers.is_empty() {
        format!(
            "{backends}: undrained, but not in use at every balancer within {} s",
            wait_timeout.as_secs_f64()
        )
    } else if !unconfirmed.is_empty() {
        format!("{backends}: in use at every balancer that can be reached")
    } else if list.usage(&keys).is_used() {
        format!("{backends}: in use at every balancer")
    } else {
        format!("{backends}: undrained; no balancer has it")
    };

    let mut lines = vec![headline];
    lines.extend(answer.all().flat_map(ended_order_lines));
    let remarks = blockers.iter().chain(&unconfirmed);
    lines.extend(remarks.map(|remark| format!("  {remark}")));

    let report = sanitized_report(lines)
        .fields(answer)
        .field("in_use", blockers.is_empty());
    if blockers.is_empty() {
        return Ok(report);
    }

    let flag = if skips_lost { " --skip-lost" } else { "" };
    let command = format!("phalanx undrain {backends} --wait 600{flag}");
    let report = report.next(format!("{command}   (keeps waiting)"));

    let can_skip = !skips_lost && list.lost.iter().any(|node| keeps_out(node, &keys));
    let skip = format!("{command} --skip-lost   (goes on without lost nodes)");
    Ok(report.next_if(can_skip, &skip).negative())
}

fn blockers_in(list: &BackendList, keys: &[&str], skips_lost: bool) -> Vec<String> {
    let mut blockers = Vec::new();
    for node in &list.silent {
        if !list.lost.iter().any(|lost| lost.node_id == *node) {
            blockers.push(format!("{node} does not answer"));
        }
    }

    for node in &list.lost {
        if is_blocking(node, keys, skips_lost) {
            let LostNode { node_id, why, .. } = node;
            blockers.push(format!("{node_id} still has it drained: {why}"));
        }
    }

    if !list.current {
        let reason = list.why_not_current.as_deref();
        blockers.push(
            reason
                .unwrap_or("this node is not in sync with its cluster")
                .into(),
        );
    }

    let usage = list.usage(keys);
    blockers.extend(usage.obstacles().chain(&usage.set_aside).cloned());
    blockers
}

/// The lines on the lost nodes that the command does not wait for.
fn unconfirmed_in(list: &BackendList, keys: &[&str], skips_lost: bool) -> Vec<String> {
    let nodes = list.lost.iter();
    nodes
        .filter(|node| !is_blocking(node, keys, skips_lost))
        .map(|LostNode { node_id, why, .. }| format!("{node_id} has not confirmed: {why}"))
        .collect()
}

fn is_blocking(node: &LostNode, keys: &[&str], skips_lost: bool) -> bool {
    node.is_awaited(skips_lost) && keeps_out(node, keys)
}

fn keeps_out(node: &LostNode, keys: &[&str]) -> bool {
    keys.iter().any(|key| node.drained.contains(*key))
}
