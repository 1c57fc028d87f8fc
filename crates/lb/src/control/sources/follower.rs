//! Moves the shared list towards a source's answer: adds immediately, drains once another backend
//! works, and removes after the drain.
//!
//! The entries name their source and the drains their author, so another node can continue at any
//! point.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};

use phalanx_node::util::clock;
use phalanx_proto::{Error, types::state::StateType, util::display};
use tokio::time::Instant;

use super::vanished::VanishedBackends;
use crate::{
    control::{
        Service, handlers::list_plan, lost_nodes, messages::declarations::DeclaredBackend,
        status::journal::OrderLine,
    },
    lb::{
        BackendState, Fleet, PoolMargin,
        backends::EntryOwner,
        drain::{Drain, DrainState},
        drain_author::DrainAuthor,
        fleet::{FloorAnswers, PoolChange},
    },
};

/// The time by which a drain outlasts its backend's removal. A node that learnt of the drain's end
/// first would use the backend again.
const DRAIN_REMOVAL_DELAY: Duration = Duration::from_secs(2);

/// The writer's side of a source.
pub struct SourceFollower {
    service: Service,
    owner: EntryOwner,
    author: String,
    drain_timeout: Duration,
    vanished: VanishedBackends,
    /// The time since which this node has seen each missing backend draining.
    draining: BTreeMap<String, Instant>,
    /// The time since which each drain has been without its backend.
    lingering: BTreeMap<String, Instant>,
    problems: Vec<String>,
}

impl SourceFollower {
    /// Creates a follower that has written nothing.
    #[must_use]
    pub fn new(service: &Service, name: &str, drain_timeout: Duration) -> Self {
        Self {
            service: service.clone(),
            owner: EntryOwner::Source(name.into()),
            author: DrainAuthor::Source(name).to_string(),
            drain_timeout,
            vanished: VanishedBackends::default(),
            draining: BTreeMap::new(),
            lingering: BTreeMap::new(),
            problems: Vec::new(),
        }
    }

    /// Keeps a backend in use until the answers have omitted it for the time `hold`.
    #[must_use]
    pub const fn with_hold(mut self, hold: Duration) -> Self {
        self.vanished.hold = hold;
        self
    }

    /// The reasons why the last step could not follow the answer; empty if there were none.
    #[must_use]
    pub fn trouble(&self) -> String {
        self.problems.join("; ")
    }

    /// The IP addresses of the source's listed backends.
    #[must_use]
    pub fn listed_addresses(&self) -> Vec<SocketAddr> {
        let Ok(fleet) = self.service.fleet() else {
            return Vec::new();
        };

        fleet.backends().select(|_, listing| {
            if listing.owner != self.owner {
                return None;
            }
            let address = listing.entry.address.as_ref()?;
            address.parse().ok()
        })
    }

    /// Forgets the progress of drains, which another writer may end and begin again.
    pub fn stand_by(&mut self) {
        self.vanished.restart_holds();
        self.draining.clear();
        self.lingering.clear();
        self.problems.clear();
    }

    /// Performs one step towards a validated answer. Returns whether another should follow soon.
    pub async fn step(&mut self, answer: &[DeclaredBackend]) -> bool {
        self.problems.clear();
        let service = self.service.clone();
        let Ok(fleet) = service.fleet() else {
            return false;
        };

        match self.try_step(fleet, answer).await {
            Ok(has_more) => has_more,
            Err(error) => {
                self.problems.push(error.to_string());
                false
            }
        }
    }

    async fn try_step(&mut self, fleet: &Fleet, answer: &[DeclaredBackend]) -> Result<bool, Error> {
        let desired: BTreeSet<_> = answer.iter().map(|backend| backend.name.as_str()).collect();
        let Some(has_added) = self.add(fleet, answer)? else {
            // The list is full.
            return Ok(false);
        };

        let missing = fleet.backends().select(|name, listing| {
            let is_missing = listing.owner == self.owner && !desired.contains(name);
            is_missing.then(|| name.to_owned())
        });

        let now = clock::monotonic();
        self.vanished.on_answer(&desired, &missing, now);
        let has_undrained = self.undrain(fleet, &desired, &missing)?;
        self.draining
            .retain(|name, _| missing.binary_search(name).is_ok());

        // The replacements reach the balancers before the drains do.
        if has_added || has_undrained {
            return Ok(true);
        }

        let (draining, mut in_use): (Vec<_>, Vec<_>) = missing
            .into_iter()
            .partition(|name| fleet.drains().status(name).state != DrainState::Active);
        in_use.retain(|name| !self.vanished.is_held(name, now));

        self.remove(fleet, &draining)?;
        let is_answer_empty = answer.is_empty();
        let has_started_drains = self.drain(fleet, in_use, is_answer_empty).await?;
        let has_unfinished_drains = !draining.is_empty() || !self.lingering.is_empty();
        Ok(has_started_drains || has_unfinished_drains)
    }

    /// Lists the new backends, and updates the others. Returns whether it wrote, or `None` if the
    /// list is full.
    fn add(&mut self, fleet: &Fleet, answer: &[DeclaredBackend]) -> Result<Option<bool>, Error> {
        let mut writes = Vec::new();
        let mut foreign_names = Vec::new();
        for backend in answer {
            let old = fleet.backends().listing(&backend.name);
            if old.owner != self.owner && list_plan::is_declared(&old) {
                foreign_names.push(backend.name.clone());
                continue;
            }

            let write = list_plan::declare(fleet, &backend.name, old, backend.entry(), &self.owner);
            writes.extend(write);
        }

        let problem = "listed by hand, by a file or by another source, and left alone";
        self.add_problem(problem, &foreign_names);

        if let Err(reason) = fleet.backends().check_capacity(&writes) {
            self.problems.push(reason);
            return Ok(None);
        }

        list_plan::commit(&self.service, fleet, &writes, &self.author)?;
        Ok(Some(!writes.is_empty()))
    }

    /// Cancels this source's drains of the backends that have returned, or were removed. Returns
    /// whether one has returned.
    fn undrain(
        &mut self,
        fleet: &Fleet,
        desired: &BTreeSet<&str>,
        missing: &[String],
    ) -> Result<bool, Error> {
        let cluster = self.service.cluster();
        let previously_lingering = std::mem::take(&mut self.lingering);
        let mut has_backend_returned = false;

        for (name, view) in fleet.drains().all() {
            if missing.binary_search(&name).is_ok() {
                continue;
            }

            for order in &view.orders {
                if order.drain.who != self.author {
                    continue;
                }

                let since = previously_lingering
                    .get(&name)
                    .copied()
                    .unwrap_or_else(clock::monotonic);
                let is_desired = desired.contains(name.as_str());
                // A backend that has returned is undrained immediately, a removed one later.
                if is_desired || since.elapsed() >= DRAIN_REMOVAL_DELAY {
                    // The order is removed by its key, because an operator's concurrent order must
                    // stay.
                    cluster.remove(StateType::DRAIN, order.key(&name))?;
                    OrderLine::undrain(&name).publish_author(cluster, &self.author);
                    if is_desired {
                        has_backend_returned = true;
                    }
                } else {
                    self.lingering.insert(name.clone(), since);
                }
            }
        }

        Ok(has_backend_returned)
    }

    /// Removes each of these backends whose drain has ended or timed out.
    fn remove(&mut self, fleet: &Fleet, draining: &[String]) -> Result<(), Error> {
        let mut writes = Vec::new();
        for name in draining {
            let since = self
                .draining
                .entry(name.clone())
                .or_insert_with(clock::monotonic);
            if fleet.peek(name).state == BackendState::Ready {
                *since = clock::monotonic(); // this node is holding the drain back
                continue;
            }

            // The new backends may need this one's slot, which a dead host would hold for long.
            let drain = lost_nodes::without_overdue(&self.service, fleet.drains().status(name));
            if drain.state != DrainState::Drained {
                if since.elapsed() < self.drain_timeout {
                    continue;
                }

                let backend = display::escaped(name);
                let open = drain.open;
                tracing::warn!(
                    target: "phalanx::control::sources::follower",
                    backend,
                    open,
                    advice = "raise drain-timeout if connections last longer; `phalanx balancers` shows a balancer that \
                              cannot confirm",
                    "a source removes a backend whose drain has not ended within drain-timeout"
                );
            }

            writes.push(list_plan::withdraw(name, fleet.backends().listing(name)));
        }

        list_plan::commit(&self.service, fleet, &writes, &self.author)
    }

    /// Drains these backends, unless no working one would remain. Without a floor, an empty answer
    /// may empty the pool. Returns whether there was one to drain.
    async fn drain(
        &mut self,
        fleet: &Fleet,
        names: Vec<String>,
        is_answer_empty: bool,
    ) -> Result<bool, Error> {
        let (mut ready, unused): (Vec<_>, Vec<_>) = names
            .into_iter()
            .partition(|name| fleet.peek(name).state == BackendState::Ready);

        let exclude_everywhere = |name: &String| (name.clone(), None);
        let excluded = ready.iter().map(exclude_everywhere).collect();
        let change = PoolChange {
            excluded,
            ..PoolChange::default()
        };

        let (margins, _) = fleet
            .margins_everywhere(self.service.cluster(), &change, FloorAnswers::default())
            .await;

        let must_keep_a_backend = |margin: &PoolMargin| margin.floor > 0 || !is_answer_empty;
        let empties_a_pool = margins
            .iter()
            .any(|margin| margin.is_last && must_keep_a_backend(margin));
        if empties_a_pool {
            self.add_problem("gone, but kept by the floor", &ready);
            ready.clear();
        }

        for name in unused.iter().chain(&ready) {
            // An operator may have given an order while the nodes were queried.
            if !fleet.drains().status(name).orders.is_empty() {
                continue;
            }

            let entry = fleet.backends().get(name).unwrap_or_default();
            let pools = entry.pools().map(Into::into).collect();
            let first_pool = entry.pool.unwrap_or_default();

            // A removal is not subject to the floor, so the drain of a working backend waives it.
            // The drain of one that fails here does not: it may be the last that works elsewhere.
            let is_ready_here = ready.binary_search(name).is_ok();
            let drain = Drain {
                below_floor: is_ready_here,
                pools,
                ..Drain::new(first_pool, &self.author, "it has left its source")
            };
            fleet.drains().start(name, drain)?;

            self.draining.remove(name);
        }

        Ok(!ready.is_empty() || !unused.is_empty())
    }

    fn add_problem(&mut self, problem: &str, names: &[String]) {
        let [first, others @ ..] = names else {
            return;
        };

        let others_and_verb = if others.is_empty() {
            "is".into()
        } else {
            format!("and {} more are", others.len())
        };
        let message = format!("{} {others_and_verb} {problem}", display::escaped(first));
        self.problems.push(message);
    }
}
