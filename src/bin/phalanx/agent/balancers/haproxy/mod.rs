//! Drives an HAProxy through its runtime socket and server-state file, and reads back its checks
//! and connections.
//!
//! A *poll* reads HAProxy's state, which has a *row* for each server. A *plan* is the list of
//! commands that reconcile this state with the fleet. An *order* is an operator's request to the
//! fleet, such as a drain. A *verdict* is the fleet's decision that a backend is unhealthy. A
//! *slot* is a spare server that gets the address of a backend from the fleet's shared list. A
//! *scope* is a name by which an order selects servers, such as a backend in one pool (`api/web-1`)
//! or an address.

mod command;
mod config;
mod diagnose;
mod evidence;
mod file_location;
mod files;
mod health;
mod plan;
mod processes;
mod reply;
mod runtime_state;
mod settings;
mod slot_tables;
mod slots;
mod socket;
mod sticky;
mod unused;
mod zones;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    fmt::Display,
    io,
    sync::atomic::Ordering::SeqCst,
    time::Duration,
};

use phalanx::lb::external::BalancerCondition;
use tokio::time::Instant;

pub(super) use self::diagnose::diagnose;
pub(super) use self::file_location::FileLocation;
pub(in crate::agent) use self::settings::HaProxySettings;
use self::{
    command::SetServer,
    config::ConfigFiles,
    files::{SavedServers, StateFiles},
    health::{CheckResults, SectionServer},
    plan::{PlanInputs, Reconciler, ServerChanges},
    processes::HaProxyProcesses,
    runtime_state::{AdminState, RuntimeState, ServerId},
    socket::{runtime_state, send_command},
    sticky::StickyClients,
};
use crate::agent::{
    balancers::{
        bridge::{Bridge, poll_interval},
        inbox::multiply,
        shared_handles::LocalNode,
    },
    clock,
};

/// A command line must fit `tune.bufsize`, which is 16 kB by default and may be set as low as this.
const COMMAND_LINE_LEN_MAX: usize = 1_000;
/// HAProxy confirms address changes with these words; any other output is a refusal.
const CONFIRMATIONS: [&str; 3] = ["changed from", "nothing changed", "no need to change"];
const STOPPED_MESSAGE: &str = "HAProxy does not run";
/// The interval between two full polls, for each server. The polls then cost HAProxy about 1.5 % of
/// a core.
const FULL_POLL_INTERVAL_PER_SERVER: Duration = Duration::from_micros(750);
/// A query gets its own poll once the last plan is older than the full interval divided by this.
const QUERY_POLL_INTERVAL_DIVISOR: u32 = 10;
/// The interval between two plans while nothing changes: a base, and an increment per server. These
/// plans repeat failed writes of the files, and detect the exit of old workers.
const IDLE_PLAN_INTERVAL_BASE: Duration = Duration::from_secs(1);
const IDLE_PLAN_INTERVAL_PER_SERVER: Duration = Duration::from_millis(6);
/// The time for which a poll of a running HAProxy waits for each of its files.
const SAVE_PATIENCE: Duration = Duration::from_millis(500);
/// The time for which new drains, a start of HAProxy and a stop of the agent wait for the files.
/// After it, the save counts as failed.
const SAVE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct HaProxy {
    bridge: Bridge,
    settings: HaProxySettings,
    reconciler: Reconciler,
    /// The latest runtime state, or the saved rows until HAProxy has answered.
    runtime: RuntimeState,
    processes: HaProxyProcesses,
    /// The agent has the fleet's state.
    has_fleet_state: bool,
    /// Whether the current process has been reconciled with the fleet.
    is_reconciled: bool,
    location: FileLocation,
    files: StateFiles,
    /// The time since which the files have been waiting for the disk.
    unsaved_since: Option<Instant>,
    config: ConfigFiles,
    check_results: CheckResults,
    /// The end of the last full poll.
    polled_at: Instant,
    /// The end of the last poll with a plan and a report.
    planned_at: Instant,
    /// The count of health changes at the last plan; `None` if another plan is due immediately.
    planned_health_count: Option<u64>,
    /// The last plan, without its commands.
    plan: ServerChanges,
    sticky: StickyClients,
    /// The commands that HAProxy has refused, with its reply, for as long as the server differs
    /// from the fleet.
    refused_commands: BTreeMap<ServerId, String>,
    /// The scopes for which each server's connections were last counted.
    counted_scopes: BTreeMap<ServerId, BTreeSet<String>>,
    /// HAProxy's processes have been seen to end.
    is_stopped: bool,
}

impl HaProxy {
    /// Creates the driver, and reports HAProxy's sections to the fleet, which needs them for the
    /// floor (the minimum that must remain of a pool) before it has any order.
    pub(super) async fn new(
        bridge: Bridge,
        mut settings: HaProxySettings,
        location: FileLocation,
    ) -> Self {
        settings.zone_pools.clone_from(&bridge.node.zone_pools);

        let (files, saved) = StateFiles::open(&location);
        let SavedServers { mut rows, applied } = saved;

        let reply = runtime_state(&settings.socket, &rows).await;
        if let Ok(runtime) = reply
            && runtime.process.is_some()
        {
            rows = runtime.rows;
        }

        let mut haproxy = Self {
            bridge,
            reconciler: Reconciler::new(applied),
            runtime: RuntimeState {
                rows,
                uptime: Duration::MAX,
                ..RuntimeState::default()
            },
            processes: HaProxyProcesses::default(),
            has_fleet_state: false,
            settings,
            is_reconciled: false,
            location,
            files,
            unsaved_since: None,
            config: ConfigFiles::default(),
            check_results: CheckResults::default(),
            polled_at: clock::now(),
            planned_at: clock::now(),
            planned_health_count: None,
            plan: ServerChanges::default(),
            sticky: StickyClients::default(),
            refused_commands: BTreeMap::new(),
            counted_scopes: BTreeMap::new(),
            is_stopped: false,
        };

        let config_path = haproxy.settings.config.as_deref();
        haproxy.config.locate_and_read(config_path, None);
        haproxy.follow_state_file();

        haproxy.report_pools();
        haproxy.report_saved_servers();
        haproxy
    }

    /// Moves to the state file that HAProxy's configuration names.
    fn follow_state_file(&mut self) {
        if self.bridge.is_observing() || !self.location.follow(&self.config) {
            return;
        }

        if let Some(file) = self.location.state_file() {
            tracing::info!(file = %file.display(), "the agent writes HAProxy's server-state-file");
            self.bridge.keep_state_beside(file);
        }

        let (files, saved) = StateFiles::open(&self.location);
        self.files = files;

        // The notes tell which of the states that HAProxy has loaded an earlier run has set.
        if self.reconciler.applied_states().next().is_none() {
            self.reconciler = Reconciler::new(saved.applied);
        }
    }

    /// Reports the managed sections and the saved servers, so that only their drains wait for the
    /// first poll.
    fn report_saved_servers(&self) {
        if self.settings.pools.is_empty() {
            return;
        }

        let mut servers = self.reconciler.pool_servers(&self.runtime, &self.settings);
        servers.retain(|server| !self.settings.is_slot_name(&server.name));

        let pools = self.settings.pools.iter().cloned().collect();
        self.bridge.report_unread(Some(pools), servers);
    }

    /// Polls until the agent stops, and then reverts the states that verdicts have set.
    pub(super) async fn run(mut self) {
        loop {
            self.poll().await;

            let interval = poll_interval(self.runtime.rows.len());
            let should_continue = self.bridge.wait(interval).await;
            if !should_continue {
                break;
            }
        }

        self.lift_verdicts().await;
        if self.is_reconciled {
            // Save no check failures: once the agent has stopped, nothing would remove them from
            // the state file.
            self.runtime.traffic.clear();
            let save_result = self.save(SAVE_TIMEOUT).await;
            self.bridge.log_error(save_result.err());
        }
    }

    /// Reads all servers if a poll is due, and reconciles them with the fleet. Each plan and each
    /// confirmation of a drain is thus based on a poll that began after the order.
    async fn poll(&mut self) {
        let queries = self.bridge.take_queries();
        let plan_age = self.planned_at.elapsed();
        let has_changed = self.refresh_inputs();
        let full_poll_interval = multiply(FULL_POLL_INTERVAL_PER_SERVER, self.runtime.rows.len());

        let query_poll_interval = full_poll_interval / QUERY_POLL_INTERVAL_DIVISOR;
        let is_query_due = !queries.is_empty() && plan_age >= query_poll_interval;

        let drain_delay = self.bridge.drain_poll_delay();
        let is_drain_due = drain_delay.is_some_and(|delay| plan_age >= delay);

        let is_report_due = is_query_due || is_drain_due || self.bridge.is_report_overdue();
        let needs_plan = has_changed || is_report_due || !self.is_reconciled;
        if needs_plan {
            self.planned_health_count = None;
        }

        let is_full_poll_due =
            self.planned_health_count.is_none() || self.polled_at.elapsed() >= full_poll_interval;
        if !is_full_poll_due {
            // A reload or restart needs a full poll immediately.
            let is_same_process = self.is_same_process().await;
            if is_same_process {
                return;
            }
        }

        let reply = runtime_state(&self.settings.socket, &self.runtime.rows).await;
        match reply {
            Ok(runtime) if self.is_plan_current() && runtime.is_equivalent_to(&self.runtime) => {
                self.runtime = runtime;
            }
            Ok(runtime) if runtime.process.is_some() => self.on_runtime_state(runtime).await,
            Ok(_) => self.on_unreachable("the reply is not from a stats socket"),
            Err(error) if has_no_listener(&error) => self.on_no_listener(&error).await,
            Err(error) => self.on_unreachable(error),
        }

        self.polled_at = clock::now();
    }

    /// Reads the fleet's state and HAProxy's configuration, and returns whether either has changed.
    fn refresh_inputs(&mut self) -> bool {
        let fleet_refresh = self.bridge.refresh();
        self.has_fleet_state = fleet_refresh.is_some();

        let LocalNode { cluster, fleet, .. } = &self.bridge.node;
        let have_slots_changed = if fleet.is_frozen() {
            false
        } else {
            self.reconciler.slots.tables.refresh(cluster)
        };

        let was_edited = self.refresh_config();

        // An unknown state of the fleet counts as a change.
        let is_fleet_unchanged = fleet_refresh == Some(false);
        !is_fleet_unchanged || have_slots_changed || was_edited
    }

    /// Reads HAProxy's configuration if it has changed, and returns whether it has.
    fn refresh_config(&mut self) -> bool {
        let was_edited = self.config.refresh();
        if was_edited {
            self.follow_state_file();
        }
        was_edited
    }

    /// Queries HAProxy, and returns whether the process of the last poll answers.
    async fn is_same_process(&self) -> bool {
        let reply = send_command(&self.settings.socket, "show info").await;
        reply.is_ok_and(|info| RuntimeState::parse(&info).is_same_process_as(&self.runtime))
    }

    /// Whether the last plan and report remain valid, as long as HAProxy's state does not change.
    fn is_plan_current(&self) -> bool {
        let health_count = self.bridge.node.health_changes.load(SeqCst);
        if self.planned_health_count != Some(health_count) {
            return false;
        }

        let plan_interval = IDLE_PLAN_INTERVAL_BASE
            + multiply(IDLE_PLAN_INTERVAL_PER_SERVER, self.runtime.rows.len());
        if self.planned_at.elapsed() >= plan_interval {
            return false;
        }

        if !self.may_steer() {
            return true;
        }

        // A deleted state file must be written again.
        let state_file = self.location.state_file();
        state_file.is_none_or(std::path::Path::exists)
    }

    /// Reconciles HAProxy with the fleet from a fresh `runtime` state, and reports the result.
    async fn on_runtime_state(&mut self, runtime: RuntimeState) {
        if !runtime.is_same_process_as(&self.runtime)
            && let Some(process) = runtime.process
        {
            self.on_new_process(process, runtime.uptime).await;
        }

        self.runtime = runtime;
        self.planned_health_count = Some(self.bridge.node.health_changes.load(SeqCst));
        self.report_pools();

        let commands = self.plan_commands();
        if !commands.is_empty() {
            self.send_and_verify(commands).await;
        }

        if self.is_reconciled {
            let save_result = self.save(SAVE_PATIENCE).await;
            let error = self.refusal().or(save_result.err());
            self.bridge.log_error(error);

            self.report().await;
            self.planned_at = clock::now();
        } else {
            self.bridge.report_no_desired_state(); // slots and counts are not known yet
            if self.bridge.is_stale() {
                self.lift_verdicts().await;
            }
        }
    }

    /// Sends the commands, reads HAProxy's state again, and stores the commands that it has
    /// refused. Clears `is_reconciled` unless the same process answers.
    async fn send_and_verify(&mut self, commands: Vec<SetServer>) {
        let error = self.send_commands(&commands).await;

        // Only a fresh poll shows that HAProxy has applied the commands, and counts the requests
        // that arrived until it did.
        let reply = runtime_state(&self.settings.socket, &self.runtime.rows).await;
        match reply {
            Ok(runtime) if runtime.is_same_process_as(&self.runtime) => self.runtime = runtime,
            _ => self.is_reconciled = false,
        }

        if let Some(error) = error {
            self.track_refusals(commands, &error);
        }
    }

    /// Handles a start or reload: records the addresses that old workers may still use, finds the
    /// new processes, reads their configuration, and makes the next plan start afresh.
    async fn on_new_process(&mut self, process: u32, uptime: Duration) {
        let previous_addresses = self.addresses();
        let ledger = &mut self.bridge.drain_tracker.ledger;
        ledger.set_listed(previous_addresses);

        let worker = self.processes.on_new_worker(process, &self.settings).await;
        self.is_reconciled = false;
        self.is_stopped = false;
        self.files.on_new_process();

        let config_path = self.settings.config.as_deref();
        self.config.locate_and_read(config_path, worker);
        self.follow_state_file();

        let is_config_loaded = self.config.are_older_than(uptime);
        self.sticky.sections = if is_config_loaded {
            self.config.sections.clone()
        } else {
            BTreeMap::new()
        };

        // Without an answer, the process is assumed to have stick tables.
        let reply = send_command(&self.settings.socket, "show table").await;
        self.sticky.has_tables = match reply {
            Ok(tables) => !tables.trim().is_empty(),
            Err(_) => true,
        };
    }

    /// Stores the commands that HAProxy has not carried out, with its `error`.
    fn track_refusals(&mut self, commands: Vec<SetServer>, error: &str) {
        let rows: BTreeMap<_, _> = self
            .runtime
            .rows
            .iter()
            .map(|row| (row.server_id(), row))
            .collect();

        for command in commands {
            let row = rows.get(&command.server_id);
            let is_refused = row.is_some_and(|row| !command.is_in_effect(row));
            if is_refused {
                let message = format!("HAProxy refuses `{command}`: {error}");
                self.refused_commands
                    .insert(command.server_id.clone(), message);
            }
        }
    }

    fn report_pools(&mut self) {
        let is_slot = |row: &_| self.reconciler.is_slot(row, &self.settings);
        let pools = health::pools(&self.runtime, &self.settings, is_slot);
        self.bridge.report_pools(pools);
    }

    /// Whether the agent may change HAProxy and its files.
    fn may_steer(&self) -> bool {
        !self.bridge.is_observing() && self.runtime.insufficient_level.is_none()
    }

    /// The reason why HAProxy takes no orders; `None` if it does, or if the agent only observes.
    fn refusal(&self) -> Option<String> {
        if self.bridge.is_observing() {
            None
        } else {
            self.runtime.refusal()
        }
    }

    /// Reverts the states that verdicts have set, if the agent may change HAProxy.
    async fn lift_verdicts(&mut self) {
        if self.may_steer() {
            let commands = self.reconciler.lift_verdicts(&mut self.runtime);
            self.send_commands(&commands).await;
        }
    }

    /// Makes a plan, and returns its commands. Does nothing while the fleet's state is unknown.
    ///
    /// Also assigns the slots and publishes their tables, sets `is_reconciled`, and stores the rest
    /// of the plan in `plan`. If the agent may change HAProxy, the rows are updated as if the
    /// commands had succeeded.
    fn plan_commands(&mut self) -> Vec<SetServer> {
        if !self.has_fleet_state {
            return Vec::new();
        }

        let is_fresh_start = !self.is_reconciled;
        self.is_reconciled = true;
        let may_steer = self.may_steer();

        let mut commands = if is_fresh_start && may_steer {
            self.restore_ports()
        } else {
            Vec::new()
        };

        let backends = self.bridge.desired_backends();
        self.reconciler
            .fill_slots(&self.runtime, backends, &self.settings);
        if may_steer && !self.bridge.node.fleet.is_frozen() {
            let tables = &mut self.reconciler.slots.tables;
            tables.publish(&self.bridge.node.cluster);
        }

        self.follow_scopes();

        let is_ordered_to_maint =
            |id: &ServerId| self.reconciler.applied_order(id) == Some(AdminState::Maint);
        let sticky_timeout = self.settings.sticky_timeout();
        let due_for_maint =
            self.sticky
                .update_due_for_maint(&self.runtime, sticky_timeout, is_ordered_to_maint);

        let Bridge { node, scopes, .. } = &self.bridge;
        let inputs = PlanInputs {
            backends: self.bridge.desired_backends(),
            scopes,
            due_for_maint: &due_for_maint,
            settings: &self.settings,
            config: &self.config,
            may_close_connections: self.sticky.may_maintenance_close_connections(),
            is_fresh_start,
            excluded_by_health: &|servers| excluded_by_fleet(node, servers),
        };
        self.plan = if may_steer {
            self.reconciler.reconcile(&mut self.runtime, &inputs)
        } else {
            self.reconciler.dry_run(&self.runtime, &inputs)
        };

        commands.append(&mut self.plan.commands);

        self.forget_resolved_refusals();
        commands
    }

    /// Decides which of the servers the orders on scopes take out.
    fn follow_scopes(&mut self) {
        let servers = self.reconciler.pool_servers(&self.runtime, &self.settings);
        self.bridge.follow_scopes(&servers);
    }

    /// Forgets the refused commands of the servers that no longer differ from the fleet.
    fn forget_resolved_refusals(&mut self) {
        self.refused_commands.retain(|server_id, _| {
            let backend = self.reconciler.slots.backend_at(server_id);
            backend.is_some_and(|name| self.plan.differences.contains_key(name))
        });
    }

    /// Plans the commands for the servers that have started with an outdated port from the state
    /// file, and updates their rows. Records the configured addresses, and removes the other
    /// servers from the `pinned` ones, which have had a row in that file.
    fn restore_ports(&mut self) -> Vec<SetServer> {
        // An edit and its reload may both have come after this poll began.
        self.refresh_config();
        if !self.config.are_older_than(self.runtime.uptime) {
            return Vec::new(); // an edit must not take effect before its reload
        }

        let pinned_servers = std::mem::take(&mut self.files.pinned);
        let mut commands = Vec::new();
        for row in &mut self.runtime.rows {
            let Some(line) = self.config.line(&row.id) else {
                continue;
            };

            let is_pinned =
                pinned_servers.contains(&row.id) && !self.reconciler.is_slot(row, &self.settings);
            let correction = self.reconciler.on_start(row, line, is_pinned);

            // The next process may have read the same row already.
            if correction.is_some() {
                self.files.pinned.insert(row.server_id());
            }
            commands.extend(correction);
        }

        commands
    }

    /// Sends the commands, and returns HAProxy's first error. Any command makes another plan due,
    /// and a lost one also clears `is_reconciled`.
    async fn send_commands(&mut self, commands: &[SetServer]) -> Option<String> {
        if !commands.is_empty() {
            self.planned_health_count = None;
        }

        let socket = self.settings.socket.display();
        let mut lines: Vec<String> = Vec::new();
        for command in commands {
            let text = command.to_string();
            tracing::info!(%socket, "sending to HAProxy: {text}");

            match lines.last_mut() {
                Some(line) if line.len() + text.len() < COMMAND_LINE_LEN_MAX => {
                    line.push(';');
                    line.push_str(&text);
                }
                _ => lines.push(text),
            }
        }

        let mut first_error = None;
        for line in lines {
            let Ok(reply) = send_command(&self.settings.socket, &line).await else {
                self.is_reconciled = false; // everything is reconciled once HAProxy answers
                continue;
            };

            for error in reply.lines().filter(|line| is_refusal(line)) {
                tracing::warn!(
                    %socket,
                    advice = "change HAProxy's configuration, or the backend's entry",
                    "HAProxy says: {error}"
                );
                if first_error.is_none() {
                    first_error = Some(error.to_owned());
                }
            }
        }

        first_error
    }

    /// Updates the files, so that a restarted HAProxy follows the orders from its first request.
    ///
    /// A write that takes longer than `patience` goes on while the driver applies further orders.
    async fn save(&mut self, patience: Duration) -> Result<(), String> {
        if !self.may_steer() {
            return Ok(());
        }

        let applied = self.reconciler.applied_states().collect();
        let started_at = clock::now();
        let result = self
            .files
            .save(&self.runtime, &applied, &self.config, patience)
            .await;

        let is_unfinished = result
            .as_ref()
            .is_err_and(|error| error.kind() == io::ErrorKind::TimedOut);
        let unsaved_since = self.unsaved_since.unwrap_or(started_at);
        self.unsaved_since = is_unfinished.then_some(unsaved_since);

        if is_unfinished && unsaved_since.elapsed() < SAVE_TIMEOUT {
            self.bridge.hold_drains_for_save();
            return Ok(());
        }

        self.bridge.end_save();
        result.map_err(|error| error.to_string())
    }

    /// Handles a socket without a listener, and reports whether HAProxy has stopped. The next
    /// HAProxy starts from the state file, so that is kept current.
    async fn on_no_listener(&mut self, error: &io::Error) {
        // No process has read the configuration.
        self.runtime.process = None;
        self.runtime.traffic = HashMap::new();
        self.runtime.uptime = Duration::MAX;

        // The plan is made as for a new process, and only if the fleet's state is known. It updates
        // the rows for the state file; there is no process to send its commands to.
        self.is_reconciled = false;
        self.plan_commands();
        self.is_reconciled = false;

        let is_planned = self.has_fleet_state;
        let save_result = if is_planned {
            self.save(SAVE_TIMEOUT).await
        } else {
            Ok(())
        };

        // The search for a process that is starting is repeated only for a drain.
        let has_pending_drain = || self.bridge.drain_poll_delay().is_some();
        let is_check_due = !self.is_stopped || self.bridge.is_final_poll || has_pending_drain();
        if is_check_due {
            self.is_stopped = self.processes.have_all_exited();
        }

        if self.bridge.is_final_poll && self.has_never_started().await {
            self.bridge.report_stopped(STOPPED_MESSAGE);
            return;
        }

        if !self.is_stopped {
            self.on_unreachable(error);
            return;
        }

        // Unless its state file is current, the next HAProxy may miss a drain.
        match save_result {
            Ok(()) if is_planned => self.report_stopped(),
            Ok(()) => self.bridge.report_no_desired_state(),
            Err(error) => {
                let condition = BalancerCondition::Outdated;
                self.bridge.report_unknown_state(condition, error);
            }
        }
        self.bridge.log_error(Some(STOPPED_MESSAGE.into()));
    }

    /// Whether no HAProxy has run here: there is no saved server, listener or process. Both
    /// sockets must be without a listener, since the path of a single one may be misspelt. A file
    /// proves nothing: HAProxy 3.2 creates its master socket before it refuses its configuration.
    async fn has_never_started(&self) -> bool {
        let Some(master) = &self.settings.master else {
            return false;
        };
        if !self.runtime.rows.is_empty() {
            return false;
        }

        for socket in [master, &self.settings.socket] {
            let connected = tokio::net::UnixStream::connect(socket).await;
            if !connected.is_err_and(|error| has_no_listener(&error)) {
                return false;
            }
        }

        let processes =
            super::process::HostProcess::list_by_name(|name| name.starts_with("haproxy"));
        processes.is_empty()
    }

    /// Reports and logs that HAProxy does not answer, and makes another plan due.
    fn on_unreachable(&mut self, error: impl Display) {
        let reason = format!(
            "HAProxy does not answer at {}: {error}",
            self.settings.socket.display()
        );

        self.bridge
            .report_unknown_state(BalancerCondition::Unreachable, &reason);
        self.bridge.log_error(Some(reason));
        self.planned_health_count = None;
    }
}

/// Whether a connection failed because no process listens on the socket.
fn has_no_listener(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused
    )
}

/// Returns which `servers` of one section the fleet's verdicts take out.
fn excluded_by_fleet(node: &LocalNode, servers: &[SectionServer<'_>]) -> Vec<bool> {
    let shares_health = servers
        .first()
        .is_some_and(|server| node.shared_pools.contains(server.row.pool()));

    health::excluded_servers(&node.fleet, shares_health, servers)
}

/// Whether a line of HAProxy's reply to a command is an error.
fn is_refusal(line: &str) -> bool {
    !line.is_empty() && !CONFIRMATIONS.iter().any(|text| line.contains(text))
}
