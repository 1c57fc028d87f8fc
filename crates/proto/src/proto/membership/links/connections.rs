//! Decides when to dial each member, and handles lost connections and failed dials. A lost
//! connection triggers a probe, never a death.

use std::collections::VecDeque;
use std::time::Duration;

use super::rejoin;
use crate::NodeId;
use crate::proto::membership::Swim;
use crate::proto::{
    Context, Io, Member, MemberChange, Members, Now, Output, Protocol, SyncState, Time, Timer,
};
use crate::util::backoff;
use crate::util::small_map::SmallMap;
use crate::wire::{CloseCode, limits::HANDSHAKE_TIMEOUT};

/// The jitter that each peer adds to a first dial. It staggers the dials of nodes that discover
/// each other together: a handshake costs each side about 1 ms.
const DIAL_JITTER_PER_MEMBER: Duration = Duration::from_millis(10);
/// The maximum delay that this jitter adds to a first dial.
const DIAL_JITTER_MAX: Duration = Duration::from_secs(2);
/// The mean pause of a planned dial that waits for the course of a mass start.
const DIAL_PAUSE: Duration = Duration::from_millis(500);
/// The base of the back-off after failed dials.
const DIAL_BACKOFF: Duration = Duration::from_secs(1);
/// The longest back-off after failed dials. It bounds how long a member that is reachable again
/// stays unconnected.
const DIAL_BACKOFF_MAX: Duration = Duration::from_secs(60);
/// A back-off divided by this number gives its jitter.
const BACKOFF_JITTER_DIVISOR: u32 = 4;

/// The multiplier of Knuth's multiplicative hash, which mixes the bits of a sum.
pub(crate) const HASH_MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

/// The maximum number of planned dials in flight. On busy machines more would only time out and
/// start over: 64 nodes on one machine took 9 s to start when each dialled all others concurrently.
const CONCURRENT_DIALS_MAX: usize = 4;
/// The time after which a dial counts as ended, so that a result that is never reported cannot
/// block the others.
const DIAL_TIMEOUT: Duration = HANDSHAKE_TIMEOUT.saturating_mul(3);

#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct Dials {
    /// The number of members whose `is_connected` is set.
    connected_count: usize,
    /// The members whose planned dial is waiting for another to end.
    queue: VecDeque<NodeId>,
    running: SmallMap<NodeId, Time>,
}

impl Dials {
    /// Drops a member that was removed from the table.
    pub(in crate::proto) fn forget(&mut self, member: &Member) {
        let id = &member.body.node_id;
        if member.is_connected {
            self.connected_count -= 1;
        }
        self.queue.retain(|queued_id| queued_id != id);
    }

    /// Marks a member as connected, and cancels its planned dial.
    pub(super) fn mark_connected(&mut self, cx: &mut Context, peer: &NodeId) {
        cx.members.update_local(peer, |member| {
            if !member.is_connected {
                self.connected_count += 1;
            }
            member.is_connected = true;
            member.failed_dials = 0;
            member.missed_direct_ping = false;
            member.refuses_dials = false;
        });

        cx.io.timers.clear(&Timer::Dial(peer.clone()));
    }

    fn mark_disconnected(&mut self, members: &mut Members, peer: &NodeId) {
        members.update_local(peer, |member| {
            if member.is_connected {
                member.is_connected = false;
                self.connected_count -= 1;
            }
        });
    }

    /// The number of connected members.
    pub(in crate::proto) fn connected_count(&self) -> usize {
        self.connected_count
    }

    /// Whether a dial to a member is planned or running.
    pub(super) fn is_pending(&self, io: &Io, id: &NodeId) -> bool {
        let is_scheduled = io.timers.deadline(&Timer::Dial(id.clone())).is_some();
        is_scheduled || self.queue.contains(id) || self.running.contains_key(id)
    }
}

/// Planned dials, which follow the overlay: the members to which this node keeps connections.
impl Swim {
    /// Schedules a dial to a live member ahead of need, if the connection limit allows.
    pub(in crate::proto) fn plan_dial(&self, cx: &mut Context, id: &NodeId) {
        let is_at_limit = self.dials.connected_count >= cx.config.max_connections;
        if is_at_limit || self.leave.has_started() || !self.overlay.includes(cx, id) {
            return;
        }
        let Some(member) = cx.members.get(id) else {
            return;
        };
        if !member.is_live() || member.is_connected {
            return;
        }

        let retry_delay = match member.failed_dials {
            0 => Duration::ZERO,
            failures => backoff::after_doublings(failures, DIAL_BACKOFF, DIAL_BACKOFF_MAX),
        };
        let max_jitter = max_dial_jitter(cx).max(retry_delay / BACKOFF_JITTER_DIVISOR);
        let dial_at = cx.now.time + retry_delay + cx.io.jitter(max_jitter);
        cx.io.timers.set(Timer::Dial(id.clone()), dial_at);
    }

    /// Whether to wait for a member's planned first dial, because this node has just started or is
    /// behind with its dials. Dialling on demand would make nodes that start together all dial
    /// concurrently.
    pub(in crate::proto) fn should_wait_for_dial(
        &self,
        cx: &Context,
        sync_state: &SyncState,
        id: &NodeId,
    ) -> bool {
        let Some(member) = cx.members.get(id) else {
            return false;
        };
        let is_new = !member.is_connected && member.rtt().is_none() && member.failed_dials == 0;
        if !is_new {
            return false;
        }

        let has_backlog = !self.dials.queue.is_empty();
        if !has_backlog && !cx.is_starting(sync_state) {
            return false;
        }

        if self.dials.is_pending(&cx.io, id) {
            return true;
        }

        // The overlay is about to be chosen again, which may plan the dial.
        cx.io.timers.deadline(&Timer::Overlay).is_some()
    }

    /// Ends a planned dial, which lets the next one start.
    pub(in crate::proto) fn end_dial(&mut self, cx: &mut Context, id: &NodeId) {
        let was_running = self.dials.running.remove(id).is_some();
        if was_running {
            self.dial_next(cx);
        }
    }

    fn dial_next(&mut self, cx: &mut Context) {
        let dials = &mut self.dials;
        let running = &mut dials.running;
        running.retain(|_, started_at| cx.now.time.since(*started_at) < DIAL_TIMEOUT);

        while running.len() < CONCURRENT_DIALS_MAX {
            let Some(id) = dials.queue.pop_front() else {
                break;
            };
            let Some(member) = cx.members.get(&id) else {
                continue;
            };
            if !member.is_live() || member.is_connected || !self.overlay.includes(cx, &id) {
                continue;
            }

            cx.dial(&id);
            running.insert(id, cx.now.time);
        }
    }
}

/// The maximum jitter of a first dial, which grows with the number of peers to connect to.
fn max_dial_jitter(cx: &Context) -> Duration {
    let peer_count = if cx.is_meshed() {
        cx.members.live_count()
    } else {
        cx.config.overlay_degree
    };
    let peer_count = u32::try_from(peer_count).unwrap_or(u32::MAX);

    let jitter = DIAL_JITTER_PER_MEMBER.saturating_mul(peer_count);
    jitter.min(DIAL_JITTER_MAX)
}

impl Context {
    /// Whether a member is outside the overlay's connections, so that a ping must dial first.
    pub(in crate::proto::membership) fn needs_handshake(&self, member: &Member) -> bool {
        !member.is_connected && !self.is_meshed()
    }

    pub(in crate::proto) fn dial(&mut self, id: &NodeId) {
        if let Some(member) = self.members.get(id) {
            self.io.outputs.push_back(Output::Dial {
                to: id.clone(),
                address: member.body.address,
            });
        }
    }

    /// Opens a second connection to a silent member before it is declared dead. The first may be
    /// broken by a NAT timeout or a moved host, and would take half a minute to time out.
    pub(in crate::proto) fn redial(&mut self, id: &NodeId) {
        if let Some(member) = self.members.get(id).filter(|member| member.is_connected) {
            self.io.outputs.push_back(Output::Redial {
                to: id.clone(),
                address: member.body.address,
            });
        }
    }
}

impl Protocol {
    /// Handles the loss of the last connection to a peer.
    pub fn handle_disconnected(&mut self, peer: &NodeId, code: CloseCode, by_peer: bool, now: Now) {
        self.enter(now);
        self.on_member_change(peer, MemberChange::Disconnected);

        let Some(is_live) = self.cx.members.get(peer).map(Member::is_live) else {
            return;
        };
        let dials = &mut self.swim.dials;
        dials.mark_disconnected(&mut self.cx.members, peer);

        if !is_live {
            self.swim.schedule_redial(&mut self.cx, peer); // it was still shutting down
            return;
        }
        if self.swim.leave.has_started() {
            self.end_leave_if_spread();
            return;
        }
        if by_peer && code == CloseCode::LEFT {
            self.mark_left(peer, "it closed its connection to leave");
            return;
        }

        // A ping into a dead connection proves nothing: the peer may have reset it after a restart.
        self.swim.prober.cancel_probes_of(&mut self.cx.io, peer);
        if code == CloseCode::TOO_MANY_CONNECTIONS {
            // The connection was closed as surplus, or to admit another. A redial would evict
            // another peer.
            return;
        }

        if code == CloseCode::RATE_LIMITED {
            // The peer is alive, and would refuse an immediate dial.
            self.cx.members.update_local(peer, |member| {
                member.failed_dials = member.failed_dials.saturating_add(1);
            });
        } else {
            self.probe_now(peer);
        }

        self.swim.plan_dial(&mut self.cx, peer);
    }

    /// Handles a failed dial. `close_code` is set if the remote side refused it.
    pub fn handle_dial_failed(&mut self, peer: &NodeId, close_code: Option<CloseCode>, now: Now) {
        self.enter(now);

        rejoin::stop_if_refused(&mut self.cx, peer, close_code);
        self.cx.members.update_local(peer, |member| {
            member.failed_dials = member.failed_dials.saturating_add(1);
        });

        self.swim.end_dial(&mut self.cx, peer);
        self.swim.plan_dial(&mut self.cx, peer);
        // Without a refusal the dial got no answer, so the member may be reachable only through
        // helpers.
        if close_code.is_none() {
            self.probe_for_path(peer);
        }
    }

    /// Queues a planned dial, or plans it again while this node starts and members still join.
    pub(in crate::proto) fn dial_planned(&mut self, id: &NodeId) {
        if self.sync_state.awaits_members || self.is_peers_turn_to_dial(id) {
            let retry_at = self.cx.now.time + DIAL_PAUSE / 2 + self.cx.io.jitter(DIAL_PAUSE);
            self.cx.io.timers.set(Timer::Dial(id.clone()), retry_at);
            return;
        }
        if self.cx.is_starting(&self.sync_state) && self.cx.is_growing() {
            self.swim.plan_dial(&mut self.cx, id);
            return;
        }

        if !self.swim.dials.queue.contains(id) {
            self.swim.dials.queue.push_back(id.clone());
        }
        self.swim.dial_next(&mut self.cx);
    }

    /// Whether a member is about to dial this node. While a large cluster is founded, handshakes are
    /// so slow that both would dial, so each pair draws one.
    fn is_peers_turn_to_dial(&self, id: &NodeId) -> bool {
        if self.sync_state.knows_members() || self.cx.is_meshed() {
            return false;
        }

        let member = self.cx.members.get(id);
        let Some(peer) = member.filter(|member| self.cx.starts_beside(member)) else {
            return false;
        };

        let my_position = self.cx.members.me().ring_position;
        let peer_position = peer.ring_position;
        let is_sum_even = my_position.wrapping_add(peer_position).is_multiple_of(2);
        is_sum_even == (my_position < peer_position)
    }

    /// Handles a member that only indirect pings reached: probes it again the first time, and
    /// redials it the second. After a link between two sites fails, the next scheduled probe would
    /// find the path through a hub only seconds later.
    pub(in crate::proto) fn check_connection(&mut self, id: &NodeId) {
        let member = self.cx.members.get(id);
        let has_missed_before = member.is_some_and(|member| member.missed_direct_ping);
        self.cx.members.update_local(id, |member| {
            member.missed_direct_ping = true;
        });

        if has_missed_before {
            self.cx.redial(id);
        } else if self.cx.members.is_connected(id) {
            self.probe_now(id);
        }
    }
}
