//! Tests of the floor, the networks and freezing, and a property test against their contract.

use proptest::prelude::*;

use super::{fact::DrainOrder, *};
use crate::lb::{
    Backend,
    HealthStatus::{Healthy, Unhealthy, Unknown},
};

const HALF: MinReady = MinReady::percent(50);

/// One node's steering, with a clock that advances by a second at each input.
struct Node {
    steering: Steering,
    now: Moment,
    decisions: BTreeMap<String, Arc<SteeringDecision>>,
}

fn rules() -> SteeringRules {
    let floors = FloorRules {
        health: HALF,
        orders: HALF,
        pools: BTreeMap::new(),
    };
    SteeringRules {
        floors,
        first_check: Some(Duration::from_secs(10)),
        ..SteeringRules::default()
    }
}

fn entry(address: &str) -> Backend {
    Backend {
        pool: Some("web".into()),
        ..Backend::at(address)
    }
}

impl Node {
    /// A synced node whose pool `web` has a backend for each letter.
    fn with(rules: SteeringRules, names: &str) -> Self {
        let mut node = Self {
            steering: Steering::new(rules),
            now: Moment::ZERO,
            decisions: BTreeMap::new(),
        };
        names
            .chars()
            .for_each(|name| node.list(name, Some(entry("10.0.0.1:80"))));
        node.act(Steering::on_synced);
        node
    }

    /// Restarts from the memory. The tables then deliver `names`, and `drained` in the order of
    /// their age.
    fn restarted(&self, names: &str, drained: &str) -> Self {
        let mut node = Self {
            steering: Steering::new(self.steering.rules.clone()),
            now: Moment::ZERO,
            decisions: BTreeMap::new(),
        };
        let memory = Memory::decode(&self.steering.memory().unwrap().encode()).unwrap();
        node.act(|steering, now| steering.restore(memory, now));
        drained.chars().for_each(|name| node.drain(name, false));
        names
            .chars()
            .for_each(|name| node.list(name, Some(entry("10.0.0.1:80"))));
        node.act(Steering::on_synced);
        node
    }

    fn act<R>(&mut self, change: impl FnOnce(&mut Steering, Moment) -> R) -> R {
        self.now += Duration::from_secs(1);
        let result = change(&mut self.steering, self.now);
        for name in std::mem::take(&mut self.steering.changed) {
            self.decisions
                .insert(name.to_string(), Arc::new(self.steering.decision(&name)));
        }
        result
    }

    fn wait(&mut self, duration: Duration) {
        self.now += duration;
        assert!(
            self.steering
                .next_timeout()
                .is_some_and(|next| next <= self.now)
        );
        self.act(Steering::handle_timeout);
    }

    fn learn(&mut self, name: char, input: Fact) {
        self.act(|steering, now| steering.learn(&name.to_string().into(), input, now));
    }

    fn list(&mut self, name: char, entry: Option<Backend>) {
        self.learn(
            name,
            Fact::Listed(entry.map(Arc::new), std::time::UNIX_EPOCH + self.now),
        );
    }

    fn drain(&mut self, name: char, below_floor: bool) {
        self.learn(
            name,
            Fact::Drain(Some(DrainOrder {
                given_at: std::time::UNIX_EPOCH + self.now,
                below_floor,
            })),
        );
    }

    fn check(&mut self, name: char, fleet: HealthStatus, own: HealthStatus) {
        self.learn(
            name,
            Fact::Health(Results {
                fleet,
                own,
                is_unreachable: false,
            }),
        );
    }

    fn refuse(&mut self, name: char) {
        self.learn(
            name,
            Fact::Health(Results {
                fleet: Unhealthy,
                own: Unhealthy,
                is_unreachable: true,
            }),
        );
    }

    fn leave_unused(&mut self, name: char, state: StateInPool) {
        self.learn(name, Fact::Unused(vec![("web".into(), state)]));
    }

    fn margin(&self, names: &str) -> PoolMargin {
        let excluded: Vec<_> = names.chars().map(|name| (name.to_string(), None)).collect();
        self.steering.margins_of(&excluded, &[]).remove(0)
    }

    fn of(&self, name: char) -> Arc<SteeringDecision> {
        self.decisions
            .get(&name.to_string())
            .cloned()
            .unwrap_or_default()
    }

    fn pool_sizes(&self) -> BTreeMap<String, (usize, usize)> {
        let sizes = self.steering.pool_sizes();
        sizes
            .map(|(pool, size)| (pool.clone(), (size, self.steering.in_use(pool).count())))
            .collect()
    }

    fn cause(&self, name: char) -> Option<HoldCause> {
        self.of(name).hold.as_ref().map(|hold| hold.cause)
    }

    /// The listed backends that take requests.
    fn ready(&self) -> String {
        let is_ready = |it: &SteeringDecision| {
            it.entry.is_some() && !(it.is_drained || it.is_disabled || it.is_down || it.is_broken)
        };
        self.decisions
            .clone()
            .into_iter()
            .filter(|(_, it)| is_ready(it))
            .map(|(name, _)| name)
            .collect()
    }
}

#[test]
fn beyond_the_floor_a_node_checks_the_pool_and_follows_only_its_own_results() {
    let mut node = Node::with(rules(), "abcd");
    "ab".chars()
        .for_each(|name| node.check(name, Unhealthy, Unknown));
    assert_eq!(
        (node.ready(), node.of('d').is_checked_here),
        ("cd".into(), false)
    );
    node.check('c', Unhealthy, Unhealthy);
    assert_eq!(
        (node.ready(), node.of('d').is_checked_here),
        ("abd".into(), true)
    );
    assert_eq!(node.cause('a'), Some(HoldCause::Health));
    "abd"
        .chars()
        .for_each(|name| node.check(name, Unhealthy, Unhealthy));
    assert_eq!(node.ready(), "abcd", "its own results leave nothing");

    "cd".chars()
        .for_each(|name| node.check(name, Healthy, Healthy));
    assert_eq!(
        (node.ready(), node.of('d').is_checked_here),
        ("cd".into(), true)
    );
    node.wait(Duration::from_secs(60));
    assert!(!node.of('d').is_checked_here);
}

#[test]
fn below_the_floor_only_a_backend_without_a_connection_stays_out_while_another_is_left() {
    let mut node = Node::with(rules(), "abc");
    "ab".chars()
        .for_each(|name| node.check(name, Unhealthy, Unhealthy));
    assert_eq!(
        (node.ready(), node.cause('a')),
        ("abc".into(), Some(HoldCause::Health))
    );
    node.refuse('c');
    assert_eq!(node.ready(), "ab");
    node.refuse('a');
    assert_eq!(node.ready(), "b");
    node.refuse('b');
    assert_eq!(node.ready(), "abc");
}

#[test]
fn a_backend_that_does_not_work_gives_no_room_and_needs_none() {
    let causes: [fn(&mut Node); 4] = [
        |node| node.check('b', Unhealthy, Unknown),
        |node| node.check('b', Healthy, Unhealthy),
        |node| node.leave_unused('b', StateInPool::Idle),
        |node| {
            node.learn(
                'b',
                Fact::Circuit(Results {
                    fleet: Unhealthy,
                    ..Results::default()
                }),
            );
        },
    ];
    for cause in causes {
        let mut node = Node::with(rules(), "ab");
        cause(&mut node);
        assert!(node.margin("a").crosses_floor && !node.margin("b").crosses_floor);
        "ab".chars().for_each(|name| node.drain(name, false));
        assert_eq!(
            (node.ready(), node.cause('a')),
            ("a".into(), Some(HoldCause::Order))
        );
    }
}

#[test]
fn the_failing_backends_that_the_floor_keeps_give_an_order_no_room() {
    let mut node = Node::with(rules(), "abc");
    "ab".chars()
        .for_each(|name| node.check(name, Unhealthy, Unknown));
    assert_eq!(node.ready(), "abc");
    let last = node.margin("c");
    assert!(last.crosses_floor && last.is_last && last.remaining == 0);
}

#[test]
fn a_backup_counts_once_no_other_backend_would_work() {
    let mut node = Node::with(rules(), "ab");
    node.leave_unused('b', StateInPool::Backup);
    assert_eq!(
        ["a", "b", "ab"].map(|names| node.margin(names).crosses_floor),
        [false, false, true]
    );
    "ab".chars().for_each(|name| node.drain(name, false));
    assert_eq!(
        node.cause('b'),
        Some(HoldCause::Order),
        "before the balancer has said that it takes over"
    );
}

#[test]
fn an_agent_without_a_balancer_holds_no_order() {
    let mut node = Node::with(
        SteeringRules {
            has_no_balancer: true,
            ..rules()
        },
        "ab",
    );
    "ab".chars().for_each(|name| node.drain(name, false));
    assert_eq!(node.ready(), "");
}

#[test]
fn other_nodes_circuits_respect_the_floor() {
    let mut node = Node::with(rules(), "ab");
    node.learn(
        'a',
        Fact::Circuit(Results {
            fleet: Unhealthy,
            own: Unknown,
            is_unreachable: false,
        }),
    );
    assert_eq!(node.ready(), "b");
    node.learn(
        'b',
        Fact::Circuit(Results {
            fleet: Unhealthy,
            own: Unhealthy,
            is_unreachable: true,
        }),
    );
    assert_eq!(node.ready(), "a");
}

#[test]
fn held_orders_are_obeyed_oldest_first_when_there_is_room() {
    let mut node = Node::with(rules(), "abcd");
    "adc".chars().for_each(|name| node.drain(name, false));
    node.list(
        'b',
        Some(Backend {
            weight: Some(0),
            ..entry("10.0.0.1:80")
        }),
    );
    assert_eq!(
        (node.ready(), node.cause('b')),
        ("bc".into(), Some(HoldCause::Order))
    );
    assert!(
        node.of('c')
            .drain_hold
            .as_ref()
            .unwrap()
            .contains("pool web is at its floor")
    );
    node.learn('a', Fact::Drain(None));
    assert_eq!(
        (node.ready(), &node.of('c').drain_hold),
        ("ab".into(), &None)
    );
    node.drain('a', true);
    assert_eq!(node.ready(), "b", "it was given below the floor");
}

#[test]
fn an_obeyed_order_stays_through_failures_and_a_restart() {
    let mut node = Node::with(rules(), "ab");
    node.drain('b', false);
    node.drain('a', false);
    node.check('a', Unhealthy, Unhealthy);
    assert_eq!(node.ready(), "a");
    assert_eq!(
        node.restarted("ab", "ab").ready(),
        "a",
        "although the other order turns out older"
    );
}

#[test]
fn a_node_without_memory_applies_the_floor_to_the_orders_of_its_first_sync() {
    let mut node = Node {
        steering: Steering::new(rules()),
        now: Moment::ZERO,
        decisions: BTreeMap::new(),
    };
    "ba".chars().for_each(|name| node.drain(name, false));
    "ab".chars()
        .for_each(|name| node.list(name, Some(entry("10.0.0.1:80"))));
    assert!(
        node.of('a').is_drained && node.of('b').drain_hold.is_some(),
        "it neither uses nor confirms"
    );
    node.act(Steering::on_synced);
    assert_eq!(node.ready(), "a");
}

#[test]
fn an_order_on_a_backend_of_two_pools_is_held_by_the_floor_of_either() {
    let mut node = Node::with(rules(), "abcd");
    node.list(
        'a',
        Some(Backend {
            other_pools: vec!["api".into()],
            ..entry("10.0.0.1:80")
        }),
    );
    node.drain('a', false);
    assert_eq!(
        node.of('a').hold.as_ref().unwrap().why,
        "the order is held, because pool api is at its floor"
    );
    node.list(
        'e',
        Some(Backend {
            pool: Some("api".into()),
            ..entry("10.0.0.1:80")
        }),
    );
    assert_eq!(node.ready(), "bcde");
    assert_eq!(
        node.pool_sizes(),
        [("api".into(), (2, 1)), ("web".into(), (4, 3))].into()
    );
}

#[test]
fn a_failing_backend_is_kept_only_in_the_pool_that_needs_it() {
    let mut node = Node::with(rules(), "abcd");
    node.list(
        'a',
        Some(Backend {
            other_pools: vec!["api".into()],
            ..entry("10.0.0.1:80")
        }),
    );
    node.check('a', Unhealthy, Unhealthy);
    assert_eq!(
        (node.ready(), node.of('a').down_in.clone()),
        ("abcd".into(), vec!["web".into()])
    );
    assert_eq!(
        node.pool_sizes(),
        [("api".into(), (1, 1)), ("web".into(), (4, 3))].into()
    );
}

#[test]
fn a_removal_takes_effect_at_once_unless_no_working_backend_would_remain() {
    let mut node = Node::with(rules(), "abcdef");
    node.check('a', Healthy, Healthy);
    "bcdef".chars().for_each(|name| node.list(name, None));
    assert_eq!(node.ready(), "a");
    node.list('x', Some(entry("10.0.0.2:80")));
    node.list('a', None);
    node.check('x', Unhealthy, Unhealthy);
    node.wait(Duration::from_secs(3_600));
    assert_eq!(
        (node.ready(), node.cause('a')),
        ("a".into(), Some(HoldCause::Removal))
    );
    node.check('x', Healthy, Healthy);
    assert_eq!(node.ready(), "x");
    node.list('x', None);
    assert_eq!(node.restarted("", "").ready(), "x");
    node.act(|steering, now| steering.learn(&"x".into(), Fact::Waived(true), now));
    assert_eq!(node.ready(), "");
}

#[test]
fn without_a_floor_the_last_backend_stays_only_for_a_replacement_that_awaits_its_check() {
    let mut node = Node::with(
        SteeringRules {
            floors: FloorRules::default(),
            ..rules()
        },
        "a",
    );
    node.check('a', Healthy, Healthy);
    node.list('x', Some(entry("10.0.0.2:80")));
    node.list('a', None);
    assert_eq!(node.ready(), "a");
    node.list('x', None);
    assert_eq!(node.ready(), "");
}

#[test]
fn a_new_backend_without_a_route_from_this_node_keeps_waiting() {
    let mut node = Node::with(rules(), "a");
    node.check('a', Healthy, Healthy);
    node.list('b', Some(entry("10.0.0.2:80")));
    node.learn(
        'b',
        Fact::Health(Results {
            is_unreachable: true,
            ..Results::default()
        }),
    );
    node.wait(Duration::from_secs(10));
    assert_eq!(node.ready(), "a");
}

#[test]
fn an_order_is_held_by_any_pool_of_a_balancer() {
    let mut node = Node::with(rules(), "abcd");
    let pools = [("api".into(), [("a".into(), PoolMember::Unchecked)].into())].into();
    node.act(|steering, now| steering.configure("haproxy", pools, now));
    let margins: Vec<_> = node
        .steering
        .margins_of(&[("a".into(), None)], &[])
        .iter()
        .map(|it| (it.to_string(), it.crosses_floor))
        .collect();
    assert_eq!(
        margins[0],
        (
            "pool api would have 0 of 1 backends ready, and its floor is 1".into(),
            true
        )
    );
    assert_eq!(
        margins[1],
        (
            "pool web would have 3 of 4 backends ready, and its floor is 2".into(),
            false
        )
    );
    node.drain('a', false);
    assert_eq!(
        (node.ready(), node.pool_sizes()["api"]),
        ("abcd".into(), (1, 1))
    );
    node.drain('a', true);
    assert_eq!(node.pool_sizes()["api"], (1, 0));
}

#[test]
fn an_address_outside_the_networks_leaves_the_previous_one() {
    let mut node = Node::with(
        SteeringRules {
            networks: vec!["10.0.0.0/8".parse().unwrap()],
            ..rules()
        },
        "a",
    );
    "ab".chars()
        .for_each(|name| node.list(name, Some(entry("192.0.2.1:80"))));
    let addresses = ['a', 'b'].map(|name| node.of(name).entry.as_ref().unwrap().address.clone());
    assert_eq!(
        (addresses, node.cause('a')),
        ([Some("10.0.0.1:80".into()), None], Some(HoldCause::Address))
    );
}

#[test]
fn a_frozen_node_keeps_its_orders_and_follows_its_own_checks_across_a_restart() {
    let mut node = Node::with(SteeringRules::default(), "abcd");
    node.drain('a', false);
    assert!(node.act(|steering, now| steering.set_frozen(true, now)));
    let mut node = node.restarted("abc", "b");
    node.check('c', Unhealthy, Healthy);
    assert_eq!(
        (node.ready(), node.of('b').drain_hold.as_deref()),
        ("bcd".into(), Some("the balancer is frozen"))
    );
    node.check('d', Healthy, Unhealthy);
    assert_eq!(node.ready(), "bc");
    node.act(|steering, now| steering.set_frozen(false, now));
    assert_eq!((node.ready(), node.steering.memory()), ("a".into(), None));
}

#[test]
fn a_new_backend_of_a_checked_pool_waits_for_its_first_good_check() {
    let mut node = Node::with(rules(), "a");
    node.check('a', Healthy, Unknown);
    "bcd"
        .chars()
        .for_each(|name| node.list(name, Some(entry("10.0.0.2:80"))));
    assert_eq!(
        (node.ready(), node.of('b').is_checked_here),
        ("a".into(), true)
    );
    node.check('b', Healthy, Healthy);
    node.check('c', Unhealthy, Unknown);
    assert_eq!(node.ready(), "ab");
    node.wait(Duration::from_secs(10));
    assert_eq!(node.ready(), "abd", "nobody checks d");
}

#[test]
fn a_floor_is_a_number_or_a_share() {
    let floors = ["50%", " 2 ", "0", "100 %"].map(|text| text.parse::<MinReady>().unwrap().of(5));
    assert_eq!(floors, [3, 2, 0, 5]);
    for bad in ["0.5", "101%", "-1", "half", ""] {
        assert!(
            bad.parse::<MinReady>()
                .unwrap_err()
                .to_string()
                .contains("\"50%\""),
            "{bad}"
        );
    }
}

#[test]
fn a_memory_of_another_format_is_refused() {
    assert!(Memory::decode(b"nonsense").unwrap_err().contains("damaged"));
    let mut bytes = Node::with(rules(), "a").steering.memory().unwrap().encode();
    bytes[8] = 2; // after the map's head and the name `format`
    assert!(Memory::decode(&bytes).unwrap_err().contains("format 2"));
}

proptest! {
    #[test]
    fn no_sequence_of_orders_and_verdicts_crosses_the_floor(steps in prop::collection::vec((0..5_usize, 0..7_u8), 0..60)) {
        const NAMES: [char; 5] = ['a', 'b', 'c', 'd', 'e'];
        let mut node = Node::with(SteeringRules { first_check: None, ..rules() }, "abcde");
        let (mut drained, mut off, mut fails) = ([false; 5], [false; 5], [false; 5]);
        for (index, step) in steps {
            let (name, was_out) = (NAMES[index], NAMES.map(|name| node.of(name).is_drained || node.of(name).is_disabled));
            match step {
                0 | 1 => {
                    drained[index] = step == 0;
                    if drained[index] { node.drain(name, false) } else { node.learn(name, Fact::Drain(None)) }
                }
                2 | 3 => {
                    off[index] = step == 2;
                    node.list(name, Some(Backend { disabled: off[index].then(String::new), ..entry("10.0.0.1:80") }));
                }
                _ => {
                    fails[index] = step > 4;
                    node.check(name, if fails[index] { Unhealthy } else { Healthy }, Unknown);
                }
            }
            let ready = node.ready();
            let ordered = |index: usize| drained[index] || off[index];
            let is_out = NAMES.map(|name| node.of(name).is_drained || node.of(name).is_disabled);
            let working = (0..5).filter(|index| !is_out[*index] && !fails[*index]).count();
            let has_lost_working = (0..5).any(|index| is_out[index] && !was_out[index] && !fails[index]);
            prop_assert!(!has_lost_working || working >= 3, "an order has crossed the floor: {ready}");
            let allowed = is_out.iter().filter(|is_out| !**is_out).count();
            prop_assert!(ready.len() >= allowed.min(3), "health has crossed the floor: {ready}");
            prop_assert_eq!(node.pool_sizes()["web"], (5, ready.len()));
            prop_assert!((0..5).all(|index| !(was_out[index] && ordered(index) && ready.contains(NAMES[index]))));
            // Above the floor, the node agrees with the fleet.
            let wanted: String = (0..5).filter(|index| !ordered(*index) && !fails[*index]).map(|index| NAMES[index]).collect();
            prop_assert!(wanted.len() < 3 || wanted == ready, "{wanted} {ready}");
        }
    }
}
