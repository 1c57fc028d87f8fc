//! Tests an order against the floors of all balancers. Their records suffice for listed backends. A
//! node is queried only if its record is not enough to decide, or would refuse the order: the
//! record may be half a second old.
//!
//! A pool's *margin* compares the backends that would remain after an order with the pool's floor.
//!
//! A node's *record* is its `BalancerRecord`. A backend is *idle* if it does not work, although no
//! order excludes it. A change's *losses* are the backends that it excludes or removes, and its
//! *gains* are those that it adds. A *selector* is a name, `pool/name`, host or address by which a
//! command refers to servers. The *steering* decides which backends take requests at this node, and
//! a backend's *row* holds that decision.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use phalanx_node::Cluster;
use phalanx_proto::{DirectFault, Error, NodeId, NodeStatus, util::small_map::SmallMap};

use super::Fleet;
use super::all_records::{BalancerRecords, MemberRecord};
use super::own_record::BalancerRecord;
use super::peer_queries::{FLOOR_CHANNEL, SERVERS_CHANNEL};
use crate::lb::steering::{BackendCounts, ExcludedBackend, StateInPool, pools_of};
use crate::lb::{
    BackendState, FloorRules, PoolMargin, backends::EntryWrite, drain::balancer_report::PoolServer,
    health::HealthStatus,
};

/// The timeout for a live node's answer, in addition to the round trips. A loaded machine must not
/// cause a refusal.
const ALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for a suspected node, which is unlikely to answer.
const SUSPECT_TIMEOUT: Duration = Duration::from_millis(250);
/// The round trips of a query. A node without a connection needs two handshakes first:
/// that of QUIC, and that of the cluster protocol.
const ROUND_TRIPS: u32 = 4;

/// The effect of an order on the pools.
#[derive(Default)]
pub(crate) struct PoolChange {
    /// The backends that are to take no requests.
    pub(crate) excluded: Vec<ExcludedBackend>,
    /// The backends that leave a pool of the shared list. A balancer's own configuration may keep
    /// them there.
    pub(crate) removed: Vec<ExcludedBackend>,
    /// The backends that join a pool of the shared list, each with that pool.
    pub(crate) added: Vec<(String, String)>,
    /// The order's own floors, which apply beside those of the balancers.
    pub(crate) floors: FloorRules,
}

impl PoolChange {
    /// The effect of writes to the list. With `is_replaced`, a backend that gets another address
    /// counts as removed and added again; otherwise it remains in its pools.
    pub(crate) fn from_writes(writes: &[EntryWrite], is_replaced: bool) -> Self {
        let mut change = Self::default();
        for write in writes {
            let EntryWrite { name, old, new, .. } = write;
            if write.disables() {
                let in_all_pools = None;
                change.excluded.push((name.clone(), in_all_pools));
                continue;
            }

            let mut retained_pools = &old.served_pools() & &new.served_pools();
            if is_replaced && old.entry.address != new.entry.address {
                retained_pools.clear();
            }

            for pool in old.served_pools().difference(&retained_pools) {
                change.removed.push((name.clone(), Some((*pool).into())));
            }
            for pool in new.served_pools().difference(&retained_pools) {
                change.added.push((name.clone(), (*pool).into()));
            }
        }

        change
    }

    /// The backends that are excluded or removed.
    pub(crate) fn losses(&self) -> impl Iterator<Item = &ExcludedBackend> {
        self.excluded.iter().chain(&self.removed)
    }
}

/// The answers of other nodes on the margins after one change. A check of that change does not
/// query these nodes again.
#[derive(Default)]
pub(crate) struct FloorAnswers {
    excluded: BTreeSet<ExcludedBackend>,
    removed: BTreeSet<ExcludedBackend>,
    by_node: SmallMap<NodeId, Result<Vec<PoolMargin>, Error>>,
}

impl FloorAnswers {
    /// Drops the answers if they concern another change.
    fn reset_unless_for(&mut self, change: &PoolChange) {
        let excluded = change.excluded.iter().cloned().collect();
        let removed = change.removed.iter().cloned().collect();
        if self.excluded != excluded || self.removed != removed {
            *self = Self {
                excluded,
                removed,
                by_node: SmallMap::new(),
            };
        }
    }
}

/// The listed backends of each pool that an order affects, by pool and by name.
type ListedPools = BTreeMap<String, BTreeMap<String, ListedBackend>>;

struct ListedBackend {
    /// The backend's state before the order.
    state: StateInPool,
    /// The order takes the backend out of this pool.
    is_excluded: bool,
}

impl Fleet {
    /// The tightest margin of each pool after an order, and the live nodes whose answer is missing.
    pub(crate) async fn margins_everywhere(
        &self,
        cluster: &Cluster,
        change: &PoolChange,
        mut answers: FloorAnswers,
    ) -> (Vec<PoolMargin>, BTreeSet<NodeId>) {
        let has_losses = change.losses().next().is_some();
        if !has_losses {
            return (Vec::new(), BTreeSet::new());
        }

        let mut by_node = self
            .compute_or_query_margins(cluster, change, &mut answers)
            .await;
        let (queried_margins, mut unresponsive_nodes) = partition_answers(answers.by_node);
        unresponsive_nodes.retain(|node| !by_node.contains_key(node));
        by_node.extend(queried_margins);

        let mut margins: Vec<PoolMargin> = by_node.into_values().flatten().collect();
        if self.has_no_balancer() {
            // The floor of this node's settings applies only to a pool that no balancer has.
            let mut local_margins = self.margins_of(&change.excluded, &change.removed);
            for margin in &margins {
                local_margins.retain(|local| local.pool != margin.pool);
            }
            margins.extend(local_margins);
        } else {
            margins.extend(self.margins_at_balancers(&change.excluded, &change.removed));
        }

        let gains = self.pool_gains(change);
        for margin in &mut margins {
            // The order may demand a higher floor than the balancers have.
            margin.raise_floor(change.floors.for_orders(&margin.pool));
        }

        let margins = margins
            .into_iter()
            .map(|margin| with_gains(margin, &gains))
            .collect();

        (tightest_per_pool(margins), unresponsive_nodes)
    }

    /// Returns the margins that the nodes' records give. Queries the nodes whose records do not
    /// suffice, unless they are in `answers`, and adds them there. Answers on another change are
    /// dropped first.
    pub(crate) async fn compute_or_query_margins(
        &self,
        cluster: &Cluster,
        change: &PoolChange,
        answers: &mut FloorAnswers,
    ) -> SmallMap<NodeId, Vec<PoolMargin>> {
        answers.reset_unless_for(change);
        let records = BalancerRecords::collect(cluster, self);
        let listed_pools = self.listed_pools(change);
        let gains = self.pool_gains(change);

        let mut by_node = SmallMap::new();
        for (node, record) in records.current() {
            if *node == cluster.node_id() {
                continue;
            }

            if !record.has_balancer {
                by_node.insert(node.clone(), Vec::new());
            } else if self.record_suffices(record, change) {
                by_node.insert(node.clone(), record.margins(&listed_pools));
            }
        }

        let nodes_to_query = records.nodes_with_timeouts(|peer| {
            let node = &peer.info.node_id;
            if *node == cluster.node_id() || answers.by_node.contains_key(node) {
                return false;
            }

            // A record may be outdated, so its node must confirm a refusal.
            let record_margins = by_node.get(node);
            record_margins.is_none_or(|margins| crosses_any_floor(margins, &gains))
        });

        let query = (&change.excluded, &change.removed);
        let new_answers = self.query_each(FLOOR_CHANNEL, &query, nodes_to_query).await;
        answers.by_node.extend(new_answers);

        by_node
    }

    /// Whether a node's record is enough to compute its margins after a change.
    fn record_suffices(&self, record: &BalancerRecord, change: &PoolChange) -> bool {
        change
            .losses()
            .all(|(name, _)| self.is_listed(name) && record.fully_describes(name))
    }

    /// The servers that these selectors match at any balancer, with all others of the same names.
    /// Also returns the nodes that may have further ones, and have not answered although they are
    /// alive and can be queried.
    pub(crate) async fn servers_everywhere(
        &self,
        cluster: &Cluster,
        selectors: &[String],
    ) -> (BTreeSet<PoolServer>, BTreeSet<NodeId>) {
        let records = BalancerRecords::collect(cluster, self);
        let are_listed = selectors.iter().all(|selector| self.is_listed(selector));
        let nodes = self.nodes_to_query_for_servers(cluster, &records, selectors);

        let results = self.query_each(SERVERS_CHANNEL, &selectors, nodes).await;
        let (answers, mut unresponsive_nodes) = partition_answers::<Vec<PoolServer>>(results);
        unresponsive_nodes.retain(|node| {
            let member = &records.0[node];
            let may_differ = member
                .current_record()
                .is_none_or(|record| record.has_own_servers);
            let is_directly_reachable = member.info.reached_through.is_none();

            // Only servers that are not on the shared list can be missing from the result.
            let may_have_more_servers = !are_listed && may_differ;
            if !may_have_more_servers {
                return false;
            }

            is_directly_reachable && cluster.is_alive(node)
        });

        let local_servers = self.matching_local_servers(selectors);

        // Servers that differ only in their use are one machine.
        let servers = answers
            .into_values()
            .flatten()
            .chain(local_servers)
            .map(|server| PoolServer {
                weight: None,
                is_backup: false,
                ..server
            });
        (servers.collect(), unresponsive_nodes)
    }

    /// Whether the search for these selectors' servers needs a query to another node.
    pub(crate) fn must_query_for_servers(&self, cluster: &Cluster, selectors: &[String]) -> bool {
        let records = BalancerRecords::collect(cluster, self);
        let nodes = self.nodes_to_query_for_servers(cluster, &records, selectors);
        !nodes.is_empty()
    }

    fn nodes_to_query_for_servers(
        &self,
        cluster: &Cluster,
        records: &BalancerRecords,
        selectors: &[String],
    ) -> Vec<(NodeId, Duration)> {
        let are_listed = selectors.iter().all(|selector| self.is_listed(selector));

        records.nodes_with_timeouts(|peer| {
            if peer.info.node_id == cluster.node_id() {
                return false;
            }
            let Some(record) = peer.current_record() else {
                return true;
            };

            if !record.has_balancer {
                return false;
            }

            let record_suffices =
                are_listed && selectors.iter().all(|name| record.fully_describes(name));
            !record_suffices
        })
    }

    fn is_listed(&self, name: &str) -> bool {
        let entry = self.0.backends.get(name);
        entry.is_some_and(|entry| entry.address.is_some())
    }

    /// Collects the pools that a change affects from this node's list and orders, which include the
    /// orders that were just given.
    fn listed_pools(&self, change: &PoolChange) -> ListedPools {
        let mut losses = BTreeSet::new();
        for (name, only_pool) in change.losses() {
            let entry = self.0.backends.get(name).unwrap_or_default();
            for pool in pools_of(&entry) {
                if only_pool.as_ref().is_none_or(|only_pool| only_pool == pool) {
                    losses.insert((pool.to_owned(), name.clone()));
                }
            }
        }

        let mut listed_pools: ListedPools = losses
            .iter()
            .map(|(pool, _)| (pool.clone(), BTreeMap::new()))
            .collect();

        self.0.with_state(|fleet_state| {
            for (name, listing) in fleet_state.list.listings() {
                // Without an address, no balancer has the backend.
                if listing.entry.address.is_none() {
                    continue;
                }

                for pool in pools_of(&listing.entry) {
                    let Some(members) = listed_pools.get_mut(pool) else {
                        continue;
                    };

                    let row = fleet_state.row(name);
                    let state = if listing.is_disabled() || row.drain.is_some() {
                        StateInPool::ExcludedByOrder
                    } else if row.decision.is_first_check_pending {
                        StateInPool::Idle
                    } else {
                        StateInPool::Working
                    };

                    let is_excluded = state != StateInPool::ExcludedByOrder
                        && losses.contains(&(pool.into(), name.into()));
                    members.insert(name.into(), ListedBackend { state, is_excluded });
                }
            }
        });

        listed_pools
    }

    /// The number of backends that each pool gains and that work immediately. In a pool with
    /// checks, a new backend must pass one first.
    fn pool_gains<'a>(&self, change: &'a PoolChange) -> SmallMap<&'a str, usize> {
        let removed: BTreeSet<_> = change
            .removed
            .iter()
            .map(|(name, pool)| (name, pool.as_ref()))
            .collect();

        let mut gains = SmallMap::new();
        for (name, pool) in &change.added {
            let view = self.peek(name);
            // A backend that is removed and added again has a new address, which no check has
            // passed.
            let is_replaced = removed.contains(&(name, Some(pool)));
            let has_passed_check = view.health.verdict == HealthStatus::Healthy && !is_replaced;
            let needs_no_more_checks =
                has_passed_check || !self.0.with_steering(|steering| steering.is_checked(pool));
            let is_usable = matches!(view.state, BackendState::Ready | BackendState::Disabled);
            let can_take_requests = is_usable && view.drain.is_none();

            if needs_no_more_checks && can_take_requests {
                *gains.entry(pool.as_str()).or_default() += 1;
            }
        }

        gains
    }
}

impl BalancerRecord {
    /// The margins at this record's node, for each pool that loses backends there.
    fn margins(&self, listed_pools: &ListedPools) -> Vec<PoolMargin> {
        let Some(exceptions) = &self.exceptions else {
            return Vec::new();
        };

        let mut margins = Vec::new();
        for (pool, members) in listed_pools {
            if self.missing_pools.contains(pool) {
                continue;
            }

            let idle_backends = exceptions.idle.get(pool);
            let mut pool_counts = exceptions.unlisted.get(pool).copied().unwrap_or_default();
            let mut excluded = BackendCounts::default();

            for (name, backend) in members {
                let is_idle = backend.state == StateInPool::Working
                    && idle_backends.is_some_and(|idle_backends| idle_backends.contains(name));
                let state = if is_idle {
                    StateInPool::Idle
                } else {
                    backend.state
                };

                let backend_count = 1;
                pool_counts.add(state, backend_count);
                if backend.is_excluded {
                    excluded.add(state, backend_count);
                }
            }

            let loses_backends = excluded != BackendCounts::default();
            if loses_backends {
                margins.push(pool_counts.margin(pool, self.pool_floor(pool), excluded));
            }
        }

        margins
    }
}

impl BalancerRecords {
    /// The live nodes that `must_query` selects, each with the timeout for its answer.
    fn nodes_with_timeouts(
        &self,
        must_query: impl Fn(&MemberRecord) -> bool,
    ) -> Vec<(NodeId, Duration)> {
        let max_rtt = self
            .live()
            .filter_map(|peer| peer.info.rtt)
            .max()
            .unwrap_or_default();

        let mut nodes = Vec::new();
        for peer in self.live().filter(|peer| must_query(peer)) {
            let base_timeout = if peer.info.status == NodeStatus::Alive {
                ALIVE_TIMEOUT
            } else {
                SUSPECT_TIMEOUT
            };
            let timeout = base_timeout + max_rtt * ROUND_TRIPS;
            nodes.push((peer.info.node_id.clone(), timeout));
        }

        nodes
    }
}

/// Separates the answers from the nodes that gave none.
fn partition_answers<A>(
    results: impl IntoIterator<Item = (NodeId, Result<A, Error>)>,
) -> (BTreeMap<NodeId, A>, BTreeSet<NodeId>) {
    let mut answers = BTreeMap::new();
    let mut unresponsive_nodes = BTreeSet::new();

    for (node, result) in results {
        match result {
            Ok(answer) => {
                answers.insert(node, answer);
            }
            // The node has no fleet, or is of a release without floors.
            Err(Error::Direct {
                fault: DirectFault::NoHandler,
                ..
            }) => {}
            Err(_) => {
                unresponsive_nodes.insert(node);
            }
        }
    }

    (answers, unresponsive_nodes)
}

fn crosses_any_floor(margins: &[PoolMargin], gains: &SmallMap<&str, usize>) -> bool {
    margins
        .iter()
        .any(|margin| with_gains(margin.clone(), gains).crosses_floor)
}

/// Adds the backends that a margin's pool gains.
fn with_gains(mut margin: PoolMargin, gains: &SmallMap<&str, usize>) -> PoolMargin {
    if let Some(gain) = gains.get(margin.pool.as_str()) {
        margin.remaining = margin.remaining.saturating_add(*gain);
        let is_still_below_floor = margin.remaining < margin.floor;
        margin.crosses_floor = margin.crosses_floor && is_still_below_floor;
        margin.is_last = false;
    }

    margin
}

/// Keeps only the tightest margin of each pool.
fn tightest_per_pool(mut margins: Vec<PoolMargin>) -> Vec<PoolMargin> {
    // A margin is tighter if it crosses its floor, and then if it loses the last backend. Ties go
    // to the higher floor, and then to fewer remaining backends.
    margins.sort_by_key(|margin| {
        let fewest = Reverse(margin.remaining);
        (margin.crosses_floor, margin.is_last, margin.floor, fewest)
    });

    // The tightest margin of a pool comes last, and replaces the others.
    let by_pool: SmallMap<_, _> = margins
        .into_iter()
        .map(|margin| (margin.pool.clone(), margin))
        .collect();
    by_pool.into_values().collect()
}
