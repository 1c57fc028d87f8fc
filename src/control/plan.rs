//! Turns declarations into writes of the shared list that keep the operators' orders, and judges them against the floor.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{Service, journal::OrderLine};
use crate::{
    Error, Value,
    lb::{
        Backend, BackendState, Fleet, PoolMargin,
        backends::{EntryOwner, EntryWrite, Listing},
        steering::Taken,
    },
    util::clock,
};

/// The wait for the other nodes' floors. A declaration is in less of a hurry than an order, and may take out far more.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// The most writes of one step whose log lines name their author. Each note is a record that every node keeps for an hour.
pub(super) const NOTED_MAX: usize = 100;

/// Whether an entry says more than an order on a backend of a balancer's own configuration does.
pub(super) fn is_declared(listing: &Listing) -> bool {
    let Backend { address, zone, pool, labels, weight, .. } = &listing.entry;
    let has_place = address.is_some() || zone.is_some() || pool.is_some();
    has_place || !labels.is_empty() || (weight.is_some() && !listing.owner.is_hand())
}

/// The write that gives an entry its declared fields, unless it has them.
pub(super) fn declare(
    fleet: &Fleet,
    name: &str,
    old: Listing,
    entry: Backend,
    owner: &EntryOwner,
) -> Option<EntryWrite> {
    let entry = Backend { disabled: old.entry.disabled.clone(), below_floor: old.entry.below_floor, ..entry };
    if entry == old.entry && (old.owner == *owner || (old.owner.is_hand() && *owner == EntryOwner::File)) {
        return None;
    }
    let may_be_order =
        entry.weight != old.entry.weight && fleet.backends().has_weight_of_unknown_origin(name);
    let operator_weight = if may_be_order { old.weight() } else { old.operator_weight };
    let mut new = Listing { entry, operator_weight, owner: owner.clone() };
    new.entry.below_floor &= new.is_off();
    Some(EntryWrite { name: name.into(), fields: old.differences(&new), old, new })
}

/// The write that takes a backend off the list. An order that switches it off stays, because the backend may return, or
/// may be in a balancer's own configuration.
pub(super) fn withdraw(name: &str, old: Listing) -> EntryWrite {
    let mut new =
        Listing { operator_weight: old.operator_weight.filter(|weight| *weight == 0), ..Listing::default() };
    new.entry.disabled.clone_from(&old.entry.disabled);
    new.entry.below_floor = old.entry.below_floor && new.is_off();
    let fields = if new.is_off() { old.differences(&new) } else { Vec::new() };
    EntryWrite { name: name.into(), old, new, fields }
}

/// The pools in which an entry gives the balancers a backend that may take requests.
fn served(listing: &Listing) -> BTreeSet<&str> {
    let entry = &listing.entry;
    let pools = entry.pools().chain(entry.pool.is_none().then_some(""));
    pools.filter(|_| entry.address.is_some() && !listing.is_off()).collect()
}

pub(super) fn leaves_a_pool(write: &EntryWrite) -> bool {
    !served(&write.old).is_subset(&served(&write.new))
}

/// The margins of the pools that lose a ready backend, as they are after all writes.
pub(super) async fn margins_after(fleet: &Fleet, writes: &[EntryWrite]) -> Vec<PoolMargin> {
    let (mut taken, mut leaving) = (Vec::<Taken>::new(), Vec::<Taken>::new());
    for EntryWrite { name, old, new, .. } in writes {
        if new.is_off() && !old.is_off() {
            taken.push((name.clone(), None));
        } else {
            leaving.extend(
                served(old).difference(&served(new)).map(|pool| (name.clone(), Some((*pool).into()))),
            );
        }
    }
    leaving.retain(|(name, _)| fleet.look(name).state == BackendState::Ready);
    // A pool loses nothing if a balancer's own configuration has these backends too.
    let losing: BTreeSet<_> = fleet.margins_of(&leaving, true).into_iter().map(|it| Some(it.pool)).collect();
    taken.extend(leaving.into_iter().filter(|(_, pool)| losing.contains(pool) || fleet.is_frozen()));
    let mut margins = margins_at_all_nodes(fleet, &taken).await;
    let gained = if margins.is_empty() { BTreeMap::new() } else { gained(fleet, writes) };
    for margin in &mut margins {
        if let Some(gained) = gained.get(margin.pool.as_str()) {
            margin.remaining = margin.remaining.saturating_add(*gained);
            margin.crosses_floor &= margin.remaining < margin.floor;
            margin.is_last = false;
        }
    }
    margins
}

/// The tightest margin of each pool. Files and sources are often applied at a node without balancer or floor.
pub(super) async fn margins_at_all_nodes(fleet: &Fleet, taken: &[Taken]) -> Vec<PoolMargin> {
    let mut all = fleet.margins_of(taken, false);
    if Value::encode(taken).is_err() {
        raise_floors(fleet, taken, &mut all).await;
    } else if !taken.is_empty() {
        all.extend(fleet.margins_everywhere(taken, ANSWER_WITHIN).await);
    }
    all.sort_by_cached_key(|it| {
        (it.pool.clone(), it.crosses_floor, it.floor.saturating_sub(it.remaining), it.is_last, it.floor)
    });
    all.reverse();
    all.dedup_by(|later, first| later.pool == first.pool);
    all.reverse();
    all
}

/// Applies the other nodes' floors to this node's margins, for more names than fit a question. One name of each pool
/// tells its floor.
async fn raise_floors(fleet: &Fleet, taken: &[Taken], own: &mut [PoolMargin]) {
    let (mut pools, mut sample) = (BTreeSet::new(), Vec::<Taken>::new());
    for (name, _) in taken {
        let known = pools.len();
        pools.extend(fleet.margins(name).into_iter().map(|margin| margin.pool));
        sample.extend((pools.len() > known).then(|| (name.clone(), None)));
    }
    let mut own: BTreeMap<_, _> = own.iter_mut().map(|margin| (margin.pool.clone(), margin)).collect();
    for theirs in fleet.margins_everywhere(&sample, ANSWER_WITHIN).await {
        if let Some(margin) = own.get_mut(&theirs.pool) {
            margin.floor = margin.floor.max(theirs.floor);
            margin.crosses_floor |= margin.remaining < margin.floor;
        }
    }
}

/// The number of backends that each pool gains, without those that are drained or known to fail.
fn gained<'a>(fleet: &Fleet, writes: &'a [EntryWrite]) -> BTreeMap<&'a str, usize> {
    let mut gained = BTreeMap::new();
    for EntryWrite { name, old, new, .. } in writes {
        for pool in served(new).difference(&served(old)) {
            let view = fleet.look(name);
            if view.drain.is_none() && matches!(view.state, BackendState::Ready | BackendState::Disabled) {
                *gained.entry(*pool).or_default() += 1;
            }
        }
    }
    gained
}

/// Lets additions and removals alternate in each pool, because balancers apply the writes one by one.
///
/// With all removals first, a pool would be empty for a moment. With all additions first, its floor would grow with its
/// size, and hold the removals. So a pool with a floor begins with a removal, which the floor holds until its replacement.
pub(super) fn interleave(writes: &mut [EntryWrite], margins: &[PoolMargin]) {
    let floored: BTreeSet<_> = margins.iter().filter(|it| it.floor > 0).map(|it| it.pool.as_str()).collect();
    let mut turns = BTreeMap::<(String, bool), usize>::new();
    writes.sort_by_cached_key(|write| {
        let (old, new) = (served(&write.old), served(&write.new));
        let left = old.difference(&new).next();
        let pool = *left.or_else(|| new.difference(&old).next())?;
        let turn = turns.entry((pool.into(), left.is_some())).or_default();
        *turn += 1;
        Some((*turn, left.is_some() != floored.contains(pool)))
    });
}

/// Performs the writes in one step, and tells all nodes their author.
pub(super) fn commit(
    service: &Service,
    fleet: &Fleet,
    writes: &[EntryWrite],
    who: &str,
) -> Result<(), Error> {
    if writes.is_empty() {
        return Ok(());
    }
    let began = clock::wall_now();
    fleet.backends().write_all(writes)?;
    for EntryWrite { name, old, new, .. } in writes.iter().take(NOTED_MAX) {
        for line in OrderLine::of_entry(name, &old.effective(), &new.effective()) {
            line.at(began).note_author(service.cluster(), who);
        }
    }
    Ok(())
}
