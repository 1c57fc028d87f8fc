//! Checks whether issuers would refuse a node, for `doctor`. It sends a trial request, which is a
//! dry run: no token is spent, and no file is written.

use std::{path::Path, sync::Arc, thread, time::Duration};

use phalanx_proto::{Error, wire::enrolment::EnrolRequest};
use tokio::runtime;

use super::enrolment_error;
use crate::{
    identity::{
        Identity,
        enrolment::{
            contacts::Contacts,
            host_files::{EnrollingHost, NEW_TOKEN_REMEDY},
            issuer_check::IssuerClient,
            refusal::IssuerRefusal,
        },
    },
    net::enrolment::client::{EnrolFailure, IssuerAnswers, request_from_all},
};

/// The wait for further issuers, once one has answered.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(1);

/// The reason why a new host could not enrol now. Only a real request shows whether its token is
/// used up.
pub(crate) fn refusal_of_token(host: &EnrollingHost) -> Option<Error> {
    let answers = run_trial(host.issuer_client(), host.issuers())?;

    // A trial has an empty certificate request, which an issuer parses only after it has accepted
    // the token.
    let is_accepted = answers.failures.iter().any(|(_, failure)| {
        matches!(
            failure,
            EnrolFailure::Refused(IssuerRefusal::InvalidRequest(_))
        )
    });
    if is_accepted {
        return None;
    }

    let label = format!("token for {}", host.token().info().name);
    Some(enrolment_error(label, answers.failures, NEW_TOKEN_REMEDY))
}

/// The reason why an enrolled node could not renew now. `cert` is its certificate's file.
pub(crate) fn refusal_of_certificate(
    identity: &Identity,
    cert: &Path,
    remedy: &str,
) -> Option<Error> {
    let own_issuer = identity.issuer().map(|issuer| issuer.address);
    let saved_issuers = Contacts::read_beside(cert).issuers;
    let addresses = own_issuer.into_iter().chain(saved_issuers);
    let no_seeds = [];
    let issuers = Contacts::new(addresses, no_seeds).issuers;

    let answers = run_trial(identity.issuer_client(), &issuers)?;
    if !answers.granted.is_empty() && !answers.indicates_revocation() {
        return None;
    }

    Some(enrolment_error("renewal".into(), answers.failures, remedy))
}

/// Queries the issuers on a thread of its own, since the caller may be inside a runtime. `None` if
/// the thread cannot be started.
fn run_trial(client: IssuerClient, issuers: &[String]) -> Option<IssuerAnswers> {
    let issuers = issuers.to_vec();
    let thread = thread::Builder::new().spawn(move || {
        let runtime = runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .ok()?;

        let client = Arc::new(client);
        let request = EnrolRequest::trial();
        let requests = request_from_all(&client, &issuers, &request, STRAGGLER_TIMEOUT);
        let answers = runtime.block_on(requests);

        runtime.shutdown_background(); // a name server may never answer
        Some(answers)
    });

    let thread = thread.ok()?;
    thread.join().unwrap_or(None)
}
