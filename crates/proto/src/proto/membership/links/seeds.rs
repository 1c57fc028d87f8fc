//! Schedules contacts with seeds. A seed is only a number here; the host resolves and dials it.

use std::{mem::discriminant, time::Duration};

use super::overlay::Overlay;
use super::rejoin::{self, shared_interval};
use crate::proto::{Context, Member, Members, Now, Output, Protocol, SyncState, Time, Timer};
use crate::util::backoff;
use crate::{NodeId, NodeStatus, util::small_map::SmallMap};

/// The interval for a seed that answers: its name may resolve differently later.
const ANSWERED_INTERVAL: Duration = Duration::from_secs(30);
/// The cluster-wide interval for a silent seed. It bounds how long a seed that starts late stays
/// alone.
const SILENT_INTERVAL: Duration = rejoin::REDIAL_INTERVAL;
/// The interval after `SILENCE_TIMEOUT` of silence, when the seed may be gone permanently. Each
/// contact costs a full packet.
const LONG_SILENT_INTERVAL: Duration = SILENT_INTERVAL.saturating_mul(2);
const SILENCE_TIMEOUT: Duration = rejoin::REDIAL_TIMEOUT;
/// The first back-off after a refusal. It doubles, because both sides log each refusal.
const REFUSAL_BACKOFF_MIN: Duration = Duration::from_secs(1);
/// The longest such back-off, which bounds the wait once the cause is fixed.
const REFUSAL_BACKOFF_MAX: Duration = Duration::from_secs(60);
/// The time without a message after which a seed's member is pinged. If that member restarts and is
/// its own only seed, only a packet to the new process reveals that it is back.
const WATCH_INTERVAL: Duration = Duration::from_millis(400);
/// An interval divided by this number gives its jitter.
const JITTER_DIVISOR: u32 = 4;
/// The usual number of seeds.
const FIRST_CONTACTS_MAX: usize = 3;

/// The result of contacting a seed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SeedAnswer {
    Member(NodeId),
    /// The seed resolves only to this node or to known members.
    NoNewNodes,
    Refused,
    /// An address does not answer, or there is none at present.
    Silence,
}

#[derive(Clone, Debug)]
struct Seed {
    contacted_at: Time,
    answer: Option<SeedAnswer>,
    /// When the kind of answer last changed.
    since: Time,
    /// The number of consecutive refusals.
    refusals: u32,
    /// The host is dialling addresses that it has never tried.
    is_searching: bool,
}

impl Seed {
    fn on_answer(&mut self, answer: SeedAnswer, now: Time) {
        self.refusals = if answer == SeedAnswer::Refused {
            self.refusals.saturating_add(1)
        } else {
            0
        };

        let previous_kind = self.answer.as_ref().map(discriminant);
        if previous_kind != Some(discriminant(&answer)) {
            self.since = now;
        }

        self.answer = Some(answer);
        self.is_searching = false;
    }

    /// The seed's member, if it is connected, or needs no connection because its neighbours in the
    /// overlay probe it.
    fn present_member(&self, members: &Members, overlay: &Overlay) -> Option<NodeId> {
        let Some(SeedAnswer::Member(id)) = &self.answer else {
            return None;
        };
        let member = members.get(id)?;
        if member.status != NodeStatus::Alive {
            return None;
        }
        if !member.is_connected && !overlay.is_established(members) {
            return None;
        }

        Some(id.clone())
    }

    /// The interval between contacts while the seed leads to no present member.
    fn interval(&self, cx: &Context, sync_state: &SyncState) -> Duration {
        match self.answer {
            Some(SeedAnswer::Member(_)) => SILENT_INTERVAL,
            // When nodes start together, a name gains its addresses one by one.
            Some(SeedAnswer::NoNewNodes) if !sync_state.is_synced() => SILENT_INTERVAL,
            Some(SeedAnswer::NoNewNodes) => ANSWERED_INTERVAL,
            Some(SeedAnswer::Refused) => backoff::after_doublings(
                self.refusals.saturating_sub(1),
                REFUSAL_BACKOFF_MIN,
                REFUSAL_BACKOFF_MAX,
            ),
            Some(SeedAnswer::Silence) | None => {
                let interval = if cx.now.time.since(self.since) < SILENCE_TIMEOUT {
                    SILENT_INTERVAL
                } else {
                    LONG_SILENT_INTERVAL
                };
                shared_interval(&cx.members, interval)
            }
        }
    }
}

/// All seeds, by the numbers that the host gave them.
#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct Seeds(SmallMap<u64, Seed>);

impl Seeds {
    /// Whether a seed may still lead to an unknown node.
    pub(in crate::proto) fn is_any_unanswered(&self) -> bool {
        self.0.values().any(|seed| {
            matches!(
                seed.answer,
                None | Some(SeedAnswer::Refused | SeedAnswer::Silence)
            )
        })
    }

    /// Whether the host is still dialling untried addresses of any seed.
    pub(in crate::proto) fn is_any_searching(&self) -> bool {
        self.0.values().any(|seed| seed.is_searching)
    }

    /// Ends the back-off of the seeds that refused this node.
    pub(in crate::proto) fn retry_refused(&mut self, cx: &mut Context) {
        for (number, seed) in self.0.iter_mut() {
            if seed.refusals > 0 {
                seed.refusals = 0;
                cx.io.timers.set(Timer::Seed(*number), cx.now.time);
            }
        }
    }
}

/// The first members that this node has dialled, which are its seeds by any kind of address.
#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct FirstContacts(Vec<NodeId>);

impl FirstContacts {
    pub(super) fn add(&mut self, id: &NodeId) {
        if self.0.len() < FIRST_CONTACTS_MAX && !self.0.contains(id) {
            self.0.push(id.clone());
        }
    }

    pub(in crate::proto) fn members<'a>(
        &self,
        members: &'a Members,
    ) -> impl Iterator<Item = &'a Member> {
        self.0.iter().filter_map(|id| members.get(id))
    }
}

impl Protocol {
    /// Adds a seed, which is contacted periodically until it is dropped.
    pub fn add_seed(&mut self, number: u64, now: Now) {
        self.enter(now);

        let seed = Seed {
            contacted_at: now.time,
            answer: None,
            since: now.time,
            refusals: 0,
            is_searching: false,
        };
        self.swim.seeds.0.insert(number, seed);
        self.cx.io.outputs.push_back(Output::ContactSeed { number });
    }

    /// Marks a seed as having untried addresses. This node starts no new cluster before the seed's
    /// next answer.
    pub fn mark_seed_searching(&mut self, number: u64) {
        if let Some(seed) = self.swim.seeds.0.get_mut(&number) {
            seed.is_searching = true;
        }
    }

    pub fn drop_seed(&mut self, number: u64) {
        self.swim.seeds.0.remove(&number);
        self.cx.io.timers.clear(&Timer::Seed(number));
    }

    pub(in crate::proto) fn on_seed_answer(&mut self, number: u64, answer: SeedAnswer) {
        let Some(seed) = self.swim.seeds.0.get_mut(&number) else {
            return;
        };
        seed.on_answer(answer, self.cx.now.time);

        if let Some(id) = seed.present_member(&self.cx.members, &self.swim.overlay) {
            self.watch_seed(number, &id);
            return;
        }

        let interval = seed.interval(&self.cx, &self.sync_state);
        let jitter = self.cx.io.jitter(interval / JITTER_DIVISOR);
        let contact_at = seed.contacted_at + interval + jitter;
        let contact_at = contact_at.max(self.cx.now.time);
        self.cx.io.timers.set(Timer::Seed(number), contact_at);
    }

    pub(in crate::proto) fn contact_seed(&mut self, number: u64) {
        if self.swim.leave.has_started() {
            return;
        }
        let Some(seed) = self.swim.seeds.0.get_mut(&number) else {
            return;
        };

        if self.cx.now.time.since(seed.contacted_at) < ANSWERED_INTERVAL
            && let Some(id) = seed.present_member(&self.cx.members, &self.swim.overlay)
        {
            self.watch_seed(number, &id);
            return;
        }

        seed.contacted_at = self.cx.now.time;
        self.cx.io.outputs.push_back(Output::ContactSeed { number });
    }

    /// Pings a seed's member if it has been quiet.
    fn watch_seed(&mut self, number: u64, id: &NodeId) {
        let now = self.cx.now.time;
        if let Some(member) = self.cx.members.get(id)
            && member.is_connected
            && !member.was_heard_from_within(WATCH_INTERVAL, now)
        {
            self.send_liveness_ping(id);
        }

        let interval = shared_interval(&self.cx.members, WATCH_INTERVAL);
        self.cx.io.timers.set(Timer::Seed(number), now + interval);
    }
}
