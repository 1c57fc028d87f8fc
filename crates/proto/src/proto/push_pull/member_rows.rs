//! Compares member tables in a push-pull. If their hashes differ, each side sends one row per
//! member.

use std::cmp::Ordering;
use std::collections::{BTreeMap, VecDeque};

use super::Exchange;
use crate::proto::membership::table::{claims::is_future, members::rank};
use crate::proto::{Context, Member, Members, Protocol, Time, time::millis};
use crate::wire::{Accusation, Forget, MemberRow, RowStatus, Wants};
use crate::{NodeId, NodeStatus};

/// Member rows per frame, each up to about 160 bytes.
const ROWS_PER_FRAME: usize = 4_096;
/// The maximum number of members pinged per exchange because the peer does not consider them alive.
const PINGS_MAX: usize = 64;

impl Exchange {
    pub(super) fn send_rows(&mut self, cx: &mut Context) {
        self.sent_rows = true;
        let all_rows = member_rows(&cx.members, cx.io.last_input);
        for rows in all_rows.chunks(ROWS_PER_FRAME) {
            let wants = Wants {
                members: Some(rows.to_vec()),
                ..Wants::default()
            };
            self.queue_wants(cx, &wants);
        }
    }
}

fn member_rows(members: &Members, now: Time) -> Vec<MemberRow> {
    members
        .iter()
        .map(|(id, member)| MemberRow {
            node_id: id.clone(),
            epoch: member.body.epoch,
            incarnation: member.body.incarnation,
            claim: members.hash_of(member.signed_claim.body()),
            standing: member.row_status(),
            since_ms: millis(now.since(member.since)),
        })
        .collect()
}

/// The members whose claims a peer with these rows needs.
pub(super) fn claims_for(cx: &Context, rows: &BTreeMap<NodeId, MemberRow>) -> VecDeque<NodeId> {
    cx.members
        .iter()
        .filter(|(id, member)| needs_claim(cx, member, rows.get(*id)))
        .map(|(id, _)| id.clone())
        .collect()
}

/// Whether a peer with this row for a member needs the member's claim.
fn needs_claim(cx: &Context, member: &Member, row: Option<&MemberRow>) -> bool {
    let Some(row) = row else {
        return true;
    };

    // Claims rank by epoch, then by incarnation, and then a leave ranks higher.
    let local_rank = rank(&member.body);
    let has_left = row.standing == RowStatus::Left;
    let remote_rank = (row.epoch, row.incarnation, has_left);
    match local_rank.cmp(&remote_rank) {
        Ordering::Greater => true,
        // Differing claims under one incarnation are sent both ways.
        Ordering::Equal => row.claim != cx.members.hash_of(member.signed_claim.body()),
        // The peer's claim ranks higher, but one from the future is invalid and must be replaced.
        Ordering::Less => is_future(row.epoch, cx.now.wall_ms),
    }
}

/// The departed members that a peer with these rows still lists, and that this node has forgotten.
pub(super) fn forgets_for(members: &Members, rows: &BTreeMap<NodeId, MemberRow>) -> Vec<Forget> {
    rows.values()
        .filter(|row| row.standing.is_absent_unsigned() || row.standing == RowStatus::Left)
        .filter_map(|row| forget_for_row(members, row))
        .collect()
}

/// The message that removes a row, if this node has forgotten that incarnation or a later one.
fn forget_for_row(members: &Members, row: &MemberRow) -> Option<Forget> {
    let forgotten = members.forgotten(&row.node_id)?;
    // An incarnation counts only within its epoch, so the epoch is compared first.
    let is_row_newer = (row.epoch, row.incarnation) > (forgotten.epoch, forgotten.incarnation);
    if is_row_newer {
        return None;
    }

    Some(Forget {
        node_id: row.node_id.clone(),
        epoch: forgotten.epoch,
        incarnation: forgotten.incarnation,
    })
}

impl Protocol {
    /// Acts on members whose incarnation is equal on both sides but whose status differs.
    pub(super) fn reconcile_rows(&mut self, peer: &NodeId, rows: &BTreeMap<NodeId, MemberRow>) {
        self.cx.members.adopt_ages(rows.values(), self.cx.now);

        // A random start gives every member a chance to be among the limited pings.
        let start = self.cx.io.rng.usize(..=rows.len());
        let rotated_rows = rows.iter().cycle().skip(start).take(rows.len());

        let mut ping_count = 0;
        for (id, row) in rotated_rows {
            let Some(member) = self.cx.members.get(id) else {
                continue;
            };
            let is_same_incarnation =
                member.body.epoch == row.epoch && member.body.incarnation == row.incarnation;
            if !is_same_incarnation {
                continue;
            }

            let status = member.status;
            let is_connected = member.is_connected;
            let is_dead_or_closed = member.is_dead_or_closed();
            // A row's `standing` is the status that the member has at the peer.
            let is_accused = row.standing != RowStatus::Alive;
            let is_alive_only_at_peer = is_dead_or_closed && !is_accused;

            if *id == self.me {
                if is_accused && !member.body.left {
                    self.refute(row.incarnation, peer);
                }
            } else if status == NodeStatus::Alive && is_accused {
                let accusation = Accusation {
                    node_id: id.clone(),
                    epoch: row.epoch,
                    incarnation: row.incarnation,
                    dead: false,
                    accuser: peer.clone(),
                };

                // If the peer considers a whole zone dead, a sample suffices.
                ping_count += 1;
                if ping_count <= PINGS_MAX {
                    self.ping_accused(&accusation);
                }
            } else if status == NodeStatus::Dead && row.standing == RowStatus::Closed {
                self.mark_left(id, "a peer saw it leave");
            } else if is_alive_only_at_peer && !is_connected {
                // The peer considers the member alive, so it may be reachable again.
                self.cx.dial(id);
            }
        }
    }
}
