//! Assigns listed backends to spare servers.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    files::Notes,
    report::{AdminState, Row, RuntimeState, ServerId},
    settings::HaProxySettings,
};
use crate::agent::balancers::target::DesiredBackends;

/// The backend assigned to each slot. A removed backend's slot is free once its last connection ends.
#[derive(Clone, Debug, Default)]
pub(super) struct SpareServers(BTreeMap<ServerId, Option<String>>);

impl SpareServers {
    pub(super) fn has(&self, place: &ServerId) -> bool {
        self.0.contains_key(place)
    }

    /// The name of the backend at a server; `None` for a free slot.
    pub(super) fn backend_at<'a>(&'a self, place: &'a ServerId) -> Option<&'a str> {
        self.0.get(place).map_or(Some(&place.1), Option::as_deref)
    }

    /// The slots of these backends.
    pub(super) fn places_of(&self, names: &BTreeSet<String>) -> BTreeSet<&ServerId> {
        let taken = self.0.iter().filter(|(_, name)| name.as_ref().is_some_and(|name| names.contains(name)));
        taken.map(|(place, _)| place).collect()
    }

    /// Whether a server is a slot. The name is not enough: a working server may be called `slot1`.
    pub(super) fn is_spare<'a>(
        row: &Row,
        notes: impl Fn() -> Option<&'a Notes>,
        settings: &HaProxySettings,
    ) -> bool {
        let is_ours = || notes().is_some_and(|notes| notes.order.is_some() && notes.address.is_some());
        let is_off =
            || row.configured_order() == AdminState::Maint && (row.order() == AdminState::Maint || is_ours());
        let is_dummy = row.host_name().is_some_and(|name| name.trim_end_matches('.').ends_with(".invalid"));
        settings.is_slot_name(row.name()) && (is_dummy || is_off())
    }

    /// Assigns free slots to the listed backends that have no server of their own name. Returns the backends that get
    /// none, and those that must give theirs up.
    pub(super) fn fill<'a>(
        &mut self,
        report: &RuntimeState,
        targets: &DesiredBackends,
        settings: &HaProxySettings,
        notes: impl Fn(&ServerId) -> Option<&'a Notes>,
    ) -> Shortage {
        let is_slot = |row: &Row| Self::is_spare(row, || notes(&row.id), settings);
        let sections = report.sections(settings).into_iter();
        let sections: Vec<_> = sections.filter(|(_, rows)| rows.iter().any(|row| is_slot(row))).collect();
        let mut listed: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        for target in targets.values().filter(|target| target.address.is_some()) {
            // A backend without a pool is placed only if the choice is unambiguous.
            let only = sections.first().filter(|_| sections.len() == 1).map(|(pool, _)| *pool);
            for pool in target.pools().chain(only.filter(|_| target.pool.is_none())) {
                listed.entry(pool).or_default().push(target);
            }
        }
        let (before, mut shortage) = (std::mem::take(&mut self.0), Shortage::default());
        for (pool, rows) in sections {
            let (slots, named): (Vec<&Row>, Vec<_>) = rows.into_iter().partition(|row| is_slot(row));
            let named: BTreeSet<_> = named.iter().map(|row| row.name()).collect();
            let mut wanted = listed.remove(pool).unwrap_or_default();
            wanted.retain(|target| !named.contains(target.name.as_str()));
            // HAProxy cannot set the address of a server that has none, and overrides that of one that it resolves.
            let usable = slots.iter().filter(|row| row.address().is_some() && !row.is_unresolved()).count();
            // An entry that only the floor keeps gives way to a replacement.
            wanted.sort_by_key(|target| target.is_leaving);
            while wanted.len() > usable
                && let Some(target) = wanted.pop_if(|target| target.is_leaving)
            {
                shortage.evicted.insert((pool.into(), target.name.clone()));
            }
            let mut unplaced: BTreeMap<_, _> =
                wanted.iter().map(|target| (target.name.as_str(), *target)).collect();
            let by_address: BTreeMap<_, _> =
                wanted.iter().map(|target| (target.address, &target.name)).collect();
            let wanted_names: BTreeSet<_> = unplaced.keys().copied().collect();
            let mut free = Vec::new();
            for row in slots {
                let place = row.place();
                // Assignments of the agent's previous run are recognised by address.
                let adopted = || {
                    let gave = notes(&place).and_then(|notes| notes.address);
                    let address = gave.or(row.address().filter(|_| row.order() != AdminState::Maint))?;
                    by_address.get(&Some(address)).map(|name| (*name).clone())
                };
                let is_open = || report.traffic_of(row).open > 0;
                let recorded = || notes(&place).and_then(|notes| notes.tenant.clone()).filter(|_| is_open());
                let tenant = before.get(&place).cloned().unwrap_or_else(|| recorded().or_else(adopted));
                // Until the slot is closed, a request may have begun since the report was read.
                let is_closing =
                    |name: &String| row.order() != AdminState::Maint && !wanted_names.contains(name.as_str());
                let tenant = tenant
                    .filter(|name| unplaced.remove(name.as_str()).is_some() || is_open() || is_closing(name));
                if tenant.is_none() && row.address().is_some() && !row.is_unresolved() {
                    free.push(place.clone());
                }
                self.0.insert(place, tenant);
            }
            let (why, mut free) =
                (if usable == 0 { UNRESOLVED } else { "has no free slot for it" }, free.into_iter());
            for name in unplaced.into_keys() {
                match free.next() {
                    Some(place) => _ = self.0.insert(place, Some(name.into())),
                    None => _ = shortage.unplaced.insert(name.into(), format!("{pool} {why}")),
                }
            }
        }
        shortage
    }
}

pub(super) const UNRESOLVED: &str =
    "has slots that HAProxy cannot use: give them `init-addr last,127.0.0.1` and no `resolvers`";

#[derive(Clone, Debug, Default)]
pub(super) struct Shortage {
    /// The backends that have no slot, each with the reason.
    pub(super) unplaced: BTreeMap<String, String>,
    /// The sections and names of removed backends that must leave their slots.
    pub(super) evicted: BTreeSet<(String, String)>,
}
