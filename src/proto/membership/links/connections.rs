//! Decides whom to dial when, and handles lost connections and failed dials. A lost connection
//! triggers a probe, never a death.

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
use crate::wire::{CloseCode, limits::HANDSHAKE};

/// Staggers the dials of nodes that discover each other together: a handshake costs each side about
/// 1 ms.
const DIAL_SPREAD_PER_MEMBER: Duration = Duration::from_millis(10);
/// The maximum delay that this jitter adds to a first dial.
const DIAL_SPREAD_MAX: Duration = Duration::from_secs(2);
/// The base of the back-off after failed dials.
const DIAL_BACK_OFF: Duration = Duration::from_secs(1);
/// The longest back-off after failed dials. It bounds how long a member that is reachable again
/// stays unconnected.
const DIAL_BACK_OFF_MAX: Duration = Duration::from_secs(60);

/// Spreads the bits of a sum (Knuth's multiplicative hash).
pub(crate) const MIX: u64 = 0x9e37_79b9_7f4a_7c15;

/// The maximum number of planned dials in flight. On busy machines more would only time out and
/// start over: 64 nodes on one machine took 9 s to start when each dialled all others concurrently.
const DIALS_AHEAD: usize = 4;
/// The time after which a dial counts as ended, so that a result that is never reported cannot
/// block the others.
const DIAL_MAX: Duration = HANDSHAKE.saturating_mul(3);

#[derive(Clone, Debug, Default)]
pub(in crate::proto) struct Dials {
    /// The number of members whose `linked` is set.
    links: usize,
    /// The members whose planned dial is waiting for another to end.
    due: VecDeque<NodeId>,
    running: SmallMap<NodeId, Time>,
}

impl Dials {
    /// Drops a member that was removed from the table.
    pub(in crate::proto) fn forget(&mut self, member: &Member) {
        let id = &member.body.node_id;
        self.links -= usize::from(member.linked);
        self.due.retain(|queued_id| queued_id != id);
    }

    /// Marks a member as connected, and cancels its planned dial.
    pub(super) fn note_connected(&mut self, cx: &mut Context, peer: &NodeId) {
        cx.members.note(peer, |member| {
            if !member.linked {
                self.links += 1;
            }
            member.linked = true;
            member.failed_dials = 0;
            member.missed = false;
            member.refuses = false;
        });

        cx.io.timers.clear(&Timer::Dial(peer.clone()));
    }

    fn note_disconnected(&mut self, members: &mut Members, peer: &NodeId) {
        members.note(peer, |member| {
            if member.linked {
                member.linked = false;
                self.links -= 1;
            }
        });
    }

    /// The number of connected members.
    pub(in crate::proto) fn links(&self) -> usize {
        self.links
    }

    /// Whether a dial to a member is planned or running.
    pub(super) fn is_pending(&self, io: &Io, id: &NodeId) -> bool {
        let is_scheduled = io.timers.at(&Timer::Dial(id.clone())).is_some();
        is_scheduled || self.due.contains(id) || self.running.contains_key(id)
    }
}

/// Planned dials, which follow the overlay.
impl Swim {
    /// Schedules a dial to a live member ahead of need, if the connection limit allows.
    pub(in crate::proto) fn plan_dial(&self, cx: &mut Context, id: &NodeId) {
        let is_at_limit = self.dials.links >= cx.config.max_connections;
        if is_at_limit || self.leave.has_begun() || !self.overlay.keeps(cx, id) {
            return;
        }
        let Some(member) = cx.members.get(id) else {
            return;
        };
        if !member.is_live() || member.linked {
            return;
        }

        let retry_delay = match member.failed_dials {
            0 => Duration::ZERO,
            failures => backoff::after(failures, DIAL_BACK_OFF, DIAL_BACK_OFF_MAX),
        };
        let max_jitter = max_dial_jitter(cx).max(retry_delay / 4);
        let dial_at = cx.now.time + retry_delay + cx.io.jitter(max_jitter);
        cx.io.timers.set(Timer::Dial(id.clone()), dial_at);
    }

    /// Whether to wait for a member's planned first dial, because this node has just started or is
    /// behind with its dials. Dialling on demand would make nodes that start together all dial
    /// concurrently.
    pub(in crate::proto) fn is_awaited(
        &self,
        cx: &Context,
        sync_state: &SyncState,
        id: &NodeId,
    ) -> bool {
        let Some(member) = cx.members.get(id) else {
            return false;
        };
        let is_new = !member.linked && member.rtt().is_none() && member.failed_dials == 0;
        if !is_new {
            return false;
        }

        let has_backlog = !self.dials.due.is_empty();
        if !has_backlog && !cx.is_starting(sync_state) {
            return false;
        }

        self.dials.is_pending(&cx.io, id) || cx.io.timers.at(&Timer::Overlay).is_some()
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
        running.retain(|_, started_at| cx.now.time.since(*started_at) < DIAL_MAX);

        while running.len() < DIALS_AHEAD {
            let Some(id) = dials.due.pop_front() else {
                break;
            };
            let Some(member) = cx.members.get(&id) else {
                continue;
            };
            if !member.is_live() || member.linked || !self.overlay.keeps(cx, &id) {
                continue;
            }

            cx.dial(&id);
            running.insert(id, cx.now.time);
        }
    }
}

/// The maximum jitter of a first dial, which grows with the number of peers to connect to.
fn max_dial_jitter(cx: &Context) -> Duration {
    let peers = if cx.is_meshed() {
        cx.members.live()
    } else {
        cx.config.kept_connections
    };
    let peers = u32::try_from(peers).unwrap_or(u32::MAX);

    let jitter = DIAL_SPREAD_PER_MEMBER.saturating_mul(peers);
    jitter.min(DIAL_SPREAD_MAX)
}

impl Context {
    /// Whether a member is outside the overlay's connections, so that a ping must dial first.
    pub(in crate::proto::membership) fn needs_handshake(&self, member: &Member) -> bool {
        !member.linked && !self.is_meshed()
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
        if let Some(member) = self.members.get(id).filter(|member| member.linked) {
            self.io.outputs.push_back(Output::Redial {
                to: id.clone(),
                address: member.body.address,
            });
        }
    }
}

impl Protocol {
    /// Handles the loss of the last connection to a peer.
    pub(crate) fn handle_disconnected(
        &mut self,
        peer: &NodeId,
        code: CloseCode,
        by_peer: bool,
        now: Now,
    ) {
        self.enter(now);
        self.on_member(peer, MemberChange::Disconnected);

        let Some(is_live) = self.cx.members.get(peer).map(Member::is_live) else {
            return;
        };
        let dials = &mut self.swim.dials;
        dials.note_disconnected(&mut self.cx.members, peer);

        if !is_live {
            self.swim.await_return(&mut self.cx, peer); // it was still shutting down
            return;
        }
        if self.swim.leave.has_begun() {
            self.end_leave_if_spread();
            return;
        }
        if by_peer && code == CloseCode::LEFT {
            self.note_left(peer, "it closed its connection to leave");
            return;
        }

        // A ping into a dead connection proves nothing: the peer may have reset it after a restart.
        self.swim.prober.cancel_probes_of(&mut self.cx.io, peer);
        if code == CloseCode::TOO_MANY_CONNECTIONS {
            return; // released, or evicted: redialling would evict another peer
        }

        if code == CloseCode::RATE_LIMITED {
            // The peer is alive, and would refuse an immediate dial.
            self.cx.members.note(peer, |member| {
                member.failed_dials = member.failed_dials.saturating_add(1);
            });
        } else {
            self.probe_now(peer);
        }

        self.swim.plan_dial(&mut self.cx, peer);
    }

    /// Handles a failed dial. `close_code` is set if the remote side refused it.
    pub(crate) fn handle_dial_failed(
        &mut self,
        peer: &NodeId,
        close_code: Option<CloseCode>,
        now: Now,
    ) {
        self.enter(now);

        rejoin::stop_if_refused(&mut self.cx, peer, close_code);
        self.cx.members.note(peer, |member| {
            member.failed_dials = member.failed_dials.saturating_add(1);
        });

        self.swim.end_dial(&mut self.cx, peer);
        self.swim.plan_dial(&mut self.cx, peer);
        if close_code.is_none() {
            self.look_for_path(peer);
        }
    }

    /// Queues a planned dial, or plans it again while this node starts and members still join.
    pub(in crate::proto) fn dial_planned(&mut self, id: &NodeId) {
        if self.cx.is_starting(&self.sync_state) && self.cx.is_growing() {
            self.swim.plan_dial(&mut self.cx, id);
            return;
        }

        if !self.swim.dials.due.contains(id) {
            self.swim.dials.due.push_back(id.clone());
        }
        self.swim.dial_next(&mut self.cx);
    }

    /// Handles a member that only indirect pings reached: probes again the first time, redials the
    /// second. After a cut between two sites, the next scheduled probe would find the path through
    /// a hub seconds later.
    pub(in crate::proto) fn check_connection(&mut self, id: &NodeId) {
        let member = self.cx.members.get(id);
        let has_missed_before = member.is_some_and(|member| member.missed);
        self.cx.members.note(id, |member| member.missed = true);

        if has_missed_before {
            self.cx.redial(id);
        } else if self.cx.members.is_linked(id) {
            self.probe_now(id);
        }
    }
}
