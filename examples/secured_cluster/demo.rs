//! The demo's main phases: joining, sharing state, a crash, a restart and a graceful leave. The
//! intruders are in `intruders`, a new host in `enrolment`, and a drain under traffic in `traffic`.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::UdpSocket,
    path::PathBuf,
    time::Duration,
};

use crate::{
    BoxError,
    certificates::{Certificates, SEED_COUNT},
    fleet::{Fleet, Journal, JournalPosition},
    messages::{NodeMessage, Record, format_elapsed, format_micros, format_optional_elapsed, now},
    node::WEIGHTS,
    options::FIRST_PORT,
    report::{Check, Report},
};

const CLUSTER: &str = "edge";
/// The timeout of a step that takes milliseconds. It is generous, since machines may be busy.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// The time after the last start within which all nodes must see one another.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The time within which a death must be confirmed. With default settings a suspect has from 3 to
/// 18 s to refute the suspicion.
const DEATH_TIMEOUT: Duration = Duration::from_secs(22);
/// The number of times that a wait queries the nodes before it gives up.
pub(crate) const POLL_ATTEMPTS: u32 = 20;
/// The number of ports, from `FIRST_PORT` on, among which the demo looks for free ones.
const PORT_RANGE_LEN: u16 = 4_000;
/// The number of broadcasts whose latency is measured.
const TIMED_BROADCASTS: usize = 100;

/// A record that the demo broadcasts, as a sample of its type.
struct Sample {
    check: Check,
    /// The index of the node that writes it.
    origin: usize,
    /// The arguments of `broadcast`: `TYPE KEY VALUE`.
    record: &'static str,
    label: &'static str,
}

const SAMPLES: [Sample; 4] = [
    Sample {
        check: Check::Health,
        origin: 0,
        record: r#"health backend-7 {"status":"healthy"}"#,
        label: "health: lb-1 says that backend-7 is up",
    },
    Sample {
        check: Check::CircuitBreaker,
        origin: 1,
        record: r#"circuit-breaker backend-7 {"state":"open","period_ms":30000}"#,
        label: "circuit-breaker: lb-2 opens the one of backend-7",
    },
    Sample {
        check: Check::Drain,
        origin: 2,
        record: r#"drain backend-3 {"proxy_name":"web","who":"alice","why":"update"}"#,
        label: "drain: lb-3 drains backend-3",
    },
    Sample {
        check: Check::CustomType,
        origin: 0,
        record: "weights pool-a {\"blue\":90,\"green\":10}",
        label: "weights: a type of this program's own",
    },
];

pub(crate) struct Demo {
    pub(crate) report: Report,
    pub(crate) fleet: Fleet,
    pub(crate) dir: PathBuf,
    /// The name and port of each node.
    pub(crate) nodes: Vec<(String, u16)>,
    configs: BTreeMap<String, PathBuf>,
    /// The nodes that should be alive now.
    pub(crate) alive: BTreeSet<String>,
    /// The journal's position when the killed node was restarted. No node may be declared dead
    /// after it.
    pub(crate) restart_position: JournalPosition,
    node_count: usize,
}

impl Demo {
    pub(crate) fn new(report: Report, node_count: usize, dir: PathBuf) -> Self {
        let fleet = Fleet::new();
        Self {
            report,
            restart_position: fleet.journal.position(),
            fleet,
            dir,
            nodes: Vec::new(),
            configs: BTreeMap::new(),
            alive: BTreeSet::new(),
            node_count,
        }
    }

    pub(crate) async fn run(&mut self) -> Result<(), BoxError> {
        let certificates = self.start_cluster().await?;
        self.share_state().await;
        self.time_broadcasts().await;
        self.crash_and_restart().await?;
        self.leave().await;
        self.refuse_intruders(&certificates).await?;
        self.enrol_new_host(&certificates).await?;
        self.drain_under_traffic().await?;
        self.stop_cluster().await;
        Ok(())
    }

    /// Creates the certificates, and starts the cluster.
    pub(crate) async fn start_cluster(&mut self) -> Result<Certificates, BoxError> {
        let started_at = now();
        let sockets = self.reserve_ports()?;
        let certificates = Certificates::open(self.dir.clone(), CLUSTER)?;
        self.configs = certificates.make_nodes(&self.nodes)?;

        self.report.heading("The cluster starts");
        let text = format!(
            "an authority for cluster {CLUSTER:?}, certificates for {} nodes",
            self.node_count
        );
        self.report.event(&text, &format_elapsed(started_at, now()));

        self.join(sockets).await?;
        Ok(certificates)
    }

    /// Finds a free port for each node. The returned sockets reserve the ports until the nodes
    /// start.
    fn reserve_ports(&mut self) -> Result<Vec<UdpSocket>, BoxError> {
        let mut sockets = Vec::new();
        for port in FIRST_PORT..FIRST_PORT + PORT_RANGE_LEN {
            if sockets.len() == self.node_count {
                break;
            }
            if let Ok(socket) = UdpSocket::bind(("127.0.0.1", port)) {
                sockets.push(socket);
            }
        }

        for (socket, number) in sockets.iter().zip(1..) {
            let port = socket.local_addr()?.port();
            self.nodes.push((format!("lb-{number}"), port));
        }

        if self.nodes.len() < self.node_count {
            let message = format!("no {} free UDP ports from {FIRST_PORT} on", self.node_count);
            return Err(message.into());
        }
        Ok(sockets)
    }

    async fn join(&mut self, sockets: Vec<UdpSocket>) -> Result<(), BoxError> {
        let position = self.fleet.journal.position();
        let names: Vec<_> = self.nodes.iter().map(|(name, _)| name.clone()).collect();
        let mut first_started_at = u64::MAX;
        let mut last_started_at = 0;

        for (index, (name, socket)) in names.iter().zip(sockets).enumerate() {
            // A node that dials the two seeds before they listen has to retry a second later.
            if index == SEED_COUNT {
                self.wait_for_seeds(position, &names[..SEED_COUNT]).await;
            }

            drop(socket);
            last_started_at = self.fleet.start(name, &self.configs[name])?;
            first_started_at = first_started_at.min(last_started_at);
            self.alive.insert(name.clone());
        }

        let agreed_at = self.wait_for_agreement(JOIN_TIMEOUT).await;
        for name in &names {
            self.report_address(position, name, first_started_at);
        }

        let passed = agreed_at.is_some();
        let text = format!("all {} see one another alive", self.node_count);
        let detail = match agreed_at {
            Some(time) => format!(
                "{} after the last start",
                format_elapsed(last_started_at, time)
            ),
            None => String::new(),
        };
        self.report.check(Check::Joined, passed, &text, &detail);
        if passed {
            return Ok(());
        }

        for name in &names {
            let view = self.fleet.journal.format_view(name);
            let view = view.unwrap_or_else(|| "nothing yet".into());
            self.report.quote(name, &format!("sees alive: {view}"));
        }
        Err("without a cluster there is nothing to tell".into())
    }

    /// Waits until the seeds have opened their sockets.
    async fn wait_for_seeds(&mut self, position: JournalPosition, seeds: &[String]) {
        let seeds: BTreeSet<_> = seeds.iter().cloned().collect();
        let is_listening = |message: &NodeMessage| matches!(message, NodeMessage::Listening { .. });

        let all_listen =
            |journal: &Journal| journal.times_at_all_nodes(position, &seeds, is_listening);
        self.fleet.wait_for(STEP_TIMEOUT, all_listen).await;
    }

    /// Waits until the nodes that should be alive see exactly one another. Returns the time since
    /// which they do.
    pub(crate) async fn wait_for_agreement(&mut self, timeout: Duration) -> Option<u64> {
        let agreement = |journal: &Journal| journal.agreed_since(&self.alive);
        self.fleet.wait_for(timeout, agreement).await
    }

    /// Prints a node's address, or the reason why it did not start.
    fn report_address(&self, position: JournalPosition, name: &str, first_started_at: u64) {
        let journal = &self.fleet.journal;
        let announcement = journal.find_first(position, name, |message| match message {
            NodeMessage::Listening { address } => Some(address.clone()),
            _ => None,
        });
        let Some((time, address)) = announcement else {
            self.quote_failure(position, name);
            return;
        };

        let text = format!("{name} serves at {address}");
        self.report
            .event(&text, &format_elapsed(first_started_at, time));
    }

    /// Prints the errors and log lines of a node that did not start.
    pub(crate) fn quote_failure(&self, position: JournalPosition, name: &str) {
        let entries = self.fleet.journal.since(position);
        for entry in entries.filter(|entry| entry.node == name) {
            match &entry.message {
                NodeMessage::Failed { error } => self.report.quote(name, error),
                NodeMessage::Log { text } => self.report.quote(name, text),
                _ => {}
            }
        }
    }

    async fn share_state(&mut self) {
        self.report.heading("State is shared");

        for sample in SAMPLES {
            let origin = self.node_name(sample.origin);
            let members = self.alive.clone();
            let result = self.broadcast(&origin, sample.record, &members).await;
            let elapsed = result.map(|(elapsed, _)| elapsed);

            let passed = elapsed.is_some();
            let text = format!("{}; all {} know", sample.label, members.len());
            let detail = elapsed.map_or_default(format_micros);
            self.report.check(sample.check, passed, &text, &detail);
        }
    }

    pub(crate) fn node_name(&self, index: usize) -> String {
        let (name, _port) = &self.nodes[index];
        name.clone()
    }

    /// Has a node write `TYPE KEY VALUE`, and waits until all `members` have received it. For the
    /// example's own type, the other nodes' providers must have applied it as well.
    ///
    /// Returns the microseconds from before the call to the last node's event, and the record.
    pub(crate) async fn broadcast(
        &mut self,
        origin: &str,
        record: &str,
        members: &BTreeSet<String>,
    ) -> Option<(u64, Record)> {
        let position = self.fleet.journal.position();
        let command = format!("broadcast {record}");
        self.fleet.send_command(origin, &command).await;

        let result = |journal: &Journal| broadcast_result(journal, position, origin, members);
        self.fleet.wait_for(STEP_TIMEOUT, result).await
    }

    async fn time_broadcasts(&mut self) {
        let members = self.alive.clone();
        let names: Vec<_> = members.iter().cloned().collect();

        let mut times = Vec::with_capacity(TIMED_BROADCASTS);
        for number in 0..TIMED_BROADCASTS {
            let origin = &names[number % names.len()];
            let record = format!("{WEIGHTS} pool-b {number}");
            match self.broadcast(origin, &record, &members).await {
                Some((elapsed, _)) => times.push(elapsed),
                None => break,
            }
        }
        times.sort_unstable();

        let passed = times.len() == TIMED_BROADCASTS;
        let text = format!(
            "{} of {TIMED_BROADCASTS} broadcasts, one after the other, each known to all",
            times.len()
        );
        let detail = format_percentiles(&times);
        self.report
            .check(Check::HundredBroadcasts, passed, &text, &detail);
    }

    async fn crash_and_restart(&mut self) -> Result<(), BoxError> {
        self.report.heading("A node crashes, and comes back");
        let victim = self.node_name(self.node_count - 1);
        let origin = self.node_name(0);

        let position = self.fleet.journal.position();
        let killed_at = self.fleet.kill(&victim)?;
        let text = format!("{victim} is killed (SIGKILL)");
        self.report.event(&text, "");
        self.fleet.wait_for_exit(&victim, STEP_TIMEOUT).await;
        self.alive.remove(&victim);

        // The victim misses one record that is written right after the kill, and one that is
        // written after it is declared dead.
        let mut missed_records = Vec::new();
        let weights = format!("{WEIGHTS} pool-c 50");
        if let Some(record) = self.write_during_outage(&origin, &weights).await {
            missed_records.push(record);
        }

        self.check_suspicion(position, killed_at, &victim).await;
        self.check_death(position, killed_at, &victim).await;

        let drain = r#"drain backend-9 {"proxy_name":"web","who":"alice","why":"update"}"#;
        if let Some(record) = self.write_during_outage(&origin, drain).await {
            missed_records.push(record);
        }

        self.restart(&victim, &missed_records).await
    }

    async fn write_during_outage(&mut self, origin: &str, record: &str) -> Option<Record> {
        let survivors = self.alive.clone();
        let (elapsed, record) = self.broadcast(origin, record, &survivors).await?;

        let text = format!(
            "while it is away: {} {} = {}",
            record.state_type, record.key, record.value
        );
        self.report.event(&text, &format_micros(elapsed));
        Some(record)
    }

    /// Checks that some node suspects the killed one.
    async fn check_suspicion(&mut self, position: JournalPosition, killed_at: u64, victim: &str) {
        let find_suspicion = |journal: &Journal| first_suspicion(journal, position, victim);
        let suspicion = self.fleet.wait_for(DEATH_TIMEOUT / 2, find_suspicion).await;

        let passed = suspicion.is_some();
        let accuser = match &suspicion {
            Some((_, node)) => node.as_str(),
            None => "anyone",
        };
        let detail = match &suspicion {
            Some((time, _)) => format!("{} after the kill", format_elapsed(killed_at, *time)),
            None => String::new(),
        };
        let text = format!("{victim} is suspected, first by {accuser}");
        self.report.check(Check::Suspected, passed, &text, &detail);
    }

    /// Checks that all survivors declare the killed node dead, and no other node.
    async fn check_death(&mut self, position: JournalPosition, killed_at: u64, victim: &str) {
        let survivors = &self.alive;
        let is_victim_death = |message: &NodeMessage| is_member_event(message, "node-dead", victim);
        let all_declare =
            |journal: &Journal| journal.times_at_all_nodes(position, survivors, is_victim_death);
        let death_times = self.fleet.wait_for(DEATH_TIMEOUT, all_declare).await;

        let journal = &self.fleet.journal;
        let has_other_death = journal
            .since(position)
            .any(|entry| is_death(&entry.message) && !is_victim_death(&entry.message));

        let passed = death_times.is_some() && !has_other_death;
        let text = format!(
            "{victim} is dead to all {}, and nobody else is",
            survivors.len()
        );
        let detail = match death_times.as_deref() {
            Some([first, .., last]) => format!(
                "{} to {} after the kill",
                format_elapsed(killed_at, *first),
                format_elapsed(killed_at, *last)
            ),
            _ => String::new(),
        };
        self.report.check(Check::Dead, passed, &text, &detail);

        let first_death = journal
            .since(position)
            .find(|entry| is_victim_death(&entry.message));
        if let Some(entry) = first_death
            && let NodeMessage::Member { cause, .. } = &entry.message
        {
            self.report.quote(&entry.node, cause);
        }
    }

    /// Restarts the killed node, and checks that it rejoins and catches up.
    async fn restart(&mut self, victim: &str, missed_records: &[Record]) -> Result<(), BoxError> {
        let position = self.fleet.journal.position();
        self.restart_position = position;
        let started_at = self.fleet.start(victim, &self.configs[victim])?;
        self.alive.insert(victim.into());
        let since_start = |time| format!("{} after its start", format_elapsed(started_at, time));

        let agreed_at = self.wait_for_agreement(STEP_TIMEOUT * 2).await;

        let passed = agreed_at.is_some();
        let text = format!(
            "{victim} is back with the same certificate; all {} agree",
            self.node_count
        );
        let detail = agreed_at.map_or_default(since_start);
        self.report.check(Check::Rejoined, passed, &text, &detail);
        if !passed {
            self.quote_failure(position, victim);
        }

        let catch_up =
            |journal: &Journal| received_all_at(journal, position, victim, missed_records);
        let received_at = self.fleet.wait_for(STEP_TIMEOUT * 2, catch_up).await;
        let record_count = self.wait_for_equal_records().await;

        // The check proves nothing unless both writes during the outage succeeded.
        let has_both_writes = missed_records.len() == 2;
        let caught_up_at = if has_both_writes { received_at } else { None };

        let passed = caught_up_at.is_some() && record_count.is_some();
        let count = record_count.unwrap_or_default();
        let text = format!("{victim} has what it missed; all hold the same {count} records");
        let detail = caught_up_at.map_or_default(since_start);
        self.report.check(Check::CaughtUp, passed, &text, &detail);
        Ok(())
    }

    /// Queries all nodes for their records until these are equal. Returns the number of records, or
    /// `None` if they stay different or there are none.
    pub(crate) async fn wait_for_equal_records(&mut self) -> Option<usize> {
        for _ in 0..POLL_ATTEMPTS {
            let position = self.fleet.journal.position();
            for name in &self.alive {
                self.fleet.send_command(name, "records").await;
            }

            let all_answer = |journal: &Journal| listed_records(journal, position, &self.alive);
            let answers = self.fleet.wait_for(STEP_TIMEOUT, all_answer).await?;
            let are_equal = answers.array_windows().all(|[one, next]| one == next);
            if are_equal {
                let records = answers.first()?;
                if records.is_empty() {
                    return None;
                }

                return Some(records.len());
            }

            tokio::time::sleep(STEP_TIMEOUT / POLL_ATTEMPTS).await;
        }

        None
    }

    async fn leave(&mut self) {
        self.report.heading("A node leaves");
        // The last node is the one that has crashed.
        let leaving_node = self.node_name(self.node_count - 2);
        self.alive.remove(&leaving_node);

        let position = self.fleet.journal.position();
        let started_at = now();
        self.fleet.send_command(&leaving_node, "leave").await;

        let is_leave =
            |message: &NodeMessage| is_member_event(message, "node-leave", &leaving_node);
        let all_see_leave =
            |journal: &Journal| journal.times_at_all_nodes(position, &self.alive, is_leave);
        let leave_times = self.fleet.wait_for(STEP_TIMEOUT, all_see_leave).await;
        let exited_cleanly = self.fleet.wait_for_exit(&leaving_node, STEP_TIMEOUT).await;
        let exited_at = now();

        let mut entries = self.fleet.journal.since(position);
        let was_declared_dead =
            entries.any(|entry| is_member_event(&entry.message, "node-dead", &leaving_node));

        let passed = leave_times.is_some() && exited_cleanly && !was_declared_dead;
        let text = format!(
            "{leaving_node} has left, say all {}; its process ended after {}",
            self.alive.len(),
            format_elapsed(started_at, exited_at)
        );
        let last_leave_time = leave_times.and_then(|times| times.last().copied());
        let detail = format_optional_elapsed(started_at, last_leave_time);
        self.report.check(Check::Left, passed, &text, &detail);
    }

    /// Has all remaining nodes leave, and waits for their processes.
    async fn stop_cluster(&mut self) {
        let started_at = now();
        for name in &self.alive {
            self.fleet.send_command(name, "leave").await;
        }

        let mut all_exited_cleanly = true;
        for name in &self.alive {
            let exited_cleanly = self.fleet.wait_for_exit(name, STEP_TIMEOUT).await;
            all_exited_cleanly &= exited_cleanly;
        }

        let outcome = if all_exited_cleanly {
            "gracefully"
        } else {
            "but not all gracefully"
        };
        let text = format!("the last {} leave, {outcome}", self.alive.len());
        self.report.event(&text, &format_elapsed(started_at, now()));
    }
}

fn format_percentiles(sorted_times: &[u64]) -> String {
    let Some(worst) = sorted_times.last() else {
        return String::new();
    };

    let median = sorted_times[sorted_times.len() * 50 / 100];
    let p90 = sorted_times[sorted_times.len() * 90 / 100];
    format!(
        "median {}, p90 {}, worst {}",
        format_micros(median),
        format_micros(p90),
        format_micros(*worst)
    )
}

/// Returns the time of the first suspicion of `victim`, and the node that reported it.
fn first_suspicion(
    journal: &Journal,
    position: JournalPosition,
    victim: &str,
) -> Option<(u64, String)> {
    journal
        .since(position)
        .filter(|entry| is_member_event(&entry.message, "node-suspect", victim))
        .map(|entry| (entry.time, entry.node.clone()))
        .min()
}

/// Returns the time by which `node` had received all of `records`.
fn received_all_at(
    journal: &Journal,
    position: JournalPosition,
    node: &str,
    records: &[Record],
) -> Option<u64> {
    let mut last_time = 0;
    for expected in records {
        let (time, ()) = journal.find_first(position, node, |message| match message {
            NodeMessage::Record { record, .. } if record == expected => Some(()),
            _ => None,
        })?;
        last_time = last_time.max(time);
    }

    Some(last_time)
}

/// Returns each member's answer to the `records` command, once all have answered.
fn listed_records(
    journal: &Journal,
    position: JournalPosition,
    members: &BTreeSet<String>,
) -> Option<Vec<Vec<Record>>> {
    let mut answers = Vec::new();
    for name in members {
        let (_, records) = journal.find_first(position, name, |message| match message {
            NodeMessage::Records { records } => Some(records.clone()),
            _ => None,
        })?;
        answers.push(records);
    }

    Some(answers)
}

/// Returns the result of [`Demo::broadcast`], once all members have the record that `origin` wrote
/// after `position`.
fn broadcast_result(
    journal: &Journal,
    position: JournalPosition,
    origin: &str,
    members: &BTreeSet<String>,
) -> Option<(u64, Record)> {
    let (started_at, written) = journal.find_first(position, origin, |message| match message {
        NodeMessage::Wrote { record } => Some(record.clone()),
        _ => None,
    })?;

    let is_stored = |message: &NodeMessage| reports_stored(message, &written);
    let times = journal.times_at_all_nodes(position, members, is_stored)?;

    if written.state_type == WEIGHTS {
        let mut receivers = members.clone();
        receivers.remove(origin);

        let is_applied = |message: &NodeMessage| reports_applied(message, &written);
        let is_applied_by_all = journal
            .times_at_all_nodes(position, &receivers, is_applied)
            .is_some();
        if !is_applied_by_all {
            return None;
        }
    }

    let last_stored_at = times.last()?;
    let elapsed = last_stored_at.saturating_sub(started_at);
    Some((elapsed, written))
}

/// Whether a message reports that the node has stored this record.
fn reports_stored(message: &NodeMessage, expected: &Record) -> bool {
    matches!(message, NodeMessage::Record { record, removed: false } if record == expected)
}

/// Whether a message reports that the node's provider has applied this record.
fn reports_applied(message: &NodeMessage, expected: &Record) -> bool {
    matches!(message, NodeMessage::Applied { record } if record == expected)
}

/// Whether a message reports an event of this kind about this node.
pub(crate) fn is_member_event(message: &NodeMessage, event_kind: &str, name: &str) -> bool {
    matches!(message, NodeMessage::Member { kind, about, .. } if kind == event_kind && about == name)
}

/// Whether a message reports that any node was declared dead.
pub(crate) fn is_death(message: &NodeMessage) -> bool {
    matches!(message, NodeMessage::Member { kind, .. } if kind == "node-dead")
}
