//! Tests of the floor, the networks and freezing, and a property test against their contract.

mod zones;

use proptest::prelude::*;

use super::input::{DrainOrder, HealthResults};
use super::*;
use crate::lb::{
    Backend,
    health::HealthStatus::{Healthy, Unhealthy, Unknown},
};

const HALF: MinReady = MinReady::percent(50);

/// The results of a backend that fails for the fleet, and to which this node cannot connect.
const UNREACHABLE: HealthResults = HealthResults {
    fleet: Unhealthy,
    own: Unhealthy,
    is_unreachable: true,
};

/// The results of a circuit that only a peer has opened.
const OPENED_BY_PEER: HealthResults = HealthResults {
    fleet: Unhealthy,
    own: Unknown,
    is_unreachable: false,
};

/// One node's steering, with a clock that advances by a second at each input.
struct Node {
    steering: Steering,
    now: MonoTime,
    decisions: BTreeMap<String, Arc<SteeringDecision>>,
}

#[derive(Debug, PartialEq, Eq)]
struct PoolSize {
    total: usize,
    in_use: usize,
}

fn rules() -> SteeringRules {
    let floors = FloorRules {
        health: HALF,
        orders: HALF,
        pools: BTreeMap::new(),
    };
    SteeringRules {
        floors,
        first_check_timeout: Some(Duration::from_secs(10)),
        ..SteeringRules::default()
    }
}

fn entry(address: &str) -> Backend {
    Backend {
        pool: Some("web".into()),
        ..Backend::at(address)
    }
}

fn entry_in_web_and_api() -> Backend {
    Backend {
        other_pools: vec!["api".into()],
        ..entry("10.0.0.1:80")
    }
}

impl Node {
    fn new(rules: SteeringRules) -> Self {
        Self {
            steering: Steering::new(rules),
            now: MonoTime::ZERO,
            decisions: BTreeMap::new(),
        }
    }

    /// A synced node whose pool `web` has a backend for each letter.
    fn synced(rules: SteeringRules, names: &str) -> Self {
        let mut node = Self::new(rules);
        node.list_all(names, "10.0.0.1:80");
        node.update(Steering::on_synced);
        node
    }

    /// Restarts from the saved state. The tables then deliver `names`, and `drained` in the order
    /// of their age.
    fn restarted(&self, names: &str, drained: &str) -> Self {
        let bytes = self.steering.saved_state().unwrap().encode();
        let saved = SavedSteering::decode(&bytes).unwrap();

        let mut node = Self::new(self.steering.rules.clone());
        node.update(|steering, now| steering.restore(saved, now));
        node.drain_all(drained);
        node.list_all(names, "10.0.0.1:80");
        node.update(Steering::on_synced);
        node
    }

    fn update<R>(&mut self, change: impl FnOnce(&mut Steering, MonoTime) -> R) -> R {
        self.now += Duration::from_secs(1);
        let result = change(&mut self.steering, self.now);

        for name in std::mem::take(&mut self.steering.changed) {
            let decision = Arc::new(self.steering.decision(&name));
            self.decisions.insert(name.to_string(), decision);
        }
        result
    }

    fn wait(&mut self, duration: Duration) {
        self.now += duration;
        let next_timeout = self.steering.next_timeout();
        assert!(next_timeout.is_some_and(|timeout| timeout <= self.now));

        self.update(Steering::handle_timeout);
    }

    fn input(&mut self, name: char, input: SteeringInput) {
        let name = name.to_string().into();
        self.update(|steering, now| steering.handle_input(&name, input, now));
    }

    fn list(&mut self, name: char, entry: Option<Backend>) {
        let changed_at = std::time::UNIX_EPOCH + self.now;
        self.input(name, SteeringInput::Listed(entry.map(Arc::new), changed_at));
    }

    fn list_all(&mut self, names: &str, address: &str) {
        for name in names.chars() {
            self.list(name, Some(entry(address)));
        }
    }

    fn drain(&mut self, name: char) {
        let below_floor = false;
        self.order_drain(name, below_floor);
    }

    fn drain_below_floor(&mut self, name: char) {
        let below_floor = true;
        self.order_drain(name, below_floor);
    }

    fn order_drain(&mut self, name: char, below_floor: bool) {
        let order = DrainOrder {
            ordered_at: std::time::UNIX_EPOCH + self.now,
            below_floor,
        };
        self.input(name, SteeringInput::Drain(Some(order)));
    }

    /// Drains the backends in this order, subject to the floor.
    fn drain_all(&mut self, names: &str) {
        for name in names.chars() {
            self.drain(name);
        }
    }

    fn check(&mut self, name: char, fleet: HealthStatus, own: HealthStatus) {
        let results = HealthResults {
            fleet,
            own,
            is_unreachable: false,
        };
        self.input(name, SteeringInput::Health(results));
    }

    fn check_all(&mut self, names: &str, fleet: HealthStatus, own: HealthStatus) {
        for name in names.chars() {
            self.check(name, fleet, own);
        }
    }

    fn refuse_connections(&mut self, name: char) {
        self.input(name, SteeringInput::Health(UNREACHABLE));
    }

    fn mark_unused(&mut self, name: char, state: StateInPool) {
        self.input(name, SteeringInput::Unused(vec![("web".into(), state)]));
    }

    /// The margin of the first pool that would lose these backends.
    fn margin(&self, names: &str) -> PoolMargin {
        let excluded: Vec<_> = names.chars().map(|name| (name.to_string(), None)).collect();
        let removed = [];
        let mut margins = self.steering.margins_of(&excluded, &removed);
        margins.remove(0)
    }

    fn decision(&self, name: char) -> Arc<SteeringDecision> {
        self.decisions
            .get(&name.to_string())
            .cloned()
            .unwrap_or_default()
    }

    /// The size of each pool, and the number of its backends in use.
    fn pool_sizes(&self) -> BTreeMap<String, PoolSize> {
        let mut sizes = BTreeMap::new();
        for (pool, total) in self.steering.pool_sizes() {
            let in_use = self.steering.backends_in_use(pool).count();
            sizes.insert(pool.clone(), PoolSize { total, in_use });
        }
        sizes
    }

    fn hold_cause(&self, name: char) -> Option<HoldCause> {
        self.decision(name).hold.as_ref().map(|hold| hold.cause)
    }

    /// The listed backends that take requests.
    fn ready(&self) -> String {
        self.decisions
            .iter()
            .filter(|(_, decision)| is_ready(decision))
            .map(|(name, _)| name.as_str())
            .collect()
    }

    /// Whether an applied order excludes a backend.
    fn is_excluded_by_order(&self, name: char) -> bool {
        let decision = self.decision(name);
        decision.is_drained || decision.is_disabled
    }
}

fn is_ready(decision: &SteeringDecision) -> bool {
    let is_excluded_by_order = decision.is_drained || decision.is_disabled;
    let is_failing = decision.is_down || decision.is_circuit_open;
    decision.entry.is_some() && !is_excluded_by_order && !is_failing
}

#[test]
fn an_order_that_arrives_with_a_return_waits_for_the_missed_reports() {
    for (health_of_a, is_obeyed) in [(Unhealthy, false), (Healthy, true)] {
        let mut node = Node::synced(rules(), "abc");

        node.update(|steering, now| steering.set_return_count(1, now));
        node.drain('c');
        node.check('a', health_of_a, Unknown);
        node.wait(CATCH_UP_DELAY);

        assert_eq!(node.decisions["c"].drain_hold.is_none(), is_obeyed);
    }
}

#[test]
fn below_the_floor_a_node_checks_the_pool_and_follows_only_its_own_results() {
    let mut node = Node::synced(rules(), "abcd");

    node.check_all("ab", Unhealthy, Unknown);
    assert_eq!(node.ready(), "cd");
    assert!(!node.decision('d').is_locally_checked);

    node.check('c', Unhealthy, Unhealthy);
    assert_eq!(node.ready(), "abd");
    assert!(node.decision('d').is_locally_checked);
    assert_eq!(node.hold_cause('a'), Some(HoldCause::Health));

    node.check_all("abd", Unhealthy, Unhealthy);
    assert_eq!(
        node.ready(),
        "abcd",
        "the node's own results exclude every backend"
    );

    node.check_all("cd", Healthy, Healthy);
    assert_eq!(node.ready(), "cd");
    assert!(node.decision('d').is_locally_checked);

    node.wait(Duration::from_secs(60));
    assert!(!node.decision('d').is_locally_checked);
}

#[test]
fn below_the_floor_only_unreachable_backends_are_excluded_unless_all_are() {
    let mut node = Node::synced(rules(), "abc");

    node.check_all("ab", Unhealthy, Unhealthy);
    assert_eq!(node.ready(), "abc");
    assert_eq!(node.hold_cause('a'), Some(HoldCause::Health));

    node.refuse_connections('c');
    assert_eq!(node.ready(), "ab");

    node.refuse_connections('a');
    assert_eq!(node.ready(), "b");

    node.refuse_connections('b');
    assert_eq!(node.ready(), "abc");
}

#[test]
fn a_backend_that_does_not_work_neither_counts_for_the_floor_nor_is_held_by_it() {
    let failures: [fn(&mut Node); 4] = [
        |node| node.check('b', Unhealthy, Unknown),
        |node| node.check('b', Healthy, Unhealthy),
        |node| node.mark_unused('b', StateInPool::Idle),
        |node| node.input('b', SteeringInput::Circuit(OPENED_BY_PEER)),
    ];

    for fail in failures {
        let mut node = Node::synced(rules(), "ab");

        fail(&mut node);
        assert!(node.margin("a").crosses_floor);
        assert!(!node.margin("b").crosses_floor);

        node.drain_all("ab");
        assert_eq!(node.ready(), "a");
        assert_eq!(node.hold_cause('a'), Some(HoldCause::Order));
    }
}

#[test]
fn failing_backends_that_the_floor_keeps_do_not_let_an_order_pass() {
    let mut node = Node::synced(rules(), "abc");

    node.check_all("ab", Unhealthy, Unknown);
    assert_eq!(node.ready(), "abc");

    let margin = node.margin("c");
    assert!(margin.crosses_floor);
    assert!(margin.is_last);
    assert_eq!(margin.remaining, 0);
}

#[test]
fn a_backup_counts_once_no_other_backend_would_work() {
    let mut node = Node::synced(rules(), "ab");

    node.mark_unused('b', StateInPool::Backup);
    assert!(!node.margin("a").crosses_floor);
    assert!(!node.margin("b").crosses_floor);
    assert!(node.margin("ab").crosses_floor);

    node.drain_all("ab");
    assert_eq!(
        node.hold_cause('b'),
        Some(HoldCause::Order),
        "the drain is held even before the balancer reports the backup as in use"
    );
}

#[test]
fn an_agent_without_a_balancer_holds_no_order() {
    let rules = SteeringRules {
        has_no_balancer: true,
        ..rules()
    };
    let mut node = Node::synced(rules, "ab");

    node.drain_all("ab");

    assert_eq!(node.ready(), "");
}

#[test]
fn other_nodes_circuits_respect_the_floor() {
    let mut node = Node::synced(rules(), "ab");

    node.input('a', SteeringInput::Circuit(OPENED_BY_PEER));
    assert_eq!(node.ready(), "b");

    node.input('b', SteeringInput::Circuit(UNREACHABLE));
    assert_eq!(node.ready(), "a");
}

#[test]
fn held_orders_are_applied_oldest_first_when_the_floor_allows() {
    let mut node = Node::synced(rules(), "abcd");
    let without_weight = Backend {
        weight: Some(0),
        ..entry("10.0.0.1:80")
    };

    node.drain_all("adc");
    node.list('b', Some(without_weight));
    assert_eq!(node.ready(), "bc");
    assert_eq!(node.hold_cause('b'), Some(HoldCause::Order));
    let reason = node.decision('c').drain_hold.clone().unwrap();
    assert!(reason.contains("pool web is at its floor"));

    node.input('a', SteeringInput::Drain(None));
    assert_eq!(node.ready(), "ab");
    assert_eq!(node.decision('c').drain_hold, None);

    node.drain_below_floor('a');
    assert_eq!(node.ready(), "b", "the drain has `below_floor` set");
}

#[test]
fn an_applied_order_stays_through_failures_and_a_restart() {
    let mut node = Node::synced(rules(), "ab");

    node.drain('b');
    node.drain('a');
    node.check('a', Unhealthy, Unhealthy);
    assert_eq!(node.ready(), "a");

    // After the restart, the held drain is the older one.
    let restarted = node.restarted("ab", "ab");
    assert_eq!(restarted.ready(), "a", "the applied drain stays");
}

#[test]
fn a_node_without_saved_state_applies_the_floor_to_the_orders_of_its_first_sync() {
    let mut node = Node::new(rules());

    node.drain_all("ba");
    node.list_all("ab", "10.0.0.1:80");
    // Before the first sync, a drain excludes the backend, but is not confirmed.
    assert!(node.decision('a').is_drained);
    assert!(node.decision('b').drain_hold.is_some());

    node.update(Steering::on_synced);
    assert_eq!(node.ready(), "a");
}

#[test]
fn an_order_on_a_backend_of_two_pools_is_held_by_the_floor_of_either() {
    let mut node = Node::synced(rules(), "abcd");
    node.list('a', Some(entry_in_web_and_api()));

    node.drain('a');
    assert_eq!(
        node.decision('a').hold.as_ref().unwrap().why,
        "the order is held, because pool api is at its floor"
    );

    let api_backend = Backend {
        pool: Some("api".into()),
        ..entry("10.0.0.1:80")
    };
    node.list('e', Some(api_backend));
    assert_eq!(node.ready(), "bcde");

    let sizes = node.pool_sizes();
    assert_eq!(sizes.len(), 2);
    assert_eq!(
        sizes["api"],
        PoolSize {
            total: 2,
            in_use: 1
        }
    );
    assert_eq!(
        sizes["web"],
        PoolSize {
            total: 4,
            in_use: 3
        }
    );
}

#[test]
fn a_failing_backend_is_kept_only_in_the_pool_that_needs_it() {
    let mut node = Node::synced(rules(), "abcd");
    node.list('a', Some(entry_in_web_and_api()));

    node.check('a', Unhealthy, Unhealthy);

    assert_eq!(node.ready(), "abcd");
    assert_eq!(node.decision('a').down_in, ["web"]);

    let sizes = node.pool_sizes();
    assert_eq!(sizes.len(), 2);
    assert_eq!(
        sizes["api"],
        PoolSize {
            total: 1,
            in_use: 1
        }
    );
    assert_eq!(
        sizes["web"],
        PoolSize {
            total: 4,
            in_use: 3
        }
    );
}

#[test]
fn a_removal_takes_effect_immediately_unless_no_working_backend_would_remain() {
    let mut node = Node::synced(rules(), "abcdef");
    node.check('a', Healthy, Healthy);

    for name in "bcdef".chars() {
        node.list(name, None);
    }
    assert_eq!(node.ready(), "a");

    node.list('x', Some(entry("10.0.0.2:80")));
    node.list('a', None);
    node.check('x', Unhealthy, Unhealthy);
    node.wait(Duration::from_hours(1));
    assert_eq!(node.ready(), "a");
    assert_eq!(node.hold_cause('a'), Some(HoldCause::Removal));

    node.check('x', Healthy, Healthy);
    assert_eq!(node.ready(), "x");

    node.list('x', None);
    let listed = "";
    let drained = "";
    assert_eq!(node.restarted(listed, drained).ready(), "x");

    node.input('x', SteeringInput::Waived(true));
    assert_eq!(node.ready(), "");
}

#[test]
fn without_a_floor_the_last_backend_stays_only_for_a_replacement_that_awaits_its_check() {
    let rules = SteeringRules {
        floors: FloorRules::default(),
        ..rules()
    };
    let mut node = Node::synced(rules, "a");
    node.check('a', Healthy, Healthy);

    node.list('x', Some(entry("10.0.0.2:80")));
    node.list('a', None);
    assert_eq!(node.ready(), "a");

    node.list('x', None);
    assert_eq!(node.ready(), "");
}

#[test]
fn a_new_backend_without_a_route_from_this_node_keeps_waiting() {
    let mut node = Node::synced(rules(), "a");
    node.check('a', Healthy, Healthy);
    node.list('b', Some(entry("10.0.0.2:80")));

    let no_route = HealthResults {
        is_unreachable: true,
        ..HealthResults::default()
    };
    node.input('b', SteeringInput::Health(no_route));
    node.wait(Duration::from_secs(10));

    assert_eq!(node.ready(), "a");
}

#[test]
fn an_order_is_held_by_any_pool_of_a_balancer() {
    let mut node = Node::synced(rules(), "abcd");
    let api_members = [("a".into(), PoolMember::Unchecked)].into();
    let pools = [("api".into(), api_members)].into();
    node.update(|steering, now| steering.set_balancer_pools("haproxy", pools, now));

    let excluded = [("a".into(), None)];
    let removed = [];
    let margins = node.steering.margins_of(&excluded, &removed);
    assert_eq!(
        margins[0].to_string(),
        "pool api would have 0 of 1 backends ready, and its floor is 1"
    );
    assert!(margins[0].crosses_floor);
    assert_eq!(
        margins[1].to_string(),
        "pool web would have 3 of 4 backends ready, and its floor is 2"
    );
    assert!(!margins[1].crosses_floor);

    node.drain('a');
    assert_eq!(node.ready(), "abcd");
    assert_eq!(
        node.pool_sizes()["api"],
        PoolSize {
            total: 1,
            in_use: 1
        }
    );

    node.drain_below_floor('a');
    assert_eq!(
        node.pool_sizes()["api"],
        PoolSize {
            total: 1,
            in_use: 0
        }
    );
}

#[test]
fn an_address_outside_the_networks_does_not_replace_the_previous_one() {
    let rules = SteeringRules {
        networks: vec!["10.0.0.0/8".parse().unwrap()],
        ..rules()
    };
    let mut node = Node::synced(rules, "a");

    node.list_all("ab", "192.0.2.1:80");

    let address_of = |name| node.decision(name).entry.as_ref().unwrap().address.clone();
    assert_eq!(address_of('a'), Some("10.0.0.1:80".into()));
    assert_eq!(address_of('b'), None);
    assert_eq!(node.hold_cause('a'), Some(HoldCause::Address));
}

#[test]
fn a_frozen_node_keeps_its_orders_and_follows_its_own_checks_across_a_restart() {
    let mut node = Node::synced(SteeringRules::default(), "abcd");
    node.drain('a');
    let has_changed = node.update(|steering, now| steering.set_frozen(true, now));
    assert!(has_changed);

    let mut node = node.restarted("abc", "b");
    node.check('c', Unhealthy, Healthy);
    assert_eq!(node.ready(), "bcd");
    assert_eq!(
        node.decision('b').drain_hold.as_deref(),
        Some("the balancer is frozen")
    );

    node.check('d', Healthy, Unhealthy);
    assert_eq!(node.ready(), "bc");

    node.update(|steering, now| steering.set_frozen(false, now));
    assert_eq!(node.ready(), "a");
    assert_eq!(node.steering.saved_state(), None);
}

#[test]
fn a_new_backend_of_a_checked_pool_waits_for_its_first_good_check() {
    let mut node = Node::synced(rules(), "a");
    node.check('a', Healthy, Unknown);

    node.list_all("bcd", "10.0.0.2:80");
    assert_eq!(node.ready(), "a");
    assert!(node.decision('b').is_locally_checked);

    node.check('b', Healthy, Healthy);
    node.check('c', Unhealthy, Unknown);
    assert_eq!(node.ready(), "ab");

    node.wait(Duration::from_secs(10));
    assert_eq!(
        node.ready(),
        "abd",
        "no node checks d, so it is used after the timeout"
    );
}

#[test]
fn a_floor_is_a_number_or_a_share() {
    let pool_size = 5;
    for (text, expected) in [("50%", 3), (" 2 ", 2), ("0", 0), ("100 %", 5)] {
        let floor: MinReady = text.parse().unwrap();
        assert_eq!(floor.of(pool_size), expected);
    }

    for invalid in ["0.5", "101%", "-1", "half", ""] {
        let error = invalid.parse::<MinReady>().unwrap_err();
        assert!(error.to_string().contains("\"50%\""), "{invalid}");
    }
}

#[test]
fn saved_state_of_another_format_is_refused() {
    let error = SavedSteering::decode(b"nonsense").unwrap_err();
    assert!(error.contains("damaged"));

    let node = Node::synced(rules(), "a");
    let mut bytes = node.steering.saved_state().unwrap().encode();
    let format_offset = 8; // after the map's head and the name `format`
    bytes[format_offset] = 2;

    let error = SavedSteering::decode(&bytes).unwrap_err();
    assert!(error.contains("format 2"));
}

const NAMES: [char; 5] = ['a', 'b', 'c', 'd', 'e'];

/// The floor of a pool with all of `NAMES`: half, rounded up.
const FLOOR: usize = 3;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Action {
    Drain,
    Undrain,
    Disable,
    Enable,
    PassCheck,
    FailCheck,
}

/// The actions from which a step is drawn. A check fails twice as often as it passes.
const ACTIONS: [Action; 7] = [
    Action::Drain,
    Action::Undrain,
    Action::Disable,
    Action::Enable,
    Action::PassCheck,
    Action::FailCheck,
    Action::FailCheck,
];

/// The fleet's orders and verdict on one backend.
#[derive(Clone, Copy, Default)]
struct BackendModel {
    is_drained: bool,
    is_disabled: bool,
    is_failing: bool,
}

impl BackendModel {
    /// Performs an action on the model and on the node.
    fn perform(&mut self, action: Action, node: &mut Node, name: char) {
        match action {
            Action::Drain => {
                self.is_drained = true;
                node.drain(name);
            }
            Action::Undrain => {
                self.is_drained = false;
                node.input(name, SteeringInput::Drain(None));
            }
            Action::Disable | Action::Enable => {
                self.is_disabled = action == Action::Disable;
                let backend = Backend {
                    disabled: self.is_disabled.then(String::new),
                    ..entry("10.0.0.1:80")
                };
                node.list(name, Some(backend));
            }
            Action::PassCheck | Action::FailCheck => {
                self.is_failing = action == Action::FailCheck;
                let verdict = if self.is_failing { Unhealthy } else { Healthy };
                node.check(name, verdict, Unknown);
            }
        }
    }

    fn has_order(self) -> bool {
        self.is_drained || self.is_disabled
    }
}

/// Asserts the floor's contract after a step. `was_excluded` says for each backend whether an
/// applied order excluded it before the step.
fn assert_floor_holds(node: &Node, models: [BackendModel; 5], was_excluded: [bool; 5]) {
    let ready = node.ready();

    let mut allowed_count = 0;
    let mut working_count = 0;
    let mut has_excluded_working_backend = false;
    let mut ready_for_fleet = String::new();
    for (index, name) in NAMES.into_iter().enumerate() {
        let model = models[index];
        let is_excluded = node.is_excluded_by_order(name);

        if !is_excluded {
            allowed_count += 1;
        }
        if !is_excluded && !model.is_failing {
            working_count += 1;
        }

        let is_newly_excluded = is_excluded && !was_excluded[index];
        if is_newly_excluded && !model.is_failing {
            has_excluded_working_backend = true;
        }
        if !model.has_order() && !model.is_failing {
            ready_for_fleet.push(name);
        }

        // An applied order is never held again.
        if was_excluded[index] && model.has_order() {
            assert!(!ready.contains(name));
        }
    }

    assert!(
        !has_excluded_working_backend || working_count >= FLOOR,
        "an order has crossed the floor: {ready}"
    );
    assert!(
        ready.len() >= allowed_count.min(FLOOR),
        "health has crossed the floor: {ready}"
    );

    let size = &node.pool_sizes()["web"];
    assert_eq!(size.total, NAMES.len());
    assert_eq!(size.in_use, ready.len());

    // Above the floor, the node agrees with the fleet.
    if ready_for_fleet.len() >= FLOOR {
        assert_eq!(ready_for_fleet, ready);
    }
}

proptest! {
    #[test]
    fn no_sequence_of_orders_and_verdicts_crosses_the_floor(
        steps in prop::collection::vec((0..NAMES.len(), 0..ACTIONS.len()), 0..60),
    ) {
        let rules = SteeringRules { first_check_timeout: None, ..rules() };
        let mut node = Node::synced(rules, "abcde");
        let mut models = [BackendModel::default(); 5];

        for (index, action_index) in steps {
            let was_excluded = NAMES.map(|name| node.is_excluded_by_order(name));
            models[index].perform(ACTIONS[action_index], &mut node, NAMES[index]);
            assert_floor_holds(&node, models, was_excluded);
        }
    }
}
