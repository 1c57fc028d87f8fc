//! Keeps handshakes from filling a low-bandwidth link to another site, or to a congested host.
//!
//! A dial whose answer is late sends 10 kB and more, and so does its peer. A few such dials fill
//! the link's queue, until no handshake ends in time. All of them are then repeated, which keeps
//! the queue full. Three rules break that cycle:
//!
//! - A handshake with a host that may be far retransmits less often.
//! - A link is full if two far hosts have *stalled*: their handshakes fail in both directions.
//!   Dials to far hosts then pause, and run one at a time afterwards. Neither dead hosts nor a
//!   single stalled host cause that.
//! - Dials to an address that has been silent for a minute are spaced, however many parts of the
//!   node request them. A host behind a full link looks dead to its peers, whose dials keep the
//!   link full.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Mutex,
    time::Duration,
};

use phalanx_proto::{
    util::small_map::SmallMap,
    wire::{limits::HANDSHAKE_TIMEOUT, path::FAR_RTT_MIN},
};
use tokio::time::{Instant, sleep_until};

use crate::util::{clock, sync::lock};

/// The maximum number of hosts, and of addresses, that are remembered. Beyond it, all are forgotten
/// and learnt again.
const ENTRIES_MAX: usize = 4_096;
/// From this smoothed round trip on, a near host counts as far. Quick dials would keep the queue of
/// its low-bandwidth link full.
const CONGESTED_RTT: Duration = Duration::from_millis(500);
/// The timeout of a dial to a far host, in place of a shorter one (see `is_short_timeout`). The
/// dial's first packets go out twice, so a series of such dials makes one attempt each second.
const FAR_ANSWER_TIMEOUT: Duration = Duration::from_millis(1_950);
/// The time that a full link gets to empty its queue.
const FULL_LINK_DELAY: Duration = Duration::from_secs(8);
/// The longest delay before one dial. A path that works in one direction only looks like a full
/// link indefinitely.
const FULL_LINK_DELAY_MAX: Duration = FULL_LINK_DELAY.saturating_mul(3);
/// The time after that delay during which dials run one at a time, or they would fill the link
/// again immediately.
const SERIAL_DIALS_TTL: Duration = Duration::from_secs(60);
/// An address is *silent* once its dials have had no answer within this timeout. Restarts and short
/// outages end sooner, so their dials stay quick.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct FarDials {
    /// The node has a zone, so the cluster may have several sites.
    has_zone: bool,
    /// Whether each host was far when it was last connected.
    hosts: Mutex<SmallMap<IpAddr, bool>>,
    /// The addresses whose latest dial has had no answer, or none yet.
    unanswered: Mutex<SmallMap<SocketAddr, UnansweredDials>>,
    /// The address and time of the latest stalled handshake.
    last_stall: Mutex<Option<(SocketAddr, Instant)>>,
    /// When a link was last found full.
    full_at: Mutex<Option<Instant>>,
    /// Held by the one dial that may run after a link was full.
    dial_lock: tokio::sync::Mutex<()>,
}

/// A series of dials to one address, none of which has had an answer.
struct UnansweredDials {
    since: Instant,
    last_dial_at: Instant,
    /// The earliest start of the next dial, once the address is silent.
    next_dial_at: Instant,
}

impl UnansweredDials {
    fn new(now: Instant) -> Self {
        Self {
            since: now,
            last_dial_at: now,
            next_dial_at: now,
        }
    }

    /// Whether the dials have stopped, for example because an old connection works again.
    fn has_ended(&self) -> bool {
        self.last_dial_at.elapsed() >= SILENCE_TIMEOUT
    }

    fn is_silent(&self) -> bool {
        self.since.elapsed() >= SILENCE_TIMEOUT && !self.has_ended()
    }
}

impl FarDials {
    pub(super) fn new(has_zone: bool) -> Self {
        Self {
            has_zone,
            ..Self::default()
        }
    }

    pub(super) fn on_connected(
        &self,
        address: SocketAddr,
        min_rtt: Duration,
        smoothed_rtt: Duration,
    ) {
        let mut hosts = lock(&self.hosts);
        if hosts.len() >= ENTRIES_MAX {
            hosts.clear();
        }

        let ip = canonical(address).ip();
        let is_far = min_rtt >= FAR_RTT_MIN || smoothed_rtt >= CONGESTED_RTT;
        hosts.insert(ip, is_far && !ip.is_loopback());
    }

    pub(super) fn on_dial(&self, address: SocketAddr) {
        let mut unanswered = lock(&self.unanswered);
        if unanswered.len() >= ENTRIES_MAX {
            unanswered.clear();
        }

        let address = canonical(address);
        let now = clock::monotonic();
        if let Some(dials) = unanswered.get_mut(&address)
            && !dials.has_ended()
        {
            dials.last_dial_at = now;
        } else {
            unanswered.insert(address, UnansweredDials::new(now));
        }
    }

    pub(super) fn on_answer(&self, address: SocketAddr) {
        lock(&self.unanswered).remove(&canonical(address));
    }

    /// Handles an incoming handshake that has failed. If it stalled, and dials to its address fail
    /// too, the link is full rather than cut.
    pub(super) fn on_failed_accept(&self, address: SocketAddr, elapsed: Duration) {
        let is_mutual = lock(&self.unanswered).contains_key(&canonical(address));
        // The dialler may give up first, after its second attempt.
        let has_stalled = elapsed > FAR_ANSWER_TIMEOUT / 2;
        if has_stalled && is_mutual {
            self.on_stalled(address);
        }
    }

    fn on_stalled(&self, address: SocketAddr) {
        if self.is_known_near(address) {
            return;
        }

        let now = clock::monotonic();
        let previous_stall = lock(&self.last_stall).replace((address, now));
        // One stalled host may be at fault itself. Two within a short time indicate a full link.
        if let Some((other, stalled_at)) = previous_stall
            && other != address
            && now < stalled_at + SERIAL_DIALS_TTL
        {
            *lock(&self.full_at) = Some(now);
        }
    }

    /// The time that a dial waits for its answer, given the time that suits a near host.
    pub(super) fn answer_timeout(&self, address: SocketAddr, near_timeout: Duration) -> Duration {
        if self.expects_long_rtt(address, near_timeout) {
            near_timeout.max(FAR_ANSWER_TIMEOUT)
        } else {
            near_timeout
        }
    }

    /// Whether a handshake must allow for a long round trip.
    pub(super) fn expects_long_rtt(&self, address: SocketAddr, timeout: Duration) -> bool {
        let is_silent = lock(&self.unanswered)
            .get(&canonical(address))
            .is_some_and(UnansweredDials::is_silent);
        if is_silent {
            return true;
        }

        if let Some(is_far) = self.is_far(address) {
            return is_far;
        }

        // Zones may be close together, so a zone alone does not slow the search for a node that is
        // starting.
        let may_be_far = self.has_zone && !is_short_timeout(timeout);
        may_be_far || self.are_dials_serial(address)
    }

    /// Reserves the start of a dial to a silent address. Returns `None` if the dial need not wait.
    ///
    /// Each dial repeats its first packets after a second, so a series still makes one attempt each
    /// second.
    pub(super) fn reserve_start(&self, address: SocketAddr) -> Option<Instant> {
        let mut unanswered = lock(&self.unanswered);
        let dials = unanswered.get_mut(&canonical(address))?;
        if !dials.is_silent() {
            return None;
        }

        let now = clock::monotonic();
        let start = dials.next_dial_at.max(now);
        dials.next_dial_at = start + FAR_ANSWER_TIMEOUT;
        (start > now).then_some(start)
    }

    /// Waits until a dial may begin. Keep the result until the dial has ended.
    pub(super) async fn acquire_permit(
        &self,
        address: SocketAddr,
    ) -> Option<tokio::sync::MutexGuard<'_, ()>> {
        if !self.are_dials_serial(address) {
            return None;
        }

        let permit = self.dial_lock.lock().await;
        let deadline = clock::monotonic() + FULL_LINK_DELAY_MAX;
        while let Some(end) = self.full_link_delay_end(address)
            && clock::monotonic() < end.min(deadline)
        {
            sleep_until(end.min(deadline)).await;
        }

        Some(permit)
    }

    /// Whether dials to the address run one at a time, because a link was full recently.
    fn are_dials_serial(&self, address: SocketAddr) -> bool {
        self.full_link_delay_end(address).is_some()
    }

    /// The end of the delay after a full link, or `None` unless dials to the address run one at a
    /// time.
    fn full_link_delay_end(&self, address: SocketAddr) -> Option<Instant> {
        let full_at = (*lock(&self.full_at))?;
        let end = full_at + FULL_LINK_DELAY;
        let have_serial_dials_ended = end.elapsed() >= SERIAL_DIALS_TTL;
        if have_serial_dials_ended || self.is_known_near(address) {
            return None;
        }

        Some(end)
    }

    pub(super) fn is_known_near(&self, address: SocketAddr) -> bool {
        self.is_far(address) == Some(false)
    }

    /// Whether the host was far when it was last connected, or `None` if it never was.
    fn is_far(&self, address: SocketAddr) -> Option<bool> {
        let ip = canonical(address).ip();
        if ip.is_loopback() {
            Some(false)
        } else {
            lock(&self.hosts).get(&ip).copied()
        }
    }
}

/// Whether the timeout is shorter than a handshake's. Such a dial is one of a series, each of which
/// gives up early.
pub(super) fn is_short_timeout(timeout: Duration) -> bool {
    timeout < HANDSHAKE_TIMEOUT
}

/// Unmaps an IPv4-mapped address, which a dual-stack socket reports for IPv4 peers.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use phalanx_proto::wire::limits::FIRST_RESPONSE_TIMEOUT;

    use super::*;

    fn address(host: u8) -> SocketAddr {
        ([10, 0, 0, host], 7946).into()
    }

    /// The dials of a node that was connected to the near host 1, and to the far hosts 2 and 3. No
    /// host answers now.
    fn dials_after_an_outage() -> FarDials {
        let has_zone = false;
        let dials = FarDials::new(has_zone);
        dials.on_connected(address(1), FAR_RTT_MIN / 10, FAR_RTT_MIN);
        dials.on_connected(address(2), FAR_RTT_MIN, FAR_RTT_MIN);
        dials.on_connected(address(3), FAR_RTT_MIN, FAR_RTT_MIN);
        for host in 1..=5 {
            dials.on_dial(address(host));
        }
        dials
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_handshakes_with_two_far_hosts_pause_the_far_dials_for_a_limited_time() {
        let dials = dials_after_an_outage();
        let must_wait = |host| dials.acquire_permit(address(host)).now_or_never().is_none();

        // Only host 3 stalls: host 1 is near, and host 6 was not dialled.
        for host in [1, 3, 3, 6] {
            dials.on_failed_accept(address(host), HANDSHAKE_TIMEOUT);
        }
        assert_eq!([1, 2, 6].map(must_wait), [false; 3]);

        dials.on_failed_accept(address(4), HANDSHAKE_TIMEOUT);
        assert_eq!([1, 2, 6].map(must_wait), [false, true, true]);

        let started_at = clock::monotonic();
        let stalling = async {
            loop {
                dials.on_failed_accept(address(3), HANDSHAKE_TIMEOUT);
                dials.on_failed_accept(address(4), HANDSHAKE_TIMEOUT);
                tokio::time::sleep(HANDSHAKE_TIMEOUT).await;
            }
        };
        tokio::select! {
            biased;
            () = stalling => {}
            _ = dials.acquire_permit(address(3)) => {}
        }
        assert_eq!(started_at.elapsed(), FULL_LINK_DELAY_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn dials_to_a_silent_address_are_slow_and_spaced_until_it_answers() {
        let dials = dials_after_an_outage();
        let starts = || [(); 3].map(|()| dials.reserve_start(address(1)));

        tokio::time::sleep(SILENCE_TIMEOUT / 2).await;
        dials.on_dial(address(1));
        assert!(!dials.expects_long_rtt(address(1), FIRST_RESPONSE_TIMEOUT));
        assert_eq!(starts(), [None; 3]);

        tokio::time::sleep(SILENCE_TIMEOUT / 2).await;
        let now = clock::monotonic();
        assert!(dials.expects_long_rtt(address(1), FIRST_RESPONSE_TIMEOUT));
        assert_eq!(
            starts(),
            [
                None,
                Some(now + FAR_ANSWER_TIMEOUT),
                Some(now + FAR_ANSWER_TIMEOUT * 2)
            ]
        );

        dials.on_answer(address(1));
        assert!(!dials.expects_long_rtt(address(1), FIRST_RESPONSE_TIMEOUT));
        assert_eq!(starts(), [None; 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_unanswered_dial_of_an_earlier_outage_slows_no_dial_of_the_next() {
        let dials = dials_after_an_outage();

        tokio::time::sleep(SILENCE_TIMEOUT).await;
        assert!(!dials.expects_long_rtt(address(1), FIRST_RESPONSE_TIMEOUT));

        dials.on_dial(address(1));
        assert!(!dials.expects_long_rtt(address(1), FIRST_RESPONSE_TIMEOUT));
    }

    #[test]
    fn a_near_host_counts_as_far_until_its_queue_is_short_again() {
        let has_zone = false;
        let dials = FarDials::new(has_zone);

        dials.on_connected(address(1), FAR_RTT_MIN / 10, CONGESTED_RTT);
        assert!(dials.expects_long_rtt(address(1), FIRST_RESPONSE_TIMEOUT));

        dials.on_connected(address(1), FAR_RTT_MIN / 10, CONGESTED_RTT / 2);
        assert!(!dials.expects_long_rtt(address(1), FIRST_RESPONSE_TIMEOUT));
    }

    #[test]
    fn a_zone_alone_slows_neither_short_timeout_dials_nor_those_to_a_loopback() {
        let has_zone = true;
        let dials = FarDials::new(has_zone);

        assert!(dials.expects_long_rtt(address(1), HANDSHAKE_TIMEOUT));
        assert!(!dials.expects_long_rtt(address(1), FIRST_RESPONSE_TIMEOUT));
        assert!(!dials.expects_long_rtt(([127, 0, 0, 1], 7946).into(), HANDSHAKE_TIMEOUT));
    }
}
