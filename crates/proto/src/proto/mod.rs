//! The protocol core: one node as a state machine, without clocks, sockets, `async` or hash-map
//! order.
//!
//! The host (the driver or the simulator) passes each input with the time, then drains [`Output`]s
//! from `poll_output` and sleeps until `poll_timeout`. This file only routes inputs; each part owns
//! its state and rules.
//!
//! ```text
//! input                                  part                output
//! handle_connected, add_seed, leave ───► membership ───────► Dial, Close, ContactSeed, LeaveSpread
//! handle_message ──┬─► inbox ─┬────────► membership ───────► Send (ping, ack), Event, NodeFailed
//! handle_datagram ─┘          ├────────► revocation_lists ─► Send, List
//!                             └────────► dissemination ────► Send (relay, gossip), Confirmed
//!                                           ▲ ▼
//! broadcast, remove ───────────────────► records ⇄ store ──► Change, Stored, Apply
//!                                           ▲ ▼
//! handle_stream ───────────────────────► push_pull ────────► OpenStream, Frame, Finish, Synced
//! handle_timeout_on ──► timers ────────► the part that set the timer
//! ```
//!
//! Calls go down from `push_pull` through `dissemination`, `records` and `membership` to `store`;
//! only `hooks` go up. Every part acts through the `Context` in `io`, and may read `sync_state`.
//! The host supplies `config` (see `reconfigure`), `crypto` and `time`, and reads `saving`.
//! `unknown_roots` handles data signed under a root that is not trusted. `role_rules` names the
//! types that need a grant.

pub mod config;
pub(crate) mod crypto;
mod dissemination;
mod hooks;
mod inbox;
mod io;
pub mod membership;
pub mod output;
mod push_pull;
mod reconfigure;
mod records;
pub mod revocation_lists;
pub(crate) mod role_rules;
pub mod saving;
pub mod store;
mod sync_state;
#[cfg(any(test, feature = "test-hooks"))]
pub mod testing;
#[cfg(test)]
mod tests;
pub mod time;
mod timers;
mod unknown_roots;

use std::{collections::BTreeSet, hash::Hasher as _, sync::Arc, time::Duration};

use siphasher::sip::SipHasher13;

#[cfg(feature = "metrics")]
pub use self::io::samples::Sample;
pub use self::{
    config::{ProtocolConfig, Signed},
    crypto::{ChainValidity, CoreCrypto, CrlRefusal},
    io::counters::{MemberExplanation, ProtoCounters},
    membership::{local_node::epoch::EPOCH_STEP_MAX_MS, table::claims::AHEAD_MAX_MS},
    output::Output,
    records::{precheck::SignedRecords, registers::Presence, signatures::VerifiedSignatures},
    role_rules::RoleRules,
    time::{Now, Time},
};
use self::{
    dissemination::{Disseminator, confirm::Confirms, gossip::Gossip},
    hooks::MemberChange,
    membership::{Swim, links::seeds::SeedAnswer, wrong_clocks::WrongClocks},
    push_pull::{PushPull, bootstrap::Bootstrap},
    records::{
        RestoredState, cleanup, renewal::Renewal, retirement::Retirement, roles::OrderGuard,
        signatures::Signatures,
    },
    revocation_lists::Lists,
    store::StoreConfig,
    unknown_roots::UnknownRoots,
};
use crate::types::members::{LiveMember, LiveMembers};
use crate::{EventData, EventKind, NodeId, NodeInfo, NodeStatus};

// The vocabulary of all parts, which import it from here.
use self::io::{Io, PathReports, context::Context};
use self::membership::table::members::{Member, Members, RingPlace};
use self::store::{Effect, EntryKey, Store, Vector, ranges::Ranges};
use self::{sync_state::SyncState, timers::Timer};

/// The longest interval between sweeps for old members, tombstones and unanswered pings.
const SWEEP_INTERVAL_MAX: Duration = Duration::from_secs(10);
const SWEEP_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// The number of sweeps within the time for which dead members or tombstones are retained.
const SWEEPS_PER_TTL: u32 = 8;
/// The number of `Timer::HealPartition` ticks in one push-pull interval.
const HEAL_TICKS_PER_PUSH_PULL: u32 = 4;
/// The fixed half of the key of `salted_hash`: "phalanx" in ASCII, and the byte 1.
const FIXED_HASH_KEY: u64 = 0x7068_616c_616e_7801;
/// A wake-up later than this means that the process was paused.
const WAKEUP_DELAY_MAX: Duration = Duration::from_millis(100);
/// The capacity for outputs that is retained after a burst.
const OUTPUTS_CAPACITY: usize = 16;
/// The length of `Protocol::queues`.
#[cfg(any(test, feature = "test-hooks", feature = "metrics"))]
pub const QUEUE_COUNT: usize = 10;

/// The protocol state of one node.
#[cfg_attr(any(test, feature = "test-hooks"), derive(Clone))]
pub struct Protocol {
    cx: Context,
    me: NodeId,
    crypto: Arc<dyn CoreCrypto>,
    swim: Swim,
    store: Store,
    sync_state: SyncState,
    retirement: Retirement,
    signatures: Signatures,
    renewal: Renewal,
    guard: OrderGuard,
    restored: RestoredState,
    unknown_roots: UnknownRoots,
    disseminator: Disseminator,
    gossip: Gossip,
    confirms: Confirms,
    sync: PushPull,
    bootstrap: Bootstrap,
    lists: Lists,
    wrong_clocks: WrongClocks,
    #[cfg(feature = "metrics")]
    samples: Vec<Sample>,
}

impl Protocol {
    pub fn new(config: ProtocolConfig, crypto: Arc<dyn CoreCrypto>, seed: u64, now: Now) -> Self {
        let me = config.node_id.clone();
        let hash_key = derive_hash_key(&config.cluster);

        let rng = fastrand::Rng::with_seed(seed);
        // The inverted seed gives a separate sequence, so these draws do not shift those of `rng`.
        let mut index_rng = fastrand::Rng::with_seed(!seed);

        let store = Store::new(StoreConfig {
            local_id: me.clone(),
            epoch: config.epoch,
            started_ms: now.wall_ms,
            tombstone_ttl: config.tombstone_ttl,
            size_limit: config.store_size_limit,
            max_batch_size: config.max_batch_size,
            disabled: config.disabled.clone(),
            signed: config.signed.clone(),
            hash_key,
            index_key: (index_rng.u64(..), index_rng.u64(..)),
        });

        let io = Io::new(rng, config.versions, now.time);
        let members = Members::new(me.clone(), hash_key);
        let mut core = Self {
            cx: Context {
                schedule_origin_ms: 0,
                io,
                members,
                config,
                now,
            },
            store,
            sync_state: SyncState::new(now.time),
            retirement: Retirement::new(now),
            me,
            crypto,
            swim: Swim::new(hash_key, now.time),
            disseminator: Disseminator::default(),
            gossip: Gossip::default(),
            confirms: Confirms::default(),
            sync: PushPull::default(),
            bootstrap: Bootstrap::default(),
            lists: Lists::default(),
            wrong_clocks: WrongClocks::default(),
            signatures: Signatures::default(),
            renewal: Renewal::default(),
            guard: OrderGuard::default(),
            restored: RestoredState::default(),
            unknown_roots: UnknownRoots::default(),
            #[cfg(feature = "metrics")]
            samples: Vec::new(),
        };

        core.store.apply_roles(&core.cx.config.roles);
        core.insert_self();
        core.on_trust_changed();

        // Random phases keep a fleet that starts together from ticking together.
        for (timer, interval) in core.cx.config.periodic_timers() {
            let phase = core.cx.io.jitter(interval);
            core.cx.io.timers.set(timer, now.time + phase);
        }

        core
    }

    /// Runs all timers that are due.
    pub fn handle_timeout_on(&mut self, paths: PathReports<'_>, now: Now) {
        self.enter(now);
        while let Some(timer) = self.cx.io.timers.pop_due(now.time) {
            self.handle_timer(timer, paths);
        }
    }

    /// Runs the timers of a core that has no transport.
    #[cfg(any(test, feature = "test-hooks"))]
    pub fn handle_timeout(&mut self, now: Now) {
        self.handle_timeout_on(&|_| None, now);
    }

    fn handle_timer(&mut self, timer: Timer, paths: PathReports<'_>) {
        match timer {
            Timer::Period => self.begin_period(),
            Timer::ExpectedPing => self.check_expected_ping(),
            Timer::ProbeDirect(seq) => {
                self.swim.prober.evaluate_path(&self.cx, seq, paths);
                self.request_indirect_pings(seq, None);
            }
            Timer::ProbeEnd(seq) => self.end_probe(seq, paths),
            Timer::HelpNack(ping) => self.swim.prober.send_nack(&mut self.cx, ping),
            Timer::HelpEnd(ping) => self.swim.prober.end_indirect_ping(ping),
            Timer::SolicitEnd(ping) => self.end_solicited_ping(ping, paths),
            Timer::Suspicion(id) => self.begin_check(&id),
            Timer::EarlyCheck(id) => self.check_early(&id),
            Timer::CheckEnd(id) => self.end_check(&id, paths),
            Timer::PortCheck(id) => self.continue_port_check(&id),
            Timer::PortTest => {
                let swim = &mut self.swim;
                swim.port_tests
                    .test_next(&mut self.cx, &mut swim.port_checks);
            }
            Timer::WarmUpEnd(id) => self.cx.members.reset_rtt_after_warm_up(&id),
            Timer::ReportDeath(id) => self.report_death(&id),
            Timer::Refute => self.refute_now(),
            Timer::Sign => self.retry_signing(),
            Timer::Dial(id) => self.dial_planned(&id),
            Timer::Overlay => self.plan_overlay(),
            Timer::DialMissing(id) => self.dial_missing(&id),
            Timer::DialAbsent => self.swim.dial_absent(&mut self.cx),
            Timer::Seed(number) => self.contact_seed(number),
            Timer::Bootstrap => self.poll_synced(),
            Timer::HealPartition => self.heal_partition(),
            Timer::Announce => self.announce(),
            Timer::ClaimBatch => self.send_claim_batch(),
            Timer::SyncedClaim => self.check_synced_claim(),
            Timer::Flush => self.flush(),
            Timer::Handoff(number) => self.review_handoff(number, paths),
            Timer::FollowUp(zone) => {
                if let Some(relay) = self.disseminator.follow_up(&mut self.cx, zone) {
                    self.begin_exchange(&relay);
                }
            }
            Timer::Gossip => self.gossip(),
            Timer::PushPull => self.push_pull(),
            Timer::Stalled(stream) => self.abort_stalled_exchange(stream),
            Timer::RequestNextDelta => self.request_next_delta(),
            Timer::RetryExchange(peer) => self.begin_exchange(&peer),
            Timer::Confirm(ticket) => self.poll_members(ticket),
            Timer::Leave => self.swim.leave.end(&mut self.cx.io),
            Timer::Expire => {
                self.expire();
                cleanup::pace_expiry(&mut self.cx, &self.store);
            }
            Timer::Purge => {
                self.purge();
                cleanup::collect_page(&mut self.cx, &mut self.store, &mut self.restored.writes);
            }
            Timer::Deferred => self.write_deferred(),
            Timer::Resend => self.resend_page(),
            Timer::PullRenewals => self.pull_renewals(),
            Timer::Sweep => self.sweep(),
            Timer::Review => self.review_orders(),
        }
    }

    /// Handles the result of an `Output::ContactSeed`.
    pub fn handle_seed_answer(&mut self, number: u64, answer: SeedAnswer, now: Now) {
        self.enter(now);
        self.on_seed_answer(number, answer);
        self.check_synced();
    }

    pub fn poll_output(&mut self) -> Option<Output> {
        // The store's journal comes first, so that maps receive the records of a sync before its
        // end is reported.
        if let Some(batch) = self.store.poll_journal() {
            return Some(Output::Mapped(batch));
        }

        self.cx.next_output()
    }

    pub fn poll_timeout(&self) -> Option<Time> {
        self.cx.io.timers.next()
    }

    fn sweep(&mut self) {
        let now = self.cx.now;
        let next_sweep = now.time + self.cx.config.sweep_interval();
        self.cx.io.timers.set(Timer::Sweep, next_sweep);

        self.sweep_membership();
        self.disseminator.sweep(now.time);
        self.signatures.sweep(now.time);
        self.unknown_roots.sweep(now.time);

        self.store.collect_guarded(now);
        cleanup::collect_page(&mut self.cx, &mut self.store, &mut self.restored.writes);
        records::forgotten::apply_orders(self);
        self.retire_epochs();
        self.renewal.find_outdated(&mut self.cx, &self.store);

        self.lists.sweep(now);
        self.sync.divergence.sweep(now);
        self.sweep_guesses();

        self.cx.io.outputs.shrink_to(OUTPUTS_CAPACITY);
    }
}

/// Helpers shared by all parts.
impl Protocol {
    /// Records the time of an input and detects a paused process, which must not blame peers for
    /// the silence.
    fn enter(&mut self, now: Now) {
        self.cx.now = now;

        // A timer cannot have been late before the previous input.
        let io = &mut self.cx.io;
        let expected_at = io.timers.next().map(|deadline| deadline.max(io.last_input));
        io.last_input = io.last_input.max(now.time);

        let delay = expected_at.map_or(Duration::ZERO, |time| now.time.since(time));
        if delay > WAKEUP_DELAY_MAX {
            self.on_late_wakeup(delay);
        }
    }

    /// Emits a membership event with the member's current state.
    fn emit_member_event(&mut self, kind: EventKind, id: &NodeId, cause: &str) {
        let Some(member) = self.cx.members.get(id) else {
            return;
        };

        let info = self.swim.indirect_paths.info_of(&self.cx.members, member);
        let data = EventData::Member {
            info: Box::new(info),
            cause: cause.into(),
        };
        self.cx.emit_event(kind, Some(id.clone()), data);
    }
}

/// Queries.
impl Protocol {
    pub fn is_synced(&self) -> bool {
        self.sync_state.is_synced()
    }

    pub fn node(&self, id: &NodeId) -> Option<NodeInfo> {
        let member = self.cx.members.get(id)?;
        Some(self.swim.indirect_paths.info_of(&self.cx.members, member))
    }

    pub fn local_node(&self) -> NodeInfo {
        self.cx.members.me().info()
    }

    pub fn alive_ids(&self) -> BTreeSet<NodeId> {
        self.cx
            .members
            .iter()
            .filter(|(_, member)| member.status == NodeStatus::Alive)
            .map(|(id, _)| id.clone())
            .collect()
    }

    /// The alive and suspect members. Unchanged members are shared with `previous`, an earlier
    /// result.
    pub fn live_members(&self, previous: &[Arc<LiveMember>]) -> LiveMembers {
        let members = self.cx.members.iter();
        let mut live = Vec::with_capacity(self.cx.members.live_count());

        // Both lists are in the order of their ids.
        let mut previous = previous.iter().peekable();
        for (id, member) in members.filter(|(_, member)| member.is_live()) {
            while previous.next_if(|entry| entry.node_id < *id).is_some() {}
            let previous_entry = previous.next_if(|entry| entry.node_id == *id);

            let is_zone_lost = self.swim.lost_zones.contains(&member.body.zone);
            let mut entry = member.as_live(previous_entry, is_zone_lost);
            if self.swim.synced_claim.is_some() && *id == self.me {
                Arc::make_mut(&mut entry).declines_jobs = true;
            }
            live.push(entry);
        }

        live.into()
    }

    pub fn explain(&self, id: &NodeId) -> Option<MemberExplanation> {
        let member = self.cx.members.get(id)?;
        let now = self.cx.io.last_input;

        let suspicion = member.suspicion.as_ref();
        let accusers = suspicion
            .iter()
            .flat_map(|suspicion| suspicion.accusers().cloned())
            .collect();

        Some(MemberExplanation {
            cause: member.cause.to_string(),
            since: now.since(member.since),
            last_heard: member.last_heard.map(|time| now.since(time)),
            connected: member.is_connected,
            accusers,
            sees_this_node_at: self.cx.members.mismatched_address_at(id),
            suspicion_ends_in: suspicion.map(|suspicion| suspicion.deadline().since(now)),
        })
    }

    pub fn counters(&self) -> ProtoCounters {
        ProtoCounters {
            health_score: self.swim.health_score(),
            records_held: self.store.len(),
            ..self.cx.io.counters.clone()
        }
    }

    /// The number of records received, whether accepted or not.
    pub fn records_received(&self) -> u64 {
        let counters = &self.cx.io.counters;
        counters.records_accepted
            + counters.records_superseded
            + counters.records_known
            + counters.records_refused
    }

    /// Hashes of the member table and the store; equal on nodes that have converged.
    #[cfg(any(test, feature = "test-hooks"))]
    pub fn fingerprint(&self) -> (u64, u64) {
        let members_hash = self.cx.members.hash();
        let store_hash = self.store.digest_all(&std::collections::BTreeSet::new());
        (members_hash, store_hash)
    }

    /// The epoch and incarnation of each member.
    #[cfg(any(test, feature = "test-hooks"))]
    pub fn incarnations(&self) -> impl Iterator<Item = (&NodeId, (u64, u64))> {
        self.cx
            .members
            .iter()
            .map(|(id, member)| (id, (member.body.epoch, member.body.incarnation)))
    }

    /// The name and length of each queue that peers or time can grow.
    #[cfg(any(test, feature = "test-hooks", feature = "metrics"))]
    pub fn queues(&self) -> [(&'static str, usize); QUEUE_COUNT] {
        [
            ("pings", self.swim.prober.pending_pings().len()),
            ("probes", self.swim.prober.running_probes().len()),
            ("checks", self.swim.last_checks.suspects().len()),
            ("claims asked for", self.swim.claim_requests.len()),
            ("rumours", self.swim.piggyback.updates().len()),
            ("exchanges", self.running_exchanges().len()),
            ("news", self.gossip.queue_len()),
            ("hand-offs", self.disseminator.handoff_count()),
            ("lists asked for", self.lists.queue_len()),
            (
                "certificates asked for",
                self.signatures.pending_chain_requests(),
            ),
        ]
    }

    #[cfg(any(test, feature = "test-hooks"))]
    pub fn version_with(&self, peer: &NodeId) -> u8 {
        self.cx.version_with(peer)
    }

    #[cfg(any(test, feature = "test-hooks"))]
    pub fn verified_in_core(&self) -> u64 {
        self.signatures.verified_in_core
    }

    #[cfg(any(test, feature = "test-hooks"))]
    pub fn id(&self) -> &NodeId {
        &self.me
    }
}

impl ProtocolConfig {
    /// The periodic timers and their intervals.
    fn periodic_timers(&self) -> [(Timer, Duration); 5] {
        [
            (Timer::Period, self.ping_interval),
            (Timer::Gossip, self.gossip_interval),
            (Timer::PushPull, self.push_pull_interval),
            (
                Timer::HealPartition,
                self.push_pull_interval / HEAL_TICKS_PER_PUSH_PULL,
            ),
            (Timer::Sweep, self.sweep_interval()),
        ]
    }

    fn sweep_interval(&self) -> Duration {
        let shortest_ttl = self.dead_node_reclaim.min(self.tombstone_ttl);
        (shortest_ttl / SWEEPS_PER_TTL).clamp(SWEEP_INTERVAL_MIN, SWEEP_INTERVAL_MAX)
    }
}

/// Derives the key of all hashes that nodes compare from the cluster name, which only members know.
fn derive_hash_key(cluster: &str) -> (u64, u64) {
    (salted_hash(cluster, 1), salted_hash(cluster, 2))
}

fn salted_hash(cluster: &str, salt: u8) -> u64 {
    let mut hasher = SipHasher13::new_with_keys(u64::from(salt), FIXED_HASH_KEY);
    hasher.write(cluster.as_bytes());
    hasher.finish()
}
