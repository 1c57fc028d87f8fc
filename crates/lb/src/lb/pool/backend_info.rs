//! The state of a backend in one pool, from its entry, the fleet's decision and the orders on its
//! scopes.

use std::{net::SocketAddr, sync::Arc};

use tokio::time::Instant;

use super::{no_backend::StatusCounts, pick_status::PickStatus};
use super::{scope_orders::ScopeOrder, slot::weight_of};
use crate::lb::{Backend, consecutive_errors::ConsecutiveErrors};

/// The state of a backend in one set.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct BackendInfo {
    /// The entry and the status before the orders on the backend's scopes.
    pub(super) unscoped: (Arc<Backend>, PickStatus),
    pub(super) entry: Arc<Backend>,
    pub(super) status: PickStatus,
    /// A host name keeps the previous address until a lookup finds one that is allowed.
    pub(super) address: Option<SocketAddr>,
    pub(super) is_lookup_pending: bool,
    /// When the backend last began to take requests, unless that was before this node had synced.
    pub(super) cold_since: Option<Instant>,
}

impl BackendInfo {
    pub(super) fn new(entry: &Arc<Backend>, status: PickStatus, old: Option<&Self>) -> Self {
        let mut info = Self {
            unscoped: (Arc::clone(entry), status),
            entry: Arc::clone(entry),
            status,
            address: literal_address(entry),
            is_lookup_pending: false,
            cold_since: None,
        };

        if has_host_name(entry) {
            info.address = old.and_then(|old| old.address);
            let has_looked_up_same_name =
                old.is_some_and(|old| !old.is_lookup_pending && old.entry.address == entry.address);
            info.is_lookup_pending = !has_looked_up_same_name;
        }

        info
    }

    pub(super) fn apply(&mut self, order: ScopeOrder) {
        let (entry, status) = &self.unscoped;
        self.status = order.status.unwrap_or(*status);
        self.entry = Arc::clone(entry);

        if order.weight.is_some() && weight_of(entry) > 0 {
            Arc::make_mut(&mut self.entry).weight = order.weight;
        }
    }

    /// A backend that is listed at another address is a new process, and as cold as a new backend.
    pub(super) fn begin_or_continue_ramp(
        &mut self,
        old: Option<&Self>,
        cold_since: Option<Instant>,
    ) {
        self.cold_since = match old {
            _ if !self.takes_requests() => None,
            Some(old) if old.takes_requests() && old.entry.address == self.entry.address => {
                old.cold_since
            }
            _ => cold_since,
        };
    }

    pub(super) fn is_excluded_by_order(&self) -> bool {
        let is_excluded = matches!(self.status, PickStatus::Drained | PickStatus::Disabled);
        is_excluded || weight_of(&self.entry) == 0
    }

    fn takes_requests(&self) -> bool {
        self.status != PickStatus::Down && !self.is_excluded_by_order()
    }

    /// Adjusts a backend's errors to its new status. `old` is `None` if it was not in the pool.
    pub(super) fn adjust_errors(&self, errors: &ConsecutiveErrors, old: Option<&Self>) {
        let old_status = old.map(|old| old.status);
        let was_failing = matches!(old_status, Some(PickStatus::Down | PickStatus::KeptByFloor));
        let has_recovered = was_failing && self.status == PickStatus::Ready;
        let has_new_address = old.is_none_or(|old| old.address != self.address);

        if self.status != PickStatus::OnTrial {
            errors.clear_peer_circuit();
        }
        if has_recovered || has_new_address {
            errors.readmit();
        }
        if self.status == PickStatus::OnTrial && old_status != Some(PickStatus::OnTrial) {
            errors.on_peer_circuit_open();
        }
    }

    /// The field of `counts` in which this backend is counted.
    pub(super) fn status_count_in<'a>(&self, counts: &'a mut StatusCounts) -> &'a mut usize {
        match self.status {
            PickStatus::Drained => &mut counts.drained,
            PickStatus::Disabled => &mut counts.disabled,
            // Only a node in observe mode considers a backend without weight ready.
            _ if weight_of(&self.entry) == 0 => &mut counts.disabled,
            _ if self.address.is_none() => &mut counts.without_address,
            PickStatus::Down => &mut counts.down,
            PickStatus::Ready | PickStatus::OnTrial | PickStatus::KeptByFloor => &mut counts.ready,
        }
    }
}

fn literal_address(entry: &Backend) -> Option<SocketAddr> {
    entry.address.as_ref()?.parse().ok()
}

pub(super) fn has_host_name(entry: &Backend) -> bool {
    entry.address.is_some() && literal_address(entry).is_none()
}
