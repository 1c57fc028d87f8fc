//! Tests an order against the floors of all balancers. Their records suffice for listed backends. A
//! node is asked only if its record cannot tell, or speaks against the order: it may be half a
//! second old.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::Fleet;
use super::all_records::{BalancerRecords, MemberRecord};
use super::own_record::BalancerRecord;
use super::peer_queries::{FLOOR, MARGINS, SERVERS};
use crate::lb::steering::{BackendCounts, StateInPool, Taken, pools_of};
use crate::lb::{
    BackendState, FloorRules, HealthStatus, PoolMargin, PoolServer, backends::EntryWrite,
};
use crate::{
    Cluster, DirectFault, Error, NodeId, NodeStatus,
    util::{cold::ColdSort as _, small_map::SmallMap},
};

/// The wait for a live node, besides the round trips. A loaded machine must not cause a refusal.
const ALIVE_WITHIN: Duration = Duration::from_secs(2);
/// The wait for a suspected node, which is unlikely to answer.
const SUSPECT_WITHIN: Duration = Duration::from_millis(250);
/// A question to a node without a connection takes a handshake and a greeting first.
const ROUND_TRIPS: u32 = 4;

/// The effect of an order on the pools.
#[derive(Default)]
pub(crate) struct PoolChange {
    /// The backends that are to take no requests.
    pub(crate) taken: Vec<Taken>,
    /// The backends that leave a pool of the shared list. A balancer's own configuration may keep
    /// them there.
    pub(crate) removed: Vec<Taken>,
    /// The backends that join a pool of the shared list.
    pub(crate) added: Vec<(String, String)>,
    /// The order's own floors, which apply beside those of the balancers.
    pub(crate) floors: FloorRules,
}

impl PoolChange {
    /// The effect of writes to the list. A backend that gets another address `is_replaced`, or else
    /// stays.
    pub(crate) fn of(writes: &[EntryWrite], is_replaced: bool) -> Self {
        let mut change = Self::default();
        for write @ EntryWrite { name, old, new, .. } in writes {
            if write.switches_off() {
                change.taken.push((name.clone(), None));
                continue;
            }
            let mut retained_pools = &old.served() & &new.served();
            if is_replaced && old.entry.address != new.entry.address {
                retained_pools.clear();
            }
            for pool in old.served().difference(&retained_pools) {
                change.removed.push((name.clone(), Some((*pool).into())));
            }
            for pool in new.served().difference(&retained_pools) {
                change.added.push((name.clone(), (*pool).into()));
            }
        }
        change
    }

    pub(crate) fn losses(&self) -> impl Iterator<Item = &Taken> {
        self.taken.iter().chain(&self.removed)
    }
}

/// The answers of other nodes on the margins after one change. A check of that change does not ask
/// these nodes again.
#[derive(Default)]
pub(crate) struct FloorAnswers {
    taken: BTreeSet<Taken>,
    removed: BTreeSet<Taken>,
    by_node: SmallMap<NodeId, Result<Vec<PoolMargin>, Error>>,
}

impl FloorAnswers {
    /// Drops the answers if they are on another change.
    fn keep_for(&mut self, change: &PoolChange) {
        let excluded = change.taken.iter().cloned().collect();
        let removed = change.removed.iter().cloned().collect();
        if self.taken != excluded || self.removed != removed {
            *self = Self {
                taken: excluded,
                removed,
                by_node: SmallMap::new(),
            };
        }
    }
}

/// The listed backends of each pool that an order affects, and whether it takes each of them.
type ListedPools = BTreeMap<String, BTreeMap<String, (StateInPool, bool)>>;

impl Fleet {
    /// The tightest margin of each pool after an order, and the live nodes whose answer is missing.
    pub(crate) async fn margins_everywhere(
        &self,
        cluster: &Cluster,
        change: &PoolChange,
        mut answers: FloorAnswers,
    ) -> (Vec<PoolMargin>, BTreeSet<NodeId>) {
        if change.losses().next().is_none() {
            return Default::default();
        }
        let mut by_node = self.ask_floors(cluster, change, &mut answers).await;
        let (answers, mut silent_nodes) = answered(answers.by_node);
        silent_nodes.retain(|node| !by_node.contains_key(node));
        by_node.extend(answers);

        let mut margins: Vec<PoolMargin> = by_node.into_values().flatten().collect();
        if self.has_no_balancer() {
            // The floor of this node's settings stands in only for a pool that no balancer has.
            let mut own = self.margins_of(&change.taken, &change.removed);
            own.retain(|own| margins.iter().all(|margin| margin.pool != own.pool));
            margins.extend(own);
        } else {
            margins.extend(self.margins_at_balancers(&change.taken, &change.removed));
        }
        let gains = self.gained(change);
        for margin in &mut margins {
            margin.raise_floor(change.floors.for_orders(&margin.pool));
        }
        (
            tightest(
                margins
                    .into_iter()
                    .map(|margin| with_gains(margin, &gains))
                    .collect(),
            ),
            silent_nodes,
        )
    }

    /// Returns the margins that the nodes' records give. Asks the nodes whose records do not
    /// suffice, unless they are in `answers`, and adds them there.
    pub(crate) async fn ask_floors(
        &self,
        cluster: &Cluster,
        change: &PoolChange,
        answers: &mut FloorAnswers,
    ) -> SmallMap<NodeId, Vec<PoolMargin>> {
        answers.keep_for(change);
        let records = BalancerRecords::of(cluster, self);
        let listed_pools = self.listed_pools(change);
        let gains = self.gained(change);
        let mut by_node = SmallMap::new();
        for (node, record) in records
            .current()
            .filter(|(node, _)| **node != cluster.node_id())
        {
            if !record.has_balancer {
                by_node.insert(node.clone(), Vec::new());
            } else if change
                .losses()
                .all(|(name, _)| self.is_listed(name) && record.covers(name))
            {
                by_node.insert(node.clone(), record.margins(&listed_pools));
            }
        }
        let crosses = |margin: &PoolMargin| with_gains(margin.clone(), &gains).crosses_floor;
        let is_asked = |peer: &MemberRecord| {
            let node = &peer.info.node_id;
            *node != cluster.node_id()
                && !answers.by_node.contains_key(node)
                && by_node.get(node).is_none_or(|all| all.iter().any(crosses))
        };
        let current = records.waits(|peer| is_asked(peer) && peer.current().is_some());
        let earlier = records.waits(|peer| is_asked(peer) && peer.current().is_none());
        let question = (&change.taken, &change.removed);
        let losses: Vec<_> = change.losses().collect();
        let (of_current, of_earlier) = tokio::join!(
            self.ask_each(FLOOR, &question, current),
            self.ask_each(MARGINS, &losses, earlier)
        );
        answers
            .by_node
            .extend(of_current.into_iter().chain(of_earlier));
        by_node
    }

    /// The servers that these selectors mean at any balancer, with all others of the same names.
    /// Also returns the nodes that may have further ones, and have not answered although they are
    /// alive and can be asked.
    pub(crate) async fn servers_everywhere(
        &self,
        cluster: &Cluster,
        selectors: &[String],
    ) -> (BTreeSet<PoolServer>, BTreeSet<NodeId>) {
        let records = BalancerRecords::of(cluster, self);
        let are_listed = selectors.iter().all(|selector| self.is_listed(selector));
        let asked = self.asked_for_servers(cluster, &records, selectors);
        let (answers, mut silent_nodes) =
            answered::<Vec<PoolServer>>(self.ask_each(SERVERS, &selectors, asked).await);
        silent_nodes.retain(|node| {
            let member = &records.0[node];
            let may_differ = member.current().is_none_or(|record| record.has_own_servers);
            !are_listed
                && may_differ
                && member.info.reached_through.is_none()
                && cluster.is_alive(node)
        });
        let local_servers = self.own_servers(selectors);
        // Servers that differ only in their weight are one machine.
        let servers = answers
            .into_values()
            .flatten()
            .chain(local_servers)
            .map(|server| PoolServer {
                weight: None,
                ..server
            });
        (servers.collect(), silent_nodes)
    }

    /// Whether the search for these selectors' servers takes a question to another node.
    pub(crate) fn must_ask_for_servers(&self, cluster: &Cluster, selectors: &[String]) -> bool {
        !self
            .asked_for_servers(cluster, &BalancerRecords::of(cluster, self), selectors)
            .is_empty()
    }

    fn asked_for_servers(
        &self,
        cluster: &Cluster,
        records: &BalancerRecords,
        selectors: &[String],
    ) -> Vec<(NodeId, Duration)> {
        let are_listed = selectors.iter().all(|selector| self.is_listed(selector));
        let is_needless = |record: &BalancerRecord| {
            !record.has_balancer
                || (are_listed && selectors.iter().all(|selector| record.covers(selector)))
        };
        records.waits(|peer| {
            peer.info.node_id != cluster.node_id() && !peer.current().is_some_and(is_needless)
        })
    }

    fn is_listed(&self, name: &str) -> bool {
        self.0
            .backends
            .get(name)
            .is_some_and(|entry| entry.address.is_some())
    }

    /// Reads the list and the orders at this node, which has those that were just given.
    fn listed_pools(&self, change: &PoolChange) -> ListedPools {
        let mut losses = BTreeSet::new();
        for (name, only) in change.losses() {
            let entry = self.0.backends.get(name).unwrap_or_default();
            let pools =
                pools_of(&entry).filter(|pool| only.as_ref().is_none_or(|only| only == pool));
            losses.extend(pools.map(|pool| (pool.to_owned(), name.clone())));
        }
        let mut listed_pools: ListedPools = losses
            .iter()
            .map(|(pool, _)| (pool.clone(), BTreeMap::new()))
            .collect();
        self.0.look(|fleet| {
            // Without an address, no balancer has the backend.
            for (name, listing) in fleet
                .list
                .listings()
                .filter(|(_, listing)| listing.entry.address.is_some())
            {
                for pool in pools_of(&listing.entry) {
                    let Some(members) = listed_pools.get_mut(pool) else {
                        continue;
                    };
                    let row = fleet.row(name);
                    let state = if listing.is_off() || row.drain.is_some() {
                        StateInPool::Ordered
                    } else if row.decision.awaits_check {
                        StateInPool::Idle
                    } else {
                        StateInPool::Working
                    };
                    let is_excluded = state != StateInPool::Ordered
                        && losses.contains(&(pool.into(), name.into()));
                    members.insert(name.into(), (state, is_excluded));
                }
            }
        });
        listed_pools
    }

    /// The number of backends that each pool gains and that work at once. Where somebody checks, a
    /// new one must pass first.
    fn gained<'a>(&self, change: &'a PoolChange) -> SmallMap<&'a str, usize> {
        let removed: BTreeSet<_> = change
            .removed
            .iter()
            .map(|(name, pool)| (name, pool.as_ref()))
            .collect();
        let mut gains = SmallMap::new();
        for (name, pool) in &change.added {
            let view = self.look(name);
            let is_moved = removed.contains(&(name, Some(pool)));
            let has_passed = view.health.verdict == HealthStatus::Healthy && !is_moved;
            let works = has_passed || !self.0.steering(|steering| steering.is_checked(pool));
            if works
                && view.drain.is_none()
                && matches!(view.state, BackendState::Ready | BackendState::Disabled)
            {
                *gains.entry(pool.as_str()).or_default() += 1;
            }
        }
        gains
    }
}

impl BalancerRecord {
    fn margins(&self, listed_pools: &ListedPools) -> Vec<PoolMargin> {
        let Some(exceptions) = &self.exceptions else {
            return Vec::new();
        };
        let mut margins = Vec::new();
        for (pool, members) in listed_pools
            .iter()
            .filter(|(pool, _)| !self.lacks.contains(*pool))
        {
            let idle_backends = exceptions.idle.get(pool);
            let mut pool_counts = exceptions.unlisted.get(pool).copied().unwrap_or_default();
            let mut excluded = BackendCounts::default();
            for (name, (state, is_excluded)) in members {
                let is_idle = *state == StateInPool::Working
                    && idle_backends.is_some_and(|idle_backends| idle_backends.contains(name));
                let state = if is_idle { StateInPool::Idle } else { *state };
                pool_counts.count(state, 1);
                if *is_excluded {
                    excluded.count(state, 1);
                }
            }
            if excluded != BackendCounts::default() {
                margins.push(pool_counts.margin(pool, self.floor_of(pool), excluded));
            }
        }
        margins
    }
}

impl BalancerRecords {
    /// The time that each of some nodes gets for its answer.
    fn waits(&self, must_query: impl Fn(&MemberRecord) -> bool) -> Vec<(NodeId, Duration)> {
        let max_rtt = self
            .live()
            .filter_map(|peer| peer.info.rtt)
            .max()
            .unwrap_or_default();
        let wait = |MemberRecord { info, .. }: &MemberRecord| {
            let base = if info.status == NodeStatus::Alive {
                ALIVE_WITHIN
            } else {
                SUSPECT_WITHIN
            };
            (info.node_id.clone(), base + max_rtt * ROUND_TRIPS)
        };
        self.live()
            .filter(|peer| must_query(peer))
            .map(wait)
            .collect()
    }
}

/// Separates the answers from the nodes that gave none.
fn answered<A>(
    results: impl IntoIterator<Item = (NodeId, Result<A, Error>)>,
) -> (BTreeMap<NodeId, A>, BTreeSet<NodeId>) {
    let mut answers = BTreeMap::new();
    let mut silent_nodes = BTreeSet::new();
    for (node, result) in results {
        match result {
            Ok(answer) => _ = answers.insert(node, answer),
            // The node has no fleet, or is of a release without floors.
            Err(Error::Direct {
                fault: DirectFault::NoHandler,
                ..
            }) => {}
            Err(_) => _ = silent_nodes.insert(node),
        }
    }
    (answers, silent_nodes)
}

fn with_gains(mut margin: PoolMargin, gain: &SmallMap<&str, usize>) -> PoolMargin {
    if let Some(gain) = gain.get(margin.pool.as_str()) {
        margin.remaining = margin.remaining.saturating_add(*gain);
        margin.crosses_floor &= margin.remaining < margin.floor;
        margin.is_last = false;
    }
    margin
}

fn tightest(mut margins: Vec<PoolMargin>) -> Vec<PoolMargin> {
    margins.cold_sort_by_key(|it| {
        (
            it.crosses_floor,
            it.is_last,
            it.floor,
            std::cmp::Reverse(it.remaining),
        )
    });
    let by_pool: SmallMap<_, _> = margins
        .into_iter()
        .map(|margin| (margin.pool.clone(), margin))
        .collect();
    by_pool.into_values().collect()
}
