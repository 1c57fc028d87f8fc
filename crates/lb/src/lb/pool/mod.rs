//! The choice of a backend for each request.

// `backend_set` stores a pool's backends, `weighted` and `keyed` choose among them, and `slot`
// counts a request. `checks` runs health checks. `service` does all of it for tower.

mod backend_info;
pub(super) mod backend_set;
mod checks;
#[cfg(feature = "tower")]
mod client_cache;
mod consecutive_successes;
mod error_chain;
mod keyed;
mod no_backend;
mod outliers;
pub(super) mod pick_status;
#[cfg(feature = "tower")]
mod recent_bodies;
#[cfg(feature = "tower")]
mod rejections;
pub(super) mod scope_orders;
#[cfg(feature = "tower")]
mod service;
pub(super) mod slot;
mod slow_start;
#[cfg(feature = "tower")]
mod unresponsive;
mod upstream;
mod weighted;

use std::{fmt, net::SocketAddr, sync::Arc, time::Duration};

use phalanx_proto::{Error, types::members::owner_hash, util::display};
use tokio::time::{sleep, timeout};

#[cfg(feature = "tower")]
pub use self::service::{Http2Client, PoolBody, PoolClient, RequestBody, UpstreamError};
use self::{
    backend_set::{BackendSet, PickOptions},
    checks::Probe,
    slot::Slot,
};
pub use self::{no_backend::NoBackend, slot::Picked, upstream::Upstream};
use super::{Backend, Fleet};

/// The interval at which `wait_ready` tests its condition.
const READY_POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Fleet {
    /// Returns the pool of this name in the shared list. The pool `""` has the backends that name
    /// no pool.
    ///
    /// The first call for a name builds the pool, and later calls only look it up. The pool's
    /// [floor](super::FloorRules) for health is half of its backends, unless the rules set another.
    /// From the first call on, drains wait for this application only while it has requests open.
    #[must_use]
    pub fn pool(&self, name: impl AsRef<str>) -> Pool {
        Pool {
            backend_set: self.get_or_create_backend_set(name.as_ref()),
            fleet: self.clone(),
            options: PickOptions::default(),
        }
    }
}

/// Chooses a backend for each request, and follows the fleet's list, drains, checks and circuits.
///
/// A pick draws two different ready backends by weight, which defaults to 1. It keeps the first,
/// unless the second works and would have fewer open requests for its weight. So a slow backend
/// gets less, and none gets over three times its share. There are no latency averages.
///
/// - Consecutive errors eject a backend at this node, which the log calls "set aside".
///   `docs/balancer.md` has the rule, under "Failing backends".
/// - A peer's open circuit ejects a backend too, unless this node's own check passes.
/// - A pick either avoids a draining backend, or the drain waits for its request.
/// - A removed backend gets no further pick.
/// - Only [`Picked::unreachable`] opens a circuit. An error response does not, because a client
///   could provoke it.
/// - By default, failing checks never empty a pool. If other nodes' results would leave less than
///   half of the backends, this node follows its own results. If those leave no backend, it uses
///   all that are neither drained nor disabled.
/// - Host names are resolved in the background, every 30 s, and within
///   [`backend_networks`](super::FleetRules::backend_networks). A backend has one address at a
///   time.
///
/// Clones are cheap, and keep their [`Fleet`] attached. A pool works with
/// [`enabled = false`](phalanx_node::Config::enabled) too. There are no drains then; set an entry's
/// [`disabled`](super::Backend::disabled) instead.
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
/// // An operator would run `phalanx backends add web-4 10.0.0.4:80 --pool web`.
/// let mut backend = Backend::at("10.0.0.4:80");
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
    backend_set: Arc<BackendSet>,
    options: PickOptions,
}

impl Pool {
    /// Makes this handle stay in the node's [zone](phalanx_node::Config::zone) while half of that
    /// zone's weight works and is not ejected. Otherwise it uses all zones. After failed checks or
    /// open circuits, it returns once the zone has been well for 10 s. From this call on, the
    /// pool's floor for health is met as long as one zone meets it.
    ///
    /// A pick also leaves the zone if the filter of [`pick_where`](Self::pick_where) accepts none
    /// of its backends.
    #[must_use]
    pub fn prefer_zone(mut self) -> Self {
        let is_first = self.backend_set.mark_zone_preferred();
        if is_first {
            self.fleet.prefer_zone_in(self.backend_set.name());
        }

        self.options.prefers_zone = true;
        self
    }

    /// Makes this handle start a backend slowly that is added, undrained or healthy again. Its
    /// weight grows from a tenth to the whole within `window`.
    ///
    /// The backends that a node finds at its start are warm, so a balancer that restarts ramps
    /// none. [`pick_by`](Self::pick_by) ignores the ramp, so each key moves only once.
    #[must_use]
    pub const fn slow_start(mut self, window: Duration) -> Self {
        self.options.slow_start = Some(window);
        self
    }

    /// Waits until the pool knows its backends and their drains: the fleet
    /// [is synced](Fleet::is_synced), and each host name was looked up. If no peer answers, saved
    /// or inherited state is enough. A pool without backends is ready too.
    ///
    /// # Errors
    /// [`Error::Timeout`] after `limit`. The pool continues to follow the fleet, so the caller may
    /// serve nevertheless.
    ///
    /// # Panics
    /// Outside a tokio runtime with timers.
    pub async fn wait_ready(&self, limit: Duration) -> Result<(), Error> {
        self.fleet.ensure_resolver_runs();

        let ready = async {
            while !self.fleet.is_synced() || self.backend_set.has_pending_lookup() {
                sleep(READY_POLL_INTERVAL).await;
            }
        };
        timeout(limit, ready)
            .await
            .map_err(|_| self.not_ready_error(limit))
    }

    fn not_ready_error(&self, limit: Duration) -> Error {
        let remedy = if self.fleet.is_synced() {
            "a host name of a backend has not been resolved yet; check the name server"
        } else {
            "start the node, and check that its seeds answer; with a state-dir it can start while they are down"
        };

        let pool = display::quoted(self.backend_set.name());
        Error::Timeout {
            what: format!("the first sync of pool {pool}"),
            limit,
            remedy: remedy.into(),
        }
    }

    /// Chooses a backend, and counts a request until the result is dropped. While nothing changes,
    /// this neither locks nor allocates.
    ///
    /// # Errors
    /// [`NoBackend`], immediately, if no backend is ready.
    pub fn pick(&self) -> Result<Picked, NoBackend> {
        let key_hash = None;
        self.backend_set.pick(self.options, key_hash, &accept_any)
    }

    /// Like [`pick`](Self::pick), but chooses by a key and not by load. This suits caches and
    /// sessions.
    ///
    /// Balancers that have the same ready backends choose the same one, whatever their releases.
    /// Backends get keys in proportion to their weights. When a backend is drained or ejected,
    /// only its own keys move, and they return when it does. With
    /// [`prefer_zone`](Self::prefer_zone), each zone chooses among its own.
    ///
    /// This uses 512 look-up tables, which together take 2 kB for each backend. After a change of
    /// the pool, the first pick that needs a table sorts it again.
    ///
    /// # Errors
    /// [`NoBackend`], immediately, if no backend is ready.
    pub fn pick_by(&self, key: impl AsRef<[u8]>) -> Result<Picked, NoBackend> {
        let key_hash = owner_hash(key.as_ref());
        self.backend_set
            .pick(self.options, Some(key_hash), &accept_any)
    }

    /// Whether the pool has a ready backend, not counting failing ones that only the floor keeps in
    /// use. If it has none, an application can fall back to a backup pool. Orders, checks and this
    /// node's circuits count here; errors that a client can provoke do not.
    #[must_use]
    pub fn has_working(&self) -> bool {
        self.backend_set.has_working_backend()
    }

    /// Like [`pick`](Self::pick), but chooses only among the backends for whose name and entry
    /// `accept` returns `true`. Use it for retries, sticky sessions and labels. If `accept` refuses
    /// most backends, a pick may call it for every ready one.
    ///
    /// # Errors
    /// [`NoBackend`] if no ready backend is accepted.
    ///
    /// # Examples
    /// ```
    /// # use phalanx::lb::pool::{NoBackend, Pool};
    /// # fn example(pool: &Pool, cookie: &str) -> Result<(), NoBackend> {
    /// let sticky = pool.pick_where(|name, _| name == cookie).or_else(|_| pool.pick())?;
    /// let retry = pool.pick_where(|name, _| name != sticky.name())?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn pick_where(&self, accept: impl Fn(&str, &Backend) -> bool) -> Result<Picked, NoBackend> {
        let accept_slot = |slot: &Slot| accept(slot.name(), slot.upstream.entry());
        let key_hash = None;
        self.backend_set.pick(self.options, key_hash, &accept_slot)
    }

    /// Returns a future that runs `check` for each backend at every `interval`, until it is
    /// dropped. The caller spawns it, so no thread starts before an application daemonizes.
    ///
    /// The nodes [share the checks](super::health::HealthTable::should_check), so use the same one
    /// on all of them. A check that has not ended after `interval` has failed. Three failures mark
    /// a backend down, and two successes up. The first result for a backend counts immediately. At
    /// most 256 checks run at a time.
    ///
    /// If so many checks fail that the pool would fall below its floor, it uses failing backends
    /// too. It still avoids those whose check timed out or could not connect, as long as others
    /// remain. If a check's error does not show whether it had connected, the node tries a TCP
    /// connection to find out.
    ///
    /// Let `check` send a request if it can. A bad release still accepts connections.
    ///
    /// Each pool follows its own check. If a backend is in several pools, every node therefore
    /// checks it once for each pool.
    ///
    /// # Panics
    /// If the future is polled outside a tokio runtime with timers.
    ///
    /// # Examples
    /// ```
    /// # fn example(pool: &phalanx::lb::pool::Pool) {
    /// let interval = std::time::Duration::from_secs(2);
    /// tokio::spawn(pool.check_every(interval, tokio::net::TcpStream::connect));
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
            let check_future = check(address);
            Box::pin(async move { checks::ProbeResult::from_result(check_future.await) })
        });

        let pool = Arc::clone(self.backend_set.name());
        let checking = checks::run(self.fleet.clone(), pool, interval, probe);
        self.fleet.process().run(checking)
    }
}

/// The filter of a pick that may choose any backend.
#[inline]
const fn accept_any(_: &Slot) -> bool {
    true
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pool")
            .field("name", self.backend_set.name())
            .field("options", &self.options)
            .finish_non_exhaustive()
    }
}
