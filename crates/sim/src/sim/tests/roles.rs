//! Tests that only signers with a grant give orders, and that revoking one changes no view.

use std::{assert_matches, slice};

use bytes::Bytes;
use phalanx_node::util::sync::lock;
use phalanx_proto::{
    Error, EventKind, NodeId, NodeStatus,
    proto::Protocol,
    types::{
        grants::Grants,
        roles::{Roles, RolesStatus},
        state::{Options, StateType, Value},
    },
    wire::{Bygone, Covers, Dots, ExchangeOpen, Forget, Packet, RecordBatch, StreamId, kind},
};

use super::{record_count, secs};
use crate::sim::{
    WALL_BASE_MS, World,
    roles::{OrderLedger, OrderView, backend_type, run_roles_scenario},
    seeds,
};

/// A sequence number above that of every order in these tests.
const SEQUENCE_MAX: u64 = 1_000;

/// Starts four members without grants and an operator, which has listed web-1. Tombstones of other
/// types last for 30 s.
fn start_cluster(world: &mut World, mode: Roles) -> (Vec<NodeId>, NodeId) {
    world.is_checked = false;
    world.settings.roles.mode = mode;
    world.settings.tombstone_ttl = secs(30);

    let members = world.start(4);
    let operator = world.start_with_grants(Grants::operator());
    world.run(secs(10));

    give_order(world, &operator, "web-1", "first");
    (members, operator)
}

fn give_order(world: &mut World, node: &NodeId, key: &str, value: &str) {
    world.broadcast(node, &backend_type(), key, value);
    world.run(secs(1));
}

fn order_view(orders: &[(&str, &str)]) -> OrderView {
    orders
        .iter()
        .map(|(key, value)| ((*key).into(), (*value).into()))
        .collect()
}

#[track_caller]
fn assert_orders_at(world: &World, nodes: &[NodeId], orders: &[(&str, &str)]) {
    for node in nodes {
        assert_eq!(world.orders_at(node), order_view(orders), "at {node}");
    }
}

#[track_caller]
fn assert_converges_to(world: &mut World, orders: &[(&str, &str)]) {
    world.run(secs(2));
    world.run_until(secs(90), |world| world.agree_on_orders(&world.live()));
    assert_orders_at(world, &world.live(), orders);
}

fn roles_status(world: &mut World, node: &NodeId) -> RolesStatus {
    world.command(world.pid_of(node), Protocol::collect_roles_status)
}

fn try_to_write(world: &mut World, node: &NodeId, type_name: &str) -> Result<(), Error> {
    let state_type = StateType::shared(type_name.to_owned());
    let value = Value::encode("x").unwrap();

    let outcome = world.command(world.pid_of(node), |core, now| {
        core.broadcast(&state_type, "k", value, Options::default(), now)
    });
    outcome.map(drop)
}

/// The message of the error with which a write must fail.
#[track_caller]
fn write_error(world: &mut World, node: &NodeId, type_name: &str) -> String {
    let error = try_to_write(world, node, type_name).unwrap_err();
    error.to_string()
}

/// The dots of all orders that the node may have given in its current epoch.
fn all_dots_of(world: &World, node: &NodeId) -> Dots {
    let epoch = world.process(node).epoch;
    Dots::new(&backend_type(), node, epoch, vec![(1, SEQUENCE_MAX)])
}

#[test]
fn a_forbidden_write_fails_locally_and_names_the_live_operators() {
    seeds(0..1, |world| {
        world.settings.roles.extra_types.insert("routes".into());
        let (members, operator) = start_cluster(world, Roles::Enforce);
        let drain_writer = world.start_with_grants(Grants::writes("drain").unwrap());
        world.run(secs(3));

        let guarded_types = [
            "backend",
            "lb-limit-rule",
            "lb-below-floor",
            "lb-forget",
            "routes",
        ];
        for type_name in guarded_types {
            let message = write_error(world, &drain_writer, type_name);
            assert!(
                message.ends_with("lacks the grant; give the order at an operator: n04"),
                "{message}"
            );
        }
        for type_name in ["drain", "lb-order", "other"] {
            assert!(try_to_write(world, &drain_writer, type_name).is_ok());
        }

        let message = write_error(world, &members[0], "drain");
        assert!(message.ends_with("n04, n05"));

        assert_eq!(world.remove(&members[0], &backend_type(), "web-1"), None);

        world.leave(&operator);
        world.run(secs(3));
        let message = write_error(world, &drain_writer, "backend");
        assert!(message.contains("no operator is alive"));
    });
}

#[test]
fn an_order_or_deletion_of_a_plain_member_is_refused_and_reported_like_a_forgery() {
    seeds(0..2, |world| {
        let (members, _) = start_cluster(world, Roles::Enforce);

        for (value, is_signed) in [
            (Some("forged"), true),
            (None, true),
            (Some("forged"), false),
        ] {
            let mut batch = world.forged_order(&members[0], "web-1", value);
            if !is_signed {
                batch.records[0].proof.clear();
            }
            world.push_orders(&members[0], &batch);
            world.run(secs(1));
        }

        assert_eq!(world.process(&members[1]).core.counters().orders_refused, 3);
        assert!(world.any_emitted(EventKind::RecordForged, &members[0]));
        assert_converges_to(world, &[("web-1", "first")]);
    });
}

#[test]
fn no_majority_of_plain_members_gives_an_order_but_an_operator_can_adopt_it() {
    seeds(0..2, |world| {
        let (members, operator) = start_cluster(world, Roles::Enforce);
        let batch = world.forged_order(&members[0], "web-2", Some("theirs"));
        for node in &members[1..] {
            world.push_orders(node, &batch);
        }
        world.run(secs(60));

        assert_orders_at(world, slice::from_ref(&operator), &[("web-1", "first")]);
        assert_eq!(roles_status(world, &operator).disputed[0].holders.len(), 3);

        let by_member = adopt(world, &members[0], &members[1]);
        assert_matches!(by_member, Err(Error::Forbidden { .. }));
        let from_itself = adopt(world, &operator, &operator);
        assert_matches!(from_itself, Err(Error::NotCompared { .. }));

        assert_eq!(adopt(world, &operator, &members[1]).unwrap(), 1);
        assert_converges_to(world, &[("web-1", "first"), ("web-2", "theirs")]);
    });
}

/// Asks `node` to adopt the orders that `source` stores.
fn adopt(world: &mut World, node: &NodeId, source: &NodeId) -> Result<usize, Error> {
    world.command(world.pid_of(node), |core, now| core.adopt_from(source, now))
}

#[test]
fn false_coverage_and_false_reports_of_old_deletions_neither_erase_nor_hide_an_order() {
    seeds(0..2, |world| {
        let (members, operator) = start_cluster(world, Roles::Enforce);

        let pid = world.pid_of(&members[0]);
        // This id is far above those of the streams that the core has opened.
        let unused_base = 1 << 40;
        let stream = StreamId(unused_base + 1);
        let frame = erasing_exchange(&operator, &all_dots_of(world, &operator));
        world.open_stream(pid, &members[1], stream);
        world.transmit_frame(pid, stream, frame);
        world.run(secs(15));

        assert_eq!(world.sum_counter(|counters| counters.records_bygone), 0);

        give_order(world, &operator, "web-2", "second");
        assert_orders_at(world, &members, &[("web-1", "first"), ("web-2", "second")]);

        let alarms =
            world.sum_counter(|counters| counters.impersonations + counters.records_healed);
        assert_eq!(alarms, 0);
    });
}

/// An exchange that falsely reports the operator's dots as superseded, deleted and covered.
fn erasing_exchange(operator: &NodeId, dots: &Dots) -> Bytes {
    let open = ExchangeOpen {
        clock: 0,
        members: 0,
        types: vec![],
        disabled: vec![],
    };
    let mut batch: RecordBatch =
        RecordBatch::new(&backend_type(), operator, dots.epoch, Vec::new());
    batch.carried.clone_from(&dots.ranges);
    let bygone = Bygone {
        dots: vec![dots.clone()],
    };
    let covers = Covers {
        vectors: vec![dots.clone()],
        floors: vec![SEQUENCE_MAX],
    };

    let mut frame = Packet::with_part(kind::OPEN, &open);
    frame.push(kind::RECORDS, &batch);
    frame.push(kind::BYGONE, &bygone);
    frame.push(kind::COVERS, &covers);
    frame.push_raw(kind::DONE, &[]);
    frame.into_bytes()
}

#[test]
fn an_order_dated_after_its_certificate_expired_is_refused_and_earlier_ones_remain() {
    seeds(0..1, |world| {
        let operator_id = NodeId::new("n04").unwrap();
        let expires_at_ms = WALL_BASE_MS + 12_000;
        lock(&world.authority)
            .expiry_ms
            .insert(operator_id, expires_at_ms);

        let (members, operator) = start_cluster(world, Roles::Enforce);
        world.run(secs(2));

        let message = write_error(world, &operator, "backend");
        assert!(message.contains("has expired"));

        world.crash(&operator);
        let late_order = world.forged_order(&operator, "web-1", Some("late"));
        let packet = Packet::with_part(kind::RECORDS, &late_order).into_bytes();
        world.inject(&members[0], &members[1], packet);

        world.start(1);
        assert_converges_to(world, &[("web-1", "first")]);
    });
}

#[test]
fn a_revoked_operator_learns_why_it_may_not_write() {
    seeds(0..1, |world| {
        let (_, operator) = start_cluster(world, Roles::Enforce);
        world.revoke_at(&operator, &operator);
        world.run(secs(1));

        let message = write_error(world, &operator, "backend");
        assert!(message.contains("its certificate is revoked"), "{message}");
    });
}

#[test]
fn a_running_operator_adopts_the_orders_of_a_revoked_one_and_no_later_one() {
    seeds(0..3, |world| {
        let (members, revoked) = start_cluster(world, Roles::Enforce);
        let operator = world.start_with_grants(Grants::operator());
        world.run(secs(3));

        world.crash(&revoked);
        world.revoke_at(&revoked, &members[0]);
        assert_converges_to(world, &[("web-1", "first")]);

        let forged = world.forged_order(&revoked, "web-1", Some("stolen"));
        world.push_orders(&members[0], &forged);
        world.start_with_grants(Grants::default());
        assert_converges_to(world, &[("web-1", "first")]);

        let adopted = roles_status(world, &operator).adopted;
        assert!(
            matches!(&adopted[..], [order] if order.key == "web-1" && order.writer == revoked),
            "{adopted:?}"
        );
    });
}

#[test]
fn orders_that_a_revoked_operator_gave_a_minority_are_overruled() {
    seeds(0..3, |world| {
        let (members, operator) = start_cluster(world, Roles::Enforce);
        let revoked = world.start_with_grants(Grants::operator());
        world.run(secs(3));

        let minority = [members[0].clone(), revoked.clone()];
        let majority = [&members[1..], &[operator]].concat();
        world.partition(&[&minority, &majority]);

        world.revoke_at(&revoked, &members[1]);
        give_order(world, &revoked, "web-1", "late");
        give_order(world, &revoked, "web-2", "late");
        world.run(secs(20));
        let late_orders = [("web-1", "late"), ("web-2", "late")];
        assert_orders_at(world, &members[..1], &late_orders);

        world.crash(&revoked);
        world.heal();
        assert_converges_to(world, &[("web-1", "first")]);
    });
}

#[test]
fn holders_of_one_order_under_different_dots_vote_together() {
    seeds(0..3, |world| {
        let (members, operator) = start_cluster(world, Roles::Enforce);
        let revoked = world.start_with_grants(Grants::operator());
        world.run(secs(3));

        // A writer that raises its epoch repeats its orders under new dots.
        let repeated = world.forged_order(&revoked, "web-2", Some("second"));
        let mut original = repeated.clone();
        original.epoch -= 1;
        original.records[0].seq += 1;
        world.command(world.pid_of(&revoked), |core, now| {
            core.forge_records(&mut original, now);
        });
        world.crash(&revoked);

        // Each half of the members gets one copy. Neither is a majority, and the operator has none.
        let (first_half, second_half) = members.split_at(2);
        world.partition(&[first_half, second_half, slice::from_ref(&operator)]);
        for (half, copy) in [(first_half, &original), (second_half, &repeated)] {
            for node in half {
                world.push_orders(node, copy);
            }
        }
        world.run(secs(1));

        // Once all know of the revocation, no member accepts the other copy.
        for node in [&first_half[0], &second_half[0], &operator] {
            world.revoke_at(&revoked, node);
        }
        world.run(secs(1));
        assert_orders_at(world, &members, &[("web-1", "first"), ("web-2", "second")]);
        assert_orders_at(world, slice::from_ref(&operator), &[("web-1", "first")]);

        world.heal();
        assert_converges_to(world, &[("web-1", "first"), ("web-2", "second")]);
    });
}

#[test]
fn not_even_an_operator_overrules_a_valid_order() {
    seeds(0..1, |world| {
        let (members, operator) = start_cluster(world, Roles::Enforce);

        let dots = all_dots_of(world, &operator);
        let overrule = Packet::with_part(kind::OVERRULE, &dots).into_bytes();
        world.inject(&operator, &members[0], overrule);

        world.run(secs(1));
        assert_eq!(world.sum_counter(|counters| counters.orders_overruled), 0);
    });
}

#[test]
fn all_nodes_drop_the_per_node_orders_of_a_revoked_signer() {
    seeds(0..1, |world| {
        world.settings.roles.extra_types.insert("quota".into());
        let (members, operator) = start_cluster(world, Roles::Enforce);
        let quota = StateType::per_node("quota");

        world.broadcast(&operator, &quota, "k", "v");
        world.run_until(secs(5), |world| total_records(world, &members, &quota) == 4);

        world.revoke_at(&operator, &members[0]);
        world.run_until(secs(5), |world| total_records(world, &members, &quota) == 0);
    });
}

fn total_records(world: &World, nodes: &[NodeId], state_type: &StateType) -> usize {
    nodes
        .iter()
        .map(|node| record_count(world, node, state_type))
        .sum()
}

#[test]
fn a_member_reports_only_in_its_own_name() {
    seeds(0..1, |world| {
        let (members, _) = start_cluster(world, Roles::Enforce);

        for state_type in [
            StateType::HEALTH,
            StateType::CIRCUIT_BREAKER,
            StateType::DRAIN_PROGRESS,
        ] {
            let mut batch = RecordBatch {
                state_type: (&state_type).into(),
                ..world.forged_order(&members[2], "web-1", Some("down"))
            };
            batch.records[0].proof = Bytes::new();
            let packet = Packet::with_part(kind::RECORDS, &batch).into_bytes();
            world.inject(&members[0], &members[1], packet);

            let own_report = world.broadcast(&members[0], &state_type, "web-1", "down");
            world.run(secs(1));
            let stored = world.process(&members[1]).core.states(&state_type);
            assert_eq!(stored, [own_report]);
        }
    });
}

#[test]
fn only_an_operator_can_order_a_member_to_be_forgotten() {
    seeds(0..2, |world| {
        let (members, operator) = start_cluster(world, Roles::Enforce);
        world.crash(&members[3]);
        world.run_until(secs(60), |world| {
            world.all_see(&members[3], NodeStatus::Dead)
        });

        let by_member = order_forget(world, &members[0], &members[3]);
        assert_matches!(by_member, Err(Error::Forbidden { .. }));

        world.forget(&members[0], &members[3]);
        let unsigned = Forget {
            node_id: members[3].clone(),
            epoch: u64::MAX,
            incarnation: 0,
        };
        let packet = Packet::with_part(kind::FORGET, &unsigned).into_bytes();
        world.inject(&members[0], &members[1], packet);
        world.run(secs(30));

        let status = world.status(&members[1], &members[3]);
        assert_eq!(status, Some(NodeStatus::Dead));

        order_forget(world, &operator, &members[3]).unwrap();
        world.run_until(secs(5), |world| {
            let live = world.live();
            live.iter()
                .all(|node| world.info(node, &members[3]).is_none())
        });
    });
}

/// Asks `node` to order that `member` is forgotten.
fn order_forget(world: &mut World, node: &NodeId, member: &NodeId) -> Result<(), Error> {
    world.command(world.pid_of(node), |core, now| {
        core.order_forget(member, now)
    })
}

#[test]
fn the_order_ledger_detects_forged_overdue_and_lost_orders() {
    let lease_end = 5;
    let orders = [
        (("a".into(), "order".into()), u64::MAX),
        (("b".into(), "lease".into()), lease_end),
    ];
    let ledger = OrderLedger {
        issued: orders.into(),
        agreed: order_view(&[("a", "order")]),
        ..OrderLedger::default()
    };
    let both = order_view(&[("a", "order"), ("b", "lease")]);
    let complete = true;
    let incomplete = false;

    assert_eq!(ledger.check(&both, complete, lease_end), Ok(()));
    assert!(ledger.check(&both, complete, lease_end + 1).is_err());

    let forged = order_view(&[("a", "forged")]);
    assert!(ledger.check(&forged, incomplete, 0).is_err());
    assert!(ledger.check(&order_view(&[]), complete, 0).is_err());
}

mod slow {
    use super::*;

    #[test]
    fn replicas_converge_despite_an_adversary_partitions_and_revoked_operators() {
        seeds(0..4, |world| {
            assert!(run_roles_scenario(world, secs(400)).orders > 0);
        });
    }

    #[test]
    fn all_nodes_keep_the_same_latest_tombstones_of_a_guarded_type() {
        seeds(0..1, |world| {
            let (members, operator) = start_cluster(world, Roles::Enforce);

            // Each write is replaced before it is sent, and leaves a gap in the peers' vectors.
            for round in 0..200 {
                world.command(world.pid_of(&operator), |core, now| {
                    for number in 0..100 {
                        let key = format!("{round}-{number}");
                        let value = Value::encode(&0).unwrap();
                        let options = Options::default();
                        core.broadcast(&backend_type(), &key, value, options, now)
                            .unwrap();
                        core.remove(&backend_type(), &key, now);
                    }
                });
                world.run(secs(1) / 10);
            }

            world.run(secs(60));
            assert_converges_to(world, &[("web-1", "first")]);

            let batches = world.copy_orders(&members[0]);
            let stored: usize = batches.iter().map(|batch| batch.records.len()).sum();
            let tombstones_max = 16_384;
            let live_orders = 1;
            assert_eq!(stored, tombstones_max + live_orders);
        });
    }

    #[test]
    fn a_later_operator_adopts_ten_thousand_orders_of_a_revoked_one() {
        seeds(0..1, |world| {
            let (members, revoked) = start_cluster(world, Roles::Enforce);
            for number in 2..=10_000 {
                world.broadcast(&revoked, &backend_type(), &format!("web-{number}"), "x");
            }
            world.run(secs(5));

            world.crash(&revoked);
            world.revoke_at(&revoked, &members[0]);

            let operator = world.start_with_grants(Grants::operator());
            world.run_until(secs(120), |world| world.agree_on_orders(&world.live()));
            assert_eq!(world.orders_at(&operator).len(), 10_000);
        });
    }

    #[test]
    fn a_replay_revives_neither_a_deleted_order_nor_a_lease_at_a_node_that_joins_much_later() {
        seeds(0..2, |world| {
            let (members, operator) = start_cluster(world, Roles::Enforce);

            let lease = Options {
                ttl: Some(secs(100)),
                urgent: true,
            };
            let value = Value::encode("lease").unwrap();
            world.broadcast_with(&operator, &backend_type(), "web-2", value, lease);
            world.run(secs(1));
            let old_orders = world.copy_orders(&members[0]).remove(0);

            world.remove(&operator, &backend_type(), "web-1");
            world.run(secs(200));

            let joiner = world.start_with_grants(Grants::default());
            world.run_until(secs(5), |world| world.info(&joiner, &operator).is_some());
            let replay = Packet::with_part(kind::RECORDS, &old_orders).into_bytes();
            world.command(world.pid_of(&joiner), |core, now| {
                // Drop what the joiner has synced, so that the replay arrives first.
                core.drop_page(&backend_type(), 0, now);
                core.handle_message(&operator, &replay, now);
            });
            assert_orders_at(world, &[joiner], &[("web-1", "first")]);

            assert_converges_to(world, &[]);

            world.push_orders(&members[0], &old_orders);
            world.run(secs(1));
            assert_orders_at(world, &world.live(), &[]);
        });
    }

    #[test]
    fn a_cluster_goes_from_off_to_enforce_in_any_order_of_nodes_and_loses_no_order() {
        seeds(0..12, |world| {
            let (members, operator) = start_cluster(world, Roles::Off);
            give_order(world, &members[0], "web-2", "unsigned");
            world.remove(&members[1], &backend_type(), "web-1");
            world.run(secs(1));

            world.nodes_with_disk.clear();
            for node in world.live() {
                if world.rng.bool() {
                    world.nodes_with_disk.insert(node);
                }
            }

            let mut expected = order_view(&[("web-2", "unsigned")]);
            for mode in [Roles::Report, Roles::Enforce] {
                let is_ready = roles_status(world, &operator).obstacles.is_empty();
                assert_eq!(is_ready, mode == Roles::Enforce);

                world.settings.roles.mode = mode;
                let mut nodes = world.live();
                world.rng.shuffle(&mut nodes);

                for node in nodes {
                    world.restart(&node);
                    world.run_until(secs(30), |world| world.process(&node).core.is_synced());
                    assert_eq!(world.orders_at(&node), expected, "{node} in {mode}");

                    let writer = if mode == Roles::Report {
                        &node
                    } else {
                        &operator
                    };
                    let key = format!("{node} {mode}");

                    give_order(world, writer, &key, "meanwhile");
                    expected.insert(key, "meanwhile".into());
                    world.run(secs(2));
                }
                world.run(secs(30));
            }

            assert!(world.agree_on_orders(&world.live()));
            assert_eq!(world.orders_at(&members[0]), expected);
            assert!(world.sum_counter(|counters| counters.orders_tolerated) > 0);

            let rejected =
                world.sum_counter(|counters| counters.orders_refused + counters.records_forged);
            assert_eq!(rejected, 0);
        });
    }

    #[test]
    fn a_joiner_is_not_synced_until_a_later_operator_has_adopted_what_most_members_store() {
        seeds(0..3, |world| {
            let (members, revoked) = start_cluster(world, Roles::Enforce);

            world.crash(&revoked);
            world.revoke_at(&revoked, &members[0]);
            let joiner = world.start_with_grants(Grants::default());
            world.run(secs(30));

            let dots = all_dots_of(world, &revoked);
            let overrule = Packet::with_part(kind::OVERRULE, &dots).into_bytes();
            world.inject(&members[0], &members[1], overrule);
            world.run(secs(1));
            assert!(!world.process(&joiner).core.is_synced());
            assert_orders_at(world, &members, &[("web-1", "first")]);

            world.start_with_grants(Grants::operator());
            assert_converges_to(world, &[("web-1", "first")]);
        });
    }
}
