//! Handlers for the orders that edit the shared list. Each writes only the fields that it names.

use std::{collections::BTreeMap, time::Duration};

use phalanx_node::util::clock;
use phalanx_proto::util::display;
use serde::Deserialize as _;

use super::{
    balancers,
    drains::combine_answers,
    floor, list_plan,
    targets::{self, OrderTarget},
};
use crate::{
    control::{
        Service,
        messages::{
            answers::{EntryChange, EntryRemoval, ForEach},
            json::unix_millis,
            refusal::{Refusal, shell_word},
        },
        status::journal::OrderLine,
    },
    lb::{
        Backend, Backends, Fleet,
        backends::{Author, EntryField, EntryOwner, EntryWrite},
        drain::balancer_report::BalancerView,
        fleet::{BalancerRecords, FloorAnswers, PoolChange},
    },
};

/// The time that a node that has just started waits to learn an entry before it writes a new one.
/// An entry that `phalanx set` has written has no versions, so no node could merge the two.
const SYNC_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum length of the author's name in an entry.
const AUTHOR_LENGTH_MAX: usize = 120;

pub(super) struct EntryEdit {
    pub(super) order: EntryOrder,
    pub(super) who: String,
    pub(super) below_floor: bool,
}

pub(super) enum EntryOrder {
    /// Sets the fields that the `Backend` has, and sets or removes the labels in the map.
    Add(Backend, BTreeMap<String, Option<String>>),
    /// Disables the backend with a reason, or enables it if there is none.
    Disable(Option<String>),
    Weight(Option<u32>),
}

impl EntryEdit {
    pub(super) fn switches_off(&self, fleet: &Fleet, name: &str) -> bool {
        self.write_for(fleet, name)
            .is_ok_and(|write| write.disables())
    }

    fn write_for(&self, fleet: &Fleet, name: &str) -> Result<EntryWrite, Refusal> {
        Backends::check_name(name)?;
        let old = fleet.backends().listing(name);

        let mut write = EntryWrite {
            name: name.into(),
            new: old.clone(),
            old,
            fields: Vec::new(),
        };
        match &self.order {
            EntryOrder::Add(values, labels) => add(&mut write, values, labels)?,
            EntryOrder::Disable(reason) => set_disabled(&mut write, reason.as_deref())?,
            EntryOrder::Weight(weight) => set_weight(&mut write, *weight, fleet),
        }

        self.set_author(&mut write);
        self.set_below_floor(&mut write);
        Ok(write)
    }

    fn set_author(&self, write: &mut EntryWrite) {
        let author = Author {
            who: display::truncated(&self.who, AUTHOR_LENGTH_MAX),
            at_ms: unix_millis(clock::wall_now()),
        };

        if write.fields.contains(&EntryField::Disabled) {
            write.new.disabled_by = Some(author.into());
        } else if write.fields.contains(&EntryField::OperatorWeight) {
            write.new.weight_by = Some(author.into());
        }
    }

    fn set_below_floor(&self, write: &mut EntryWrite) {
        let was_below_floor = write.old.entry.below_floor;
        let is_below_floor = write.new.is_disabled() && (was_below_floor || self.below_floor);

        write.new.entry.below_floor = is_below_floor;
        if is_below_floor != was_below_floor {
            write.fields.push(EntryField::BelowFloor);
        }
    }
}

fn set_disabled(write: &mut EntryWrite, reason: Option<&str>) -> Result<(), Refusal> {
    let requested = Backend {
        disabled: reason.map(str::to_owned),
        ..Backend::default()
    };
    requested.check_new()?;

    write.new.entry.disabled = requested.disabled;
    write.fields.push(EntryField::Disabled);
    Ok(())
}

fn set_weight(write: &mut EntryWrite, weight: Option<u32>, fleet: &Fleet) {
    write.new.operator_weight = weight;
    write.fields.push(EntryField::OperatorWeight);
    if weight.is_some() {
        return;
    }

    // Resetting the operator's weight also clears the declared one, unless a file or a source is
    // known to have declared it.
    let is_manual_entry = write.new.owner.is_manual();
    if is_manual_entry || fleet.backends().has_weight_of_unknown_origin(&write.name) {
        write.new.entry.weight = None;
        write.fields.push(EntryField::Weight);
    }
}

fn add(
    write: &mut EntryWrite,
    values: &Backend,
    labels: &BTreeMap<String, Option<String>>,
) -> Result<(), Refusal> {
    // The entry as the command describes it. Only the fields that it sets are copied below.
    let mut requested = write.old.clone();
    let stored_labels = requested.entry.labels;
    requested.entry = Backend {
        labels: stored_labels,
        ..values.clone()
    };

    // A label with a value replaces the stored one. A label without a value is removed.
    let merged_labels = &mut requested.entry.labels;
    merged_labels.retain(|name| !labels.contains_key(name));
    merged_labels.extend(labels_with_values(labels));

    requested.entry.check_new()?;
    values.check_user_input().map_err(|(_, reason)| reason)?;

    // A file or a source would overwrite a declared weight, so their entries get an operator's
    // weight instead.
    let is_manual_entry = requested.owner.is_manual();
    requested.operator_weight = if is_manual_entry { None } else { values.weight };

    let declares_weight = values.weight.is_some() && is_manual_entry;
    let fields = [
        (EntryField::Address, values.address.is_some()),
        (EntryField::Weight, declares_weight),
        (EntryField::OperatorWeight, values.weight.is_some()),
        (EntryField::Zone, values.zone.is_some()),
        (EntryField::Pool, values.pool.is_some()),
        (EntryField::Labels, !labels.is_empty()),
    ];
    for (field, is_set) in fields {
        if is_set {
            field.copy(&requested, &mut write.new);
            write.fields.push(field);
        }
    }

    if write.fields.is_empty() {
        return Err(Refusal::Failed(
            "nothing to add; give an address, a weight, a zone, a pool or a label".into(),
        ));
    }

    Ok(())
}

fn labels_with_values(
    labels: &BTreeMap<String, Option<String>>,
) -> impl Iterator<Item = (String, String)> {
    labels.iter().filter_map(|(name, value)| {
        let value = value.as_ref()?;
        Some((name.clone(), value.clone()))
    })
}

/// Writes the fields even if this node has these values already: it may have missed a later order.
pub(super) async fn edit(
    service: &Service,
    targets: &[OrderTarget],
    floors: FloorAnswers,
    edit: &EntryEdit,
) -> Result<ForEach<EntryChange>, Refusal> {
    let cluster = service.cluster();
    let fleet = service.fleet()?;
    let awaits_first_sync = !fleet.has_synced() && !cluster.config().seeds.is_empty();
    if awaits_first_sync {
        let _ = cluster.wait_synced(SYNC_TIMEOUT).await; // the edit is merged later
    }

    let writes = targets
        .iter()
        .map(|target| edit.write_for(fleet, &target.key))
        .collect::<Result<Vec<_>, _>>()?;

    // A full list must not keep an operator from switching a backend off.
    if matches!(edit.order, EntryOrder::Add(..)) {
        fleet.backends().check_capacity(&writes)?;
    }

    let new_address_replaces_backend = false;
    let mut change = PoolChange::from_writes(&writes, new_address_replaces_backend);
    let switched_off = switched_off_targets(targets, &writes);
    change.excluded = targets::take_out_change(switched_off).excluded;
    let floor_outcome = floor::check(service, &change, floors, edit.below_floor).await?;

    if edit.below_floor {
        for (name, _) in &change.removed {
            fleet.waive_floor(name)?;
        }
    }

    list_plan::commit(service, fleet, &writes, &edit.who)?;

    // Additions use the cache, because scripts add thousands of backends in a row.
    let records = match edit.order {
        EntryOrder::Add(..) => service.shared.pools.records(cluster, fleet),
        _ => BalancerRecords::collect(cluster, fleet).into(),
    };
    let ignored_by = balancers::ignoring_nodes(&records, cluster, fleet);
    let mut remaining_orders = remaining_orders(fleet, &edit.order, &writes);

    let mut answers = Vec::new();
    for write in &writes {
        let name = &write.name;
        let view = fleet.peek(name);
        let entry = fleet.backends().get(name).unwrap_or_default();

        let mut notes = operator_notes(service, fleet, write);
        notes.extend(remaining_orders.remove(name).unwrap_or_default());

        answers.push(EntryChange {
            backend: name.clone(),
            changed: entry != write.old.effective(),
            entry,
            state: view.state,
            held: view.held,
            notes,
        });
    }

    Ok(combine_answers(fleet, answers, floor_outcome, ignored_by))
}

/// Notes on the orders that limit the effect of this one, by the key that it has written. A weight
/// for `POOL/NAME` overrules that for `NAME`, and a disabled `NAME` stays out of every pool.
fn remaining_orders(
    fleet: &Fleet,
    order: &EntryOrder,
    writes: &[EntryWrite],
) -> BTreeMap<String, Vec<String>> {
    let mut notes = BTreeMap::<_, Vec<_>>::new();
    let name_of = |scope: &str| scope.split_once('/').map(|(_, name)| name.to_owned());

    match order {
        EntryOrder::Weight(_) => {
            let weights = fleet.backends().select(|scope, listing| {
                let weight = listing.operator_weight?;
                let note = format!("{} keeps the weight {weight}", display::escaped(scope));
                Some((name_of(scope)?, note))
            });
            for (name, note) in weights {
                notes.entry(name).or_default().push(note);
            }
        }
        EntryOrder::Disable(None) => {
            for write in writes {
                if let Some(name) = name_of(&write.name)
                    && let Some(entry) = fleet.backends().get(&name)
                    && entry.disabled.is_some()
                {
                    let note = format!("{} is still disabled", display::escaped(&name));
                    notes.insert(write.name.clone(), vec![note]);
                }
            }
        }
        EntryOrder::Add(..) | EntryOrder::Disable(Some(_)) => {}
    }

    notes
}

/// The targets that their writes switch off. `writes` has one write for each target.
fn switched_off_targets<'a>(
    targets: &'a [OrderTarget],
    writes: &[EntryWrite],
) -> impl Iterator<Item = &'a OrderTarget> {
    targets
        .iter()
        .zip(writes)
        .filter(|(_, write)| write.disables())
        .map(|(target, _)| target)
}

fn operator_notes(service: &Service, fleet: &Fleet, write: &EntryWrite) -> Vec<String> {
    use EntryField::{Address, Labels, Pool, Zone};

    let mut notes = Vec::new();
    for pool in write.old.entry.pools() {
        let has_left_pool = write.new.entry.pools().all(|new_pool| new_pool != pool);
        if has_left_pool {
            notes.push(format!(
                "it has left pool {}: to keep it in several, give --pool for each",
                display::escaped(pool)
            ));
        }
    }

    if write.fields.contains(&Pool) {
        let pool_cache = &service.shared.pools;
        for pool in write.new.entry.pools() {
            if pool_cache.is_pool_missing(service.cluster(), fleet, pool) {
                notes.push(format!(
                    "no balancer has pool {}, so it gets no requests",
                    display::escaped(pool)
                ));
            }
        }
    }

    let changed_fields = write.old.differences(&write.new);
    let changes_declared_field = changed_fields
        .iter()
        .any(|field| matches!(field, Address | Zone | Pool | Labels));
    if !changes_declared_field {
        return notes;
    }

    match &write.new.owner {
        EntryOwner::Hand => {}
        EntryOwner::File => {
            notes.push("a file declares it: change that too, or the next apply undoes this".into());
        }
        EntryOwner::Source(source) => {
            notes.push(format!(
                "source {} keeps it, and will undo this",
                display::escaped(source)
            ));
        }
    }

    notes
}

/// Applies the limits of the list to a record of `phalanx set`.
pub(super) fn check_capacity_for_record(
    service: &Service,
    name: &str,
    value: &serde_json::Value,
) -> Result<(), String> {
    let (Ok(fleet), Ok(entry)) = (service.fleet(), Backend::deserialize(value)) else {
        return Ok(());
    };

    let old = fleet.backends().listing(name);
    let new = entry.into();
    let write = EntryWrite {
        name: name.into(),
        fields: old.differences(&new),
        old,
        new,
    };
    fleet.backends().check_capacity(&[write])
}

pub(super) async fn remove(
    service: &Service,
    name: &str,
    who: &str,
    below_floor: bool,
) -> Result<EntryRemoval, Refusal> {
    let cluster = service.cluster();
    let fleet = service.fleet()?;
    if fleet.backends().get(name).is_none() && !fleet.has_synced() {
        let _ = cluster.wait_synced(SYNC_TIMEOUT).await; // the entry may still come
    }

    let entry = fleet.backends().get(name);
    if entry.is_none() {
        // A balancer may still hold an entry that is no longer listed, to keep its floor. Only a
        // removal with `below_floor` ends that.
        let is_order = false;
        let is_retained =
            below_floor && targets::check_known(service, name, is_order).await.is_ok();
        if !is_retained {
            check_not_configured(service, fleet, name).await?;
            targets::check_not_a_node(service, name)?;
            return Err(not_listed(fleet, name));
        }
    }

    let in_all_pools = None;
    let change = PoolChange {
        removed: vec![(name.into(), in_all_pools)],
        ..PoolChange::default()
    };
    let floor::FloorOutcome { emptied, silent } =
        floor::check(service, &change, FloorAnswers::default(), below_floor).await?;

    let old = entry.clone().unwrap_or_default();
    let lines = OrderLine::for_entry(name, &old, &Backend::default());
    if below_floor {
        fleet.remove_below_floor(name)?;
    } else {
        fleet.backends().remove(name)?;
    }

    for line in lines {
        line.publish_author(cluster, who);
    }

    Ok(EntryRemoval {
        backend: name.into(),
        removed: entry,
        emptied,
        silent,
    })
}

/// The refusal for a name that is missing from the shared list.
fn not_listed(fleet: &Fleet, name: &str) -> Refusal {
    let suggestion = targets::closest_name(name, fleet.backends().all().keys());
    if !fleet.is_current() {
        return Refusal::UnknownHere {
            backend: name.into(),
            near: suggestion,
        };
    }

    Refusal::Unknown {
        backend: name.into(),
        near: suggestion,
        can_force: false,
    }
}

/// Fails if a backend that is missing from the list is a server of a balancer's own configuration.
async fn check_not_configured(service: &Service, fleet: &Fleet, name: &str) -> Result<(), Refusal> {
    let reports = service.shared.balancer_reports.get_or_query(fleet).await?;
    let owners = reports
        .balancers()
        .filter(|(.., view)| has_server(view, name));
    let locations: Vec<_> = owners
        .map(|(node, balancer, _)| format!("{node}/{}", display::escaped(balancer)))
        .collect();
    if locations.is_empty() {
        return Ok(());
    }

    let display_name = display::escaped(name);
    let error = format!(
        "{display_name} is not in the shared list: it comes from the configuration of {}, unless it is just being removed; \
         remove it there, or switch it off with phalanx disable {}",
        display::short_list(locations),
        shell_word(&display_name)
    );
    Err(Refusal::WrongKindOfName {
        backend: name.into(),
        error,
    })
}

fn has_server(view: &BalancerView, name: &str) -> bool {
    view.members.values().flatten().any(|member| member == name)
}
