//! Polls one member for this node's writes, for as long as they keep arriving there.

use std::{
    sync::{Arc, Weak, atomic::Ordering::SeqCst},
    time::Duration,
};

use bytes::Bytes;
use phalanx_proto::{
    DirectFault, LiveMember, NodeStatus,
    util::backoff,
    wire::{
        codec,
        direct::{Outcome, WriteReport},
    },
};
use tokio::time::{Instant, sleep, sleep_until};

use super::head;
use crate::{
    driver::running::Running,
    net::{OutgoingDirect, Reply, Transport},
    util::clock,
};

/// The time that every member gets. One that has died unnoticed never answers.
pub(super) const FIRST_WAIT: Duration = Duration::from_secs(1);
/// The time without a record's arrival after which a member on an idle link is given up. By
/// default, a member that lacks records starts a push-pull within 10 s.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(11);
/// The corresponding time on a link that carries data. A frame of 1 MiB takes that long at
/// 140 kbit/s.
const BUSY_STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The pause before a member that lacks a record is polled again doubles between these bounds.
const POLL_DELAY_MIN: Duration = Duration::from_millis(2);
const POLL_DELAY_MAX: Duration = Duration::from_millis(100);
/// The count of a member that lacks records, and does not say how many.
const UNKNOWN_COUNT: u64 = u64::MAX;

/// The outcome of a member's polls.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteReceipt {
    /// The member is silent, or leaves too.
    Unknown,
    Incomplete,
    Complete,
}

pub(super) struct MemberPoll {
    run: Weak<Running>,
    transport: Transport,
    member: Arc<LiveMember>,
    report: Option<WriteReport>,
    /// The start, or the last time at which the member lacked fewer records than before.
    advanced_at: Instant,
}

impl MemberPoll {
    pub(super) fn new(run: &Running, transport: Transport, member: Arc<LiveMember>) -> Self {
        Self {
            run: run.weak_self.clone(),
            transport,
            member,
            report: None,
            advanced_at: clock::monotonic(),
        }
    }

    /// Repeats `poll` for `FIRST_WAIT`, and then `extended_poll` if there is one.
    pub(super) async fn follow(
        mut self,
        mut poll: Bytes,
        extended_poll: Option<Bytes>,
    ) -> (Arc<LiveMember>, WriteReceipt) {
        let mut check_at = self.advanced_at + FIRST_WAIT;
        let mut delay = POLL_DELAY_MIN;
        let mut request = Box::pin(self.ask_after(Duration::ZERO, poll.clone()));

        loop {
            tokio::select! {
                biased;
                () = sleep_until(check_at) => {
                    match &extended_poll {
                        Some(extended) if self.is_worth_waiting_for() => poll = extended.clone(),
                        _ => break,
                    }

                    self.extend_wait();
                    check_at = clock::monotonic() + POLL_DELAY_MAX;
                }
                reply = &mut request => {
                    let is_last = self.take_reply(reply);
                    if is_last {
                        break;
                    }

                    request.set(self.ask_after(delay, poll.clone()));
                    delay = backoff::doubled(delay, POLL_DELAY_MAX);
                }
            }
        }

        let receipt = self.receipt();
        (self.member, receipt)
    }

    fn ask_after(
        &self,
        delay: Duration,
        poll: Bytes,
    ) -> impl Future<Output = Result<Reply, DirectFault>> + use<> {
        let message = OutgoingDirect::new(head(), poll);
        let node_id = self.member.node_id.clone();
        let was_sent = Arc::default();
        let request = self
            .transport
            .send_direct(node_id, self.member.address, message, was_sent);

        async move {
            if !delay.is_zero() {
                sleep(delay).await;
            }
            request.await
        }
    }

    /// Returns whether the reply ends the polls.
    fn take_reply(&mut self, reply: Result<Reply, DirectFault>) -> bool {
        let Ok((outcome, frame)) = reply else {
            if self.has_left() {
                self.report = None;
            }
            // A connection can break, or be replaced, while its member stays.
            return self.receipt() != WriteReceipt::Incomplete;
        };

        let outcome = Outcome::decode(outcome);
        let missing_count = match outcome {
            Outcome::Answer => 0,
            Outcome::Busy => UNKNOWN_COUNT,
            _ => {
                self.report = None;
                return true;
            }
        };
        let report = codec::decode(&frame).unwrap_or(WriteReport {
            missing_count,
            is_leaving: false,
        });

        let previous = self.report.replace(report);
        if previous.is_some_and(|previous| report.missing_count < previous.missing_count) {
            self.advanced_at = clock::monotonic();
        }
        outcome == Outcome::Answer
    }

    fn is_worth_waiting_for(&self) -> bool {
        let stall_time = self.advanced_at.elapsed();
        let path = self.transport.path(&self.member.node_id);
        let is_link_busy = path.is_some_and(|path| path.since_delivery < FIRST_WAIT);
        let is_receiving = is_link_busy && stall_time < BUSY_STALL_TIMEOUT;

        match self.receipt() {
            // The poll or its reply may be queued behind the records, or the member may be far.
            WriteReceipt::Unknown => {
                let is_early = path.is_some_and(|path| stall_time < path.answer_timeout);
                self.report.is_none() && (is_receiving || is_early)
            }
            WriteReceipt::Incomplete => is_receiving || stall_time < STALL_TIMEOUT,
            WriteReceipt::Complete => false,
        }
    }

    /// Keeps a stop from timing out.
    fn extend_wait(&self) {
        if let Some(run) = self.run.upgrade() {
            run.extended_polls.fetch_add(1, SeqCst);
        }
    }

    fn has_left(&self) -> bool {
        let Some(run) = self.run.upgrade() else {
            return false;
        };

        let node = run.read_core(|protocol| protocol.node(&self.member.node_id));
        node.flatten()
            .is_some_and(|node| node.status == NodeStatus::Left)
    }

    const fn receipt(&self) -> WriteReceipt {
        match self.report {
            None => WriteReceipt::Unknown,
            Some(report) if report.is_leaving => WriteReceipt::Unknown,
            Some(report) if report.missing_count > 0 => WriteReceipt::Incomplete,
            Some(_) => WriteReceipt::Complete,
        }
    }
}
