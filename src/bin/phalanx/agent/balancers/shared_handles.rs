//! The handles that all drivers of an agent share.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex, atomic::AtomicU64},
};

use phalanx::{Cluster, lb::Fleet};
use tokio::sync::watch;

use super::{health_reports::BalancerChecks, inbox::ChangeInbox};
use crate::agent::{Names, checks::CheckSettings};

#[derive(Clone)]
pub(super) struct LocalNode {
    pub(super) cluster: Cluster,
    pub(super) fleet: Fleet,
    pub(super) check_results: BalancerChecks,
    pub(super) names: Names,
    pub(super) checks: Arc<[CheckSettings]>,
    /// The pools with `prefer-zone`.
    pub(super) zone_pools: Arc<BTreeSet<String>>,
    /// The pools with `shared-health`.
    pub(super) shared_pools: Arc<BTreeSet<String>>,
    /// The drivers' inboxes. Each gets every change of the fleet.
    pub(super) inboxes: Arc<Mutex<Vec<Arc<ChangeInbox>>>>,
    /// Counts the changes of the health table. A change of a service that is not a backend reaches
    /// no inbox.
    pub(super) health_changes: Arc<AtomicU64>,
    /// Signals that a host name has been looked up.
    pub(super) dns_changes: watch::Receiver<()>,
    /// Each driver holds a receiver until its balancer's files have the fleet's state.
    pub(super) files_pending: watch::Sender<()>,
    /// Requests the drivers' final poll. Each drops its receiver once it has reported.
    pub(super) final_poll: watch::Sender<()>,
    /// Becomes true when the agent stops.
    pub(super) shutdown: watch::Receiver<bool>,
}
