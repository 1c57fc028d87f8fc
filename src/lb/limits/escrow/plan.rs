//! Divides a bucket by demand. Nodes that know the same positions compute the same plan.

use std::cmp::Reverse;

use super::message::{NodeNumber, Portion, Position, Urgency};
use super::terms::{BucketTerms, SLACK, covers};
use crate::util::cold::ColdSort as _;

/// The rate that a node gets for each unit of its demand, while there is enough for all.
const HEADROOM: f64 = 1.5;
/// The requests for which a node with little demand keeps room, since they do not come evenly.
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

/// The portion that each node needs. Whatever nobody needs stays at home.
pub(super) struct LoanPlan(Vec<Part>);

impl LoanPlan {
    pub(super) fn new(
        params: &BucketTerms,
        positions: impl Iterator<Item = (NodeNumber, Position)>,
    ) -> Self {
        let part = |(node, position)| Part {
            node,
            position,
            need: Portion::NONE,
        };
        let mut parts: Vec<_> = positions.map(part).collect();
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
        let sum = |of: fn(&Part) -> Portion| {
            self.0
                .iter()
                .fold(Portion::NONE, |sum, part| sum + of(part))
        };
        let turnover = sum(Part::surplus).zip(sum(Part::deficit), f64::max);
        let deficit = self.part_of(borrower).map_or(Portion::NONE, Part::deficit);
        let fraction = deficit.zip(turnover, |own, all| if own > 0.0 { own / all } else { 0.0 });
        let lenders = self.0.iter().filter(move |part| part.node != borrower);
        lenders.map(move |part| {
            (
                part.node,
                part.surplus().zip(fraction, |all, fraction| all * fraction),
            )
        })
    }

    fn part_of(&self, node: NodeNumber) -> Option<&Part> {
        self.0.iter().find(|part| part.node == node)
    }
}

/// Gives room for a request to as many nodes as fit, and divides the rate and the other room among
/// them by demand.
fn divide_rate(active: &mut [&mut Part], total_share: f64, size: f64) {
    let count = active.len() as f64;
    let demand: f64 = active.iter().map(|part| part.position.demand).sum();
    let is_busy = |position: &Position| position.demand * count > 1.5 * demand;
    // The order is otherwise fixed: room that followed the latest request would always be behind a
    // client that rotates.
    active.cold_sort_by_key(|Part { node, position, .. }| {
        (
            position.urgency != Urgency::Waiting,
            !is_busy(position),
            *node,
        )
    });
    let mut unassigned = total_share;
    let mut rate = 0.0;
    for Part { position, need, .. } in active.iter_mut() {
        if covers(unassigned * size, position.floor) {
            let size_min = position.floor / size;
            let size = if is_busy(position) {
                (ROOM + 1.0) * size_min * position.demand.min(1.0)
            } else {
                (ROOM * size_min)
                    .min(total_share / count / 2.0)
                    .min(position.home)
            };
            need.size = size.max(size_min).min(unassigned);
            // Lenders that give up their room have no use for the rate that fills it.
            need.rate = (HEADROOM * position.demand).max(if size_min > position.home {
                size_min
            } else {
                0.0
            });
            unassigned -= need.size;
            rate += need.rate;
        }
    }
    for Part { need, .. } in active {
        let fraction = need.rate / total_share.max(rate);
        *need = Portion {
            rate: fraction * total_share,
            size: need.size.max(fraction * (unassigned + need.size)),
        };
    }
}

/// Covers the open leases, and deals out the free ones whole, to the most urgent nodes first.
fn divide_leases(active: &mut [&mut Part], total_share: f64, size: f64) {
    active.cold_sort_by_key(|part| (Reverse(part.position.urgency), part.node));
    let open: f64 = active.iter().map(|part| part.position.floor).sum();
    let mut free = (total_share * size - open + SLACK).floor().max(0.0);
    let mut claimants = active
        .iter()
        .filter(|part| part.position.demand > 0.0)
        .count();
    for Part { position, need, .. } in active {
        let more = position.demand.min((free / claimants.max(1) as f64).ceil());
        need.size = (position.floor + more) / size;
        free -= more;
        claimants -= usize::from(position.demand > 0.0);
    }
}
