//! Checks whether issuers would refuse a node, for `doctor`. No token is spent, and no file is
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

    // A trial has an empty certificate request, which an issuer parses only after it has accepted
    // the token.
    let is_accepted = round
        .misses
        .iter()
        .any(|(_, failure)| matches!(failure, Miss::Refused(IssuerRefusal::FaultyRequest(_))));
    if is_accepted {
        return None;
    }

    let label = format!("token for {}", newcomer.token().info().name);
    Some(failure(label, round.misses, NEW_TOKEN))
}

/// The reason why an enrolled node could not renew now. `cert` is its certificate's file.
pub(crate) fn refusal_of_certificate(
    identity: &Identity,
    cert: &Path,
    remedy: &str,
) -> Option<Error> {
    let own_issuer = identity.issuer().map(|issuer| issuer.address);
    let saved_issuers = Contacts::beside(cert).issuers;
    let issuers = Contacts::new(own_issuer.into_iter().chain(saved_issuers), []).issuers;

    let round = ask(identity.applicant(), &issuers)?;
    if !round.granted.is_empty() && !round.says_revoked() {
        return None;
    }

    Some(failure("renewal".into(), round.misses, remedy))
}

/// Queries the issuers on a thread of its own, since the caller may be inside a runtime. `None` if
/// the thread cannot be started.
fn ask(applicant: Applicant, issuers: &[String]) -> Option<Round> {
    let issuers = issuers.to_vec();
    let thread = thread::Builder::new().spawn(move || {
        let runtime = runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .ok()?;

        let applicant = Arc::new(applicant);
        let request = EnrolRequest::trial();
        let round = runtime.block_on(ask_all(&applicant, &issuers, &request, STRAGGLERS));

        runtime.shutdown_background(); // a name server may never answer
        Some(round)
    });

    thread.ok()?.join().ok()?
}
