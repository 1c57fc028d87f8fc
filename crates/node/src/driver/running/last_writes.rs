//! Polls the members until their maps show everything that this node's program has written.
//!
//! A confirmed write proves one record, and only that it is stored. The heir of a job needs all
//! earlier records too, and needs them decoded. So this poll carries the node's entries of the
//! version vector, and is a direct message, whose answer can wait for the maps' thread.
//!
//! Every alive member gets a second. `member_poll` decides whether one deserves longer. A node that
//! leaves before all members have its writes *entrusts* them to those that do, by sending the poll
//! without asking for an answer.

mod member_poll;
pub(super) mod polled_dots;

use std::{collections::BTreeSet, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use phalanx_proto::{
    Error, LiveMember, NodeId, NodeStatus, Status,
    types::state::StateType,
    wire::{
        Dots, codec,
        direct::{Head, Outcome, WriteReport},
    },
};
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
    time::{sleep, timeout},
};

use self::member_poll::{FIRST_WAIT, MemberPoll, STALL_TIMEOUT, WriteReceipt};
use super::Running;
use crate::{
    driver::{Driver, TableInput},
    net::{OutgoingDirect, Reply},
    util::sync::lock,
};

const CHANNEL: &str = "phalanx.written";
/// The longest poll that is answered. It has room for all 256 types.
const POLL_LEN_MAX: usize = 128 * 1024;
/// The time after which a member reports that it has the records, although its maps lag.
const MAPS_TIMEOUT: Duration = Duration::from_millis(500);

fn head() -> Bytes {
    let head = Head {
        channel: CHANNEL.into(),
        wants_answer: true,
    };
    head.encode()
}

fn entrusting_head() -> Bytes {
    let head = Head {
        channel: CHANNEL.into(),
        wants_answer: false,
    };
    head.encode()
}

/// Whether a direct message with this head and size is such a poll.
pub(in crate::driver) fn is_poll(head: &[u8], size: usize) -> bool {
    head.get(1..) == Some(CHANNEL.as_bytes()) && size <= POLL_LEN_MAX
}

/// The error of a stop that has given up on its last writes.
pub(in crate::driver) fn unconfirmed_error() -> Error {
    Error::Timeout {
        what: "the arrival of this node's last writes at a peer".into(),
        limit: STALL_TIMEOUT,
        remedy: "the node has stopped, and no peer has all its writes; check the network, and \
                 then start the node with its state-dir, or repeat the writes"
            .into(),
    }
}

impl Driver {
    /// Waits up to a second until every alive member's maps show the program's writes so far. Waits
    /// longer for each of the `heirs`, while the writes of `state_type` keep arriving there.
    pub(crate) async fn confirm_last_writes(
        &self,
        state_type: &StateType,
        heirs: &BTreeSet<NodeId>,
    ) {
        let Some(run) = self.run() else { return };
        let own_dots = run.own_dots();

        let is_of_type = |dots: &&Dots| StateType::from(&dots.state_type) == *state_type;
        let of_type = own_dots.iter().find(is_of_type);
        let for_heirs = of_type.map(|dots| Bytes::from(codec::encode(&[dots].as_slice())));
        let extended_poll = |member: &NodeId| {
            if heirs.contains(member) {
                for_heirs.clone()
            } else {
                None
            }
        };

        let mut polls = run.start_polls(&own_dots, extended_poll);
        while polls.join_next().await.is_some() {}
    }

    /// Whether a node's run has polled for writes of this type that are still on their way here.
    pub(crate) fn awaits_writes(
        &self,
        state_type: &StateType,
        source: &NodeId,
        epoch: u64,
    ) -> bool {
        let Some(run) = self.run() else { return false };

        let is_arriving = run.read_core(|protocol| {
            let count_missing = |dots: &Dots| {
                let is_of_type = StateType::from(&dots.state_type) == *state_type;
                u64::from(is_of_type) * protocol.as_store().missing_count(dots)
            };
            lock(&run.polled_dots).is_arriving(&(source.clone(), epoch), count_missing)
        });
        is_arriving.unwrap_or(false)
    }
}

impl Running {
    /// Waits up to a second for every alive member, and then until one that stays has the writes.
    pub(super) async fn confirm_before_leave(&self) {
        let all_dots = self.own_and_entrusted_dots();
        let poll = Bytes::from(codec::encode(&all_dots));
        let mut polls = self.start_polls(&all_dots, |_| Some(poll.clone()));
        let polled_count = polls.len();

        let mut first_wait = pin!(sleep(FIRST_WAIT));
        let mut keepers = Vec::new();
        let mut has_incomplete = false;
        loop {
            tokio::select! {
                biased;
                () = &mut first_wait, if !keepers.is_empty() => break,
                finished = polls.join_next() => match finished {
                    Some(Ok((member, WriteReceipt::Complete))) => keepers.push(member),
                    Some(Ok((_, WriteReceipt::Incomplete))) => has_incomplete = true,
                    Some(Ok((_, WriteReceipt::Unknown))) => {}
                    Some(Err(_)) | None => break,
                },
            }
        }

        if keepers.is_empty() && has_incomplete {
            self.report_unconfirmed();
        } else if keepers.len() < polled_count {
            // The wait for the leave covers these round trips.
            for keeper in &keepers {
                self.notify(keeper, OutgoingDirect::new(entrusting_head(), poll.clone()));
            }
        }
    }

    /// Sends a message, and does not wait for the reply.
    fn notify(&self, member: &LiveMember, message: OutgoingDirect) {
        let Some(transport) = self.transport() else {
            return;
        };

        let was_sent = Arc::default();
        let reply =
            transport.send_direct(member.node_id.clone(), member.address, message, was_sent);
        self.spawn(async { _ = reply.await });
    }

    fn report_unconfirmed(&self) {
        tracing::warn!(
            target: "phalanx::driver::running::shutdown",
            advice = "check the network; without state-dir, the missing writes are lost",
            "stopping although no peer has all of this node's writes"
        );

        if let Some(driver) = self.driver() {
            *lock(&driver.unconfirmed_run) = Some(self.run_id);
        }
    }

    fn own_dots(&self) -> Vec<Dots> {
        let own_dots = self.read_core(|protocol| {
            let epoch = protocol.local_node().epoch;
            protocol.as_store().program_dots(&self.node_id, epoch)
        });
        own_dots.unwrap_or_default()
    }

    fn own_and_entrusted_dots(&self) -> Vec<Dots> {
        let mut all_dots = self.own_dots();
        let entrusted_runs = lock(&self.polled_dots).entrusted();

        for (source, epoch) in entrusted_runs {
            let dots = self.read_core(|protocol| protocol.as_store().program_dots(&source, epoch));
            let previous_len = all_dots.len();
            all_dots.extend(dots.unwrap_or_default());

            if codec::encode(&all_dots).len() > POLL_LEN_MAX {
                all_dots.truncate(previous_len);
            }
        }
        all_dots
    }

    /// Polls each alive member. `extended_poll` gives a member's poll after the first second, or
    /// `None` to end it then.
    fn start_polls(
        &self,
        own_dots: &[Dots],
        extended_poll: impl Fn(&NodeId) -> Option<Bytes>,
    ) -> JoinSet<(Arc<LiveMember>, WriteReceipt)> {
        let mut polls = JoinSet::new();
        if own_dots.is_empty() {
            return polls;
        }
        let members = self.read_core(|protocol| protocol.live_members(&[]));
        let (Some(members), Some(transport)) = (members, self.transport()) else {
            return polls;
        };

        let poll = Bytes::from(codec::encode(&own_dots));
        for member in members.iter().filter(|it| it.node_id != self.node_id) {
            if member.status == NodeStatus::Alive {
                let member_poll = MemberPoll::new(self, transport.clone(), Arc::clone(member));
                let task = member_poll.follow(poll.clone(), extended_poll(&member.node_id));
                polls.spawn_on(self.process.run(task), &self.runtime);
            } else if transport.path(&member.node_id).is_some() {
                // Nobody waits for a suspect. But if it wakes, it must know what is on its way.
                self.notify(member, OutgoingDirect::new(head(), poll.clone()));
            }
        }
        polls
    }

    /// Answers `Busy` while a record is missing, and otherwise once the maps have caught up.
    pub(in crate::driver) fn answer_poll(
        &self,
        sender_id: &NodeId,
        head: &[u8],
        poll: &Bytes,
    ) -> oneshot::Receiver<Reply> {
        let (sender, receiver) = oneshot::channel();
        let reply = move |outcome: Outcome, report: Bytes| {
            let _ = sender.send((outcome as u8, report)); // the peer may have given up
        };

        let (Ok(all_dots), Some(driver)) = (codec::decode::<Vec<Dots>>(poll), self.driver()) else {
            reply(Outcome::Unknown, Bytes::new());
            return receiver;
        };
        if *head == entrusting_head() {
            lock(&self.polled_dots).on_entrusted(all_dots);
            reply(Outcome::Queued, Bytes::new());
            return receiver;
        }

        let missing_count = self.read_core(|protocol| {
            let store = protocol.as_store();
            let counts = all_dots.iter().map(|dots| store.missing_count(dots));
            counts.fold(0, u64::saturating_add)
        });
        let Some(missing_count) = missing_count else {
            reply(Outcome::NoHandler, Bytes::new());
            return receiver;
        };

        lock(&self.polled_dots).on_poll(sender_id, all_dots, missing_count);

        let report = Bytes::from(codec::encode(&WriteReport {
            missing_count,
            is_leaving: driver.status() == Status::Stopping,
        }));
        if missing_count > 0 {
            reply(Outcome::Busy, report);
            return receiver;
        }

        let (barrier, mut is_passed) = mpsc::channel(1);
        driver.map_queues().notify(&TableInput::Barrier(barrier));
        self.spawn(async move {
            match timeout(MAPS_TIMEOUT, is_passed.recv()).await {
                Ok(_) => reply(Outcome::Answer, report),
                Err(_) => reply(Outcome::Busy, report),
            }
        });
        receiver
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_matches_release_0_2_0() {
        // The writes 1 to 3 of `lb-1`, in its epoch 7, to the shared type `t`.
        let poll = b"\x91\x94\x92\xa1t\xc2\xa4lb-1\x07\x91\x92\x01\x03";

        let all_dots = codec::decode::<Vec<Dots>>(poll).unwrap();
        assert_eq!(all_dots[0].source.as_str(), "lb-1");
        assert_eq!(all_dots[0].epoch, 7);
        assert_eq!(codec::encode(&all_dots), poll);
        assert_eq!(head(), b"\x01phalanx.written"[..]);
    }

    #[test]
    fn a_report_is_an_array_of_its_fields() {
        let report = WriteReport {
            missing_count: 3,
            is_leaving: true,
        };

        assert_eq!(codec::encode(&report), b"\x92\x03\xc3");
    }
}
