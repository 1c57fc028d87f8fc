//! A cluster of real cores in which only push-pulls and sweeps run, each when the caller says so.
//!
//! Without probes and relays, days and restarts cost next to nothing. The caller is the failure
//! detector.

use std::{sync::Arc, time::Duration};

use super::fixtures::{Seal, WALL_MS, at, config, drain, id};
use crate::proto::{Now, Output, Protocol, ProtocolConfig};
use crate::wire::{CloseCode, StreamEvent, StreamId};
use crate::{Options, StateType, Value};

pub(crate) struct Lockstep {
    pub(crate) cores: Vec<Protocol>,
    settings: ProtocolConfig,
    ms: u64,
}

impl Lockstep {
    /// Founds a cluster in which all know one another.
    pub(crate) fn new(nodes: usize, change: impl FnOnce(&mut ProtocolConfig)) -> Self {
        let mut settings = config("n0");
        change(&mut settings);
        let mut cluster = Self {
            cores: Vec::new(),
            settings,
            ms: 0,
        };
        cluster.cores = (0..nodes)
            .map(|node| cluster.core(&format!("n{node}")))
            .collect();
        cluster.cores[0].sync_state.set_synced();
        cluster.agree(&(0..nodes).collect::<Vec<_>>());
        cluster
    }

    fn core(&self, name: &str) -> Protocol {
        let config = ProtocolConfig {
            node_id: id(name),
            epoch: WALL_MS + self.ms,
            ..self.settings.clone()
        };
        Protocol::new(config, Arc::new(Seal(id(name))), self.ms, self.now())
    }

    pub(crate) fn now(&self) -> Now {
        at(self.ms)
    }

    pub(crate) fn pass(&mut self, duration: Duration) {
        self.ms += u64::try_from(duration.as_millis()).expect("less than millions of years");
    }

    /// Replaces a node by a new process without state.
    pub(crate) fn restart(&mut self, node: usize) {
        self.ms += 1;
        self.cores[node] = self.core(self.cores[node].me.as_str());
    }

    /// Writes a number under a key, or removes the key.
    pub(crate) fn write(
        &mut self,
        node: usize,
        state_type: &StateType,
        key: &str,
        number: Option<u64>,
    ) {
        self.ms += 1;
        let (now, core) = (self.now(), &mut self.cores[node]);
        if let Some(number) = number {
            let value = Value::encode(&number).expect("a number can be encoded");
            core.broadcast(state_type, key, value, Options::default(), now)
                .expect("there is room");
        } else {
            core.remove(state_type, key, now);
        }
        while core.store.take_unspread(usize::MAX, now).is_some() {}
    }

    pub(crate) fn sweep(&mut self, node: usize) {
        let (now, core) = (self.now(), &mut self.cores[node]);
        core.enter(now);
        core.expire();
        core.sweep();
        drain(core);
    }

    /// Has a group exchange until each node has what any had.
    pub(crate) fn agree(&mut self, group: &[usize]) {
        for node in group[1..].iter().chain(&group[1..]) {
            self.exchange(*node, group[0]);
        }
    }

    /// Connects two nodes for one push-pull, after which the first counts as synced. Returns the
    /// bytes of all frames.
    pub(crate) fn exchange(&mut self, initiator: usize, responder: usize) -> usize {
        let now = self.now();
        let mut ends = self
            .cores
            .get_disjoint_mut([initiator, responder])
            .expect("two different nodes");
        let ids = [ends[1].me.clone(), ends[0].me.clone()];
        let hellos = [
            ends[1].introduction(Some(&ids[1])),
            ends[0].introduction(Some(&ids[0])),
        ];
        for ((core, peer), hello) in ends.iter_mut().zip(&ids).zip(&hellos) {
            core.handle_connected(peer, hello, None, Duration::from_millis(1), now);
            core.sync.reset_all(&mut core.cx.io);
            drain(core);
        }
        ends[0].begin_exchange(&ids[0]);
        let mut bytes = 0;
        while ends.iter().any(|core| core.cx.io.has_output()) {
            let [initiator, responder] = &mut ends;
            bytes += deliver(initiator, responder, now) + deliver(responder, initiator, now);
        }
        if !ends[0].is_synced() {
            ends[0].sync_state.set_synced();
            ends[0].adopt_records();
        }
        for (core, peer) in ends.iter_mut().zip(&ids) {
            core.purge();
            core.handle_disconnected(peer, CloseCode::UNSPECIFIED, false, now);
            while core.store.take_unspread(usize::MAX, now).is_some() {}
            drain(core);
        }
        bytes
    }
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
        // A core numbers its own streams oddly and its peers' evenly.
        to.handle_stream(&from.me, StreamId(stream.0 ^ 1), event, now);
    }
    bytes_sent
}
