//! Collects the errors of a configuration, so that all are reported together.

use std::fmt::Display;

use phalanx_proto::{ConfigFault, Error, internals::ConfigFaultInternals};

use super::keys;

/// Adds the errors that are not yet reported, under their key or its environment variable.
pub(crate) fn add_unreported(errors: &mut Vec<ConfigFault>, candidates: Vec<ConfigFault>) {
    for error in candidates {
        if !is_reported(errors, &error) {
            errors.push(error);
        }
    }
}

fn is_reported(reported: &[ConfigFault], error: &ConfigFault) -> bool {
    let variable = keys::variable_for(&error.key);

    reported.iter().any(|other| {
        let is_same_setting = other.key == error.key || other.key == variable;
        is_same_setting && other.value == error.value && other.fault == error.fault
    })
}

/// The errors that have been found so far.
#[derive(Default)]
pub(super) struct ConfigErrors(pub(super) Vec<ConfigFault>);

impl ConfigErrors {
    pub(super) fn add(
        &mut self,
        key: impl Into<String>,
        value: impl Display,
        reason: impl Into<String>,
        remedy: impl Into<String>,
    ) {
        self.0.push(ConfigFault::new(key, value, reason, remedy));
    }

    /// Adds an error from loading a file, and attributes it to `key`.
    pub(super) fn add_error(&mut self, key: &str, value: impl Display, error: &Error) {
        match error {
            Error::Identity {
                what: label,
                fault: reason,
                remedy,
                source,
            } => {
                let cause = match source {
                    Some(source) => format!(" ({source})"),
                    None => String::new(),
                };
                let reason = format!("{label}: {reason}{cause}");
                self.add(key, value, reason, remedy.as_str());
            }
            Error::File { source, remedy, .. } => {
                self.add(key, value, source.to_string(), remedy.as_str());
            }
            other => self.add(key, value, other.to_string(), "correct the file"),
        }
    }
}
