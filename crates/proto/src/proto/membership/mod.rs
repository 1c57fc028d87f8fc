//! SWIM membership and failure detection, with the Lifeguard extensions: the member `table`, the
//! `detection` of failures, the membership of the `local_node`, and the `links` to peers.
//! `timeouts` decides how long to wait, and `wrong_clocks` reports members whose clocks differ.

pub(super) mod detection;
pub mod links;
pub(super) mod local_node;
pub(super) mod table;
pub(super) mod timeouts;
pub(super) mod wrong_clocks;

use crate::NodeId;
use crate::proto::{Members, Protocol, Time};

/// Membership state other than the member table. Each part keeps its fields private to its file.
#[derive(Clone, Debug)]
pub(super) struct Swim {
    pub(super) prober: detection::probe::Prober,
    pub(super) probe_slots: detection::probe::timing::ProbeSlots,
    pub(super) timeouts: timeouts::Timeouts,
    pub(super) last_checks: detection::last_check::LastChecks,
    pub(super) port_checks: detection::closed_port::PortChecks,
    pub(super) port_tests: detection::port_trust::PortTests,
    pub(super) isolation: detection::isolation::Isolation,
    pub(super) lost_zones: detection::lost_zones::LostZones,
    pub(super) claim_requests: table::claims::ClaimRequests,
    unverified: table::unverified::UnverifiedClaims,
    pub(super) report_limit: table::rate_limit::RateLimit,
    suspicion_limit: table::rate_limit::RateLimit,
    own_claim: local_node::own_claim::ClaimSigning,
    pub(super) synced_claim: Option<local_node::synced_claim::SyncedClaim>,
    /// Until this time, a change of the tags waits for further ones.
    tags_interval_end: Time,
    refutation: local_node::refutation::Refutation,
    epoch_guard: local_node::epoch::EpochGuard,
    pub(super) leave: local_node::leave::Leave,
    pub(super) piggyback: table::piggyback::Piggyback,
    pub(super) announcements: table::announcements::Announcements,
    claim_batches: table::claim_batches::ClaimBatches,
    pub(super) seeds: links::seeds::Seeds,
    pub(super) first_contacts: links::seeds::FirstContacts,
    pub(super) dials: links::connections::Dials,
    pub(super) indirect_paths: links::indirect_paths::IndirectPaths,
    pub(super) overlay: links::overlay::Overlay,
}

impl Swim {
    pub(super) fn new(schedule_key: (u64, u64), now: Time) -> Self {
        Self {
            prober: detection::probe::Prober::default(),
            probe_slots: detection::probe::timing::ProbeSlots::new(schedule_key),
            timeouts: timeouts::Timeouts::default(),
            last_checks: detection::last_check::LastChecks::default(),
            port_checks: detection::closed_port::PortChecks::new(),
            port_tests: detection::port_trust::PortTests::default(),
            isolation: detection::isolation::Isolation::new(now),
            lost_zones: detection::lost_zones::LostZones::default(),
            claim_requests: table::claims::ClaimRequests::default(),
            unverified: table::unverified::UnverifiedClaims::default(),
            report_limit: table::rate_limit::RateLimit::for_reports(),
            suspicion_limit: table::rate_limit::RateLimit::for_suspicions(),
            own_claim: local_node::own_claim::ClaimSigning::default(),
            synced_claim: None,
            tags_interval_end: now,
            refutation: local_node::refutation::Refutation::default(),
            epoch_guard: local_node::epoch::EpochGuard::default(),
            leave: local_node::leave::Leave::default(),
            piggyback: table::piggyback::Piggyback::default(),
            announcements: table::announcements::Announcements::default(),
            claim_batches: table::claim_batches::ClaimBatches::default(),
            seeds: links::seeds::Seeds::default(),
            first_contacts: links::seeds::FirstContacts::default(),
            dials: links::connections::Dials::default(),
            indirect_paths: links::indirect_paths::IndirectPaths::new(),
            overlay: links::overlay::Overlay::default(),
        }
    }

    pub(super) fn health_score(&self) -> u32 {
        self.timeouts.awareness.score()
    }
}

impl Protocol {
    /// Runs a change to a member that may hide or reveal its records.
    fn change_member(&mut self, id: &NodeId, change: impl FnOnce(&mut Self)) {
        self.change_members(std::slice::from_ref(id), change);
    }

    /// Forgets members that died or left `dead_node_reclaim` ago, and stale bookkeeping.
    pub(super) fn sweep_membership(&mut self) {
        let now = self.cx.now;
        let members = &self.cx.members;

        debug_assert_eq!(self.swim.dials.connected_count(), count_connected(members));

        let reclaim = self.cx.config.dead_node_reclaim;
        let expired_ids = members.ids_where(|member| {
            let age = now.time.since(member.since);
            !member.is_live() && age >= reclaim
        });
        for id in expired_ids {
            self.remove_member(&id);
        }
        self.end_isolation();

        self.swim.lost_zones.sweep(&self.cx.members);
        self.sweep_overlay();
        self.sweep_paths();

        let forgotten_ttl = reclaim * 2;
        self.cx.members.sweep_forgotten(forgotten_ttl, now.time);
        self.swim.prober.sweep(now.time);
        self.swim.claim_requests.sweep(now.time);
        self.swim.unverified.sweep(&mut self.cx);
        self.swim.report_limit.sweep(now.time);
        self.swim.suspicion_limit.sweep(now.time);
    }
}

fn count_connected(members: &Members) -> usize {
    members
        .others()
        .filter(|(_, member)| member.is_connected)
        .count()
}
