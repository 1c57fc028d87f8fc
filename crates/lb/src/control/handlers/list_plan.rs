//! Turns declarations into writes of the shared list that keep the operators' orders.

use phalanx_node::util::clock;
use phalanx_proto::Error;

use crate::{
    control::{Service, status::journal::OrderLine},
    lb::{
        Backend, Fleet,
        backends::{EntryOwner, EntryWrite, Listing},
    },
};

/// The maximum number of writes in one step whose log lines name their author. Each attribution is
/// a record that every node stores for an hour.
pub(super) const ATTRIBUTED_WRITES_MAX: usize = 100;

/// Whether an entry declares a backend, rather than only carrying an order for a backend of a
/// balancer's own configuration.
pub(in crate::control) fn is_declared(listing: &Listing) -> bool {
    let Backend {
        address,
        zone,
        pool,
        labels,
        weight,
        ..
    } = &listing.entry;

    let has_location = address.is_some() || zone.is_some() || pool.is_some();
    // In a manual entry, a weight alone is an operator's order.
    let has_declared_weight = weight.is_some() && !listing.owner.is_manual();
    has_location || !labels.is_empty() || has_declared_weight
}

/// Returns the write that gives an entry its declared fields, or `None` if it already has them.
pub(in crate::control) fn declare(
    fleet: &Fleet,
    name: &str,
    old: Listing,
    entry: Backend,
    owner: &EntryOwner,
) -> Option<EntryWrite> {
    let entry = Backend {
        disabled: old.entry.disabled.clone(),
        below_floor: old.entry.below_floor,
        ..entry
    };
    // A file does not take over a manual entry that already has the declared fields.
    let is_manual_entry_in_file = old.owner.is_manual() && *owner == EntryOwner::File;
    let has_same_owner = old.owner == *owner || is_manual_entry_in_file;
    if entry == old.entry && has_same_owner {
        return None;
    }

    let may_be_operator_weight =
        entry.weight != old.entry.weight && fleet.backends().has_weight_of_unknown_origin(name);
    let operator_weight = if may_be_operator_weight {
        old.weight()
    } else {
        old.operator_weight
    };

    let mut new = Listing {
        entry,
        operator_weight,
        owner: owner.clone(),
        ..old.clone()
    };
    if !new.is_disabled() {
        new.entry.below_floor = false;
    }

    Some(EntryWrite {
        name: name.into(),
        fields: old.differences(&new),
        old,
        new,
    })
}

/// The write that takes a backend off the list. An order that switches it off stays, because the
/// backend may return, or may be in a balancer's own configuration.
pub(in crate::control) fn withdraw(name: &str, old: Listing) -> EntryWrite {
    let mut new = Listing {
        entry: Backend::default(),
        owner: EntryOwner::Hand,
        ..old.clone()
    };
    let is_switched_off_by_weight = new.operator_weight == Some(0);
    if !is_switched_off_by_weight {
        new.operator_weight = None;
    }
    new.entry.disabled.clone_from(&old.entry.disabled);
    new.entry.below_floor = old.entry.below_floor && new.is_disabled();

    // Without an order to keep, the entry is removed. An empty list of fields says so.
    let fields = if new.is_disabled() {
        old.differences(&new)
    } else {
        Vec::new()
    };
    EntryWrite {
        name: name.into(),
        old,
        new,
        fields,
    }
}

/// Performs the writes in one step, and announces their author to all nodes.
pub(in crate::control) fn commit(
    service: &Service,
    fleet: &Fleet,
    writes: &[EntryWrite],
    who: &str,
) -> Result<(), Error> {
    if writes.is_empty() {
        return Ok(());
    }

    let started_at = clock::wall_now();
    fleet.backends().write_all(writes)?;

    for EntryWrite { name, old, new, .. } in writes.iter().take(ATTRIBUTED_WRITES_MAX) {
        for line in OrderLine::for_entry(name, &old.effective(), &new.effective()) {
            let line = line.with_time(started_at);
            line.publish_author(service.cluster(), who);
        }
    }

    Ok(())
}
