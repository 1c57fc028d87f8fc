//! Warns before and when the node's certificate or one of its CAs expires, and when a revocation
//! list is overdue. Never stops the node: its peers close their connections themselves.

use std::{sync::Weak, time::Duration};

use tokio::time::sleep;

use crate::{
    EventData, EventKind,
    driver::{Driver, running::Running},
    identity::{self, Ending, Phase},
    util::{clock, sync::lock},
};

/// The longest time between checks: the wall clock may jump, and a reload changes the certificate.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Slack, so that an inexact timer does not fire before the deadline.
const SLACK: Duration = Duration::from_millis(10);

pub(in crate::driver) async fn watch(run: Weak<Running>) {
    let mut warned: Vec<(Ending, Phase)> = Vec::new();
    let mut stale = Vec::new();
    loop {
        let Some(driver) = run.upgrade().and_then(|run| run.driver()) else {
            return;
        };
        let now = clock::wall_now();
        let mut wait = CHECK_INTERVAL;
        if let Some(identity) = driver.identity() {
            let mut due = Vec::new();
            for ending in identity.endings() {
                let (phase, next) = ending.term.phase(now);
                if let Some(next) = next {
                    wait = wait.min(next + SLACK);
                }
                if phase != Phase::Good {
                    due.push((ending.clone(), phase));
                }
            }
            for (ending, _) in due.iter().filter(|notice| !warned.contains(notice)) {
                warn(&driver, ending, ending.explain(&identity, now));
            }
            warned = due;
        }
        let lists = lock(&driver.settings).renewals.stale_lists(now);
        for list in lists.iter().filter(|list| !stale.contains(*list)) {
            let since = list.next_update.map(identity::written).unwrap_or_default();
            let number = &list.number;
            let reason = format!(
                "the list with the number {number} was due for an update at {since}, so any later revocation \
                 is unknown here; it applies until reload_identity supplies a newer one"
            );
            tracing::warn!(
                target: "phalanx::driver::certificate_expiry",
                reason,
                advice = "publish a new list, and give it to a node as tls.crl",
                "a revocation list is overdue"
            );
            driver.publish_own(EventKind::RevocationListStale, EventData::Reason(reason));
        }
        stale = lists;
        drop(driver); // do not keep it alive while waiting
        sleep(wait).await;
    }
}

fn warn(driver: &Driver, expiry: &Ending, reason: String) {
    if expiry.authority().is_some() {
        tracing::warn!(
            target: "phalanx::driver::certificate_expiry",
            reason,
            advice = "replace the CA or renew the intermediate, as in docs/certificates.md",
            "the node's certificate authority must be replaced"
        );
    } else {
        tracing::warn!(
            target: "phalanx::driver::certificate_expiry",
            reason,
            advice = "renew it before peers disconnect this node; that needs no restart",
            "the node's certificate must be renewed"
        );
    }
    driver.publish_own(EventKind::IdentityExpiring, EventData::Reason(reason));
}
