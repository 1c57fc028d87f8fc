//! Assigns listed backends to spare servers. Does no I/O.
//!
//! A backend belongs in the slot that the fleet's table gives it. It gets there, and to a new
//! address, by moving to a free slot: HAProxy 2.6 reuses the busy connections of a server whose
//! address has changed.
//!
//! A server counts as a slot only if it has the prefix, and its line says `disabled` or its host
//! name ends in `.invalid`.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use phalanx::for_command::cold::ColdSort as _;

use super::{
    files::Notes,
    report::{AdminState, Row, RuntimeState, ServerId, Traffic},
    settings::HaProxySettings,
    slot_tables::SlotTables,
};
use crate::agent::balancers::target::{DesiredBackend, DesiredBackends};

#[derive(Default)]
pub(super) struct SpareServers {
    /// The backend of each slot. A slot that its backend has left is free once its last connection
    /// ends.
    tenants: BTreeMap<ServerId, Option<String>>,
    /// The slots that are no backend's best one. Each keeps its address while its tenant's new slot
    /// awaits a check.
    left: BTreeMap<ServerId, Option<SocketAddr>>,
    pub(super) tables: SlotTables,
}

struct Slot<'a> {
    row: &'a Row,
    traffic: &'a Traffic,
    tenant: Option<String>,
    /// The address at which the slot serves its tenant; `None` once it is being closed.
    given: Option<SocketAddr>,
}

impl<'a> Slot<'a> {
    /// An agent without notes recognises the assignments of its previous run `by_address`.
    fn new(
        row: &'a Row,
        traffic: &'a Traffic,
        applied: Option<&Notes>,
        by_address: &BTreeMap<Option<SocketAddr>, &String>,
    ) -> Self {
        let is_closed = row.order() == AdminState::Maint;
        let applied_address = match applied {
            Some(applied) => applied.address,
            None if is_closed => None,
            None => row.address(),
        };
        let tenant = applied
            .and_then(|applied| applied.tenant.as_ref())
            .or(by_address.get(&applied_address).copied());
        // Until the slot is closed, a request may have begun since the report was read.
        let is_released = applied_address.is_none() && is_closed && traffic.open == 0;
        Self {
            row,
            traffic,
            tenant: if is_released { None } else { tenant.cloned() },
            given: applied_address,
        }
    }

    /// HAProxy cannot set the address of a server that has none, and overrides that of one that it
    /// resolves.
    fn is_usable(&self) -> bool {
        self.row.address().is_some() && !self.row.is_unresolved()
    }

    fn is_free(&self) -> bool {
        self.tenant.is_none() && self.is_usable()
    }

    /// Whether the slot has its tenant's address, but is drained or in maintenance.
    fn is_taken_out(&self) -> bool {
        self.given.is_some() && self.row.order() != AdminState::Ready
    }

    /// Whether the slot takes no requests yet, although no check has failed.
    fn awaits_check(&self) -> bool {
        !self.traffic.is_open && !self.traffic.is_down
    }

    fn fits(&self, target: &DesiredBackend) -> bool {
        self.tenant.as_ref() == Some(&target.name)
            && self.given.or(self.row.address()) == target.address
    }
}

impl SpareServers {
    pub(super) fn has(&self, server_id: &ServerId) -> bool {
        self.tenants.contains_key(server_id)
    }

    /// The name of the backend at a server; `None` for a free slot.
    pub(super) fn backend_at<'a>(&'a self, server_id: &'a ServerId) -> Option<&'a str> {
        self.tenants
            .get(server_id)
            .map_or(Some(&server_id.1), Option::as_deref)
    }

    /// The address that a server is to have, if its backend is `listed` at that one.
    pub(super) fn address_for(
        &self,
        server_id: &ServerId,
        listed: Option<SocketAddr>,
    ) -> Option<SocketAddr> {
        self.left.get(server_id).copied().unwrap_or(listed)
    }

    /// Whether a server is a slot. The name is not enough: a working server may be called `slot1`.
    pub(super) fn is_spare(row: &Row, applied: Option<&Notes>, settings: &HaProxySettings) -> bool {
        let is_managed =
            applied.is_some_and(|applied| applied.order.is_some() && applied.address.is_some());
        let is_off = row.is_disabled() && (row.order() == AdminState::Maint || is_managed);
        settings.is_slot_name(row.name()) && (row.is_dummy() || is_off)
    }

    /// Assigns slots to the listed backends that have no server of their own name. Returns those
    /// that get none, each with the reason.
    pub(super) fn fill<'a>(
        &mut self,
        report: &'a RuntimeState,
        targets: &DesiredBackends,
        settings: &HaProxySettings,
        applied: impl Fn(&ServerId) -> Option<&'a Notes>,
    ) -> BTreeMap<String, String> {
        let is_slot = |row: &&Row| Self::is_spare(row, applied(&row.id), settings);
        let mut sections = report.sections(settings);
        sections.retain(|_, rows| rows.iter().any(is_slot));
        // A backend without a pool is placed only if the choice is unambiguous.
        let only_pool = if sections.len() == 1 {
            sections.keys().next().copied()
        } else {
            None
        };
        let mut listed: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        for target in targets.values().filter(|target| target.address.is_some()) {
            let implied = if target.pool.is_none() {
                only_pool
            } else {
                None
            };
            for pool in target.pools().chain(implied) {
                listed.entry(pool).or_default().push(target.as_ref());
            }
        }
        let mut unplaced = BTreeMap::new();
        self.tenants.clear();
        self.left.clear();
        for (pool, rows) in sections {
            let (slots, named): (Vec<_>, Vec<_>) = rows.into_iter().partition(is_slot);
            let named: BTreeSet<_> = named.into_iter().map(Row::name).collect();
            let mut wanted = listed.remove(pool).unwrap_or_default();
            wanted.retain(|target| !named.contains(target.name.as_str()));
            let by_address: BTreeMap<_, _> =
                wanted.iter().map(|it| (it.address, &it.name)).collect();
            let mut slots: Vec<_> = slots
                .into_iter()
                .map(|row| Slot::new(row, report.traffic_of(row), applied(&row.id), &by_address))
                .collect();
            let usable = slots.iter().filter(|slot| slot.is_usable()).count();
            // An entry that only the floor keeps gives way to a replacement.
            wanted.cold_sort_by_key(|target| target.is_leaving);
            wanted.truncate(
                wanted
                    .partition_point(|target| !target.is_leaving)
                    .max(usable),
            );
            let homes = self.homes(pool, &slots, &wanted, targets);
            release_for_exchange(&mut slots, &homes);
            let why = if usable == 0 {
                UNRESOLVED
            } else {
                "has no free slot for it"
            };
            for name in self.place(slots, &wanted, &homes) {
                unplaced.insert(name, format!("{pool} {why}"));
            }
        }
        unplaced
    }

    /// Enters the backends that the section's table lacks, and returns the position of each that
    /// has one among the slots.
    fn homes(
        &mut self,
        pool: &str,
        slots: &[Slot<'_>],
        wanted: &[&DesiredBackend],
        targets: &DesiredBackends,
    ) -> BTreeMap<String, usize> {
        let table = self.tables.sections.entry(pool.into()).or_default();
        table.resize(table.len().max(slots.len()), String::new());
        let names: BTreeSet<_> = wanted.iter().map(|target| &target.name).collect();
        let mut missing = names.clone();
        for name in &*table {
            missing.remove(name);
        }
        // The shared list decides, and not this HAProxy's needs. Otherwise two agents could
        // overwrite each other for ever.
        let is_vacant = |name| {
            targets
                .get(name)
                .is_none_or(|it| !it.is_listed || !it.applies_in(pool))
        };
        let mut vacant: Vec<_> = (0..slots.len())
            .filter(|at| is_vacant(&table[*at]))
            .collect();
        // A backend stays where it is. The others get unused slots first, which have no connection
        // left.
        let stays = |at: usize| {
            slots[at]
                .tenant
                .as_ref()
                .is_some_and(|name| missing.contains(name))
        };
        vacant.cold_sort_by_key(|at| (!stays(*at), !slots[*at].is_free(), !table[*at].is_empty()));
        for at in vacant {
            let tenant = slots[at].tenant.as_ref().and_then(|name| missing.get(name));
            let Some(name) = tenant.or(missing.first()).copied() else {
                break;
            };
            missing.remove(name);
            table[at].clone_from(name);
            self.tables.edited.insert(pool.into());
        }
        table
            .iter()
            .cloned()
            .zip(0..slots.len())
            .filter(|(name, _)| names.contains(name))
            .collect()
    }

    /// Gives each backend the best slot that it can have now, and returns the names of those that
    /// get none.
    fn place(
        &mut self,
        mut slots: Vec<Slot<'_>>,
        desired: &[&DesiredBackend],
        assigned_slots: &BTreeMap<String, usize>,
    ) -> Vec<String> {
        let mut slots_by_tenant = BTreeMap::<_, Vec<_>>::new();
        for (index, slot) in slots.iter().enumerate() {
            slots_by_tenant
                .entry(slot.tenant.clone())
                .or_default()
                .push(index);
            self.left.insert(slot.row.place(), None);
        }
        let mut choice = SlotChoice::new(&slots, assigned_slots);
        let mut unplaced = Vec::new();
        for target in desired {
            let mut occupied = slots_by_tenant
                .remove(&Some(target.name.clone()))
                .unwrap_or_default();
            // Slots that still serve come first, and among them those with the right address.
            occupied.cold_sort_by_key(|index| {
                (slots[*index].given.is_none(), !slots[*index].fits(target))
            });
            // A move would end a state that was set by hand, and gains nothing for a backend that
            // is out.
            if let Some(&current) = occupied.first()
                && slots[current].is_taken_out()
            {
                self.left.remove(&slots[current].row.id);
                continue;
            }
            let Some(best) = choice.take_best(&slots, target, &occupied) else {
                unplaced.push(target.name.clone());
                continue;
            };
            if slots[best].awaits_check() {
                // The old slots serve the backend meanwhile.
                for index in occupied {
                    self.left
                        .insert(slots[index].row.place(), slots[index].given);
                }
            }
            self.left.remove(&slots[best].row.id);
            slots[best].tenant = Some(target.name.clone());
        }
        self.tenants.extend(
            slots
                .into_iter()
                .map(|slot| (slot.row.place(), slot.tenant)),
        );
        unplaced
    }
}

/// Chooses among the slots of one section. A backend's *home* is the slot that the fleet's table
/// gives it.
struct SlotChoice<'a> {
    homes: &'a BTreeMap<String, usize>,
    /// The slots that are some backend's home.
    reserved: BTreeSet<usize>,
    /// The free slots that are not reserved.
    spare: Vec<usize>,
}

impl<'a> SlotChoice<'a> {
    fn new(slots: &[Slot<'_>], assigned_slots: &'a BTreeMap<String, usize>) -> Self {
        let reserved: BTreeSet<_> = assigned_slots.values().copied().collect();
        let spare = (0..slots.len())
            .filter(|index| slots[*index].is_free() && !reserved.contains(index))
            .collect();
        Self {
            homes: assigned_slots,
            reserved,
            spare,
        }
    }

    /// Takes the best slot for a backend that holds the slots `own` now.
    fn take_best(
        &mut self,
        slots: &[Slot<'_>],
        target: &DesiredBackend,
        occupied: &[usize],
    ) -> Option<usize> {
        if let Some(&assigned) = self.homes.get(&target.name)
            && (slots[assigned].is_free() || slots[assigned].fits(target))
        {
            return Some(assigned);
        }
        // Until its home is free, the backend stays where it is in no other's way.
        for &index in occupied {
            if slots[index].fits(target) && !self.reserved.contains(&index) {
                return Some(index);
            }
        }
        if let Some(spare) = self.spare.pop() {
            return Some(spare);
        }
        // The section is full, so the backend keeps its slot, even if that must change its address.
        occupied.first().copied()
    }
}

/// Lets the backends of a full section change places, at a moment when none of them has a
/// connection or fails.
fn release_for_exchange(slots: &mut [Slot<'_>], assigned_slots: &BTreeMap<String, usize>) {
    let home = |at: usize| Some((at, *assigned_slots.get(slots[at].tenant.as_ref()?)?));
    let moves: BTreeMap<_, _> = (0..slots.len())
        .filter_map(home)
        .filter(|(at, home)| at != home)
        .collect();
    let can_go = |(at, home): (&usize, _)| {
        slots[*at].traffic.is_open && slots[*at].traffic.open == 0 && moves.contains_key(home)
    };
    if !slots.iter().any(Slot::is_free) && moves.iter().all(can_go) {
        for at in moves.into_keys() {
            slots[at].tenant = None;
        }
    }
}

pub(super) const UNRESOLVED: &str =
    "has slots that HAProxy cannot use: give them `init-addr last,127.0.0.1` and no `resolvers`";
