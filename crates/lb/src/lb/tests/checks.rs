//! Tests of health checks: their frequency, rise and fall, and which results are written.

use std::sync::Arc;

use phalanx_proto::types::state::StateType;

use super::{
    TableInputs as _,
    support::{
        AFTER_ONE_CHECK, NEW_STORE, RECENTLY, alive_nodes, changes, put, put_health, secs,
        with_liveness, zoned_nodes,
    },
};
use crate::lb::{
    health::{
        Health, HealthLogic, HealthRule, HealthRules,
        HealthStatus::{self, Healthy, Unhealthy},
    },
    live_nodes::{LiveNodes, Liveness, MonoTime},
    registers::TableWrite,
    table::TableLogic,
};

/// A table at the local node of `live`.
fn health_table(rule: HealthRule, live: Arc<LiveNodes>) -> HealthLogic {
    let rules = HealthRules {
        rule,
        ..HealthRules::default()
    };
    health_table_with(rules, live)
}

fn health_table_with(rules: HealthRules, live: Arc<LiveNodes>) -> HealthLogic {
    let mut table = HealthLogic::new(rules, live.local_node.clone(), Box::new(drop));
    table.begin_reading(NEW_STORE, MonoTime::ZERO);
    table.set_members(live);
    table
}

/// Passes a write of node `source` to a table, as the store would.
fn deliver(table: &mut HealthLogic, write: &TableWrite, version: u64, source: usize) {
    let value = write.value.clone().unwrap();
    table.receive(&put(StateType::HEALTH, &write.key, value, version, source));
}

/// Reports a check, and returns the verdict. The report changes after `threshold` such checks in a
/// row.
fn report_status(table: &mut HealthLogic, status: HealthStatus, threshold: u32) -> HealthStatus {
    table.report("b", Health::new(status, ""), threshold, &mut changes());
    table.status("b").status
}

/// Reports a check, and returns the writes that it causes.
fn report_and_write(table: &mut HealthLogic, health: Health) -> Vec<TableWrite> {
    table.report("b", health, AFTER_ONE_CHECK, &mut changes());
    table.take_writes(MonoTime::ZERO)
}

#[test]
fn a_report_changes_only_after_rise_or_fall_checks() {
    let mut table = health_table(HealthRule::Any, alive_nodes(0, 1));

    let verdict = report_status(&mut table, Unhealthy, 3);
    assert_eq!(verdict, Unhealthy, "the first check counts immediately");

    assert_eq!(report_status(&mut table, Healthy, 2), Unhealthy);
    assert_eq!(report_status(&mut table, Healthy, 2), Healthy);

    for status in [Unhealthy, Unhealthy, Healthy, Unhealthy, Unhealthy] {
        assert_eq!(report_status(&mut table, status, 3), Healthy);
    }

    assert_eq!(report_status(&mut table, Unhealthy, 3), Unhealthy);
    assert_eq!(table.reported("b").unwrap().consecutive_failures, 3);
}

#[test]
fn a_new_checker_needs_as_many_checks_to_contradict_the_others() {
    let mut table = health_table(HealthRule::Any, alive_nodes(0, 2));
    table.receive(&put_health("b", &Health::healthy(), 1, 1));

    for expected in [Healthy, Unhealthy] {
        table.report("b", Health::unhealthy("no answer"), 2, &mut changes());
        assert_eq!(table.status("b").status, expected);
    }
}

#[test]
fn a_check_that_finds_nothing_new_is_not_written() {
    let mut table = health_table(HealthRule::Majority, alive_nodes(0, 3));
    let refused = || Health::unhealthy("connection refused");

    assert_eq!(report_and_write(&mut table, Health::healthy()).len(), 1);
    assert_eq!(report_and_write(&mut table, Health::healthy()).len(), 0);
    assert_eq!(report_and_write(&mut table, Health::healthy()).len(), 0);

    assert_eq!(report_and_write(&mut table, refused()).len(), 1);
    assert_eq!(report_and_write(&mut table, refused()).len(), 0);
    let other_reason = Health::unhealthy("no answer");
    assert_eq!(report_and_write(&mut table, other_reason).len(), 1);

    // A custom rule may depend on the number of failures, so each of them is written.
    let rule = HealthRule::Custom(Arc::new(|_, _| Healthy));
    let mut table = health_table(rule, alive_nodes(0, 3));
    for failures in 1..4 {
        let mut health = refused();
        health.consecutive_failures = failures;
        assert_eq!(report_and_write(&mut table, health).len(), 1);
    }
}

/// Reports a passed check, and confirms its writes with `version`. Returns their number.
fn pass_check(table: &mut HealthLogic, version: u64) -> usize {
    let writes = report_and_write(table, Health::healthy());
    for write in &writes {
        deliver(table, write, version, 0);
    }
    writes.len()
}

#[test]
fn an_unchanged_result_supersedes_a_later_report_of_a_departed_node() {
    let all_alive = alive_nodes(0, 3);
    let mut table = health_table(HealthRule::Any, Arc::clone(&all_alive));
    assert_eq!(pass_check(&mut table, 1), 1);
    assert_eq!(table.status("b").status, Healthy);

    table.receive(&put_health("b", &Health::unhealthy("no answer"), 2, 1));
    let n1_left = with_liveness(&all_alive, &[1], Liveness::Left, RECENTLY);
    table.set_members_at(n1_left, secs(1));
    let status = table.status("b").status;
    assert_eq!(status, Unhealthy, "n1's report counts until others check");

    assert_eq!(pass_check(&mut table, 3), 1);
    assert_eq!(table.status("b").status, Healthy);

    assert_eq!(pass_check(&mut table, 4), 0, "one write is enough");
    assert_eq!(table.status("b").status, Healthy);
}

#[test]
fn two_checkers_that_disagree_cause_at_most_one_more_write() {
    let mut tables = [0, 1].map(|node| health_table(HealthRule::Any, alive_nodes(node, 2)));

    // Each write has the next version, so the count serves as the version too.
    let mut write_count = 0;
    for _ in 0..20 {
        let results = [Health::healthy(), Health::unhealthy("no route")];
        for (node, health) in results.into_iter().enumerate() {
            for write in report_and_write(&mut tables[node], health) {
                write_count += 1;
                for table in &mut tables {
                    deliver(table, &write, write_count, node);
                }
            }
        }
    }

    assert!(write_count <= 3, "{write_count} writes for 40 checks");
}

const ZONES: usize = 2;
const BACKENDS: usize = 10;
const CHECK_INTERVAL_SECS: usize = 5;

/// The minimum and maximum number of checks of a backend in the second minute, with two zones and
/// ten backends checked every 5 s. With `per_zone`, each zone is counted separately.
fn check_count_range(nodes_per_zone: usize, per_zone: bool) -> (usize, usize) {
    let node_count = ZONES * nodes_per_zone;
    let rules = HealthRules {
        per_zone,
        ..HealthRules::default()
    };
    let mut tables: Vec<_> = (0..node_count)
        .map(|node| health_table_with(rules.clone(), zoned_nodes(node, node_count, ZONES)))
        .collect();

    let groups = if per_zone { ZONES } else { 1 };
    let mut counts = vec![[0; BACKENDS]; groups];
    let mut version = 0;
    for second in 0..120 {
        let now = secs(second as u64);
        let is_second_minute = second >= 60;

        for node in 0..node_count {
            // The nodes check at different times within the interval.
            let is_due = (second + node) % CHECK_INTERVAL_SECS == 0;
            if !is_due {
                continue;
            }

            let checked_backends = check_assigned_backends(&mut tables[node], now);
            if is_second_minute {
                let group = node % groups;
                for backend in checked_backends {
                    counts[group][backend] += 1;
                }
            }

            for write in tables[node].take_writes(now) {
                version += 1;
                if write.value.is_some() {
                    for table in &mut tables {
                        deliver(table, &write, version, node);
                    }
                }
            }
        }
    }

    let min = counts.iter().flatten().min().unwrap();
    let max = counts.iter().flatten().max().unwrap();
    (*min, *max)
}

/// Checks each of ten backends that is assigned to the table's node, and returns their numbers.
fn check_assigned_backends(table: &mut HealthLogic, now: MonoTime) -> Vec<usize> {
    let mut checked = Vec::new();
    for backend in 0..BACKENDS {
        let name = format!("web-{backend}");
        let is_assigned = table.should_check(&name, now, &mut changes());
        if is_assigned {
            table.report(&name, Health::healthy(), AFTER_ONE_CHECK, &mut changes());
            checked.push(backend);
        }
    }
    checked
}

#[test]
fn without_per_zone_two_nodes_of_the_whole_cluster_check_a_backend() {
    let per_zone = false;
    assert_eq!(check_count_range(3, per_zone), (24, 24));
}

mod slow {
    use super::*;

    #[test]
    fn fifty_balancers_check_a_backend_as_often_as_four_from_each_of_their_zones() {
        // Two nodes of each zone check it, twelve times a minute.
        let per_zone = true;
        assert_eq!(check_count_range(2, per_zone), (24, 24));
        assert_eq!(check_count_range(25, per_zone), (24, 24));
    }
}
