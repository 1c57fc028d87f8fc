//! Gathers the facts on each backend from the file that the program has loaded, and from its
//! processes.

use std::collections::BTreeSet;

use phalanx::lb::BalancerCondition;
use tokio::time::Instant;

use super::{
    Program, nginx_workers::WorkerConfig, process_finder::SearchDoubt, source::revision_in,
};
use crate::agent::{
    balancers::{report::BalancerReport, target::DesiredBackend, witness::Gate},
    clock,
};

const IN_OTHER_POOLS: &str = "the backend stays in another pool, and a connection does not show its pool; drain it by its name";

impl Program {
    /// Takes a census, and looks for evidence that the program has loaded the offered file.
    pub(super) async fn look(&mut self) {
        if self.targets.is_none() {
            return;
        }
        let started_at = clock::now();
        if self.load.is_loaded() {
            self.finder.require_current_file();
        }
        let snapshot = self.finder.take_census();
        if self.finder.has_run
            && let Some(contents) = self.missed_reload.take()
        {
            self.load.fail(
                &contents,
                "nginx was starting during the last reload".into(),
                started_at,
            );
            self.load.set_file(None);
        }
        let evidence = self.evidence(&snapshot.current).await;
        self.load.look(evidence, started_at);
        self.end_reload();
        if self.is_written {
            self.load.set_file(Some(self.uses()));
        }
        self.reload_if_in_doubt(started_at);
        self.list_addresses(); // host names in the template may resolve to others by now
        let is_loaded = self.has_current_file();
        self.bridge.witness.count(snapshot, is_loaded, started_at);
    }

    /// Whether the program is known to serve with the file that the fleet's state gives.
    fn has_current_file(&self) -> bool {
        self.is_written && self.load.is_loaded() && self.doubt_of_workers().is_none()
    }

    /// The reason why nginx's workers may have another file than any that the agent has offered.
    fn doubt_of_workers(&self) -> Option<String> {
        if self.finder.worker_config != WorkerConfig::Doubtful {
            return self.unloaded_file();
        }
        Some(format!(
            "nginx may not have loaded {}: that file, or one that includes it, has changed since the last reload",
            self.settings.target.display()
        ))
    }

    /// The reason why nginx's workers are known to lack the file.
    pub(super) fn unloaded_file(&self) -> Option<String> {
        match self.finder.worker_config {
            WorkerConfig::NotIncluded => self.finder.check_inclusion().err(),
            WorkerConfig::NotReloaded => Some(format!(
                "nginx has not loaded {} since its `include` was added; reload nginx",
                self.settings.target.display()
            )),
            _ => None,
        }
    }

    /// Schedules a reload if a drain needs one as its proof. Without a drain, an operator's edit
    /// does not take effect before the operator wants it to.
    fn reload_if_in_doubt(&mut self, now: Instant) {
        let would_help = matches!(
            self.finder.worker_config,
            WorkerConfig::Doubtful | WorkerConfig::NotReloaded
        );
        let is_possible =
            self.settings.command.is_some() && self.is_written && self.load.is_loaded();

        if would_help
            && is_possible
            && self.bridge.holds_up_drain()
            && let Some(reason) = self.doubt_of_workers()
            && let Ok(Some(contents)) = &self.contents
        {
            self.load.fail(contents, reason, now);
            self.load.set_file(None);
        }
    }

    /// Fails unless the program reads this very file, nginx's `accepting` workers are new, and
    /// `loaded` shows the revision.
    async fn evidence(&self, accepting: &BTreeSet<u32>) -> Result<(), String> {
        let Some(offer) = self.load.awaited() else {
            return Ok(());
        };
        self.finder.check_reading()?;
        let mut is_confirmed = accepting.is_disjoint(&offer.workers);
        if let Some(url) = &self.settings.loaded {
            let body = url.get().await?;
            is_confirmed &=
                revision_in(&offer.contents).is_some_and(|revision| body.contains(revision));
        }
        let target = self.settings.target.display();
        if is_confirmed {
            Ok(())
        } else {
            Err(format!(
                "the program has not loaded {target}; see the balancer's error log"
            ))
        }
    }

    /// The backends that the current contents let the program use. One that only fails its checks
    /// may be a fallback.
    pub(super) fn uses(&self) -> BTreeSet<String> {
        let used = self
            .targets
            .iter()
            .flatten()
            .filter(|it| !it.is_ordered() || self.trials.ignores(&it.name));
        used.map(|target| target.name.clone()).collect()
    }

    pub(super) fn report(&mut self) {
        let outdated_reason = self.lag();
        let Some(targets) = &self.targets else {
            match &self.contents {
                Ok(_) => self.bridge.report_unsteered(),
                Err(error) => self
                    .bridge
                    .report_silence(BalancerCondition::Outdated, error),
            }
            return;
        };
        if self.finder.is_missing() {
            self.report_absence(outdated_reason);
            return;
        }
        let mut report = BalancerReport::default();
        for places in targets.chunk_by(|a, b| a.name == b.name) {
            let gate = self.gate(&places[0].name, outdated_reason.as_ref());
            report.count(&places[0].name, 0, &gate);
            let is_partly_ordered = places
                .iter()
                .any(|place| place.is_ordered() != places[0].is_ordered());
            let gate = if is_partly_ordered {
                Gate::Unknown(IN_OTHER_POOLS.into())
            } else {
                gate
            };
            for place in places.iter().map(DesiredBackend::in_pool) {
                for scope in self.bridge.scopes.of(&place) {
                    report.count(scope, 0, &gate);
                }
            }
        }
        if !self.has_current_file() {
            report.former = outdated_reason
                .clone()
                .map_or(Gate::Open(None), Gate::Unknown);
        }
        let pools = self.source.pools();
        for target in targets {
            let pool = target.pool.as_deref().unwrap_or_default();
            let is_selected =
                pool.is_empty() || pools.as_ref().is_none_or(|pools| pools.contains(pool));
            let is_left_out = target.is_unhealthy() && !self.trials.ignores(&target.name);
            if is_selected
                && (is_left_out || !self.load.has_loaded(&target.name))
                && !self.bridge.is_observing()
            {
                report.add_left_out(target, pool);
            }
            if let Some(difference) = &self.difference {
                self.bridge.differ(&mut report, target, difference);
            } else if let Some(reason) = &outdated_reason
                && target.is_ordered() == self.load.is_live(&target.name)
            {
                self.bridge
                    .differ(&mut report, target, &format!("it is out of date: {reason}"));
            }
        }
        report.add_fault(BalancerCondition::Outdated, outdated_reason);
        report.view.servers = targets.iter().map(DesiredBackend::server).collect();
        report.view.pools = pools;
        self.bridge.report(report);
    }

    /// Reports that no process of the program runs. Until one has, `process` may as well be wrong.
    fn report_absence(&mut self, outdated_reason: Option<String>) {
        let process = self.settings.process.as_deref().unwrap_or_default();
        if self.finder.doubt == Some(SearchDoubt::Ambiguous) {
            let reason = "several nginx run whose configurations the agent cannot read; set `pid-file`, or for a container run the agent as root";
            self.bridge
                .report_silence(BalancerCondition::Unreachable, reason);
        } else if let Err(reason) = self.finder.check_inclusion() {
            self.bridge
                .report_silence(BalancerCondition::Outdated, reason);
        } else if !self.finder.has_run {
            let reason = format!(
                "the agent has seen no process {process:?} that reads {}; for containers, see docs/containers.md",
                self.settings.target.display()
            );
            self.bridge
                .report_silence(BalancerCondition::Unreachable, reason);
        } else if self.finder.doubt == Some(SearchDoubt::Starting) {
            let reason = format!("{process} is starting, and may have read an earlier file");
            self.bridge
                .report_silence(BalancerCondition::Unreachable, reason);
        } else if self.is_written {
            self.bridge
                .report_stopped(&format!("{process} does not run"));
        } else {
            let reason = outdated_reason.unwrap_or_else(|| "its file is being written".into());
            self.bridge
                .report_silence(BalancerCondition::Outdated, reason);
        }
    }

    fn gate(&self, name: &str, outdated_reason: Option<&String>) -> Gate {
        let settings = &self.settings;
        if let Some(reason) = settings.lack_of_evidence() {
            Gate::Unknown(reason)
        } else if self.trials.ignores(name) {
            Gate::Unknown(
                "the template has it in the file whether it is drained or not; let it test `.down`, \
                 or set `balancer = false` if no balancer reads the file"
                    .into(),
            )
        } else if self.load.is_live(name) {
            outdated_reason
                .cloned()
                .map_or(Gate::Open(None), Gate::Unknown)
        } else if let Some(reason) = self.doubt_of_workers() {
            Gate::Unknown(reason)
        } else if self.trials.unaddressed.contains(name) {
            self.gate_without_address()
        } else if settings.process.is_none()
            && settings.command.is_none()
            && settings.loaded.is_none()
        {
            Gate::Unproven(
                "nothing tells whether a program has loaded the file; set `process`, `command` or `loaded`"
                    .into(),
            )
        } else {
            Gate::Closed
        }
    }

    /// Connections to an unknown address cannot be counted. But in nginx only old workers have any,
    /// until they exit.
    fn gate_without_address(&self) -> Gate {
        const UNCOUNTED: &str = "its address is not known, so its connections cannot be counted; list it with its address";
        match (
            self.finder.is_nginx,
            self.bridge.witness.has_old_workers(),
            &self.settings.process,
        ) {
            (true, false, _) => Gate::Closed,
            (false, _, None) => Gate::Unproven(UNCOUNTED.into()),
            _ => Gate::Unknown(UNCOUNTED.into()),
        }
    }
}
