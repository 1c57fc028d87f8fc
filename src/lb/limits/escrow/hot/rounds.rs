//! The rounds of a hot key: when to start one, what to ask for, and what to grant.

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

/// The time after a denial for which a node keeps its fraction of a token from requests that wait
/// elsewhere.
const SAVING_FOR: Duration = Duration::from_millis(100);
/// The pause before a round on which a request depends.
const PAUSE_URGENT: Duration = Duration::from_micros(500);
/// A round was worth its messages if it brought this fraction of the tokens that the limit gained
/// in the pause.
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
        self.account
            .set_home(allocation.home(self.account.terms().limit.mode));
        self.peers
            .refresh(self.account.terms(), allocation, self.account.now());
        self.revise();
        self.has_news |= self.has_uncovered_leases();
    }

    /// Starts a round if one is due. Returns the peers that get a loan request, and when to call
    /// again. That time is `None` if the key no longer concerns any peer.
    pub(crate) fn tick(&mut self, allocation: &Division) -> (Vec<NodeNumber>, Option<Moment>) {
        let params = *self.account.terms();
        let now = self.account.now();
        self.peers.refresh(&params, allocation, now);
        let is_gone = |node: &NodeNumber| !allocation.counts(*node, params.limit.mode);
        for borrower in self.account.overdue().filter(is_gone).collect::<Vec<_>>() {
            self.account.take_back(borrower, Portion::NONE, 0.0, 0.0);
        }
        let plan = self.plan(allocation.me);
        let loans: Vec<_> = plan.loans_to(allocation.me).collect();
        let is_off_plan = loans
            .iter()
            .any(|(from, loan)| !(*loan - self.account.borrowed_from(*from)).is_none());
        let must_renew = self.account.is_borrowing()
            || self.has_uncovered_leases()
            || self
                .account
                .overdue()
                .any(|node| allocation.live.contains(&node));
        let replan = is_off_plan.then(|| self.peers.next_round(self.pause));
        let renewal = must_renew.then(|| self.peers.next_round(self.pause_max()));
        match [self.round_due(), replan, renewal]
            .into_iter()
            .flatten()
            .min()
        {
            Some(due) if due <= now => {
                let lenders = self.begin_round(plan.need_of(allocation.me), &loans);
                (lenders, Some(self.peers.next_round(self.pause)))
            }
            Some(due) => (Vec::new(), Some(due)),
            None => (Vec::new(), self.is_in_use().then(|| now + TERM_MIN / 2)),
        }
    }

    /// Writes the queued loan request to a lender, and stops using the part of its loan that goes
    /// back.
    pub(crate) fn loan_request(&mut self, lender: NodeNumber) -> Option<LoanRequest> {
        let request = self.peers.request_to(lender)?;
        let returned = self
            .account
            .give_back(lender, request.wanted, self.demand.cost());
        request.stub = Some(self.account.stub());
        let OpenRequest {
            wanted,
            tokens,
            draw,
            ..
        } = *request;
        Some(LoanRequest {
            key: Arc::clone(&self.key),
            limit: self.account.terms().limit,
            position: self.position(),
            kept: self.account.borrowed_from(lender),
            returned,
            wanted,
            tokens,
            draw,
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
        self.account.take_back(
            borrower,
            request.kept,
            request.position.debt(),
            request.returned,
        );
        let mut reserved = self.plan(local_node).need_of(local_node);
        let capacity = self.account.capacity();
        if self.peers.is_in_round(self.account.now()) && self.peers.expected() > 0.0 {
            reserved.size = self.account.held().size; // tokens that find no room would be lost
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

    /// Books a lender's answer, or that none came. Returns whether the plan should be looked at
    /// again.
    pub(crate) fn settle(&mut self, lender: NodeNumber, grant: Option<LoanGrant>) -> bool {
        let stub = self
            .peers
            .close_request(lender, self.account.now())
            .and_then(|request| request.stub);
        if let Some((grant, stub)) = grant.zip(stub) {
            self.account.borrow(lender, &grant, stub);
            let enough = WORTHWHILE * self.account.terms().rate * self.pause.as_secs_f64() / 2.0;
            let enough = enough.max(self.demand.cost());
            if self.gained <= enough && self.gained + grant.tokens > enough {
                self.pause = (self.pause / 4).max(PAUSE_MIN);
            }
            self.gained += grant.tokens;
        }
        self.hear(
            lender,
            grant.map(|grant| grant.position).unwrap_or_default(),
        );
        !self.peers.is_in_round(self.account.now())
    }

    fn begin_round(&mut self, need: Portion, loans: &[(NodeNumber, Portion)]) -> Vec<NodeNumber> {
        let params = self.account.terms();
        let missing = self.waiting as f64 - self.account.level();
        let going: f64 = loans
            .iter()
            .map(|(from, loan)| self.account.borrowed_from(*from).above(*loan).size)
            .sum();
        // A node that asks for tokens keeps its room, so one that the plan leaves out would block
        // the nodes before it.
        let is_left_out = self.waiting > 0 && !self.is_pooled() && need.size <= 0.0;
        let takes_tokens = params.is_rate() && !is_left_out;
        let free_capacity = if takes_tokens {
            (self.account.used() - going * params.size).max(0.0)
        } else {
            0.0
        };
        let spare = |of: &Position| (of.level - of.floor).max(0.0) + SLACK;
        let all_spare: f64 = self
            .peers
            .positions()
            .map(|(_, position)| spare(&position))
            .sum();
        let all_free = self.peers.sums().free.max(SLACK);
        let mut requests = Vec::with_capacity(loans.len());
        for ((_, position), &(_, desired)) in self.peers.positions().zip(loans) {
            let (draw, tokens) = if self.is_pooled() {
                (Draw::Even, free_capacity)
            } else if self.waiting > 0 && all_spare < 2.0 * missing {
                (
                    Draw::Any,
                    missing.min(free_capacity) * position.free() / all_free,
                )
            } else if self.wants_tokens {
                (Draw::Spare, free_capacity * spare(&position) / all_spare)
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

    /// The tokens that this node is willing to give. Of two nodes with waiting requests, one has
    /// `precedence`.
    fn tokens_for(&self, request: &LoanRequest, has_precedence: bool) -> f64 {
        let local = self.position();
        let remote = &request.position;
        let local_rate = self
            .demand
            .rate()
            .min(local.home * self.account.terms().rate);
        let reserve = (local_rate * RESERVE)
            .min(self.account.capacity() / 2.0)
            .max(local.floor);
        match request.draw {
            Draw::Even => (local.level - remote.level) * local.home,
            _ if local.urgency == Urgency::Waiting && !has_precedence => {
                local.level - self.waiting as f64
            }
            Draw::Any => local.free(),
            Draw::Spare if !covers(self.account.capacity(), remote.floor) && !local.is_active() => {
                local.level
            }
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
        LoanPlan::new(
            self.account.terms(),
            self.peers
                .positions()
                .chain([(local_node, self.position())]),
        )
    }

    fn position(&self) -> Position {
        let params = self.account.terms();
        let home = self.account.home();
        let cost = self.demand.cost();
        let (floor, demand) = if !params.is_rate() {
            let open = self.account.used();
            (
                open,
                (cost * (open / 2.0 + 1.0).floor()).max(self.waiting as f64),
            )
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

    /// The longest pause, which leaves time to repeat a renewal that is lost.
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
