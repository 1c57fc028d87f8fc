//! Validates a `Config` and loads its identity, reporting all errors together. Resolves no names
//! and reads no clock.

mod certificate;
mod contradictions;
#[cfg(test)]
mod tests;
mod values;
mod warnings;

use super::{
    Config,
    address::{Advertise, Seed},
    enrolment::PendingEnrolment,
    faults::FaultList,
};
use crate::{ConfigFault, Error, Identity, NodeId};

/// The values derived from a valid `Config`.
#[derive(Debug)]
pub(crate) struct Checked {
    /// The id: as configured, as certified, or a new UUID under a shared certificate.
    pub(crate) node_id: NodeId,
    /// `None` only if the config is not enabled, or the node has yet to enrol.
    pub(crate) identity: Option<Identity>,
    pub(crate) enrolment: Option<PendingEnrolment>,
    /// The zone: as configured, or else as the node's token pins it.
    pub(crate) zone: Option<String>,
    pub(crate) seeds: Vec<Seed>,
    pub(crate) advertise: Option<Advertise>,
    /// Warnings to log about settings that are valid but probably unintended.
    pub(crate) warnings: Vec<String>,
}

impl Config {
    /// Checks everything and loads the identity.
    ///
    /// # Errors
    /// [`Error::Config`] with every error, those of the certificate files included.
    pub(crate) fn check(&self) -> Result<Checked, Error> {
        let (errors, checked) = self.examine();
        if !errors.is_empty() {
            return Err(Error::Config { faults: errors });
        }

        Ok(checked)
    }

    /// Like `check`, for diagnosis: returns the errors, and all that could be derived despite them.
    pub(crate) fn examine(&self) -> (Vec<ConfigFault>, Checked) {
        let mut errors = FaultList::default();
        self.find_faults(&mut errors);

        let (identity, enrolment) = match self.pending_enrolment() {
            // An application that is not configured needs no certificate files.
            Ok(None) if self.enabled || self.identity.is_some() => {
                (self.find_identity(&mut errors), None)
            }
            Ok(enrolment) => (None, enrolment),
            Err(error) => {
                let (key, value) = self.token_setting();
                errors.add_error(key, value, &error);
                (None, None)
            }
        };

        let node_id = self.find_node_id(identity.as_ref(), enrolment.as_ref(), &mut errors);
        let zone = self.find_zone(identity.as_ref(), enrolment.as_ref(), &mut errors);
        let checked = Checked {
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
    pub(super) fn faults(&self) -> Vec<ConfigFault> {
        let mut errors = FaultList::default();
        self.find_faults(&mut errors);
        errors.0
    }

    /// The errors in individual values, which do not depend on misspelt or missing keys.
    pub(super) fn faults_of_values(&self) -> Vec<ConfigFault> {
        let mut errors = FaultList::default();
        self.find_faulty_values(&mut errors);
        errors.0
    }

    fn find_faults(&self, errors: &mut FaultList) {
        self.find_faulty_values(errors);
        self.find_contradictions(errors);
        self.find_faulty_signing(errors);
        self.find_faulty_roles(errors);
        if self.identity.is_none() {
            self.tls.find_faults(self.enabled, self.has_token(), errors);
        }
        self.find_faulty_names(errors);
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
