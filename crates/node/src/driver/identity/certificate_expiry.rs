//! Warns before and when the node's certificate or one of its CAs expires, and when a revocation
//! list (CRL) is overdue. Never stops the node: its peers close their connections themselves.

use std::{
    sync::Weak,
    time::{Duration, SystemTime},
};

use phalanx_proto::{EventData, EventKind};
use tokio::time::sleep;

use crate::{
    driver::{Driver, running::Running},
    identity::{self, CertificateExpiry, ExpiryPhase, Identity},
    statistics::ListStats,
    util::{clock, sync::lock},
};

/// The maximum time between checks: the wall clock may jump, and a reload changes the certificate.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Added to each wait, so that an inexact timer does not fire before the deadline.
const TIMER_SLACK_DELAY: Duration = Duration::from_millis(10);

pub(in crate::driver) async fn watch(run: Weak<Running>) {
    let mut reported_expiries = Vec::new();
    let mut reported_crls = Vec::new();
    loop {
        let Some(driver) = run.upgrade().and_then(|run| run.driver()) else {
            return;
        };
        let now = clock::wall_now();

        let mut wait = CHECK_INTERVAL;
        if let Some(identity) = driver.identity() {
            wait = check_expiries(&driver, &identity, now, &mut reported_expiries);
        }

        let stale_crls = lock(&driver.settings).renewals.stale_crls(now);
        for crl in &stale_crls {
            if !reported_crls.contains(crl) {
                warn_of_stale_crl(&driver, crl);
            }
        }
        reported_crls = stale_crls;

        drop(driver); // do not keep it alive while waiting
        sleep(wait).await;
    }
}

/// Warns of each certificate whose phase is not in `reported` yet. Returns the time until the next
/// check.
fn check_expiries(
    driver: &Driver,
    identity: &Identity,
    now: SystemTime,
    reported: &mut Vec<(CertificateExpiry, ExpiryPhase)>,
) -> Duration {
    let mut wait = CHECK_INTERVAL;
    let mut warnings = Vec::new();
    for expiry in identity.expiries() {
        let (phase, next_phase_in) = expiry.validity.phase(now);
        if let Some(next_phase_in) = next_phase_in {
            wait = wait.min(next_phase_in + TIMER_SLACK_DELAY);
        }
        if phase != ExpiryPhase::Valid {
            warnings.push((expiry.clone(), phase));
        }
    }

    for warning in &warnings {
        if !reported.contains(warning) {
            let (expiry, _) = warning;
            warn_of_expiry(driver, expiry, expiry.explain(identity, now));
        }
    }
    *reported = warnings;

    wait
}

fn warn_of_expiry(driver: &Driver, expiry: &CertificateExpiry, reason: String) {
    if expiry.authority().is_some() {
        tracing::warn!(
            target: "phalanx::driver::identity::certificate_expiry",
            reason,
            advice = "replace the CA or renew the intermediate, as in docs/certificates.md",
            "the node's certificate authority must be replaced"
        );
    } else {
        tracing::warn!(
            target: "phalanx::driver::identity::certificate_expiry",
            reason,
            advice = "renew it before peers disconnect this node; that needs no restart",
            "the node's certificate must be renewed"
        );
    }

    driver.publish_local_event(EventKind::IdentityExpiring, EventData::Reason(reason));
}

fn warn_of_stale_crl(driver: &Driver, crl: &ListStats) {
    let since = crl.next_update.map_or_default(identity::format_time);
    let number = &crl.number;
    let reason = format!(
        "the list with the number {number} was due for an update at {since}, so any later revocation \
         is unknown here; it applies until reload_identity supplies a newer one"
    );

    tracing::warn!(
        target: "phalanx::driver::identity::certificate_expiry",
        reason,
        advice = "publish a new list, and give it to a node as tls.crl",
        "a revocation list is overdue"
    );
    driver.publish_local_event(EventKind::RevocationListStale, EventData::Reason(reason));
}
