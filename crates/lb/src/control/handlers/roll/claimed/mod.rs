//! Performs the steps of a roll that has its claim: those up to the backend's return here, and the
//! later ones in `review`.

mod review;

use std::time::Duration;

use phalanx_proto::{
    NodeId,
    util::{
        display::{self, short_list},
        small_map::SmallMap,
    },
};

use super::{
    claim::WrittenClaim,
    close_timer::{self, CloseTimer},
    endpoints::RollScope,
    fleet_servers::{FleetServers, ResolvedTurn},
    floor_check,
    messages::{RollAnswer, RollStep, RollTerms, RollTurn, RollVerdict, TurnStanding},
    plan,
};
use crate::{
    control::{
        Service,
        handlers::{
            balancers::departed_nodes,
            drain_report::{self, Strictness},
            targets::{OrderTarget, Purpose},
        },
        messages::{answers::describe_departed, refusal::Refusal},
        status::journal::OrderLine,
    },
    lb::{
        drain::{Drain, DrainView, Order, balancer_report::DrainAnswer},
        fleet::BalancerRecords,
        roll_claim::{RollClaim, is_roll_order},
    },
};

/// The roll that a client's connection has claimed.
pub(in crate::control) struct ClaimedRoll {
    service: Service,
    params: RollTerms,
    scope: RollScope,
    claim: WrittenClaim,
    /// The turns that have passed the floor check, by their selector.
    turns: SmallMap<String, StartedTurn>,
    /// The number of turns that have passed the floor check or were skipped.
    turns_started: usize,
}

struct StartedTurn {
    resolved: ResolvedTurn,
    targets: Vec<OrderTarget>,
    phase: TurnPhase,
    close_timer: Option<CloseTimer>,
    /// The client has requested the addresses, so it will also request a review.
    has_read_addresses: bool,
    /// The value of `turns_started` when the client was last instructed to check the backend.
    checked_at_turn: usize,
}

/// A target of a turn whose drain is not complete.
struct PendingDrain {
    key: String,
    view: DrainView,
    reason: String,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TurnPhase {
    /// The backend has the roll's drain, or is about to get it.
    TakenOut,
    Undrained,
    /// Every balancer has used the backend, and the client still checks it.
    BeingChecked,
    Done,
    /// The backend went down after its return, and the client has been notified.
    Failed,
}

impl ClaimedRoll {
    pub(super) fn begin(
        service: &Service,
        params: RollTerms,
        scope: RollScope,
        claim: WrittenClaim,
    ) -> Result<Self, Refusal> {
        let mut roll = Self {
            service: service.clone(),
            params,
            scope,
            claim,
            turns: SmallMap::new(),
            turns_started: 0,
        };
        roll.renew_claim()?;
        Ok(roll)
    }

    pub(super) async fn step(
        &mut self,
        step: RollStep,
        selector: &str,
    ) -> Result<RollAnswer, Refusal> {
        let loss_reason = self.claim.loss_reason();
        let answer = match (step, &loss_reason) {
            // These steps change nothing that another roll could object to, so they need no valid
            // claim.
            (RollStep::Withdraw, _) => self.withdraw(selector)?,
            (RollStep::InUse, _) => self.check_in_use(selector).await?,
            (RollStep::Review, _) => self.review(selector).await?,
            (_, Some(reason)) => RollAnswer::stopped(reason.clone()),
            (RollStep::Room, None) => self.start_turn(selector).await?,
            (RollStep::Drain, None) => self.drain(selector)?,
            (RollStep::Drained, None) => self.check_drained(selector).await?,
            (RollStep::Addresses, None) => self.addresses(selector).await?,
            (RollStep::Undrain, None) => self.undrain(selector).await?,
            (RollStep::Renew, None) => RollAnswer::passed(),
        };

        if loss_reason.is_none() {
            self.renew_claim()?;
        }
        Ok(answer)
    }

    /// Answers [`RollStep::Room`]: starts a turn, once the floors allow its backends to be taken
    /// out.
    async fn start_turn(&mut self, selector: &str) -> Result<RollAnswer, Refusal> {
        let service = self.service.clone();
        let fleet_servers = FleetServers::read(&service, &self.params).await?;
        if let Some(reason) = fleet_servers.incomplete_reason(&self.claim.get().pools) {
            return Ok(RollAnswer::waiting(reason));
        }
        if let Some(answer) = self.stop_if_backend_failed(&fleet_servers) {
            return Ok(answer);
        }

        let Some(resolved) = fleet_servers.turn(selector, &self.scope)? else {
            return Ok(self.skip("it has been removed"));
        };
        if let Some(reason) = resolved.incomplete_reason() {
            return Ok(RollAnswer::waiting(reason));
        }
        if let TurnStanding::Skipped { why: reason } = &resolved.turn.standing {
            return Ok(self.skip(reason));
        }

        let pools = resolved.pools();
        let unclaimed_pool = pools.difference(&self.claim.get().pools).next();
        if let Some(pool) = unclaimed_pool {
            let reason = format!("{selector} has joined pool {pool} since the roll began");
            return Ok(RollAnswer::stopped(reason));
        }

        let purpose = Purpose::Issue { force: false };
        let targets = plan::resolve(&service, &resolved.selectors, purpose).await?;
        if resolved.needs_floor_check()
            && let Some(reason) = self.floor_blocker(&targets).await?
        {
            return Ok(RollAnswer::waiting(reason));
        }

        let turns = vec![resolved.turn.clone()];
        self.turns_started += 1;
        let turn = StartedTurn {
            resolved,
            targets,
            phase: TurnPhase::TakenOut,
            close_timer: None,
            has_read_addresses: false,
            checked_at_turn: self.turns_started,
        };
        self.turns.insert(selector.into(), turn);

        Ok(RollAnswer {
            turns,
            ..RollAnswer::passed()
        })
    }

    /// The reason why the floors do not allow these targets to be out beside those of the current
    /// turns.
    async fn floor_blocker(&self, targets: &[OrderTarget]) -> Result<Option<String>, Refusal> {
        // The orders of the current turns may not have reached every balancer yet.
        let all_targets: Vec<_> = self
            .turns
            .values()
            .filter(|turn| matches!(turn.phase, TurnPhase::TakenOut | TurnPhase::Undrained))
            .flat_map(|turn| &turn.targets)
            .chain(targets)
            .cloned()
            .collect();

        floor_check::floor_blocker(&self.service, &all_targets, &self.params).await
    }

    fn skip(&mut self, reason: &str) -> RollAnswer {
        self.turns_started += 1;
        RollAnswer::new(RollVerdict::Skipped, reason)
    }

    /// Takes a backend out, for its deploy or because it has failed after its return.
    fn drain(&mut self, selector: &str) -> Result<RollAnswer, Refusal> {
        let turn = self.turn(selector)?;
        self.issue_orders(&turn.targets)?;
        let timer = self.close_after().map(CloseTimer::start);

        let turn = self.turn_mut(selector)?;
        turn.phase = TurnPhase::TakenOut;
        turn.close_timer = timer;
        Ok(RollAnswer::passed())
    }

    /// Issues the roll's orders, replacing those that earlier rolls have left behind.
    fn issue_orders(&self, targets: &[OrderTarget]) -> Result<(), Refusal> {
        let fleet = self.service.fleet()?;
        for OrderTarget { key, pools, .. } in targets {
            let entry = fleet.backends().get(key);
            let pool = entry.and_then(|entry| entry.pool).unwrap_or_default();
            let mut drain = Drain::new(pool, self.claim.get().author(), &self.params.why);
            drain.close_after = self.close_after();
            drain.pools.clone_from(pools);

            let replaced = self.order_keys(key, is_roll_order)?;
            fleet.drains().replace_orders(key, drain, &replaced)?;
        }
        Ok(())
    }

    async fn check_drained(&mut self, selector: &str) -> Result<RollAnswer, Refusal> {
        if let Some(answer) = self.stop_if_undrained(selector)? {
            return Ok(answer);
        }

        let mut answer = RollAnswer::passed();
        let mut open_drains = Vec::new();
        let strictness = Strictness {
            skips_lost: self.params.skip_lost,
            is_strict: self.params.strict,
        };
        let fleet = self.service.fleet()?;
        for target in &self.turn(selector)?.targets {
            let view = drain_report::status(&self.service, fleet, strictness, &target.key);
            let unconfirmed = short_list(view.unconfirmed.iter().map(NodeId::as_str));
            if !view.unconfirmed.is_empty() && !self.params.skip_lost {
                return Ok(RollAnswer::stopped(format!(
                    "{unconfirmed} is lost, and may still send {selector} requests: start its agent, run phalanx forget \
                     if its balancer is gone, or add --skip-lost"
                )));
            }

            let report = drain_report::build(&self.service, strictness, target, &view, None).await;
            answer.notes.extend(report.progress.notes());
            if !view.unconfirmed.is_empty() {
                let note = format!("{unconfirmed} never confirmed, and may still send it requests");
                answer.notes.push(note);
            }

            let reason = match report.answer() {
                DrainAnswer::Drained => continue,
                DrainAnswer::Unknown { because } => {
                    because + report.progress.advice_on_lost_nodes()
                }
                DrainAnswer::Open { .. } => report.progress.still_open() + self.advice_on(&view),
            };
            open_drains.push(PendingDrain {
                key: target.key.clone(),
                view,
                reason,
            });
        }

        if let Some(first_drain) = open_drains.first() {
            let close_notes = self.poll_then_close(selector, &open_drains).await?;
            let Some(notes) = close_notes else {
                return Ok(RollAnswer::waiting(&first_drain.reason));
            };
            answer.is_cut_short = !notes.is_empty();
            answer.notes.extend(notes);
        }

        let has_new_backends = self.extend_drain(selector).await?;
        if has_new_backends {
            return Ok(RollAnswer::waiting("it has got another backend"));
        }

        let records = BalancerRecords::collect(self.service.cluster(), self.service.fleet()?);
        let departed = departed_nodes(&records);
        answer.notes.extend(describe_departed(&departed));
        Ok(answer)
    }

    const fn advice_on(&self, view: &DrainView) -> &'static str {
        if view.open > 0 && self.params.then_close.is_none() {
            "; --then-close limits this wait"
        } else {
            ""
        }
    }

    /// Describes the open connections, if the time of `--then-close` is over and only they keep
    /// these drains from completing.
    async fn poll_then_close(
        &mut self,
        selector: &str,
        drains: &[PendingDrain],
    ) -> Result<Option<Vec<String>>, Refusal> {
        let fleet = self.service.fleet()?;
        let timer = self.turn(selector)?.close_timer.as_ref();
        let is_expiry_near = timer.is_some_and(CloseTimer::is_expiry_near);
        if !is_expiry_near || !fleet.is_current() {
            return Ok(None);
        }

        let cache = &self.service.shared.balancer_reports;
        let reports = cache.get_or_query(fleet).await?;
        let is_strict = self.params.strict;
        let notes: Option<Vec<_>> = drains
            .iter()
            .map(|drain| {
                close_timer::open_connection_notes(&drain.key, &drain.view, &reports, is_strict)
            })
            .collect();

        let turn = self.turn_mut(selector)?;
        let Some(timer) = &mut turn.close_timer else {
            return Ok(None);
        };

        let is_applied_everywhere = notes.is_some();
        let has_expired = timer.poll_expired(is_applied_everywhere);
        if !has_expired {
            return Ok(None);
        }

        Ok(notes.map(|notes| notes.concat()))
    }

    /// Drains the backends that a turn's host has gained meanwhile. Returns whether there are any.
    async fn extend_drain(&mut self, selector: &str) -> Result<bool, Refusal> {
        let turn = self.turn(selector)?;
        let selectors = &turn.resolved.selectors;
        let mut new_targets = plan::resolve(&self.service, selectors, Purpose::Extend).await?;
        let is_targeted = |key: &str| turn.targets.iter().any(|target| target.key == key);
        new_targets.retain(|target| !is_targeted(&target.key));
        if new_targets.is_empty() {
            return Ok(false);
        }

        let timer = self.close_after().map(CloseTimer::start);
        let turn = self.turn_mut(selector)?;
        turn.targets.extend_from_slice(&new_targets);
        turn.close_timer = timer;

        self.issue_orders(&new_targets)?;
        Ok(true)
    }

    async fn addresses(&mut self, selector: &str) -> Result<RollAnswer, Refusal> {
        if let Some(answer) = self.stop_if_undrained(selector)? {
            return Ok(answer);
        }

        let turn = self.turn_mut(selector)?;
        if !turn.has_read_addresses {
            turn.has_read_addresses = true;
            // The cached reports are from before the deploy.
            self.service.shared.balancer_reports.clear().await;
        }

        let resolved = &self.turn(selector)?.resolved;
        let fleet_servers = FleetServers::read(&self.service, &self.params).await?;
        if let Some(reason) = fleet_servers.incomplete_reason(&resolved.pools()) {
            return Ok(RollAnswer::waiting(reason));
        }

        let endpoints = fleet_servers.endpoints(resolved, &self.scope)?;
        if endpoints.accepted.is_empty() || endpoints.unresolved.is_some() {
            let first_refusal = endpoints.refused.first();
            let reason = first_refusal.map_or("no address of it is known now", String::as_str);
            return Ok(RollAnswer::waiting(reason));
        }

        let turns = vec![RollTurn {
            endpoints: endpoints.accepted,
            ..resolved.turn.clone()
        }];
        Ok(RollAnswer {
            turns,
            ..RollAnswer::passed()
        })
    }

    async fn undrain(&mut self, selector: &str) -> Result<RollAnswer, Refusal> {
        if let Some(answer) = self.stop_if_undrained(selector)? {
            return Ok(answer);
        }

        self.end_orders(selector)?;
        let turn = self.turn_mut(selector)?;
        turn.phase = TurnPhase::Undrained;
        self.service.shared.balancer_reports.clear().await;
        Ok(RollAnswer::passed())
    }

    fn withdraw(&mut self, selector: &str) -> Result<RollAnswer, Refusal> {
        let turn = self.turn(selector)?;
        if turn.resolved.turn.standing == TurnStanding::Inherited {
            let reason = "an earlier roll has left it drained";
            return Ok(RollAnswer::new(RollVerdict::Skipped, reason));
        }

        self.end_orders(selector)?;
        self.turns.remove(selector);
        Ok(RollAnswer::passed())
    }

    /// The answer that stops the roll if a backend that should be out is missing one of the roll's
    /// orders.
    fn stop_if_undrained(&self, selector: &str) -> Result<Option<RollAnswer>, Refusal> {
        let turn = self.turn(selector)?;
        if turn.phase != TurnPhase::TakenOut {
            return Ok(None);
        }

        for OrderTarget { key, .. } in &turn.targets {
            let order_keys = self.own_order_keys(key)?;
            if order_keys.is_empty() {
                let answer = RollAnswer::stopped(format!("somebody has ended the drain of {key}"));
                return Ok(Some(RollAnswer {
                    is_undrained: true,
                    ..answer
                }));
            }
        }
        Ok(None)
    }

    /// Ends the roll's own orders for a turn.
    fn end_orders(&self, selector: &str) -> Result<(), Refusal> {
        let turn = self.turn(selector)?;
        for OrderTarget { key, .. } in &turn.targets {
            let line = OrderLine::undrain(key);
            let fleet = self.service.fleet()?;
            let order_keys = self.own_order_keys(key)?;
            fleet.drains().cancel_orders(&order_keys)?;
            line.publish_author(self.service.cluster(), &self.claim.get().author());
        }
        Ok(())
    }

    fn own_order_keys(&self, target: &str) -> Result<Vec<String>, Refusal> {
        self.order_keys(target, |order| self.claim.get().is_author_of(order))
    }

    fn order_keys(
        &self,
        target: &str,
        is_selected: impl Fn(&Order) -> bool,
    ) -> Result<Vec<String>, Refusal> {
        let fleet = self.service.fleet()?;
        let orders = fleet.drains().status(target).orders;
        let selected = orders.iter().filter(|order| is_selected(order));
        Ok(selected.map(|order| order.key(target)).collect())
    }

    fn close_after(&self) -> Option<Duration> {
        self.params.then_close.map(Duration::from_millis)
    }

    fn turn(&self, selector: &str) -> Result<&StartedTurn, String> {
        self.turns
            .get(selector)
            .ok_or_else(|| no_turn_message(selector))
    }

    fn turn_mut(&mut self, selector: &str) -> Result<&mut StartedTurn, String> {
        self.turns
            .get_mut(selector)
            .ok_or_else(|| no_turn_message(selector))
    }

    /// Renews the claim, with the roll's progress.
    fn renew_claim(&mut self) -> Result<(), Refusal> {
        let backends = self
            .turns
            .iter()
            .filter(|(_, turn)| turn.phase != TurnPhase::Done)
            .map(|(selector, _)| selector.clone())
            .collect();

        let claim = RollClaim {
            is_running: true,
            backends,
            begun: self.turns_started,
            ..self.claim.get().clone()
        };
        Ok(self.claim.renew(claim)?)
    }
}

fn no_turn_message(selector: &str) -> String {
    format!(
        "{} has no turn; ask for room first",
        display::escaped(selector)
    )
}
