//! Decides whether a program has loaded its file, and turns that and its connections into the report on each backend.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use phalanx::lb::{BackendState, BalancerCondition};
use tokio::time::Instant;

use super::{
    Program,
    source::{addresses_between, revision_in},
    usage::Addresses,
};
use crate::agent::{
    balancers::{
        process::HostProcess,
        report::{BalancerReport, Gate},
        target::DesiredBackend,
    },
    clock,
};

/// A program that has not loaded a file within this time has rejected it.
const LOADS_WITHIN: Duration = Duration::from_secs(10);

const IN_OTHER_POOLS: &str =
    "the backend stays in another pool, and a connection does not show its pool; drain it by its name";

/// A trial has at most this many other backends, or draining a zone would render the whole list for each of its backends.
const TRIAL_OTHERS: usize = 32;

/// A file that was written, and is not yet known to be in use.
pub(super) struct AwaitedLoad {
    since: Instant,
    /// No count that began before this time completes a drain: a request that was on its way may not have its connection.
    trusted_from: Instant,
    /// nginx's workers from before the reload.
    workers: BTreeSet<HostProcess>,
    revision: Option<String>,
    /// When the evidence was last looked for. A slow count must not make a file that is loaded look rejected.
    missed_at: Instant,
    /// When the evidence came.
    shown_at: Option<Instant>,
    /// The reason why `loaded` does not show it.
    fault: Option<String>,
}

impl AwaitedLoad {
    pub(super) fn new(contents: &str, workers: BTreeSet<HostProcess>, grace: Duration) -> Self {
        let (since, revision) = (clock::now(), revision_in(contents).map(Into::into));
        Self {
            since,
            trusted_from: since + grace,
            workers,
            revision,
            missed_at: since,
            shown_at: None,
            fault: None,
        }
    }

    pub(super) fn is_overdue(&self) -> bool {
        self.shown_at.is_none() && self.missed_at >= self.since + LOADS_WITHIN
    }

    /// Whether nginx is still replacing its workers. Those of a second reload could not be told from the first's.
    pub(super) fn is_under_way(&self) -> bool {
        !self.workers.is_empty() && self.shown_at.is_none() && !self.is_overdue()
    }
}

/// The results of rendering the template for other states than the current one. They hold until the template changes.
#[derive(Default)]
pub(super) struct Trials {
    text: Option<String>,
    /// The addresses that the template itself has for the backends that it names.
    written: BTreeMap<String, BTreeSet<String>>,
    /// Whether each draining backend stands in the file just as if it were ready.
    is_ignored: BTreeMap<String, bool>,
}

impl Trials {
    pub(super) fn has_written_addresses(&self) -> bool {
        !self.written.is_empty()
    }

    pub(super) fn ignores(&self, backend: &str) -> bool {
        self.is_ignored.get(backend) == Some(&true)
    }
}

impl Program {
    /// Looks for evidence that the program has loaded the awaited file. Returns whether the wait has ended.
    pub(super) async fn look_for_load(&mut self) -> bool {
        let (Some(awaited), Some(census)) = (&mut self.awaited, &self.census) else { return false };
        if awaited.shown_at.is_none() && census.at >= awaited.since {
            let mut is_shown = census.accepting.is_disjoint(&awaited.workers);
            if let Some(url) = &self.settings.loaded {
                let answer = url.get().await;
                is_shown &= answer
                    .as_ref()
                    .is_ok_and(|body| awaited.revision.as_ref().is_some_and(|it| body.contains(it)));
                awaited.fault = answer.err();
            }
            (awaited.missed_at, awaited.shown_at) = (census.at, is_shown.then(clock::now));
        }
        awaited.shown_at.is_some_and(|at| census.at >= at.max(awaited.trusted_from))
    }

    /// Renders the template with one backend in another state, or without it; `None` if that fails.
    fn render_with(&self, name: &str, state: Option<BackendState>) -> Option<String> {
        let all = || self.targets.iter().flatten();
        let own: Vec<_> = all().filter(|target| target.name == name).collect();
        let render = |others: usize| {
            let mut targets: Vec<_> =
                all().filter(|target| target.name != name).take(others).cloned().collect();
            for own in &own {
                let plain =
                    |state| DesiredBackend { state, weight: Some(1), why: String::new(), ..(*own).clone() };
                // With two more backends in its pool, the file cannot differ by `.only` alone.
                let address = Some((Ipv4Addr::UNSPECIFIED, 0).into());
                let filler =
                    |name: &str| DesiredBackend { name: name.into(), address, ..plain(BackendState::Ready) };
                targets.extend(state.map(plain).into_iter().chain(["~1", "~2"].map(filler)));
            }
            targets.sort_by(|a, b| a.name.cmp(&b.name));
            self.rendered(&targets).ok().flatten()
        };
        render(TRIAL_OTHERS).or_else(|| render(usize::MAX))
    }

    /// Brings the trials up to date, and returns the addresses of all backends of the template.
    pub(super) fn addresses(&mut self) -> Addresses {
        let both = |program: &Self, name: &str| {
            [BackendState::Ready, BackendState::Draining].map(|state| program.render_with(name, Some(state)))
        };
        if self.trials.text.as_deref() != self.source.text() {
            let written = |name: String| {
                let [ready, drained] = both(self, &name).map(Option::unwrap_or_default);
                (name, addresses_between(&ready, &drained).into_iter().map(Into::into).collect())
            };
            let written = self.source.named().into_iter().map(written).collect();
            self.trials =
                Trials { text: self.source.text().map(Into::into), written, is_ignored: BTreeMap::new() };
        }
        let before = std::mem::take(&mut self.trials.is_ignored);
        for target in self
            .targets
            .iter()
            .flatten()
            .filter(|target| target.is_ordered() && self.settings.process.is_some())
        {
            let is_ignored = before.get(&target.name).copied().unwrap_or_else(|| {
                let [ready, drained] = both(self, &target.name);
                ready == drained && (ready.is_none() || ready != self.render_with(&target.name, None))
            });
            self.trials.is_ignored.insert(target.name.clone(), is_ignored);
        }
        let resolved = |word: &String| match word.parse::<IpAddr>() {
            Ok(ip) => vec![SocketAddr::new(ip, 0)],
            Err(_) => self.bridge.node.names.lookup(word).unwrap_or_default(),
        };
        let addresses = |target: &DesiredBackend| {
            let written = self.trials.written.get(&target.name).into_iter().flatten().flat_map(resolved);
            (target.name.clone(), written.chain(target.address).collect())
        };
        self.targets.iter().flatten().map(addresses).collect()
    }

    /// Says that the program has not loaded its file in time.
    pub(super) fn rejection(&self) -> String {
        format!("the program has not loaded {}; see its log", self.settings.target.display())
    }

    /// The reason why the program does not use the file that the fleet's state gives.
    fn lag(&self) -> Option<String> {
        let overdue = self.awaited.as_ref().filter(|awaited| awaited.is_overdue());
        let overdue = overdue.map(|awaited| awaited.fault.clone().unwrap_or_else(|| self.rejection()));
        let failed = self.failed.as_ref().map(|failed| failed.why.clone());
        failed.or(overdue).or_else(|| self.difference.clone().filter(|_| !self.bridge.is_observing()))
    }

    pub(super) fn report(&mut self) {
        let (Some(targets), Some(census)) = (&self.targets, &self.census) else {
            return match &self.contents {
                Ok(_) => self.bridge.report_unsteered(),
                Err(fault) => self.bridge.report_silence(BalancerCondition::Outdated, fault),
            };
        };
        if let Some(process) = self.settings.process.as_ref().filter(|_| !census.is_running) {
            return match (self.counter.has_run, self.is_written && census.at >= self.written_at, self.lag()) {
                (true, true, _) => self.bridge.report_stopped(&format!("{process} does not run")),
                (true, false, lag) => self.bridge.report_silence(
                    BalancerCondition::Outdated,
                    lag.unwrap_or_else(|| "its file is being written".into()),
                ),
                (false, ..) => self.bridge.report_silence(
                    BalancerCondition::Unreachable,
                    format!(
                        "the agent has seen no process {process:?} that reads {}",
                        self.settings.target.display()
                    ),
                ),
            };
        }
        let (mut report, open, lag) = (BalancerReport::default(), self.usage.open(), self.lag());
        let cannot_tell = census.open.as_ref().err().cloned().or_else(|| self.settings.lack_of_evidence());
        let former = self.usage.names().into_iter().filter(|name| !self.known.contains_key(*name));
        // A connection does not show its pool. So it counts once for the backend, and once for each of its scopes.
        let mut count = |name: &str, places: &[DesiredBackend]| {
            let gate = cannot_tell.clone().map_or_else(|| self.gate(name, lag.as_ref()), Gate::Unknown);
            let open = open.get(name).copied().unwrap_or_default();
            let in_pools: Vec<_> = places.iter().map(DesiredBackend::in_pool).collect();
            report.count(name, open, &gate);
            let is_partly_ordered = places.iter().any(|place| place.is_ordered() != places[0].is_ordered());
            let gate = if is_partly_ordered { Gate::Unknown(IN_OTHER_POOLS.into()) } else { gate };
            for scope in
                in_pools.iter().flat_map(|place| self.bridge.scopes.of(place)).collect::<BTreeSet<_>>()
            {
                report.count(scope, open, &gate);
            }
        };
        targets.chunk_by(|a, b| a.name == b.name).for_each(|places| count(&places[0].name, places));
        former.for_each(|name| count(name, &[]));
        for target in targets {
            let state = if self.bridge.is_observing() {
                format!(", with it {}", target.state)
            } else {
                String::new()
            };
            let difference = self.difference.as_ref().map(|text| format!("{text}{state}"));
            // The cause stands once, with the balancer.
            let lags = || {
                lag.as_ref()
                    .filter(|_| target.is_ordered() == self.usage.is_live(&target.name))
                    .map(|why| format!("it is out of date: {why}"))
            };
            report.view.differs.extend(difference.or_else(lags).map(|text| (target.name.clone(), text)));
        }
        report.add_fault(BalancerCondition::Outdated, lag);
        report.view.servers = targets.iter().map(DesiredBackend::server).collect();
        report.view.pools = self.source.pools();
        self.bridge.cannot_close(&mut report);
        self.bridge.report(report);
    }

    fn gate(&self, name: &str, lag: Option<&String>) -> Gate {
        let has_address = self.known.get(name).is_none_or(|addresses| !addresses.is_empty());
        let old_user = self.census.as_ref().and_then(|census| self.usage.old_user(name, has_address, census));
        if self.trials.ignores(name) {
            Gate::Unknown(
                "the template has it in the file whether it is drained or not; let it test `.down`".into(),
            )
        } else if self.usage.is_live(name) {
            lag.map_or(Gate::Open(None), |why| Gate::Unknown(why.clone()))
        } else if let Some(worker) = old_user {
            Gate::Open(Some(format!("the replaced worker {worker} has clients that may still be sent there")))
        } else if !has_address && self.settings.process.is_some() && !self.counter.finder.is_nginx {
            Gate::Unknown(
                "its address is not known, so its connections cannot be counted; list it with its address"
                    .into(),
            )
        } else {
            Gate::Closed
        }
    }
}
