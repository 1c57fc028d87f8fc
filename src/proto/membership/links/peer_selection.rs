//! Picks random alive members for indirect pings, gossip and push-pull.

use std::{collections::BTreeSet, ops::Range};

use fastrand::Rng;

use crate::proto::{Context, Members, RingPlace, membership::table::members::part_within};
use crate::wire::Span;
use crate::{NodeId, NodeStatus};

/// Random draws per wanted member before falling back to a full scan.
const DRAWS: usize = 4;

impl Members {
    /// Picks up to `count` random alive members; only connected ones, if there are any.
    pub(in crate::proto) fn some_alive(
        &mut self,
        rng: &mut Rng,
        count: usize,
        except: &BTreeSet<NodeId>,
    ) -> Vec<NodeId> {
        let full_range = 0..self.ring().len();
        self.some_alive_within(rng, full_range, count, except)
    }

    /// Picks up to `count` random alive members from a part of the ring; only connected ones, if
    /// there are any.
    pub(in crate::proto) fn some_alive_within(
        &mut self,
        rng: &mut Rng,
        range: Range<usize>,
        count: usize,
        except: &BTreeSet<NodeId>,
    ) -> Vec<NodeId> {
        let places = self.take_ring();
        let nodes = &places[range];
        let mut some: Vec<NodeId> = Vec::new();
        let fits = |some: &[NodeId], id: &NodeId, linked: bool| {
            self.get(id)
                .is_some_and(|m| m.status == NodeStatus::Alive && m.is_direct() == linked)
                && !except.contains(id)
                && !some.contains(id)
        };
        // A few draws usually suffice and avoid scanning a large ring.
        for _ in 0..nodes.len().min(DRAWS * count) {
            let drawn = &nodes[rng.usize(..nodes.len())].node_id;
            if some.len() < count && fits(&some, drawn, true) {
                some.push(drawn.clone());
            }
        }
        for linked in [true, false] {
            if some.len() == count || !linked && !some.is_empty() {
                break;
            }
            let rest = nodes.iter().map(|place| &place.node_id);
            let rest = rest.filter(|id| fits(&some, id, linked));
            let drawn = rng.choose_multiple(rest, count - some.len());
            some.extend(drawn.into_iter().cloned());
        }
        self.put_ring(places);
        some
    }
}

impl Context {
    /// Picks helpers for pinging `id`, preferring its ring neighbours, which are connected to it,
    /// then its zone. For a remote zone a third come from elsewhere, since the link to that zone
    /// may be what fails.
    pub(in crate::proto) fn some_alive_near(&mut self, id: &NodeId, count: usize) -> Vec<NodeId> {
        let others = self.members.ring().len();
        let reach = self.reach();
        let mut except = BTreeSet::from([id.clone()]);
        let Some(place) = self.members.get(id).map(RingPlace::of) else {
            return self
                .members
                .some_alive_within(&mut self.io.rng, 0..others, count, &except);
        };
        let part = part_within(
            self.members.ring(),
            &Span {
                zone: place.zone.clone(),
                lo: 0,
                hi: u64::MAX,
            },
        );
        let is_remote = place.zone != self.members.me().body.zone;
        let most = if is_remote { count - count / 3 } else { count };
        let mut some = Vec::new();
        if reach < others {
            let rank = self.members.ring().partition_point(|other| *other < place);
            let near = rank.saturating_sub(reach).max(part.start)..(rank + reach + 1).min(part.end);
            some = self
                .members
                .some_alive_within(&mut self.io.rng, near, most, &except);
            some.retain(|helper| self.members.is_linked(helper));
            except.extend(some.iter().cloned());
        }
        if some.len() < most {
            let lacking = most - some.len();
            some.extend(self.members.some_alive_within(
                &mut self.io.rng,
                part.clone(),
                lacking,
                &except,
            ));
        }
        // Fill up from the larger part of the ring outside that zone.
        let elsewhere = if part.start > others - part.end {
            0..part.start
        } else {
            part.end..others
        };
        if some.len() < count && !elsewhere.is_empty() {
            except.extend(some.iter().cloned());
            let lacking = count - some.len();
            some.extend(self.members.some_alive_within(
                &mut self.io.rng,
                elsewhere,
                lacking,
                &except,
            ));
        }
        some
    }
}
