//! The agent's own settings: the configuration file outside `[cluster]`, overridden by the command
//! line.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use phalanx::{
    Config, NodeId,
    lb::{IpNetwork, MinReady},
};
use phalanx_node::util::{files::hidden_sibling, text};
use serde::{Deserialize, Deserializer, de::Error as _};
use tracing_subscriber::filter::{LevelFilter, Targets};

use crate::{
    agent::{
        balancers, checks,
        issuer::IssuerSettings,
        limits::{LimitProtocol, LimitSettings},
        policy::{FleetPolicy, HealthSettings, PoolSettings},
        setting_values::{self, address, is_pem, resolve_paths},
        socket_group,
        sources::{self, SourceSettings},
        stick_tables::StickTableSettings,
        web,
    },
    client::{
        options::{AgentOptions, parse_limits_wait},
        protocol::{default_sockets, me},
    },
    display,
};

/// The arguments and settings that the agent started with.
pub(super) struct StartupInput<'a> {
    pub(super) options: &'a AgentOptions,
    socket: Option<PathBuf>,
    pub(super) settings: AgentSettings,
}

impl<'a> StartupInput<'a> {
    pub(super) fn new(options: &'a AgentOptions, socket: Option<PathBuf>) -> Result<Self, String> {
        let settings = AgentSettings::read_validated(&options.config)?;
        let settings = settings.with_overrides(options, socket.clone());
        settings.check_limit_ports()?;

        Ok(Self {
            options,
            socket,
            settings,
        })
    }

    /// Reads the settings again, with the same command line.
    pub(super) fn reread(&self) -> Result<AgentSettings, String> {
        let settings = AgentSettings::read_validated(&self.options.config)?;
        Ok(settings.with_overrides(self.options, self.socket.clone()))
    }
}

/// The table `[agent]`. The command line has an option for each key, except for those of the
/// [`FleetPolicy`].
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub(super) struct AgentSettings {
    socket: Option<PathBuf>,
    #[serde(deserialize_with = "name_or_number")]
    socket_readers: Option<String>,
    log: Option<String>,
    ready_file: Option<PathBuf>,
    #[serde(deserialize_with = "address")]
    pub(super) metrics: Option<SocketAddr>,
    #[serde(deserialize_with = "address")]
    pub(super) ui: Option<SocketAddr>,
    #[serde(deserialize_with = "address")]
    limits_http: Option<SocketAddr>,
    #[serde(deserialize_with = "address")]
    limits_envoy: Option<SocketAddr>,
    #[serde(deserialize_with = "wait")]
    limits_wait: Option<Duration>,
    limits_trusted_proxies: Vec<IpNetwork>,
    min_ready: Option<MinReady>,
    backend_networks: Vec<IpNetwork>,
    observe: bool,
    /// This field and the following ones are filled from top-level tables.
    #[serde(skip)]
    pools: BTreeMap<String, PoolSettings>,
    #[serde(skip)]
    health: HealthSettings,
    #[serde(skip)]
    pub(super) checks: Vec<checks::CheckSettings>,
    #[serde(skip)]
    pub(super) sources: Vec<SourceSettings>,
    #[serde(skip)]
    pub(super) balancers: balancers::BalancerSettings,
    #[serde(skip)]
    pub(super) haproxy_peer: Option<StickTableSettings>,
    #[serde(skip)]
    pub(super) issuer: Option<IssuerSettings>,
    /// From the command line only. The file has it as `tls.token-file`.
    #[serde(skip)]
    pub(super) token_file: Option<PathBuf>,
}

fn name_or_number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    setting_values::text(deserializer).map(Some)
}

fn wait<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
    let text = setting_values::text(deserializer)?;
    parse_limits_wait(&text).map(Some).map_err(D::Error::custom)
}

/// The tables that a configuration file can have.
const TABLES: [&str; 11] = [
    "agent",
    "cluster",
    "check",
    "haproxy",
    "envoy",
    "template",
    "haproxy-peer",
    "health",
    "pool",
    "issuer",
    "source",
];

#[derive(Deserialize)]
struct File {
    #[serde(default)]
    agent: AgentSettings,
    #[serde(default)]
    check: Vec<checks::CheckSettings>,
    #[serde(default, deserialize_with = "super::setting_values::one_or_more")]
    haproxy: Vec<balancers::HaProxy>,
    #[serde(default, deserialize_with = "super::setting_values::one_or_more")]
    envoy: Vec<balancers::Envoy>,
    #[serde(default, deserialize_with = "super::setting_values::one_or_more")]
    template: Vec<balancers::Template>,
    #[serde(rename = "haproxy-peer")]
    haproxy_peer: Option<StickTableSettings>,
    #[serde(default)]
    pool: BTreeMap<String, PoolSettings>,
    #[serde(default)]
    health: HealthSettings,
    issuer: Option<IssuerSettings>,
    #[serde(default, deserialize_with = "super::setting_values::one_or_more")]
    source: Vec<SourceSettings>,
}

impl AgentSettings {
    /// Whether the file has an `[agent]` table; `None` if it is unreadable or not TOML.
    pub(super) fn has_agent_table(path: &Path) -> Option<bool> {
        let bytes = std::fs::read(path).ok()?;
        let text = text::decode(&bytes).ok()?;

        // Only the syntax counts here. `toml::Table` would also refuse a number that is too large.
        let tables = toml::de::DeTable::parse(&text).ok()?;
        Some(tables.get_ref().get("agent").is_some())
    }

    /// Whether all tables of a file are an agent's. Another application's file has tables of its
    /// own, or only `[cluster]`.
    pub(super) fn has_only_agents_tables(path: &Path) -> bool {
        let bytes = std::fs::read(path).unwrap_or_default();
        let text = text::decode(&bytes).unwrap_or_default();
        let Ok(tables) = toml::de::DeTable::parse(&text) else {
            return false;
        };

        let mut names = tables.get_ref().keys();
        names.all(|name| TABLES.contains(&name.get_ref().as_ref()))
    }

    /// Reads the settings and validates the node's too. Reports all errors, the node's first.
    fn read_validated(path: &Path) -> Result<Self, String> {
        let node_result = Config::load(path);
        let agent_result = Self::read(path);
        let Err(node_error) = node_result else {
            return agent_result;
        };

        // If the file is unreadable or not TOML, both errors say the same.
        let is_toml = || Self::has_agent_table(path).is_some();
        if let Err(agent_error) = agent_result
            && is_toml()
        {
            return Err(format!("{node_error}\n  {agent_error}"));
        }

        Err(node_error.to_string())
    }

    /// Reads the settings. Missing tables mean defaults.
    pub(super) fn read(path: &Path) -> Result<Self, String> {
        let display_path = path.display();
        let bytes = std::fs::read(path).map_err(|error| {
            format!(
                "configuration {display_path}: it cannot be read ({error}); check path and rights"
            )
        })?;
        let text = text::decode(&bytes)
            .map_err(|error| format!("configuration {display_path} {error}"))?;

        let with_location = |reason: String| format!("configuration {display_path}: {reason}");
        check_tables(&text).map_err(with_location)?;
        let file: File = toml::from_str(&text).map_err(|error| {
            let line = line_number(&text, &error);
            let reason = display::redacted(error.message().into());
            format!("configuration {display_path} line {line}: {reason}; see docs/configuration.md")
        })?;

        // Paths are relative to the file, like the node's.
        let dir = path.parent().unwrap_or(Path::new(""));
        let settings = Self::from_file(file, dir).map_err(with_location)?;

        // Parsed here only to report an invalid filter.
        settings.log_filter()?;
        settings.check_limit_ports()?;
        if settings.ui.is_some() {
            web::check_view_is_built()?;
        }

        Ok(settings)
    }

    /// Combines and validates the tables of a file, whose paths are relative to `dir`.
    fn from_file(file: File, dir: &Path) -> Result<Self, String> {
        let File {
            agent: mut settings,
            check,
            haproxy,
            envoy,
            template,
            haproxy_peer,
            pool,
            health,
            issuer,
            source,
        } = file;

        resolve_paths(dir, [&mut settings.socket, &mut settings.ready_file]);
        settings.pools = pool;
        settings.health = health;

        settings.checks = check;
        for check in &mut settings.checks {
            check.load_files(dir)?;
        }

        sources::check_names(&source)?;
        settings.sources = source;
        for source in &mut settings.sources {
            source.dir = dir.into();
        }

        settings.haproxy_peer = haproxy_peer;
        settings.issuer = issuer.map(|issuer| issuer.relative_to(dir));

        let balancers = balancers::BalancerSettings {
            haproxy,
            envoy,
            template,
        };
        settings.balancers = balancers.relative_to(dir);
        settings.balancers.check()?;

        Ok(settings)
    }

    /// Applies the command line's overrides.
    fn with_overrides(self, options: &AgentOptions, socket: Option<PathBuf>) -> Self {
        Self {
            socket: socket.or(self.socket),
            socket_readers: options.socket_readers.clone().or(self.socket_readers),
            token_file: options.token_file.clone(),
            log: options.log.clone().or(self.log),
            ready_file: options.ready_file.clone().or(self.ready_file),
            metrics: options.metrics.or(self.metrics),
            ui: options.ui.or(self.ui),
            limits_http: options.limits_http.or(self.limits_http),
            limits_envoy: options.limits_envoy.or(self.limits_envoy),
            limits_wait: options.limits_wait.or(self.limits_wait),
            limits_trusted_proxies: match options.limits_trusted_proxies.as_slice() {
                [] => self.limits_trusted_proxies,
                networks => networks.into(),
            },
            ..self
        }
    }

    pub(super) fn policy(&self) -> FleetPolicy {
        FleetPolicy {
            min_ready: self.min_ready,
            networks: self.backend_networks.clone(),
            observe: self.observe,
            has_balancer: self.balancers.has_balancer(),
            pools: self.pools.clone(),
            health: self.health.clone(),
        }
    }

    /// The file in which the agent remembers whether it is frozen, and which of the operator's
    /// orders it has applied. Without a state directory, it is placed next to a file that the agent
    /// writes anyway.
    pub(super) fn memory_file(&self, config: &Config, node: &NodeId) -> PathBuf {
        let sibling = self.balancers.first_file().unwrap_or_else(|| self.socket());
        let sibling = hidden_sibling(&sibling, "steering");

        match &config.state_dir {
            Some(dir) => super::state_dir::memory_file(dir, node, sibling),
            None => sibling,
        }
    }

    pub(super) fn socket(&self) -> PathBuf {
        if let Some(socket) = &self.socket {
            return socket.clone();
        }

        // The preferred default for this process's user comes first.
        let user_id = me();
        default_sockets(user_id).swap_remove(0)
    }

    /// The id of the group that may read from the socket.
    pub(super) fn socket_readers(&self) -> Result<Option<u32>, String> {
        self.socket_readers
            .as_deref()
            .map(socket_group::resolve_id)
            .transpose()
    }

    /// Parses the log filter.
    pub(super) fn log_filter(&self) -> Result<Targets, String> {
        let text = self.log.as_deref().unwrap_or("info");

        // `Targets` reads a bare word as a module, so a misspelt level would silence the log.
        let has_levels = text.split(',').all(ends_with_level);
        if has_levels && let Ok(targets) = text.parse::<Targets>() {
            return Ok(targets);
        }

        Err(format!(
            "log {text:?}: there is no such level; use error, warn, info, debug, trace or info,phalanx::net=debug"
        ))
    }

    pub(super) fn ready_file(&self) -> Option<&Path> {
        self.ready_file.as_deref()
    }

    pub(super) fn limit_ports(&self) -> impl Iterator<Item = (LimitProtocol, SocketAddr)> {
        let ports = [
            (LimitProtocol::Http, self.limits_http),
            (LimitProtocol::Envoy, self.limits_envoy),
        ];
        ports
            .into_iter()
            .filter_map(|(protocol, address)| Some((protocol, address?)))
    }

    pub(super) fn limits(&self) -> LimitSettings {
        LimitSettings {
            wait: self.limits_wait,
            trusted_proxies: self.limits_trusted_proxies.clone(),
        }
    }

    fn check_limit_ports(&self) -> Result<(), String> {
        if self.limits_envoy.is_some() && !cfg!(feature = "envoy-limits") {
            return Err(
                "limits-envoy: this program was built without Envoy's rate limit service; \
                        install it with --features envoy-limits"
                    .into(),
            );
        }

        // Two ports that overlap in another way fail when they are bound, with the system's
        // message.
        for (protocol, address) in self.limit_ports() {
            let settings_at_address = self.ports().filter(|(_, other)| *other == address);
            let has_fixed_port = address.port() != 0;
            if has_fixed_port && settings_at_address.count() > 1 {
                return Err(format!(
                    "{}: another setting uses {address}; give it a port of its own",
                    protocol.setting()
                ));
            }
        }
        Ok(())
    }

    /// The TCP addresses at which the agent listens, by setting.
    pub(super) fn ports(&self) -> impl Iterator<Item = (&'static str, SocketAddr)> {
        let other_ports = [
            ("metrics", self.metrics),
            ("ui", self.ui),
            ("haproxy-peer", self.haproxy_peer.map(|peer| peer.listen)),
        ];
        let other_ports = other_ports
            .into_iter()
            .filter_map(|(setting, address)| Some((setting, address?)));

        self.limit_ports()
            .map(|(protocol, address)| (protocol.setting(), address))
            .chain(other_ports)
    }

    /// Names two settings that cannot both listen. The metrics and the live view may share one
    /// address.
    pub(super) fn port_used_twice(&self) -> Option<String> {
        // Port 0 lets the system choose a free port, so it never collides.
        let ports: Vec<_> = self
            .ports()
            .filter(|(_, address)| address.port() != 0)
            .collect();

        for (index, &(first, first_address)) in ports.iter().enumerate() {
            for &(second, second_address) in &ports[index + 1..] {
                let is_shared_web_site =
                    first == "metrics" && second == "ui" && first_address == second_address;
                if addresses_overlap(first_address, second_address) && !is_shared_web_site {
                    let port = first_address.port();
                    return Some(format!(
                        "{first} and {second} both use port {port}; give each a port of its own"
                    ));
                }
            }
        }
        None
    }

    /// Warnings about settings that are valid, but probably not what their author intended.
    pub(super) fn warnings(&self) -> Vec<String> {
        let mut warnings: Vec<_> = self
            .checks
            .iter()
            .flat_map(|check| check.warnings.iter().cloned())
            .collect();

        if let Ok(Some(readers)) = self.socket_readers() {
            let socket = self.socket();
            warnings.extend(socket_group::inaccessible_directory_warning(
                &socket, readers,
            ));
        }
        warnings
    }

    /// The differences from `new` that need a restart.
    pub(super) fn restart_only_changes_to(&self, new: &Self) -> Vec<String> {
        let old_values = self.restart_only_values();
        let new_values = new.restart_only_values();

        let mut changes = Vec::new();
        for ((key, old), (_, new)) in old_values.into_iter().zip(new_values) {
            if old != new {
                changes.push(format!("{key}: {old} to {new}"));
            }
        }

        let other_settings = [
            ("[[check]]", self.checks != new.checks),
            ("[[source]]", self.sources != new.sources),
            ("[haproxy-peer]", self.haproxy_peer != new.haproxy_peer),
            ("[issuer]", self.issuer != new.issuer),
            ("[haproxy]", self.balancers.haproxy != new.balancers.haproxy),
            ("[envoy]", self.balancers.envoy != new.balancers.envoy),
            (
                "[template]",
                self.balancers.template != new.balancers.template,
            ),
            ("min-ready", self.min_ready != new.min_ready),
            (
                "backend-networks",
                self.backend_networks != new.backend_networks,
            ),
            ("observe", self.observe != new.observe),
            ("[pool]", self.pools != new.pools),
            ("[health]", self.health != new.health),
        ];

        for (name, differs) in other_settings {
            if differs {
                changes.push(name.into());
            }
        }
        changes
    }

    fn restart_only_values(&self) -> [(&'static str, String); 9] {
        // Every field is listed, so that a new setting cannot be forgotten here.
        let Self {
            socket: _,
            socket_readers,
            log: _,
            ready_file,
            metrics,
            ui,
            limits_http,
            limits_envoy,
            limits_wait,
            limits_trusted_proxies,
            min_ready: _,
            backend_networks: _,
            observe: _,
            pools: _,
            health: _,
            checks: _,
            sources: _,
            balancers: _,
            haproxy_peer: _,
            issuer: _,
            token_file: _,
        } = self;

        let path_text = |path: &Path| path.display().to_string();
        let socket = Some(path_text(&self.socket()));
        let ready_file = ready_file.as_deref().map(path_text);
        let wait = limits_wait.map(|wait| format!("{wait:?}"));
        let proxies = join_networks(limits_trusted_proxies);

        [
            ("socket", quoted_or_none(socket)),
            ("socket-readers", quoted_or_none(socket_readers.as_ref())),
            ("ready-file", quoted_or_none(ready_file)),
            ("metrics", quoted_or_none(*metrics)),
            ("ui", quoted_or_none(*ui)),
            ("limits-http", quoted_or_none(*limits_http)),
            ("limits-envoy", quoted_or_none(*limits_envoy)),
            ("limits-wait", quoted_or_none(wait)),
            ("limits-trusted-proxies", quoted_or_none(proxies)),
        ]
    }
}

/// The line of `text` in which an error begins, or 0 if it has no location.
fn line_number(text: &str, error: &toml::de::Error) -> usize {
    let span = error.span();
    span.map_or(0, |span| text::line_number_at(text, span.start))
}

/// Whether a directive of a log filter is `LEVEL` or `TARGET=LEVEL`.
fn ends_with_level(directive: &str) -> bool {
    let level = match directive.rsplit_once('=') {
        Some((_, level)) => level.trim(),
        None => directive.trim(),
    };
    !level.is_empty() && level.parse::<LevelFilter>().is_ok()
}

/// The networks, separated by commas; `None` if there are none.
fn join_networks(networks: &[IpNetwork]) -> Option<String> {
    if networks.is_empty() {
        return None;
    }

    let texts: Vec<_> = networks.iter().map(ToString::to_string).collect();
    Some(texts.join(", "))
}

fn quoted_or_none(value: Option<impl ToString>) -> String {
    match value {
        Some(value) => format!("{:?}", value.to_string()),
        None => "none".into(),
    }
}

/// Refuses an unknown table, a key outside all tables, and a pasted key or certificate in
/// `[agent]`.
fn check_tables(text: &str) -> Result<(), String> {
    let tables: toml::Table = toml::from_str(text).unwrap_or_default();

    let unknown = tables
        .iter()
        .find(|(name, _)| !TABLES.contains(&name.as_str()));
    if let Some((name, value)) = unknown {
        let name = display::quoted(name);
        let is_array_of_tables = value.get(0).is_some_and(toml::Value::is_table);
        if value.is_table() || is_array_of_tables {
            return Err(format!(
                "an agent has no table {name}; use [{}]",
                TABLES.join("], [")
            ));
        }
        return Err(format!(
            "{name} stands above [cluster]; write it below that line"
        ));
    }

    let agent_table = tables.get("agent").and_then(toml::Value::as_table);
    if let Some(agent_table) = agent_table
        && let Some((key, _)) = agent_table.iter().find(|(_, value)| is_pem(value))
    {
        return Err(format!(
            "{} of [agent] is a key or certificate; take it out",
            display::quoted(key)
        ));
    }

    Ok(())
}

/// Whether two sockets cannot both listen at these addresses.
fn addresses_overlap(first: SocketAddr, second: SocketAddr) -> bool {
    let has_wildcard = first.ip().is_unspecified() || second.ip().is_unspecified();
    let is_same_family = first.is_ipv4() == second.is_ipv4();
    let has_common_ip = first.ip() == second.ip() || (has_wildcard && is_same_family);
    has_common_ip && first.port() == second.port()
}
