//! Asks for confirmation at a terminal before an order takes a pool's last ready backend out of
//! service. Scripts are never asked.

use std::io::{IsTerminal as _, stderr, stdin};

use crate::{
    client::{
        connection::Agent,
        format::sanitize,
        orders::pool_name,
        protocol::{BACKENDS, DRAINS, MarginList, Request},
    },
    report::Failure,
};

/// Returns whether the request may be sent, after asking the user where that is needed.
pub(super) async fn ask_for_consent(agent: &mut Agent, request: &Request) -> Result<bool, Failure> {
    let is_interactive = stdin().is_terminal() && stderr().is_terminal();
    if !is_interactive {
        return Ok(true);
    }

    // Only these orders take backends out of service. With `below_floor` the user has consented
    // already.
    let (backend, other_backends, zone) = match request.clone() {
        Request::Drain {
            backend,
            also: other_backends,
            zone,
            below_floor: false,
            ..
        }
        | Request::Disable {
            backend,
            also: other_backends,
            zone,
            below_floor: false,
            ..
        }
        | Request::Weight {
            backend,
            also: other_backends,
            zone,
            weight: Some(0),
            below_floor: false,
            ..
        } => (backend, other_backends, zone),
        Request::AddBackend {
            backend,
            weight: Some(0),
            below_floor: false,
            ..
        }
        | Request::RemoveBackend {
            backend,
            below_floor: false,
            ..
        } => (backend, Vec::new(), None),
        _ => return Ok(true),
    };

    let subject = if other_backends.is_empty() && zone.is_none() {
        format!("{} is", sanitize(&backend))
    } else {
        "The order takes".into()
    };

    // A failure occurs again with the order itself.
    let margins_request = Request::Margins {
        backend,
        also: other_backends,
        zone,
    };
    let Ok(MarginList { margins, .. }) = agent.query(&margins_request).await else {
        return Ok(true);
    };

    let emptied: Vec<_> = margins
        .iter()
        .filter(|margin| margin.is_last)
        .map(pool_name)
        .collect();
    if emptied.is_empty() {
        return Ok(true);
    }

    // The agent refuses an order that crosses a floor, so there is nothing to confirm.
    if margins.iter().any(|margin| margin.crosses_floor) {
        return Ok(true);
    }

    // Nor is the user asked about an order that this client has no right to give.
    let state_type = match request {
        Request::Drain { .. } => DRAINS,
        _ => BACKENDS,
    };
    agent.check_write(state_type).await?;

    let pools = emptied.join(" and ");
    eprint!("{subject} the last ready backend of {pools}. Continue? [y/N] ");

    let mut answer = String::new();
    if stdin().read_line(&mut answer).is_err() {
        return Ok(false);
    }

    Ok(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
}
