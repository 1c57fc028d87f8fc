//! Dials the addresses of one seed that lead to no member. Any of them may be in another partition,
//! so a success at one address is no reason to skip the others.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use phalanx_proto::{
    Error, NodeId, NodeStatus, proto::Protocol, util::small_map::SmallMap, wire::limits,
};
use tokio::{sync::mpsc, task::JoinSet};

use super::{AddressGroups, SeedOrigin, SeedOutcome, canonical, log::SeedLog};
use crate::{
    driver::{
        discovery::{routes::is_local, seed_tracker::SeedCount},
        running::Running,
    },
    net::reachability,
    util::{clock, debug_log, task::inherit},
};

/// How many addresses of one seed are dialled at a time.
pub(super) const CONCURRENT_DIALS_MAX: usize = 16;
/// The minimum number of addresses that an attempt tries again once the seed has led to a member.
/// Each dial sends about 12 kB.
const RETRIES_MIN: usize = 2;
/// The maximum number of addresses that are remembered although they are missing from the seed's
/// latest answer. A name server may return only a sample.
const UNLISTED_MAX: usize = 1_024;

/// The dials of one seed, over all its attempts.
pub(super) struct SeedDialler {
    /// The seed's number in the core.
    seed_number: u64,
    /// The seed represents a member, which the core watches. So one of its addresses is dialled
    /// even if all are known.
    needs_member: bool,
    /// Receives the first success as soon as there is one, or else the outcome of the first
    /// attempt.
    first_outcome: Option<mpsc::Sender<SeedOutcome>>,
    /// The node that answered at each address, with its epoch. Behind NAT it advertises another
    /// address.
    responders: SmallMap<SocketAddr, (NodeId, u64)>,
    /// The addresses that have led back to this node in the current attempt.
    own_addresses: BTreeSet<SocketAddr>,
    /// The number of each address's latest dial.
    last_dial_to: SmallMap<SocketAddr, u64>,
    dial_count: u64,
    /// The addresses that have ever answered, and the others. `None` for the previous run's peers,
    /// which are not seeds.
    count: Option<SeedCount>,
    pub(super) log: SeedLog,
}

impl SeedDialler {
    pub(super) fn new(
        node: NodeId,
        seed_number: u64,
        origin: &SeedOrigin,
        first_outcome: mpsc::Sender<SeedOutcome>,
    ) -> Self {
        let count = match origin {
            SeedOrigin::KnownPeers(_) => None,
            _ => Some(SeedCount::unresolved(origin.label())),
        };

        Self {
            seed_number,
            needs_member: matches!(origin, SeedOrigin::Seed(_)),
            first_outcome: Some(first_outcome),
            responders: SmallMap::new(),
            own_addresses: BTreeSet::new(),
            last_dial_to: SmallMap::new(),
            dial_count: 0,
            count,
            log: SeedLog::new(node, origin.label()),
        }
    }

    pub(super) fn report(&mut self, outcome: SeedOutcome) {
        if let Some(sender) = self.first_outcome.take() {
            let _ = sender.try_send(outcome); // the channel has one slot per seed
        }
    }

    pub(super) fn publish_count(&self, run: &Running) {
        run.set_seed_count(self.seed_number, self.count.clone());
    }

    pub(super) fn count_unresolved(&mut self, names: Vec<String>) {
        if let Some(count) = &mut self.count {
            count.unresolved = names;
        }
    }

    /// Dials every address that was never tried, or else some of those that have failed.
    pub(super) async fn attempt(
        &mut self,
        run: &Arc<Running>,
        groups: AddressGroups,
        dial_timeout: Duration,
    ) -> SeedOutcome {
        let (addresses, local) = usable_addresses(run, groups, &mut self.log);
        self.forget_outdated(run, &addresses);

        let memberless = self.without_member(run, &addresses);
        let (mut failed, untried): (Vec<_>, Vec<_>) = memberless
            .iter()
            .partition(|address| self.last_dial_to.contains_key(address));
        // The addresses that were dialled longest ago come first.
        failed.sort_by_key(|address| self.last_dial_to.get(address));

        let mut outcome = SeedOutcome::AlreadyKnown;
        if !untried.is_empty() {
            run.step(|protocol, _| protocol.mark_seed_searching(self.seed_number));
            outcome = self.search(run, untried).await;
        } else if memberless.len() == addresses.len() {
            failed.truncate(CONCURRENT_DIALS_MAX);
            outcome = self.dial(run, &failed, dial_timeout, outcome).await;
        } else if !failed.is_empty() {
            // Stale addresses must not fill a low-bandwidth link, and a dial with a long timeout
            // seldom repeats its packets.
            let retries =
                (failed.len() / CONCURRENT_DIALS_MAX).clamp(RETRIES_MIN, CONCURRENT_DIALS_MAX);
            failed.truncate(retries);
            outcome = self
                .dial(run, &failed, limits::HANDSHAKE_TIMEOUT, outcome)
                .await;
        } else if self.needs_member && self.responders.is_empty() {
            let sample_len = addresses.len().min(RETRIES_MIN);
            let sample = &addresses[..sample_len];
            outcome = self.dial(run, sample, dial_timeout, outcome).await;
        }

        self.log_members(run, &addresses);
        let memberless = self.without_member(run, &addresses);
        let memberless_count = memberless.len();
        self.recount(addresses.iter().chain(&local), memberless);

        let memberless_or_own_count = memberless_count + self.own_addresses.len();
        let leads_to_member = memberless_or_own_count < addresses.len();
        if memberless_count > 0 && leads_to_member {
            return outcome.into_partial();
        }

        if self.needs_member
            && let Some((node, _epoch)) = self.responders.values().next()
        {
            return SeedOutcome::Joined(node.clone());
        }

        outcome
    }

    /// Sorts the listed addresses into those that have answered, now or earlier, and the others.
    fn recount<'a>(
        &mut self,
        listed: impl Iterator<Item = &'a SocketAddr>,
        memberless: Vec<SocketAddr>,
    ) {
        let Some(count) = &mut self.count else { return };

        let SeedCount {
            answered, silent, ..
        } = count;
        *silent = memberless.into_iter().collect();
        silent.retain(|address| !answered.contains(address));
        *answered = listed
            .filter(|address| !silent.contains(address))
            .copied()
            .collect();

        if self.needs_member {
            count.keep_one_family();
        }
    }

    /// Dials addresses a few at a time, except those that new peers announce meanwhile.
    async fn search(&mut self, run: &Arc<Running>, mut addresses: Vec<SocketAddr>) -> SeedOutcome {
        let mut outcome = SeedOutcome::AlreadyKnown;
        let mut dial_timeout = limits::HANDSHAKE_TIMEOUT;

        while !addresses.is_empty() {
            let next_batch_at = clock::monotonic() + limits::FIRST_RESPONSE_TIMEOUT;
            let batch_len = addresses.len().min(CONCURRENT_DIALS_MAX);
            let remaining = addresses.split_off(batch_len);
            outcome = self.dial(run, &addresses, dial_timeout, outcome).await;

            if !remaining.is_empty() {
                // Meanwhile a push-pull brings the members, whose addresses need no dial.
                tokio::time::sleep_until(next_batch_at).await;
            }

            addresses = self.without_member(run, &remaining);
            // With the short timeout, 1,000 silent addresses take a minute.
            dial_timeout = limits::FIRST_RESPONSE_TIMEOUT;
        }
        outcome
    }

    /// Dials addresses concurrently, and merges the results into `outcome`.
    async fn dial(
        &mut self,
        run: &Arc<Running>,
        addresses: &[SocketAddr],
        dial_timeout: Duration,
        mut outcome: SeedOutcome,
    ) -> SeedOutcome {
        let mut dials = JoinSet::new();
        for &address in addresses {
            self.dial_count += 1;
            self.last_dial_to.insert(address, self.dial_count);
            let run = Arc::clone(run);
            dials.spawn(inherit(async move {
                (address, run.dial_seed(address, dial_timeout).await)
            }));
        }

        // A dial is aborted only when the node stops.
        while let Some(Ok((address, result))) = dials.join_next().await {
            outcome = self.on_dial_result(run, address, result, outcome);
        }
        outcome
    }

    fn on_dial_result(
        &mut self,
        run: &Running,
        address: SocketAddr,
        result: Result<Option<NodeId>, Error>,
        outcome: SeedOutcome,
    ) -> SeedOutcome {
        match result {
            Ok(Some(node)) => {
                if let Some(epoch) = epoch_if_connected(run, &node) {
                    self.responders.insert(address, (node.clone(), epoch));
                }
                self.log.on_joined(address, &node);
                self.report(SeedOutcome::Joined(node.clone()));
                SeedOutcome::Joined(node)
            }
            Ok(None) => {
                self.log.on_skipped(address, "it leads back to this node");
                self.own_addresses.insert(address);
                outcome
            }
            Err(error) => {
                self.log.on_dial_failed(address, &error);
                outcome.merge_failure(error)
            }
        }
    }

    /// The addresses at which no member is known.
    fn without_member(&self, run: &Running, addresses: &[SocketAddr]) -> Vec<SocketAddr> {
        let members = run.read_core(Protocol::peer_addresses).unwrap_or_default();
        addresses
            .iter()
            .filter(|address| !self.responders.contains_key(address))
            .filter(|address| !self.own_addresses.contains(address))
            .filter(|address| !members.contains(address))
            .copied()
            .collect()
    }

    /// Logs the addresses that have needed no dial.
    fn log_members(&mut self, run: &Running, addresses: &[SocketAddr]) {
        if !debug_log::is_on() {
            return;
        }

        // A seed whose member is missing is dialled in any case.
        if self.needs_member && self.responders.is_empty() {
            return;
        }

        let members = run.read_core(Protocol::peer_addresses).unwrap_or_default();
        for address in addresses {
            if members.contains(address) && !self.responders.contains_key(address) {
                self.log
                    .on_skipped(*address, "a member has this address already");
            }
        }
    }

    fn forget_outdated(&mut self, run: &Running, addresses: &[SocketAddr]) {
        let listed: BTreeSet<_> = addresses.iter().copied().collect();

        self.own_addresses.clear();
        self.responders.retain(|address, (node, epoch)| {
            listed.contains(address) && epoch_if_connected(run, node) == Some(*epoch)
        });

        if self.last_dial_to.len() > listed.len() + UNLISTED_MAX {
            self.last_dial_to
                .retain(|address, _| listed.contains(address));
        }
    }
}

/// The addresses that may lead to other nodes: by priority, and within one at random, which spreads
/// a fleet's dials. Also returns those of this node.
fn usable_addresses(
    run: &Running,
    groups: AddressGroups,
    log: &mut SeedLog,
) -> (Vec<SocketAddr>, Vec<SocketAddr>) {
    let mut random = fastrand::Rng::with_seed(clock::entropy());
    let mut addresses = Vec::new();
    for group in groups {
        let start = addresses.len();
        addresses.extend(group);
        random.shuffle(&mut addresses[start..]);
    }

    // Skip addresses of a family that the socket cannot reach. If there are no others, their dials
    // report the mismatch.
    let has_reachable_family = addresses
        .iter()
        .any(|address| is_reachable_family(run, *address));
    if has_reachable_family {
        let unreachable = addresses.extract_if(.., |address| !is_reachable_family(run, *address));
        for address in unreachable {
            log.on_skipped(address, "bind-address has the other IP version");
        }
    }

    let local: Vec<_> = addresses
        .extract_if(.., |address| is_own_address(run, *address))
        .collect();
    for address in &local {
        log.on_skipped(*address, "it is this node's own address");
    }

    (addresses, local)
}

fn is_reachable_family(run: &Running, address: SocketAddr) -> bool {
    reachability::wrong_family(run.bound_address.ip(), address).is_none()
}

/// The epoch of a live member that is connected. With an overlay, in which a node connects to only
/// some members, it suffices that the member is alive: the nodes that are connected to it watch it.
fn epoch_if_connected(run: &Running, node: &NodeId) -> Option<u64> {
    let (member, has_overlay) =
        run.read_core(|protocol| (protocol.node(node), protocol.has_overlay()))?;
    let member = member?;
    if !matches!(member.status, NodeStatus::Alive | NodeStatus::Suspect) {
        return None;
    }

    let is_connected = run.remote_address(node).is_some();
    let is_watched = is_connected || (has_overlay && member.status == NodeStatus::Alive);
    is_watched.then_some(member.epoch)
}

/// Whether dialling the address would reach this node.
fn is_own_address(run: &Running, address: SocketAddr) -> bool {
    let bound = canonical(run.bound_address);
    if address == bound || address == canonical(run.advertised()) {
        return true;
    }

    // A wildcard socket receives at every address of the host.
    bound.ip().is_unspecified() && address.port() == bound.port() && is_local(address.ip())
}
