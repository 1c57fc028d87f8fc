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
        notes: Option<&Notes>,
        by_address: &BTreeMap<Option<SocketAddr>, &String>,
    ) -> Self {
        let is_closed = row.order() == AdminState::Maint;
        let given = match notes {
            Some(notes) => notes.address,
            None if is_closed => None,
            None => row.address(),
        };
        let tenant = notes
            .and_then(|notes| notes.tenant.as_ref())
            .or(by_address.get(&given).copied());
        // Until the slot is closed, a request may have begun since the report was read.
        let is_over = given.is_none() && is_closed && traffic.open == 0;
        Self {
            row,
            traffic,
            tenant: if is_over { None } else { tenant.cloned() },
            given,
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
    pub(super) fn has(&self, place: &ServerId) -> bool {
        self.tenants.contains_key(place)
    }

    /// The name of the backend at a server; `None` for a free slot.
    pub(super) fn backend_at<'a>(&'a self, place: &'a ServerId) -> Option<&'a str> {
        self.tenants
            .get(place)
            .map_or(Some(&place.1), Option::as_deref)
    }

    /// The address that a server is to have, if its backend is `listed` at that one.
    pub(super) fn address_for(
        &self,
        place: &ServerId,
        listed: Option<SocketAddr>,
    ) -> Option<SocketAddr> {
        self.left.get(place).copied().unwrap_or(listed)
    }

    /// Whether a server is a slot. The name is not enough: a working server may be called `slot1`.
    pub(super) fn is_spare(row: &Row, notes: Option<&Notes>, settings: &HaProxySettings) -> bool {
        let is_ours = notes.is_some_and(|notes| notes.order.is_some() && notes.address.is_some());
        let is_off = row.is_disabled() && (row.order() == AdminState::Maint || is_ours);
        settings.is_slot_name(row.name()) && (row.is_dummy() || is_off)
    }

    /// Assigns slots to the listed backends that have no server of their own name. Returns those
    /// that get none, each with the reason.
    pub(super) fn fill<'a>(
        &mut self,
        report: &'a RuntimeState,
        targets: &DesiredBackends,
        settings: &HaProxySettings,
        notes: impl Fn(&ServerId) -> Option<&'a Notes>,
    ) -> BTreeMap<String, String> {
        let is_slot = |row: &&Row| Self::is_spare(row, notes(&row.id), settings);
        let mut sections = report.sections(settings);
        sections.retain(|_, rows| rows.iter().any(is_slot));
        // A backend without a pool is placed only if the choice is unambiguous.
        let only = if sections.len() == 1 {
            sections.keys().next().copied()
        } else {
            None
        };
        let mut listed: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        for target in targets.values().filter(|target| target.address.is_some()) {
            let implied = if target.pool.is_none() { only } else { None };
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
                .map(|row| Slot::new(row, report.traffic_of(row), notes(&row.id), &by_address))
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
        wanted: &[&DesiredBackend],
        homes: &BTreeMap<String, usize>,
    ) -> Vec<String> {
        let mut held = BTreeMap::<_, Vec<_>>::new();
        for (at, slot) in slots.iter().enumerate() {
            held.entry(slot.tenant.clone()).or_default().push(at);
            self.left.insert(slot.row.place(), None);
        }
        let mut choice = SlotChoice::new(&slots, homes);
        let mut unplaced = Vec::new();
        for target in wanted {
            let mut own = held.remove(&Some(target.name.clone())).unwrap_or_default();
            // Slots that still serve come first, and among them those with the right address.
            own.cold_sort_by_key(|at| (slots[*at].given.is_none(), !slots[*at].fits(target)));
            // A move would end a state that was set by hand, and gains nothing for a backend that
            // is out.
            if let Some(&current) = own.first()
                && slots[current].is_taken_out()
            {
                self.left.remove(&slots[current].row.id);
                continue;
            }
            let Some(best) = choice.take_best(&slots, target, &own) else {
                unplaced.push(target.name.clone());
                continue;
            };
            if slots[best].awaits_check() {
                // The old slots serve the backend meanwhile.
                for at in own {
                    self.left.insert(slots[at].row.place(), slots[at].given);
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
    fn new(slots: &[Slot<'_>], homes: &'a BTreeMap<String, usize>) -> Self {
        let reserved: BTreeSet<_> = homes.values().copied().collect();
        let spare = (0..slots.len())
            .filter(|at| slots[*at].is_free() && !reserved.contains(at))
            .collect();
        Self {
            homes,
            reserved,
            spare,
        }
    }

    /// Takes the best slot for a backend that holds the slots `own` now.
    fn take_best(
        &mut self,
        slots: &[Slot<'_>],
        target: &DesiredBackend,
        own: &[usize],
    ) -> Option<usize> {
        if let Some(&home) = self.homes.get(&target.name)
            && (slots[home].is_free() || slots[home].fits(target))
        {
            return Some(home);
        }
        // Until its home is free, the backend stays where it is in no other's way.
        for &at in own {
            if slots[at].fits(target) && !self.reserved.contains(&at) {
                return Some(at);
            }
        }
        if let Some(spare) = self.spare.pop() {
            return Some(spare);
        }
        // The section is full, so the backend keeps its slot, even if that must change its address.
        own.first().copied()
    }
}

/// Lets the backends of a full section change places, at a moment when none of them has a
/// connection or fails.
fn release_for_exchange(slots: &mut [Slot<'_>], homes: &BTreeMap<String, usize>) {
    let home = |at: usize| Some((at, *homes.get(slots[at].tenant.as_ref()?)?));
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
