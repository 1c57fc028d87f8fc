//! Collects the faults of a configuration, so that all are reported at once.

use std::fmt::Display;

use super::keys;
use crate::{ConfigFault, Error};

/// Adds the faults that are not yet reported, under their key or its environment variable.
pub(crate) fn add_unreported(errors: &mut Vec<ConfigFault>, candidates: Vec<ConfigFault>) {
    for fault in candidates {
        let names = [fault.key.clone(), keys::variable(&fault.key)];
        let is_same =
            |other: &ConfigFault| other.value == fault.value && other.fault == fault.fault;
        if !errors
            .iter()
            .any(|other| names.contains(&other.key) && is_same(other))
        {
            errors.push(fault);
        }
    }
}

#[derive(Default)]
pub(super) struct FaultList(pub(super) Vec<ConfigFault>);

impl FaultList {
    pub(super) fn add(
        &mut self,
        key: impl Into<String>,
        value: impl Display,
        reason: impl Into<String>,
        remedy: impl Into<String>,
    ) {
        self.0.push(ConfigFault::new(key, value, reason, remedy));
    }

    /// Adds an error from loading a file as a fault of `key`.
    pub(super) fn add_error(&mut self, key: &str, value: impl Display, error: &Error) {
        match error {
            Error::Identity {
                what: label,
                fault: reason,
                remedy,
                source,
            } => {
                let cause = source
                    .as_ref()
                    .map_or_else(String::new, |source| format!(" ({source})"));
                self.add(
                    key,
                    value,
                    format!("{label}: {reason}{cause}"),
                    remedy.as_str(),
                );
            }
            Error::File { source, remedy, .. } => {
                self.add(key, value, source.to_string(), remedy.as_str());
            }
            other => self.add(key, value, other.to_string(), "correct the file"),
        }
    }
}
