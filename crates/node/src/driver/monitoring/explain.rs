//! Explains a member's status from the core, the current connection, and the last close and dial
//! error.

use std::time::SystemTime;

use phalanx_proto::{
    NodeId, NodeInfo,
    proto::{MemberExplanation, Protocol},
};

use super::link_history::LinkHistory;
use crate::{
    driver::{Explanation, running::Running},
    net::ConnectionInfo,
    util::sync::lock,
};

/// The maximum number of nodes for which the last close and dial error are remembered.
const LINK_HISTORIES_MAX: usize = 4_096;

impl Running {
    pub(in crate::driver) fn explain(&self, node: &NodeId) -> Option<Explanation> {
        let explained = self.read_core(|protocol| explain_member(protocol, node));
        let (info, member) = explained.flatten()?;

        let connection = self
            .transport()
            .and_then(|transport| transport.connection_info(node));
        let link_history = lock(&self.link_histories)
            .get(node)
            .cloned()
            .unwrap_or_default();

        let connection = connection.map(|connection| ConnectionInfo {
            // The certificate may have been renewed since the handshake.
            certificate_end: info.certificate_end.unwrap_or(connection.certificate_end),
            ..connection
        });
        Some(Explanation {
            node: info,
            member,
            connection,
            last_close: link_history.close,
            last_dial_error: link_history.dial_error,
        })
    }

    pub(in crate::driver) fn update_link_history(
        &self,
        node: &NodeId,
        update: impl FnOnce(&mut LinkHistory),
    ) {
        let mut histories = lock(&self.link_histories);
        let is_full = histories.len() >= LINK_HISTORIES_MAX;
        if is_full && !histories.contains_key(node) {
            histories.pop_first();
        }

        update(histories.entry(node.clone()).or_default());
    }

    /// The error and end time of the last unanswered dial, unless there was a connection since.
    pub(in crate::driver) fn unanswered_dial(&self, node: &NodeId) -> Option<(String, SystemTime)> {
        let histories = lock(&self.link_histories);
        let link_history = histories.get(node)?;

        let error = link_history.dial_error.as_ref()?;
        let ended_at = link_history.unanswered_at?;
        Some((error.clone(), ended_at))
    }
}

/// The core's entry for a member, and the reasons for its status.
fn explain_member(protocol: &Protocol, node: &NodeId) -> Option<(NodeInfo, MemberExplanation)> {
    let info = protocol.node(node)?;
    let member = protocol.explain(node)?;
    Some((info, member))
}
