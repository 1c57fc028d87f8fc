//! Raises this node's epoch when the current one turns out to be in use, and limits how often peers
//! can cause that. Lowers it only if it came from a wrong clock.
//!
//! A *dot* identifies a write by its node, epoch and sequence number, so two processes must never
//! write in one epoch.

use std::time::Duration;

use crate::proto::membership::table::claims::{AHEAD_MAX_MS, is_future};
use crate::proto::{MemberChange, Members, Now, Protocol, Ranges, Store, Time};
use crate::util::backoff;
use crate::{NodeId, types::state::StateType};

/// The largest random step of an epoch. Two processes that abandon the same epoch draw the same
/// step with a chance of one in this number.
pub const EPOCH_STEP_MAX_MS: u64 = 1_024;
/// The minimum interval between raises for a rival claim. The rival may be a live process that does
/// the same.
const CLAIM_RAISE_INTERVAL: Duration = Duration::from_secs(30);
/// The first back-off for unproven reports. It is short, because the first report is usually true.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
/// The longest such back-off. Each epoch enters all version vectors, and a peer can lie endlessly.
const BACKOFF_MAX: Duration = Duration::from_secs(32);
/// The time without a raise after which the back-off resets. A malicious peer thus gains little by
/// pausing.
const BACKOFF_RESET_DELAY: Duration = Duration::from_secs(600);

/// Limits raises of the epoch. Signed claims have their own limit, which unproven reports cannot
/// use up.
#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct EpochGuard {
    /// The last raise for a rival claim.
    last_claim_raise: Option<Time>,
    /// The last raise for an unproven report, and the back-off after it.
    last_report_raise: Option<(Time, Duration)>,
    /// The greatest epoch that a peer reported during the back-off.
    deferred_epoch: u64,
}

impl EpochGuard {
    /// Allows a raise for a rival claim, and then none for `CLAIM_RAISE_INTERVAL`.
    pub(in crate::proto) fn allow_for_claim(&mut self, now: Time) -> bool {
        if let Some(raised_at) = self.last_claim_raise
            && now.since(raised_at) < CLAIM_RAISE_INTERVAL
        {
            return false;
        }

        self.last_claim_raise = Some(now);
        true
    }

    /// Allows a raise above an epoch that a peer remembers, or defers it until the back-off is
    /// over.
    fn allow_or_defer(&mut self, remembered_epoch: u64, now: Time) -> bool {
        let is_allowed = self.allow_for_report(now);
        if !is_allowed {
            self.deferred_epoch = self.deferred_epoch.max(remembered_epoch);
        }
        is_allowed
    }

    /// Allows a raise if the back-off is over, and then doubles the back-off.
    fn allow_for_report(&mut self, now: Time) -> bool {
        let mut delay = BACKOFF_MIN;
        if let Some((raised_at, previous_delay)) = self.last_report_raise {
            let elapsed = now.since(raised_at);
            if elapsed < previous_delay {
                return false;
            }
            if elapsed < BACKOFF_RESET_DELAY {
                delay = backoff::doubled(previous_delay, BACKOFF_MAX);
            }
        }

        self.last_report_raise = Some((now, delay));
        true
    }
}

impl Members {
    /// Whether the dots name this node's current or a later epoch, but this process did not write
    /// them.
    pub(in crate::proto) fn is_impersonated(
        &self,
        store: &Store,
        source: &NodeId,
        epoch: u64,
        state_type: &StateType,
        dots: &Ranges,
    ) -> bool {
        let is_own_epoch = source == self.my_id() && epoch >= self.me().body.epoch;
        is_own_epoch && !store.has_written(state_type, epoch, dots)
    }
}

impl Protocol {
    /// Raises the epoch above a later one that a peer remembers: this node lost its state or its
    /// clock went back.
    pub(in crate::proto) fn raise_epoch_for_peer(&mut self, remembered_epoch: u64) {
        let now = self.cx.now;
        let epoch = self.cx.members.me().body.epoch;
        let max_epoch = now.wall_ms.saturating_add(AHEAD_MAX_MS);
        if remembered_epoch <= epoch || remembered_epoch >= max_epoch {
            return;
        }

        let guard = &mut self.swim.epoch_guard;
        let may_raise = guard.allow_or_defer(remembered_epoch, now.time);
        if may_raise {
            self.raise_epoch(remembered_epoch);
        }
    }

    pub(in crate::proto) fn raise_deferred_epoch(&mut self) {
        let remembered_epoch = std::mem::take(&mut self.swim.epoch_guard.deferred_epoch);
        self.raise_epoch_for_peer(remembered_epoch);
    }

    /// Abandons an epoch with records that this process did not write: they are forged, or this
    /// node lost its state or its clock went back.
    pub fn raise_epoch_for_records(&mut self, sender: &NodeId, used_epoch: u64) {
        if is_future(used_epoch, self.cx.now.wall_ms) {
            return;
        }

        let may_raise = self.swim.epoch_guard.allow_for_report(self.cx.now.time);
        if !may_raise {
            return; // a later exchange reveals it again
        }

        self.cx.io.counters.impersonations += 1;
        let reason = format!("{sender} holds records of this node that this process did not write");
        self.cx.report_conflict(&reason);

        let current_epoch = self.cx.members.me().body.epoch;
        self.raise_epoch(current_epoch.max(used_epoch));
    }

    pub(in crate::proto) fn raise_epoch(&mut self, above: u64) {
        let epoch = draw_epoch(&mut self.cx.io.rng, above, self.cx.now);
        self.begin_epoch(epoch);
    }

    /// Switches to a later epoch and republishes this node's records.
    pub(in crate::proto) fn begin_epoch(&mut self, epoch: u64) {
        if epoch <= self.cx.members.me().body.epoch {
            return; // its dots may already be in use
        }

        self.switch_epoch(epoch);
    }

    /// Corrects the epoch of an unconnected node. A connected peer has accepted the epoch, so then
    /// the clock may be wrong at present, and only an exchange can show that.
    pub(in crate::proto) fn correct_epoch_if_alone(&mut self) {
        let epoch = self.cx.members.me().body.epoch;
        if is_future(epoch, self.cx.now.wall_ms) && self.swim.dials.connected_count() == 0 {
            self.correct_epoch();
        }
    }

    /// Abandons an epoch so far ahead of the clock that peers refuse it.
    ///
    /// The new epoch follows this node's earlier ones. Peers refuse records beyond a live member's
    /// claim, and would never report those that this node knows already.
    pub(in crate::proto) fn correct_epoch(&mut self) {
        if self.swim.leave.has_started() {
            return;
        }

        let max_epoch = self.cx.now.wall_ms.saturating_add(AHEAD_MAX_MS);
        let previous_epoch = self.store.last_own_epoch(max_epoch);
        let epoch = draw_epoch(&mut self.cx.io.rng, previous_epoch, self.cx.now);

        self.on_member_change(&self.me.clone(), MemberChange::EpochWithdrawn);
        self.switch_epoch(epoch);
        self.swim.seeds.retry_refused(&mut self.cx);
    }

    fn switch_epoch(&mut self, epoch: u64) {
        let now = self.cx.now;
        self.cx.io.counters.epochs_begun += 1;

        self.change_member(&self.me.clone(), |core| {
            core.store.new_epoch(epoch, now);
            core.update_claim(|body| {
                body.epoch = epoch;
                body.incarnation = 0;
            });
        });

        self.flush_soon();
    }
}

/// Draws an epoch greater than `above` and not before now. The step is random, because an earlier
/// process may have abandoned the same epoch, and two writers in one epoch would reuse dots.
fn draw_epoch(rng: &mut fastrand::Rng, above: u64, now: Now) -> u64 {
    let max_epoch = now.wall_ms.saturating_add(AHEAD_MAX_MS); // peers refuse anything later
    let step = rng.u64(1..=EPOCH_STEP_MAX_MS);
    above.saturating_add(step).max(now.wall_ms).min(max_epoch)
}
