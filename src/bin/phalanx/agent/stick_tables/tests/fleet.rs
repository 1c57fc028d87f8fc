//! Simulated hosts, each with an aggregator and a model of HAProxy, whose clocks are hours apart.

use std::collections::BTreeMap;

use phalanx::{NodeId, state::Value};

use crate::agent::stick_tables::{
    aggregator::Aggregator,
    codec::{EntryUpdate, PeerMessage, PeerSignal, PeerWriter, decode},
    layout::{CONN_CUR, Millis, StickKey, StoredType, TableLayout},
};

pub(super) const HELLO: &[u8] = b"HAProxyS 2.1\nphalanx\nhaproxy 4711 1\n";
pub(super) const PERIOD: u64 = 10_000;
pub(super) const RATE: StoredType = StoredType {
    id: HTTP_REQ_RATE,
    elements: 1,
    period: 10_000,
};
pub(super) const ENTRY_TTL: Millis = 60_000;
pub(super) const TICK_INTERVAL: Millis = 20;
/// The greatest difference between the clocks of two hosts: more than a day.
const CLOCK_OFFSET_MAX: Millis = 100_000_000;

// Data types and a key type, numbered as on the wire.
pub(super) const HTTP_REQ_CNT: u8 = 9;
const HTTP_REQ_RATE: u8 = 10;
const INTEGER_KEY_TYPE: u8 = 2;

/// A data type that is neither an array nor a rate.
pub(super) fn counter(id: u8) -> StoredType {
    StoredType {
        id,
        elements: 1,
        period: 0,
    }
}

/// A table of integers with `conn_cur`, `http_req_cnt` and `http_req_rate`.
pub(super) fn layout(name: &str) -> TableLayout {
    let expire = ENTRY_TTL.try_into().unwrap();
    TableLayout {
        name: name.into(),
        key_type: INTEGER_KEY_TYPE,
        key_len: 4,
        expire,
        types: vec![counter(CONN_CUR), counter(HTTP_REQ_CNT), RATE],
    }
}

/// The value that HAProxy reads from a rate `delay` milliseconds after receiving it.
pub(super) fn read_rate(rate: &[u64], delay: u64) -> u64 {
    let &[sent_age, current, previous, ..] = rate else {
        panic!("a rate has three numbers")
    };

    let age = sent_age + delay;
    if age < PERIOD {
        current + previous * (PERIOD - age) / PERIOD
    } else {
        // The current period has become the previous one.
        current * (2 * PERIOD).saturating_sub(age) / PERIOD
    }
}

/// The index of the host that has written a record, and the record's key.
type RecordId = (usize, String);

pub(super) struct StoredRecord {
    value: Value,
    expires_at: Millis,
}

pub(super) struct TableSimulation {
    pub(super) hosts: Vec<SimHost>,
    /// The cluster's records.
    pub(super) records: BTreeMap<RecordId, StoredRecord>,
    pub(super) bytes_written: usize,
    /// The chance, in percent, that a record in flight arrives in a tick.
    pub(super) arrival_percent: u8,
    pub(super) rng: fastrand::Rng,
    max_keys: usize,
    now: Millis,
}

pub(super) struct SimHost {
    pub(super) is_alive: bool,
    pub(super) resync_requests: usize,
    aggregator: Aggregator,
    clock: Millis,
    session: u64,
    in_flight: BTreeMap<RecordId, Option<Value>>,
    /// HAProxy's table of sums, with the time of each update.
    sums: BTreeMap<StickKey, (Millis, EntryUpdate)>,
}

fn node(host: usize) -> NodeId {
    NodeId::new(format!("lb-{host}")).unwrap()
}

impl TableSimulation {
    pub(super) fn new(host_count: usize, max_keys: usize) -> Self {
        let mut simulation = Self {
            hosts: Vec::new(),
            records: BTreeMap::new(),
            bytes_written: 0,
            arrival_percent: 100,
            rng: fastrand::Rng::with_seed(1),
            max_keys,
            now: 0,
        };

        simulation.hosts = (0..host_count)
            .map(|host| simulation.start_agent(host))
            .collect();
        simulation.advance(2 * TICK_INTERVAL);
        simulation
    }

    /// Replaces a host's agent. Its HAProxy keeps the sums that it has received.
    pub(super) fn restart_agent(&mut self, host: usize) {
        self.hosts[host] = SimHost {
            sums: std::mem::take(&mut self.hosts[host].sums),
            ..self.start_agent(host)
        };
    }

    fn start_agent(&mut self, host: usize) -> SimHost {
        let in_flight = self
            .records
            .iter()
            .map(|(key, record)| (key.clone(), Some(record.value.clone())))
            .collect();

        let run_id = self.rng.u64(..);
        let mut started_host = SimHost {
            is_alive: true,
            resync_requests: 0,
            aggregator: Aggregator::new(node(host), run_id, self.max_keys),
            clock: self.rng.i64(0..CLOCK_OFFSET_MAX),
            session: 0,
            in_flight,
            sums: BTreeMap::new(),
        };
        started_host.reconnect(&layout("/t"));
        started_host
    }

    /// The connections, requests and request rate that a host's HAProxy has for the fleet.
    pub(super) fn sums(&self, host: usize, key: u32) -> [u64; 3] {
        let Some((received, update)) = self.hosts[host].sums.get(&key.to_be_bytes()[..]) else {
            return [0; 3];
        };

        let age = self.now.abs_diff(*received);
        let numbers = &update.numbers;
        let is_expired = age >= update.lifetime.unwrap().into();
        if is_expired {
            return [0; 3];
        }

        let [connections, requests, rate @ ..] = numbers.as_slice() else {
            panic!("an update has connections, requests and a rate")
        };
        [*connections, *requests, read_rate(rate, age)]
    }

    pub(super) fn summed_requests(&self, host: usize, key: u32) -> u64 {
        let [_connections, requests, _rate] = self.sums(host, key);
        requests
    }

    pub(super) fn advance(&mut self, duration: Millis) {
        let alive: Vec<_> = (0..self.hosts.len())
            .filter(|host| self.hosts[*host].is_alive)
            .collect();
        let members: Vec<_> = alive.iter().copied().map(node).collect();

        for _ in 0..duration / TICK_INTERVAL {
            self.now += TICK_INTERVAL;
            for host in &mut self.hosts {
                host.clock += TICK_INTERVAL;
            }
            self.expire_records();

            for host in &alive {
                self.tick(*host, &members);
            }
        }
    }

    fn expire_records(&mut self) {
        let expired: Vec<_> = self
            .records
            .iter()
            .filter(|(_, record)| record.expires_at <= self.now)
            .map(|(key, _)| key.clone())
            .collect();
        for key in expired {
            self.write(key, None);
        }
    }

    /// Runs one tick of a host: writes its records, passes its sums to its HAProxy, and delivers
    /// its records to the hosts.
    fn tick(&mut self, host: usize, members: &[NodeId]) {
        let writer = &mut self.hosts[host];
        let records = writer
            .aggregator
            .tick(|node| members.contains(node), writer.clock);
        for (key, record) in records {
            let record = record.map(|record| {
                let ttl = Millis::try_from(record.ttl().as_millis()).unwrap();
                StoredRecord {
                    value: Value::encode(&record).unwrap(),
                    expires_at: self.now + ttl,
                }
            });
            self.write((host, key), record);
        }

        self.hosts[host].read_from_agent(self.now);
        self.deliver_from(host);
    }

    /// Delivers each record in flight from `host` with the chance `arrival_percent`.
    fn deliver_from(&mut self, host: usize) {
        for receiver in &mut self.hosts {
            for (id, value) in std::mem::take(&mut receiver.in_flight) {
                let (writer, key) = &id;
                let arrives = *writer == host && self.rng.u8(..100) < self.arrival_percent;
                if !arrives {
                    receiver.in_flight.insert(id, value);
                    continue;
                }

                let record = value.as_ref().map(|value| value.decode().unwrap());
                let aggregator = &mut receiver.aggregator;
                aggregator.apply(node(host), key.clone(), record, receiver.clock);
            }
        }
    }

    /// Stores or removes a record, counts its bytes, and puts the change in flight to every host.
    fn write(&mut self, key: RecordId, record: Option<StoredRecord>) {
        let value = record.as_ref().map(|record| &record.value);
        self.bytes_written += value.map_or(0, |value| value.as_bytes().len());
        for host in &mut self.hosts {
            host.in_flight.insert(key.clone(), value.cloned());
        }

        self.records.remove(&key);
        if let Some(record) = record {
            self.records.insert(key, record);
        }
    }
}

impl SimHost {
    /// Reports an entry that has no open connections.
    pub(super) fn report_requests(&mut self, key: u32, requests: u64) {
        let connections = 0;
        self.report_counts(key, connections, requests);
    }

    /// Reports an entry whose requests have all just arrived.
    pub(super) fn report_counts(&mut self, key: u32, connections: u64, requests: u64) {
        self.send(|out| out.update(&layout("/t"), &entry(key, connections, requests)));
    }

    pub(super) fn send(&mut self, write: impl FnOnce(&mut PeerWriter)) {
        let mut out = PeerWriter::default();
        write(&mut out);
        self.aggregator
            .receive(self.session, &out.bytes, self.clock)
            .unwrap();
    }

    pub(super) fn disconnect(&mut self) {
        self.aggregator.close(self.session, self.clock);
    }

    pub(super) fn reconnect(&mut self, table: &TableLayout) {
        self.disconnect();
        self.session += 1;
        self.send(|out| {
            out.bytes.extend(HELLO);
            out.define(1, &layout("/t_fleet"));
            out.define(2, table);
        });
    }

    fn read_from_agent(&mut self, now: Millis) {
        let table = layout("/t_fleet");
        loop {
            let bytes = self.aggregator.transmit(self.session, self.clock);
            if bytes.is_empty() {
                return;
            }

            let mut input = bytes.strip_prefix(b"200\n").unwrap_or(&bytes);
            while let Some(message) = decode(&mut input, Some(&table)).unwrap() {
                match message {
                    PeerMessage::Update(update) => {
                        self.sums.insert(update.key.clone(), (now, update));
                    }
                    PeerMessage::Signal(PeerSignal::ResyncRequest) => self.resync_requests += 1,
                    _ => {} // the tests need no other message
                }
            }
        }
    }
}

pub(super) fn entry(key: u32, connections: u64, requests: u64) -> EntryUpdate {
    let rate_age = 0;
    let previous_count = 0;
    let numbers = vec![connections, requests, rate_age, requests, previous_count];
    EntryUpdate {
        id: None,
        lifetime: None,
        key: key.to_be_bytes().into(),
        numbers,
    }
}
