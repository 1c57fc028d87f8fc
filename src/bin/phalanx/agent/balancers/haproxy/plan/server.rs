//! Reconciles one server: its address, weight and state.
//!
//! phalanx sets a value once and reverts only values that it set. A manual change stays, and is
//! shown as a difference: see [`StateOwner`].
//!
//! If the fleet wants the state of a manual change at a restart, the agent treats that change as
//! its own from then on. A server from `add server` gets its order back at once. Removing an entry
//! from the shared list restores the configured weight and address.

use std::{
    fmt,
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use tokio::time::Instant;

use crate::agent::{
    balancers::haproxy::{
        command::{ServerChange, SetServer},
        files::Notes,
        report::{AdminState, Row},
    },
    clock,
};

/// For this long after a state command, a reload may still come up with the state from before it.
const RELOAD_MAX: Duration = Duration::from_secs(60);

/// The desired state of a server. `None` leaves a property to HAProxy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct DesiredServer {
    pub(super) is_slot: bool,
    pub(super) order: Option<AdminState>,
    /// `order` is for reasons of health.
    pub(super) is_verdict: bool,
    /// The server's open connections are to be ended.
    pub(super) is_closing: bool,
    pub(super) weight: Option<u32>,
    pub(super) address: Option<SocketAddr>,
}

#[derive(Default)]
pub(super) struct ManagedServer {
    pub(super) gave: Notes,
    pub(super) wish: Option<DesiredServer>,
    /// The state that the last command replaced, and when.
    replaced: Option<(AdminState, Instant)>,
    /// The server's requests so far. A server that has fewer now was deleted and added again.
    total: u64,
}

/// The party that has set a server's present state.
#[derive(Debug, PartialEq, Eq)]
enum StateOwner {
    /// The agent has set the state, or nobody has. The agent changes it as the fleet wants.
    Agent,
    /// The server's line says `disabled`. Were that adopted as an order, the order's end would
    /// switch the server on.
    Line,
    /// An operator is at least as strict as the fleet. Once that ends, the fleet's state applies.
    StrictOperator,
    /// An operator has undone the agent's state. That stays until the fleet has news of the
    /// backend.
    LaxOperator,
}

enum Step<T> {
    Keep,
    Give(T),
    Differ,
}

/// Decides on one property: `has` is its value, `gave` the last value phalanx set, `own` the
/// configured value.
fn step<T: Copy + PartialEq + fmt::Debug>(
    has: T,
    wants: Option<T>,
    own: T,
    gave: &mut Option<T>,
    is_news: bool,
) -> Step<T> {
    let Some(wants) = wants else {
        let is_ours = *gave == Some(has);
        *gave = None;
        return if is_ours && own != has {
            Step::Give(own)
        } else {
            Step::Keep
        };
    };
    if wants == has {
        *gave = Some(wants);
        return Step::Keep;
    }
    if !is_news {
        return Step::Differ;
    }
    if gave.is_some_and(|gave| gave != has) {
        tracing::info!(
            ?has,
            ?wants,
            "replacing a value in HAProxy that phalanx did not set"
        );
    }
    *gave = Some(wants);
    Step::Give(wants)
}

impl ManagedServer {
    pub(super) fn new(gave: Notes) -> Self {
        Self {
            gave,
            ..Self::default()
        }
    }

    /// Appends the commands for one server and returns its differences. `is_new` after a start of
    /// HAProxy or the agent.
    pub(super) fn settle(
        &mut self,
        row: &mut Row,
        total: u64,
        wish: &DesiredServer,
        is_new: bool,
        out: &mut Vec<SetServer>,
    ) -> Vec<String> {
        let is_added_again = total < self.total;
        let has_new_wish = self.wish.as_ref() != Some(wish);
        let is_news = has_new_wish || is_new || is_added_again;
        self.total = total;
        self.wish = Some(wish.clone());

        // Both questions are about the server as it was found, before any command.
        let owner = self.owner(row, wish, is_new);
        let is_restored = is_new && self.was_in_service();

        let mut differences = Vec::new();
        // The address before the state, so that no request goes to the old one.
        differences.extend(self.settle_address(row, wish, is_news, out));
        // A check that was under way may still undo the order. That is no operator's wish, so the
        // order is repeated.
        let is_repeated = self.settle_agent_check(row, wish, out);
        differences.extend(self.settle_weight(row, wish, is_news, out));
        match owner {
            StateOwner::Line => {}
            StateOwner::StrictOperator => {
                self.yield_to_operator();
                differences.push(by_hand(row.order()).into());
            }
            StateOwner::LaxOperator if !is_news && !is_repeated => {
                differences.push(by_hand(row.order()).into());
            }
            StateOwner::LaxOperator | StateOwner::Agent => {
                self.give_state(row, wish.order, is_restored, out);
            }
        }
        self.note_for_next_start(row, wish);
        differences
    }

    /// Whether the server had an address from the agent, and was not in maintenance. An HAProxy
    /// that has just started would take such a server for healthy, if only it had been able to
    /// restore it.
    fn was_in_service(&self) -> bool {
        self.gave.address.is_some() && self.gave.order != Some(AdminState::Maint)
    }

    /// Appends the command for a server's address, and returns the difference if there is one.
    fn settle_address(
        &mut self,
        row: &mut Row,
        wish: &DesiredServer,
        is_news: bool,
        out: &mut Vec<SetServer>,
    ) -> Option<String> {
        let has = row.address()?;
        let gave = &mut self.gave;
        // After a restart, a server without a host name has its configured IP address and the saved
        // port.
        if wish.address.is_none()
            && gave.is_held
            && gave.address.is_some_and(|gave| gave.port() == has.port())
        {
            gave.address = Some(has);
        }
        // A free slot is in maintenance, wherever it points.
        let own = if wish.is_slot {
            has
        } else {
            gave.configured.unwrap_or(has)
        };
        let difference = match step(has, wish.address, own, &mut gave.address, is_news) {
            Step::Keep => None,
            Step::Give(address) => {
                out.push(ServerChange::Address(address).apply_to(row));
                gave.configured.get_or_insert(has);
                None
            }
            Step::Differ => Some(format!("is at {has}")),
        };
        if wish.is_slot && gave.address.is_some() && row.host_name().is_some() {
            // A slot needs its row, wherever it pointed before.
            gave.configured = Some((Ipv4Addr::UNSPECIFIED, 0).into());
        }
        if gave.address.is_none() && !wish.is_slot {
            gave.configured = None;
        }
        difference
    }

    /// Switches the server's `agent-check` off while an order keeps it out, because the answer
    /// `ready` would end that. Returns whether it is to be off.
    fn settle_agent_check(
        &mut self,
        row: &mut Row,
        wish: &DesiredServer,
        out: &mut Vec<SetServer>,
    ) -> bool {
        let is_paused = row.has_agent_check()
            && !wish.is_verdict
            && wish.order.is_some_and(|order| order != AdminState::Ready);
        let is_on = row.is_agent_check_on();
        let was_paused = self.gave.pauses_agent_check;
        if (is_paused && is_on) || (!is_paused && was_paused && !is_on && row.has_agent_check()) {
            out.push(ServerChange::AgentCheck(!is_paused).apply_to(row));
        }
        self.gave.pauses_agent_check = is_paused && (is_on || was_paused);
        is_paused
    }

    /// Appends the command for a server's weight, and returns the difference if there is one.
    fn settle_weight(
        &mut self,
        row: &mut Row,
        wish: &DesiredServer,
        is_news: bool,
        out: &mut Vec<SetServer>,
    ) -> Option<String> {
        match step(
            row.weight,
            wish.weight,
            row.initial_weight,
            &mut self.gave.weight,
            is_news,
        ) {
            Step::Keep => None,
            Step::Give(weight) => {
                out.push(ServerChange::Weight(weight).apply_to(row));
                None
            }
            Step::Differ => Some(format!("has the weight {}", row.weight)),
        }
    }

    /// Forgets the agent's state. Otherwise the end of the operator's state would look as if the
    /// operator had undone it.
    fn yield_to_operator(&mut self) {
        if self.gave.order.is_some() {
            self.gave.order = Some(AdminState::Ready);
        }
        self.replaced = None;
    }

    /// Notes whether the server's state is for reasons of health, and whether the state file must
    /// hold it in maintenance.
    fn note_for_next_start(&mut self, row: &Row, wish: &DesiredServer) {
        self.gave.is_verdict = wish.is_verdict && self.gave.order == wish.order;
        let starts_in_maintenance = row.order() == AdminState::Maint && !self.gave.is_verdict;
        self.gave.is_held = self.would_start_at_wrong_address(row) && !starts_in_maintenance;
    }

    /// HAProxy restores the IP address only of a server that has a host name.
    fn would_start_at_wrong_address(&self, row: &Row) -> bool {
        let Some(given) = self.gave.address else {
            return false;
        };
        let Some(configured) = self.gave.configured else {
            return self.gave.is_held;
        };
        given.ip() != configured.ip() && row.host_name().is_none()
    }

    fn owner(&self, row: &Row, wish: &DesiredServer, is_new: bool) -> StateOwner {
        let has = row.order();
        let gave = &self.gave;
        let wants = wish.order.unwrap_or_default();
        let is_maint = has == AdminState::Maint;
        if is_maint && row.is_disabled() && !wish.is_slot && gave.order.is_none() {
            return StateOwner::Line;
        }
        if gave.order.unwrap_or_default() == has {
            return StateOwner::Agent;
        }
        // After a start, the state may be from the state file, or from a command whose note was
        // lost.
        let is_back = self
            .replaced
            .is_some_and(|(state, at)| state == has && at.elapsed() < RELOAD_MAX);
        if is_new
            && (is_back || has == wants || (is_maint && (gave.is_held || gave.avoids_warning)))
        {
            return StateOwner::Agent;
        }
        // The state of a slot's previous backend, or of none, does not bind the next.
        let is_placed =
            !wish.is_slot || (gave.address == wish.address && row.address() == wish.address);
        if is_placed && has != AdminState::Ready && has >= wants {
            StateOwner::StrictOperator
        } else {
            StateOwner::LaxOperator
        }
    }

    fn give_state(
        &mut self,
        row: &mut Row,
        order: Option<AdminState>,
        is_restored: bool,
        out: &mut Vec<SetServer>,
    ) {
        self.gave.order = order;
        let wants = order.unwrap_or_default();
        if row.order() == wants {
            return;
        }
        self.replaced = Some((row.order(), clock::now()));
        // HAProxy takes a server that leaves maintenance for healthy, even a replica in a section
        // of primaries.
        if row.order() == AdminState::Maint && row.has_checks() && !is_restored {
            out.push(ServerChange::State(AdminState::Drain).apply_to(row));
            out.push(ServerChange::Unchecked.apply_to(row));
        }
        if row.order() != wants {
            out.push(ServerChange::State(wants).apply_to(row));
        }
    }
}

const fn by_hand(state: AdminState) -> &'static str {
    match state {
        AdminState::Ready => "takes requests",
        AdminState::Drain => "is drained by hand",
        AdminState::Maint => "is in maintenance by hand",
    }
}
