//! The requests that a job's task has not read yet.

use std::{collections::VecDeque, mem, sync::Mutex};

use tokio::sync::Notify;

use crate::{DirectMessage, util::sync::lock};

/// The number of sweeps without a read after which a task counts as stalled.
const STALL_SWEEPS: u32 = 3;

/// A queue with one reader. Unlike a channel, it lets the writer drop abandoned requests, which
/// would otherwise use up the quota that all jobs of a set share.
#[derive(Default)]
pub(super) struct JobMailbox {
    queue: Mutex<RequestQueue>,
    changed: Notify,
}

#[derive(Default)]
struct RequestQueue {
    requests: VecDeque<DirectMessage>,
    sweeps_since_read: u32,
    is_closed: bool,
}

impl JobMailbox {
    /// Queues a request, or declines it, so that its sender repeats it.
    pub(super) fn push(&self, mut request: DirectMessage) {
        let mut queue = lock(&self.queue);
        queue.drop_abandoned();

        // Each job has room for one request. The channel's quota is for further ones, and some of
        // it must stay free for the jobs that read theirs.
        if queue.requests.is_empty() {
            request.free_place();
        }
        if queue.is_closed || request.is_channel_crowded() || queue.must_give_way(&request) {
            return request.decline();
        }

        queue.requests.push_back(request);
        self.changed.notify_one();
    }

    /// Returns `None` once the mailbox is closed and empty. It is safe to cancel.
    pub(super) async fn next(&self) -> Option<DirectMessage> {
        // A task that loops on a closed mailbox must not keep its thread for ever.
        tokio::task::coop::consume_budget().await;

        loop {
            {
                let mut queue = lock(&self.queue);
                queue.sweeps_since_read = 0;
                match queue.requests.pop_front() {
                    Some(request) if request.is_abandoned() => continue,
                    Some(request) => return Some(request),
                    None if queue.is_closed => return None,
                    None => {}
                }
            }

            self.changed.notified().await;
        }
    }

    /// Drops the abandoned requests, and declines those that hold up other jobs. Returns whether
    /// any remain.
    pub(super) fn sweep(&self) -> bool {
        let mut queue = lock(&self.queue);
        queue.sweeps_since_read = queue.sweeps_since_read.saturating_add(1);
        queue.drop_abandoned();

        for request in mem::take(&mut queue.requests) {
            if queue.must_give_way(&request) {
                request.decline();
            } else {
                queue.requests.push_back(request);
            }
        }
        !queue.requests.is_empty()
    }

    /// Accepts no further request. The reader still gets the queued ones.
    pub(super) fn close(&self) {
        lock(&self.queue).is_closed = true;
        self.changed.notify_one();
    }

    /// Closes the mailbox, and leaves the queued requests to the job's next task.
    pub(super) fn decline_all(&self) {
        self.close();

        let requests = mem::take(&mut lock(&self.queue).requests);
        for request in requests {
            request.decline();
        }
    }
}

impl RequestQueue {
    /// Whether a request would take a permit that its sender needs for other jobs.
    fn must_give_way(&self, request: &DirectMessage) -> bool {
        let is_stalled = self.sweeps_since_read >= STALL_SWEEPS;
        is_stalled && !self.requests.is_empty() && request.is_sender_busy()
    }

    fn drop_abandoned(&mut self) {
        self.requests.retain(|request| !request.is_abandoned());
    }
}
