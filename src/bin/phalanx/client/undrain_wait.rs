//! `undrain --wait`: waits until every balancer uses the backends again.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::{
    client::{
        connection::Agent,
        format::sanitized_report,
        orders::{ended_order_lines, shell_words},
        protocol::{BackendList, ForEach, Request, Undrained},
    },
    report::{Failure, Report},
};

/// The agent queries all nodes, and reuses their answers for half a second.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) async fn wait(
    agent: &mut Agent,
    answer: &ForEach<Undrained>,
    wait_timeout: Duration,
) -> Result<Report, Failure> {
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
        while !blockers_in(&list, &keys).is_empty() {
            sleep(POLL_INTERVAL).await;
            list = agent.query(&request).await?;
        }
        Ok::<_, Failure>(())
    };

    // After a timeout, the report lists the last blockers.
    if let Ok(Err(failure)) = timeout(wait_timeout, polling).await {
        return Err(failure);
    }

    let blockers = blockers_in(&list, &keys);
    let backends = shell_words(answer.all().map(|result| &result.backend));
    let headline = if !blockers.is_empty() {
        format!(
            "{backends}: undrained, but not in use at every balancer within {} s",
            wait_timeout.as_secs_f64()
        )
    } else if list.usage(&keys).is_used() {
        format!("{backends}: in use at every balancer")
    } else {
        format!("{backends}: undrained; no balancer has it")
    };

    let mut lines = vec![headline];
    lines.extend(answer.all().flat_map(ended_order_lines));
    lines.extend(blockers.iter().map(|blocker| format!("  {blocker}")));

    let report = sanitized_report(lines)
        .fields(answer)
        .field("in_use", blockers.is_empty());
    if blockers.is_empty() {
        return Ok(report);
    }

    let next_step = format!("phalanx undrain {backends} --wait 600   (keeps waiting)");
    Ok(report.next(next_step).negative())
}

fn blockers_in(list: &BackendList, keys: &[&str]) -> Vec<String> {
    let mut blockers: Vec<_> = list
        .silent
        .iter()
        .map(|node| format!("{node} does not answer"))
        .collect();
    if !list.current {
        blockers.push("this node is not in sync with its cluster".into());
    }

    let usage = list.usage(keys);
    blockers.extend(usage.obstacles().chain(&usage.set_aside).cloned());
    blockers
}
