//! Schedules contacts with seeds. A seed is only a number here; the host resolves and dials it.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    NodeId, NodeStatus,
    proto::{Now, Output, Protocol, Time, timers::Timer},
};

/// The interval for a seed that answers: its name may resolve differently later.
const ANSWERED: Duration = Duration::from_secs(30);
/// The cluster-wide interval for a silent seed; `SILENT_LONG` applies after `LONG`.
const SILENT: Duration = Duration::from_secs(1);
const SILENT_LONG: Duration = Duration::from_secs(2);
const LONG: Duration = Duration::from_secs(60);
/// The back-off range after refusals, each of which both sides log.
const REFUSED: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));
/// A seed's member is pinged after this much silence. If it restarts and is its own only seed, only a packet to the new
/// process reveals that it is back.
const UNHEARD: Duration = Duration::from_millis(400);

/// The result of contacting a seed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Answer {
    Member(NodeId),
    /// The seed resolves only to this node or to known members.
    NobodyElse,
    Refused,
    /// No answer, or no address at present.
    Silence,
}

#[derive(Clone, Debug)]
struct Seed {
    asked: Time,
    answer: Option<Answer>,
    /// When the kind of answer last changed.
    since: Time,
    /// Refusals in a row.
    refusals: u32,
}

/// All seeds, by the numbers that the host gave them.
#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct Seeds(BTreeMap<u64, Seed>);

impl Protocol {
    /// Whether a seed may still lead to an unknown node.
    pub(in crate::proto) fn is_any_seed_unanswered(&self) -> bool {
        let mut answers = self.swim.seeds.0.values().map(|seed| &seed.answer);
        answers.any(|answer| matches!(answer, None | Some(Answer::Refused | Answer::Silence)))
    }

    /// Adds a seed, which is contacted periodically until it is dropped.
    pub(crate) fn add_seed(&mut self, number: u64, now: Now) {
        self.enter(now);
        self.swim
            .seeds
            .0
            .insert(number, Seed { asked: now.time, answer: None, since: now.time, refusals: 0 });
        self.io.outputs.push_back(Output::AskSeed { number });
    }

    pub(crate) fn drop_seed(&mut self, number: u64) {
        self.swim.seeds.0.remove(&number);
        self.io.timers.clear(&Timer::Seed(number));
    }

    pub(in crate::proto) fn on_seed_answer(&mut self, number: u64, answer: Answer, now: Now) {
        let Some(seed) = self.swim.seeds.0.get_mut(&number) else { return };
        seed.refusals = if answer == Answer::Refused { seed.refusals.saturating_add(1) } else { 0 };
        if seed.answer.as_ref().map(std::mem::discriminant) != Some(std::mem::discriminant(&answer)) {
            seed.since = now.time;
        }
        seed.answer = Some(answer);
        match self.next_question(number, now) {
            Some(at) => self.io.timers.set(Timer::Seed(number), at.max(now.time)),
            None => self.watch_seed(number, now),
        }
    }

    /// When to contact a seed next; `None` if it leads to a connected member, which is watched instead.
    fn next_question(&mut self, number: u64, now: Now) -> Option<Time> {
        let seed = self.swim.seeds.0.get(&number)?;
        let (asked, silent) = (seed.asked, now.time.since(seed.since));
        let wait = match seed.answer.as_ref()? {
            Answer::Member(id) if self.is_here(id) => return None,
            Answer::Member(_) => SILENT,
            // When nodes start together, a name gains its addresses one by one.
            Answer::NobodyElse if !self.sync_state.is_synced() => SILENT,
            Answer::NobodyElse => ANSWERED,
            Answer::Refused => REFUSED.0.saturating_mul(1 << seed.refusals.min(7) >> 1).min(REFUSED.1),
            Answer::Silence => self.shared_out(if silent < LONG { SILENT } else { SILENT_LONG }),
        };
        Some(asked + wait + self.io.jitter(wait / 4))
    }

    pub(in crate::proto) fn ask_seed(&mut self, number: u64, now: Now) {
        let Some(seed) = self.swim.seeds.0.get(&number).filter(|_| !self.is_leaving()) else { return };
        let is_recent = now.time.since(seed.asked) < ANSWERED;
        if is_recent && matches!(&seed.answer, Some(Answer::Member(id)) if self.is_here(id)) {
            return self.watch_seed(number, now);
        }
        if let Some(seed) = self.swim.seeds.0.get_mut(&number) {
            seed.asked = now.time;
        }
        self.io.outputs.push_back(Output::AskSeed { number });
    }

    /// Whether a member is connected, or needs no connection because its neighbours in the overlay watch it.
    fn is_here(&self, id: &NodeId) -> bool {
        self.members
            .get(id)
            .is_some_and(|member| member.status == NodeStatus::Alive && (member.linked || self.has_overlay()))
    }

    /// Pings a seed's member if it has been quiet.
    fn watch_seed(&mut self, number: u64, now: Now) {
        let Some(Seed { answer: Some(Answer::Member(id)), .. }) = self.swim.seeds.0.get(&number) else {
            return;
        };
        let id = id.clone();
        if self
            .members
            .get(&id)
            .is_some_and(|member| member.linked && !member.is_heard_within(UNHEARD, now.time))
        {
            self.ask_sign_of_life(&id, now);
        }
        let next = self.shared_out(UNHEARD);
        self.io.timers.set(Timer::Seed(number), now.time + next);
    }

    /// Ends the back-off of the seeds that refused this node.
    pub(in crate::proto) fn ask_refusing_seeds(&mut self, now: Now) {
        for (number, seed) in self.swim.seeds.0.iter_mut().filter(|(_, seed)| seed.refusals > 0) {
            seed.refusals = 0;
            self.io.timers.set(Timer::Seed(*number), now.time);
        }
    }

    /// Contacts the seeds that led to a missing member, since they will lead to its replacement.
    pub(super) fn ask_seeds_of(&mut self, id: &NodeId, now: Now) {
        let of_it = |seed: &Seed| seed.answer == Some(Answer::Member(id.clone()));
        let numbers: Vec<_> =
            self.swim.seeds.0.iter().filter(|(_, seed)| of_it(seed)).map(|(number, _)| *number).collect();
        for number in numbers {
            let wait = self.first_return();
            self.io.timers.set_by(Timer::Seed(number), now.time + wait);
        }
    }
}
