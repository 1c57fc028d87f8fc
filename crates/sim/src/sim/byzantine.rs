//! Simulates a Byzantine member, the *adversary*. It runs a real core with a valid key, so it stays
//! connected and answers probes. Its host corrupts the core's output and injects forged messages.
//! Each sim seed draws a subset of the kinds of lies, so that each kind also runs alone for a long
//! time. The invariants are in `check` and `arrivals`.
//!
//! `forge`, `records` and `frames` build the forgeries, and `scenario` runs a cluster with an
//! adversary.

mod forge;
mod frames;
mod records;
pub(crate) mod scenario;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use phalanx_proto::{
    NodeId,
    types::state::StateType,
    wire::{
        CloseCode, StreamEvent, StreamId,
        codec::{self, Packet},
        message::{RecordBatch, kind},
    },
};

use self::forge::{Forger, push_hand_off};
use super::adversary::{Adversary, CapturedTraffic, Forgeries};
use crate::sim::{Pid, Step, World, fault_kinds::Lie, network::STREAM_ID_STEP, process::CoreInput};

/// Mean intervals between lies, of which a sim seed draws one. With a long interval, the nodes
/// converge between lies; with a short one, they never do.
const LIE_INTERVALS_MS: [u64; 6] = [200, 1_000, 4_000, 15_000, 30_000, 60_000];

/// How many of its own claims the adversary remembers, to contradict them.
const OWN_CLAIMS_MAX: usize = 16;

/// The first id of the adversary's own streams, far above those that its core uses.
const FORGED_STREAM_BASE: u64 = 1 << 40;
/// The bound on the time by which the adversary delays a message.
const MESSAGE_DELAY_MAX_MS: u64 = 120_000;
/// One time in `BURST_ODDS`, the adversary sends `BURST_LEN` lies instead of one.
const BURST_ODDS: u32 = 32;
const BURST_LEN: usize = 30;
/// One lie in this number is sent as an exchange on a stream.
const STREAM_ODDS: u32 = 3;
/// The range of the chance that each kind of lie is part of a run.
const LIE_KIND_PERCENT: Range<u32> = 5..60;
/// The range from which `Adversary::corruption_percent` is drawn.
const CORRUPTION_PERCENT: Range<u32> = 1..40;
/// An altered record's value is a single byte, which is less than this bound.
const FALSE_VALUE_BOUND: u8 = 100;

/// The treatment of one message from the adversary's core.
enum Treatment {
    Send(Bytes),
    Drop,
    Duplicate(Bytes),
    Delay(Bytes),
    Misdirect(Bytes),
}

impl World {
    /// Draws a subset of `candidates` that is not empty.
    pub(crate) fn draw_lies(&mut self, candidates: &BTreeSet<Lie>) -> BTreeSet<Lie> {
        let mut lies = BTreeSet::new();
        while lies.is_empty() {
            let percent = self.rng.u32(LIE_KIND_PERCENT);
            lies = self.draw_subset(candidates.iter().copied(), percent);
        }

        lies
    }

    /// Makes `node` the adversary.
    pub(crate) fn make_adversary(&mut self, node: &NodeId, lies: &BTreeSet<Lie>) {
        let mut forging_lies: Vec<_> = lies.iter().copied().collect();
        forging_lies.retain(|lie| !lie.is_corruption());

        let interval_ms = LIE_INTERVALS_MS[self.rng.usize(..LIE_INTERVALS_MS.len())];
        let message = format!("starts lying: {lies:?}, every {interval_ms} ms");
        self.trace_text(node, &message);

        let signed = &self.settings.signed;
        let tombstone_ttl = self.settings.tombstone_ttl;
        self.checks.set_adversary(node, signed, lies, tombstone_ttl);

        self.adversary = Some(Adversary {
            pid: self.pid_of(node),
            lies: lies.clone(),
            forging_lies,
            interval_ms,
            corruption_percent: self.rng.u32(CORRUPTION_PERCENT),
            drops_hand_offs: lies.contains(&Lie::Silence) && self.rng.bool(),
            captured: CapturedTraffic::default(),
            forgeries: Forgeries::default(),
            last_stream: FORGED_STREAM_BASE,
        });
        self.schedule(Duration::ZERO, Step::Lie);
    }

    /// Revokes the node's certificate at all nodes simultaneously, closes its connections and stops
    /// it.
    pub(crate) fn revoke(&mut self, node: &NodeId) {
        self.trace_text(node, "is revoked");
        self.revoked
            .set(node.clone())
            .expect("a simulation revokes at most one node");
        self.adversary = None;

        let pid = self.pid_of(node);
        for other in (0..self.procs.len()).filter(|other| *other != pid) {
            self.close(other, node, CloseCode::NO_LONGER_TRUSTED);
        }
        self.stop_process(pid);
    }

    pub(super) fn is_adversary(&self, pid: Pid) -> bool {
        self.adversary
            .as_ref()
            .is_some_and(|adversary| adversary.pid == pid)
    }

    /// Captures the input of the adversary's core.
    pub(super) fn capture_input(&mut self, pid: Pid, input: &CoreInput) {
        let Some(adversary) = &mut self.adversary else {
            return;
        };
        if adversary.pid != pid {
            return;
        }

        match input {
            CoreInput::Datagram { bytes, .. } | CoreInput::Message { bytes, .. } => {
                adversary.captured.capture_message(bytes);
            }
            CoreInput::Stream {
                input: StreamEvent::Frame(bytes),
                ..
            } => adversary.captured.capture_parts(bytes),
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
    /// Sends a message of the adversary's core, possibly corrupted.
    pub(super) fn send_corrupted(&mut self, to: &NodeId, bytes: Bytes) {
        let Some(mut adversary) = self.adversary.take() else {
            return;
        };

        let pid = adversary.pid;
        adversary.captured.capture_message(&bytes);
        let treatment = self.draw_treatment(&adversary, bytes);
        self.adversary = Some(adversary);

        match treatment {
            Treatment::Drop => {}
            Treatment::Send(bytes) => self.transmit(pid, to, bytes),
            Treatment::Duplicate(bytes) => {
                self.transmit(pid, to, bytes.clone());
                self.transmit(pid, to, bytes);
            }
            Treatment::Delay(bytes) => {
                let delay = Duration::from_millis(self.rng.u64(1..MESSAGE_DELAY_MAX_MS));
                self.schedule(delay, Step::SendDelayed(pid, to.clone(), bytes));
            }
            Treatment::Misdirect(bytes) => {
                let peers = self.procs[pid].peers();
                if !peers.is_empty() {
                    let index = self.rng.usize(..peers.len());
                    self.transmit(pid, &peers[index], bytes);
                }
            }
        }
    }

    /// Returns the frames that the adversary sends in place of one from its core.
    pub(super) fn corrupt_frame(&mut self, bytes: Bytes) -> Vec<Bytes> {
        let Some(mut adversary) = self.adversary.take() else {
            return vec![bytes];
        };

        adversary.captured.capture_parts(&bytes);
        let treatment = self.draw_treatment(&adversary, bytes);
        // A frame stays on its stream and in order, so it cannot be delayed or misdirected.
        let mut frames = match treatment {
            Treatment::Drop | Treatment::Delay(_) => Vec::new(),
            Treatment::Send(bytes) | Treatment::Misdirect(bytes) => vec![bytes],
            Treatment::Duplicate(bytes) => vec![bytes.clone(), bytes],
        };

        let can_forge = !adversary.forging_lies.is_empty();
        if can_forge && self.draw_corruption(&adversary) {
            let lie = self.draw_forging_lie(&adversary);
            let forged = self.forger(&mut adversary).frame(lie);
            frames.insert(0, forged);
            self.count_lie(lie);
            self.report_signed_claims(&mut adversary);
        }

        self.adversary = Some(adversary);
        frames
    }

    fn draw_treatment(&mut self, adversary: &Adversary, bytes: Bytes) -> Treatment {
        if adversary.drops_hand_offs && has_hand_off(&bytes) {
            self.count_lie(Lie::Silence);
            return Treatment::Drop;
        }

        let lies = adversary.lies.iter().copied();
        let corruptions: Vec<_> = lies.filter(|lie| lie.is_corruption()).collect();
        if corruptions.is_empty() || !self.draw_corruption(adversary) {
            return Treatment::Send(bytes);
        }

        let lie = corruptions[self.rng.usize(..corruptions.len())];
        self.count_lie(lie);

        // The variant is drawn for every kind of lie, although only two kinds have variants.
        let variant = self.rng.u32(..3);
        match lie {
            Lie::Echoes => match variant {
                0 => Treatment::Duplicate(bytes),
                1 => Treatment::Delay(bytes),
                _ => Treatment::Misdirect(bytes),
            },
            Lie::Noise if variant == 0 => {
                let truncated_len = self.rng.usize(..=bytes.len());
                Treatment::Send(bytes.slice(..truncated_len))
            }
            Lie::Noise => Treatment::Send(self.flip_bit(&bytes)),
            Lie::Alterations => Treatment::Send(self.alter_values(&bytes)),
            // The only other corruption is `Lie::Silence`.
            _ => Treatment::Drop,
        }
    }

    /// Draws whether the adversary corrupts one output of its core.
    fn draw_corruption(&mut self, adversary: &Adversary) -> bool {
        self.rng.u32(..100) < adversary.corruption_percent
    }

    fn flip_bit(&mut self, bytes: &Bytes) -> Bytes {
        let mut flipped = BytesMut::from(&bytes[..]);
        if !flipped.is_empty() {
            let offset = self.rng.usize(..flipped.len());
            let bit = self.rng.u32(..u8::BITS);
            flipped[offset] ^= 1 << bit;
        }

        flipped.freeze()
    }

    /// Replaces the record values in a message.
    fn alter_values(&mut self, bytes: &Bytes) -> Bytes {
        let Ok(parts) = codec::parts(bytes) else {
            return bytes.clone();
        };

        let mut packet = Packet::new();
        for (part, body) in parts {
            if part == kind::SPREAD
                && let Ok((head, payload)) = codec::head_and_rest(&body)
                && let Ok(inner_parts) = codec::nested_parts(&payload)
            {
                let mut altered = Packet::new();
                for (part, body) in inner_parts {
                    self.alter_part(part, &body, &mut altered);
                }
                push_hand_off(&mut packet, &head, altered);
            } else {
                self.alter_part(part, &body, &mut packet);
            }
        }

        packet.into_bytes()
    }

    fn alter_part(&mut self, part: u8, body: &Bytes, packet: &mut Packet) {
        let has_records = matches!(part, kind::RECORDS | kind::ANEW);
        if has_records && let Ok(mut batch) = codec::decode::<RecordBatch>(body) {
            for record in batch.records.iter_mut().filter(|record| !record.deleted) {
                let false_value = self.rng.u8(..FALSE_VALUE_BOUND);
                record.value = Bytes::copy_from_slice(&[false_value]);
            }
            packet.push(part, &batch);
        } else {
            packet.push_raw(part, &[body]);
        }
    }
}

/// Injection of forged messages.
impl World {
    /// Sends the adversary's next forged messages, and schedules the following ones.
    pub(super) fn send_lies(&mut self) {
        let Some(mut adversary) = self.adversary.take() else {
            return;
        };

        if !adversary.forging_lies.is_empty() {
            let is_burst = self.rng.u32(..BURST_ODDS) == 0;
            let count = if is_burst { BURST_LEN } else { 1 };
            for _ in 0..count {
                let lie = self.draw_forging_lie(&adversary);
                self.send_lie(&mut adversary, lie);
            }
        }

        self.redial_members(adversary.pid);

        // The delay is uniform, with the adversary's interval as its mean.
        let delay = Duration::from_millis(self.rng.u64(1..2 * adversary.interval_ms));
        self.adversary = Some(adversary);
        self.schedule(delay, Step::Lie);
    }

    fn draw_forging_lie(&mut self, adversary: &Adversary) -> Lie {
        let lies = &adversary.forging_lies;
        lies[self.rng.usize(..lies.len())]
    }

    /// Sends a lie to one peer or to all. The peers get either the same forgery or one each.
    fn send_lie(&mut self, adversary: &mut Adversary, lie: Lie) {
        let mut peers = self.procs[adversary.pid].peers();
        self.rng.shuffle(&mut peers);
        if self.rng.bool() {
            peers.truncate(1);
        }

        let uses_stream = self.rng.u32(..STREAM_ODDS) == 0;
        let differs_per_peer = self.rng.bool();

        let mut packets = Vec::new();
        for (index, peer) in peers.iter().enumerate() {
            self.count_lie(lie);
            if index == 0 || differs_per_peer {
                let mut forger = self.forger(adversary);
                packets = if uses_stream {
                    forger.exchange(lie)
                } else {
                    vec![forger.message(lie)]
                };
            }

            if uses_stream {
                self.inject_stream(adversary, peer, &packets);
            } else {
                for packet in &packets {
                    self.transmit(adversary.pid, peer, packet.clone());
                }
            }
        }

        self.report_signed_claims(adversary);
    }

    /// Reports the claims that the adversary has signed to the checker. Afterwards, only the newest
    /// `OWN_CLAIMS_MAX` are remembered.
    fn report_signed_claims(&mut self, adversary: &mut Adversary) {
        let name = &self.procs[adversary.pid].id;
        let incarnations = &mut adversary.forgeries.incarnations;
        for incarnation in &*incarnations {
            self.checks.on_signed_claim(name, *incarnation);
        }

        let excess = incarnations.len().saturating_sub(OWN_CLAIMS_MAX);
        incarnations.drain(..excess);
    }

    fn inject_stream(&mut self, adversary: &mut Adversary, peer: &NodeId, frames: &[Bytes]) {
        adversary.last_stream += STREAM_ID_STEP;
        let stream = StreamId(adversary.last_stream);
        self.open_stream(adversary.pid, peer, stream);

        for frame in frames {
            self.transmit_frame(adversary.pid, stream, frame.clone());
        }

        // The stream is reset, left open, or (in half of the cases) finished.
        match self.rng.u32(..4) {
            0 => self.reset_stream(adversary.pid, stream),
            1 => {} // stays open
            _ => self.finish_stream(adversary.pid, stream),
        }
    }

    fn forger<'a>(&'a mut self, adversary: &'a mut Adversary) -> Forger<'a> {
        let now = self.process_now(adversary.pid);
        let types: Vec<StateType> = self.types.iter().cloned().collect();
        let core = &mut self.procs[adversary.pid].core;
        let members = core.nodes().into_values().collect();

        Forger {
            rng: &mut self.rng,
            core,
            captured: &adversary.captured,
            forgeries: &mut adversary.forgeries,
            types,
            members,
            now,
        }
    }

    /// Immediately redials every member that has closed its connection.
    fn redial_members(&mut self, pid: Pid) {
        let process = &self.procs[pid];
        let mut members = process.core.nodes();
        members.retain(|id, _| *id != process.id && !process.conns.contains_key(id));

        for (id, info) in members {
            self.dial(pid, id, info.address);
        }
    }
}

fn has_hand_off(packet: &Bytes) -> bool {
    let parts = codec::parts(packet).unwrap_or_default();
    parts.iter().any(|(part, _)| *part == kind::SPREAD)
}

#[cfg(test)]
mod tests {
    use phalanx_proto::wire::message::Ping;

    use super::*;

    #[test]
    fn most_forged_pings_have_the_true_hash_of_the_members() {
        let mut world = World::new(0);
        let nodes = world.start(2);
        world.run_to_agreement(Duration::from_secs(60));
        world.make_adversary(&nodes[0], &BTreeSet::from([Lie::Probes]));

        let mut adversary = world.adversary.take().unwrap();
        let mut forger = world.forger(&mut adversary);
        let (members_hash, _) = forger.core.fingerprint();

        let mut pings = Vec::new();
        for _ in 0..500 {
            let packet = forger.message(Lie::Probes);
            for (part, body) in codec::parts(&packet).unwrap() {
                if part == kind::PING {
                    pings.push(codec::decode::<Ping>(&body).unwrap());
                }
            }
        }

        let true_count = pings
            .iter()
            .filter(|ping| ping.digests.members == members_hash)
            .count();
        assert!(
            true_count > pings.len() / 2,
            "{true_count} of {}",
            pings.len()
        );
    }
}
