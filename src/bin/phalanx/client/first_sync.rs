//! Prevents a script from mistaking the answer of an agent that has no state yet for the cluster's
//! state.

use std::time::Duration;

use serde_json::Value;
use tokio::time::sleep;

use crate::client::connection::Agent;
use crate::client::format::ago;
use crate::client::protocol::{InfoAnswer, Request};
use crate::report::Failure;

/// `POLLS_MAX` polls at this interval wait five seconds for the first sync.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const POLLS_MAX: usize = 100;

/// Sends a request. If the answer has nothing, or only the agent's own writes, repeats it once the
/// agent is known to have state.
pub(super) async fn request_when_synced(
    agent: &mut Agent,
    request: &Request,
) -> Result<(Vec<Value>, Value), Failure> {
    let (items, answer) = agent.request(request).await?;
    let is_partial = answer["lacks_state"] == true;
    let has_nothing = items.is_empty() && is_empty(request, &answer);
    if !is_partial && !has_nothing {
        return Ok((items, answer));
    }

    for _ in 0..POLLS_MAX {
        let InfoAnswer { info, .. } = agent.query(&Request::Info {}).await?;
        if info.lacks_state.is_none() {
            return agent.request(request).await;
        }
        sleep(POLL_INTERVAL).await;
    }

    Err(Failure::new(
        "this node has not had its cluster's state yet; check that its seeds answer, or ask another agent",
    ))
}

/// The warning for a view of an agent that has only its saved state.
pub(super) fn saved_state_warning(request: &Request, answer: &Value) -> Option<String> {
    let shows_records = matches!(
        request,
        Request::Backends { .. } | Request::Balancers {} | Request::Limits {} | Request::Sources {}
    );
    if !shows_records {
        return None;
    }

    let age = ago(Some(answer["saved_state_age"].as_number()?));
    Some(format!(
        "this agent has not synced with its cluster, and shows the state that it saved {age} ago"
    ))
}

fn is_empty(request: &Request, answer: &Value) -> bool {
    match request {
        // These requests are answered with items, which the caller has found to be absent.
        Request::Get { .. }
        | Request::Keys {
            state_type: Some(_),
            ..
        } => true,
        // Per-node types may hold nothing but the node's own reports.
        Request::Keys { .. } => {
            let types = rows(answer, "types");
            types.iter().all(|row| row["per_node"] == true)
        }
        Request::Backends { backend: None } => rows(answer, "backends").is_empty(),
        Request::Balancers {} => rows(answer, "balancers").is_empty(),
        Request::Limits {} => rows(answer, "rules").is_empty(),
        Request::Sources {} => rows(answer, "sources").is_empty(),
        _ => false,
    }
}

/// The items of an array in an answer; none if the field is missing.
fn rows<'a>(answer: &'a Value, field: &str) -> &'a [Value] {
    answer[field].as_array().map_or(&[], Vec::as_slice)
}
