//! Tests of the rules that combine health reports into a verdict.

use std::sync::Arc;

use super::{
    TableInputs as _,
    model::id,
    support::{
        AFTER_ONE_CHECK, LONG_AGO, RECENTLY, alive_nodes, changes, put_health, with_liveness,
        zoned_nodes,
    },
};
use crate::lb::{
    health::{
        Health, HealthLogic, HealthRule, HealthRules,
        HealthStatus::{self, Healthy, Unhealthy, Unknown},
    },
    live_nodes::{LiveNodes, Liveness},
};

/// The reporting node's number, and the status that it reports.
type Report = (usize, HealthStatus);

fn health_table(rules: HealthRules) -> HealthLogic {
    HealthLogic::new(rules, id(0), Box::new(drop))
}

fn rules(rule: HealthRule) -> HealthRules {
    HealthRules {
        rule,
        ..HealthRules::default()
    }
}

fn rules_with_checkers(rule: HealthRule, checkers: usize) -> HealthRules {
    HealthRules {
        checkers,
        ..rules(rule)
    }
}

/// Reports a check at the table's own node.
fn report(table: &mut HealthLogic, target: &str, health: Health) {
    table.report(target, health, AFTER_ONE_CHECK, &mut changes());
}

/// The verdict at `n0` for these reports, in this order, and this membership.
fn verdict(rules: &HealthRules, reports: &[Report], live: &Arc<LiveNodes>) -> HealthStatus {
    let mut table = health_table(rules.clone());
    for (version, (node, status)) in (0..).zip(reports) {
        let health = Health::new(*status, "a reason");
        table.receive(&put_health("b", &health, version, *node));
    }

    table.set_members(Arc::clone(live));
    table.status("b").status
}

/// The verdict of a rule in a cluster of six nodes, all alive.
fn verdict_by(rule: HealthRule, reports: &[Report]) -> HealthStatus {
    verdict(&rules(rule), reports, &alive_nodes(0, 6))
}

#[test]
fn a_departed_nodes_report_counts_until_others_check_or_a_minute_passes() {
    let any_of = |checkers| rules_with_checkers(HealthRule::Any, checkers);
    let both_of_two = rules_with_checkers(HealthRule::AtLeast(2), 2);
    let majority_of_two = rules_with_checkers(HealthRule::Majority, 2);
    let all_alive = alive_nodes(0, 5);

    for liveness in [Liveness::Left, Liveness::Dead] {
        let n1_gone = with_liveness(&all_alive, &[1], liveness, RECENTLY);
        assert_eq!(verdict(&any_of(1), &[(1, Unhealthy)], &n1_gone), Unhealthy);

        let reports = [(1, Unhealthy), (2, Unhealthy)];
        let status = verdict(&both_of_two, &reports, &n1_gone);
        assert_eq!(status, Unhealthy, "one of two checkers is gone");

        let both_gone = with_liveness(&all_alive, &[1, 2], liveness, RECENTLY);
        let status = verdict(&both_of_two, &reports, &both_gone);
        assert_eq!(status, Unhealthy, "both checkers are gone");

        // The report stops counting as soon as enough other nodes have checked.
        let reports = [(1, Unhealthy), (2, Healthy), (3, Healthy)];
        assert_eq!(verdict(&any_of(2), &reports, &n1_gone), Healthy);

        // A later check that contradicts the report ends it too, but an earlier one does not.
        let reports = [(1, Unhealthy), (2, Healthy)];
        assert_eq!(verdict(&any_of(3), &reports, &n1_gone), Healthy);
        let reports = [(2, Healthy), (1, Unhealthy)];
        assert_eq!(verdict(&any_of(2), &reports, &n1_gone), Unhealthy);
        let reports = [(1, Healthy), (2, Unhealthy)];
        assert_eq!(verdict(&majority_of_two, &reports, &n1_gone), Unhealthy);

        let long_gone = with_liveness(&all_alive, &[1], liveness, LONG_AGO);
        assert_eq!(verdict(&any_of(1), &[(1, Unhealthy)], &long_gone), Unknown);
    }

    let unreachable = with_liveness(&all_alive, &[1], Liveness::Unreachable, LONG_AGO);
    let status = verdict(&any_of(1), &[(1, Unhealthy)], &unreachable);
    assert_eq!(
        status, Unhealthy,
        "an unreachable node's report still counts"
    );
}

#[test]
fn a_report_from_before_an_absence_does_not_outvote_a_later_check() {
    let mut table = health_table(HealthRules {
        checkers: 1,
        ..HealthRules::default()
    });
    let all_alive = alive_nodes(0, 3);
    table.set_members(Arc::clone(&all_alive));
    table.receive(&put_health("b", &Health::healthy(), 1, 1));
    assert_eq!(table.status("b").status, Healthy);

    table.set_members(with_liveness(&all_alive, &[1], Liveness::Dead, RECENTLY));
    table.receive(&put_health("b", &Health::unhealthy("down"), 2, 2));
    assert_eq!(table.status("b").status, Unhealthy);

    let mut after_return = LiveNodes::clone(&all_alive);
    let peer = after_return.nodes.get_mut(&id(1)).unwrap();
    peer.return_count = 1;
    peer.is_recent = true;
    table.set_members(Arc::new(after_return));
    let status = table.status("b").status;
    assert_eq!(status, Unhealthy, "n1 has not checked since its return");

    // The node marks its report as outdated itself, since no peer need have seen its absence.
    let mut fields = serde_json::to_value(Health::healthy()).unwrap();
    fields["is_outdated"] = true.into();
    let outdated: Health = serde_json::from_value(fields).unwrap();
    table.receive(&put_health("b", &outdated, 3, 1));
    assert_eq!(table.status("b").status, Unhealthy);

    table.receive(&put_health("b", &Health::healthy(), 4, 1));
    assert_eq!(
        table.status("b").status,
        Healthy,
        "only one of two reports is unhealthy"
    );
}

#[test]
fn a_returning_node_keeps_a_target_unhealthy_until_it_has_checked_again() {
    let mut table = health_table(HealthRules::default());
    let all_alive = alive_nodes(0, 2);
    table.set_members(Arc::clone(&all_alive));
    table.receive(&put_health("b", &Health::healthy(), 1, 1));

    let partitioned = with_liveness(&all_alive, &[1], Liveness::Dead, RECENTLY);
    table.set_members(Arc::clone(&partitioned));
    report(&mut table, "b", Health::unhealthy("down"));
    assert_eq!(table.status("b").status, Unhealthy);

    // The node learns that it was declared dead before it hears from the other checker.
    let mut after_return = LiveNodes::clone(&partitioned);
    after_return.nodes.get_mut(&id(0)).unwrap().return_count = 1;
    table.set_members(Arc::new(after_return));
    assert!(table.reported("b").is_none());
    assert_eq!(table.status("b").status, Unhealthy);

    report(&mut table, "b", Health::healthy());
    assert_eq!(table.status("b").status, Healthy);
}

#[test]
fn exactly_the_share_of_reports_makes_a_target_unhealthy() {
    let rules = rules(HealthRule::Fraction(0.28));
    let unhealthy = (1..=7).map(|node| (node, Unhealthy));
    let healthy = (8..=25).map(|node| (node, Healthy));
    let reports: Vec<_> = unhealthy.chain(healthy).collect();

    assert_eq!(verdict(&rules, &reports, &alive_nodes(0, 26)), Unhealthy);
}

#[test]
fn each_rule_reaches_its_own_verdict_from_the_same_reports() {
    use HealthRule::{Any, AtLeast, Custom, Fraction, Latest, Majority};

    let reports = [(1, Unhealthy), (2, Healthy), (3, Unknown), (4, Healthy)];
    assert_eq!(verdict_by(Any, &reports), Unhealthy);
    assert_eq!(verdict_by(AtLeast(1), &reports), Unhealthy);
    assert_eq!(verdict_by(AtLeast(2), &reports), Healthy);

    let status = verdict_by(Fraction(0.33), &reports);
    assert_eq!(status, Unhealthy, "an unknown status is not counted");
    assert_eq!(verdict_by(Fraction(0.34), &reports), Healthy);

    let unhealthy_last = [(4, Healthy), (1, Unhealthy)];
    assert_eq!(verdict_by(Latest, &reports), Healthy);
    assert_eq!(verdict_by(Latest, &unhealthy_last), Unhealthy);

    let tie = [(1, Unhealthy), (2, Healthy)];
    assert_eq!(verdict_by(Majority, &reports), Healthy);
    assert_eq!(verdict_by(Majority, &[(3, Unknown)]), Unknown);
    assert_eq!(verdict_by(Majority, &tie), Healthy, "a tie is healthy");

    let custom = Custom(Arc::new(|_, opinions| match opinions.len() {
        4 => Unhealthy,
        _ => panic!("on purpose"),
    }));
    assert_eq!(verdict_by(custom.clone(), &reports), Unhealthy);
    let status = verdict_by(custom, &reports[..2]);
    assert_eq!(status, Unknown, "a rule that panics");
}

#[test]
fn a_zone_uses_only_its_own_reports_if_it_has_any() {
    let rules = HealthRules::default();
    // n0 and n3 are in one zone; n1, n4 and n2 are not.
    let live = zoned_nodes(0, 6, 3);

    let reports = [(3, Healthy), (1, Unhealthy), (4, Unhealthy)];
    assert_eq!(verdict(&rules, &reports, &live), Healthy);

    let reports = [(1, Unhealthy), (2, Unhealthy)];
    assert_eq!(verdict(&rules, &reports, &live), Unhealthy);
}

#[test]
fn without_per_zone_all_zones_reach_one_verdict() {
    let rules = HealthRules {
        per_zone: false,
        ..HealthRules::default()
    };
    let live = zoned_nodes(0, 6, 3);

    let reports = [(3, Healthy), (1, Unhealthy), (4, Unhealthy)];
    assert_eq!(verdict(&rules, &reports, &live), Unhealthy);

    let reports = [(3, Unhealthy), (1, Healthy), (2, Healthy)];
    assert_eq!(verdict(&rules, &reports, &live), Healthy);
}

#[test]
fn a_table_with_too_many_unhealthy_targets_fails_open_with_a_reason() {
    let mut table = health_table(HealthRules {
        unhealthy_max: 0.5,
        ..HealthRules::default()
    });
    for target in ["a", "b"] {
        report(&mut table, target, Health::unhealthy("down"));
    }
    for target in ["c", "d"] {
        report(&mut table, target, Health::healthy());
    }
    let status = table.status("a").status;
    assert_eq!(status, Unhealthy, "half of the targets may be unhealthy");

    report(&mut table, "c", Health::unhealthy("down"));
    let view = table.status("a");
    assert_eq!(view.status, Healthy);
    assert_eq!(view.verdict, Unhealthy);
    assert!(view.fails_open);
    let expected = "3 of 4 targets are unhealthy, more than the share of 0.5";
    assert!(view.reason.starts_with(expected), "{}", view.reason);

    table.withdraw("c", &mut changes());
    report(&mut table, "b", Health::healthy());
    assert!(!table.status("a").fails_open);
}
