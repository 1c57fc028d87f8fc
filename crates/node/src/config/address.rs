//! Parses seeds and the advertised address. Resolves no names.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use phalanx_proto::util::display;

const SEED_REMEDY: &str = "use ip:port, [ipv6]:port or host:port";
/// The maximum length of a DNS name, and of each of its labels.
const HOST_NAME_LEN_MAX: usize = 253;
const LABEL_LEN_MAX: usize = 63;
/// The maximum length of a network interface's name.
const INTERFACE_LEN_MAX: usize = 15;

/// A node to contact for joining the cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Seed {
    Address(SocketAddr),
    /// A name, resolved at each attempt. Includes IPv6 addresses with an interface name
    /// (`fe80::1%eth0`).
    Host(String, u16),
    /// The SRV records of a name, from the given name server or the system's.
    #[cfg(feature = "srv")]
    Service {
        name: String,
        server: Option<SocketAddr>,
    },
}

/// The address advertised to peers. The port defaults to the bound one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Advertise {
    pub(crate) host: Host,
    port: Option<u16>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Host {
    Ip(IpAddr),
    /// A name, resolved periodically.
    Name(String),
}

impl Seed {
    /// Parses `ip:port`, `[ipv6]:port` (with a scope id or interface name), `host:port`, or with
    /// the feature `srv` `dns+srv://name` and `dns+srv://server:port/name`. `Err` has the reason
    /// and a remedy.
    pub(crate) fn parse(text: &str) -> Result<Self, (String, String)> {
        if let Ok(address) = text.parse::<SocketAddr>() {
            check_target(address.ip(), Some(address.port()))?;
            return Ok(Self::Address(address));
        }

        if text.is_empty() {
            return Err(("it is empty".into(), SEED_REMEDY.into()));
        }
        if display::may_be_key(text) {
            // The error must not quote any part of a private key.
            return Err(("it is not an address".into(), SEED_REMEDY.into()));
        }
        if let Some(service) = text.strip_prefix("dns+srv:") {
            return Self::parse_service(service);
        }

        check_common_mistakes(text)?;
        let (host, port) = split_host_and_port(text)?;

        if let Some(rest) = host.strip_prefix('[')
            && let Some(inner) = rest.strip_suffix(']')
        {
            if !is_ipv6_with_interface(inner) {
                let reason = format!("{} is not an IPv6 address", display::quoted(inner));
                return Err((reason, SEED_REMEDY.into()));
            }
            return Ok(Self::Host(inner.into(), port));
        }

        match host_name_error(host) {
            None => Ok(Self::Host(host.into(), port)),
            Some(reason) => Err((reason, SEED_REMEDY.into())),
        }
    }

    #[cfg(not(feature = "srv"))]
    fn parse_service(_: &str) -> Result<Self, (String, String)> {
        let remedy =
            "build with the feature `srv`, or use host:port, which takes all addresses of the name";
        Err((
            "service records are not looked up in this build".into(),
            remedy.into(),
        ))
    }

    #[cfg(feature = "srv")]
    fn parse_service(text: &str) -> Result<Self, (String, String)> {
        let remedy = "write it as dns+srv://_phalanx._udp.example.com, or dns+srv://ip:port/… to ask one name server";
        let refuse = |reason| Err((reason, remedy.into()));

        let Some(location) = text.strip_prefix("//") else {
            return refuse("after dns+srv: two slashes are missing".into());
        };

        let (server, name) = match location.split_once('/') {
            None => (None, location),
            Some((server, name)) => {
                let Ok(address) = server.parse::<SocketAddr>() else {
                    let server = display::quoted(server);
                    return refuse(format!("{server} is not the address of a name server"));
                };
                check_target(address.ip(), Some(address.port()))?;
                (Some(address), name)
            }
        };

        match host_name_error(name) {
            None => Ok(Self::Service {
                name: name.into(),
                server,
            }),
            Some(reason) => refuse(reason),
        }
    }
}

/// Refuses a URL, a list of addresses, and an IPv6 address without brackets.
fn check_common_mistakes(text: &str) -> Result<(), (String, String)> {
    if let Some((_, location)) = text.split_once("://") {
        let authority = location.split('/').next().unwrap_or(location);
        let remedy = format!("write it as {}", display::escaped(authority));
        return Err(("it is a URL".into(), remedy));
    }

    if let Some((first, rest)) = text.split_once([',', ';', ' '])
        && first.contains(':')
        && rest.contains(':')
    {
        let first = display::quoted(first.trim());
        let rest = display::quoted(rest.trim());
        let remedy = format!("write each by itself: {first}, {rest}");
        return Err(("it is more than one address".into(), remedy));
    }

    if looks_like_unbracketed_ipv6(text) {
        return Err((
            "an IPv6 address needs brackets and a port".into(),
            "write it as [::1]:7946".into(),
        ));
    }

    Ok(())
}

fn looks_like_unbracketed_ipv6(text: &str) -> bool {
    if text.parse::<IpAddr>().is_ok_and(|ip| ip.is_ipv6()) {
        return true;
    }

    text.matches(':').count() > 1 && !text.starts_with('[')
}

fn split_host_and_port(text: &str) -> Result<(&str, u16), (String, String)> {
    // In `[::1]` the last colon is a part of the address.
    let is_bracketed_address = text.ends_with(']');
    let (host, raw_port) = match text.rsplit_once(':') {
        Some(parts) if !is_bracketed_address => parts,
        _ => {
            let remedy = format!("write it as {}:7946", display::escaped(text));
            return Err(("it has no port".into(), remedy));
        }
    };

    // `parse` alone would accept a sign too.
    let has_only_digits = raw_port.bytes().all(|byte| byte.is_ascii_digit());
    match raw_port.parse::<u16>() {
        Ok(port) if port > 0 && has_only_digits => Ok((host, port)),
        _ => {
            let reason = format!("{} is not a port", display::quoted(raw_port));
            Err((reason, "use a port from 1 to 65535".into()))
        }
    }
}

/// Whether `text` is an IPv6 address with an interface name, such as `fe80::1%eth0`.
fn is_ipv6_with_interface(text: &str) -> bool {
    let Some((ip, interface)) = text.split_once('%') else {
        return false;
    };

    let is_valid_interface = (1..=INTERFACE_LEN_MAX).contains(&interface.len())
        && interface.bytes().all(|byte| byte.is_ascii_graphic());
    is_valid_interface && ip.parse::<Ipv6Addr>().is_ok()
}

/// The reason why `host` is not a valid host name, if there is one.
fn host_name_error(host: &str) -> Option<String> {
    let name = host.strip_suffix('.').unwrap_or(host);
    if name.is_empty() {
        return Some("it has no host".into());
    }
    if name.len() > HOST_NAME_LEN_MAX {
        return Some(format!(
            "the host name has {} characters, more than 253",
            name.len()
        ));
    }

    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    if let Some(invalid) = name.chars().find(|&c| !is_allowed(c)) {
        return Some(format!("{invalid:?} is not allowed in a host name"));
    }

    let mut labels = name.split('.');
    if labels.any(|label| label.is_empty() || label.len() > LABEL_LEN_MAX) {
        return Some("a part of the host name is empty or longer than 63 characters".into());
    }

    // A numeric last label means an IP address (RFC 3696 §2), and a valid one would have parsed.
    let last_label = name.rsplit('.').next().unwrap_or(name);
    if last_label.bytes().all(|byte| byte.is_ascii_digit()) {
        return Some(format!("{} is not an IPv4 address", display::quoted(name)));
    }

    None
}

impl Advertise {
    /// Parses an IP address or a name, with an optional port. `Err` has the reason and a remedy.
    pub(crate) fn parse(text: &str) -> Result<Self, (String, String)> {
        if let Ok(ip) = text.parse() {
            check_target(ip, None)?;
            return Ok(Self {
                host: Host::Ip(ip),
                port: None,
            });
        }

        if text.contains(':') {
            return match Seed::parse(text)? {
                Seed::Host(name, port) => Ok(Self {
                    host: Host::Name(name),
                    port: Some(port),
                }),
                Seed::Address(address) => Ok(Self {
                    host: Host::Ip(address.ip()),
                    port: Some(address.port()),
                }),
                #[cfg(feature = "srv")]
                Seed::Service { .. } => Err((
                    "service records name many nodes".into(),
                    "use ip:port or host:port".into(),
                )),
            };
        }

        let remedy = "use ip:port or host:port, or leave the port out for the bound one";
        match host_name_error(text) {
            None => Ok(Self {
                host: Host::Name(text.into()),
                port: None,
            }),
            Some(reason) => Err((reason, remedy.into())),
        }
    }

    /// Chooses among the addresses of the name. In order of priority, it prefers an address:
    ///
    /// 1. of a family that the socket receives;
    /// 2. that is not link-local;
    /// 3. that is a loopback only if the socket is bound to one;
    /// 4. that is the `current` one;
    /// 5. of the socket's own family.
    pub(crate) fn choose_address(
        candidates: impl Iterator<Item = IpAddr>,
        bound: IpAddr,
        current: Option<IpAddr>,
    ) -> Option<IpAddr> {
        candidates.min_by_key(|ip| {
            let is_other_family = ip.is_ipv4() != bound.is_ipv4();
            // A socket that is bound to `::` receives both families.
            let is_unreachable = is_other_family && bound != Ipv6Addr::UNSPECIFIED;
            let is_link_local = matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
            let is_other_scope = is_loopback(*ip) != is_loopback(bound);
            let is_not_current = Some(*ip) != current;

            // `false` sorts first.
            (
                is_unreachable,
                is_link_local,
                is_other_scope,
                is_not_current,
                is_other_family,
            )
        })
    }

    /// The address to advertise, given the host's `ip` and the socket's address.
    pub(crate) fn socket_address(&self, ip: IpAddr, bound: SocketAddr) -> SocketAddr {
        SocketAddr::new(ip, self.port.unwrap_or(bound.port()))
    }
}

/// Refuses addresses that do not identify a single node.
fn check_target(ip: IpAddr, port: Option<u16>) -> Result<(), (String, String)> {
    let kind = match ip.to_canonical() {
        ip if ip.is_unspecified() => "unspecified",
        ip if ip.is_multicast() => "multicast",
        IpAddr::V4(Ipv4Addr::BROADCAST) => "the broadcast address",
        _ if port == Some(0) => {
            return Err((
                "0 is not a port".into(),
                "use a port from 1 to 65535".into(),
            ));
        }
        _ => return Ok(()),
    };

    Err((
        format!("{ip} is {kind}: no node can be reached there"),
        "use an address of one host".into(),
    ))
}

pub(crate) fn is_loopback(ip: IpAddr) -> bool {
    ip.to_canonical().is_loopback()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_seed_is_an_address_or_a_name_with_a_port() {
        for (text, address) in [
            ("10.0.0.1:7946", "10.0.0.1:7946"),
            ("[::1]:1", "[::1]:1"),
            ("[fe80::1%3]:65535", "[fe80::1%3]:65535"),
        ] {
            assert_eq!(
                Seed::parse(text),
                Ok(Seed::Address(address.parse().unwrap())),
                "{text}"
            );
        }

        for (text, host, port) in [
            ("lb-1:7946", "lb-1", 7946),
            ("lb_1.example.com.:1", "lb_1.example.com.", 1),
            ("localhost:65535", "localhost", 65535),
            ("[fe80::1%eth0]:7946", "fe80::1%eth0", 7946),
            ("1.2.3.x4:7", "1.2.3.x4", 7),
        ] {
            assert_eq!(
                Seed::parse(text),
                Ok(Seed::Host(host.into(), port)),
                "{text}"
            );
        }
    }

    #[test]
    fn an_invalid_seed_is_refused_with_the_reason() {
        for (text, reason) in [
            ("", "it is empty"),
            ("lb-1", "no port"),
            ("10.0.0.1", "no port"),
            ("[::1]", "no port"),
            ("::1", "needs brackets and a port"),
            ("fe80::1:7946", "needs brackets and a port"),
            ("[::1]:", "\"\" is not a port"),
            ("lb-1:", "\"\" is not a port"),
            ("lb-1:0", "\"0\" is not a port"),
            ("lb-1:+1", "\"+1\" is not a port"),
            ("lb-1:65536", "\"65536\" is not a port"),
            ("lb-1:http", "\"http\" is not a port"),
            ("10.0.0.1:0", "0 is not a port"),
            (":7946", "no host"),
            ("999.1.1.1:7946", "not an IPv4 address"),
            ("1.2.3:7946", "not an IPv4 address"),
            ("lb 1:7946", "' ' is not allowed"),
            ("https://lb-1:7946", "it is a URL"),
            ("lb-1:7946, lb-2:7946", "more than one address"),
            ("lb-1:7946 lb-2:7946", "more than one address"),
            ("lb..1:7946", "a part of the host name"),
            ("bücher:7946", "'ü' is not allowed"),
            ("[lb-1]:7946", "not an IPv6 address"),
            ("[lb-1%x]:7946", "not an IPv6 address"),
            ("[::1%]:7946", "not an IPv6 address"),
            ("0.0.0.0:7946", "unspecified"),
            ("[::]:7946", "unspecified"),
            ("[::ffff:0.0.0.0]:7946", "unspecified"),
            ("239.1.1.1:7946", "multicast"),
            ("[ff02::1]:7946", "multicast"),
            ("255.255.255.255:7946", "broadcast"),
        ] {
            let (error, remedy) = Seed::parse(text).unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
            assert!(!remedy.is_empty());
        }

        assert!(Seed::parse(&format!("{}:1", "a.".repeat(200))).is_err());

        for (text, remedy) in [
            ("lb-1", "write it as lb-1:7946"),
            ("https://lb-1:7946/x", "write it as lb-1:7946"),
            ("a:1,b:2", "write each by itself: \"a:1\", \"b:2\""),
        ] {
            let (_, actual_remedy) = Seed::parse(text).unwrap_err();
            assert_eq!(actual_remedy, remedy);
        }
    }

    #[cfg(not(feature = "srv"))]
    #[test]
    fn a_service_is_refused_with_the_feature_that_it_needs() {
        let (error, remedy) = Seed::parse("dns+srv://_phalanx._udp.example.com").unwrap_err();
        assert!(error.contains("service records"), "{error}");
        assert!(remedy.contains("feature `srv`"), "{remedy}");
    }

    #[cfg(feature = "srv")]
    #[test]
    fn a_service_seed_has_a_name_and_an_optional_name_server() {
        let service = |server: Option<&str>| Seed::Service {
            name: "_phalanx._udp.example.com".into(),
            server: server.map(|server| server.parse().unwrap()),
        };

        for (text, seed) in [
            ("dns+srv://_phalanx._udp.example.com", service(None)),
            (
                "dns+srv://127.0.0.1:8600/_phalanx._udp.example.com",
                service(Some("127.0.0.1:8600")),
            ),
            (
                "dns+srv://[::1]:53/_phalanx._udp.example.com",
                service(Some("[::1]:53")),
            ),
        ] {
            assert_eq!(Seed::parse(text), Ok(seed), "{text}");
        }

        for (text, reason) in [
            ("dns+srv:_phalanx._udp.example.com", "two slashes"),
            ("dns+srv://", "no host"),
            (
                "dns+srv://_phalanx._udp.example.com:7946",
                "':' is not allowed",
            ),
            ("dns+srv://_phalanx..example.com", "a part of the host name"),
            (
                "dns+srv://ns.example.com:53/_phalanx._udp.example.com",
                "not the address of a name server",
            ),
            (
                "dns+srv://0.0.0.0:53/_phalanx._udp.example.com",
                "unspecified",
            ),
            ("dns+srv://127.0.0.1:53/", "no host"),
        ] {
            let (error, _) = Seed::parse(text).unwrap_err();
            assert!(error.contains(reason), "{text}: {error}");
        }

        assert!(Advertise::parse("dns+srv://_phalanx._udp.example.com").is_err());
    }

    #[test]
    fn no_input_makes_the_parsers_panic() {
        use proptest::prelude::*;
        proptest!(|(text in "[\\[\\]:.%a-z0-9é\\-]{0,24}")| {
            let _ = Seed::parse(&text);
            let _ = Seed::parse(&format!("dns+srv://{text}"));
            let _ = Advertise::parse(&text);
        });
    }

    #[test]
    fn an_advertised_address_takes_the_bound_port_unless_it_names_one() {
        let bound = "0.0.0.0:7000".parse().unwrap();
        for (text, address) in [
            ("203.0.113.7:7946", "203.0.113.7:7946"),
            ("203.0.113.7", "203.0.113.7:7000"),
            ("2001:db8::1", "[2001:db8::1]:7000"),
            ("[2001:db8::1]:1", "[2001:db8::1]:1"),
        ] {
            let advertise = Advertise::parse(text).unwrap();
            let Host::Ip(ip) = advertise.host else {
                panic!("{text} is an address")
            };
            assert_eq!(
                advertise.socket_address(ip, bound),
                address.parse().unwrap()
            );
        }

        for (text, port) in [("lb-1.example", 7_000), ("lb-1:7946", 7_946)] {
            let advertise = Advertise::parse(text).unwrap();
            assert_matches!(&advertise.host, Host::Name(name) if text.starts_with(name.as_str()));
            assert_eq!(advertise.socket_address(bound.ip(), bound).port(), port);
        }

        for text in [
            "0.0.0.0",
            "::",
            "[::]:7946",
            "224.0.0.1:1",
            "255.255.255.255",
            "203.0.113.7:0",
            "lb 1",
            "1.2.3",
            "",
        ] {
            assert!(Advertise::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_name_is_advertised_by_its_loopback_only_if_no_other_address_reaches_the_socket() {
        for (resolved, bound, current, expected) in [
            ("127.0.1.1 10.0.0.1", "0.0.0.0", "127.0.1.1", "10.0.0.1"),
            ("::1 fe80::1 10.0.0.1", "::", "", "10.0.0.1"),
            ("fd00::1 127.0.1.1", "0.0.0.0", "", "127.0.1.1"),
            ("10.0.0.1 127.0.0.1", "127.0.0.1", "", "127.0.0.1"),
            ("10.0.0.1 10.0.0.2", "0.0.0.0", "10.0.0.2", "10.0.0.2"),
            ("10.0.0.1 fd00::1", "::", "", "fd00::1"),
        ] {
            let ips = resolved.split(' ').map(|ip| ip.parse().unwrap());
            let bound_ip = bound.parse().unwrap();

            let chosen = Advertise::choose_address(ips, bound_ip, current.parse().ok());

            let chosen = chosen.unwrap().to_string();
            assert_eq!(chosen, expected, "{resolved} at {bound}");
        }
    }
}
