//! Benchmarks two protocol cores that exchange many records, without sockets, keys or a clock.

use std::time::Duration;

use phalanx_proto::{
    proto::{
        Output, Protocol,
        store::listeners::{ListenerInterest, RecordListeners},
        testing::fixtures::{at, core_with, drain, id},
        time::wall_time,
    },
    types::state::{StateType, SyncableState, Value},
    wire::{StreamEvent, StreamId},
};

/// The position of the oldest unsent record in an empty outbox.
const NOTHING_UNSENT: u64 = u64::MAX;

/// A writer, and a reader whose provider gets the records. Keys have 16 bytes, and values 32.
pub struct Pair {
    writer: Protocol,
    reader: Protocol,
    state_type: StateType,
    now_ms: u64,
    record_count: u64,
}

impl Default for Pair {
    fn default() -> Self {
        let mut writer = core_with("writer", |_| ());
        let mut reader = core_with("reader", |_| ());

        writer.set_listeners(RecordListeners::new(|_| ListenerInterest {
            changes: false,
            records: false,
            map: false,
        }));
        reader.set_listeners(RecordListeners::new(|_| ListenerInterest {
            changes: false,
            records: true,
            map: false,
        }));

        Self {
            writer,
            reader,
            state_type: StateType::from("records"),
            now_ms: 0,
            record_count: 0,
        }
    }
}

impl Pair {
    /// Prepares `count` new records for `write`.
    ///
    /// # Panics
    ///
    /// If a short string cannot be encoded.
    pub fn records(&mut self, count: u64) -> Vec<SyncableState> {
        let now = at(self.now_ms);
        let source = id("writer");
        let numbers = self.record_count..self.record_count + count;
        self.record_count += count;

        numbers
            .map(|number| {
                let key = format!("{number:016x}");
                let value = Value::encode(&format!("{number:031x}")).expect("a short string");
                let version = self.writer.next_version(now);
                let state_type = self.state_type.clone();

                let mut record =
                    SyncableState::new(state_type, key, value, version, source.clone());
                record.timestamp = wall_time(now.wall_ms);
                record
            })
            .collect()
    }

    /// Writes records, and disseminates them if the cores are connected. Returns the number of
    /// records that the reader stores.
    ///
    /// # Panics
    ///
    /// If the writer refuses them.
    pub fn write(&mut self, records: Vec<SyncableState>) -> u64 {
        self.writer
            .broadcast_many(records, at(self.now_ms))
            .expect("the outbox is empty");
        self.run_until_sent()
    }

    /// Connects the cores, and lets them finish their push-pull. Returns the number of records that
    /// the reader stores.
    pub fn join(&mut self) -> u64 {
        let now = at(self.now_ms);
        let rtt = Duration::from_micros(500);
        let from_writer = self.writer.introduction(None);
        let from_reader = self.reader.introduction(None);

        self.writer
            .handle_connected(&id("reader"), &from_reader, from_reader.listen, rtt, now);
        self.reader
            .handle_connected(&id("writer"), &from_writer, None, rtt, now);

        self.run_until_sent()
    }

    /// Forwards outputs and runs timers until the writer has sent everything. Returns the number of
    /// records that the reader stores.
    fn run_until_sent(&mut self) -> u64 {
        loop {
            self.now_ms += 1;
            self.writer.handle_timeout(at(self.now_ms));
            self.reader.handle_timeout(at(self.now_ms));
            self.exchange_outputs();

            let (_, oldest_unsent) = self.writer.outbox_positions();
            if oldest_unsent == NOTHING_UNSENT {
                return self.reader.counters().records_held;
            }
        }
    }

    /// Forwards outputs in both directions until neither core has any.
    fn exchange_outputs(&mut self) {
        loop {
            let now_ms = self.now_ms;
            let writer_had_outputs = forward_outputs(&mut self.writer, &mut self.reader, now_ms);
            let reader_had_outputs = forward_outputs(&mut self.reader, &mut self.writer, now_ms);
            if !writer_had_outputs && !reader_had_outputs {
                return;
            }
        }
    }
}

/// Forwards one core's outputs to the other. Returns whether there were any.
fn forward_outputs(from: &mut Protocol, to: &mut Protocol, now_ms: u64) -> bool {
    let sender = from.local_node().node_id;
    let receiver = to.local_node().node_id;
    let outputs = drain(from);
    let has_outputs = !outputs.is_empty();

    for output in outputs {
        let (stream, event) = match output {
            Output::Send { bytes, .. } | Output::SendOnStream { bytes, .. } => {
                to.handle_message(&sender, &bytes, at(now_ms));
                continue;
            }
            Output::OpenStream { stream, .. } => (stream, StreamEvent::Opened),
            Output::Frame { stream, bytes } => {
                from.handle_stream(&receiver, stream, StreamEvent::Sent, at(now_ms));
                (stream, StreamEvent::Frame(bytes))
            }
            Output::Finish { stream } => (stream, StreamEvent::Finished),
            Output::Reset { stream } => (stream, StreamEvent::Lost),
            _ => continue,
        };

        // A core gives odd numbers to its own streams, and even numbers to those of its peers. So
        // the other core knows the stream by the same number with the lowest bit flipped.
        let remote_stream = StreamId(stream.0 ^ 1);
        to.handle_stream(&sender, remote_stream, event, at(now_ms));
    }

    has_outputs
}
