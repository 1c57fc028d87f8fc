//! Replaces the signatures of records after their writer's certificate has changed, so that they outlive its root.
//!
//! The writer signs the records of its current epoch again and spreads them. No digest covers signatures, so a replica
//! that still has old ones pulls those records: from the writer if they are connected, else from any connected peer.
//! That also renews the records of the writer's earlier epochs.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::Duration,
};

use super::{signatures::RecordPath, slow_key::SigningQueue};
use crate::{
    NodeId, StateType,
    proto::{Now, Protocol, Time, store::SourceCursor, timers::Timer},
    wire::{
        codec,
        limits::PULL_MAX,
        message::{DotList, Dots, Proof, RecordBatch, kind},
    },
};

/// The pause between two pages of the store, in which other work runs.
const PAGE_PAUSE: Duration = Duration::from_millis(10);
/// Re-signing proceeds while fewer bytes than this wait to be sent.
const RESEND_ROOM: usize = 64 * 1024;
/// The time without a new signature of a writer after which a replica pulls. It doubles with each pull that brings none.
const QUIET: Duration = Duration::from_secs(2);
const QUIET_MAX: Duration = Duration::from_secs(30);
/// The limit for a writer that is dead or has left, whose new signatures may not exist.
const QUIET_MAX_GONE: Duration = Duration::from_secs(600);

#[derive(Clone, Debug, Default)]
pub(crate) struct Renewal {
    /// Types of local records still to re-sign, each with the start of its next page.
    unsent: VecDeque<(StateType, u32)>,
    /// The members of which this node stores records with old signatures.
    awaited: BTreeMap<NodeId, Awaited>,
}

#[derive(Clone, Debug)]
struct Awaited {
    /// The time of the next pull.
    due: Time,
    quiet: Duration,
    next: Option<SourceCursor>,
    /// The peer whose answer had new signatures.
    helper: Option<NodeId>,
}

/// The writer's side.
impl Protocol {
    /// After a certificate change: resends local records, and has cached chains verified against the new roots.
    pub(in crate::proto) fn re_sign_records(&mut self, now: Now) {
        if !self.config.signed.is_none() {
            if self.crypto.is_slow() {
                self.signatures.queue.take_back();
                // Records are sent with their old signatures until it is their turn.
                let former = (self.me.clone(), self.members.me().signed.chain_hash);
                if let Some(chain) = self.chain_of(&former) {
                    self.keep_signer(&former, chain);
                }
            } else {
                self.signatures.queue = SigningQueue::default();
            }
            self.signatures.change_identity();
            self.resend_at(now.time);
        }
    }

    /// Restarts the re-signing of all local records at the given time.
    pub(super) fn resend_at(&mut self, at: Time) {
        let types = self.store.types().into_iter().filter(|of| self.config.signed.covers(of.as_str()));
        self.renewal.unsent = types.map(|of| (of, 0)).collect();
        self.io.timers.set(Timer::Resend, at);
    }

    /// Queues the next page of local records to be signed and sent again.
    pub(in crate::proto) fn resend_page(&mut self, now: Now) {
        if self.store.unspread_bytes() + self.signatures.queue.bytes() < RESEND_ROOM
            && let Some((of, first)) = self.renewal.unsent.pop_front()
        {
            if let Some(next) = self.store.resend_page(&of, first, self.current_chain_hash()) {
                self.renewal.unsent.push_front((of, next));
            }
            self.flush_soon(now);
        }
        if !self.renewal.unsent.is_empty() {
            self.io.timers.set(Timer::Resend, now.time + PAGE_PAUSE);
        }
    }

    /// Queues the records in a batch for one peer that are about to be signed again. `resend_page` would skip them
    /// afterwards, and no other peer would get them.
    pub(super) fn resend_outdated(&mut self, batch: &RecordBatch, now: Now) {
        let (of, chain_hash) = (StateType::from(&batch.state_type), self.current_chain_hash());
        for record in &batch.records {
            if codec::decode::<Proof>(&record.proof).is_ok_and(|proof| proof.chain_hash != chain_hash) {
                self.store.resend(&of, &record.key);
                self.io.timers.set_by(Timer::Flush, now.time);
            }
        }
    }
}

/// A replica's side.
impl Protocol {
    /// Finds the members with records that the certificate of their claim has not signed.
    pub(in crate::proto) fn await_renewals(&mut self, now: Now) {
        if self.config.signed.is_none() {
            return;
        }
        let due = now.time + QUIET;
        for (writer, chain_hash) in self.store.signers().filter(|(writer, _)| **writer != self.me) {
            if self.members.get(writer).is_some_and(|member| member.signed.chain_hash != chain_hash) {
                let fresh = Awaited { due, quiet: QUIET, next: None, helper: None };
                let awaited = self.renewal.awaited.entry(writer.clone()).or_insert(fresh);
                if self.members.is_live(writer) {
                    awaited.due = awaited.due.min(now.time + QUIET_MAX); // it may have been gone
                }
                self.io.timers.set_by(Timer::PullRenewals, awaited.due);
            }
        }
    }

    /// Counts a replaced signature. After an answer the next pull follows at once; while the writer spreads, it waits.
    pub(super) fn note_renewed(&mut self, writer: &NodeId, (from, way): (&NodeId, RecordPath), now: Now) {
        self.io.counters.records_renewed += 1;
        let Some(awaited) = self.renewal.awaited.get_mut(writer) else { return };
        awaited.quiet = QUIET;
        (awaited.due, awaited.helper) = match way {
            RecordPath::Direct => (now.time, Some(from.clone())),
            RecordPath::Spread | RecordPath::Resent => (now.time + QUIET, None),
        };
        self.io.timers.set_by(Timer::PullRenewals, awaited.due);
    }

    /// Pulls a page of records of each writer that is due.
    pub(in crate::proto) fn pull_renewals(&mut self, now: Now) {
        let mut all = std::mem::take(&mut self.renewal.awaited);
        all.retain(|writer, awaited| now.time < awaited.due || self.pull_page(writer, awaited, now));
        if let Some(due) = all.values().map(|awaited| awaited.due).min() {
            self.io.timers.set(Timer::PullRenewals, due);
        }
        self.renewal.awaited = all;
    }

    /// Returns whether old signatures of the writer may remain.
    fn pull_page(&mut self, writer: &NodeId, awaited: &mut Awaited, now: Now) -> bool {
        let Some(member) = self.members.get(writer) else { return false };
        let first = awaited.next.take();
        let page = self.store.outdated((writer, member.signed.chain_hash), first.as_ref(), PULL_MAX);
        awaited.next = page.next;
        if page.dots.is_empty() {
            awaited.due = now.time + PAGE_PAUSE;
            return first.is_some() || awaited.next.is_some(); // after the last page, the first again
        }
        awaited.due = now.time + awaited.quiet;
        awaited.quiet = (awaited.quiet * 2).min(if member.is_live() { QUIET_MAX } else { QUIET_MAX_GONE });
        // The writer is not dialled: all replicas might do so at once.
        let mut likely = awaited.helper.take().into_iter().chain([writer.clone()]);
        let peer = likely.find(|peer| self.members.is_live(peer) && self.members.is_linked(peer));
        if let Some(peer) = peer.or_else(|| self.some_alive(1, &BTreeSet::new()).pop()) {
            let dots = page.dots.iter().map(|((of, epoch), dots)| Dots {
                state_type: of.into(),
                source: writer.clone(),
                epoch: *epoch,
                ranges: dots.to_wire(),
            });
            self.io.send_part(&self.members, &peer, kind::PULL, &DotList { dots: dots.collect() });
        }
        true
    }
}
