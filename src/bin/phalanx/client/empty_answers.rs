//! Keeps a script from taking the answer of an agent that has no state yet for the cluster's.

use std::time::Duration;

use serde_json::Value;
use tokio::time::sleep;

use crate::client::connection::Agent;
use crate::client::protocol::{InfoAnswer, Request};
use crate::report::Failure;

/// The wait for the first sync is five seconds.
const POLL: Duration = Duration::from_millis(50);
const POLLS: usize = 100;

/// Sends a request. If it finds nothing, or only the agent's own writes, repeats it once the agent
/// is known to have state.
pub(super) async fn ask(
    agent: &mut Agent,
    request: &Request,
) -> Result<(Vec<Value>, Value), Failure> {
    let (items, answer) = agent.ask(request).await?;
    let is_partial = answer["lacks_state"] == true;
    let has_nothing = items.is_empty() && is_empty(request, &answer);
    if !is_partial && !has_nothing {
        return Ok((items, answer));
    }

    for _ in 0..POLLS {
        let InfoAnswer { info, .. } = agent.ask_for(&Request::Info {}).await?;
        if info.lacks_state.is_none() {
            return agent.ask(request).await;
        }
        sleep(POLL).await;
    }
    Err(Failure::new(
        "this node has not had its cluster's state yet; check that its seeds answer, or ask another agent",
    ))
}

fn is_empty(request: &Request, answer: &Value) -> bool {
    let rows = |field: &str| {
        answer[field]
            .as_array()
            .map(Vec::as_slice)
            .unwrap_or_default()
    };
    match request {
        Request::Get { .. }
        | Request::Keys {
            state_type: Some(_),
            ..
        } => true,
        // The node's own reports.
        Request::Keys { .. } => rows("types").iter().all(|of| of["per_node"] == true),
        Request::Backends { backend: None } => rows("backends").is_empty(),
        Request::Balancers {} => rows("balancers").is_empty(),
        Request::Limits {} => rows("rules").is_empty(),
        Request::Sources {} => rows("sources").is_empty(),
        _ => false,
    }
}
