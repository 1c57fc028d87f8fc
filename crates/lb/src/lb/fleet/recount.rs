//! Lets a balancer count its connections only when a node queries its load.

use std::{sync::Mutex, time::Duration};

use phalanx_node::util::sync::lock;
use tokio::sync::{mpsc, oneshot};

/// The time that a query waits for the counts before it gets the last reports. Agents wait a second
/// for the answer.
pub(super) const COUNT_TIMEOUT: Duration = Duration::from_millis(600);
/// The maximum number of queries that wait for one balancer. Further ones get its last report
/// immediately.
const PENDING_QUERIES_MAX: usize = 256;

/// The queries for a balancer's load: see
/// [`Balancer::load_queries`](super::Balancer::load_queries).
#[derive(Debug)]
pub struct LoadQueries(mpsc::Receiver<LoadQuery>);

/// A query that waits for a fresh report. It is answered when this is dropped, or after 600 ms.
#[derive(Debug)]
#[must_use = "the query is answered once this is dropped"]
pub struct LoadQuery {
    _answered: oneshot::Sender<()>,
}

impl LoadQueries {
    /// Waits for the next query. Returns `None` once the fleet is gone. Cancelling the wait loses
    /// no query.
    pub async fn recv(&mut self) -> Option<LoadQuery> {
        self.0.recv().await
    }
}

/// The balancers that count on demand.
#[derive(Default)]
pub(super) struct OnDemandBalancers(Mutex<Vec<mpsc::Sender<LoadQuery>>>);

impl OnDemandBalancers {
    /// Registers a balancer and returns its queries. Forgets the balancers that have dropped
    /// theirs.
    pub(super) fn register(&self) -> LoadQueries {
        let (sender, receiver) = mpsc::channel(PENDING_QUERIES_MAX);

        let mut senders = lock(&self.0);
        senders.retain(|sender| !sender.is_closed());
        senders.push(sender);

        LoadQueries(receiver)
    }

    /// Queries each balancer, and returns a future that waits for their reports; `None` if there is
    /// no report to wait for.
    pub(super) fn request_counts(&self) -> Option<impl Future<Output = ()> + use<>> {
        let mut answers = Vec::new();
        for balancer in &*lock(&self.0) {
            let (sender, answer) = oneshot::channel();
            let result = balancer.try_send(LoadQuery { _answered: sender });
            if result.is_ok() {
                answers.push(answer);
            }
        }

        if answers.is_empty() {
            return None;
        }

        Some(async move {
            for answer in answers {
                let _ = answer.await; // the sender is only ever dropped
            }
        })
    }
}
