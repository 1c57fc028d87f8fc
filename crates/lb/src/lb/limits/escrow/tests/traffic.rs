//! Simulated requests, and the checker of a rate's bound.

use super::world::EscrowWorld;
use crate::lb::limits::{params::BucketParams, rate::Rate};

const MS_PER_SECOND: u32 = 1_000;
/// The tokens by which rounding errors may exceed the bound.
const BOUND_TOLERANCE: f64 = 1e-3;

/// Checks that no interval allows more than `burst + rate × its length`: a single ideal bucket must
/// be able to pay for all allowed requests.
pub(crate) struct BoundChecker {
    pub(super) rate: f64,
    pub(super) burst: f64,
    used: f64,
    updated_at: u64,
}

impl BoundChecker {
    pub(crate) fn new(rate: Rate) -> Self {
        let params = BucketParams::new(rate.0);
        Self {
            rate: params.rate,
            burst: params.size,
            used: 0.0,
            updated_at: 0,
        }
    }

    pub(crate) fn allow(&mut self, cost: u64, now: u64) {
        let elapsed_ms = now - self.updated_at;
        let refill = elapsed_ms as f64 * self.rate / f64::from(MS_PER_SECOND);
        self.used = (self.used - refill).max(0.0) + cost as f64;
        self.updated_at = now;

        assert!(
            self.used <= self.burst + BOUND_TOLERANCE,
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
    pub(super) busy_node: Option<usize>,
    pub(super) cost_max: u64,
    rate: Rate,
}

impl SkewedLoad {
    /// Creates a load on eight nodes, of which the first gets most requests.
    pub(super) fn new(rate: Rate, demand: u32, seed: u64) -> Self {
        let nodes = 8;
        Self {
            world: EscrowWorld::new(nodes, seed),
            bound: BoundChecker::new(rate),
            nodes,
            demand,
            busy_node: Some(0),
            cost_max: 1,
            rate,
        }
    }

    /// Runs for `duration_ms`, and returns the tokens that were allowed.
    pub(super) fn run(&mut self, duration_ms: u64) -> u64 {
        let mut allowed = 0;
        for _ in 0..duration_ms {
            self.world.step();

            // Random rounding gives this millisecond the right number of requests on average.
            let rounding = self.world.rng.u32(..MS_PER_SECOND);
            let requests = (self.demand + rounding) / MS_PER_SECOND;
            for _ in 0..requests {
                let node = self.pick_node();
                let cost = self.world.rng.u64(1..=self.cost_max);
                if self.world.check(node, self.rate.0, cost) {
                    self.bound.allow(cost, self.world.now);
                    allowed += cost;
                }
            }
        }

        allowed
    }

    fn pick_node(&mut self) -> usize {
        let rng = &mut self.world.rng;
        let Some(busy_node) = self.busy_node else {
            return rng.usize(..self.nodes);
        };

        let goes_to_busy_node = rng.u8(..10) > 0;
        if goes_to_busy_node {
            return busy_node;
        }

        let offset = rng.usize(1..self.nodes);
        (busy_node + offset) % self.nodes
    }
}
