//! The invariants of a fleet's tables. Each has a test in which it fires.

use std::{net::SocketAddr, time::Duration};

use phalanx_lb::lb::live_nodes::ABSENCE_TIMEOUT;

use super::balancer::CHECK_INTERVAL;

/// The time limit for detecting a change. It covers a check and its timeout, another interval for a
/// balancer that reports only changes, and network delay.
pub(crate) const DETECTION_TIMEOUT: Duration = Duration::from_secs(15);
/// The time limit for replacing a vanished checker: 10 s to find a successor, and then a check and
/// its report.
pub(crate) const REPLACEMENT_TIMEOUT: Duration =
    DETECTION_TIMEOUT.saturating_add(Duration::from_secs(10));
/// The time limit for some node to check a backend, after which its last verdict expires.
pub(crate) const CHECK_TIMEOUT: Duration = ABSENCE_TIMEOUT;
/// The time limit for the connections of a reachable balancer to become known.
pub(crate) const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(5);
/// The time limit for an idle drain without faults. Balancers without the backend take a minute,
/// and so do those that left with connections.
pub(crate) const DRAIN_TIMEOUT: Duration = Duration::from_secs(180);
/// The maximum time for which a connection may have two owners, or none.
pub(crate) const DOUBLE_OWNER_TIMEOUT: Duration = Duration::from_secs(3);
/// The time limit for a death to become certain. A node that loses all peers simultaneously needs
/// 46 s to declare them dead, and then treats their deaths as uncertain for a minute.
pub(crate) const CERTAIN_DEATH_TIMEOUT: Duration = Duration::from_secs(120);

/// A balancer must follow a result on which all live checkers agree, within one interval of checks.
pub(crate) fn follows_verdict(
    is_in_use: bool,
    dead_for: Option<Duration>,
    healthy_for: Option<Duration>,
) -> Result<(), String> {
    let is_overdue = |elapsed: Duration| elapsed > CHECK_INTERVAL;

    if let Some(elapsed) = dead_for
        && is_in_use
        && is_overdue(elapsed)
    {
        return Err(format!("it is in use, and was found dead {elapsed:?} ago"));
    }

    if let Some(elapsed) = healthy_for
        && !is_in_use
        && is_overdue(elapsed)
    {
        return Err(format!(
            "it is out of use, and all have found it well for {elapsed:?}"
        ));
    }

    Ok(())
}

/// One pool at one balancer, in numbers of backends.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PoolUse {
    /// The minimum number of backends that must stay in use.
    pub(crate) floor: usize,
    /// The backends that no applied drain order excludes.
    pub(crate) allowed: usize,
    pub(crate) used: usize,
    /// The allowed backends that are unused, although the balancer has not failed to connect to
    /// them. For a balancer with checks of its own, only the backends that pass them count.
    pub(crate) unused_without_reason: usize,
    /// Whether the balancer has applied an order to a working backend since the invariants were
    /// last checked.
    pub(crate) has_drained_working: bool,
    /// The allowed backends that were not failing at both of the last two checks of the invariants.
    pub(crate) may_work: usize,
}

/// No order may leave fewer working backends than the floor.
pub(crate) fn orders_respect_floor(pool: PoolUse) -> Result<(), String> {
    if pool.has_drained_working && pool.may_work < pool.floor {
        return Err(format!("an order has taken it below its floor: {pool:?}"));
    }

    Ok(())
}

/// Health verdicts may take a pool below its floor only by excluding backends to which the balancer
/// cannot connect. They must never empty the pool.
pub(crate) fn health_respects_floor(pool: PoolUse) -> Result<(), String> {
    let PoolUse {
        floor,
        allowed,
        used,
        unused_without_reason,
        ..
    } = pool;

    let is_empty = used == 0 && allowed > 0;
    let is_needlessly_below_floor = used < floor && unused_without_reason > 0;
    if is_empty || is_needlessly_below_floor {
        return Err(format!("it is below its floor: {pool:?}"));
    }

    Ok(())
}

/// A balancer with checks of its own must use every backend that it would use alone, except for
/// orders.
pub(crate) fn own_checks_prevail(pool: PoolUse) -> Result<(), String> {
    if pool.allowed < pool.floor || pool.unused_without_reason > 0 {
        return Err(format!(
            "it is worse off than with the balancer alone: {pool:?}"
        ));
    }

    Ok(())
}

/// A backend that some balancer has must have a checker.
pub(crate) fn backend_has_checker(unchecked_for: Duration) -> Result<(), String> {
    if unchecked_for > CHECK_TIMEOUT {
        return Err(format!("nobody has checked it for {unchecked_for:?}"));
    }

    Ok(())
}

/// A drain must not be complete while a balancer that is reachable, or may come back, has
/// connections.
pub(crate) fn drain_waits_for_connections(
    open: usize,
    is_reachable: bool,
    has_left: bool,
    path_age: Duration,
) -> Result<(), String> {
    let must_wait = if is_reachable {
        path_age > PROPAGATION_TIMEOUT
    } else {
        !has_left || path_age < ABSENCE_TIMEOUT
    };

    if open > 0 && must_wait {
        let reachability = if is_reachable {
            "is there"
        } else {
            "may come back"
        };

        return Err(format!(
            "it is drained, and a balancer that {reachability} has {open} connections there"
        ));
    }

    Ok(())
}

/// A drain without connections must end.
pub(crate) fn idle_drain_completes(idle_for: Duration) -> Result<(), String> {
    if idle_for > DRAIN_TIMEOUT {
        return Err(format!(
            "it still drains, after {idle_for:?} without a connection"
        ));
    }

    Ok(())
}

/// A balancer must send a flow to its backend, unless the flow has been idle for its time to live.
/// `idle_for` counts from the last packet of which this balancer must have learnt.
pub(crate) fn flow_keeps_its_backend(
    backend: SocketAddr,
    routed_to: Option<SocketAddr>,
    idle_for: Duration,
    ttl: Duration,
) -> Result<(), String> {
    if idle_for >= ttl || routed_to == Some(backend) {
        return Ok(());
    }

    match routed_to {
        Some(other) => Err(format!("its backend has changed from {backend} to {other}")),
        None => Err(format!("its flow is lost {idle_for:?} after a packet")),
    }
}

/// A connection must have one owner: the balancer that gets its packets, unless that has just
/// yielded it. Two own it while a claim travels, so `unchanged_for` says how long it has had no
/// owner, one, or several. `entitled_for` counts from when the receiver may take it.
pub(crate) fn flow_has_one_owner(
    owners: usize,
    is_receiver_owner: bool,
    entitled_for: Duration,
    unchanged_for: Duration,
) -> Result<(), String> {
    let has_wrong_count = owners != 1 && unchanged_for.min(entitled_for) > DOUBLE_OWNER_TIMEOUT;
    let has_wrong_owner = !is_receiver_owner && entitled_for > PROPAGATION_TIMEOUT;

    if has_wrong_count || has_wrong_owner {
        return Err(format!(
            "it has {owners} owners after {entitled_for:?}, the one that gets its packets among them: {is_receiver_owner}"
        ));
    }

    Ok(())
}

/// A sum must not include a balancer whose death is certain.
pub(crate) fn sum_excludes_dead_balancer(dead_for: Duration) -> Result<(), String> {
    if dead_for > CERTAIN_DEATH_TIMEOUT {
        return Err(format!(
            "it has the part of a balancer that is gone for {dead_for:?}"
        ));
    }

    Ok(())
}

/// A circuit must close when its period ends.
pub(crate) fn circuit_closes_on_time(overdue: Duration) -> Result<(), String> {
    if overdue > PROPAGATION_TIMEOUT {
        return Err(format!("a circuit is open {overdue:?} after its period"));
    }

    Ok(())
}

/// A circuit that a balancer has seen, or had time to see, must stay open whatever happens to the
/// balancer that opened it.
pub(crate) fn circuit_stays_open(is_known: bool, remaining: Duration) -> Result<(), String> {
    if is_known && remaining > Duration::from_secs(1) {
        return Err(format!(
            "a circuit is closed with {remaining:?} of its period left"
        ));
    }

    Ok(())
}
