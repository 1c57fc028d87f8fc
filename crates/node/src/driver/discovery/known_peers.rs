//! Remembers peers across runs, so that a restarted node finds its cluster without seeds.
//!
//! A peer's absence is measured in this node's running time: neither downtime nor a step of the
//! wall clock is evidence that the peer is gone.

use std::{collections::BTreeSet, net::SocketAddr, sync::Mutex, time::Duration};

use phalanx_proto::util::small_map::SmallMap;

use crate::util::sync::lock;

/// The absence after which a peer is overdue.
pub(in crate::driver) const ABSENCE_TIMEOUT: Duration = Duration::from_hours(24);
/// The maximum number of addresses; those absent longest are dropped first. Any one of them leads
/// to the cluster.
const PEERS_MAX: usize = 4_096;

/// The peers of any run of this handle that have not left.
#[derive(Debug, Default)]
pub(in crate::driver) struct KnownPeers(Mutex<Absences>);

#[derive(Debug, Default)]
struct Absences {
    by_peer: SmallMap<SocketAddr, Duration>,
    /// The run, and its uptime, up to which the absences are counted.
    counted_until: (u64, Duration),
}

impl KnownPeers {
    /// Adds the peers of a state file, each with its absence when the file was written.
    pub(in crate::driver) fn adopt(&self, peers: impl IntoIterator<Item = (SocketAddr, Duration)>) {
        let mut absences = lock(&self.0);
        for (peer, absence) in peers {
            absences.by_peer.entry(peer).or_insert(absence);
        }
    }

    /// Records the live peers of a run, and forgets overdue ones. A lone node forgets none: it may
    /// be the one that is disconnected.
    pub(in crate::driver) fn track_live(
        &self,
        live: &BTreeSet<SocketAddr>,
        run_id: u64,
        uptime: Duration,
    ) {
        let Absences {
            by_peer,
            counted_until,
        } = &mut *lock(&self.0);

        let (last_run_id, last_uptime) = *counted_until;
        let elapsed = if last_run_id == run_id {
            uptime.saturating_sub(last_uptime)
        } else {
            uptime
        };
        *counted_until = (run_id, uptime);

        for absence in by_peer.values_mut() {
            *absence = absence.saturating_add(elapsed);
        }
        by_peer.extend(live.iter().map(|peer| (*peer, Duration::ZERO)));

        by_peer.retain(|_, absence| live.is_empty() || *absence < ABSENCE_TIMEOUT);
        if by_peer.len() > PEERS_MAX {
            let mut peers = Vec::from_iter(std::mem::take(by_peer));
            peers.sort_by_key(|(_, absence)| *absence);
            by_peer.extend(peers.into_iter().take(PEERS_MAX));
        }
    }

    pub(in crate::driver) fn remove(&self, has_left: impl Fn(&SocketAddr) -> bool) {
        lock(&self.0).by_peer.retain(|peer, _| !has_left(peer));
    }

    /// Each peer with its absence.
    pub(in crate::driver) fn all(&self) -> Vec<(SocketAddr, Duration)> {
        lock(&self.0)
            .by_peer
            .iter()
            .map(|(peer, absence)| (*peer, *absence))
            .collect()
    }

    pub(super) fn are_all_overdue(&self) -> bool {
        lock(&self.0)
            .by_peer
            .values()
            .all(|absence| *absence >= ABSENCE_TIMEOUT)
    }

    #[cfg(any(test, feature = "testing"))]
    pub(in crate::driver) fn clear(&self) {
        lock(&self.0).by_peer.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_hours(1);

    fn address(port: u16) -> SocketAddr {
        ([10, 0, 0, 1], port).into()
    }

    #[test]
    fn a_peer_is_forgotten_after_a_day_of_running_time_across_restarts() {
        let peers = KnownPeers::default();
        peers.adopt([(address(1), 3 * HOUR)]);

        for (run_id, hours) in [(1, 5), (1, 10), (2, 10)] {
            peers.track_live(&[address(2)].into(), run_id, hours * HOUR);
        }
        assert_eq!(
            peers.all(),
            [(address(1), 23 * HOUR), (address(2), Duration::ZERO)]
        );

        peers.track_live(&[address(2)].into(), 3, HOUR);
        assert_eq!(peers.all(), [(address(2), Duration::ZERO)]);
    }

    #[test]
    fn changing_addresses_displace_the_oldest_ones() {
        let peers = KnownPeers::default();

        peers.track_live(&(0..4_000).map(address).collect(), 1, HOUR);
        peers.track_live(&(4_000..8_000).map(address).collect(), 1, 2 * HOUR);

        let remembered = peers.all();
        let live = remembered.iter().filter(|(_, absence)| absence.is_zero());
        assert_eq!(remembered.len(), PEERS_MAX);
        assert_eq!(live.count(), 4_000);
    }
}
