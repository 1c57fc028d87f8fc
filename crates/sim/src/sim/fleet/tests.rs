//! Tests that each fleet checker fires for a defective balancer, and none for a correct fleet.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

use phalanx_lb::lb::MinReady;

use super::{
    BACKENDS, Condition, Defect, FLOOR, SimFleet,
    check::{self, PoolUse},
};
use crate::sim::{World, micros, seeds};

/// A fault to inject into a running fleet.
type FleetFault = fn(&mut SimFleet, &mut World);

const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

/// The violation reported for a fleet of three with a defective balancer and an optional fault.
fn violation(defect: Defect, fault: Option<FleetFault>) -> String {
    let mut world = World::new(1);
    let nodes = 3;
    let zones = 1;
    let mut fleet = SimFleet::start_with_size(&mut world, nodes, zones, FLOOR);
    fleet.run(&mut world, secs(30));

    let defective_host = 1;
    fleet.inject_defect(defective_host, defect);
    if defect == Defect::NeverChecks {
        for host in 0..nodes {
            fleet.inject_defect(host, defect);
        }
    }

    let zone = 0;
    let hanging_backend = 0;
    let drained_backend = 1;
    fleet.conditions[zone][hanging_backend] = Condition::Hangs;

    // This connection to the drained backend outlasts those of the other balancers, whatever the
    // seed.
    let balancer = fleet.hosts[defective_host]
        .balancer
        .as_mut()
        .expect("the host has a balancer");
    balancer.connections[drained_backend].push(world.now + micros(secs(100)));

    // The connections of the other balancers end just after the fault.
    for other in [0, 2] {
        let balancer = fleet.hosts[other]
            .balancer
            .as_mut()
            .expect("the host has a balancer");
        balancer.connections[drained_backend] = vec![world.now + micros(secs(3))];
    }

    assert!(fleet.order_drain(&mut world, drained_backend));

    let outcome = catch_unwind(AssertUnwindSafe(|| {
        if let Some(fault) = fault {
            fleet.run(&mut world, secs(2));
            fault(&mut fleet, &mut world);
        }
        fleet.run(&mut world, secs(400));
    }));

    let panic = outcome.expect_err("a checker fires");
    panic.downcast_ref::<String>().cloned().unwrap_or_default()
}

/// The violation reported for a fleet of three in which only the first balancer still reaches the
/// backends. That balancer has the defect, if one is given.
fn survivor_violation(floor: MinReady, defect: Option<Defect>) -> Option<String> {
    let mut world = World::new(1);
    let nodes = 3;
    let zones = 1;
    let mut fleet = SimFleet::start_with_size(&mut world, nodes, zones, floor);

    for (index, host) in fleet.hosts.iter_mut().enumerate() {
        let balancer = host.balancer.as_mut().expect("the host has a balancer");
        let is_survivor = index == 0;
        host.cannot_reach_backends = !is_survivor;
        balancer.has_own_checks = !is_survivor || defect.is_some();

        // Withdraw the reports that the balancer has made on its assigned checks so far.
        let now = Duration::from_micros(world.now);
        for name in BACKENDS {
            balancer.tables.step(now, |fleet, effects| {
                fleet.health.withdraw(name, &mut effects.health)
            });
        }

        balancer.defect = if is_survivor { defect } else { None };
    }

    let outcome = catch_unwind(AssertUnwindSafe(|| fleet.run(&mut world, secs(60))));
    match outcome {
        Ok(()) => None,
        Err(panic) => panic.downcast_ref::<String>().cloned(),
    }
}

#[test]
fn the_floor_checker_fires_when_the_floor_is_disabled() {
    assert_eq!(survivor_violation(FLOOR, None), None);

    let violation = survivor_violation(MinReady::NONE, None);
    assert!(violation.unwrap().contains("below its floor"));

    let violation = survivor_violation(MinReady::NONE, Some(Defect::OverrulesOwnChecks));
    assert!(violation.unwrap().contains("than with the balancer alone"));
}

#[test]
fn the_floor_checkers_count_only_working_backends_and_failures_to_connect() {
    let pool = PoolUse {
        floor: 2,
        allowed: 3,
        used: 3,
        may_work: 1,
        ..PoolUse::default()
    };
    let after_order = PoolUse {
        has_drained_working: true,
        ..pool
    };
    assert!(check::orders_respect_floor(pool).is_ok());
    assert!(check::orders_respect_floor(after_order).is_err());

    let pool = PoolUse { used: 1, ..pool };
    let with_needlessly_unused = PoolUse {
        unused_without_reason: 1,
        ..pool
    };
    assert!(check::health_respects_floor(pool).is_ok());
    assert!(check::health_respects_floor(with_needlessly_unused).is_err());
}

#[test]
fn a_flow_may_have_two_owners_or_none_only_during_a_handover() {
    let entitled_for = secs(5);

    for (owners, is_receiver_owner) in [(2, true), (0, false)] {
        let results = [secs(1), secs(4)].map(|lasted| {
            check::flow_has_one_owner(owners, is_receiver_owner, entitled_for, lasted).is_ok()
        });
        assert_eq!(results, [true, false], "{owners} owners");
    }
}

#[test]
fn tables_stay_correct_through_restarts_pauses_partitions_and_deaths() {
    seeds(0..12, |world| {
        let mut fleet = SimFleet::start(world);
        fleet.start_events(world);

        fleet.run(world, secs(600));

        assert!(fleet.stats.faults > 0);
        assert!(fleet.stats.dead_backend_checks + fleet.stats.completed_drain_checks > 0);
    });
}

mod slow {
    use super::*;

    #[test]
    fn each_check_fires() {
        let pause_host: FleetFault = |fleet, world| fleet.pause(world, 1, secs(50));
        let crash_host: FleetFault = |fleet, world| world.crash(&fleet.hosts[2].id);
        let open_circuit: FleetFault = |fleet, world| fleet.open_circuit(world, 0, secs(30));

        for (defect, fault, expected) in [
            (
                Defect::IgnoresHealth,
                None,
                "it is in use, and was found dead",
            ),
            (
                Defect::SendsNothing,
                None,
                "it is out of use, and all have found it well",
            ),
            (Defect::NeverChecks, None, "nobody has checked it"),
            (
                Defect::HidesConnections,
                None,
                "it is drained, and a balancer that is there has",
            ),
            (
                Defect::HidesConnections,
                Some(pause_host),
                "it is drained, and a balancer that may come back has",
            ),
            (Defect::IsNeverDone, None, "it still drains"),
            (Defect::StealsFlows, None, "owners after"),
            (Defect::LosesFlows, None, "its flow is lost"),
            (Defect::MisroutesFlows, None, "its backend has changed"),
            (
                Defect::IgnoresMembership,
                Some(crash_host),
                "it has the part of a balancer that is gone",
            ),
            (
                Defect::IgnoresCircuits,
                Some(open_circuit),
                "a circuit is closed with",
            ),
            (
                Defect::NeverClosesCircuits,
                Some(open_circuit),
                "after its period",
            ),
        ] {
            let message = violation(defect, fault);
            assert!(message.contains(expected), "{defect:?}: {message}");
        }
    }

    /// Two checkers that disagree write in the same instant, and then the one that finds the
    /// backend healthy leaves.
    #[test]
    fn conflicting_reports_of_equal_versions_are_resolved() {
        let mut world = World::for_counting(952);
        let mut fleet = SimFleet::start(&mut world);
        fleet.start_events(&mut world);

        fleet.run(&mut world, secs(1_750));

        assert!(fleet.stats.dead_backend_checks > 0);
    }
}
