//! Answers the plain `set` requests that have already arrived, with one lock of the core and one
//! write to the socket.
//!
//! Any other request, and any that would be refused, is left for `dispatch`. So this changes no
//! answer.

use std::time::Duration;

use serde::Deserialize;

use super::dispatch::named;
use crate::control::messages::record_lines::LineBuffer;
use crate::{Cluster, Options, StateType, Value};

/// The most requests under one lock of the core, for which pings wait.
const BATCH_MAX: usize = 256;

/// A `set` that does not wait, and has no escapes in its names.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PlainSet<'a> {
    command: &'a str,
    state_type: &'a str,
    key: &'a str,
    value: serde_json::Value,
    #[serde(default)]
    urgent: bool,
    ttl: Option<u64>,
}

struct PlainWrite<'a> {
    state_type: &'a str,
    key: &'a str,
    value: Value,
    options: Options,
    /// The length of its line.
    len: usize,
}

impl<'a> PlainWrite<'a> {
    fn of(line: &'a str) -> Option<Self> {
        let set: PlainSet<'_> = serde_json::from_str(line.strip_suffix('\n')?).ok()?;
        if set.command != "set" || !line.starts_with('{') {
            return None;
        }
        crate::cluster::check_key(set.key).ok()?;
        Some(Self {
            state_type: set.state_type,
            key: set.key,
            value: Value::encode(&set.value).ok()?,
            options: Options {
                urgent: set.urgent,
                ttl: set.ttl.map(Duration::from_millis),
            },
            len: line.len(),
        })
    }
}

/// Writes the first requests of `input` that are for one type of a program's. Returns the bytes
/// that they had.
pub(in crate::control) fn answer_sets(
    cluster: &Cluster,
    input: &[u8],
    answers: &mut LineBuffer,
) -> usize {
    let text = str::from_utf8(input).or_else(|fault| str::from_utf8(&input[..fault.valid_up_to()]));
    let mut writes = text
        .unwrap_or_default()
        .split_inclusive('\n')
        .map_while(PlainWrite::of)
        .peekable();
    let Some(of) = writes.peek().and_then(|first| plain_type(cluster, first)) else {
        return 0;
    };
    let writes: Vec<_> = writes
        .take(BATCH_MAX)
        .take_while(|write| write.state_type == of.as_str())
        .collect();
    let mut records = Vec::with_capacity(writes.len());
    let mut taken = 0;
    cluster.driver().edit_records(|editor| {
        for PlainWrite {
            key,
            value,
            options,
            len,
            ..
        } in writes
        {
            let Ok(record) = editor.write(&of, key, value, None, options) else {
                break;
            };
            records.extend(record);
            taken += len;
        }
    });
    for record in &records {
        answers.push_written(record);
    }
    taken
}

fn plain_type(cluster: &Cluster, first: &PlainWrite<'_>) -> Option<StateType> {
    let (of, ..) = cluster
        .checked(named(cluster, first.state_type), first.key.into(), &())
        .ok()?;
    (!of.is_reserved()).then_some(of)
}
