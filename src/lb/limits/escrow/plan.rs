//! Divides a bucket by demand. Nodes that know the same positions compute the same plan.

use std::{cmp::Reverse, ops::Mul as _};

use super::message::{NodeNumber, Portion, Position, Urgency};
use super::terms::{BucketTerms, SLACK, covers};
use crate::util::cold::ColdSort as _;

/// The rate that a node gets for each unit of its demand, while there is enough for all.
const HEADROOM: f64 = 1.5;
/// The requests for which a node with little demand keeps capacity, since they do not come evenly.
const ROOM: f64 = 3.0;

struct Part {
    node: NodeNumber,
    position: Position,
    need: Portion,
}

impl Part {
    fn surplus(&self) -> Portion {
        Portion::even(self.position.home).above(self.need)
    }

    fn deficit(&self) -> Portion {
        self.need.above(Portion::even(self.position.home))
    }
}

/// The share that each node needs. A share that no node needs stays with its owner.
pub(super) struct LoanPlan(Vec<Part>);

impl LoanPlan {
    pub(super) fn new(
        params: &BucketTerms,
        positions: impl Iterator<Item = (NodeNumber, Position)>,
    ) -> Self {
        let mut parts: Vec<_> = positions
            .map(|(node, position)| Part {
                node,
                position,
                need: Portion::NONE,
            })
            .collect();
        let total_share: f64 = parts.iter().map(|part| part.position.home).sum();

        let mut active: Vec<_> = parts
            .iter_mut()
            .filter(|part| part.position.is_active())
            .collect();
        if total_share > 0.0 && params.size > 0.0 {
            if params.is_rate() {
                divide_rate(&mut active, total_share, params.size);
            } else {
                divide_leases(&mut active, total_share, params.size);
            }
        }

        Self(parts)
    }

    pub(super) fn need_of(&self, node: NodeNumber) -> Portion {
        self.part_of(node).map_or(Portion::NONE, |part| part.need)
    }

    /// The loan that `borrower` should have from each other node: all lenders give the same
    /// fraction of their surplus.
    pub(super) fn loans_to(
        &self,
        borrower: NodeNumber,
    ) -> impl Iterator<Item = (NodeNumber, Portion)> {
        let total_surplus = self.total(Part::surplus);
        let total_deficit = self.total(Part::deficit);
        let turnover = total_surplus.zip(total_deficit, f64::max);

        let deficit = self.part_of(borrower).map_or(Portion::NONE, Part::deficit);
        let fraction = deficit.zip(turnover, ratio);

        let lenders = self.0.iter().filter(move |part| part.node != borrower);
        lenders.map(move |lender| {
            let loan = lender.surplus().zip(fraction, f64::mul);
            (lender.node, loan)
        })
    }

    fn total(&self, share: fn(&Part) -> Portion) -> Portion {
        self.0
            .iter()
            .fold(Portion::NONE, |sum, part| sum + share(part))
    }

    fn part_of(&self, node: NodeNumber) -> Option<&Part> {
        self.0.iter().find(|part| part.node == node)
    }
}

fn ratio(amount: f64, total: f64) -> f64 {
    if amount > 0.0 { amount / total } else { 0.0 }
}

/// Gives capacity for a request to as many nodes as fit, and divides the rate and the remaining
/// capacity among them by demand.
fn divide_rate(active: &mut [&mut Part], total_share: f64, size: f64) {
    let count = active.len() as f64;
    let demand: f64 = active.iter().map(|part| part.position.demand).sum();
    let is_busy = |position: &Position| position.demand * count > 1.5 * demand;

    // The order is otherwise fixed: capacity that followed the latest request would always be
    // behind a client that rotates.
    active.cold_sort_by_key(|part| {
        let is_waiting = part.position.urgency == Urgency::Waiting;
        (!is_waiting, !is_busy(&part.position), part.node)
    });

    let mut unassigned = total_share;
    let mut rate = 0.0;
    for Part { position, need, .. } in active.iter_mut() {
        if !covers(unassigned * size, position.floor) {
            continue;
        }

        let size_min = position.floor / size;
        let desired_size = if is_busy(position) {
            (ROOM + 1.0) * size_min * position.demand.min(1.0)
        } else {
            let size_max = total_share / count / 2.0;
            (ROOM * size_min).min(size_max).min(position.home)
        };
        need.size = desired_size.max(size_min).min(unassigned);

        // Lenders that give up their capacity have no use for the rate that fills it.
        let must_borrow = size_min > position.home;
        let rate_min = if must_borrow { size_min } else { 0.0 };
        need.rate = (HEADROOM * position.demand).max(rate_min);

        unassigned -= need.size;
        rate += need.rate;
    }

    for Part { need, .. } in active {
        let fraction = need.rate / total_share.max(rate);
        *need = Portion {
            rate: fraction * total_share,
            size: need.size.max(fraction * (unassigned + need.size)),
        };
    }
}

/// Covers the open leases, and assigns the free ones undivided, to the most urgent nodes first.
fn divide_leases(active: &mut [&mut Part], total_share: f64, size: f64) {
    active.cold_sort_by_key(|part| (Reverse(part.position.urgency), part.node));

    let open: f64 = active.iter().map(|part| part.position.floor).sum();
    let mut free = (total_share * size - open + SLACK).floor().max(0.0);
    let mut claimants = active
        .iter()
        .filter(|part| part.position.demand > 0.0)
        .count();

    for Part { position, need, .. } in active {
        let even_split = (free / claimants.max(1) as f64).ceil();
        let further_leases = position.demand.min(even_split);
        need.size = (position.floor + further_leases) / size;
        free -= further_leases;
        claimants -= usize::from(position.demand > 0.0);
    }
}
