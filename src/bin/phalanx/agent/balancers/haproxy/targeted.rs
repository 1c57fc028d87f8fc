//! Carries out and confirms a few drains in a large HAProxy without reading its other servers.
//!
//! HAProxy takes about 10 µs to describe a server, so a full poll of ten thousand takes a tenth of a second. This path
//! handles only the plain case. In any doubt it returns `None`, and a full poll follows.

use std::{collections::BTreeSet, fmt::Write as _};

use super::{
    HaProxy,
    health::fails_by_address,
    report::{AdminState, Row, RuntimeState, ServerId},
    socket::ask,
};
use crate::agent::balancers::{report::BalancerReport, scopes::is_scope};

/// The most servers whose queries fit one command line.
const SERVERS_MAX: usize = 32;

impl HaProxy {
    /// Reconciles the servers of these backends, and reports on them. Without any, only checks that HAProxy is the same.
    pub(super) async fn poll_only(&mut self, names: &BTreeSet<String>) -> Option<()> {
        if !self.is_settled
            || self.fault.is_some()
            || self.config.refresh()
            || self.reconciler.awaits_a_check()
        {
            return None;
        }
        if names.is_empty() {
            return self.read_only(&[]).await;
        }
        let rows = self.plain_rows(names)?;
        self.read_only(&rows).await?;
        let is_ours = |place: &ServerId| self.reconciler.ordered(place) == Some(AdminState::Maint);
        let sealed = self.sticky.sealed(&self.last, self.settings.sticky_timeout(), is_ours);
        let (mut commands, mut is_plain) = (Vec::new(), true);
        for at in &rows {
            let row = &mut self.last.rows[*at];
            is_plain &= self.reconciler.reorder(row, self.bridge.targets(), &sealed, &mut commands);
        }
        if !commands.is_empty() {
            self.sent = self.order(commands).await;
            // An order changes what the floor allows the verdicts to take out.
            if !self.sent.is_empty() || !self.is_settled || self.reconciler.has_verdicts() {
                return None;
            }
            self.read_only(&rows).await?;
            self.save();
        }
        (is_plain && self.old.is_empty()).then(|| self.report_only(names, &rows))
    }

    /// The positions of the backends' servers, unless more than their own orders bears on one of them.
    fn plain_rows(&self, names: &BTreeSet<String>) -> Option<Vec<usize>> {
        let is_plain = |name: &String| {
            let target = self.bridge.targets().get(name);
            !(is_scope(name) || self.differences.contains_key(name) || self.unusable.contains_key(name))
                && target
                    .is_none_or(|it| !(it.is_closing || it.verdict.fails_for_fleet || it.verdict.fails_here))
        };
        let slots = self.reconciler.slots.places_of(names);
        let is_named = |row: &Row| names.contains(row.name()) && !self.reconciler.slots.has(&row.id);
        let is_meant =
            |row: &Row| (is_named(row) || slots.contains(&row.id)) && self.settings.has_pool(row.pool());
        let rows: Vec<_> = (0..self.last.rows.len()).filter(|at| is_meant(&self.last.rows[*at])).collect();
        let is_special = |row: &Row| {
            row.has_agent_check()
                || self.scopes.contains_key(&row.id)
                || fails_by_address(&self.bridge.node.fleet, row)
        };
        let is_possible = self.steers() && rows.len() <= SERVERS_MAX && names.iter().all(is_plain);
        (is_possible && !rows.iter().any(|at| is_special(&self.last.rows[*at]))).then_some(rows)
    }

    /// Reads the statistics of some servers. `None` unless the process is the same, and shows each as the agent has it.
    async fn read_only(&mut self, rows: &[usize]) -> Option<()> {
        let mut query = "show info".to_owned();
        for [section, server] in rows.iter().map(|at| self.last.rows[*at].numbers) {
            let _ = write!(query, ";show stat {section} 4 {server}");
        }
        let mut answer = RuntimeState::read(&ask(&self.settings.socket, &query).await.ok()?);
        // In a container, a restarted HAProxy has the same process id.
        if answer.process != self.last.process || answer.uptime < self.last.uptime {
            return None;
        }
        for row in rows.iter().map(|at| &self.last.rows[*at]) {
            let traffic = answer.traffic.remove(&row.id)?;
            if traffic.order != Some(row.order()) || traffic.is_tracking {
                return None;
            }
            self.last.traffic.insert(row.place(), traffic);
        }
        Some(())
    }

    fn report_only(&mut self, names: &BTreeSet<String>, rows: &[usize]) {
        let mut report = BalancerReport::default();
        for row in rows.iter().map(|at| &self.last.rows[*at]) {
            let Some(name) = self.reconciler.slots.backend_at(&row.id) else { continue };
            let gate = self.sticky.gate(row, self.settings.sticky_timeout());
            report.count(name, self.last.traffic_of(row).open, &gate);
        }
        self.bridge.report_part(names, report);
    }
}
