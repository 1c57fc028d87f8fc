//! Two intruders: the outsider has a certificate of another authority, and the impostor's
//! certificate names another node. Both are refused, and the cluster is not affected.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    BoxError,
    certificates::{Certificates, seed_list},
    demo::{Demo, POLL_ATTEMPTS, STEP_TIMEOUT, is_death, is_member_event},
    fleet::{Journal, JournalPosition},
    messages::{NodeMessage, format_micros, format_optional_elapsed, now},
    node::WEIGHTS,
    report::Check,
};

const OUTSIDER: &str = "mallory";
const IMPOSTOR: &str = "guest";
const JOIN_TIMEOUT: Duration = STEP_TIMEOUT.saturating_mul(2);

impl Demo {
    pub(crate) async fn refuse_intruders(
        &mut self,
        certificates: &Certificates,
    ) -> Result<(), BoxError> {
        self.report.heading("Two intruders");
        let earlier_refusals = self.count_refusals().await;
        self.refuse_outsider(certificates, &earlier_refusals)
            .await?;
        self.refuse_impostor(certificates).await?;
        self.check_cluster_intact().await;
        Ok(())
    }

    /// Dials a member with a certificate that no member's authority has issued.
    async fn refuse_outsider(
        &mut self,
        certificates: &Certificates,
        earlier_refusals: &BTreeMap<String, u64>,
    ) -> Result<(), BoxError> {
        let config = certificates.make_outsider(OUTSIDER)?;
        let (member, port) = self.nodes[0].clone();

        let position = self.fleet.journal.position();
        self.fleet.start(OUTSIDER, &config)?;
        let startup = |journal: &Journal| journal.find_first(position, OUTSIDER, start_result);
        self.fleet.wait_for(STEP_TIMEOUT, startup).await;

        let started_at = now();
        let command = format!("join 127.0.0.1:{port}");
        self.fleet.send_command(OUTSIDER, &command).await;

        let join = |journal: &Journal| journal.find_first(position, OUTSIDER, join_result);
        let outcome = self.fleet.wait_for(JOIN_TIMEOUT, join).await;
        let (finished_at, admitting_members) = outcome.unzip();

        let refusals = self.wait_for_new_refusals(earlier_refusals).await;
        let member_log = self.logged_refusal(position, &member);
        let outsider_log = self.logged_refusal(position, OUTSIDER);

        let was_admitted_by_none = admitting_members == Some(0);
        let was_counted = !refusals.is_empty();
        let passed = was_admitted_by_none && was_counted && member_log.is_some();
        let text =
            format!("{OUTSIDER}, certified by another authority, dials {member} and is refused");
        let detail = format_optional_elapsed(started_at, finished_at);
        self.report
            .check(Check::ForeignCertificate, passed, &text, &detail);

        for (node, log) in [(OUTSIDER, outsider_log), (member.as_str(), member_log)] {
            let line = log.as_deref().unwrap_or("said nothing");
            self.report.quote(node, line);
        }

        if was_counted {
            let counts: Vec<_> = refusals
                .iter()
                .map(|(cause, count)| format!("{cause} × {count}"))
                .collect();
            let text = format!("connections refused by the members: {}", counts.join(", "));
            self.report.quote("counters", &text);
        }

        self.fleet.kill(OUTSIDER)?;
        self.fleet.wait_for_exit(OUTSIDER, STEP_TIMEOUT).await;
        Ok(())
    }

    /// Starts a node under a member's name, with a certificate that names another node.
    async fn refuse_impostor(&mut self, certificates: &Certificates) -> Result<(), BoxError> {
        let member = self.node_name(0);
        let config = certificates.make_impostor(IMPOSTOR, &member, &seed_list(&self.nodes))?;

        let position = self.fleet.journal.position();
        let started_at = self.fleet.start(IMPOSTOR, &config)?;
        let failure = |journal: &Journal| journal.find_first(position, IMPOSTOR, start_error);
        let outcome = self.fleet.wait_for(STEP_TIMEOUT, failure).await;
        let (failed_at, error) = outcome.unzip();
        let exited_cleanly = self.fleet.wait_for_exit(IMPOSTOR, STEP_TIMEOUT).await;

        let is_name_mismatch = error
            .as_ref()
            .is_some_and(|error| error.contains("certificate names"));
        let passed = !exited_cleanly && is_name_mismatch;
        let text = format!("{IMPOSTOR} calls itself {member}; its own library refuses to start");
        let detail = format_optional_elapsed(started_at, failed_at);
        self.report.check(Check::Impostor, passed, &text, &detail);

        if let Some(error) = error {
            self.report.quote(IMPOSTOR, &error);
        }
        Ok(())
    }

    /// Checks that no live node was declared dead, no intruder joined, and broadcasts still arrive.
    async fn check_cluster_intact(&mut self) {
        self.report.heading("The cluster afterwards");
        let mut problems = Vec::new();

        let agreed_at = self.wait_for_agreement(STEP_TIMEOUT).await;
        if agreed_at.is_none() {
            problems.push("the members do not agree on who is alive");
        }

        let members = self.alive.clone();
        let origin = self.node_name(0);
        let record = format!("{WEIGHTS} pool-a 100");
        let result = self.broadcast(&origin, &record, &members).await;
        let elapsed = result.map(|(elapsed, _)| elapsed);
        if elapsed.is_none() {
            problems.push("a broadcast does not reach all");
        }

        let record_count = self.wait_for_equal_records().await;
        if record_count.is_none() {
            problems.push("the members hold different records");
        }
        if self.has_false_death() {
            problems.push("a live node was reported dead");
        }
        if has_admitted_intruder(&self.fleet.journal) {
            problems.push("an intruder was a member");
        }

        let passed = problems.is_empty();
        let text = format!(
            "all {} agree, no intruder came in, and news still spreads",
            members.len()
        );
        let detail = elapsed.map_or_default(format_micros);
        self.report.check(Check::Intact, passed, &text, &detail);

        for problem in problems {
            self.report.quote("why", problem);
        }
    }

    /// Whether a live node was declared dead: any node after the restart, or at any time a node
    /// other than the killed one.
    fn has_false_death(&self) -> bool {
        let journal = &self.fleet.journal;
        let mut since_restart = journal.since(self.restart_position);
        if since_restart.any(|entry| is_death(&entry.message)) {
            return true;
        }

        let (victim, _) = &self.nodes[self.nodes.len() - 1];
        journal
            .all()
            .filter(|entry| is_death(&entry.message))
            .any(|entry| !is_member_event(&entry.message, "node-dead", victim))
    }

    /// Returns the first line about a refusal that a node logged after `position`.
    fn logged_refusal(&self, position: JournalPosition, node: &str) -> Option<String> {
        let journal = &self.fleet.journal;
        let (_, text) = journal.find_first(position, node, |message| match message {
            NodeMessage::Log { text } if text.contains("refused") => Some(text.clone()),
            _ => None,
        })?;
        Some(text)
    }

    /// Counts the connections that the members have refused, by cause.
    async fn count_refusals(&mut self) -> BTreeMap<String, u64> {
        let position = self.fleet.journal.position();
        for name in &self.alive {
            self.fleet.send_command(name, "refused").await;
        }

        let is_reply = |message: &NodeMessage| matches!(message, NodeMessage::RefusalCounts { .. });
        let all_reply =
            |journal: &Journal| journal.times_at_all_nodes(position, &self.alive, is_reply);
        self.fleet.wait_for(STEP_TIMEOUT, all_reply).await;

        let mut totals = BTreeMap::new();
        for entry in self.fleet.journal.since(position) {
            if let NodeMessage::RefusalCounts { refused } = &entry.message {
                for (cause, count) in refused {
                    *totals.entry(cause.clone()).or_default() += count;
                }
            }
        }

        totals
    }

    /// Returns the refusals beyond `earlier_refusals`. It waits for the first, since the outsider
    /// may learn of a refusal before the member has counted it.
    async fn wait_for_new_refusals(
        &mut self,
        earlier_refusals: &BTreeMap<String, u64>,
    ) -> BTreeMap<String, u64> {
        for _ in 0..POLL_ATTEMPTS {
            let mut refusals = self.count_refusals().await;
            for (cause, count) in &mut refusals {
                let earlier_count = earlier_refusals.get(cause).copied().unwrap_or(0);
                *count = count.saturating_sub(earlier_count);
            }
            refusals.retain(|_, count| *count > 0);

            if !refusals.is_empty() {
                return refusals;
            }

            tokio::time::sleep(STEP_TIMEOUT / POLL_ATTEMPTS).await;
        }

        BTreeMap::new()
    }
}

/// Matches the message with which a node reports that it has started.
fn start_result(message: &NodeMessage) -> Option<()> {
    match message {
        NodeMessage::Started { .. } => Some(()),
        _ => None,
    }
}

/// Reads from a message why a node could not start.
fn start_error(message: &NodeMessage) -> Option<String> {
    match message {
        NodeMessage::Failed { error } => Some(error.clone()),
        _ => None,
    }
}

/// Reads from a message how many addresses have admitted a joining node.
fn join_result(message: &NodeMessage) -> Option<usize> {
    match message {
        NodeMessage::Joined { answered } => Some(*answered),
        _ => None,
    }
}

/// Whether any node, other than the outsider itself, has seen an intruder as a member.
fn has_admitted_intruder(journal: &Journal) -> bool {
    let is_intruder = |name: &String| name == OUTSIDER || name == IMPOSTOR;

    let mut entries = journal.all().filter(|entry| entry.node != OUTSIDER);
    entries.any(|entry| match &entry.message {
        NodeMessage::Member { about, alive, .. } => {
            is_intruder(about) || alive.iter().any(is_intruder)
        }
        _ => false,
    })
}
