//! The state of an HAProxy as its runtime socket shows it. Its rows are also those of its
//! server-state file. Does no I/O.
//!
//! A *row* is a server's line in `show servers state`, whereas the server's *line* is the one in
//! the configuration. An *order* is an operator's request to the fleet, such as a drain.

use std::{
    collections::{BTreeMap, HashMap},
    net::{IpAddr, SocketAddr},
    sync::{Arc, LazyLock},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use super::settings::HaProxySettings;
use crate::agent::balancers::health_reports::BalancerCheck;

/// HAProxy's names of a `backend` section and one of its servers. Neither contains a space.
pub(super) type ServerId = (Arc<str>, Arc<str>);

/// A server's administrative state, from least to most restrictive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum AdminState {
    #[default]
    Ready,
    /// Only sticky clients get through. Checks continue.
    Drain,
    /// No traffic and no checks.
    Maint,
}

impl AdminState {
    pub(super) const fn as_str(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Drain => "drain",
            Self::Maint => "maint",
        }
    }
}

/// A line of `show servers state`, without the fields that change with every check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Row {
    pub(super) id: ServerId,
    /// HAProxy's numeric ids of the section and the server.
    numeric_ids: [u32; 2],
    /// Whether the configuration sets each of the `numeric_ids`.
    forced_ids: [u32; 2],
    ip: Option<IpAddr>,
    port: u32,
    admin_bits: u32,
    pub(super) weight: u32,
    /// The weight in HAProxy's configuration.
    pub(super) initial_weight: u32,
    check_bits: u32,
    agent_check_bits: u32,
    host_name: Option<Box<str>>,
    srv_record: Option<Box<str>>,
}

/// The number of fields that HAProxy requires in version 1 of the format.
pub(super) const FIELD_COUNT: usize = 20;

/// The bits of a check's state.
const IN_PROGRESS: u32 = 0x01;
const CONFIGURED: u32 = 0x02;
const ENABLED: u32 = 0x04;

/// The values of a server's operational state.
const OP_STATE_STOPPED: u32 = 0;
const OP_STATE_RUNNING: u32 = 2;

/// The administrative bits. Commands set only the forced ones.
mod admin {
    pub(super) const FORCED_MAINT: u32 = 0x01;
    pub(super) const CONFIGURED_MAINT: u32 = 0x04;
    pub(super) const FORCED_DRAIN: u32 = 0x08;
    pub(super) const UNRESOLVED: u32 = 0x20;
}

/// The positions of the fields in a line of `show servers state`, under HAProxy's names.
mod column {
    pub(super) const BE_ID: usize = 0;
    pub(super) const BE_NAME: usize = 1;
    pub(super) const SRV_ID: usize = 2;
    pub(super) const SRV_NAME: usize = 3;
    pub(super) const SRV_ADDR: usize = 4;
    pub(super) const SRV_ADMIN_STATE: usize = 6;
    pub(super) const SRV_UWEIGHT: usize = 7;
    pub(super) const SRV_IWEIGHT: usize = 8;
    pub(super) const SRV_CHECK_STATE: usize = 13;
    pub(super) const SRV_AGENT_STATE: usize = 14;
    pub(super) const BK_F_FORCED_ID: usize = 15;
    pub(super) const SRV_F_FORCED_ID: usize = 16;
    pub(super) const SRV_FQDN: usize = 17;
    pub(super) const SRV_PORT: usize = 18;
    pub(super) const SRVRECORD: usize = 19;
}

impl Row {
    pub(super) fn parse(line: &str) -> Option<Self> {
        if line.starts_with('#') {
            return None;
        }

        let mut words = line.split_ascii_whitespace();
        let mut fields = [""; FIELD_COUNT];
        for field in &mut fields {
            *field = words.next()?;
        }

        let number = |index: usize| fields[index].parse::<u32>().unwrap_or_default();
        let text = |index: usize| optional_field(fields[index]);

        Some(Self {
            id: (
                fields[column::BE_NAME].into(),
                fields[column::SRV_NAME].into(),
            ),
            numeric_ids: [number(column::BE_ID), number(column::SRV_ID)],
            ip: fields[column::SRV_ADDR].parse().ok(),
            admin_bits: number(column::SRV_ADMIN_STATE),
            weight: number(column::SRV_UWEIGHT),
            initial_weight: number(column::SRV_IWEIGHT),
            check_bits: number(column::SRV_CHECK_STATE) & ENABLED,
            agent_check_bits: number(column::SRV_AGENT_STATE),
            forced_ids: [
                number(column::BK_F_FORCED_ID),
                number(column::SRV_F_FORCED_ID),
            ],
            host_name: text(column::SRV_FQDN),
            port: number(column::SRV_PORT),
            srv_record: text(column::SRVRECORD),
        })
    }

    pub(super) fn pool(&self) -> &str {
        let (pool, _name) = &self.id;
        pool
    }

    pub(super) fn name(&self) -> &str {
        let (_pool, name) = &self.id;
        name
    }

    pub(super) fn server_id(&self) -> ServerId {
        self.id.clone()
    }

    pub(super) fn admin_state(&self) -> AdminState {
        if self.admin_bits & admin::FORCED_MAINT != 0 {
            AdminState::Maint
        } else if self.admin_bits & admin::FORCED_DRAIN != 0 {
            AdminState::Drain
        } else {
            AdminState::Ready
        }
    }

    /// Whether the server's line says `disabled`.
    pub(super) fn is_disabled(&self) -> bool {
        self.admin_bits & admin::CONFIGURED_MAINT != 0
    }

    /// Whether HAProxy keeps the server in maintenance because its name does not resolve.
    pub(super) fn is_unresolved(&self) -> bool {
        self.admin_bits & admin::UNRESOLVED != 0
    }

    /// Whether the server is currently not part of its pool: it is `disabled`, or an unfilled
    /// server of a DNS template.
    pub(super) fn is_dormant(&self) -> bool {
        let is_still_disabled = self.is_disabled() && self.admin_state() == AdminState::Maint;
        self.is_unresolved() || is_still_disabled
    }

    pub(super) fn address(&self) -> Option<SocketAddr> {
        let ip = self.ip?;
        let port = self.port.try_into().ok()?;
        Some(SocketAddr::new(ip, port))
    }

    /// The host name of the server's line. Without one, HAProxy restores only the port from the
    /// state file.
    pub(super) fn host_name(&self) -> Option<&str> {
        self.host_name.as_deref()
    }

    /// Whether the server's host name is one that can never resolve.
    pub(super) fn has_dummy_host(&self) -> bool {
        self.host_name()
            .is_some_and(|name| name.trim_end_matches('.').ends_with(".invalid"))
    }

    /// Whether the server is one of a DNS template, whose servers DNS fills in another order at
    /// each balancer. `host_counts` counts the servers by section and host name.
    pub(super) fn is_dynamic(&self, host_counts: &BTreeMap<(&str, Option<&str>), u64>) -> bool {
        if self.srv_record.is_some() {
            return true;
        }

        // The servers of a template share one host name.
        self.host_name().is_some() && host_counts[&(self.pool(), self.host_name())] > 1
    }

    /// Whether checks are enabled, even if maintenance has paused them.
    pub(super) fn has_checks(&self) -> bool {
        self.check_bits & ENABLED != 0
    }

    pub(super) fn has_agent_check(&self) -> bool {
        self.agent_check_bits & CONFIGURED != 0
    }

    pub(super) fn is_agent_check_on(&self) -> bool {
        self.agent_check_bits & ENABLED != 0
    }

    /// Whether an `agent-check` may still answer `ready`, which ends any drain.
    pub(super) fn may_agent_check_reopen(&self) -> bool {
        self.agent_check_bits & (ENABLED | IN_PROGRESS) != 0
    }

    pub(super) fn set_agent_check(&mut self, is_on: bool) {
        if is_on {
            self.agent_check_bits |= ENABLED;
        } else {
            self.agent_check_bits &= !ENABLED;
        }
    }

    /// The row without the fields that change with every check.
    pub(super) fn stable_line(&self) -> String {
        let is_down = false;
        let agent_bits = self.agent_check_bits & (CONFIGURED | ENABLED);
        self.unchecked_line(is_down, self.check_bits, agent_bits)
    }

    /// The row with these states of its check and its `agent-check`. Their other fields say "not
    /// checked yet".
    fn unchecked_line(&self, is_down: bool, check_bits: u32, agent_bits: u32) -> String {
        let op_state = if is_down {
            OP_STATE_STOPPED
        } else {
            OP_STATE_RUNNING
        };

        let Self {
            id: (pool, name),
            numeric_ids: [section, server],
            admin_bits: admin,
            weight,
            initial_weight,
            port,
            ..
        } = self;

        let host = self.host_name.as_deref().unwrap_or("-");
        let record = self.srv_record.as_deref().unwrap_or("-");
        let [forced_section, forced_server] = self.forced_ids;
        let ip = self.ip.map_or_else(|| "-".into(), |ip| ip.to_string());

        // `0 1 0 0` are the time since the last change, and the check's status, result and health.
        format!(
            "{section} {pool} {server} {name} {ip} {op_state} {admin} {weight} {initial_weight} \
             0 1 0 0 {check_bits} {agent_bits} {forced_section} {forced_server} {host} {port} \
             {record}"
        )
    }

    /// A row for the state file. `None` leaves a value to the configuration; for the port that is
    /// not possible, and the running one is kept.
    pub(super) fn state_file_line(
        &self,
        state: AdminState,
        weight: Option<u32>,
        ip: Option<IpAddr>,
        port: Option<u16>,
        is_down: bool,
    ) -> String {
        let mut row = self.clone();
        row.admin_bits = self.admin_bits & admin::CONFIGURED_MAINT;
        row.set_admin_state(state);
        row.weight = weight.unwrap_or(self.initial_weight);

        // Only its host and its record tie a server of an SRV template to the machine that the
        // state is meant for.
        if self.srv_record.is_none() {
            row.ip = ip;
            row.host_name = None;
        }

        if let Some(port) = port {
            row.port = port.into();
        }

        // An `agent-check` that is off stays off while the server is out, or it would end the
        // order.
        let is_agent_check_off = self.has_agent_check() && !self.is_agent_check_on();
        let is_out = state != AdminState::Ready || weight == Some(0);
        let is_paused = is_agent_check_off && is_out;
        let agent_bits = if is_paused { CONFIGURED } else { 0 };

        let check_bits = 0; // no bit of the check's state is saved
        row.unchecked_line(is_down, check_bits, agent_bits)
    }

    pub(super) fn set_admin_state(&mut self, state: AdminState) {
        let other_bits = self.admin_bits & !(admin::FORCED_MAINT | admin::FORCED_DRAIN);
        let forced = match state {
            AdminState::Ready => 0,
            AdminState::Drain => admin::FORCED_DRAIN,
            AdminState::Maint => admin::FORCED_MAINT,
        };
        self.admin_bits = other_bits | forced;
    }

    pub(super) fn set_address(&mut self, address: SocketAddr) {
        self.ip = Some(address.ip());
        self.port = address.port().into();
    }
}

/// Parses a field in which HAProxy writes `-` for no value.
fn optional_field(field: &str) -> Option<Box<str>> {
    if field == "-" {
        None
    } else {
        Some(field.into())
    }
}

/// A server's line of `show stat`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "independent columns of the statistics"
)]
pub(super) struct Traffic {
    /// Active and queued requests or connections.
    pub(super) open: u64,
    /// The requests or connections since the process started.
    pub(super) total: u64,
    pub(super) address: Option<SocketAddr>,
    pub(super) has_cookie: bool,
    pub(super) is_backup: bool,
    /// Whether the server accepts new requests.
    pub(super) accepts_requests: bool,
    /// HAProxy's own checks have taken the server out.
    pub(super) is_down: bool,
    /// The server whose checks and state this one follows.
    pub(super) tracks: Option<ServerId>,
    /// A server that tracks this one has connections.
    pub(super) has_busy_tracker: bool,
    /// The description of the last check; `None` without checks, before the first, and in
    /// maintenance.
    pub(super) last_check: Option<String>,
}

impl Traffic {
    pub(super) fn check_result(&self) -> Option<BalancerCheck> {
        let reason = self.last_check.clone()?;

        // HAProxy's codes for a connection that has failed or timed out.
        let is_connection_error = ["L4CON", "L4TOUT"]
            .iter()
            .any(|code| reason.starts_with(code));
        let is_unreachable = self.is_down && is_connection_error;

        Some(BalancerCheck {
            is_up: !self.is_down,
            reason,
            is_unreachable,
            ..BalancerCheck::default()
        })
    }

    /// Whether maintenance could end a connection, at this server or at one that tracks it.
    pub(super) const fn is_busy(&self) -> bool {
        self.open > 0 || self.has_busy_tracker
    }

    /// Whether HAProxy monitors the server's health itself: by its checks, an `agent-check`, or
    /// `track`.
    pub(super) fn is_monitored(&self, row: &Row) -> bool {
        row.has_checks() || row.is_agent_check_on() || self.tracks.is_some()
    }
}

/// A snapshot of an HAProxy's servers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RuntimeState {
    /// The process id, which changes with a restart or reload.
    pub(super) process: Option<u32>,
    /// The socket's level, if it is below `admin`.
    pub(super) insufficient_level: Option<&'static str>,
    pub(super) uptime: Duration,
    /// Up to version 3.0, the master reads the files of a reload; later ones leave that to the new
    /// worker.
    pub(super) parses_in_master: bool,
    pub(super) rows: Vec<Row>,
    pub(super) traffic: HashMap<ServerId, Traffic>,
}

impl RuntimeState {
    /// Whether a plan (the choice of commands to send) would be equal for this state and for the
    /// `earlier` one. The number of open requests at ready servers does not affect a plan.
    pub(super) fn is_equivalent_to(&self, earlier: &Self) -> bool {
        let has_same_level = self.insufficient_level == earlier.insufficient_level;
        if !self.is_same_process_as(earlier) || !has_same_level {
            return false;
        }

        self.rows == earlier.rows
            && self
                .rows
                .iter()
                .all(|row| self.has_same_status(earlier, row))
    }

    /// Whether the parts of a server's statistics on which a plan depends are as they were
    /// `earlier`.
    fn has_same_status(&self, earlier: &Self, row: &Row) -> bool {
        let new = self.traffic_of(row);
        let old = earlier.traffic_of(row);

        let is_out = row.admin_state() != AdminState::Ready;
        if is_out && new.is_busy() != old.is_busy() {
            return false;
        }

        let has_same_health =
            new.accepts_requests == old.accepts_requests && new.is_down == old.is_down;
        has_same_health && new.last_check.is_some() == old.last_check.is_some()
    }

    /// Whether this state is of the same process as an earlier one. In a container, a restarted
    /// HAProxy has the same id.
    pub(super) fn is_same_process_as(&self, earlier: &Self) -> bool {
        self.process == earlier.process && self.uptime >= earlier.uptime
    }

    /// An error message if the socket's level is too low for any order.
    pub(super) fn refusal(&self) -> Option<String> {
        self.insufficient_level
            .map(|level| format!("its stats socket has level {level}, and orders need level admin"))
    }

    /// The rows of each section that the agent manages.
    pub(super) fn sections(&self, settings: &HaProxySettings) -> BTreeMap<&str, Vec<&Row>> {
        let mut sections: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for row in &self.rows {
            if settings.has_pool(row.pool()) {
                sections.entry(row.pool()).or_default().push(row);
            }
        }
        sections
    }

    pub(super) fn traffic_of(&self, row: &Row) -> &Traffic {
        static NO_TRAFFIC: LazyLock<Traffic> = LazyLock::new(Traffic::default);
        self.traffic.get(&row.id).unwrap_or(&NO_TRAFFIC)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// A reply of HAProxy 2.6.12.
    pub(in super::super) const REPLY_2_6: &str = r#"Name: HAProxy
Version: 2.6.12-1+deb12u4
Pid: 29139

1
# be_id be_name srv_id srv_name srv_addr srv_op_state srv_admin_state srv_uweight srv_iweight srv_time_since_last_change srv_check_status srv_check_result srv_check_health srv_check_state srv_agent_state bk_f_forced_id srv_f_forced_id srv_fqdn srv_port srvrecord srv_use_ssl srv_check_port srv_check_addr srv_agent_addr srv_agent_port
3 web 1 web-1 127.0.0.1 2 8 7 1 9 15 3 4 6 0 0 0 - 42001 - 0 0 - - 0
3 web 2 web-2 127.0.0.1 0 0 1 1 10 1 0 0 0 0 0 0 - 42002 - 0 0 - - 0
3 web 3 slot1 ::1 2 4 1 1 6 15 3 4 6 0 0 0 unused.invalid 42003 - 0 0 - - 0
3 web 4 slot2 127.0.0.1 0 5 1 1 13 1 0 0 14 0 0 0 unused.invalid 80 - 0 0 - - 0

# pxname,svname,qcur,qmax,scur,status,check_status,last_chk,check_rise,check_fall,check_health,
web,web-1,1,0,3,DRAIN,L7OK,,2,3,4,
web,web-2,0,0,0,no check,,,,,,
web,slot1,0,0,0,DOWN 1/2,* L7STS,"503, ""busy""

# pxname",2,3,1,
web,slot2,0,0,0,MAINT,,,,,,

"#;

    /// Replies of HAProxy 3.4.0: just after its start, and after a check of each server.
    const STARTED_3_4: &str = include_str!("replies/3.4-started.txt");
    pub(in super::super) const CHECKED_3_4: &str = include_str!("replies/3.4-checked.txt");

    pub(in super::super) fn web_server(server: &str) -> ServerId {
        ("web".into(), server.into())
    }

    #[test]
    fn a_reply_of_haproxy_is_parsed() {
        let runtime = RuntimeState::parse(REPLY_2_6);
        assert_eq!(runtime.process, Some(29139));
        assert_eq!(runtime.rows.len(), 4);
        assert_eq!(runtime.traffic.len(), 4);

        let states: Vec<_> = runtime.rows.iter().map(Row::admin_state).collect();
        assert_eq!(
            states,
            [
                AdminState::Drain,
                AdminState::Ready,
                AdminState::Ready,
                AdminState::Maint
            ]
        );

        assert_eq!(runtime.rows[0].weight, 7);
        assert_eq!(runtime.rows[0].initial_weight, 1);
        assert_eq!(
            runtime.rows[2].address(),
            Some("[::1]:42003".parse().unwrap())
        );

        let web = |server: &str| runtime.traffic[&web_server(server)].clone();
        let draining = Traffic {
            open: 4,
            last_check: Some("L7OK".into()),
            ..Traffic::default()
        };
        assert_eq!(web("web-1"), draining);

        let unchecked = Traffic {
            accepts_requests: true,
            ..Traffic::default()
        };
        assert_eq!(web("web-2"), unchecked);

        let failure = BalancerCheck {
            is_up: false,
            reason: "L7STS: 503, \"busy\"\n\n# pxname".into(),
            ..BalancerCheck::default()
        };
        assert_eq!(web("slot1").check_result(), Some(failure));
    }

    /// For each server of a reply: whether its last check passed, and whether HAProxy monitors it.
    fn check_states(reply: &str) -> Vec<(Option<bool>, bool)> {
        let runtime = RuntimeState::parse(reply);

        let mut states = Vec::new();
        for row in &runtime.rows {
            let traffic = runtime.traffic_of(row);
            let is_up = traffic.check_result().map(|result| result.is_up);
            states.push((is_up, traffic.is_monitored(row)));
        }
        states
    }

    #[test]
    fn a_server_that_haproxy_3_4_has_just_started_with_is_not_failing() {
        assert_eq!(
            check_states(STARTED_3_4),
            [
                (Some(true), true),
                (None, true),
                (None, true),
                (None, false),
                (None, true)
            ]
        );
        assert_eq!(
            check_states(CHECKED_3_4)[..2],
            [(Some(true), true), (Some(false), true)]
        );
    }

    #[test]
    fn a_check_does_not_change_the_stable_part_of_a_row() {
        let stable_line = |reply: &str| RuntimeState::parse(reply).rows[0].stable_line();
        let after_check = REPLY_2_6.replace("2 8 7 1 9 15 3 4 6", "0 8 7 1 19 8 2 3 7");

        assert_eq!(stable_line(REPLY_2_6), stable_line(&after_check));
        assert!(Row::parse(&stable_line(REPLY_2_6)).unwrap().has_checks());
    }
}
