//! `undrain --wait`: waits until every balancer uses the backends again.

use std::time::Duration;

use phalanx::lb::{BackendState, external::UnusedCause};
use tokio::time::{sleep, timeout};

use crate::{
    client::{
        connection::Agent,
        orders::{ended, words},
        protocol::{AtBalancer, BackendList, BackendRow, ForEach, Request, Undrained},
        show::report_of,
    },
    report::{Failure, Report},
};

/// The agent asks all nodes, and reuses their answers for half a second.
const POLL: Duration = Duration::from_millis(100);

pub(super) async fn wait(
    agent: &mut Agent,
    answer: &ForEach<Undrained>,
    limit: Duration,
) -> Result<Report, Failure> {
    let keys: Vec<_> = answer.all().map(|one| &one.backend).collect();
    // The key of a scope names no backend once its order has ended.
    let only = match keys.as_slice() {
        [name] if !name.contains(['/', ':']) => Some((*name).clone()),
        _ => None,
    };
    let request = Request::Backends { backend: only };
    let mut obstacles = obstacles_in(&agent.ask_for(&request).await?, &keys);
    let polling = async {
        while !obstacles.is_empty() {
            sleep(POLL).await;
            obstacles = obstacles_in(&agent.ask_for(&request).await?, &keys);
        }
        Ok::<_, Failure>(())
    };
    // After a timeout, the report lists the last obstacles.
    if let Ok(polled) = timeout(limit, polling).await {
        polled?;
    }

    let named = words(keys.iter().copied());
    let mut lines = vec![if obstacles.is_empty() {
        format!("{named}: in use at every balancer")
    } else {
        format!("{named}: undrained, but not in use at every balancer within {} s", limit.as_secs_f64())
    }];
    lines.extend(answer.all().flat_map(ended));
    lines.extend(obstacles.iter().map(|obstacle| format!("  {obstacle}")));
    let report = report_of(lines).fields(answer).field("in_use", obstacles.is_empty());
    if obstacles.is_empty() {
        return Ok(report);
    }
    Ok(report.next(format!("phalanx undrain {named} --wait 600   (keeps waiting)")).no())
}

fn obstacles_in(list: &BackendList, keys: &[&String]) -> Vec<String> {
    let mut found: Vec<_> = list.silent.iter().map(|node| format!("{node} does not answer")).collect();
    if !list.current {
        found.push("this node is not in sync with its cluster".into());
    }
    for row in list.backends.iter().filter(|row| keys.iter().any(|key| is_meant(row, key))) {
        if row.state != BackendState::Ready {
            found.push(format!("{} is {}: {}", row.name, row.state, row.why));
            continue;
        }
        for at in &row.balancers {
            found.extend(obstacle_at(at).map(|why| format!("{} at {}: {why}", row.name, at.place())));
        }
    }
    found
}

fn is_meant(row: &BackendRow, key: &str) -> bool {
    let mut servers = row.balancers.iter().flat_map(|at| &at.servers);
    row.name == key
        || row.pools.iter().any(|pool| format!("{pool}/{}", row.name) == key)
        || servers.any(|server| server.scopes().any(|scope| scope == key))
}

/// The reason why a balancer does not use a backend yet. A backup is back once it could take over.
///
/// A roll has another rule: it looks only at the pools of a turn, and does not wait for a backend that is set aside.
fn obstacle_at(at: &AtBalancer) -> Option<&str> {
    if at.silent {
        return Some("it does not answer");
    }
    if at.unused.iter().any(|unused| unused.cause == UnusedCause::Backup) {
        let pending = at.unused.iter().find(|it| it.cause == UnusedCause::Pending && !it.is_used_elsewhere);
        return pending.map(|unused| unused.why.as_str());
    }
    at.why_unused().map(String::as_str)
}

#[cfg(test)]
mod tests {
    use phalanx::lb::external::Unused;

    use super::*;

    #[test]
    fn a_backup_is_not_back_while_its_balancer_obeys_the_drain() {
        let mut at = AtBalancer::default();
        at.unused.push(Unused::new("web", UnusedCause::Backup, "it is a backup"));
        assert_eq!(obstacle_at(&at), None);
        at.unused.push(Unused::by_order());
        assert_eq!(obstacle_at(&at), Some("an order keeps it out"));
    }
}
