//! Reports an issuer's problems that need an operator to the log and the cluster: its expiry, and
//! hosts that have enrolled but not joined.
//!
//! The record exists only while there is something to report.

use std::{
    sync::{Arc, Mutex, Weak},
    time::{Duration, SystemTime},
};

use phalanx_proto::{
    NodeId, NodeStatus,
    internals::ValueInternals,
    proto::time::wall_ms,
    types::{
        built_in::BuiltIn,
        state::{Options, Value},
    },
    util::small_map::SmallMap,
};
use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use crate::{
    driver::{Driver, running::Running},
    identity::{IssuerInfo, Trust, spiffe::zone_name_problem, validity::issuer_remedy},
    util::{clock, sync::lock},
};

const KEY: &str = "notice";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The record expires, so that a departed issuer leaves nothing behind. A running one writes it
/// again.
const RECORD_TTL: Duration = Duration::from_hours(1);
/// A host that enrols at its start is a member within this time.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The minimum time for which a host is tracked, so that it is overdue before it is forgotten.
const PENDING_TTL_MIN: Duration = JOIN_TIMEOUT.saturating_mul(2);
/// The maximum number of hosts that are tracked until they join.
const PENDING_HOSTS_MAX: usize = 1_024;
/// The maximum number of hosts that the record names.
const REPORTED_HOSTS_MAX: usize = 16;
/// The log repeats the expiry warning, since it applies for 60 days.
const REMINDER_INTERVAL: Duration = Duration::from_hours(24);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct IssuerNotice {
    /// The warning of the issuer's expiry. Readers only test that it is there, since any member
    /// could have written the text.
    pub ending: Option<String>,
    /// The time of that expiry, in milliseconds since 1970, and the issuer's name.
    pub ends_at_ms: Option<u64>,
    pub name: Option<String>,
    /// Hosts that have enrolled, and have not joined.
    pub absent: Vec<NodeId>,
}

impl IssuerNotice {
    /// Explains how to renew the issuer. A name that no issuer could have is left out.
    #[cfg_attr(
        not(all(feature = "control", unix)),
        allow(dead_code, reason = "only the summary shows it")
    )]
    pub fn remedy(&self) -> String {
        let name = self
            .name
            .as_deref()
            .filter(|name| zone_name_problem(name).is_none());
        issuer_remedy(name.unwrap_or("NAME"))
    }
}

/// The hosts that have enrolled here, until they are members.
#[derive(Default)]
pub(super) struct PendingHosts(Mutex<SmallMap<NodeId, PendingHost>>);

#[derive(Clone)]
struct PendingHost {
    chain: Vec<CertificateDer<'static>>,
    since: Instant,
    since_wall: SystemTime,
}

impl PendingHosts {
    pub(super) fn add(&self, node: NodeId, chain: Vec<CertificateDer<'static>>) {
        let mut hosts = lock(&self.0);
        if hosts.len() < PENDING_HOSTS_MAX {
            let host = PendingHost {
                chain,
                since: clock::monotonic(),
                since_wall: clock::wall_now(),
            };
            hosts.insert(node, host);
        }
    }

    /// Drops the hosts that have joined, are revoked, or would be forgotten by now. Returns up to
    /// `REPORTED_HOSTS_MAX` of those that are overdue.
    fn prune_and_find_overdue(
        &self,
        run: &Running,
        trust: &Trust,
        forgotten_after: Duration,
    ) -> Vec<NodeId> {
        let mut overdue = Vec::new();
        let hosts = lock(&self.0).clone();
        for (node, host) in hosts {
            let member = run.read_core(|protocol| protocol.node(&node)).flatten();
            let has_joined = member.is_some_and(|member| {
                let has_started_since_enrolling = member.epoch >= wall_ms(host.since_wall);
                member.status == NodeStatus::Alive || has_started_since_enrolling
            });
            let waited = host.since.elapsed();
            let is_forgotten = waited >= forgotten_after.max(PENDING_TTL_MIN);
            if has_joined || is_forgotten {
                lock(&self.0).remove(&node);
                continue;
            }

            if waited < JOIN_TIMEOUT || overdue.len() >= REPORTED_HOSTS_MAX {
                continue;
            }

            if trust.has_revoked(&host.chain, clock::wall_now()) {
                lock(&self.0).remove(&node);
            } else {
                overdue.push(node);
            }
        }

        overdue
    }
}

pub(super) async fn announce(
    run: Weak<Running>,
    issuer: IssuerInfo,
    pending_hosts: Arc<PendingHosts>,
) {
    let mut last_notice = IssuerNotice::default();
    let mut next_reminder = SystemTime::UNIX_EPOCH;
    let mut was_revoked = false;

    loop {
        let Some(run) = run.upgrade() else { return };
        let Some(driver) = run.driver() else { return };

        let now = clock::wall_now();
        let credentials = Arc::clone(&run.crypto.credentials.get());
        let forgotten_after = driver.dead_node_reclaim();
        let absent =
            pending_hosts.prune_and_find_overdue(&run, &credentials.trust, forgotten_after);

        let mut notice = IssuerNotice {
            absent,
            ..IssuerNotice::default()
        };
        if let Some(warning) = issuer.warning(now) {
            notice.ending = Some(warning);
            notice.ends_at_ms = Some(wall_ms(issuer.not_after));
            notice.name = Some(issuer.name.clone());
        }

        if let Some(reason) = &notice.ending
            && now >= next_reminder
        {
            tracing::warn!(
                target: "phalanx::driver::identity::enrolment::notice",
                reason,
                advice = "run `phalanx issuer renew` at the CA",
                "the issuer must be renewed"
            );
            next_reminder = now + REMINDER_INTERVAL;
        }

        let newly_absent = notice
            .absent
            .iter()
            .filter(|node| !last_notice.absent.contains(node));
        for node in newly_absent {
            tracing::warn!(
                target: "phalanx::driver::identity::enrolment::notice",
                %node,
                advice = "start its agent and read its log; the cluster's UDP port must be open both ways",
                "a host has enrolled, but has not joined"
            );
        }

        let is_revoked = driver.is_revoked();
        if is_revoked && !was_revoked {
            tracing::warn!(
                target: "phalanx::driver::identity::enrolment::notice",
                advice = "stop it, or make a new issuer for its host",
                "the issuer's node is revoked, so it enrols and renews nobody"
            );
        }
        was_revoked = is_revoked;

        publish(&driver, &notice);
        last_notice = notice;

        drop((run, driver)); // do not keep them alive while waiting
        sleep(CHECK_INTERVAL).await;
    }
}

/// Writes or removes the record, unless it is up to date. The next call retries after a failure.
fn publish(driver: &Driver, notice: &IssuerNotice) {
    let state_type = BuiltIn::IssuerNotice.state_type();
    let record = driver
        .read_core(|protocol| protocol.get(&state_type, KEY))
        .flatten();
    let stored: IssuerNotice = record
        .and_then(|record| record.value.decode_compact().ok())
        .unwrap_or_default();
    if stored == *notice {
        return;
    }

    if *notice == IssuerNotice::default() {
        driver.command(|protocol, now| protocol.remove(&state_type, KEY, now));
    } else if let Ok(value) = Value::encode(notice) {
        let options = Options {
            ttl: Some(RECORD_TTL),
            urgent: false,
        };
        driver.command(|protocol, now| protocol.broadcast(&state_type, KEY, value, options, now));
    }
}
