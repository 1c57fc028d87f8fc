//! Dials the addresses of one seed that lead to no member. Any of them may be in another partition,
//! so a success at one address is no reason to skip the others.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use tokio::{sync::mpsc, task::JoinSet};

use super::{Found, SeedOrigin, SeedOutcome, canonical, log::SeedLog};
use crate::{
    Error, NodeId, NodeStatus,
    driver::{
        discovery::{routes::is_local, seed_census::SeedCount},
        running::Running,
    },
    net::reachability,
    proto::Protocol,
    util::{clock, cold::ColdSort as _, debug_log, small_map::SmallMap},
    wire::limits,
};

/// How many addresses of one seed are dialled at a time.
pub(super) const DIALS: usize = 16;
/// The minimum number of addresses that an attempt tries again once the seed has led to a member.
/// Each dial sends about 12 kB.
const RETRIES_MIN: usize = 2;
/// The maximum number of addresses that are remembered although they are missing from the seed's
/// latest answer. A name server may return only a sample.
const ABSENT_MAX: usize = 1_024;

/// The dials of one seed, over all its attempts.
pub(super) struct SeedDialler {
    /// The seed's number in the core.
    number: u64,
    /// The seed represents a member, which the core watches. So one of its addresses is dialled
    /// even if all are known.
    needs_member: bool,
    /// Receives the first success as soon as there is one, or else the outcome of the first
    /// attempt.
    first: Option<mpsc::Sender<SeedOutcome>>,
    /// The node that answered at each address, with its epoch. Behind NAT it advertises another
    /// address.
    met: SmallMap<SocketAddr, (NodeId, u64)>,
    /// The addresses that have led back to this node in the present attempt.
    own: BTreeSet<SocketAddr>,
    /// The number of each address's latest dial.
    tried: SmallMap<SocketAddr, u64>,
    last_dial: u64,
    /// The addresses that have ever answered, and the others. `None` for the peers of the last
    /// start, which are no seeds.
    count: Option<SeedCount>,
    pub(super) log: SeedLog,
}

impl SeedDialler {
    pub(super) fn new(
        node: NodeId,
        number: u64,
        origin: &SeedOrigin,
        first_outcome: mpsc::Sender<SeedOutcome>,
    ) -> Self {
        let count = match origin {
            SeedOrigin::Known(_) => None,
            _ => Some(SeedCount::unresolved(origin.shown())),
        };

        Self {
            number,
            needs_member: matches!(origin, SeedOrigin::Seed(_)),
            first: Some(first_outcome),
            met: SmallMap::new(),
            own: BTreeSet::new(),
            tried: SmallMap::new(),
            last_dial: 0,
            count,
            log: SeedLog::new(node, origin.shown()),
        }
    }

    pub(super) fn report(&mut self, outcome: SeedOutcome) {
        if let Some(sender) = self.first.take() {
            let _ = sender.try_send(outcome); // the channel has one slot per seed
        }
    }

    pub(super) fn publish_count(&self, run: &Running) {
        run.count_seed(self.number, self.count.clone());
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
        groups: Found,
        dial_timeout: Duration,
    ) -> SeedOutcome {
        let (addresses, local) = usable(run, groups, &mut self.log);
        self.forget_outdated(run, &addresses);

        let memberless = self.strangers(run, &addresses);
        let (mut failed, untried): (Vec<_>, Vec<_>) = memberless
            .iter()
            .partition(|address| self.tried.contains_key(address));
        failed.cold_sort_by_key(|address| self.tried.get(address));

        let mut outcome = SeedOutcome::Known;
        if !untried.is_empty() {
            run.step(|protocol, _| protocol.search_seed(self.number));
            outcome = self.search(run, untried).await;
        } else if memberless.len() == addresses.len() {
            failed.truncate(DIALS);
            outcome = self.dial(run, &failed, dial_timeout, outcome).await;
        } else if !failed.is_empty() {
            // Stale addresses must not fill a low-bandwidth link, and a dial with a long timeout
            // seldom repeats its packets.
            let retries = (failed.len() / DIALS).clamp(RETRIES_MIN, DIALS);
            failed.truncate(retries);
            outcome = self.dial(run, &failed, limits::HANDSHAKE, outcome).await;
        } else if self.needs_member && self.met.is_empty() {
            let sample = &addresses[..addresses.len().min(RETRIES_MIN)];
            outcome = self.dial(run, sample, dial_timeout, outcome).await;
        }

        self.log_members(run, &addresses);
        let memberless = self.strangers(run, &addresses);
        let memberless_count = memberless.len();
        self.recount(addresses.iter().chain(&local), memberless);

        let leads_to_member = memberless_count + self.own.len() < addresses.len();
        if memberless_count > 0 && leads_to_member {
            return outcome.in_part();
        }

        match self.met.values().next() {
            Some((node, _)) if self.needs_member => SeedOutcome::Joined(node.clone()),
            _ => outcome,
        }
    }

    /// Sorts the listed addresses into those that have answered, now or earlier, and the others.
    fn recount<'a>(
        &mut self,
        listed: impl Iterator<Item = &'a SocketAddr>,
        memberless: Vec<SocketAddr>,
    ) {
        let Some(count) = &mut self.count else { return };

        count.silent = memberless.into_iter().collect();
        count
            .silent
            .retain(|address| !count.answered.contains(address));
        count.answered = listed
            .filter(|address| !count.silent.contains(address))
            .copied()
            .collect();

        if self.needs_member {
            count.keep_one_family();
        }
    }

    /// Dials addresses a few at a time, except those that new peers announce meanwhile.
    async fn search(&mut self, run: &Arc<Running>, mut addresses: Vec<SocketAddr>) -> SeedOutcome {
        let mut outcome = SeedOutcome::Known;
        let mut dial_timeout = limits::HANDSHAKE;

        while !addresses.is_empty() {
            let next_batch_at = clock::monotonic() + limits::ANSWER;
            let remaining = addresses.split_off(addresses.len().min(DIALS));
            outcome = self.dial(run, &addresses, dial_timeout, outcome).await;

            if !remaining.is_empty() {
                // A push-pull brings the members in that time.
                tokio::time::sleep_until(next_batch_at).await;
            }

            addresses = self.strangers(run, &remaining);
            dial_timeout = limits::ANSWER; // 1,000 silent addresses then take a minute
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
            self.last_dial += 1;
            self.tried.insert(address, self.last_dial);
            let run = Arc::clone(run);
            dials.spawn(async move { (address, run.dial_seed(address, dial_timeout).await) });
        }

        // A dial is aborted only when the node stops.
        while let Some(Ok((address, result))) = dials.join_next().await {
            outcome = self.note_dial(run, address, result, outcome);
        }
        outcome
    }

    fn note_dial(
        &mut self,
        run: &Running,
        address: SocketAddr,
        result: Result<Option<NodeId>, Error>,
        outcome: SeedOutcome,
    ) -> SeedOutcome {
        match result {
            Ok(Some(node)) => {
                if let Some(epoch) = present_epoch(run, &node) {
                    self.met.insert(address, (node.clone(), epoch));
                }
                self.log.joined(address, &node);
                self.report(SeedOutcome::Joined(node.clone()));
                SeedOutcome::Joined(node)
            }
            Ok(None) => {
                self.log.skipped(address, "it leads back to this node");
                self.own.insert(address);
                outcome
            }
            Err(error) => {
                self.log.failed(address, &error);
                outcome.or(error)
            }
        }
    }

    /// The addresses at which no member is known.
    fn strangers(&self, run: &Running, addresses: &[SocketAddr]) -> Vec<SocketAddr> {
        let members = run.read_core(Protocol::peer_addresses).unwrap_or_default();
        addresses
            .iter()
            .filter(|address| !self.met.contains_key(address) && !self.own.contains(address))
            .filter(|address| !members.contains(address))
            .copied()
            .collect()
    }

    /// Logs the addresses that have needed no dial.
    fn log_members(&mut self, run: &Running, addresses: &[SocketAddr]) {
        // A seed whose member is missing is dialled in any case.
        if !debug_log::is_on() || (self.needs_member && self.met.is_empty()) {
            return;
        }

        let members = run.read_core(Protocol::peer_addresses).unwrap_or_default();
        for address in addresses {
            if members.contains(address) && !self.met.contains_key(address) {
                self.log
                    .skipped(*address, "a member has this address already");
            }
        }
    }

    fn forget_outdated(&mut self, run: &Running, addresses: &[SocketAddr]) {
        let listed: BTreeSet<_> = addresses.iter().copied().collect();

        self.own.clear();
        self.met.retain(|address, (node, epoch)| {
            listed.contains(address) && present_epoch(run, node) == Some(*epoch)
        });

        if self.tried.len() > listed.len() + ABSENT_MAX {
            self.tried.retain(|address, _| listed.contains(address));
        }
    }
}

/// The addresses that may lead to other nodes: by priority, and within one at random, which spreads
/// a fleet's dials. Also returns those of this node.
fn usable(run: &Running, groups: Found, log: &mut SeedLog) -> (Vec<SocketAddr>, Vec<SocketAddr>) {
    let mut random = fastrand::Rng::with_seed(clock::entropy());
    let mut addresses = Vec::new();
    for group in groups {
        let start = addresses.len();
        addresses.extend(group);
        random.shuffle(&mut addresses[start..]);
    }

    // Skip addresses of a family that the socket cannot reach. If there are no others, their dials
    // report the mismatch.
    if addresses.iter().any(|address| has_way(run, *address)) {
        for address in addresses.extract_if(.., |address| !has_way(run, *address)) {
            log.skipped(address, "bind-address has the other IP version");
        }
    }

    let local: Vec<_> = addresses
        .extract_if(.., |address| is_own(run, *address))
        .collect();
    for address in &local {
        log.skipped(*address, "it is this node's own address");
    }
    (addresses, local)
}

fn has_way(run: &Running, address: SocketAddr) -> bool {
    reachability::wrong_family(run.bound.ip(), address).is_none()
}

/// The epoch of a live member that is connected. With an overlay it suffices that the member is
/// alive, since its own neighbours watch it.
fn present_epoch(run: &Running, node: &NodeId) -> Option<u64> {
    let (member, has_overlay) =
        run.read_core(|protocol| (protocol.node(node), protocol.has_overlay()))?;
    let member = member?;
    if !matches!(member.status, NodeStatus::Alive | NodeStatus::Suspect) {
        return None;
    }

    let is_connected = run.remote_of(node).is_some();
    let is_present = is_connected || (has_overlay && member.status == NodeStatus::Alive);
    is_present.then_some(member.epoch)
}

/// Whether dialling the address would reach this node.
fn is_own(run: &Running, address: SocketAddr) -> bool {
    let bound = canonical(run.bound);
    if address == bound || address == canonical(run.advertised()) {
        return true;
    }

    // A wildcard socket receives at every address of the host.
    bound.ip().is_unspecified() && address.port() == bound.port() && is_local(address.ip())
}
