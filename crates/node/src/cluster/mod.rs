//! `Cluster`, the public handle of a node. It validates arguments and delegates to the driver.

pub(crate) mod doctor;
mod kind_mismatch;

// rustdoc shows the methods in the order of these modules. The blank lines keep rustfmt from
// sorting them.
mod lifecycle;

mod members;

mod maps;

mod direct;

mod monitoring;

mod settings;

mod roles;

mod member_queries;

mod state;

use std::{
    fmt,
    sync::{Arc, Mutex},
};

use phalanx_proto::{Error, types::state::StateType, util::display, wire::limits};

use crate::{
    driver::{Core, Driver},
    map::OpenMaps,
    util::log_backoff::KeyedLogBackoff,
};

/// A handle to one node of a cluster. Clones are cheap and refer to the same node.
///
/// Methods can be called from any thread and never panic. Only starting the node needs a tokio
/// runtime. Methods that are not `async` never wait for the network.
///
/// Dropping the last handle without [`stop`](Self::stop) closes the socket, which peers see as a
/// crash. A callback or provider that holds a clone keeps the node alive.
///
/// | section | main methods |
/// |---|---|
/// | [Starting and stopping](#starting-and-stopping) | `new`, `start`, `wait_synced`, `stop` |
/// | [Members and events](#members-and-events) | `members`, `events` |
/// | [Maps](#maps) | `map`, `node_map` |
/// | [Direct messages](#direct-messages) | `send`, `request`, `on_message` |
/// | [Monitoring](#monitoring) | `stats`, `explain` |
/// | [Settings and certificates](#settings-and-certificates) | `update_config`, `reload_identity` |
/// | [Roles](#roles) | `roles`, `check_grant` |
/// | [Membership queries](#membership-queries) | `all_nodes`, `alive_nodes`, `is_alive` |
/// | [Records](#records) | `broadcast`, `broadcast_many`, `watch`, `register_provider` |
#[derive(Clone)]
pub struct Cluster(Arc<Handle>);

/// The state that all clones of a `Cluster` share. Dropping it ends the node.
struct Handle {
    driver: Arc<Driver>,
    maps: OpenMaps,
    /// Limits how often `warn_wrong_kind` logs each type.
    wrong_kind_warnings: Mutex<KeyedLogBackoff<StateType>>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.driver.close_all();
    }
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster")
            .field("node_id", &self.node_id())
            .field("status", &self.status())
            .finish_non_exhaustive()
    }
}

impl Cluster {
    pub(crate) fn driver(&self) -> &Arc<Driver> {
        &self.0.driver
    }

    /// Reads from the protocol core, or returns the default if the node has no core.
    fn read<R: Default>(&self, read: impl FnOnce(&Core) -> R) -> R {
        self.driver().read_core(read).unwrap_or_default()
    }
}

fn check_type(state_type: &StateType) -> Result<(), Error> {
    let name = state_type.as_str();
    let reason = if name.is_empty() {
        "it is empty".into()
    } else if name.len() > limits::TYPE_LEN_MAX {
        format!("it has {} bytes", name.len())
    } else if let Some(control) = name.chars().find(|character| character.is_control()) {
        format!("{control:?} is a control character")
    } else {
        return Ok(());
    };

    Err(Error::InvalidStateType {
        name: display::truncated(name, limits::TYPE_LEN_MAX),
        fault: reason,
    })
}
