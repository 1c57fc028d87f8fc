//! Evaluates the results of `--ready`: before a backend's return, under traffic, and after later
//! turns.

use std::{collections::VecDeque, time::Duration};

use super::{Roll, UNCONFIRMED_STATUS};
use crate::{
    client::{
        format::format_duration,
        protocol::{RollAnswer, RollStep, RollTurn, RollVerdict},
        roll::turn::Stage,
    },
    report::Failure,
};

impl Roll {
    /// Begins a round with the addresses of this answer.
    pub(super) fn on_addresses(&mut self, index: usize, mut answer: RollAnswer, now: Duration) {
        let turn = &mut self.turns[index];
        match answer.turns.pop() {
            Some(RollTurn { endpoints, .. }) if endpoints != turn.endpoints => {
                turn.endpoints = endpoints;
                // Checks that have passed at the old address prove nothing about the new one.
                match turn.stage {
                    Stage::Steady => turn.steady_since = Some(now),
                    Stage::Requesting(RollStep::Review) => turn.enter(Stage::Steady, now),
                    _ => turn.steady_since = None,
                }
            }
            None if turn.stage == Stage::Ready => {
                turn.blocker = answer.why;
                turn.steady_since = None;
                turn.endpoints.clear();
            }
            // A backend in use is checked at its last addresses, where balancers may still send
            // requests.
            _ => {}
        }

        let checks = turn
            .endpoints
            .iter()
            .map(|endpoint| (index, endpoint.clone()))
            .collect();
        turn.begin_round(checks, now);
    }

    /// Ends a turn with a round over these earlier turns. Balancers without checks would not notice
    /// that one of their backends has died.
    pub(super) fn recheck(&mut self, index: usize, earlier: &[RollTurn], now: Duration) {
        let mut checks = VecDeque::new();
        for turn in earlier {
            let Some(owner) = self.index_of(&turn.backend) else {
                continue;
            };

            for endpoint in &turn.endpoints {
                checks.push_back((owner, endpoint.clone()));
            }
        }

        let turn = &mut self.turns[index];
        let stage = if checks.is_empty() {
            Stage::Done
        } else {
            Stage::Recheck
        };
        turn.enter(stage, now);
        turn.begin_round(checks, now);
    }

    pub(super) fn on_check_passed(&mut self, index: usize, now: Duration) {
        let steady_period = self.settings.steady_period;
        let turn = &mut self.turns[index];
        if turn.stage == Stage::Recheck {
            // The timeout applies to each check, because the last turn checks every backend.
            turn.stage_started_at = now;
        }

        let Some(round_started_at) = turn.on_check_passed() else {
            return;
        };

        match turn.stage {
            Stage::Ready => {
                turn.blocker = format!(
                    "--ready has not passed for {}",
                    format_duration(steady_period)
                );

                let steady_since = *turn.steady_since.get_or_insert(now);
                if now >= steady_since + steady_period {
                    self.record_finished_step(index, "ready", "ready", Vec::new(), now);
                    self.turns[index].enter(Stage::Requesting(RollStep::Undrain), now);
                }
            }
            Stage::Steady => {
                // A check that began earlier could have missed a death at the end of the steady
                // period.
                let has_proved_steady = turn
                    .steady_since
                    .is_some_and(|since| round_started_at >= since + steady_period);
                if has_proved_steady {
                    turn.enter(Stage::Requesting(RollStep::Review), now);
                }
            }
            Stage::Recheck => turn.enter(Stage::Done, now),
            _ => {}
        }
    }

    pub(super) fn on_check_failed(&mut self, index: usize, reason: &str, now: Duration) {
        let turn = &mut self.turns[index];
        let owner = turn.on_check_failed().unwrap_or(index);

        if turn.stage == Stage::Ready {
            turn.blocker = reason.into();
            turn.steady_since = None;
            return;
        }

        // A recheck concerns earlier turns, so this one is done whatever the result.
        let is_recheck = turn.stage == Stage::Recheck;
        if is_recheck {
            turn.enter(Stage::Done, now);
        }

        // The signal that has halted the roll has also ended the check, which thus proves nothing.
        if self.is_halted {
            if !is_recheck {
                self.abandon_turn(index, UNCONFIRMED_STATUS, now);
            }
            return;
        }

        let failed_turn = &self.turns[owner];
        let seconds = now.saturating_sub(failed_turn.returned_at).as_secs();
        let message = format!(
            "the release seems bad: {} failed {seconds} s after its return ({reason})",
            failed_turn.backend
        );
        self.fail(Failure::negative(message));
        self.on_bad_release(owner, now);
    }

    /// Handles an answer that names backends which are down after their return to use.
    pub(super) fn on_down(&mut self, answer: &RollAnswer, now: Duration) {
        self.fail(Failure::negative(&answer.why));
        for turn in &answer.turns {
            if let Some(index) = self.index_of(&turn.backend) {
                self.on_bad_release(index, now);
            }
        }
    }

    pub(super) fn on_redrain_answer(
        &mut self,
        index: usize,
        answer: Result<RollAnswer, Failure>,
        now: Duration,
    ) {
        if answer.is_ok_and(|answer| answer.verdict == RollVerdict::Passed) {
            self.abandon_turn(index, "is drained again", now);
        } else {
            let status = "could not be drained again, and may still get requests";
            self.abandon_turn(index, status, now);
        }
    }

    /// Handles a backend that has failed after its return. Only a backend that has not proved
    /// steady yet is drained again: the capacity that an earlier turn used has gone to later turns,
    /// and a fault that all backends share would empty the pool.
    fn on_bad_release(&mut self, index: usize, now: Duration) {
        self.is_release_bad = true;
        match self.turns[index].stage {
            Stage::Redrain | Stage::OutOfUse => {}
            stage if stage.is_on_trial() => self.turns[index].enter(Stage::Redrain, now),
            _ => self.abandon_turn(index, "is not drained, and may still get requests", now),
        }
    }

    fn index_of(&self, backend: &str) -> Option<usize> {
        self.turns.iter().position(|turn| turn.backend == backend)
    }
}
