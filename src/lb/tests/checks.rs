//! Tests of health checks: their frequency, rise and fall, and which results are written.

use std::sync::Arc;

use super::{
    model::id,
    rules::{but, live, put, quiet, secs},
};
use crate::{
    StateType,
    lb::{
        health::{Health, HealthLogic, HealthRule, HealthRules, HealthStatus},
        live_nodes::{Live, LiveNode, Liveness, Moment, Sight},
        registers::TableWrite,
        table::TableLogic,
        tests::TableInputs as _,
    },
};

fn checks(me: usize, rule: HealthRule, live: Arc<Live>) -> HealthLogic {
    checks_with(
        me,
        HealthRules {
            rule,
            ..HealthRules::default()
        },
        live,
    )
}

fn checks_with(me: usize, rules: HealthRules, live: Arc<Live>) -> HealthLogic {
    let mut table = HealthLogic::new(rules, id(me), Box::new(drop));
    table.begin_reading(true, Moment::ZERO);
    table.set_live(live, Moment::ZERO, &mut quiet());
    table
}

fn tell(table: &mut HealthLogic, write: &TableWrite, version: u64, source: usize) {
    let value = write.value.clone().unwrap();
    table.on_change(
        &put(StateType::HEALTH, &write.key, value, version, source),
        0,
        Moment::ZERO,
        &mut quiet(),
    );
}

#[test]
fn a_report_changes_only_after_rise_or_fall_checks() {
    use HealthStatus::{Healthy, Unhealthy};
    let mut table = checks(0, HealthRule::Any, live(0, 1));
    let mut found = |status, wanted| {
        table.report("b", Health::new(status, ""), wanted, &mut quiet());
        table.status("b").status
    };
    assert_eq!(
        found(Unhealthy, 3),
        Unhealthy,
        "the first check of all is the best there is"
    );
    assert_eq!([found(Healthy, 2), found(Healthy, 2)], [Unhealthy, Healthy]);
    let flickers =
        [Unhealthy, Unhealthy, Healthy, Unhealthy, Unhealthy].map(|status| found(status, 3));
    assert_eq!(flickers, [Healthy; 5]);
    assert_eq!(found(Unhealthy, 3), Unhealthy);
    assert_eq!(table.reported("b").unwrap().consecutive_failures, 3);
}

#[test]
fn a_new_checker_needs_as_many_checks_to_contradict_the_others() {
    let mut table = checks(0, HealthRule::Any, live(0, 2));
    let healthy = crate::Value::encode(&Health::healthy()).unwrap();
    table.on_change(
        &put(StateType::HEALTH, "b", healthy, 1, 1),
        0,
        Moment::ZERO,
        &mut quiet(),
    );
    for status in [HealthStatus::Healthy, HealthStatus::Unhealthy] {
        table.report("b", Health::unhealthy("no answer"), 2, &mut quiet());
        assert_eq!(table.status("b").status, status);
    }
}

#[test]
fn a_check_that_finds_nothing_new_is_not_written() {
    let mut table = checks(0, HealthRule::Majority, live(0, 3));
    let mut writes = |health: Health| {
        table.report("b", health, 1, &mut quiet());
        table.take_writes(Moment::ZERO).len()
    };
    assert_eq!(
        [
            writes(Health::healthy()),
            writes(Health::healthy()),
            writes(Health::healthy())
        ],
        [1, 0, 0]
    );
    let refused = || Health::unhealthy("connection refused");
    assert_eq!(
        [
            writes(refused()),
            writes(refused()),
            writes(Health::unhealthy("no answer"))
        ],
        [1, 0, 1]
    );
    // A rule of the program's own may go by how often it was found.
    let rule = HealthRule::Custom(Arc::new(|_, _| HealthStatus::Healthy));
    let mut table = checks(0, rule, live(0, 3));
    for failures in 1..4 {
        let mut found = refused();
        found.consecutive_failures = failures;
        table.report("b", found, 1, &mut quiet());
        assert_eq!(table.take_writes(Moment::ZERO).len(), 1);
    }
}

#[test]
fn a_check_that_finds_the_same_outdoes_what_one_has_said_since_that_is_gone() {
    let all = live(0, 3);
    let mut table = checks(0, HealthRule::Any, Arc::clone(&all));
    let check = |table: &mut HealthLogic, version| {
        table.report("b", Health::healthy(), 1, &mut quiet());
        let written = table.take_writes(Moment::ZERO);
        for write in &written {
            tell(table, write, version, 0);
        }
        (written.len(), table.status("b").status)
    };
    assert_eq!(check(&mut table, 1), (1, HealthStatus::Healthy));
    let unhealthy = crate::Value::encode(&Health::unhealthy("no answer")).unwrap();
    table.on_change(
        &put(StateType::HEALTH, "b", unhealthy, 2, 1),
        0,
        Moment::ZERO,
        &mut quiet(),
    );
    table.set_live(but(&all, &[1], Liveness::Left, true), secs(1), &mut quiet());
    assert_eq!(
        table.status("b").status,
        HealthStatus::Unhealthy,
        "its last word stands until others have checked"
    );
    assert_eq!(check(&mut table, 3), (1, HealthStatus::Healthy));
    assert_eq!(
        check(&mut table, 4),
        (0, HealthStatus::Healthy),
        "once is enough"
    );
}

#[test]
fn of_two_checkers_that_disagree_one_writes_again_at_most() {
    let mut tables = [0, 1].map(|me| checks(me, HealthRule::Any, live(me, 2)));
    let (mut version, mut written) = (0, 0);
    for _ in 0..20 {
        for at in 0..2 {
            let found = if at == 0 {
                Health::healthy()
            } else {
                Health::unhealthy("no route")
            };
            tables[at].report("b", found, 1, &mut quiet());
            for write in tables[at].take_writes(Moment::ZERO) {
                version += 1;
                written += 1;
                for table in &mut tables {
                    tell(table, &write, version, at);
                }
            }
        }
    }
    assert!(written <= 3, "{written} writes for 40 checks");
}

/// The fewest and most checks of a backend in the second minute, with two zones and ten backends
/// checked every 5 s. With `per_zone`, each zone is counted apart.
fn checks_of_fleet(in_zone: usize, per_zone: bool) -> (usize, usize) {
    let (nodes, rules) = (
        2 * in_zone,
        HealthRules {
            per_zone,
            ..HealthRules::default()
        },
    );
    let peer = |number| {
        (
            id(number),
            LiveNode::alive(Some(format!("z{}", number % 2))),
        )
    };
    let live = |me| Live {
        me: id(me),
        nodes: (0..nodes).map(peer).collect(),
        sight: Sight::Whole,
    };
    let mut tables: Vec<_> = (0..nodes)
        .map(|me| checks_with(me, rules.clone(), Arc::new(live(me))))
        .collect();
    let groups = if per_zone { 2 } else { 1 };
    let (mut version, mut counts) = (0, vec![0; 10 * groups]);
    for now in 0..120 {
        for at in (0..nodes).filter(|at| (now + at) % 5 == 0) {
            for backend in 0..10 {
                let name = format!("web-{backend}");
                if !tables[at].take_turn(&name, secs(now as u64), &mut quiet()) {
                    continue;
                }
                counts[backend * groups + at % groups] += usize::from(now >= 60);
                tables[at].report(&name, Health::healthy(), 1, &mut quiet());
            }
            for write in tables[at].take_writes(secs(now as u64)) {
                version += 1;
                tables
                    .iter_mut()
                    .filter(|_| write.value.is_some())
                    .for_each(|table| {
                        tell(table, &write, version, at);
                    });
            }
        }
    }
    (
        counts.iter().copied().min().unwrap(),
        counts.iter().copied().max().unwrap(),
    )
}

#[test]
fn without_per_zone_two_nodes_of_the_whole_cluster_check_a_backend() {
    assert_eq!(checks_of_fleet(3, false), (24, 24));
}

mod slow {
    use super::*;

    #[test]
    fn fifty_balancers_check_a_backend_as_often_as_four_from_each_of_their_zones() {
        // Two of each zone, twelve times a minute.
        assert_eq!(checks_of_fleet(2, true), (24, 24));
        assert_eq!(checks_of_fleet(25, true), (24, 24));
    }
}
