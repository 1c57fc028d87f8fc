//! The two files that the agent keeps for an HAProxy: the server-state file, from which HAProxy
//! starts, and the agent's own notes, which an operator's dump of the state must not destroy.
//!
//! A row of the state file overrides the configuration. So a server has a row only if it must start
//! in another state than its line gives it, and the row omits the optional fields: `ssl`, and the
//! addresses of checks.
//!
//! A server that fails HAProxy's own checks has a row only if another server of its section is up,
//! and its configured line is known and unchanged. That row is removed when HAProxy or the agent
//! stops. The fleet's verdicts are never written, because they must end with the agent. A deleted
//! state file is written again.
//!
//! Under `zero-warning` or `-dW`, HAProxy does not start if a row makes it warn. There is then no
//! row for a failed check, none that enables a `disabled` server, and `maint` stands in place of
//! `drain`. An unreadable configuration also gets `maint`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    net::SocketAddr,
    path::{Path, PathBuf},
};

use phalanx::for_command::files::{read_text, replace};
use serde::{Deserialize, Serialize};

use super::{
    config::ConfigFiles,
    report::{AdminState, Row, RuntimeState, ServerId},
};

const STATE_HEAD: &str = "1\n# be_id be_name srv_id srv_name srv_addr srv_op_state srv_admin_state srv_uweight srv_iweight \
    srv_time_since_last_change srv_check_status srv_check_result srv_check_health srv_check_state srv_agent_state \
    bk_f_forced_id srv_f_forced_id srv_fqdn srv_port srvrecord\n";
/// The notes file has this line, each server's row, and a line of [`NOTES`] for each server that
/// has any.
const NOTES_HEAD: &str = "# phalanx notes, format 2\n";
/// The prefix of a line with [`Notes`]. Format 1 had these lines in the state file.
const NOTES: &str = "# phalanx notes ";
/// In format 1, the prefix of a row that HAProxy was not to read.
const UNMODIFIED: &str = "#unmodified:";
const UNSAVED: &str =
    "the state file cannot be written: a restart of HAProxy would not obey at once";

/// The values that phalanx set on a server, saved so that a restarted agent can distinguish them
/// from manual changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "independent fields of a stored format"
)]
pub(super) struct Notes {
    pub(super) order: Option<AdminState>,
    /// `order` was set for reasons of health, and must not outlast the agent.
    pub(super) is_verdict: bool,
    pub(super) weight: Option<u32>,
    pub(super) address: Option<SocketAddr>,
    /// The address that `address` replaced.
    pub(super) configured: Option<SocketAddr>,
    /// The server starts in maintenance, because HAProxy restores only the port of a server that
    /// has no host name.
    pub(super) is_held: bool,
    /// The server starts in maintenance, because HAProxy would warn of its state, and refuse to
    /// start.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) avoids_warning: bool,
    /// The server's `agent-check` was switched off for an order.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) pauses_agent_check: bool,
    /// The backend of a slot, whose connections stay its own after it has left the list.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) tenant: Option<String>,
}

pub(super) struct StateFiles {
    state: Option<PathBuf>,
    notes: PathBuf,
    /// The hashes of the notes and the state file as they were last written; `None` if they may
    /// have been overwritten.
    notes_hash: Option<u64>,
    state_hash: Option<u64>,
    /// The servers that have had a row since HAProxy started, or before.
    pub(super) pinned: BTreeSet<ServerId>,
}

impl StateFiles {
    /// Returns the files, with the rows and notes of the agent's previous run.
    pub(super) fn open(
        state: Option<PathBuf>,
        notes: PathBuf,
    ) -> (Self, Vec<Row>, BTreeMap<ServerId, Notes>) {
        let of_state = state
            .as_ref()
            .and_then(|path| read_text(path).ok())
            .unwrap_or_default();
        // An earlier version may have run since the notes were written.
        let is_format_1 = of_state.contains(NOTES) || of_state.contains(UNMODIFIED);
        let own = if is_format_1 {
            None
        } else {
            read_text(&notes).ok()
        };
        let (rows, saved) = read(own.as_ref().unwrap_or(&of_state));
        let pinned = of_state
            .lines()
            .filter_map(Row::read)
            .map(|row| row.place())
            .collect();
        (
            Self {
                state,
                notes,
                notes_hash: None,
                state_hash: None,
                pinned,
            },
            rows,
            saved,
        )
    }

    /// Has the state file written again. An operator's dump for a reload stays until the new
    /// process has read it.
    pub(super) fn on_new_process(&mut self) {
        self.state_hash = None;
    }

    pub(super) fn save(
        &mut self,
        report: &RuntimeState,
        applied: &BTreeMap<&ServerId, &Notes>,
        config: &ConfigFiles,
    ) -> Result<(), String> {
        let rows = state_rows(report, applied, config);
        let mut state = STATE_HEAD.to_owned();
        for (place, row) in rows {
            let _ = writeln!(state, "{row}");
            self.pinned.insert(place);
        }
        let notes_saved = write_if_changed(
            &self.notes,
            &notes_file(&report.rows, applied),
            &mut self.notes_hash,
        );
        if let Some(path) = &self.state {
            write_if_changed(path, &state, &mut self.state_hash)?;
        }
        notes_saved
    }
}

/// Replaces a file, unless it exists and `written` is the hash of `text`.
fn write_if_changed(path: &Path, text: &str, written_hash: &mut Option<u64>) -> Result<(), String> {
    let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(text);
    if *written_hash == Some(hash) && path.exists() {
        return Ok(());
    }
    replace(path, text.as_bytes())
        .map_err(|error| format!("{UNSAVED} ({}: {error})", path.display()))?;
    *written_hash = Some(hash);
    Ok(())
}

/// Parses a notes file, a state file of format 1, or a dump of HAProxy.
fn read(text: &str) -> (Vec<Row>, BTreeMap<ServerId, Notes>) {
    let notes = text
        .lines()
        .filter_map(|line| serde_json::from_str(line.strip_prefix(NOTES)?).ok());
    let rows = text.lines().map(|line| line.trim_start_matches(UNMODIFIED));
    (rows.filter_map(Row::read).collect(), notes.collect())
}

fn notes_file(rows: &[Row], applied: &BTreeMap<&ServerId, &Notes>) -> String {
    let mut text = NOTES_HEAD.to_owned();
    for row in rows {
        let _ = writeln!(text, "{}", row.lasting());
    }
    for entry in applied {
        let _ = writeln!(
            text,
            "{NOTES}{}",
            serde_json::to_string(&entry).unwrap_or_default()
        );
    }
    text
}

/// The rows of the servers that must not start as they are configured.
fn state_rows(
    report: &RuntimeState,
    applied: &BTreeMap<&ServerId, &Notes>,
    config: &ConfigFiles,
) -> BTreeMap<ServerId, String> {
    let open = report.traffic.iter().filter(|(_, traffic)| traffic.is_open);
    let serving: BTreeSet<_> = open.map(|((pool, _), _)| pool).collect();
    let none = Notes::default();
    let mut rows = BTreeMap::new();
    for row in &report.rows {
        let notes = applied.get(&row.id).copied().unwrap_or(&none);
        let state = match row.order() {
            _ if notes.is_held => AdminState::Maint,
            state if notes.is_verdict && notes.order == Some(state) => AdminState::Ready,
            state => state,
        };
        let state = config.start_for(row, state);
        let moved = notes
            .address
            .filter(|address| notes.is_held || notes.configured.is_some_and(|own| own != *address));
        let weight = notes
            .weight
            .filter(|weight| *weight == row.weight && *weight != row.initial_weight);
        // HAProxy's own finding is kept only for the same address, and only if the section has
        // something better to use. HAProxy warns of such a row.
        let is_down = report.traffic_of(row).is_down
            && !config.forbids_warnings
            && row.has_checks()
            && serving.contains(&row.id.0)
            && (is_unedited(row, config) || (moved.is_some() && !config.sections.is_empty()));
        let configured = if row.is_disabled() {
            AdminState::Maint
        } else {
            AdminState::Ready
        };
        if state != configured || moved.is_some() || weight.is_some() || is_down {
            let port = moved
                .map(|address| address.port())
                .or(config.line(&row.id).map(|line| line.port));
            let ip = moved.map(|address| address.ip());
            rows.insert(row.place(), row.saved(state, weight, ip, port, is_down));
        }
    }
    rows
}

/// Whether the server's line has the host and the port with which it runs.
fn is_unedited(row: &Row, config: &ConfigFiles) -> bool {
    let Some(line) = config.line(&row.id) else {
        return false;
    };
    line.has_host_of(row) && Some(line.port) == row.address().map(|address| address.port())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::{
        super::report::tests::{CHECKED_3_4, place},
        *,
    };

    const CONFIG: &str = "listen web\nserver web-1 127.0.0.1:18051\n\
        server web-2 127.0.0.1:18052\nserver web-3 localhost:18051";

    fn rows(report: &RuntimeState, applied: &[(&str, Notes)], config: &str) -> Vec<String> {
        let applied: BTreeMap<_, _> = applied
            .iter()
            .map(|(server, state)| (place(server), state.clone()))
            .collect();
        let rows = state_rows(report, &applied.iter().collect(), &ConfigFiles::of(config));
        rows.into_iter()
            .filter(|(server, _)| *server != place("slot1"))
            .map(|(_, row)| row)
            .collect()
    }

    #[test]
    fn a_failure_that_haproxy_saw_is_saved_unless_the_server_is_edited_or_nothing_else_is_up() {
        let mut report = RuntimeState::read(CHECKED_3_4);
        assert_eq!(
            rows(&report, &[], CONFIG),
            ["2 web 2 web-2 - 0 0 1 1 0 1 0 0 0 0 0 0 - 18052 -"]
        );
        for config in [
            CONFIG.replace("18052", "18053"),
            CONFIG.replace("1:18052", "2:18052"),
            String::new(),
        ] {
            assert_eq!(rows(&report, &[], &config), [""; 0], "{config}");
        }
        report
            .traffic
            .values_mut()
            .for_each(|traffic| traffic.is_open = false);
        assert_eq!(rows(&report, &[], CONFIG), [""; 0]);
    }

    #[test]
    fn an_order_is_saved_with_the_configured_port_and_a_verdict_is_not() {
        let mut report = RuntimeState::read(CHECKED_3_4);
        report.traffic.clear();
        report.rows[2].set_order(AdminState::Drain);
        let mut applied = Notes {
            order: Some(AdminState::Drain),
            ..Notes::default()
        };
        let edited = CONFIG.replace("localhost:18051", "localhost:443");
        assert_eq!(
            rows(&report, &[("web-3", applied.clone())], &edited),
            ["2 web 3 web-3 - 2 8 1 1 0 1 0 0 0 0 0 0 - 443 -"]
        );
        applied.is_verdict = true;
        assert_eq!(rows(&report, &[("web-3", applied)], CONFIG), [""; 0]);
    }

    #[test]
    fn under_zero_warning_a_drain_is_saved_as_maintenance_and_neither_a_failure_nor_an_enabled_slot()
     {
        let mut report = RuntimeState::read(CHECKED_3_4);
        for row in &mut report.rows {
            row.set_order(if row.name() == "web-3" {
                AdminState::Drain
            } else {
                AdminState::Ready
            });
        }
        let saved = |config: &str| state_rows(&report, &BTreeMap::new(), &ConfigFiles::of(config));
        assert_eq!(
            saved(CONFIG).into_keys().collect::<Vec<_>>(),
            ["slot1", "web-2", "web-3"].map(place)
        );
        let saved = saved(&format!("global\nzero-warning\n{CONFIG}"));
        assert_eq!(
            saved.into_values().collect::<Vec<_>>(),
            ["2 web 3 web-3 - 2 1 1 1 0 1 0 0 0 0 0 0 - 18051 -"]
        );
    }

    #[test]
    fn notes_survive_a_dump_and_are_taken_over_from_a_state_file_of_format_1() {
        let dir = tempfile::tempdir().unwrap();
        let state = dir.path().join("state");
        let open = || StateFiles::open(Some(state.clone()), dir.path().join("notes"));
        let format_1 = "1\n# be_id be_name srv_id srv_name srv_addr\n\
            # phalanx notes [[\"web\",\"web-1\"],{\"address\":null,\"is_held\":false,\"order\":\"Drain\",\"weight\":null}]\n\
            3 web 1 web-1 127.0.0.1 2 8 1 1 9 15 3 4 6 0 0 0 - 42001 - 0 0 - - 0\n\
            #unmodified:3 web 2 web-2 127.0.0.1 2 0 1 1 10 1 0 0 0 0 0 0 - 42002 - 0 0 - - 0\n";
        fs::write(&state, format_1).unwrap();
        let (mut files, rows, notes) = open();
        assert_eq!(
            (rows.len(), notes[&place("web-1")].order),
            (2, Some(AdminState::Drain))
        );
        let report = RuntimeState {
            rows,
            ..RuntimeState::default()
        };
        let mut save = || {
            files
                .save(
                    &report,
                    &notes.iter().collect(),
                    &ConfigFiles::of("backend web"),
                )
                .unwrap();
        };
        save();
        fs::write(&state, "1\n").unwrap();
        save();
        assert_eq!(
            fs::read_to_string(&state).unwrap(),
            "1\n",
            "the dump stays for the reload"
        );
        assert_eq!((open().1.len(), open().2), (2, notes.clone()));
        fs::remove_file(&state).unwrap();
        save();
        assert!(
            fs::read_to_string(&state)
                .unwrap()
                .ends_with("\n3 web 1 web-1 - 2 8 1 1 0 1 0 0 0 0 0 0 - 42001 -\n")
        );
    }
}
