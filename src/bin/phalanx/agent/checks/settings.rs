//! Parses and validates the `[[check]]` tables of the agent's configuration.

use std::{collections::BTreeMap, net::Ipv6Addr, ops::RangeInclusive, path::Path, time::Duration};

use hyper::{
    HeaderMap,
    header::HOST,
    http::uri::{Authority, PathAndQuery},
};
use phalanx::lb::Backend;
use phalanx_node::util::parse::is_mistyped_ip;
use serde::Deserialize;

use super::{
    headers,
    tls::{self, CheckTls},
};
use crate::{
    agent::{
        http_client,
        setting_values::{ConfiguredDuration, is_visible_ascii, value_in_range},
    },
    display,
};

/// A duration from this value on, if written without a unit, was probably intended as
/// milliseconds: the unit of HAProxy and `[cluster]`.
const SUSPICIOUS_DURATION_MIN: Duration = Duration::from_secs(100);
/// The maximum number of bytes of a body that are searched for the expected text.
pub(super) const BODY_LEN_MAX: usize = 64 * 1_024;
const DEFAULT_INTERVAL: Duration = Duration::from_secs(2);
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(1);
const DEFAULT_RISE: u32 = 2;
const DEFAULT_FALL: u32 = 3;
const DEFAULT_STATUSES: RangeInclusive<u16> = 200..=399;
const VALID_STATUSES: RangeInclusive<u16> = 100..=599;
const NO_PROTOCOL: &str =
    "a check needs either http = \"/health\", https = \"/health\", grpc = true or tcp = true";

/// A validated `[[check]]` table.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "Table")]
pub(in crate::agent) struct CheckSettings {
    pub(super) selection: Selection,
    pub(super) protocol: CheckProtocol,
    pub(super) tls: Option<CheckTls>,
    /// The configured request headers, with `Host`.
    pub(super) headers: HeaderMap,
    /// Overrides the port of the backend's address.
    pub(super) port: Option<u16>,
    pub(super) interval: Duration,
    pub(super) timeout: Duration,
    /// Consecutive passes that mark a backend healthy; `fall` counts failures likewise.
    pub(super) rise: u32,
    pub(super) fall: u32,
    /// Warnings about values that are valid, but probably not what their author intended.
    pub(in crate::agent) warnings: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Selection {
    /// Every listed backend with an address.
    All,
    Pool(String),
    /// Backends by name. A missing address is taken from the shared list.
    ByName(BTreeMap<String, Option<String>>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum CheckProtocol {
    Tcp,
    Http {
        path: PathAndQuery,
        /// The statuses that count as healthy.
        expected: Vec<RangeInclusive<u16>>,
        /// A string that the body must contain; never empty.
        body: Option<String>,
    },
    Grpc {
        /// Empty for the whole server.
        service: String,
    },
}

/// The table before validation.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Table {
    pool: Option<String>,
    backends: Option<BackendNames>,
    http: Option<String>,
    https: Option<String>,
    grpc: Option<GrpcService>,
    #[serde(default)]
    tcp: bool,
    // These two are untyped, because serde's errors would quote their values.
    tls: Option<toml::Value>,
    headers: Option<toml::Value>,
    body: Option<String>,
    host: Option<String>,
    status: Option<Status>,
    port: Option<u16>,
    interval: Option<ConfiguredDuration>,
    timeout: Option<ConfiguredDuration>,
    rise: Option<u32>,
    fall: Option<u32>,
}

#[derive(Deserialize)]
#[serde(
    untagged,
    expecting = "backends are a list of names, or a table of names and addresses"
)]
enum BackendNames {
    Listed(Vec<String>),
    Addressed(BTreeMap<String, String>),
}

#[derive(Deserialize)]
#[serde(
    untagged,
    expecting = "a status is a number, or a text such as \"200-299,401\""
)]
enum Status {
    One(u16),
    Some(String),
}

#[derive(Deserialize)]
#[serde(untagged, expecting = "grpc is true, or the name of a service")]
enum GrpcService {
    /// `true` checks the server itself, and no particular service.
    Whole(bool),
    Named(String),
}

impl Table {
    fn take_protocol(&mut self) -> Result<CheckProtocol, String> {
        let service = match self.grpc.take() {
            None | Some(GrpcService::Whole(false)) => None,
            Some(GrpcService::Whole(true)) => Some(String::new()),
            Some(GrpcService::Named(name)) => Some(name),
        };

        let http = match (&self.http, &self.https) {
            (Some(_), Some(_)) => return Err(NO_PROTOCOL.into()),
            (Some(path), None) => Some(("http", path)),
            (None, Some(path)) => Some(("https", path)),
            (None, None) => None,
        };
        if let Some((key, raw_path)) = http {
            if service.is_some() || self.tcp {
                return Err(NO_PROTOCOL.into());
            }

            let path = parse_path(key, raw_path)?;
            let expected = expected_statuses(self.status.take())?;
            let body = self.body.take().map(validate_body).transpose()?;
            return Ok(CheckProtocol::Http {
                path,
                expected,
                body,
            });
        }

        if self.status.is_some() || self.body.is_some() {
            return Err("status and body belong to checks with http or https".into());
        }

        let has_one_protocol = service.is_some() != self.tcp;
        if !has_one_protocol {
            return Err(NO_PROTOCOL.into());
        }
        if let Some(service) = service {
            return Ok(CheckProtocol::Grpc { service });
        }

        if self.host.is_some() || self.headers.is_some() {
            return Err("host and headers belong to checks with http, https or grpc".into());
        }
        Ok(CheckProtocol::Tcp)
    }

    fn take_tls(&mut self, protocol: &CheckProtocol) -> Result<Option<CheckTls>, String> {
        let is_https = self.https.is_some();
        let raw = self.tls.take().unwrap_or(toml::Value::Boolean(is_https));
        let Some(mut tls) = CheckTls::from_value(raw)? else {
            return if is_https {
                Err("https contradicts tls = false; use http".into())
            } else {
                Ok(None)
            };
        };

        tls.alpn = match protocol {
            CheckProtocol::Tcp => None,
            CheckProtocol::Http { .. } => Some("http/1.1"),
            CheckProtocol::Grpc { .. } => Some("h2"),
        };
        Ok(Some(tls))
    }
}

impl TryFrom<Table> for CheckSettings {
    type Error = String;

    fn try_from(mut table: Table) -> Result<Self, String> {
        let protocol = table.take_protocol()?;
        let tls = table.take_tls(&protocol)?;
        let selection = parse_selection(table.pool, table.backends, table.port)?;
        let host = table.host.map(validate_host).transpose()?;
        let headers = headers::read(table.headers, host)?;

        let interval = parse_duration("interval", table.interval, DEFAULT_INTERVAL)?;
        let default_timeout = DEFAULT_TIMEOUT.min(interval);
        let timeout = parse_duration("timeout", table.timeout, default_timeout)?;
        let durations = [("interval", table.interval), ("timeout", table.timeout)];
        let warnings = warnings(&selection, durations);

        if timeout > interval {
            return Err(format!(
                "a timeout of {timeout:?} is longer than the interval of {interval:?}: a check would not end before the next"
            ));
        }

        let rise = parse_count("rise", table.rise, DEFAULT_RISE)?;
        let fall = parse_count("fall", table.fall, DEFAULT_FALL)?;
        let port = table.port;
        if port == Some(0) {
            return Err("port 0 cannot be reached".into());
        }

        let settings = Self {
            selection,
            protocol,
            tls,
            headers,
            port,
            interval,
            timeout,
            rise,
            fall,
            warnings,
        };

        settings.validate_names()?;
        Ok(settings)
    }
}

impl CheckSettings {
    /// Validates the names that the check sends in the TLS handshake and in a gRPC request.
    fn validate_names(&self) -> Result<(), String> {
        if let Some(name) = self.server_name() {
            tls::server_name(name)?;
        }

        let is_grpc = matches!(self.protocol, CheckProtocol::Grpc { .. });
        let is_invalid_authority = |host: &str| Authority::try_from(host).is_err();
        if is_grpc && self.host().is_some_and(is_invalid_authority) {
            return Err("the host of a gRPC check is NAME or NAME:PORT".into());
        }

        Ok(())
    }

    /// Reads the TLS files, whose paths are relative to `dir`.
    pub(in crate::agent) fn load_files(&mut self, dir: &Path) -> Result<(), String> {
        let Some(tls) = &mut self.tls else {
            return Ok(());
        };
        tls.load_files(dir)
            .map_err(|error| format!("[[check]] {error}"))
    }

    /// The configured `Host` header.
    pub(super) fn host(&self) -> Option<&str> {
        self.headers.get(HOST)?.to_str().ok()
    }

    /// The name that each backend's certificate must have; `None` if that is the backend's own, or
    /// without TLS.
    pub(super) fn server_name(&self) -> Option<&str> {
        let tls = self.tls.as_ref()?;
        if let Some(name) = &tls.server_name {
            return Some(name);
        }

        let host_header = self.host()?;
        let (host, _) = split_address(host_header);
        Some(host)
    }

    /// Whether the check may select a backend of this pool.
    pub(in crate::agent) fn may_cover(&self, pool: &str) -> bool {
        match &self.selection {
            Selection::Pool(selected) => selected == pool,
            Selection::All | Selection::ByName(_) => true,
        }
    }

    /// Whether this table checks the backend with this entry of the shared list.
    pub(in crate::agent) fn selects(&self, name: &str, entry: &Backend) -> bool {
        match &self.selection {
            Selection::All => entry.address.is_some(),
            Selection::Pool(pool) => {
                entry.address.is_some() && entry.pools().any(|entry_pool| entry_pool == pool)
            }
            Selection::ByName(names) => names.contains_key(name),
        }
    }
}

/// Splits an address into its host, which keeps the brackets of IPv6, and its port if it has one.
pub(super) fn split_address(address: &str) -> (&str, Option<u16>) {
    if let Some((host, port)) = address.rsplit_once(':')
        && let Ok(port) = port.parse()
    {
        return (host, Some(port));
    }
    (address, None)
}

fn parse_selection(
    pool: Option<String>,
    backends: Option<BackendNames>,
    port: Option<u16>,
) -> Result<Selection, String> {
    match (pool, backends) {
        (None, None) => Ok(Selection::All),
        (Some(pool), None) => Ok(Selection::Pool(pool)),
        (None, Some(BackendNames::Listed(names))) => {
            let addresses = names.into_iter().map(|name| (name, None)).collect();
            Ok(Selection::ByName(addresses))
        }
        (None, Some(BackendNames::Addressed(names))) => {
            let mut addresses = BTreeMap::new();
            for (name, address) in names {
                let address = normalize_address(&address, port)?;
                addresses.insert(name, Some(address));
            }
            Ok(Selection::ByName(addresses))
        }
        (Some(_), Some(_)) => Err("a check has a pool or backends, not both".into()),
    }
}

/// Brings an address into the form that [`split_address`] reads. The host is not validated: if it
/// does not resolve, the check reports no result and blames no backend.
fn normalize_address(text: &str, port: Option<u16>) -> Result<String, String> {
    let (host, explicit_port) = split_address(text);
    let has_port = explicit_port.is_some() || port.is_some();
    let has_path = text.contains('/');
    if has_path || !has_port {
        return Err(format!(
            "address {}: use HOST:PORT or [IPV6]:PORT",
            display::quoted(text)
        ));
    }

    // An IPv6 address gets its missing brackets.
    let is_ipv6 = |host: &str| host.parse::<Ipv6Addr>().is_ok();
    if let Some(explicit_port) = explicit_port
        && is_ipv6(host)
    {
        return Ok(format!("[{host}]:{explicit_port}"));
    }
    if is_ipv6(text) && port.is_some() {
        return Ok(format!("[{text}]"));
    }

    // `port` replaces a service name, as in `db:http`.
    let may_name_service = explicit_port.is_none() && !text.ends_with(']');
    if may_name_service && let Some((host, _service)) = text.rsplit_once(':') {
        return Ok(host.into());
    }

    Ok(text.into())
}

fn parse_path(key: &str, path: &str) -> Result<PathAndQuery, String> {
    let is_well_formed = path.starts_with('/') && is_visible_ascii(path);
    if is_well_formed && let Ok(target) = http_client::target(path) {
        return Ok(target);
    }

    Err(format!(
        "{key} = {}: a path begins with / and has no blanks; write others as %20",
        display::quoted(path)
    ))
}

fn validate_body(text: String) -> Result<String, String> {
    if (1..=BODY_LEN_MAX).contains(&text.len()) {
        return Ok(text);
    }
    Err(format!(
        "body: use a text of 1 to {BODY_LEN_MAX} bytes that a healthy response contains"
    ))
}

fn validate_host(host: String) -> Result<String, String> {
    if is_visible_ascii(&host) {
        return Ok(host);
    }
    Err(format!(
        "host = {}: use a name as browsers send it",
        display::quoted(&host)
    ))
}

fn expected_statuses(status: Option<Status>) -> Result<Vec<RangeInclusive<u16>>, String> {
    let text = match status {
        None => return Ok(vec![DEFAULT_STATUSES]),
        Some(Status::One(code)) => code.to_string(),
        Some(Status::Some(text)) => text,
    };

    let ranges: Option<Vec<_>> = text.split(',').map(status_range).collect();
    ranges.ok_or_else(|| {
        format!(
            "status = {}: use codes such as 200, or \"200-299,401\"",
            display::quoted(&text)
        )
    })
}

/// Reads `200` or `200-299`.
fn status_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let first: u16 = first.trim().parse().ok()?;
    let last: u16 = last.trim().parse().ok()?;

    let are_statuses = VALID_STATUSES.contains(&first) && VALID_STATUSES.contains(&last);
    let is_valid = are_statuses && first <= last;
    is_valid.then_some(first..=last)
}

fn parse_duration(
    name: &str,
    raw: Option<ConfiguredDuration>,
    default: Duration,
) -> Result<Duration, String> {
    let range = Duration::from_millis(50)..=Duration::from_hours(1);
    value_in_range(range, raw, default).map_err(|duration| {
        format!(
            "{name} = {}: use seconds from 0.05 to 3600, or a unit as in \"500ms\"",
            duration.as_secs_f64()
        )
    })
}

fn warnings(
    selection: &Selection,
    durations: [(&str, Option<ConfiguredDuration>); 2],
) -> Vec<String> {
    let mut warnings = Vec::new();
    for (name, raw) in durations {
        let Some(raw) = raw else {
            continue;
        };

        if raw.is_unitless && raw.duration >= SUSPICIOUS_DURATION_MIN {
            let seconds = raw.duration.as_secs();
            let minutes = rounded_minutes(seconds);
            warnings.push(format!(
                "[[check]] has {name} = {seconds}, which is seconds: {minutes} minutes; write \"{seconds}ms\" or \"{seconds}s\""
            ));
        }
    }

    let Selection::ByName(names) = selection else {
        return warnings;
    };
    for address in names.values().flatten() {
        if is_mistyped_ip(address) {
            let address = display::quoted(address);
            warnings.push(format!(
                "[[check]] has {address}, which is no IPv4 address, and is not checked"
            ));
        }
    }

    warnings
}

const fn rounded_minutes(seconds: u64) -> u64 {
    const SECONDS_PER_MINUTE: u64 = 60;
    (seconds + SECONDS_PER_MINUTE / 2) / SECONDS_PER_MINUTE
}

fn parse_count(name: &str, raw: Option<u32>, default: u32) -> Result<u32, String> {
    value_in_range(1..=100, raw, default).map_err(|count| format!("{name} = {count}: use 1 to 100"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<CheckSettings, String> {
        toml::from_str(text).map_err(|error| error.message().to_owned())
    }

    #[test]
    fn the_defaults_are_those_of_other_balancers() {
        let settings = read("http = \"/health\"").unwrap();
        assert_eq!(settings.selection, Selection::All);
        assert_eq!(settings.rise, 2);
        assert_eq!(settings.fall, 3);
        assert_eq!(settings.interval, Duration::from_secs(2));
        assert_eq!(settings.timeout, Duration::from_secs(1));
        let CheckProtocol::Http { expected, .. } = settings.protocol else {
            panic!("expected an HTTP check")
        };
        assert_eq!(expected, std::slice::from_ref(&(200..=399)));

        let frequent =
            read("tcp = true\ninterval = 0.2\nbackends = { db = \"10.0.0.7:5432\" }").unwrap();
        assert_eq!(frequent.protocol, CheckProtocol::Tcp);
        assert_eq!(frequent.timeout, Duration::from_millis(200));
        let addresses = BTreeMap::from([("db".into(), Some("10.0.0.7:5432".into()))]);
        assert_eq!(frequent.selection, Selection::ByName(addresses));

        let settings = read("http = \"/\"\nstatus = \"200-299, 401\"").unwrap();
        let CheckProtocol::Http { expected, .. } = settings.protocol else {
            panic!("expected an HTTP check")
        };
        assert_eq!(expected, [200..=299, 401..=401]);
    }

    #[test]
    fn the_value_of_a_header_is_never_printed() {
        for (headers, is_valid) in [
            ("{ A = 'secret' }", true),
            ("'A: secret'", false),
            ("['A: secret']", false),
            ("{ 'A: secret' = '' }", false),
            ("{ A = \"secret\\r\\nB: c\" }", false),
        ] {
            let settings = read(&format!("http = '/'\nheaders = {headers}"));
            assert_eq!(settings.is_ok(), is_valid, "{settings:?}");
            assert!(!format!("{settings:?}").contains("secret"), "{settings:?}");
        }
    }

    #[test]
    fn a_pool_selects_a_backend_by_any_of_its_pools() {
        let mut entry = Backend::default();
        entry.address = Some("10.0.0.1:80".into());
        entry.pool = Some("web".into());
        entry.other_pools = vec!["api".into()];

        for (pool, is_selected) in [("web", true), ("api", true), ("db", false)] {
            let settings = read(&format!("tcp = true\npool = '{pool}'")).unwrap();
            assert_eq!(settings.selects("a", &entry), is_selected);
        }
    }

    #[test]
    fn an_ipv6_address_without_a_port_is_not_split() {
        assert!(read("tcp = true\nport = 80\nbackends = { db = \"[::1]\" }").is_ok());
        assert_eq!(split_address("[::1]"), ("[::1]", None));
        assert_eq!(split_address("[::1]:80"), ("[::1]", Some(80)));
    }

    #[test]
    fn the_addresses_that_earlier_versions_accepted_keep_their_meaning() {
        for (text, port, expected) in [
            ("::1:80", None, "[::1]:80"),
            ("fd00::7:80", Some(81), "[fd00::7]:80"),
            ("::1", Some(80), "[::1]"),
            ("db:http", Some(80), "db"),
            ("[::1]:http", Some(80), "[::1]"),
            ("db:5432", None, "db:5432"),
        ] {
            assert_eq!(normalize_address(text, port).unwrap(), expected);
        }
    }

    #[test]
    fn an_invalid_table_is_refused_with_advice() {
        for (text, expected) in [
            ("pool = \"web\"", "either http"),
            ("http = \"/\"\ntcp = true", "either http"),
            ("tcp = true\nstatus = 200", "belong to checks with http"),
            (
                "tcp = true\npool = \"web\"\nbackends = [\"web-1\"]",
                "not both",
            ),
            ("tcp = true\nbackends = 7", "a list of names"),
            ("tcp = true\nbackends = { db = \"10.0.0.7\" }", "HOST:PORT"),
            ("http = \"health\"", "begins with /"),
            ("http = \"/a b\"", "no blanks"),
            ("http = \"/\\r\\nX: y\"", "no blanks"),
            ("http = \"/\"\nhost = \"a\\nb\"", "as browsers send it"),
            ("http = \"/\"\nstatus = \"2xx\"", "200-299,401"),
            ("http = \"/\"\nstatus = \"300-200\"", "200-299,401"),
            ("tcp = true\ninterval = 0", "0.05 to 3600"),
            ("tcp = true\ninterval = nan", "use seconds"),
            ("tcp = true\ninterval = '2 weeks'", "use seconds"),
            (
                "tcp = true\ninterval = 1\ntimeout = 2",
                "longer than the interval",
            ),
            ("http = '/'\nhttps = '/'", "either http"),
            ("grpc = false", "either http"),
            ("grpc = 1", "name of a service"),
            ("grpc = true\nbody = 'a'", "belong to checks with http"),
            ("grpc = true\nhost = 'a/b'", "NAME:PORT"),
            ("tcp = true\nheaders.a = 'b'", "belong to checks with http"),
            ("http = '/'\nbody = ''", "1 to 65536"),
            ("http = '/'\nhost = 'a'\nheaders.Host = 'b'", "twice"),
            ("http = '/'\nheaders.Content-Length = '1'", "take it out"),
            ("https = '/'\ntls = false", "contradicts"),
            ("https = '/'\ntls.cert = 'a'", "both"),
            (
                "https = '/'\ntls.ca = 'a'\ntls.skip-verify = true",
                "contradicts tls.ca",
            ),
            ("https = '/'\ntls.roots = 'a'", "unknown field"),
            (
                "https = '/'\ntls.ca = '-----BEGIN CERTIFICATE-----'",
                "path of its file",
            ),
            ("https = '/'\ntls.server-name = 'a b'", "a DNS name"),
            ("tcp = true\nfall = 0", "1 to 100"),
            ("tcp = true\nport = 0", "port 0"),
            ("tcp = true\nintervall = 2", "unknown field"),
        ] {
            let error = read(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
