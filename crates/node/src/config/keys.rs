//! The table of configuration keys, and the conversion of TOML and environment values into their
//! fields.

use std::{
    collections::BTreeMap,
    env,
    fmt::Debug,
    net::IpAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use phalanx_proto::{internals::RolesInternals, types::roles::Roles, util::display};
use toml::de::{DeArray, DeTable, DeValue};

use super::{Config, Profile, Sign};
use crate::util::parse::duration;

/// The reason why a value is refused, and a remedy.
pub(super) type ReasonAndRemedy = (String, &'static str);

/// Every key, and the field that it sets. This is the only list of keys: the names of the
/// environment variables are derived from it.
const KEYS: [(&str, ConfigField); 47] = [
    ("enabled", ConfigField::Flag(|config| &mut config.enabled)),
    ("node-id", ConfigField::Text(|config| &mut config.node_id)),
    (
        "bind-address",
        ConfigField::Address(|config| &mut config.bind_address),
    ),
    (
        "bind-port",
        ConfigField::Port(|config| &mut config.bind_port),
    ),
    (PROFILE, ConfigField::Profile),
    ("seeds", ConfigField::List(|config| &mut config.seeds)),
    (
        "seeds-file",
        ConfigField::File(|config| &mut config.seeds_file),
    ),
    (
        "require-most-seeds",
        ConfigField::Flag(|config| &mut config.require_most_seeds),
    ),
    (
        "state-dir",
        ConfigField::File(|config| &mut config.state_dir),
    ),
    (
        "persist-state",
        ConfigField::Flag(|config| &mut config.persist_state),
    ),
    (
        "gossip-interval-ms",
        ConfigField::Millis(|config| &mut config.gossip_interval),
    ),
    (
        "gossip-fanout",
        ConfigField::Usize(|config| &mut config.gossip_fanout),
    ),
    (
        "push-pull-interval-ms",
        ConfigField::Millis(|config| &mut config.push_pull_interval),
    ),
    (
        "max-batch-size",
        ConfigField::Usize(|config| &mut config.max_batch_size),
    ),
    ("zone", ConfigField::OptionalText(|config| &mut config.zone)),
    ("tags", ConfigField::Tags(|config| &mut config.tags)),
    (
        "advertise-address",
        ConfigField::OptionalText(|config| &mut config.advertise_address),
    ),
    (
        "ping-interval-ms",
        ConfigField::Millis(|config| &mut config.ping_interval),
    ),
    (
        "ping-timeout-ms",
        ConfigField::Millis(|config| &mut config.ping_timeout),
    ),
    (
        "ping-req-count",
        ConfigField::Usize(|config| &mut config.ping_req_count),
    ),
    (
        "suspicion-mult",
        ConfigField::U32(|config| &mut config.suspicion_mult),
    ),
    (
        "fast-detection",
        ConfigField::Flag(|config| &mut config.fast_detection),
    ),
    (
        "port-probes",
        ConfigField::Flag(|config| &mut config.port_probes),
    ),
    (
        "sync-health",
        ConfigField::Flag(|config| &mut config.sync_health),
    ),
    (
        "sync-circuit-breaker",
        ConfigField::Flag(|config| &mut config.sync_circuit_breaker),
    ),
    (
        "sync-drain",
        ConfigField::Flag(|config| &mut config.sync_drain),
    ),
    (
        "sync-conntrack",
        ConfigField::Flag(|config| &mut config.sync_conntrack),
    ),
    ("sign", ConfigField::Sign(|config| &mut config.sign)),
    (
        "sign-types",
        ConfigField::List(|config| &mut config.sign_types),
    ),
    ("roles", ConfigField::Roles),
    (
        "guard-types",
        ConfigField::List(|config| &mut config.guard_types),
    ),
    ("tls.ca", ConfigField::File(|config| &mut config.tls.ca)),
    ("tls.cert", ConfigField::File(|config| &mut config.tls.cert)),
    ("tls.key", ConfigField::File(|config| &mut config.tls.key)),
    ("tls.crl", ConfigField::File(|config| &mut config.tls.crl)),
    (
        "tls.crl-required",
        ConfigField::Flag(|config| &mut config.tls.crl_required),
    ),
    (
        "tls.shared-certificate",
        ConfigField::Flag(|config| &mut config.tls.shared_certificate),
    ),
    (
        "tls.watch",
        ConfigField::Flag(|config| &mut config.tls.watch),
    ),
    (
        "tls.watch-interval-ms",
        ConfigField::Millis(|config| &mut config.tls.watch_interval),
    ),
    (
        "tls.token-file",
        ConfigField::File(|config| &mut config.token_file),
    ),
    (
        "tls.names",
        ConfigField::OptionalText(|config| &mut config.names),
    ),
    (
        "dead-node-reclaim-ms",
        ConfigField::Millis(|config| &mut config.dead_node_reclaim),
    ),
    (
        "tombstone-ttl-ms",
        ConfigField::Millis(|config| &mut config.tombstone_ttl),
    ),
    (
        "max-store-mib",
        ConfigField::Usize(|config| &mut config.max_store_mib),
    ),
    (
        "max-connections",
        ConfigField::Usize(|config| &mut config.max_connections),
    ),
    (
        "kept-connections",
        ConfigField::Usize(|config| &mut config.kept_connections),
    ),
    ("identity", ConfigField::CodeOnly),
];

/// The key that presets others, and is therefore applied first.
pub(super) const PROFILE: &str = "profile";

/// An accessor for a field of `Config`, by type.
#[derive(Clone, Copy)]
pub(super) enum ConfigField {
    Flag(fn(&mut Config) -> &mut bool),
    Text(fn(&mut Config) -> &mut String),
    OptionalText(fn(&mut Config) -> &mut Option<String>),
    Address(fn(&mut Config) -> &mut IpAddr),
    Sign(fn(&mut Config) -> &mut Sign),
    Roles,
    Profile,
    Port(fn(&mut Config) -> &mut u16),
    U32(fn(&mut Config) -> &mut u32),
    Usize(fn(&mut Config) -> &mut usize),
    Millis(fn(&mut Config) -> &mut Duration),
    List(fn(&mut Config) -> &mut Vec<String>),
    Tags(fn(&mut Config) -> &mut BTreeMap<String, String>),
    File(fn(&mut Config) -> &mut Option<PathBuf>),
    /// Set by the application only.
    CodeOnly,
}

/// A raw value from a file or a variable.
pub(super) enum RawSetting {
    Flag(bool),
    Number(i128),
    Text(String),
    List(Vec<String>),
    Tags(BTreeMap<String, String>),
    Path(PathBuf),
    /// The description of a type that no key accepts.
    Other(&'static str),
}

/// The environment variable of a key.
pub(super) fn variable_for(key: &str) -> String {
    let suffix = key.to_ascii_uppercase().replace(['-', '.'], "_");
    format!("PHALANX_{suffix}")
}

pub(super) fn field_for(name: &str) -> Option<ConfigField> {
    KEYS.iter()
        .find(|(key, _)| *key == name)
        .map(|(_, field)| *field)
}

/// Every key that a file may set, with its value in `config`.
pub(super) fn toml_values(config: &Config) -> Vec<(&'static str, String)> {
    // The accessors of `ConfigField` need a mutable config, even to read it.
    let mut config = config.clone();
    let mut values = Vec::new();
    for (key, field) in KEYS {
        if let Some(value) = field.toml_value(&mut config) {
            values.push((key, value));
        }
    }
    values
}

/// The keys that a file may set.
pub(super) fn file_keys() -> impl Iterator<Item = &'static str> {
    KEYS.iter()
        .filter(|(_, field)| !matches!(field, ConfigField::CodeOnly))
        .map(|(key, _)| *key)
}

fn to_toml(value: impl Into<toml::Value>) -> String {
    value.into().to_string()
}

impl ConfigField {
    /// Stores a value in its field. A path is relative to `directory`, if there is one.
    pub(super) fn set(
        self,
        config: &mut Config,
        raw: RawSetting,
        directory: Option<&Path>,
    ) -> Result<(), ReasonAndRemedy> {
        if matches!(&raw, RawSetting::Text(text) if display::is_token(text)) {
            let remedy = "write it to a file and name that as tls.token-file, or set PHALANX_TOKEN";
            return Err(("it is a token".into(), remedy));
        }
        if raw.contains_private_key() {
            return Err(self.private_key_error());
        }

        match (self, raw.trimmed()) {
            (Self::Flag(field), RawSetting::Flag(flag)) => *field(config) = flag,
            (Self::Text(field), RawSetting::Text(text)) => *field(config) = text,
            (Self::OptionalText(field), RawSetting::Text(text)) => *field(config) = Some(text),
            (Self::Address(field), RawSetting::Text(text)) => {
                let address = text.parse();
                *field(config) = address.map_err(|_| self.error("it is not an IP address"))?;
            }
            (Self::Sign(field), RawSetting::Text(text)) => {
                *field(config) = match text.as_str() {
                    "claims" => Sign::Claims,
                    "all" => Sign::All,
                    _ => return Err(self.error("there is no such value")),
                };
            }
            (Self::Roles, RawSetting::Text(text)) => {
                let roles = Roles::from_name(&text);
                config.roles = roles.ok_or_else(|| self.error("there is no such value"))?;
            }
            (Self::Port(field), RawSetting::Number(number)) => {
                *field(config) = self.narrow(number)?;
            }
            (Self::U32(field), RawSetting::Number(number)) => {
                *field(config) = self.narrow(number)?;
            }
            (Self::Usize(field), RawSetting::Number(number)) => {
                *field(config) = self.narrow(number)?;
            }
            (Self::Millis(field), RawSetting::Number(number)) => {
                *field(config) = Duration::from_millis(self.narrow(number)?);
            }
            (Self::Millis(field), RawSetting::Text(text)) => {
                *field(config) = duration(&text).ok_or_else(|| self.error("it is a string"))?;
            }
            (Self::List(field), RawSetting::List(list)) => *field(config) = list,
            (Self::Tags(field), RawSetting::Tags(tags)) => *field(config) = tags,
            (Self::File(field), RawSetting::Path(path)) => *field(config) = Some(path),
            (Self::File(_), RawSetting::Text(text)) if display::is_pem(&text) => {
                return Err((
                    "it is PEM, not the path of a file".into(),
                    "write it to a file, and name that file",
                ));
            }
            (Self::File(field), RawSetting::Text(text)) => {
                *field(config) = Some(located(&text, directory));
            }
            (Self::Profile, RawSetting::Text(text)) => match text.as_str() {
                "local" => Profile::Local.apply_to(config),
                "lan" => Profile::Lan.apply_to(config),
                "wan" => Profile::Wan.apply_to(config),
                _ => return Err(self.error("there is no such profile")),
            },
            (Self::CodeOnly, _) => return Err(self.error("it cannot be written in a file")),
            (_, raw) => return Err((format!("it is {}", raw.kind()), self.remedy())),
        }

        Ok(())
    }

    /// Whether the key accepts only values of a particular syntax.
    pub(super) const fn has_syntax(self) -> bool {
        !matches!(
            self,
            Self::Text(_) | Self::OptionalText(_) | Self::Tags(_) | Self::File(_) | Self::CodeOnly
        )
    }

    fn private_key_error(self) -> ReasonAndRemedy {
        match self {
            Self::File(_) => (
                "it is a private key, not the path of one".into(),
                "write it to a file that only its owner may read, and name that file",
            ),
            _ => (
                "it holds a private key".into(),
                "remove it: the value may be logged or sent to peers",
            ),
        }
    }

    /// The field's value in TOML notation; `None` if a file cannot set it. `config` is not changed.
    fn toml_value(self, config: &mut Config) -> Option<String> {
        let optional = |value: Option<String>| value.unwrap_or_else(|| "none".into());

        let notation = match self {
            Self::Flag(field) => field(config).to_string(),
            Self::Text(field) => to_toml(field(config).as_str()),
            Self::OptionalText(field) => optional(field(config).as_deref().map(to_toml)),
            Self::Address(field) => format!("\"{}\"", field(config)),
            Self::Sign(field) => quoted_variant_name(*field(config)),
            Self::Roles => format!("\"{}\"", config.roles),
            Self::Profile => quoted_variant_name(config.profile),
            Self::Port(field) => field(config).to_string(),
            Self::U32(field) => field(config).to_string(),
            Self::Usize(field) => field(config).to_string(),
            Self::Millis(field) => field(config).as_millis().to_string(),
            Self::List(field) => to_toml(field(config).clone()),
            Self::Tags(field) => {
                let entries = field(config)
                    .iter()
                    .map(|(name, value)| (name.clone(), value.as_str().into()));
                to_toml(entries.collect::<toml::Table>())
            }
            Self::File(field) => {
                let path = field(config).as_ref();
                optional(path.map(|path| to_toml(path.display().to_string())))
            }
            Self::CodeOnly => return None,
        };
        Some(notation)
    }

    /// Converts a number to the integer type of the field.
    fn narrow<T: TryFrom<i128>>(self, number: i128) -> Result<T, ReasonAndRemedy> {
        let reason = if number < 0 {
            "it is negative"
        } else {
            "it is too large"
        };
        T::try_from(number).map_err(|_| self.error(reason))
    }

    fn error(self, reason: &str) -> ReasonAndRemedy {
        (reason.to_owned(), self.remedy())
    }

    const fn remedy(self) -> &'static str {
        match self {
            Self::Flag(_) => "use true or false",
            Self::Text(_) | Self::OptionalText(_) => "use a string",
            Self::Sign(_) => "use \"claims\" or \"all\", or leave it out and set sign-types",
            Self::Roles => "use \"off\", \"report\" or \"enforce\"",
            Self::Profile => "use \"local\", \"lan\" or \"wan\"",
            Self::Address(_) => "use an address of this host, or 0.0.0.0 or :: for all of them",
            Self::Port(_) => "use a whole number from 0 to 65535",
            Self::U32(_) | Self::Usize(_) => "use a whole number",
            Self::Millis(_) => "use a whole number of milliseconds, or a duration such as \"2s\"",
            Self::List(_) => "use a list of strings",
            Self::Tags(_) => "use a table of strings: { rack = \"r1\" }",
            Self::File(_) => "use the path of a file, a string",
            Self::CodeOnly => "set tls.ca, tls.cert and tls.key",
        }
    }
}

fn quoted_variant_name(variant: impl Debug) -> String {
    let name = format!("{variant:?}").to_lowercase();
    format!("{name:?}")
}

impl RawSetting {
    pub(super) fn from_toml(value: &DeValue<'_>) -> Self {
        match value {
            DeValue::Boolean(flag) => Self::Flag(*flag),
            DeValue::String(text) => Self::Text(text.to_string()),
            DeValue::Integer(number) => {
                // A number that overflows is too large for every key.
                let parsed = i128::from_str_radix(number.as_str(), number.radix());
                Self::Number(parsed.unwrap_or(i128::MAX))
            }
            DeValue::Array(list) => match string_list(list) {
                Some(list) => Self::List(list),
                None => Self::Other("a list that holds more than strings"),
            },
            DeValue::Table(table) => match string_table(table) {
                Some(tags) => Self::Tags(tags),
                None => Self::Other("a table that holds more than strings"),
            },
            DeValue::Float(_) => Self::Other("a number with a fraction"),
            DeValue::Datetime(_) => Self::Other("a date"),
        }
    }

    /// Parses a variable's value as the type of its key.
    pub(super) fn from_text(text: &str, field: ConfigField) -> Result<Self, ReasonAndRemedy> {
        if display::is_key(text) {
            // Checked first, so that no other error can quote a part of the key.
            return Err(field.private_key_error());
        }

        Ok(match field {
            ConfigField::Flag(_) => match text {
                "true" => Self::Flag(true),
                "false" => Self::Flag(false),
                _ => return Err(field.error("it is neither true nor false")),
            },
            ConfigField::Millis(_) if duration(text).is_some() => Self::Text(text.to_owned()),
            ConfigField::Port(_)
            | ConfigField::U32(_)
            | ConfigField::Usize(_)
            | ConfigField::Millis(_) => match text.parse() {
                Ok(number) => Self::Number(number),
                Err(_) => return Err(field.error("it is not a whole number")),
            },
            ConfigField::List(_) => Self::List(list_items(text).map(str::to_owned).collect()),
            ConfigField::Tags(_) => Self::Tags(parse_tags(text)?),
            ConfigField::Text(_)
            | ConfigField::OptionalText(_)
            | ConfigField::Address(_)
            | ConfigField::Sign(_)
            | ConfigField::Roles
            | ConfigField::Profile
            | ConfigField::File(_)
            | ConfigField::CodeOnly => Self::Text(text.to_owned()),
        })
    }

    fn contains_private_key(&self) -> bool {
        match self {
            Self::Text(text) => display::is_key(text),
            Self::List(list) => list.iter().any(|text| display::is_key(text)),
            Self::Tags(tags) => tags
                .iter()
                .any(|(key, value)| display::is_key(key) || display::is_key(value)),
            Self::Path(path) => display::is_key(&path.to_string_lossy()),
            Self::Flag(_) | Self::Number(_) | Self::Other(_) => false,
        }
    }

    /// Trims whitespace, except in tags, which are free text.
    fn trimmed(self) -> Self {
        match self {
            Self::Text(text) => Self::Text(text.trim().to_owned()),
            Self::List(list) => {
                Self::List(list.iter().map(|text| text.trim().to_owned()).collect())
            }
            raw => raw,
        }
    }

    const fn kind(&self) -> &'static str {
        match self {
            Self::Flag(_) => "true or false",
            Self::Number(_) => "a number",
            Self::Text(_) => "a string",
            Self::List(_) => "a list",
            Self::Tags(_) => "a table",
            Self::Path(_) => "a path",
            Self::Other(kind) => kind,
        }
    }
}

/// The items of a TOML array, if all are strings.
fn string_list(list: &DeArray<'_>) -> Option<Vec<String>> {
    list.iter()
        .map(|item| item.get_ref().as_str().map(str::to_owned))
        .collect()
}

/// The entries of a TOML table, if all values are strings.
fn string_table(table: &DeTable<'_>) -> Option<BTreeMap<String, String>> {
    let mut entries = BTreeMap::new();
    for (key, value) in table {
        let value = value.get_ref().as_str()?;
        entries.insert(key.get_ref().to_string(), value.to_owned());
    }
    Some(entries)
}

/// Parses `rack=r1,model=x`.
fn parse_tags(text: &str) -> Result<BTreeMap<String, String>, ReasonAndRemedy> {
    let mut tags = BTreeMap::new();
    for item in list_items(text) {
        let Some((key, value)) = item.split_once('=') else {
            let reason = format!("{} has no =", display::quoted(item));
            return Err((reason, "use rack=r1,model=x"));
        };
        tags.insert(unquoted(key).to_owned(), unquoted(value).to_owned());
    }
    Ok(tags)
}

/// The non-empty items of a comma-separated list, or of a JSON list.
fn list_items(text: &str) -> impl Iterator<Item = &str> {
    let list = json_list_contents(text).unwrap_or(text);
    list.split(',')
        .map(unquoted)
        .filter(|item| !item.is_empty())
}

/// The part between the brackets, if `text` is a JSON list of strings.
fn json_list_contents(text: &str) -> Option<&str> {
    let contents = text.strip_prefix('[')?.strip_suffix(']')?;
    let is_json = contents.is_empty() || contents.trim_start().starts_with(['"', '\'']);
    is_json.then_some(contents)
}

/// Strips whitespace and enclosing quotes, which Docker and others keep from environment files.
pub(super) fn unquoted(text: &str) -> &str {
    let text = text.trim();

    for quote in ['"', '\''] {
        if let Some(rest) = text.strip_prefix(quote)
            && let Some(inner) = rest.strip_suffix(quote)
            && !inner.contains(quote)
        {
            return inner.trim();
        }
    }

    text
}

/// Resolves a path. `~` is the home directory, unless the literal path exists.
#[must_use]
pub fn located(text: &str, directory: Option<&Path>) -> PathBuf {
    let literal_path = match directory {
        Some(directory) => directory.join(text),
        None => text.into(),
    };

    let Some(rest) = text.strip_prefix('~') else {
        return literal_path;
    };
    let names_home = rest.is_empty() || rest.starts_with('/');
    if !names_home || literal_path.exists() {
        return literal_path;
    }

    match env::home_dir() {
        Some(home) => home.join(rest.trim_start_matches('/')),
        None => literal_path,
    }
}
