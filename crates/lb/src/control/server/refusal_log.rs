//! Logs at `debug` why a command that would change something was refused. Otherwise only its client
//! would know.

use phalanx_node::{Cluster, util::debug_log};
use serde_json::{Value, json};

use super::access;
use crate::control::messages::protocol::Request;

/// The request that is being answered, if its refusal would be logged.
pub(in crate::control) struct RefusalLog(Option<Value>);

impl RefusalLog {
    pub(in crate::control) fn for_request(request: &Request) -> Self {
        // A command on a terminal checks its grant first, and sends no order if that fails.
        let is_relevant =
            !access::is_read(request) || matches!(request, Request::CheckWrite { .. });
        let is_logged = is_relevant && debug_log::is_on();
        Self(is_logged.then(|| json!(request)))
    }

    /// Logs the answer if it is a refusal. The request's other fields are left out, since a value
    /// may be a secret.
    pub(in crate::control) fn log_if_refused(&self, cluster: &Cluster, answer: &Value) {
        let Some(request) = &self.0 else { return };
        let reason = answer["error"].as_str().or(answer["refusal"].as_str());
        let Some(reason) = reason else {
            return;
        };

        tracing::debug!(
            target: "phalanx::control",
            node = %cluster.node_id(),
            command = request["command"].as_str(),
            backend = request["backend"].as_str(),
            who = request["who"].as_str(),
            why = reason,
            "a command was refused or has failed"
        );
    }
}
