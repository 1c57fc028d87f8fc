//! Handlers for the orders that edit the shared list. Each writes only the fields that it names.

use std::time::Duration;

use super::{
    Service,
    answers::{EntryChange, EntryRemoval, ForEach},
    balancers::FleetBalancers,
    drains::for_each,
    floor,
    journal::OrderLine,
    refusal::Refusal,
    targets::{self, OrderTarget},
};
use crate::{
    lb::{Backend, backends::EntryField},
    util::{clock, shown},
};

/// A node that has just started gets this long to learn an entry before it writes a new one. If only agents of an earlier
/// release hold the entry, nobody could merge the two.
const SYNC_WITHIN: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct EntryEdit {
    pub(super) fields: Vec<EntryField>,
    pub(super) values: Backend,
    pub(super) who: String,
    pub(super) below_floor: bool,
}

impl EntryEdit {
    /// An edit of the fields that `values` has.
    pub(super) fn of_given(values: Backend, who: String, below_floor: bool) -> Self {
        let given = [
            (EntryField::Address, values.address.is_some()),
            (EntryField::Weight, values.weight.is_some()),
            (EntryField::Zone, values.zone.is_some()),
            (EntryField::Pool, values.pool.is_some()),
            (EntryField::Disabled, values.disabled.is_some()),
        ];
        let fields = given.into_iter().filter(|(_, is_given)| *is_given).map(|(field, _)| field).collect();
        Self { fields, values, who, below_floor }
    }

    fn applied_to(&self, old: &Backend) -> Backend {
        let mut new = old.clone();
        self.fields.iter().for_each(|field| field.copy(&self.values, &mut new));
        new.below_floor = new.off().is_some() && (old.below_floor || self.below_floor);
        new
    }
}

/// Writes the fields even if this node has these values already: it may have missed a later order.
pub(super) async fn edit(
    service: &Service,
    targets: &[OrderTarget],
    edit: &EntryEdit,
) -> Result<ForEach<EntryChange>, Refusal> {
    let (cluster, fleet) = (service.cluster(), service.fleet()?);
    edit.values.check_new()?;
    if !fleet.is_synced() && !cluster.config().seeds.is_empty() {
        let _ = cluster.wait_synced(SYNC_WITHIN).await; // the edit is merged later
    }
    let entry = |target: &OrderTarget| fleet.backends().get(&target.key).unwrap_or_default();
    let goes_off = |target: &&OrderTarget| {
        entry(target).off().is_none() && edit.applied_to(&entry(target)).off().is_some()
    };
    let off: Vec<_> = targets.iter().filter(goes_off).cloned().collect();
    let mut emptied = floor::check(&off, floor::margins(fleet, &off).await, edit.below_floor)?;
    let mut answers = Vec::new();
    for target in targets {
        let (name, old, began) = (&target.key, entry(target), clock::wall_now());
        let (new, mut fields, mut notes) = (edit.applied_to(&old), edit.fields.clone(), Vec::new());
        if let Some(pool) = old.pool.as_ref().filter(|_| new.pool != old.pool) {
            let margins = fleet.margins_of(&[(name.clone(), Some(pool.clone()))], true);
            emptied.extend(floor::check(targets, margins, edit.below_floor)?);
            if edit.below_floor {
                fleet.waive_floor(name)?;
            }
            notes.push(format!(
                "it has left pool {}: a name is in one pool, so give the machine another name in each",
                shown::bare(pool)
            ));
        }
        fields.extend((new.below_floor != old.below_floor).then_some(EntryField::BelowFloor));
        let [old, new] = fleet.backends().edit(name, &fields, &new)?;
        for line in OrderLine::of_entry(name, &old, &new) {
            line.at(began).note_author(cluster, &edit.who);
        }
        if let Some(pool) =
            edit.values.pool.as_ref().filter(|pool| FleetBalancers::of(cluster, fleet).lack(pool))
        {
            notes.push(format!("no balancer has pool {}, so it gets no requests", shown::bare(pool)));
        }
        let view = fleet.view(name);
        let changed = old != new;
        answers.push(EntryChange {
            backend: name.clone(),
            entry: new,
            changed,
            state: view.state,
            held: view.held,
            notes,
        });
    }
    Ok(for_each(fleet, answers, emptied))
}

pub(super) async fn remove(
    service: &Service,
    name: &str,
    who: &str,
    below_floor: bool,
) -> Result<EntryRemoval, Refusal> {
    let (cluster, fleet) = (service.cluster(), service.fleet()?);
    if fleet.backends().get(name).is_none() && !fleet.is_synced() {
        let _ = cluster.wait_synced(SYNC_WITHIN).await; // the entry may still come
    }
    let listed = fleet.backends().get(name);
    // A balancer may still hold an entry that is no longer listed.
    let is_held = listed.is_none() && below_floor && targets::known(service, name, false).await.is_ok();
    if listed.is_none() && !is_held {
        let near = targets::near(name, fleet.backends().all().keys());
        let doubt =
            if fleet.is_current() { "" } else { " at this node, which is not in sync with its cluster" };
        return Err(Refusal::Unknown { backend: format!("{name}{doubt}"), near, can_force: false });
    }
    let target = OrderTarget::new(name.into());
    let emptied = floor::check(&[target], fleet.margins_of(&[(name.into(), None)], true), below_floor)?;
    let lines = OrderLine::of_entry(name, &listed.clone().unwrap_or_default(), &Backend::default());
    if below_floor { fleet.remove_below_floor(name) } else { fleet.backends().remove(name) }?;
    for line in lines {
        line.note_author(cluster, who);
    }
    Ok(EntryRemoval { backend: name.into(), removed: listed, emptied })
}
