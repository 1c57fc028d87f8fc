//! SWIM membership and failure detection, with the Lifeguard extensions.
//!
//! - The table: `members`, changed by signed `claims` and unsigned `accusations`, within a `rate_limit` per sender.
//!   `stored_claim` and `chains` keep it small, and `forgetting` removes from it.
//! - Detection, in order: `schedule`, `probe/turns`, `probe`, `probe/indirect_ping`, `suspicion`, `last_check`.
//!   `round_trip` sets their timeouts and `awareness`, `overload` and `false_alarms` stretch them; `zones` and
//!   `isolation` distinguish partitions from deaths.
//! - The short cut for killed processes: `closed_port`, where `port_trust` allows it.
//! - This node: `own_claim`, `refutation`, `epoch`, `leave`.
//! - Passing updates on: `piggyback`, `announcements`, `mass_start`.
//! - Reaching peers: `seeds`, `connections`, `overlay`, `rejoin`, `peer_selection`, `indirect_paths`.

mod accusations;
mod announcements;
mod awareness;
pub(super) mod chains;
pub(super) mod claims;
pub(super) mod closed_port;
pub(super) mod connections;
pub(super) mod epoch;
mod false_alarms;
mod forgetting;
mod indirect_paths;
mod isolation;
mod last_check;
mod leave;
pub(super) mod mass_start;
pub(super) mod members;
mod overlay;
mod overload;
mod own_claim;
mod peer_selection;
mod piggyback;
mod port_trust;
mod probe;
mod rate_limit;
mod refutation;
pub(super) mod rejoin;
pub(super) mod round_trip;
pub(super) mod schedule;
pub(crate) mod seeds;
mod stored_claim;
mod suspicion;
mod zones;

use crate::proto::{Now, Protocol, ProtocolConfig, Rule, Time};

/// Membership state other than the member table. Each part keeps its fields private to its file.
#[derive(Clone, Debug)]
pub(super) struct Swim {
    prober: probe::Prober,
    awareness: awareness::Awareness,
    false_alarms: false_alarms::FalseAlarms,
    checks: last_check::LastChecks,
    ports: closed_port::PortChecks,
    port_tests: port_trust::PortTests,
    isolation: isolation::Isolation,
    lost: zones::LostZones,
    claim_requests: claims::ClaimRequests,
    report_limit: rate_limit::RateLimit,
    suspicion_limit: rate_limit::RateLimit,
    own_claim: own_claim::OwnClaim,
    refutation: refutation::Refutation,
    epoch_guard: epoch::EpochGuard,
    leave: leave::Leave,
    piggyback: piggyback::Piggyback,
    announcements: announcements::Announcements,
    mass_start: mass_start::MassStart,
    seeds: seeds::Seeds,
    dials: connections::Dials,
    indirect: indirect_paths::IndirectPaths,
    overlay: overlay::Overlay,
    overload: overload::Overload,
}

impl Swim {
    pub(super) fn new(config: &ProtocolConfig, schedule_key: (u64, u64), now: Time) -> Self {
        Self {
            prober: probe::Prober::new(schedule_key),
            awareness: awareness::Awareness::new(config.has(Rule::LhaProbe)),
            false_alarms: false_alarms::FalseAlarms::default(),
            checks: last_check::LastChecks::default(),
            ports: closed_port::PortChecks::new(),
            port_tests: port_trust::PortTests::default(),
            isolation: isolation::Isolation::new(now),
            lost: zones::LostZones::default(),
            claim_requests: claims::ClaimRequests::default(),
            report_limit: rate_limit::RateLimit::for_reports(),
            suspicion_limit: rate_limit::RateLimit::for_suspicions(),
            own_claim: own_claim::OwnClaim::default(),
            refutation: refutation::Refutation::default(),
            epoch_guard: epoch::EpochGuard::default(),
            leave: leave::Leave::default(),
            piggyback: piggyback::Piggyback::default(),
            announcements: announcements::Announcements::default(),
            mass_start: mass_start::MassStart::default(),
            seeds: seeds::Seeds::default(),
            dials: connections::Dials::default(),
            indirect: indirect_paths::IndirectPaths::new(),
            overlay: overlay::Overlay::default(),
            overload: overload::Overload::default(),
        }
    }

    pub(super) fn health_score(&self) -> u32 {
        self.awareness.score()
    }
}

impl Protocol {
    /// Forgets members that have been gone for `dead_node_reclaim`, and stale bookkeeping.
    pub(super) fn sweep_membership(&mut self, now: Now) {
        let reclaim = self.config.dead_node_reclaim;
        let gone =
            self.members.ids_where(|member| !member.is_live() && now.time.since(member.since) >= reclaim);
        for id in gone {
            self.remove_member(&id, now);
        }
        self.end_isolation(now);
        self.forget_zones();
        self.sweep_overlay(now);
        self.sweep_paths(now);
        self.members.sweep_forgotten(reclaim * 2, now.time);
        self.swim.prober.sweep(now.time);
        self.swim.claim_requests.sweep(now.time);
        self.swim.report_limit.sweep(now.time);
        self.swim.suspicion_limit.sweep(now.time);
    }
}
