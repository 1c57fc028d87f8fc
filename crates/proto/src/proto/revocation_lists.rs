//! Distributes certificate revocation lists (CRLs) after a reload.
//!
//! In this file, a *list* is a CRL. A node advertises the *head* of each of its lists: the issuer
//! and the *age*, which is the list's number and timestamp, encoded so that a newer list compares
//! greater. Peers request newer lists, so a list reaches each node once and is never pushed without
//! a request. Lists are opaque here; the host verifies them. A list that does not fit a frame is
//! fetched piece by piece.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;

pub use super::crypto::List;
use crate::NodeId;
use crate::proto::membership::detection::schedule::log10_ceil;
use crate::proto::{Context, CoreCrypto, Now, Output, Protocol, Time};
use crate::util::small_map::SmallMap;
use crate::wire::{
    ListHead, ListHeads, ListPiece, Malformed, NeedList, NeedPiece, Packet, TheList, kind, limits,
};

/// The fanout with which a new list is first advertised. A larger fanout needs fewer hops, but more
/// messages.
const FIRST_FANOUT: usize = 8;
/// The number of repeated advertisements for each power of ten in the number of members.
const REPEATS_PER_POWER_OF_TEN: u32 = 2;
/// The maximum number of advertised issuers, and of requests in flight.
const ISSUERS_MAX: usize = 64;
/// A list's age is its number and its timestamp; a number has at most 20 bytes (RFC 5280 §5.2.3).
const AGE_LEN_MAX: usize = 64;
/// The delay before a list is requested again, from any peer. With a shorter delay, more lists are
/// fetched twice.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The maximum number of requests to one peer for one list.
const ATTEMPTS_MAX: u32 = 4;
/// The time without a byte of an answer after which it counts as unsolicited.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for which a peer that sent an invalid or outdated list gets no requests.
const DISTRUST_TTL: Duration = Duration::from_secs(60);
/// Limits repeats of a list to one peer: a request of a few bytes can fetch a megabyte.
const SERVE_INTERVAL_MIN: Duration = Duration::from_millis(200);
/// The length of a piece, which fits a frame.
const PIECE_LEN: usize = 256 * 1024;
/// The maximum number of pieces of a list: 16 MiB, the limit of a CRL file.
const PIECES_MAX: u32 = 64;
/// The delay before a piece is requested again: its transfer time at 1 Mbit/s.
const PIECE_RETRY_DELAY: Duration = Duration::from_secs(2);
/// The maximum number of lists being fetched in pieces, each from another peer.
const DOWNLOADS_MAX: usize = 4;

/// The host's verdict on a list from a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListVerdict {
    /// Newer, and applied through `set_lists`.
    Newer,
    /// No newer than the current list.
    Known,
    /// Not signed by a trusted issuer, or older than advertised.
    Bad,
}

#[derive(Clone, Debug)]
struct ListRequest {
    /// The age that the peer advertised.
    advertised_age: Bytes,
    first_sent: Time,
    last_sent: Time,
    /// When bytes of a long message last arrived from the peer, which may be the answer or precede
    /// it.
    last_progress: Option<Time>,
    attempts: u32,
    /// The request has replaced a request to the same peer, whose answer may still come.
    replaces_earlier_request: bool,
    /// The number of pieces received, and their bytes. Each piece renews the request.
    pieces: u32,
    bytes: Vec<u8>,
}

impl ListRequest {
    fn new(advertised_age: Bytes, now: Now) -> Self {
        Self {
            advertised_age,
            first_sent: now.time,
            last_sent: now.time,
            last_progress: None,
            attempts: 1,
            replaces_earlier_request: false,
            pieces: 0,
            bytes: Vec::new(),
        }
    }

    /// Whether the answer may still come.
    fn is_open(&self, now: Now) -> bool {
        let last_activity = self.last_progress.unwrap_or(self.first_sent);
        now.time.since(last_activity) < ANSWER_TIMEOUT
    }

    /// Whether to send the request again, provided that the list is still missing.
    fn is_retry_due(&self, now: Time) -> bool {
        // A second copy would only queue behind the first.
        let is_arriving = self
            .last_progress
            .is_some_and(|time| now.since(time) < limits::FRAME_TIMEOUT);
        if is_arriving || self.attempts >= ATTEMPTS_MAX {
            return false;
        }

        let delay = if self.pieces == 0 {
            RETRY_DELAY
        } else {
            PIECE_RETRY_DELAY
        };
        now.since(self.last_sent) >= delay
    }
}

/// The piece of a list that was last sent to a peer.
#[derive(Clone, Debug)]
struct ServedPiece {
    age: Bytes,
    index: u32,
    sent_at: Time,
}

/// The current lists and the requests for newer ones.
#[derive(Clone, Debug, Default)]
pub(super) struct Lists {
    /// By issuer.
    current: SmallMap<u64, List>,
    /// By issuer and peer.
    requests: SmallMap<(u64, NodeId), ListRequest>,
    distrusted_peers: SmallMap<NodeId, Time>,
    /// By issuer and peer.
    served_pieces: SmallMap<(u64, NodeId), ServedPiece>,
    /// Remaining gossip ticks that repeat the advertisement, in case it was lost.
    repeats_left: u32,
}

impl Protocol {
    /// Replaces the current lists after a reload, and advertises them if any is newer.
    pub fn set_lists(&mut self, lists: Vec<List>, now: Now) {
        self.enter(now);
        self.on_trust_changed();

        let has_newer = self.lists.replace(lists);
        if has_newer && !self.swim.leave.has_started() {
            self.lists.begin_advertising(&mut self.cx);
        }
    }

    /// Handles the host's verdict on an `Output::List`.
    pub fn on_list_verdict(&mut self, from: &NodeId, verdict: ListVerdict, now: Now) {
        self.enter(now);
        match verdict {
            ListVerdict::Newer => self.cx.io.counters.lists_taken += 1,
            ListVerdict::Known => self.cx.io.counters.lists_known += 1,
            ListVerdict::Bad => self.lists.distrust(&mut self.cx, from),
        }
    }

    /// Repeats requests and advertisements on the gossip tick, since either may be lost.
    pub(super) fn repeat_crl_messages(&mut self) {
        self.lists.repeat_requests(&mut self.cx);

        if self.lists.repeats_left > 0 {
            self.lists.repeats_left -= 1;
            let fanout = self.cx.config.gossip_fanout;
            self.lists.advertise(&mut self.cx, fanout);
        }

        if self.lists.repeats_left > 0 || !self.lists.requests.is_empty() {
            self.cx.plan_gossip();
        }
    }

    #[cfg(any(test, feature = "test-hooks"))]
    pub fn lists(&self) -> Vec<List> {
        self.lists.current.values().cloned().collect()
    }
}

/// Advertising and serving the current lists.
impl Lists {
    /// Replaces the current lists, and returns whether any is newer.
    fn replace(&mut self, lists: Vec<List>) -> bool {
        let has_newer = lists
            .iter()
            .any(|list| self.is_newer(list.issuer, &list.age));
        self.current = lists.into_iter().map(|list| (list.issuer, list)).collect();

        has_newer
    }

    /// Sends the first advertisement, and plans its repeats.
    fn begin_advertising(&mut self, cx: &mut Context) {
        let powers_of_ten = log10_ceil(cx.members.live_count() + 1);
        self.repeats_left = REPEATS_PER_POWER_OF_TEN * powers_of_ten;
        self.requests.retain(|_, request| request.is_open(cx.now));

        self.advertise(cx, FIRST_FANOUT);
        cx.plan_gossip();
    }

    fn advertise(&self, cx: &mut Context, fanout: usize) {
        let Some(heads) = self.heads() else { return };

        let peers = cx
            .members
            .pick_alive(&mut cx.io.rng, fanout, &BTreeSet::new());
        for peer in peers {
            cx.send_part(&peer, kind::LISTS, &heads);
        }
    }

    /// Advertises the lists to a peer that has just connected.
    pub(super) fn advertise_to(&self, cx: &mut Context, peer: &NodeId) {
        if let Some(heads) = self.heads() {
            cx.send_part(peer, kind::LISTS, &heads);
        }
    }

    /// Advertises the lists in the opening of a push-pull, for peers that missed all other
    /// advertisements.
    pub(super) fn add_heads(&self, packet: &mut Packet) {
        if let Some(heads) = self.heads() {
            packet.push(kind::LISTS, &heads);
        }
    }

    fn heads(&self) -> Option<ListHeads> {
        let heads: Vec<_> = self
            .current
            .values()
            .filter(|list| !list.is_alias)
            .take(ISSUERS_MAX)
            .map(|list| ListHead {
                issuer: list.issuer,
                age: list.age.clone(),
            })
            .collect();
        if heads.is_empty() {
            return None;
        }

        Some(ListHeads { heads })
    }

    pub(super) fn on_need_list(&mut self, cx: &mut Context, peer: &NodeId, request: NeedList) {
        let first_piece = NeedPiece {
            issuer: request.issuer,
            index: 0,
        };
        self.on_need_piece(cx, peer, first_piece);
    }

    /// Sends a piece of a long list, or all of a short one.
    pub(super) fn on_need_piece(&mut self, cx: &mut Context, peer: &NodeId, request: NeedPiece) {
        let NeedPiece { issuer, index } = request;
        let Some(current) = self.current.get(&issuer).cloned() else {
            return;
        };

        let key = (issuer, peer.clone());
        if self.is_repeated_request(&key, &current, index, cx.now.time) {
            cx.io.counters.lists_withheld += 1;
            return;
        }

        let served = ServedPiece {
            age: current.age.clone(),
            index,
            sent_at: cx.now.time,
        };
        self.served_pieces.insert(key, served);
        if index == 0 {
            cx.io.counters.lists_served += 1;
        }

        let list = current.bytes;
        if list.len() <= limits::LIST_LEN_MAX {
            cx.send_part(peer, kind::LIST, &TheList { issuer, list });
            return;
        }

        let mut chunks = list.chunks(PIECE_LEN);
        let Some(chunk) = chunks.nth(index as usize) else {
            return;
        };
        let is_last = chunks.next().is_none();

        let piece = ListPiece {
            issuer,
            age: current.age,
            index,
            last: is_last,
            bytes: list.slice_ref(chunk),
        };
        cx.send_part(peer, kind::LIST_PIECE, &piece);
    }

    /// Whether a peer has just been sent this piece of the list, or a later one.
    fn is_repeated_request(&self, key: &(u64, NodeId), list: &List, index: u32, now: Time) -> bool {
        let Some(served) = self.served_pieces.get(key) else {
            return false;
        };

        let is_long = list.bytes.len() > limits::LIST_LEN_MAX;
        let is_later_piece = is_long && index > served.index;
        served.age == list.age && !is_later_piece && now.since(served.sent_at) < SERVE_INTERVAL_MIN
    }
}

/// Fetching newer lists.
impl Lists {
    /// Requests the advertised lists that are newer than the current ones.
    pub(super) fn on_heads(
        &mut self,
        cx: &mut Context,
        peer: &NodeId,
        crypto: &dyn CoreCrypto,
        advertisement: &ListHeads,
    ) -> Result<(), Malformed> {
        let heads = &advertisement.heads;
        let has_long_age = |head: &ListHead| head.age.len() > AGE_LEN_MAX;
        if heads.len() > ISSUERS_MAX || heads.iter().any(has_long_age) {
            return Err(Malformed(
                "more revocation lists than a node may have, or one with too long a number",
            ));
        }

        for head in heads {
            if self.is_newer(head.issuer, &head.age) && crypto.trusts_issuer(head.issuer) {
                self.request(cx, peer, head);
            }
        }

        Ok(())
    }

    fn request(&mut self, cx: &mut Context, peer: &NodeId, head: &ListHead) {
        self.requests.retain(|_, request| request.is_open(cx.now));

        let key = (head.issuer, peer.clone());
        if !self.may_request(&key, cx.now.time) {
            return;
        }

        let request = ListRequest {
            replaces_earlier_request: self.requests.contains_key(&key),
            ..ListRequest::new(head.age.clone(), cx.now)
        };
        self.requests.insert(key, request);

        let issuer = head.issuer;
        cx.send_part(peer, kind::NEED_LIST, &NeedList { issuer });
        cx.plan_gossip();
    }

    /// Whether an advertisement may start a request for an issuer's list from a peer.
    fn may_request(&self, key: &(u64, NodeId), now: Time) -> bool {
        let (issuer, peer) = key;

        let distrusted_since = self.distrusted_peers.get(peer);
        if distrusted_since.is_some_and(|since| now.since(*since) < DISTRUST_TTL) {
            return false;
        }

        // Retries run on a timer. If each advertisement renewed the request, one peer could shut
        // out all others. A request whose list has arrived meanwhile does not block a new one.
        let is_unanswered = |request: &ListRequest| self.is_newer(*issuer, &request.advertised_age);
        if self.requests.get(key).is_some_and(is_unanswered) {
            return false;
        }

        let has_recent_request = self.requests.iter().any(|((other_issuer, _), request)| {
            let is_recent = now.since(request.first_sent) < RETRY_DELAY;
            other_issuer == issuer && is_recent && is_unanswered(request)
        });
        !has_recent_request && self.requests.len() < ISSUERS_MAX
    }

    fn repeat_requests(&mut self, cx: &mut Context) {
        for (&(issuer, ref peer), request) in self.requests.iter_mut() {
            let current = self.current.get(&issuer);
            let is_missing = current.is_none_or(|current| current.age < request.advertised_age);
            if !is_missing || !request.is_retry_due(cx.now.time) {
                continue;
            }

            request.last_sent = cx.now.time;
            request.attempts += 1;

            match request.pieces {
                0 => cx.send_part(peer, kind::NEED_LIST, &NeedList { issuer }),
                index => cx.send_part(peer, kind::NEED_PIECE, &NeedPiece { issuer, index }),
            }
        }
    }

    /// Keeps the requests to a peer open while its bytes arrive. Other peers still get requests, or
    /// a revoked node could hold back the list by sending slowly.
    pub(super) fn mark_progress(&mut self, peer: &NodeId, now: Now) {
        for ((_, sender), request) in self.requests.iter_mut() {
            if sender == peer {
                request.last_progress = Some(now.time);
            }
        }
    }

    /// Collects a requested piece, and requests the next.
    pub(super) fn on_piece(&mut self, cx: &mut Context, peer: &NodeId, piece: &ListPiece) {
        let issuer = piece.issuer;
        let key = (piece.issuer, peer.clone());
        if self.is_late_answer(&key, |current| current.age == piece.age) {
            cx.io.counters.lists_known += 1;
            return;
        }

        let is_expected =
            |request: &ListRequest| request.is_open(cx.now) && request.pieces == piece.index;
        if !self.requests.get(&key).is_some_and(is_expected) {
            cx.io.counters.lists_unasked += 1;
            return;
        }

        let Some(mut request) = self.requests.remove(&key) else {
            return;
        };
        if piece.bytes.len() > PIECE_LEN || piece.index >= PIECES_MAX {
            self.distrust(cx, peer);
            return;
        }

        // The peer has replaced its list. Let the request expire, so that the peer cannot restart
        // the download at will.
        if piece.age != request.advertised_age {
            request.attempts = ATTEMPTS_MAX;
            self.requests.insert(key, request);
            return;
        }

        // A busy node requests the piece again later.
        if !self.has_download_capacity(peer) {
            self.requests.insert(key, request);
            return;
        }

        // The download ends with the last piece, or once another peer has supplied the list.
        request.bytes.extend_from_slice(&piece.bytes);
        if piece.last || !self.is_newer(issuer, &request.advertised_age) {
            let age = request.advertised_age;
            self.pass_to_host(cx, peer, issuer, age, request.bytes.into());
            return;
        }

        let index = piece.index + 1;
        let next_request = ListRequest {
            pieces: index,
            bytes: request.bytes,
            ..ListRequest::new(request.advertised_age, cx.now)
        };
        self.requests.insert(key, next_request);
        cx.send_part(peer, kind::NEED_PIECE, &NeedPiece { issuer, index });
    }

    /// Whether another list may be fetched in pieces from a peer.
    fn has_download_capacity(&self, peer: &NodeId) -> bool {
        let mut download_count = 0;
        for ((_, sender), request) in self.requests.iter() {
            if request.pieces == 0 {
                continue;
            }
            if sender == peer {
                return false; // each peer gets one download at a time
            }
            download_count += 1;
        }

        download_count < DOWNLOADS_MAX
    }

    /// Passes a list to the host, but only if it was requested from this peer.
    pub(super) fn on_list(&mut self, cx: &mut Context, peer: &NodeId, answer: TheList) {
        let key = (answer.issuer, peer.clone());
        if self.is_late_answer(&key, |current| current.bytes == answer.list) {
            cx.io.counters.lists_known += 1;
            return;
        }

        let request = self.requests.remove(&key);
        let Some(request) = request.filter(|request| request.is_open(cx.now)) else {
            cx.io.counters.lists_unasked += 1;
            return;
        };

        if answer.list.len() > limits::LIST_LEN_MAX {
            self.distrust(cx, peer);
            return;
        }

        self.pass_to_host(cx, peer, answer.issuer, request.advertised_age, answer.list);
    }

    /// Whether a peer sends the current list while a newer one is requested from it. That answers
    /// an earlier request, so the later one stays open.
    fn is_late_answer(&self, key: &(u64, NodeId), matches_answer: impl Fn(&List) -> bool) -> bool {
        let (issuer, _) = key;
        let Some(request) = self.requests.get(key) else {
            return false;
        };
        let Some(current) = self.current.get(issuer) else {
            return false;
        };

        request.replaces_earlier_request
            && current.age < request.advertised_age
            && matches_answer(current)
    }

    fn pass_to_host(&self, cx: &mut Context, peer: &NodeId, issuer: u64, age: Bytes, bytes: Bytes) {
        // Another peer may have sent it meanwhile.
        if !self.is_newer(issuer, &age) {
            cx.io.counters.lists_known += 1;
            return;
        }

        let list = List {
            issuer,
            age,
            bytes,
            is_alias: false,
        };
        cx.io.outputs.push_back(Output::List {
            from: peer.clone(),
            list,
        });
    }

    fn is_newer(&self, issuer: u64, age: &Bytes) -> bool {
        self.current
            .get(&issuer)
            .is_none_or(|current| current.age < *age)
    }

    /// Counts an invalid list, and stops sending requests to its sender.
    fn distrust(&mut self, cx: &mut Context, peer: &NodeId) {
        cx.io.counters.lists_bad += 1;
        if cx.members.get(peer).is_some() {
            self.distrusted_peers.insert(peer.clone(), cx.now.time);
        }
    }

    pub(super) fn sweep(&mut self, now: Now) {
        self.requests.retain(|_, request| request.is_open(now));
        self.distrusted_peers
            .retain(|_, since| now.time.since(*since) < DISTRUST_TTL);
        self.served_pieces
            .retain(|_, served| now.time.since(served.sent_at) < SERVE_INTERVAL_MIN);
    }

    #[cfg(any(test, feature = "test-hooks", feature = "metrics"))]
    pub(super) fn queue_len(&self) -> usize {
        self.requests.len() + self.distrusted_peers.len()
    }
}
