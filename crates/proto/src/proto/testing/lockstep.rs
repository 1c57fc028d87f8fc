//! A cluster of real cores in which only push-pulls and sweeps run, each on the caller's request.
//!
//! Without probes and relays, days and restarts cost very little. The caller is the failure
//! detector.

use std::{sync::Arc, time::Duration};

use super::fixtures::{FakeCrypto, WALL_MS, at, config, drain, id};
use crate::proto::{Now, Output, Protocol, ProtocolConfig};
use crate::types::state::{Options, StateType, Value};
use crate::wire::{CloseCode, StreamEvent, StreamId};

pub struct Lockstep {
    pub cores: Vec<Protocol>,
    settings: ProtocolConfig,
    ms: u64,
}

impl Lockstep {
    /// Creates a cluster in which all nodes know one another.
    pub fn new(nodes: usize, change: impl FnOnce(&mut ProtocolConfig)) -> Self {
        let mut settings = config("n0");
        change(&mut settings);

        let mut cluster = Self {
            cores: Vec::new(),
            settings,
            ms: 0,
        };

        for node in 0..nodes {
            let core = cluster.core(&format!("n{node}"));
            cluster.cores.push(core);
        }

        cluster.cores[0].sync_state.set_synced();
        cluster.converge(&(0..nodes).collect::<Vec<_>>());
        cluster
    }

    fn core(&self, name: &str) -> Protocol {
        let config = ProtocolConfig {
            node_id: id(name),
            epoch: WALL_MS + self.ms,
            ..self.settings.clone()
        };
        let seed = self.ms;
        Protocol::new(config, Arc::new(FakeCrypto(id(name))), seed, self.now())
    }

    pub fn now(&self) -> Now {
        at(self.ms)
    }

    pub fn advance(&mut self, duration: Duration) {
        self.ms += u64::try_from(duration.as_millis()).expect("the milliseconds fit in a u64");
    }

    /// Replaces a node by a new process without state.
    pub fn restart(&mut self, node: usize) {
        self.ms += 1;
        self.cores[node] = self.core(self.cores[node].me.as_str());
    }

    /// Writes a number under a key, or removes the key.
    pub fn write(&mut self, node: usize, state_type: &StateType, key: &str, number: Option<u64>) {
        self.ms += 1;
        let now = self.now();
        let core = &mut self.cores[node];

        if let Some(number) = number {
            let value = Value::encode(&number).expect("a number can be encoded");
            core.broadcast(state_type, key, value, Options::default(), now)
                .expect("the write is within the limits");
        } else {
            core.remove(state_type, key, now);
        }

        discard_unsent(core, now);
    }

    pub fn sweep(&mut self, node: usize) {
        let now = self.now();
        let core = &mut self.cores[node];

        core.enter(now);
        core.expire();
        core.sweep();
        drain(core);
    }

    /// Runs push-pulls within a group until each node has the state of all.
    pub(crate) fn converge(&mut self, group: &[usize]) {
        // The first round collects all state at the first node, and the second distributes it.
        for _round in 0..2 {
            for node in &group[1..] {
                self.exchange(*node, group[0]);
            }
        }
    }

    /// Connects two nodes for one push-pull, after which the first counts as synced. Returns the
    /// bytes of all frames.
    pub fn exchange(&mut self, initiator: usize, responder: usize) -> usize {
        let now = self.now();
        let mut ends = self
            .cores
            .get_disjoint_mut([initiator, responder])
            .expect("two different nodes");

        // Both arrays are indexed by the end that receives the hello.
        let peers = [ends[1].me.clone(), ends[0].me.clone()];
        let hellos = [
            ends[1].introduction(Some(&peers[1])),
            ends[0].introduction(Some(&peers[0])),
        ];
        let rtt = Duration::from_millis(1);
        for (end, core) in ends.iter_mut().enumerate() {
            core.handle_connected(&peers[end], &hellos[end], None, rtt, now);
            core.sync.reset_all(&mut core.cx.io);
            drain(core);
        }

        ends[0].begin_exchange(&peers[0]);
        let mut bytes = 0;
        while ends.iter().any(|core| core.cx.io.has_output()) {
            let [initiator, responder] = &mut ends;
            bytes += deliver(initiator, responder, now);
            bytes += deliver(responder, initiator, now);
        }

        if !ends[0].is_synced() {
            ends[0].sync_state.set_synced();
            ends[0].adopt_records();
        }

        for (core, peer) in ends.iter_mut().zip(&peers) {
            core.purge();
            let by_peer = false;
            core.handle_disconnected(peer, CloseCode::UNSPECIFIED, by_peer, now);
            discard_unsent(core, now);
            drain(core);
        }
        bytes
    }
}

/// Empties the outbox, so that records travel by push-pull only.
fn discard_unsent(core: &mut Protocol, now: Now) {
    while core.store.take_unsent(usize::MAX, now).is_some() {}
}

/// Passes one core's stream outputs to the other, and returns their bytes.
fn deliver(from: &mut Protocol, to: &mut Protocol, now: Now) -> usize {
    let mut bytes_sent = 0;
    for output in drain(from) {
        let (stream, event) = match output {
            Output::OpenStream { stream, .. } => (stream, StreamEvent::Opened),
            Output::Frame { stream, bytes } => {
                bytes_sent += bytes.len();
                from.handle_stream(&to.me, stream, StreamEvent::Sent, now);
                (stream, StreamEvent::Frame(bytes))
            }
            Output::Finish { stream } => (stream, StreamEvent::Finished),
            Output::Reset { stream } => (stream, StreamEvent::Lost),
            _ => continue,
        };

        // A core gives odd numbers to its own streams, and even numbers to its peers'.
        to.handle_stream(&from.me, StreamId(stream.0 ^ 1), event, now);
    }
    bytes_sent
}
