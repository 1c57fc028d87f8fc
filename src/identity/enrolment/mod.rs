//! Enrolment and renewal, without the network: a host shows a `token` to an `issuer`, and gets a certificate.
//!
//! - The issuer's side: `decision` says who gets which certificate, and `uses` records the keys of each token.
//! - The node's side: `newcomer` keeps a host's files whole during its enrolment, `renewal` does so afterwards,
//!   `contacts` saves the addresses of issuers, and `issuer_check` recognises an issuer.

pub(crate) mod contacts;
pub(crate) mod decision;
pub(crate) mod issuer;
pub(crate) mod issuer_check;
pub(crate) mod newcomer;
pub(crate) mod renewal;
#[cfg(test)]
mod tests;
pub(crate) mod token;
pub(crate) mod uses;
