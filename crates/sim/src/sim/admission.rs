//! Simulates connection setup. The dialler sends a hello, and the acceptor answers with a welcome.
//! Each side checks the other's message, as the transport does.

use std::{net::SocketAddr, time::Duration};

use phalanx_proto::{
    NodeId,
    proto::membership::links::seeds::SeedAnswer,
    wire::{AdmissionDecision, CloseCode, hello::Introduction},
};

use crate::sim::{
    FaultKind, Pid, Step, World,
    link::{ACCEPTOR_END, DIAL_TIMEOUT, DIALLER_END, Dial, DialReason, EndState, SimConn},
    micros,
    network::{KEEP_ALIVE_INTERVAL, RETRY_INTERVAL},
    process::CoreInput,
};

/// Retransmission delay of a lost handshake packet.
const HANDSHAKE_RETRANSMIT_DELAY: Duration = Duration::from_secs(1);
/// The time for which an acceptor waits for the incumbent to answer. The incumbent is an older
/// process with the dialler's id.
const INCUMBENT_TIMEOUT: Duration = Duration::from_millis(500);
/// The one-way trips that a handshake takes until the hello has arrived.
const TRIPS_UNTIL_HELLO: usize = 3;

impl World {
    pub(super) fn dial(&mut self, pid: Pid, to: NodeId, address: SocketAddr) {
        let process = &self.procs[pid];
        if !process.conns.contains_key(&to) && !process.dialling.contains_key(&to) {
            self.begin_dial(pid, DialReason::Needed(to), address);
        }
    }

    /// Whether a first packet gets from one address to the other, and its answer back.
    pub(super) fn can_dial(&self, from: SocketAddr, to: SocketAddr) -> bool {
        let shares_nat = self.is_nat_shared && self.is_same_zone(from, to);
        if self.behind_nat.contains(&to) && !shares_nat {
            return false;
        }

        !self.cuts.contains(&(from, to)) && !self.cuts.contains(&(to, from))
    }

    /// Whether the world has zones, and both addresses are in the same one.
    fn is_same_zone(&self, a: SocketAddr, b: SocketAddr) -> bool {
        self.zones
            .is_some_and(|zones| zones.zone_of(a) == zones.zone_of(b))
    }

    /// The connected peer of `pid` that listens at `address`.
    pub(super) fn peer_at(&self, pid: Pid, address: SocketAddr) -> Option<NodeId> {
        for &conn_index in self.procs[pid].conns.values() {
            let conn = &self.conns[conn_index];
            let [_, peer_pid] = conn.pids_from(conn.end_of(pid));
            let peer = &self.procs[peer_pid];
            if peer.address == address {
                return Some(peer.id.clone());
            }
        }

        None
    }

    /// Dials although a connection exists. If the existing connection works, it is kept.
    pub(super) fn redial(&mut self, pid: Pid, to: NodeId, address: SocketAddr) {
        self.redials += 1;
        if !self.procs[pid].dialling.contains_key(&to) {
            self.begin_dial(pid, DialReason::Needed(to), address);
        }
    }

    pub(super) fn begin_dial(&mut self, pid: Pid, reason: DialReason, address: SocketAddr) {
        let number = self.dials.len();
        if let DialReason::Needed(to) = &reason {
            let dialling = &mut self.procs[pid].dialling;
            dialling.insert(to.clone(), (number, Vec::new()));
        }

        self.dials.push(Dial {
            from: pid,
            reason,
            address,
            started_at: self.now,
            probed_incumbent: false,
            accepted: None,
        });

        let hello_arrives_at = self.draw_hello_arrival(self.procs[pid].address, address);
        self.schedule_at(hello_arrives_at, Step::Dial(number));
    }

    /// Draws the time at which the hello of a new dial arrives. Each one-way trip may need
    /// retransmissions.
    fn draw_hello_arrival(&mut self, from: SocketAddr, to: SocketAddr) -> u64 {
        let loss = self.loss_between(from, to);
        let link = self.link_between(from, to);
        let deadline = self.now + micros(DIAL_TIMEOUT);

        let mut time = self.now;
        for _ in 0..TRIPS_UNTIL_HELLO {
            time += self.draw_delay(&link);
            while self.draw_chance(loss) && time < deadline {
                time += micros(HANDSHAKE_RETRANSMIT_DELAY);
                self.count_fault(FaultKind::Loss);
            }
        }

        time
    }

    /// Handles a dialler's hello at the address that it dialled.
    pub(super) fn dial_arrives(&mut self, number: usize) {
        let dial = &self.dials[number];
        let from = dial.from;
        if !self.procs[from].running {
            return;
        }
        if self.now >= dial.started_at + micros(dial.reason.timeout()) {
            return self.fail_dial(number);
        }

        let target = self.listeners.get(&dial.address).copied();
        let is_unreachable = !self.can_dial(self.procs[from].address, dial.address);
        let is_target_paused = target.is_some_and(|target| self.procs[target].paused);
        if is_unreachable || self.procs[from].paused || is_target_paused {
            return self.schedule(RETRY_INTERVAL, Step::Dial(number));
        }

        // The dial fails if no process listens at the address, or if the dialler itself does.
        let Some(target) = target.filter(|target| *target != from) else {
            return self.fail_dial(number);
        };
        let expected_id = dial.reason.peer();
        if expected_id.is_some_and(|id| *id != self.procs[target].id) {
            return self.refuse_dial(number, CloseCode::IDENTITY_MISMATCH);
        }
        if self.are_connected(from, target) {
            return self.reuse_connection(number, target);
        }

        let hello = self.procs[from].core.introduction(expected_id);
        self.answer_hello(number, target, hello);
    }

    /// Accepts, refuses or postpones a dial, as the acceptor's core decides.
    fn answer_hello(&mut self, number: usize, target: Pid, hello: Introduction) {
        let from = self.dials[number].from;
        let dialler = self.procs[from].id.clone();
        let acceptor = self.procs[target].id.clone();

        let now = self.process_now(target);
        let dialler_address = self.procs[from].address;
        match self.procs[target].core.evaluate_admission(&hello, now) {
            AdmissionDecision::Admit => {}
            // The dialler has the incumbent's address, so the incumbent no longer listens there.
            AdmissionDecision::Incumbent { address, .. } if address == dialler_address => {}
            AdmissionDecision::Refuse(code, reason) => {
                let message = format!("refuses {dialler}: {}, {reason}", code.name());
                self.trace_text(&acceptor, &message);
                return self.refuse_dial(number, code);
            }
            AdmissionDecision::Incumbent { epoch, address } => {
                if self.incumbent_answers(target, &dialler, epoch, address) {
                    let message = format!("refuses {dialler}: an older process with that id lives");
                    self.trace_text(&acceptor, &message);
                    return self.refuse_dial(number, CloseCode::DUPLICATE_ID);
                }

                // The acceptor waits once for the silent incumbent, and then admits the dialler.
                if !self.dials[number].probed_incumbent {
                    self.dials[number].probed_incumbent = true;
                    return self.schedule(INCUMBENT_TIMEOUT, Step::Dial(number));
                }
            }
        }

        self.accept_dial(number, target, hello);
    }

    /// Whether a process with this id and epoch would answer `acceptor` at `address`.
    fn incumbent_answers(
        &self,
        acceptor: Pid,
        id: &NodeId,
        epoch: u64,
        address: SocketAddr,
    ) -> bool {
        let Some(&listener) = self.listeners.get(&address) else {
            return false;
        };

        let listener = &self.procs[listener];
        let is_incumbent = listener.id == *id && listener.core.local_node().epoch == epoch;
        is_incumbent && !listener.paused && self.can_dial(self.procs[acceptor].address, address)
    }

    /// Opens the acceptor's end of a new connection, and sends the welcome.
    fn accept_dial(&mut self, number: usize, target: Pid, hello: Introduction) {
        let Dial { from, address, .. } = self.dials[number];
        let dialler = &self.procs[from].id;
        let welcome = self.procs[target].core.introduction(Some(dialler));

        let conn = self.conns.len();
        self.conns.push(SimConn::new([from, target], self.now));
        self.dials[number].accepted = Some((conn, Box::new(welcome)));
        self.establish_end(conn, ACCEPTOR_END, hello);
        self.schedule_regular(KEEP_ALIVE_INTERVAL, Step::KeepAlive(conn));

        let link = self.link_between(address, self.procs[from].address);
        let arrives_at = self.now + self.draw_delay(&link);
        self.schedule_at(arrives_at, Step::Welcome(number));
    }

    /// Handles the acceptor's welcome at the dialler.
    pub(super) fn welcome_arrives(&mut self, number: usize) {
        let from = self.dials[number].from;
        let started_at = self.dials[number].started_at;
        let Some((conn, _)) = self.dials[number].accepted else {
            return;
        };
        let [_, target] = self.conns[conn].pids;
        if !self.procs[from].running || self.conns[conn].ends[DIALLER_END] == EndState::Closed {
            return;
        }

        if !self.can_reach(target, from) || self.procs[from].paused {
            if self.now < started_at + micros(DIAL_TIMEOUT) {
                return self.schedule(RETRY_INTERVAL, Step::Welcome(number));
            }

            self.conns[conn].ends[DIALLER_END] = EndState::Closed;
            return self.fail_dial(number);
        }

        let Some((_, welcome)) = self.dials[number].accepted.take() else {
            return;
        };
        let now = self.process_now(from);
        let decision = self.procs[from].core.evaluate_admission(&welcome, now);
        if let AdmissionDecision::Refuse(code, reason) = decision {
            let name = self.procs[from].id.clone();
            let message = format!("refuses the welcome of {}: {reason}", welcome.node_id);
            self.trace_text(&name, &message);

            self.close_dialling_end(conn, code);
            return self.end_dial(number, Some(code));
        }

        self.conns[conn].ends[DIALLER_END] = EndState::Open;
        let peer = welcome.node_id.clone();
        self.establish_end(conn, DIALLER_END, *welcome);
        self.answer_seed(number, SeedAnswer::Member(peer));
    }

    /// Closes the dialler's end of a connection, and sends a close frame to the acceptor.
    fn close_dialling_end(&mut self, conn: usize, code: CloseCode) {
        self.conns[conn].ends[DIALLER_END] = EndState::Closed;
        self.conns[conn].close_code = Some(code);

        let [dialler, acceptor] = self.conns[conn].pids;
        let link = self.process_link(dialler, acceptor);
        let arrives_at = self.now + self.draw_delay(&link);
        let end = ACCEPTOR_END;
        self.schedule_at(arrives_at, Step::Closed { conn, end, code });
    }

    /// Establishes one end of a connection and notifies its core.
    fn establish_end(&mut self, conn: usize, end: usize, introduction: Introduction) {
        let [pid, peer_pid] = self.conns[conn].pids_from(end);
        let peer = introduction.node_id.clone();
        let is_dialler = end == DIALLER_END;

        let replaced = self.procs[pid].conns.insert(peer.clone(), conn);
        if let Some(replaced) = replaced {
            self.close_silently(replaced, pid);
            self.lose_streams(replaced, pid);
        }
        self.conns[conn].last_heard[end] = self.now;

        let dialled_from = (!is_dialler).then_some(self.procs[peer_pid].address);
        let rtt = self.process_link(pid, peer_pid).delay + self.process_link(peer_pid, pid).delay;
        let input = CoreInput::Connected {
            peer: peer.clone(),
            introduction: Box::new(introduction),
            dialled_from,
            rtt,
        };
        self.feed(pid, input);

        if is_dialler {
            for bytes in std::mem::take(&mut self.conns[conn].early_datagrams) {
                let from = peer.clone();
                self.feed(pid, CoreInput::Datagram { from, bytes });
            }
        }

        // Send the messages that waited for a dial to this peer. An acceptor's own dial stays
        // pending, and will find this connection when it arrives.
        let queued = match self.procs[pid].dialling.get_mut(&peer) {
            Some((_, queued)) => std::mem::take(queued),
            None => Vec::new(),
        };
        if is_dialler {
            self.procs[pid].dialling.remove(&peer);
        }

        for bytes in queued {
            self.send(pid, &peer, bytes);
        }
    }

    /// Whether either process has a working connection to the other.
    fn are_connected(&self, a: Pid, b: Pid) -> bool {
        self.has_working_connection(a, b) || self.has_working_connection(b, a)
    }

    fn has_working_connection(&self, pid: Pid, peer: Pid) -> bool {
        let Some(&conn_index) = self.procs[pid].conns.get(&self.procs[peer].id) else {
            return false;
        };

        let conn = &self.conns[conn_index];
        let is_open = !conn.lost_nat_mapping && !conn.ends.contains(&EndState::Closed);
        // The connection is stored by node id, so it may lead to another process with that id.
        is_open && conn.pids.contains(&pid) && conn.pids.contains(&peer)
    }

    /// Ends a dial that an existing connection has made unnecessary, and sends its queued messages.
    fn reuse_connection(&mut self, number: usize, target: Pid) {
        let from = self.dials[number].from;
        if let DialReason::Needed(to) = self.dials[number].reason.clone() {
            let (_, queued) = self.procs[from].dialling.remove(&to).unwrap_or_default();
            for bytes in queued {
                self.send(from, &to, bytes);
            }
        }

        let peer = self.procs[target].id.clone();
        self.answer_seed(number, SeedAnswer::Member(peer));
    }

    fn refuse_dial(&mut self, number: usize, code: CloseCode) {
        let Dial { from, address, .. } = self.dials[number];
        let dialler = self.procs[from].id.clone();
        self.refused_dials.push((dialler, from, address, code));
        self.end_dial(number, Some(code));
    }

    fn fail_dial(&mut self, number: usize) {
        self.end_dial(number, None);
    }

    /// Ends a failed dial. `refused` is the close code, if the dial was refused.
    fn end_dial(&mut self, number: usize, refused: Option<CloseCode>) {
        let from = self.dials[number].from;
        match self.dials[number].reason.clone() {
            DialReason::Needed(peer) => {
                let pending_dial = self.procs[from].dialling.remove(&peer);
                if let Some((_, queued)) = pending_dial {
                    self.unsent_messages += queued.len() as u64;
                }

                if !self.procs[from].conns.contains_key(&peer) {
                    self.schedule_input(from, CoreInput::DialFailed { peer, refused });
                }
            }
            DialReason::Missing(peer) => {
                if refused.is_some() {
                    self.schedule_input(from, CoreInput::DialFailed { peer, refused });
                }
            }
            DialReason::Seed(_) => {
                let answer = if refused.is_some() {
                    SeedAnswer::Refused
                } else {
                    SeedAnswer::Silence
                };
                self.answer_seed(number, answer);
            }
        }
    }

    /// Reports the result to the dialler, if it dialled a seed.
    fn answer_seed(&mut self, dial_number: usize, answer: SeedAnswer) {
        let dial = &self.dials[dial_number];
        if let DialReason::Seed(number) = dial.reason {
            self.schedule_input(dial.from, CoreInput::Seed { number, answer });
        }
    }
}
