//! Divides a bucket by demand. Nodes that know the same *positions* (each node's report of its
//! share, level and demand) compute the same plan.

use std::{cmp::Reverse, ops::Mul as _};

use super::message::{BucketShare, NodeNumber, Position, Urgency};
use super::params::{BucketParams, ROUNDING_TOLERANCE, covers};

/// The rate that a node gets for each unit of its demand, while there is enough for all.
const HEADROOM: f64 = 1.5;
/// The requests for which a node with little demand keeps capacity, since they do not arrive
/// evenly.
const RESERVED_REQUESTS: f64 = 3.0;
/// The multiple of the mean demand above which a node is busy.
const BUSY_FACTOR: f64 = 1.5;

struct NodePlan {
    node: NodeNumber,
    position: Position,
    need: BucketShare,
}

impl NodePlan {
    fn surplus(&self) -> BucketShare {
        BucketShare::even(self.position.home).excess_over(self.need)
    }

    fn deficit(&self) -> BucketShare {
        self.need.excess_over(BucketShare::even(self.position.home))
    }
}

/// The share that each node needs. A share that no node needs stays with its owner.
pub(super) struct LoanPlan {
    nodes: Vec<NodePlan>,
}

impl LoanPlan {
    pub(super) fn new(
        params: &BucketParams,
        positions: impl Iterator<Item = (NodeNumber, Position)>,
    ) -> Self {
        let mut plans: Vec<_> = positions
            .map(|(node, position)| NodePlan {
                node,
                position,
                need: BucketShare::ZERO,
            })
            .collect();
        let total_share: f64 = plans.iter().map(|plan| plan.position.home).sum();

        let mut active: Vec<_> = plans
            .iter_mut()
            .filter(|plan| plan.position.is_active())
            .collect();
        if total_share > 0.0 && params.size > 0.0 {
            if params.is_rate() {
                divide_rate(&mut active, total_share, params.size);
            } else {
                divide_leases(&mut active, total_share, params.size);
            }
        }

        Self { nodes: plans }
    }

    pub(super) fn need_of(&self, node: NodeNumber) -> BucketShare {
        self.find(node).map_or(BucketShare::ZERO, |plan| plan.need)
    }

    /// The loan that `borrower` should have from each other node: all lenders give the same
    /// fraction of their surplus.
    pub(super) fn loans_to(
        &self,
        borrower: NodeNumber,
    ) -> impl Iterator<Item = (NodeNumber, BucketShare)> {
        let total_surplus = self.total(NodePlan::surplus);
        let total_deficit = self.total(NodePlan::deficit);
        let larger_total = total_surplus.zip(total_deficit, f64::max);

        let deficit = self
            .find(borrower)
            .map_or(BucketShare::ZERO, NodePlan::deficit);
        let fraction = deficit.zip(larger_total, ratio);

        let lenders = self.nodes.iter().filter(move |plan| plan.node != borrower);
        lenders.map(move |lender| {
            let loan = lender.surplus().zip(fraction, f64::mul);
            (lender.node, loan)
        })
    }

    fn total(&self, share: fn(&NodePlan) -> BucketShare) -> BucketShare {
        self.nodes
            .iter()
            .fold(BucketShare::ZERO, |sum, plan| sum + share(plan))
    }

    fn find(&self, node: NodeNumber) -> Option<&NodePlan> {
        self.nodes.iter().find(|plan| plan.node == node)
    }
}

fn ratio(amount: f64, total: f64) -> f64 {
    if amount > 0.0 { amount / total } else { 0.0 }
}

/// Gives capacity for a request to as many nodes as fit, and divides the rate and the remaining
/// capacity among them by demand.
fn divide_rate(active: &mut [&mut NodePlan], total_share: f64, size: f64) {
    let active_count = active.len() as f64;
    let total_demand: f64 = active.iter().map(|plan| plan.position.demand).sum();
    let is_busy = |position: &Position| position.demand * active_count > BUSY_FACTOR * total_demand;

    // Nodes with waiting requests come first, then busy ones. The order is otherwise fixed: if
    // capacity followed the latest request, it would always lag behind a client that rotates among
    // the nodes.
    active.sort_by_key(|plan| {
        let is_waiting = plan.position.urgency == Urgency::Waiting;
        (!is_waiting, !is_busy(&plan.position), plan.node)
    });

    let mut unassigned = total_share;
    let mut total_rate = 0.0;
    for NodePlan { position, need, .. } in active.iter_mut() {
        if !covers(unassigned * size, position.floor) {
            continue;
        }

        let size_min = position.floor / size;
        let desired_size = if is_busy(position) {
            (RESERVED_REQUESTS + 1.0) * size_min * position.demand.min(1.0)
        } else {
            let even_share = total_share / active_count;
            let size_max = even_share / 2.0;
            (RESERVED_REQUESTS * size_min)
                .min(size_max)
                .min(position.home)
        };
        need.size = desired_size.max(size_min).min(unassigned);

        // Lenders that give up their capacity have no use for the rate that fills it.
        let must_borrow = size_min > position.home;
        let rate_min = if must_borrow { size_min } else { 0.0 };
        need.rate = (HEADROOM * position.demand).max(rate_min);

        unassigned -= need.size;
        total_rate += need.rate;
    }

    // Scale the rates down if they exceed the total, and give out the remaining capacity in
    // proportion to them.
    for NodePlan { need, .. } in active {
        let fraction = need.rate / total_share.max(total_rate);
        *need = BucketShare {
            rate: fraction * total_share,
            size: need.size.max(fraction * (unassigned + need.size)),
        };
    }
}

/// Covers the open leases, and assigns the free ones in whole numbers, to the most urgent nodes
/// first.
fn divide_leases(active: &mut [&mut NodePlan], total_share: f64, size: f64) {
    active.sort_by_key(|plan| (Reverse(plan.position.urgency), plan.node));

    let open_leases: f64 = active.iter().map(|plan| plan.position.floor).sum();
    let free_leases = total_share * size - open_leases + ROUNDING_TOLERANCE;
    let mut free_leases = free_leases.floor().max(0.0);
    let mut nodes_with_demand = active
        .iter()
        .filter(|plan| plan.position.demand > 0.0)
        .count();

    for NodePlan { position, need, .. } in active {
        let even_split = (free_leases / nodes_with_demand.max(1) as f64).ceil();
        let further_leases = position.demand.min(even_split);
        need.size = (position.floor + further_leases) / size;
        free_leases -= further_leases;

        if position.demand > 0.0 {
            nodes_with_demand -= 1;
        }
    }
}
