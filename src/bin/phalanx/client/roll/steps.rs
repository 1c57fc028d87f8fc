//! The steps of a roll, as a state machine without I/O. Times count from the start of the roll.
//!
//! A command runs only on a backend that is drained, and only a backend that is ready returns to
//! use. The backend is then on trial: it is done once it has stayed ready under traffic, which
//! `checks` decides.
//!
//! After a failure no further backend is deployed, but the turns that are past that point finish. A
//! halt also ends those turns before their next step. After a bad release, none of their backends
//! returns to use.

mod checks;

use std::time::Duration;

use super::turn::{Stage, Turn, TurnAction};
use crate::{
    client::{
        format::{format_duration, plural},
        protocol::{RollAnswer, RollEndpoint, RollStep, RollVerdict},
    },
    report::Failure,
};

/// The interval of renewals, by which the roll learns that it has lost its claim or its agent.
pub(super) const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before a request is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(200);
const UNCONFIRMED_STATUS: &str = "is undrained, but not known to work under traffic";

#[derive(Clone, Copy)]
pub(super) struct RollSettings {
    pub(super) concurrency: usize,
    pub(super) steady_period: Duration,
    /// The timeout of each step.
    pub(super) step_timeout: Duration,
}

/// The next action of a roll. Numbers are indices of turns.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Action {
    Request(usize, RollStep),
    Renew,
    Run(usize, RollEndpoint),
    Check(usize, RollEndpoint),
    Wait,
    End,
}

/// The next action of one turn, with its time.
struct ScheduledAction {
    turn: usize,
    due_at: Duration,
    action: TurnAction,
}

/// A step that has succeeded.
pub(super) struct FinishedStep {
    pub(super) turn: usize,
    pub(super) name: &'static str,
    pub(super) elapsed: Duration,
    pub(super) text: String,
    pub(super) remarks: Vec<String>,
}

pub(super) struct Roll {
    pub(super) turns: Vec<Turn>,
    /// The steps that have not been shown yet.
    pub(super) finished: Vec<FinishedStep>,
    /// The reasons for which the roll stops, and the status of each backend that it leaves out of
    /// use.
    pub(super) failures: Vec<Failure>,
    settings: RollSettings,
    is_halted: bool,
    /// A backend has stayed ready in use.
    has_steady_backend: bool,
    /// A backend has failed after its return.
    pub(super) is_release_bad: bool,
    next_renewal_at: Duration,
}

impl Roll {
    pub(super) fn new(backends: impl Iterator<Item = String>, settings: RollSettings) -> Self {
        Self {
            turns: backends.map(Turn::new).collect(),
            finished: Vec::new(),
            failures: Vec::new(),
            settings,
            is_halted: false,
            has_steady_backend: false,
            is_release_bad: false,
            next_renewal_at: RENEWAL_INTERVAL,
        }
    }

    /// Returns the next action. The caller must report the answer to a request before it calls this
    /// again.
    pub(super) fn next(&mut self, now: Duration) -> Action {
        for index in 0..self.turns.len() {
            self.enforce_timeout(index, now);
        }
        for index in 0..self.turns.len() {
            self.wind_down(index, now);
        }
        self.begin_turn(now);

        if self.active_turns().next().is_none() {
            return Action::End;
        }
        if now >= self.next_renewal_at {
            return Action::Renew;
        }

        match self.earliest_action() {
            Some(next) if next.due_at <= now => self.start_action(next.turn, next.action),
            _ => Action::Wait,
        }
    }

    /// The action that is due first. On a tie, the earlier turn wins.
    fn earliest_action(&self) -> Option<ScheduledAction> {
        let actions = self.turns.iter().enumerate().filter_map(|(index, turn)| {
            let (due_at, action) = turn.next_action()?;
            Some(ScheduledAction {
                turn: index,
                due_at,
                action,
            })
        });
        actions.min_by_key(|scheduled| scheduled.due_at)
    }

    pub(super) fn on_answer(
        &mut self,
        index: usize,
        step: RollStep,
        answer: Result<RollAnswer, Failure>,
        now: Duration,
    ) {
        if self.turns[index].stage == Stage::Redrain {
            self.on_redrain_answer(index, answer, now);
            return;
        }

        let answer = match answer {
            Ok(answer) => answer,
            Err(failure) => return self.on_step_failed(index, step, failure, now),
        };

        match answer.verdict {
            RollVerdict::Passed | RollVerdict::Waiting if step == RollStep::Addresses => {
                self.on_addresses(index, answer, now);
            }
            RollVerdict::Passed => self.on_step_passed(index, step, answer, now),
            RollVerdict::Skipped => self.on_step_skipped(index, step, &answer, now),
            RollVerdict::Waiting => {
                self.turns[index].blocker = answer.why;
                self.turns[index].next_request_at = now + RETRY_DELAY;
            }
            _ => self.on_step_refused(index, step, answer, now),
        }
    }

    fn on_step_refused(&mut self, index: usize, step: RollStep, answer: RollAnswer, now: Duration) {
        let names_down_backends = !answer.turns.is_empty();
        if names_down_backends {
            self.on_down(&answer, now);
            return;
        }

        // During the step `Drained`, `--run` has not touched the backend yet.
        let has_returned_early = answer.is_undrained && step != RollStep::Drained;
        let cause = Failure::negative(answer.why);
        if has_returned_early {
            self.fail(cause);
            self.abandon_turn(index, "may have got requests before it was ready", now);
        } else {
            self.on_step_failed(index, step, cause, now);
        }
    }

    pub(super) fn on_renewal(&mut self, answer: Result<RollAnswer, Failure>, now: Duration) {
        self.next_renewal_at = now + RENEWAL_INTERVAL;
        if self.is_halted {
            return;
        }

        match answer {
            Ok(answer) if answer.verdict == RollVerdict::Passed => {}
            Ok(answer) => self.halt(Failure::negative(answer.why)),
            Err(failure) => self.halt(failure),
        }
    }

    /// Handles the end of a command. An error is the reason why it has failed.
    pub(super) fn on_exit(&mut self, index: usize, result: Result<(), String>, now: Duration) {
        let was_busy = std::mem::take(&mut self.turns[index].has_running_command);
        if !was_busy {
            return; // the turn has continued without this command
        }

        match (self.turns[index].stage, result) {
            (Stage::Run, Ok(())) => {
                self.record_finished_step(index, "run", "run", Vec::new(), now);
                self.turns[index].enter(Stage::Ready, now);
            }
            (Stage::Run, Err(reason)) => {
                let status = format!("has failed: --run {reason}, and it stays drained");
                self.abandon_turn(index, &status, now);
            }
            (_, Ok(())) => self.on_check_passed(index, now),
            (_, Err(reason)) => self.on_check_failed(index, &format!("--ready {reason}"), now),
        }
    }

    /// Ends the roll before its next step, after a signal that its commands have received too.
    pub(super) fn interrupt(&mut self) {
        self.halt(Failure::negative("the roll was interrupted"));
        for index in 0..self.turns.len() {
            if self.turns[index].stage == Stage::Run && self.turns[index].has_running_command {
                self.warn_of_remote_command(index);
            }
        }
    }

    fn halt(&mut self, cause: Failure) {
        self.is_halted = true;
        self.fail(cause);
    }

    /// Warns that the command may still be running: killing `ssh` does not end the remote command.
    fn warn_of_remote_command(&mut self, index: usize) {
        let backend = &self.turns[index].backend;
        let warning = format!("a remote command of --run may still be running for {backend}");
        self.fail(Failure::negative(warning));
    }

    fn start_action(&mut self, index: usize, action: TurnAction) -> Action {
        match action {
            TurnAction::Request(step) => Action::Request(index, step),
            TurnAction::Run(endpoint) => {
                self.turns[index].has_running_command = true;
                Action::Run(index, endpoint)
            }
            TurnAction::Check(endpoint) => {
                self.turns[index].has_running_command = true;
                Action::Check(index, endpoint)
            }
            TurnAction::BeginRound => Action::Request(index, RollStep::Addresses),
        }
    }

    fn on_step_passed(
        &mut self,
        index: usize,
        step: RollStep,
        mut answer: RollAnswer,
        now: Duration,
    ) {
        let next_stage = match step {
            RollStep::Room => {
                self.turns[index].endpoints = answer.turns.pop().unwrap_or_default().endpoints;
                Stage::Requesting(RollStep::Drain)
            }
            RollStep::Drain => Stage::Requesting(RollStep::Drained),
            RollStep::Drained => {
                let label = if answer.is_cut_short {
                    "out of use, but not drained,"
                } else {
                    "drained"
                };
                self.record_finished_step(index, "drain", label, answer.notes, now);
                Stage::Run
            }
            RollStep::Undrain => {
                self.turns[index].returned_at = now;
                Stage::Requesting(RollStep::InUse)
            }
            RollStep::InUse => Stage::Steady,
            RollStep::Review => return self.end_trial(index, &answer, now),
            _ => Stage::Untouched, // the drain is withdrawn
        };

        self.turns[index].enter(next_stage, now);
    }

    fn on_step_skipped(
        &mut self,
        index: usize,
        step: RollStep,
        answer: &RollAnswer,
        now: Duration,
    ) {
        match step {
            RollStep::Room => {
                let elapsed = self.turns[index].time_in_step(now);
                let text = format!("skipped: {}", answer.why);
                self.finished.push(FinishedStep {
                    turn: index,
                    name: "skip",
                    elapsed,
                    text,
                    remarks: Vec::new(),
                });
                self.turns[index].enter(Stage::Skipped, now);
            }
            RollStep::InUse | RollStep::Review => self.end_trial(index, answer, now),
            _ => self.abandon_turn(index, "stays drained", now),
        }
    }

    /// Reports a backend that has proved steady, or that another order keeps out of use. The answer
    /// names the turns to check again.
    fn end_trial(&mut self, index: usize, answer: &RollAnswer, now: Duration) {
        let is_kept_out = answer.verdict == RollVerdict::Skipped;
        let (name, text) = if is_kept_out {
            ("keep", format!("kept out: {}", answer.why))
        } else if answer.balancers == 0 {
            ("use", "returned, but no balancer sends it requests".into())
        } else {
            (
                "use",
                format!("in use at {}", plural(answer.balancers, "balancer")),
            )
        };

        if !is_kept_out {
            self.has_steady_backend = true;
        }

        let elapsed = now.saturating_sub(self.turns[index].returned_at);
        self.finished.push(FinishedStep {
            turn: index,
            name,
            elapsed,
            text,
            remarks: answer.notes.clone(),
        });
        self.recheck(index, &answer.turns, now);
    }

    fn on_step_failed(&mut self, index: usize, step: RollStep, cause: Failure, now: Duration) {
        self.fail(cause);
        if self.turns[index].stage.is_on_trial() {
            self.abandon_turn(index, UNCONFIRMED_STATUS, now);
            return;
        }

        match step {
            RollStep::Room => self.turns[index].enter(Stage::Untouched, now),
            // An order may have been given although its answer is missing.
            RollStep::Drain | RollStep::Drained => {
                self.turns[index].enter(Stage::Requesting(RollStep::Withdraw), now);
            }
            RollStep::Addresses => self.abandon_turn(index, "stays drained", now),
            _ => self.abandon_turn(index, "may stay drained", now),
        }
    }

    fn enforce_timeout(&mut self, index: usize, now: Duration) {
        // The other turns have timeouts of their own, and will free capacity.
        let awaits_capacity = self.turns[index].stage == Stage::Requesting(RollStep::Room);
        if awaits_capacity && self.active_turns().count() > 1 {
            self.turns[index].stage_started_at = now;
        }

        let turn = &self.turns[index];
        // A backend that passes `--ready` gets the time to prove steady. The timeout then only ends
        // a check that hangs.
        let timer_started_at = match (turn.stage, turn.steady_since) {
            (Stage::Ready, Some(steady_since)) => steady_since + self.settings.steady_period,
            (Stage::Steady, _) => turn.stage_started_at + self.settings.steady_period,
            _ => turn.stage_started_at,
        };
        if !turn.is_active() || now < timer_started_at + self.settings.step_timeout {
            return;
        }

        let blocker = if turn.blocker.is_empty() {
            String::new()
        } else {
            format!(" ({})", turn.blocker)
        };
        let timeout = format_duration(self.settings.step_timeout);

        match turn.stage {
            Stage::Requesting(step @ RollStep::Room) => {
                let failure = timeout_failure(&turn.backend, "has no room", &timeout, &blocker);
                self.on_step_failed(index, step, failure, now);
            }
            Stage::Requesting(step @ RollStep::Drained) => {
                let failure = timeout_failure(&turn.backend, "is not drained", &timeout, &blocker);
                self.on_step_failed(index, step, failure, now);
            }
            Stage::Run => {
                let status =
                    format!("has failed: --run was killed after {timeout}, and it stays drained");
                self.abandon_turn(index, &status, now);
                self.warn_of_remote_command(index);
            }
            Stage::Ready => {
                // The output of `--ready` says why it fails.
                let cause = if turn.endpoints.is_empty() {
                    blocker
                } else {
                    String::new()
                };
                let status = format!("is not ready within {timeout}{cause}, and stays drained");
                self.abandon_turn(index, &status, now);
            }
            Stage::Requesting(RollStep::InUse | RollStep::Review) => {
                let status = format!("is undrained, but not in use within {timeout}{blocker}");
                self.abandon_turn(index, &status, now);
            }
            Stage::Steady | Stage::Recheck => {
                let reason = format!("--ready has not passed within {timeout}");
                self.on_check_failed(index, &reason, now);
            }
            _ => {}
        }
    }

    /// After a failure, ends a turn as early as its stage allows.
    fn wind_down(&mut self, index: usize, now: Duration) {
        let turn = &mut self.turns[index];
        if self.failures.is_empty() || turn.has_running_command {
            return;
        }

        let forbids_return = self.is_halted || self.is_release_bad;
        match turn.stage {
            Stage::Requesting(RollStep::Room | RollStep::Drain) => {
                turn.enter(Stage::Untouched, now);
            }
            Stage::Requesting(RollStep::Drained) | Stage::Run => {
                turn.enter(Stage::Requesting(RollStep::Withdraw), now);
            }
            Stage::Ready | Stage::Requesting(RollStep::Undrain) if forbids_return => {
                self.abandon_turn(index, "stays drained", now);
            }
            Stage::Recheck => turn.enter(Stage::Done, now),
            stage if stage.is_on_trial() && self.is_halted => {
                self.abandon_turn(index, UNCONFIRMED_STATUS, now);
            }
            _ => {}
        }
    }

    fn begin_turn(&mut self, now: Duration) {
        // The first backend goes alone, so that a bad release affects only one.
        let concurrency = if self.has_steady_backend {
            self.settings.concurrency
        } else {
            1
        };

        // Turns start one at a time, so that each request for capacity takes the previous drain
        // into account.
        let is_another_starting =
            self.is_any_requesting(RollStep::Room) || self.is_any_requesting(RollStep::Drain);
        if !self.failures.is_empty() || is_another_starting {
            return;
        }
        if self.active_turns().count() >= concurrency {
            return;
        }

        let mut turns = self.turns.iter_mut();
        if let Some(turn) = turns.find(|turn| turn.stage == Stage::Untouched) {
            turn.enter(Stage::Requesting(RollStep::Room), now);
        }
    }

    fn is_any_requesting(&self, step: RollStep) -> bool {
        self.turns
            .iter()
            .any(|turn| turn.stage == Stage::Requesting(step))
    }

    fn active_turns(&self) -> impl Iterator<Item = &Turn> {
        self.turns.iter().filter(|turn| turn.is_active())
    }

    fn record_finished_step(
        &mut self,
        index: usize,
        name: &'static str,
        label: &str,
        remarks: Vec<String>,
        now: Duration,
    ) {
        let elapsed = self.turns[index].time_in_step(now);
        let text = format!("{label} in {:.0} s", elapsed.as_secs_f64());
        self.finished.push(FinishedStep {
            turn: index,
            name,
            elapsed,
            text,
            remarks,
        });
    }

    /// Ends a turn with its backend out of use, and records the backend's status as a failure.
    fn abandon_turn(&mut self, index: usize, status: &str, now: Duration) {
        self.turns[index].enter(Stage::OutOfUse, now);
        let message = format!("{} {status}", self.turns[index].backend);
        self.fail(Failure::negative(message));
    }

    fn fail(&mut self, cause: Failure) {
        if !self.failures.contains(&cause) {
            self.failures.push(cause);
        }
    }
}

fn timeout_failure(backend: &str, problem: &str, timeout: &str, blocker: &str) -> Failure {
    Failure::negative(format!("{backend} {problem} within {timeout}{blocker}"))
}

#[cfg(test)]
mod tests;
