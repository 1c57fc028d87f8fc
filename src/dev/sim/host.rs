//! Hosts the simulated processes: feeds inputs to each core and performs its outputs, in place of
//! the driver.

use std::{
    collections::{BTreeMap, VecDeque},
    hash::Hasher as _,
    net::SocketAddr,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use siphasher::sip::SipHasher13;

use crate::{
    EventData, NodeId,
    dev::sim::{
        FaultKind, Pid, Step, WALL_BASE_MS, World,
        authority::SimAuthority,
        check::Checker,
        clock::DriftClock,
        link::DialReason,
        process::{CoreInput, OutputLog, Process},
        trace::TraceLine,
    },
    proto::{
        CoreCrypto, Now, Output, Protocol, ProtocolConfig, Time,
        membership::links::seeds::Answer,
        revocation_lists::{List, ListVerdict},
    },
    types::grants::SignerRights,
    util::sync::lock,
    wire::CloseCode,
};

/// The inbox length of a paused or slow process from which datagrams are dropped.
const INBOX_MAX: usize = 4_096;

impl World {
    pub(super) fn start_process(
        &mut self,
        id: NodeId,
        address: SocketAddr,
        seeds: Vec<SocketAddr>,
    ) -> Pid {
        self.start_process_of(id, address, seeds, Duration::ZERO)
    }

    /// Starts a process whose epoch lies `age` in the past.
    pub(super) fn start_process_of(
        &mut self,
        id: NodeId,
        address: SocketAddr,
        seeds: Vec<SocketAddr>,
        age: Duration,
    ) -> Pid {
        let pid = self.procs.len();
        let count = seeds.len() as u64;
        let wall_ms = self.wall_ms(&id);
        let epoch = wall_ms - crate::proto::time::wall_ms(std::time::UNIX_EPOCH + age);
        let mut config = ProtocolConfig {
            node_id: id.clone(),
            address,
            epoch,
            ..self.settings.clone()
        };
        if let Some(zones) = self.zones.filter(|zones| zones.are_named) {
            config.zone = Some(format!("zone-{}", zones.number(address)));
        }
        let (secret, revoked) = (self.secret, Arc::clone(&self.revoked));
        let renewals = Arc::clone(self.renewals.entry(id.clone()).or_default());
        let crypto = Arc::new(KeyedHashes {
            id: id.clone(),
            renewals,
            secret,
            revoked,
            authority: Arc::clone(&self.authority),
        });
        let seed = self.rng.u64(..);
        let core = Protocol::new(
            config,
            crypto,
            seed,
            Now {
                time: Time::ZERO,
                wall_ms,
            },
        );
        self.note(&id, &format!("starts with epoch {epoch}"));
        self.procs.push(Process {
            id: id.clone(),
            epoch,
            started: self.now,
            address,
            core,
            record: OutputLog::default(),
            running: true,
            paused: false,
            leaving: false,
            clock: DriftClock::started(self.now),
            cost: Duration::ZERO,
            working: false,
            wake_at: None,
            inbox: VecDeque::new(),
            seeds,
            conns: BTreeMap::new(),
            dialling: BTreeMap::new(),
            streams: BTreeMap::new(),
            last_stream: 0,
            checked_hash: 0,
        });
        self.at_address.insert(address, pid);
        self.closed_ports.remove(&address);
        self.current.insert(id, pid);
        self.command(pid, |core, now| {
            for number in 0..count {
                core.add_seed(number, now);
            }
            core.look_for_others(now);
        });
        pid
    }

    fn wall_ms(&self, id: &NodeId) -> u64 {
        let offset = self.wall_offsets.get(id).copied().unwrap_or(0);
        (WALL_BASE_MS + self.now / 1_000).saturating_add_signed(offset)
    }

    pub(super) fn now_of(&self, pid: Pid) -> Now {
        let process = &self.procs[pid];
        process.clock.now(self.now, self.wall_ms(&process.id))
    }

    /// Runs a user's command on a core.
    pub(crate) fn command<T>(
        &mut self,
        pid: Pid,
        action: impl FnOnce(&mut Protocol, Now) -> T,
    ) -> T {
        let now = self.now_of(pid);
        let result = action(&mut self.procs[pid].core, now);
        self.wake(pid);
        result
    }

    /// Delivers an input, or queues it if the process is behind.
    pub(super) fn feed(&mut self, pid: Pid, input: CoreInput) {
        let process = &mut self.procs[pid];
        if !process.running {
            return;
        }
        if !process.is_behind() {
            return self.take_in(pid, input);
        }
        if process.inbox.len() >= INBOX_MAX && matches!(input, CoreInput::Datagram { .. }) {
            return self.fault(FaultKind::Overflow);
        }
        process.inbox.push_back(input);
        self.work_on(pid);
    }

    /// Schedules a slow process's next step.
    pub(super) fn work_on(&mut self, pid: Pid) {
        let process = &mut self.procs[pid];
        let may = process.running && !process.paused && !process.inbox.is_empty();
        if may && !std::mem::replace(&mut process.working, true) {
            let cost = process.cost;
            self.at(cost, Step::Work(pid));
        }
    }

    pub(super) fn work(&mut self, pid: Pid) {
        let process = &mut self.procs[pid];
        process.working = false;
        if process.running
            && !process.paused
            && let Some(input) = process.inbox.pop_front()
        {
            self.take_in(pid, input);
            self.work_on(pid);
        }
    }

    fn take_in(&mut self, pid: Pid, input: CoreInput) {
        self.capture(pid, &input);
        let now = self.now_of(pid);
        let process = &mut self.procs[pid];
        let name = process.id.clone();
        let core = &mut process.core;
        self.inputs += 1;
        let line = match input {
            CoreInput::Datagram { from, bytes } => {
                core.handle_datagram(&from, &bytes, now);
                TraceLine::Message {
                    to: name,
                    from,
                    bytes,
                }
            }
            CoreInput::Message { from, bytes } => {
                core.handle_message(&from, &bytes, now);
                TraceLine::Message {
                    to: name,
                    from,
                    bytes,
                }
            }
            CoreInput::PartOfMessage { from } => {
                core.handle_part_of_message(&from, now);
                TraceLine::Text(format!("{name}: part of a message from {from}"))
            }
            CoreInput::Stream {
                peer,
                stream,
                input,
            } => {
                core.handle_stream(&peer, stream, input.clone(), now);
                TraceLine::Stream {
                    at: name,
                    peer,
                    stream: stream.0,
                    input,
                }
            }
            CoreInput::Connected {
                peer,
                introduction,
                remote,
                rtt,
            } => {
                core.handle_connected(&peer, &introduction, Some(remote), rtt, now);
                TraceLine::Text(format!("{name}: connected to {peer}"))
            }
            CoreInput::Disconnected {
                peer,
                code,
                by_peer,
            } => {
                core.handle_disconnected(&peer, code, by_peer, now);
                TraceLine::Text(format!(
                    "{name}: disconnected from {peer}: {}, by peer {by_peer}",
                    code.name()
                ))
            }
            CoreInput::DialFailed { peer, refused } => {
                core.handle_dial_failed(&peer, refused, now);
                TraceLine::Text(format!("{name}: dial of {peer} failed"))
            }
            CoreInput::Port {
                of: target,
                probe,
                is_open,
            } => {
                core.handle_port(&target, probe, is_open, now);
                TraceLine::Text(format!("{name}: port of {target} is open: {is_open}"))
            }
            CoreInput::Seed { number, answer } => {
                let line = TraceLine::Text(format!("{name}: seed {number}: {answer:?}"));
                core.seed_answered(number, answer, now);
                line
            }
        };
        self.trace.add(self.now, line);
        self.wake(pid);
    }

    /// Fires a core's due timers, performs its outputs, and schedules its next wake-up.
    pub(super) fn wake(&mut self, pid: Pid) {
        if !self.procs[pid].running || self.procs[pid].paused {
            return;
        }
        let now = self.now_of(pid);
        let paths = self.paths_of(pid);
        let process = &mut self.procs[pid];
        process
            .core
            .handle_timeout_on(&|peer| paths.get(peer).copied(), now);
        let due = process.core.poll_timeout();
        self.require_of(
            pid,
            Checker::timers(due.map(Time::as_micros), now.time.as_micros()),
        );
        if self.checked {
            self.check_members(pid); // before its outputs are sent or stop it
        }
        let mut outputs = 0;
        while let Some(output) = self.procs[pid].core.poll_output() {
            outputs += 1;
            self.require_of(pid, Checker::outputs(outputs));
            self.perform(pid, output);
            if !self.procs[pid].running {
                return;
            }
        }
        let process = &mut self.procs[pid];
        let due = process.core.poll_timeout();
        let wake_at = due.map(|due| process.clock.when(due.as_micros()));
        if process.wake_at != wake_at {
            process.wake_at = wake_at;
            if let Some(at) = wake_at {
                self.at_micros(at, Step::Wake(pid));
            }
        }
    }

    /// Checks a node's member table and queues, if the table has changed.
    fn check_members(&mut self, pid: Pid) {
        let process = &mut self.procs[pid];
        let name = process.id.clone();
        let (hash, _) = process.core.fingerprint();
        if std::mem::replace(&mut process.checked_hash, hash) == hash {
            return;
        }
        let me = process.core.local_node();
        self.checks.claims(pid, &name, (me.epoch, me.incarnation));
        if self.is_liar(pid) {
            return; // the liar's view need not be correct
        }
        let core = &self.procs[pid].core;
        let checked = core
            .lives()
            .try_for_each(|(id, life)| self.checks.see_incarnation(pid, id, life));
        self.require(name.as_str(), checked);
        let checked = Checker::queues(&self.procs[pid].core.queues());
        self.require(name.as_str(), checked);
    }

    #[expect(clippy::too_many_lines, reason = "one arm for each output")]
    fn perform(&mut self, pid: Pid, output: Output) {
        let now = self.now;
        let name = self.procs[pid].id.clone();
        let (checked, log) = (
            self.checked && !self.is_liar(pid),
            &mut self.procs[pid].record,
        );
        match output {
            Output::Send { to, bytes } => self.send(pid, &to, bytes),
            Output::SendOnStream { to, bytes } => self.send_on_stream(pid, &to, bytes),
            Output::Dial { to, address } => self.dial(pid, to, address),
            Output::DialMissing { to, address } => {
                self.begin_dial(pid, DialReason::Missing(to), address);
            }
            Output::ProbePort {
                of: target,
                address,
                probe,
            } => self.probe_port(pid, target, address, probe),
            Output::AskSeed { number } => self.at(Duration::ZERO, Step::AskSeed(pid, number)),
            Output::Redial { to, address } => self.redial(pid, to, address),
            Output::SeenAt {
                by: observer,
                address,
            } => {
                self.note(&name, &format!("is seen at {address} by {observer}"));
            }
            Output::ClockDiffers { node, .. } => log.wrong_clocks.push(node),
            Output::OldState(_) => log.has_old_state = true,
            Output::Release { peer } => self.release(pid, &peer),
            Output::Probed { .. }
            | Output::Decided(_)
            | Output::Unverified { .. }
            | Output::SigningDiffers(_)
            | Output::UnknownSigner { .. }
            | Output::Founded
            | Output::Forgotten(_)
            | Output::Arrived { .. } => {}
            Output::Orders(changes) => self.note(&name, &format!("{changes:?}")),
            Output::OpenStream { to, stream } => self.open_stream(pid, &to, stream),
            Output::Frame { stream, bytes } => self.send_frame(pid, stream, bytes),
            Output::Finish { stream } => self.finish_stream(pid, stream),
            Output::Reset { stream } => self.reset_stream(pid, stream),
            Output::Close { peer, code, reason } => {
                log.closes.push((peer.clone(), code, reason));
                self.note(&name, &format!("closes {peer}: {}, {reason}", code.name()));
                let result = if checked {
                    self.checks.closes(&peer, code, reason)
                } else {
                    Ok(())
                };
                self.require(name.as_str(), result);
                self.close(pid, &peer, code);
            }
            Output::Event(event) => {
                if !matches!(event.data, EventData::State { .. }) {
                    self.note(&name, &format!("event {event}"));
                }
                let member = !matches!(event.data, EventData::State { .. });
                let result = if checked {
                    self.checks.event(pid, &name, &event)
                } else {
                    Ok(())
                };
                if checked || member {
                    self.procs[pid].record.events.push((now, event));
                }
                self.require(name.as_str(), result);
            }
            Output::Apply(_) if !checked => {}
            Output::Apply(delivery) => {
                for state in delivery.records() {
                    let result = self.checks.apply(pid, &state);
                    self.note_record(&name, "applies", &state);
                    self.procs[pid].record.applied.push(state);
                    self.require(name.as_str(), result);
                }
            }
            Output::Change(change) => {
                let of = change.record().map(|log| &log.state_type);
                if self.has_tables && of.is_some_and(|of| !of.stops_counting_at_death()) {
                    log.stored.push((change.clone(), 0));
                }
                if checked {
                    log.changes.push(change);
                }
            }
            Output::Stored(change, epoch) => {
                if self.has_tables {
                    log.stored.push((change, epoch));
                }
            }
            Output::Mapped(_) => unreachable!("no simulated node has a map"),
            Output::NodeFailed(node) => log.failed.push(node),
            Output::AskProviders => log.asked_providers += 1,
            Output::Confirmed { ticket, holders } => {
                log.holders.insert(ticket, holders.clone());
                let previous = log.confirmed.insert(ticket, (now, holders.into()));
                assert!(
                    previous.is_none(),
                    "{name}: ticket {ticket} was confirmed twice"
                );
            }
            Output::Synced { peers } => {
                assert!(log.synced.is_none(), "{name}: synced twice");
                log.synced = Some(peers);
                let result = self.check_sync_of(pid);
                self.require(name.as_str(), result);
            }
            Output::List { from, list } => self.judge_list(pid, &from, &list),
            Output::LeaveSpread => {
                log.leave_spread = true;
                self.note(&name, "has left");
                let peers: Vec<_> = self.procs[pid].conns.keys().cloned().collect();
                for peer in peers {
                    self.close(pid, &peer, CloseCode::LEFT);
                }
                self.stop_process(pid);
                self.closed_ports.insert(self.procs[pid].address);
            }
        }
    }

    /// Verifies and installs a revocation list from a peer, as the driver does.
    fn judge_list(&mut self, pid: Pid, from: &NodeId, received: &List) {
        let now = self.now_of(pid);
        let number = received
            .bytes
            .first_chunk::<8>()
            .map_or(0, |number| u64::from_be_bytes(*number));
        let good = sealed_list(self.secret, received.issuer, number);
        let core = &mut self.procs[pid].core;
        if good.bytes != received.bytes || good.age < received.age {
            return core.list_judged(from, ListVerdict::Bad, now);
        }
        lock(&self.authority).note_list(&core.local_node().node_id, good.issuer, number);
        let mut lists = core.lists();
        lists.retain(|list| list.issuer != good.issuer);
        lists.push(good);
        core.list_judged(from, ListVerdict::News, now);
        core.take_lists(lists, now);
    }

    /// Stops a process without notifying its peers.
    pub(super) fn stop_process(&mut self, pid: Pid) {
        let process = &mut self.procs[pid];
        process.running = false;
        process.wake_at = None;
        process.inbox.clear();
        process.streams.clear();
        process.dialling.clear();
        let (address, conns) = (process.address, std::mem::take(&mut process.conns));
        for conn in conns.into_values() {
            self.silence(conn, pid);
        }
        if self.at_address.get(&address) == Some(&pid) {
            self.at_address.remove(&address);
        }
    }

    /// Contacts one of a process's seeds, as the driver does.
    pub(super) fn ask_seed(&mut self, pid: Pid, number: u64) {
        let Process {
            seeds, address: me, ..
        } = &self.procs[pid];
        let me = *me;
        // Models DNS: once all seeds are gone, their names resolve to other nodes.
        if !self.is_rollout
            && !seeds.iter().any(|seed| self.at_address.contains_key(seed))
            && !seeds.is_empty()
        {
            let mut others = self.seed_addresses();
            others.retain(|seed| *seed != me);
            self.procs[pid].seeds = others;
        }
        let seeds = &self.procs[pid].seeds;
        let at = usize::try_from(number).unwrap_or(0) % seeds.len().max(1);
        let Some(address) = seeds.get(at).copied().filter(|seed| *seed != me) else {
            return self.feed(
                pid,
                CoreInput::Seed {
                    number,
                    answer: Answer::NobodyElse,
                },
            );
        };
        let core = &self.procs[pid].core;
        let there = self
            .at_address
            .get(&address)
            .map(|there| &self.procs[*there].id);
        let member = || {
            there
                .filter(|id| core.has_overlay() && core.alive().contains(*id))
                .cloned()
        };
        match self.peer_at(pid, address).or_else(member) {
            Some(peer) => self.feed(
                pid,
                CoreInput::Seed {
                    number,
                    answer: Answer::Member(peer),
                },
            ),
            None => self.begin_dial(pid, DialReason::Seed(number), address),
        }
    }
}

/// A revocation list as a number and a keyed hash.
pub(super) fn sealed_list(secret: u64, issuer: u64, number: u64) -> List {
    let age = Bytes::copy_from_slice(&number.to_be_bytes());
    let seal = keyed_hash(secret, &format!("list of {issuer}"), &age);
    List {
        issuer,
        bytes: [&age[..], &seal[..]].concat().into(),
        age,
        is_alias: false,
    }
}

/// Cheap stand-ins for certificates and signatures: hashes keyed with the world's secret.
pub(crate) struct KeyedHashes {
    id: NodeId,
    renewals: Arc<AtomicU64>,
    secret: u64,
    revoked: Arc<OnceLock<NodeId>>,
    authority: Arc<Mutex<SimAuthority>>,
}

impl KeyedHashes {
    /// The node's id, followed by `#` and a number once it was renewed.
    fn certificate(&self) -> String {
        match self.renewals.load(Ordering::Relaxed) {
            0 => self.id.to_string(),
            number => format!("{}#{number}", self.id),
        }
    }
}

fn keyed_hash(secret: u64, node: &str, message: &[u8]) -> [u8; 8] {
    let mut hasher = SipHasher13::new_with_keys(secret, 1);
    hasher.write(node.as_bytes());
    hasher.write_u8(0);
    hasher.write(message);
    hasher.finish().to_be_bytes()
}

impl CoreCrypto for KeyedHashes {
    fn chain(&self) -> Bytes {
        self.certificate().into()
    }

    fn sign(&self, message: &[u8]) -> Option<Bytes> {
        Some(Bytes::copy_from_slice(&keyed_hash(
            self.secret,
            &self.certificate(),
            message,
        )))
    }

    fn verify(
        &self,
        (node, _): (&NodeId, Option<&str>),
        chain: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> bool {
        let good = self.has_issued(node, chain) && self.revoked.get() != Some(node);
        good && !lock(&self.authority).is_revoked_at(&self.id, node)
            && self.is_by(chain, message, signature)
    }

    fn digest(&self, bytes: &[u8]) -> Bytes {
        Bytes::copy_from_slice(&keyed_hash(self.secret, "", bytes))
    }

    fn has_issued(&self, node: &NodeId, chain: &[u8]) -> bool {
        chain.split(|byte| *byte == b'#').next() == Some(node.as_str().as_bytes())
    }

    fn judge_signer(&self, node: &NodeId, chain: &[u8]) -> Option<SignerRights> {
        self.has_issued(node, chain)
            .then(|| lock(&self.authority).rights(&self.id, node))
    }

    fn is_by(&self, chain: &[u8], message: &[u8], signature: &[u8]) -> bool {
        str::from_utf8(chain).is_ok_and(|name| signature == keyed_hash(self.secret, name, message))
    }

    fn trusts_issuer(&self, _issuer: u64) -> bool {
        true
    }
}
