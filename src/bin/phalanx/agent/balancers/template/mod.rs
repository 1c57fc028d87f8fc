//! Drives nginx, or any program that reads a file: renders a template, checks the result and runs a reload command.
//!
//! `evidence` reports on the program, from its processes and connections (`census`) and the files that it may use (`usage`).

mod census;
mod command;
mod counting;
mod evidence;
mod language;
mod settings;
mod sockets;
mod source;
mod usage;

use std::{collections::BTreeSet, fs, io, path::PathBuf, sync::Arc, time::Duration};

use phalanx::lb::PoolMember;
use tokio::{task::spawn_blocking, time::Instant};

pub(in crate::agent) use self::settings::TemplateSettings;
use self::{
    census::Census,
    counting::ConnectionCounter,
    evidence::{AwaitedLoad, Trials},
    source::TemplateSource,
    usage::{Addresses, Usage},
};
use crate::agent::{
    balancers::{
        bridge::{Bridge, polling_pause},
        desired::DesiredChanges,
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
/// A rendering that has failed is repeated after this long, even without a change: the host may have been busy.
const RENDERS_AGAIN: Duration = Duration::from_secs(10);
/// The pause between two looks at the template, the file and the program's processes.
const LOOKS: Duration = Duration::from_millis(200);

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
    /// The result of rendering them; `None` while the fleet's state is unknown, or there is no template.
    contents: Result<Option<String>, String>,
    /// The template that was rendered, and when.
    rendered_from: (Option<String>, Instant),
    /// The addresses of the targets.
    known: Addresses,
    trials: Trials,
    /// The file has the contents that the fleet's state gives, and its check has passed.
    is_written: bool,
    /// When the file was last written. A program that an earlier census did not find may have read the previous one.
    written_at: Instant,
    awaited: Option<AwaitedLoad>,
    usage: Usage,
    counter: ConnectionCounter,
    census: Option<Census>,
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
            counter: ConnectionCounter::new(settings.finder()),
            settings,
            difference: None,
            targets: None,
            contents: Ok(None),
            rendered_from: (None, clock::now()),
            known: Addresses::new(),
            trials: Trials::default(),
            is_written: false,
            written_at: clock::now(),
            awaited: None,
            usage: Usage::default(),
            census: None,
            next_reload: clock::now(),
            failed: None,
        };
        program.report_pool();
        program
    }

    pub(super) async fn run(mut self) {
        let (mut logged, mut is_first, mut counted, mut polled) = (None, true, None, Ok(()));
        loop {
            let has_count = counted.take().map(|census| self.take_census(census)).is_some();
            let edit = self.source.refresh();
            let has_news = [self.refresh(), self.file.is_touched(), has_count].contains(&true);
            if has_news || self.awaited.is_some() || self.failed.is_some() || polled.is_err() {
                polled = self.poll(&mut is_first).await;
                self.difference =
                    self.difference.take().or_else(|| polled.clone().err().filter(|_| self.failed.is_none()));
                self.report();
            }
            match polled.clone().and(edit) {
                Err(fault) if logged.as_ref() != Some(&fault) => {
                    tracing::warn!("{fault}");
                    logged = Some(fault);
                }
                Ok(()) if self.failed.is_none() => logged = None,
                _ => {}
            }
            let is_awaited = self.awaited.is_some() || !self.bridge.awaited_drains().is_empty();
            self.counter.advance(self.census.as_ref(), self.bridge.take_queries(), is_awaited);
            let pause = LOOKS.max(polling_pause(self.known.len()));
            tokio::select! {
                goes_on = self.bridge.wait(pause) => if !goes_on {
                    break;
                },
                census = self.counter.result() => counted = census,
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
        let Some(mut contents) = self.contents.clone()? else {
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
        self.bridge.hurry();
        self.refresh();
        let Some(contents) = self.contents.clone()? else { return Ok(None) };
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

    /// Renders again if the fleet's state or the template has changed. Returns `false` if neither has.
    fn refresh(&mut self) -> bool {
        let (text, at) = &self.rendered_from;
        let (is_edited, is_retried) =
            (text.as_deref() != self.source.text(), self.contents.is_err() && at.elapsed() >= RENDERS_AGAIN);
        if is_edited {
            self.report_pool();
        }
        self.contents = match self.bridge.refresh() {
            Some(changes) if changes.is_empty() && !is_edited && !is_retried => return false,
            Some(changes) => self.render(&DesiredChanges { has_others: true, ..changes }),
            None => Ok(None),
        };
        self.rendered_from = (self.source.text().map(Into::into), clock::now());
        true
    }

    fn render(&mut self, changes: &DesiredChanges) -> Result<Option<String>, String> {
        let named = self.source.named();
        let has = |target: &DesiredBackend| target.address.is_some() || named.contains(&target.name);
        let mut targets: Vec<_> =
            self.bridge.listed_targets(changes, has).into_iter().map(Arc::unwrap_or_clone).collect();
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
        targets.retain(has);
        let unknown = named.iter().filter(|name| !self.bridge.targets().contains_key(*name));
        targets.extend(unknown.map(|name| DesiredBackend::named(name)));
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
        let (mut finder, mut workers) = (self.counter.finder.clone(), BTreeSet::new());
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

    fn take_census(&mut self, census: Census) {
        if self.trials.has_written_addresses() {
            self.known = self.addresses(); // their host names may resolve to others by now
        }
        self.usage.count(&census, &self.known);
        self.census = Some(census);
    }
}
