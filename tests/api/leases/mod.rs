//! Tests leases on whole nodes. `phalanx_proto::lease` has a test for each rule.

mod drawn;
mod known_faults;
mod lifecycle;
mod speed;
mod waiting;

use std::{
    future::pending,
    sync::{Arc, Mutex},
    time::Duration,
};

use phalanx::{Cluster, lease::Voters, testing::TestCluster};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep},
};

const fn secs(count: u64) -> Duration {
    Duration::from_secs(count)
}

const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

fn attach(node: &Cluster, voter_count: usize) -> Voters {
    Voters::attach(node, (0..voter_count).map(|index| format!("n{index}"))).unwrap()
}

/// Starts nodes that are each this far from the others, and waits until the first ones vote.
async fn start(node_count: usize, voter_count: usize, one_way: u64) -> (TestCluster, Vec<Voters>) {
    let cluster = TestCluster::start(node_count).await.unwrap();
    cluster.delay(&[&[0], &[1], &[2], &[3], &[4]], millis(one_way));

    let voters = cluster
        .iter()
        .map(|node| attach(node, voter_count))
        .collect();
    sleep(secs(5)).await;
    (cluster, voters)
}

/// Each gain of the lease: the node, and the time.
#[derive(Clone, Default)]
struct Gains(Arc<Mutex<Vec<(usize, Instant)>>>);

impl Gains {
    /// Lets a node hold the lease whenever it can, until it stops.
    fn compete(&self, cluster: &TestCluster, index: usize, voters: Voters) -> JoinHandle<()> {
        let gains = self.clone();
        cluster.spawn(index, async move {
            while let Ok(lease) = voters.acquire("leader").await {
                gains.0.lock().unwrap().push((index, Instant::now()));
                lease.while_held(pending::<()>()).await;
            }
        })
    }

    fn count(&self) -> usize {
        self.0.lock().unwrap().len()
    }

    fn holder(&self) -> usize {
        self.0.lock().unwrap().last().unwrap().0
    }

    /// Runs `cause`, and returns the time from its start to the one gain that follows.
    async fn time_of_next(&self, cause: impl Future<Output = ()>) -> Duration {
        let count = self.count();
        let started_at = Instant::now();
        cause.await;
        sleep(secs(7)).await;

        assert_eq!(self.count(), count + 1);
        self.0.lock().unwrap()[count].1 - started_at
    }
}
