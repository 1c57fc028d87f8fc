//! Gathers the evidence on each backend from the file that the balancer has loaded, and from its
//! processes.
//!
//! The result is the backend's `Gate`: whether a new request to it can begin. An order, such as a
//! drain, excludes a backend regardless of its health.
//!
//! The *target* is the file that the agent generates. Its *revision* is a hash of its contents,
//! which the template can print. A backend is *live* while a serving process may have a file that
//! uses it. A *scope* names a backend in one pool, or by its address. nginx's *accepting* workers
//! are those that no reload has replaced.

use std::collections::BTreeSet;

use phalanx::lb::external::BalancerCondition;
use tokio::time::Instant;

use super::{
    TemplateDriver,
    nginx_proof::{NginxProof, not_loaded_message},
    process_finder::SearchUncertainty,
    source::revision_in,
};
use crate::agent::{
    balancers::{desired_backend::DesiredBackend, drain_tracker::Gate, report::BalancerReport},
    clock,
};

const IN_OTHER_POOLS_MESSAGE: &str = "the backend stays in another pool, and a connection does not show its pool; drain it by its name";
/// The open requests that are reported with a gate. The drain tracker counts connections instead.
const NO_OPEN_REQUESTS: u64 = 0;

impl TemplateDriver {
    /// Takes a snapshot of the processes, and checks whether the balancer has loaded the file of
    /// the last reload. Schedules another reload if one is needed, and passes the snapshot to the
    /// drain tracker.
    pub(super) async fn inspect(&mut self) {
        if self.backends.is_none() {
            return;
        }

        let started_at = clock::now();
        let snapshot = self.finder.take_snapshot();

        let evidence = self.check_loaded(&snapshot.current).await;
        self.load.on_inspection(evidence, started_at);
        self.clear_pending_marker_if_done();
        if self.is_written {
            self.load.set_file_backends(Some(self.usable_backends()));
        }

        self.mismatch = self.find_mismatch(&snapshot.current).await;
        self.reload_after_mismatch(started_at);
        if self.has_current_file() && !self.bridge.is_observing() {
            self.finder.delete_unused_marks();
        }

        // Host names in the template may resolve to other addresses by now.
        self.update_addresses();
        self.read_other_sites(&snapshot.current);

        let is_loaded = self.has_current_file();
        self.bridge
            .drain_tracker
            .on_snapshot(snapshot, is_loaded, started_at);
    }

    /// Whether the balancer is known to serve with the file rendered from the fleet's current
    /// state.
    fn has_current_file(&self) -> bool {
        self.is_written && self.load.is_loaded() && self.mismatch.is_none()
    }

    /// The reason why nginx does not run the file that it was last seen to load. It may have started
    /// with an earlier file, or have been reloaded without the `include`.
    async fn find_mismatch(&self, accepting: &BTreeSet<u32>) -> Option<String> {
        // A reload that is under way may mend nothing.
        if !self.load.is_loaded() {
            return self.mismatch.clone();
        }

        let proof = self.finder.proof;
        if !proof.is_unavailable() || accepting.is_empty() {
            return proof.check(&self.settings.target).err();
        }

        let Ok(Some(contents)) = &self.contents else {
            return None;
        };
        if !self.is_written {
            return None;
        }
        self.check_loaded_url(contents).await.err()
    }

    /// Schedules a reload if nginx runs another version of the file. If it runs none, the operator
    /// may still be editing its configuration, so only a drain is reason enough.
    fn reload_after_mismatch(&mut self, now: Instant) {
        let is_needed = match self.finder.proof {
            NginxProof::OtherVersion => true,
            NginxProof::NotIncluded => false,
            _ => self.bridge.blocks_drain(),
        };
        let can_reload =
            self.settings.command.is_some() && self.is_written && self.load.is_loaded();

        if is_needed
            && can_reload
            && !self.bridge.is_observing()
            && let Some(reason) = &self.mismatch
            && let Ok(Some(contents)) = &self.contents
        {
            self.load.schedule_reload(contents, reason.clone(), now);
        }
    }

    /// Fails unless the balancer has the file of the pending reload, as far as the mark and the
    /// `loaded` URL show. `accepting` has nginx's workers.
    async fn check_loaded(&self, accepting: &BTreeSet<u32>) -> Result<(), String> {
        let Some(request) = self.load.pending_request() else {
            return Ok(());
        };

        self.finder.check_reads_target()?;

        // The request at the agent's start runs no command, so waiting changes no mark. It is left
        // to `find_mismatch`.
        let target = &self.settings.target;
        let is_retry = self.load.failure_reason().is_some();
        if is_retry || !request.old_workers.is_empty() {
            self.finder.proof.check(target)?;
        }
        if !accepting.is_disjoint(&request.old_workers) {
            return Err(not_loaded_message(target));
        }

        self.check_loaded_url(&request.contents).await
    }

    /// Fails if a `loaded` URL is set, and does not show the revision of these contents.
    async fn check_loaded_url(&self, contents: &str) -> Result<(), String> {
        let Some(url) = &self.settings.loaded else {
            return Ok(());
        };

        let body = url.get().await?;
        match revision_in(contents) {
            Some(revision) if body.contains(revision) => Ok(()),
            _ => Err(not_loaded_message(&self.settings.target)),
        }
    }

    /// The backends that the current contents let the balancer use. A backend that only fails its
    /// checks is included, because it may be a fallback.
    pub(super) fn usable_backends(&self) -> BTreeSet<String> {
        self.backends
            .iter()
            .flatten()
            .filter(|backend| !backend.is_ordered() || self.dry_runs.ignores_drain(&backend.name))
            .map(|backend| backend.name.clone())
            .collect()
    }

    /// Reports to the fleet the gate of each backend, and where the balancer differs from the
    /// desired state.
    pub(super) fn report(&mut self) {
        let outdated_reason = self.outdated_reason();

        let Some(backends) = &self.backends else {
            match &self.contents {
                Ok(_) => self.bridge.report_no_desired_state(),
                Err(error) => {
                    let condition = BalancerCondition::Outdated;
                    self.bridge.report_unknown_state(condition, error);
                }
            }
            return;
        };

        if self.finder.is_missing() {
            self.report_absence(outdated_reason);
            return;
        }

        let mut report = BalancerReport::default();
        for memberships in backends.chunk_by(|a, b| a.name == b.name) {
            self.add_gates(&mut report, memberships, outdated_reason.as_ref());
        }
        if let Some(reason) = self.finder.no_proof_reason() {
            report.removed_backends_gate = Gate::Unknown(reason.into());
        } else if !self.has_current_file() {
            report.removed_backends_gate = open_gate(outdated_reason.as_ref());
        }

        // This is `None` if the template may take backends from any pool.
        let pools = self.source.pools();
        for backend in backends {
            let pool = backend.pool.as_deref().unwrap_or_default();
            let is_selected = is_pool_selected(pool, pools.as_ref());
            let is_missing_from_pool = is_selected && self.is_left_out(backend);
            if is_missing_from_pool && !self.bridge.is_observing() {
                report.add_not_loaded(backend, pool);
            }

            self.add_difference(&mut report, backend, outdated_reason.as_ref());
        }

        self.add_unresolved(&mut report, pools.as_ref());
        report.add_error(BalancerCondition::Outdated, outdated_reason);

        // This condition must not hide that the node follows no orders at all.
        if !self.bridge.is_observing() && !self.bridge.node.fleet.is_frozen() {
            let reason = self.finder.no_proof_reason().map(Into::into);
            report.add_error(BalancerCondition::Unsure, reason);
        }

        report.view.servers = backends.iter().map(DesiredBackend::server).collect();
        report.view.pools = pools;
        self.report_zones(&mut report);
        self.bridge.report(report);
    }

    /// Adds the backends of the selected `pools` that the file lacks, since their host names have
    /// no address.
    fn add_unresolved(&self, report: &mut BalancerReport, pools: Option<&BTreeSet<String>>) {
        for backend in self.bridge.desired_backends().values() {
            let is_unresolved = backend.host.is_some() && backend.address.is_none();
            if is_unresolved && backend.pools().any(|pool| is_pool_selected(pool, pools)) {
                let reason = "the file lacks it: its address is not known".into();
                report.view.differs.insert(backend.name.clone(), reason);
            }
        }
    }

    /// Adds the gates of one backend and of its scopes. `memberships` has one entry for each pool
    /// of the backend.
    fn add_gates(
        &self,
        report: &mut BalancerReport,
        memberships: &[DesiredBackend],
        outdated_reason: Option<&String>,
    ) {
        let backend = &memberships[0];
        let mut backend_gate = self.gate(&backend.name, outdated_reason);
        if backend_gate.is_closed()
            && let Some(reason) = self.other_use_reason(backend)
        {
            backend_gate = Gate::Unknown(reason);
        }
        report.count(&backend.name, NO_OPEN_REQUESTS, &backend_gate);

        let has_order_in_only_some_pools = memberships
            .iter()
            .any(|other| other.is_ordered() != backend.is_ordered());
        let scope_gate = if has_order_in_only_some_pools {
            Gate::Unknown(IN_OTHER_POOLS_MESSAGE.into())
        } else {
            backend_gate
        };

        for server in memberships.iter().map(DesiredBackend::server_key) {
            for scope in self.bridge.scopes.names_for(&server) {
                report.count(scope, NO_OPEN_REQUESTS, &scope_gate);
            }
        }
    }

    /// Whether the balancer sends a backend no requests, because the backend is unhealthy or no
    /// loaded file has it.
    fn is_left_out(&self, backend: &DesiredBackend) -> bool {
        let is_excluded_by_verdict =
            backend.is_unhealthy() && !self.dry_runs.ignores_drain(&backend.name);
        is_excluded_by_verdict || !self.load.has_loaded(&backend.name)
    }

    /// Adds the reason why the balancer differs from the fleet at a backend, if it does.
    fn add_difference(
        &self,
        report: &mut BalancerReport,
        backend: &DesiredBackend,
        outdated_reason: Option<&String>,
    ) {
        if let Some(difference) = &self.difference {
            self.bridge.add_difference(report, backend, difference);
            return;
        }

        let Some(reason) = outdated_reason else {
            return;
        };

        let is_live = self.load.is_live(&backend.name);
        let is_used_despite_order = backend.is_ordered() && is_live;
        let is_not_used_yet = !backend.is_ordered() && !is_live;
        if is_used_despite_order || is_not_used_yet {
            let message = format!("it is out of date: {reason}");
            self.bridge.add_difference(report, backend, &message);
        }
    }

    /// Reports that no process of the balancer runs. If none has run yet, the `process` setting may
    /// be wrong instead.
    fn report_absence(&mut self, outdated_reason: Option<String>) {
        let process = self.settings.process.as_deref().unwrap_or_default();

        if self.finder.uncertainty == Some(SearchUncertainty::Ambiguous) {
            let reason = "several nginx run whose configurations the agent cannot read; set `pid-file`, or for a container run the agent as root";
            self.report_unreachable(reason);
        } else if let Err(reason) = self.finder.check_inclusion() {
            self.report_outdated(reason);
        } else if !self.finder.has_run {
            let reason = format!(
                "the agent has seen no process {process:?} that reads {}; for containers, see docs/containers.md",
                self.settings.target.display()
            );
            self.report_unreachable(reason);
        } else if self.finder.uncertainty == Some(SearchUncertainty::Starting) {
            let reason = format!("{process} is starting, and may have read an earlier file");
            self.report_unreachable(reason);
        } else if self.is_written {
            let reason = format!("{process} does not run");
            self.bridge.report_stopped(&reason);
        } else {
            let reason = outdated_reason.unwrap_or_else(|| "its file is being written".into());
            self.report_outdated(reason);
        }
    }

    fn report_unreachable(&self, reason: impl Into<String>) {
        let condition = BalancerCondition::Unreachable;
        self.bridge.report_unknown_state(condition, reason);
    }

    fn report_outdated(&self, reason: impl Into<String>) {
        let condition = BalancerCondition::Outdated;
        self.bridge.report_unknown_state(condition, reason);
    }

    /// Whether a request to a backend can begin.
    fn gate(&self, name: &str, outdated_reason: Option<&String>) -> Gate {
        let settings = &self.settings;
        if let Some(reason) = settings.no_evidence_reason() {
            return Gate::Unknown(reason);
        }

        if self.dry_runs.ignores_drain(name) {
            let reason = "the template has it in the file whether it is drained or not; let it test `.down`, \
                 or set `balancer = false` if no balancer reads the file";
            return Gate::Unknown(reason.into());
        }

        let no_proof_reason = self.finder.no_proof_reason();
        let lacks_only_proof = no_proof_reason.is_some() && self.is_written;
        if self.load.is_live(name) && !lacks_only_proof {
            return open_gate(outdated_reason);
        }

        if let Some(reason) = no_proof_reason {
            return Gate::Unknown(outdated_reason.cloned().unwrap_or_else(|| reason.into()));
        }

        if let Some(reason) = &self.mismatch {
            return Gate::Unknown(reason.clone());
        }

        // Also during a reload, a worker without any mark may use any backend.
        if self.finder.proof.has_unmarked_worker()
            && let Err(reason) = self.finder.proof.check(&settings.target)
        {
            return Gate::Unknown(reason);
        }

        if self.dry_runs.backends_without_address.contains(name) {
            return self.gate_without_address();
        }

        if !settings.names_a_program() {
            let reason = "nothing tells whether a program has loaded the file; set `process` and `command` or `loaded`, or `balancer = false` if it is no balancer";
            return Gate::Unknown(reason.into());
        }

        Gate::Closed
    }

    /// The gate of a backend whose address is unknown, so that its connections cannot be counted.
    /// In nginx only old workers have any, until they exit.
    fn gate_without_address(&self) -> Gate {
        const UNCOUNTED_MESSAGE: &str = "its address is not known, so its connections cannot be counted; list it with its address";

        let is_nginx = self.finder.is_nginx;
        if is_nginx && !self.bridge.drain_tracker.has_old_workers() {
            Gate::Closed
        } else if !is_nginx && self.settings.process.is_none() {
            Gate::Unproven(UNCOUNTED_MESSAGE.into())
        } else {
            Gate::Unknown(UNCOUNTED_MESSAGE.into())
        }
    }
}

/// Whether the template takes backends from a pool. `selected_pools` is `None` if it may use any.
fn is_pool_selected(pool: &str, selected_pools: Option<&BTreeSet<String>>) -> bool {
    pool.is_empty() || selected_pools.is_none_or(|pools| pools.contains(pool))
}

/// The gate of a backend that the balancer may still use. It is unknown if the balancer's file is
/// out of date.
fn open_gate(outdated_reason: Option<&String>) -> Gate {
    match outdated_reason {
        Some(reason) => Gate::Unknown(reason.clone()),
        None => Gate::Open(None),
    }
}
