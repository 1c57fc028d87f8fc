//! Times the calls of leases, while many are held.

use std::time::{Duration, Instant};

use futures_util::future::{join_all, try_join_all};
use phalanx::{
    Cluster,
    lease::{Lease, Voters},
};
use tokio::runtime::Runtime;

use super::{library::row, once};
use crate::{Fallible, until};

/// A voter grants nothing for 5 s after it is attached.
const VOTERS_READY: Duration = Duration::from_millis(5_500);

pub(super) fn measure(nodes: &[Cluster], names: &[String], runtime: &Runtime) -> Fallible<()> {
    let ids: Vec<_> = nodes
        .iter()
        .map(|node| node.node_id().to_string())
        .collect();
    let voters: Vec<_> = nodes
        .iter()
        .map(|node| Voters::attach(node, &ids))
        .collect::<Result<_, _>>()?;
    let attached_at = Instant::now();
    until("the voters vote", || attached_at.elapsed() > VOTERS_READY)?;

    let acquire_all = |voters: &Voters| {
        let calls = names.iter().map(|name| voters.acquire(name));
        Ok(runtime.block_on(try_join_all(calls))?)
    };
    let leases = once(&format!("{} leases are acquired", names.len()), || {
        acquire_all(&voters[0])
    })?;

    row("Lease::is_valid", |n| leases[n % leases.len()].is_valid());

    let leases = once("… all pass to another node", || {
        drop(leases);
        acquire_all(&voters[1])
    })?;

    runtime.block_on(join_all(leases.into_iter().map(Lease::release)));
    row("Voters::acquire, and release", |n| {
        runtime.block_on(async {
            let name = &names[n % names.len()];
            let lease = voters[1].acquire(name).await.expect("the name is valid");
            lease.release().await;
        });
    });
    Ok(())
}
