//! Simulates a Byzantine member, the *liar*. It runs a real core with a valid key, so it stays
//! connected and answers probes. Its host corrupts the core's output and injects forged messages.
//! Each sim seed draws a subset of the kinds of lies, so that each kind also runs alone for long.
//! The invariants are in `check` and `arrivals`.
//!
//! `memory` what it has heard and said · `words`, `frames` what it makes of that · `life` a cluster
//! that lives with it

mod forge;
mod frames;
pub(crate) mod scenario;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::{Bytes, BytesMut};

use self::forge::Forger;
use super::liar::{CapturedTraffic, Forgeries, Liar};
use crate::{
    NodeId, StateType,
    dev::sim::{Pid, Step, World, fault_kinds::Lie, process::CoreInput},
    wire::{
        CloseCode, StreamEvent, StreamId,
        codec::{self, Packet},
        message::{RecordBatch, kind},
    },
};

/// Mean intervals between lies, of which a seed draws one. With long ones nodes settle in between;
/// with short ones never.
const PACES_MS: [u64; 6] = [200, 1_000, 4_000, 15_000, 30_000, 60_000];

/// How many of its own claims the liar remembers, to contradict them.
const LIVES_KEPT: usize = 16;

/// The treatment of one message from the liar's core.
enum Fate {
    Sent(Bytes),
    Dropped,
    Twice(Bytes),
    Later(Bytes),
    ToAnother(Bytes),
}

impl World {
    pub(crate) fn draw_lies(&mut self, from: &BTreeSet<Lie>) -> BTreeSet<Lie> {
        let mut drawn = BTreeSet::new();
        while drawn.is_empty() {
            let chance = self.rng.u32(5..60);
            drawn = from
                .iter()
                .copied()
                .filter(|_| self.rng.u32(..100) < chance)
                .collect();
        }
        drawn
    }

    /// Makes `node` the liar.
    pub(crate) fn make_liar(&mut self, node: &NodeId, lies: &BTreeSet<Lie>) {
        let invented: Vec<_> = lies
            .iter()
            .copied()
            .filter(|lie| !lie.is_spoiling())
            .collect();
        let pace_ms = PACES_MS[self.rng.usize(..PACES_MS.len())];
        self.note(node, &format!("starts lying: {lies:?}, every {pace_ms} ms"));
        self.checks.set_liar(
            node,
            &self.settings.signed,
            lies,
            self.settings.tombstone_ttl,
        );
        self.liar = Some(Liar {
            pid: self.pid_of(node),
            lies: lies.clone(),
            invented,
            pace_ms,
            spoilt_percent: self.rng.u32(1..40),
            hoards: lies.contains(&Lie::Silence) && self.rng.bool(),
            memory: CapturedTraffic::default(),
            forgeries: Forgeries::default(),
            last_stream: 1 << 40,
        });
        self.at(Duration::ZERO, Step::Lie);
    }

    /// Revokes the node's certificate everywhere at once, closes its connections and stops it.
    pub(crate) fn revoke(&mut self, node: &NodeId) {
        self.note(node, "is revoked");
        self.revoked
            .set(node.clone())
            .expect("one node is revoked in a world");
        self.liar = None;
        let pid = self.pid_of(node);
        for other in (0..self.procs.len()).filter(|other| *other != pid) {
            self.close(other, node, CloseCode::NO_LONGER_TRUSTED);
        }
        self.stop_process(pid);
    }

    pub(super) fn is_liar(&self, pid: Pid) -> bool {
        self.liar.as_ref().is_some_and(|liar| liar.pid == pid)
    }

    /// Captures the input of the liar's core.
    pub(super) fn capture(&mut self, pid: Pid, input: &CoreInput) {
        let Some(liar) = self.liar.as_mut().filter(|liar| liar.pid == pid) else {
            return;
        };
        match input {
            CoreInput::Datagram { bytes, .. } | CoreInput::Message { bytes, .. } => {
                liar.memory.learn(bytes);
            }
            CoreInput::Stream {
                input: StreamEvent::Frame(bytes),
                ..
            } => liar.memory.learn_parts(bytes),
            _ => {}
        }
    }

    /// How often each kind of lie was sent.
    pub(crate) fn lies_sent(&self) -> &BTreeMap<Lie, u64> {
        &self.lies_sent
    }

    fn count_lie(&mut self, lie: Lie) {
        *self.lies_sent.entry(lie).or_default() += 1;
    }
}

/// Corruption of the core's output.
impl World {
    /// Sends a message of the liar's core, possibly corrupted.
    pub(super) fn send_corrupted(&mut self, to: &NodeId, bytes: Bytes) {
        let Some(mut liar) = self.liar.take() else {
            return;
        };
        let pid = liar.pid;
        liar.memory.learn(&bytes);
        let fate = self.spoil(&liar, bytes);
        self.liar = Some(liar);
        match fate {
            Fate::Dropped => {}
            Fate::Sent(bytes) => self.transmit(pid, to, bytes),
            Fate::Twice(bytes) => {
                self.transmit(pid, to, bytes.clone());
                self.transmit(pid, to, bytes);
            }
            Fate::Later(bytes) => {
                let wait = Duration::from_millis(self.rng.u64(1..120_000));
                self.at(wait, Step::Say(pid, to.clone(), bytes));
            }
            Fate::ToAnother(bytes) => {
                let peers: Vec<_> = self.procs[pid].conns.keys().cloned().collect();
                if !peers.is_empty() {
                    let other = self.rng.usize(..peers.len());
                    self.transmit(pid, &peers[other], bytes);
                }
            }
        }
    }

    /// Returns the frames that the liar sends in place of one from its core.
    pub(super) fn corrupt_frame(&mut self, bytes: Bytes) -> Vec<Bytes> {
        let Some(mut liar) = self.liar.take() else {
            return vec![bytes];
        };
        liar.memory.learn_parts(&bytes);
        let fate = self.spoil(&liar, bytes);
        let mut frames = match fate {
            Fate::Dropped | Fate::Later(_) => Vec::new(),
            Fate::Sent(bytes) | Fate::ToAnother(bytes) => vec![bytes],
            Fate::Twice(bytes) => vec![bytes.clone(), bytes],
        };
        if !liar.invented.is_empty() && self.rng.u32(..100) < liar.spoilt_percent {
            let lie = liar.invented[self.rng.usize(..liar.invented.len())];
            frames.insert(0, self.forger(&mut liar).frame(lie));
            self.count_lie(lie);
            self.note_signed(&mut liar);
        }
        self.liar = Some(liar);
        frames
    }

    fn spoil(&mut self, liar: &Liar, bytes: Bytes) -> Fate {
        let is_passed_on = || {
            let parts = codec::parts(&bytes).unwrap_or_default();
            parts.iter().any(|(part, _)| *part == kind::SPREAD)
        };
        if liar.hoards && is_passed_on() {
            self.count_lie(Lie::Silence);
            return Fate::Dropped;
        }
        let spoiling: Vec<_> = liar
            .lies
            .iter()
            .copied()
            .filter(|lie| lie.is_spoiling())
            .collect();
        if spoiling.is_empty() || self.rng.u32(..100) >= liar.spoilt_percent {
            return Fate::Sent(bytes);
        }
        let lie = spoiling[self.rng.usize(..spoiling.len())];
        self.count_lie(lie);
        match (lie, self.rng.u32(..3)) {
            (Lie::Echoes, 0) => Fate::Twice(bytes),
            (Lie::Echoes, 1) => Fate::Later(bytes),
            (Lie::Echoes, _) => Fate::ToAnother(bytes),
            (Lie::Noise, 0) => Fate::Sent(bytes.slice(..self.rng.usize(..=bytes.len()))),
            (Lie::Noise, _) => Fate::Sent(self.flip(&bytes)),
            (Lie::Alterations, _) => Fate::Sent(self.alter(&bytes)),
            _ => Fate::Dropped,
        }
    }

    fn flip(&mut self, bytes: &Bytes) -> Bytes {
        let mut flipped = BytesMut::from(&bytes[..]);
        if !flipped.is_empty() {
            let at = self.rng.usize(..flipped.len());
            flipped[at] ^= 1 << self.rng.u32(..8);
        }
        flipped.freeze()
    }

    /// Replaces the record values in a message.
    fn alter(&mut self, bytes: &Bytes) -> Bytes {
        let Ok(parts) = codec::parts(bytes) else {
            return bytes.clone();
        };
        let mut out = Packet::new();
        for (part, body) in parts {
            match codec::head_and_rest(&body).map(|(head, rest)| (head, codec::bare_parts(&rest))) {
                Ok((head, Ok(inner))) if part == kind::SPREAD => {
                    let mut payload = Packet::new();
                    for (part, body) in inner {
                        self.alter_part(part, &body, &mut payload);
                    }
                    out.push_raw(
                        part,
                        &[&codec::prefix(head.len()), &head, &payload.into_parts()],
                    );
                }
                _ => self.alter_part(part, &body, &mut out),
            }
        }
        out.into_bytes()
    }

    fn alter_part(&mut self, part: u8, body: &Bytes, out: &mut Packet) {
        match codec::decode::<RecordBatch>(body) {
            Ok(mut batch) if matches!(part, kind::RECORDS | kind::ANEW) => {
                for record in batch.records.iter_mut().filter(|record| !record.deleted) {
                    record.value = Bytes::copy_from_slice(&[self.rng.u8(..100)]);
                }
                out.push(part, &batch);
            }
            _ => out.push_raw(part, &[body]),
        }
    }
}

/// Injection of forged messages.
impl World {
    pub(super) fn lie(&mut self) {
        let Some(mut liar) = self.liar.take() else {
            return;
        };
        if !liar.invented.is_empty() {
            // An occasional burst.
            let many = if self.rng.u32(..32) == 0 { 30 } else { 1 };
            for _ in 0..many {
                let lie = liar.invented[self.rng.usize(..liar.invented.len())];
                self.send_lie(&mut liar, lie);
            }
        }
        self.dial_again(liar.pid);
        let wait = Duration::from_millis(self.rng.u64(1..2 * liar.pace_ms));
        self.liar = Some(liar);
        self.at(wait, Step::Lie);
    }

    /// Sends a lie to one peer or all, either identical or forged separately for each.
    fn send_lie(&mut self, liar: &mut Liar, lie: Lie) {
        let mut peers: Vec<_> = self.procs[liar.pid].conns.keys().cloned().collect();
        self.rng.shuffle(&mut peers);
        let most = if self.rng.bool() { 1 } else { peers.len() };
        let (streams, each) = (self.rng.u32(..3) == 0, self.rng.bool());
        let mut shared: Option<Vec<Bytes>> = None;
        for peer in peers.iter().take(most) {
            self.count_lie(lie);
            let packets = shared.take().unwrap_or_else(|| {
                let mut forger = self.forger(liar);
                if streams {
                    forger.exchange(lie)
                } else {
                    vec![forger.message(lie)]
                }
            });
            if streams {
                self.inject_stream(liar, peer, &packets);
            } else {
                for packet in &packets {
                    self.transmit(liar.pid, peer, packet.clone());
                }
            }
            shared = Some(packets).filter(|_| !each);
        }
        self.note_signed(liar);
    }

    fn note_signed(&mut self, liar: &mut Liar) {
        let name = &self.procs[liar.pid].id;
        for life in &liar.forgeries.lives {
            self.checks.signs(name, *life);
        }
        let old = liar.forgeries.lives.len().saturating_sub(LIVES_KEPT);
        liar.forgeries.lives.drain(..old);
    }

    fn inject_stream(&mut self, liar: &mut Liar, peer: &NodeId, frames: &[Bytes]) {
        liar.last_stream += 2;
        let stream = StreamId(liar.last_stream);
        self.open_stream(liar.pid, peer, stream);
        for frame in frames {
            self.transmit_frame(liar.pid, stream, frame.clone());
        }
        match self.rng.u32(..4) {
            0 => self.reset_stream(liar.pid, stream),
            1 => {} // stays open
            _ => self.finish_stream(liar.pid, stream),
        }
    }

    fn forger<'a>(&'a mut self, liar: &'a mut Liar) -> Forger<'a> {
        let now = self.now_of(liar.pid);
        let types: Vec<StateType> = self.types.iter().cloned().collect();
        let core = &mut self.procs[liar.pid].core;
        let members = core.nodes().into_values().collect();
        let (memory, forgeries) = (&liar.memory, &mut liar.forgeries);
        Forger {
            rng: &mut self.rng,
            core,
            memory,
            forgeries,
            types,
            members,
            now,
        }
    }

    /// Redials at once every member that has closed its connection.
    fn dial_again(&mut self, pid: Pid) {
        let process = &self.procs[pid];
        let mut members = process.core.nodes();
        members.retain(|id, _| *id != process.id && !process.conns.contains_key(id));
        for (id, info) in members {
            self.dial(pid, id, info.address);
        }
    }
}
