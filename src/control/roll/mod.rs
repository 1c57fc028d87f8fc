//! Handlers for the requests of `phalanx roll`. The client runs the commands and takes the steps in order.
//!
//! `survey` reads the backends, and `usage` says who uses them. `plan` orders their turns and knows the floor, and `claim`
//! keeps other rolls out.

mod claim;
#[allow(missing_docs, reason = "docs/control-socket.md describes the requests")]
pub(super) mod messages;
mod plan;
mod survey;
mod usage;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

pub(super) use self::claim::running;
use self::{
    claim::WrittenClaim,
    messages::{RollAnswer, RollStep, RollTerms, RollVerdict, TurnStanding},
    survey::{AUTHOR, FoundTurn, Survey, is_of_roll},
};
use super::{
    Service,
    drains::{self, Strictness},
    journal::{OrderLine, drain_key},
    refusal::Refusal,
    targets::{OrderTarget, Purpose},
};
use crate::{
    NodeId,
    lb::{
        Drain, DrainAnswer, Order,
        roll_claim::{Contest, RollClaim},
    },
    util::shown::{self, listed},
};

/// The most characters of a user's name in the author of a drain.
const WHO_MAX: usize = 120;

/// The roll that a client's connection has claimed.
pub(super) struct ClaimedRoll {
    service: Service,
    terms: RollTerms,
    claim: WrittenClaim,
    /// The turns that have had room and are not over, by their word.
    current: BTreeMap<String, CurrentTurn>,
    /// The number of turns that have had room or were skipped.
    begun: usize,
}

struct CurrentTurn {
    found: FoundTurn,
    targets: Vec<OrderTarget>,
}

/// Answers `plan-roll`. Its notes name the rolls that would keep this one out.
pub(super) async fn plan(service: &Service, terms: &RollTerms) -> Result<RollAnswer, Refusal> {
    let (answer, pools) = planned(service, terms).await?;
    let rivals = running(service.cluster()).into_iter().filter(|rival| !rival.pools.is_disjoint(&pools));
    Ok(RollAnswer { notes: rivals.map(|rival| rival.progress()).collect(), ..answer })
}

/// Makes one attempt to claim the pools of a roll, which it puts into `claimed` if it wins.
pub(super) async fn claim(
    service: &Service,
    terms: RollTerms,
    claimed: &mut Option<ClaimedRoll>,
) -> Result<RollAnswer, Refusal> {
    claim::check_operator(service.cluster())?;
    let (answer, pools) = planned(service, &terms).await?;
    if answer.verdict != RollVerdict::Passed {
        return Ok(answer);
    }
    let who = shown::beginning(&terms.who, WHO_MAX);
    let claim =
        RollClaim { pools, who, why: terms.why.clone(), total: answer.turns.len(), ..RollClaim::default() };
    let claim = WrittenClaim::write(service.cluster(), claim)?;
    match claim.contest().await? {
        Contest::Won => {
            let mut roll =
                ClaimedRoll { service: service.clone(), terms, claim, current: BTreeMap::new(), begun: 0 };
            roll.share()?;
            *claimed = Some(roll);
            Ok(answer)
        }
        Contest::Undecided(why) => {
            claim.back_off().await;
            Ok(waiting(why))
        }
        Contest::Lost(rival) => {
            Ok(stopped(format!("{}; wait for its end; nothing was changed", rival.progress())))
        }
    }
}

/// The answer with a roll's turns, and the pools that they touch.
async fn planned(service: &Service, terms: &RollTerms) -> Result<(RollAnswer, BTreeSet<String>), Refusal> {
    Drain::new("", "", &terms.why).check()?;
    let survey = Survey::take(service).await?;
    if let Some(gap) = survey.gap() {
        return Ok((waiting(gap), BTreeSet::new()));
    }
    let turns = plan::turns(service, &survey, terms).await?;
    if let Some(why) = plan::lack_of_size(service, &turns, terms).await? {
        return Ok((stopped(why), BTreeSet::new()));
    }
    let pools = turns.iter().flat_map(|found| &found.servers).map(|server| server.pool.clone()).collect();
    let turns = turns.into_iter().map(|found| found.turn).collect();
    Ok((RollAnswer { turns, ..RollAnswer::passed() }, pools))
}

/// Answers `roll-step`.
pub(super) async fn step(
    roll: Option<&mut ClaimedRoll>,
    step: RollStep,
    word: &str,
) -> Result<RollAnswer, Refusal> {
    let roll = roll.ok_or_else(|| "this connection has no roll; send claim-roll first".to_owned())?;
    let lost = roll.claim.why_lost();
    let answer = match (step, &lost) {
        // These two take nothing out and put nothing in that another roll could object to.
        (RollStep::Withdraw, _) => roll.withdraw(word)?,
        (RollStep::InUse, _) => roll.in_use(word).await?,
        (_, Some(why)) => stopped(why.clone()),
        (RollStep::Room, None) => roll.room(word).await?,
        (RollStep::Drain, None) => roll.drain(&roll.turn(word)?.targets)?,
        (RollStep::Drained, None) => roll.drained(word).await?,
        (RollStep::Undrain, None) => roll.undrain(word).await?,
        (RollStep::Renew, None) => RollAnswer::passed(),
    };
    if lost.is_none() {
        roll.share()?;
    }
    Ok(answer)
}

impl ClaimedRoll {
    async fn room(&mut self, word: &str) -> Result<RollAnswer, Refusal> {
        let survey = Survey::take(&self.service).await?;
        if let Some(gap) = survey.gap() {
            return Ok(waiting(gap));
        }
        let Some(found) = survey.turn(word, self.terms.pool.as_deref())? else {
            return Ok(self.skip("it has been removed"));
        };
        if let TurnStanding::Skipped { why } = &found.turn.standing {
            return Ok(self.skip(why));
        }
        if let Some(server) = found.servers.iter().find(|it| !self.claim.get().pools.contains(&it.pool)) {
            return Ok(stopped(format!("{word} has joined pool {} since the roll began", server.pool)));
        }
        let targets = plan::resolve(&self.service, &found.words, Purpose::Give { force: false }).await?;
        if found.needs_room {
            // The orders of the current turns may not have reached every balancer yet.
            let all = self.current.values().flat_map(|turn| &turn.targets).chain(&targets);
            if let Some(why) = plan::lack_of_room(&self.service, all, &self.terms).await? {
                return Ok(waiting(why));
            }
        }
        let turns = vec![found.turn.clone()];
        self.current.insert(word.into(), CurrentTurn { found, targets });
        self.begun += 1;
        Ok(RollAnswer { turns, ..RollAnswer::passed() })
    }

    fn skip(&mut self, why: &str) -> RollAnswer {
        self.begun += 1;
        RollAnswer::new(RollVerdict::Skipped, why)
    }

    /// Gives the roll's order, in place of those that earlier rolls have left.
    fn drain(&self, targets: &[OrderTarget]) -> Result<RollAnswer, Refusal> {
        let fleet = self.service.fleet()?;
        for OrderTarget { key, .. } in targets {
            let pool = fleet.backends().get(key).and_then(|entry| entry.pool).unwrap_or_default();
            let mut drain = Drain::new(pool, self.author(), &self.terms.why);
            drain.close_after = self.terms.then_close.map(Duration::from_millis);
            fleet.drains().replace(key, drain, &self.order_keys(key, is_of_roll)?)?;
        }
        Ok(RollAnswer::passed())
    }

    async fn drained(&mut self, word: &str) -> Result<RollAnswer, Refusal> {
        let turn = self.turn(word)?;
        let strictness = Strictness { of_lost_nodes: true, of_old_workers: self.terms.strict };
        let mut notes = Vec::new();
        for target in &turn.targets {
            let view = self.service.fleet()?.drains().status(&target.key);
            if !view.orders.iter().any(|order| self.has_given(order)) {
                return Ok(stopped(format!("somebody has ended the drain of {}", target.key)));
            }
            if !view.unconfirmed.is_empty() {
                return Ok(stopped(format!(
                    "{} is lost, and may still send {word} requests: start its agent, or run phalanx forget if its \
                     balancer is gone",
                    listed(view.unconfirmed.iter().map(NodeId::as_str))
                )));
            }
            let report = drains::report(&self.service, strictness, target, &view, None).await;
            match report.answer() {
                DrainAnswer::Drained => notes.extend(report.progress.notes()),
                DrainAnswer::Unknown { because } => return Ok(waiting(because)),
                DrainAnswer::Open { .. } => return Ok(waiting(report.progress.still_open())),
            }
        }
        // The word may be a host, and that may have got another backend meanwhile.
        let mut new = plan::resolve(&self.service, &turn.found.words, Purpose::Extend).await?;
        new.retain(|new| turn.targets.iter().all(|target| target.key != new.key));
        if new.is_empty() {
            return Ok(RollAnswer { notes, ..RollAnswer::passed() });
        }
        if let Some(turn) = self.current.get_mut(word) {
            turn.targets.extend_from_slice(&new);
        }
        self.drain(&new)?;
        Ok(waiting("it has got another backend"))
    }

    async fn undrain(&self, word: &str) -> Result<RollAnswer, Refusal> {
        self.end_orders(word)?;
        self.service.shared.everywhere.clear().await;
        Ok(RollAnswer::passed())
    }

    async fn in_use(&mut self, word: &str) -> Result<RollAnswer, Refusal> {
        let servers = &self.turn(word)?.found.servers;
        let survey = Survey::take(&self.service).await?;
        let answer = if let Some(why) = survey.foreign_order(servers) {
            RollAnswer::new(RollVerdict::Skipped, why)
        } else {
            let usage = survey.usage(servers);
            if let Some(gap) = survey.gap() {
                return Ok(waiting(gap));
            }
            if let Some(obstacle) = usage.obstacles.last() {
                return Ok(waiting(obstacle.as_str()));
            }
            RollAnswer { balancers: usage.users.len(), notes: usage.exceptions, ..RollAnswer::passed() }
        };
        self.current.remove(word);
        Ok(answer)
    }

    fn withdraw(&mut self, word: &str) -> Result<RollAnswer, Refusal> {
        if self.turn(word)?.found.turn.standing == TurnStanding::Inherited {
            return Ok(RollAnswer::new(RollVerdict::Skipped, "an earlier roll has left it drained"));
        }
        self.end_orders(word)?;
        self.current.remove(word);
        Ok(RollAnswer::passed())
    }

    /// Ends the roll's own orders for a turn.
    fn end_orders(&self, word: &str) -> Result<(), Refusal> {
        for OrderTarget { key, .. } in &self.turn(word)?.targets {
            let line = OrderLine::undrain(key);
            let own = self.order_keys(key, |order| self.has_given(order))?;
            self.service.fleet()?.drains().end(&own)?;
            line.note_author(self.service.cluster(), &self.author());
        }
        Ok(())
    }

    fn order_keys(&self, target: &str, is_meant: impl Fn(&Order) -> bool) -> Result<Vec<String>, Refusal> {
        let orders = self.service.fleet()?.drains().status(target).orders;
        Ok(orders.iter().filter(|order| is_meant(order)).map(|order| drain_key(target, order)).collect())
    }

    /// The roll's id is in the author, because an operator's drain writes the standing orders again under new ids.
    fn has_given(&self, order: &Order) -> bool {
        order.drain.who == self.author()
    }

    fn author(&self) -> String {
        let RollClaim { id, who, .. } = self.claim.get();
        if who.is_empty() { format!("{AUTHOR}{id}") } else { format!("{AUTHOR}{id} of {who}") }
    }

    fn turn(&self, word: &str) -> Result<&CurrentTurn, String> {
        self.current.get(word).ok_or_else(|| format!("{} has no turn; ask for room first", shown::bare(word)))
    }

    /// Renews the claim, with the roll's progress.
    fn share(&mut self) -> Result<(), Refusal> {
        let backends = self.current.keys().cloned().collect();
        let claim = RollClaim { is_running: true, backends, begun: self.begun, ..self.claim.get().clone() };
        Ok(self.claim.renew(claim)?)
    }
}

fn waiting(why: impl Into<String>) -> RollAnswer {
    RollAnswer::new(RollVerdict::Waiting, why)
}

fn stopped(why: String) -> RollAnswer {
    RollAnswer::new(RollVerdict::Stopped, why)
}
