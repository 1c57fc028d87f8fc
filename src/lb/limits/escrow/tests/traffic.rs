//! Simulated requests, and the checker of a rate's bound.

use super::world::EscrowWorld;
use crate::lb::limits::{rate::Rate, terms::BucketTerms};

/// Checks that no interval has more than `burst + rate × its length`: one ideal bucket must afford
/// all that was allowed.
pub(crate) struct BoundChecker {
    pub(super) rate: f64,
    pub(super) burst: f64,
    used: f64,
    at: u64,
}

impl BoundChecker {
    pub(crate) fn new(rate: Rate) -> Self {
        let params = BucketTerms::of(rate.0);
        Self {
            rate: params.rate,
            burst: params.size,
            used: 0.0,
            at: 0,
        }
    }

    pub(crate) fn allow(&mut self, cost: u64, now: u64) {
        self.used = (self.used - (now - self.at) as f64 * self.rate / 1e3).max(0.0) + cost as f64;
        self.at = now;
        assert!(
            self.used <= self.burst + 1e-3,
            "over the bound by {} at {now} ms",
            self.used - self.burst
        );
    }
}

/// Random requests for one key.
pub(super) struct SkewedLoad {
    pub(super) world: EscrowWorld,
    pub(super) bound: BoundChecker,
    pub(super) nodes: usize,
    /// Requests a second.
    pub(super) demand: u32,
    /// The node that gets nine requests in ten.
    pub(super) favourite: Option<usize>,
    pub(super) cost_max: u64,
    rate: Rate,
}

impl SkewedLoad {
    /// Eight nodes, of which the first is the favourite.
    pub(super) fn new(rate: Rate, demand: u32, seed: u64) -> Self {
        let (world, bound) = (EscrowWorld::new(8, seed), BoundChecker::new(rate));
        Self {
            world,
            bound,
            nodes: 8,
            demand,
            favourite: Some(0),
            cost_max: 1,
            rate,
        }
    }

    /// Runs for `span` milliseconds, and returns the tokens that were allowed.
    pub(super) fn run(&mut self, duration_ms: u64) -> u64 {
        let mut allowed = 0;
        for _ in 0..duration_ms {
            self.world.step();
            for _ in 0..(self.demand + self.world.rng.u32(..1_000)) / 1_000 {
                let rng = &mut self.world.rng;
                let node = match self.favourite {
                    Some(node) if rng.u8(..10) > 0 => node,
                    Some(node) => (node + rng.usize(1..self.nodes)) % self.nodes,
                    None => rng.usize(..self.nodes),
                };
                let cost = rng.u64(1..=self.cost_max);
                if self.world.check(node, self.rate.0, cost) {
                    self.bound.allow(cost, self.world.now);
                    allowed += cost;
                }
            }
        }
        allowed
    }
}
