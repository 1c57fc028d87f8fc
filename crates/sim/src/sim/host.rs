//! Hosts the simulated processes: feeds inputs to each core and performs its outputs, in place of
//! the driver.

use std::{
    collections::{BTreeMap, VecDeque},
    net::SocketAddr,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use phalanx_node::util::sync::lock;
use phalanx_proto::{
    ClusterEvent, EventData, NodeId,
    internals::StateTypeInternals,
    proto::{
        Now, Output, Protocol, ProtocolConfig, Time,
        membership::links::seeds::SeedAnswer,
        revocation_lists::{List, ListVerdict},
        time,
    },
    types::state::StateChange,
    wire::CloseCode,
};

use crate::sim::{
    FaultKind, Pid, Step, WALL_BASE_MS, World,
    check::Checker,
    clock::DriftClock,
    crypto::{KeyedHashes, signed_crl},
    link::DialReason,
    process::{CoreInput, OutputLog, Process},
    trace::TraceLine,
};

/// The inbox length at which a paused or slow process starts to drop datagrams.
const INBOX_MAX: usize = 4_096;
const MICROS_PER_MILLI: u64 = 1_000;

impl World {
    pub(super) fn start_process(
        &mut self,
        id: NodeId,
        address: SocketAddr,
        seeds: Vec<SocketAddr>,
    ) -> Pid {
        self.start_aged_process(id, address, seeds, Duration::ZERO)
    }

    /// Starts a process whose epoch lies `age` in the past.
    pub(super) fn start_aged_process(
        &mut self,
        id: NodeId,
        address: SocketAddr,
        seeds: Vec<SocketAddr>,
        age: Duration,
    ) -> Pid {
        let pid = self.procs.len();
        let seed_count = seeds.len() as u64;
        let wall_ms = self.wall_ms(&id);
        // `time::wall_ms` counts from `UNIX_EPOCH`, so this only converts `age` to milliseconds.
        let age_ms = time::wall_ms(UNIX_EPOCH + age);
        let epoch = wall_ms - age_ms;

        let mut config = ProtocolConfig {
            node_id: id.clone(),
            address,
            epoch,
            ..self.settings.clone()
        };
        if let Some(zones) = self.zones
            && zones.are_named
        {
            config.zone = Some(format!("zone-{}", zones.zone_of(address)));
        }

        let crypto = Arc::new(self.new_crypto(&id));
        let rng_seed = self.rng.u64(..);
        let now = Now {
            time: Time::ZERO,
            wall_ms,
        };
        let core = Protocol::new(config, crypto, rng_seed, now);
        self.trace_text(&id, &format!("starts with epoch {epoch}"));

        self.procs.push(Process {
            id: id.clone(),
            epoch,
            started_at: self.now,
            address,
            core,
            outputs: OutputLog::default(),
            running: true,
            paused: false,
            leaving: false,
            clock: DriftClock::starting_at(self.now),
            input_cost: Duration::ZERO,
            has_work_scheduled: false,
            wake_at: None,
            inbox: VecDeque::new(),
            seeds,
            conns: BTreeMap::new(),
            dialling: BTreeMap::new(),
            streams: BTreeMap::new(),
            last_stream: 0,
            checked_hash: 0,
        });
        self.listeners.insert(address, pid);
        self.closed_ports.remove(&address);
        self.current_pids.insert(id, pid);

        self.command(pid, |core, now| {
            for number in 0..seed_count {
                core.add_seed(number, now);
            }
            core.start_peer_search(now);
        });

        pid
    }

    fn new_crypto(&mut self, id: &NodeId) -> KeyedHashes {
        let renewals = self.renewals.entry(id.clone()).or_default();
        KeyedHashes {
            id: id.clone(),
            renewals: Arc::clone(renewals),
            secret: self.secret,
            revoked: Arc::clone(&self.revoked),
            claim_checks: Arc::clone(&self.claim_checks),
            authority: Arc::clone(&self.authority),
        }
    }

    fn wall_ms(&self, id: &NodeId) -> u64 {
        let offset = self.wall_offsets.get(id).copied().unwrap_or(0);
        let true_wall_ms = WALL_BASE_MS + self.now / MICROS_PER_MILLI;
        true_wall_ms.saturating_add_signed(offset)
    }

    /// The time according to a process's own clocks.
    pub(super) fn process_now(&self, pid: Pid) -> Now {
        let process = &self.procs[pid];
        process.clock.now(self.now, self.wall_ms(&process.id))
    }

    /// Runs a user's command on a core.
    pub(crate) fn command<T>(
        &mut self,
        pid: Pid,
        action: impl FnOnce(&mut Protocol, Now) -> T,
    ) -> T {
        let now = self.process_now(pid);
        let result = action(&mut self.procs[pid].core, now);
        self.wake(pid);
        result
    }

    /// Delivers an input, or queues it if the process is paused, is slow or has a backlog.
    pub(super) fn feed(&mut self, pid: Pid, input: CoreInput) {
        let process = &mut self.procs[pid];
        if !process.running {
            return;
        }

        if !process.must_queue_inputs() {
            return self.deliver_input(pid, input);
        }

        if process.inbox.len() >= INBOX_MAX && matches!(input, CoreInput::Datagram { .. }) {
            return self.count_fault(FaultKind::Overflow);
        }

        process.inbox.push_back(input);
        self.schedule_work(pid);
    }

    /// Schedules a slow process's next step.
    pub(super) fn schedule_work(&mut self, pid: Pid) {
        let process = &mut self.procs[pid];
        let is_ready = process.running && !process.paused && !process.inbox.is_empty();
        if !is_ready || process.has_work_scheduled {
            return;
        }

        process.has_work_scheduled = true;
        let cost = process.input_cost;
        self.schedule(cost, Step::Work(pid));
    }

    /// Lets a slow process handle the next input in its inbox.
    pub(super) fn handle_queued_input(&mut self, pid: Pid) {
        let process = &mut self.procs[pid];
        process.has_work_scheduled = false;
        if !process.running || process.paused {
            return;
        }

        if let Some(input) = process.inbox.pop_front() {
            self.deliver_input(pid, input);
            self.schedule_work(pid);
        }
    }

    /// Passes an input to a core, traces it, and performs the resulting outputs.
    fn deliver_input(&mut self, pid: Pid, input: CoreInput) {
        self.capture_input(pid, &input);

        let now = self.process_now(pid);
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
                    node: name,
                    peer,
                    stream: stream.0,
                    input,
                }
            }
            CoreInput::Connected {
                peer,
                introduction,
                dialled_from,
                rtt,
            } => {
                core.handle_connected(&peer, &introduction, dialled_from, rtt, now);
                TraceLine::Text(format!("{name}: connected to {peer}"))
            }
            CoreInput::Disconnected {
                peer,
                code,
                by_peer,
            } => {
                core.handle_disconnected(&peer, code, by_peer, now);
                let reason = code.name();
                TraceLine::Text(format!(
                    "{name}: disconnected from {peer}: {reason}, by peer {by_peer}"
                ))
            }
            CoreInput::DialFailed { peer, refused } => {
                core.handle_dial_failed(&peer, refused, now);
                TraceLine::Text(format!("{name}: dial of {peer} failed"))
            }
            CoreInput::Port {
                target,
                probe,
                is_open,
            } => {
                core.handle_port(&target, probe, is_open, now);
                TraceLine::Text(format!("{name}: port of {target} is open: {is_open}"))
            }
            CoreInput::Seed { number, answer } => {
                let line = TraceLine::Text(format!("{name}: seed {number}: {answer:?}"));
                core.handle_seed_answer(number, answer, now);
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

        let now = self.process_now(pid);
        let paths = self.path_reports(pid);
        let core = &mut self.procs[pid].core;
        core.handle_timeout_on(&|peer| paths.get(peer).copied(), now);

        let next_timeout = core.poll_timeout().map(Time::as_micros);
        let result = Checker::check_timers(next_timeout, now.time.as_micros());
        self.require_for_process(pid, result);

        // The check comes before the outputs are performed, since one of them may stop the process.
        if self.is_checked {
            self.check_members(pid);
        }

        let mut output_count = 0;
        while let Some(output) = self.procs[pid].core.poll_output() {
            output_count += 1;
            self.require_for_process(pid, Checker::check_output_count(output_count));

            self.perform(pid, output);
            if !self.procs[pid].running {
                return;
            }
        }

        self.schedule_wake_up(pid);
    }

    fn schedule_wake_up(&mut self, pid: Pid) {
        let process = &mut self.procs[pid];
        let next_timeout = process.core.poll_timeout();
        let wake_at = next_timeout.map(|timeout| process.world_time(timeout));
        if process.wake_at == wake_at {
            return;
        }

        process.wake_at = wake_at;
        if let Some(wake_at) = wake_at {
            self.schedule_at(wake_at, Step::Wake(pid));
        }
    }

    /// Checks a node's member table and queues, if the table has changed.
    fn check_members(&mut self, pid: Pid) {
        let process = &mut self.procs[pid];
        let name = process.id.clone();
        let (hash, _) = process.core.fingerprint();
        if process.checked_hash == hash {
            return;
        }
        process.checked_hash = hash;

        let local = process.core.local_node();
        let incarnation = (local.epoch, local.incarnation);
        self.checks.on_own_claim(pid, &name, incarnation);
        if self.is_adversary(pid) {
            return; // the adversary's view need not be correct
        }

        let core = &self.procs[pid].core;
        let result = core
            .incarnations()
            .try_for_each(|(id, incarnation)| self.checks.check_incarnation(pid, id, incarnation));
        self.require(name.as_str(), result);

        let result = Checker::check_queues(&self.procs[pid].core.queues());
        self.require(name.as_str(), result);
    }

    /// Performs one output of a core, as the driver would.
    fn perform(&mut self, pid: Pid, output: Output) {
        let now = self.now;
        let name = self.procs[pid].id.clone();
        let is_checked = self.should_check(pid);
        let log = &mut self.procs[pid].outputs;

        match output {
            Output::Send { to, bytes } => self.send(pid, &to, bytes),
            Output::SendOnStream { to, bytes } => self.send_on_stream(pid, &to, bytes),
            Output::Dial { to, address } => self.dial(pid, to, address),
            Output::DialMissing { to, address } => {
                self.begin_dial(pid, DialReason::Missing(to), address);
            }
            Output::ProbePort {
                member: target,
                address,
                probe,
            } => self.probe_port(pid, target, address, probe),
            Output::ContactSeed { number } => {
                self.schedule(Duration::ZERO, Step::ContactSeed(pid, number));
            }
            Output::Redial { to, address } => self.redial(pid, to, address),
            Output::SeenAt {
                by: observer,
                address,
            } => {
                self.trace_text(&name, &format!("is seen at {address} by {observer}"));
            }
            Output::ClockDiffers { node, .. } => log.nodes_with_wrong_clock.push(node),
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
            Output::Orders(changes) => self.trace_text(&name, &format!("{changes:?}")),
            Output::OpenStream { to, stream } => self.open_stream(pid, &to, stream),
            Output::Frame { stream, bytes } => self.send_frame(pid, stream, bytes),
            Output::Finish { stream } => self.finish_stream(pid, stream),
            Output::Reset { stream } => self.reset_stream(pid, stream),
            Output::Close { peer, code, reason } => self.on_close(pid, &name, &peer, code, reason),
            Output::Event(event) => self.on_event(pid, &name, event),
            Output::Apply(_) if !is_checked => {}
            Output::Apply(delivery) => {
                for record in delivery.records() {
                    let result = self.checks.check_delivery(pid, &record);
                    self.trace_record(&name, "applies", &record);
                    self.procs[pid].outputs.applied.push(record);
                    self.require(name.as_str(), result);
                }
            }
            Output::Change(change) => self.on_change(pid, change),
            Output::Stored(change, epoch) => {
                if self.has_tables {
                    log.stored.push((change, epoch));
                }
            }
            Output::Mapped(_) => unreachable!("no simulated node has a map"),
            Output::NodeFailed(node) => log.failed_nodes.push(node),
            Output::PollProviders => log.provider_requests += 1,
            Output::Confirmed { ticket, holders } => {
                log.holders.insert(ticket, holders.clone());
                let previous = log.confirmed.insert(ticket, (now, holders.into()));
                assert!(
                    previous.is_none(),
                    "{name}: ticket {ticket} was confirmed twice"
                );
            }
            Output::Synced { peers } => self.on_synced(pid, &name, peers),
            Output::List { from, list } => self.receive_crl(pid, &from, &list),
            Output::LeaveSpread => self.finish_leave(pid, &name),
        }
    }

    /// Whether the outputs of a process are checked.
    fn should_check(&self, pid: Pid) -> bool {
        self.is_checked && !self.is_adversary(pid)
    }

    fn on_close(
        &mut self,
        pid: Pid,
        name: &NodeId,
        peer: &NodeId,
        code: CloseCode,
        reason: &'static str,
    ) {
        self.procs[pid]
            .outputs
            .closes
            .push((peer.clone(), code, reason));
        self.trace_text(name, &format!("closes {peer}: {}, {reason}", code.name()));

        if self.should_check(pid) {
            let result = self.checks.check_close(peer, code, reason);
            self.require(name.as_str(), result);
        }

        self.close(pid, peer, code);
    }

    fn on_synced(&mut self, pid: Pid, name: &NodeId, peers: usize) {
        let log = &mut self.procs[pid].outputs;
        assert!(log.synced_peers.is_none(), "{name}: synced twice");
        log.synced_peers = Some(peers);

        let result = self.check_sync_report(pid);
        self.require(name.as_str(), result);

        if self.settings.announces_sync {
            self.command(pid, Protocol::announce_synced);
        }
    }

    fn on_event(&mut self, pid: Pid, name: &NodeId, event: ClusterEvent) {
        let is_state_event = matches!(event.data, EventData::State { .. });
        if !is_state_event {
            self.trace_text(name, &format!("event {event}"));
        }

        let is_checked = self.should_check(pid);
        let result = if is_checked {
            self.checks.check_event(pid, name, &event)
        } else {
            Ok(())
        };

        if is_checked || !is_state_event {
            self.procs[pid].outputs.events.push((self.now, event));
        }
        self.require(name.as_str(), result);
    }

    fn on_change(&mut self, pid: Pid, change: StateChange) {
        let is_checked = self.should_check(pid);
        let log = &mut self.procs[pid].outputs;

        // Records that stop counting at their writer's death reach the tables by `Output::Stored`.
        if self.has_tables
            && let Some(record) = change.record()
            && !record.state_type.stops_counting_at_death()
        {
            let unknown_epoch = 0;
            log.stored.push((change.clone(), unknown_epoch));
        }

        if is_checked {
            log.changes.push(change);
        }
    }

    /// Closes the connections of a process whose leave has spread, and stops it.
    fn finish_leave(&mut self, pid: Pid, name: &NodeId) {
        self.procs[pid].outputs.leave_spread = true;
        self.trace_text(name, "has left");

        for peer in self.procs[pid].peers() {
            self.close(pid, &peer, CloseCode::LEFT);
        }

        self.stop_process(pid);
        self.closed_ports.insert(self.procs[pid].address);
    }

    /// Verifies and installs a certificate revocation list (CRL) from a peer, as the driver does.
    fn receive_crl(&mut self, pid: Pid, from: &NodeId, received: &List) {
        let now = self.process_now(pid);
        let number_bytes = received.bytes.first_chunk::<8>();
        let number = number_bytes.map_or(0, |bytes| u64::from_be_bytes(*bytes));
        let genuine = signed_crl(self.secret, received.issuer, number);

        let core = &mut self.procs[pid].core;
        let is_forged = genuine.bytes != received.bytes;
        let overstates_number = genuine.age < received.age;
        if is_forged || overstates_number {
            return core.on_list_verdict(from, ListVerdict::Bad, now);
        }

        let node_id = core.local_node().node_id;
        lock(&self.authority).on_crl_installed(&node_id, genuine.issuer, number);

        let mut crls = core.lists();
        crls.retain(|crl| crl.issuer != genuine.issuer);
        crls.push(genuine);
        core.on_list_verdict(from, ListVerdict::Newer, now);
        core.set_lists(crls, now);
    }

    /// Stops a process without notifying its peers.
    pub(super) fn stop_process(&mut self, pid: Pid) {
        let process = &mut self.procs[pid];
        process.running = false;
        process.wake_at = None;
        process.inbox.clear();
        process.streams.clear();
        process.dialling.clear();

        let address = process.address;
        let conns = std::mem::take(&mut process.conns);
        for conn in conns.into_values() {
            self.close_silently(conn, pid);
        }

        if self.listeners.get(&address) == Some(&pid) {
            self.listeners.remove(&address);
        }
    }

    /// Contacts one of a process's seeds, as the driver does.
    pub(super) fn contact_seed(&mut self, pid: Pid, number: u64) {
        self.replace_stopped_seeds(pid);

        let process = &self.procs[pid];
        // A process may have no seeds, and then `get` finds none.
        let seed_count = process.seeds.len().max(1);
        let index = usize::try_from(number).unwrap_or(0) % seed_count;
        let seed = process.seeds.get(index).copied();
        let Some(address) = seed.filter(|seed| *seed != process.address) else {
            let answer = SeedAnswer::NoNewNodes;
            return self.feed(pid, CoreInput::Seed { number, answer });
        };

        match self.known_member_at(pid, address) {
            Some(peer) => {
                let answer = SeedAnswer::Member(peer);
                self.feed(pid, CoreInput::Seed { number, answer });
            }
            None => self.begin_dial(pid, DialReason::Seed(number), address),
        }
    }

    /// Models DNS: once all seeds of a process have stopped, their names resolve to other nodes.
    fn replace_stopped_seeds(&mut self, pid: Pid) {
        let process = &self.procs[pid];
        if self.is_rollout || process.seeds.is_empty() {
            return;
        }

        let is_listening = |seed| self.listeners.contains_key(seed);
        if process.seeds.iter().any(is_listening) {
            return;
        }

        let mut others = self.seed_addresses();
        others.retain(|seed| *seed != process.address);
        self.procs[pid].seeds = others;
    }

    /// The node at `address`, if `pid` is connected to it, or has an overlay and sees it as alive.
    fn known_member_at(&self, pid: Pid, address: SocketAddr) -> Option<NodeId> {
        if let Some(peer) = self.peer_at(pid, address) {
            return Some(peer);
        }

        let listener = *self.listeners.get(&address)?;
        let id = &self.procs[listener].id;
        let core = &self.procs[pid].core;
        let is_member = core.has_overlay() && core.alive_ids().contains(id);
        is_member.then(|| id.clone())
    }
}
