//! Drives nginx, or any program that reads a file: renders a template, checks the result and runs a reload command.
//!
//! `evidence` reports on the program, from its processes and connections (`census`) and the files that it may use (`usage`).

mod census;
mod command;
mod evidence;
mod language;
mod settings;
mod sockets;
mod source;
mod usage;

use std::{collections::BTreeSet, fs, io, path::PathBuf, time::Duration};

use phalanx::lb::PoolMember;
use tokio::{
    task::{JoinHandle, spawn_blocking},
    time::Instant,
};

pub(in crate::agent) use self::settings::TemplateSettings;
use self::{
    census::{Census, Finder},
    evidence::{AwaitedLoad, Trials},
    source::TemplateSource,
    usage::{Addresses, Usage},
};
use crate::agent::{
    balancers::{
        bridge::Bridge,
        file::{FileStatus, GeneratedFile, beside},
        target::DesiredBackend,
    },
    clock,
};

/// Changes within this time of the first share one reload.
const TOGETHER: Duration = Duration::from_millis(50);
/// The minimum time between the starts of two reloads, each of which closes idle client connections.
const APART: Duration = Duration::from_millis(500);
/// A program may always use its old file for this long after a reload, or twice as long as its check took.
const TAKES_OVER: Duration = Duration::from_secs(1);
/// The first delay of the exponential backoff after a failure.
const RETRY: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(60);
/// Counting the host's connections is expensive, so it is paced like polling this many backends.
const COUNTED: usize = 1_500;
/// A count takes tens of milliseconds even on an idle host, because the kernel walks its whole hash table. The pause after it is as long as
/// the count while a drain or a reload waits, and otherwise this many times as long, up to a limit.
const IDLE_FACTOR: u32 = 40;
const IDLE_MAX: Duration = Duration::from_secs(5);

/// A generated file and the program that reads it.
pub(super) struct Program {
    bridge: Bridge,
    settings: TemplateSettings,
    source: TemplateSource,
    file: GeneratedFile,
    /// The reason why the file does not follow the fleet.
    difference: Option<String>,
    /// The backends that the file can mention; `None` until the node is synced.
    targets: Option<Vec<DesiredBackend>>,
    /// Their addresses.
    known: Addresses,
    trials: Trials,
    /// The file has the contents that the fleet's state gives, and its check has passed.
    is_written: bool,
    /// When the file was last written. A program that an earlier census did not find may have read the previous one.
    written_at: Instant,
    awaited: Option<AwaitedLoad>,
    usage: Usage,
    finder: Finder,
    census: Option<Census>,
    /// The time that the census took.
    count_took: Duration,
    /// This run of the agent has seen the program. Until then, its absence may as well be a wrong `process`.
    has_run: bool,
    /// The earliest start of the next reload.
    next_reload: Instant,
    failed: Option<FailedLoad>,
}

/// Contents that failed to load.
struct FailedLoad {
    contents: String,
    why: String,
    tries: u32,
    again: Instant,
}

impl Program {
    pub(super) fn new(bridge: Bridge, settings: TemplateSettings) -> Self {
        let mut program = Self {
            bridge,
            source: TemplateSource::new(settings.source.clone()),
            file: GeneratedFile::new(settings.target.clone()),
            finder: settings.finder(),
            settings,
            difference: None,
            targets: None,
            known: Addresses::new(),
            trials: Trials::default(),
            is_written: false,
            written_at: clock::now(),
            awaited: None,
            usage: Usage::default(),
            census: None,
            count_took: Duration::ZERO,
            has_run: false,
            next_reload: clock::now(),
            failed: None,
        };
        program.report_pool();
        program
    }

    pub(super) async fn run(mut self) {
        let (mut counting, mut logged, mut is_first) = (Some(self.count()), None, true);
        loop {
            if let Some(counted) = counting.take_if(|counting| counting.is_finished()) {
                self.take_count(counted).await;
            }
            if counting.is_none() && self.is_count_due() {
                counting = Some(self.count());
            }
            let edit = self.source.refresh();
            self.report_pool();
            let polled = self.poll(&mut is_first).await;
            self.difference =
                self.difference.take().or_else(|| polled.clone().err().filter(|_| self.failed.is_none()));
            match polled.and(edit) {
                Err(fault) if logged.as_ref() != Some(&fault) => {
                    tracing::warn!("{fault}");
                    logged = Some(fault);
                }
                Ok(()) if self.failed.is_none() => logged = None,
                _ => {}
            }
            self.report();
            if !self.bridge.wait(self.targets.as_ref().map_or(0, Vec::len) + COUNTED).await {
                break;
            }
        }
        if let Err(fault) = self.lift_verdicts().await {
            tracing::warn!("{fault}");
        }
        if self.awaited.as_ref().is_some_and(|awaited| !awaited.is_overdue() && !awaited.is_under_way())
            && self.failed.is_none()
        {
            let _ = fs::remove_file(self.pending());
        }
    }

    /// Puts the backends that the template selects by name under the floor, as a pool with the template's name.
    fn report_pool(&mut self) {
        let named = self.source.named().into_iter().map(|name| (name, PoolMember::Unchecked));
        self.bridge.report_pools([(self.bridge.balancer.name().into(), named.collect())].into());
    }

    /// A marker that exists from the write until the program has loaded the file, so that an agent that dies in between
    /// reloads at its next start.
    fn pending(&self) -> PathBuf {
        beside(&self.settings.target, "pending")
    }

    /// Reloads the program if its file is out of date and no backoff is running. `is_first` until the file has once been
    /// up to date.
    async fn poll(&mut self, is_first: &mut bool) -> Result<(), String> {
        self.difference = None;
        let Some(mut contents) = self.render()? else {
            return if self.bridge.is_adrift() { self.lift_verdicts().await } else { Ok(()) };
        };
        let old = self.file.read().map_err(|error| self.unwritable(&error))?;
        let (path, is_same) =
            (self.settings.target.display().to_string(), old.as_deref() == Some(contents.as_bytes()));
        self.is_written = is_same;
        if self.bridge.is_observing() {
            self.difference = (!is_same).then(|| format!("the agent would write {path}"));
            return Ok(());
        }
        self.settings.overwrites_source().map_or(Ok(()), Err)?;
        if let Some(lack) = self.lack().filter(|_| !is_same && !self.pending().exists()) {
            self.difference = Some(format!("{path} is not the agent's, and stays until {lack}"));
            return Err(format!("{path}: phalanx did not write this file, so it stays until {lack}"));
        }
        if self.look_for_load().await {
            self.awaited = None;
            if self.failed.as_ref().is_none_or(|failed| is_same && failed.contents == contents) {
                self.failed = None;
                let _ = fs::remove_file(self.pending());
            }
        }
        let is_due = self.awaited.as_ref().map_or_else(
            || self.pending().exists(),
            |awaited| awaited.is_overdue() && self.settings.command.is_some(),
        );
        if self.file.is_stale(old.as_deref(), contents.as_bytes()) || is_due || self.failed.is_some() {
            match self.load(&contents).await? {
                Some(loaded) => contents = loaded,
                None => return Ok(()),
            }
        }
        let status = self.file.settle(contents.as_bytes()).map_err(|error| self.unwritable(&error))?;
        self.is_written = status != FileStatus::ByHand;
        if std::mem::take(is_first) && self.awaited.is_none() {
            self.awaited = Some(AwaitedLoad::new(&contents, BTreeSet::new(), TAKES_OVER));
        }
        if status == FileStatus::ByHand {
            self.difference = Some(format!("{path} was changed by hand"));
            self.usage.set_loaded(None);
        } else if self.awaited.is_none() {
            self.usage.set_loaded(Some(&self.uses()));
        }
        Ok(())
    }

    /// Writes the latest contents and reloads the program. Returns them, or `None` if it is not yet time.
    async fn load(&mut self, contents: &str) -> Result<Option<String>, String> {
        let failed = self.failed.as_ref().filter(|failed| failed.contents == contents);
        if failed.is_some_and(|failed| clock::now() < failed.again)
            || self.awaited.as_ref().is_some_and(AwaitedLoad::is_under_way)
        {
            return Ok(None);
        }
        let tries = failed.map_or(0, |failed| failed.tries);
        // A file that the program has rejected is offered again, and stays a failure until it is loaded.
        let is_rejected = self.is_written && self.awaited.as_ref().is_some_and(AwaitedLoad::is_overdue);
        tokio::time::sleep_until(self.next_reload.max(clock::now() + TOGETHER)).await;
        self.next_reload = clock::now() + APART;
        let Some(contents) = self.render()? else { return Ok(None) };
        if self.lack().is_some() && !self.pending().exists() {
            return Ok(None);
        }
        self.report(); // new drains must wait for the backends that this reload brings in
        fs::write(self.pending(), "").map_err(|error| self.unwritable(&error))?;
        let rejection = is_rejected.then(|| self.rejection());
        let Some(why) = self.reload(&contents).await.err().or(rejection) else {
            self.failed = None;
            return Ok(Some(contents));
        };
        let again = clock::now() + RETRY.saturating_mul(1 << tries.min(10)).min(RETRY_MAX);
        self.failed = Some(FailedLoad { contents, why: why.clone(), tries: tries + 1, again });
        Err(why)
    }

    /// The backends that must be listed before a file that phalanx did not write may be replaced, if any.
    fn lack(&self) -> Option<String> {
        self.source.lack(self.targets.as_deref()?).filter(|_| self.file.is_foreign())
    }

    fn rendered(&self, targets: &[DesiredBackend]) -> Result<Option<String>, String> {
        let cluster = &self.bridge.node.cluster;
        self.source.render(targets, cluster.node_id().as_str(), &cluster.config().zone.unwrap_or_default())
    }

    /// Renders the fleet's state; `None` while that is unknown.
    fn render(&mut self) -> Result<Option<String>, String> {
        let mut named = self.source.named();
        let has = |target: &DesiredBackend| target.address.is_some() || named.contains(&target.name);
        let Some(mut targets) = self.bridge.listed_targets(has) else { return Ok(None) };
        let Some(contents) = self.rendered(&targets)? else { return Ok(None) };
        if !self.bridge.is_observing() && self.source.lack(&targets).is_none_or(|_| !self.file.is_foreign()) {
            let mut neutral = None;
            if targets.iter().any(DesiredBackend::is_unhealthy) {
                let targets: Vec<_> = targets.iter().map(DesiredBackend::without_verdict).collect();
                neutral = self.rendered(&targets)?.filter(|neutral| *neutral != contents);
            }
            self.file
                .set_neutral(neutral.as_deref().map(str::as_bytes))
                .map_err(|error| self.unwritable(&error))?;
        }
        targets.retain(|target| named.remove(&target.name) || target.address.is_some());
        targets.extend(named.into_iter().map(|name| DesiredBackend { name, ..DesiredBackend::default() }));
        self.targets = Some(targets);
        self.known = self.addresses();
        self.usage.offer(&self.uses());
        Ok(Some(contents))
    }

    /// The backends that the current contents let the program use. One that only fails its checks may be a fallback.
    fn uses(&self) -> Addresses {
        let used = self
            .targets
            .iter()
            .flatten()
            .filter(|target| !target.is_ordered() || self.trials.ignores(&target.name));
        used.filter_map(|target| Some((target.name.clone(), self.known.get(&target.name)?.clone()))).collect()
    }

    /// Loads the file without the fleet's verdicts, if it has any.
    async fn lift_verdicts(&mut self) -> Result<(), String> {
        let Some(neutral) = self.file.neutral().filter(|_| !self.bridge.is_observing()) else {
            return Ok(());
        };
        fs::write(self.pending(), "").map_err(|error| self.unwritable(&error))?;
        let loaded = self.reload(&String::from_utf8_lossy(&neutral)).await;
        self.file.set_neutral(None).map_err(|error| self.unwritable(&error))?; // one attempt
        loaded
    }

    /// Writes the file, checks it and runs the reload command.
    async fn reload(&mut self, contents: &str) -> Result<(), String> {
        let TemplateSettings { target, check, command, dir, .. } = self.settings.clone();
        let old = self.file.read().map_err(|error| self.unwritable(&error))?;
        self.file.settle(contents.as_bytes()).map_err(|error| self.unwritable(&error))?;
        let (begun, output, target) = (clock::now(), beside(&target, "output"), target.display());
        self.written_at = begun;
        if let Some(check) = check
            && let Err(fault) = command::run(&check, &dir, &output).await
        {
            self.file.put_back(old.as_deref()).map_err(|error| self.unwritable(&error))?;
            return Err(format!("{target}: the check failed, so the old file stays: {fault}"));
        }
        let grace = TAKES_OVER.max(begun.elapsed() * 2);
        let (mut finder, mut workers) = (self.finder.clone(), BTreeSet::new());
        if finder.is_nginx {
            // The command only signals nginx: new workers are the evidence.
            workers = spawn_blocking(move || finder.accepting()).await.map_err(|error| error.to_string())?;
            self.usage.add_workers(&workers);
        }
        self.awaited = None;
        if let Some(command) = command {
            command::run(&command, &dir, &output)
                .await
                .map_err(|fault| format!("{target}: the reload failed: {fault}"))?;
        }
        tracing::info!(%target, "wrote the file and reloaded its program");
        self.awaited = Some(AwaitedLoad::new(contents, workers, grace));
        Ok(())
    }

    fn unwritable(&self, error: &io::Error) -> String {
        format!("{}: cannot write the file ({error})", self.settings.target.display())
    }

    fn is_count_due(&self) -> bool {
        let is_awaited = self.awaited.is_some() || self.bridge.holds_a_drain();
        let idle = (self.count_took * IDLE_FACTOR).min(IDLE_MAX);
        let pause = self.count_took.max(if is_awaited { Duration::ZERO } else { idle });
        self.census.as_ref().is_none_or(|census| census.at.elapsed() >= self.count_took + pause)
    }

    /// Counts in the background, so that a large socket table does not delay a reload.
    fn count(&self) -> JoinHandle<(Census, Finder, Instant)> {
        let mut finder = self.finder.clone();
        spawn_blocking(move || (finder.take_census(), finder, clock::now()))
    }

    async fn take_count(&mut self, counting: JoinHandle<(Census, Finder, Instant)>) {
        let Ok((census, finder, ended)) = counting.await else { return };
        self.usage.count(&census, &self.known);
        self.has_run |= census.is_running;
        self.count_took = ended - census.at;
        (self.census, self.finder) = (Some(census), finder);
    }
}
