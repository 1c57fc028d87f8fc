//! Asks issuers whether they would refuse a node, for `doctor`. No token is spent, and no file is
//! written.

use std::{path::Path, sync::Arc, thread, time::Duration};

use tokio::runtime;

use super::failure;
use crate::{
    Error, Identity,
    identity::enrolment::{
        contacts::Contacts,
        host_files::{NEW_TOKEN, Newcomer},
        issuer_check::Applicant,
        refusal::IssuerRefusal,
    },
    net::enrolment::client::{Miss, Round, ask_all},
    wire::enrolment::EnrolRequest,
};

/// The wait for further issuers, once one has answered.
const STRAGGLERS: Duration = Duration::from_secs(1);

/// The reason why a new host could not enrol now. Only a real request shows whether its token is
/// used up.
pub(crate) fn refusal_of_token(newcomer: &Newcomer) -> Option<Error> {
    let round = ask(newcomer.applicant(), newcomer.issuers())?;
    if round
        .misses
        .iter()
        .any(|(_, miss)| matches!(miss, Miss::Refused(IssuerRefusal::FaultyRequest(_))))
    {
        return None;
    }
    Some(failure(
        format!("token for {}", newcomer.token().info().name),
        round.misses,
        NEW_TOKEN,
    ))
}

/// The reason why an enrolled node could not renew now. `cert` is its certificate's file.
pub(crate) fn refusal_of_certificate(
    identity: &Identity,
    cert: &Path,
    remedy: &str,
) -> Option<Error> {
    let own = identity.issuer().map(|issuer| issuer.address);
    let issuers = Contacts::new(own.into_iter().chain(Contacts::beside(cert).issuers), []).issuers;
    let round = ask(identity.applicant(), &issuers)?;
    if !round.granted.is_empty() && !round.says_revoked() {
        return None;
    }
    Some(failure("renewal".into(), round.misses, remedy))
}

/// Asks on a thread of its own, since the caller may be inside a runtime. `None` if there is no
/// thread to be had.
fn ask(applicant: Applicant, issuers: &[String]) -> Option<Round> {
    let issuers = issuers.to_vec();
    let asking = thread::Builder::new().spawn(move || {
        let own = runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .ok()?;
        let round = own.block_on(ask_all(
            &Arc::new(applicant),
            &issuers,
            &EnrolRequest::trial(),
            STRAGGLERS,
        ));
        own.shutdown_background(); // a name server may never answer
        Some(round)
    });
    asking.ok()?.join().ok()?
}
