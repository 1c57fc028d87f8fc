//! Validates a `Config` and loads its identity, reporting all errors together. Resolves no names
//! and reads no clock.

mod certificate;
mod contradictions;
#[cfg(test)]
mod tests;
mod values;
mod warnings;

use phalanx_proto::{ConfigFault, Error, NodeId};

use super::{
    Config,
    address::{Advertise, Seed},
    enrolment::PendingEnrolment,
    errors::ConfigErrors,
};
use crate::identity::Identity;

/// The values derived from a valid `Config`.
#[derive(Debug)]
pub struct CheckedConfig {
    /// The id: as configured, as certified, or a new UUID under a shared certificate.
    pub(crate) node_id: NodeId,
    /// `None` only if the config is not enabled, or the node has yet to enrol.
    pub(crate) identity: Option<Identity>,
    pub(crate) enrolment: Option<PendingEnrolment>,
    /// The zone: as configured, or else as the node's token pins it.
    pub(crate) zone: Option<String>,
    pub seeds: Vec<Seed>,
    pub(crate) advertise: Option<Advertise>,
    /// Warnings to log about settings that are valid but probably unintended.
    pub(crate) warnings: Vec<String>,
}

impl Config {
    /// Checks everything and loads the identity.
    ///
    /// # Errors
    /// [`Error::Config`] with every error, those of the certificate files included.
    pub(crate) fn check(&self) -> Result<CheckedConfig, Error> {
        let (errors, checked) = self.diagnose();
        if !errors.is_empty() {
            return Err(Error::Config { faults: errors });
        }

        Ok(checked)
    }

    /// Like `check`, but returns the errors together with the values that could still be derived.
    pub(crate) fn diagnose(&self) -> (Vec<ConfigFault>, CheckedConfig) {
        let mut errors = ConfigErrors::default();
        self.validate(&mut errors);

        // An application that is not configured needs no certificate files.
        let needs_identity = self.enabled || self.identity.is_some();

        let mut identity = None;
        let mut enrolment = None;
        match self.pending_enrolment() {
            Ok(Some(pending)) => enrolment = Some(pending),
            Ok(None) => {
                if needs_identity {
                    identity = self.resolve_identity(&mut errors);
                }
            }
            Err(error) => {
                let (key, value) = self.token_setting();
                errors.add_error(key, value, &error);
            }
        }

        let node_id = self.resolve_node_id(identity.as_ref(), enrolment.as_ref(), &mut errors);
        let zone = self.resolve_zone(identity.as_ref(), enrolment.as_ref(), &mut errors);
        let checked = CheckedConfig {
            node_id,
            zone,
            seeds: self.parsed_seeds(),
            advertise: self.parsed_advertise(),
            warnings: self.warnings(identity.as_ref()),
            identity,
            enrolment,
        };

        (errors.0, checked)
    }

    /// The errors that can be found without reading a file.
    pub(super) fn static_errors(&self) -> Vec<ConfigFault> {
        let mut errors = ConfigErrors::default();
        self.validate(&mut errors);
        errors.0
    }

    /// The errors in individual values, which do not depend on misspelt or missing keys.
    pub(super) fn value_errors(&self) -> Vec<ConfigFault> {
        let mut errors = ConfigErrors::default();
        self.validate_values(&mut errors);
        errors.0
    }

    fn validate(&self, errors: &mut ConfigErrors) {
        self.validate_values(errors);
        self.validate_combinations(errors);
        self.validate_signing(errors);
        self.validate_roles(errors);
        if self.identity.is_none() {
            self.tls.validate(self.enabled, self.has_token(), errors);
        }
        self.validate_name_rule(errors);
    }

    fn parsed_seeds(&self) -> Vec<Seed> {
        self.seeds
            .iter()
            .filter_map(|seed| Seed::parse(seed).ok())
            .collect()
    }

    fn parsed_advertise(&self) -> Option<Advertise> {
        Advertise::parse(self.advertise_address.as_deref()?).ok()
    }
}
