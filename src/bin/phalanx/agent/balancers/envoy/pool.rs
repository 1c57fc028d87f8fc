//! One pool of an Envoy: its listed backends, the file that is written from them, and the endpoints that Envoy has loaded.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
    path::Path,
    sync::Arc,
    time::Duration,
};

use phalanx::lb::BackendState;
use tokio::time::Instant;

use super::{
    admin::{Endpoint, LoadedPool},
    eds,
};
use crate::agent::{
    balancers::{
        file::{FileStatus, GeneratedFile},
        node::LocalNode,
        scopes::is_scope,
        target::DesiredBackend,
    },
    clock,
};

#[expect(
    clippy::struct_excessive_bools,
    reason = "independent facts of the file, of Envoy and of the report"
)]
pub(super) struct PoolFile {
    pub(super) name: String,
    pub(super) file: GeneratedFile,
    /// The pool's backends in the shared list, by name.
    pub(super) listed: Vec<Arc<DesiredBackend>>,
    /// The addresses in the file, each with the name of its backend.
    pub(super) addresses: BTreeMap<SocketAddr, String>,
    /// The status that the file gives each address.
    statuses: BTreeMap<SocketAddr, &'static str>,
    /// The file has an address that has left the list.
    has_former: bool,
    written_at: Instant,
    /// Something that the file depends on has changed since it was rendered.
    is_stale: bool,
    /// The reason why the file does not follow the fleet.
    pub(super) difference: Option<String>,
    /// Envoy's last answer, and its time.
    pub(super) loaded: LoadedPool,
    pub(super) read_at: Instant,
    /// The endpoints that were draining and idle in the answer before it.
    was_idle: BTreeSet<SocketAddr>,
    /// A cluster of the pool may use draining endpoints when few are healthy.
    pub(super) may_panic: bool,
    /// Since when Envoy's endpoints have differed from the file's.
    pub(super) lags_since: Option<Instant>,
    /// More than the orders on listed backends and their load has changed since the last report.
    pub(super) needs_full_report: bool,
    /// The trouble of the last report.
    pub(super) trouble: Option<String>,
}

impl PoolFile {
    pub(super) fn new(name: &str, dir: &Path) -> Self {
        let file = GeneratedFile::new(dir.join(eds::file_name(name)));
        Self {
            name: name.into(),
            addresses: eds::addresses(&file.read().ok().flatten().unwrap_or_default()),
            file,
            listed: Vec::new(),
            statuses: BTreeMap::new(),
            has_former: false,
            written_at: clock::now(),
            is_stale: true,
            difference: None,
            loaded: LoadedPool::default(),
            read_at: clock::now(),
            was_idle: BTreeSet::new(),
            may_panic: true,
            lags_since: None,
            needs_full_report: true,
            trouble: None,
        }
    }

    pub(super) fn set_listed(&mut self, listed: Vec<Arc<DesiredBackend>>) {
        self.is_stale |= self.listed != listed;
        self.needs_full_report |= self.listed.len() != listed.len();
        self.listed = listed;
    }

    /// Replaces a listed backend. Returns whether the pool has it.
    pub(super) fn replace(&mut self, target: Arc<DesiredBackend>) -> bool {
        self.is_stale = true;
        self.position(&target.name).map(|at| self.listed[at] = target).is_some()
    }

    pub(super) fn find(&self, name: &str) -> Option<&DesiredBackend> {
        Some(&self.listed[self.position(name)?])
    }

    fn position(&self, name: &str) -> Option<usize> {
        self.listed.binary_search_by(|target| target.name.as_str().cmp(name)).ok()
    }

    /// Whether an order on this backend or scope may concern the pool.
    pub(super) fn may_have(&self, name: &str) -> bool {
        self.find(name).is_some()
            || self.has_former
            || (is_scope(name) && self.listed.iter().any(|target| target.is_ordered()))
    }

    /// Takes note of the clusters that never panic.
    pub(super) fn set_calm(&mut self, calm: &BTreeSet<String>) {
        let clusters = &self.loaded.clusters;
        let may_panic = clusters.is_empty() || clusters.iter().any(|cluster| !calm.contains(cluster));
        if std::mem::replace(&mut self.may_panic, may_panic) != may_panic
            && self.listed.iter().any(|target| target.is_ordered())
        {
            (self.is_stale, self.needs_full_report) = (true, true);
        }
    }

    pub(super) fn set_loaded(&mut self, loaded: LoadedPool) {
        let before = std::mem::replace(&mut self.loaded, loaded);
        let idle = before.endpoints.iter().filter(|(_, endpoint)| endpoint.is_idle());
        (self.was_idle, self.read_at) = (idle.map(|(address, _)| *address).collect(), clock::now());
        self.is_stale |= self.has_leaving() || before.is_unchecked() != self.loaded.is_unchecked();
        let has_new_result = |(address, now): (_, &Endpoint)| {
            before.endpoints.get(address).and_then(|endpoint| endpoint.is_up) != now.is_up
        };
        self.needs_full_report |= self.has_former || self.loaded.endpoints.iter().any(has_new_result);
        let lags = self.statuses.iter().any(|(address, status)| {
            self.loaded.endpoints.get(address).map_or(*status == "HEALTHY", |it| it.status != *status)
        });
        self.lags_since = lags.then(|| self.lags_since.unwrap_or_else(clock::now));
    }

    /// Whether an endpoint is to leave the file after its last request.
    fn has_leaving(&self) -> bool {
        self.has_former || (self.may_panic && self.statuses.values().any(|status| *status == "DRAINING"))
    }

    /// The pause between two reads while Envoy has not caught up with the file; `None` once it has. It grows with the
    /// wait, because a last request may take days.
    pub(super) fn backoff(&self) -> Option<Duration> {
        let waits = self.read_at <= self.written_at || self.lags_since.is_some() || self.has_leaving();
        waits.then(|| self.read_at.saturating_duration_since(self.written_at) / 4)
    }

    /// Whether an endpoint may leave the file. Envoy's workers follow its admin port a moment later, so one answer is not
    /// enough.
    fn has_ended(&self, address: SocketAddr) -> bool {
        self.was_idle.contains(&address) && self.loaded.endpoints.get(&address).is_some_and(Endpoint::is_idle)
    }

    /// The addresses that have left the list and may have requests. They stay in the file, draining, to be counted.
    fn former(&self, listed: &[Cow<'_, DesiredBackend>]) -> Vec<DesiredBackend> {
        let listed: BTreeSet<_> = listed.iter().filter_map(|target| target.address).collect();
        let is_used = |at: &SocketAddr| self.loaded.endpoints.contains_key(at) && !self.has_ended(*at);
        let draining = |(address, name): (&SocketAddr, &String)| DesiredBackend {
            address: Some(*address),
            state: BackendState::Draining,
            ..DesiredBackend::named(name)
        };
        self.addresses.iter().filter(|(at, _)| !listed.contains(at) && is_used(at)).map(draining).collect()
    }

    /// The endpoints for these listed backends.
    fn endpoints<'a>(
        &self,
        listed: &'a [Arc<DesiredBackend>],
        node: &LocalNode,
    ) -> Vec<Cow<'a, DesiredBackend>> {
        // Only the absence from the file protects a backend in a panic. But Envoy counts only the requests of endpoints
        // that it has, so a backend stays until its last request has ended.
        let has_left = |target: &DesiredBackend| {
            let address = target.address.filter(|_| target.is_ordered() && self.may_panic);
            address.is_some_and(|address| !self.addresses.contains_key(&address) || self.has_ended(address))
        };
        // An Envoy that checks a cluster itself is its judge, and so is one that has not said whether it does.
        let is_shared = self.loaded.is_unchecked() || node.shared_pools.contains(&self.name);
        let judged = |target: &'a Arc<DesiredBackend>| {
            if is_shared || target.verdict.is_selected {
                Cow::Borrowed(&**target)
            } else {
                without_verdict(target)
            }
        };
        listed.iter().filter(|target| !has_left(target)).map(judged).collect()
    }

    /// Renders the file again if someone has touched it, or something that it depends on has changed.
    pub(super) fn update(&mut self, node: &LocalNode) -> io::Result<()> {
        self.is_stale |= self.file.is_touched();
        if self.is_stale {
            let difference = self.write(node)?;
            self.needs_full_report |= self.difference != difference;
            (self.difference, self.is_stale) = (difference, false);
        }
        Ok(())
    }

    /// Returns the reason why the file does not follow the fleet, if it does not.
    fn write(&mut self, node: &LocalNode) -> io::Result<Option<String>> {
        let (listed, path) = (self.listed.clone(), self.file.path().display().to_string());
        let mut endpoints = self.endpoints(&listed, node);
        if node.fleet.is_observing() {
            let is_same =
                self.file.read()?.is_some_and(|it| it == eds::endpoints(&self.name, &endpoints).as_bytes());
            return Ok((!is_same).then(|| format!("the agent would write {path}")));
        }
        if self.file.is_foreign() && endpoints.iter().all(|target| target.address.is_none()) {
            return Ok(Some(format!("{path} is not the agent's, and stays until its pool has a backend")));
        }
        let former = self.former(&endpoints);
        self.needs_full_report |= std::mem::replace(&mut self.has_former, !former.is_empty());
        endpoints.extend(former.into_iter().map(Cow::Owned));
        let neutral = endpoints.iter().any(|target| target.is_unhealthy()).then(|| {
            eds::endpoints(&self.name, &endpoints.iter().map(|it| without_verdict(it)).collect::<Vec<_>>())
        });
        self.file.set_neutral(neutral.as_deref().map(str::as_bytes))?;
        let status = self.file.settle(eds::endpoints(&self.name, &endpoints).as_bytes())?;
        if status == FileStatus::Written {
            tracing::info!(%path, "wrote Envoy's endpoints");
        }
        if status == FileStatus::Written || (status == FileStatus::ByHand && self.difference.is_none()) {
            self.written_at = clock::now();
        }
        let placed = || endpoints.iter().filter_map(|target| Some((target.address?, target)));
        self.addresses = placed().map(|(address, target)| (address, target.name.clone())).collect();
        self.statuses = placed().map(|(address, target)| (address, eds::status(target))).collect();
        Ok((status == FileStatus::ByHand).then(|| format!("{path} was changed by hand")))
    }

    pub(super) fn lift_verdicts(&mut self) -> io::Result<()> {
        let Some(neutral) = self.file.neutral() else { return Ok(()) };
        self.file.settle(&neutral)?;
        self.file.set_neutral(None)
    }
}

fn without_verdict(target: &DesiredBackend) -> Cow<'_, DesiredBackend> {
    if target.is_unhealthy() { Cow::Owned(target.without_verdict()) } else { Cow::Borrowed(target) }
}
