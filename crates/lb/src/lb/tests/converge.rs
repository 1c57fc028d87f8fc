//! Property tests: all nodes converge despite reordering, duplicates, deaths and returns.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    net::SocketAddr,
    time::{Duration, SystemTime},
};

use phalanx_proto::{NodeId, proto::testing::cases, types::state::StateType};
use proptest::prelude::*;

use super::{
    model::{ModelCluster, ModelNode, id},
    support::{AFTER_ONE_CHECK, changes, encode, order_key},
};
use crate::lb::{
    circuit::{Breaker, CircuitRule, CircuitState, CircuitViewRule},
    conntrack::{ConntrackRules, Flow, FlowKey, FlowView, Flows},
    counters::CounterLogic,
    drain::{Drain, DrainLogic, DrainRules},
    health::{Health, HealthLogic, HealthRule, HealthRules, HealthStatus},
    live_nodes::MonoTime,
    observations::Observations,
    table::{Changes, TableLogic},
};

const NODES: usize = 5;
/// The number of targets, counters or flows on which the steps act.
const KEYS: u8 = 3;
/// An action's remainder by this number selects the call. Its quotient varies the arguments.
const CALL_KINDS: u8 = 4;
/// The number of backends that flows have.
const BACKENDS: u8 = 2;

/// The kinds of call to a table of flows.
const INSERT_FLOW: u8 = 0;
const ROUTE_PACKET: u8 = 1;
const UPDATE_FLOW: u8 = 2;
const REMOVE_FLOW: u8 = 3;

#[derive(Clone, Copy, Debug)]
enum Step {
    /// The application calls the table of a node. `action` selects the call and its arguments.
    Call {
        node: usize,
        action: u8,
        key: u8,
    },
    /// A record that one node has written reaches another.
    Deliver {
        from: usize,
        to: usize,
        index: usize,
    },
    Isolate(usize),
    Heal(usize),
    Restart(usize),
    Advance {
        ms: u64,
    },
}

impl Step {
    const fn call(node: usize, action: u8, key: u8) -> Self {
        Self::Call { node, action, key }
    }

    const fn deliver(from: usize, to: usize, index: usize) -> Self {
        Self::Deliver { from, to, index }
    }
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let call = (0..NODES, any::<u8>(), 0..KEYS)
        .prop_map(|(node, action, key)| Step::call(node, action, key));
    let deliver = (0..NODES, 0..NODES, any::<usize>())
        .prop_map(|(from, to, index)| Step::deliver(from, to, index));

    let step = prop_oneof![
        6 => call,
        8 => deliver,
        1 => (0..NODES).prop_map(Step::Isolate),
        1 => (0..NODES).prop_map(Step::Heal),
        1 => (0..NODES).prop_map(Step::Restart),
        1 => (1_u64..5_000).prop_map(|ms| Step::Advance { ms }),
    ];
    proptest::collection::vec(step, 0..60)
}

/// Runs the steps, then heals the cluster and lets it converge.
fn run_steps<L: TableLogic>(
    cluster: &mut ModelCluster<L>,
    steps: &[Step],
    mut call_table: impl FnMut(&mut ModelNode<L>, u8, u8, MonoTime),
) {
    for step in steps {
        match *step {
            Step::Call { node, action, key } => {
                let now = cluster.now;
                call_table(&mut cluster.nodes[node], action, key, now);
                cluster.nodes[node].run_timers(now);
            }
            Step::Deliver { from, to, index } => cluster.deliver(from, to, index),
            Step::Isolate(node) => cluster.isolate(node),
            Step::Heal(node) => cluster.heal(node),
            Step::Restart(node) => cluster.restart(node),
            Step::Advance { ms } => cluster.advance(Duration::from_millis(ms)),
        }
    }

    for node in 0..NODES {
        cluster.heal(node);
    }
    cluster.repair();
}

/// Returns the view on which all nodes agree, and fails if they do not.
fn agreed_view<L: TableLogic, V: PartialEq + Debug>(
    cluster: &ModelCluster<L>,
    view: impl Fn(&L) -> V,
) -> Result<V, TestCaseError> {
    let first = &cluster.nodes[0];
    let expected = view(&first.logic);

    for node in &cluster.nodes[1..] {
        let actual = view(&node.logic);
        prop_assert_eq!(&actual, &expected, "{} and {} differ", &node.id, &first.id);
    }
    Ok(expected)
}

fn target_name(key: u8) -> String {
    format!("t{key}")
}

fn target_names() -> impl Iterator<Item = String> {
    (0..KEYS).map(target_name)
}

fn check_health_converges(rule: &HealthRule, steps: &[Step]) -> Result<(), TestCaseError> {
    let rules = HealthRules {
        rule: rule.clone(),
        unhealthy_max: 0.5,
        ..HealthRules::default()
    };
    let mut cluster = ModelCluster::new(NODES, move |node| {
        HealthLogic::new(rules.clone(), node, Box::new(drop))
    });

    run_steps(&mut cluster, steps, |node, action, key, _| {
        let table = &mut node.logic;
        let target = target_name(key);
        match health_for(action) {
            Some(health) => table.report(&target, health, AFTER_ONE_CHECK, &mut changes()),
            None => _ = table.withdraw(&target, &mut changes()),
        }
    });

    agreed_view(&cluster, |logic| {
        let views = target_names().map(|target| logic.status(&target));
        views.collect::<Vec<_>>()
    })?;
    Ok(())
}

/// The report that an action selects. `None` withdraws the report.
fn health_for(action: u8) -> Option<Health> {
    let status = match action % CALL_KINDS {
        0 => HealthStatus::Healthy,
        1 => HealthStatus::Unhealthy,
        2 => HealthStatus::Unknown,
        _ => return None,
    };

    let mut health = Health::new(status, format!("reason {}", action / CALL_KINDS));
    health.last_check = SystemTime::UNIX_EPOCH;
    Some(health)
}

fn check_circuits_converge(rule: CircuitRule, steps: &[Step]) -> Result<(), TestCaseError> {
    let mut cluster = ModelCluster::new(NODES, move |node| {
        Observations::new(CircuitViewRule(rule), node)
    });
    run_steps(&mut cluster, steps, call_circuit_table);

    agreed_view(&cluster, |logic| logic.views().all())?;
    Ok(())
}

fn call_circuit_table(
    node: &mut ModelNode<Observations<CircuitViewRule>>,
    action: u8,
    key: u8,
    now: MonoTime,
) {
    let target = target_name(key);
    let period = Duration::from_secs(100_000);
    let (state, expires_at) = match action % CALL_KINDS {
        0 => (CircuitState::Open, Some(now + period)),
        1 => (CircuitState::HalfOpen, None),
        2 => (CircuitState::Closed, Some(now + period)),
        _ => {
            node.logic.withdraw(&target, &mut changes());
            return;
        }
    };

    let action_count = f64::from(u8::MAX) + 1.0;
    let breaker = Breaker {
        state,
        error_rate: f64::from(action) / action_count,
        period,
        recovered: state == CircuitState::Closed,
    };
    let table = &mut node.logic;
    table.report(&target, breaker, expires_at, &mut changes());
}

fn check_counters_converge(steps: &[Step]) -> Result<(), TestCaseError> {
    let counter_name = |key: u8| format!("c{key}");
    let mut cluster = ModelCluster::new(NODES, CounterLogic::new);

    run_steps(&mut cluster, steps, |node, action, key, _| {
        let name = counter_name(key);
        let withdraws = action % 5 == 0;
        if withdraws {
            node.logic.withdraw(&name, &mut changes());
        } else {
            node.logic.set(&name, action.into(), &mut changes());
        }
    });

    agreed_view(&cluster, |logic| {
        let views = (0..KEYS).map(|key| logic.view(&counter_name(key)));
        views.collect::<Vec<_>>()
    })?;
    Ok(())
}

fn check_drains_converge(steps: &[Step]) -> Result<(), TestCaseError> {
    let mut cluster = ModelCluster::new(NODES, |node| DrainLogic::new(node, DrainRules::default()));
    let mut history = OrderHistory::default();

    run_steps(&mut cluster, steps, |node, action, key, now| {
        history.call_drain_table(node, action, key, now);
    });

    let views = agreed_view(&cluster, |logic| {
        let views = target_names().map(|target| logic.view(&target));
        views.collect::<Vec<_>>()
    })?;
    prop_assert_eq!(views.len(), usize::from(KEYS));

    let table = &cluster.nodes[0].logic;
    let active: BTreeSet<String> = target_names()
        .flat_map(|target| table.order_keys(&target))
        .collect();
    prop_assert!(active.is_subset(&history.issued));

    // A crash may lose an order that was not yet sent; all other uncancelled orders remain.
    let has_restart = steps.iter().any(|step| matches!(step, Step::Restart(_)));
    if !has_restart {
        prop_assert_eq!(active, &history.issued - &history.cancelled);
    }
    Ok(())
}

/// The keys of all drain orders that were issued, and of those that some node has cancelled.
#[derive(Default)]
struct OrderHistory {
    issued: BTreeSet<String>,
    cancelled: BTreeSet<String>,
}

impl OrderHistory {
    fn call_drain_table(
        &mut self,
        node: &mut ModelNode<DrainLogic>,
        action: u8,
        key: u8,
        now: MonoTime,
    ) {
        let target = target_name(key);
        let is_done_or_unused = action > u8::MAX / 2;

        match action % CALL_KINDS {
            0 => {
                let replaced_keys = node.logic.order_keys(&target);
                self.issue(node, &target, now);
                self.cancel(node, replaced_keys, now);
            }
            1 => {
                let keys = node.logic.order_keys(&target);
                self.cancel(node, keys, now);
            }
            2 => {
                let open = u64::from(action);
                let table = &mut node.logic;
                _ = table.report_progress(&target, open, is_done_or_unused, &mut changes());
            }
            _ => {
                let table = &mut node.logic;
                table.set_unused(&target, is_done_or_unused, &mut changes());
            }
        }
    }

    fn issue(&mut self, node: &mut ModelNode<DrainLogic>, target: &str, now: MonoTime) {
        let key = order_key(target, self.issued.len());
        let drain = encode(&Drain::new("web", "test", ""));

        let record = node.write_directly(StateType::DRAIN, &key, Some(drain), now);
        node.logic.put_order(&record, now, &mut changes());
        self.issued.insert(key);
    }

    fn cancel(&mut self, node: &mut ModelNode<DrainLogic>, keys: Vec<String>, now: MonoTime) {
        for key in keys {
            node.write_directly(StateType::DRAIN, &key, None, now);
            node.logic.on_order_cancelled(&key, &mut changes());
            self.cancelled.insert(key);
        }
    }
}

fn check_flows_converge(steps: &[Step]) -> Result<(), TestCaseError> {
    let mut cluster = flow_cluster();
    run_steps(&mut cluster, steps, call_flow_table);

    for key in (0..KEYS).map(flow_key) {
        check_single_owner(&cluster, &key)?;
    }

    for node in &cluster.nodes {
        for backend in (0..BACKENDS).map(backend_address) {
            let views = (0..KEYS).filter_map(|key| node.logic.view(&flow_key(key)));
            let count = views.filter(|view| view.flow.nat == Some(backend)).count();
            prop_assert_eq!(node.logic.count(backend), count);
        }
    }
    Ok(())
}

fn call_flow_table(node: &mut ModelNode<Flows>, action: u8, key: u8, now: MonoTime) {
    let table = &mut node.logic;
    let key = flow_key(key);
    let count_packet = |flow: &mut Flow| flow.packets += 1;

    match action % CALL_KINDS {
        INSERT_FLOW => _ = table.insert(key, busy_flow(), now, &mut changes()),
        ROUTE_PACKET => {
            // Without a subscriber, so that the flow gets a lease.
            let is_collecting = false;
            let changes = &mut Changes::new(is_collecting);
            table.route(&key, now, changes, count_packet);
            if table.view(&key).is_none() {
                table.insert(key, flow_for(action), now, changes);
            }
        }
        UPDATE_FLOW => _ = table.update(&key, now, &mut changes(), count_packet),
        REMOVE_FLOW => _ = table.remove(&key, now, &mut changes()),
        kind => panic!("{kind} is not a kind of call"),
    }
}

/// Checks that all nodes agree on a flow's owner, and that only the owner regards it as its own.
fn check_single_owner(cluster: &ModelCluster<Flows>, key: &FlowKey) -> Result<(), TestCaseError> {
    let mut owners = BTreeMap::new();
    let mut self_declared_owners = 0;
    for node in &cluster.nodes {
        let view = node.logic.view(key);
        if view.as_ref().is_some_and(|view| view.is_own) {
            self_declared_owners += 1;
        }
        owners.insert(&node.id, view.map(Ownership::from));
    }

    let first = &owners[&cluster.nodes[0].id];
    prop_assert!(owners.values().all(|owner| owner == first), "{:?}", owners);

    let is_orphaned = first
        .as_ref()
        .is_some_and(|ownership| ownership.is_orphaned);
    prop_assert!(!is_orphaned, "{:?}", first);

    let expected_count = match first {
        Some(_) => 1,
        None => 0,
    };
    prop_assert_eq!(self_declared_owners, expected_count);
    Ok(())
}

/// The parts of a flow's view on which all nodes must agree.
#[derive(Debug, PartialEq)]
struct Ownership {
    owner: NodeId,
    generation: u32,
    backend: Option<SocketAddr>,
    is_orphaned: bool,
}

impl From<FlowView> for Ownership {
    fn from(view: FlowView) -> Self {
        Self {
            owner: view.owner,
            generation: view.generation,
            backend: view.flow.nat,
            is_orphaned: view.is_orphaned,
        }
    }
}

/// A cluster whose flows are shared immediately, and do not expire during a test.
fn flow_cluster() -> ModelCluster<Flows> {
    let rules = ConntrackRules {
        ttl: Duration::from_secs(100_000),
        min_age: Duration::ZERO,
        ..ConntrackRules::default()
    };
    ModelCluster::new(NODES, move |node| Flows::new(rules, node, Box::new(drop)))
}

fn flow_key(number: u8) -> FlowKey {
    let src = ([192, 0, 2, number], 4_000);
    let dst = ([203, 0, 113, 1], 443);
    FlowKey::tcp(src.into(), dst.into())
}

fn backend_address(number: u8) -> SocketAddr {
    ([10, 0, 0, number], 80).into()
}

fn busy_flow() -> Flow {
    let mut flow = Flow::new(None);
    flow.packets = 10;
    flow
}

/// A flow to one of two backends, whose last packet is up to half a minute later than another's.
fn flow_for(action: u8) -> Flow {
    let variant = action / CALL_KINDS;
    let backend = backend_address(variant % BACKENDS);
    let age = Duration::from_secs((variant / BACKENDS).into());

    let created = SystemTime::UNIX_EPOCH;
    Flow {
        nat: Some(backend),
        created,
        last_seen: created + age,
        ..busy_flow()
    }
}

#[test]
fn a_restarted_node_resumes_its_latest_claim_in_any_arrival_order() {
    // `n1` inserts a flow, and `n0` takes it over, ends it and restarts.
    let steps = [
        Step::call(1, INSERT_FLOW, 0),
        Step::deliver(1, 0, 0),
        Step::call(0, INSERT_FLOW, 0),
        Step::call(0, REMOVE_FLOW, 0),
        Step::deliver(0, 4, 1),
        Step::deliver(0, 1, 0),
        Step::Restart(0),
    ];

    check_flows_converge(&steps).unwrap();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cases::count(256)))]

    #[test]
    fn health_converges_under_every_rule(steps in steps(), index in 0_usize..5) {
        let rules = [
            HealthRule::Any,
            HealthRule::Majority,
            HealthRule::AtLeast(2),
            HealthRule::Fraction(0.4),
            HealthRule::Latest,
        ];
        check_health_converges(&rules[index], &steps)?;
    }

    #[test]
    fn circuits_converge_under_every_rule(steps in steps(), index in 0_usize..3) {
        let rules = [
            CircuitRule::MostSevere,
            CircuitRule::AtLeast(2),
            CircuitRule::Fraction(0.5),
        ];
        check_circuits_converge(rules[index], &steps)?;
    }

    #[test]
    fn counters_converge(steps in steps()) {
        check_counters_converge(&steps)?;
    }

    #[test]
    fn drains_converge_and_a_cancel_removes_only_the_orders_it_saw(steps in steps()) {
        check_drains_converge(&steps)?;
    }

    #[test]
    fn all_nodes_agree_on_one_owner_of_each_flow(steps in steps()) {
        check_flows_converge(&steps)?;
    }
}

mod slow {
    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(cases::count(256)))]

        #[test]
        fn each_flow_of_a_dead_node_passes_to_exactly_one_survivor(
            flow_count in 1_u8..60,
            dead_nodes in proptest::collection::btree_set(0_usize..NODES, 1..NODES),
            heals: bool,
        ) {
            check_takeovers(flow_count, &dead_nodes, heals)?;
        }
    }

    /// Isolates some nodes, and checks that each of their flows passes to one survivor. With
    /// `heals`, the nodes return, and must not take their flows back.
    fn check_takeovers(
        flow_count: u8,
        dead_nodes: &BTreeSet<usize>,
        heals: bool,
    ) -> Result<(), TestCaseError> {
        let mut cluster = flow_cluster();
        let now = cluster.now;
        for number in 0..flow_count {
            let table = &mut cluster.nodes[first_owner(number)].logic;
            table.insert(flow_key(number), busy_flow(), now, &mut changes());
        }
        cluster.repair();

        cluster.detects_isolation = true;
        cluster.isolate_all(dead_nodes);
        cluster.repair();

        let mut owners = Vec::new();
        for number in 0..flow_count {
            let owner = check_surviving_owner(&cluster, dead_nodes, number)?;
            owners.push(owner);
        }
        if !heals {
            return Ok(());
        }

        for index in dead_nodes {
            cluster.heal(*index);
        }
        cluster.repair();

        for (number, owner) in (0..flow_count).zip(owners) {
            for node in &cluster.nodes {
                let view = node.logic.view(&flow_key(number)).unwrap();
                prop_assert_eq!(&view.owner, &owner, "the owner has changed at {}", &node.id);
            }
        }
        Ok(())
    }

    /// Returns a flow's owner, on which the survivors must agree, and which must be one of them.
    fn check_surviving_owner(
        cluster: &ModelCluster<Flows>,
        dead_nodes: &BTreeSet<usize>,
        number: u8,
    ) -> Result<NodeId, TestCaseError> {
        let survivors: Vec<_> = (0..NODES)
            .filter(|index| !dead_nodes.contains(index))
            .map(|index| &cluster.nodes[index])
            .collect();

        let views = survivors
            .iter()
            .map(|node| node.logic.view(&flow_key(number)));
        let mut owners: BTreeSet<_> = views.map(|view| view.map(|view| view.owner)).collect();
        prop_assert_eq!(owners.len(), 1);

        let owner = owners.pop_first().flatten().expect("the flow is known");
        let is_survivor = survivors.iter().any(|node| node.id == owner);
        prop_assert!(is_survivor, "{} is dead", owner);

        let first = first_owner(number);
        if !dead_nodes.contains(&first) {
            prop_assert_eq!(&owner, &id(first), "a live owner lost its flow");
        }
        Ok(owner)
    }

    fn first_owner(flow_number: u8) -> usize {
        usize::from(flow_number) % NODES
    }
}
