//! The runtime commands that the agent sends to HAProxy. Does no I/O.
//!
//! A server's *row* is its line in `show servers state`.

use std::{fmt, net::SocketAddr};

use super::runtime_state::{AdminState, Row, ServerId};

/// A runtime command. Contains only HAProxy's own names and numbers, so user text cannot inject
/// commands.
#[derive(Debug)]
pub(super) struct SetServer {
    pub(super) server_id: ServerId,
    change: ServerChange,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum ServerChange {
    State(AdminState),
    /// Keeps new clients away until the server's next good check. HAProxy shows that as `NOLB`, and
    /// ends it by itself.
    Unchecked,
    Weight(u32),
    Address(SocketAddr),
    /// Switches the server's `agent-check` on or off.
    AgentCheck(bool),
    /// Ends the server's connections.
    Close,
}

impl ServerChange {
    /// Returns the command for a server, and changes its row as the command will.
    pub(super) fn apply_to(self, row: &mut Row) -> SetServer {
        match self {
            Self::State(state) => row.set_admin_state(state),
            Self::Weight(weight) => row.weight = weight,
            Self::Address(address) => row.set_address(address),
            Self::AgentCheck(is_on) => row.set_agent_check(is_on),
            Self::Unchecked | Self::Close => {}
        }

        SetServer {
            server_id: row.server_id(),
            change: self,
        }
    }
}

impl SetServer {
    /// Sorts a weight above 0 before all other changes, and a weight of 0 after them.
    pub(super) const fn rank(&self) -> u8 {
        match self.change {
            ServerChange::Weight(0) => 2,
            ServerChange::Weight(_) => 0,
            _ => 1,
        }
    }

    /// Whether the server's `row` already shows the change.
    pub(super) fn is_in_effect(&self, row: &Row) -> bool {
        let mut changed = row.clone();
        self.change.apply_to(&mut changed);
        changed == *row
    }
}

impl fmt::Display for SetServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (pool, server) = &self.server_id;

        match self.change {
            ServerChange::State(state) => {
                write!(f, "set server {pool}/{server} state {}", state.as_str())
            }
            ServerChange::Unchecked => write!(f, "set server {pool}/{server} health stopping"),
            ServerChange::Weight(weight) => write!(f, "set server {pool}/{server} weight {weight}"),
            ServerChange::Address(address) => {
                write!(
                    f,
                    "set server {pool}/{server} addr {} port {}",
                    address.ip(),
                    address.port()
                )
            }
            ServerChange::AgentCheck(true) => write!(f, "enable agent {pool}/{server}"),
            ServerChange::AgentCheck(false) => write!(f, "disable agent {pool}/{server}"),
            ServerChange::Close => write!(f, "shutdown sessions server {pool}/{server}"),
        }
    }
}
