//! Tests of the summary's text, level and headline.

use phalanx_node::testing::TestCluster;
use phalanx_proto::types::node::{LastProbe, ProbeOutcome};

use super::*;

/// Numbered nodes, from groups that each have a status, a size and a zone.
fn nodes(groups: &[(NodeStatus, usize, &str)]) -> Vec<NodeEntry> {
    let mut nodes = Vec::new();
    for &(status, size, zone) in groups {
        for _ in 0..size {
            nodes.push(NodeEntry {
                name: format!("lb-{}", nodes.len()),
                status,
                zone: zone.into(),
            });
        }
    }
    nodes
}

fn totals(backends: &[(&str, BackendState)]) -> ReadinessTotals {
    let mut totals = ReadinessTotals::default();
    for (name, state) in backends {
        totals.add(name, Readiness::from_state(*state), ["web"], None);
    }
    totals
}

fn summary_input(
    nodes: Vec<NodeEntry>,
    unreachable_zones: &[&str],
    backends: &[(&str, BackendState)],
) -> SummaryInput {
    SummaryInput {
        nodes,
        unreachable_zones: unreachable_zones.iter().map(ToString::to_string).collect(),
        totals: totals(backends),
        backends: backends
            .iter()
            .map(|(name, state)| ((*name).into(), *state))
            .collect(),
        ..SummaryInput::default()
    }
}

fn with_warning() -> SummaryInput {
    SummaryInput {
        certificates: vec![(Level::Warn, "its certificate ends".into())],
        nodes: nodes(&[(NodeStatus::Alive, 2, "fra")]),
        ..SummaryInput::default()
    }
}

fn with_unreachable_zone() -> SummaryInput {
    SummaryInput {
        nodes: nodes(&[(NodeStatus::Alive, 2, "fra"), (NodeStatus::Dead, 2, "lon")]),
        unreachable_zones: ["lon".into()].into(),
        ..with_warning()
    }
}

#[test]
fn the_headline_is_the_worst_finding_without_its_detail() {
    let all_down = totals(&[("a", BackendState::Down), ("b", BackendState::Down)]);
    let left_by_rolls = vec!["web-1 (roll 0a1b2c3d of alice)".into()];

    for (input, headline) in [
        (
            SummaryInput {
                certificates: Vec::new(),
                ..with_warning()
            },
            "All 2 nodes alive",
        ),
        (with_warning(), "Its certificate ends"),
        (
            SummaryInput {
                nodes: nodes(&[(NodeStatus::Dead, 1, "")]),
                ..with_warning()
            },
            "1 node dead: lb-0",
        ),
        (
            with_unreachable_zone(),
            "Zone lon does not answer (2 nodes)",
        ),
        (
            SummaryInput {
                is_isolated: true,
                ..with_unreachable_zone()
            },
            "This node is cut off from most of its cluster, and steers alone",
        ),
        (
            SummaryInput {
                totals: all_down,
                ..with_unreachable_zone()
            },
            "All 2 backends are down",
        ),
        (
            SummaryInput {
                abandoned_drains: left_by_rolls,
                certificates: Vec::new(),
                ..with_warning()
            },
            "1 backend left drained by a stopped roll: web-1",
        ),
    ] {
        assert_eq!(input.summary().headline, headline);
    }
}

#[test]
fn a_pool_that_is_empty_at_one_node_names_that_node() {
    let mut input = SummaryInput {
        totals: totals(&[("a", BackendState::Ready)]),
        ..SummaryInput::default()
    };
    let node = NodeId::new("lb-7").unwrap();
    input.local.empty_pools.insert("web".into());
    input.reported.empty_at.insert("web".into(), [node].into());

    assert_eq!(
        input.summary().faults,
        ["No backend takes requests in pool web (web at lb-7)"]
    );
}

#[test]
fn failures_that_no_record_names_are_still_reported() {
    let input = SummaryInput {
        totals: totals(&[("a", BackendState::Down), ("b", BackendState::Ready)]),
        ..SummaryInput::default()
    };

    let summary = input.summary();

    assert_eq!(summary.level, Level::Bad);
    assert_eq!(summary.headline, "1 backend down: a");
}

#[test]
fn an_outage_that_a_floor_splits_has_one_count() {
    let mut input = summary_input(
        Vec::new(),
        &[],
        &[("a", BackendState::Down), ("c", BackendState::Ready)],
    );
    input.totals.add("b", Readiness::Down, ["web"], None);
    input.local.holds.push(("b".into(), HoldCause::Health));

    let summary = input.summary();

    assert_eq!(summary.headline, "2 of 3 backends are down");
    assert_eq!(
        summary.faults,
        [
            "2 backends down: a, b",
            "Some are failing, but kept by the floor"
        ]
    );
}

#[test]
fn silent_nodes_are_not_counted_as_alive() {
    let mut input = summary_input(nodes(&[(NodeStatus::Alive, 3, "")]), &[], &[]);
    input.silent_nodes = ["lb-1".into(), "lb-2".into()].into();

    let summary = input.summary();

    assert_eq!(summary.level, Level::Warn);
    assert_eq!(
        summary.text,
        "2 nodes silent: lb-1, lb-2; 1 of 3 nodes alive"
    );
}

/// A node's last probe of each member that it has probed.
fn last_probes(node: &Cluster) -> Vec<LastProbe> {
    let members = node.all_nodes().into_values();
    members.filter_map(|member| member.last_probe).collect()
}

#[tokio::test(start_paused = true)]
async fn the_summary_warns_of_a_silent_majority_before_any_suspicion() {
    let nodes = TestCluster::start(3).await.unwrap();
    let observer = &nodes[0];

    // A probe that the cut interrupts may have heard the other peer, and would accuse its target.
    let earlier_probes = last_probes(observer);
    let has_probed = |_: &[Cluster]| last_probes(observer) != earlier_probes;
    nodes.until("a probe has ended", has_probed).await;
    assert_eq!(from_replica(observer, None).level, Level::Ok);

    nodes.partition(&[&[0]]);
    let is_unanswered = |probe: &LastProbe| probe.outcome != ProbeOutcome::Answered;
    let are_both_unanswered = |_: &[Cluster]| {
        let probes = last_probes(observer);
        probes.len() == 2 && probes.iter().all(is_unanswered)
    };
    nodes.until("no peer answers", are_both_unanswered).await;

    for (name, member) in observer.all_nodes() {
        assert_eq!(member.status, NodeStatus::Alive, "{name}");
    }
    let summary = from_replica(observer, None);
    assert_eq!(summary.text, "2 nodes silent: n1, n2; 1 of 3 nodes alive");
    assert_eq!(summary.level, Level::Warn);
}

#[test]
fn the_summary_names_the_relays_of_indirectly_reached_nodes() {
    let reached_through = ["lb-1", "lb-2", "lb-3"].map(|name| (name.into(), "lb-0".into()));
    let input = SummaryInput {
        nodes: nodes(&[(NodeStatus::Alive, 2, "fra"), (NodeStatus::Alive, 2, "lon")]),
        reached_through: reached_through.into(),
        ..SummaryInput::default()
    };

    let summary = input.summary();

    assert_eq!(summary.level, Level::Warn);
    assert_eq!(
        summary.text,
        "1 zone reached only through lb-0: lon; 1 node reached only through lb-0: lb-1; all 4 nodes alive"
    );
}

#[test]
fn a_multibyte_first_letter_is_capitalised() {
    let input = SummaryInput {
        nodes: nodes(&[(NodeStatus::Alive, 2, "")]),
        certificates: vec![(Level::Warn, "émetteur".into())],
        ..SummaryInput::default()
    };

    assert_eq!(input.summary().text, "Émetteur; all 2 nodes alive");
}

#[test]
fn the_text_has_the_problems_and_then_the_counts() {
    use NodeStatus::{Alive, Dead, Suspect};

    for (input, level, text) in [
        (
            summary_input(nodes(&[(Alive, 30, "fra")]), &[], &[]),
            Level::Ok,
            "All 30 nodes alive",
        ),
        (
            summary_input(nodes(&[(Alive, 1, "")]), &[], &[]),
            Level::Ok,
            "1 node alive, and no other is known",
        ),
        (
            summary_input(
                nodes(&[(Alive, 18, "fra"), (Dead, 2, "fra"), (Suspect, 10, "lon")]),
                &["lon"],
                &[],
            ),
            Level::Bad,
            "Zone lon does not answer (10 nodes); 2 nodes dead: lb-18, lb-19; 18 of 30 nodes alive",
        ),
        (
            summary_input(nodes(&[(Alive, 2, ""), (Suspect, 7, "")]), &[], &[]),
            Level::Warn,
            "7 nodes suspected: lb-2, lb-3, lb-4, lb-5, lb-6 and 2 more; 2 of 9 nodes alive",
        ),
        (
            summary_input(
                nodes(&[(Alive, 3, "")]),
                &[],
                &[
                    ("a", BackendState::Ready),
                    ("b", BackendState::Down),
                    ("c", BackendState::Drained),
                ],
            ),
            Level::Bad,
            "1 backend down: b; all 3 nodes alive, 1 of 3 backends ready",
        ),
        (
            summary_input(
                nodes(&[(Alive, 2, "")]),
                &[],
                &[("a", BackendState::Drained)],
            ),
            Level::Bad,
            "No backend takes requests; all 2 nodes alive, 0 of 1 backend ready",
        ),
    ] {
        let summary = input.summary();
        assert_eq!((summary.level, summary.text.as_str()), (level, text));
    }
}

#[test]
fn a_problem_with_a_balancer_pool_or_certificate_is_named() {
    let refusing = BalancerRow {
        node_id: "lb-1".into(),
        balancer: "haproxy".into(),
        condition: BalancerCondition::Refusing,
        level: Level::Bad,
        ..BalancerRow::default()
    };

    for (input, expected) in [
        (
            SummaryInput {
                balancers: vec![refusing],
                ..healthy()
            },
            "lb-1/haproxy",
        ),
        (
            SummaryInput {
                unused_pools: ["wbe".into()].into(),
                ..healthy()
            },
            "wbe",
        ),
        (
            SummaryInput {
                certificates: vec![(Level::Warn, "its certificate ends".into())],
                ..healthy()
            },
            "certificate",
        ),
    ] {
        let Summary { level, text, .. } = input.summary();
        assert!(level > Level::Ok, "{text}");
        assert!(text.contains(expected), "{text}");
    }
}

fn healthy() -> SummaryInput {
    let nodes = nodes(&[(NodeStatus::Alive, 2, "")]);
    summary_input(nodes, &[], &[("a", BackendState::Ready)])
}
