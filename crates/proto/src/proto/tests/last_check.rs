//! Tests the control group of the last check: other members that are pinged along with the suspect,
//! to show that this node receives acks.

use std::collections::BTreeMap;

use super::member_fixtures::{a_knowing_b, receive_death_report, run, status};
use crate::{
    NodeStatus,
    proto::{testing::support::*, timers::Timer},
};

#[test]
fn a_node_that_misses_messages_needs_repeated_acks_from_its_control_group() {
    for (delivered, expected) in [(1, NodeStatus::Suspect), (3, NodeStatus::Dead)] {
        let mut a = a_knowing_b(0);
        let peers = ["c", "d"].map(|name| (id(name), (core(name), delivered)));
        let mut control_group = BTreeMap::from(peers);
        for (peer, _) in control_group.values_mut() {
            connect(&mut a, peer, at(0));
        }
        a.cx.io.timers.clear(&Timer::Period);

        receive_death_report(&mut a, 0, "c", 1);
        run(&mut a, 700);
        assert_eq!(a.counters().self_checks_void, 1);

        a.as_of(at(700)).begin_check(&id("b"));
        for (to, ping) in sent(&drain(&mut a)) {
            let Some((peer, pings_to_deliver)) = control_group.get_mut(&to) else {
                continue;
            };
            if *pings_to_deliver == 0 {
                continue;
            }
            *pings_to_deliver -= 1;

            drain(peer);
            peer.handle_message(&id("a"), &ping, at(700));
            for (_, ack) in sent(&drain(peer)) {
                a.handle_message(&to, &ack, at(701));
            }
        }

        run(&mut a, 1_300);
        assert_eq!(status(&a), Some(expected));
    }
}
