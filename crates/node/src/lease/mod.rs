//! Leases that a majority of fixed voters grants, with a fencing number.

// `phalanx_proto::lease` has the rules. This file waits for a turn, `tenure` sends the rounds of
// one bid, and `handle` is the holder's side of it.

mod handle;
mod tenure;

use std::{collections::BTreeSet, fmt, sync::Arc, time::Duration};

use phalanx_proto::{
    Error, NodeId, NodeStatus,
    internals::ErrorInternals,
    lease::{BidObstacle, NAME_LEN_MAX, NAMES_MAX, ROUND, VOTERS_MAX, Voter},
    types::error::OneLine,
    util::backoff,
};
use tokio::time::sleep;

pub use self::handle::Lease;
use self::tenure::Tenure;
use crate::{
    Cluster,
    driver::Driver,
    util::{clock, log_backoff::LogBackoff},
};

/// The longest pause after the first failed bid. It doubles up to a round.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
/// The time for which an obstacle must last before it is logged. Nodes do not start at one moment.
const OBSTACLE_TIMEOUT: Duration = Duration::from_secs(2);

/// A fixed list of nodes that grant leases. Clones are cheap, and do not keep the node alive.
///
/// # Examples
/// ```
/// use phalanx::lease::Voters;
///
/// async fn lead(cluster: &phalanx::Cluster) -> Result<(), phalanx::Error> {
///     let voters = Voters::attach(cluster, ["a", "b", "c"])?;
///     loop {
///         let lease = voters.acquire("renewer").await?;
///         lease.while_held(renew_certificates(lease.term())).await;
///         lease.release().await;
///     }
/// }
/// # async fn renew_certificates(_term: u64) {}
/// ```
#[derive(Clone)]
pub struct Voters {
    driver: Arc<Driver>,
    ids: Arc<BTreeSet<NodeId>>,
}

impl Voters {
    /// Names the voters, before or after [`start`](Cluster::start). All nodes must pass the same
    /// ids, in any order. A node that is not listed may still acquire leases.
    ///
    /// A listed node votes whenever it runs, even after this handle is dropped. It grants nothing
    /// in the first 5 s after this call or a start. A node has one list, so a call with another one
    /// replaces it.
    ///
    /// # Errors
    /// - [`Error::InvalidLease`] unless the list has 1 to 15 different ids. With `enabled = false`,
    ///   it must name only this node.
    /// - [`Error::InvalidNodeId`] if an entry is no id.
    /// - [`Error::System`] if no thread can be started.
    pub fn attach(
        cluster: &Cluster,
        ids: impl IntoIterator<Item: AsRef<str>>,
    ) -> Result<Self, Error> {
        let ids = ids.into_iter().take(VOTERS_MAX + 1);
        let ids = ids.map(|id| NodeId::new(id.as_ref()));
        let ids = check_voters(cluster.driver(), ids.collect::<Result<_, _>>()?)?;

        cluster.driver().seat_voter(&ids)?;
        Ok(Self {
            driver: Arc::clone(cluster.driver()),
            ids: Arc::new(ids),
        })
    }

    /// Waits until this node holds the lease of this name. It is safe to cancel.
    ///
    /// It waits without a limit, also while there is no majority. A warning then names the cause.
    ///
    /// # Errors
    /// - [`Error::InvalidLease`] unless the name has 1 to 128 bytes, or if this node's list has
    ///   been replaced.
    /// - [`Error::TooLarge`] if 1,024 other leases are in use.
    /// - [`Error::NotRunning`] if the node is enabled, but is not running, stops, or is handed
    ///   over.
    /// - [`Error::System`] if no thread can be started.
    ///
    /// # Panics
    /// Outside a tokio runtime with timers.
    pub async fn acquire(&self, name: &str) -> Result<Lease, Error> {
        if !(1..=NAME_LEN_MAX).contains(&name.len()) {
            let len = name.len();
            let fault = format!("a lease's name has {len} bytes; use 1 to {NAME_LEN_MAX}");
            return Err(Error::invalid_lease(fault));
        }

        let _candidate = Candidate::register(self, name)?;
        self.driver.process().run(self.bid_until_won(name)).await
    }

    async fn bid_until_won(&self, name: &str) -> Result<Lease, Error> {
        let mut rng = fastrand::Rng::with_seed(clock::entropy());
        let mut obstacles = ObstacleLog::default();
        let mut backoff = BACKOFF_MIN;
        let mut failed: Option<FailedBid> = None;

        loop {
            let turn = self.wait_for_turn(name, failed.as_ref()).await?;
            let mut bid = self.with_voter(|voter, _| voter.bid(name, rng.u64(..)))?;
            match &failed {
                Some(failed) if failed.is_later_than(turn) => failed.tenure.teach(&mut bid),
                _ => backoff = BACKOFF_MIN,
            }

            // The lease exists first, so that a cancelled call returns its votes.
            let started_at = clock::monotonic();
            let lease = Lease::new(Tenure::start(&self.driver, name, bid)?);
            let obstacle = match lease.tenure().claim_result().await {
                Ok(()) if lease.is_valid() => return Ok(lease),
                Ok(()) => None,
                Err(obstacle) => obstacle,
            };
            obstacles.record(&self.driver, name, obstacle);

            let tenure = Arc::clone(lease.tenure());
            lease.release().await;

            // Rivals have split the votes unless their pauses differ by more than a round trip.
            let pause_max = backoff.max(started_at.elapsed()).min(ROUND);
            failed = Some(FailedBid {
                tenure,
                ended_at: self.driver.lease_time(),
                pause: pause_max.mul_f64(rng.f64()),
            });
            backoff = backoff::doubled(backoff, ROUND);
        }
    }

    /// Returns the time of this node's turn. News of another bid replaces the pause after a
    /// failure.
    async fn wait_for_turn(
        &self,
        name: &str,
        failed: Option<&FailedBid>,
    ) -> Result<Duration, Error> {
        let desk = self.driver.leases();
        loop {
            desk.gate.decided().await;

            let released = desk.releases_of(name).notified();
            let members = self.driver.members();
            let round_trip = |id: &NodeId| {
                let is_alive = members.get(id)?.status == NodeStatus::Alive;
                is_alive.then(|| self.driver.round_trip_to(id).unwrap_or_default())
            };
            let turn =
                self.with_voter(|voter, _| voter.turn(name, failed.is_some(), round_trip))?;

            let bid_at = match failed {
                Some(failed) if failed.is_later_than(turn) => failed.ended_at + failed.pause,
                _ => turn,
            };
            let wait = bid_at.saturating_sub(self.driver.lease_time());
            if wait.is_zero() {
                return Ok(turn);
            }

            tokio::select! {
                biased;
                () = released => {}
                Some(_) = members.changed() => {}
                () = sleep(wait) => {}
            }
        }
    }

    fn with_voter<R>(&self, action: impl FnOnce(&mut Voter, Duration) -> R) -> Result<R, Error> {
        self.driver.with_voter(|voter, now| {
            if voter.voters() != &*self.ids {
                let fault = "a later `Voters::attach` has replaced this list; a node has only one";
                return Err(Error::invalid_lease(fault.into()));
            }
            Ok(action(voter, now.time))
        })?
    }
}

impl fmt::Debug for Voters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Voters").field(&self.ids).finish()
    }
}

fn check_voters(driver: &Driver, list: Vec<NodeId>) -> Result<BTreeSet<NodeId>, Error> {
    let list_len = list.len();
    let ids = BTreeSet::from_iter(list);
    let own_id = driver.node_id();

    let fault = if ids.is_empty() {
        "the list of voters is empty; name three or five nodes by their ids".into()
    } else if list_len > VOTERS_MAX {
        format!("the list has over {VOTERS_MAX} voters; name three or five nodes by their ids")
    } else if ids.len() < list_len {
        "the list of voters names a node twice; name each once".into()
    } else if !driver.is_enabled() && ids.iter().any(|id| *id != own_id) {
        format!("with `enabled = false`, no other voter can be reached; list only {own_id}")
    } else {
        return Ok(ids);
    };
    Err(Error::invalid_lease(fault))
}

struct FailedBid {
    tenure: Arc<Tenure>,
    ended_at: Duration,
    pause: Duration,
}

impl FailedBid {
    fn is_later_than(&self, turn: Duration) -> bool {
        self.ended_at >= turn
    }
}

/// A call that waits for a lease. The holder learns of it, and gives it a turn.
struct Candidate<'a> {
    driver: &'a Driver,
    name: &'a str,
}

impl<'a> Candidate<'a> {
    fn register(voters: &'a Voters, name: &'a str) -> Result<Self, Error> {
        let has_room = voters.with_voter(|voter, now| voter.add_candidate(name, now))?;
        if !has_room {
            return Err(Error::TooLarge {
                what: "number of leases in use",
                size: NAMES_MAX + 1,
                limit: NAMES_MAX,
            });
        }

        let driver = &voters.driver;
        Ok(Self { driver, name })
    }
}

impl Drop for Candidate<'_> {
    fn drop(&mut self) {
        self.driver.remove_candidate(self.name);
    }
}

/// Logs why a call waits, once the reason has lasted, and then at growing intervals.
#[derive(Default)]
struct ObstacleLog {
    /// The current obstacle, and the time of its first occurrence.
    current: Option<(BidObstacle, Duration)>,
    backoff: LogBackoff,
}

impl ObstacleLog {
    fn record(&mut self, driver: &Driver, name: &str, obstacle: Option<BidObstacle>) {
        let Some(obstacle) = obstacle else {
            self.current = None;
            return;
        };

        let now = driver.lease_time();
        let since = match &self.current {
            Some((current, since)) if current.advice() == obstacle.advice() => *since,
            _ => now,
        };
        if since == now {
            self.backoff = LogBackoff::default();
        }

        if now >= since + OBSTACLE_TIMEOUT && self.backoff.record(clock::monotonic()).is_some() {
            tracing::warn!(
                target: "phalanx::lease",
                node = %driver.node_id(),
                lease = %OneLine(name),
                reason = %obstacle,
                advice = obstacle.advice(),
                "a lease cannot be acquired"
            );
        }
        self.current = Some((obstacle, since));
    }
}
