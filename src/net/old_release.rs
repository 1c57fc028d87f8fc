//! Refuses the nodes of releases with which this one would only half work.
//!
//! The first release speaks only wire version 1. The next three, up to 0.1.2, send the same hello
//! as 0.1.5, but they split rate limits by other rules, or cannot answer all queries of a command.
//! One fact tells them apart: they reset a request for more streams, which later releases grant.

use quinn::{Connection, ReadError, ReadToEndError};
use tokio::time::timeout;

use crate::{
    NodeId,
    net::{Closed, Shared, close, direct, progress::with_recovery_time},
    util::{small_map::SmallMap, sync::lock},
    wire::{
        CloseCode,
        hello::{Introduction, VERSION_MIN},
        limits::HELLO_TIMEOUT,
    },
};

/// The maximum number of remembered verdicts. Beyond that all are forgotten, and so peers are
/// probed once more.
const VERDICTS_MAX: usize = 4_096;

/// The result of each peer's probe, with the epoch that was probed.
///
/// A probe delays a connection by a round trip, and a node of 0.1.5 keeps the connection on which
/// it was probed. So each process is probed only once.
#[derive(Default)]
pub(crate) struct ReleaseVerdicts(SmallMap<NodeId, (u64, Result<(), Closed>)>);

/// Whether only a probe can tell if a peer's release is supported. Fails if an earlier probe has
/// found that it is not.
pub(super) fn needs_probe(shared: &Shared, peer: &Introduction) -> Result<bool, Closed> {
    // Every release before 0.2 offers wire version 1.
    let (oldest_version, _) = peer.versions;
    if oldest_version >= VERSION_MIN {
        return Ok(false);
    }

    match lock(&shared.release_verdicts).0.get(&peer.node_id) {
        Some((epoch, verdict)) if *epoch == peer.epoch => verdict.clone().map(|()| false),
        _ => Ok(true),
    }
}

/// Asks a peer for more streams, and remembers its answer. The peer must have sent or received the
/// welcome, since it serves no stream before that.
pub(super) async fn probe(
    shared: &Shared,
    connection: &Connection,
    peer: &Introduction,
) -> Result<(), Closed> {
    let answer_timeout = with_recovery_time(HELLO_TIMEOUT, connection);
    let Ok(answer) = timeout(answer_timeout, direct::ask_for_more_streams(connection)).await else {
        let reason = "no answer to the first request within 2 s";
        return Err(Closed::local(CloseCode::TOO_SLOW, reason));
    };

    let unknown_kind = close::varint(CloseCode::PROTOCOL_VIOLATION);
    let verdict = match answer {
        Ok(()) => Ok(()),
        Err(ReadToEndError::Read(ReadError::Reset(code))) if code == unknown_kind => {
            Err(refusal(&peer.node_id))
        }
        Err(ReadToEndError::Read(ReadError::ConnectionLost(error))) => {
            return Err(Closed::from_quinn(&error));
        }
        Err(error) => return Err(Closed::lost(error.to_string())),
    };

    let mut verdicts = lock(&shared.release_verdicts);
    if verdicts.0.len() >= VERDICTS_MAX {
        verdicts.0.clear();
    }
    let remembered = (peer.epoch, verdict.clone());
    verdicts.0.insert(peer.node_id.clone(), remembered);

    verdict
}

/// The refusal of a node whose release is too old. Both nodes log its reason.
pub(super) fn refusal(node: &NodeId) -> Closed {
    let reason = format!("the release of {node} is too old; upgrade it to 0.1.5 first");
    Closed::local(CloseCode::VERSION_UNSUPPORTED, reason)
}
