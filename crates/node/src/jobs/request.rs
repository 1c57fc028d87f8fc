//! Sends a request to the holder of its job, and repeats it until a task has read it.

use std::time::Duration;

use bytes::Bytes;
use phalanx_proto::{
    Error, NodeId,
    util::{backoff, display},
    wire::{codec, limits},
};
use tokio::time::{Instant, sleep};

use super::board::JobBoard;
use crate::{driver::LanePermit, util::clock};

/// The interval at which a request looks for its job's next holder. A move takes a round trip.
const HOLDER_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The longest pause before a request is repeated that the same holder has declined.
const RETRY_DELAY_MAX: Duration = Duration::from_millis(160);

pub(super) struct JobRequest<'a> {
    board: &'a JobBoard,
    job: &'a str,
    /// The job's name, and the application's message.
    payload: Bytes,
    started_at: Instant,
    timeout: Duration,
}

impl<'a> JobRequest<'a> {
    pub(super) fn new(
        board: &'a JobBoard,
        job: &'a str,
        message: &[u8],
        timeout: Duration,
    ) -> Result<Self, Error> {
        limits::check_key(job)?;
        let payload = [&codec::prefix(job.len()), job.as_bytes(), message].concat();

        Ok(Self {
            board,
            job,
            payload: payload.into(),
            started_at: clock::monotonic(),
            timeout,
        })
    }

    pub(super) async fn send(self) -> Result<Bytes, Error> {
        while self.time_left().is_some() {
            let Some(holder) = self.board.live_holder_of(self.job) else {
                sleep(HOLDER_POLL_INTERVAL).await;
                continue;
            };

            let driver = self.board.cluster.driver();
            let entering = driver.enter_lane(&holder, &self.board.channel, self.job);
            if let Some(permit) = self.while_at(&holder, entering).await
                && let Some(result) = self.ask(&holder, permit).await
            {
                return result;
            }
        }

        Err(Error::Timeout {
            what: format!(
                "the delivery of a request to the job {}",
                display::quoted(self.job)
            ),
            limit: self.timeout,
            remedy: "check that the nodes are synced, that the job is added or listed in \
                     `Jobs::run`, and that its task reads its requests"
                .into(),
        })
    }

    /// Repeats the request while the holder declines it. Returns `None` if the request has to start
    /// over, or the time is up.
    async fn ask(&self, holder: &NodeId, mut permit: LanePermit) -> Option<Result<Bytes, Error>> {
        let driver = self.board.cluster.driver();
        let mut delay = HOLDER_POLL_INTERVAL;

        loop {
            let time_left = self.time_left_at(holder)?;
            let request = driver.request_in_lane(&permit, self.payload.clone(), time_left);
            match request.await {
                Err(Error::Direct { fault, .. }) if !fault.may_have_arrived() => {}
                Err(error) => return Some(Err(error)),
                Ok(answer) => {
                    permit.report_answer();
                    return Some(Ok(answer));
                }
            }

            permit = self.while_at(holder, permit.after_decline()).await??;

            let retry_at = clock::monotonic() + delay;
            while clock::monotonic() < retry_at {
                self.time_left_at(holder)?;
                sleep(HOLDER_POLL_INTERVAL).await;
            }
            delay = backoff::doubled(delay, RETRY_DELAY_MAX);
        }
    }

    /// Returns `None` if the job moves first, or the time is up.
    async fn while_at<T>(&self, holder: &NodeId, wait: impl Future<Output = T>) -> Option<T> {
        let given_up = async {
            let mut interval = HOLDER_POLL_INTERVAL;
            while let Some(time_left) = self.time_left_at(holder) {
                sleep(time_left.min(interval)).await;
                interval = backoff::doubled(interval, RETRY_DELAY_MAX);
            }
        };

        tokio::select! {
            biased;
            output = wait => Some(output),
            () = given_up => None,
        }
    }

    /// The time left, unless it is up or the job has another holder.
    fn time_left_at(&self, holder: &NodeId) -> Option<Duration> {
        if self.board.live_holder_of(self.job).as_ref() != Some(holder) {
            return None;
        }
        self.time_left()
    }

    fn time_left(&self) -> Option<Duration> {
        let time_left = self.timeout.saturating_sub(self.started_at.elapsed());
        (!time_left.is_zero()).then_some(time_left)
    }
}
