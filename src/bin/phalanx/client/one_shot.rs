//! Runs a command that sends one request, and turns the agent's answer into a report.

mod reports;
mod requests;

use std::path::{Path, PathBuf};

use serde_json::Value;

pub(super) use self::{reports::report, requests::request};
use self::{reports::unknown_node_report, requests::wait_timeout};
use crate::{
    client::{
        connection::{Agent, parse_answer},
        first_sync,
        format::{plural, sanitize},
        options::ClientCommand,
        orders,
        protocol::{BACKENDS, ExplainAnswer, FORGETS, LIMIT, Request},
        top, undrain_wait,
    },
    report::{Failure, Report, shell_quoted},
};

/// Runs a command. With `json`, the value of `set` is parsed as JSON too.
pub(super) async fn run_once(
    command: &ClientCommand,
    socket: Option<PathBuf>,
    json: bool,
) -> Result<Report, Failure> {
    let request = request(command, json)?;
    let mut agent = Agent::connect(socket).await?;

    if let ClientCommand::Forget { nodes } = command {
        return forget(&mut agent, command, nodes, json).await;
    }

    if let ClientCommand::Drain { wait: Some(_), .. } = command {
        let on_progress = |item| orders::show_progress(item, json);
        let answer = agent.follow(&request, on_progress).await?;
        return report(command, Vec::new(), answer, None, json);
    }

    if !json {
        refuse_text_over_structure(&mut agent, &request).await?;
    }

    let (items, answer) = first_sync::request_when_synced(&mut agent, &request).await?;
    if let ClientCommand::Undrain {
        wait, skip_lost, ..
    } = command
        && let Some(timeout) = wait_timeout(*wait, None)
    {
        let undrained = parse_answer(answer)?;
        return undrain_wait::wait(&mut agent, &undrained, timeout, *skip_lost).await;
    }

    let warning = first_sync::saved_state_warning(&request, &answer);
    let report = report(command, items, answer, None, json)?.warning(warning);
    if report.is_negative()
        && let Some(node) = node_argument(command)
    {
        return Ok(with_backend_hint(&mut agent, node, report).await);
    }

    let ClientCommand::Top { filter } = command else {
        return Ok(report);
    };

    let mut snapshot = top::poll(&mut agent, Some(LIMIT)).await?;
    snapshot.retain_matching(filter);
    Ok(report.fields(&snapshot))
}

/// Forgets the `nodes` in turn, up to the first that is refused.
async fn forget(
    agent: &mut Agent,
    command: &ClientCommand,
    nodes: &[String],
    json: bool,
) -> Result<Report, Failure> {
    agent.check_write(FORGETS).await?;

    for (index, node) in nodes.iter().enumerate() {
        let request = Request::Forget {
            node: node.clone(),
            who: orders::author(),
        };
        let Err(refusal) = agent.request(&request).await else {
            continue;
        };

        let progress = (nodes.len() > 1).then(|| {
            format!(
                "the command has stopped there, after forgetting {}",
                plural(index, "node")
            )
        });

        // `forget` has one error for all refusals, but an unknown node needs exit code 1.
        let explain = Request::Explain { node: node.clone() };
        let answer: ExplainAnswer = agent.query(&explain).await?;
        if answer.explanation.is_null() {
            let report = unknown_node_report(node).lines(progress);
            return Ok(with_backend_hint(agent, node, report).await);
        }

        return Err(match progress {
            Some(progress) => refusal.with_message(format!("{}; {progress}", refusal.message())),
            None => refusal,
        });
    }

    report(command, Vec::new(), Value::Null, None, json)
}

/// The node that `explain` or `roles --adopt-from` names.
fn node_argument(command: &ClientCommand) -> Option<&str> {
    match command {
        ClientCommand::Explain { node } => Some(node),
        ClientCommand::Roles { adopt_from, .. } => adopt_from.as_deref(),
        _ => None,
    }
}

/// Extends a negative answer about a node with a hint, if a backend has that name.
async fn with_backend_hint(agent: &mut Agent, name: &str, report: Report) -> Report {
    let request = Request::Backends {
        backend: Some(name.into()),
    };
    let is_backend = agent.request(&request).await.is_ok();
    if !is_backend {
        return report;
    }

    let name = sanitize(name);
    let next_step = format!("phalanx backends show {}", shell_quoted(Path::new(&name)));
    report
        .line(format!("  {name} is a backend"))
        .next(next_step)
}

/// Fails if `set` would replace an object or a list by a text, which its readers cannot decode.
async fn refuse_text_over_structure(agent: &mut Agent, request: &Request) -> Result<(), Failure> {
    let Request::Set {
        state_type, key, ..
    } = request
    else {
        return Ok(());
    };

    let get = Request::Get {
        state_type: state_type.clone(),
        key: Some(key.clone()),
        limit: 1,
    };
    // If this client may not read the record, `set` decides on its own.
    let Ok((records, _)) = agent.request(&get).await else {
        return Ok(());
    };

    let is_structured = |record: &Value| record["value"].is_object() || record["value"].is_array();
    if !records.iter().any(is_structured) {
        return Ok(());
    }

    // --json would not help a client that may not write the record.
    agent.check_write(state_type).await?;

    let remedy = if state_type == BACKENDS {
        "use `phalanx backends add`"
    } else {
        r#"give JSON with --json, and a text as '"text"' --json"#
    };
    Err(Failure::new(format!(
        "the record has an object or a list, which a text would replace; nothing was changed: {remedy}"
    )))
}
