//! Polls the members until their maps show everything that this node's program has written.
//!
//! A confirmed write proves one record, and only that it is stored. The heir of a job needs all
//! earlier records too, and needs them decoded. So this poll carries the node's entries of the
//! version vector, and is a direct message, whose answer can wait for the maps' thread.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use phalanx_proto::{
    LiveMember, NodeStatus,
    util::backoff,
    wire::{
        Dots, codec,
        direct::{Head, Outcome},
    },
};
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinSet,
    time::{sleep, timeout},
};

use super::Running;
use crate::{
    driver::{Driver, TableInput},
    net::{Reply, Transport},
};

const CHANNEL: &str = "phalanx.written";
/// The longest poll that is answered. It has room for all 256 types.
const POLL_LEN_MAX: usize = 128 * 1024;
/// The time limit for all answers. A member that has died unnoticed never answers.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause before a member that lacks a record is polled again doubles between these bounds.
const POLL_DELAY_MIN: Duration = Duration::from_millis(2);
const POLL_DELAY_MAX: Duration = Duration::from_millis(100);

fn head() -> Bytes {
    let head = Head {
        channel: CHANNEL.into(),
        wants_answer: true,
    };
    head.encode()
}

/// Whether a direct message with this head and size is such a poll.
pub(in crate::driver) fn is_poll(head: &[u8], size: usize) -> bool {
    head.get(1..) == Some(CHANNEL.as_bytes()) && size <= POLL_LEN_MAX
}

impl Driver {
    /// Waits up to a second until every alive member's maps show the program's writes so far.
    pub(crate) async fn confirm_last_writes(&self) {
        if let Some(run) = self.run() {
            run.confirm_last_writes().await;
        }
    }
}

impl Running {
    pub(super) async fn confirm_last_writes(&self) {
        let own_dots = self.read_core(|protocol| {
            let epoch = protocol.local_node().epoch;
            protocol.as_store().program_dots(&self.node_id, epoch)
        });
        let Some(own_dots) = own_dots.filter(|dots| !dots.is_empty()) else {
            return;
        };
        let members = self.read_core(|protocol| protocol.live_members(&[]));
        let (Some(members), Some(transport)) = (members, self.transport()) else {
            return;
        };

        let poll = Bytes::from(codec::encode(&own_dots));
        let mut polls = JoinSet::new();
        for member in members.iter() {
            if member.status == NodeStatus::Alive && member.node_id != self.node_id {
                let task = poll_member(transport.clone(), Arc::clone(member), poll.clone());
                polls.spawn_on(self.process.run(task), &self.runtime);
            }
        }

        let all_answers = async { while polls.join_next().await.is_some() {} };
        let _ = timeout(CONFIRM_TIMEOUT, all_answers).await; // the writes still spread
    }

    /// Answers `Busy` while a record is missing, and otherwise once the maps have caught up.
    pub(in crate::driver) fn answer_poll(&self, poll: &Bytes) -> oneshot::Receiver<Reply> {
        let (sender, receiver) = oneshot::channel();
        let reply = move |outcome: Outcome| {
            let _ = sender.send((outcome as u8, Bytes::new())); // the peer may have given up
        };

        let (Ok(all_dots), Some(driver)) = (codec::decode::<Vec<Dots>>(poll), self.driver()) else {
            reply(Outcome::Unknown);
            return receiver;
        };
        let lacks_any = self.read_core(|protocol| {
            let store = protocol.as_store();
            all_dots.iter().any(|dots| store.lacks_any(dots))
        });
        if lacks_any == Some(true) {
            reply(Outcome::Busy);
            return receiver;
        }

        let (barrier, mut is_passed) = mpsc::channel(1);
        driver.map_queues().notify(&TableInput::Barrier(barrier));
        self.spawn(async move {
            is_passed.recv().await;
            reply(Outcome::Answer);
        });
        receiver
    }
}

/// Polls until the member has the writes, or cannot answer.
async fn poll_member(transport: Transport, member: Arc<LiveMember>, poll: Bytes) {
    let mut delay = POLL_DELAY_MIN;
    loop {
        let message = (head(), poll.clone());
        let was_sent = Arc::default();
        let request =
            transport.send_direct(member.node_id.clone(), member.address, message, was_sent);

        let reply = request.await;
        if !reply.is_ok_and(|(outcome, _)| Outcome::decode(outcome) == Outcome::Busy) {
            return;
        }

        sleep(delay).await;
        delay = backoff::doubled(delay, POLL_DELAY_MAX);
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
}
