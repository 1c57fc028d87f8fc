//! The choice of relays: every node is reached, mostly once, even if views differ slightly.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use crate::{
    NodeId,
    proto::{Protocol, testing::support::*},
    types::state::StateType,
    wire::CloseCode,
};

type Cores = BTreeMap<NodeId, Protocol>;

/// A fleet whose members are all connected to one another, except for the pairs in `unconnected`.
/// `zones` has the zone number of each member, where 0 means no zone.
pub(super) fn fleet(zones: &[u8], unconnected: &BTreeSet<(usize, usize)>) -> Cores {
    let mut cores = Vec::new();
    for (number, &zone) in zones.iter().enumerate() {
        let port = 8_000 + u16::try_from(number).unwrap();
        cores.push(core_with(&format!("n{number:02}"), |config| {
            config.zone = (zone > 0).then(|| format!("zone-{zone}"));
            config.address.set_port(port);
        }));
    }

    for low in 0..cores.len() {
        for high in low + 1..cores.len() {
            if !unconnected.contains(&(low, high)) {
                let (left, right) = cores.split_at_mut(high);
                connect(&mut left[low], &mut right[0], at(0));
            }
        }
    }

    for core in &mut cores {
        // Discard the traffic caused by connecting.
        core.handle_timeout(at(2));
        drain(core);
    }

    cores
        .into_iter()
        .map(|core| (core.id().clone(), core))
        .collect()
}

/// Broadcasts from the first node; returns the receivers and the number of hand-offs.
fn broadcast(fleet: &mut Cores) -> (BTreeSet<NodeId>, u64) {
    let before = total_handoffs(fleet);
    let first = fleet.keys().next().unwrap().clone();

    let value = "x".repeat(2_000); // too large to be sent with redundant copies
    write_at(fleet, &first, &value);
    deliver_all(fleet, vec![first], 1_000, |_, _| true);

    (nodes_with_record(fleet), total_handoffs(fleet) - before)
}

/// Writes the record that these tests spread.
fn write_at(fleet: &mut Cores, origin: &NodeId, value: &impl serde::Serialize) {
    let origin = fleet.get_mut(origin).unwrap();
    publish(origin, &StateType::DRAIN, "x", value, 1_000);
}

/// Delivers the messages of `senders`, and all that those cause, on the paths that are open.
fn deliver_all(
    fleet: &mut Cores,
    mut senders: Vec<NodeId>,
    ms: u64,
    is_open: impl Fn(&NodeId, &NodeId) -> bool,
) {
    while let Some(from) = senders.pop() {
        let sender = fleet.get_mut(&from).unwrap();
        for (to, bytes) in sent(&drain(sender)) {
            if is_open(&from, &to) {
                let receiver = fleet.get_mut(&to).unwrap();
                receiver.handle_message(&from, &bytes, at(ms));
                senders.push(to);
            }
        }
    }
}

fn has_record(core: &Protocol) -> bool {
    core.get(&StateType::DRAIN, "x").is_some()
}

fn nodes_with_record(fleet: &Cores) -> BTreeSet<NodeId> {
    let cores = fleet.values().filter(|core| has_record(core));
    cores.map(|core| core.id().clone()).collect()
}

fn total_handoffs(fleet: &Cores) -> u64 {
    fleet.values().map(|core| core.counters().handoffs).sum()
}

fn total_detours(fleet: &Cores) -> u64 {
    fleet.values().map(|core| core.counters().detours).sum()
}

#[test]
fn with_equal_views_the_chosen_relays_give_each_node_one_copy() {
    for nodes in [2, 3, 9, 10, 40] {
        let mut fleet = fleet(&vec![0; nodes], &BTreeSet::new());
        let (receivers, copies) = broadcast(&mut fleet);
        assert_eq!((receivers.len(), copies), (nodes, nodes as u64 - 1));
    }
}

#[test]
fn an_update_crosses_to_each_other_zone_once() {
    let zones: Vec<u8> = (0..30).map(|number| number % 3).collect();
    let mut fleet = fleet(&zones, &BTreeSet::new());
    let (receivers, copies) = broadcast(&mut fleet);
    assert_eq!((receivers.len(), copies), (30, 29));
}

/// A partial partition: some pairs reach one another only through third parties.
#[test]
fn a_connected_peer_is_chosen_as_relay_for_an_unconnected_range() {
    for unconnected_index in 1..9 {
        let mut fleet = fleet(&[0; 9], &BTreeSet::new());
        let names: Vec<_> = fleet.keys().cloned().collect();
        for (node, peer) in [(0, unconnected_index), (unconnected_index, 0)] {
            let core = fleet.get_mut(&names[node]).unwrap();
            core.handle_disconnected(&names[peer], CloseCode::UNSPECIFIED, NOT_BY_PEER, at(900));
            drain(core);
        }

        let before = total_handoffs(&fleet);
        let origin = &names[0];
        let unconnected = &names[unconnected_index];
        let blocked_paths = [(origin, unconnected), (unconnected, origin)];
        write_at(&mut fleet, origin, &1);
        deliver_all(&mut fleet, vec![origin.clone()], 1_000, |from, to| {
            !blocked_paths.contains(&(from, to))
        });

        assert_eq!(
            nodes_with_record(&fleet).len(),
            9,
            "{unconnected} is not connected"
        );
        assert_eq!(total_detours(&fleet), 1, "{unconnected} is not connected");
        assert_eq!(
            total_handoffs(&fleet) - before,
            9,
            "one copy for each other node, and one for the detour"
        );
    }
}

/// A detour hands a range to a relay outside it. Two such relays must not pass the range back and
/// forth.
#[test]
fn a_detour_is_not_detoured_again() {
    let mut fleet = fleet(&[0; 9], &BTreeSet::new());
    let names: Vec<_> = fleet.keys().cloned().collect();
    for name in &names[..8] {
        let core = fleet.get_mut(name).unwrap();
        core.handle_disconnected(&names[8], CloseCode::UNSPECIFIED, NOT_BY_PEER, at(900));
        drain(core);
    }

    let (receivers, copies) = broadcast(&mut fleet);

    assert_eq!((receivers.len(), copies), (9, 9));
    assert_eq!(total_detours(&fleet), 1);
}

#[test]
fn a_duplicate_is_neither_delivered_nor_relayed() {
    let mut a = core("a");
    let mut b = core("b");
    let mut c = core("c");
    connect(&mut a, &mut b, at(0));
    connect(&mut a, &mut c, at(0));

    for core in [&mut a, &mut b, &mut c] {
        core.handle_timeout(at(2));
        drain(core);
    }

    // `b` knows nobody but `a`, which knows `c`.
    publish(&mut b, &StateType::DRAIN, "x", &1, 1_000);
    let (_, copy) = sent(&drain(&mut b)).remove(0);
    let handoffs = a.counters().handoffs;

    a.handle_message(&id("b"), &copy, at(1_000));
    assert!(drain_receivers(&mut a).contains(&id("c")));
    assert_eq!(a.counters().handoffs, handoffs + 1);

    a.handle_message(&id("b"), &copy, at(1_000));
    assert_eq!(
        drain_receivers(&mut a),
        [id("b")],
        "only the acknowledgement"
    );
    assert_eq!(a.counters().handoffs, handoffs + 1);
    assert_eq!(a.counters().duplicates, 1);
}

/// Drains the outputs, and returns the receiver of each message.
fn drain_receivers(core: &mut Protocol) -> Vec<NodeId> {
    sent(&drain(core)).into_iter().map(|(to, _)| to).collect()
}

mod slow {
    use super::*;

    #[test]
    fn relays_reach_members_that_the_origin_does_not_know() {
        proptest!(ProptestConfig::with_cases(48), |(
            nodes in 4..24_usize,
            zones in prop::collection::vec(0..3_u8, 24),
            pairs in prop::collection::btree_set((0..24_usize, 0..24_usize), 0..4),
        )| {
            let zones = &zones[..nodes];
            let is_valid = |&(low, high): &(usize, usize)| low < high && high < nodes;
            let unconnected = pairs.into_iter().filter(is_valid).collect();
            let mut fleet = fleet(zones, &unconnected);

            let (receivers, copies) = broadcast(&mut fleet);

            // A node that the only relay of its range does not know must wait for gossip; that is
            // rare.
            let reached = receivers.len();
            prop_assert!(
                reached + unconnected.len() >= nodes,
                "{reached} of {nodes}, {unconnected:?}"
            );

            let extra_copies_per_pair = 2;
            let max_copies = (nodes + extra_copies_per_pair * unconnected.len()) as u64;
            prop_assert!(copies <= max_copies, "{copies} copies for {nodes} nodes");
        });
    }

    #[test]
    fn the_range_of_a_silent_relay_is_handed_to_another() {
        let names: Vec<_> = (0..30).map(|number| id(&format!("n{number:02}"))).collect();
        for silent in names[1..].iter().step_by(2) {
            let mut fleet = fleet(&[0; 30], &BTreeSet::new());
            write_at(&mut fleet, &names[0], &1);

            // Several ack timeouts, but too early for gossip.
            for ms in 1_000..1_028 {
                for name in &names {
                    fleet.get_mut(name).unwrap().handle_timeout(at(ms));
                }
                deliver_all(&mut fleet, names.clone(), ms, |from, to| {
                    to != silent && from != silent
                });
            }

            assert_eq!(nodes_without_record(&fleet), [silent]);
        }
    }

    fn nodes_without_record(fleet: &Cores) -> Vec<&NodeId> {
        let cores = fleet.values().filter(|core| !has_record(core));
        cores.map(Protocol::id).collect()
    }

    #[test]
    fn a_range_is_reached_although_one_relay_is_dead_and_another_loses_a_packet() {
        let names: Vec<_> = (0..17).map(|number| id(&format!("n{number:02}"))).collect();
        for dead in &names[1..] {
            let mut fleet = fleet(&[0; 17], &BTreeSet::new());
            let mut lost_first_packet = BTreeSet::from([names[0].clone()]);
            write_at(&mut fleet, &names[0], &1);

            for ms in 1_000..1_028 {
                for name in &names {
                    let sender = fleet.get_mut(name).unwrap();
                    sender.handle_timeout(at(ms));
                    for (to, bytes) in sent(&drain(sender)) {
                        if to == *dead || name == dead {
                            continue;
                        }

                        let is_first_packet = lost_first_packet.insert(to.clone());
                        if !is_first_packet {
                            let receiver = fleet.get_mut(&to).unwrap();
                            receiver.handle_message(name, &bytes, at(ms));
                        }
                    }
                }
            }

            assert_eq!(nodes_without_record(&fleet), [dead]);
        }
    }

    #[test]
    fn in_a_large_cluster_each_node_is_probed_once_a_period_by_a_connected_peer() {
        let mut cores: Vec<_> = fleet(&[0; 120], &BTreeSet::new()).into_values().collect();
        for period in 10..20 {
            let mut probed = BTreeSet::new();
            for core in &mut cores {
                core.cx.now = at(period * 1_000);
                let target = core.swim.probe_slots.target(&mut core.cx).unwrap();
                assert!(core.choose_overlay().contains(&target));
                let helper_count = 3;
                assert_eq!(
                    core.cx.pick_alive_near(&target, helper_count).len(),
                    helper_count
                );
                probed.insert(target);
            }
            assert_eq!(probed.len(), cores.len(), "each node is probed once");
        }
    }
}
