//! Lets a *participant* take part in the node's sync, leave and upgrade. A participant is a service
//! above the driver that keeps its state outside the records, where the core cannot replicate it.
//! The driver waits for the participant, and never reads its state.

use tokio::sync::{mpsc, oneshot};

use crate::{driver::Driver, util::sync::lock};

/// The maximum number of queued requests; further ones are skipped. The node waits for each
/// request, so only a participant that hangs reaches this limit.
const REQUESTS_MAX: usize = 8;

/// A step for which the node waits. The participant drops the reply's sender when it is done.
pub enum LifecycleRequest {
    /// Fetch from the peers the state that is needed before the node counts as synced.
    BecomeReady,
    /// Send the peers the state that they are missing. The participant applies its own timeout.
    Flush,
    /// Reply with the complete state, for the next process.
    #[cfg_attr(
        not(unix),
        allow(dead_code, reason = "a hand-over needs a Unix socket")
    )]
    Export,
    /// Restore the state of the previous process.
    Import(Vec<u8>),
}

pub type LifecycleReply = oneshot::Sender<Vec<u8>>;
pub type LifecycleRequests = mpsc::Receiver<(LifecycleRequest, LifecycleReply)>;

#[derive(Default)]
pub(in crate::driver) struct ParticipantLink {
    requests: Option<mpsc::Sender<(LifecycleRequest, LifecycleReply)>>,
    /// The state of the previous process, until a participant is attached.
    inherited: Option<Vec<u8>>,
}

impl Driver {
    /// Makes the caller the node's participant, until it drops the result.
    pub fn participate(&self) -> LifecycleRequests {
        let (sender, requests) = mpsc::channel(REQUESTS_MAX);
        let mut link = lock(&self.participant);

        if let Some(state) = link.inherited.take() {
            // Nobody waits for the reply any more.
            let (reply, _) = oneshot::channel();
            let _ = sender.try_send((LifecycleRequest::Import(state), reply));
        }

        link.requests = Some(sender);
        requests
    }

    /// Sends a request to the participant. The result is ready once the request is handled, and
    /// immediately if the node has no participant.
    pub(in crate::driver) fn request_from_participant(
        &self,
        request: LifecycleRequest,
    ) -> oneshot::Receiver<Vec<u8>> {
        let (reply, reply_receiver) = oneshot::channel();

        let mut link = lock(&self.participant);
        if let Some(requests) = &link.requests
            && !requests.is_closed()
        {
            let _ = requests.try_send((request, reply)); // a failure drops `reply`
        } else if let LifecycleRequest::Import(state) = request {
            link.inherited = Some(state);
        }
        reply_receiver
    }
}
