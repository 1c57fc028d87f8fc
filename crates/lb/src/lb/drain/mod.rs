//! Shared drains: every balancer stops using a backend, and reports when its last request there has
//! ended.

// `orders` has the logic. `open_counts` sums up this node's open requests, `application_load`
// counts those of the application, and `balancer_report` is a balancer's report. `log` explains why
// a drain waits.

mod application_load;
pub mod balancer_report;
pub mod log;
mod open_counts;
mod orders;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, SystemTime};

use phalanx_node::{
    Cluster, Subscription, driver::Driver, internals::ClusterInternals, util::clock,
};
pub(super) use phalanx_proto::types::drain_key::TARGET_LEN_MAX;
use phalanx_proto::{
    Error, NodeId,
    types::{
        drain_key,
        known_node::KnownNode,
        state::{Options, StateType, Value},
    },
    util::display::one_line,
};
use serde::{Deserialize, Serialize};

#[cfg(unix)]
pub(super) use self::orders::PredecessorLoad;
#[cfg(all(feature = "control", unix))]
pub(crate) use self::orders::missing_nodes::MissingNodes;
pub use self::{application_load::ApplicationLoad, orders::DrainLogic};
pub(super) use self::{
    application_load::TargetCounter,
    open_counts::{LocalDrainInputs, ScopeLoad},
};
pub(crate) use self::{open_counts::APPLICATION_NAME, orders::Progress};
use super::table::{AttachedTable, TableLogic};
use super::{Change, ChangeStream, live_nodes::ABSENCE_TIMEOUT, record_check, validate};
use crate::lb::views::Views;

/// The minimum time that a repeated order has left before its deadline.
const REPEATED_ORDER_TTL_MIN: Duration = Duration::from_secs(1);

/// An order to drain a target.
///
/// An operator can write one by hand: `phalanx --json set drain web-1
/// '{"proxy_name":"web","who":"alice","why":"kernel update"}'`. `phalanx remove drain
/// web-1` ends an order, even if an application gave it.
///
/// # Examples
/// ```
/// use std::time::Duration;
/// use phalanx::lb::drain::Drain;
/// let mut drain = Drain::new("web", "alice", "kernel update");
/// drain.deadline = Some(Duration::from_hours(1));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Drain {
    /// The proxy or service that the target belongs to.
    pub proxy_name: String,
    /// The person or tool that gave the order.
    #[serde(default)]
    pub who: String,
    /// A human-readable reason.
    #[serde(default)]
    pub why: String,
    /// How long the order lasts before the target is active again; `None` means until it is
    /// cancelled. An order written as a plain record, without [`Drains::start`], expires only
    /// through its [time to live](phalanx_proto::types::state::WriteOptions::with_ttl).
    #[serde(default, rename = "deadline_ms", with = "super::ms_option")]
    pub deadline: Option<Duration>,
    /// Balancers apply the order even if that takes a pool below its [floor](super::FloorRules).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub below_floor: bool,
    /// Agents end the connections that are still open after this time, if their balancer can. An
    /// application must do so itself.
    #[serde(
        default,
        rename = "close_after_ms",
        with = "super::ms_option",
        skip_serializing_if = "Option::is_none"
    )]
    pub close_after: Option<Duration>,
    /// The time of the order that this one repeats, in milliseconds since 1970. The deadline counts
    /// from then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) repeats: Option<u64>,
    /// All pools in which the order's author has found the target. Empty if they are not known.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) pools: BTreeSet<String>,
}

/// Settings of a [`Drains`] table. Use the same on all nodes.
///
/// # Examples
/// ```
/// use std::time::Duration;
/// use phalanx::lb::drain::{DrainRules, Drains};
/// # fn example(cluster: &phalanx::Cluster) -> Result<(), phalanx::Error> {
/// let mut rules = DrainRules::default();
/// // A program may take five minutes to finish its downloads after it has left.
/// rules.absence = Duration::from_secs(300);
/// let drains = Drains::attach_with(cluster, rules)?;
/// # Ok(())
/// # }
/// # example(&phalanx::Cluster::new(phalanx::Config::default())?)?;
/// # Ok::<(), phalanx::Error>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DrainRules {
    /// How long a drain waits for a program that has left while its [`Fleet`](super::Fleet) counted
    /// open requests. An application has the same time to show that it has the target, by reporting
    /// progress or by calling [`Drains::is_active`] in the second half of the period. A shorter time
    /// risks those connections; a longer one delays drains. Default: 60 s.
    pub absence: Duration,
    /// Whether drains also wait for a node that has left without reporting whether its balancers
    /// keep running. They then treat it like a vanished node. Agents set this. Default: `false`.
    pub doubts_leavers: bool,
}

impl Default for DrainRules {
    fn default() -> Self {
        Self {
            absence: ABSENCE_TIMEOUT,
            doubts_leavers: false,
        }
    }
}

impl Drain {
    /// An order without a deadline.
    #[must_use]
    pub fn new(
        proxy_name: impl Into<String>,
        who: impl Into<String>,
        reason: impl Into<String>,
    ) -> Self {
        Self {
            proxy_name: proxy_name.into(),
            who: who.into(),
            why: reason.into(),
            ..Self::default()
        }
    }

    /// The time of the order that this one repeats.
    pub(crate) fn first_order_time(&self) -> Option<SystemTime> {
        let since_unix_epoch = Duration::from_millis(self.repeats?);
        SystemTime::UNIX_EPOCH.checked_add(since_unix_epoch)
    }

    /// The time until the deadline, which for a repeated order counts from the first one.
    fn time_left(&self) -> Option<Duration> {
        let deadline = self.deadline?;
        let Some(first_order_time) = self.first_order_time() else {
            return Some(deadline);
        };

        let elapsed = clock::wall_now()
            .duration_since(first_order_time)
            .unwrap_or_default();
        let time_left = deadline.saturating_sub(elapsed);

        // A clock that runs ahead must not end a repeated order immediately.
        let min_time_left = deadline.min(REPEATED_ORDER_TTL_MIN);
        Some(time_left.max(min_time_left))
    }

    /// Validates the order's strings and its deadline.
    pub(crate) fn validate(&self) -> Result<(), Error> {
        validate::text("the proxy's name", &self.proxy_name)?;
        validate::text("who orders it", &self.who)?;
        validate::text("the reason", &self.why)?;

        if let Some(deadline) = self.deadline {
            validate::period("the deadline", deadline)?;
        }

        Ok(())
    }
}

/// The drain state of a target.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum DrainState {
    /// No order is active; the target takes new connections.
    #[default]
    Active,
    /// The target takes no new connections, and some node has not reported completion.
    Draining,
    /// Every node that serves the target has reported completion, or is gone.
    Drained,
}

/// An active order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Order {
    /// The order's unique id.
    pub id: String,
    /// The node through which it was given.
    pub given_through: NodeId,
    /// The time of the order, by that node's wall clock.
    pub given_at: SystemTime,
    /// The order's contents.
    pub drain: Drain,
}

impl Order {
    /// Whether the order was written as a plain record, whose key is the target alone. Its id is
    /// then its version, which is shorter than a random name.
    pub(crate) fn is_plain_record(&self) -> bool {
        !drain_key::is_order_name(&self.id)
    }

    /// The key of the order's record.
    pub(crate) fn key(&self, target: &str) -> String {
        if self.is_plain_record() {
            target.into()
        } else {
            drain_key::order_key(target, &self.id)
        }
    }

    /// The value of `Drain::repeats` for an order that continues this one.
    pub(crate) fn given_at_millis(&self) -> u64 {
        let since_epoch = self.given_at.duration_since(SystemTime::UNIX_EPOCH);
        let millis = since_epoch.unwrap_or_default().as_millis();
        u64::try_from(millis).unwrap_or(u64::MAX)
    }
}

/// One node's progress with a drain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
#[expect(
    clippy::struct_excessive_bools,
    reason = "independent facts about a node"
)]
pub struct NodeProgress {
    /// The node's zone.
    pub zone: Option<String>,
    /// The node's remaining connections; `None` if it has not reported yet.
    pub open: Option<u64>,
    /// The node has no connections left and opens no new ones.
    pub done: bool,
    /// The node sends requests to the target, so the drain waits for it.
    pub serves: bool,
    /// The node is dead, is cut off or has left, and may still have connections.
    #[serde(default)]
    pub is_missing: bool,
    /// The reason why the node does not apply the order: a pool is at its floor, or the node is
    /// frozen or only observes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held: Option<String>,
    /// Set if one of the node's balancers cannot determine whether the target gets requests. The
    /// string names that balancer and the cause.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unknown: Option<String>,
    /// Describes an old worker process of a balancer that could not be given the order. `done`
    /// disregards it, because it has not used the target for a while. It may still send a request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub old_worker: Option<String>,
    /// The reason why `done` proves less than usual at a balancer of the node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub caveat: Option<String>,
    /// The node is `done` by its application's count of requests. The application may keep idle
    /// connections to the target.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub counts_requests: bool,
}

/// A target's drain orders and the nodes' progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DrainView {
    /// The overall state.
    pub state: DrainState,
    /// The active orders, the latest last. The `phalanx` command keeps one for each author and
    /// reason.
    pub orders: Vec<Order>,
    /// The number of connections that are still open, summed over all nodes.
    pub open: u64,
    /// The nodes that have not reported completion.
    pub waiting_for: BTreeSet<NodeId>,
    /// The progress of each live or missing node.
    pub nodes: BTreeMap<NodeId, NodeProgress>,
    /// The nodes of `waiting_for` that have been missing for longer than [`DrainRules::absence`].
    /// [Forget](phalanx_node::Cluster::forget) those whose balancers are gone.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unconfirmed: BTreeSet<NodeId>,
}

/// Shared drains: a target drained through any node is drained at every node.
///
/// An order lasts until it is cancelled or its deadline passes, even if the node that gave it dies
/// or this node is stopped. An order wins over a concurrent cancel, which ends only the orders that
/// its node has seen.
///
/// The target is drained once every node that has it has called [`complete`](Self::complete). A
/// node that has vanished may still use the target. So the drain waits for it until it returns, is
/// [forgotten](phalanx_node::Cluster::forget), or has been silent for 30 days. The drain does not
/// wait for a node that has left or whose port is closed, unless its
/// [balancer](super::Fleet::balancer) may still run.
///
/// An application that neither reports progress nor keeps calling [`is_active`](Self::is_active)
/// for a minute is assumed not to have the target; [`set_serving`](Self::set_serving) avoids that
/// wait.
///
/// Clones are cheap. The table is detached when the last clone is dropped.
///
/// # Examples
/// ```
/// use phalanx::lb::drain::{Drain, DrainState, Drains};
/// # use phalanx::{Cluster, Config, NodeId, certs::Authority};
/// # async fn example() -> Result<(), phalanx::Error> {
/// # let mut config = Config::default();
/// # config.enabled = true;
/// # config.bind_address = std::net::Ipv4Addr::LOCALHOST.into();
/// # config.bind_port = 0;
/// # config.identity = Some(Authority::generate("edge")?.issue(&NodeId::new("lb-1")?)?);
/// # let cluster = Cluster::new(config)?;
/// # cluster.start().await?;
/// let drains = Drains::attach(&cluster)?;
/// cluster.wait_synced(std::time::Duration::from_secs(10)).await?; // learn which nodes to wait for
/// drains.start("backend-7", Drain::new("web", "alice", "kernel update"))?;
/// drains.progress("backend-7", 12)?; // twelve connections left here
/// assert_eq!(drains.status("backend-7").state, DrainState::Draining);
/// drains.complete("backend-7")?;
/// assert_eq!(drains.status("backend-7").state, DrainState::Drained);
/// drains.cancel("backend-7")?;
/// assert_eq!(drains.status("backend-7").state, DrainState::Active);
/// # Ok(())
/// # }
/// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(example())?;
/// # Ok::<(), phalanx::Error>(())
/// ```
#[derive(Clone)]
pub struct Drains(Arc<Inner>);

struct Inner {
    table: AttachedTable<DrainLogic>,
    /// A flag for each draining target, which is set when the application queries that target.
    query_flags: Arc<Views<AtomicBool>>,
    application_load: Arc<ApplicationLoad>,
}

impl fmt::Debug for Drains {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let targets: Vec<_> = self.0.table.views().all().into_keys().collect();
        f.debug_struct("Drains").field("targets", &targets).finish()
    }
}

impl Drains {
    /// Attaches a table with the default rules.
    ///
    /// # Errors
    /// [`Error::TableAttached`] if such a table is attached already; [`Error::NoThread`].
    pub fn attach(cluster: &Cluster) -> Result<Self, Error> {
        Self::attach_with(cluster, DrainRules::default())
    }

    /// Attaches a table with custom rules.
    ///
    /// # Errors
    /// [`Error::InvalidReport`] unless the absence has 1 ms to 366 days; any error of
    /// [`attach`](Self::attach).
    pub fn attach_with(cluster: &Cluster, rules: DrainRules) -> Result<Self, Error> {
        let logic = Self::build_logic(cluster, rules)?;
        let table = AttachedTable::attach(cluster, logic, check_record)?;
        Ok(Self::new(table, Arc::default()))
    }

    /// Validates the rules, and creates the logic of a table that is not attached yet.
    pub(super) fn build_logic(cluster: &Cluster, rules: DrainRules) -> Result<DrainLogic, Error> {
        validate::period("the absence", rules.absence)?;

        let mut logic = DrainLogic::new(cluster.node_id(), rules);
        logic.set_member_ttl(cluster.driver().dead_node_reclaim());
        Ok(logic)
    }

    pub(super) fn new(
        table: AttachedTable<DrainLogic>,
        application_load: Arc<ApplicationLoad>,
    ) -> Self {
        Self(Arc::new(Inner {
            query_flags: table.with_state(DrainLogic::query_flags),
            table,
            application_load,
        }))
    }

    /// Starts draining a target and returns the order. It replaces the target's earlier orders that
    /// have the same [`who`](Drain::who), and keeps their progress. Those of other authors stay.
    ///
    /// # Errors
    /// [`Error::NotRunning`] or [`Error::TypeDisabled`] if the order cannot be shared;
    /// [`Error::InvalidKey`] unless the target's name has 1 to 479 bytes; [`Error::InvalidReport`]
    /// if a string has more than 1,024 bytes or the deadline is not between 1 ms and 366 days;
    /// [`Error::Forbidden`].
    pub fn start(&self, target: impl AsRef<str>, drain: Drain) -> Result<Order, Error> {
        let target = target.as_ref();
        let orders = self.status(target).orders.into_iter();
        let (own, others): (Vec<_>, _) = orders.partition(|order| order.drain.who == drain.who);
        self.start_beside(target, drain, others, &own)
    }

    /// Starts an order in the place of those that are `replaced`, and beside the `others`.
    ///
    /// The others are written again. This node may have missed their end, and then the progress on
    /// them is stale too.
    pub(crate) fn start_beside(
        &self,
        target: &str,
        mut drain: Drain,
        others: Vec<Order>,
        replaced: &[Order],
    ) -> Result<Order, Error> {
        drain.validate()?;
        drain.below_floor |= others.iter().any(|order| order.drain.below_floor);

        for order in others {
            let key = order.key(target);
            let rewritten = Drain {
                repeats: Some(order.given_at_millis()),
                ..order.drain
            };
            self.replace_orders(target, rewritten, &[key])?;
        }

        let replaced_keys: Vec<_> = replaced.iter().map(|order| order.key(target)).collect();
        self.replace_orders(target, drain, &replaced_keys)
    }

    /// Starts an order that replaces the orders with `old_keys`. The target's other orders stay.
    pub(crate) fn replace_orders(
        &self,
        target: &str,
        drain: Drain,
        old_keys: &[String],
    ) -> Result<Order, Error> {
        validate::key_with_limit(target, TARGET_LEN_MAX)?;
        drain.validate()?;

        let value = Value::encode(&drain)?;
        let options = Options {
            ttl: drain.time_left(),
            urgent: true,
        };

        let driver = self.driver_for_orders()?;
        let random_bits = (clock::entropy(), clock::entropy());
        let id = drain_key::order_name(random_bits);
        let key = drain_key::order_key(target, &id);

        // Pause only the delivery of the store's changes to the table. Its readers stay unblocked,
        // since the write may wait for a signing key.
        let table = &self.0.table;
        let record = table.attachment.with_feed_paused(|| {
            let result =
                driver.replace_records(&StateType::DRAIN, old_keys, (&key, value), options);
            let Some(result) = result else {
                return Err(Error::NotRunning);
            };
            let record = result?;

            // Add before removing, so that the target is never active in between.
            table.update(|logic, now, changes| logic.put_order(&record, now, changes));
            for key in old_keys {
                table.update(|logic, _, changes| logic.on_order_cancelled(key, changes));
            }

            Ok::<_, Error>(record)
        })?;

        Ok(Order {
            id,
            given_through: record.source_node,
            given_at: drain.first_order_time().unwrap_or(record.timestamp),
            drain,
        })
    }

    /// Cancels the target's orders that this node has seen, whoever gave them, making it active
    /// again. Returns whether there were any.
    ///
    /// # Errors
    /// [`Error::NotRunning`]; [`Error::TypeDisabled`]; [`Error::Forbidden`].
    pub fn cancel(&self, target: impl AsRef<str>) -> Result<bool, Error> {
        let table = &self.0.table;
        let keys = table.with_state(|logic| logic.order_keys(target.as_ref()));

        self.cancel_orders(&keys)?;
        Ok(!keys.is_empty())
    }

    /// Cancels the orders with these keys. Their targets' other orders stay.
    pub(crate) fn cancel_orders(&self, keys: &[String]) -> Result<(), Error> {
        let driver = self.driver_for_orders()?;

        // A node that may not cancel orders gets an error even if there is none to cancel.
        if keys.is_empty()
            && let Some(Err(error)) = driver.check_grant(&StateType::DRAIN)
        {
            return Err(error);
        }

        let table = &self.0.table;
        table.attachment.with_feed_paused(|| {
            for key in keys {
                let Some(result) = driver.remove_record(&StateType::DRAIN, key) else {
                    return Err(Error::NotRunning);
                };

                let removed = result?;
                if removed.is_some() {
                    table.update(|logic, _, changes| logic.on_order_cancelled(key, changes));
                }
            }

            Ok(())
        })
    }

    /// The node's driver, unless orders cannot be shared.
    fn driver_for_orders(&self) -> Result<Arc<Driver>, Error> {
        let driver = self.0.table.driver().ok_or(Error::NotRunning)?;
        match driver.disabling_key(&StateType::DRAIN) {
            None => Ok(driver),
            Some(key) => Err(Error::TypeDisabled {
                state_type: StateType::DRAIN.to_string(),
                key,
            }),
        }
    }

    /// Reports how many connections to a target this node has left.
    ///
    /// # Errors
    /// [`Error::NotDraining`] if no order is active.
    pub fn progress(&self, target: impl AsRef<str>, open: u64) -> Result<(), Error> {
        let done = false;
        self.report_progress(target.as_ref(), open, done)
    }

    /// Reports that this node has no connections to a target and opens no new ones.
    ///
    /// The report stays valid while the target drains without interruption, even under another
    /// order.
    ///
    /// # Errors
    /// [`Error::NotDraining`] if no order is active.
    pub fn complete(&self, target: impl AsRef<str>) -> Result<(), Error> {
        let open = 0;
        let done = true;
        self.report_progress(target.as_ref(), open, done)
    }

    fn report_progress(&self, target: &str, open: u64, done: bool) -> Result<(), Error> {
        // An application that reports progress itself may use any target.
        self.0.application_load.mark_may_use_any();

        let table = &self.0.table;
        let has_order =
            table.update(|logic, _, changes| logic.report_progress(target, open, done, changes));
        if !has_order {
            return Err(Error::NotDraining {
                target: target.into(),
            });
        }

        Ok(())
    }

    /// Declares whether this node uses a target at all, so that drains need not wait to find out.
    /// Needs no active order.
    ///
    /// # Errors
    /// [`Error::InvalidKey`] unless the target's name has 1 to 479 bytes.
    pub fn set_serving(&self, target: impl AsRef<str>, serves: bool) -> Result<(), Error> {
        validate::key_with_limit(target.as_ref(), TARGET_LEN_MAX)?;

        let table = &self.0.table;
        table.update(|logic, _, changes| logic.set_unused(target.as_ref(), !serves, changes));
        Ok(())
    }

    /// Returns a target's drain state, orders and progress.
    #[must_use]
    pub fn status(&self, target: impl AsRef<str>) -> DrainView {
        let views = self.0.table.views();
        views.with_view(target.as_ref(), |view| view.cloned().unwrap_or_default())
    }

    /// Whether a target takes new connections. This does not take the table's lock, so it can be
    /// called for each request.
    ///
    /// The call shows that the application may use the target, so a drain then waits for this node:
    /// see [`DrainRules::absence`].
    #[must_use]
    pub fn is_active(&self, target: impl AsRef<str>) -> bool {
        let target = target.as_ref();
        self.0.application_load.mark_may_use_any();

        let views = self.0.table.views();
        let has_no_order = views.with_view(target, |view| view.is_none());
        if has_no_order {
            return true;
        }

        self.mark_queried(target);
        false
    }

    /// Marks a draining target as queried. An application that keeps querying it uses the target,
    /// and may have connections to it.
    pub(super) fn mark_queried(&self, target: &str) {
        self.0.query_flags.with_view(target, |flag| {
            if let Some(flag) = flag {
                flag.store(true, SeqCst);
            }
        });
    }

    /// Every target that has an active order.
    #[must_use]
    pub fn all(&self) -> BTreeMap<String, DrainView> {
        self.0.table.views().all_cloned()
    }

    /// Waits until a target is drained, even if the order has not reached this node yet. A zero
    /// limit checks once.
    ///
    /// It succeeds only once this node is synced, and every known balancer has confirmed. With a
    /// `state-dir`, the order is then on this node's disk.
    ///
    /// # Errors
    /// [`Error::Timeout`] after `limit`, naming the pending nodes; [`Error::NotDraining`] if the
    /// orders are cancelled or expire meanwhile; [`Error::NotRunning`] if the node is or gets
    /// stopped; [`Error::File`] if this node cannot save the order, and no other node has it.
    ///
    /// # Examples
    /// ```
    /// use std::time::Duration;
    /// use phalanx::lb::drain::{Drain, Drains};
    /// # use phalanx::{Cluster, Config, NodeId, certs::Authority};
    /// # async fn example() -> Result<(), phalanx::Error> {
    /// # let mut config = Config::default();
    /// # config.enabled = true;
    /// # config.bind_address = std::net::Ipv4Addr::LOCALHOST.into();
    /// # config.bind_port = 0;
    /// # config.identity = Some(Authority::generate("edge")?.issue(&NodeId::new("lb-1")?)?);
    /// # let cluster = Cluster::new(config)?;
    /// # cluster.start().await?;
    /// let drains = Drains::attach(&cluster)?;
    /// drains.start("backend-7", Drain::new("web", "alice", "kernel update"))?;
    /// drains.complete("backend-7")?; // each node calls this after its last connection
    /// let view = drains.wait_drained("backend-7", Duration::from_secs(600)).await?;
    /// assert!(view.waiting_for.is_empty());
    /// # Ok(())
    /// # }
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(example())?;
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub async fn wait_drained(
        &self,
        target: impl AsRef<str>,
        limit: Duration,
    ) -> Result<DrainView, Error> {
        let target = target.as_ref().to_owned();

        // Subscribe before the first read, so that no change is missed.
        let changes = self.changes();
        let driver = self.0.table.driver().ok_or(Error::NotRunning)?;

        let waiting = self.clone().until_drained(target.clone(), changes);
        let outcome = driver.wait_with_timeout(limit, waiting).await?;
        let view = outcome.unwrap_or_else(|| Err(self.timeout_error(&target, limit)))?;

        let local_node = self.0.table.node();
        let mut nodes = view.nodes.iter();
        let has_copy = nodes.any(|(node, progress)| node != local_node && !progress.is_missing);
        driver.save_confirmed_order(has_copy, limit).await?;
        Ok(view)
    }

    /// Waits without a time limit, and reads the target's view again after each of the `changes`.
    async fn until_drained(
        self,
        target: String,
        mut changes: ChangeStream<DrainView>,
    ) -> Result<DrainView, Error> {
        let mut was_ordered = false;
        loop {
            let view = self.status(&target);
            match view.state {
                DrainState::Drained => return Ok(view),
                DrainState::Draining => was_ordered = true,
                DrainState::Active if was_ordered => return Err(Error::NotDraining { target }),
                DrainState::Active => {}
            }

            let next_change = changes.0.recv().await;
            if next_change.is_none() {
                return Err(Error::NotRunning);
            }
        }
    }

    fn timeout_error(&self, target: &str, limit: Duration) -> Error {
        let view = self.status(target);
        let pending_nodes: Vec<_> = view
            .waiting_for
            .iter()
            .map(|node| describe_pending_node(node, &view))
            .collect();

        let remedy = match view.state {
            DrainState::Active => "no order is in force; start one".into(),
            _ if pending_nodes.is_empty() => "this node is not synced; check its seeds".into(),
            _ => format!(
                "{} connections are open; waiting for {}",
                view.open,
                pending_nodes.join(", ")
            ),
        };

        Error::Timeout {
            what: format!("draining {target:?}"),
            limit,
            remedy,
        }
    }

    /// Calls `callback` with every change of a target's view, in order, on a dedicated thread.
    pub fn on_change(
        &self,
        callback: impl Fn(&Change<DrainView>) + Send + Sync + 'static,
    ) -> Subscription {
        self.0.table.subscribe(callback)
    }

    /// Returns a stream of all future changes.
    pub fn changes(&self) -> ChangeStream<DrainView> {
        self.0.table.changes()
    }

    /// The number of other nodes' values that were skipped as unreadable.
    #[must_use]
    pub fn unreadable(&self) -> u64 {
        self.0.table.with_state(TableLogic::unreadable)
    }

    #[cfg(all(feature = "control", unix))]
    pub(crate) fn missing_nodes(&self) -> MissingNodes {
        self.0.table.with_state(DrainLogic::missing_nodes)
    }

    pub(super) fn table(&self) -> &AttachedTable<DrainLogic> {
        &self.0.table
    }
}

/// Names a node that a drain waits for, with the reason if that is known.
fn describe_pending_node(node: &NodeId, view: &DrainView) -> String {
    let progress = view.nodes.get(node);
    if progress.is_some_and(|progress| progress.is_missing) {
        return format!("{node} (missing; call `Cluster::forget` if its balancer is gone)");
    }

    let blocker =
        progress.and_then(|progress| progress.held.as_ref().or(progress.unknown.as_ref()));

    match blocker {
        Some(blocker) => format!("{node} ({})", one_line(blocker)),
        None => node.to_string(),
    }
}

/// Refuses a local write that the table could not read.
pub(super) fn check_record(state_type: &StateType, key: &str, value: &Value) -> Result<(), Error> {
    if *state_type != StateType::DRAIN {
        let outcome = if *state_type == KnownNode::TYPE {
            record_check::check_decodable::<KnownNode>(value)
        } else {
            record_check::check_decodable::<Progress>(value)
        };

        let expected = "what phalanx::lb::drain::Drains writes";
        return outcome
            .map_err(|cause| record_check::unreadable_error(state_type, key, &cause, expected));
    }

    let expected =
        r#"{"proxy_name":"web","who":"alice","why":"update"}, as phalanx::lb::drain::Drain has it"#;
    record_check::check_decodable::<Drain>(value)
        .map_err(|cause| record_check::unreadable_error(state_type, key, &cause, expected))
}
