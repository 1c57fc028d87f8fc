//! Drives nginx, or any program that reads a file: renders a template, checks the result and runs a
//! reload command.
//!
//! `load` follows each file until the program has it, `process_finder` finds the program's
//! processes, and `evidence` reports.

mod evidence;
mod language;
mod load;
mod nginx;
mod nginx_config;
mod nginx_workers;
mod process_finder;
mod settings;
mod source;
mod trials;

use std::{collections::BTreeSet, io, ops::Range, path::PathBuf, sync::Arc, time::Duration};

use phalanx::for_command::files::{self, beside};
use phalanx::lb::PoolMember;
use tokio::time::Instant;

pub(in crate::agent) use self::settings::TemplateSettings;
use self::{
    load::FileLoad,
    process_finder::{Finder, SearchDoubt},
    source::TemplateSource,
    trials::Trials,
};
use crate::{
    agent::{
        balancers::{
            bridge::{Bridge, polling_pause},
            file::{FileStatus, GeneratedFile},
            target::DesiredBackend,
        },
        clock,
    },
    shell::run_into_file,
};

/// Changes within this time of the first share one reload.
const TOGETHER: Duration = Duration::from_millis(50);
/// The minimum time between the starts of two reloads, each of which closes idle client
/// connections.
const APART: Duration = Duration::from_millis(500);
/// A program may always use its old file for this long after a reload, or twice as long as its
/// check took.
const TAKES_OVER: Duration = Duration::from_secs(1);
/// A rendering that has failed is repeated after this long, even without a change: the host may
/// have been busy.
const RENDERS_AGAIN: Duration = Duration::from_secs(10);
/// The pause between two looks at the template, the file and the program's processes.
const LOOKS: Duration = Duration::from_millis(200);
/// The pause between two searches for a program that does not run.
const SEARCHES: Duration = Duration::from_secs(1);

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
    /// The result of rendering them; `None` while the fleet's state is unknown, or there is no
    /// template.
    contents: Result<Option<String>, String>,
    rendered_at: Instant,
    trials: Trials,
    /// The file has the contents that the fleet's state gives, and its check has passed.
    is_written: bool,
    load: FileLoad,
    finder: Finder,
    /// The earliest start of the next reload.
    next_reload: Instant,
    /// The contents of a reload that met nginx in its first start. It is repeated once nginx runs.
    missed_reload: Option<String>,
}

impl Program {
    pub(super) fn new(bridge: Bridge, settings: TemplateSettings) -> Self {
        let mut program = Self {
            bridge,
            source: TemplateSource::new(settings.source.clone()),
            file: GeneratedFile::new(settings.target.clone()),
            finder: Finder::new(&settings),
            settings,
            difference: None,
            targets: None,
            contents: Ok(None),
            rendered_at: clock::now(),
            trials: Trials::default(),
            is_written: false,
            load: FileLoad::default(),
            next_reload: clock::now(),
            missed_reload: None,
        };
        program.bridge.follow_only_list(program.source.pools());
        program.report_pool();
        program
    }

    pub(super) async fn run(mut self) {
        let mut looked = clock::now()..clock::now();
        loop {
            let queries = self.bridge.take_queries();
            let edit = self.source.refresh();
            let was_rendered = self.render_if_changed(edit == Ok(true));
            let was_touched = self.file.take_touch();
            let lag = self.lag();
            if was_rendered || was_touched || self.load.is_under_way() || lag.is_some() {
                self.follow().await;
            }
            if was_rendered
                || was_touched
                || self.lag() != lag
                || self.is_look_due(&looked, !queries.is_empty())
            {
                looked.start = clock::now();
                self.look().await;
                self.report();
                looked.end = clock::now();
            }
            drop(queries);
            self.bridge.log(self.lag().or(edit.err()));
            let backends = if self.load.is_under_way() {
                0
            } else {
                self.targets.as_ref().map_or(0, Vec::len)
            };
            if !self.bridge.wait(LOOKS.max(polling_pause(backends))).await {
                break;
            }
        }
        if let Err(error) = self.lift_verdicts().await {
            self.bridge.log(Some(self.unwritable(&error)));
        }
        self.end_reload();
    }

    /// The reason why the program does not use the file that the fleet's state gives. An observer
    /// expects no such thing.
    fn lag(&self) -> Option<String> {
        if self.bridge.is_observing() {
            return None;
        }
        let fault = self.load.fault().or(self.difference.as_ref()).cloned();
        fault.or_else(|| self.unloaded_file())
    }

    /// A census takes tens of milliseconds even on an idle host. So one is taken only while a drain
    /// or a reload waits, when someone asks, and when the program starts or ends. A pause of the
    /// same length follows each.
    fn is_look_due(&self, previous: &Range<Instant>, has_query: bool) -> bool {
        let age = previous.end.elapsed();
        let is_wanted = has_query
            || self.load.is_under_way()
            || self
                .bridge
                .awaited_after()
                .is_some_and(|after| age >= after)
            || (self.finder.is_missing() && (self.finder.has_run || age >= SEARCHES))
            || (self.missed_reload.is_some() && age >= SEARCHES)
            || self.finder.has_changed();
        self.bridge.is_last_look || (is_wanted && age >= previous.end - previous.start)
    }

    /// Puts the backends that the template selects by name under the floor, as a pool with the
    /// template's name.
    fn report_pool(&mut self) {
        let named = self
            .source
            .named()
            .into_iter()
            .map(|name| (name, PoolMember::Unchecked));
        self.bridge
            .report_pools([(self.bridge.name.clone(), named.collect())].into());
    }

    /// A marker that exists from the write until the program has loaded the file, so that an agent
    /// that dies in between reloads at its next start.
    fn pending(&self) -> PathBuf {
        beside(&self.settings.target, "pending")
    }

    fn end_reload(&self) {
        if self.load.needs_no_reload() {
            let _ = files::remove(&self.pending());
        }
    }

    /// Brings the file up to date, and notes why it is not.
    async fn follow(&mut self) {
        self.is_written = false;
        let mut difference = match self.contents.clone() {
            Ok(Some(contents)) => self.write(contents).await,
            other => Ok(other.err()),
        };
        if self.have_verdicts_lapsed() {
            difference = self.lift_verdicts().await.and(difference);
        }
        self.difference = difference.unwrap_or_else(|error| Some(self.unwritable(&error)));
    }

    /// A verdict is a lease. It ends when the file cannot follow the fleet, and the agent no longer
    /// knows it to hold.
    fn have_verdicts_lapsed(&self) -> bool {
        let has_recovered = |written: &DesiredBackend| {
            written.is_unhealthy()
                && self
                    .bridge
                    .targets()
                    .get(&written.name)
                    .is_some_and(|now| now.is_ready())
        };
        match self.contents {
            Ok(Some(_)) => false,
            Ok(None) => self.bridge.is_adrift(),
            Err(_) => {
                !self.bridge.node.fleet.is_current()
                    || self.targets.iter().flatten().any(has_recovered)
            }
        }
    }

    /// Writes the file and reloads the program, if that is due. Returns the reason why the file is
    /// left as it is.
    async fn write(&mut self, contents: String) -> io::Result<Option<String>> {
        let on_disk = self.file.read()?;
        let path = self.settings.target.display().to_string();
        self.is_written = on_disk.as_deref() == Some(contents.as_bytes());
        if self.bridge.is_observing() {
            return Ok((!self.is_written).then(|| format!("the agent would write {path}")));
        }
        if let Some(error) = self.settings.overwrites_source() {
            return Ok(Some(error));
        }
        if !self.is_written
            && let Some(precondition) = self.lack()
        {
            return Ok(Some(format!(
                "{path} is not the agent's, and stays until {precondition}"
            )));
        }
        let is_stale = self.file.is_stale(on_disk.as_deref(), contents.as_bytes());
        let was_interrupted = self.load.is_fresh() && self.pending().exists();
        if was_interrupted || self.load.is_due(&contents, is_stale, clock::now()) {
            self.reload_latest().await?;
            return Ok(self.contents.clone().err());
        }
        if !is_stale && self.file.settle(contents.as_bytes())? == FileStatus::ByHand {
            self.load.set_file(None);
            return Ok(Some(format!("{path} was changed by hand")));
        }
        if self.load.is_fresh() {
            self.load
                .offer(contents, BTreeSet::new(), TAKES_OVER, clock::now());
        }
        Ok(None)
    }

    /// Waits for further changes, and reloads the program with the latest contents.
    async fn reload_latest(&mut self) -> io::Result<()> {
        tokio::time::sleep_until(self.next_reload.max(clock::now() + TOGETHER)).await;
        self.next_reload = clock::now() + APART;
        self.bridge.hurry();
        self.render_if_changed(false);
        self.is_written = false;
        if let Ok(Some(contents)) = self.contents.clone()
            && self.lack().is_none()
        {
            self.reload(&contents).await?;
            self.is_written = self.file.read()? == Some(contents.into_bytes());
        }
        Ok(())
    }

    /// The backends that must be listed before a file that phalanx did not write may be replaced,
    /// if any.
    fn lack(&self) -> Option<String> {
        let lack = self.source.lack(self.targets.as_deref()?)?;
        (self.file.is_foreign() && !self.pending().exists()).then_some(lack)
    }

    fn rendered(&self, targets: &[DesiredBackend]) -> Result<Option<String>, String> {
        let cluster = &self.bridge.node.cluster;
        self.source.render(
            targets,
            cluster.node_id().as_str(),
            &cluster.config().zone.unwrap_or_default(),
        )
    }

    /// Renders again if the fleet's state or the template has changed. Returns `false` if neither
    /// has.
    fn render_if_changed(&mut self, is_edited: bool) -> bool {
        let is_retry_due = self.contents.is_err() && self.rendered_at.elapsed() >= RENDERS_AGAIN;
        if is_edited {
            self.trials = Trials::default();
            self.report_pool();
            self.bridge.follow_only_list(self.source.pools());
        }
        self.contents = match self.bridge.refresh() {
            Some(false) if !is_edited && !is_retry_due => return false,
            Some(_) => self.render(),
            None => Ok(None),
        };
        self.rendered_at = clock::now();
        true
    }

    fn render(&mut self) -> Result<Option<String>, String> {
        let named = self.source.named();
        let has =
            |target: &DesiredBackend| target.address.is_some() || named.contains(&target.name);
        let mut targets: Vec<_> = self
            .bridge
            .listed_targets(has)
            .into_iter()
            .map(Arc::unwrap_or_clone)
            .collect();
        let Some(contents) = self.rendered(&targets)? else {
            return Ok(None);
        };
        if !self.bridge.is_observing()
            && (self.source.lack(&targets).is_none() || !self.file.is_foreign())
        {
            let mut neutral = None;
            if targets.iter().any(DesiredBackend::is_unhealthy) {
                let targets: Vec<_> = targets
                    .iter()
                    .map(DesiredBackend::without_verdict)
                    .collect();
                neutral = self
                    .rendered(&targets)?
                    .filter(|neutral| *neutral != contents);
            }
            self.file
                .set_neutral(neutral.as_deref().map(str::as_bytes))
                .map_err(|error| self.unwritable(&error))?;
        }
        targets.retain(has);
        let unknown = named
            .iter()
            .filter(|name| !self.bridge.targets().contains_key(*name));
        targets.extend(unknown.map(|name| DesiredBackend::named(name)));
        self.targets = Some(targets);
        self.list_addresses();
        self.load.may_use(self.uses());
        Ok(Some(contents))
    }

    /// Loads the file without the fleet's verdicts, if it has any.
    async fn lift_verdicts(&mut self) -> io::Result<()> {
        let Some(neutral) = self.file.neutral() else {
            return Ok(());
        };
        if self.bridge.is_observing() {
            return Ok(());
        }
        self.reload(&String::from_utf8_lossy(&neutral)).await?;
        self.file.set_neutral(None) // one attempt
    }

    /// Writes the file, checks it and runs the reload command. Their failure is a matter for
    /// `load`.
    async fn reload(&mut self, contents: &str) -> io::Result<()> {
        let TemplateSettings {
            target,
            check,
            command,
            dir,
            ..
        } = self.settings.clone();
        files::create_marker(&self.pending())?;
        let old_file = self.file.snapshot()?;
        self.file.settle(contents.as_bytes())?;
        // An nginx that starts later reads this file. The reload cannot wait for an earlier one:
        // with `master_process off`, nginx always looks as if it were starting.
        let is_first_start = command.is_some() && self.finder.is_in_first_start();
        self.missed_reload = is_first_start.then(|| contents.into());
        let check_started_at = clock::now();
        let output = beside(&target, "output");
        let target = target.display();
        if let Some(check) = check
            && let Err(error) = run_into_file(&check, &dir, &output).await
        {
            self.load.fail(
                contents,
                format!("{target}: the check failed, so the old file stays: {error}"),
                clock::now(),
            );
            return self.file.put_back(old_file);
        }
        let grace = TAKES_OVER.max(check_started_at.elapsed() * 2);
        // The command only signals nginx: new workers are the evidence.
        let workers = self.finder.prepare_reload();
        // A command that tolerates a stopped nginx would succeed without reloading it.
        if command.is_some()
            && self.finder.is_nginx
            && self.finder.doubt == Some(SearchDoubt::Starting)
        {
            let reason = format!("{target}: the reload waits until nginx has started");
            self.load.fail(contents, reason, clock::now());
            return Ok(());
        }
        // At boot, `systemctl reload` waits for the balancer's start, and that waits for the agent.
        self.bridge.allow_boot();
        if let Some(command) = command
            && let Err(error) = run_into_file(&command, &dir, &output).await
        {
            self.load.fail(
                contents,
                format!("{target}: the reload failed: {error}"),
                clock::now(),
            );
            return Ok(());
        }
        tracing::info!(%target, "wrote the file and reloaded its program");
        self.load
            .offer(contents.into(), workers, grace, clock::now());
        Ok(())
    }

    fn unwritable(&self, error: &io::Error) -> String {
        format!(
            "{}: cannot write the file ({error})",
            self.settings.target.display()
        )
    }
}
