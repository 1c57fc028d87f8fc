//! Reads a `Config` from TOML and `PHALANX_*` variables. Checks syntax and types; `check` validates
//! the values.

use std::{
    ffi::{OsStr, OsString},
    path::{Path, PathBuf},
};

use toml::de::{DeTable, DeValue};

use super::{
    Config, enrolment,
    faults::{FaultList, add_unreported},
    file::read_bounded,
    keys::{ConfigField, Given, PROFILE, file_keys, slot, unquoted, variable},
    misplaced,
    suggestions::{distance, nearest},
    syntax::{self, Source, line_at},
};
use crate::{
    ConfigFault, Error,
    util::{cold::ColdSort as _, shown},
};

/// The longest configuration file that is read, in bytes.
const FILE_LEN_MAX: u64 = 1 << 20;
/// The most syntax errors reported for a file: later ones often follow from the first.
const SYNTAX_FAULTS_MAX: usize = 10;

impl Config {
    /// Reads the `[cluster]` table of a TOML text. It ignores other tables and the environment, and
    /// keeps paths relative.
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
        let mut errors = FaultList::default();
        let mut config = Self::default();
        read_toml(
            &Source {
                text,
                path: None,
                profile: None,
            },
            &mut config,
            &mut errors,
        );
        config.unless_faulty(errors)
    }

    /// Reads a file, then applies the `PHALANX_*` environment variables on top.
    ///
    /// Paths in the file are relative to the file. Paths in variables are relative to the working
    /// directory.
    ///
    /// # Errors
    /// - [`Error::File`] if the file cannot be read, is over 1 MiB or is not UTF-8.
    /// - [`Error::Config`] with every fault of the file and the environment.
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
        config.unless_faulty(FaultList(errors))
    }

    /// Returns the configuration together with its syntax and type faults; a faulty setting keeps
    /// its default. Fails only if the file cannot be read.
    pub(crate) fn load_leniently(
        path: &Path,
        variables: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<(Self, Vec<ConfigFault>), Error> {
        let bytes = read_bounded(path, FILE_LEN_MAX)?;
        let text = std::str::from_utf8(&bytes).map_err(|error| {
            let line = line_at(&bytes, error.valid_up_to());
            let fault = match &bytes[..] {
                [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => "it is UTF-16".into(),
                _ => format!("line {line} is not UTF-8 (byte {})", error.valid_up_to()),
            };
            let source = std::io::Error::new(std::io::ErrorKind::InvalidData, fault);
            Error::file("read", path, source, "save it as UTF-8")
        })?;
        let mut errors = FaultList::default();
        let mut config = Self::default();
        // The profile is applied before the file's keys, even if a variable names it.
        let (profile, variables): (Vec<_>, Vec<_>) = variables
            .into_iter()
            .partition(|(name, _)| *name == *variable(PROFILE));
        let has_profile_variable = profile
            .iter()
            .any(|(_, value)| !unquoted(&value.to_string_lossy()).is_empty());
        read_variables(profile, &mut config, &mut errors);
        let source = Source {
            text,
            path: Some(path),
            profile: has_profile_variable.then_some(config.profile),
        };
        read_toml(&source, &mut config, &mut errors);
        read_variables(variables, &mut config, &mut errors);
        Ok((config, errors.0))
    }

    /// Like [`with_env`](Self::with_env), with the given environment.
    pub(crate) fn with_variables(
        mut self,
        variables: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Self, Error> {
        let mut errors = FaultList::default();
        read_variables(variables, &mut self, &mut errors);
        self.unless_faulty(errors)
    }

    /// Fails if there are faults, adding those of individual values. Contradictions are not checked
    /// while keys are unread.
    fn unless_faulty(self, mut errors: FaultList) -> Result<Self, Error> {
        if errors.0.is_empty() {
            return Ok(self);
        }
        add_unreported(&mut errors.0, self.faults_of_values());
        Err(Error::Config { faults: errors.0 })
    }
}

fn read_toml(source: &Source<'_>, config: &mut Config, faults: &mut FaultList) {
    let (document, errors) = DeTable::parse_recoverable(source.text);
    if !errors.is_empty() {
        add_syntax_faults(source, &errors, faults);
        return; // the recovered document is only a guess
    }
    match document
        .get_ref()
        .get("cluster")
        .map(|value| (value.get_ref(), value.span()))
    {
        Some((DeValue::Table(table), _)) => {
            read_table(source, "", table, config, faults);
            config
                .remarks
                .extend(misplaced::remarks(source, document.get_ref(), table));
        }
        Some((other, span)) => {
            let fault = not_a_table(other, &source.place(span.start));
            let line = shown::quoted(source.line(span.start));
            faults.add("cluster", line, fault, "put the settings under [cluster]");
        }
        None => {
            let place = source
                .path
                .map_or_else(String::new, |path| format!(" in {}", shown::path(path)));
            let fault = format!("there is no such table{place}");
            faults.add(
                "[cluster]",
                "none",
                fault,
                misplaced::remedy_without_table(source, document.get_ref()),
            );
        }
    }
}

/// Reports one fault per line, since further errors in a line follow from the first.
fn add_syntax_faults(source: &Source<'_>, errors: &[toml::de::Error], faults: &mut FaultList) {
    if let Some((fault, remedy)) = syntax::other_format(source.text) {
        let name = source.path.map_or_else(|| "the text".into(), shown::path);
        faults.add("configuration", name, fault, remedy);
        return;
    }
    // Only the whole text may reveal that a line is part of a key.
    let may_be_key = shown::may_be_key(source.text);
    let mut reported = Vec::new();
    for error in errors {
        let at = error.span().map_or(source.text.len(), |span| span.start);
        let place = source.place(at);
        let line = source.line(at);
        if reported.contains(&place) || reported.len() == SYNTAX_FAULTS_MAX {
            continue;
        }
        let fault = error.message().lines().collect::<Vec<_>>().join(", ");
        let (line, remedy) = if may_be_key || source.may_be_header(at) {
            (shown::HIDDEN.into(), "correct the line".into())
        } else {
            (
                shown::quoted(line),
                syntax::remedy(line, syntax::SyntaxFault::of(error)),
            )
        };
        faults.add(place.as_str(), line, fault, remedy);
        reported.push(place);
    }
}

fn read_table(
    source: &Source<'_>,
    prefix: &str,
    table: &DeTable<'_>,
    config: &mut Config,
    faults: &mut FaultList,
) {
    let directory = source.path.and_then(Path::parent);
    let mut entries: Vec<_> = table.iter().collect();
    // Faults in the order of the file.
    entries.cold_sort_by_key(|(key, _)| (key.get_ref() != PROFILE, key.span().start));
    for (key, value) in entries {
        let name = format!("{prefix}{}", key.get_ref());
        let at = key.span().start;
        match (slot(&name), value.get_ref()) {
            (Some(slot), value) => {
                if let Err((fault, remedy)) = slot.put(config, Given::from_toml(value), directory) {
                    let (fault, remedy) =
                        misplaced::in_tags(slot, value).unwrap_or((fault, remedy.into()));
                    faults.add(
                        name,
                        shown_toml(value),
                        format!("{fault} ({})", source.place(at)),
                        remedy,
                    );
                } else if let (ConfigField::Profile, Some(profile)) = (slot, source.profile) {
                    profile.put_into(config);
                }
            }
            (None, DeValue::Table(table)) if name == "tls" => {
                read_table(source, "tls.", table, config, faults);
            }
            (None, value) if name == "tls" => {
                let fault = not_a_table(value, &source.place(at));
                faults.add(
                    name,
                    shown_toml(value),
                    fault,
                    "set tls.ca, tls.cert and tls.key",
                );
            }
            (None, value) => {
                let fault = format!("there is no such key ({})", source.place(at));
                let remedy =
                    misplaced::remedy(&name).unwrap_or_else(|| meant(nearest(&name, &all_keys())));
                faults.add(shown_key(&name), shown_toml(value), fault, remedy);
            }
        }
    }
}

fn all_keys() -> Vec<&'static str> {
    file_keys().collect()
}

/// The remedy for an unknown name.
fn meant(near: Option<&str>) -> String {
    near.map_or_else(
        || "leave it out; docs/configuration.md lists all settings".into(),
        |near| format!("did you mean {near}?"),
    )
}

fn read_variables(
    variables: impl IntoIterator<Item = (OsString, OsString)>,
    config: &mut Config,
    faults: &mut FaultList,
) {
    let mut variables: Vec<_> = variables
        .into_iter()
        .filter(|(name, _)| is_ours(name))
        .collect();
    variables.cold_sort(); // the environment has no order of its own
    variables.cold_sort_by_key(|(name, _)| *name != *variable(PROFILE));
    let mut set = Vec::new();
    let mut empty = Vec::new();
    let mut of_kubernetes = Vec::new();
    for (name, value) in variables {
        let name = name.to_string_lossy();
        let text = value.to_string_lossy();
        if name == enrolment::VARIABLE {
            config.token = if text.is_empty() {
                None
            } else {
                Some(value.as_encoded_bytes().to_vec().into())
            };
            continue;
        }
        let Some(key) = file_keys().find(|key| variable(key) == name) else {
            // The value is never shown: it may be a secret.
            let near = nearest(name.trim_start_matches("PHALANX_"), &all_keys()).map(variable);
            if is_misspelt(&name, &text) {
                faults.add(
                    shown_key(&name),
                    "…",
                    "there is no such variable",
                    meant(near.as_deref()),
                );
            } else if is_of_kubernetes(&name, &text) {
                of_kubernetes.push(shown_key(&name));
            } else {
                let remedy =
                    near.map_or_else(String::new, |near| format!("; did you mean {near}?"));
                config.remarks.push(format!(
                    "{}: no setting has this variable{remedy}",
                    shown_key(&name)
                ));
            }
            continue;
        };
        let slot = slot(key).unwrap_or(ConfigField::Code);
        let given = match (slot, value.to_str().map(unquoted)) {
            (_, Some("")) => {
                empty.push(name.into_owned());
                continue;
            }
            (_, Some(text)) => Given::from_text(text, slot),
            (ConfigField::File(_), None) => Ok(Given::Path(PathBuf::from(&value))),
            (_, None) => Err(("it is not UTF-8".into(), "correct the variable")),
        };
        match given.and_then(|given| slot.put(config, given, None)) {
            Ok(()) => set.push((key, name.into_owned())),
            Err((fault, remedy)) => faults.add(name, shown::quoted(&text), fault, remedy),
        }
    }
    if !empty.is_empty() {
        config.remarks.push(format!(
            "{}: an empty variable sets nothing",
            empty.join(", ")
        ));
    }
    if !of_kubernetes.is_empty() {
        let names = of_kubernetes.join(", ");
        config.remarks.push(format!(
            "{names}: Kubernetes sets these for a service of that name; they are not settings"
        ));
    }
    // An out-of-range value is reported under its variable, which is what the user must change.
    for ConfigFault {
        key,
        value,
        fault,
        remedy,
    } in config.faults()
    {
        if let Some((_, name)) = set.iter().find(|(set, _)| *set == key) {
            faults.add(name.as_str(), value, fault, remedy);
        }
    }
}

/// Whether a variable may be a setting. `PHALANX_SOCKET` belongs to the command line.
fn is_ours(name: &OsStr) -> bool {
    name.as_encoded_bytes().starts_with(b"PHALANX_") && name != "PHALANX_SOCKET"
}

/// Whether a variable is a misspelt setting: its name is close to one, and its value has that
/// setting's syntax.
fn is_misspelt(name: &str, value: &str) -> bool {
    let letters: Vec<char> = name
        .trim_start_matches("PHALANX_")
        .chars()
        .take(48)
        .collect();
    let is_near = |key: &&str| {
        distance(&letters, variable(key).trim_start_matches("PHALANX_")) <= letters.len() / 4
    };
    let near = file_keys().find(is_near).and_then(slot);
    let Some(slot) = near.filter(|slot| slot.has_syntax()) else {
        return false;
    };
    let mut config = Config::default();
    let Ok(given) = Given::from_text(unquoted(value), slot) else {
        return false;
    };
    let put = slot.put(&mut config, given, None);
    put.is_ok() && config.faults_of_values().is_empty()
}

/// Whether Kubernetes sets this variable for a service: `PHALANX_SERVICE_HOST`,
/// `PHALANX_PORT_9946_TCP_ADDR`.
fn is_of_kubernetes(name: &str, value: &str) -> bool {
    let is_port = |end: &str| {
        ["_TCP", "_UDP", "_SCTP"]
            .iter()
            .any(|protocol| end.contains(protocol))
    };
    name.ends_with("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || name.ends_with("_PORT") && value.contains("://")
        || name
            .split_once("_PORT_")
            .is_some_and(|(_, end)| is_port(end))
}

fn shown_toml(value: &DeValue<'_>) -> String {
    match value {
        DeValue::String(text) => shown::quoted(text),
        DeValue::Integer(number) => number.to_string().chars().take(40).collect(),
        DeValue::Float(number) => number.to_string().chars().take(40).collect(),
        DeValue::Boolean(flag) => flag.to_string(),
        DeValue::Datetime(date) => date.to_string(),
        DeValue::Array(list) => format!("[{} items]", list.len()),
        DeValue::Table(table) => format!("{{{} keys}}", table.len()),
    }
}

/// Formats a key, quoted and escaped unless it is plain.
fn shown_key(key: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
    if key.len() <= 64 && key.bytes().all(is_plain) {
        key.into()
    } else {
        shown::quoted(key)
    }
}

fn not_a_table(value: &DeValue<'_>, location: &str) -> String {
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
