//! Replaces the signatures of records after their writer's certificate has changed, so that they
//! outlive its root.
//!
//! The writer signs the records of its current epoch again and spreads them. No digest covers
//! signatures, so a replica that still has old ones pulls those records: from the writer if they
//! are connected, else from any connected peer. That also renews the records of the writer's
//! earlier epochs.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use super::{path::RecordPath, signing::RecordSigningKey, signing_queue::SigningQueue};
use crate::proto::{Context, Protocol, Store, Time, Timer, store::SourceCursor};
use crate::util::backoff;
use crate::wire::{DotList, Dots, kind, limits::PULL_MAX};
use crate::{NodeId, types::state::StateType, util::small_map::SmallMap};

/// The interval between two pages of the store, in which other work runs.
const PAGE_INTERVAL: Duration = Duration::from_millis(10);
/// Re-signing proceeds while fewer bytes than this wait to be sent, so that it delays new writes
/// little.
const RESEND_BACKLOG_MAX: usize = 64 * 1024;
/// The time without a new signature of a writer after which a replica pulls. It doubles with each
/// pull that brings none.
const PULL_DELAY: Duration = Duration::from_secs(2);
/// The limit of that doubling for a live writer, which bounds how late a replica notices new
/// signatures.
const PULL_DELAY_MAX: Duration = Duration::from_secs(30);
/// The limit for a writer that is dead or has left, whose new signatures may not exist.
const DEPARTED_PULL_DELAY_MAX: Duration = Duration::from_secs(600);

#[derive(Clone, Debug, Default)]
pub(crate) struct Renewal {
    /// Types of local records still to re-sign, each with the start of its next page.
    types_to_resend: VecDeque<(StateType, u32)>,
    /// The members of which this node stores records with old signatures.
    pending: SmallMap<NodeId, PendingRenewal>,
}

#[derive(Clone, Debug)]
struct PendingRenewal {
    /// The time of the next pull.
    pull_at: Time,
    delay: Duration,
    cursor: Option<SourceCursor>,
    /// The peer whose answer had new signatures.
    last_responder: Option<NodeId>,
}

/// A request for records with old signatures.
struct Pull {
    /// The connected peer that is most likely to have the new ones.
    peer: Option<NodeId>,
    dots: DotList,
}

impl Protocol {
    /// Resends the local records after a certificate change, and marks the cached chains to be
    /// verified against the new roots.
    pub(in crate::proto) fn re_sign_records(&mut self) {
        if self.cx.config.signs_nothing() {
            return;
        }

        if self.crypto.is_slow() {
            self.signatures.queue.requeue_current();

            // Records are sent with their old signatures until they have been signed again.
            let members = &self.cx.members;
            let chains = &mut self.signatures.chains;
            let old_signer = (self.me.clone(), members.me().signed_claim.chain_hash);
            if let Some(chain) = chains.get(members, &old_signer) {
                chains.insert_verified(&self.store, members, &old_signer, chain);
            }
        } else {
            self.signatures.queue = SigningQueue::default();
        }

        self.signatures.on_identity_changed();
        let now = self.cx.now.time;
        self.renewal.restart(&mut self.cx, &self.store, now);
    }

    /// Queues the next page of local records to be signed and sent again.
    pub(in crate::proto) fn resend_page(&mut self) {
        let backlog = self.store.unsent_bytes() + self.signatures.queue.bytes();
        if backlog < RESEND_BACKLOG_MAX
            && let Some((state_type, first_slot)) = self.renewal.types_to_resend.pop_front()
        {
            let chain_hash = RecordSigningKey::new(&self.cx, &*self.crypto).chain_hash();
            let next_slot = self.store.resend_page(&state_type, first_slot, chain_hash);
            if let Some(next_slot) = next_slot {
                let types_to_resend = &mut self.renewal.types_to_resend;
                types_to_resend.push_front((state_type, next_slot));
            }
            self.flush_soon();
        }

        if !self.renewal.types_to_resend.is_empty() {
            let next_page_at = self.cx.now.time + PAGE_INTERVAL;
            self.cx.io.timers.set(Timer::Resend, next_page_at);
        }
    }

    /// Pulls a page of records of each writer that is due.
    pub(in crate::proto) fn pull_renewals(&mut self) {
        let pulls = self.renewal.take_pulls(&mut self.cx, &self.store);
        for Pull { mut peer, dots } in pulls {
            if peer.is_none() {
                let Context { members, io, .. } = &mut self.cx;
                let peer_count = 1;
                let excluded = BTreeSet::new();
                peer = members.pick_alive(&mut io.rng, peer_count, &excluded).pop();
            }

            if let Some(peer) = peer {
                self.cx.send_part(&peer, kind::PULL, &dots);
            }
        }
    }
}

impl Renewal {
    /// Restarts the re-signing of all local records at the given time.
    pub(super) fn restart(&mut self, cx: &mut Context, store: &Store, start_at: Time) {
        let first_slot = 0;
        self.types_to_resend = store
            .types()
            .into_iter()
            .filter(|state_type| cx.config.signs(state_type.as_str()))
            .map(|state_type| (state_type, first_slot))
            .collect();
        cx.io.timers.set(Timer::Resend, start_at);
    }

    /// Finds the members with records that the certificate of their claim has not signed.
    pub(in crate::proto) fn find_outdated(&mut self, cx: &mut Context, store: &Store) {
        if cx.config.signs_nothing() {
            return;
        }

        for (writer, chain_hash) in store.signers() {
            if *writer == cx.config.node_id {
                continue;
            }
            let Some(member) = cx.members.get(writer) else {
                continue;
            };
            if member.signed_claim.chain_hash == chain_hash {
                continue;
            }

            let initial = PendingRenewal {
                pull_at: cx.now.time + PULL_DELAY,
                delay: PULL_DELAY,
                cursor: None,
                last_responder: None,
            };
            let pending = self.pending.entry(writer.clone()).or_insert(initial);

            // The writer may have returned, and its pull may still have the delay for departed
            // writers.
            if cx.members.is_live(writer) {
                pending.pull_at = pending.pull_at.min(cx.now.time + PULL_DELAY_MAX);
            }
            let timers = &mut cx.io.timers;
            timers.set_at_latest(Timer::PullRenewals, pending.pull_at);
        }
    }

    /// Counts a replaced signature. If it came in answer to a pull, the next pull follows
    /// immediately. If the writer is still spreading new signatures, the next pull waits.
    pub(super) fn on_signature_renewed(
        &mut self,
        cx: &mut Context,
        writer: &NodeId,
        from: &NodeId,
        path: RecordPath,
    ) {
        cx.io.counters.records_renewed += 1;
        let Some(pending) = self.pending.get_mut(writer) else {
            return;
        };

        pending.delay = PULL_DELAY;
        match path {
            RecordPath::Direct => {
                pending.pull_at = cx.now.time;
                pending.last_responder = Some(from.clone());
            }
            RecordPath::Spread | RecordPath::Resent => {
                pending.pull_at = cx.now.time + PULL_DELAY;
                pending.last_responder = None;
            }
        }

        let timers = &mut cx.io.timers;
        timers.set_at_latest(Timer::PullRenewals, pending.pull_at);
    }

    /// Returns the pulls that are due, and forgets the writers that have no old signature left.
    fn take_pulls(&mut self, cx: &mut Context, store: &Store) -> Vec<Pull> {
        let mut pulls = Vec::new();
        let mut renewed_writers = Vec::new();
        for (writer, pending) in self.pending.iter_mut() {
            if cx.now.time < pending.pull_at {
                continue;
            }

            let may_have_old_signatures = pending.scan_page(cx, store, writer, &mut pulls);
            if !may_have_old_signatures {
                renewed_writers.push(writer.clone());
            }
        }

        for writer in &renewed_writers {
            self.pending.remove(writer);
        }

        let next_pull_at = self.pending.values().map(|pending| pending.pull_at).min();
        if let Some(next_pull_at) = next_pull_at {
            cx.io.timers.set(Timer::PullRenewals, next_pull_at);
        }

        pulls
    }
}

impl PendingRenewal {
    /// Adds a pull if the next page has old signatures of the writer. Returns whether any may
    /// remain.
    fn scan_page(
        &mut self,
        cx: &Context,
        store: &Store,
        writer: &NodeId,
        pulls: &mut Vec<Pull>,
    ) -> bool {
        let Some(member) = cx.members.get(writer) else {
            return false;
        };

        let cursor = self.cursor.take();
        let signer = (writer, member.signed_claim.chain_hash);
        let page = store.find_outdated(signer, cursor.as_ref(), PULL_MAX);
        self.cursor = page.next;

        if page.dots.is_empty() {
            self.pull_at = cx.now.time + PAGE_INTERVAL;

            // Only a scan from the first page to the last proves that none remain. After the last
            // page of a longer scan, it starts over.
            let has_scanned_everything = cursor.is_none() && self.cursor.is_none();
            return !has_scanned_everything;
        }

        self.pull_at = cx.now.time + self.delay;
        let delay_max = if member.is_live() {
            PULL_DELAY_MAX
        } else {
            DEPARTED_PULL_DELAY_MAX
        };
        self.delay = backoff::doubled(self.delay, delay_max);

        // The writer is not dialled: all replicas might do so concurrently.
        let is_reachable =
            |peer: &NodeId| cx.members.is_live(peer) && cx.members.is_connected(peer);
        let last_responder = self.last_responder.take();
        let mut peer = last_responder.filter(is_reachable);
        if peer.is_none() && is_reachable(writer) {
            peer = Some(writer.clone());
        }

        let dots = page
            .dots
            .iter()
            .map(|((state_type, epoch), dots)| {
                Dots::new(state_type, writer, *epoch, dots.to_wire())
            })
            .collect();
        pulls.push(Pull {
            peer,
            dots: DotList { dots },
        });
        true
    }
}
