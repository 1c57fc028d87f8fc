//! Checks an order against the floor before it is given. Balancers enforce the floor again, because two commands can race.

use super::{
    refusal::Refusal,
    targets::{ANSWER_WITHIN, OrderTarget},
};
use crate::lb::{Fleet, PoolMargin, steering::Taken};

/// The margins of the targets' pools at this node, or at the other nodes if only their balancers know those pools.
pub(super) async fn margins(fleet: &Fleet, targets: &[OrderTarget]) -> Vec<PoolMargin> {
    let is_in_use = |target: &&OrderTarget| {
        let view = fleet.look(&target.key);
        (view.entry.off().is_none() && view.drain.is_none()) || view.held.is_some()
    };
    let taken = |target: &OrderTarget| -> Vec<Taken> {
        let of_scope = target.servers.iter().map(|server| (server.name.clone(), Some(server.pool.clone())));
        of_scope.chain(target.servers.is_empty().then(|| (target.key.clone(), None))).collect()
    };
    let taken: Vec<_> = targets.iter().filter(is_in_use).flat_map(taken).collect();
    let mut all = fleet.margins_of(&taken, false);
    if taken.is_empty() || (taken.len() == 1 && !all.is_empty()) {
        return all;
    }
    let is_further = |margin: &PoolMargin| all.iter().all(|own| own.pool != margin.pool);
    let further: Vec<_> =
        fleet.margins_everywhere(&taken, ANSWER_WITHIN).await.into_iter().filter(is_further).collect();
    all.extend(further);
    // The tightest of each pool.
    all.sort_by_key(|margin| (margin.pool.clone(), !margin.crosses_floor, margin.remaining));
    all.dedup_by(|later, first| later.pool == first.pool);
    all
}

/// Refuses an order that would cross a floor. Otherwise returns the pools that it leaves without a ready backend.
pub(super) fn check(
    targets: &[OrderTarget],
    mut margins: Vec<PoolMargin>,
    below_floor: bool,
) -> Result<Vec<PoolMargin>, Refusal> {
    if !below_floor && margins.iter().any(|margin| margin.crosses_floor) {
        margins.retain(|margin| margin.crosses_floor);
        let keys: Vec<_> = targets.iter().map(|target| target.key.as_str()).collect();
        return Err(Refusal::Floor { backends: keys.join(", "), margins });
    }
    margins.retain(|margin| margin.is_last);
    Ok(margins)
}
