//! Drives nginx, or any balancer that reads a file: renders a template, checks the result and runs
//! a reload command.
//!
//! `load` tracks each file until the balancer has loaded it, `process_finder` finds the balancer's
//! processes, and `evidence` reports which backends the balancer may still use.
//!
//! A verdict is the fleet's decision that a backend is unhealthy. The neutral file is the file as
//! it would be without verdicts.
//!
//! An *inspection* takes a snapshot of the balancer's processes, and looks for evidence that they
//! have loaded the file. The `Bridge` is the driver's link to the fleet: it supplies the desired
//! state, and takes the reports. An *observer* is an agent that only reports, and writes nothing.

mod dry_runs;
mod evidence;
mod language;
mod load;
mod nginx;
mod nginx_config;
mod nginx_mark;
mod nginx_proof;
mod nginx_upstreams;
mod other_sites;
mod process_finder;
mod settings;
mod source;
mod takeover;
mod zones;

use std::{
    collections::BTreeSet,
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use phalanx::lb::external::PoolMember;
use phalanx_node::util::files::{self, hidden_sibling};
use tokio::time::Instant;

pub(in crate::agent) use self::settings::TemplateSettings;
use self::{
    dry_runs::TemplateDryRuns,
    load::FileLoad,
    other_sites::OtherSites,
    process_finder::{ProcessFinder, SearchUncertainty},
    source::TemplateSource,
    takeover::Placeholders,
};
use crate::{
    agent::{
        balancers::{
            bridge::{Bridge, poll_interval},
            desired_backend::DesiredBackend,
            file::{FileStatus, GeneratedFile},
        },
        clock,
    },
    shell::run_into_file,
};

/// Changes within this delay after the first change share one reload.
const RELOAD_DEBOUNCE_DELAY: Duration = Duration::from_millis(50);
/// The minimum time between the starts of two reloads, each of which closes idle client
/// connections.
const RELOAD_INTERVAL_MIN: Duration = Duration::from_millis(500);
/// The minimum time for which a balancer may use its old file after a reload. The grace period is
/// twice the duration of the check, if that is longer.
const GRACE_PERIOD_MIN: Duration = Duration::from_secs(1);
/// The minimum ratio of the grace period to the duration of the check.
const GRACE_PERIOD_PER_CHECK_DURATION: u32 = 2;
/// A rendering that has failed is repeated after this delay, even without a change: the host may
/// have been busy.
const RENDER_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The minimum interval between two polls of the template, the file and the balancer's processes.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(200);
/// The interval between two searches for a balancer that does not run.
const PROCESS_SEARCH_INTERVAL: Duration = Duration::from_secs(1);

/// Drives a generated file and the balancer that reads it.
pub(super) struct TemplateDriver {
    bridge: Bridge,
    settings: TemplateSettings,
    source: TemplateSource,
    file: GeneratedFile,
    /// The reason why the file does not follow the fleet.
    difference: Option<String>,
    /// The backends that may appear in the file; `None` until the node is synced.
    backends: Option<Vec<DesiredBackend>>,
    /// The result of rendering the backends; `None` while the fleet's state is unknown, or there is
    /// no template.
    contents: Result<Option<String>, String>,
    rendered_at: Instant,
    dry_runs: TemplateDryRuns,
    /// Whether the file has the contents rendered from the fleet's current state, and its check has
    /// passed.
    is_written: bool,
    load: FileLoad,
    finder: ProcessFinder,
    other_sites: OtherSites,
    placeholders: Placeholders,
    /// The earliest start of the next reload.
    next_reload_at: Instant,
    /// The reason why nginx is known to run another file than the last one that it was given.
    mismatch: Option<String>,
}

impl TemplateDriver {
    pub(super) fn new(bridge: Bridge, settings: TemplateSettings) -> Self {
        let mut driver = Self {
            bridge,
            source: TemplateSource::new(settings.source.clone()),
            file: GeneratedFile::new(settings.target.clone()),
            finder: ProcessFinder::new(&settings),
            other_sites: OtherSites::default(),
            placeholders: Placeholders::default(),
            settings,
            difference: None,
            backends: None,
            contents: Ok(None),
            rendered_at: clock::now(),
            dry_runs: TemplateDryRuns::default(),
            is_written: false,
            load: FileLoad::default(),
            next_reload_at: clock::now(),
            mismatch: None,
        };

        let pools = driver.source.pools();
        driver.bridge.mark_uses_only_shared_list(pools);
        driver.report_pool();
        driver
    }

    /// Drives the balancer until the agent stops, and then loads the neutral file.
    pub(super) async fn run(mut self) {
        let mut last_inspection = clock::now()..clock::now();
        loop {
            self.poll(&mut last_inspection).await;

            let is_running = self.bridge.wait(self.poll_delay()).await;
            if !is_running {
                break;
            }
        }

        if let Err(error) = self.lift_verdicts().await {
            let message = self.describe_write_error(&error);
            self.bridge.log_error(Some(message));
        }
        self.clear_pending_marker_if_done();
    }

    /// Updates the file. Then inspects the balancer and reports, if an inspection is due.
    /// `last_inspection` has the start and end of the previous inspection.
    async fn poll(&mut self, last_inspection: &mut Range<Instant>) {
        // Each query waits for a fresh count of the backends' open requests.
        let queries = self.bridge.take_queries();
        let refresh_result = self.source.refresh();
        let is_template_edited = refresh_result == Ok(true);
        let was_rendered = self.render_if_changed(is_template_edited);
        let was_file_modified = self.file.take_modified();
        let has_changed = was_rendered || was_file_modified;

        let outdated_reason = self.outdated_reason();
        let is_behind_fleet = self.load.is_in_progress() || outdated_reason.is_some();
        if has_changed || is_behind_fleet {
            self.update_file().await;
        }

        let needs_report = has_changed || self.outdated_reason() != outdated_reason;
        let has_query = !queries.is_empty() || self.bridge.is_report_overdue();
        if needs_report || self.is_inspection_due(last_inspection, has_query) {
            last_inspection.start = clock::now();
            self.inspect().await;
            self.report();
            last_inspection.end = clock::now();
        }

        // Dropping the queries completes them.
        drop(queries);

        let error = self.outdated_reason().or(refresh_result.err());
        self.bridge.log_error(error);
    }

    /// The delay until the next poll. It grows with the number of backends, except during a reload.
    fn poll_delay(&self) -> Duration {
        let backend_count = if self.load.is_in_progress() {
            0
        } else {
            self.backends.as_ref().map_or(0, Vec::len)
        };

        POLL_INTERVAL_MIN.max(poll_interval(backend_count))
    }

    /// The reason why the balancer does not use the file rendered from the fleet's current state.
    /// Always `None` for an observer, which does not write the file.
    fn outdated_reason(&self) -> Option<String> {
        if self.bridge.is_observing() {
            return None;
        }

        match self.load.failure_reason().or(self.difference.as_ref()) {
            Some(reason) => Some(reason.clone()),
            None => self.mismatch.clone(),
        }
    }

    /// Whether to take a snapshot of the balancer's processes now.
    ///
    /// A snapshot takes tens of milliseconds even on an idle host. So one is taken only when it is
    /// needed, and each is followed by a delay of the same length.
    fn is_inspection_due(&self, previous: &Range<Instant>, has_query: bool) -> bool {
        let age = previous.end.elapsed();
        let is_needed = has_query || self.needs_inspection(age);

        let previous_duration = previous.end - previous.start;
        let has_delay_passed = age >= previous_duration;
        self.bridge.is_final_poll || (is_needed && has_delay_passed)
    }

    /// Whether a reload or a drain waits, or the balancer may have started or stopped. `age` is the
    /// time since the last inspection.
    fn needs_inspection(&self, age: Duration) -> bool {
        if self.load.is_in_progress() {
            return true;
        }

        if let Some(drain_delay) = self.bridge.drain_poll_delay()
            && age >= drain_delay
        {
            return true;
        }

        let should_search = self.finder.has_run || age >= PROCESS_SEARCH_INTERVAL;
        if self.finder.is_missing() && should_search {
            return true;
        }

        self.finder.has_changed()
    }

    /// Reports the backends that the template selects by name as a pool with the template's name.
    /// The floor (the minimum that must remain of a pool) then applies to them.
    fn report_pool(&mut self) {
        let names = self.source.named_backends().into_iter();
        let members = names.map(|name| (name, PoolMember::Unchecked)).collect();

        let pool_name = self.bridge.name.clone();
        self.bridge.report_pools([(pool_name, members)].into());
    }

    /// The path of a marker that exists from the write until the balancer has loaded the file. An
    /// agent that dies in between then reloads at its next start.
    fn pending_marker(&self) -> PathBuf {
        hidden_sibling(&self.settings.target, "pending")
    }

    /// Removes the marker, unless the balancer still needs a reload.
    fn clear_pending_marker_if_done(&self) {
        if self.load.needs_no_reload() {
            let _ = files::remove(&self.pending_marker());
        }
    }

    /// Brings the file up to date, or records why that is not possible.
    async fn update_file(&mut self) {
        self.is_written = false;
        let mut difference = match self.contents.clone() {
            Ok(Some(contents)) => match self.write(contents).await {
                Ok(reason) => reason,
                Err(error) => Some(self.describe_write_error(&error)),
            },
            Ok(None) => None,
            Err(render_error) => Some(render_error),
        };

        if self.have_verdicts_expired() {
            let result = self.lift_verdicts().await;
            if let Err(error) = result {
                difference = Some(self.describe_write_error(&error));
            }
        }

        self.difference = difference;
    }

    /// Whether the verdicts in the file have expired. A verdict is a lease. It ends when the file
    /// cannot follow the fleet, and the agent no longer knows that the verdict is valid.
    fn have_verdicts_expired(&self) -> bool {
        match self.contents {
            Ok(Some(_)) => false,
            Ok(None) => self.bridge.is_stale(),
            Err(_) => {
                if !self.bridge.node.fleet.is_current() {
                    return true;
                }

                let mut written_backends = self.backends.iter().flatten();
                written_backends.any(|backend| self.has_recovered(backend))
            }
        }
    }

    /// Whether a backend that was written as unhealthy is now ready.
    fn has_recovered(&self, written: &DesiredBackend) -> bool {
        if !written.is_unhealthy() {
            return false;
        }

        let current = self.bridge.desired_backends().get(&written.name);
        current.is_some_and(|backend| backend.is_ready())
    }

    /// Writes the file and reloads the balancer, if that is due. Returns the reason why the file is
    /// left as it is.
    async fn write(&mut self, contents: String) -> io::Result<Option<String>> {
        let on_disk = self.file.read()?;
        let path = self.settings.target.display().to_string();
        self.is_written = on_disk.as_deref() == Some(contents.as_bytes());

        if self.bridge.is_observing() {
            if self.is_written {
                return Ok(None);
            }
            return Ok(Some(format!("the agent would write {path}")));
        }

        if let Some(error) = self.settings.same_file_error() {
            return Ok(Some(error));
        }

        if !self.is_written
            && let Some(precondition) = self.precondition_for(&contents)
        {
            return Ok(Some(format!(
                "{path} is not the agent's, and stays until {precondition}"
            )));
        }

        let is_stale = self.file.is_stale(on_disk.as_deref(), contents.as_bytes());
        let was_interrupted = self.load.is_untried() && self.pending_marker().exists();
        if was_interrupted || self.load.is_reload_due(&contents, is_stale, clock::now()) {
            self.reload_latest().await?;

            // `reload_latest` may have rendered the template again, and that may have failed.
            let render_error = self.contents.clone().err();
            return Ok(render_error);
        }

        if !is_stale {
            // The file is not stale, so this does not write it. It only detects a manual edit, or
            // else records the contents as the agent's own.
            let status = self.file.reconcile(contents.as_bytes())?;
            if status == FileStatus::ManuallyEdited {
                // The edited file may use any backend.
                self.load.set_file_backends(None);
                return Ok(Some(format!("{path} was changed by hand")));
            }
        }

        // At the agent's start, a file that needs no reload must still be confirmed as loaded. No
        // command runs: the request is recorded only so that an inspection looks for evidence.
        if self.load.is_untried() {
            let old_workers = BTreeSet::new();
            self.load
                .on_reload_requested(contents, old_workers, GRACE_PERIOD_MIN, clock::now());
        }

        Ok(None)
    }

    /// Waits for further changes, and reloads the balancer with the latest contents.
    async fn reload_latest(&mut self) -> io::Result<()> {
        let debounce_end = clock::now() + RELOAD_DEBOUNCE_DELAY;
        let start_at = self.next_reload_at.max(debounce_end);
        tokio::time::sleep_until(start_at).await;
        self.next_reload_at = clock::now() + RELOAD_INTERVAL_MIN;

        // Include the changes that have arrived during the wait.
        self.bridge.flush_inbox();
        let is_template_edited = false;
        self.render_if_changed(is_template_edited);

        self.is_written = false;
        if let Ok(Some(contents)) = self.contents.clone()
            && self.precondition_for(&contents).is_none()
        {
            self.reload(&contents).await?;
            let on_disk = self.file.read()?;
            self.is_written = on_disk == Some(contents.into_bytes());
        }

        Ok(())
    }

    /// The precondition for writing these `contents`, which are those of the current backends.
    fn precondition_for(&self, contents: &str) -> Option<String> {
        self.takeover_precondition(self.backends.as_deref()?, contents)
    }

    fn render_backends(&self, backends: &[DesiredBackend]) -> Result<Option<String>, String> {
        let cluster = &self.bridge.node.cluster;
        let node = cluster.node_id();
        let zone = cluster.config().zone.unwrap_or_default();

        self.source.render(backends, node.as_str(), &zone)
    }

    /// Renders again if the fleet's state or the template has changed, or a failed rendering is due
    /// for a retry. Clears `contents` while the fleet's state is unknown. Returns whether it has
    /// set `contents`.
    fn render_if_changed(&mut self, is_template_edited: bool) -> bool {
        let is_retry_due =
            self.contents.is_err() && self.rendered_at.elapsed() >= RENDER_RETRY_DELAY;

        if is_template_edited {
            self.dry_runs = TemplateDryRuns::default();
            self.report_pool();
            self.bridge.mark_uses_only_shared_list(self.source.pools());
        }

        let Some(has_fleet_changed) = self.bridge.refresh() else {
            // The fleet's state is unknown.
            self.contents = Ok(None);
            self.rendered_at = clock::now();
            return true;
        };

        let needs_rendering = has_fleet_changed || is_template_edited || is_retry_due;
        if !needs_rendering {
            return false;
        }

        self.contents = self.render_and_track_backends();
        self.rendered_at = clock::now();

        true
    }

    /// Renders the fleet's current state, and saves its neutral file. Also records the backends
    /// that the contents may use, and their addresses.
    fn render_and_track_backends(&mut self) -> Result<Option<String>, String> {
        let named_backends = self.source.named_backends();
        let may_appear = |backend: &DesiredBackend| may_appear_in_file(backend, &named_backends);
        let listed = self.bridge.listed_backends(may_appear);
        let mut backends: Vec<_> = listed.into_iter().map(Arc::unwrap_or_clone).collect();

        let Some(contents) = self.render_backends(&backends)? else {
            return Ok(None);
        };
        let is_users_file = self.takeover_precondition(&backends, &contents).is_some();
        if !is_users_file && !self.bridge.is_observing() {
            self.save_neutral(&backends, &contents)?;
        }

        // The template may name backends that the fleet does not know.
        backends.retain(may_appear);
        for name in &named_backends {
            if !self.bridge.desired_backends().contains_key(name) {
                backends.push(DesiredBackend::blank(name));
            }
        }

        self.backends = Some(backends);
        self.update_addresses();
        self.learn_standby_uses();
        self.load.add_live_backends(self.usable_backends());

        Ok(Some(contents))
    }

    /// Saves the contents that the file would have without the fleet's verdicts, if they differ
    /// from `contents`.
    fn save_neutral(&mut self, backends: &[DesiredBackend], contents: &str) -> Result<(), String> {
        let mut neutral = None;
        if backends.iter().any(DesiredBackend::is_unhealthy) {
            let without_verdicts: Vec<_> = backends
                .iter()
                .map(DesiredBackend::without_verdict)
                .collect();
            let rendered = self.render_backends(&without_verdicts)?;
            neutral = rendered.filter(|neutral| neutral != contents);
        }

        let result = self.file.set_neutral(neutral.as_deref().map(str::as_bytes));
        result.map_err(|error| self.describe_write_error(&error))
    }

    /// Writes the neutral file and reloads the balancer, if the file has any verdicts.
    async fn lift_verdicts(&mut self) -> io::Result<()> {
        let Some(neutral) = self.file.neutral() else {
            return Ok(());
        };
        if self.bridge.is_observing() {
            return Ok(());
        }

        self.reload(&String::from_utf8_lossy(&neutral)).await?;

        // The reload is attempted only once.
        self.file.set_neutral(None)
    }

    /// Writes the file, checks it and runs the reload command. A failure of either command is
    /// recorded in `load`, and not returned.
    async fn reload(&mut self, contents: &str) -> io::Result<()> {
        let TemplateSettings {
            target,
            check,
            command,
            dir,
            ..
        } = self.settings.clone();

        files::create_marker(&self.pending_marker())?;
        let old_file = self.file.snapshot()?;
        self.file.reconcile(contents.as_bytes())?;

        self.bridge.begin_command();
        let check_started_at = clock::now();
        let output = hidden_sibling(&target, "output");
        let target = target.display();
        let check_result = run_if_set(check.as_deref(), &dir, &output).await;
        if check.is_some() {
            self.finder.delete_mark_of_check(contents);
        }
        if let Err(error) = check_result {
            let reason = format!("{target}: the check failed, so the old file stays: {error}");
            self.load.on_failure(contents, reason, clock::now());
            return self.file.restore(old_file);
        }

        let check_duration = check_started_at.elapsed();
        let grace_period = GRACE_PERIOD_MIN.max(check_duration * GRACE_PERIOD_PER_CHECK_DURATION);

        // The command only signals nginx, which may reject the file and keep its workers.
        let old_workers = self.finder.accepting_workers();

        // A command that tolerates a stopped nginx would succeed without reloading it.
        let is_nginx_starting =
            self.finder.is_nginx && self.finder.uncertainty == Some(SearchUncertainty::Starting);
        if command.is_some() && is_nginx_starting {
            let reason = format!("{target}: the reload waits until nginx has started");
            self.load.on_failure(contents, reason, clock::now());
            return Ok(());
        }

        // At boot, `systemctl reload` waits for the balancer's start, and that waits for the agent.
        self.bridge.allow_boot();

        let reload_result = run_if_set(command.as_deref(), &dir, &output).await;
        if let Err(error) = reload_result {
            let reason = format!("{target}: the reload failed: {error}");
            self.load.on_failure(contents, reason, clock::now());
            return Ok(());
        }

        tracing::info!(%target, "wrote the file and reloaded its program");
        let now = clock::now();
        self.load
            .on_reload_requested(contents.into(), old_workers, grace_period, now);

        Ok(())
    }

    fn describe_write_error(&self, error: &io::Error) -> String {
        format!(
            "{}: cannot write the file ({error})",
            self.settings.target.display()
        )
    }
}

/// Runs an optional command in `dir`, with its output in a file. An absent command succeeds.
async fn run_if_set(command: Option<&str>, dir: &Path, output: &Path) -> Result<(), String> {
    match command {
        Some(command) => run_into_file(command, dir, output).await,
        None => Ok(()),
    }
}

/// Whether a backend may appear in a file: a loop needs its address, and a lookup needs its name.
fn may_appear_in_file(backend: &DesiredBackend, named_backends: &BTreeSet<String>) -> bool {
    backend.address.is_some() || named_backends.contains(&backend.name)
}
