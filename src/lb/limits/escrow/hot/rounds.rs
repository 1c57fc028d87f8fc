//! The rounds of a hot key: when to start one, what to request, and what to grant.

use std::{sync::Arc, time::Duration};

use super::HotKey;
use crate::lb::limits::escrow::message::{
    Draw, LoanGrant, LoanRequest, NodeNumber, Portion, Position, Urgency,
};
use crate::lb::limits::escrow::peers::{OpenRequest, PAUSE_MIN};
use crate::lb::limits::escrow::terms::{SLACK, TERM_MIN, covers};
use crate::lb::limits::escrow::{plan::LoanPlan, seats::Division};
use crate::lb::live_nodes::Moment;
use crate::util::backoff;

/// The time after a denial for which a node withholds its fraction of a token from requests that
/// wait at other nodes.
const SAVING_FOR: Duration = Duration::from_millis(100);
/// The delay before a round on which a request depends.
const PAUSE_URGENT: Duration = Duration::from_micros(500);
/// A round was worth its messages if it brought this fraction of the tokens that the limit gained
/// in the delay before it.
const WORTHWHILE: f64 = 0.02;
/// The seconds of its own demand for which a node keeps tokens. Without this, busy nodes pass the
/// same tokens around.
const RESERVE: f64 = 0.04;

impl HotKey {
    /// The time of the next round that requests have called for.
    pub(crate) fn round_due(&self) -> Option<Moment> {
        if !self.wants_tokens && !self.has_news {
            return None;
        }

        let is_urgent = self.wants_tokens && (self.waiting > 0 || self.is_pooled());
        let delay = if is_urgent { PAUSE_URGENT } else { self.pause };
        Some(self.peers.next_round(delay))
    }

    pub(crate) fn set_division(&mut self, allocation: &Division) {
        let params = *self.account.terms();
        self.account.set_home(allocation.home(params.limit.mode));
        self.peers.refresh(&params, allocation, self.account.now());

        self.revise();
        self.has_news |= self.has_uncovered_leases();
    }

    /// Starts a round if one is due. Returns the peers that get a loan request, and when to call
    /// again. That time is `None` if the key no longer concerns any peer.
    pub(crate) fn tick(&mut self, allocation: &Division) -> (Vec<NodeNumber>, Option<Moment>) {
        let params = *self.account.terms();
        let now = self.account.now();
        self.peers.refresh(&params, allocation, now);
        self.reclaim_abandoned_loans(allocation);

        let plan = self.plan(allocation.me);
        let loans: Vec<_> = plan.loans_to(allocation.me).collect();
        match self.next_round_at(&loans, allocation) {
            Some(deadline) if deadline <= now => {
                let lenders = self.begin_round(plan.need_of(allocation.me), &loans);
                (lenders, Some(self.peers.next_round(self.pause)))
            }
            Some(deadline) => (Vec::new(), Some(deadline)),
            None if self.is_in_use() => (Vec::new(), Some(now + TERM_MIN / 2)),
            None => (Vec::new(), None),
        }
    }

    /// Reclaims the expired loans of borrowers whose leases no longer count.
    fn reclaim_abandoned_loans(&mut self, allocation: &Division) {
        let mode = self.account.terms().limit.mode;
        let borrowers: Vec<_> = self
            .account
            .overdue()
            .filter(|node| !allocation.counts(*node, mode))
            .collect();

        for borrower in borrowers {
            self.account.take_back(borrower, Portion::NONE, 0.0, 0.0);
        }
    }

    /// The earliest time at which requests, the planned `loans` or a renewal need a round.
    fn next_round_at(
        &self,
        loans: &[(NodeNumber, Portion)],
        allocation: &Division,
    ) -> Option<Moment> {
        let is_off_plan = loans.iter().any(|(lender, loan)| {
            let difference = *loan - self.account.borrowed_from(*lender);
            !difference.is_none()
        });
        let must_renew = self.must_renew(allocation);

        let for_plan = if is_off_plan {
            Some(self.peers.next_round(self.pause))
        } else {
            None
        };
        let for_renewal = if must_renew {
            Some(self.peers.next_round(self.pause_max()))
        } else {
            None
        };

        let deadlines = [self.round_due(), for_plan, for_renewal];
        deadlines.into_iter().flatten().min()
    }

    fn must_renew(&self, allocation: &Division) -> bool {
        if self.account.is_borrowing() || self.has_uncovered_leases() {
            return true;
        }

        let mut overdue = self.account.overdue();
        overdue.any(|borrower| allocation.live.contains(&borrower))
    }

    /// Builds the queued loan request to a lender, and stops using the part of its loan that goes
    /// back.
    pub(crate) fn loan_request(&mut self, lender: NodeNumber) -> Option<LoanRequest> {
        let request = self.peers.request_to(lender)?;
        let reserve = self.demand.cost();
        let returned = self.account.give_back(lender, request.wanted, reserve);
        request.stub = Some(self.account.stub());

        let request = *request;
        Some(LoanRequest {
            key: Arc::clone(&self.key),
            limit: self.account.terms().limit,
            position: self.position(),
            kept: self.account.borrowed_from(lender),
            returned,
            wanted: request.wanted,
            tokens: request.tokens,
            draw: request.draw,
        })
    }

    /// Answers a peer's loan request.
    pub(crate) fn grant(
        &mut self,
        borrower: NodeNumber,
        request: &LoanRequest,
        local_node: NodeNumber,
    ) -> LoanGrant {
        self.hear(borrower, request.position);
        let debt = request.position.debt();
        self.account
            .take_back(borrower, request.kept, debt, request.returned);

        let mut reserved = self.plan(local_node).need_of(local_node);
        let capacity = self.account.capacity();
        if self.peers.is_in_round(self.account.now()) && self.peers.expected() > 0.0 {
            // Tokens of the current round would be lost if they found no capacity.
            reserved.size = self.account.held().size;
        }
        let (loan, displaced) = self.account.lend(borrower, request.wanted, reserved);

        let free_capacity = request.tokens + (capacity - self.account.capacity()) - displaced;
        let offered = self
            .tokens_for(request, borrower < local_node)
            .min(free_capacity);
        let withdrawn = self.account.withdraw(offered);

        LoanGrant {
            position: self.position(),
            loan,
            tokens: displaced + withdrawn,
        }
    }

    /// Handles a lender's answer, or its absence. Returns whether the round is over, so that the
    /// plan should be checked again.
    pub(crate) fn settle(&mut self, lender: NodeNumber, grant: Option<LoanGrant>) -> bool {
        let request = self.peers.close_request(lender, self.account.now());
        let snapshot = request.and_then(|request| request.stub);
        if let Some((grant, snapshot)) = grant.zip(snapshot) {
            self.account.borrow(lender, &grant, snapshot);
            self.track_gain(grant.tokens);
        }

        let position = grant.map(|grant| grant.position).unwrap_or_default();
        self.hear(lender, position);
        !self.peers.is_in_round(self.account.now())
    }

    /// Counts tokens that a round has brought, and shortens the delay once they make it worthwhile.
    fn track_gain(&mut self, tokens: f64) {
        let threshold = WORTHWHILE * self.account.terms().rate * self.pause.as_secs_f64() / 2.0;
        let threshold = threshold.max(self.demand.cost());
        if self.gained <= threshold && self.gained + tokens > threshold {
            self.pause = (self.pause / 4).max(PAUSE_MIN);
        }

        self.gained += tokens;
    }

    fn begin_round(&mut self, need: Portion, loans: &[(NodeNumber, Portion)]) -> Vec<NodeNumber> {
        let missing = self.waiting as f64 - self.account.level();
        let free_capacity = self.capacity_for_tokens(need, loans);
        let total_spare: f64 = self
            .peers
            .positions()
            .map(|(_, position)| spare_tokens(&position))
            .sum();
        let total_free = self.peers.sums().free.max(SLACK);

        let mut requests = Vec::with_capacity(loans.len());
        for ((_, position), &(_, desired)) in self.peers.positions().zip(loans) {
            let (draw, tokens) = if self.is_pooled() {
                (Draw::Even, free_capacity)
            } else if self.waiting > 0 && total_spare < 2.0 * missing {
                let tokens = missing.min(free_capacity) * position.free() / total_free;
                (Draw::Any, tokens)
            } else if self.wants_tokens {
                let tokens = free_capacity * spare_tokens(&position) / total_spare;
                (Draw::Spare, tokens)
            } else {
                (Draw::Spare, 0.0)
            };
            requests.push(OpenRequest {
                wanted: desired,
                tokens,
                draw,
                stub: None,
            });
        }

        self.wants_tokens = false;
        self.has_news = false;
        self.gained = 0.0;
        self.searches = self.searches.saturating_sub(1);
        self.pause = backoff::doubled(self.pause, self.pause_max());
        self.peers.begin_round(requests, self.account.now())
    }

    /// The tokens that this node can accept in a round, once it has only the planned `loans`.
    fn capacity_for_tokens(&self, need: Portion, loans: &[(NodeNumber, Portion)]) -> f64 {
        // A node that requests tokens keeps its capacity, so one that the plan leaves out would
        // block the nodes before it.
        let params = self.account.terms();
        let is_left_out = self.waiting > 0 && !self.is_pooled() && need.size <= 0.0;
        if !params.is_rate() || is_left_out {
            return 0.0;
        }

        let returned_size: f64 = loans
            .iter()
            .map(|(lender, loan)| self.account.borrowed_from(*lender).above(*loan).size)
            .sum();
        (self.account.used() - returned_size * params.size).max(0.0)
    }

    /// The tokens that this node is willing to give. Of two nodes with waiting requests, one has
    /// precedence.
    fn tokens_for(&self, request: &LoanRequest, has_precedence: bool) -> f64 {
        let local = self.position();
        let remote = &request.position;
        let home_rate = local.home * self.account.terms().rate;
        let local_rate = self.demand.rate().min(home_rate);
        let reserve = (local_rate * RESERVE)
            .min(self.account.capacity() / 2.0)
            .max(local.floor);

        let serves_own_first = local.urgency == Urgency::Waiting && !has_precedence;
        let fits_remote_request = covers(self.account.capacity(), remote.floor);
        match request.draw {
            Draw::Even => (local.level - remote.level) * local.home,
            _ if serves_own_first => local.level - self.waiting as f64,
            Draw::Any => local.free(),
            Draw::Spare if !fits_remote_request && !local.is_active() => local.level,
            Draw::Spare if remote.urgency == Urgency::Served => {
                local.level - remote.level.max(remote.floor).max(reserve)
            }
            Draw::Spare if local.is_active() => local.level - reserve.max(local.level / 2.0),
            Draw::Spare => local.level,
        }
    }

    fn plan(&mut self, local_node: NodeNumber) -> LoanPlan {
        let has_changed = self.demand.update(self.account.now());
        if has_changed {
            self.revise();
        }

        let local = (local_node, self.position());
        let positions = self.peers.positions().chain([local]);
        LoanPlan::new(self.account.terms(), positions)
    }

    fn position(&self) -> Position {
        let params = self.account.terms();
        let home = self.account.home();
        let cost = self.demand.cost();

        let (floor, demand) = if !params.is_rate() {
            let open_leases = self.account.used();
            let further_leases = cost * (open_leases / 2.0 + 1.0).floor();
            (open_leases, further_leases.max(self.waiting as f64))
        } else if cost <= 0.0 || self.is_pooled() {
            (0.0, 0.0)
        } else if params.may_overdraw(home, cost) {
            (home * params.size / 4.0, self.demand.rate() / params.rate)
        } else {
            (cost, self.demand.rate() / params.rate)
        };

        let level = self.account.level();
        let urgency = self.urgency();
        let refills_soon = params.rate * SAVING_FOR.as_secs_f64() >= floor;
        let is_saving = urgency == Urgency::Denying && refills_soon && !covers(level, floor);

        Position {
            home,
            level,
            floor,
            demand,
            urgency,
            is_saving,
            revision: self.revision,
        }
    }

    fn urgency(&self) -> Urgency {
        // A free lease has to stay here until the client tries again.
        let ttl = if self.account.terms().is_rate() {
            SAVING_FOR
        } else {
            2 * TERM_MIN
        };

        match self.denied_at {
            _ if self.waiting > 0 => Urgency::Waiting,
            Some(denied_at) if self.account.now() < denied_at + ttl => Urgency::Denying,
            _ => Urgency::Served,
        }
    }

    fn hear(&mut self, node: NodeNumber, position: Position) {
        let has_changed = self.peers.hear(node, position, self.account.now());
        if has_changed {
            self.pause = PAUSE_MIN;
        }
    }

    /// The longest delay between rounds, which leaves time to repeat a renewal that is lost.
    fn pause_max(&self) -> Duration {
        self.account.terms().term() * 2 / 5
    }

    fn has_uncovered_leases(&self) -> bool {
        !self.account.terms().is_rate() && !covers(self.account.level(), 0.0)
    }

    fn is_in_use(&self) -> bool {
        let now = self.account.now();
        let concerns_peers = self.account.has_loans()
            || self.peers.has_open_requests()
            || self.peers.sums().is_active;

        concerns_peers
            || self.waiting > 0
            || self.denials(now) > 0
            || self.peers.age(now) < TERM_MIN
    }
}

/// The tokens that a peer has beyond its floor. Never 0, so that a sum of them can divide.
fn spare_tokens(position: &Position) -> f64 {
    (position.level - position.floor).max(0.0) + SLACK
}
