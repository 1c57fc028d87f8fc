//! Shared connection tracking: each flow has one owner, and passes to another node when the owner
//! dies.
//!
//! This is for balancers that forward packets. A [`Conntrack`] is attached alone, and needs no
//! fleet.
//!
//! | to | use |
//! |---|---|
//! | track a new connection | [`Conntrack::insert`] with a [`FlowKey`] and a [`Flow`] |
//! | keep it from expiring | [`Conntrack::seen`] |
//! | find the backend of a connection that began at another node | [`Conntrack::lookup`] |
//! | learn which connections this node takes over or gives up | [`Conntrack::on_handover`] |

// `flow` encodes flows, `ownership` decides owners, `shards` stores entries and `work` schedules
// them.

mod flow;
mod ownership;
mod shards;
mod work;

use std::{fmt, sync::Arc, time::Duration};

use serde::{Deserialize, Serialize};

pub(crate) use self::flow::Claim;
pub use self::flow::{Flow, FlowKey, FlowProtocol};
pub(crate) use self::ownership::Flows;
use self::shards::SHARDS;
use super::{Change, ChangeStream, record_check, table::AttachedTable, validate};
use crate::driver::{Publishable, Subscribers};
use crate::{Cluster, Error, NodeId, StateType, Subscription, Value, util::clock};

/// How a [`Conntrack`] shares flows.
///
/// # Examples
/// ```
/// use std::time::Duration;
/// use phalanx::lb::conntrack::{Conntrack, ConntrackRules};
/// # fn example(cluster: &phalanx::Cluster) -> Result<(), phalanx::Error> {
/// let mut rules = ConntrackRules::default();
/// rules.ttl = Duration::from_secs(300); // clients may be silent for so long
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
    /// A flow without packets for this long expires on every node. A value below the clients' idle
    /// time loses flows; a higher one keeps dead flows for longer. Default: 60 s.
    pub ttl: Duration,
    /// Younger flows are not shared: they cost other nodes nothing, but are lost with their node.
    /// Default: 1 s.
    pub min_age: Duration,
    /// A flow with this many packets is shared whatever its age. Default: 8.
    pub min_packets: u64,
    /// The most flows that the table tracks per other node; further ones are skipped and counted.
    /// Their records are still stored and replicated. Default: 262,144.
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
    fn check(self) -> Result<(), Error> {
        validate::period("the time to live", self.ttl)?;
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
    /// The node that carries the flow.
    pub owner: NodeId,
    /// How often it has passed from one node to another.
    pub generation: u32,
    /// This node carries it.
    pub is_own: bool,
    /// The owner is dead, has left or is unreachable, and no node has taken over yet.
    pub is_orphaned: bool,
}

/// Statistics of a [`Conntrack`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ConntrackStats {
    /// Flows that this node carries.
    pub own: usize,
    /// Flows that others carry.
    pub shadows: usize,
    /// Claims this node wrote or removed.
    pub written: u64,
    /// Flows this node took over from dead nodes.
    pub promoted: u64,
    /// Flows that this node gave up because another node had taken them over.
    pub yielded: u64,
    /// Claims left out since their node has more than [`ConntrackRules::max_per_source`].
    pub over_cap: u64,
    /// Values that could not be read.
    pub unreadable: u64,
}

/// A change of ownership, as delivered by [`Conntrack::on_handover`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Handover {
    /// This node now carries the flow. The previous owner is gone, or was this node before its
    /// process restarted.
    Taken {
        /// The flow as the previous owner last shared it.
        flow: Flow,
    },
    /// This node has given up the flow.
    Yielded {
        /// The node that now carries the flow, or has ended it.
        to: NodeId,
    },
}

#[derive(Clone)]
enum Handovers {
    Flows(Arc<[(FlowKey, Handover)]>),
    Lagged(u64),
}

impl Publishable for Handovers {
    fn lagged(missed: u64) -> Self {
        Self::Lagged(missed)
    }
}

/// Shared connection tracking: a flow survives the balancer that carries it.
///
/// The node that inserts a flow owns it. Once the flow is old or busy enough, other nodes get a
/// shadow copy with a time to live, refreshed while packets arrive. When the owner is declared dead
/// or leaves, each flow passes to one survivor, chosen by rendezvous hashing and notified through
/// [`on_handover`](Self::on_handover). If two nodes take over the same flow, one yields and is
/// notified too. A returning owner does not reclaim its flows.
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
/// flows.insert(key, Flow::new(Some("10.0.0.7:8080".parse()?)));
/// flows.seen(&key, 3, 1_800); // three packets more
/// let view = flows.lookup(&key).expect("it was inserted");
/// assert_eq!((view.flow.packets, view.is_own), (3, true));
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
    handovers: Arc<Subscribers<Handovers>>,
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
        rules.check()?;
        let handovers = Arc::new(Subscribers::new(Arc::clone(cluster.driver().threads())));
        let publisher = Arc::clone(&handovers);
        let sink = Box::new(move |flows: Vec<_>| publisher.publish(Handovers::Flows(flows.into())));
        let logic = Flows::new(rules, cluster.node_id(), sink).salted(clock::entropy());
        Ok(Self(Arc::new(Inner {
            table: AttachedTable::attach(cluster, logic, check_record)?,
            handovers,
        })))
    }

    /// Makes this node the owner of a flow. Returns `true` if the flow is new or taken from another
    /// node, and `false` if it only replaced the data of a flow that this node already carries.
    #[expect(
        clippy::must_use_candidate,
        reason = "most callers know that it is new"
    )]
    pub fn insert(&self, key: FlowKey, flow: Flow) -> bool {
        self.0
            .table
            .act(|logic, now, changes| logic.insert(key.plain(), flow, now, changes))
    }

    /// Replaces a flow's data after packets have arrived. It takes the flow over, or returns
    /// `false`, in the same cases as [`seen`](Self::seen).
    #[expect(
        clippy::must_use_candidate,
        reason = "a flow that has passed on needs no update"
    )]
    pub fn update(&self, key: &FlowKey, flow: Flow) -> bool {
        let take = |stored: &mut Flow| stored.replace(flow);
        self.0
            .table
            .act(|logic, now, changes| logic.update(&key.plain(), now, changes, take))
    }

    /// Counts packets of a flow, and takes it over if its owner is suspect or gone. Returns `false`
    /// and does nothing if the flow is unknown or another live node carries it. If its packets now
    /// come here, call [`insert`](Self::insert) to take it over.
    #[expect(
        clippy::must_use_candidate,
        reason = "a flow that has passed on needs no update"
    )]
    pub fn seen(&self, key: &FlowKey, packets: u64, bytes: u64) -> bool {
        let count = |flow: &mut Flow| flow.count_packets(packets, bytes);
        self.0
            .table
            .act(|logic, now, changes| logic.update(&key.plain(), now, changes, count))
    }

    /// Ends a flow. Returns `false` and does nothing if this node does not carry it.
    #[expect(
        clippy::must_use_candidate,
        reason = "a flow that has passed on ends elsewhere"
    )]
    pub fn remove(&self, key: &FlowKey) -> bool {
        self.0
            .table
            .act(|logic, now, changes| logic.remove(&key.plain(), now, changes))
    }

    /// Looks up a flow of any node.
    #[must_use]
    pub fn lookup(&self, key: &FlowKey) -> Option<FlowView> {
        self.0.table.look(|logic| logic.view(&key.plain()))
    }

    /// Copies all known flows, ordered by key, for display and tests. The copy is not an atomic
    /// snapshot.
    #[must_use]
    pub fn all(&self) -> Vec<(FlowKey, FlowView)> {
        let views = |place| self.0.table.look(|logic| logic.views(place));
        let mut all: Vec<_> = (0..SHARDS).flat_map(views).collect();
        all.sort_unstable_by_key(|(key, _)| *key);
        all
    }

    /// Calls `callback` for every flow that this node takes over or yields, in order, on a
    /// dedicated thread. A callback that falls 1,024 batches behind misses some, which is logged;
    /// [`all`](Self::all) still has them.
    ///
    /// A node yields a flow after a double takeover, after another node's [`insert`](Self::insert),
    /// or after it was declared dead. A local `insert` may bring the flow back before the callback
    /// runs. Drop it only if [`lookup`](Self::lookup) does not say `is_own`, under a lock that the
    /// program also holds around its inserts.
    ///
    /// A callback that has a handle of the table keeps it attached until it is
    /// [unsubscribed](Subscription::unsubscribe).
    ///
    /// # Examples
    /// ```
    /// # fn example(flows: &phalanx::lb::conntrack::Conntrack) {
    /// use std::{collections::HashMap, sync::{Arc, Mutex}};
    /// use phalanx::lb::conntrack::Handover;
    /// let path = Arc::new(Mutex::new(HashMap::new())); // what is forwarded here; locked around each `insert`, too
    /// let (table, forwarded) = (flows.clone(), Arc::clone(&path));
    /// flows.on_handover(move |key, handover| {
    ///     let mut path = forwarded.lock().unwrap();
    ///     let is_own = table.lookup(key).is_some_and(|view| view.is_own);
    ///     match handover {
    ///         Handover::Taken { flow } if is_own => _ = path.insert(*key, flow.nat),
    ///         Handover::Yielded { .. } if !is_own => _ = path.remove(key),
    ///         _ => {} // it has changed hands again
    ///     }
    /// });
    /// # }
    /// ```
    pub fn on_handover(
        &self,
        callback: impl Fn(&FlowKey, &Handover) + Send + Sync + 'static,
    ) -> Subscription {
        self.0
            .handovers
            .subscribe(Box::new(move |batch| match batch {
                Handovers::Flows(flows) => {
                    for (key, handover) in flows.as_ref() {
                        callback(key, handover);
                    }
                }
                Handovers::Lagged(missed) => {
                    tracing::warn!(
                        missed,
                        advice = "do less in it, and read the rest with `Conntrack::all`",
                        "a callback for promoted flows is too slow; batches were dropped"
                    );
                }
            }))
    }

    /// Like [`on_handover`](Self::on_handover), for takeovers only. A data path should use
    /// `on_handover`, because this node may have to yield the flow again.
    pub fn on_promote(
        &self,
        callback: impl Fn(&FlowKey, &Flow) + Send + Sync + 'static,
    ) -> Subscription {
        self.on_handover(move |key, handover| {
            if let Handover::Taken { flow } = handover {
                callback(key, flow);
            }
        })
    }

    /// Calls `callback` with every change of a flow, keyed by the flow's text, in order, on a
    /// dedicated thread. This slows down every counted packet, so use it only at low rates or for
    /// debugging.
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
        self.0.table.look(Flows::stats)
    }
}

/// Refuses a local write that the table could not read.
fn check_record(of: &StateType, key: &str, value: &Value) -> Result<(), Error> {
    let expected = "what phalanx::lb::Conntrack writes";
    let read = match FlowKey::from_key(key) {
        Some(_) => Claim::from_value(value).map(drop),
        None => Err(Error::Decode {
            source: "its key is not a flow key".into(),
        }),
    };
    read.map_err(|cause| record_check::refusal(of, key, &cause, expected))
}
