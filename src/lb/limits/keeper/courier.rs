//! Carries a node's requests and reports to their keepers, and a keeper's readings to its deputy and to new keepers.
//!
//! A fair request whose keeper does not answer goes to the node with the next rank. That node decides by its own view, and
//! reports to the keeper if it reaches it. A strict request is decided by the keeper alone.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use super::{
    ledger::{Chore, Ledger, SlotRoute, UNDECIDED, WaitingRequest, judge},
    line::{OpenDraft, PeerLine, Promptness, READINGS_TIMEOUT},
    message::{BucketName, Grant, ITEMS_MAX, Letter, Reading, Receipt, SLOTS, StrictShare, TokenDraft},
    posts::{Candidates, Post, Ranking, RunId},
};
use crate::lb::{
    limits::{rate::LimitMode, terms::BucketTerms},
    live_nodes::Moment,
};

/// The pause before a request that could not be decided is tried again.
const ASK_AGAIN: Duration = Duration::from_millis(5);
/// The time without a seed after which a new node stops waiting for peers that it may be unable to reach.
const SEEDING_STALLED: Duration = Duration::from_secs(3);
/// The time after which a node that is not synced keeps fair limits with the peers that it knows.
const SYNC_WITHIN: Duration = Duration::from_millis(500);

/// A message to send. Its answer, or the lack of one, goes to [`Courier::settle`] with `errand`.
pub(crate) struct Dispatch {
    pub(crate) letter: Letter,
    pub(crate) timeout: Duration,
    pub(crate) errand: Errand,
}

pub(crate) struct Errand {
    pub(crate) to: RunId,
    sent: Moment,
    cargo: Cargo,
}

enum Cargo {
    Drafts(Vec<OpenDraft>),
    Readings(Vec<Reading>, Vec<usize>),
}

#[derive(Clone, Default)]
struct SlotState {
    post: Post,
    share: StrictShare,
    /// The node with the highest rank that answers; `None` while no node is seeded.
    decider: Option<RunId>,
    /// The route and the number of nodes, as the ledger has them.
    route: (SlotRoute, usize),
}

pub(crate) struct Courier {
    ledger: Arc<Ledger>,
    /// `None` while the node does not run.
    me: Option<RunId>,
    candidates: Candidates,
    slots: Vec<SlotState>,
    lines: BTreeMap<RunId, PeerLine>,
    /// The chores that wait, by the time at which they are due.
    later: BTreeMap<Moment, Vec<Chore>>,
    /// The time of the start, or of the last seed.
    seeded_at: Moment,
}

impl Courier {
    pub(crate) fn new(ledger: Arc<Ledger>) -> Self {
        Self {
            ledger,
            me: None,
            candidates: Candidates::default(),
            slots: vec![SlotState::default(); SLOTS],
            lines: BTreeMap::new(),
            later: BTreeMap::new(),
            seeded_at: Moment::ZERO,
        }
    }

    /// Whether this node has the buckets of the posts that it would take, or has waited for them long enough.
    pub(crate) fn is_seeded(&self, now: Moment) -> bool {
        self.lines.values().all(|line| line.has_seeded_us) || now >= self.seeded_at + SEEDING_STALLED
    }

    /// Whether this node has waited long enough to be synced. The first node of a cluster is synced only after seconds.
    pub(crate) fn has_waited_for_peers(&self, now: Moment) -> bool {
        self.me.is_some() && now >= self.seeded_at + SYNC_WITHIN
    }

    pub(crate) fn misses_a_peer(&self) -> bool {
        self.lines.values().any(|line| line.is_down)
    }

    /// The round trip to the farthest peer that answers.
    pub(crate) fn round_trip(&self) -> Duration {
        self.lines.values().filter(|line| !line.is_down).map(PeerLine::round_trip).max().unwrap_or_default()
    }

    /// Follows the membership, and seeds the nodes that get new posts.
    pub(crate) fn set_candidates(&mut self, me: Option<RunId>, candidates: Candidates, now: Moment) {
        if (me, &candidates) == (self.me, &self.candidates) {
            return;
        }
        let is_new_run = std::mem::replace(&mut self.me, me) != me;
        if is_new_run {
            self.seeded_at = now;
            self.slots.iter_mut().for_each(|slot| (slot.post, slot.share) = Default::default());
        }
        self.candidates = candidates;
        let newcomers = self.update_lines(is_new_run, now);
        let (ranking, me) = (Ranking::new(&self.candidates.live), me.unwrap_or_default());
        for (number, slot) in self.slots.iter_mut().enumerate() {
            let (old, new) = (std::mem::replace(&mut slot.post, ranking.post(number)), &slot.post);
            slot.share = old.share_after(new, slot.share, me, &self.candidates.vacant);
            let mut seed = |to: RunId, only_empty: bool| {
                if let Some(line) = self.lines.get_mut(&to) {
                    *line.seeds.entry(number).or_insert(only_empty) &= only_empty;
                }
            };
            if new.keeper == Some(me) {
                let has_copies = |to: &RunId| old.keeper == new.keeper && old.followers().any(|of| of == *to);
                new.followers().filter(|to| !has_copies(to)).for_each(|to| seed(to, false));
                for to in &newcomers {
                    seed(*to, true);
                }
            } else if let Some(keeper) = new.keeper.filter(|_| new.keeper != old.keeper) {
                seed(keeper, false);
            }
        }
        self.update_routes();
    }

    pub(crate) fn next_timeout(&self) -> Option<Moment> {
        let lines = self.lines.values().flat_map(|line| [line.drafts_due(), line.readings_due()]);
        lines.flatten().chain(self.later.keys().next().copied()).min()
    }

    /// Does the chores that are due, and returns the messages to send.
    pub(crate) fn poll(&mut self, now: Moment) -> Vec<Dispatch> {
        let mut chores = Vec::new();
        while let Some(due) = self.later.first_entry().filter(|due| *due.key() <= now) {
            chores.extend(due.remove());
        }
        for chore in chores.into_iter().chain(self.ledger.take_chores()) {
            match chore {
                Chore::Ask(waiting) => self.ask(waiting, now),
                Chore::Send { due, .. } if due > now => self.postpone(chore, due, 50),
                Chore::Send { name, since, .. } => self.send(name, since, now),
            }
        }
        let is_due = |due: Option<Moment>| due.is_some_and(|due| due <= now);
        let mut dispatches = Vec::new();
        for (&to, line) in &mut self.lines {
            if is_due(line.drafts_due()) {
                dispatches.push(pack_drafts(to, line, now));
            }
            if is_due(line.readings_due()) {
                dispatches.push(pack_readings(to, line, (&self.ledger, &self.slots), now));
            }
        }
        dispatches
    }

    /// Answers a member's message. `from` is its run, if it has a seat.
    pub(crate) fn answer(&mut self, from: Option<RunId>, letter: Letter, now: Moment) -> Vec<Receipt> {
        match letter {
            Letter::Drafts(drafts) => drafts.iter().map(|draft| self.honour(draft, now)).collect(),
            Letter::Readings { readings, shares, seeded } => {
                if !shares.is_empty() {
                    self.seeded_at = now;
                }
                for reading in &readings {
                    self.read(reading, from, now);
                }
                for (slot, share) in shares {
                    let slot = &mut self.slots[usize::from(slot)];
                    if slot.post.keeper != self.me || slot.share == StrictShare::Nothing {
                        slot.share = share;
                    }
                }
                if let Some(line) = from.and_then(|from| self.lines.get_mut(&from)) {
                    line.has_seeded_us |= seeded == self.me;
                }
                Vec::new()
            }
            Letter::Inspect { name, resets } => {
                let used = self.ledger.used(&name, now);
                if resets {
                    self.ledger.reset(&name, now);
                    self.lines.values_mut().for_each(|line| line.owe(name, true));
                }
                vec![Receipt { grant: Grant::Granted, used }]
            }
        }
    }

    /// Books the answer to a message; `None` if none came.
    pub(crate) fn settle(&mut self, errand: Errand, receipts: Option<Vec<Receipt>>, now: Moment) {
        let Errand { to, sent, cargo } = errand;
        let count = if let Cargo::Drafts(drafts) = &cargo { drafts.len() } else { 0 };
        let receipts = receipts.filter(|receipts| receipts.len() == count);
        let mut gone = PeerLine::default();
        let line = self.lines.get_mut(&to).unwrap_or(&mut gone);
        let before = (line.is_down, line.round_trip().as_millis());
        match receipts {
            Some(_) => line.note_answer(now.saturating_sub(sent)),
            None => line.note_failure(now),
        }
        let has_changed = before != (line.is_down, line.round_trip().as_millis());
        match (cargo, receipts) {
            (Cargo::Readings(..), Some(_)) => line.readings_sent = None,
            (Cargo::Readings(readings, slots), None) => {
                line.readings_sent = None;
                for reading in &readings {
                    line.owe(reading.name, reading.is_lowered);
                }
                line.seeds.extend(slots.into_iter().map(|slot| (slot, false)));
            }
            (Cargo::Drafts(drafts), Some(receipts)) => {
                line.drafts_open = line.drafts_open.saturating_sub(1);
                // A receipt knows nothing of the drafts that were sent after its own.
                let is_latest = line.drafts_open == 0 && line.drafts.is_empty();
                self.book(drafts, &receipts, is_latest, now.saturating_sub(sent), now);
            }
            (Cargo::Drafts(mut drafts), None) => {
                line.drafts_open = line.drafts_open.saturating_sub(1);
                drafts.extend(line.drafts.drain(..));
                self.give_up(drafts, now);
            }
        }
        if has_changed {
            self.update_routes();
        }
    }

    /// Opens and closes lines, and returns the new peers.
    fn update_lines(&mut self, is_new_run: bool, now: Moment) -> Vec<RunId> {
        let peers =
            self.candidates.live.iter().map(|of| of.run).filter(|run| self.me.is_some_and(|me| me != *run));
        let (mut old, mut newcomers) = (std::mem::take(&mut self.lines), Vec::new());
        for run in peers {
            let kept = if is_new_run { None } else { old.remove(&run) };
            newcomers.extend(kept.is_none().then_some(run));
            self.lines.insert(run, kept.unwrap_or_else(PeerLine::new));
        }
        self.give_up(old.into_values().flat_map(|line| line.drafts).collect(), now);
        newcomers
    }

    fn update_routes(&mut self) {
        let (ranking, nodes) = (Ranking::new(&self.candidates.live), self.lines.len() + 1);
        let is_alone =
            self.lines.is_empty() && self.candidates.vacant.is_empty() && self.candidates.is_complete;
        for (number, slot) in self.slots.iter_mut().enumerate() {
            let answers = |run| self.lines.get(&run).is_none_or(|line| !line.is_down);
            let next = || ranking.first(number, answers).map(|of| of.run).or(self.me);
            let decider =
                slot.post.keeper.and_then(|keeper| if answers(keeper) { Some(keeper) } else { next() });
            let has_stood_in = slot.decider == self.me && slot.post.keeper != self.me;
            slot.decider = decider;
            let route = match decider.and_then(|run| self.lines.get_mut(&run)) {
                _ if self.me.is_none() => SlotRoute::Closed,
                Some(line) => {
                    line.seeds.extend(has_stood_in.then_some((number, false)));
                    SlotRoute::Peer(line.round_trip())
                }
                None if decider.is_none() => SlotRoute::Peer(Duration::ZERO), // requests wait for the first keeper
                None if is_alone => SlotRoute::Alone,
                None => SlotRoute::Here,
            };
            if std::mem::replace(&mut slot.route, (route, nodes)) != (route, nodes) {
                self.ledger.set_route(number, route, nodes);
            }
        }
    }

    /// Lets a chore wait until `due`, rounded up to a multiple of `step` milliseconds so that chores form batches.
    fn postpone(&mut self, chore: Chore, due: Moment, step: u128) {
        let due = u64::try_from(due.as_millis().next_multiple_of(step)).unwrap_or(u64::MAX);
        self.later.entry(Duration::from_millis(due + 1)).or_default().push(chore);
    }

    fn ask(&mut self, waiting: WaitingRequest, now: Moment) {
        let slot = &self.slots[waiting.name.slot()];
        let draft = TokenDraft { name: waiting.name, spent: 0.0, age: 0.0, cost: Some(waiting.cost) };
        let is_strict = waiting.name.limit.mode == LimitMode::Strict;
        if waiting.answer.is_closed() || self.me.is_none() || (is_strict && slot.decider != slot.post.keeper)
        {
            return; // the caller decides without an answer
        }
        match slot.decider.map(|run| self.lines.get_mut(&run)) {
            None => self.postpone(Chore::Ask(waiting), now + ASK_AGAIN, 1),
            Some(None) => {
                let receipt = self.honour(&draft, now);
                self.tell(waiting, receipt, now);
            }
            Some(Some(line)) => {
                // The request comes after those that this node has allowed by itself. A spare token stays for its retry.
                let unsent = (!is_strict).then(|| self.ledger.take_unsent(&draft.name, now)).flatten();
                let spent = unsent.map_or(0.0, |unsent| unsent.tokens);
                line.drafts.push_back((TokenDraft { spent, ..draft }, Some(waiting)));
            }
        }
    }

    /// Reports a tally's unsent tokens to the keeper, or copies the keeper's tally to its followers.
    fn send(&mut self, name: BucketName, since: Moment, now: Moment) {
        let Some(unsent) = self.ledger.take_unsent(&name, now).filter(|of| of.tokens != 0.0) else { return };
        let slot = &self.slots[name.slot()];
        if let Some(line) = slot.decider.and_then(|run| self.lines.get_mut(&run)) {
            let age = (now.saturating_sub(since) + line.round_trip() / 2).as_secs_f32();
            line.drafts.push_back((TokenDraft { name, spent: unsent.tokens, age, cost: None }, None));
        } else if unsent.is_news {
            self.lines
                .values_mut()
                .filter(|line| !line.is_down)
                .for_each(|line| line.owe(name, unsent.tokens < 0.0));
        } else {
            self.copy(name, unsent.tokens < 0.0, None);
        }
    }

    fn copy(&mut self, name: BucketName, is_lowered: bool, except: Option<RunId>) {
        for follower in self.slots[name.slot()].post.followers().filter(|run| Some(*run) != except) {
            self.lines.entry(follower).and_modify(|line| line.owe(name, is_lowered));
        }
    }

    fn read(&mut self, reading: &Reading, from: Option<RunId>, now: Moment) {
        let has_risen = self.ledger.hear(&reading.name, reading.used, reading.is_lowered, now);
        if has_risen && self.slots[reading.name.slot()].post.keeper == self.me {
            self.copy(reading.name, false, from);
        }
    }

    fn honour(&self, draft: &TokenDraft, now: Moment) -> Receipt {
        let is_strict = draft.name.limit.mode == LimitMode::Strict && draft.cost.is_some_and(|cost| cost > 0);
        self.ledger.honour(draft, if is_strict { self.price(draft.name.slot(), now) } else { Ok(1.0) }, now)
    }

    /// The tokens that a strict request pays for each that it uses: two while the slot has half of its limits.
    fn price(&self, slot: usize, now: Moment) -> Result<f64, Grant> {
        let SlotState { post, share, .. } = &self.slots[slot];
        let deputy = post.deputy.and_then(|run| self.lines.get(&run));
        match (share, deputy.map_or(Promptness::Prompt, |line| line.promptness(now))) {
            _ if post.keeper != self.me || self.me.is_none() => Err(Grant::Later),
            (StrictShare::Nothing, _) => Err(Grant::Withheld),
            _ if !self.candidates.is_complete => Err(Grant::Later),
            // What the deputy has not heard of, it could allow again.
            (_, Promptness::Late) => Err(Grant::Later),
            (StrictShare::Whole, Promptness::Prompt) => Ok(1.0),
            _ => Ok(2.0),
        }
    }

    fn book(
        &mut self,
        drafts: Vec<OpenDraft>,
        receipts: &[Receipt],
        is_latest: bool,
        trip: Duration,
        now: Moment,
    ) {
        for ((draft, _), receipt) in drafts.iter().zip(receipts).filter(|(_, of)| of.grant != Grant::Later) {
            let refill = BucketTerms::of(draft.name.limit).rate * trip.as_secs_f64() / 2.0;
            let is_follower = self.slots[draft.name.slot()].post.deputy == self.me; // its copies may be newer
            self.ledger.hear(&draft.name, receipt.used - refill, is_latest && !is_follower, now);
        }
        for ((_, waiting), receipt) in drafts.into_iter().zip(receipts) {
            if let Some(waiting) = waiting {
                self.tell(waiting, *receipt, now);
            }
        }
    }

    fn tell(&mut self, waiting: WaitingRequest, receipt: Receipt, now: Moment) {
        let terms = BucketTerms::of(waiting.name.limit);
        let decision = match receipt.grant {
            Grant::Later => return self.postpone(Chore::Ask(waiting), now + ASK_AGAIN, 1),
            Grant::Granted => judge(&terms, receipt.used, 0),
            Grant::Refused => Some(judge(&terms, receipt.used, waiting.cost))
                .filter(|of| !of.is_allowed())
                .unwrap_or(UNDECIDED),
            Grant::Withheld => UNDECIDED,
        };
        if waiting.answer.send(decision).is_err() && decision.is_allowed() {
            self.ledger.keep_spare(&waiting.name, waiting.cost, now);
        }
    }

    /// Sends drafts that got no answer to the next node. A refund is not repeated, since it may have arrived.
    fn give_up(&mut self, drafts: Vec<OpenDraft>, now: Moment) {
        for (draft, waiting) in drafts {
            if draft.spent > 0.0 {
                self.ledger.put_back(&draft.name, draft.spent, now);
            }
            self.later.entry(now).or_default().extend(waiting.map(Chore::Ask));
        }
    }
}

fn pack_drafts(to: RunId, line: &mut PeerLine, now: Moment) -> Dispatch {
    let drafts: Vec<_> = line.drafts.drain(..line.drafts.len().min(ITEMS_MAX)).collect();
    line.note_drafts_sent(now);
    let letter = Letter::Drafts(drafts.iter().map(|(draft, _)| *draft).collect());
    Dispatch {
        letter,
        timeout: line.timeout(),
        errand: Errand { to, sent: now, cargo: Cargo::Drafts(drafts) },
    }
}

/// Packs what a peer is owed. A peer that is down gets an empty message until it answers.
fn pack_readings(
    to: RunId,
    line: &mut PeerLine,
    (ledger, slots): (&Ledger, &[SlotState]),
    now: Moment,
) -> Dispatch {
    let (room, mut seeded_slots) = (if line.is_down { 0 } else { ITEMS_MAX }, Vec::new());
    while line.readings.len() < room
        && let Some((slot, only_empty)) = line.seeds.pop_first()
    {
        ledger.names(slot, only_empty, now).into_iter().for_each(|name| line.owe(name, false));
        seeded_slots.extend((!only_empty && slots[slot].share != StrictShare::Nothing).then_some(slot));
    }
    // The last slot goes whole unless it is huge, so that its share does not arrive before its buckets.
    let owed = std::iter::from_fn(|| line.readings.pop_first()).take(4 * room);
    let readings: Vec<_> =
        owed.filter_map(|(name, is_lowered)| ledger.reading(name, is_lowered, now)).collect();
    let shares =
        seeded_slots.iter().filter_map(|slot| Some((u16::try_from(*slot).ok()?, slots[*slot].share)));
    let seeded = (line.seeds.is_empty() && line.readings.is_empty()).then_some(to);
    line.note_readings_sent(now);
    let letter = Letter::Readings { readings: readings.clone(), shares: shares.collect(), seeded };
    let errand = Errand { to, sent: now, cargo: Cargo::Readings(readings, seeded_slots) };
    Dispatch { letter, timeout: READINGS_TIMEOUT, errand }
}
