//! Keeps handshakes from filling a thin link to another site.
//!
//! A dial whose answer is late sends 10 kB and more, and so does its peer. A few such dials fill the link's queue, until no
//! handshake ends in time. All are then repeated, so that state would last. Three rules end it:
//!
//! - A handshake with a host that may be far repeats its packets seldom.
//! - Repeated dials to such hosts take turns.
//! - All dials to them pause while a link is full: a connection's round trip is too long for a handshake, or handshakes with
//!   one host fail in both directions.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    sync::Mutex,
    time::Duration,
};

use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{Instant, sleep_until},
};

use crate::{
    util::{clock, small_map::SmallMap, sync::lock},
    wire::{
        limits::HANDSHAKE,
        path::{FAR, PathCondition, PathReport},
    },
};

/// The most hosts, and the most addresses, that are remembered. Beyond it, all are forgotten and learnt again.
const KNOWN_MAX: usize = 4_096;
/// A path whose answers may take this long has no room for handshakes.
const FULL: Duration = Duration::from_secs(3);
/// The time that a full link gets to empty its queue.
const PAUSE: Duration = Duration::from_secs(8);
/// The longest pause before one dial. A path that works in one direction only looks like a full link for ever.
const PAUSE_MAX: Duration = Duration::from_secs(24);

pub(super) struct FarDials {
    history: Mutex<DialHistory>,
    /// One repeated dial at a time goes to the hosts that are known to be far.
    far_turn: Semaphore,
    /// One goes to hosts that were never connected. Some never will be, and must not hold up the others.
    stranger_turn: Semaphore,
}

#[derive(Default)]
struct DialHistory {
    /// The node has a zone, so the cluster may have several sites.
    has_zone: bool,
    /// The distance of each host when it was last connected.
    hosts: SmallMap<IpAddr, HostDistance>,
    /// The addresses whose latest dial has had no answer, or none yet.
    unanswered: BTreeSet<SocketAddr>,
    /// The end of the pause that a full link has caused.
    paused_until: Option<Instant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HostDistance {
    Near,
    Far,
    /// The host was never connected, and the cluster seems to have several sites.
    MayBeFar,
}

impl FarDials {
    pub(super) fn new(has_zone: bool) -> Self {
        Self {
            history: Mutex::new(DialHistory { has_zone, ..DialHistory::default() }),
            far_turn: Semaphore::new(1),
            stranger_turn: Semaphore::new(1),
        }
    }

    pub(super) fn note_connected(&self, address: SocketAddr, least_rtt: Duration, path: Option<PathReport>) {
        let mut history = lock(&self.history);
        if history.hosts.len() >= KNOWN_MAX {
            history.hosts.clear();
        }
        let address = canonical(address);
        let is_far = least_rtt >= FAR && !address.ip().is_loopback();
        history.hosts.insert(address.ip(), if is_far { HostDistance::Far } else { HostDistance::Near });
        history.unanswered.remove(&address);
        if is_far && path.is_some_and(is_full) {
            history.paused_until = Some(clock::monotonic() + PAUSE);
        }
    }

    /// Notes that a dial has begun, or that a connection is silent.
    pub(super) fn note_unanswered(&self, address: SocketAddr) {
        let mut history = lock(&self.history);
        if history.unanswered.len() >= KNOWN_MAX {
            history.unanswered.clear();
        }
        history.unanswered.insert(canonical(address));
    }

    pub(super) fn note_answer(&self, address: SocketAddr) {
        lock(&self.history).unanswered.remove(&canonical(address));
    }

    /// Notes an incoming handshake that has stalled. If dials to its address fail too, the link is full rather than cut.
    pub(super) fn note_stalled(&self, address: SocketAddr) {
        let address = canonical(address);
        let mut history = lock(&self.history);
        if history.unanswered.contains(&address) && !address.ip().is_loopback() {
            history.paused_until = Some(clock::monotonic() + PAUSE);
        }
    }

    /// Whether a handshake must allow for a long round trip.
    pub(super) fn is_slow(&self, address: SocketAddr, patience: Duration) -> bool {
        lock(&self.history).distance(address, patience) != HostDistance::Near
    }

    /// Waits until a dial may begin. Keep the result until the dial has ended.
    pub(super) async fn turn(&self, address: SocketAddr, patience: Duration) -> Option<SemaphorePermit<'_>> {
        let turn = self.turn_needed(address, patience)?.acquire().await.ok();
        let latest = clock::monotonic() + PAUSE_MAX;
        while let Some(end) = self.end_of_pause(latest) {
            sleep_until(end).await;
        }
        turn
    }

    fn turn_needed(&self, address: SocketAddr, patience: Duration) -> Option<&Semaphore> {
        let history = lock(&self.history);
        let is_paused = history.paused_until.is_some_and(|end| clock::monotonic() < end);
        let must_wait = is_paused || history.unanswered.contains(&canonical(address));
        match history.distance(address, patience) {
            HostDistance::Far if must_wait || is_brief(patience) => Some(&self.far_turn),
            HostDistance::MayBeFar if must_wait => Some(&self.stranger_turn),
            _ => None,
        }
    }

    fn end_of_pause(&self, latest: Instant) -> Option<Instant> {
        let end = lock(&self.history).paused_until?.min(latest);
        (clock::monotonic() < end).then_some(end)
    }
}

impl DialHistory {
    fn distance(&self, address: SocketAddr, patience: Duration) -> HostDistance {
        let ip = canonical(address).ip();
        if let Some(distance) = self.hosts.get(&ip) {
            return *distance;
        }
        let was_full = self.paused_until.is_some_and(|end| clock::monotonic() < end + PAUSE_MAX);
        let has_far_host = self.hosts.values().any(|distance| *distance == HostDistance::Far);
        // Zones may be close together, so a zone alone does not slow the search for a node that is starting.
        let spans_sites = was_full || has_far_host || self.has_zone && !is_brief(patience);
        if spans_sites && !ip.is_loopback() { HostDistance::MayBeFar } else { HostDistance::Near }
    }
}

fn is_full(path: PathReport) -> bool {
    path.condition == PathCondition::Queued && path.answer_within > FULL
}

/// Whether a dial is one of a series, each of which gives up early.
pub(super) fn is_brief(patience: Duration) -> bool {
    patience < HANDSHAKE
}

/// A socket of both families reports IPv4 addresses in the form of IPv6.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;
    use crate::wire::limits::ANSWER;

    fn at(host: u8) -> SocketAddr {
        ([10, 0, 0, host], 7946).into()
    }

    /// The dials of a node that was connected to the near host 1, and to the far hosts 2 and 3. No host answers now.
    fn after_a_cut() -> FarDials {
        let dials = FarDials::new(false);
        dials.note_connected(at(1), FAR / 10, None);
        dials.note_connected(at(2), FAR, None);
        dials.note_connected(at(3), FAR, None);
        for host in 1..=5 {
            dials.note_unanswered(at(host));
        }
        dials
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_dials_to_far_hosts_and_to_strangers_take_separate_turns() {
        let dials = after_a_cut();
        let turns = [1, 2, 3, 4, 5, 6].map(|host| dials.turn(at(host), HANDSHAKE).now_or_never());
        assert_eq!(turns.each_ref().map(Option::is_some), [true, true, false, true, false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_handshakes_pause_far_dials_for_a_limited_time() {
        let dials = after_a_cut();
        dials.note_stalled(at(6));
        assert!(dials.turn(at(2), HANDSHAKE).now_or_never().is_some(), "this node has not dialled that host");
        let begun = clock::monotonic();
        let stalling = async {
            loop {
                dials.note_stalled(at(3));
                tokio::time::sleep(HANDSHAKE).await;
            }
        };
        tokio::select! {
            biased;
            () = stalling => {}
            _ = dials.turn(at(2), HANDSHAKE) => {}
        }
        assert_eq!(begun.elapsed(), PAUSE_MAX);
        assert!(dials.turn(at(1), HANDSHAKE).now_or_never().is_some(), "a near host does not wait");
    }

    #[test]
    fn a_zone_alone_slows_neither_brief_dials_nor_those_to_a_loopback() {
        let dials = FarDials::new(true);
        assert!(dials.is_slow(at(1), HANDSHAKE));
        assert!(!dials.is_slow(at(1), ANSWER));
        assert!(!dials.is_slow(([127, 0, 0, 1], 7946).into(), HANDSHAKE));
    }
}
