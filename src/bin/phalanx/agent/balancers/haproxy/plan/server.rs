//! Reconciles one server: its address, weight and state.
//!
//! phalanx sets a value once and reverts only values that it set. A manual change stays, and is shown as a
//! difference, until the fleet's state of that backend changes. A restart keeps only stricter manual states.

use std::{
    fmt,
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use tokio::time::Instant;

use crate::agent::{
    balancers::haproxy::{
        files::Notes,
        report::{AdminState, Row, ServerId, Traffic},
    },
    clock,
};

/// The longest wait of a backend in a new slot for HAProxy's first check of it.
const FIRST_CHECK: Duration = Duration::from_secs(10);
/// For this many polls after a state command, a reload may still come up with the state from before it.
const RACE_POLLS: u8 = 200;

/// A runtime command. Contains only HAProxy's own names and numbers, so user text cannot inject commands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in super::super) enum SetServer {
    State(ServerId, AdminState),
    Weight(ServerId, u32),
    Address(ServerId, SocketAddr),
    /// Switches the server's `agent-check` on or off.
    AgentCheck(ServerId, bool),
    /// Ends the server's connections.
    Close(ServerId),
}

impl SetServer {
    pub(in super::super) const fn place(&self) -> &ServerId {
        let (Self::State(place, _)
        | Self::Weight(place, _)
        | Self::Address(place, _)
        | Self::AgentCheck(place, _)
        | Self::Close(place)) = self;
        place
    }

    pub(in super::super) fn is_in_effect(&self, row: &Row) -> bool {
        match self {
            Self::State(_, order) => row.order() == *order,
            Self::Weight(_, weight) => row.weight() == *weight,
            Self::Address(_, address) => row.address() == Some(*address),
            Self::AgentCheck(_, is_on) => row.is_agent_check_on() == *is_on,
            Self::Close(_) => true,
        }
    }
}

impl fmt::Display for SetServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (pool, server) = self.place();
        match self {
            Self::State(_, order) => write!(f, "set server {pool}/{server} state {}", order.word()),
            Self::Weight(_, weight) => write!(f, "set server {pool}/{server} weight {weight}"),
            Self::Address(_, at) => {
                write!(f, "set server {pool}/{server} addr {} port {}", at.ip(), at.port())
            }
            Self::AgentCheck(_, true) => write!(f, "enable agent {pool}/{server}"),
            Self::AgentCheck(_, false) => write!(f, "disable agent {pool}/{server}"),
            Self::Close(_) => write!(f, "shutdown sessions server {pool}/{server}"),
        }
    }
}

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

#[derive(Clone, Debug, Default)]
pub(super) struct ManagedServer {
    pub(super) gave: Notes,
    /// Since when a backend in this slot has waited for its first check.
    tried_since: Option<Instant>,
    pub(super) wish: Option<DesiredServer>,
    /// The state that the last command replaced, and the polls left in which it may come back.
    replaced: Option<(AdminState, u8)>,
}

enum Step<T> {
    Keep,
    Give(T),
    Differ,
}

/// Decides on one property: `has` is its value, `gave` the last value phalanx set, `own` the configured value.
fn step<T: Copy + PartialEq + fmt::Debug>(
    has: T,
    wants: Option<T>,
    own: T,
    gave: &mut Option<T>,
    is_news: bool,
) -> Step<T> {
    match wants {
        Some(wants) if wants == has => {
            *gave = wants.into();
            Step::Keep
        }
        Some(wants) if is_news => {
            if gave.is_some_and(|gave| gave != has) {
                tracing::info!(?has, ?wants, "replacing a value in HAProxy that phalanx did not set");
            }
            *gave = wants.into();
            Step::Give(wants)
        }
        Some(_) => Step::Differ,
        None if gave.take().is_some_and(|gave| gave == has) && own != has => Step::Give(own),
        None => Step::Keep,
    }
}

impl ManagedServer {
    pub(super) fn new(gave: Notes) -> Self {
        Self { gave, ..Self::default() }
    }

    /// Advances the wait of a new slot for its first check, and returns whether it goes on.
    pub(super) fn advance_trial(&mut self, row: &Row, traffic: &Traffic, may_wait: bool) -> bool {
        if self.gave.address.is_none() && row.order() == AdminState::Maint {
            self.tried_since = Some(clock::now());
        }
        let is_checked = row.order() == AdminState::Drain && (traffic.has_passed || traffic.is_down);
        self.tried_since =
            self.tried_since.filter(|since| may_wait && !is_checked && since.elapsed() < FIRST_CHECK);
        self.tried_since.is_some()
    }

    /// Appends the command for a server's address, and returns the difference if there is one.
    fn settle_address(
        &mut self,
        row: &mut Row,
        wish: &DesiredServer,
        is_news: bool,
        out: &mut Vec<SetServer>,
    ) -> Option<String> {
        let (has, gave) = (row.address()?, &mut self.gave);
        // After a restart, a server without a host name has its configured IP address and the saved port.
        if wish.address.is_none()
            && gave.is_held
            && gave.address.is_some_and(|gave| gave.port() == has.port())
        {
            gave.address = Some(has);
        }
        // A free slot is in maintenance, wherever it points.
        let own = gave.configured.filter(|_| !wish.is_slot).unwrap_or(has);
        let difference = match step(has, wish.address, own, &mut gave.address, is_news) {
            Step::Keep => None,
            Step::Give(address) => {
                out.push(SetServer::Address(row.place(), address));
                row.set_address(address);
                gave.configured.get_or_insert(has);
                None
            }
            Step::Differ => Some(format!("is at {has}")),
        };
        if wish.is_slot && gave.address.is_some() && row.host_name().is_some() {
            gave.configured = Some((Ipv4Addr::UNSPECIFIED, 0).into()); // a slot needs its row, wherever it pointed before
        }
        gave.configured = gave.configured.filter(|_| gave.address.is_some() || wish.is_slot);
        difference
    }

    /// Switches the server's `agent-check` off while an order keeps it out, because the answer `ready` would end that.
    /// Returns whether it is to be off.
    fn settle_agent_check(&mut self, row: &mut Row, wish: &DesiredServer, out: &mut Vec<SetServer>) -> bool {
        let is_paused = row.has_agent_check()
            && !wish.is_verdict
            && wish.order.is_some_and(|order| order != AdminState::Ready);
        let (is_on, was_paused) = (row.is_agent_check_on(), self.gave.pauses_agent_check);
        if (is_paused && is_on) || (!is_paused && was_paused && !is_on && row.has_agent_check()) {
            out.push(SetServer::AgentCheck(row.place(), !is_paused));
            row.set_agent_check(!is_paused);
        }
        self.gave.pauses_agent_check = is_paused && (is_on || was_paused);
        is_paused
    }

    /// Appends the commands for one server and returns its differences.
    pub(super) fn settle(
        &mut self,
        row: &mut Row,
        wish: &DesiredServer,
        is_new: bool,
        out: &mut Vec<SetServer>,
    ) -> Vec<String> {
        let is_news = self.wish.replace(wish.clone()).as_ref() != Some(wish) || is_new;
        let is_placed = self.gave.address == wish.address && row.address() == wish.address;
        // The address before the state, so that no request goes to the old one.
        let mut differences = Vec::from_iter(self.settle_address(row, wish, is_news, out));
        // A check that was under way may still undo the order. That is no operator's wish, so the order is repeated.
        let is_repeated = self.settle_agent_check(row, wish, out);
        let (place, gave) = (row.place(), &mut self.gave);

        let (has, own) = (row.weight(), row.initial_weight());
        match step(has, wish.weight, own, &mut gave.weight, is_news) {
            Step::Keep => {}
            Step::Give(weight) => {
                out.push(SetServer::Weight(place.clone(), weight));
                row.set_weight(weight);
            }
            Step::Differ => differences.push(format!("has the weight {has}")),
        }

        let has = row.order();
        let is_back = self.replaced.take_if(|(state, _)| *state == has).is_some();
        self.replaced = self.replaced.and_then(|(state, polls)| Some((state, polls.checked_sub(1)?)));
        if is_new && (is_back || has == AdminState::Maint && gave.is_held) {
            gave.order = Some(has); // from the state file or a lost command, not from an operator
        }
        let text = match has {
            AdminState::Ready => "takes requests",
            AdminState::Drain => "is drained by hand",
            AdminState::Maint => "is in maintenance by hand",
        };
        // A slot that was just assigned is in maintenance by its configuration.
        let is_by_hand = gave.order != Some(has) && (is_placed || !wish.is_slot);
        // An equal state is adopted only after a restart, when the note of phalanx's own command may be lost.
        let is_equal = !is_new && has != AdminState::Ready && wish.order == Some(has);
        if !wish.is_slot
            && row.configured_order() == AdminState::Maint
            && has == AdminState::Maint
            && gave.order.is_none()
        {
            // Its line says `disabled`. Were that adopted as an order, the order's end would switch the server on.
        } else if is_by_hand && (is_equal || has > wish.order.unwrap_or_default()) {
            differences.push(text.into()); // the operator is at least as strict as the fleet
        } else {
            match step(has, wish.order, AdminState::Ready, &mut gave.order, is_news || is_repeated) {
                Step::Keep => {}
                Step::Give(order) => {
                    out.push(SetServer::State(place, order));
                    row.set_order(order);
                    self.replaced = Some((has, RACE_POLLS));
                }
                Step::Differ => differences.push(text.into()),
            }
        }
        gave.is_verdict = wish.is_verdict && gave.order == wish.order;
        let is_moved = match (gave.address, gave.configured) {
            (Some(address), Some(configured)) => address.ip() != configured.ip() && row.host_name().is_none(),
            (address, _) => address.is_some() && gave.is_held,
        };
        gave.is_held = is_moved && (row.order() != AdminState::Maint || gave.is_verdict);
        differences
    }
}
