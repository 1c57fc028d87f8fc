//! Handlers for the requests of `phalanx roll`. The client runs the commands and requests the steps
//! in order. A roll deploys to one backend after another, and each backend's part is called its
//! turn.
//!
//! `fleet_servers` reads the backends, and `endpoints` chooses their addresses. `plan` orders the
//! turns, `floor_check` checks the floors, and `claim` keeps other rolls out. `claimed` performs
//! the steps.

mod claim;
mod claimed;
mod close_timer;
mod endpoints;
mod fleet_servers;
mod floor_check;
/// `docs/control-socket.md` describes the requests.
pub(in crate::control) mod messages;
mod plan;

use std::collections::BTreeSet;

use phalanx_proto::util::display;

use self::{
    claim::WrittenClaim,
    endpoints::RollScope,
    fleet_servers::{FleetServers, ResolvedTurn},
    floor_check::FloorForecast,
    messages::{RollAnswer, RollStep, RollTerms, RollVerdict},
};
pub(in crate::control) use self::{
    claim::{abandoned_drains, running},
    claimed::ClaimedRoll,
};
use crate::{
    control::{Service, messages::refusal::Refusal},
    lb::{
        drain::Drain,
        roll_claim::{ClaimAttempt, RollClaim},
    },
};

/// The maximum number of characters of a user's name in the author of a drain.
const AUTHOR_LENGTH_MAX: usize = 120;

/// Answers `plan-roll`. Its notes name the rolls that would keep this one out.
pub(super) async fn plan(service: &Service, params: &RollTerms) -> Result<RollAnswer, Refusal> {
    let fleet = service.fleet()?;
    let scope = RollScope::new(fleet, params.pool.clone());
    let (answer, pools) = build_plan(service, params, &scope).await?;

    let rivals = running(service.cluster())
        .into_iter()
        .filter(|rival| !rival.pools.is_disjoint(&pools));
    Ok(RollAnswer {
        notes: rivals.map(|rival| rival.progress()).collect(),
        ..answer
    })
}

/// Makes one attempt to claim the pools of a roll, which it puts into `claimed` if it wins.
pub(super) async fn claim(
    service: &Service,
    params: RollTerms,
    claimed: &mut Option<ClaimedRoll>,
) -> Result<RollAnswer, Refusal> {
    claim::check_operator(service.cluster())?;

    let fleet = service.fleet()?;
    let scope = RollScope::new(fleet, params.pool.clone());
    let (answer, pools) = build_plan(service, &params, &scope).await?;
    if answer.verdict != RollVerdict::Passed {
        return Ok(answer);
    }

    let who = display::truncated(&params.who, AUTHOR_LENGTH_MAX);
    let claim = RollClaim {
        pools,
        who,
        why: params.why.clone(),
        total: answer.turns.len(),
        ..RollClaim::default()
    };
    let claim = WrittenClaim::write(service.cluster(), claim)?;

    match claim.contest(params.skip_lost).await? {
        ClaimAttempt::Won => {
            let roll = ClaimedRoll::begin(service, params, scope, claim)?;
            *claimed = Some(roll);
            Ok(answer)
        }
        ClaimAttempt::Undecided(reason) => {
            claim.back_off().await;
            Ok(RollAnswer::waiting(reason))
        }
        ClaimAttempt::Lost(rival) => {
            let reason = format!(
                "{}; wait for its end; nothing was changed",
                rival.progress()
            );
            Ok(RollAnswer::stopped(reason))
        }
    }
}

/// Answers `roll-step`.
pub(in crate::control) async fn step(
    roll: Option<&mut ClaimedRoll>,
    step: RollStep,
    selector: &str,
) -> Result<RollAnswer, Refusal> {
    let Some(roll) = roll else {
        let reason = "this connection has no roll; send claim-roll first".to_owned();
        return Err(reason.into());
    };

    roll.step(step, selector).await
}

/// The answer with a roll's turns, and the pools that they touch.
async fn build_plan(
    service: &Service,
    params: &RollTerms,
    scope: &RollScope,
) -> Result<(RollAnswer, BTreeSet<String>), Refusal> {
    // The roll's reason must be valid in a drain order.
    let sample_drain = Drain::new("", "", &params.why);
    sample_drain.validate()?;

    // A node that is not in sync may be missing a listed pool, which the scope would then leave to
    // the balancers.
    let was_current = service.fleet()?.is_current();
    let fleet_servers = FleetServers::read(service, params).await?;
    let resolved = plan::turns(service, &fleet_servers, params, scope).await;
    let pools: BTreeSet<_> = if let Ok(turns) = &resolved {
        turns.iter().flat_map(ResolvedTurn::pools).collect()
    } else {
        let requested_pool = params.pool.clone().unwrap_or_default();
        [requested_pool].into()
    };

    // An incomplete view may be the cause of an error, so the error is returned only further down.
    let mut planned_turns = resolved.as_deref().unwrap_or_default().iter();
    let blocker = fleet_servers
        .incomplete_reason(&pools)
        .or_else(|| planned_turns.find_map(ResolvedTurn::incomplete_reason));
    if let Some(reason) = blocker {
        return Ok((RollAnswer::waiting(reason), BTreeSet::new()));
    }
    if !was_current {
        let answer = RollAnswer::waiting("this node has only now synced with its cluster");
        return Ok((answer, BTreeSet::new()));
    }

    let turns = resolved?;
    plan::check(service, &fleet_servers, &turns, params).await?;

    let mut warnings = plan::warnings(&fleet_servers, &turns);
    match floor_check::forecast(service, &turns, params).await? {
        FloorForecast::Enough => {}
        FloorForecast::Blocked(reason) => {
            warnings.push(format!("the roll cannot finish as things stand: {reason}"));
        }
        FloorForecast::TooSmall(reason) => {
            return Ok((RollAnswer::stopped(reason), BTreeSet::new()));
        }
    }

    let answer = RollAnswer {
        turns: turns.into_iter().map(|resolved| resolved.turn).collect(),
        warnings,
        ..RollAnswer::passed()
    };
    Ok((answer, pools))
}
