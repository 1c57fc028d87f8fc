//! Assigns listed backends to spare servers. Does no I/O.
//!
//! A backend belongs in the slot that the fleet's table gives it. The backend gets there, and to a
//! new address, by moving to a free slot: HAProxy 2.6 reuses the busy connections of a server whose
//! address has changed.
//!
//! A slot is a spare server, and its *tenant* is the backend that it serves.
//!
//! A server counts as a slot only if it has the prefix, and its line says `disabled` or its host
//! name ends in `.invalid`.
//!
//! In a pool that prefers its zone, the slots with `backup` are *fallback slots*. Each backend has
//! one of those too, also beside a server of its own name, since HAProxy cannot turn a server into
//! a backup while it runs.
//!
//! A backend is *listed* if it is in the fleet's shared list. A section's *table* is the fleet's
//! record of the backend that belongs in each slot. A pool's *floor* is the minimum that must
//! remain of it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use super::{
    files::AppliedState,
    runtime_state::{AdminState, Row, RuntimeState, ServerId, Traffic},
    settings::HaProxySettings,
    slot_tables::SlotTables,
};
use crate::agent::balancers::desired_backend::{DesiredBackend, DesiredBackends};

pub(super) const UNRESOLVED_SLOTS_MESSAGE: &str =
    "has slots that HAProxy cannot use: give them `init-addr last,127.0.0.1` and no `resolvers`";

#[derive(Default)]
pub(super) struct SpareServers {
    /// The backend of each slot. A slot that its backend has left is free once its last connection
    /// ends.
    tenants: BTreeMap<ServerId, Option<String>>,
    /// The slots that no backend has chosen. Each keeps its address while its tenant's new slot
    /// awaits a check.
    vacated: BTreeMap<ServerId, Option<SocketAddr>>,
    fallback_slots: BTreeSet<ServerId>,
    /// The addresses of the named servers whose backends have a fallback slot, by section and name.
    /// The shared list need not have them.
    named_addresses: BTreeMap<String, BTreeMap<String, SocketAddr>>,
    pub(super) tables: SlotTables,
}

/// The slots of a section that share a table.
struct SlotGroup<'a> {
    pool: &'a str,
    table: String,
    slots: Vec<Slot<'a>>,
}

struct Slot<'a> {
    row: &'a Row,
    traffic: &'a Traffic,
    tenant: Option<String>,
    /// The address at which the slot serves its tenant; `None` once it is being closed.
    applied_address: Option<SocketAddr>,
}

impl<'a> Slot<'a> {
    /// Builds a slot from its row. An agent without an applied state finds the tenant from its
    /// previous run by the slot's address, in `by_address`.
    fn new(
        row: &'a Row,
        traffic: &'a Traffic,
        applied: Option<&AppliedState>,
        by_address: &BTreeMap<Option<SocketAddr>, &String>,
    ) -> Self {
        let is_closed = row.admin_state() == AdminState::Maint;
        let applied_address = match applied {
            Some(applied) => applied.address,
            None if is_closed => None,
            None => row.address(),
        };

        let recorded_tenant = applied.and_then(|applied| applied.tenant.as_ref());
        let tenant_at_address = by_address.get(&applied_address).copied();
        let tenant = recorded_tenant.or(tenant_at_address);

        // Until the slot is closed, a request may have begun since the runtime state was read.
        let is_idle = is_closed && traffic.open == 0;
        let is_released = applied_address.is_none() && is_idle;

        Self {
            row,
            traffic,
            tenant: if is_released { None } else { tenant.cloned() },
            applied_address,
        }
    }

    /// Whether the slot can be given an address. HAProxy cannot set the address of a server that
    /// has none, and overrides that of one that it resolves.
    fn is_usable(&self) -> bool {
        self.row.address().is_some() && !self.row.is_unresolved()
    }

    fn is_free(&self) -> bool {
        self.tenant.is_none() && self.is_usable()
    }

    /// Whether the slot has its tenant's address, but is drained or in maintenance.
    fn is_taken_out(&self) -> bool {
        self.applied_address.is_some() && self.row.admin_state() != AdminState::Ready
    }

    /// Whether the slot takes no requests yet, although no check has failed.
    fn awaits_check(&self) -> bool {
        !self.traffic.accepts_requests && !self.traffic.is_down && self.row.weight > 0
    }

    fn is_set_up_for(&self, backend: &DesiredBackend) -> bool {
        let address = self.applied_address.or(self.row.address());
        self.tenant.as_ref() == Some(&backend.name) && address == backend.address
    }

    /// The slot's backend, if it is one of the `names`.
    fn tenant_among<'n>(&self, names: &BTreeSet<&'n String>) -> Option<&'n String> {
        let tenant = self.tenant.as_ref()?;
        names.get(tenant).copied()
    }
}

impl SpareServers {
    /// Whether the last call of [`Self::fill`] has found the server to be a slot.
    pub(super) fn is_slot(&self, server_id: &ServerId) -> bool {
        self.tenants.contains_key(server_id)
    }

    pub(super) fn is_fallback_slot(&self, server_id: &ServerId) -> bool {
        self.fallback_slots.contains(server_id)
    }

    pub(super) fn is_vacated(&self, server_id: &ServerId) -> bool {
        self.vacated.contains_key(server_id)
    }

    /// The name of the backend at a server; `None` for a free slot.
    pub(super) fn backend_at<'a>(&'a self, server_id: &'a ServerId) -> Option<&'a str> {
        let (_pool, server_name) = server_id;
        match self.tenants.get(server_id) {
            Some(tenant) => tenant.as_deref(),
            None => Some(server_name),
        }
    }

    /// The address that a server is to have, if its backend is `listed` at that one.
    pub(super) fn address_for(
        &self,
        server_id: &ServerId,
        listed: Option<SocketAddr>,
    ) -> Option<SocketAddr> {
        if let Some(address) = self.vacated.get(server_id) {
            return *address;
        }
        if listed.is_some() || !self.is_fallback_slot(server_id) {
            return listed;
        }

        let (pool, _name) = server_id;
        let addresses = self.named_addresses.get(&**pool)?;
        addresses.get(self.backend_at(server_id)?).copied()
    }

    /// Whether a server is a slot. The name is not enough: a working server may be called `slot1`.
    pub(super) fn qualifies_as_slot(
        row: &Row,
        applied: Option<&AppliedState>,
        settings: &HaProxySettings,
    ) -> bool {
        let is_managed =
            applied.is_some_and(|applied| applied.order.is_some() && applied.address.is_some());
        let is_in_maint = row.admin_state() == AdminState::Maint;

        // A slot that phalanx has filled is no longer in maintenance.
        let is_disabled_slot = row.is_disabled() && (is_in_maint || is_managed);
        settings.is_slot_name(row.name()) && (row.has_dummy_host() || is_disabled_slot)
    }

    /// Assigns slots to the listed backends that have no server of their own name, and adds them to
    /// the tables. Returns those that get none, each with the reason.
    pub(super) fn fill<'a>(
        &mut self,
        runtime: &'a RuntimeState,
        backends: &DesiredBackends,
        settings: &HaProxySettings,
        applied: impl Fn(&ServerId) -> Option<&'a AppliedState>,
    ) -> BTreeMap<String, String> {
        let is_slot = |row: &&Row| Self::qualifies_as_slot(row, applied(&row.id), settings);
        let mut sections = runtime.sections(settings);
        sections.retain(|_, rows| rows.iter().any(is_slot));

        // A backend without a pool is placed only if the choice is unambiguous.
        let only_pool = if sections.len() == 1 {
            sections.keys().next().copied()
        } else {
            None
        };

        let mut listed = backends_by_pool(backends, only_pool);

        let mut unplaced = BTreeMap::new();
        self.tenants.clear();
        self.vacated.clear();
        self.fallback_slots.clear();
        self.named_addresses.clear();

        for (pool, rows) in sections {
            let (slot_rows, other_rows): (Vec<_>, Vec<_>) = rows.into_iter().partition(is_slot);
            let server_names: BTreeSet<_> = other_rows.iter().map(|row| row.name()).collect();
            let mut desired = listed.remove(pool).unwrap_or_default();
            desired.retain(|backend| !server_names.contains(backend.name.as_str()));

            let named = if settings.prefers_zone(pool) {
                named_backends(runtime, &other_rows, backends)
            } else {
                Vec::new()
            };
            let needing_fallback: Vec<_> = desired.iter().copied().chain(&named).collect();

            let by_address: BTreeMap<_, _> = needing_fallback
                .iter()
                .map(|backend| (backend.address, &backend.name))
                .collect();
            let (fallback_slots, slots): (Vec<_>, Vec<_>) = slot_rows
                .into_iter()
                .map(|row| Slot::new(row, runtime.traffic_of(row), applied(&row.id), &by_address))
                .partition(|slot| slot.traffic.is_backup && settings.prefers_zone(pool));

            if !fallback_slots.is_empty() {
                let ids = fallback_slots.iter().map(|slot| slot.row.server_id());
                self.fallback_slots.extend(ids);

                let addresses = named
                    .iter()
                    .filter_map(|backend| Some((backend.name.clone(), backend.address?)));
                self.named_addresses
                    .insert(pool.into(), addresses.collect());

                // No section's name has a space. A backend without a fallback slot still works.
                let table = format!("{pool} backup");
                let group = SlotGroup {
                    pool,
                    table,
                    slots: fallback_slots,
                };
                self.fill_group(group, needing_fallback, backends);
            }

            let group = SlotGroup {
                pool,
                table: pool.into(),
                slots,
            };
            unplaced.extend(self.fill_group(group, desired, backends));
        }

        unplaced
    }

    /// Assigns a group's slots. Returns the backends that get none, each with the reason.
    fn fill_group(
        &mut self,
        mut group: SlotGroup<'_>,
        mut desired: Vec<&DesiredBackend>,
        backends: &DesiredBackends,
    ) -> Vec<(String, String)> {
        let usable_count = group.slots.iter().filter(|slot| slot.is_usable()).count();

        // A leaving backend is listed only to keep the pool at its floor. Its slot goes to a
        // replacement if there are too few slots for both.
        desired.sort_by_key(|backend| backend.is_leaving);
        let staying_count = desired.partition_point(|backend| !backend.is_leaving);
        desired.truncate(staying_count.max(usable_count));

        let assigned_slots = self.update_table(&group, &desired, backends);
        release_for_swap(&mut group.slots, &assigned_slots);

        let reason = if usable_count == 0 && !group.slots.is_empty() {
            UNRESOLVED_SLOTS_MESSAGE
        } else {
            "has no free slot for it"
        };
        let without_slot = self.assign(group.slots, &desired, &assigned_slots);
        without_slot
            .into_iter()
            .map(|name| (name, format!("{} {reason}", group.pool)))
            .collect()
    }

    /// Adds the backends that are missing from the group's table, and returns the slot index of
    /// each backend that has one.
    fn update_table(
        &mut self,
        group: &SlotGroup<'_>,
        desired: &[&DesiredBackend],
        backends: &DesiredBackends,
    ) -> BTreeMap<String, usize> {
        let SlotGroup { pool, slots, .. } = group;
        let table = self.tables.sections.entry(group.table.clone()).or_default();
        if table.len() < slots.len() {
            table.resize(slots.len(), String::new());
        }

        let names: BTreeSet<_> = desired.iter().map(|backend| &backend.name).collect();
        let mut missing = names.clone();
        for name in &*table {
            missing.remove(name);
        }

        // The shared list decides, and not this HAProxy's needs. Otherwise two agents could
        // overwrite each other indefinitely.
        let mut assignable: Vec<_> = (0..slots.len())
            .filter(|index| !is_listed_in(backends, &table[*index], pool))
            .collect();

        // The order of preference: slots whose current backend is missing from the table, so that
        // it stays where it is; then free slots, which have no connection left; and on a tie, slots
        // whose table entry is empty.
        assignable.sort_by_key(|&index| {
            let slot = &slots[index];
            let keeps_tenant = slot.tenant_among(&missing).is_some();
            let was_used = !table[index].is_empty();
            (!keeps_tenant, !slot.is_free(), was_used)
        });

        for index in assignable {
            let tenant = slots[index].tenant_among(&missing);
            let Some(name) = tenant.or(missing.first().copied()) else {
                break;
            };

            missing.remove(name);
            table[index].clone_from(name);
            self.tables.edited.insert(group.table.clone());
        }

        table[..slots.len()]
            .iter()
            .enumerate()
            .filter(|(_, name)| names.contains(name))
            .map(|(index, name)| (name.clone(), index))
            .collect()
    }

    /// Gives each backend the best slot that it can have now, and records the result in `tenants`
    /// and `vacated`. Returns the names of the backends that get none.
    fn assign(
        &mut self,
        mut slots: Vec<Slot<'_>>,
        desired: &[&DesiredBackend],
        assigned_slots: &BTreeMap<String, usize>,
    ) -> Vec<String> {
        let mut slots_by_tenant = BTreeMap::<_, Vec<_>>::new();
        for (index, slot) in slots.iter().enumerate() {
            let indexes = slots_by_tenant.entry(slot.tenant.clone()).or_default();
            indexes.push(index);
        }

        // Every slot counts as vacated until a backend chooses it.
        for slot in &slots {
            self.vacated.insert(slot.row.server_id(), None);
        }

        let mut choice = SlotChoice::new(&slots, assigned_slots);
        let mut unplaced = Vec::new();
        for backend in desired {
            let tenant = Some(backend.name.clone());
            let mut occupied = slots_by_tenant.remove(&tenant).unwrap_or_default();

            // Slots that still serve come first, and among them those with the right address.
            occupied.sort_by_key(|&index| {
                let slot = &slots[index];
                let is_being_closed = slot.applied_address.is_none();
                let needs_new_address = !slot.is_set_up_for(backend);
                (is_being_closed, needs_new_address)
            });

            // A move would end a state that was set by hand, and gains nothing for a backend that
            // is out.
            if let Some(&current) = occupied.first()
                && slots[current].is_taken_out()
            {
                self.vacated.remove(&slots[current].row.id);
                continue;
            }

            let Some(best) = choice.take_best(&slots, backend, &occupied) else {
                unplaced.push(backend.name.clone());
                continue;
            };

            if slots[best].awaits_check() {
                // The old slots serve the backend meanwhile.
                for index in occupied {
                    let slot = &slots[index];
                    self.vacated
                        .insert(slot.row.server_id(), slot.applied_address);
                }
            }

            self.vacated.remove(&slots[best].row.id);
            slots[best].tenant = Some(backend.name.clone());
        }

        for slot in slots {
            self.tenants.insert(slot.row.server_id(), slot.tenant);
        }
        unplaced
    }
}

/// Groups the backends that have an address by pool. One that names no pool goes to `only_pool`.
fn backends_by_pool<'a>(
    backends: &'a DesiredBackends,
    only_pool: Option<&'a str>,
) -> BTreeMap<&'a str, Vec<&'a DesiredBackend>> {
    let mut listed: BTreeMap<&str, Vec<&DesiredBackend>> = BTreeMap::new();
    for backend in backends.values() {
        if backend.address.is_none() {
            continue;
        }

        let implied_pool = if backend.pool.is_none() {
            only_pool
        } else {
            None
        };
        for pool in backend.pools().chain(implied_pool) {
            listed.entry(pool).or_default().push(backend.as_ref());
        }
    }

    listed
}

/// The listed backends that have an ordinary server of their own name among the `rows` of a section.
/// One that is listed without an address gets that of its server.
fn named_backends(
    runtime: &RuntimeState,
    rows: &[&Row],
    backends: &DesiredBackends,
) -> Vec<DesiredBackend> {
    let mut named = Vec::new();
    for row in rows {
        let Some(backend) = backends.get(row.name()) else {
            continue;
        };
        let is_in_pool = backend.pools().any(|pool| pool == row.pool());
        if !is_in_pool || row.is_dormant() || runtime.traffic_of(row).is_backup {
            continue;
        }

        if let Some(address) = backend.address.or(row.address()) {
            named.push(DesiredBackend {
                address: Some(address),
                ..DesiredBackend::clone(backend)
            });
        }
    }
    named
}

fn is_listed_in(backends: &DesiredBackends, name: &str, pool: &str) -> bool {
    backends
        .get(name)
        .is_some_and(|backend| backend.is_listed && backend.applies_in(pool))
}

/// Chooses among the slots of one section. A backend's *assigned* slot is the one that the fleet's
/// table gives it.
struct SlotChoice<'a> {
    assigned_slots: &'a BTreeMap<String, usize>,
    /// The slots that are assigned to some backend.
    reserved: BTreeSet<usize>,
    /// The free slots that are not reserved.
    unreserved: Vec<usize>,
}

impl<'a> SlotChoice<'a> {
    fn new(slots: &[Slot<'_>], assigned_slots: &'a BTreeMap<String, usize>) -> Self {
        let reserved: BTreeSet<_> = assigned_slots.values().copied().collect();
        let unreserved = (0..slots.len())
            .filter(|index| slots[*index].is_free() && !reserved.contains(index))
            .collect();

        Self {
            assigned_slots,
            reserved,
            unreserved,
        }
    }

    /// Chooses the best slot for a backend that is in the `occupied` slots now. A slot from
    /// `unreserved` is removed from that list.
    fn take_best(
        &mut self,
        slots: &[Slot<'_>],
        backend: &DesiredBackend,
        occupied: &[usize],
    ) -> Option<usize> {
        if let Some(&assigned) = self.assigned_slots.get(&backend.name)
            && (slots[assigned].is_free() || slots[assigned].is_set_up_for(backend))
        {
            return Some(assigned);
        }

        // Until its assigned slot is free, the backend stays in one that no other backend needs.
        for &index in occupied {
            if slots[index].is_set_up_for(backend) && !self.reserved.contains(&index) {
                return Some(index);
            }
        }

        if let Some(index) = self.unreserved.pop() {
            return Some(index);
        }

        // The section is full, so the backend keeps its slot, even if that must change its address.
        occupied.first().copied()
    }
}

/// Clears the tenants of the slots whose backends must swap in a full section, at a moment when
/// none of them has a connection or fails.
fn release_for_swap(slots: &mut [Slot<'_>], assigned_slots: &BTreeMap<String, usize>) {
    // The moves that are needed: from the index of a backend's current slot to that of its assigned
    // one.
    let mut moves = BTreeMap::new();
    for (index, slot) in slots.iter().enumerate() {
        if let Some(tenant) = &slot.tenant
            && let Some(&assigned) = assigned_slots.get(tenant)
            && assigned != index
        {
            moves.insert(index, assigned);
        }
    }

    if slots.iter().any(Slot::is_free) {
        return;
    }

    let can_all_move = moves.iter().all(|(&index, assigned)| {
        let traffic = slots[index].traffic;
        let is_healthy_and_idle = traffic.accepts_requests && traffic.open == 0;
        let is_target_being_vacated = moves.contains_key(assigned);
        is_healthy_and_idle && is_target_being_vacated
    });
    if can_all_move {
        for index in moves.into_keys() {
            slots[index].tenant = None;
        }
    }
}
