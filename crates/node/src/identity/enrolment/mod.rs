//! Enrolment and renewal, without the network: a host presents a `token` to an `issuer`, and gets a
//! certificate.
//!
//! - The issuer's side: `decision` decides which certificate a client gets, and `token_uses`
//!   records the keys of each token.
//! - The node's side: `host_files` keeps a host's files consistent during its enrolment, `renewal`
//!   does so afterwards, `contacts` saves the addresses of issuers, and `issuer_check` recognises
//!   an issuer.
//! - Both sides share the reasons for a `refusal`.

pub(crate) mod contacts;
pub(crate) mod decision;
pub(crate) mod host_files;
pub(crate) mod issuer;
pub(crate) mod issuer_check;
pub(crate) mod refusal;
pub(crate) mod renewal;
#[cfg(test)]
mod tests;
pub(crate) mod token;
pub(crate) mod token_uses;
