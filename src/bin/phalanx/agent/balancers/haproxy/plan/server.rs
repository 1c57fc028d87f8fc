//! Reconciles one server: its address, weight and state.
//!
//! phalanx sets a value once and reverts only values that it set. A manual change stays, and is
//! reported as a difference: see [`StateOwner`].
//!
//! If the fleet wants the state of a manual change at a restart, the agent treats that change as
//! its own from then on. A server from `add server` gets its order back immediately. Removing an
//! entry from the shared list restores the configured weight and address.
//!
//! An *order* is an operator's request to the fleet, such as a drain. A *verdict* is the fleet's
//! decision that a backend is unhealthy. A *slot* is a spare server that gets the address of a
//! backend from the fleet's shared list. A server's *row* is its line in `show servers state`. A
//! function that appends a command also updates the row, and the server's [`AppliedState`].

use std::{
    fmt,
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use tokio::time::Instant;

use crate::agent::{
    balancers::haproxy::{
        command::{ServerChange, SetServer},
        files::AppliedState,
        runtime_state::{AdminState, Row, Traffic},
    },
    clock,
};

/// The time after a state command during which a reload may still come up with the state from
/// before it.
const RELOAD_DURATION_MAX: Duration = Duration::from_secs(60);

/// The desired state of a server. `None` leaves a property to HAProxy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "independent properties")]
pub(super) struct DesiredServer {
    pub(super) is_slot: bool,
    pub(super) order: Option<AdminState>,
    /// `order` is for reasons of health.
    pub(super) is_verdict: bool,
    /// The server's open connections are to be ended.
    pub(super) is_closing: bool,
    pub(super) weight: Option<u32>,
    /// The weight is 0 only because the pool prefers its zone.
    pub(super) is_standing_by: bool,
    pub(super) address: Option<SocketAddr>,
}

impl DesiredServer {
    /// Whether an order, and not a verdict, takes the server out of service.
    pub(super) fn is_ordered_out(&self) -> bool {
        let is_out = self.order.is_some_and(|order| order != AdminState::Ready);
        is_out && !self.is_verdict
    }
}

#[derive(Default)]
pub(super) struct ManagedServer {
    pub(super) applied: AppliedState,
    pub(super) desired: Option<DesiredServer>,
    /// The state that the last command replaced, and when.
    replaced: Option<(AdminState, Instant)>,
    /// The server's requests so far. A server that has fewer now was deleted and added again.
    request_total: u64,
}

/// The party that has set a server's present state.
#[derive(Debug, PartialEq, Eq)]
enum StateOwner {
    /// The agent has set the state, or nobody has. The agent changes it as the fleet wants.
    Agent,
    /// The server's line says `disabled`. Were that adopted as an order, the order's end would
    /// switch the server on.
    Config,
    /// An operator is at least as strict as the fleet. Once that ends, the fleet's state applies.
    StrictOperator,
    /// An operator has undone the agent's state. That stays until the backend's desired state
    /// changes.
    LaxOperator,
}

enum PropertyAction<T> {
    Keep,
    Set(T),
    ReportDifference,
}

/// Decides on one property of a server. `applied` is the last value that phalanx set, and is
/// updated. `has_changed` means that there is a new reason to set the `desired` value.
fn reconcile_property<T: Copy + PartialEq + fmt::Debug>(
    current: T,
    desired: Option<T>,
    configured: T,
    applied: &mut Option<T>,
    has_changed: bool,
) -> PropertyAction<T> {
    let Some(desired) = desired else {
        let is_set_by_agent = *applied == Some(current);
        *applied = None;
        return if is_set_by_agent && configured != current {
            PropertyAction::Set(configured)
        } else {
            PropertyAction::Keep
        };
    };

    if desired == current {
        *applied = Some(desired);
        return PropertyAction::Keep;
    }

    if !has_changed {
        return PropertyAction::ReportDifference;
    }

    if applied.is_some_and(|applied| applied != current) {
        tracing::info!(
            has = ?current,
            wants = ?desired,
            "replacing a value in HAProxy that phalanx did not set"
        );
    }

    *applied = Some(desired);
    PropertyAction::Set(desired)
}

impl ManagedServer {
    pub(super) fn new(applied: AppliedState) -> Self {
        Self {
            applied,
            ..Self::default()
        }
    }

    /// Appends the commands for one server and returns its differences. `is_fresh_start` is true
    /// after a start of HAProxy or the agent.
    pub(super) fn reconcile(
        &mut self,
        row: &mut Row,
        traffic: Option<&Traffic>,
        desired: &DesiredServer,
        is_fresh_start: bool,
        commands: &mut Vec<SetServer>,
    ) -> Vec<String> {
        let request_total = traffic.map_or(0, |traffic| traffic.total);
        let is_added_again = request_total < self.request_total;
        let is_desired_state_new = self.desired.as_ref() != Some(desired);
        let has_changed = is_desired_state_new || is_fresh_start || is_added_again;
        self.request_total = request_total;
        self.desired = Some(desired.clone());

        // Both values describe the server as it was found, before any command.
        let owner = self.owner(row, desired, is_fresh_start);
        let is_restored_after_start = is_fresh_start && self.was_in_service();

        let mut differences = Vec::new();
        // The address is set before the state, so that no request goes to the old one.
        let address_difference = self.reconcile_address(row, desired, has_changed, commands);
        differences.extend(address_difference);

        // A check that was in progress may still undo the order. No operator has intended that, so
        // the order is repeated.
        let is_down = traffic.is_some_and(|traffic| traffic.is_down);
        let is_check_paused = self.reconcile_agent_check(row, desired, is_down, commands);
        let must_repeat_order = is_check_paused && desired.is_ordered_out();

        let must_set_weight = has_changed || (row.has_agent_check() && desired.weight == Some(0));
        let weight_difference = self.reconcile_weight(row, desired, must_set_weight, commands);
        differences.extend(weight_difference);

        match owner {
            StateOwner::Config => {}
            StateOwner::StrictOperator => {
                self.yield_to_operator();
                differences.push(describe_manual_state(row.admin_state()).into());
            }
            StateOwner::LaxOperator if !has_changed && !must_repeat_order => {
                differences.push(describe_manual_state(row.admin_state()).into());
            }
            StateOwner::LaxOperator | StateOwner::Agent => {
                self.apply_state(row, desired.order, is_restored_after_start, commands);
            }
        }

        self.update_start_flags(row, desired);
        differences
    }

    /// Whether the server had an address from the agent, and was not in maintenance. A new HAProxy
    /// would have assumed such a server to be healthy, had it been able to restore the address.
    fn was_in_service(&self) -> bool {
        self.applied.address.is_some() && self.applied.order != Some(AdminState::Maint)
    }

    /// Appends the command for a server's address, and returns the difference if there is one.
    fn reconcile_address(
        &mut self,
        row: &mut Row,
        desired: &DesiredServer,
        has_changed: bool,
        commands: &mut Vec<SetServer>,
    ) -> Option<String> {
        let current = row.address()?;
        let applied = &mut self.applied;

        // After a restart, a server without a host name has its configured IP address and the saved
        // port.
        let has_applied_port = applied
            .address
            .is_some_and(|address| address.port() == current.port());
        let has_restarted_with_saved_port = applied.awaits_address && has_applied_port;
        if desired.address.is_none() && has_restarted_with_saved_port {
            applied.address = Some(current);
        }

        // A free slot is in maintenance, wherever it points.
        let configured = if desired.is_slot {
            current
        } else {
            applied.configured.unwrap_or(current)
        };

        let action = reconcile_property(
            current,
            desired.address,
            configured,
            &mut applied.address,
            has_changed,
        );
        let difference = match action {
            PropertyAction::Keep => None,
            PropertyAction::Set(address) => {
                commands.push(ServerChange::Address(address).apply_to(row));
                applied.configured = applied.configured.or(Some(current));
                None
            }
            PropertyAction::ReportDifference => Some(format!("is at {current}")),
        };

        let is_filled_slot = desired.is_slot && applied.address.is_some();
        if is_filled_slot && row.host_name().is_some() {
            // A slot needs its row in the state file, wherever it pointed before.
            applied.configured = Some(SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)));
        }
        if applied.address.is_none() && !desired.is_slot {
            applied.configured = None;
        }

        difference
    }

    /// Switches the server's `agent-check` off while an order or a weight of 0 keeps it out, because
    /// the answer `ready` or a percentage would end that. Returns whether it is to be off.
    fn reconcile_agent_check(
        &mut self,
        row: &mut Row,
        desired: &DesiredServer,
        is_down: bool,
        commands: &mut Vec<SetServer>,
    ) -> bool {
        // A server that the check has taken out can return only by the check's next answer.
        let is_in_service = row.admin_state() == AdminState::Ready && !is_down;
        let is_weightless = desired.weight == Some(0) && is_in_service;

        let is_kept_out = desired.is_ordered_out() || is_weightless;
        let should_pause = row.has_agent_check() && is_kept_out;
        let was_paused = self.applied.pauses_agent_check;
        let is_on = row.is_agent_check_on();

        let should_resume = row.has_agent_check() && was_paused && !is_kept_out;
        if should_pause && is_on {
            commands.push(ServerChange::AgentCheck(false).apply_to(row));
        } else if should_resume && !is_on {
            commands.push(ServerChange::AgentCheck(true).apply_to(row));
        }

        // A check that was already off for another reason is not the agent's to switch on again.
        self.applied.pauses_agent_check = should_pause && (is_on || was_paused);
        should_pause
    }

    /// Appends the command for a server's weight, and returns the difference if there is one.
    fn reconcile_weight(
        &mut self,
        row: &mut Row,
        desired: &DesiredServer,
        has_changed: bool,
        commands: &mut Vec<SetServer>,
    ) -> Option<String> {
        let action = reconcile_property(
            row.weight,
            desired.weight,
            row.initial_weight,
            &mut self.applied.weight,
            has_changed,
        );

        match action {
            PropertyAction::Keep => None,
            PropertyAction::Set(weight) => {
                commands.push(ServerChange::Weight(weight).apply_to(row));
                None
            }
            PropertyAction::ReportDifference => Some(format!("has the weight {}", row.weight)),
        }
    }

    /// Forgets the agent's state. Otherwise the end of the operator's state would look as if the
    /// operator had undone it.
    fn yield_to_operator(&mut self) {
        if self.applied.order.is_some() {
            self.applied.order = Some(AdminState::Ready);
        }
        self.replaced = None;
    }

    /// Records whether the server's state is for reasons of health, and whether the state file must
    /// keep it in maintenance.
    fn update_start_flags(&mut self, row: &Row, desired: &DesiredServer) {
        self.applied.is_verdict = desired.is_verdict && self.applied.order == desired.order;

        let starts_in_maintenance =
            row.admin_state() == AdminState::Maint && !self.applied.is_verdict;
        self.applied.awaits_address =
            self.would_start_at_wrong_address(row) && !starts_in_maintenance;
    }

    /// Whether a restart would lose the applied address. HAProxy restores the IP address only of a
    /// server that has a host name.
    fn would_start_at_wrong_address(&self, row: &Row) -> bool {
        let Some(applied_address) = self.applied.address else {
            return false;
        };

        let Some(configured) = self.applied.configured else {
            return self.applied.awaits_address;
        };

        applied_address.ip() != configured.ip() && row.host_name().is_none()
    }

    /// Determines who has set the server's present state.
    fn owner(&self, row: &Row, desired: &DesiredServer, is_fresh_start: bool) -> StateOwner {
        let current = row.admin_state();
        let applied = &self.applied;
        let desired_state = desired.order.unwrap_or_default();
        let is_maint = current == AdminState::Maint;

        let is_disabled_by_config = is_maint && row.is_disabled() && applied.order.is_none();
        if is_disabled_by_config && !desired.is_slot {
            return StateOwner::Config;
        }

        let last_applied_state = applied.order.unwrap_or_default();
        if last_applied_state == current {
            return StateOwner::Agent;
        }

        // After a start, the state may be from the state file, or from a command that was never
        // recorded.
        let is_replaced_state = self.replaced.is_some_and(|(state, replaced_at)| {
            state == current && replaced_at.elapsed() < RELOAD_DURATION_MAX
        });
        let is_from_state_file = is_maint && (applied.awaits_address || applied.avoids_warning);
        let may_be_from_agent = is_replaced_state || current == desired_state || is_from_state_file;
        if is_fresh_start && may_be_from_agent {
            return StateOwner::Agent;
        }

        // A state that was set for a slot's previous backend, or for a free slot, does not apply to
        // the next backend.
        let has_desired_address =
            applied.address == desired.address && row.address() == desired.address;
        let is_same_backend = !desired.is_slot || has_desired_address;
        let is_strict_enough = current != AdminState::Ready && current >= desired_state;
        if is_same_backend && is_strict_enough {
            StateOwner::StrictOperator
        } else {
            StateOwner::LaxOperator
        }
    }

    /// Records the `order` as applied, and appends the commands that lead to its state. Remembers
    /// the state that they replace.
    fn apply_state(
        &mut self,
        row: &mut Row,
        order: Option<AdminState>,
        is_restored_after_start: bool,
        commands: &mut Vec<SetServer>,
    ) {
        self.applied.order = order;
        let desired_state = order.unwrap_or_default();
        if row.admin_state() == desired_state {
            return;
        }

        self.replaced = Some((row.admin_state(), clock::now()));

        // HAProxy assumes that a server that leaves maintenance is healthy, even a replica in a
        // section of primaries.
        let leaves_maintenance = row.admin_state() == AdminState::Maint;
        let must_pass_check = row.has_checks() && !is_restored_after_start;
        if leaves_maintenance && must_pass_check {
            commands.push(ServerChange::State(AdminState::Drain).apply_to(row));
            commands.push(ServerChange::Unchecked.apply_to(row));
        }

        if row.admin_state() != desired_state {
            commands.push(ServerChange::State(desired_state).apply_to(row));
        }
    }
}

const fn describe_manual_state(state: AdminState) -> &'static str {
    match state {
        AdminState::Ready => "takes requests",
        AdminState::Drain => "is drained by hand",
        AdminState::Maint => "is in maintenance by hand",
    }
}
