//! Gossip, the fallback for the relays: each tick sends changed version vector entries to a few
//! peers, which pull the records that they are missing.

use std::collections::{BTreeMap, BTreeSet};
use std::{ops::Range, time::Duration};

use crate::NodeId;
use crate::proto::records::path::RecordPath;
use crate::proto::{Context, EntryKey, Now, Protocol, Ranges, Store, Time};
use crate::util::small_map::SmallMap;
use crate::wire::{DotList, Dots, Packet, kind, limits};

/// Gives the relays time to deliver before a change is gossiped.
pub(super) const GOSSIP_DELAY: Duration = Duration::from_millis(30);
/// The delay of a pull from another site. Its digest may have overtaken the records, and a copy is
/// expensive on that link.
const FAR_PULL_DELAY: Duration = Duration::from_secs(1);
/// The maximum number of digests that wait for such a pull.
const FAR_PULLS_MAX: usize = 64;
/// The maximum number of ranges in a digest that waits.
const FAR_RANGES_MAX: usize = 1_024;
/// The maximum number of ranges per entry. A digest is a hint and need not be complete.
const RANGES_MAX: usize = 8;
/// The longest reply to a pull, in bytes. It bounds what one small request can cause; push-pull
/// brings the rest.
const REPLY_LEN_MAX: usize = 64 * 1024;
/// The share of ticks whose partners are drawn from all zones. Under steady writes, they halve the
/// time to repair an update that a brief partition between zones has lost.
const CROSS_ZONE_PERCENT: u8 = 2;
/// The number of random peers that the member opposite on the ring replaces. Every node is opposite
/// to one other, whereas two random digests from each node miss one node in seven.
const OPPOSITE_COUNTS_AS: usize = 2;
/// The estimated encoded length of a digest's entry, without its names and ranges.
const ENTRY_OVERHEAD_LEN: usize = 40;
/// The estimated encoded length of a range of dots.
const RANGE_LEN: usize = 18;

#[derive(Clone, Debug, Default)]
pub(crate) struct Gossip {
    /// Version vector entries that changed since they were last gossiped.
    changes: BTreeMap<EntryKey, ChangedEntry>,
    /// The dots that far peers have announced and this node was missing, with the time to pull
    /// them.
    far_pulls: SmallMap<NodeId, DeferredPull>,
}

#[derive(Clone, Debug)]
struct DeferredPull {
    pull_at: Time,
    missing: DotList,
}

#[derive(Clone, Copy, Debug)]
struct ChangedEntry {
    /// The time of the first change.
    since: Time,
    /// The relays had missed this node, and so may have missed others.
    was_repaired: bool,
}

impl Gossip {
    /// Drops the entries of a member that was removed from the table. A lone node has nobody to
    /// send them to.
    pub(crate) fn forget(&mut self, member: &NodeId) {
        self.changes.retain(|(_, source, _), _| source != member);
    }

    #[cfg(any(test, feature = "test-hooks", feature = "metrics"))]
    pub(crate) fn queue_len(&self) -> usize {
        self.changes.len()
    }

    /// Queues a changed version vector entry for gossip.
    pub(in crate::proto) fn queue(&mut self, cx: &mut Context, key: EntryKey, path: RecordPath) {
        if self.changes.is_empty() {
            cx.plan_gossip();
        }

        let entry = self.changes.entry(key).or_insert(ChangedEntry {
            since: cx.now.time,
            was_repaired: false,
        });
        if path != RecordPath::Spread {
            entry.was_repaired = true;
        }
    }

    /// Stores a far peer's digest for later, unless an earlier one is waiting. A digest is only a
    /// hint.
    fn defer_pull(&mut self, peer: &NodeId, missing: DotList, now: Time) {
        let range_count: usize = missing.dots.iter().map(|dots| dots.ranges.len()).sum();
        if self.far_pulls.len() >= FAR_PULLS_MAX || range_count > FAR_RANGES_MAX {
            return;
        }

        let pull = DeferredPull {
            pull_at: now + FAR_PULL_DELAY,
            missing,
        };
        self.far_pulls.entry(peer.clone()).or_insert(pull);
    }

    fn take_due_pull(&mut self, now: Time) -> Option<(NodeId, DotList)> {
        let mut pulls = self.far_pulls.iter();
        let (peer, _) = pulls.find(|(_, pull)| pull.pull_at <= now)?;
        let peer = peer.clone();

        let pull = self.far_pulls.remove(&peer)?;
        Some((peer, pull.missing))
    }

    fn send_digest(&mut self, cx: &mut Context, store: &Store) {
        if self.changes.is_empty() {
            return;
        }

        let peers = self.choose_peers(cx);
        if peers.is_empty() {
            return;
        }

        let digest = self.take_digest(store, cx.now);
        if digest.dots.is_empty() {
            return;
        }

        cx.io.counters.gossip_sent += peers.len() as u64;
        for peer in peers {
            cx.send_part(&peer, kind::NEWS, &digest);
        }
    }

    fn choose_peers(&self, cx: &mut Context) -> Vec<NodeId> {
        let own_zone = cx.members.zone_range(&cx.members.my_zone().clone());
        let opposite = opposite_member(cx, own_zone.clone());
        let crosses_zones = own_zone.is_empty() || cx.io.rng.u8(..100) < CROSS_ZONE_PERCENT;

        let has_repairs = self.changes.values().any(|entry| entry.was_repaired);
        let mut count = cx.config.gossip_fanout;
        // The opposite member replaces random peers only in the ordinary case: within the zone, and
        // while the relays have missed nothing.
        if opposite.is_some() && !crosses_zones && !has_repairs {
            count = count.saturating_sub(OPPOSITE_COUNTS_AS);
        }

        let candidates = if crosses_zones {
            0..cx.members.ring().len()
        } else {
            own_zone
        };
        let chosen = BTreeSet::from_iter(opposite);
        let rng = &mut cx.io.rng;
        let members = &mut cx.members;
        let mut peers = members.pick_alive_within(rng, candidates, count, &chosen);
        peers.extend(chosen);
        peers
    }

    /// Dequeues the entries that are old enough and fit in a datagram.
    fn take_digest(&mut self, store: &Store, now: Now) -> DotList {
        // Oldest first, so that busy sources cannot starve the others.
        let mut ready_entries: Vec<_> = self
            .changes
            .iter()
            .filter(|(_, entry)| now.time.since(entry.since) >= GOSSIP_DELAY)
            .map(|(key, entry)| (entry.since, key))
            .collect();
        ready_entries.sort();

        let mut digest = DotList { dots: Vec::new() };
        let mut size = 0;
        let mut sent_keys = Vec::new();
        for (_, key) in ready_entries {
            let (state_type, source, epoch) = key;
            let ranges = store.ranges(state_type, source, *epoch).last(RANGES_MAX);

            let names_len = state_type.as_str().len() + source.as_str().len();
            size += ENTRY_OVERHEAD_LEN + names_len + RANGE_LEN * ranges.len();
            if size > limits::DATAGRAM_LEN_MAX && !digest.dots.is_empty() {
                break; // the next tick sends the rest
            }

            sent_keys.push(key.clone());
            digest.dots.push(Dots {
                state_type: state_type.into(),
                source: source.clone(),
                epoch: *epoch,
                ranges,
            });
        }

        for key in sent_keys {
            self.changes.remove(&key);
        }

        digest
    }
}

/// The member half a ring away in this node's zone, if the cluster is a full mesh. It lies in
/// another relay's range.
fn opposite_member(cx: &mut Context, zone: Range<usize>) -> Option<NodeId> {
    if zone.is_empty() || !cx.is_meshed() {
        return None;
    }

    let my_position = cx.members.me().ring_position;
    let others = &cx.members.ring()[zone];
    let next = others.partition_point(|other| other.hash < my_position);
    let index = (next + others.len() / 2) % others.len();
    let opposite = others[index].node_id.clone();

    cx.members.can_relay(&opposite).then_some(opposite)
}

impl Protocol {
    pub(in crate::proto) fn gossip(&mut self) {
        self.cx.io.last_gossip = self.cx.now.time;
        if self.swim.leave.has_started() {
            return;
        }

        self.repeat_crl_messages();

        if let Some((peer, digest)) = self.gossip.take_due_pull(self.cx.now.time) {
            let (missing, count) = self.missing_dots(&peer, &digest);
            self.pull(&peer, &missing, count);
        }

        self.gossip.send_digest(&mut self.cx, &self.store);
        if !self.gossip.changes.is_empty() || !self.gossip.far_pulls.is_empty() {
            self.cx.plan_gossip();
        }
    }

    /// Pulls the records that a peer's digest shows to be missing.
    pub(in crate::proto) fn on_gossip_digest(&mut self, from: &NodeId, digest: &DotList) {
        let (missing, count) = self.missing_dots(from, digest);
        if count > 0 && self.cx.members.is_far(from) {
            self.gossip.defer_pull(from, missing, self.cx.now.time);
            self.cx.plan_gossip();
        } else {
            self.pull(from, &missing, count);
        }
    }

    /// Returns the dots of a digest that are neither here nor in transit, and their number.
    fn missing_dots(&mut self, from: &NodeId, digest: &DotList) -> (DotList, u64) {
        let mut missing = Vec::new();
        let mut count = 0_u64;

        for dots in &digest.dots {
            let Some(state_type) = self.store.replicated_type(&dots.state_type) else {
                continue;
            };
            if !self.cx.agrees_on_signing(&state_type, from) {
                continue;
            }

            let Some(remote) = Ranges::from_wire(&dots.ranges) else {
                self.cx.io.counters.malformed += 1;
                continue;
            };

            let is_impersonated = self.cx.members.is_impersonated(
                &self.store,
                &dots.source,
                dots.epoch,
                &state_type,
                &remote,
            );
            if is_impersonated {
                self.raise_epoch_for_records(from, dots.epoch);
                continue;
            }

            let in_transit = &self.disseminator.in_transit;
            if in_transit.may_explain_difference(&self.cx, &state_type, from) {
                continue;
            }

            let local = self.store.ranges(&state_type, &dots.source, dots.epoch);
            let remote_only = remote.minus(local);
            count = count.saturating_add(remote_only.count());
            if !remote_only.is_empty() {
                missing.push(Dots {
                    ranges: remote_only.to_wire(),
                    ..dots.clone()
                });
            }
        }

        (DotList { dots: missing }, count)
    }

    fn pull(&mut self, from: &NodeId, missing: &DotList, count: u64) {
        if count == 0 {
            return;
        }

        self.cx.io.counters.gossip_useful += 1;
        if count <= limits::PULL_MAX {
            self.cx.send_part(from, kind::PULL, missing);
        } else {
            self.sync_early(from);
        }
    }

    /// Answers a pull; `GONE` makes the peer fetch the rest by push-pull.
    pub(in crate::proto) fn on_pull(&mut self, from: &NodeId, pull: &DotList) {
        let mut packet = Packet::new();
        let mut is_incomplete = false;
        let mut count = 0_u64;

        for dots in &pull.dots {
            let Some(state_type) = self.store.replicated_type(&dots.state_type) else {
                continue;
            };
            if self.sync_state.is_purging(&state_type) {
                continue;
            }

            let in_transit = &self.disseminator.in_transit;
            if in_transit.may_explain_difference(&self.cx, &state_type, from) {
                continue;
            }

            let Some(requested) = Ranges::from_wire(&dots.ranges) else {
                continue;
            };

            count = count.saturating_add(requested.count());
            if count > limits::PULL_MAX || packet.len() > REPLY_LEN_MAX {
                is_incomplete = true;
                break;
            }

            let (batch, has_absent_dots) = self.store.records_at(
                &state_type,
                &dots.source,
                dots.epoch,
                &requested,
                REPLY_LEN_MAX,
                self.cx.now,
            );
            is_incomplete |= has_absent_dots;

            let Some(mut batch) = batch else {
                continue;
            };
            let is_signed = self.sign_batch(&mut batch);
            if is_signed {
                packet.push(kind::RECORDS, &batch);
            }
        }

        if is_incomplete {
            packet.push_raw(kind::GONE, &[]);
        }

        if !packet.is_empty() {
            self.cx.io.counters.pulls_served += 1;
            self.cx.send(from, packet);
        }
    }
}
