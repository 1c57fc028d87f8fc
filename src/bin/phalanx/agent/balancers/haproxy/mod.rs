//! Drives an HAProxy through its runtime socket and server-state file, and reads back its checks and connections.

mod config;
mod evidence;
mod examine;
mod files;
mod health;
mod old;
mod plan;
mod reply;
mod report;
mod settings;
mod slots;
mod socket;
mod sticky;
mod targeted;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    io,
    path::PathBuf,
    sync::atomic::Ordering::SeqCst,
    time::Duration,
};

use phalanx::lb::BalancerCondition;
use tokio::time::Instant;

pub(super) use self::examine::examine;
pub(in crate::agent) use self::settings::HaProxySettings;
use self::{
    config::ConfigFiles,
    files::StateFiles,
    health::{CheckResults, SectionServer},
    old::OldProcesses,
    plan::{Inputs, Reconciler, SetServer},
    report::{AdminState, Row, RuntimeState, ServerId},
    socket::{ask, runtime_state},
    sticky::StickyClients,
};
use crate::agent::{
    balancers::{
        bridge::{Bridge, polling_pause},
        inbox::times,
    },
    clock,
};

/// A command line must fit `tune.bufsize`, which is 16 kB by default and may be set as low as this.
const LINE_MAX: usize = 1_000;
/// The pause between two full polls, for each server. They then cost HAProxy about 2 % of a core.
const FULL_POLL_EACH: Duration = Duration::from_micros(500);
/// A large HAProxy in which nothing changes is still planned for this often, which also repeats failed writes of its files.
const PLAN_AT_LEAST: Duration = Duration::from_secs(60);

pub(super) struct HaProxy {
    bridge: Bridge,
    settings: HaProxySettings,
    reconciler: Reconciler,
    /// The latest report, or the saved rows until HAProxy has answered.
    last: RuntimeState,
    old: OldProcesses,
    /// Whether the current process has been reconciled with the fleet.
    is_settled: bool,
    files: StateFiles,
    config: ConfigFiles,
    results: CheckResults,
    /// When the last full poll ended, and the last one with a plan and a report.
    polled_at: Instant,
    planned_at: Instant,
    /// The count of the changes of health that the last plan knew; `None` if a command has been sent since.
    planned_for: Option<u64>,
    /// The commands that HAProxy has answered with an error since the last full poll, each with that error.
    sent: Vec<(SetServer, String)>,
    /// The notes of the last plan.
    differences: BTreeMap<String, String>,
    unusable: BTreeMap<String, String>,
    sticky: StickyClients,
    /// The commands that HAProxy has refused, with its answer, for as long as the server differs from the fleet.
    refused: BTreeMap<ServerId, String>,
    /// The scopes for which each server's connections were last counted.
    scopes: BTreeMap<ServerId, BTreeSet<String>>,
    /// HAProxy has answered this run of the agent. Until then, a missing socket may as well be a wrong path.
    has_answered: bool,
    /// The reason why HAProxy does not answer.
    fault: Option<String>,
}

impl HaProxy {
    /// Reports HAProxy's sections to the fleet, which needs them for the floor before it has any order.
    pub(super) async fn new(bridge: Bridge, settings: HaProxySettings, notes: PathBuf) -> Self {
        let (files, rows, notes) = StateFiles::open(settings.state_file.clone(), notes);
        let answer = runtime_state(&settings.socket, &rows).await;
        let rows = answer.ok().filter(|report| report.process.is_some()).map_or(rows, |report| report.rows);
        let mut haproxy = Self {
            bridge,
            reconciler: Reconciler::new(notes),
            last: RuntimeState { rows, uptime: Duration::MAX, ..RuntimeState::default() },
            old: OldProcesses::new(settings.master.clone()),
            settings,
            is_settled: false,
            files,
            config: ConfigFiles::default(),
            results: CheckResults::default(),
            polled_at: clock::now(),
            planned_at: clock::now(),
            planned_for: None,
            sent: Vec::new(),
            differences: BTreeMap::new(),
            unusable: BTreeMap::new(),
            sticky: StickyClients::default(),
            refused: BTreeMap::new(),
            scopes: BTreeMap::new(),
            has_answered: false,
            fault: None,
        };
        haproxy.config.locate(haproxy.settings.config.as_deref(), None);
        haproxy.report_pools();
        haproxy
    }

    pub(super) async fn run(mut self) {
        loop {
            let pause = self.poll().await;
            if !self.bridge.wait(pause).await {
                break;
            }
        }
        self.lift_verdicts().await;
        if self.is_settled {
            self.last.traffic.clear(); // nobody would take a failure out of the state file again
            self.save();
        }
    }

    /// Reconciles HAProxy with the fleet once, and returns the pause until the next time.
    async fn poll(&mut self) -> Duration {
        let (queries, changes, servers) =
            (self.bridge.take_queries(), self.bridge.refresh(), self.last.rows.len());
        let (pause, idle) = (polling_pause(servers), times(FULL_POLL_EACH, servers));
        let mut is_routine = false;
        match changes {
            Some(changes) if idle > pause && !changes.has_others => {
                let names = &changes.states | &self.bridge.awaited_drains();
                let is_asked = !queries.is_empty() && self.planned_at.elapsed() >= pause;
                let is_done = self.poll_only(&names).await.is_some() && !is_asked;
                if is_done && self.polled_at.elapsed() < idle {
                    return if names.is_empty() { pause } else { polling_pause(names.len()) };
                }
                is_routine = is_done && names.is_empty();
            }
            // A small HAProxy is planned for from its previous report: querying first would double the latency of a drain.
            // That of a large one is too old, and may lack an operator's change.
            Some(changes)
                if idle <= pause && !changes.is_empty() && self.is_settled && self.fault.is_none() =>
            {
                let commands = self.settle();
                self.sent = self.order(commands).await;
            }
            _ => {}
        }
        self.poll_all(is_routine).await;
        self.polled_at = clock::now();
        polling_pause(self.last.rows.len())
    }

    /// Whether the last plan and report stand, as long as HAProxy's state and the fleet's orders do.
    fn is_plan_current(&self) -> bool {
        self.planned_for == Some(self.bridge.node.health_changes.load(SeqCst))
            && self.planned_at.elapsed() < PLAN_AT_LEAST
            && self.old.is_empty()
            && (!self.steers() || self.settings.state_file.as_ref().is_none_or(|file| file.exists()))
    }

    /// Reads all servers. `is_routine` if nothing but the time calls for that.
    async fn poll_all(&mut self, is_routine: bool) {
        let sent = std::mem::take(&mut self.sent);
        match runtime_state(&self.settings.socket, &self.last.rows).await {
            Ok(report) if is_routine && self.is_plan_current() && report.repeats(&self.last) => {}
            Ok(report) if report.process.is_some() => self.answered(report, sent).await,
            Ok(_) => self.on_unreachable("the reply is not from a stats socket".into()),
            Err(error)
                if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused) =>
            {
                self.on_stopped(&error);
            }
            Err(error) => self.on_unreachable(error.to_string()),
        }
    }

    async fn answered(&mut self, report: RuntimeState, sent: Vec<(SetServer, String)>) {
        let socket = self.settings.socket.display();
        if let Some(fault) = self.fault.take() {
            tracing::info!(%socket, fault, "HAProxy answers");
        }
        if let Some(fault) =
            report.refusal().filter(|_| self.last.low_level.is_none() && !self.bridge.is_observing())
        {
            tracing::warn!(%socket, fault, "HAProxy takes no orders; drains wait for it");
        }
        self.has_answered = true;
        if let Some(process) = report.process.filter(|_| report.process != self.last.process) {
            self.on_new_process(process, report.uptime).await;
        }
        self.last = report;
        self.planned_for = Some(self.bridge.node.health_changes.load(SeqCst));
        self.note_refusals(sent);
        self.report_pools();
        let commands = self.settle();
        if !commands.is_empty() {
            let sent = self.order(commands).await;
            // Only HAProxy's own word shows that it obeys, and counts the requests that arrived until it did.
            let after = runtime_state(&self.settings.socket, &self.last.rows).await;
            match after.ok().filter(|after| after.process == self.last.process) {
                Some(after) => self.last = after,
                None => self.is_settled = false,
            }
            self.note_refusals(sent);
        }
        if self.is_settled {
            self.save();
            self.report().await;
            self.planned_at = clock::now();
        } else {
            self.bridge.report_unsteered(); // slots and counts are not known yet
            if self.bridge.is_adrift() {
                self.lift_verdicts().await;
            }
        }
    }

    async fn on_new_process(&mut self, process: u32, uptime: Duration) {
        self.old.replace(self.last.process, process, &self.reconciler.slots);
        self.is_settled = false;
        self.files.on_new_process();
        self.config.locate(self.settings.config.as_deref(), self.old.current().map(|process| process.id));
        self.config.refresh();
        let is_loaded = self.config.are_older_than(uptime);
        self.sticky.sections = if is_loaded { self.config.persistence.clone() } else { BTreeMap::new() };
        self.sticky.has_tables =
            !ask(&self.settings.socket, "show table").await.is_ok_and(|tables| tables.trim().is_empty());
    }

    /// Keeps the commands that HAProxy has answered with an error and has not carried out.
    fn note_refusals(&mut self, sent: Vec<(SetServer, String)>) {
        if sent.is_empty() {
            return;
        }
        let rows: BTreeMap<_, _> = self.last.rows.iter().map(|row| (row.place(), row)).collect();
        for (command, answer) in sent {
            if rows.get(command.place()).is_some_and(|row| !command.is_in_effect(row)) {
                self.refused
                    .insert(command.place().clone(), format!("HAProxy refuses `{command}`: {answer}"));
            }
        }
    }

    fn report_pools(&mut self) {
        let is_slot = |row: &_| self.reconciler.is_slot(row, &self.settings);
        self.bridge.report_pools(health::pools(&self.last, &self.settings, is_slot));
    }

    /// Whether the agent may change HAProxy and its files.
    fn steers(&self) -> bool {
        !self.bridge.is_observing() && self.last.low_level.is_none()
    }

    async fn lift_verdicts(&mut self) {
        if self.steers() {
            let commands = self.reconciler.lift_verdicts(&mut self.last);
            self.order(commands).await;
        }
    }

    /// Plans the commands to send: none while the fleet's state is unknown.
    fn settle(&mut self) -> Vec<SetServer> {
        if self.bridge.refresh().is_none() {
            return Vec::new();
        }
        let (is_new, steers) = (!std::mem::replace(&mut self.is_settled, true), self.steers());
        self.config.refresh();
        let mut commands = if is_new && steers { self.restore_ports() } else { Vec::new() };
        self.reconciler.fill_slots(&self.last, self.bridge.targets(), &self.settings);
        self.bridge.follow_scopes(&self.reconciler.pool_servers(&self.last, &self.settings));
        let is_ours = |place: &ServerId| self.reconciler.ordered(place) == Some(AdminState::Maint);
        let sealed = &self.sticky.sealed(&self.last, self.settings.sticky_timeout(), is_ours);
        let Bridge { node, scopes, .. } = &self.bridge;
        let judge = |servers: &[SectionServer<'_>]| {
            let is_shared =
                servers.first().is_some_and(|server| node.shared_pools.contains(server.row.pool()));
            health::excluded(&node.fleet, is_shared, servers)
        };
        let inputs = Inputs {
            targets: self.bridge.targets(),
            scopes,
            sealed,
            settings: &self.settings,
            is_new,
            judge: &judge,
        };
        let plan = if steers {
            self.reconciler.settle(&mut self.last, &inputs)
        } else {
            self.reconciler.rehearse(&self.last, &inputs)
        };
        commands.extend(plan.commands);
        let slots = &self.reconciler.slots;
        self.refused.retain(|place, _| {
            slots.backend_at(place).is_some_and(|name| plan.differences.contains_key(name))
        });
        (self.differences, self.unusable) = (plan.differences, plan.unusable);
        commands
    }

    /// Plans the commands for the servers that have started with an outdated port from the state file.
    fn restore_ports(&mut self) -> Vec<SetServer> {
        if !self.config.are_older_than(self.last.uptime) {
            return Vec::new(); // an edit must not take effect before its reload
        }
        let pinned = std::mem::take(&mut self.files.pinned);
        let restore = |row: &mut Row| {
            let line = self.config.line(&row.place())?;
            let is_pinned = pinned.contains(&row.place()) && !self.reconciler.is_slot(row, &self.settings);
            self.reconciler.on_start(row, line, is_pinned)
        };
        self.last.rows.iter_mut().filter_map(restore).collect()
    }

    /// Sends the commands. Returns those on whose line HAProxy has answered with an error, each with that error.
    async fn order(&mut self, commands: Vec<SetServer>) -> Vec<(SetServer, String)> {
        let socket = self.settings.socket.display();
        let mut lines: Vec<(String, Vec<SetServer>)> = Vec::new();
        for command in commands {
            self.planned_for = None;
            let text = command.to_string();
            tracing::info!(%socket, "sending to HAProxy: {text}");
            match lines.last_mut().filter(|(line, _)| line.len() + text.len() < LINE_MAX) {
                Some((line, commands)) => {
                    line.extend([";", &text]);
                    commands.push(command);
                }
                None => lines.push((text, vec![command])),
            }
        }
        let mut doubtful = Vec::new();
        for (line, commands) in lines {
            let Ok(answer) = ask(&self.settings.socket, &line).await else {
                self.is_settled = false; // reconcile everything once it answers
                continue;
            };
            // HAProxy confirms address changes; any other output is a refusal.
            let is_confirmation = |line: &&str| {
                line.is_empty()
                    || ["changed from", "nothing changed", "no need to change"]
                        .iter()
                        .any(|text| line.contains(text))
            };
            let errors: Vec<_> = answer.lines().filter(|line| !is_confirmation(line)).collect();
            for error in &errors {
                tracing::warn!(%socket, "HAProxy says: {error}");
            }
            doubtful.extend(
                commands.into_iter().filter_map(|command| Some((command, (*errors.first()?).to_owned()))),
            );
        }
        doubtful
    }

    /// Updates the files, so that a restarted HAProxy obeys from its first request.
    fn save(&mut self) {
        if self.steers() {
            self.files.save(&self.last, &self.reconciler.notes().collect(), &self.config);
        }
    }

    /// Handles a socket without a listener. A stopped HAProxy starts from its state file, so that is kept current.
    fn on_stopped(&mut self, error: &io::Error) {
        if self.old.outlive_socket() || (self.last.rows.is_empty() && !self.has_answered) {
            return self.on_unreachable(error.to_string());
        }
        if self.fault.is_none() && self.has_answered {
            tracing::warn!(socket = %self.settings.socket.display(), "HAProxy does not run");
            self.fault = Some(error.to_string());
        }
        self.is_settled = false;
        // No process has read the configuration.
        (self.last.process, self.last.traffic, self.last.uptime) = (None, HashMap::new(), Duration::MAX);
        self.settle();
        if !std::mem::take(&mut self.is_settled) {
            return self.bridge.report_unsteered(); // the state file may lack a drain
        }
        self.save();
        if self.has_answered {
            self.bridge.report_stopped("HAProxy does not run");
        } else {
            self.on_unreachable(error.to_string());
        }
    }

    fn on_unreachable(&mut self, fault: String) {
        let socket = self.settings.socket.display();
        let why = format!("HAProxy does not answer at {socket}: {fault}");
        self.bridge.report_silence(BalancerCondition::Unreachable, why);
        if self.fault.as_ref() != Some(&fault) {
            tracing::warn!(%socket, fault, "HAProxy does not answer; drains wait for it");
            self.fault = Some(fault);
        }
    }
}
