//! The steps of a roll, as a state machine without I/O. Times count from the start of the roll.
//!
//! A command runs only on a backend that is drained, and only a backend that is ready returns. After a failure no further
//! backend is deployed, but those that are past that point finish. A halt also ends those before their next step.

use std::time::Duration;

use crate::{
    client::{
        protocol::{RollAnswer, RollEndpoint, RollStep, RollVerdict},
        show::{plural, span},
    },
    report::Failure,
};

/// The interval of `--ready`, and of renewals, by which the roll learns that its claim or its agent is gone.
const SECOND: Duration = Duration::from_secs(1);
/// The pause before a question is repeated.
const POLL: Duration = Duration::from_millis(200);
/// After a halt, a backend that is undrained already gets this long to come into use.
const GRACE: Duration = Duration::from_secs(5);
const UNCONFIRMED: &str = "is undrained, but not known to be in use";

#[derive(Clone, Copy)]
pub(super) struct Pace {
    pub(super) at_once: usize,
    pub(super) steady: Duration,
    /// The limit of each step.
    pub(super) limit: Duration,
}

/// The next thing to do. Numbers are indices of turns.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Action {
    Ask(usize, RollStep),
    Renew,
    Run(usize, RollEndpoint),
    Check(usize, RollEndpoint),
    Pause,
    End,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// The backend is as it was.
    Untouched,
    Asking(RollStep),
    Run,
    Ready,
    Done,
    Skipped,
    /// The roll has left the backend out of use, or may have.
    Out,
}

pub(super) struct Turn {
    pub(super) backend: String,
    pub(super) stage: Stage,
    /// The beginning of the step.
    since: Duration,
    /// The last reason for which the step has not passed.
    pub(super) obstacle: String,
    /// A command of the turn runs. It must be killed if this turns false before its end.
    pub(super) is_busy: bool,
    due: Duration,
    endpoints: Vec<RollEndpoint>,
    /// The endpoints that have passed `--ready` in this round.
    checked: usize,
    ready_since: Option<Duration>,
}

/// A step that has ended well.
pub(super) struct FinishedStep {
    pub(super) turn: usize,
    pub(super) name: &'static str,
    pub(super) took: Duration,
    pub(super) text: String,
    pub(super) notes: Vec<String>,
}

pub(super) struct Roll {
    pub(super) turns: Vec<Turn>,
    /// The steps that have not been shown yet.
    pub(super) finished: Vec<FinishedStep>,
    /// The reasons for which the roll stops, and what it leaves behind.
    pub(super) failures: Vec<Failure>,
    pace: Pace,
    halted_at: Option<Duration>,
    renewal_due: Duration,
}

impl Roll {
    pub(super) fn new(backends: impl Iterator<Item = String>, pace: Pace) -> Self {
        let turns = backends.map(Turn::new).collect();
        Self { turns, finished: Vec::new(), failures: Vec::new(), pace, halted_at: None, renewal_due: SECOND }
    }

    /// The caller must report the answer to a question before it calls this again.
    pub(super) fn next(&mut self, now: Duration) -> Action {
        for at in 0..self.turns.len() {
            self.enforce_limit(at, now);
        }
        for at in 0..self.turns.len() {
            self.obey_stop(at, now);
        }
        self.begin_turn(now);
        if self.active().next().is_none() {
            return Action::End;
        }
        if now >= self.renewal_due {
            return Action::Renew;
        }
        let due = (0..self.turns.len()).filter(|at| self.is_due(*at, now));
        let Some(at) = due.min_by_key(|at| self.turns[*at].due) else { return Action::Pause };
        self.turns[at].act(at, now)
    }

    pub(super) fn on_answer(&mut self, at: usize, answer: Result<RollAnswer, Failure>, now: Duration) {
        let Stage::Asking(step) = self.turns[at].stage else { return };
        match answer {
            Ok(answer) => match answer.verdict {
                RollVerdict::Passed => self.pass(at, step, answer, now),
                RollVerdict::Skipped => self.skip(at, step, &answer.why, now),
                RollVerdict::Waiting => {
                    self.turns[at].obstacle = answer.why;
                    self.turns[at].due = now + POLL;
                }
                _ => self.fail_step(at, step, Failure::no(answer.why), now),
            },
            Err(failure) => self.fail_step(at, step, failure, now),
        }
    }

    pub(super) fn on_renewal(&mut self, answer: Result<RollAnswer, Failure>, now: Duration) {
        self.renewal_due = now + SECOND;
        match answer {
            _ if self.halted_at.is_some() => {}
            Ok(answer) if answer.verdict == RollVerdict::Passed => {}
            Ok(answer) => self.halt(Failure::no(answer.why), now),
            Err(failure) => self.halt(failure, now),
        }
    }

    /// Takes the end of a command, or the reason why it has failed.
    pub(super) fn on_exit(&mut self, at: usize, result: Result<(), String>, now: Duration) {
        let turn = &mut self.turns[at];
        turn.is_busy = false;
        match (turn.stage, result) {
            (Stage::Run, Ok(())) => {
                self.finish(at, "run", self.turns[at].timed("run", now), Vec::new(), now);
                self.turns[at].enter(Stage::Ready, now);
            }
            (Stage::Run, Err(fault)) => {
                self.leave(at, &format!("has failed: --run {fault}, and it stays drained"));
            }
            (Stage::Ready, Ok(())) => self.pass_check(at, now),
            (Stage::Ready, Err(fault)) => {
                turn.obstacle = format!("--ready {fault}");
                turn.checked = 0;
                turn.ready_since = None;
            }
            _ => {}
        }
    }

    /// Ends the roll before its next step, as after a signal.
    pub(super) fn halt(&mut self, cause: Failure, now: Duration) {
        self.halted_at.get_or_insert(now);
        self.fail(cause);
    }

    fn pass(&mut self, at: usize, step: RollStep, mut answer: RollAnswer, now: Duration) {
        let next = match step {
            RollStep::Room => {
                self.turns[at].endpoints = answer.turns.pop().unwrap_or_default().endpoints;
                Stage::Asking(RollStep::Drain)
            }
            RollStep::Drain => Stage::Asking(RollStep::Drained),
            RollStep::Drained => {
                self.finish(at, "drain", self.turns[at].timed("drained", now), answer.notes, now);
                Stage::Run
            }
            RollStep::Undrain => Stage::Asking(RollStep::InUse),
            RollStep::InUse => {
                let text = format!("in use at {}", plural(answer.balancers, "balancer"));
                self.finish(at, "use", text, answer.notes, now);
                Stage::Done
            }
            _ => Stage::Untouched, // the drain is withdrawn
        };
        self.turns[at].enter(next, now);
    }

    fn skip(&mut self, at: usize, step: RollStep, why: &str, now: Duration) {
        match step {
            RollStep::Room => {
                self.finish(at, "skip", format!("skipped: {why}"), Vec::new(), now);
                self.turns[at].enter(Stage::Skipped, now);
            }
            RollStep::InUse => {
                self.finish(at, "keep", format!("kept out: {why}"), Vec::new(), now);
                self.turns[at].enter(Stage::Done, now);
            }
            _ => self.leave(at, "stays drained"),
        }
    }

    fn fail_step(&mut self, at: usize, step: RollStep, cause: Failure, now: Duration) {
        self.fail(cause);
        match step {
            RollStep::Room => self.turns[at].enter(Stage::Untouched, now),
            // An order may have been given although its answer is missing.
            RollStep::Drain | RollStep::Drained => {
                self.turns[at].enter(Stage::Asking(RollStep::Withdraw), now);
            }
            RollStep::InUse => self.leave(at, UNCONFIRMED),
            _ => self.leave(at, "may stay drained"),
        }
    }

    fn pass_check(&mut self, at: usize, now: Duration) {
        let turn = &mut self.turns[at];
        turn.checked += 1;
        if turn.checked < turn.endpoints.len() {
            return;
        }
        turn.checked = 0;
        turn.obstacle = format!("--ready has not passed for {}", span(self.pace.steady));
        let ready_since = *turn.ready_since.get_or_insert(now);
        if now >= ready_since + self.pace.steady {
            self.finish(at, "ready", self.turns[at].timed("ready", now), Vec::new(), now);
            self.turns[at].enter(Stage::Asking(RollStep::Undrain), now);
        }
    }

    fn enforce_limit(&mut self, at: usize, now: Duration) {
        // The other turns have limits of their own, and will make room.
        if self.turns[at].stage == Stage::Asking(RollStep::Room) && self.active().count() > 1 {
            self.turns[at].since = now;
        }
        let turn = &self.turns[at];
        // A backend that passes `--ready` gets the time to prove steady. The limit then only ends a check that hangs.
        let since = turn.ready_since.map_or(turn.since, |ready_since| ready_since + self.pace.steady);
        if !turn.is_active() || now < since + self.pace.limit {
            return;
        }
        let obstacle = if turn.obstacle.is_empty() { String::new() } else { format!(" ({})", turn.obstacle) };
        let limit = span(self.pace.limit);
        let late = |what: &str| Failure::no(format!("{} {what} within {limit}{obstacle}", turn.backend));
        match turn.stage {
            Stage::Asking(step @ RollStep::Room) => self.fail_step(at, step, late("has no room"), now),
            Stage::Asking(step @ RollStep::Drained) => self.fail_step(at, step, late("is not drained"), now),
            Stage::Run => {
                self.leave(at, &format!("has failed: --run was killed after {limit}, and it stays drained"));
            }
            Stage::Ready => self.leave(at, &format!("is not ready within {limit}, and stays drained")),
            Stage::Asking(RollStep::InUse) => {
                self.leave(at, &format!("is undrained, but not in use within {limit}{obstacle}"));
            }
            _ => {}
        }
    }

    fn obey_stop(&mut self, at: usize, now: Duration) {
        let turn = &mut self.turns[at];
        if self.failures.is_empty() || turn.is_busy {
            return;
        }
        match (turn.stage, self.halted_at) {
            (Stage::Asking(RollStep::Room | RollStep::Drain), _) => turn.enter(Stage::Untouched, now),
            (Stage::Asking(RollStep::Drained) | Stage::Run, _) => {
                turn.enter(Stage::Asking(RollStep::Withdraw), now);
            }
            (Stage::Ready | Stage::Asking(RollStep::Undrain), Some(_)) => self.leave(at, "stays drained"),
            (Stage::Asking(RollStep::InUse), Some(halted_at)) if now >= halted_at + GRACE => {
                self.leave(at, UNCONFIRMED);
            }
            _ => {}
        }
    }

    fn begin_turn(&mut self, now: Duration) {
        // The first backend goes alone, so that a bad release takes only one.
        let has_first = self.turns.iter().any(|turn| turn.stage == Stage::Done);
        let at_once = if has_first { self.pace.at_once } else { 1 };
        let is_beginning = self.is_any_at(RollStep::Room) || self.is_any_at(RollStep::Drain);
        if !self.failures.is_empty() || is_beginning || self.active().count() >= at_once {
            return;
        }
        if let Some(turn) = self.turns.iter_mut().find(|turn| turn.stage == Stage::Untouched) {
            turn.enter(Stage::Asking(RollStep::Room), now);
        }
    }

    fn is_due(&self, at: usize, now: Duration) -> bool {
        let turn = &self.turns[at];
        turn.is_active() && !turn.is_busy && (turn.due <= now || turn.checked > 0)
    }

    fn is_any_at(&self, step: RollStep) -> bool {
        self.turns.iter().any(|turn| turn.stage == Stage::Asking(step))
    }

    fn active(&self) -> impl Iterator<Item = &Turn> {
        self.turns.iter().filter(|turn| turn.is_active())
    }

    fn finish(&mut self, at: usize, name: &'static str, text: String, notes: Vec<String>, now: Duration) {
        let took = self.turns[at].time_in_step(now);
        self.finished.push(FinishedStep { turn: at, name, took, text, notes });
    }

    fn leave(&mut self, at: usize, fate: &str) {
        self.turns[at].stage = Stage::Out;
        self.turns[at].is_busy = false;
        self.fail(Failure::no(format!("{} {fate}", self.turns[at].backend)));
    }

    fn fail(&mut self, cause: Failure) {
        if !self.failures.contains(&cause) {
            self.failures.push(cause);
        }
    }
}

impl Turn {
    const fn new(backend: String) -> Self {
        Self {
            backend,
            stage: Stage::Untouched,
            since: Duration::ZERO,
            obstacle: String::new(),
            is_busy: false,
            due: Duration::ZERO,
            endpoints: Vec::new(),
            checked: 0,
            ready_since: None,
        }
    }

    pub(super) const fn is_active(&self) -> bool {
        matches!(self.stage, Stage::Asking(_) | Stage::Run | Stage::Ready)
    }

    pub(super) const fn time_in_step(&self, now: Duration) -> Duration {
        now.saturating_sub(self.since)
    }

    /// The text of a step that ends now.
    fn timed(&self, what: &str, now: Duration) -> String {
        format!("{what} in {:.0} s", self.time_in_step(now).as_secs_f64())
    }

    fn enter(&mut self, stage: Stage, now: Duration) {
        self.stage = stage;
        self.since = now;
        self.due = now;
        self.obstacle.clear();
        self.ready_since = None;
    }

    fn act(&mut self, at: usize, now: Duration) -> Action {
        if let Stage::Asking(step) = self.stage {
            return Action::Ask(at, step);
        }
        self.is_busy = true;
        let endpoint = self.endpoints.get(self.checked).cloned().unwrap_or_default();
        if self.stage == Stage::Run {
            return Action::Run(at, endpoint);
        }
        if self.checked == 0 {
            self.due = now + SECOND;
        }
        Action::Check(at, endpoint)
    }
}

#[cfg(test)]
mod tests;
