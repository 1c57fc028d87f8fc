//! The table `[[source]]`.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    num::NonZeroU16,
    path::PathBuf,
    time::Duration,
};

use phalanx::lb::BackendLabels;
use phalanx_node::driver::discovery::srv::records::DnsRecords;
use serde::Deserialize;

use crate::{
    agent::setting_values::{ConfiguredDuration, value_in_range},
    client::protocol::{DeclaredBackend, one_or_more},
    display,
};

/// Every agent fetches, so ten of them send two queries a second to a name server or API.
const FETCH_INTERVAL: Duration = Duration::from_secs(5);
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);
/// `phalanx drain --wait` has the same default.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(600);
/// Long enough for a backend's name to contain a source's name and any host name.
const NAME_LEN_MAX: usize = 200;
const DURATION_MAX: Duration = Duration::from_hours(24);

const DNS_LABEL_LEN_MAX: usize = 63;
const DNS_NAME_LEN_MAX: usize = 253;
const DNS_PORT: u16 = 53;

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "SourceTable")]
pub(in crate::agent) struct SourceSettings {
    pub(super) name: String,
    pub(super) kind: SourceKind,
    pub(super) port: Option<u16>,
    pub(super) interval: Duration,
    pub(super) timeout: Duration,
    pub(super) drain_timeout: Duration,
    pub(super) hold_obsolete: Duration,
    pub(super) allow_empty: bool,
    /// The directory of the configuration, in which the command runs.
    pub(in crate::agent) dir: PathBuf,
    /// The fields that all backends have.
    common: DeclaredBackend,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SourceKind {
    Dns {
        name: String,
        records: DnsRecords,
        servers: Vec<SocketAddr>,
        tcp: bool,
    },
    Command(String),
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
struct SourceTable {
    name: Option<String>,
    #[serde(alias = "pools", deserialize_with = "one_or_more")]
    pool: Vec<String>,
    dns: Option<String>,
    r#type: Option<String>,
    #[serde(deserialize_with = "one_or_more")]
    name_server: Vec<String>,
    tcp: bool,
    command: Option<String>,
    allow_empty: bool,
    port: Option<NonZeroU16>,
    weight: Option<u32>,
    zone: Option<String>,
    labels: BackendLabels,
    interval: Option<ConfiguredDuration>,
    timeout: Option<ConfiguredDuration>,
    drain_timeout: Option<ConfiguredDuration>,
    hold_obsolete: Option<ConfiguredDuration>,
}

impl TryFrom<SourceTable> for SourceSettings {
    type Error = String;

    fn try_from(table: SourceTable) -> Result<Self, String> {
        let pool = table
            .pool
            .first()
            .ok_or("a source needs a pool, such as pool = \"web\"")?;
        let name = table.name.as_ref().unwrap_or(pool).clone();
        let kind = table.kind()?;
        check_name(&name).map_err(|reason| format!("{reason}, in the source's key name"))?;

        let mut common = DeclaredBackend::default();
        common.name.clone_from(&name);
        common.pools = table.pool;
        common.labels = table.labels;
        common.weight = table.weight;
        common.zone = table.zone;
        common.check().map_err(|(_, reason)| reason)?;

        Ok(Self {
            name,
            kind,
            port: table.port.map(NonZeroU16::get),
            interval: parse_duration("interval", table.interval, FETCH_INTERVAL)?,
            timeout: parse_duration("timeout", table.timeout, FETCH_TIMEOUT)?,
            drain_timeout: parse_duration("drain-timeout", table.drain_timeout, DRAIN_TIMEOUT)?,
            hold_obsolete: parse_hold_obsolete(table.hold_obsolete)?,
            allow_empty: table.allow_empty,
            dir: PathBuf::new(),
            common,
        })
    }
}

impl SourceTable {
    fn kind(&self) -> Result<SourceKind, String> {
        let has_dns_keys = self.r#type.is_some() || !self.name_server.is_empty() || self.tcp;

        if let Some(name) = &self.dns
            && self.command.is_none()
        {
            if self.allow_empty {
                return Err("allow-empty is for a command; take it out".into());
            }
            return self.dns_kind(name);
        }

        if let Some(line) = &self.command
            && self.dns.is_none()
        {
            if has_dns_keys {
                return Err("type, name-server and tcp are for dns; take them out".into());
            }
            if !line.trim().is_empty() {
                return Ok(SourceKind::Command(line.clone()));
            }
        }

        Err("a source needs either dns or command".into())
    }

    fn dns_kind(&self, raw_name: &str) -> Result<SourceKind, String> {
        let name = raw_name.strip_suffix('.').unwrap_or(raw_name);
        if !is_dns_name(name) {
            return Err(format!(
                "dns = {}: use a full name, and give its port as port = 80",
                display::quoted(name)
            ));
        }

        let record_type = self.r#type.as_deref().map(str::to_ascii_uppercase);
        let records = match record_type.as_deref() {
            // Without a type, a name such as `_http._tcp.example.com` means SRV records.
            None if name.starts_with('_') => DnsRecords::Srv,
            None => DnsRecords::Addresses,
            Some("SRV") => DnsRecords::Srv,
            Some("A") => DnsRecords::A,
            Some("AAAA") => DnsRecords::Aaaa,
            Some(other) => {
                return Err(format!(
                    "type = {}: use \"A\", \"AAAA\" or \"SRV\"",
                    display::quoted(other)
                ));
            }
        };

        if records != DnsRecords::Srv && self.port.is_none() {
            return Err(
                "A and AAAA records have no port; add one as port = 80, or set type = \"SRV\""
                    .into(),
            );
        }

        let servers = self
            .name_server
            .iter()
            .map(String::as_str)
            .map(name_server)
            .collect::<Result<_, _>>()?;
        Ok(SourceKind::Dns {
            name: raw_name.to_ascii_lowercase(),
            records,
            servers,
            tcp: self.tcp,
        })
    }
}

fn is_dns_name(name: &str) -> bool {
    let is_label = |label: &str| label.len() <= DNS_LABEL_LEN_MAX && check_name(label).is_ok();
    let is_well_formed = name.len() <= DNS_NAME_LEN_MAX && name.split('.').all(is_label);
    let is_ip_address = name.parse::<IpAddr>().is_ok();
    is_well_formed && !is_ip_address
}

fn name_server(text: &str) -> Result<SocketAddr, String> {
    if let Ok(ip) = text.parse::<IpAddr>() {
        return Ok(SocketAddr::new(ip, DNS_PORT));
    }
    text.parse()
        .map_err(|_| format!("name-server = {}: use IP or IP:PORT", display::quoted(text)))
}

fn parse_duration(
    key: &str,
    raw: Option<ConfiguredDuration>,
    default: Duration,
) -> Result<Duration, String> {
    let range = Duration::from_millis(100)..=DURATION_MAX;
    value_in_range(range, raw, default)
        .map_err(|duration| format!("{key} of {duration:?}: use \"100ms\" to \"24h\""))
}

fn parse_hold_obsolete(raw: Option<ConfiguredDuration>) -> Result<Duration, String> {
    let range = Duration::ZERO..=DURATION_MAX;
    value_in_range(range, raw, Duration::ZERO)
        .map_err(|duration| format!("hold-obsolete of {duration:?}: use at most \"24h\""))
}

impl SourceSettings {
    /// A backend of this source, named after its address. Every balancer accepts the characters of
    /// that name.
    pub(super) fn backend_at(&self, address: String) -> DeclaredBackend {
        let suffix = address.replace(['[', ']'], "").replace([':', '%'], "-");

        let mut backend = self.common.clone();
        backend.name = format!("{}-{}", self.name, suffix);
        backend.address = Some(address);
        backend
    }
}

pub(super) fn check_name(name: &str) -> Result<(), String> {
    let is_plain = name
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    if is_plain && (1..=NAME_LEN_MAX).contains(&name.len()) {
        return Ok(());
    }

    Err(format!(
        "the name {}: use 1 to {NAME_LEN_MAX} of A-Z a-z 0-9 . _ -",
        display::quoted(name)
    ))
}

/// Refuses two sources with the same name, which would remove each other's backends.
pub(in crate::agent) fn check_names(sources: &[SourceSettings]) -> Result<(), String> {
    let mut names = BTreeSet::new();
    for source in sources {
        let is_new = names.insert(&source.name);
        if !is_new {
            return Err(format!(
                "two sources are called {}; give each its own name",
                source.name
            ));
        }
    }
    Ok(())
}
