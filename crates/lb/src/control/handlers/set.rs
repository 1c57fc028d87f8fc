//! Answers the request `set`, which writes one record and may wait for its confirmation.

use std::time::Duration;

use phalanx_node::{Cluster, internals::ClusterInternals};
use phalanx_proto::{
    Error,
    types::{
        built_in::BuiltIn,
        state::{Options, Spread, StateType, Value},
    },
};

use super::list_edits;
use crate::control::Service;
use crate::control::messages::{
    json::record_row, node_answers::RecordWritten, protocol::BACKENDS, refusal::Refusal,
};

pub(super) async fn set(
    service: &Service,
    state_type: StateType,
    key: String,
    value: serde_json::Value,
    options: Options,
    wait: Option<Duration>,
) -> Result<RecordWritten, Refusal> {
    if state_type.as_str() == BACKENDS {
        list_edits::check_capacity_for_record(service, &key, &value)?;
    }
    let has_options = options != Options::default();
    if wait.is_some() && has_options {
        return Err(Refusal::Failed(
            "wait cannot be combined with ttl or urgent".into(),
        ));
    }

    let cluster = service.cluster();
    let (value, warning) = encode(cluster, &state_type, &key, &value)?;

    let answer = if let Some(timeout) = wait {
        write_confirmed(cluster, &state_type, &key, value, timeout).await?
    } else {
        let Some(record) = cluster.write_checked(&state_type, &key, value, options)? else {
            return Err(Error::NotRunning.into());
        };
        RecordWritten {
            record: Some(record_row(&record)),
            ..RecordWritten::default()
        }
    };
    Ok(RecordWritten { warning, ..answer })
}

/// Checks and encodes a value, and returns a warning with it if its table cannot read it.
///
/// The agent attaches tables by default, so they must not refuse the records of scripts that use
/// these types in their own way. But an unreadable order is refused, since it would cancel the
/// order that it replaces.
fn encode(
    cluster: &Cluster,
    state_type: &StateType,
    key: &str,
    value: &serde_json::Value,
) -> Result<(Value, Option<String>), Refusal> {
    let is_order = matches!(
        BuiltIn::from_name(state_type.as_str()),
        Some(BuiltIn::Backend | BuiltIn::Drain | BuiltIn::LimitRule)
    );

    match cluster.prepare_write(state_type.clone(), key.into(), value) {
        Ok((.., encoded)) => Ok((encoded, None)),
        Err(Error::Unreadable {
            fault: reason,
            expected,
            ..
        }) if !is_order => {
            let warning = format!(
                "the record is stored, but its table cannot read it ({reason}), so balancers treat it as removed; \
                 if it is meant for them, write {expected}"
            );
            let encoded = Value::encode(value)?;
            Ok((encoded, Some(warning)))
        }
        // An entry of the shared list may also be a plain address.
        Err(error @ Error::Unreadable { .. })
            if !value.is_object() && state_type.as_str() != BACKENDS =>
        {
            Err(format!("{error}; give one with --json").into())
        }
        Err(error) => Err(error.into()),
    }
}

async fn write_confirmed(
    cluster: &Cluster,
    state_type: &StateType,
    key: &str,
    value: Value,
    timeout: Duration,
) -> Result<RecordWritten, Refusal> {
    let (record, confirmation) = cluster.write_confirmed(state_type, key, value, timeout)?;
    let holders = confirmation.holders_of_record().await.map_err(|error| {
        format!(
            "{state_type}/{key} was written, but its replication could not be confirmed: {error}"
        )
    })?;

    let Spread { reached, missing } = holders.clone().into();
    Ok(RecordWritten {
        record: Some(record_row(&record)),
        reached: Some(reached),
        missing: Some(missing),
        silent: Some(holders.silent),
        second_hand: Some(holders.second_hand),
        ..RecordWritten::default()
    })
}
