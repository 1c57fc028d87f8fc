//! Follows the backends that a roll has returned: each must come into use, and none may go down
//! afterwards.

use phalanx_proto::util::display::short_list;

use super::{ClaimedRoll, StartedTurn, TurnPhase};
use crate::control::{
    handlers::roll::{
        fleet_servers::{FleetServers, ResolvedTurn},
        messages::{RollAnswer, RollTurn, RollVerdict, TurnStanding},
    },
    messages::refusal::Refusal,
};

/// The maximum number of earlier backends that the client checks again after a turn, so that a
/// roll's commands grow only in proportion to its pool. After the last turn the client checks all.
const RECHECKED_MAX: usize = 8;

impl ClaimedRoll {
    pub(super) async fn check_in_use(&mut self, selector: &str) -> Result<RollAnswer, Refusal> {
        let service = self.service.clone();
        let fleet_servers = FleetServers::read(&service, &self.params).await?;

        let turn = self.turn(selector)?;
        let phase = if turn.has_read_addresses {
            TurnPhase::BeingChecked
        } else {
            TurnPhase::Done
        };
        self.advance_if_used(selector, &fleet_servers, phase)
    }

    pub(super) async fn review(&mut self, selector: &str) -> Result<RollAnswer, Refusal> {
        let service = self.service.clone();
        let fleet_servers = FleetServers::read(&service, &self.params).await?;
        if let Some(reason) = fleet_servers.incomplete_reason(&self.claim.get().pools) {
            return Ok(RollAnswer::waiting(reason));
        }
        if let Some(answer) = self.stop_if_backend_failed(&fleet_servers) {
            return Ok(answer);
        }

        let mut answer = self.advance_if_used(selector, &fleet_servers, TurnPhase::Done)?;
        if answer.verdict != RollVerdict::Waiting {
            answer.turns = self.take_rechecks(selector, &fleet_servers)?;
        }
        Ok(answer)
    }

    /// The answer that stops the roll if a backend that was in use after its deploy is down now.
    pub(super) fn stop_if_backend_failed(
        &mut self,
        fleet_servers: &FleetServers<'_>,
    ) -> Option<RollAnswer> {
        let mut turns = Vec::new();
        let mut first_cause = None;
        for turn in self.turns.values_mut() {
            if !matches!(turn.phase, TurnPhase::BeingChecked | TurnPhase::Done) {
                continue;
            }
            let Some(cause) = down_reason(&turn.resolved, fleet_servers) else {
                continue;
            };

            first_cause.get_or_insert(cause);
            turn.phase = TurnPhase::Failed;
            turns.push(RollTurn {
                standing: TurnStanding::Down,
                ..turn.resolved.turn.clone()
            });
        }

        let cause = first_cause?;
        let names = short_list(turns.iter().map(|turn| &turn.backend));
        let reason = format!("the release seems bad: {names} went down after the deploy ({cause})");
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
        fleet_servers: &FleetServers<'_>,
        phase: TurnPhase,
    ) -> Result<RollAnswer, Refusal> {
        let turn = self.turn_mut(selector)?;
        let answer = usage_answer(&turn.resolved, fleet_servers);
        if answer.verdict == RollVerdict::Passed {
            turn.phase = phase;
        } else if answer.verdict == RollVerdict::Skipped {
            self.turns.remove(selector);
        }
        Ok(answer)
    }

    /// The earlier turns that have gone longest without a check, with their current addresses.
    fn take_rechecks(
        &mut self,
        selector: &str,
        fleet_servers: &FleetServers<'_>,
    ) -> Result<Vec<RollTurn>, Refusal> {
        let is_last_turn = self.turns_started >= self.claim.get().total;
        let max = if is_last_turn {
            usize::MAX
        } else {
            RECHECKED_MAX
        };

        let mut earlier_turns: Vec<_> = self
            .turns
            .values_mut()
            .filter(|turn| can_recheck(turn, selector, fleet_servers))
            .collect();
        earlier_turns.sort_by_key(|turn| turn.checked_at_turn);

        let mut turns = Vec::new();
        for turn in earlier_turns.into_iter().take(max) {
            turn.checked_at_turn = self.turns_started;
            let endpoints = fleet_servers.endpoints(&turn.resolved, &self.scope)?;
            turns.push(RollTurn {
                endpoints: endpoints.accepted,
                ..turn.resolved.turn.clone()
            });
        }

        Ok(turns)
    }
}

/// Whether a turn other than that of `selector` is done, and nobody else keeps its backend out.
fn can_recheck(turn: &StartedTurn, selector: &str, fleet_servers: &FleetServers<'_>) -> bool {
    let resolved = &turn.resolved;
    turn.phase == TurnPhase::Done
        && resolved.turn.backend != selector
        && fleet_servers.foreign_order(&resolved.servers).is_none()
}

/// Passes if every balancer uses a turn's backend, and skips if somebody else keeps it out.
fn usage_answer(resolved: &ResolvedTurn, fleet_servers: &FleetServers<'_>) -> RollAnswer {
    if fleet_servers.has_left_source(&resolved.servers) {
        return RollAnswer::waiting(left_source_message(resolved));
    }
    if let Some(reason) = fleet_servers.foreign_order(&resolved.servers) {
        return RollAnswer::new(RollVerdict::Skipped, reason);
    }
    if let Some(reason) = fleet_servers.incomplete_reason(&resolved.pools()) {
        return RollAnswer::waiting(reason);
    }
    if let Some(reason) = fleet_servers.lost_drain_reason(&resolved.servers) {
        return RollAnswer::waiting(reason);
    }

    let usage = fleet_servers.usage_of(resolved);
    if let Some(blocker) = usage.obstacles().next() {
        return RollAnswer::waiting(blocker);
    }

    // Without any balancer for its pools, as before the first is set up, nothing could ever use the
    // backend.
    let is_expected =
        resolved.usage.has_balancer || fleet_servers.has_balancer_of(&resolved.pools());
    if is_expected && !usage.is_used() {
        let reason = usage.set_aside.first();
        return RollAnswer::waiting(reason.map_or("no balancer has it", String::as_str));
    }

    let notes = [usage.backups, usage.set_aside].concat();
    RollAnswer {
        balancers: usage.users.len(),
        notes,
        ..RollAnswer::passed()
    }
}

/// The reason why a backend that was in use is down. An operator's order is not a failure.
fn down_reason(resolved: &ResolvedTurn, fleet_servers: &FleetServers<'_>) -> Option<String> {
    // A service that dies leaves its registry, and its source then drains and removes it.
    if fleet_servers.has_left_source(&resolved.servers) {
        return Some(left_source_message(resolved));
    }
    if fleet_servers.foreign_order(&resolved.servers).is_some() {
        return None;
    }

    if !fleet_servers.has_server_of(resolved) {
        return Some(format!(
            "neither the shared list nor a balancer has {}",
            resolved.turn.backend
        ));
    }

    fleet_servers.usage_of(resolved).failing.into_iter().next()
}

fn left_source_message(resolved: &ResolvedTurn) -> String {
    format!("{} has left its source", resolved.turn.backend)
}
