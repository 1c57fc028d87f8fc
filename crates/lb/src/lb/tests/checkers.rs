//! Tests of the rules that assign a target's health checks to nodes.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
};

use super::{
    TableInputs as _,
    model::id,
    support::{AFTER_ONE_CHECK, RECENTLY, alive_nodes, changes, put_health, secs, with_liveness},
};
use crate::lb::{
    health::{Health, HealthLogic, HealthRules, HealthStatus},
    live_nodes::{LiveNodes, Liveness, highest_ranked},
};

/// A table at `n0`, and the targets of which it has notified its application, because it is to
/// check them.
fn health_table(checkers: usize, node_count: usize) -> (HealthLogic, Arc<Mutex<Vec<String>>>) {
    let notifications: Arc<Mutex<Vec<String>>> = Arc::default();
    let recorded = Arc::clone(&notifications);
    let sink = Box::new(move |targets: Vec<Arc<str>>| {
        let names = targets.iter().map(ToString::to_string);
        recorded.lock().unwrap().extend(names);
    });

    let rules = HealthRules {
        checkers,
        ..HealthRules::default()
    };
    let mut table = HealthLogic::new(rules, id(0), sink);
    table.set_members(alive_nodes(0, node_count));
    (table, notifications)
}

/// A target for which the nodes of `ranking` have the highest ranks, in that order.
fn target_with_ranking(ranking: &[usize], node_count: usize) -> String {
    let live = alive_nodes(0, node_count);
    let expected: Vec<_> = ranking.iter().map(|node| id(*node)).collect();

    let mut names = (0..).map(|number| format!("b{number}"));
    let target = names.find(|name| {
        let highest = highest_ranked(live.alive_in(None), name.as_bytes(), ranking.len());
        highest.into_iter().eq(&expected)
    });
    target.unwrap()
}

/// Calls `should_check` at a time in seconds. Returns whether the table's node is to check the
/// target.
fn request_check(table: &mut HealthLogic, target: &str, seconds: u64) -> bool {
    table.should_check(target, secs(seconds), &mut changes())
}

#[test]
fn a_checker_withdraws_its_report_only_once_others_check() {
    let (mut table, _) = health_table(2, 2);
    let target = target_with_ranking(&[1, 2, 0], 3);
    let healthy = Health::healthy();
    assert!(request_check(&mut table, &target, 0));
    table.report(&target, Health::healthy(), AFTER_ONE_CHECK, &mut changes());

    table.set_members_at(alive_nodes(0, 3), secs(1));
    let is_assigned = request_check(&mut table, &target, 2);
    assert!(is_assigned, "no other node has reported");

    let unknown = Health::new(HealthStatus::Unknown, "not checked yet");
    table.receive_at(&put_health(&target, &healthy, 1, 1), secs(3));
    table.receive_at(&put_health(&target, &unknown, 2, 2), secs(3));
    let is_assigned = request_check(&mut table, &target, 4);
    assert!(is_assigned, "only one of two checkers has a result");

    let unhealthy = Health::unhealthy("down");
    table.receive_at(&put_health(&target, &unhealthy, 3, 2), secs(5));
    let is_assigned = request_check(&mut table, &target, 6);
    assert!(
        is_assigned,
        "the differing report is older than the local one"
    );

    table.receive_at(&put_health(&target, &healthy, u64::MAX, 2), secs(7));
    assert!(!request_check(&mut table, &target, 8));
    assert!(table.reported(&target).is_none());
}

#[test]
fn a_target_that_few_nodes_have_gets_the_required_number_of_checkers() {
    // The two highest-ranked nodes do not have the target. The nodes that have it call
    // `should_check` every second.
    let nodes = [3, 4, 5, 6];
    let target = target_with_ranking(&[1, 2], 7);
    let mut tables = nodes.map(|node| {
        let mut table = HealthLogic::new(HealthRules::default(), id(node), Box::new(drop));
        table.set_members(alive_nodes(node, 7));
        table
    });

    let mut version = 0;
    for now in 0..60 {
        let mut checkers = BTreeSet::new();
        for (index, node) in nodes.into_iter().enumerate() {
            let is_assigned = request_check(&mut tables[index], &target, now);
            if !is_assigned {
                continue;
            }

            checkers.insert(node);
            tables[index].report(
                &target,
                Health::unhealthy("down"),
                AFTER_ONE_CHECK,
                &mut changes(),
            );

            version += 1;
            let report = put_health(&target, &Health::unhealthy("down"), version, node);
            for peer in (0..nodes.len()).filter(|peer| *peer != index) {
                tables[peer].receive_at(&report, secs(now));
            }
        }

        assert!(checkers.len() <= 2, "{checkers:?} at {now} s");
        let has_converged = now >= 10;
        if has_converged {
            assert_eq!(checkers.len(), 2, "{checkers:?} at {now} s");
        }
    }

    for table in &tables {
        assert_eq!(table.status(&target).status, HealthStatus::Unhealthy);
    }
}

#[test]
fn a_new_checker_is_notified() {
    let (mut table, notifications) = health_table(1, 3);
    let target = target_with_ranking(&[1, 0], 3);
    assert!(!request_check(&mut table, &target, 0));
    table.receive_at(&put_health(&target, &Health::healthy(), 1, 1), secs(1));
    assert!(notifications.lock().unwrap().is_empty());

    let n1_left = with_liveness(&alive_nodes(0, 3), &[1], Liveness::Left, RECENTLY);
    table.set_members_at(Arc::clone(&n1_left), secs(2));
    assert_eq!(*notifications.lock().unwrap(), [target.as_str()]);
    table.report(&target, Health::healthy(), AFTER_ONE_CHECK, &mut changes());

    // The node is notified again after its own absence.
    let mut after_return = LiveNodes::clone(&n1_left);
    after_return.nodes.get_mut(&id(0)).unwrap().return_count = 1;
    table.set_members_at(Arc::new(after_return), secs(3));
    assert_eq!(notifications.lock().unwrap().len(), 2);
    assert_eq!(table.reported(&target), None, "the node must report again");

    // An application that reports only changes confirms its report by calling `should_check` again.
    assert!(request_check(&mut table, &target, 4));
    assert!(table.reported(&target).is_none());
    assert!(request_check(&mut table, &target, 9));
    assert!(table.reported(&target).is_some());
}

#[test]
fn a_report_is_withdrawn_when_the_application_stops_requesting_checks() {
    let (mut table, _) = health_table(1, 1);
    for now in [0, 40, 80] {
        // The application calls `should_check` only for `b`, but reports on `c` too.
        assert!(request_check(&mut table, "b", now));
        table.report("b", Health::healthy(), AFTER_ONE_CHECK, &mut changes());
        table.report("c", Health::healthy(), AFTER_ONE_CHECK, &mut changes());
    }

    let withdrawn_at = secs(80) + secs(120); // two minutes after the last call
    table.handle_timeout(withdrawn_at.saturating_sub(secs(1)), &mut changes());
    assert!(table.reported("b").is_some());

    table.handle_timeout(withdrawn_at, &mut changes());
    assert!(table.reported("b").is_none());
    assert!(table.reported("c").is_some());
}
