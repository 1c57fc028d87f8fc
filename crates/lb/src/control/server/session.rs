//! Answers one client's requests in order, and chooses the thread for that.
//!
//! An agent's node has a thread of its own, and a write on the pool of workers wakes both in turn.
//! So a client that sends only *short writes* moves to the node's thread. It moves back before any
//! other request, which could delay the node's pings.

use std::{borrow::Cow, io, time::Duration};

use phalanx_node::{driver::for_operator, util::clock};
use phalanx_proto::{internals::StateTypeInternals, types::state::StateType};
use serde::Deserialize;
use tokio::{
    net::UnixStream,
    task::{JoinSet, yield_now},
    time::{Instant, timeout, timeout_at},
};

use super::{
    access::ClientAccess,
    client_slots::{ClientSlot, too_many_clients},
    connection::ControlClient,
};
use crate::control::{
    Service,
    handlers::{
        dispatch::{self, ClientState},
        pipelined::Pipeline,
    },
    messages::refusal::failure,
};

/// The maximum number of clients that write on the node's thread. A ping waits for one turn of each.
pub(in crate::control) const NODE_WRITERS_MAX: usize = 4;
/// The most input that a client may have waiting on the node's thread: about a hundred small writes.
const SHORT_INPUT_LEN_MAX: usize = 8 * 1024;
/// The number of turns with short writes after which a client moves. Moving there and back costs
/// about what two turns save.
const TURNS_BEFORE_MOVE: u32 = 8;
/// Time allowed for a complete request before the connection is closed.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// The time in which a spare connection (one beyond the regular limit) must send its first request.
/// Otherwise silent clients would occupy them all.
const SPARE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Session {
    client: ControlClient,
    access: ClientAccess,
    slot: ClientSlot,
    service: Service,
    state: ClientState,
    pipeline: Pipeline,
    /// The time by which the next request must be complete.
    deadline: Instant,
    has_ended: bool,
}

impl Session {
    pub(super) fn new(
        stream: UnixStream,
        access: ClientAccess,
        slot: ClientSlot,
        service: Service,
    ) -> Self {
        Self {
            client: ControlClient::new(stream),
            access,
            slot,
            service,
            state: ClientState::default(),
            pipeline: Pipeline::default(),
            deadline: clock::monotonic(),
            has_ended: false,
        }
    }

    /// Answers requests until the client disconnects or the service stops.
    pub(super) async fn serve(mut self) -> io::Result<()> {
        if self.slot.is_spare {
            let first_input = timeout(SPARE_TIMEOUT, self.client.wait_for_input()).await;
            if first_input.is_err() {
                return self.client.send(&failure(&too_many_clients())).await;
            }
        }

        let mut short_turns = 0;
        self.wait_for_input().await;
        while !self.has_ended {
            short_turns = if self.has_short_write() {
                short_turns + 1
            } else {
                0
            };

            if short_turns > TURNS_BEFORE_MOVE {
                short_turns = 0;
                self = self.move_to_node_thread().await?;
                continue;
            }

            self.answer().await?;
            if let Some(watch) = self.state.watch.take() {
                return watch.serve(self.client, &self.service).await;
            }
            self.wait_for_input().await;
        }

        Ok(())
    }

    /// Answers short writes on the node's thread, if it has one and room for another client.
    async fn move_to_node_thread(self) -> io::Result<Self> {
        let service = self.service.clone();
        let Some(runtime) = &service.shared.control.node_runtime else {
            return Ok(self);
        };
        let Ok(_permit) = service.shared.node_writers.try_acquire() else {
            return Ok(self);
        };

        // Dropping the set aborts the task, so it does not outlive this future.
        let mut task = JoinSet::new();
        task.spawn_on(self.answer_short_writes(), runtime);
        let joined = task.join_next().await.expect("the set has a task");

        let mut session = joined??;
        session.client.move_to_current_runtime();
        Ok(session)
    }

    async fn answer_short_writes(mut self) -> io::Result<Self> {
        self.client.move_to_current_runtime();

        while !self.has_ended && self.has_short_write() {
            self.answer().await?;
            yield_now().await; // the node's packets and timers go before the next request
            self.wait_for_input().await;
        }
        Ok(self)
    }

    /// Waits until a request has begun to arrive, its time is up, or the session has ended.
    async fn wait_for_input(&mut self) {
        if self.has_ended {
            return;
        }

        self.deadline = clock::monotonic() + REQUEST_TIMEOUT;
        tokio::select! {
            _ = timeout_at(self.deadline, self.client.wait_for_input()) => {} // `read` reports any error
            () = self.service.stopped() => self.has_ended = true,
        }
    }

    fn has_short_write(&self) -> bool {
        self.may_write_records() && is_short_write(self.client.buffered_input())
    }

    fn may_write_records(&self) -> bool {
        self.access == ClientAccess::Full && !self.slot.is_spare
    }

    /// Answers the plain `set` requests that have arrived, in one batch, or else one request.
    async fn answer(&mut self) -> io::Result<()> {
        if self.may_write_records() {
            let cluster = self.service.cluster();
            let answering = self.client.answer_buffered(|input, answers| {
                self.pipeline.answer_sets(cluster, input, answers)
            });
            let has_answered = for_operator(answering).await?;
            if has_answered {
                yield_now().await; // a flood must not keep other clients waiting
                return Ok(());
            }
        }

        self.answer_one().await
    }

    async fn answer_one(&mut self) -> io::Result<()> {
        let client = &mut self.client;
        let read = tokio::select! {
            read = timeout_at(self.deadline, client.read()) => read,
            () = self.service.stopped() => {
                self.has_ended = true;
                return Ok(());
            }
        };

        let Ok(read_result) = read else {
            self.has_ended = true;
            let reason = format!("no complete request within {REQUEST_TIMEOUT:?}; connect again");
            return client.send(&failure(&reason)).await;
        };

        match read_result? {
            Ok(request) if !self.slot.serves(&request) => {
                self.has_ended = true;
                client.send(&failure(&too_many_clients())).await
            }
            Ok(request) => {
                let state = &mut self.state;
                let answering =
                    dispatch::answer(request, self.access, &self.service, client, state);
                for_operator(answering).await
            }
            Err(reason) => client.send(&failure(&reason)).await,
        }
    }
}

/// Whether the input is short, and begins with a whole `set` of a user's type. A write of a
/// built-in type can make a table do any amount of work. A confirmed write counts, since the core
/// polls the members under its lock, whichever thread asks.
fn is_short_write(input: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct RequestHead<'a> {
        command: &'a str,
        #[serde(borrow)]
        state_type: Cow<'a, str>,
    }

    if input.len() > SHORT_INPUT_LEN_MAX {
        return false;
    }
    let Some(line_len) = input.iter().position(|byte| *byte == b'\n') else {
        return false;
    };
    let Ok(head) = serde_json::from_slice::<RequestHead<'_>>(&input[..line_len]) else {
        return false;
    };

    head.command == "set" && !StateType::shared(head.state_type.into_owned()).is_reserved()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_whole_and_short_set_of_a_users_type_may_run_on_the_nodes_thread() {
        let line = |command: &str, state_type: &str, value: &str| {
            let request =
                json!({ "command": command, "state_type": state_type, "key": "k", "value": value });
            format!("{request}\n")
        };
        let set = line("set", "routes", "v");
        assert!(is_short_write(set.as_bytes()));

        let others = [
            set.trim_end().into(),
            set.repeat(200),
            line("set", "routes", &"v".repeat(SHORT_INPUT_LEN_MAX)),
            line("set", "backend", "v"),
            line("set", "lb-known", "v"),
            line("get", "routes", "v"),
            "{\n".into(),
            String::new(),
        ];
        for input in others {
            assert!(!is_short_write(input.as_bytes()), "{input}");
        }
    }
}
