//! Answers the plain `set` requests that have already arrived, with one lock of the core and one
//! write to the socket.
//!
//! Any other request, and any that would be refused, is left for `dispatch`. So this changes no
//! answer.

use std::time::Duration;

use phalanx_node::{Cluster, internals::ClusterInternals};
use phalanx_proto::{
    internals::StateTypeInternals,
    types::state::{Options, StateType, Value},
    wire::limits::check_key,
};
use serde::Deserialize;

use super::records::type_by_name;
use crate::control::messages::record_lines::LineBuffer;

/// The maximum number of requests under one lock of the core, for which pings have to wait.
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
    fn parse(line: &'a str) -> Option<Self> {
        let json = line.strip_suffix('\n')?;
        let set: PlainSet<'_> = serde_json::from_str(json).ok()?;

        // Serde would also accept an array of the fields.
        let is_object = line.starts_with('{');
        if set.command != "set" || !is_object {
            return None;
        }
        if check_key(set.key).is_err() {
            return None;
        }

        let value = Value::encode(&set.value).ok()?;

        Some(Self {
            state_type: set.state_type,
            key: set.key,
            value,
            options: Options {
                urgent: set.urgent,
                ttl: set.ttl.map(Duration::from_millis),
            },
            len: line.len(),
        })
    }
}

/// The pipelined writes of one connection.
#[derive(Default)]
pub(in crate::control) struct Pipeline {
    /// Whether the core has refused the last write. Until it accepts one, a batch has a single
    /// request. Otherwise each refusal would cost the decoding of all requests behind it.
    was_last_write_refused: bool,
}

impl Pipeline {
    /// Writes the leading requests of `input` that are for the same user-defined type. Returns the
    /// number of bytes consumed.
    pub(in crate::control) fn answer_sets(
        &mut self,
        cluster: &Cluster,
        input: &[u8],
        answers: &mut LineBuffer,
    ) -> usize {
        let batch_len = if self.was_last_write_refused {
            1
        } else {
            BATCH_MAX
        };
        let Some((state_type, writes)) = decode_batch(cluster, input, batch_len) else {
            return 0;
        };

        let requested_count = writes.len();
        let mut records = Vec::with_capacity(requested_count);
        let mut consumed = 0;
        cluster.driver().edit_records(|editor| {
            for write in writes {
                let written =
                    editor.write(&state_type, write.key, write.value, None, write.options);
                let Ok(record) = written else { break };
                records.extend(record);
                consumed += write.len;
            }
        });
        self.was_last_write_refused = records.len() < requested_count;

        for record in &records {
            answers.push_written(record);
        }

        consumed
    }
}

/// Decodes up to `max` requests at the start of `input`, as long as they have the same type.
fn decode_batch<'a>(
    cluster: &Cluster,
    input: &'a [u8],
    max: usize,
) -> Option<(StateType, Vec<PlainWrite<'a>>)> {
    let text = match str::from_utf8(input) {
        Ok(text) => text,
        // The requests before an invalid or incomplete character can still be answered.
        Err(error) => str::from_utf8(&input[..error.valid_up_to()]).ok()?,
    };
    let lines = text.split_inclusive('\n').take(max);
    let mut writes = lines.map_while(PlainWrite::parse).peekable();

    let first_write = writes.peek()?;
    let state_type = plain_type(cluster, first_write)?;
    let writes = writes
        .take_while(|write| write.state_type == state_type.as_str())
        .collect();
    Some((state_type, writes))
}

/// The type of a batch's first write, if it is user-defined and passes the checks for a write.
fn plain_type(cluster: &Cluster, first: &PlainWrite<'_>) -> Option<StateType> {
    let state_type = type_by_name(cluster, first.state_type);
    let (state_type, ..) = cluster
        .prepare_write(state_type, first.key.into(), &())
        .ok()?;
    (!state_type.is_reserved()).then_some(state_type)
}

#[cfg(test)]
mod tests {
    use phalanx_node::Config;

    use super::*;

    #[test]
    fn a_refused_write_costs_no_decoding_of_the_requests_behind_it() {
        let stopped_node = Cluster::new(Config::default()).unwrap();
        let mut pipeline = Pipeline::default();

        let single_request = count_allocations(&mut pipeline, &stopped_node, 1);
        let full_batch = count_allocations(&mut pipeline, &stopped_node, BATCH_MAX);

        assert!(full_batch <= single_request);
    }

    /// Counts the allocations for a number of pipelined requests, all of which must be refused.
    fn count_allocations(pipeline: &mut Pipeline, cluster: &Cluster, requests: usize) -> u64 {
        let request = "{\"command\":\"set\",\"state_type\":\"t\",\"key\":\"k\",\"value\":1}\n";
        let input = request.repeat(requests);
        let mut answers = LineBuffer::default();

        let memory = allocation_counter::measure(|| {
            let consumed = pipeline.answer_sets(cluster, input.as_bytes(), &mut answers);
            assert_eq!(consumed, 0);
        });
        memory.count_total
    }
}
