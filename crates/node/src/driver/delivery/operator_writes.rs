//! Marks the writes that an operator makes through the node's own control socket.
//!
//! A provider gets no writes of its own node, because the application knows of them. The
//! application does not know of an operator's writes. Commands write in many ways, directly and
//! through tables, so the mark is on the task that answers them.

use phalanx_proto::{
    proto::Protocol,
    types::state::{StateChange, SyncableState},
};

tokio::task_local! {
    static OPERATOR: ();
}

/// Runs `command`, and passes its writes to the node's providers as if another node had made them.
#[cfg(all(feature = "control", unix))]
pub fn for_operator<F: Future>(command: F) -> impl Future<Output = F::Output> {
    OPERATOR.scope((), command)
}

pub(in crate::driver) fn is_operator() -> bool {
    OPERATOR.try_with(|()| ()).is_ok()
}

/// The record or the tombstone that an operator has written with this change, if any.
pub(in crate::driver) fn operator_write(
    core: &Protocol,
    change: &StateChange,
) -> Option<SyncableState> {
    if !is_operator() {
        return None;
    }

    let record = change.record()?;
    let store = core.as_store();
    let last_write = store.last_write(&record.state_type, &record.key)?;

    let is_local = last_write.source_node == core.local_node().node_id;
    is_local.then_some(last_write)
}
