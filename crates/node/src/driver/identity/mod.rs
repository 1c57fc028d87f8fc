//! Keeps a running node's certificate, key and CRLs current, and signs and verifies with them for
//! the core.

pub(super) mod certificate_expiry;
pub(super) mod crypto;
mod device_signing;
#[cfg(feature = "authority")]
pub mod enrolment;
pub(super) mod file_polling;
pub(super) mod reload;
