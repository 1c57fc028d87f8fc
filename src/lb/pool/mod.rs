//! The choice of a backend for each request.
//!
//! [`Fleet::pool`] returns a [`Pool`], which obeys the fleet's list of backends, drains, health checks and circuits.
//!
//! | to | use |
//! |---|---|
//! | send HTTP requests, with retries | `Pool::client`, with the feature `tower` |
//! | choose a backend for any other protocol | [`Pool::pick`] |
//! | keep a session or a cache key on one backend | [`Pool::pick_by`] |
//! | check the backends' health | [`Pool::check_every`] |

// `roster` keeps a pool's backends, `weighted` and `keyed` choose among them, and `slot` counts a request. `checks` runs health
// checks. `service` does all of it for tower.

mod checks;
mod error_chain;
#[cfg(feature = "tower")]
mod kept_clients;
mod keyed;
mod no_backend;
mod outliers;
pub(super) mod roster;
#[cfg(feature = "tower")]
mod service;
#[cfg(feature = "tower")]
mod silence;
pub(super) mod slot;
mod upstream;
mod weighted;

use std::{fmt, net::SocketAddr, sync::Arc, time::Duration};

use tokio::time::{sleep, timeout};

#[cfg(feature = "tower")]
pub use self::service::{Http2Client, PoolBody, PoolClient, RequestBody, UpstreamError};
#[cfg(feature = "tower")]
#[doc(hidden)]
pub use self::service::{PoolFuture, PoolLayer, PoolService};
use self::{
    checks::Probe,
    roster::{PickScope, PoolRoster},
};
pub use self::{no_backend::NoBackend, slot::Picked, upstream::Upstream};
use super::{Backend, Fleet};
use crate::{Error, types::members::owner_hash, util::shown};

/// The interval at which `wait_ready` looks.
const POLL: Duration = Duration::from_millis(10);

impl Fleet {
    /// The backends that the shared list has in this pool. The pool `""` has those that name none.
    ///
    /// The first call for a name reads the pool, and gives it a [floor](super::FloorRules) of half for health. Later calls
    /// are one look-up. From the first call on, drains wait for this program only while it has requests open.
    #[must_use]
    pub fn pool(&self, name: impl AsRef<str>) -> Pool {
        Pool { roster: self.roster(name.as_ref()), fleet: self.clone(), scope: PickScope::AllZones }
    }
}

/// Chooses a backend for each request, and obeys the fleet's list, drains, checks and circuits.
///
/// A pick draws two different ready backends by weight, which defaults to 1. It keeps the first, unless the second works and
/// would have fewer open requests for its weight. So a slow backend gets less, and none gets over three times its share.
/// There are no latency averages and no slow start.
///
/// - Errors in a row set a backend aside at this node. `docs/balancer.md` has the rule, under "The pool".
/// - A peer's open circuit sets a backend aside too, unless this node's own check passes.
/// - A drain waits for every pick that it does not prevent.
/// - A removed backend gets no further pick.
/// - No answer that a client can provoke opens a circuit: only [`Picked::unreachable`] counts.
/// - Health never empties a pool. If other nodes' results would leave less than half, this node follows its own. If those
///   leave nothing, it uses every backend that no order excludes.
/// - Host names are resolved in the background, every 30 s, and within
///   [`backend_networks`](super::FleetRules::backend_networks). A backend has one address at a time.
///
/// A cheap handle, which keeps its [`Fleet`] attached. It works with [`enabled = false`](crate::Config::enabled) too.
/// There are no drains then; set an entry's [`disabled`](super::Backend::disabled) instead.
///
/// # Examples
/// ```
/// use std::time::Duration;
/// use phalanx::{Cluster, Config, lb::{Backend, Fleet}};
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let cluster = Cluster::new(Config::default())?;
/// let fleet = Fleet::attach(&cluster)?;
/// let pool = fleet.pool("web");
/// cluster.start().await?;
///
/// let mut backend = Backend::at("10.0.0.4:80"); // or an operator: phalanx backends add web-4 10.0.0.4:80 --pool web
/// backend.pool = Some("web".into());
/// fleet.backends().set("web-4", backend)?;
///
/// pool.wait_ready(Duration::from_secs(10)).await?;
/// let picked = pool.pick()?;
/// assert_eq!(picked.address(), "10.0.0.4:80".parse()?);
/// picked.succeeded(); // the request counts until `picked` is dropped
/// # Ok(())
/// # }
/// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(example())?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct Pool {
    fleet: Fleet,
    roster: Arc<PoolRoster>,
    scope: PickScope,
}

impl Pool {
    /// Makes this handle stay in the node's [zone](crate::Config::zone) while half of that zone's weight is ready and
    /// not set aside. Otherwise it uses all zones, and so it does if the filter of [`pick_where`](Self::pick_where) accepts no backend
    /// of the zone.
    #[must_use]
    pub fn prefer_zone(self) -> Self {
        Self { scope: PickScope::OwnZoneFirst, ..self }
    }

    /// Waits until the pool knows its backends and their drains: the fleet [is synced](Fleet::is_synced), and each host
    /// name was looked up. If no peer answers, saved or inherited state is enough. A pool without backends is ready too.
    ///
    /// # Errors
    /// [`Error::Timeout`] after `limit`. The pool goes on following the fleet, so the caller may serve all the same.
    ///
    /// # Panics
    /// Outside a tokio runtime with timers.
    pub async fn wait_ready(&self, limit: Duration) -> Result<(), Error> {
        self.fleet.keep_resolving();
        let ready = async {
            while !self.fleet.is_synced() || self.roster.awaits_lookup() {
                sleep(POLL).await;
            }
        };
        timeout(limit, ready).await.map_err(|_| {
            let remedy = if self.fleet.is_synced() {
                "a host name of a backend has not been resolved yet; check the name server"
            } else {
                "start the node, and check that its seeds answer; with persist-state it can start while they are down"
            };
            let what = format!("the first sync of pool {}", shown::quoted(self.roster.name()));
            Error::Timeout { what, limit, remedy: remedy.into() }
        })
    }

    /// Chooses a backend, and counts a request until the result is dropped. While nothing changes, this neither locks nor
    /// allocates.
    ///
    /// # Errors
    /// [`NoBackend`], at once, if no backend is ready.
    pub fn pick(&self) -> Result<Picked, NoBackend> {
        self.roster.pick(self.scope, None, &|_| true)
    }

    /// Like [`pick`](Self::pick), by a key in place of the load: for caches and sessions.
    ///
    /// Balancers that have the same ready backends choose the same one, whatever their releases. Backends get keys in proportion
    /// to their weights. Only the keys of a backend move when it is drained or set aside, and they return with it. With
    /// [`prefer_zone`](Self::prefer_zone), each zone chooses among its own.
    ///
    /// The tables for this take 2 kB for each backend. After each change of the pool, 512 picks each sort one of them again.
    ///
    /// # Errors
    /// [`NoBackend`], at once, if no backend is ready.
    pub fn pick_by(&self, key: impl AsRef<[u8]>) -> Result<Picked, NoBackend> {
        self.roster.pick(self.scope, Some(owner_hash(key.as_ref())), &|_| true)
    }

    /// Whether the pool has a ready backend that it does not use only for its floor. If not, a program can turn to a backup
    /// pool. Orders, checks and this node's circuits count here; errors that a client can provoke do not.
    #[must_use]
    pub fn has_working(&self) -> bool {
        self.roster.has_working()
    }

    /// Like [`pick`](Self::pick), among the backends that `accept` takes, given a name and its entry. This serves retries,
    /// sticky sessions and labels. If it refuses most, the pick asks it for every ready backend.
    ///
    /// # Errors
    /// [`NoBackend`] if no ready backend is accepted.
    ///
    /// # Examples
    /// ```
    /// # fn example(pool: &phalanx::lb::Pool, cookie: &str) -> Result<(), phalanx::lb::NoBackend> {
    /// let sticky = pool.pick_where(|name, _| name == cookie).or_else(|_| pool.pick())?;
    /// let again = pool.pick_where(|name, _| name != sticky.name())?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn pick_where(&self, accept: impl Fn(&str, &Backend) -> bool) -> Result<Picked, NoBackend> {
        self.roster.pick(self.scope, None, &|slot| accept(slot.name(), slot.upstream.entry()))
    }

    /// Returns a future that runs `check` for each backend at every `interval`, until it is dropped. The caller spawns it,
    /// so no thread starts before a program daemonizes.
    ///
    /// The nodes [share the checks](super::HealthTable::should_check), so use the same one on all of them. A check that
    /// has not ended after `interval` has failed. Three failures mark a backend down, and two successes up. The first
    /// result for a backend counts at once. At most 256 checks run at a time.
    ///
    /// Below the pool's floor, only the backends stay out whose check has hung, or could not connect. If an error does not show
    /// whether it could, the node tries a TCP connection itself.
    ///
    /// Each pool follows its own check. So every node checks a backend that is in several pools, in each of them.
    ///
    /// # Panics
    /// If the future is polled outside a tokio runtime with timers.
    ///
    /// # Examples
    /// ```
    /// # fn example(pool: &phalanx::lb::Pool) {
    /// tokio::spawn(pool.check_every(std::time::Duration::from_secs(2), tokio::net::TcpStream::connect));
    /// # }
    /// ```
    pub fn check_every<C, F, T, E>(
        &self,
        interval: Duration,
        check: C,
    ) -> impl Future<Output = ()> + Send + use<C, F, T, E>
    where
        C: Fn(SocketAddr) -> F + Send + Sync + 'static,
        F: Future<Output = Result<T, E>> + Send + 'static,
        E: fmt::Display + 'static,
    {
        let probe: Box<Probe> = Box::new(move |address| {
            let checking = check(address);
            Box::pin(async move { checks::ProbeResult::of(checking.await) })
        });
        checks::run(self.fleet.clone(), Arc::clone(self.roster.name()), interval, probe)
    }
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pool")
            .field("name", self.roster.name())
            .field("scope", &self.scope)
            .finish_non_exhaustive()
    }
}
