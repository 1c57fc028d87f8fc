//! Simulates connection setup: dials, hello and welcome, checked on both sides as the transport
//! does.

use std::{net::SocketAddr, time::Duration};

use crate::{
    NodeId,
    dev::sim::{
        FaultKind, Pid, Step, World,
        link::{DIAL_LIMIT, Dial, DialReason, EndState, SimConn},
        micros,
        network::{KEEP_ALIVE, RETRY},
        process::CoreInput,
    },
    proto::membership::links::seeds::Answer,
    wire::{CloseCode, Judgement, hello::Introduction},
};

/// Retransmission delay of a lost handshake packet.
const HANDSHAKE_REPEAT: Duration = Duration::from_secs(1);
/// Time for an older process with a newcomer's id to answer.
const INCUMBENT_LIMIT: Duration = Duration::from_millis(500);

impl World {
    pub(super) fn dial(&mut self, pid: Pid, to: NodeId, address: SocketAddr) {
        let process = &self.procs[pid];
        if !process.conns.contains_key(&to) && !process.dialling.contains_key(&to) {
            self.begin_dial(pid, DialReason::Wanted(to), address);
        }
    }

    /// Whether a first packet gets from one address to the other, and its answer back.
    pub(super) fn can_dial(&self, from: SocketAddr, to: SocketAddr) -> bool {
        let is_inside = self.is_nat_shared
            && self
                .zones
                .is_some_and(|zones| zones.number(from) == zones.number(to));
        (is_inside || !self.behind_nat.contains(&to))
            && !self.cuts.contains(&(from, to))
            && !self.cuts.contains(&(to, from))
    }

    /// The connected peer of `pid` that listens at `address`.
    pub(super) fn peer_at(&self, pid: Pid, address: SocketAddr) -> Option<NodeId> {
        let other = |conn: &usize| {
            let conn = &self.conns[*conn];
            &self.procs[conn.pids[1 - conn.end_of(pid)]]
        };
        let mut others = self.procs[pid].conns.values().map(other);
        others
            .find(|other| other.address == address)
            .map(|other| other.id.clone())
    }

    /// Dials although a connection exists. If that one works, it stays.
    pub(super) fn redial(&mut self, pid: Pid, to: NodeId, address: SocketAddr) {
        self.redials += 1;
        if !self.procs[pid].dialling.contains_key(&to) {
            self.begin_dial(pid, DialReason::Wanted(to), address);
        }
    }

    pub(super) fn begin_dial(&mut self, pid: Pid, reason: DialReason, address: SocketAddr) {
        let number = self.dials.len();
        if let DialReason::Wanted(to) = &reason {
            self.procs[pid]
                .dialling
                .insert(to.clone(), (number, Vec::new()));
        }
        let started = self.now;
        self.dials.push(Dial {
            from: pid,
            why: reason,
            address,
            started,
            asked_incumbent: false,
            accepted: None,
        });
        let mut at = self.now;
        let (loss, limit) = (
            self.loss_between(self.procs[pid].address, address),
            at + micros(DIAL_LIMIT),
        );
        let link = self.link_between(self.procs[pid].address, address);
        for _ in 0..3 {
            at += self.one_way(&link);
            while self.draw(loss) && at < limit {
                at += micros(HANDSHAKE_REPEAT);
                self.fault(FaultKind::Loss);
            }
        }
        self.at_micros(at, Step::Dial(number));
    }

    /// A dialler's hello reaches the other side.
    pub(super) fn dial_arrives(&mut self, number: usize) {
        let Dial {
            from,
            address,
            started,
            ..
        } = self.dials[number];
        if !self.procs[from].running {
            return;
        }
        let here = self.procs[from].address;
        let cut = !self.can_dial(here, address);
        let target = self.at_address.get(&address).copied();
        let late = self.now >= started + micros(self.dials[number].why.limit());
        if late
            || cut
            || self.procs[from].paused
            || target.is_some_and(|target| self.procs[target].paused)
        {
            if late {
                return self.fail_dial(number);
            }
            return self.at(RETRY, Step::Dial(number));
        }
        let Some(target) = target.filter(|target| *target != from) else {
            return self.fail_dial(number);
        };
        let wanted = self.dials[number].why.peer();
        if wanted.is_some_and(|wanted| *wanted != self.procs[target].id) {
            return self.refuse_dial(number, CloseCode::IDENTITY_MISMATCH);
        }
        if self.both_stand(from, target) {
            return self.spare_dial(number, target);
        }
        let (dialler, acceptor) = (self.procs[from].id.clone(), self.procs[target].id.clone());
        let hello = self.procs[from].core.introduction(wanted);
        match self.procs[target].core.judge(&hello, self.now_of(target)) {
            Judgement::Admit => {}
            // The newcomer dials from the incumbent's address.
            Judgement::Incumbent { address, .. } if address == here => {}
            Judgement::Refuse(code, reason) => {
                self.note(
                    &acceptor,
                    &format!("refuses {dialler}: {}, {reason}", code.name()),
                );
                return self.refuse_dial(number, code);
            }
            Judgement::Incumbent { epoch, address } => {
                let old = self.at_address.get(&address).map(|old| &self.procs[*old]);
                let lives = old.is_some_and(|old| {
                    let at = self.procs[target].address;
                    let reached = self.can_dial(at, address);
                    old.id == dialler
                        && old.core.local_node().epoch == epoch
                        && !old.paused
                        && reached
                });
                if lives {
                    self.note(
                        &acceptor,
                        &format!("refuses {dialler}: an older process with that id lives"),
                    );
                    return self.refuse_dial(number, CloseCode::DUPLICATE_ID);
                }
                if !std::mem::replace(&mut self.dials[number].asked_incumbent, true) {
                    return self.at(INCUMBENT_LIMIT, Step::Dial(number));
                }
            }
        }
        let welcome = self.procs[target].core.introduction(Some(&dialler));
        let conn = self.conns.len();
        self.conns.push(SimConn::new([from, target], self.now));
        self.dials[number].accepted = Some((conn, Box::new(welcome)));
        self.enter(conn, 1, hello);
        self.at_regular(KEEP_ALIVE, Step::KeepAlive(conn));
        let link = self.link_between(address, here);
        let at = self.now + self.one_way(&link);
        self.at_micros(at, Step::Welcome(number));
    }

    /// The welcome reaches the dialler.
    pub(super) fn welcome_arrives(&mut self, number: usize) {
        let Dial {
            from,
            started: started_at,
            ..
        } = self.dials[number];
        let Some((conn, _)) = self.dials[number].accepted else {
            return;
        };
        let [_, target] = self.conns[conn].pids;
        if !self.procs[from].running || self.conns[conn].ends[0] == EndState::Closed {
            return;
        }
        if !self.passes(target, from) || self.procs[from].paused {
            if self.now < started_at + micros(DIAL_LIMIT) {
                return self.at(RETRY, Step::Welcome(number));
            }
            self.conns[conn].ends[0] = EndState::Closed;
            return self.fail_dial(number);
        }
        let Some((_, welcome)) = self.dials[number].accepted.take() else {
            return;
        };
        if let Judgement::Refuse(code, reason) =
            self.procs[from].core.judge(&welcome, self.now_of(from))
        {
            let name = self.procs[from].id.clone();
            self.note(
                &name,
                &format!("refuses the welcome of {}: {reason}", welcome.node_id),
            );
            self.conns[conn].ends[0] = EndState::Closed;
            self.conns[conn].code = Some(code);
            let link = self.link_between(self.procs[from].address, self.procs[target].address);
            let at = self.now + self.one_way(&link);
            self.at_micros(at, Step::Closed { conn, end: 1, code });
            return self.end_dial(number, Some(code));
        }
        self.conns[conn].ends[0] = EndState::Open;
        let peer = welcome.node_id.clone();
        self.enter(conn, 0, *welcome);
        self.answer_seed(number, Answer::Member(peer));
    }

    /// Establishes one end of a connection and notifies its core.
    fn enter(&mut self, conn: usize, end: usize, introduction: Introduction) {
        let [peer_pid, pid] = self.conns[conn].seen_from(1 - end);
        let peer = introduction.node_id.clone();
        if let Some(old) = self.procs[pid].conns.insert(peer.clone(), conn) {
            let old_end = self.conns[old].end_of(pid);
            self.conns[old].ends[old_end] = EndState::Closed;
            self.lose_streams(old, pid);
        }
        self.conns[conn].heard[end] = self.now;
        let remote = self.procs[peer_pid].address;
        let there = self.link_between(self.procs[pid].address, remote);
        let back = self.link_between(remote, self.procs[pid].address);
        let rtt = there.delay + back.delay;
        let input = CoreInput::Connected {
            peer: peer.clone(),
            introduction: Box::new(introduction),
            remote,
            rtt,
        };
        self.feed(pid, input);
        if end == 0 {
            for bytes in std::mem::take(&mut self.conns[conn].early) {
                self.feed(
                    pid,
                    CoreInput::Datagram {
                        from: peer.clone(),
                        bytes,
                    },
                );
            }
        }
        // A pending dial of the acceptor will find this connection.
        let queued = match self.procs[pid].dialling.get_mut(&peer) {
            Some((_, queued)) => std::mem::take(queued),
            None => Vec::new(),
        };
        if end == 0 {
            self.procs[pid].dialling.remove(&peer);
        }
        for bytes in queued {
            self.send(pid, &peer, bytes);
        }
    }

    fn both_stand(&self, a: Pid, b: Pid) -> bool {
        let of = |pid: Pid, id: &NodeId| self.procs[pid].conns.get(id);
        let conns = [of(a, &self.procs[b].id), of(b, &self.procs[a].id)];
        conns.into_iter().flatten().any(|conn| {
            let conn = &self.conns[*conn];
            let is_open = !conn.forgotten && !conn.ends.contains(&EndState::Closed);
            is_open && conn.pids.contains(&a) && conn.pids.contains(&b)
        })
    }

    fn spare_dial(&mut self, number: usize, target: Pid) {
        let from = self.dials[number].from;
        if let DialReason::Wanted(to) = self.dials[number].why.clone() {
            let queued = self.procs[from]
                .dialling
                .remove(&to)
                .map(|(_, queued)| queued);
            for bytes in queued.into_iter().flatten() {
                self.send(from, &to, bytes);
            }
        }
        self.answer_seed(number, Answer::Member(self.procs[target].id.clone()));
    }

    fn refuse_dial(&mut self, number: usize, code: CloseCode) {
        let Dial { from, address, .. } = self.dials[number];
        self.refused
            .push((self.procs[from].id.clone(), from, address, code));
        self.end_dial(number, Some(code));
    }

    fn fail_dial(&mut self, number: usize) {
        self.end_dial(number, None);
    }

    /// Ends a failed dial. `refused` is the close code, if there was one.
    fn end_dial(&mut self, number: usize, refused: Option<CloseCode>) {
        let from = self.dials[number].from;
        let peer = match self.dials[number].why.clone() {
            DialReason::Wanted(peer) => {
                if let Some((_, queued)) = self.procs[from].dialling.remove(&peer) {
                    self.unsent += queued.len() as u64;
                }
                (!self.procs[from].conns.contains_key(&peer)).then_some(peer)
            }
            DialReason::Missing(peer) => refused.is_some().then_some(peer),
            DialReason::Seed(_) => {
                let answer = if refused.is_some() {
                    Answer::Refused
                } else {
                    Answer::Silence
                };
                return self.answer_seed(number, answer);
            }
        };
        if let Some(peer) = peer {
            self.at(
                Duration::ZERO,
                Step::Input(from, CoreInput::DialFailed { peer, refused }),
            );
        }
    }

    /// Reports the result to the dialler, if it dialled a seed.
    fn answer_seed(&mut self, dial_number: usize, answer: Answer) {
        if let Dial {
            from,
            why: DialReason::Seed(number),
            ..
        } = self.dials[dial_number]
        {
            self.at(
                Duration::ZERO,
                Step::Input(from, CoreInput::Seed { number, answer }),
            );
        }
    }
}
