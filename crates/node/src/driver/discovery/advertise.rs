//! Chooses the address that this node advertises to its peers.
//!
//! A configured address or name takes precedence. Otherwise a node bound to the wildcard address
//! advertises the source address from which it reaches most seeds and peers. The address that peers
//! observe is logged, but never adopted.
//!
//! A loopback is advertised only until the node knows of another host, even if it is configured.
//! That host would dial itself (RFC 1122 §3.2.1.3 g).

use std::{
    net::{IpAddr, SocketAddr},
    sync::{Weak, atomic::Ordering::SeqCst},
    time::{Duration, SystemTime},
};

use phalanx_proto::{
    NodeId, NodeInfo,
    proto::{Protocol, time::wall_ms},
    types::{error::OneLine, node::ProbeOutcome},
    wire::limits::HANDSHAKE_TIMEOUT,
};
use tokio::time::{sleep, timeout};

use super::routes::{
    ROUTES_MAX, choose, is_link_local, is_local, is_other_host, is_routable, source_address,
};
use crate::{
    config::{Advertise, Host, is_loopback},
    driver::running::Running,
    util::{clock, log_backoff::LogBackoff, sync::lock},
};

/// How often an advertised name is resolved.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(30);
/// How often to check that the host still has the advertised address.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Resolves the advertised host.
async fn resolve(
    advertise: &Advertise,
    bound: IpAddr,
    current: Option<IpAddr>,
) -> Result<IpAddr, String> {
    let name = match &advertise.host {
        Host::Ip(ip) => return Ok(*ip),
        Host::Name(name) => name,
    };

    let lookup = tokio::net::lookup_host((name.as_str(), 0));
    let addresses = match timeout(RESOLVE_TIMEOUT, lookup).await {
        Ok(Ok(addresses)) => addresses,
        Ok(Err(error)) => return Err(error.to_string()),
        Err(_elapsed) => return Err("it was not resolved within 5 s".into()),
    };

    let ips = addresses.map(|address| address.ip());
    Advertise::choose_address(ips, bound, current).ok_or_else(|| "it has no address".into())
}

/// Resolves at start-up, where a failure is only logged.
pub(in crate::driver) async fn resolve_first(
    advertise: &Advertise,
    bound: IpAddr,
) -> Option<IpAddr> {
    match resolve(advertise, bound, None).await {
        Ok(ip) => Some(ip),
        Err(reason) => {
            let times = 1;
            warn_unresolved(advertise, &reason, times);
            None
        }
    }
}

fn warn_unresolved(advertise: &Advertise, reason: &str, times: u64) {
    if let Host::Name(name) = &advertise.host {
        tracing::warn!(
            target: "phalanx::driver::discovery::advertise",
            name,
            fault = reason,
            times,
            advice = "repair DNS; the lookup is repeated",
            "advertise-address: cannot resolve the name; advertising another address meanwhile"
        );
    }
}

/// Keeps a configured address up to date until the run ends.
pub(in crate::driver) async fn follow_configured_address(run: Weak<Running>, advertise: Advertise) {
    tokio::join!(keep_resolving(&run, &advertise), keep_checking(&run));
}

async fn keep_resolving(run: &Weak<Running>, advertise: &Advertise) {
    let mut failures = LogBackoff::default();
    loop {
        let Some(running) = run.upgrade() else { return };
        let bound = running.bound_address;
        let current = running.advertised();
        drop(running); // do not keep it alive while resolving

        let resolved = resolve(advertise, bound.ip(), Some(current.ip())).await;

        let Some(run) = run.upgrade() else { return };
        match resolved {
            Ok(ip) => run.advertise_configured(advertise.socket_address(ip, bound)),
            Err(reason) => {
                if let Some(times) = failures.record(clock::monotonic()) {
                    warn_unresolved(advertise, &reason, times);
                }
            }
        }

        drop(run); // do not keep it alive while waiting
        if matches!(advertise.host, Host::Ip(_)) {
            return;
        }

        sleep(RESOLVE_INTERVAL).await;
    }
}

/// Keeps a detected address up to date until the run ends.
pub(in crate::driver) async fn follow_detected_address(run: Weak<Running>) {
    if let Some(run) = run.upgrade()
        && !run.bound_address.ip().is_unspecified()
    {
        run.advertise_at(run.bound_address);
        return;
    }

    keep_checking(&run).await;
}

/// Chooses again whenever the advertised address is a loopback, or the host has lost a detected
/// one. No handshake would prompt that, since peers cannot dial such an address.
async fn keep_checking(run: &Weak<Running>) {
    loop {
        let Some(run) = run.upgrade() else { return };

        let current = run.advertised().ip();
        if is_loopback(current) || (run.detects_address() && !is_local(current)) {
            run.choose_address(None);
        }

        drop(run);
        sleep(CHECK_INTERVAL).await;
    }
}

impl Running {
    fn advertise_at(&self, address: SocketAddr) {
        self.step(|protocol, now| {
            // Checked under the core's lock, since another host may have connected during the
            // choice.
            if !self.is_unusable_loopback(address.ip()) {
                protocol.move_to(address, now);
            }
        });
    }

    fn is_unusable_loopback(&self, ip: IpAddr) -> bool {
        is_loopback(ip) && self.address_hints.has_other_hosts.load(SeqCst)
    }

    fn detects_address(&self) -> bool {
        if self.address_hints.is_configured_replaced.load(SeqCst) {
            return true;
        }

        self.driver()
            .is_some_and(|driver| driver.setup().checked.advertise.is_none())
    }

    fn advertise_configured(&self, address: SocketAddr) {
        if is_loopback(address.ip()) {
            self.detect_other_hosts(&self.seeds_and_peers(None));
        }

        if self.is_unusable_loopback(address.ip()) {
            self.mark_configured_replaced(address.ip());
            self.choose_address(None);
        } else {
            let hints = &self.address_hints;
            hints.is_configured_replaced.store(false, SeqCst);
            self.advertise_at(address);
        }
    }

    fn mark_configured_replaced(&self, loopback: IpAddr) {
        let was_replaced = self.address_hints.is_configured_replaced.swap(true, SeqCst);
        if !was_replaced {
            tracing::warn!(
                target: "phalanx::driver::discovery::advertise",
                %loopback,
                advice = "remove advertise-address, or give it an address that other hosts can reach",
                "advertise-address: other hosts cannot reach a loopback; advertising a detected address"
            );
        }
    }

    /// Chooses the advertised address from the seeds, the peers and a `newcomer`, unless a usable
    /// one is configured.
    fn choose_address(&self, newcomer: Option<SocketAddr>) {
        let bound = self.bound_address;
        let current = self.advertised().ip();
        let is_detected = self.detects_address();
        let is_final = if is_detected {
            current == bound.ip()
        } else {
            !is_loopback(current)
        };
        if is_final || is_loopback(bound.ip()) {
            return;
        }

        let remotes = self.seeds_and_peers(newcomer);
        self.detect_other_hosts(&remotes);

        if !is_detected {
            if !self.is_unusable_loopback(current) {
                return;
            }
            self.mark_configured_replaced(current);
        }

        if !bound.ip().is_unspecified() {
            self.advertise_at(bound);
            return;
        }

        let current_if_local = is_local(current).then_some(current);
        let route = |target| source_address(bound.ip(), target);
        let ip = choose(bound.ip(), current_if_local, &remotes, route);
        if ip != current {
            self.advertise_at(SocketAddr::new(ip, bound.port()));
        }
    }

    fn seeds_and_peers(&self, newcomer: Option<SocketAddr>) -> Vec<SocketAddr> {
        let mut peers = self
            .transport()
            .map_or_default(|transport| transport.remote_addresses(ROUTES_MAX));
        peers.extend(newcomer);

        if is_loopback(self.advertised().ip()) {
            // A peer on this host passes the loopback on to members that have no connection to this
            // node.
            let members = self.read_core(Protocol::peer_addresses).unwrap_or_default();
            let routable = members
                .into_iter()
                .filter(|member| is_routable(member.ip()));
            peers.extend(routable.take(ROUTES_MAX));
        }

        let mut addresses = lock(&self.address_hints.seeds).clone();
        for peer in peers {
            if !addresses.contains(&peer) {
                addresses.push(peer);
            }
        }
        addresses
    }

    fn detect_other_hosts(&self, addresses: &[SocketAddr]) {
        let has_other_host = addresses
            .iter()
            .any(|address| is_other_host(self.bound_address.ip(), *address));
        if has_other_host {
            self.address_hints.has_other_hosts.store(true, SeqCst);
        }
    }

    /// Chooses again before an authenticated peer is sent an address that may not suit it. A node
    /// without seeds has no other hint of the network that its peers use.
    pub(in crate::driver) fn prepare_address_for(&self, remote: SocketAddr) {
        if source_address(self.bound_address.ip(), remote) != Some(self.advertised().ip()) {
            self.choose_address(Some(remote));
        }
    }

    /// Records resolved seeds. They decide the address even while none answers, which is when an
    /// operator looks at it.
    pub(super) fn on_seeds_resolved<'a>(&self, resolved: impl Iterator<Item = &'a SocketAddr>) {
        let mut seeds = lock(&self.address_hints.seeds);
        let previous = seeds.clone();
        let new_addresses = resolved.filter(|address| !previous.contains(address));
        seeds.extend(new_addresses.take(ROUTES_MAX));

        let surplus = seeds.len().saturating_sub(ROUTES_MAX);
        seeds.drain(..surplus);

        drop(seeds);
        self.choose_address(None);
    }

    /// Warns that a peer sees this node at an address other than the advertised one. If the host
    /// has both, either may work, so there is no warning unless the advertised one is a loopback.
    pub(in crate::driver) fn on_observed_address(&self, peer: &NodeId, observed: SocketAddr) {
        let current = self.advertised();
        let is_current = current.ip().to_canonical() == observed.ip().to_canonical();
        let is_local_or_link_local = is_local(observed.ip()) || is_link_local(observed.ip());
        let may_both_work = is_local_or_link_local && is_routable(current.ip());
        if is_current || may_both_work {
            return;
        }

        let times = lock(&self.address_hints.mismatch_warnings).record(clock::monotonic());
        if let Some(times) = times {
            tracing::warn!(
                target: "phalanx::driver::discovery::advertise",
                seen = %observed,
                by = %peer,
                told = %current,
                times,
                advice = "set advertise-address, unless it is right already",
                "peers see this node at another address than it advertises; is advertise-address missing?"
            );
        }
    }

    /// Warns that a member answers indirect pings but cannot be dialled. If no two nodes can dial
    /// each other, the cluster depends on the seed that they joined through. If its whole zone is
    /// affected, the address is not the cause.
    pub(in crate::driver) fn warn_if_unreachable(&self, peer: &NodeId) {
        let Some((error, failed_at)) = self.unanswered_dial(peer) else {
            return;
        };

        let dialled_at = failed_at
            .checked_sub(HANDSHAKE_TIMEOUT)
            .unwrap_or(failed_at);

        let member = self.read_core(|protocol| protocol.node(peer)).flatten();
        let member = member.filter(|member| was_alive_since(member, dialled_at));
        let Some(NodeInfo {
            address,
            zone,
            reached_through: Some(through),
            ..
        }) = member
        else {
            return;
        };

        let times = lock(&self.address_hints.unreachable_warnings).record(clock::monotonic());
        let Some(times) = times else { return };

        let is_zone_affected = self.read_core(|protocol| protocol.zone_helper(peer).is_some());
        if is_zone_affected == Some(true) {
            let zone = zone.unwrap_or_default();
            tracing::warn!(
                target: "phalanx::driver::discovery::advertise",
                zone,
                %through,
                times,
                advice = "open UDP between the sites, unless they are meant to meet at a hub",
                "a zone is reached only through another node"
            );
        } else {
            let current = self.advertised();
            let mismatched = self.read_core(Protocol::mismatched_address).flatten();
            let observed = mismatched.unwrap_or(current);
            tracing::warn!(
                target: "phalanx::driver::discovery::advertise",
                %peer,
                %address,
                %through,
                error = %OneLine(&error),
                told = %current,
                seen = %observed,
                times,
                advice = "correct advertise-address on that member, or open UDP between the two",
                "a member is alive but unreachable at its advertised address; is its advertise-address right?"
            );
        }
    }
}

/// Whether the member was already running at `dialled_at`, and has answered a probe since.
fn was_alive_since(member: &NodeInfo, dialled_at: SystemTime) -> bool {
    // A member that started after the dial was simply down.
    if member.epoch >= wall_ms(dialled_at) {
        return false;
    }

    member
        .last_probe
        .is_some_and(|probe| probe.outcome == ProbeOutcome::Reached && probe.at >= dialled_at)
}
