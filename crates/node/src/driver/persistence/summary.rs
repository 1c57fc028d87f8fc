//! The part of a state file that says whose it is, and which peers its node had.

use std::{net::SocketAddr, time::Duration};

use phalanx_proto::proto::{Protocol, Time};
use serde::{Deserialize, Serialize};

use super::origin::StateOrigin;
use crate::{
    driver::{discovery::known_peers::ABSENCE_TIMEOUT, running::Running},
    identity::Identity,
};

const SECONDS_PER_HOUR: u64 = 3_600;

/// It is encoded as a map, so the names of the fields are part of the file format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::driver) struct StateSummary {
    pub(super) cluster: String,
    /// The hashes of the keys of the node's CAs. Empty in a file from before format 4.
    pub(super) authorities: Vec<u64>,
    pub(in crate::driver) epoch: u64,
    pub(super) origin: StateOrigin,
    /// Each peer, and the whole hours for which it has been absent.
    pub(super) peers: Vec<(SocketAddr, u64)>,
}

impl StateSummary {
    /// The summary of a run, whose CAs have these hashes. `None` once the run has ended.
    pub(super) fn of(run: &Running, authorities: Vec<u64>) -> Option<Self> {
        let (epoch, _clock) = run.read_core(Protocol::epoch_and_clock)?;

        // The absences are coarse and bounded, so that a missing peer seldom causes a write.
        let peers = run.peers.all().into_iter();
        let peers = peers.map(|(peer, absence)| (peer, hours(absence.min(ABSENCE_TIMEOUT))));

        Some(Self {
            cluster: run.cluster.clone(),
            authorities,
            epoch,
            origin: run.state_origin(),
            peers: peers.collect(),
        })
    }

    /// The reason why the file is not of the cluster of `identity`. During a rotation a node trusts
    /// both roots, so one common CA is enough.
    pub(super) fn foreign_reason(&self, identity: &Identity) -> Option<String> {
        if self.cluster != identity.cluster_name() {
            return Some(format!("it belongs to cluster {:?}", self.cluster));
        }

        let own_hashes = identity.authority_hashes();
        let has_common_ca = self
            .authorities
            .iter()
            .any(|hash| own_hashes.contains(hash));
        if has_common_ca || self.authorities.is_empty() {
            return None;
        }

        Some("it belongs to a cluster with another CA".into())
    }
}

pub(super) const fn hours(duration: Duration) -> u64 {
    duration.as_secs() / SECONDS_PER_HOUR
}

impl Running {
    /// Adopts an earlier process's peers. This node's downtime does not count towards forgetting
    /// them.
    pub(super) fn expect_peers(&self, summary: &StateSummary) {
        let absences = summary.peers.iter().map(|&(peer, absent_hours)| {
            let seconds = absent_hours.saturating_mul(SECONDS_PER_HOUR);
            (peer, Duration::from_secs(seconds))
        });
        self.peers.adopt(absences);
    }

    /// Remembers the current peers for the next run, and forgets those that left: they have no
    /// state to sync from.
    pub(in crate::driver) fn remember_peers(&self) {
        let addresses = self.read_core(|core| (core.peer_addresses(), core.left_addresses()));
        let Some((peers, left_peers)) = addresses else {
            return;
        };

        let uptime = self.clock.now().time.since(Time::ZERO);
        self.peers.remove(|peer| left_peers.contains(peer));
        self.peers.track_live(&peers, self.run_id, uptime);
    }
}
