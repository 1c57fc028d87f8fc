//! The requests that a job's task has not read yet.

use std::{collections::VecDeque, mem, sync::Mutex};

use tokio::sync::Notify;

use crate::{DirectMessage, util::sync::lock};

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
    is_closed: bool,
}

impl JobMailbox {
    /// Queues a request, or declines it, so that its sender repeats it.
    pub(super) fn push(&self, request: DirectMessage) {
        let mut queue = lock(&self.queue);
        queue.drop_abandoned();

        // The rest of the quota is for the jobs that read their requests.
        let must_yield = !queue.requests.is_empty() && request.is_channel_crowded();
        if queue.is_closed || must_yield {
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

    /// Drops the abandoned requests, and returns whether any others remain.
    pub(super) fn sweep(&self) -> bool {
        let mut queue = lock(&self.queue);
        queue.drop_abandoned();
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
    fn drop_abandoned(&mut self) {
        self.requests.retain(|request| !request.is_abandoned());
    }
}
