//! Shared health checks: a few nodes check each target, and all nodes compute a verdict from their
//! reports.

mod assignment;
mod verdict;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, atomic::Ordering::SeqCst};
use std::time::{Duration, SystemTime};
use std::{fmt, net::SocketAddr};

use phalanx_node::{
    Cluster, Subscription,
    driver::{Driver, Publishable, SubscriberStream, Subscribers},
    internals::ClusterInternals,
    util::clock,
};
use phalanx_proto::{
    Error, NodeId,
    types::state::{StateType, Value},
};
use serde::{Deserialize, Serialize};

pub use self::{assignment::HealthLogic, verdict::HealthEvaluator};
use super::table::{AttachedTable, TableLogic};
use super::{Change, ChangeStream, record_check, registers::decode, validate};

/// Whether a target is up.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum HealthStatus {
    /// The target passes its checks.
    Healthy,
    /// The target fails its checks.
    Unhealthy,
    /// Not checked yet, or a status that only a later version of this library knows.
    #[default]
    #[serde(other)]
    Unknown,
}

/// How a target was checked.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum CheckKind {
    /// An active probe.
    #[default]
    Active,
    /// Observation of regular traffic.
    Passive,
    /// A method that only a later version of this library knows.
    #[serde(other)]
    Other,
}

/// A node's report on a target, as of the last check whose result differed from the one before.
///
/// # Examples
/// ```
/// use phalanx::lb::health::{Health, HealthStatus};
/// let mut health = Health::unhealthy("connection refused");
/// health.consecutive_failures = 3;
/// assert_eq!(health.status, HealthStatus::Unhealthy);
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Health {
    /// The result of the check.
    pub status: HealthStatus,
    /// The kind of check.
    #[serde(default)]
    pub check: CheckKind,
    /// Checks passed in a row.
    #[serde(default)]
    pub consecutive_successes: u32,
    /// Checks failed in a row.
    #[serde(default)]
    pub consecutive_failures: u32,
    /// The time of the check, by the observer's wall clock. For display only.
    #[serde(default = "unix_epoch", with = "super::unix_ms")]
    pub last_check: SystemTime,
    /// A human-readable reason of at most 1,024 bytes.
    #[serde(default)]
    pub reason: String,
    /// The pool of the checked service, if the shared list does not have the target. Reports that
    /// name different pools or addresses are about different services, and give no verdict.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// The address of the checked service, if the observer knows it.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "address")]
    pub address: Option<SocketAddr>,
    /// The check could not connect. If a [floor](super::FloorRules) must keep failing backends in
    /// use, it prefers those that accept connections.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unreachable: bool,
    /// The observer has been absent since the check, and has not checked again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_outdated: bool,
}

/// Serialises an address as a string. By default, serde would write it as numbers in MessagePack.
mod address {
    use std::net::SocketAddr;

    use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

    #[expect(clippy::ref_option, reason = "serde passes the field by reference")]
    pub(super) fn serialize<S: Serializer>(
        address: &Option<SocketAddr>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        address
            .map(|address| address.to_string())
            .serialize(serializer)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<SocketAddr>, D::Error> {
        let text = Option::<String>::deserialize(deserializer)?;
        Ok(text.and_then(|text| text.parse().ok()))
    }
}

/// The time limit of [`HealthTable::check_with`]. It is long, so that a check's own time limit
/// normally expires first.
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum number of characters of an error that become a reason. These fit in its 1,024 bytes.
const ERROR_CHARS_MAX: usize = 256;

const SERVICE_PREFIX: &str = "service:";

/// Returns the target under which to report on one service, if one backend name represents several
/// services. A [`Fleet`](super::Fleet) does not treat such a target as a backend.
///
/// # Examples
/// ```
/// let address = ([10, 0, 0, 1], 5432).into();
/// let target = phalanx::lb::external::service_target("replica", address);
/// assert_eq!(target, "service:replica/10.0.0.1:5432");
/// ```
#[must_use]
pub fn service_target(pool: &str, address: SocketAddr) -> String {
    format!("{SERVICE_PREFIX}{pool}/{address}")
}

pub(super) fn is_service_target(target: &str) -> bool {
    let Some(service) = target.strip_prefix(SERVICE_PREFIX) else {
        return false;
    };
    let Some((_pool, address)) = service.rsplit_once('/') else {
        return false;
    };

    address.parse::<SocketAddr>().is_ok()
}

const fn unix_epoch() -> SystemTime {
    SystemTime::UNIX_EPOCH
}

impl Health {
    /// The result of an active check that was made just now.
    #[must_use]
    pub fn new(status: HealthStatus, reason: impl Into<String>) -> Self {
        Self {
            status,
            check: CheckKind::Active,
            consecutive_successes: u32::from(status == HealthStatus::Healthy),
            consecutive_failures: u32::from(status == HealthStatus::Unhealthy),
            last_check: clock::wall_now(),
            reason: reason.into(),
            pool: None,
            address: None,
            is_unreachable: false,
            is_outdated: false,
        }
    }

    /// An active check that passed just now.
    #[must_use]
    pub fn healthy() -> Self {
        Self::new(HealthStatus::Healthy, "")
    }

    /// An active check that failed just now.
    #[must_use]
    pub fn unhealthy(reason: impl Into<String>) -> Self {
        Self::new(HealthStatus::Unhealthy, reason)
    }

    /// The result of an application's check.
    pub(super) fn from_result<T>(result: Result<T, impl fmt::Display>) -> Self {
        match result {
            Ok(_) => Self::healthy(),
            Err(error) => {
                let reason: String = error.to_string().chars().take(ERROR_CHARS_MAX).collect();
                Self::unhealthy(reason)
            }
        }
    }

    pub(super) fn timed_out(limit: Duration) -> Self {
        Self::unhealthy(format!("no answer within {limit:?}"))
    }

    /// Whether two reports are equal apart from their times and counters of consecutive checks.
    fn has_same_result(&self, other: &Self) -> bool {
        self.status == other.status
            && self.check == other.check
            && self.address == other.address
            && self.is_unreachable == other.is_unreachable
            && self.is_outdated == other.is_outdated
            && self.reason == other.reason
            && self.pool == other.pool
    }

    fn has_same_counters(&self, other: &Self) -> bool {
        self.consecutive_successes == other.consecutive_successes
            && self.consecutive_failures == other.consecutive_failures
    }
}

/// One node's report on a target, with its origin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Opinion {
    /// The reporting node.
    pub node: NodeId,
    /// The node's zone.
    pub zone: Option<String>,
    /// The record's version; greater is later.
    pub version: u64,
    /// The report.
    pub health: Health,
    /// The node is gone, or was away and has not checked since. Its last report counts until
    /// other nodes have checked.
    #[serde(default)]
    pub is_past: bool,
}

/// The verdict on a target, and the reports behind it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HealthView {
    /// Whether to use the target: the verdict, unless the table fails open.
    pub status: HealthStatus,
    /// The result of applying the [`HealthRule`] to the reports.
    pub verdict: HealthStatus,
    /// More targets are unhealthy than [`HealthRules::unhealthy_max`] allows: the problem is then
    /// more likely with the checks than with the targets, and an unhealthy one counts as healthy.
    pub fails_open: bool,
    /// The live nodes' reports and the past reports that replace missing checkers, ordered by
    /// node.
    pub opinions: Vec<Opinion>,
    /// A human-readable explanation of the verdict.
    pub reason: String,
}

/// The rule that turns reports into a verdict. `Unknown` reports do not count; if all are
/// `Unknown`, so is the verdict.
#[derive(Clone, Default)]
#[non_exhaustive]
pub enum HealthRule {
    /// Unhealthy if any node says so.
    Any,
    /// Unhealthy if more than half of the nodes with an opinion say so. The default.
    #[default]
    Majority,
    /// Unhealthy if at least the given number of nodes say so. A target with fewer checkers is
    /// never unhealthy.
    AtLeast(usize),
    /// Unhealthy if at least this share of the nodes with an opinion says so.
    Fraction(f64),
    /// The latest report decides, by version and then by node id.
    Latest,
    /// A custom function of the target's name and its reports. It must be pure, or nodes will
    /// disagree. It may run under the table's lock, so it must be quick and must not use the table.
    /// A panic makes the verdict `Unknown`.
    Custom(Arc<CustomRule>),
}

/// The function of a [`HealthRule::Custom`].
pub type CustomRule = dyn Fn(&str, &[Opinion]) -> HealthStatus + Send + Sync;

impl fmt::Debug for HealthRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Any => f.write_str("Any"),
            Self::Majority => f.write_str("Majority"),
            Self::AtLeast(count) => write!(f, "AtLeast({count})"),
            Self::Fraction(share) => write!(f, "Fraction({share})"),
            Self::Latest => f.write_str("Latest"),
            Self::Custom(_) => f.write_str("Custom(..)"),
        }
    }
}

/// Settings of a [`HealthTable`]. Use the same on all nodes.
///
/// # Examples
/// ```
/// use phalanx::lb::health::{HealthRule, HealthRules, HealthTable};
/// # fn example(cluster: &phalanx::Cluster) -> Result<(), phalanx::Error> {
/// let mut rules = HealthRules::default();
/// rules.rule = HealthRule::AtLeast(2); // one balancer's own problem excludes no target
/// rules.unhealthy_max = 0.5; // fail open if more than half are unhealthy
/// let table = HealthTable::attach_with(cluster, rules)?;
/// # Ok(())
/// # }
/// # example(&phalanx::Cluster::new(phalanx::Config::default())?)?;
/// # Ok::<(), phalanx::Error>(())
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct HealthRules {
    /// The rule that turns reports into a verdict. Default: [`HealthRule::Majority`].
    pub rule: HealthRule,
    /// Whether each zone checks and evaluates a target for itself, so that a broken path in one
    /// zone does not take the target from the others. With `false`, the reports of all zones make
    /// one verdict. Default: `true`.
    pub per_zone: bool,
    /// The share of targets that may be unhealthy; beyond it, unhealthy ones count as healthy
    /// (Envoy's panic threshold). 1 never fails open. Default: 1.
    pub unhealthy_max: f64,
    /// How many nodes check a target: in each zone, or in the whole cluster without `per_zone`. See
    /// [`HealthTable::should_check`]. Default: 2.
    pub checkers: usize,
    /// Consecutive passed checks before a node reports a target healthy again. A higher value keeps
    /// a flapping target out of use for longer. Default: 1.
    pub rise: u32,
    /// Consecutive failed checks before a node reports a target unhealthy. A higher value tolerates
    /// single failures, but keeps a dead target in use for longer. Default: 1.
    pub fall: u32,
}

impl Default for HealthRules {
    fn default() -> Self {
        Self {
            rule: HealthRule::default(),
            per_zone: true,
            unhealthy_max: 1.0,
            checkers: 2,
            rise: 1,
            fall: 1,
        }
    }
}

impl HealthRules {
    /// Whether nodes of these two zones share their checks and their verdict.
    fn share_checks(&self, zone: Option<&str>, other: Option<&str>) -> bool {
        !self.per_zone || zone == other
    }

    fn check(&self) -> Result<(), Error> {
        match self.rule {
            HealthRule::AtLeast(min) => validate::count("the rule AtLeast", min)?,
            HealthRule::Fraction(share) => validate::share("the rule Fraction", share)?,
            HealthRule::Any | HealthRule::Majority | HealthRule::Latest | HealthRule::Custom(_) => {
            }
        }

        validate::share("unhealthy-max", self.unhealthy_max)?;
        validate::count("checkers", self.checkers)?;
        check_rise_and_fall(self.rise, self.fall)
    }
}

fn check_rise_and_fall(rise: u32, fall: u32) -> Result<(), Error> {
    validate::count("rise", rise as usize)?;
    validate::count("fall", fall as usize)
}

/// Targets that this node is to check from now on.
#[derive(Clone)]
pub(super) struct NewAssignments(pub(super) Arc<[Arc<str>]>);

impl Publishable for NewAssignments {
    fn lagged(_: u64) -> Self {
        Self(Arc::default()) // missed targets are checked at their next interval
    }
}

/// Shared health checks: each node reports its results, and all nodes compute a verdict from them.
///
/// A report replaces the node's earlier one for the same target. When a node dies or leaves, its
/// last report counts until others have checked, for a minute at most, so a restart does not put a
/// dead target back in use. The report of a node that was away yields to current ones until it has
/// checked again. With zones ([`Config::zone`](phalanx_node::Config::zone)), each zone uses its own
/// reports, and falls back to other zones' only if it has none. [`HealthRules::per_zone`] switches
/// that off.
///
/// The verdict does not depend on the order in which reports arrive.
///
/// Clones are cheap. The table is detached when the last clone is dropped. While the cluster is
/// stopped, the table keeps its last view and accepts reports, which are shared after the start.
/// With `sync-health = false` it shows only this node's reports.
///
/// # Examples
/// ```
/// use phalanx::lb::health::{Health, HealthStatus};
/// # fn example(cluster: &phalanx::Cluster) -> Result<(), phalanx::Error> {
/// let table = HealthTable::attach(cluster)?;
/// table.report("10.0.0.7:8080", Health::unhealthy("connection refused"))?;
/// let view = table.status("10.0.0.7:8080");
/// assert_eq!(view.status, HealthStatus::Unhealthy);
/// println!("{}", view.reason); // 1 of 1 say it is unhealthy; lb-1: connection refused
/// # Ok(())
/// # }
/// # use phalanx::lb::health::HealthTable;
/// # example(&phalanx::Cluster::new(phalanx::Config::default())?)?;
/// # Ok::<(), phalanx::Error>(())
/// ```
#[derive(Clone)]
pub struct HealthTable(Arc<Inner>);

struct Inner {
    table: AttachedTable<HealthLogic>,
    evaluator: Arc<HealthEvaluator>,
    assignments: Arc<Subscribers<NewAssignments>>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.assignments.close();
    }
}

impl fmt::Debug for HealthTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HealthTable")
            .field("targets", &self.0.evaluator.targets.load(SeqCst))
            .finish()
    }
}

impl HealthTable {
    /// Attaches a table with the default rules.
    ///
    /// # Errors
    /// [`Error::TableAttached`] if such a table is attached already; [`Error::NoThread`].
    pub fn attach(cluster: &Cluster) -> Result<Self, Error> {
        Self::attach_with(cluster, HealthRules::default())
    }

    /// Attaches a table with custom rules.
    ///
    /// # Errors
    /// [`Error::InvalidReport`] if a rule is out of range; any error of [`attach`](Self::attach).
    pub fn attach_with(cluster: &Cluster, rules: HealthRules) -> Result<Self, Error> {
        let (logic, make_handle) = Self::build_logic(cluster, rules)?;
        let table = AttachedTable::attach(cluster, logic, check_record)?;
        Ok(make_handle(table))
    }

    /// Returns the table's logic, and a function that builds the handle once the logic is attached.
    pub(super) fn build_logic(
        cluster: &Cluster,
        rules: HealthRules,
    ) -> Result<(HealthLogic, impl FnOnce(AttachedTable<HealthLogic>) -> Self), Error> {
        rules.check()?;

        let threads = Arc::clone(cluster.driver().threads());
        let assignments = Arc::new(Subscribers::new(threads));
        let subscribers = Arc::clone(&assignments);
        let publish_assignments = Box::new(move |targets: Vec<_>| {
            subscribers.publish(NewAssignments(targets.into()));
        });

        let logic = HealthLogic::new(rules, cluster.node_id(), publish_assignments);
        let evaluator = Arc::clone(logic.evaluator());
        let make_handle = |table| Self::from_parts(table, evaluator, assignments);

        Ok((logic, make_handle))
    }

    fn from_parts(
        table: AttachedTable<HealthLogic>,
        evaluator: Arc<HealthEvaluator>,
        assignments: Arc<Subscribers<NewAssignments>>,
    ) -> Self {
        Self(Arc::new(Inner {
            table,
            evaluator,
            assignments,
        }))
    }

    /// Reports the result of a check; call it after every check. A new status replaces this node's
    /// previous report after [`HealthRules::rise`] or [`fall`](HealthRules::fall) consecutive
    /// checks. An unchanged result is not written, and does not update [`Health::last_check`]. A
    /// different reason counts as a change. So keep durations and other changing text out of the
    /// reason, or every check is written.
    ///
    /// # Errors
    /// [`Error::InvalidKey`] unless the target's name has 1 to 512 bytes; [`Error::InvalidReport`]
    /// if the reason has more than 1,024.
    pub fn report(&self, target: impl AsRef<str>, health: Health) -> Result<(), Error> {
        let HealthRules { rise, fall, .. } = self.0.evaluator.rules;
        self.report_after(target, health, rise, fall)
    }

    /// Like [`report`](Self::report), with a rise and a fall for this target.
    ///
    /// # Errors
    /// Any error of [`report`](Self::report); [`Error::InvalidReport`] if `rise` or `fall` is 0.
    pub fn report_after(
        &self,
        target: impl AsRef<str>,
        health: Health,
        rise: u32,
        fall: u32,
    ) -> Result<(), Error> {
        validate::key(target.as_ref())?;
        validate::text("the reason", &health.reason)?;
        validate::text("the pool", health.pool.as_deref().unwrap_or_default())?;
        check_rise_and_fall(rise, fall)?;

        let required_checks = if health.status == HealthStatus::Healthy {
            rise
        } else {
            fall
        };

        self.0.table.update(|logic, _, changes| {
            logic.report(target.as_ref(), health, required_checks, changes);
        });
        Ok(())
    }

    /// Withdraws this node's report, for example when the target is retired. Returns whether there
    /// was one.
    pub fn withdraw(&self, target: impl AsRef<str>) -> bool {
        self.0
            .table
            .update(|logic, _, changes| logic.withdraw(target.as_ref(), changes))
    }

    /// Returns the verdict on a target; `Unknown` if there are no reports.
    #[must_use]
    pub fn status(&self, target: impl AsRef<str>) -> HealthView {
        let view = self.0.table.views().get(target.as_ref());
        self.0.evaluator.visible_view(view.as_deref())
    }

    /// Returns `false` if the target is known to be unhealthy. This does not take the table's lock,
    /// so it can be called for each request.
    #[must_use]
    pub fn is_usable(&self, target: impl AsRef<str>) -> bool {
        let views = self.0.table.views();
        let is_down = views.with_view(target.as_ref(), has_unhealthy_verdict);
        !is_down || self.0.evaluator.fails_open()
    }

    /// Returns this node's own report. After the node was declared dead, or restarted after a stop
    /// of 5 s or more, this is `None` until it has checked again.
    #[must_use]
    pub fn reported(&self, target: impl AsRef<str>) -> Option<Health> {
        self.0
            .table
            .with_state(|logic| logic.reported(target.as_ref()).cloned())
    }

    /// Returns the verdicts on all known targets.
    #[must_use]
    pub fn all(&self) -> BTreeMap<String, HealthView> {
        let views = self.0.table.views().all().into_iter();
        views
            .map(|(target, view)| (target, self.0.evaluator.visible_view(Some(&view))))
            .collect()
    }

    /// Returns whether this node should check a target now. Call it before every check of every
    /// target.
    ///
    /// Rendezvous hashing ranks the nodes that have the target, and the first
    /// [`HealthRules::checkers`] of them check it. By default each zone has its own checkers.
    ///
    /// Calling this shows that the node has the target. If higher-ranked nodes do not report within
    /// 5 to 10 s, this node takes over. Its report is withdrawn once others check in its place, or
    /// when the calls stop for three intervals and at least a minute. With a
    /// [`Fleet`](super::Fleet), a node also checks every backend of a pool that the verdicts would
    /// take below its [floor](super::FloorRules).
    ///
    /// # Examples
    /// ```
    /// use phalanx::lb::health::{Health, HealthTable};
    /// # fn example(health: &HealthTable) -> Result<(), phalanx::Error> {
    /// if health.should_check("web-1") {
    ///     health.report("web-1", Health::unhealthy("connection refused"))?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn should_check(&self, target: impl AsRef<str>) -> bool {
        self.0
            .table
            .update(|logic, now, changes| logic.should_check(target.as_ref(), now, changes))
    }

    /// Runs `check` if it is assigned to this node, and reports the result: healthy for `Ok`,
    /// otherwise unhealthy with the error as the reason. If it is not assigned to this node,
    /// `check` is dropped without being polled. Call it at every interval for every target, like
    /// [`should_check`](Self::should_check).
    ///
    /// A check that has not ended after 30 s is dropped, and has failed. This time limit applies
    /// only if the node is running, or the caller is on a tokio runtime.
    ///
    /// # Errors
    /// Any error of [`report`](Self::report).
    ///
    /// # Examples
    /// ```
    /// # use phalanx::lb::health::HealthTable;
    /// # async fn example(health: &HealthTable) -> Result<(), phalanx::Error> {
    /// health.check_with("web-1", tokio::net::TcpStream::connect("10.0.0.1:80")).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn check_with<T, E: fmt::Display>(
        &self,
        target: impl AsRef<str>,
        check: impl Future<Output = Result<T, E>>,
    ) -> Result<(), Error> {
        let target = target.as_ref();
        if !self.should_check(target) {
            return Ok(());
        }

        let timer = Driver::timer(self.0.table.driver().as_deref(), CHECK_TIMEOUT);
        let health = tokio::select! {
            biased;
            result = check => Health::from_result(result),
            () = timer => Health::timed_out(CHECK_TIMEOUT),
        };

        self.report(target, health)
    }

    /// The nodes that should check a target, if they have it: the first ones by rendezvous hashing,
    /// by default of each zone.
    #[must_use]
    pub fn checkers(&self, target: impl AsRef<str>) -> BTreeSet<NodeId> {
        self.0
            .table
            .with_state(|logic| logic.checkers(target.as_ref()))
    }

    /// Calls `callback` with a target's name when this node becomes its checker, or must check it
    /// again after an absence. Checking immediately shortens the time for which the fleet relies on
    /// an old report. Only covers targets for which [`should_check`](Self::should_check) was
    /// called.
    ///
    /// # Examples
    /// ```
    /// # fn example(health: &phalanx::lb::health::HealthTable) {
    /// let (due, checks) = std::sync::mpsc::channel();
    /// health.on_turn(move |target| _ = due.send(target.to_owned()));
    /// // The thread that checks waits for `checks`, and for the next interval at most.
    /// # drop(checks);
    /// # }
    /// ```
    pub fn on_turn(&self, callback: impl Fn(&str) + Send + Sync + 'static) -> Subscription {
        let assignments = &self.0.assignments;
        assignments.subscribe(Box::new(move |NewAssignments(targets): &NewAssignments| {
            for target in targets.iter() {
                callback(target);
            }
        }))
    }

    /// Calls `callback` with every change of a verdict or its reports, in order, on a dedicated
    /// thread. Failing open affects all targets together and is not delivered;
    /// [`status`](Self::status) shows it.
    pub fn on_change(
        &self,
        callback: impl Fn(&Change<HealthView>) + Send + Sync + 'static,
    ) -> Subscription {
        self.0.table.subscribe(callback)
    }

    /// Returns a stream of all future changes.
    pub fn changes(&self) -> ChangeStream<HealthView> {
        self.0.table.changes()
    }

    /// The number of other nodes' values that were skipped as unreadable.
    #[must_use]
    pub fn unreadable(&self) -> u64 {
        self.0.table.with_state(TableLogic::unreadable)
    }

    pub(super) fn assignments(&self) -> SubscriberStream<NewAssignments> {
        let accept_all = |_: &NewAssignments| true;
        self.0.assignments.stream(accept_all)
    }

    pub(super) fn evaluator(&self) -> &Arc<HealthEvaluator> {
        &self.0.evaluator
    }
}

fn has_unhealthy_verdict(view: Option<&HealthView>) -> bool {
    view.is_some_and(|view| view.verdict == HealthStatus::Unhealthy)
}

/// Refuses a local write that the table could not read.
pub(super) fn check_record(state_type: &StateType, key: &str, value: &Value) -> Result<(), Error> {
    let expected =
        r#"{"status":"healthy"}, "unhealthy" or "unknown", as phalanx::lb::Health has it"#;
    read_strictly(value)
        .map_err(|cause| record_check::unreadable_error(state_type, key, &cause, expected))
}

/// Decodes a report, and refuses an unrecognised status. Tables read such a status as `Unknown`,
/// but in a local write it is a typo.
fn read_strictly(value: &Value) -> Result<(), Error> {
    #[derive(Deserialize)]
    struct RawStatus {
        status: String,
    }

    let health = decode::<Health>(value)?;
    let RawStatus { status } = decode(value)?;

    if health.status == HealthStatus::Unknown && status != "unknown" {
        return Err(Error::Decode {
            source: format!("there is no status {status:?}").into(),
        });
    }
    Ok(())
}
