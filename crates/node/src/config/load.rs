//! Reads a `Config` from TOML and `PHALANX_*` variables. Checks syntax and types; `check` validates
//! the values.

use std::{
    ffi::{OsStr, OsString},
    path::{Path, PathBuf},
};

use phalanx_proto::{ConfigFault, Error, internals::ErrorInternals, util::display};
use toml::de::{DeTable, DeValue};

use super::{
    Config, enrolment,
    errors::{ConfigErrors, add_unreported},
    file::read_bounded,
    keys::{
        ConfigField, PROFILE, RawSetting, ReasonAndRemedy, field_for, file_keys, unquoted,
        variable_for,
    },
    misplaced,
    suggestions::{distance, nearest},
    syntax::Source,
};
use crate::util::text;

const ENABLED: &str = "enabled";
/// The longest configuration file that is read, in bytes.
const FILE_LEN_MAX: u64 = 1 << 20;
/// The number of leading characters of a variable's name that are compared with the keys. No key has
/// as many, and the edit distance of a long name is costly.
const COMPARED_NAME_LEN_MAX: usize = 48;
/// A misspelt variable has at most one edit for this number of letters.
const LETTERS_PER_EDIT: usize = 4;
/// The maximum number of characters of a number that an error quotes.
const DISPLAYED_NUMBER_LEN_MAX: usize = 40;
/// A longer key is quoted in errors.
const PLAIN_KEY_LEN_MAX: usize = 64;
const KEY_FILE: &str = "tls.key";
/// The length of the shortest private key in any encoding: 32 bytes in base64.
const KEY_LEN_MIN: usize = 43;

impl Config {
    /// Reads the `[cluster]` table of a TOML string. It ignores other tables and the environment,
    /// and keeps paths relative.
    ///
    /// The values are checked later, by [`Cluster::new`](crate::Cluster::new).
    ///
    /// # Errors
    /// Returns [`Error::Config`] with every unknown key, wrong type and syntax error, each with its
    /// line. The error then lists invalid values too.
    ///
    /// # Examples
    /// ```
    /// let error = phalanx::Config::from_toml("[cluster]\nbind-prot = 7946").unwrap_err();
    /// assert!(error.to_string().contains("did you mean bind-port?"));
    /// ```
    pub fn from_toml(text: &str) -> Result<Self, Error> {
        let source = Source {
            text,
            path: None,
            profile: None,
        };
        let mut errors = ConfigErrors::default();
        let mut config = Self::default();

        read_toml(&source, &mut config, &mut errors);
        config.into_result(errors)
    }

    /// Reads a file, then applies the `PHALANX_*` environment variables on top.
    ///
    /// Paths in the file are relative to the file. Paths in variables are relative to the working
    /// directory.
    ///
    /// # Errors
    /// - [`Error::File`] if the file cannot be read, is over 1 MiB or is neither UTF-8 nor UTF-16.
    /// - [`Error::Config`] with every error in the file and the environment. Seeds without
    ///   `enabled` are an error.
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// # let path = dir.path().join("lb.toml");
    /// std::fs::write(&path, "[cluster]\ntls.ca = 'ca.pem'")?;
    /// let config = phalanx::Config::load(&path)?;
    /// assert_eq!(config.tls.ca, Some(dir.path().join("ca.pem")));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn load(path: impl AsRef<Path>) -> Result<Self, Error> {
        Self::load_with(path.as_ref(), std::env::vars_os())
    }

    /// Overrides settings with the `PHALANX_*` environment variables.
    ///
    /// # Errors
    /// Returns [`Error::Config`] with every misspelt variable and invalid value. Unrelated
    /// variables only cause a warning.
    ///
    /// # Examples
    /// ```
    /// let config = phalanx::Config::default().with_env()?; // PHALANX_BIND_PORT is not set here
    /// assert_eq!(config.bind_port, 7946);
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn with_env(self) -> Result<Self, Error> {
        self.with_variables(std::env::vars_os())
    }

    /// Like [`load`](Self::load), with the given environment.
    pub(crate) fn load_with(
        path: &Path,
        variables: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Self, Error> {
        let (config, errors) = Self::load_leniently(path, variables)?;
        config.into_result(ConfigErrors(errors))
    }

    /// Returns the configuration together with its syntax and type errors; an invalid setting keeps
    /// its default. Fails only if the file cannot be read.
    pub(crate) fn load_leniently(
        path: &Path,
        variables: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<(Self, Vec<ConfigFault>), Error> {
        let bytes = read_bounded(path, FILE_LEN_MAX)?;
        let text = &decode(path, &bytes)?;

        let mut errors = ConfigErrors::default();
        let mut config = Self::default();

        // The profile is applied before the file's keys, even if a variable names it.
        let (profile_variables, variables): (Vec<_>, Vec<_>) = variables
            .into_iter()
            .partition(|(name, _)| *name == *variable_for(PROFILE));
        let has_profile_variable = has_variable(&profile_variables, PROFILE);
        read_variables(profile_variables, &mut config, &mut errors);

        let source = Source {
            text,
            path: Some(path),
            profile: has_profile_variable.then_some(config.profile),
        };
        let has_enabled_variable = has_variable(&variables, ENABLED);
        read_toml(&source, &mut config, &mut errors);
        read_variables(variables, &mut config, &mut errors);

        // A node that is switched off owns every job, and so would each of its peers.
        let has_seeds = !config.seeds.is_empty() || config.seeds_file.is_some();
        if has_seeds && !has_enabled_variable && lacks_enabled_key(text) {
            let file = display::path(path);
            let reason = format!("the node has seeds, but would run alone ({file})");
            let remedy = "set enabled = true under [cluster]";
            errors.add(ENABLED, "none", reason, remedy);
        }

        Ok((config, errors.0))
    }

    /// Like [`with_env`](Self::with_env), with the given environment.
    pub(crate) fn with_variables(
        mut self,
        variables: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Self, Error> {
        let mut errors = ConfigErrors::default();
        read_variables(variables, &mut self, &mut errors);
        self.into_result(errors)
    }

    /// Fails if there are errors, and then reports the invalid values too. Contradictions are not
    /// checked, because a key that was not read may be their cause.
    fn into_result(self, mut errors: ConfigErrors) -> Result<Self, Error> {
        if errors.0.is_empty() {
            return Ok(self);
        }

        add_unreported(&mut errors.0, self.value_errors());
        Err(Error::Config { faults: errors.0 })
    }
}

fn decode(path: &Path, bytes: &[u8]) -> Result<String, Error> {
    text::decode(bytes).map_err(|error| {
        let reason = format!("line {} is not UTF-8", error.line);
        let source = std::io::Error::new(std::io::ErrorKind::InvalidData, reason);
        Error::file("read", path, source, "save it as UTF-8")
    })
}

/// Whether a variable sets this key. An empty one sets nothing.
fn has_variable(variables: &[(OsString, OsString)], key: &str) -> bool {
    let wanted = variable_for(key);
    variables
        .iter()
        .any(|(name, value)| *name == *wanted && !unquoted(&value.to_string_lossy()).is_empty())
}

fn lacks_enabled_key(text: &str) -> bool {
    let Ok(document) = DeTable::parse(text) else {
        return false;
    };

    let cluster = document.get_ref().get("cluster");
    cluster.is_some_and(|table| table.get_ref().get(ENABLED).is_none())
}

fn read_toml(source: &Source<'_>, config: &mut Config, errors: &mut ConfigErrors) {
    let (document, syntax_errors) = DeTable::parse_recoverable(source.text);
    if !syntax_errors.is_empty() {
        // The recovered settings are only a guess, so they are not read.
        source.report_syntax_errors(syntax_errors, document.get_ref(), errors);
        return;
    }
    let document = document.get_ref();

    let Some(cluster) = document.get("cluster") else {
        let location = match source.path {
            Some(path) => format!(" in {}", display::path(path)),
            None => String::new(),
        };
        let reason = format!("there is no such table{location}");
        let remedy = misplaced::remedy_without_table(source, document);
        errors.add("[cluster]", "none", reason, remedy);
        return;
    };

    let DeValue::Table(table) = cluster.get_ref() else {
        let offset = cluster.span().start;
        let reason = not_a_table_reason(cluster.get_ref(), &source.location(offset));
        let line = display::quoted(source.line(offset));
        errors.add("cluster", line, reason, "put the settings under [cluster]");
        return;
    };

    read_table(source, "", table, config, errors);

    let warnings = misplaced::warnings(source, document, table);
    config.remarks.extend(warnings);
}

/// Stores a setting's value. For `tls.key`, it refuses what may be the key itself in any encoding,
/// since later messages would show it as a path.
fn set(
    (key, field): (&str, ConfigField),
    raw: RawSetting,
    directory: Option<&Path>,
    config: &mut Config,
) -> Result<(), ReasonAndRemedy> {
    let may_be_key = matches!(&raw, RawSetting::Text(text)
        if text.len() >= KEY_LEN_MIN && !text.contains('.') && Path::new(text).is_relative());
    field.set(config, raw, directory)?;

    if key == KEY_FILE && may_be_key && config.tls.key.take_if(|path| !path.exists()).is_some() {
        let remedy = "name the file of the key; begin with ./ if it is yet to be written";
        return Err(("there is no such file".into(), remedy));
    }
    Ok(())
}

/// Hides the refused value of `tls.key`.
fn shown_value(key: &str, value: String) -> String {
    if key == KEY_FILE {
        display::HIDDEN.into()
    } else {
        value
    }
}

fn read_table(
    source: &Source<'_>,
    prefix: &str,
    table: &DeTable<'_>,
    config: &mut Config,
    errors: &mut ConfigErrors,
) {
    let directory = source.path.and_then(Path::parent);

    // The profile comes first, since it presets other keys. The rest keep the order of the file,
    // and so do their errors.
    let mut entries: Vec<_> = table.iter().collect();
    entries.sort_by_key(|(key, _)| {
        let is_other_key = key.get_ref() != PROFILE;
        (is_other_key, key.span().start)
    });

    for (key, value) in entries {
        let name = format!("{prefix}{}", key.get_ref());
        let offset = key.span().start;
        let value = value.get_ref();

        if let Some(field) = field_for(&name) {
            let result = set(
                (&name, field),
                RawSetting::from_toml(value),
                directory,
                config,
            );
            if let Err((reason, remedy)) = result {
                let misplaced_setting = misplaced::setting_in_tags_error(field, value);
                let (reason, remedy) = misplaced_setting.unwrap_or((reason, remedy.into()));
                let reason = format!("{reason} ({})", source.location(offset));
                let shown = shown_value(&name, display_value(value));
                errors.add(name, shown, reason, remedy);
            } else if matches!(field, ConfigField::Profile)
                && let Some(profile) = source.profile
            {
                // The environment's profile overrides the file's.
                profile.apply_to(config);
            }
        } else if name == "tls" {
            if let DeValue::Table(table) = value {
                read_table(source, "tls.", table, config, errors);
            } else {
                let reason = not_a_table_reason(value, &source.location(offset));
                let remedy = "set tls.ca, tls.cert and tls.key";
                errors.add(name, display_value(value), reason, remedy);
            }
        } else {
            let reason = format!("there is no such key ({})", source.location(offset));
            let remedy = match misplaced::remedy(&name) {
                Some(remedy) => remedy,
                None => unknown_name_remedy(nearest(&name, &all_keys())),
            };
            errors.add(display_key(&name), display_value(value), reason, remedy);
        }
    }
}

fn all_keys() -> Vec<&'static str> {
    file_keys().collect()
}

/// The remedy for an unknown name.
fn unknown_name_remedy(suggestion: Option<&str>) -> String {
    match suggestion {
        Some(suggestion) => format!("did you mean {suggestion}?"),
        None => "leave it out; docs/configuration.md lists all settings".into(),
    }
}

fn read_variables(
    variables: impl IntoIterator<Item = (OsString, OsString)>,
    config: &mut Config,
    errors: &mut ConfigErrors,
) {
    let mut variables: Vec<_> = variables
        .into_iter()
        .filter(|(name, _)| may_be_setting(name))
        .collect();

    // The environment has no order of its own. The profile comes first, since it presets other
    // keys.
    variables.sort();
    variables.sort_by_key(|(name, _)| *name != *variable_for(PROFILE));

    let mut applied = Vec::new();
    let mut empty_names = Vec::new();
    let mut kubernetes_names = Vec::new();
    for (name, value) in variables {
        let name = name.to_string_lossy();
        let text = value.to_string_lossy();

        if name == enrolment::TOKEN_VARIABLE {
            config.token = if text.is_empty() {
                None
            } else {
                Some(value.as_encoded_bytes().to_vec().into())
            };
            continue;
        }

        let Some(key) = file_keys().find(|key| variable_for(key) == name) else {
            report_unknown_variable(&name, &text, config, errors, &mut kubernetes_names);
            continue;
        };

        let field = field_for(key).unwrap_or(ConfigField::CodeOnly);
        let raw = match value.to_str().map(unquoted) {
            Some("") => {
                empty_names.push(name.into_owned());
                continue;
            }
            Some(text) => RawSetting::from_text(text, field),
            // Only a path need not be UTF-8.
            None if matches!(field, ConfigField::File(_)) => {
                Ok(RawSetting::Path(PathBuf::from(&value)))
            }
            None => Err(("it is not UTF-8".into(), "correct the variable")),
        };

        let result = raw.and_then(|raw| set((key, field), raw, None, config));
        match result {
            Ok(()) => applied.push((key, name.into_owned())),
            Err((reason, remedy)) => {
                let shown = shown_value(key, display::quoted(&text));
                errors.add(name, shown, reason, remedy);
            }
        }
    }

    if !empty_names.is_empty() {
        let warning = format!("{}: an empty variable sets nothing", empty_names.join(", "));
        config.remarks.push(warning);
    }
    if !kubernetes_names.is_empty() {
        let names = kubernetes_names.join(", ");
        config.remarks.push(format!(
            "{names}: Kubernetes sets these for a service of that name; they are not settings"
        ));
    }

    // An out-of-range value is reported under its variable, which is what the user must change.
    for error in config.static_errors() {
        if let Some((_, name)) = applied.iter().find(|(key, _)| *key == error.key) {
            errors.add(name.as_str(), error.value, error.fault, error.remedy);
        }
    }
}

/// Whether a variable may be a setting. `PHALANX_SOCKET` belongs to the command line.
fn may_be_setting(name: &OsStr) -> bool {
    name.as_encoded_bytes().starts_with(b"PHALANX_") && name != "PHALANX_SOCKET"
}

/// Reports a variable that is not a setting: as an error if it is a misspelt one, and otherwise as
/// a warning. Variables that Kubernetes sets are collected for one common warning.
///
/// The value is never displayed, since it may be a secret.
fn report_unknown_variable(
    name: &str,
    value: &str,
    config: &mut Config,
    errors: &mut ConfigErrors,
    kubernetes_names: &mut Vec<String>,
) {
    let suggestion = nearest(name.trim_start_matches("PHALANX_"), &all_keys()).map(variable_for);

    if is_misspelt(name, value) {
        let remedy = unknown_name_remedy(suggestion.as_deref());
        errors.add(display_key(name), "…", "there is no such variable", remedy);
    } else if is_kubernetes_variable(name, value) {
        kubernetes_names.push(display_key(name));
    } else {
        let remedy = match suggestion {
            Some(suggestion) => format!("; did you mean {suggestion}?"),
            None => String::new(),
        };
        let name = display_key(name);
        let warning = format!("{name}: no setting has this variable{remedy}");
        config.remarks.push(warning);
    }
}

/// Whether a variable is a misspelt setting: its name is close to one, and its value has that
/// setting's syntax.
fn is_misspelt(name: &str, value: &str) -> bool {
    let Some(field) = similar_key(name).and_then(field_for) else {
        return false;
    };
    if !field.has_syntax() {
        return false;
    }

    let Ok(raw) = RawSetting::from_text(unquoted(value), field) else {
        return false;
    };

    let mut config = Config::default();
    let result = field.set(&mut config, raw, None);
    result.is_ok() && config.value_errors().is_empty()
}

/// The first key whose variable differs from `name` in at most a quarter of its letters.
fn similar_key(name: &str) -> Option<&'static str> {
    let suffix = name.trim_start_matches("PHALANX_");
    let letters: Vec<char> = suffix.chars().take(COMPARED_NAME_LEN_MAX).collect();
    let max_edits = letters.len() / LETTERS_PER_EDIT;

    file_keys().find(|key| {
        let edits = distance(&letters, variable_for(key).trim_start_matches("PHALANX_"));
        edits <= max_edits
    })
}

/// Whether Kubernetes sets this variable for a service: `PHALANX_SERVICE_HOST`,
/// `PHALANX_PORT_9946_TCP_ADDR`.
fn is_kubernetes_variable(name: &str, value: &str) -> bool {
    if name.ends_with("_SERVICE_HOST") || name.contains("_SERVICE_PORT") {
        return true;
    }
    if name.ends_with("_PORT") && value.contains("://") {
        return true;
    }

    let Some((_, suffix)) = name.split_once("_PORT_") else {
        return false;
    };
    ["_TCP", "_UDP", "_SCTP"]
        .iter()
        .any(|protocol| suffix.contains(protocol))
}

fn display_value(value: &DeValue<'_>) -> String {
    match value {
        DeValue::String(text) => display::quoted(text),
        DeValue::Integer(number) => number
            .to_string()
            .chars()
            .take(DISPLAYED_NUMBER_LEN_MAX)
            .collect(),
        DeValue::Float(number) => number
            .to_string()
            .chars()
            .take(DISPLAYED_NUMBER_LEN_MAX)
            .collect(),
        DeValue::Boolean(flag) => flag.to_string(),
        DeValue::Datetime(date) => date.to_string(),
        DeValue::Array(list) => format!("[{} items]", list.len()),
        DeValue::Table(table) => format!("{{{} keys}}", table.len()),
    }
}

/// Formats a key, quoted and escaped unless it is plain.
fn display_key(key: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    if key.len() <= PLAIN_KEY_LEN_MAX && key.bytes().all(is_plain) {
        key.into()
    } else {
        display::quoted(key)
    }
}

fn not_a_table_reason(value: &DeValue<'_>, location: &str) -> String {
    let noun = value.type_str();
    let article = if noun.starts_with(['a', 'e', 'i', 'o', 'u']) {
        "an"
    } else {
        "a"
    };
    format!("it is {article} {noun}, not a table ({location})")
}

#[cfg(test)]
mod tests;
