//! The rules of the tables, one by one.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use super::model::{ModelCluster, id};
use crate::{
    NodeId, StateChange, StateType, SyncableState, Value,
    lb::{
        circuit::{Breaker, CircuitRule, CircuitState, Circuits},
        conntrack::{Claim, ConntrackRules, Flow, FlowKey, Flows, Handover},
        counters::CounterLogic,
        health::{Health, HealthLogic, HealthRule, HealthRules, HealthStatus},
        live_nodes::{Live, LiveNode, Liveness, Moment, Sight, chosen},
        observations::Observations,
        table::{Changes, TableLogic},
        tests::TableInputs as _,
    },
    types::drain_key::{key_of, name_of},
};

pub(super) fn order(target: &str, number: usize) -> String {
    key_of(target, &name_of((number as u64, 0)))
}

pub(super) const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

pub(super) fn quiet<V>() -> Changes<V> {
    Changes::new(true)
}

/// Nodes `n0` to that number, all alive and of no zone.
pub(super) fn live(me: usize, count: usize) -> Arc<Live> {
    let nodes = (0..count)
        .map(|number| (id(number), LiveNode::alive(None)))
        .collect();
    Arc::new(Live {
        me: id(me),
        nodes,
        sight: Sight::Whole,
    })
}

/// Like `live`, spread over three zones.
fn zoned(me: usize, count: usize) -> Arc<Live> {
    let zone = |number: usize| Some(format!("z{}", number % 3));
    let nodes = (0..count)
        .map(|number| (id(number), LiveNode::alive(zone(number))))
        .collect();
    Arc::new(Live {
        me: id(me),
        nodes,
        sight: Sight::Whole,
    })
}

/// A copy with a different liveness for some nodes.
pub(super) fn but(live: &Live, nodes: &[usize], liveness: Liveness, is_recent: bool) -> Arc<Live> {
    let mut live = live.clone();
    for number in nodes {
        let peer = live.nodes.get_mut(&id(*number)).unwrap();
        peer.liveness = liveness;
        peer.is_recent = is_recent;
    }
    Arc::new(live)
}

pub(super) fn put(
    of: StateType,
    key: &str,
    value: Value,
    version: u64,
    source: usize,
) -> StateChange {
    StateChange::Put {
        new: SyncableState::new(of, key, value, version, id(source)),
        old: None,
    }
}

pub(super) fn breaker(state: CircuitState) -> Value {
    Value::encode(&Breaker {
        state,
        error_rate: 0.5,
        period: secs(1),
        recovered: false,
    })
    .unwrap()
}

fn circuits(rule: CircuitRule, said: &[(usize, CircuitState)]) -> CircuitState {
    let mut table = Observations::new(Circuits(rule), id(0));
    table.set_live(live(0, 4), Moment::ZERO, &mut quiet());
    for (version, (node, state)) in said.iter().enumerate() {
        let change = put(
            StateType::CIRCUIT_BREAKER,
            "b",
            breaker(*state),
            version as u64,
            *node,
        );
        table.on_change(&change, 0, Moment::ZERO, &mut quiet());
    }
    table.view("b").map(|view| view.state).unwrap_or_default()
}

/// The verdict at `n0` for these reports, in this order, and this membership.
fn found(rules: HealthRules, said: &[(usize, HealthStatus)], live: Arc<Live>) -> HealthStatus {
    let mut table = HealthLogic::new(rules, id(0), Box::new(drop));
    for (version, (node, status)) in said.iter().enumerate() {
        let value = Value::encode(&Health::new(*status, "why")).unwrap();
        let change = put(StateType::HEALTH, "b", value, version as u64, *node);
        table.on_change(&change, 0, Moment::ZERO, &mut quiet());
    }
    table.set_live(live, Moment::ZERO, &mut quiet());
    table.status("b").status
}

#[test]
fn the_last_verdict_stands_until_others_have_checked_and_for_a_minute_at_most() {
    use HealthStatus::{Healthy, Unhealthy, Unknown};
    let rules = |rule, checkers| HealthRules {
        rule,
        checkers,
        ..HealthRules::default()
    };
    let two = || rules(HealthRule::AtLeast(2), 2);
    let all = live(0, 5);
    for liveness in [Liveness::Left, Liveness::Dead] {
        let gone = |nodes: &[usize]| but(&all, nodes, liveness, true);
        assert_eq!(
            found(rules(HealthRule::Any, 1), &[(1, Unhealthy)], gone(&[1])),
            Unhealthy
        );
        let said = [(1, Unhealthy), (2, Unhealthy)];
        assert_eq!(
            found(two(), &said, gone(&[1])),
            Unhealthy,
            "one of two restarts"
        );
        assert_eq!(found(two(), &said, gone(&[1, 2])), Unhealthy, "both do");
        // As soon as enough others have checked it counts no more, nor if one has found otherwise
        // since.
        let replaced = [(1, Unhealthy), (2, Healthy), (3, Healthy)];
        assert_eq!(
            found(rules(HealthRule::Any, 2), &replaced, gone(&[1])),
            Healthy
        );
        assert_eq!(
            found(
                rules(HealthRule::Any, 3),
                &[(1, Unhealthy), (2, Healthy)],
                gone(&[1])
            ),
            Healthy
        );
        assert_eq!(
            found(
                rules(HealthRule::Any, 2),
                &[(2, Healthy), (1, Unhealthy)],
                gone(&[1])
            ),
            Unhealthy
        );
        assert_eq!(
            found(
                rules(HealthRule::Majority, 2),
                &[(1, Healthy), (2, Unhealthy)],
                gone(&[1])
            ),
            Unhealthy
        );
        let for_long = but(&all, &[1], liveness, false);
        assert_eq!(
            found(rules(HealthRule::Any, 1), &[(1, Unhealthy)], for_long),
            Unknown
        );
    }
    let stopped = but(&all, &[1], Liveness::Unreachable, false);
    assert_eq!(
        found(rules(HealthRule::Any, 1), &[(1, Unhealthy)], stopped),
        Unhealthy,
        "for as long as it takes"
    );
}

#[test]
fn a_report_from_before_an_absence_does_not_outvote_a_later_check() {
    use HealthStatus::{Healthy, Unhealthy};
    let mut table = HealthLogic::new(
        HealthRules {
            checkers: 1,
            ..HealthRules::default()
        },
        id(0),
        Box::new(drop),
    );
    let all = live(0, 3);
    let say = |table: &mut HealthLogic, node, version, health: Health| {
        let change = put(
            StateType::HEALTH,
            "b",
            Value::encode(&health).unwrap(),
            version,
            node,
        );
        table.on_change(&change, 0, Moment::ZERO, &mut quiet());
        table.status("b").status
    };
    table.set_live(Arc::clone(&all), Moment::ZERO, &mut quiet());
    assert_eq!(say(&mut table, 1, 1, Health::healthy()), Healthy);
    table.set_live(
        but(&all, &[1], Liveness::Dead, true),
        Moment::ZERO,
        &mut quiet(),
    );
    assert_eq!(say(&mut table, 2, 2, Health::unhealthy("down")), Unhealthy);
    let mut back = Live::clone(&all);
    let peer = back.nodes.get_mut(&id(1)).unwrap();
    peer.returns = 1;
    peer.is_recent = true;
    table.set_live(Arc::new(back), Moment::ZERO, &mut quiet());
    assert_eq!(
        table.status("b").status,
        Unhealthy,
        "it has not checked since"
    );
    // The node that was away says so itself: nobody need have seen that.
    let mut outdated = serde_json::to_value(Health::healthy()).unwrap();
    outdated["is_outdated"] = true.into();
    assert_eq!(
        say(&mut table, 1, 3, serde_json::from_value(outdated).unwrap()),
        Unhealthy
    );
    assert_eq!(
        say(&mut table, 1, 4, Health::healthy()),
        Healthy,
        "one of two"
    );
}

#[test]
fn a_node_that_was_cut_off_keeps_out_of_use_what_it_found_dead_until_it_has_checked_again() {
    let mut table = HealthLogic::new(HealthRules::default(), id(0), Box::new(drop));
    let all = live(0, 2);
    table.set_live(Arc::clone(&all), Moment::ZERO, &mut quiet());
    let healthy = Value::encode(&Health::healthy()).unwrap();
    table.on_change(
        &put(StateType::HEALTH, "b", healthy, 1, 1),
        0,
        Moment::ZERO,
        &mut quiet(),
    );
    let cut = but(&all, &[1], Liveness::Dead, true);
    table.set_live(Arc::clone(&cut), Moment::ZERO, &mut quiet());
    table.report("b", Health::unhealthy("down"), 1, &mut quiet());
    assert_eq!(table.status("b").status, HealthStatus::Unhealthy);
    // It hears that it was declared dead, before it hears anything of the other checker.
    let mut back = Live::clone(&cut);
    back.nodes.get_mut(&id(0)).unwrap().returns = 1;
    table.set_live(Arc::new(back), Moment::ZERO, &mut quiet());
    assert!(table.reported("b").is_none());
    assert_eq!(table.status("b").status, HealthStatus::Unhealthy);
    table.report("b", Health::healthy(), 1, &mut quiet());
    assert_eq!(table.status("b").status, HealthStatus::Healthy);
}

#[test]
fn the_more_severe_of_two_breakers_counts_unless_the_later_one_is_a_trial() {
    use CircuitState::{Closed, HalfOpen, Open};
    for (earlier, later, both) in [
        (Open, Closed, Open),
        (Closed, Open, Open),
        (HalfOpen, Closed, HalfOpen),
        (Closed, HalfOpen, HalfOpen),
        (HalfOpen, Open, Open),
        (Open, HalfOpen, HalfOpen),
    ] {
        for [first, second] in [[1, 2], [2, 1]] {
            let reports = [(first, earlier), (second, later)];
            assert_eq!(circuits(CircuitRule::MostSevere, &reports), both);
        }
    }
}

#[test]
fn so_many_or_such_a_share_must_say_that_a_circuit_is_open() {
    use CircuitState::{Closed, HalfOpen, Open};
    let two = CircuitRule::AtLeast(2);
    assert_eq!(circuits(two, &[(1, Open)]), Closed);
    assert_eq!(circuits(two, &[(1, Open), (2, HalfOpen)]), HalfOpen);
    assert_eq!(circuits(two, &[(1, Open), (2, Open)]), Open);
    assert_eq!(
        circuits(CircuitRule::Fraction(0.5), &[(1, Open)]),
        Closed,
        "one of four"
    );
    assert_eq!(
        circuits(CircuitRule::Fraction(0.5), &[(1, Open), (3, Open)]),
        Open,
        "two of four"
    );
}

#[test]
fn a_late_record_does_not_reopen_an_expired_breaker() {
    let mut table = Observations::new(Circuits(CircuitRule::MostSevere), id(0));
    table.begin_reading(true, Moment::ZERO);
    let open = Breaker {
        state: CircuitState::Open,
        error_rate: 0.5,
        period: secs(5),
        recovered: false,
    };
    table.report("b", open.clone(), Some(secs(5)), &mut quiet());
    let writes = table.take_writes(secs(1));
    assert_eq!(
        (
            writes.len(),
            writes[0].options.ttl,
            writes[0].options.urgent
        ),
        (1, Some(secs(4)), true)
    );
    table.handle_timeout(secs(5), &mut quiet());
    assert!(table.view("b").is_none());
    let late = put(
        StateType::CIRCUIT_BREAKER,
        "b",
        breaker(CircuitState::Open),
        1,
        0,
    );
    table.on_change(&late, 0, secs(5), &mut quiet());
    assert!(
        table.view("b").is_none(),
        "its store tells late of what has ended"
    );
    // The same after a close.
    table.report("c", open, Some(secs(9)), &mut quiet());
    table.withdraw("c", &mut quiet());
    let late = put(
        StateType::CIRCUIT_BREAKER,
        "c",
        breaker(CircuitState::Open),
        2,
        0,
    );
    table.on_change(&late, 0, secs(6), &mut quiet());
    assert!(table.view("c").is_none());
    let writes = table.take_writes(secs(6));
    assert!(
        writes.iter().all(|write| write.value.is_none()),
        "nothing but removals: {writes:?}"
    );
}

#[test]
fn in_half_open_one_may_try_and_all_agree_who() {
    let mut chosen = Vec::new();
    for me in 0..9 {
        let mut table = Observations::new(Circuits(CircuitRule::MostSevere), id(me));
        let half = put(
            StateType::CIRCUIT_BREAKER,
            "b",
            breaker(CircuitState::HalfOpen),
            1,
            5,
        );
        table.set_live(live(me, 9), Moment::ZERO, &mut quiet());
        table.on_change(&half, 0, Moment::ZERO, &mut quiet());
        chosen.push(table.view("b").unwrap().probers.clone());
    }
    assert!(
        chosen.iter().all(|probers| *probers == [id(5)]),
        "{chosen:?}"
    );
}

#[test]
fn a_circuit_is_open_in_the_zone_whose_nodes_opened_it_whatever_becomes_of_them() {
    let state = |me, live: Arc<Live>| {
        let mut table = Observations::new(Circuits(CircuitRule::MostSevere), id(me));
        let open = put(
            StateType::CIRCUIT_BREAKER,
            "b",
            breaker(CircuitState::Open),
            1,
            5,
        );
        table.on_change(&open, 0, Moment::ZERO, &mut quiet());
        table.set_live(live, Moment::ZERO, &mut quiet());
        table.view("b").map(|view| view.state).unwrap_or_default()
    };
    assert_eq!(
        [0, 1, 2].map(|me| state(me, zoned(me, 9))),
        [
            CircuitState::Closed,
            CircuitState::Closed,
            CircuitState::Open
        ]
    );
    for liveness in [Liveness::Left, Liveness::Dead, Liveness::Unreachable] {
        assert_eq!(
            state(2, but(&zoned(2, 9), &[5], liveness, false)),
            CircuitState::Open,
            "{liveness:?}"
        );
    }
    assert_eq!(
        state(2, zoned(2, 5)),
        CircuitState::Closed,
        "it was forgotten"
    );
}

#[test]
fn the_node_that_half_opened_a_circuit_sends_the_trial() {
    // In a pair of which one is idle, that one would never find out.
    for node in 0..9 {
        let mut table = Observations::new(Circuits(CircuitRule::MostSevere), id(0));
        table.set_live(live(0, 9), Moment::ZERO, &mut quiet());
        let half = put(
            StateType::CIRCUIT_BREAKER,
            "b",
            breaker(CircuitState::HalfOpen),
            1,
            node,
        );
        table.on_change(&half, 0, Moment::ZERO, &mut quiet());
        assert!(
            table.view("b").unwrap().probers.contains(&id(node)),
            "n{node}"
        );
    }
}

#[test]
fn a_successful_trial_closes_only_earlier_breakers() {
    use CircuitState::{Closed, HalfOpen, Open};
    let say = |table: &mut Observations<Circuits>, value, version, node| {
        let change = put(StateType::CIRCUIT_BREAKER, "b", value, version, node);
        table.on_change(&change, 0, Moment::ZERO, &mut quiet());
        table.view("b").map(|view| view.state).unwrap_or_default()
    };
    let word = Breaker {
        state: Closed,
        error_rate: 0.0,
        period: secs(0),
        recovered: true,
    };
    let word = Value::encode(&word).unwrap();
    let mut table = Observations::new(Circuits(CircuitRule::MostSevere), id(0));
    table.set_live(live(0, 4), Moment::ZERO, &mut quiet());
    table.begin_reading(true, Moment::ZERO);
    let own = Breaker {
        state: HalfOpen,
        error_rate: 0.0,
        period: secs(0),
        recovered: false,
    };
    table.report("b", own, None, &mut quiet());
    assert_eq!(table.take_writes(Moment::ZERO).len(), 1);
    assert_eq!(
        say(&mut table, breaker(HalfOpen), 3, 0),
        HalfOpen,
        "its own, with its version"
    );
    assert_eq!(say(&mut table, breaker(HalfOpen), 4, 1), HalfOpen);
    assert_eq!(say(&mut table, word, 5, 2), Closed);
    assert!(table.own("b").is_none(), "it has nothing to say any more");
    assert!(
        table
            .take_writes(Moment::ZERO)
            .iter()
            .all(|write| write.value.is_none())
    );
    assert_eq!(
        say(&mut table, breaker(HalfOpen), 6, 3),
        HalfOpen,
        "a later one is another matter"
    );
    assert_eq!(
        say(&mut table, breaker(Open), 2, 3),
        Closed,
        "an earlier open one was tried too"
    );
    assert_eq!(say(&mut table, breaker(Open), 7, 3), Open);
}

#[test]
fn a_rate_that_is_none_makes_a_peers_value_unreadable() {
    let mut table = Observations::new(Circuits(CircuitRule::MostSevere), id(0));
    table.set_live(live(0, 3), Moment::ZERO, &mut quiet());
    let good = put(
        StateType::CIRCUIT_BREAKER,
        "b",
        breaker(CircuitState::Open),
        1,
        1,
    );
    table.on_change(&good, 0, Moment::ZERO, &mut quiet());
    for (version, rate) in [(2, f64::NAN), (3, 7.0)] {
        let bad = BTreeMap::from([("error_rate", rate)]);
        let bad = Value::encode(&(bad, "open")).unwrap();
        table.on_change(
            &put(StateType::CIRCUIT_BREAKER, "b", bad, version, 1),
            0,
            Moment::ZERO,
            &mut quiet(),
        );
    }
    let bad = Breaker {
        state: CircuitState::Open,
        error_rate: f64::NAN,
        period: secs(1),
        recovered: false,
    };
    let bad = put(
        StateType::CIRCUIT_BREAKER,
        "b",
        Value::encode(&bad).unwrap(),
        4,
        1,
    );
    table.on_change(&bad, 0, Moment::ZERO, &mut quiet());
    assert_eq!((table.view("b").is_none(), table.unreadable()), (true, 3));
}

fn judged(rules: HealthRules, said: &[(usize, HealthStatus)]) -> HealthStatus {
    found(rules, said, live(0, 6))
}

#[test]
fn exactly_the_share_of_reports_makes_a_target_unhealthy() {
    use HealthStatus::{Healthy, Unhealthy};
    let rules = HealthRules {
        rule: HealthRule::Fraction(0.28),
        ..HealthRules::default()
    };
    let said: Vec<_> = (1..=25)
        .map(|node| (node, if node <= 7 { Unhealthy } else { Healthy }))
        .collect();
    assert_eq!(found(rules, &said, live(0, 26)), Unhealthy);
}

#[test]
fn each_rule_judges_the_same_opinions_in_its_own_way() {
    use HealthStatus::{Healthy, Unhealthy, Unknown};
    let rules = |rule| HealthRules {
        rule,
        ..HealthRules::default()
    };
    let said = [(1, Unhealthy), (2, Healthy), (3, Unknown), (4, Healthy)];
    assert_eq!(judged(rules(HealthRule::Any), &said), Unhealthy);
    assert_eq!(judged(rules(HealthRule::Majority), &said), Healthy);
    assert_eq!(judged(rules(HealthRule::AtLeast(1)), &said), Unhealthy);
    assert_eq!(judged(rules(HealthRule::AtLeast(2)), &said), Healthy);
    assert_eq!(
        judged(rules(HealthRule::Fraction(0.33)), &said),
        Unhealthy,
        "who does not know is not counted"
    );
    assert_eq!(judged(rules(HealthRule::Fraction(0.34)), &said), Healthy);
    assert_eq!(judged(rules(HealthRule::Latest), &said), Healthy);
    assert_eq!(
        judged(rules(HealthRule::Latest), &[(4, Healthy), (1, Unhealthy)]),
        Unhealthy
    );
    assert_eq!(
        judged(rules(HealthRule::Majority), &[(3, Unknown)]),
        Unknown
    );
    assert_eq!(
        judged(rules(HealthRule::Majority), &[(1, Unhealthy), (2, Healthy)]),
        Healthy,
        "a draw"
    );
    let custom = HealthRule::Custom(Arc::new(|_, opinions| match opinions.len() {
        4 => Unhealthy,
        _ => panic!("on purpose"),
    }));
    assert_eq!(judged(rules(custom.clone()), &said), Unhealthy);
    assert_eq!(
        judged(rules(custom), &said[..2]),
        Unknown,
        "a rule that panics"
    );
}

#[test]
fn a_zone_judges_for_itself_if_anybody_in_it_has_an_opinion() {
    use HealthStatus::{Healthy, Unhealthy};
    let judged = |said: &[_]| found(HealthRules::default(), said, zoned(0, 6));
    // n0 and n3 are in one zone; n1, n4 and n2 are not.
    assert_eq!(
        judged(&[(3, Healthy), (1, Unhealthy), (4, Unhealthy)]),
        Healthy
    );
    assert_eq!(judged(&[(1, Unhealthy), (2, Unhealthy)]), Unhealthy);
}

#[test]
fn without_per_zone_all_zones_reach_one_verdict() {
    use HealthStatus::{Healthy, Unhealthy};
    let rules = HealthRules {
        per_zone: false,
        ..HealthRules::default()
    };
    let judged = |said: &[_]| found(rules.clone(), said, zoned(0, 6));
    assert_eq!(
        judged(&[(3, Healthy), (1, Unhealthy), (4, Unhealthy)]),
        Unhealthy
    );
    assert_eq!(
        judged(&[(3, Unhealthy), (1, Healthy), (2, Healthy)]),
        Healthy
    );
}

#[test]
fn beyond_its_share_of_unhealthy_targets_a_table_fails_open_and_says_so() {
    let rules = HealthRules {
        unhealthy_max: 0.5,
        ..HealthRules::default()
    };
    let mut table = HealthLogic::new(rules, id(0), Box::new(drop));
    for (number, target) in ["a", "b", "c", "d"].into_iter().enumerate() {
        let health = if number < 2 {
            Health::unhealthy("down")
        } else {
            Health::healthy()
        };
        table.report(target, health, 1, &mut quiet());
    }
    assert_eq!(
        table.status("a").status,
        HealthStatus::Unhealthy,
        "half of them is allowed"
    );
    table.report("c", Health::unhealthy("down"), 1, &mut quiet());
    let view = table.status("a");
    assert_eq!(
        (view.status, view.verdict, view.fails_open),
        (HealthStatus::Healthy, HealthStatus::Unhealthy, true)
    );
    assert!(
        view.reason
            .starts_with("3 of 4 targets are unhealthy, more than the share of 0.5"),
        "{}",
        view.reason
    );
    table.withdraw("c", &mut quiet());
    table.report("b", Health::healthy(), 1, &mut quiet());
    assert!(!table.status("a").fails_open);
}

/// A table at `n0`, and the targets that it asks its program to check.
fn checking(checkers: usize, nodes: usize) -> (HealthLogic, Arc<Mutex<Vec<String>>>) {
    let told: Arc<Mutex<Vec<String>>> = Arc::default();
    let sink = Arc::clone(&told);
    let sink = move |targets: Vec<Arc<str>>| {
        sink.lock()
            .unwrap()
            .extend(targets.iter().map(ToString::to_string));
    };
    let rules = HealthRules {
        checkers,
        ..HealthRules::default()
    };
    let mut table = HealthLogic::new(rules, id(0), Box::new(sink));
    table.set_live(live(0, nodes), Moment::ZERO, &mut quiet());
    (table, told)
}

/// A target for which the first places fall to those nodes, in that order.
fn target_of(places: &[usize], nodes: usize) -> String {
    let live = live(0, nodes);
    let wanted: Vec<_> = places.iter().map(|node| id(*node)).collect();
    let names = (0..).map(|number| format!("b{number}"));
    let is_it = |name: &String| {
        chosen(live.alive_in(None), name.as_bytes(), places.len())
            .into_iter()
            .eq(&wanted)
    };
    names.into_iter().find(is_it).unwrap()
}

fn hear(
    table: &mut HealthLogic,
    target: &str,
    node: usize,
    version: u64,
    health: &Health,
    now: Moment,
) {
    let change = put(
        StateType::HEALTH,
        target,
        Value::encode(health).unwrap(),
        version,
        node,
    );
    table.on_change(&change, 0, now, &mut quiet());
}

#[test]
fn a_checker_withdraws_its_report_only_once_others_check() {
    let (mut table, _) = checking(2, 2);
    let target = target_of(&[1, 2, 0], 3);
    assert!(table.take_turn(&target, secs(0), &mut quiet()));
    table.report(&target, Health::healthy(), 1, &mut quiet());
    table.set_live(live(0, 3), secs(1), &mut quiet());
    let asks = |table: &mut HealthLogic, now| table.take_turn(&target, secs(now), &mut quiet());
    assert!(asks(&mut table, 2), "nobody else has spoken");
    hear(&mut table, &target, 1, 1, &Health::healthy(), secs(3));
    hear(
        &mut table,
        &target,
        2,
        2,
        &Health::new(HealthStatus::Unknown, "not checked yet"),
        secs(3),
    );
    assert!(asks(&mut table, 4), "one of two has");
    hear(
        &mut table,
        &target,
        2,
        3,
        &Health::unhealthy("down"),
        secs(5),
    );
    assert!(
        asks(&mut table, 6),
        "that was found before, and something else: this node's own is news"
    );
    hear(
        &mut table,
        &target,
        2,
        u64::MAX,
        &Health::healthy(),
        secs(7),
    );
    assert!(!asks(&mut table, 8));
    assert!(table.reported(&target).is_none());
}

#[test]
fn a_target_that_others_do_not_have_is_checked_by_who_does_and_by_as_many_as_are_needed() {
    // None of the first two has it. Those that do ask every second.
    let holders = [3, 4, 5, 6];
    let target = target_of(&[1, 2], 7);
    let mut tables: Vec<_> = holders
        .iter()
        .map(|node| {
            let mut table = HealthLogic::new(HealthRules::default(), id(*node), Box::new(drop));
            table.set_live(live(*node, 7), Moment::ZERO, &mut quiet());
            table
        })
        .collect();
    let (mut checkers, mut version) = (BTreeSet::new(), 0);
    for now in 0..60 {
        checkers.clear();
        for at in 0..holders.len() {
            if tables[at].take_turn(&target, secs(now), &mut quiet()) {
                checkers.insert(holders[at]);
                tables[at].report(&target, Health::unhealthy("down"), 1, &mut quiet());
                version += 1;
                for other in (0..holders.len()).filter(|other| *other != at) {
                    hear(
                        &mut tables[other],
                        &target,
                        holders[at],
                        version,
                        &Health::unhealthy("down"),
                        secs(now),
                    );
                }
            }
        }
        assert!(checkers.len() <= 2, "{checkers:?} at {now} s");
        assert!(now < 10 || checkers.len() == 2, "{checkers:?} at {now} s");
    }
    assert!(
        tables
            .iter()
            .all(|table| table.status(&target).status == HealthStatus::Unhealthy)
    );
}

#[test]
fn a_new_checker_is_notified() {
    let (mut table, told) = checking(1, 3);
    let target = target_of(&[1, 0], 3);
    assert!(!table.take_turn(&target, secs(0), &mut quiet()));
    hear(&mut table, &target, 1, 1, &Health::healthy(), secs(1));
    assert!(told.lock().unwrap().is_empty());
    table.set_live(
        but(&live(0, 3), &[1], Liveness::Left, true),
        secs(2),
        &mut quiet(),
    );
    assert_eq!(*told.lock().unwrap(), [target.as_str()]);
    table.report(&target, Health::healthy(), 1, &mut quiet());
    // And again after it was away itself.
    let mut back = Live::clone(&but(&live(0, 3), &[1], Liveness::Left, true));
    back.nodes.get_mut(&id(0)).unwrap().returns = 1;
    table.set_live(Arc::new(back), secs(3), &mut quiet());
    assert_eq!(told.lock().unwrap().len(), 2);
    assert_eq!(table.reported(&target), None, "it is to say it again");
    // A program that reports only what has changed asks again, and so confirms it.
    assert!(table.take_turn(&target, secs(4), &mut quiet()) && table.reported(&target).is_none());
    assert!(table.take_turn(&target, secs(9), &mut quiet()) && table.reported(&target).is_some());
}

#[test]
fn a_report_is_withdrawn_when_the_program_stops_asking() {
    let (mut table, _) = checking(1, 1);
    for now in [0, 40, 80] {
        assert!(table.take_turn("b", secs(now), &mut quiet()));
        table.report("b", Health::healthy(), 1, &mut quiet());
        table.report("c", Health::healthy(), 1, &mut quiet()); // for which it never asks
    }
    table.handle_timeout(secs(80 + 119), &mut quiet());
    assert!(table.reported("b").is_some());
    table.handle_timeout(secs(80 + 120), &mut quiet());
    assert!(table.reported("b").is_none() && table.reported("c").is_some());
}

#[test]
fn a_window_slides_and_a_steady_rate_stays_in_sight() {
    let mut table = CounterLogic::new(id(0));
    table.begin_reading(true, Moment::ZERO);
    let mut now = Moment::ZERO;
    let mut written: u32 = 0;
    // One each 100 ms, ten windows long.
    for _ in 0..100 {
        table.add("c", 1, secs(1), now, &mut quiet());
        now += Duration::from_millis(100);
        table.handle_timeout(now, &mut quiet());
        for write in table.take_writes(now) {
            assert!(
                write.options.ttl >= Some(Duration::from_millis(500)),
                "it ends before it is written again"
            );
            written += 1;
        }
    }
    let sum = table.view("c").unwrap().sum;
    assert!((9..=11).contains(&sum), "{sum} in a second");
    assert!(
        (15..=110).contains(&written),
        "{written} writes in ten seconds"
    );
    for _ in 0..20 {
        now += Duration::from_millis(100);
        table.handle_timeout(now, &mut quiet());
    }
    assert!(
        table.view("c").is_none(),
        "nothing was counted for two windows"
    );
    assert_eq!(table.next_timeout(), None, "and nothing is planned");
}

pub(super) fn flows(rules: ConntrackRules) -> Flows {
    let mut table = Flows::new(rules, id(0), Box::new(drop));
    table.begin_reading(true, Moment::ZERO);
    table.end_reading(Moment::ZERO, &mut quiet());
    table.set_live(live(0, 3), Moment::ZERO, &mut quiet());
    table
}

pub(super) fn key(number: u16) -> FlowKey {
    FlowKey::tcp(
        ([192, 0, 2, 1], number).into(),
        ([203, 0, 113, 1], 443).into(),
    )
}

/// The writes up to `end`, with all timers run.
fn written(table: &mut Flows, end: Moment) -> usize {
    let mut count = 0;
    while let Some(next) = table.next_timeout().filter(|next| *next <= end) {
        table.handle_timeout(next, &mut quiet());
        count += table.take_writes(next).len();
    }
    count
}

#[test]
fn a_flow_is_shared_once_old_or_busy_and_then_refreshed_rarely() {
    let rules = ConntrackRules {
        ttl: secs(60),
        min_age: secs(2),
        min_packets: 8,
        ..ConntrackRules::default()
    };
    let mut table = flows(rules);
    for number in 0..100 {
        table.insert(key(number), Flow::new(None), Moment::ZERO, &mut quiet());
    }
    for number in 0..97 {
        table.remove(&key(number), Duration::from_millis(500), &mut quiet());
    }
    table.update(&key(97), secs(1), &mut quiet(), |flow| flow.packets = 8);
    assert_eq!(
        written(&mut table, Duration::from_millis(1_500)),
        1,
        "the busy one"
    );
    assert_eq!(
        written(&mut table, secs(3)),
        2,
        "those that live on; not a word of the 97 that did not"
    );
    // A thousand packets in one time to live cost a few writes.
    let mut words = 0;
    for packet in 0..1_000_u64 {
        let now = secs(3) + Duration::from_millis(packet * 60);
        words += written(&mut table, now);
        table.update(&key(97), now, &mut quiet(), |flow| flow.packets += 1);
    }
    assert!((2..=3).contains(&words), "{words}");
    // The two silent ones have ended meanwhile.
    assert_eq!(table.len(), 1);
}

#[test]
fn a_flow_that_ended_at_its_new_owner_does_not_come_back_through_the_old_one() {
    let rules = ConntrackRules {
        min_age: Duration::ZERO,
        ..ConntrackRules::default()
    };
    let mut cluster = ModelCluster::new(3, move |me| Flows::new(rules, me, Box::new(drop)));
    cluster.isolates = true;
    cluster.nodes[2]
        .logic
        .insert(key(1), Flow::new(None), Moment::ZERO, &mut quiet());
    cluster.repair();
    cluster.cut(2);
    cluster.repair();
    let owner = cluster.nodes[0].logic.view(&key(1)).unwrap().owner;
    let at = usize::from(owner == id(1));
    let now = cluster.now;
    assert!(cluster.nodes[at].logic.remove(&key(1), now, &mut quiet()));
    cluster.repair();
    cluster.heal(2);
    cluster.repair();
    for node in &cluster.nodes {
        assert_eq!(node.logic.view(&key(1)), None, "{}", node.id);
    }
}

#[test]
fn an_onlooker_does_not_take_over_its_own_flow() {
    let mut table = flows(ConntrackRules::default());
    let mut others = Arc::into_inner(live(0, 3)).unwrap();
    others.nodes.remove(&id(0));
    table.set_live(Arc::new(others), Moment::ZERO, &mut quiet());
    table.insert(key(1), Flow::new(None), Moment::ZERO, &mut quiet());
    assert!(table.update(&key(1), secs(1), &mut quiet(), |flow| flow.packets += 1));
    assert_eq!(table.view(&key(1)).unwrap().generation, 0);
}

#[test]
fn a_node_that_yields_a_flow_is_notified() {
    let told: Arc<Mutex<Vec<_>>> = Arc::default();
    let sink = Arc::clone(&told);
    let mut table = Flows::new(
        ConntrackRules::default(),
        id(0),
        Box::new(move |flows| sink.lock().unwrap().extend(flows)),
    );
    table.set_live(live(0, 3), Moment::ZERO, &mut quiet());
    table.insert(key(1), Flow::new(None), Moment::ZERO, &mut quiet());
    // n2 took it over at the same time, or has its packets now.
    let claim = Claim {
        generation: 1,
        closed: false,
        flow: Flow::new(None),
    }
    .to_value()
    .unwrap();
    table.on_change(
        &put(StateType::CONNTRACK, &key(1).to_key(), claim, 1, 2),
        0,
        secs(1),
        &mut quiet(),
    );
    table.handle_timeout(secs(1), &mut quiet());
    assert_eq!(
        *told.lock().unwrap(),
        [(key(1), Handover::Yielded { to: id(2) })]
    );
}

#[test]
fn a_restarted_process_is_told_which_flows_are_its_own() {
    let told: Arc<Mutex<Vec<_>>> = Arc::default();
    let sink = Arc::clone(&told);
    let sink = Box::new(move |flows: Vec<_>| sink.lock().unwrap().extend(flows));
    let mut table = Flows::new(ConntrackRules::default(), id(0), sink);
    table.begin_reading(true, Moment::ZERO);
    table.set_live(live(0, 3), Moment::ZERO, &mut quiet());
    let claim = |closed| {
        Claim {
            generation: 1,
            closed,
            flow: Flow::new(None),
        }
        .to_value()
        .unwrap()
    };
    for (number, closed) in [(1, false), (2, true)] {
        let change = put(
            StateType::CONNTRACK,
            &key(number).to_key(),
            claim(closed),
            1,
            0,
        );
        table.on_change(&change, 0, secs(1), &mut quiet());
        table.on_change(&change, 0, secs(1), &mut quiet()); // once is enough
    }
    table.handle_timeout(secs(1), &mut quiet());
    let told = told.lock().unwrap();
    assert!(
        matches!(&told[..], [(own, Handover::Taken { .. })] if *own == key(1)),
        "{told:?}"
    );
}

#[test]
fn a_source_has_so_many_flows_and_no_more() {
    let mut table = flows(ConntrackRules {
        max_per_source: 10,
        ..ConntrackRules::default()
    });
    let claim = |number: u16| {
        let mut theirs = flows(ConntrackRules {
            min_age: Duration::ZERO,
            ..ConntrackRules::default()
        });
        theirs.insert(key(number), Flow::new(None), Moment::ZERO, &mut quiet());
        theirs.handle_timeout(secs(1), &mut quiet());
        theirs.handle_timeout(secs(2), &mut quiet());
        theirs.take_writes(secs(2)).remove(0)
    };
    let tell = |table: &mut Flows, number, source| {
        let write = claim(number);
        let change = put(
            StateType::CONNTRACK,
            &write.key,
            write.value.unwrap(),
            1,
            source,
        );
        table.on_change(&change, 0, Moment::ZERO, &mut quiet());
    };
    for number in 0..15 {
        tell(&mut table, number, 1);
    }
    tell(&mut table, 100, 2);
    assert_eq!((table.len(), table.counts.over_cap), (11, 5));
}

#[test]
fn an_invalid_flow_is_skipped_and_counted() {
    let mut table = flows(ConntrackRules::default());
    let bytes = |bytes: &[u8]| Value::encode(&serde_bytes::Bytes::new(bytes)).unwrap();
    let good = key(1).to_key();
    for (name, value) in [
        ("no-flow", bytes(&[0, 0, 0, 0, 0, 0])),
        (good.as_str(), Value::encode("text").unwrap()),
        (good.as_str(), bytes(&[])),
        (good.as_str(), bytes(&[0xff, 0, 0, 0, 0, 0])),
        (good.as_str(), bytes(&[0; 6 + 65])),
    ] {
        table.on_change(
            &put(StateType::CONNTRACK, name, value, 1, 1),
            0,
            Moment::ZERO,
            &mut quiet(),
        );
    }
    assert_eq!((table.len(), table.unreadable()), (0, 5));
    let more = put(
        StateType::CONNTRACK,
        &good,
        bytes(&[0, 0, 0, 0, 0, 0, 7, 7]),
        1,
        1,
    );
    table.on_change(&more, 0, Moment::ZERO, &mut quiet());
    assert_eq!(table.len(), 1, "what a later version adds is no harm");
    let owner: Option<NodeId> = table.view(&key(1)).map(|view| view.owner);
    assert_eq!(owner, Some(id(1)));
}
