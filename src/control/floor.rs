//! Checks an order against the floor before it is given. Balancers enforce the floor again, because two commands can race.

use std::collections::BTreeSet;

use super::{Service, refusal::Refusal, targets::OrderTarget};
use crate::{
    NodeId,
    lb::{PoolMargin, fleet::PoolChange},
};

/// The consequences of an order that the floor has let pass.
#[derive(Default)]
pub(super) struct Passed {
    /// The pools that it leaves without a working backend.
    pub(super) emptied: Vec<PoolMargin>,
    /// The live nodes whose floors could not be checked.
    pub(super) silent: BTreeSet<NodeId>,
}

/// The change of an order that takes these targets out.
pub(super) fn taking<'a>(targets: impl IntoIterator<Item = &'a OrderTarget>) -> PoolChange {
    let mut change = PoolChange::default();
    for OrderTarget { key, servers } in targets {
        if servers.is_empty() {
            change.taken.push((key.clone(), None));
        }
        change.taken.extend(servers.iter().map(|server| (server.name.clone(), Some(server.pool.clone()))));
    }
    change
}

/// Refuses an order that would cross the floor of any balancer.
pub(super) async fn check(
    service: &Service,
    change: &PoolChange,
    below_floor: bool,
) -> Result<Passed, Refusal> {
    let (mut margins, silent) = service.fleet()?.margins_everywhere(service.cluster(), change).await;
    if !below_floor && margins.iter().any(|margin| margin.crosses_floor) {
        margins.retain(|margin| margin.crosses_floor);
        let backends = change.losses().map(|(name, _)| name.clone()).collect();
        return Err(Refusal::Floor { backends, margins, has_additions: !change.added.is_empty() });
    }
    margins.retain(|margin| margin.is_last);
    Ok(Passed { emptied: margins, silent })
}
