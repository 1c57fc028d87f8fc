//! Shared connection tracking: each flow has one owner, and passes to another node when its packets
//! move there, or the owner dies.

// `flow` encodes flows, `ownership` decides owners, `shards` stores entries and `work` schedules
// them. `leases` counts packets without the table's lock.

mod compact_time;
mod flow;
mod later_fields;
mod leases;
mod ownership;
mod shards;
mod work;

use std::{fmt, net::SocketAddr, sync::Arc, time::Duration};

use phalanx_node::{
    Cluster, Subscription,
    driver::{Publishable, Subscribers, Transition, TransitionListener},
    internals::ClusterInternals,
    util::clock,
};
use phalanx_proto::{
    Error, NodeId,
    types::state::{StateType, Value},
};
use serde::{Deserialize, Serialize};

pub(crate) use self::flow::Claim;
pub use self::{
    flow::{Flow, FlowKey, FlowProtocol},
    ownership::Flows,
};
use self::{leases::FlowLeases, shards::SHARDS};
use super::{Change, ChangeStream, record_check, table::AttachedTable, validate};

/// How a [`Conntrack`] shares flows.
///
/// # Examples
/// ```
/// use std::time::Duration;
/// use phalanx::lb::conntrack::{Conntrack, ConntrackRules};
/// # fn example(cluster: &phalanx::Cluster) -> Result<(), phalanx::Error> {
/// let mut rules = ConntrackRules::default();
/// rules.ttl = Duration::from_secs(300); // the clients' longest idle time
/// rules.max_per_source = 1_000_000;
/// let flows = Conntrack::attach_with(cluster, rules)?;
/// # Ok(())
/// # }
/// # example(&phalanx::Cluster::new(phalanx::Config::default())?)?;
/// # Ok::<(), phalanx::Error>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConntrackRules {
    /// The idle time after which a flow expires on every node. A value below the clients' idle time
    /// loses flows; a higher one keeps dead flows for longer. Default: 60 s.
    pub ttl: Duration,
    /// Younger flows are not shared: they cost other nodes nothing, but are lost with their node.
    /// Default: 1 s.
    pub min_age: Duration,
    /// The number of packets at which a flow is shared whatever its age. Default: 8.
    pub min_packets: u64,
    /// The maximum number of flows that the table tracks per other node; further ones are skipped,
    /// with a warning. Their records are still stored and replicated. Default: 262,144.
    pub max_per_source: usize,
}

impl Default for ConntrackRules {
    fn default() -> Self {
        Self {
            ttl: Duration::from_secs(60),
            min_age: Duration::from_secs(1),
            min_packets: 8,
            max_per_source: 262_144,
        }
    }
}

impl ConntrackRules {
    fn validate(self) -> Result<(), Error> {
        validate::period("the time to live", self.ttl)?;
        if self.min_age > self.ttl {
            validate::period("the minimum age", self.min_age)?;
        }
        validate::count("max-per-source", self.max_per_source)
    }
}

/// A flow and its owner.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FlowView {
    /// The flow's data. It is current at the owner; other nodes have the copy that the owner last
    /// shared.
    pub flow: Flow,
    /// The node that owns the flow.
    pub owner: NodeId,
    /// The number of times that the flow has passed from one node to another.
    pub generation: u32,
    /// This node owns the flow.
    pub is_own: bool,
    /// The owner is dead, has left or is unreachable, and no node has taken over yet.
    pub is_orphaned: bool,
}

/// Statistics of a [`Conntrack`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ConntrackStats {
    /// Flows that this node owns.
    pub own: usize,
    /// Flows that other nodes own, and of which this node has a shadow copy.
    pub shadows: usize,
    /// Claims (records of a flow and its owner) that this node wrote or removed.
    pub written: u64,
    /// Flows this node took over from dead nodes.
    pub promoted: u64,
    /// Flows that this node gave up because another node had taken them over.
    pub yielded: u64,
    /// Claims that were skipped because their node has more than
    /// [`ConntrackRules::max_per_source`].
    pub over_cap: u64,
    /// Values that could not be read.
    pub unreadable: u64,
}

/// A change of ownership, as delivered by [`Conntrack::on_handover`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Handover {
    /// This node now owns the flow. Its packets have come here, or the previous owner is gone,
    /// or was this node before its process restarted.
    Taken {
        /// The flow as the previous owner last shared it.
        flow: Flow,
    },
    /// This node has given up the flow.
    Yielded {
        /// The node that now owns the flow, or has ended it.
        to: NodeId,
    },
    /// This node owned the flow, and it has had no packets for its time to live.
    Expired,
}

#[derive(Clone)]
enum HandoverBatch {
    Flows(Arc<[(FlowKey, Handover)]>),
    Lagged(u64),
}

impl HandoverBatch {
    fn deliver(&self, callback: &impl Fn(&FlowKey, &Handover)) {
        match self {
            Self::Flows(flows) => {
                for (key, handover) in flows.as_ref() {
                    callback(key, handover);
                }
            }
            Self::Lagged(missed) => {
                tracing::warn!(
                    target: "phalanx::lb::conntrack",
                    missed,
                    advice = "do less in it, and read the rest with `Conntrack::all`",
                    "a callback for promoted flows is too slow; batches were dropped"
                );
            }
        }
    }
}

impl Publishable for HandoverBatch {
    fn lagged(missed: u64) -> Self {
        Self::Lagged(missed)
    }
}

/// Shared connection tracking: a flow survives the balancer that owns it.
///
/// The node that inserts a flow owns it. Once the flow is old or busy enough, other nodes get a
/// shadow copy with a time to live, refreshed while packets arrive. When the owner is declared dead
/// or leaves, each flow passes to one survivor, chosen by rendezvous hashing and notified through
/// [`on_handover`](Self::on_handover). If two nodes take over the same flow, one yields and is
/// notified too. From there, [`route`](Self::route) moves the flow to the node that gets its
/// packets.
///
/// A node that stops or hands over to a new process first shares all its flows, however young.
///
/// Flows are sent after all other state, at about 75 bytes each over IPv4. Clones are cheap. The
/// table is detached when the last clone is dropped.
///
/// Flows make up most records by far. If losing them with their node is acceptable, set
/// `sync-conntrack = false` on all nodes.
///
/// # Examples
/// ```
/// use phalanx::lb::conntrack::{Conntrack, Flow, FlowKey};
/// # fn example(cluster: &phalanx::Cluster) -> Result<(), Box<dyn std::error::Error>> {
/// let flows = Conntrack::attach(cluster)?;
/// let key = FlowKey::tcp("198.51.100.9:40000".parse()?, "203.0.113.1:443".parse()?);
/// let backend = "10.0.0.7:8080".parse()?;
/// flows.insert(key, Flow::new(Some(backend)));
/// assert_eq!(flows.route(&key, 1_200), Some(backend)); // a packet of 1,200 bytes
/// let view = flows.lookup(&key).expect("it was inserted");
/// assert_eq!((view.flow.packets, view.is_own), (1, true));
/// flows.remove(&key);
/// # Ok(())
/// # }
/// # example(&phalanx::Cluster::new(phalanx::Config::default())?)?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct Conntrack(Arc<Inner>);

struct Inner {
    table: AttachedTable<Flows>,
    /// The leases, which count the packets of this node's flows without the table's lock.
    leases: Arc<FlowLeases>,
    handovers: Arc<Subscribers<HandoverBatch>>,
}

impl Inner {
    fn on_transition(&self, transition: Transition<'_>) {
        // The node is about to leave or hand over, so this is its last chance to share young flows.
        if transition.ends_run() {
            self.table.update(|logic, now, _| logic.share_all(now));
            self.table.host.flush_all_writes();
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.handovers.close();
    }
}

impl fmt::Debug for Conntrack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let stats = self.stats();
        f.debug_struct("Conntrack")
            .field("own", &stats.own)
            .field("shadows", &stats.shadows)
            .finish()
    }
}

impl Conntrack {
    /// Attaches a table with the default rules.
    ///
    /// # Errors
    /// [`Error::TableAttached`] if such a table is attached already; [`Error::NoThread`].
    pub fn attach(cluster: &Cluster) -> Result<Self, Error> {
        Self::attach_with(cluster, ConntrackRules::default())
    }

    /// Attaches a table with custom rules. All nodes of a cluster should have the same.
    ///
    /// # Errors
    /// [`Error::InvalidReport`] if a rule is out of range; any error of [`attach`](Self::attach).
    pub fn attach_with(cluster: &Cluster, rules: ConntrackRules) -> Result<Self, Error> {
        rules.validate()?;

        let handovers = Arc::new(Subscribers::new(Arc::clone(cluster.driver().threads())));
        let publisher = Arc::clone(&handovers);
        let publish = move |flows: Vec<_>| publisher.publish(HandoverBatch::Flows(flows.into()));
        let sink = Box::new(publish);

        let hash_salt = clock::entropy();
        let logic = Flows::new(rules, cluster.node_id(), sink).with_salt(hash_salt);
        let inner = Arc::new(Inner {
            leases: Arc::clone(&logic.leases),
            table: AttachedTable::attach(cluster, logic, check_record)?,
            handovers,
        });

        let weak_inner = Arc::downgrade(&inner);
        let driver = cluster.driver();
        driver.on_transition(TransitionListener::Conntrack, move |transition| {
            if let Some(inner) = weak_inner.upgrade() {
                inner.on_transition(transition);
            }
        });

        Ok(Self(inner))
    }

    /// Counts a packet of `bytes` bytes, and returns its flow's backend. Returns `None` if the flow
    /// is unknown or has no backend; choose one then, and [`insert`](Self::insert) the flow.
    ///
    /// A flow that gets these calls does not expire, whichever node makes them. This node takes
    /// another node's flow over, but not within a tenth of the time to live after giving it up
    /// itself. So a flow whose packets alternate between two nodes goes back and forth only that
    /// often. Packets that come while another node owns the flow are not counted.
    ///
    /// For a flow that this node owns, this takes no lock that all flows share.
    ///
    /// # Examples
    /// ```
    /// use std::net::SocketAddr;
    /// use phalanx::lb::conntrack::{Conntrack, Flow, FlowKey};
    /// fn backend_for(
    ///     flows: &Conntrack,
    ///     key: FlowKey,
    ///     packet: &[u8],
    ///     choose: fn() -> SocketAddr,
    /// ) -> SocketAddr {
    ///     if let Some(backend) = flows.route(&key, packet.len() as u64) {
    ///         return backend;
    ///     }
    ///
    ///     let backend = choose();
    ///     flows.insert(key, Flow::new(Some(backend)));
    ///     backend
    /// }
    /// ```
    #[must_use]
    pub fn route(&self, key: &FlowKey, bytes: u64) -> Option<SocketAddr> {
        let Inner { table, leases, .. } = &*self.0;
        let _process = table.host.link.process().enter();
        let packets = 1;
        let lease = leases.count_packets(key, packets, bytes, table.host.link.now());
        if let Some(lease) = lease {
            return lease.backend();
        }

        // No lease covers the packet, so it is counted under the table's lock.
        let count_packets = |flow: &mut Flow| flow.count_packets(packets, bytes);
        table.update(|logic, now, changes| {
            logic.route(&key.normalized(), now, changes, count_packets)
        })
    }

    /// Returns the number of flows to a backend, at all nodes. It does not include another node's
    /// flows that are too young to be shared.
    ///
    /// Report this to a drain, and not only this node's flows: those of a node that leaves continue
    /// at another. [`Fleet::count_flows`](super::Fleet::count_flows) does that.
    #[must_use]
    pub fn count(&self, backend: SocketAddr) -> usize {
        self.0.table.with_state(|logic| logic.count(backend))
    }

    /// Makes this node the owner of a flow. Returns `true` if the flow is new or taken from another
    /// node, and `false` if it only replaced the data of a flow that this node already owns.
    #[expect(
        clippy::must_use_candidate,
        reason = "most callers know that it is new"
    )]
    pub fn insert(&self, key: FlowKey, mut flow: Flow) -> bool {
        let key = key.normalized();
        self.0.table.update(|logic, now, changes| {
            // This node is giving another node's flow a new backend. The current owner would take
            // the flow back from a claim whose last packet is old.
            if logic.would_redirect(&key, &flow) {
                flow.last_seen = flow.last_seen.max(clock::wall_now());
            }
            logic.insert(key, flow, now, changes)
        })
    }

    /// Replaces a flow's data after packets have arrived. It takes the flow over if its owner is
    /// suspect or gone, and returns `false` if the flow is unknown or another live node owns it. A
    /// new backend is shared immediately.
    #[expect(
        clippy::must_use_candidate,
        reason = "a flow that has passed on needs no update"
    )]
    pub fn update(&self, key: &FlowKey, flow: Flow) -> bool {
        let table = &self.0.table;
        let replace = |stored: &mut Flow| stored.replace(flow);
        table.update(|logic, now, changes| logic.update(&key.normalized(), now, changes, replace))
    }

    /// Counts packets of a flow, and takes it over as [`route`](Self::route) does. Returns `false`
    /// if the flow is unknown, or another node still owns it.
    #[expect(
        clippy::must_use_candidate,
        reason = "a flow that has passed on needs no update"
    )]
    pub fn seen(&self, key: &FlowKey, packets: u64, bytes: u64) -> bool {
        let Inner { table, leases, .. } = &*self.0;
        let _process = table.host.link.process().enter();
        let lease = leases.count_packets(key, packets, bytes, table.host.link.now());
        if lease.is_some() {
            return true;
        }

        // No lease covers the packets, so they are counted under the table's lock.
        let mut is_counted = false;
        let count_packets = |flow: &mut Flow| {
            flow.count_packets(packets, bytes);
            is_counted = true;
        };
        table.update(|logic, now, changes| {
            logic.route(&key.normalized(), now, changes, count_packets)
        });
        is_counted
    }

    /// Ends a flow. Returns `false` and does nothing if this node neither owns it, nor is about to
    /// take it over after a call of [`route`](Self::route).
    #[expect(
        clippy::must_use_candidate,
        reason = "a flow that has passed on ends elsewhere"
    )]
    pub fn remove(&self, key: &FlowKey) -> bool {
        let table = &self.0.table;
        table.update(|logic, now, changes| logic.remove(&key.normalized(), now, changes))
    }

    /// Looks up a flow of any node.
    #[must_use]
    pub fn lookup(&self, key: &FlowKey) -> Option<FlowView> {
        let table = &self.0.table;
        table.with_state(|logic| logic.view(&key.normalized()))
    }

    /// Copies all known flows, ordered by key, for display and tests. The copy is not an atomic
    /// snapshot.
    #[must_use]
    pub fn all(&self) -> Vec<(FlowKey, FlowView)> {
        let shard_views = |index| self.0.table.with_state(|logic| logic.shard_views(index));
        let mut flows: Vec<_> = (0..SHARDS).flat_map(shard_views).collect();
        flows.sort_unstable_by_key(|(key, _)| *key);
        flows
    }

    /// Calls `callback` for every flow that this node takes over, yields or lets expire, in order,
    /// on a dedicated thread. A callback that falls 1,024 batches behind misses some, which is
    /// logged; [`all`](Self::all) still has them.
    ///
    /// A node yields a flow after a double takeover, after another node's [`insert`](Self::insert)
    /// or [`route`](Self::route), or after it was declared dead. A local `insert` may bring the
    /// flow back before the callback runs. Drop it only if [`lookup`](Self::lookup) does not say
    /// `is_own`, under a lock that the application also holds around its inserts.
    ///
    /// A callback that has a handle of the table keeps it attached until it is
    /// [unsubscribed](Subscription::unsubscribe).
    ///
    /// # Examples
    /// ```
    /// # fn example(flows: &phalanx::lb::conntrack::Conntrack) {
    /// use std::{collections::HashMap, sync::{Arc, Mutex}};
    /// use phalanx::lb::conntrack::Handover;
    ///
    /// // The flows that this node forwards. Hold this lock around each `insert` into `flows`, too.
    /// let forwarded = Arc::new(Mutex::new(HashMap::new()));
    ///
    /// let table = flows.clone();
    /// let forwarded_in_callback = Arc::clone(&forwarded);
    /// flows.on_handover(move |key, handover| {
    ///     let mut forwarded = forwarded_in_callback.lock().unwrap();
    ///     let is_own = table.lookup(key).is_some_and(|view| view.is_own);
    ///
    ///     match handover {
    ///         Handover::Taken { flow } if is_own => {
    ///             forwarded.insert(*key, flow.nat);
    ///         }
    ///         Handover::Yielded { .. } | Handover::Expired if !is_own => {
    ///             forwarded.remove(key);
    ///         }
    ///         _ => {} // the owner has changed again
    ///     }
    /// });
    /// # }
    /// ```
    pub fn on_handover(
        &self,
        callback: impl Fn(&FlowKey, &Handover) + Send + Sync + 'static,
    ) -> Subscription {
        let subscriber = move |batch: &HandoverBatch| batch.deliver(&callback);
        self.0.handovers.subscribe(Box::new(subscriber))
    }

    /// Calls `callback` with every change of a flow, keyed by its [`FlowKey`] as a string, in
    /// order, on a dedicated thread. This slows down every counted packet, so use it only at low
    /// rates or for debugging.
    pub fn on_change(
        &self,
        callback: impl Fn(&Change<FlowView>) + Send + Sync + 'static,
    ) -> Subscription {
        self.0.table.subscribe(callback)
    }

    /// Returns a stream of all future changes.
    pub fn changes(&self) -> ChangeStream<FlowView> {
        self.0.table.changes()
    }

    /// Returns the table's statistics.
    #[must_use]
    pub fn stats(&self) -> ConntrackStats {
        self.0.table.with_state(Flows::stats)
    }
}

/// Refuses a local write that the table could not read.
fn check_record(state_type: &StateType, key: &str, value: &Value) -> Result<(), Error> {
    let expected = "what phalanx::lb::Conntrack writes";
    let result = match FlowKey::from_key(key) {
        Some(_) => Claim::from_value(value).map(drop),
        None => Err(Error::Decode {
            source: "its key is not a flow key".into(),
        }),
    };
    result.map_err(|cause| record_check::unreadable_error(state_type, key, &cause, expected))
}
