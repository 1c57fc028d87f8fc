//! Tests of the slots (spare servers) that listed backends get.
//!
//! A section's *table* is the fleet's record of the backend that belongs in each slot.

use std::fmt::Write as _;

use super::*;

/// An HAProxy with only `count` slots, which have checks.
fn with_slots(count: usize) -> Model {
    let mut reply = "# be_id \n".to_owned();
    for number in 1..=count {
        writeln!(
            reply,
            "3 web {number} slot{number} 127.0.0.1 0 5 1 1 0 1 0 0 14 0 0 0 unused.invalid 80 -"
        )
        .unwrap();
    }

    Model {
        runtime: RuntimeState::parse(&reply),
        ..Model::new()
    }
}

fn listed_backends(backends: &[(&str, u16)]) -> Vec<DesiredBackend> {
    backends
        .iter()
        .map(|(name, port)| DesiredBackend {
            is_listed: true,
            address: Some(([10, 0, 0, 9], *port).into()),
            ..backend_in_state(name, BackendState::Ready)
        })
        .collect()
}

/// The commands that put the first slot into service at `port`.
fn opening_commands(port: u16) -> PlanOutput {
    let address = format!("slot1 addr 10.0.0.9 port {port}");
    set_server_commands(&[
        &address,
        "slot1 state drain",
        "slot1 health stopping",
        "slot1 state ready",
    ])
}

/// The port that a slot serves, or 0.
fn served_port(row: &Row) -> u16 {
    if row.admin_state() == AdminState::Ready {
        row.address().unwrap().port()
    } else {
        0
    }
}

impl Model {
    /// Plans once, after the checks of all open slots have passed. Returns the port that each slot
    /// serves, or 0.
    fn step(&mut self, backends: &[DesiredBackend]) -> Vec<u16> {
        for row in self.runtime.rows.clone() {
            let is_ready = row.admin_state() == AdminState::Ready;
            self.traffic(row.name()).accepts_requests = is_ready;
        }

        self.reconcile(backends);
        self.runtime.rows.iter().map(served_port).collect()
    }

    /// Calls [`Self::step`] `count` times, and returns each result.
    fn steps(&mut self, count: usize, backends: &[DesiredBackend]) -> Vec<Vec<u16>> {
        let mut steps = Vec::new();
        for _ in 0..count {
            let ports = self.step(backends);
            steps.push(ports);
        }
        steps
    }

    fn table(&mut self) -> &mut Vec<String> {
        let sections = &mut self.reconciler.slots.tables.sections;
        sections.entry("web".into()).or_default()
    }
}

#[test]
fn a_backend_gets_a_free_slot_through_drain_and_gives_it_back_once_nothing_is_open() {
    let mut haproxy = with_slots(1);
    assert_eq!(
        haproxy.reconcile(&listed_backends(&[("a", 1)])),
        opening_commands(1)
    );

    let next = listed_backends(&[("b\n", 2)]);
    // The runtime state shows no request, but one may have begun since it was read. So the slot is
    // closed before it is used again.
    let (closing, differences) = haproxy.reconcile(&next);
    assert_eq!(closing, ["set server web/slot1 state maint"]);
    assert_eq!(differences, ["b\n: web has no free slot for it"]);

    haproxy.traffic("slot1").open = 1;
    let (sent, _differences) = haproxy.reconcile(&next);
    assert!(sent.is_empty(), "{sent:?}");

    haproxy.traffic("slot1").open = 0;
    assert_eq!(haproxy.reconcile(&next), opening_commands(2));
}

#[test]
fn a_backend_that_is_in_a_slot_when_the_agent_starts_stays_there() {
    let mut haproxy = with_slots(3);
    haproxy.runtime.rows[2].set_address(([10, 0, 0, 9], 1).into());
    haproxy.set_state("slot3", AdminState::Ready);

    assert_eq!(
        haproxy.step(&listed_backends(&[("a", 1), ("b", 2)])),
        [2, 0, 1]
    );
    assert_eq!(*haproxy.table(), ["b", "", "a"]);
}

#[test]
fn a_later_balancer_gives_each_backend_the_slot_that_it_has_at_the_first() {
    let mut first = with_slots(4);
    first.step(&listed_backends(&[("c", 3), ("d", 4)]));

    let backends = listed_backends(&[("a", 1), ("b", 2), ("d", 4)]);
    let slots = first.step(&backends);
    assert_eq!(slots, [0, 4, 1, 2]);

    let mut second = with_slots(4);
    second.table().clone_from(first.table());
    assert_eq!(second.step(&backends), slots);
}

#[test]
fn a_backend_changes_address_through_another_slot_without_an_outage() {
    let mut haproxy = with_slots(2);
    haproxy.step(&listed_backends(&[("a", 1)]));

    let moved = listed_backends(&[("a", 2)]);
    let steps = haproxy.steps(4, &moved);

    assert_eq!(steps, [[1, 2], [0, 2], [2, 2], [2, 0]]);
}

#[test]
fn after_a_lost_write_of_the_table_the_backends_swap_slots_without_an_outage() {
    let backends = listed_backends(&[("a", 1), ("b", 2), ("c", 3)]);

    for spare in 0..3 {
        let slot_count = backends.len() + spare;
        let mut haproxy = with_slots(slot_count);
        haproxy.step(&backends);

        // Another agent's table has won, with the backends in other slots.
        haproxy.table()[..backends.len()].rotate_left(1);
        let steps = haproxy.steps(9, &backends);

        for ports in &steps {
            let serves_all = (1..=3).all(|port| ports.contains(&port));
            assert!(serves_all, "{steps:?}");
        }

        let final_ports = steps.last().unwrap();
        let rotated_then_spare = [2, 3, 1, 0, 0];
        assert_eq!(*final_ports, rotated_then_spare[..slot_count], "{steps:?}");
    }
}

#[test]
fn a_slot_in_maintenance_by_hand_keeps_its_backend() {
    let mut haproxy = with_slots(2);
    let backends = listed_backends(&[("a", 1)]);
    haproxy.step(&backends);

    haproxy.set_state("slot1", AdminState::Maint);
    haproxy.table().reverse();

    assert_eq!(haproxy.step(&backends), [0, 0]);
}
