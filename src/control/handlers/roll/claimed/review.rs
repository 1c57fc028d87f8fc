//! Follows the backends that a roll has returned: each must come into use, and none may go down
//! afterwards.

use super::{BegunTurn, ClaimedRoll, TurnPhase};
use crate::{
    control::{
        handlers::roll::{
            messages::{RollAnswer, RollTurn, RollVerdict, TurnStanding},
            survey::{FoundTurn, Survey},
        },
        messages::refusal::Refusal,
    },
    util::{cold::ColdSort as _, shown::listed},
};

/// The most earlier backends that the client checks again after a turn, so that a roll's commands
/// grow only in step with its pool. After the last turn it checks all.
const RECHECKED_MAX: usize = 8;

impl ClaimedRoll {
    pub(super) async fn in_use(&mut self, selector: &str) -> Result<RollAnswer, Refusal> {
        let service = self.service.clone();
        let survey = Survey::take(&service).await?;
        let phase = if self.turn(selector)?.has_read_addresses {
            TurnPhase::OnTrial
        } else {
            TurnPhase::Done
        };
        self.advance_if_used(selector, &survey, phase)
    }

    pub(super) async fn review(&mut self, selector: &str) -> Result<RollAnswer, Refusal> {
        let service = self.service.clone();
        let survey = Survey::take(&service).await?;
        if let Some(reason) = survey.gap(&self.claim.get().pools) {
            return Ok(RollAnswer::waiting(reason));
        }
        if let Some(answer) = self.stop_for_failed(&survey) {
            return Ok(answer);
        }
        let mut answer = self.advance_if_used(selector, &survey, TurnPhase::Done)?;
        if answer.verdict != RollVerdict::Waiting {
            answer.turns = self.take_rechecks(selector, &survey)?;
        }
        Ok(answer)
    }

    /// The answer that stops the roll if a backend that was in use after its deploy is down now.
    pub(super) fn stop_for_failed(&mut self, survey: &Survey<'_>) -> Option<RollAnswer> {
        let mut turns = Vec::new();
        let mut first_cause = None;
        for turn in self
            .turns
            .values_mut()
            .filter(|it| matches!(it.phase, TurnPhase::OnTrial | TurnPhase::Done))
        {
            let Some(cause) = why_down(&turn.found, survey) else {
                continue;
            };
            first_cause.get_or_insert(cause);
            turn.phase = TurnPhase::Failed;
            turns.push(RollTurn {
                standing: TurnStanding::Down,
                ..turn.found.turn.clone()
            });
        }
        let names = listed(turns.iter().map(|turn| &turn.backend));
        let reason = format!(
            "the release seems bad: {names} went down after the deploy ({})",
            first_cause?
        );
        Some(RollAnswer {
            turns,
            ..RollAnswer::stopped(reason)
        })
    }

    /// Lets a turn enter `phase` once every balancer uses its backend. A backend that another order
    /// keeps out is forgotten.
    fn advance_if_used(
        &mut self,
        selector: &str,
        survey: &Survey<'_>,
        phase: TurnPhase,
    ) -> Result<RollAnswer, Refusal> {
        let turn = self.turn_mut(selector)?;
        let answer = use_of(&turn.found, survey);
        match answer.verdict {
            RollVerdict::Passed => turn.phase = phase,
            RollVerdict::Skipped => _ = self.turns.remove(selector),
            _ => {}
        }
        Ok(answer)
    }

    /// The earlier turns that have gone longest without a check, with their present addresses.
    fn take_rechecks(
        &mut self,
        selector: &str,
        survey: &Survey<'_>,
    ) -> Result<Vec<RollTurn>, Refusal> {
        let max = if self.begun < self.claim.get().total {
            RECHECKED_MAX
        } else {
            usize::MAX
        };
        let is_earlier = |turn: &&mut BegunTurn| {
            turn.phase == TurnPhase::Done
                && turn.found.turn.backend != selector
                && survey.foreign_order(&turn.found.servers).is_none()
        };
        let mut earlier: Vec<_> = self.turns.values_mut().filter(is_earlier).collect();
        earlier.cold_sort_by_key(|turn| turn.checked_at);
        let mut turns = Vec::new();
        for turn in earlier.into_iter().take(max) {
            turn.checked_at = self.begun;
            let endpoints = survey.endpoints(&turn.found, &self.scope)?.accepted;
            turns.push(RollTurn {
                endpoints,
                ..turn.found.turn.clone()
            });
        }
        Ok(turns)
    }
}

/// Passes if every balancer uses a turn's backend, and skips if somebody else keeps it out.
fn use_of(resolved: &FoundTurn, survey: &Survey<'_>) -> RollAnswer {
    if survey.has_left_source(&resolved.servers) {
        return RollAnswer::waiting(left_source(resolved));
    }
    if let Some(reason) = survey.foreign_order(&resolved.servers) {
        return RollAnswer::new(RollVerdict::Skipped, reason);
    }
    if let Some(reason) = survey.gap(&resolved.pools()) {
        return RollAnswer::waiting(reason);
    }
    let usage = survey.usage_of(resolved);
    if let Some(blocker) = usage.obstacles().next() {
        return RollAnswer::waiting(blocker);
    }
    // Without any balancer for its pools, as before the first is set up, nothing could ever use the
    // backend.
    let is_expected = resolved.usage.has_balancer || survey.has_balancer_of(&resolved.pools());
    if is_expected && !usage.is_used() {
        return RollAnswer::waiting(
            usage
                .set_aside
                .first()
                .map_or("no balancer has it", String::as_str),
        );
    }
    let notes = [usage.backups, usage.set_aside].concat();
    RollAnswer {
        balancers: usage.users.len(),
        notes,
        ..RollAnswer::passed()
    }
}

/// Says why a backend that was in use is down. An operator's order is no failure.
fn why_down(resolved: &FoundTurn, survey: &Survey<'_>) -> Option<String> {
    // A service that dies leaves its registry, and its source then drains and removes it.
    if survey.has_left_source(&resolved.servers) {
        return Some(left_source(resolved));
    }
    if survey.foreign_order(&resolved.servers).is_some() {
        return None;
    }
    if !survey.knows(resolved) {
        return Some(format!(
            "neither the shared list nor a balancer has {}",
            resolved.turn.backend
        ));
    }
    survey.usage_of(resolved).failing.into_iter().next()
}

fn left_source(resolved: &FoundTurn) -> String {
    format!("{} has left its source", resolved.turn.backend)
}
