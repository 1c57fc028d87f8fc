//! Looks up the host's addresses and routes, to find the address that peers can reach.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    sync::{Mutex, atomic::AtomicBool},
};

use crate::net::reachability::{DISCARD_PORT, UNASSIGNED_IPV4, UNASSIGNED_IPV6};
use crate::{config::Seed, util::log_backoff::LogBackoff};

/// The maximum number of seed addresses, and of peer addresses, that are considered. Each costs a
/// route lookup.
pub(super) const ROUTES_MAX: usize = 32;

/// Inputs to the choice of the advertised address, and the back-off of its warnings.
pub(in crate::driver) struct AddressHints {
    /// Resolved seed addresses, newest last.
    pub(in crate::driver) seeds: Mutex<Vec<SocketAddr>>,
    /// A seed or peer has been on another host. The run never moves to a loopback after that.
    pub(super) has_other_hosts: AtomicBool,
    /// A detected address replaces the configured one, which is of no use to other hosts.
    pub(super) is_configured_replaced: AtomicBool,
    pub(in crate::driver) mismatch_warnings: Mutex<LogBackoff>,
    pub(super) unreachable_warnings: Mutex<LogBackoff>,
}

impl AddressHints {
    pub(in crate::driver) fn new(seeds: &[Seed]) -> Self {
        Self {
            seeds: Mutex::new(literal_addresses(seeds)),
            has_other_hosts: AtomicBool::new(false),
            is_configured_replaced: AtomicBool::new(false),
            mismatch_warnings: Mutex::default(),
            unreachable_warnings: Mutex::default(),
        }
    }
}

/// Whether this host has the address: it can be bound and reached from itself.
///
/// Binding alone proves nothing, since balancers with floating addresses set
/// `net.ipv4.ip_nonlocal_bind`. But Linux refuses to send from a foreign IPv4 address, and reaches
/// a local IPv6 address from that very address.
pub(super) fn is_local(ip: IpAddr) -> bool {
    let ip = ip.to_canonical();

    // Both can be bound, but identify no host.
    if ip.is_unspecified() || ip.is_multicast() {
        return false;
    }

    let target = SocketAddr::new(ip, DISCARD_PORT);
    let socket = UdpSocket::bind(SocketAddr::new(ip, 0));
    let can_send = socket.and_then(|socket| socket.connect(target)).is_ok();
    if !can_send {
        return false;
    }

    ip.is_ipv4() || source_address(Ipv6Addr::UNSPECIFIED.into(), target) == Some(ip)
}

/// Whether the address belongs to another host, which a socket bound like ours can reach.
pub(super) fn is_other_host(bound: IpAddr, address: SocketAddr) -> bool {
    is_routable(bound)
        && is_routable(address.ip())
        && source_address(bound, address).is_some_and(is_routable)
        && !is_local(address.ip())
}

/// The address to advertise at start-up. Seeds given by name are ignored: resolving them could
/// delay the start.
pub(in crate::driver) fn initial_address(bound: SocketAddr, seeds: &[Seed]) -> SocketAddr {
    if !bound.ip().is_unspecified() {
        return bound;
    }

    let route = |target| source_address(bound.ip(), target);
    let ip = choose(bound.ip(), None, &literal_addresses(seeds), route);
    SocketAddr::new(ip, bound.port())
}

fn literal_addresses(seeds: &[Seed]) -> Vec<SocketAddr> {
    let addresses = seeds.iter().filter_map(literal_address);
    addresses.take(ROUTES_MAX).collect()
}

fn literal_address(seed: &Seed) -> Option<SocketAddr> {
    let Seed::Address(address) = seed else {
        return None;
    };

    Some(*address)
}

/// Chooses the address for a wildcard socket. `current` is the advertised address, if the host
/// still has it; `route` gives the source address for a destination.
///
/// In order of preference: the source for most of `remotes`; a local address among `remotes` (a
/// shared seed list names this host too); `current`; a loopback, if all `remotes` are local; the
/// source of the default route; the loopback.
pub(super) fn choose(
    bound: IpAddr,
    current: Option<IpAddr>,
    remotes: &[SocketAddr],
    route: impl Fn(SocketAddr) -> Option<IpAddr>,
) -> IpAddr {
    let current = current.filter(|ip| is_routable(*ip));

    let routes = remotes.iter().filter_map(|remote| {
        let from = route(*remote)?;
        let to = remote.ip().to_canonical();
        Some((from, to))
    });
    let (routable, unroutable): (Vec<_>, Vec<_>) = routes.partition(|(from, _)| is_routable(*from));
    let (to_this_host, to_other_hosts): (Vec<_>, Vec<_>) =
        routable.into_iter().partition(|(from, to)| from == to);

    if let Some(ip) = most_frequent(&to_other_hosts, current) {
        return ip;
    }

    // These rank second, because a seed may be a floating address (VRRP) that is on this host only
    // for now.
    if let Some(ip) = most_frequent(&to_this_host, current).or(current) {
        return ip;
    }

    unroutable
        .iter()
        .map(|(from, _)| *from)
        .find(|from| from.to_canonical().is_loopback())
        .or_else(|| default_route_source(route))
        .unwrap_or_else(|| localhost_for(bound))
}

/// The source address of the default route. A routable IPv6 address takes precedence.
fn default_route_source(route: impl Fn(SocketAddr) -> Option<IpAddr>) -> Option<IpAddr> {
    route(UNASSIGNED_IPV6)
        .filter(|from| is_routable(*from))
        .or_else(|| route(UNASSIGNED_IPV4))
}

/// The loopback address of the same IP version as `bound`.
fn localhost_for(bound: IpAddr) -> IpAddr {
    if bound.is_ipv4() {
        Ipv4Addr::LOCALHOST.into()
    } else {
        Ipv6Addr::LOCALHOST.into()
    }
}

/// The most frequent source of these routes. A tie goes to `current`, to avoid flapping, or else to
/// the first.
fn most_frequent(routes: &[(IpAddr, IpAddr)], current: Option<IpAddr>) -> Option<IpAddr> {
    let count = |ip: IpAddr| routes.iter().filter(|(from, _)| *from == ip).count();
    let max_count = routes.iter().map(|(from, _)| count(*from)).max()?;

    if current.is_some_and(|ip| count(ip) == max_count) {
        return current;
    }

    routes
        .iter()
        .map(|(from, _)| *from)
        .find(|from| count(*from) == max_count)
}

/// Whether other hosts can use the address. A link-local one needs a scope id, which differs
/// between hosts.
pub(super) fn is_routable(ip: IpAddr) -> bool {
    !ip.to_canonical().is_loopback() && !is_link_local(ip)
}

pub(super) fn is_link_local(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
}

/// The source address that a socket bound like ours would use for `target`; `None` without a route.
///
/// Connecting a UDP socket only looks up the route and sends nothing.
pub(in crate::driver) fn source_address(bound: IpAddr, target: SocketAddr) -> Option<IpAddr> {
    let mut target = target;
    target.set_ip(target.ip().to_canonical());

    let wildcard = match (bound, target) {
        // A socket bound to `::` handles IPv4 as well.
        (_, SocketAddr::V4(_)) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        (IpAddr::V6(_), SocketAddr::V6(_)) => bound,
        (IpAddr::V4(_), SocketAddr::V6(_)) => return None,
    };

    let socket = UdpSocket::bind(SocketAddr::new(wildcard, 0)).ok()?;
    socket.connect(target).ok()?;

    let ip = socket.local_addr().ok()?.ip();
    if ip.is_unspecified() { None } else { Some(ip) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn initial_address_for(bound: &str, seeds: &[&str]) -> SocketAddr {
        let seeds: Vec<_> = seeds
            .iter()
            .map(|seed| Seed::parse(seed).unwrap())
            .collect();
        initial_address(bound.parse().unwrap(), &seeds)
    }

    #[test]
    fn a_bound_address_is_advertised_as_it_is() {
        assert_eq!(
            initial_address_for("127.0.0.2:7946", &["192.0.2.7:1"]),
            "127.0.0.2:7946".parse().unwrap()
        );
    }

    #[test]
    fn the_route_to_the_seeds_decides_and_the_port_is_the_bound_one() {
        assert_eq!(
            initial_address_for("0.0.0.0:4711", &["127.0.0.1:7946"]),
            "127.0.0.1:4711".parse().unwrap()
        );

        // A list that all nodes share may begin with this very host.
        let default = initial_address_for("0.0.0.0:4711", &[]);
        if !default.ip().is_loopback() {
            let seeds = ["127.0.0.1:7946", "192.0.2.7:7946"];
            assert_eq!(initial_address_for("0.0.0.0:4711", &seeds), default);
        }
    }

    #[test]
    fn a_host_has_its_own_addresses_and_no_others() {
        let host_has = |ip: &str| is_local(ip.parse().unwrap());
        assert!(host_has("127.0.0.1"));
        assert_eq!(
            host_has("127.0.0.2"),
            UdpSocket::bind("127.0.0.2:0").is_ok(),
            "Linux has this address, but macOS does not"
        );

        assert!(!host_has("192.0.2.1") && !host_has("2001:db8::1"));
        assert!(!host_has("0.0.0.0") && !host_has("::"));
        assert!(
            !host_has("239.1.2.3") && !host_has("ff02::1"),
            "a multicast address can be bound, but identifies no host"
        );

        let default = initial_address_for("0.0.0.0:4711", &[]).ip();
        assert!(is_local(default), "{default}");
    }

    #[test]
    fn a_specific_address_is_advertised_without_a_usable_seed_address() {
        for seeds in [&[][..], &["lb-1.invalid:7946"], &["[2001:db8::7]:7946"]] {
            let current = initial_address_for("0.0.0.0:4711", seeds);
            assert!(
                current.is_ipv4() && !current.ip().is_unspecified() && current.port() == 4711,
                "{current}"
            );
        }

        assert!(!initial_address_for("[::]:4711", &[]).ip().is_unspecified());
    }

    /// The choice on a host with `172.31.0.1` (management, default route) and `10.9.0.1` and
    /// `fd00::1` (cluster).
    fn choose_for(current: Option<&str>, remotes: &[&str]) -> String {
        let remotes: Vec<_> = remotes
            .iter()
            .map(|ip| SocketAddr::new(ip.parse().unwrap(), 7946))
            .collect();

        let current = current.map(|ip| ip.parse().unwrap());
        let bound = Ipv6Addr::UNSPECIFIED.into();
        choose(bound, current, &remotes, multihomed_route).to_string()
    }

    fn multihomed_route(target: SocketAddr) -> Option<IpAddr> {
        let from = match target.ip() {
            IpAddr::V4(ip) if ip.is_loopback() => "127.0.0.1",
            IpAddr::V4(ip) if ip.octets()[0] == 10 => "10.9.0.1",
            IpAddr::V4(_) => "172.31.0.1",
            IpAddr::V6(ip) if ip.is_unicast_link_local() => "fe80::1",
            IpAddr::V6(ip) if ip.segments()[0] == 0xfd00 => "fd00::1",
            IpAddr::V6(_) => return None,
        };
        Some(from.parse().unwrap())
    }

    #[test]
    fn the_network_of_seeds_and_peers_wins_over_the_default_route() {
        assert_eq!(choose_for(None, &[]), "172.31.0.1");
        assert_eq!(choose_for(None, &["10.9.0.2"]), "10.9.0.1");
        assert_eq!(choose_for(Some("172.31.0.1"), &["10.9.0.2"]), "10.9.0.1");
        assert_eq!(
            choose_for(Some("172.31.0.1"), &["127.0.1.1", "10.9.0.1"]),
            "10.9.0.1",
            "a shared seed list names this host too"
        );
        assert_eq!(choose_for(Some("172.31.0.1"), &["fd00::2"]), "fd00::1");
    }

    #[test]
    fn the_majority_of_seeds_and_peers_decides_and_a_tie_keeps_the_address() {
        let cluster_peer = "10.9.0.2";
        let management_peer = "172.31.0.2";

        for current in ["10.9.0.1", "172.31.0.1"] {
            assert_eq!(
                choose_for(Some(current), &[cluster_peer, management_peer]),
                current
            );
            assert_eq!(
                choose_for(Some(current), &[management_peer, cluster_peer, "10.9.0.3"]),
                "10.9.0.1"
            );
            assert_eq!(choose_for(Some(current), &[]), current, "no seeds or peers");
        }
    }

    #[test]
    fn a_floating_seed_address_is_not_advertised_once_there_are_peers() {
        let seed = SocketAddr::from(([10, 9, 0, 100], 7946));
        let peer = SocketAddr::from(([10, 9, 0, 2], 7946));
        let route = |target| Some(floating_source(target));
        let bound = Ipv4Addr::UNSPECIFIED.into();
        let advertised = |remotes: &[SocketAddr]| choose(bound, None, remotes, route);

        assert_eq!(advertised(&[seed]), seed.ip());
        assert_eq!(advertised(&[seed, peer]), IpAddr::from([10, 9, 0, 1]));
    }

    /// The source address of the host `10.9.0.1` while it also has the floating `10.9.0.100`.
    fn floating_source(target: SocketAddr) -> IpAddr {
        let is_floating = target.ip().to_string() == "10.9.0.100";
        let last_octet = if is_floating { 100 } else { 1 };
        IpAddr::from([10, 9, 0, last_octet])
    }

    #[test]
    fn a_loopback_or_link_local_address_is_the_last_resort() {
        assert_eq!(
            choose_for(Some("10.9.0.1"), &["127.0.0.1", "fe80::2"]),
            "10.9.0.1"
        );
        assert_eq!(choose_for(None, &["127.0.0.1", "fe80::2"]), "127.0.0.1");
        assert_eq!(choose_for(None, &["fe80::2"]), "172.31.0.1");

        assert_eq!(
            choose(Ipv6Addr::UNSPECIFIED.into(), None, &[], |_| None).to_string(),
            "::1"
        );
    }
}
