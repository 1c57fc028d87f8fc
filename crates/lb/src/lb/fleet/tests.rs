//! Properties of the fleet's state machine: three nodes get orders, reports, deaths and syncs in
//! any order.
//!
//! A node's *gate* is its set of backends that take no requests.

use std::collections::VecDeque;
use std::sync::atomic::Ordering::SeqCst;

use phalanx_node::{Config, util::sync::AfterUnlock};
use phalanx_proto::{
    NodeId,
    internals::ValueInternals,
    proto::testing::cases,
    types::{
        drain_key::{order_key, order_name},
        state::{StateChange, StateType, SyncableState, Value},
    },
};
use proptest::prelude::*;

use super::{state::FleetEffects, *};
use crate::lb::drain::{DrainLogic, TargetCounter};
use crate::lb::live_nodes::{LiveNode, LiveNodes, Liveness, SyncPhase};
use crate::lb::table::FeedInput;
use crate::lb::{
    Backend, MinReady,
    drain::{Drain, DrainState},
    health::{Health, HealthStatus},
};

const NODES: usize = 3;
/// The source of all orders. It has no tables.
const OPERATOR: usize = NODES;
const BACKENDS: [&str; 4] = ["a", "b", "c", "d"];
const TYPES: [StateType; 3] = [
    StateType::HEALTH,
    StateType::CIRCUIT_BREAKER,
    StateType::DRAIN,
];
/// The backend that is passed with an action that concerns none.
const ANY_BACKEND: usize = 0;
/// The epoch of all sources, since no node restarts.
const EPOCH: u64 = 0;
/// The number of consecutive checks that change a backend's status.
const REQUIRED_CHECKS: u32 = 1;

#[derive(Clone, Copy, Debug)]
enum Action {
    OrderOrCancel,
    Check(HealthStatus),
    OpenRequest,
    CloseRequest,
    /// Passes the node the next record of one source.
    Deliver(usize),
    Die,
    /// Passes the node the live members, and marks it as synced.
    Sync,
    Wait,
}

/// An action, with the indexes of the node and the backend that it concerns.
#[derive(Clone, Copy, Debug)]
struct Step {
    action: Action,
    node: usize,
    backend: usize,
}

fn step_sequences() -> impl Strategy<Value = Vec<Step>> {
    let action = prop_oneof![
        10 => Just(Action::OrderOrCancel),
        5 => Just(Action::Check(HealthStatus::Healthy)),
        5 => Just(Action::Check(HealthStatus::Unhealthy)),
        15 => Just(Action::OpenRequest),
        15 => Just(Action::CloseRequest),
        120 => (0..=OPERATOR).prop_map(Action::Deliver),
        1 => Just(Action::Die),
        10 => Just(Action::Sync),
        5 => Just(Action::Wait),
    ];

    let step = (action, 0..NODES, 0..BACKENDS.len()).prop_map(|(action, node, backend)| Step {
        action,
        node,
        backend,
    });
    proptest::collection::vec(step, 0..300)
}

fn floor_percents() -> impl Strategy<Value = u8> {
    prop_oneof![Just(0), Just(50)]
}

fn id(number: usize) -> NodeId {
    NodeId::new(format!("n{number}")).unwrap()
}

struct Node {
    fleet: RunningFleet,
    /// The records that are in flight, by source.
    inboxes: [VecDeque<StateChange>; NODES + 1],
    requests: [Vec<Arc<TargetCounter>>; BACKENDS.len()],
    is_dead: bool,
}

impl Node {
    fn new(number: usize, floor: MinReady) -> Self {
        let floors = FloorRules {
            orders: floor,
            pools: [("web".into(), floor)].into(),
            ..FloorRules::default()
        };
        let steering = Steering::new(SteeringRules {
            floors,
            ..SteeringRules::default()
        });

        let ignore_checks = Box::new(drop);
        let health = health::HealthLogic::new(HealthRules::default(), id(number), ignore_checks);
        let mut drains = DrainLogic::new(id(number), DrainRules::default());
        drains.local_inputs.is_fleet_attached = true;
        let state = FleetState::new(id(number), health, CircuitRule::default(), drains, steering);

        let fleet = RunningFleet::new(&Driver::new(Config::default()).unwrap(), state);
        fleet.requests.application_load.begin_counting();

        Self {
            fleet,
            inboxes: Default::default(),
            requests: Default::default(),
            is_dead: false,
        }
    }

    fn view(&self, name: &str) -> BackendView {
        let state = &self.fleet.state;
        state.row(name).view(name, state.health.evaluator())
    }

    /// The backends whose drains the node has decided to apply.
    fn applied_drains(&self) -> Vec<&'static str> {
        if !self.fleet.state.steering.has_synced() {
            return Vec::new();
        }

        let gate = &self.fleet.requests.gate;
        BACKENDS
            .into_iter()
            .filter(|name| gate.get(name) == Some(BackendState::Draining))
            .collect()
    }

    /// Whether the node lets a new request to a backend begin.
    fn admits_requests(&self, name: &str) -> bool {
        let exclusion = self.fleet.requests.gate.get(name);
        exclusion.is_none()
    }

    /// Whether no node's check of a backend fails, as far as this node knows.
    fn is_healthy(&self, name: &str) -> bool {
        let opinions = self.view(name).health.opinions;
        opinions
            .iter()
            .all(|opinion| opinion.health.status == HealthStatus::Healthy)
    }

    /// Whether the node has neither undelivered records nor open requests.
    fn is_idle(&self) -> bool {
        self.inboxes.iter().all(VecDeque::is_empty) && self.requests.iter().all(Vec::is_empty)
    }
}

struct ModelFleet {
    nodes: Vec<Node>,
    /// The id of each backend's order.
    orders: [Option<String>; BACKENDS.len()],
    version: u64,
    now: MonoTime,
}

impl ModelFleet {
    /// Creates nodes that are still joining, and queues the list of backends for them.
    fn new(floor: MinReady) -> Self {
        let nodes = (0..NODES).map(|number| Node::new(number, floor)).collect();
        let mut fleet = Self {
            nodes,
            orders: Default::default(),
            version: 0,
            now: MonoTime::ZERO,
        };

        for node in 0..NODES {
            for state_type in &TYPES {
                let input = FeedInput::BeginReading {
                    state_type,
                    is_new: true,
                };
                fleet.feed(node, &input);
            }
            fleet.feed_members(node, SyncPhase::Joining);
        }

        let entry = Backend {
            pool: Some("web".into()),
            ..Backend::at("10.0.0.1:80")
        };
        for name in BACKENDS {
            fleet.broadcast(OPERATOR, backends::TYPE, name, Value::encode(&entry).ok());
        }

        fleet
    }

    /// Queues a record, or its removal, for delivery to all nodes.
    fn broadcast(&mut self, source: usize, state_type: StateType, key: &str, value: Option<Value>) {
        self.version += 1;
        let record = |value| SyncableState::new(state_type, key, value, self.version, id(source));
        let change = match value {
            Some(value) => StateChange::Put {
                new: record(value),
                old: None,
            },
            None => StateChange::Removed {
                old: record(Value::NIL),
            },
        };

        for node in &mut self.nodes {
            node.inboxes[source].push_back(change.clone());
        }
    }

    /// Applies an input to a node, and sends the records that it writes to all nodes.
    fn step_and_broadcast(
        &mut self,
        node: usize,
        input: impl FnOnce(&mut FleetState, &mut FleetEffects),
    ) {
        let fleet = &mut self.nodes[node].fleet;
        fleet.step(self.now, &mut AfterUnlock::default(), input);

        for write in fleet.state.take_writes(self.now) {
            self.broadcast(node, write.state_type, &write.key, write.value);
        }

        // The real feed drops the node's own records that it has since undone. That is equivalent
        // to delivering each immediately.
        self.perform(Action::Deliver(node), node, ANY_BACKEND);
    }

    /// Applies an input from the cluster to a node.
    fn feed(&mut self, node: usize, input: &FeedInput<'_>) {
        let now = self.now;
        self.step_and_broadcast(node, |state, effects| state.handle(input, now, effects));
    }

    fn feed_members(&mut self, node: usize, sync_phase: SyncPhase) {
        let mut live = LiveNodes {
            phase: sync_phase,
            ..LiveNodes::alone(id(node))
        };

        if sync_phase == SyncPhase::Synced {
            for (number, other) in self.nodes.iter().enumerate() {
                let liveness = if other.is_dead {
                    Liveness::Dead
                } else {
                    Liveness::Alive
                };
                let member = LiveNode {
                    liveness,
                    ..LiveNode::alive(None)
                };
                live.nodes.insert(id(number), member);
            }
        }

        let live = Arc::new(live);
        for state_type in &TYPES {
            self.feed(node, &FeedInput::Members(state_type, &live));
        }
    }

    fn perform(&mut self, action: Action, node: usize, backend: usize) {
        let name = BACKENDS[backend];
        if self.nodes[node].is_dead {
            return;
        }

        let model = &mut self.nodes[node];
        match action {
            Action::OrderOrCancel => self.order_or_cancel(backend),
            Action::Check(status) => self.step_and_broadcast(node, |state, effects| {
                let health = Health::new(status, "");
                state
                    .health
                    .report(name, health, REQUIRED_CHECKS, &mut effects.health);
            }),
            Action::OpenRequest => {
                if model.admits_requests(name) {
                    let (counter, _was_idle) =
                        model.fleet.requests.application_load.open_request(name);
                    model.requests[backend].push(counter);
                }
            }
            Action::CloseRequest => {
                let Some(counter) = model.requests[backend].pop() else {
                    return;
                };

                counter.open.fetch_sub(1, SeqCst);
                self.step_and_broadcast(node, |state, _| {
                    state.drains.mark_load_changed(Some(name));
                });
            }
            Action::Deliver(source) => {
                let Some(change) = model.inboxes[source].pop_front() else {
                    return;
                };

                self.feed(node, &FeedInput::Record(&change, EPOCH));
            }
            Action::Die => model.is_dead = true,
            Action::Sync => {
                self.feed_members(node, SyncPhase::Synced);
                self.feed(node, &FeedInput::Synced);
            }
            Action::Wait => {
                self.now += Duration::from_secs(20);
                self.feed(node, &FeedInput::Timeout);
            }
        }
    }

    fn order_or_cancel(&mut self, backend: usize) {
        let (order, value) = if let Some(active_order) = self.orders[backend].take() {
            (active_order, None)
        } else {
            // The version makes the name unique, as random bits do in a real order.
            let unique_bits = (self.version, 0);
            let order = order_name(unique_bits);
            self.orders[backend] = Some(order.clone());
            (order, Value::encode(&Drain::default()).ok())
        };

        let key = order_key(BACKENDS[backend], &order);
        self.broadcast(OPERATOR, StateType::DRAIN, &key, value);
    }

    fn live(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| !node.is_dead)
    }

    /// Ends all requests, and gives all nodes all inputs.
    fn converge(&mut self) {
        for node in 0..NODES {
            self.perform(Action::Sync, node, ANY_BACKEND);
        }

        while !self.live().all(Node::is_idle) {
            for node in 0..NODES {
                // There are as many sources, with the operator, as backends.
                for number in 0..BACKENDS.len() {
                    self.perform(Action::CloseRequest, node, number);
                    self.perform(Action::Deliver(number), node, ANY_BACKEND);
                }
            }
        }
    }
}

fn cases() -> ProptestConfig {
    ProptestConfig::with_cases(cases::count(512))
}

#[test]
fn no_drain_is_confirmed_while_a_request_is_open_or_can_begin() {
    proptest!(cases(), |(steps in step_sequences(), percent in floor_percents())| {
        let mut fleet = ModelFleet::new(MinReady::percent(percent));

        for Step { action, node, backend } in steps {
            fleet.perform(action, node, backend);

            for (backend, name) in BACKENDS.into_iter().enumerate() {
                let Some(drain) = fleet.nodes[node].view(name).drain else {
                    continue;
                };
                let is_active = fleet.orders[backend].as_ref() == Some(&drain.orders[0].id);
                if !is_active || drain.state != DrainState::Drained {
                    continue;
                }

                for live_node in fleet.live() {
                    prop_assert!(live_node.requests[backend].is_empty());
                    prop_assert!(!live_node.admits_requests(name));
                }
            }
        }
    });
}

#[test]
fn no_drain_of_a_healthy_backend_takes_a_pool_below_its_floor() {
    proptest!(cases(), |(steps in step_sequences())| {
        let mut fleet = ModelFleet::new(MinReady::percent(50));

        for Step { action, node, backend } in steps {
            let before = fleet.nodes[node].applied_drains();
            fleet.perform(action, node, backend);
            let node = &fleet.nodes[node];
            let after = node.applied_drains();

            let mut new_drains = after.iter().filter(|name| !before.contains(name));
            if new_drains.any(|name| node.is_healthy(name)) {
                let drains_max = BACKENDS.len() / 2; // the floor is 50%
                prop_assert!(after.len() <= drains_max, "{before:?} became {after:?}");
            }
        }
    });
}

#[test]
fn nodes_with_the_same_inputs_agree_whatever_their_order() {
    proptest!(cases(), |(steps in step_sequences())| {
        let mut fleet = ModelFleet::new(MinReady::NONE);

        for Step { action, node, backend } in steps {
            fleet.perform(action, node, backend);
        }
        fleet.converge();

        let has_dead_node = fleet.nodes.iter().any(|node| node.is_dead);
        for (name, order) in BACKENDS.into_iter().zip(&fleet.orders) {
            let views: Vec<_> = fleet.live().map(|node| node.view(name)).collect();
            for view in &views {
                prop_assert_eq!(view, &views[0]);
                let is_drained = view.state == BackendState::Drained;
                let awaits_the_dead = view.state == BackendState::Draining && has_dead_node;
                prop_assert_eq!(is_drained || awaits_the_dead, order.is_some());
            }
        }
    });
}
