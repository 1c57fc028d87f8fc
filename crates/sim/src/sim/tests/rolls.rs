//! Tests the claims with which a roll, a rolling restart of a pool's backends, reserves its pools.
//! Among connected nodes, at most one roll of a pool runs.

use std::time::Duration;

use phalanx_lb::lb::roll_claim::{ClaimAttempt, OPTIONS, RENEW_INTERVAL, RollClaim};
use phalanx_proto::{
    NodeId,
    types::state::{Holders, Value},
};

use super::{ms, secs, start_converged};
use crate::sim::{World, clock::micros, process::Pid, seeds};

const TICK_INTERVAL: Duration = ms(20);
/// The time limit for the halves of a healed partition to meet and exchange their records.
const HEAL_TIMEOUT: Duration = secs(20);

/// A client that rolls repeatedly, with the same requests as the real client.
struct Client {
    node: NodeId,
    /// The process to which the client is connected.
    pid: Pid,
    claim: RollClaim,
    phase: Phase,
}

#[derive(Clone, Copy)]
enum Phase {
    Idle { until: u64 },
    Confirming { ticket: u64 },
    Running { until: u64, renewed_at: u64 },
}

/// Several clients that compete to roll the same pool.
struct Deploys {
    clients: Vec<Client>,
    /// Whether clients look for rivals only once their claim is confirmed.
    waits_for_confirmation: bool,
    attempts: u64,
    rolls_started: u64,
    /// The last time at which two rolls of one pool ran.
    last_overlap_at: Option<u64>,
}

impl Deploys {
    /// Starts five nodes with high-latency, lossy links. Two of the four clients share a node.
    fn new(world: &mut World) -> Self {
        world.link.delay = ms(40);
        let nodes = start_converged(world, 5);
        world.link.loss = 0.05;

        let clients = vec![
            Client::new(world, &nodes[0], &["web"]),
            Client::new(world, &nodes[0], &["web"]),
            Client::new(world, &nodes[2], &["web", "api"]),
            Client::new(world, &nodes[4], &["web"]),
        ];
        Self {
            clients,
            waits_for_confirmation: true,
            attempts: 0,
            rolls_started: 0,
            last_overlap_at: None,
        }
    }

    fn run(&mut self, world: &mut World, span: Duration) {
        let end = world.now + micros(span);
        while world.now < end {
            world.run(TICK_INTERVAL);
            for index in 0..self.clients.len() {
                self.clients[index].phase = self.advance(world, index);
            }

            if self.running_count() > 1 {
                self.last_overlap_at = Some(world.now);
            }
        }
    }

    fn running_count(&self) -> usize {
        self.clients
            .iter()
            .filter(|client| matches!(client.phase, Phase::Running { .. }))
            .count()
    }

    fn advance(&mut self, world: &mut World, index: usize) -> Phase {
        let client = &mut self.clients[index];
        if !world.procs[client.pid].running {
            client.pid = world.pid_of(&client.node);
            return Phase::Idle { until: world.now };
        }

        match client.phase {
            Phase::Idle { until } => {
                let is_due = world.now >= until;
                if !is_due || !world.procs[client.pid].core.is_synced() {
                    return client.phase;
                }

                self.attempts += 1;
                client.start_attempt(world, self.attempts)
            }
            Phase::Confirming { ticket } => {
                let holders = match world.procs[client.pid].outputs.holders.get(&ticket) {
                    Some(holders) => holders.clone(),
                    None if self.waits_for_confirmation => return client.phase,
                    None => Holders::default(),
                };

                let claims = client.claims(world);
                let outcome = client.claim.evaluate_attempt(&holders, &claims);
                if outcome != ClaimAttempt::Won {
                    return client.withdraw(world);
                }

                self.rolls_started += 1;
                client.claim.is_running = true;
                client.write_claim(world);
                Phase::Running {
                    until: world.now + world.rng.u64(..micros(secs(40))),
                    renewed_at: world.now,
                }
            }
            Phase::Running { until, renewed_at } => client.continue_roll(world, until, renewed_at),
        }
    }
}

impl Client {
    fn new(world: &World, node: &NodeId, pools: &[&str]) -> Self {
        let claim = RollClaim {
            pools: pools.iter().map(|pool| (*pool).into()).collect(),
            ..RollClaim::default()
        };

        Self {
            node: node.clone(),
            pid: world.pid_of(node),
            claim,
            phase: Phase::Idle { until: 0 },
        }
    }

    fn start_attempt(&mut self, world: &mut World, ticket: u64) -> Phase {
        self.claim.id = ticket.to_string();
        self.claim.is_running = false;
        self.write_claim(world);

        let state_type = RollClaim::state_type();
        world.command(self.pid, |core, now| {
            core.confirm(&state_type, &self.claim.id, secs(3), ticket, now);
        });
        Phase::Confirming { ticket }
    }

    fn continue_roll(&mut self, world: &mut World, until: u64, renewed_at: u64) -> Phase {
        if world.now >= until || self.claim.running_rival(&self.claims(world)).is_some() {
            return self.withdraw(world);
        }

        if world.now - renewed_at < micros(RENEW_INTERVAL) {
            return self.phase;
        }

        self.write_claim(world);
        Phase::Running {
            until,
            renewed_at: world.now,
        }
    }

    fn write_claim(&mut self, world: &mut World) {
        self.claim.epoch = world.procs[self.pid].core.local_node().epoch;
        let value = Value::encode(&self.claim).unwrap();
        let state_type = RollClaim::state_type();
        world.broadcast_with(&self.node, &state_type, &self.claim.id, value, OPTIONS);
    }

    fn withdraw(&self, world: &mut World) -> Phase {
        world.remove(&self.node, &RollClaim::state_type(), &self.claim.id);
        Phase::Idle {
            until: world.now + world.rng.u64(..micros(secs(4))),
        }
    }

    fn claims(&self, world: &World) -> Vec<RollClaim> {
        let core = &world.procs[self.pid].core;
        RollClaim::active_claims(core.states(&RollClaim::state_type()), &core.nodes())
    }
}

#[test]
fn only_one_of_the_rolls_that_claim_a_pool_concurrently_starts() {
    seeds(0..20, |world| {
        let mut deploys = Deploys::new(world);

        deploys.run(world, secs(15));
        assert!(deploys.rolls_started > 0);
        assert_eq!(deploys.last_overlap_at, None);
    });
}

#[test]
fn rolls_that_look_for_rivals_before_their_claim_is_confirmed_both_start() {
    seeds(0..2, |world| {
        let mut deploys = Deploys::new(world);
        deploys.waits_for_confirmation = false;
        deploys.clients.remove(0);

        deploys.run(world, secs(1));
        assert!(deploys.last_overlap_at.is_some());
    });
}

mod slow {
    use super::*;

    #[test]
    fn no_two_rolls_of_a_pool_run_while_nodes_crash_and_restart() {
        seeds(0..20, |world| {
            let mut deploys = Deploys::new(world);

            for _ in 0..6 {
                let node = world.names[world.rng.usize(..5)].clone();
                world.crash(&node);
                let outage = ms(world.rng.u64(..40_000));
                deploys.run(world, outage);
                world.restart(&node);
                deploys.run(world, secs(5));
            }

            assert!(
                deploys.rolls_started > 1,
                "the claims of crashed nodes must expire"
            );
            assert_eq!(deploys.last_overlap_at, None);
        });
    }

    #[test]
    fn at_most_one_roll_of_a_pool_continues_after_a_partition() {
        seeds(0..20, |world| {
            let mut deploys = Deploys::new(world);

            for _ in 0..3 {
                let mut nodes = world.names.clone();
                world.rng.shuffle(&mut nodes);
                let (first_side, second_side) = nodes.split_at(world.rng.usize(1..5));
                world.partition(&[first_side, second_side]);
                let outage = ms(world.rng.u64(..60_000));
                deploys.run(world, outage);

                world.heal();
                deploys.run(world, HEAL_TIMEOUT);

                deploys.last_overlap_at = None;
                deploys.run(world, secs(20));
                assert_eq!(deploys.last_overlap_at, None);
            }

            assert!(deploys.rolls_started > 1);
        });
    }
}
