//! The rounds of a hot key: when to start one, what to request, and what to grant.
//!
//! In a *round*, a node sends each peer a loan request with its [`Position`], and gets the peer's.

use std::{sync::Arc, time::Duration};

use phalanx_proto::util::backoff;

use super::HotKey;
use crate::lb::limits::escrow::message::{
    BucketShare, Draw, LoanGrant, LoanRequest, NodeNumber, Position, Urgency,
};
use crate::lb::limits::escrow::params::{LOAN_TTL_MIN, ROUNDING_TOLERANCE, covers};
use crate::lb::limits::escrow::peers::{OpenRequest, ROUND_DELAY_MIN};
use crate::lb::limits::escrow::{plan::LoanPlan, shares::Allocation};
use crate::lb::live_nodes::MonoTime;

/// The time after a denial for which a node withholds its fraction of a token from requests that
/// wait at other nodes.
const SAVING_TTL: Duration = Duration::from_millis(100);
/// The delay before a round on which a request depends.
const URGENT_ROUND_DELAY: Duration = Duration::from_micros(500);
/// The fraction of the limit's refill during the delay before a round that the round must bring to
/// be worth its messages.
const WORTHWHILE_FRACTION: f64 = 0.02;
/// The seconds of its own demand for which a node keeps tokens. Without this, busy nodes pass the
/// same tokens around.
const RESERVE_SECONDS: f64 = 0.04;
/// The factor by which the delay between rounds shrinks after a worthwhile round.
const ROUND_SPEEDUP: u32 = 4;
/// The peers' spare tokens are scarce below this multiple of the tokens that waiting requests need.
const SCARCITY_FACTOR: f64 = 2.0;
/// The interval between the ticks of a key that is in use but needs no round.
const IDLE_TICK_INTERVAL: Duration = LOAN_TTL_MIN.checked_div(2).unwrap();

impl HotKey {
    /// The time of the next round that requests need; `None` if they need none.
    pub(crate) fn round_deadline(&self) -> Option<MonoTime> {
        if !self.wants_tokens && !self.has_demand_changed {
            return None;
        }

        let is_urgent = self.wants_tokens && (self.waiting_cost > 0 || self.equalises_levels());
        let delay = if is_urgent {
            URGENT_ROUND_DELAY
        } else {
            self.round_delay
        };
        Some(self.peers.next_round(delay))
    }

    pub(crate) fn set_allocation(&mut self, allocation: &Allocation) {
        let params = *self.account.params();
        self.account.set_home(allocation.home(params.limit.mode));
        self.peers.refresh(&params, allocation, self.account.now());

        self.mark_plan_outdated();
        self.has_demand_changed |= self.has_uncovered_leases();
    }

    /// Starts a round if one is due. Returns the peers that get a loan request, and when to call
    /// again. That time is `None` if the key no longer concerns any peer.
    pub(crate) fn tick(&mut self, allocation: &Allocation) -> (Vec<NodeNumber>, Option<MonoTime>) {
        let params = *self.account.params();
        let now = self.account.now();
        self.peers.refresh(&params, allocation, now);
        self.reclaim_abandoned_loans(allocation);

        let plan = self.update_plan(allocation.local_node);
        let loans: Vec<_> = plan.loans_to(allocation.local_node).collect();

        match self.next_round_at(&loans, allocation) {
            Some(deadline) if deadline <= now => {
                let lenders = self.begin_round(plan.need_of(allocation.local_node), &loans);
                (lenders, Some(self.peers.next_round(self.round_delay)))
            }
            Some(deadline) => (Vec::new(), Some(deadline)),
            None if self.is_in_use() => (Vec::new(), Some(now + IDLE_TICK_INTERVAL)),
            None => (Vec::new(), None),
        }
    }

    /// Reclaims the expired loans of borrowers whose leases no longer count.
    fn reclaim_abandoned_loans(&mut self, allocation: &Allocation) {
        let mode = self.account.params().limit.mode;
        let borrowers: Vec<_> = self
            .account
            .overdue_borrowers()
            .filter(|node| !allocation.counts_leases_of(*node, mode))
            .collect();

        let retained = BucketShare::ZERO;
        let debt = 0.0;
        let returned_tokens = 0.0;
        for borrower in borrowers {
            self.account
                .take_back(borrower, retained, debt, returned_tokens);
        }
    }

    /// The earliest time at which requests, the planned `loans` or a renewal need a round.
    fn next_round_at(
        &self,
        loans: &[(NodeNumber, BucketShare)],
        allocation: &Allocation,
    ) -> Option<MonoTime> {
        let is_off_plan = loans.iter().any(|(lender, loan)| {
            let difference = *loan - self.account.borrowed_from(*lender);
            !difference.is_zero()
        });
        let must_renew = self.must_renew(allocation);

        let plan_deadline = if is_off_plan {
            Some(self.peers.next_round(self.round_delay))
        } else {
            None
        };
        let renewal_deadline = if must_renew {
            Some(self.peers.next_round(self.round_delay_max()))
        } else {
            None
        };

        let deadlines = [self.round_deadline(), plan_deadline, renewal_deadline];
        deadlines.into_iter().flatten().min()
    }

    fn must_renew(&self, allocation: &Allocation) -> bool {
        if self.account.is_borrowing() || self.has_uncovered_leases() {
            return true;
        }

        let mut overdue = self.account.overdue_borrowers();
        overdue.any(|borrower| allocation.live.contains(&borrower))
    }

    /// Builds the queued loan request to a lender, and stops using the part of its loan that goes
    /// back.
    pub(crate) fn build_loan_request(&mut self, lender: NodeNumber) -> Option<LoanRequest> {
        let request = self.peers.request_to(lender)?;
        let reserve = self.demand.cost();
        let returned = self.account.give_back(lender, request.desired, reserve);
        request.snapshot = Some(self.account.snapshot());

        let request = *request;
        Some(LoanRequest {
            key: Arc::clone(&self.key),
            limit: self.account.params().limit,
            position: self.position(),
            kept: self.account.borrowed_from(lender),
            returned,
            wanted: request.desired,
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
        self.on_position(borrower, request.position);
        let debt = request.position.debt();
        self.account
            .take_back(borrower, request.kept, debt, request.returned);

        let mut reserved = self.update_plan(local_node).need_of(local_node);
        let capacity = self.account.capacity();
        if self.peers.is_in_round(self.account.now()) && self.peers.expected_tokens() > 0.0 {
            // Tokens of the current round would be lost if they found no capacity.
            reserved.size = self.account.share().size;
        }
        let (loan, displaced) = self.account.lend(borrower, request.wanted, reserved);

        // The borrower has space for the tokens that it requested, and in the capacity just lent.
        let lent_capacity = capacity - self.account.capacity();
        let free_capacity = request.tokens + lent_capacity - displaced;
        let has_precedence = borrower < local_node;
        let tokens = self.tokens_for(request, has_precedence).min(free_capacity);
        let withdrawn = self.account.withdraw(tokens);

        LoanGrant {
            position: self.position(),
            loan,
            tokens: displaced + withdrawn,
        }
    }

    /// Handles a lender's answer, or its absence. Returns whether the round is over, so that the
    /// plan should be checked again.
    pub(crate) fn on_answer(&mut self, lender: NodeNumber, grant: Option<LoanGrant>) -> bool {
        let request = self.peers.close_request(lender, self.account.now());
        let snapshot = request.and_then(|request| request.snapshot);
        if let Some(grant) = grant
            && let Some(snapshot) = snapshot
        {
            self.account.borrow(lender, &grant, snapshot);
            self.track_gain(grant.tokens);
        }

        let position = grant.map_or_default(|grant| grant.position);
        self.on_position(lender, position);
        !self.peers.is_in_round(self.account.now())
    }

    /// Counts tokens that a round has brought, and shortens the delay once they make it worthwhile.
    fn track_gain(&mut self, tokens: f64) {
        let rate = self.account.params().rate;
        // The delay has doubled since the round began, so half of it is the delay before the round.
        let threshold = WORTHWHILE_FRACTION * rate * self.round_delay.as_secs_f64() / 2.0;
        let threshold = threshold.max(self.demand.cost());

        let was_worthwhile = self.tokens_gained > threshold;
        let is_worthwhile = self.tokens_gained + tokens > threshold;
        if is_worthwhile && !was_worthwhile {
            self.round_delay = (self.round_delay / ROUND_SPEEDUP).max(ROUND_DELAY_MIN);
        }

        self.tokens_gained += tokens;
    }

    fn begin_round(
        &mut self,
        need: BucketShare,
        loans: &[(NodeNumber, BucketShare)],
    ) -> Vec<NodeNumber> {
        let missing = self.waiting_cost as f64 - self.account.level();
        let free_capacity = self.capacity_for_tokens(need, loans);
        let total_spare: f64 = self
            .peers
            .positions()
            .map(|(_, position)| spare_tokens(&position))
            .sum();
        let total_free = self.peers.totals().free.max(ROUNDING_TOLERANCE);
        let is_spare_scarce = total_spare < SCARCITY_FACTOR * missing;

        let mut requests = Vec::with_capacity(loans.len());
        for ((_, position), &(_, desired)) in self.peers.positions().zip(loans) {
            let (draw, tokens) = if self.equalises_levels() {
                (Draw::Even, free_capacity)
            } else if self.waiting_cost > 0 && is_spare_scarce {
                let tokens = missing.min(free_capacity) * position.free_tokens() / total_free;
                (Draw::Any, tokens)
            } else if self.wants_tokens {
                let tokens = free_capacity * spare_tokens(&position) / total_spare;
                (Draw::Spare, tokens)
            } else {
                (Draw::Spare, 0.0)
            };
            requests.push(OpenRequest {
                desired,
                tokens,
                draw,
                snapshot: None,
            });
        }

        self.wants_tokens = false;
        self.has_demand_changed = false;
        self.tokens_gained = 0.0;
        self.search_rounds_left = self.search_rounds_left.saturating_sub(1);
        self.round_delay = backoff::doubled(self.round_delay, self.round_delay_max());
        self.peers.begin_round(requests, self.account.now())
    }

    /// The tokens that this node can accept in a round, once it has only the planned `loans`.
    fn capacity_for_tokens(&self, need: BucketShare, loans: &[(NodeNumber, BucketShare)]) -> f64 {
        // A node that requests tokens keeps its capacity. If the plan gives this node none, its
        // request would block the nodes that the plan prefers.
        let params = self.account.params();
        let has_no_planned_share =
            self.waiting_cost > 0 && !self.equalises_levels() && need.size <= 0.0;
        if !params.is_rate() || has_no_planned_share {
            return 0.0;
        }

        let returned_size: f64 = loans
            .iter()
            .map(|(lender, loan)| self.account.borrowed_from(*lender).excess_over(*loan).size)
            .sum();
        (self.account.used() - returned_size * params.size).max(0.0)
    }

    /// The tokens that this node is willing to give. If both nodes have waiting requests, the
    /// borrower is served first only if it `has_precedence`.
    fn tokens_for(&self, request: &LoanRequest, has_precedence: bool) -> f64 {
        let local = self.position();
        let remote = &request.position;
        let home_rate = local.home * self.account.params().rate;
        let local_rate = self.demand.rate().min(home_rate);
        let half_capacity = self.account.capacity() / 2.0;
        let reserve = (local_rate * RESERVE_SECONDS)
            .min(half_capacity)
            .max(local.floor);

        if matches!(request.draw, Draw::Even) {
            return (local.level - remote.level) * local.home;
        }

        let serves_local_first = local.urgency == Urgency::Waiting && !has_precedence;
        if serves_local_first {
            return local.level - self.waiting_cost as f64;
        }
        if matches!(request.draw, Draw::Any) {
            return local.free_tokens();
        }

        // The rest is `Draw::Spare`. An idle node gives all if it is too small for the peer's
        // request.
        let fits_remote_request = covers(self.account.capacity(), remote.floor);
        if !fits_remote_request && !local.is_active() {
            return local.level;
        }

        let retained = if remote.urgency == Urgency::Served {
            remote.level.max(remote.floor).max(reserve)
        } else if local.is_active() {
            reserve.max(local.level / 2.0)
        } else {
            0.0
        };
        local.level - retained
    }

    fn update_plan(&mut self, local_node: NodeNumber) -> LoanPlan {
        let has_changed = self.demand.update(self.account.now());
        if has_changed {
            self.mark_plan_outdated();
        }

        let local = (local_node, self.position());
        let positions = self.peers.positions().chain([local]);
        LoanPlan::new(self.account.params(), positions)
    }

    fn position(&self) -> Position {
        let params = self.account.params();
        let home = self.account.home();
        let cost = self.demand.cost();

        let (floor, demand) = if !params.is_rate() {
            let open_leases = self.account.used();
            // While requests are expected, a node wants half as many leases again, and one more.
            let further_leases = cost * (open_leases / 2.0 + 1.0).floor();
            (open_leases, further_leases.max(self.waiting_cost as f64))
        } else if cost <= 0.0 || self.equalises_levels() {
            (0.0, 0.0)
        } else if params.may_overdraw(home, cost) {
            let quarter_of_share = home * params.size / 4.0;
            (quarter_of_share, self.demand.rate() / params.rate)
        } else {
            (cost, self.demand.rate() / params.rate)
        };

        let level = self.account.level();
        let urgency = self.urgency();
        let refills_soon = params.rate * SAVING_TTL.as_secs_f64() >= floor;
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
        if self.waiting_cost > 0 {
            return Urgency::Waiting;
        }

        // A free lease has to stay here until the client tries again.
        let ttl = if self.account.params().is_rate() {
            SAVING_TTL
        } else {
            2 * LOAN_TTL_MIN
        };

        match self.denied_at {
            Some(denied_at) if self.account.now() < denied_at + ttl => Urgency::Denying,
            _ => Urgency::Served,
        }
    }

    fn on_position(&mut self, node: NodeNumber, position: Position) {
        let now = self.account.now();
        let has_changed = self.peers.store_position(node, position, now);
        if has_changed {
            self.round_delay = ROUND_DELAY_MIN;
        }
    }

    /// The longest delay between rounds: two fifths of a loan's lifetime, which leaves time to
    /// repeat a renewal that is lost.
    fn round_delay_max(&self) -> Duration {
        self.account.params().loan_ttl() * 2 / 5
    }

    fn has_uncovered_leases(&self) -> bool {
        !self.account.params().is_rate() && !covers(self.account.level(), 0.0)
    }

    fn is_in_use(&self) -> bool {
        let now = self.account.now();
        let concerns_peers = self.account.has_loans()
            || self.peers.has_open_requests()
            || self.peers.totals().is_active;

        concerns_peers
            || self.waiting_cost > 0
            || self.denials(now) > 0
            || self.peers.age(now) < LOAN_TTL_MIN
    }
}

/// The tokens that a peer has beyond its floor. Never 0, so that their sum is a safe divisor.
fn spare_tokens(position: &Position) -> f64 {
    (position.level - position.floor).max(0.0) + ROUNDING_TOLERANCE
}
