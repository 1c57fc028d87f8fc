//! Tests that ended epochs are forgotten, without losing a write or undoing a deletion.
//!
//! A sentinel is the one version vector entry that remains of a source's retired epochs.

use std::{collections::BTreeMap, time::Duration};

use proptest::prelude::*;

use crate::{
    proto::{
        Signed,
        store::Vector,
        testing::{cases, lockstep::Lockstep},
    },
    types::state::{Options, StateType, Value},
    wire::message::{Absence, Dots, SpentDates},
};

const DAY: Duration = Duration::from_hours(24);

fn routes() -> StateType {
    StateType::shared("routes")
}

fn cluster(nodes: usize) -> Lockstep {
    let mut cluster = Lockstep::new(nodes, |_| ());
    cluster.advance(DAY);
    cluster
}

impl Lockstep {
    /// Lets days pass, in which the nodes of each group agree.
    fn run_days(&mut self, days: u32, groups: &[&[usize]]) {
        let half_days = 2 * days;
        for _ in 0..half_days {
            self.advance(DAY / 2);
            for group in groups {
                for node in *group {
                    self.sweep(*node);
                }
                self.converge(group);
            }
        }
    }

    /// Partitions two groups: each node marks the other group's nodes as left.
    fn partition(&mut self, first_group: &[usize], second_group: &[usize]) {
        let now = self.now();
        for &first in first_group {
            for &second in second_group {
                for (node, peer) in [(first, second), (second, first)] {
                    let peer = self.cores[peer].me.clone();
                    self.cores[node].as_of(now).mark_left(&peer, "out of reach");
                }
            }
        }
    }

    /// Has every two nodes meet twice, a minute apart, so that a divergence would be repaired.
    fn heal_partition(&mut self) {
        let nodes = self.cores.len();
        for _ in 0..2 {
            self.advance(Duration::from_secs(60));
            for node in 0..nodes {
                for peer in 0..node {
                    self.exchange(node, peer);
                }
            }
        }
    }

    fn rejoin(&mut self, node: usize, peer: usize) {
        self.restart(node);
        self.exchange(node, peer);
    }

    fn restart_from_file(&mut self, node: usize) {
        let saved = self.cores[node].save(self.now());
        self.restart(node);
        let now = self.now();
        self.cores[node].load(&saved, now);
    }

    fn entry_count(&self, node: usize) -> usize {
        let (entries, _) = self.cores[node].store.footprint();
        entries
    }

    fn values(&self, node: usize, state_type: &StateType) -> BTreeMap<String, u64> {
        let records = self.cores[node].states(state_type).into_iter();
        records
            .map(|record| (record.key, record.value.decode().unwrap()))
            .collect()
    }

    fn assert_keys(&self, state_type: &StateType, keys: &[&str]) {
        for (node, core) in self.cores.iter().enumerate() {
            core.store.check();

            let values = self.values(node, state_type);
            let visible: Vec<_> = values.keys().collect();
            assert_eq!(visible, keys, "{state_type} at node {node}");

            let digest = core.store.digest(state_type);
            let first_digest = self.cores[0].store.digest(state_type);
            assert_eq!(digest, first_digest, "{state_type} at node {node}");
        }
    }
}

#[test]
fn a_sentinel_has_a_floor_only_if_a_tombstone_was_collected() {
    for has_deleted in [false, true] {
        let mut cluster = cluster(2);
        for value in 1..=2 {
            cluster.rejoin(1, 0);
            cluster.write(1, &routes(), "overwritten", Some(value));
            cluster.converge(&[0, 1]);
        }
        if has_deleted {
            cluster.write(1, &routes(), "deleted", Some(1));
            cluster.write(1, &routes(), "deleted", None);
        }

        cluster.run_days(3, &[&[0, 1]]);

        assert_eq!(
            cluster.entry_count(0),
            2,
            "the current epoch, and the sentinel"
        );
        let store = &cluster.cores[0].store;
        let has_floor = store.is_below_floor(&routes(), &Vector::default());
        assert_eq!(has_floor, has_deleted);
    }
}

#[test]
fn a_node_that_cannot_reach_the_owner_of_a_deleted_register_does_not_spread_it() {
    let mut cluster = cluster(3);
    let state_type = StateType::per_node("weights");
    cluster.write(1, &state_type, "deleted", Some(1));
    cluster.converge(&[0, 1, 2]);
    cluster.rejoin(1, 0);
    cluster.write(1, &state_type, "deleted", None);

    cluster.partition(&[0], &[2]);
    cluster.run_days(2, &[&[0, 1]]);

    cluster.restart_from_file(2);
    for _ in 0..3 {
        cluster.advance(Duration::from_secs(60));
        cluster.exchange(2, 0);
    }

    cluster.heal_partition();
    cluster.assert_keys(&state_type, &[]);
}

#[test]
fn a_record_that_an_absent_node_may_have_deleted_is_not_adopted() {
    let mut cluster = cluster(3);
    cluster.rejoin(1, 0);
    cluster.write(1, &routes(), "deleted", Some(0));
    cluster.converge(&[0, 1, 2]);

    cluster.partition(&[0, 1], &[2]);
    cluster.write(2, &routes(), "deleted", None);
    let keys = ["a", "b", "c", "d", "e", "f", "g"];
    for key in keys {
        cluster.run_days(1, &[&[0, 1], &[2]]);
        cluster.rejoin(1, 0);
        cluster.write(1, &routes(), key, Some(1));
    }

    cluster.heal_partition();
    cluster.assert_keys(&routes(), &keys);
}

#[test]
fn a_forgotten_nodes_health_records_are_dropped_after_any_ttl_and_return_with_it() {
    let mut cluster = cluster(2);
    cluster.write(1, &StateType::HEALTH, "web-1", Some(1));
    let now = cluster.now();
    let options = Options {
        ttl: Some(DAY * 4),
        ..Options::default()
    };
    let circuits = StateType::CIRCUIT_BREAKER;
    let owner = &mut cluster.cores[1];
    owner
        .broadcast(&circuits, "web-1", Value::NIL, options, now)
        .unwrap();
    cluster.converge(&[0, 1]);

    cluster.partition(&[0], &[1]);
    cluster.run_days(3, &[&[0], &[1]]);
    assert_eq!(cluster.cores[0].store.types(), [StateType::CIRCUIT_BREAKER]);

    cluster.run_days(2, &[&[0], &[1]]);
    assert_eq!(cluster.cores[0].store.types(), []);

    cluster.heal_partition();
    cluster.assert_keys(&StateType::HEALTH, &["web-1"]);
}

/// One step of a model run, at some node.
#[derive(Clone, Copy, Debug)]
enum Step {
    Write,
    /// Removes the key of this rank among those that the node sees.
    Remove(usize),
    Restart,
    RestartFromFile,
    Days(u32),
    /// Partitions the cluster in two, or heals it.
    PartitionOrHeal,
    /// A malicious peer sends this wall time as its own, as the absence, and as the timestamp of
    /// every entry.
    FalseTimestamps(u64),
}

fn steps() -> impl Strategy<Value = Vec<(usize, Step)>> {
    let step = prop_oneof![
        6 => Just(Step::Write),
        5 => (0..8_usize).prop_map(Step::Remove),
        5 => Just(Step::Restart),
        2 => Just(Step::RestartFromFile),
        3 => (1..4_u32).prop_map(Step::Days),
        1 => Just(Step::PartitionOrHeal),
        1 => prop::sample::select(vec![0, u64::MAX]).prop_map(Step::FalseTimestamps),
    ];
    prop::collection::vec((0..4_usize, step), 0..90)
}

fn send_false_timestamps(
    cluster: &mut Lockstep,
    node: usize,
    state_type: &StateType,
    wall_ms: u64,
) {
    let now = cluster.now();
    let core = &mut cluster.cores[node];

    let absence = Absence {
        wall_ms,
        now_ms: wall_ms,
    };
    let mut vectors = Vec::new();
    for (source, epoch) in core.store.vector(state_type).into_keys() {
        vectors.push(Dots {
            state_type: state_type.into(),
            source,
            epoch,
            ranges: Vec::new(),
        });
    }
    let timestamps = SpentDates {
        wall_ms: vec![Some(wall_ms); vectors.len()],
    };

    core.retirement.on_absence(&mut core.store, absence, now);
    core.store.apply_spent_times(&vectors, &timestamps, now);
}

/// Each key is written once, so the model is the set of keys that nobody has removed.
fn assert_follows_model(per_node: bool, steps: Vec<(usize, Step)>) {
    let state_type = if per_node {
        StateType::per_node("weights")
    } else {
        routes()
    };
    let mut cluster = cluster(4);
    let mut model = BTreeMap::new();
    let mut groups: &[&[usize]] = &[&[0, 1, 2, 3]];

    for (number, (node, step)) in (0..).zip(steps) {
        // Nodes 0 and 1, and nodes 2 and 3, are never partitioned from one another.
        let partner = node ^ 1;

        match step {
            Step::Write => {
                cluster.write(node, &state_type, &number.to_string(), Some(number));
                model.insert(number.to_string(), node);
            }
            Step::Remove(rank) => {
                let core = &cluster.cores[node];
                let visible = model
                    .keys()
                    .filter(|key| core.get(&state_type, key).is_some());
                if let Some(key) = visible.cycle().nth(rank).cloned() {
                    cluster.write(node, &state_type, &key, None);
                    model.remove(&key);
                }
            }
            Step::Restart => cluster.rejoin(node, partner),
            Step::RestartFromFile => {
                cluster.restart_from_file(node);
                cluster.exchange(node, partner);
            }
            Step::Days(days) => cluster.run_days(days, groups),
            Step::PartitionOrHeal if groups.len() == 1 => {
                groups = &[&[0, 1], &[2, 3]];
                cluster.partition(groups[0], groups[1]);
            }
            Step::PartitionOrHeal => {
                groups = &[&[0, 1, 2, 3]];
                cluster.heal_partition();
            }
            Step::FalseTimestamps(wall_ms) => {
                send_false_timestamps(&mut cluster, node, &state_type, wall_ms);
            }
        }

        for group in groups {
            cluster.converge(group);
        }
    }

    cluster.heal_partition();
    cluster.run_days(2, &[&[0, 1, 2, 3]]);
    let keys: Vec<_> = model.keys().map(String::as_str).collect();
    cluster.assert_keys(&state_type, &keys);
}

mod slow {
    use super::*;

    #[test]
    fn spent_epochs_are_retired_although_every_node_restarts_within_the_wait() {
        let state_types = [routes(), StateType::HEALTH, StateType::CONNTRACK];

        for has_file in [false, true] {
            let mut cluster = cluster(2);
            for run in 0..60_u64 {
                let (node, peer) = if run % 2 == 0 { (0, 1) } else { (1, 0) };
                if has_file {
                    cluster.restart_from_file(node);
                } else {
                    cluster.restart(node);
                }
                cluster.exchange(node, peer);

                for state_type in &state_types {
                    cluster.write(node, state_type, "k", Some(run));
                }
                cluster.converge(&[0, 1]);
                cluster.advance(DAY / 4);
            }

            let entries = cluster.entry_count(0);
            let entries_per_type_max = 8;
            assert!(
                entries <= state_types.len() * entries_per_type_max,
                "{entries} of 180 are left"
            );

            cluster.run_days(2, &[&[0, 1]]);
            assert_eq!(
                cluster.entry_count(0),
                cluster.cores.len() * state_types.len() + 1,
                "the running epochs, and a sentinel"
            );
            cluster.assert_keys(&routes(), &["k"]);
        }
    }

    #[test]
    fn permanent_records_move_to_a_later_epoch_with_their_versions() {
        for signed in [Signed::None, Signed::All] {
            let mut cluster = Lockstep::new(2, |config| config.signed = signed);
            let mut written = Vec::new();
            for run in 0..40 {
                cluster.advance(DAY);
                cluster.rejoin(1, 0);
                cluster.write(1, &routes(), &run.to_string(), Some(run));
                written.extend(cluster.cores[1].get(&routes(), &run.to_string()));
                cluster.converge(&[0, 1]);
            }

            cluster.run_days(2, &[&[0, 1]]);
            assert!(cluster.entry_count(0) <= 6, "{}", cluster.entry_count(0));
            assert_eq!(cluster.cores[0].states(&routes()), written);
        }
    }

    #[test]
    fn types_without_records_free_capacity_and_can_be_used_again() {
        let mut cluster = cluster(2);
        let numbered_type = |number: u32| StateType::shared(format!("routes {number:03}"));

        for number in 0..400 {
            cluster.write(0, &numbered_type(number), "k", Some(1));
            cluster.write(0, &numbered_type(number), "k", None);
            let is_end_of_batch = (number + 1) % 50 == 0;
            if is_end_of_batch {
                cluster.converge(&[0, 1]);
                cluster.run_days(1, &[&[0, 1]]);
            }
        }

        assert!(!cluster.cores[0].store.has_type(&numbered_type(0)));
        cluster.write(0, &numbered_type(0), "again", Some(1));
        cluster.run_days(1, &[&[0, 1]]);
        cluster.assert_keys(&numbered_type(0), &["again"]);

        let fingerprints = [0, 1].map(|node| cluster.cores[node].fingerprint());
        assert_eq!(fingerprints[0], fingerprints[1]);
        assert_eq!(cluster.cores[0].counters().impersonations, 0);
    }

    #[test]
    fn no_write_is_lost_and_no_deletion_undone_by_restarts_partitions_and_false_timestamps() {
        let case_count = if cases::all() { 200 } else { 2 };
        let config = ProptestConfig::with_cases(case_count);

        proptest!(config, |(per_node: bool, steps in steps())| {
            assert_follows_model(per_node, steps);
        });
    }

    #[test]
    fn a_deletion_reaches_a_node_that_was_away_while_the_deleting_epoch_came_and_went() {
        for state_type in [routes(), StateType::per_node("weights")] {
            for has_restarted in [false, true] {
                let mut cluster = cluster(3);
                cluster.rejoin(1, 0);
                cluster.write(1, &state_type, "alone in its epoch", Some(1));
                cluster.converge(&[0, 1, 2]);
                cluster.rejoin(1, 0);
                cluster.write(1, &state_type, "deleted", Some(1));
                cluster.write(1, &state_type, "kept", Some(1));
                cluster.converge(&[0, 1, 2]);

                cluster.partition(&[0, 1], &[2]);
                cluster.write(2, &state_type, "unsent", Some(1));
                for key in ["deleted", "alone in its epoch", "x", "y", "z"] {
                    cluster.run_days(9, &[&[0, 1]]);
                    cluster.rejoin(1, 0);
                    cluster.write(1, &state_type, key, Some(2));
                    cluster.write(1, &state_type, key, None);
                    cluster.converge(&[0, 1]);
                }

                cluster.rejoin(1, 0);
                cluster.run_days(3, &[&[0, 1]]);
                assert_eq!(
                    cluster.entry_count(0),
                    3,
                    "the two epochs that the absent node knows, and a sentinel"
                );

                if has_restarted {
                    cluster.restart_from_file(2);
                }
                cluster.heal_partition();
                cluster.assert_keys(&state_type, &["kept", "unsent"]);
            }
        }
    }
}
