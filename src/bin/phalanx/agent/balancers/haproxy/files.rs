//! The two files that the agent keeps for an HAProxy: the server-state file, from which HAProxy
//! starts, and the notes file with the agent's [`AppliedState`], which an operator's dump of the
//! state must not destroy.
//!
//! A row of the state file overrides the configuration. So a server has a row only if it must start
//! in another state than its line gives it, and the row omits the optional fields: `ssl`, and the
//! addresses of checks.
//!
//! A server that fails HAProxy's own checks has a row only if another server of its section is up,
//! and its configured line is known and unchanged. That row is removed when HAProxy or the agent
//! stops. The fleet's verdicts (that a server is unhealthy) are never written, because they must
//! end with the agent. A deleted state file is written again.
//!
//! Under `zero-warning` or `-dW`, HAProxy does not start if a row makes it warn. There is then no
//! row for a failed check, none that enables a `disabled` server, and `maint` replaces
//! `drain`. An unreadable configuration also gets `maint`.
//!
//! A file that only HAProxy's configuration names may hold an operator's dumps, on which
//! `init-addr last` relies. Their rows stay as long as they agree with the running servers.
//!
//! A *row* is a server's line in the format of `show servers state`, and its *line* is the one in
//! the configuration. An *order* is an operator's request to the fleet, such as a drain.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    io,
    net::SocketAddr,
    path::PathBuf,
    time::Duration,
};

use phalanx_node::util::files::read_text;
use serde::{Deserialize, Serialize};

use super::{
    config::ConfigFiles,
    file_location::FileLocation,
    runtime_state::{AdminState, FIELD_COUNT, Row, RuntimeState, ServerId},
};
use crate::agent::balancers::background_file::BackgroundFile;

const STATE_HEADER: &str = "1\n# be_id be_name srv_id srv_name srv_addr srv_op_state srv_admin_state srv_uweight srv_iweight \
    srv_time_since_last_change srv_check_status srv_check_result srv_check_health srv_check_state srv_agent_state \
    bk_f_forced_id srv_f_forced_id srv_fqdn srv_port srvrecord\n";
/// The notes file has this line, each server's row, and a line that begins with [`APPLIED_PREFIX`]
/// for each server on which phalanx has set something.
const NOTES_HEADER: &str = "# phalanx notes, format 2\n";
/// The prefix of a line with [`AppliedState`]. Format 1 had these lines in the state file.
const APPLIED_PREFIX: &str = "# phalanx notes ";
/// In format 1, the prefix of a row that HAProxy was not to read.
const UNMODIFIED_PREFIX: &str = "#unmodified:";
const UNSAVED_MESSAGE: &str =
    "the state file cannot be written: a restart of HAProxy would not obey at once";

/// The values that phalanx set on a server, saved so that a restarted agent can distinguish them
/// from manual changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "independent fields of a stored format"
)]
pub(super) struct AppliedState {
    /// The state that phalanx has set, for an order or a verdict.
    pub(super) order: Option<AdminState>,
    /// `order` was set for reasons of health, and must not outlast the agent.
    pub(super) is_verdict: bool,
    pub(super) weight: Option<u32>,
    pub(super) address: Option<SocketAddr>,
    /// The address that `address` replaced.
    pub(super) configured: Option<SocketAddr>,
    /// The server starts in maintenance until the agent has set its address, because HAProxy
    /// restores only the port of a server that has no host name.
    #[serde(rename = "is_held")]
    pub(super) awaits_address: bool,
    /// The server starts in maintenance, because HAProxy would warn of its state, and refuse to
    /// start.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) avoids_warning: bool,
    /// The server's `agent-check` was switched off for an order.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) pauses_agent_check: bool,
    /// The backend that occupies a slot (a spare server). The slot's connections count as that
    /// backend's even after it has left the list.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) tenant: Option<String>,
}

pub(super) struct StateFiles {
    state_file: Option<BackgroundFile>,
    notes_file: BackgroundFile,
    keeps_dumped_rows: bool,
    /// The servers that have had a row in the state file, which overrides their configuration:
    /// since HAProxy started, or before.
    pub(super) pinned: BTreeSet<ServerId>,
}

/// The rows and the applied state that the agent's previous run has saved.
pub(super) struct SavedServers {
    pub(super) rows: Vec<Row>,
    pub(super) applied: BTreeMap<ServerId, AppliedState>,
}

impl StateFiles {
    /// Returns the files, with the rows and the applied state of the agent's previous run.
    pub(super) fn open(location: &FileLocation) -> (Self, SavedServers) {
        let state_path = location.state_file().map(PathBuf::from);
        let notes_path = location.notes_file();
        let state_text = state_path
            .as_ref()
            .and_then(|path| read_text(path).ok())
            .unwrap_or_default();

        // An earlier version may have run since the notes file was written.
        let is_format_1 =
            state_text.contains(APPLIED_PREFIX) || state_text.contains(UNMODIFIED_PREFIX);
        let notes_text = if is_format_1 {
            None
        } else {
            read_text(&notes_path).ok()
        };
        let saved = parse_saved(notes_text.as_ref().unwrap_or(&state_text));

        let pinned = state_text
            .lines()
            .filter_map(Row::parse)
            .map(|row| row.server_id())
            .collect();

        let files = Self {
            state_file: state_path.map(BackgroundFile::new),
            notes_file: BackgroundFile::new(notes_path),
            keeps_dumped_rows: !location.is_configured,
            pinned,
        };
        (files, saved)
    }

    /// Makes the next save write the state file. An operator's dump for a reload stays until the
    /// new process has read it.
    pub(super) fn on_new_process(&mut self) {
        if let Some(file) = &mut self.state_file {
            file.forget_contents();
        }
    }

    /// Writes each file whose contents have changed, and adds the servers that get a row in the
    /// state file to `pinned`. Fails with `TimedOut` while a write takes longer than `patience`.
    pub(super) async fn save(
        &mut self,
        runtime: &RuntimeState,
        applied: &BTreeMap<&ServerId, &AppliedState>,
        config: &ConfigFiles,
        patience: Duration,
    ) -> io::Result<()> {
        let rows = state_rows(runtime, applied, config);
        let mut state_text = STATE_HEADER.to_owned();
        for (server_id, row) in &rows {
            let _ = writeln!(state_text, "{row}");
            self.pinned.insert(server_id.clone());
        }

        // A failure to write the notes file must not keep the state file from being written.
        let notes_text = format_notes_file(&runtime.rows, applied);
        let notes_result =
            save_file(&mut self.notes_file, &notes_text, String::new, patience).await;

        if let Some(file) = &mut self.state_file {
            let dump_path = self.keeps_dumped_rows.then(|| file.path().to_owned());
            let appendix = || {
                let dump = dump_path.and_then(|path| read_text(&path).ok());
                valid_dumped_rows(&dump.unwrap_or_default(), &runtime.rows, &rows)
            };
            save_file(file, &state_text, appendix, patience).await?;
        }

        notes_result
    }
}

/// Saves a file, and adds its path and the consequence to an error.
async fn save_file(
    file: &mut BackgroundFile,
    text: &str,
    appendix: impl FnOnce() -> String,
    patience: Duration,
) -> io::Result<()> {
    let result = file.save(text.as_bytes(), appendix, patience).await;
    result.map_err(|error| {
        let path = file.path().display();
        io::Error::new(error.kind(), format!("{UNSAVED_MESSAGE} ({path}: {error})"))
    })
}

/// The rows of `text` that HAProxy has dumped for servers which are in service as they say, and
/// have none of `own_rows`.
fn valid_dumped_rows(text: &str, running: &[Row], own_rows: &BTreeMap<ServerId, String>) -> String {
    let running: BTreeMap<_, _> = running.iter().map(|row| (&row.id, row)).collect();
    let values = |row: &Row| (row.admin_state(), row.weight, row.address());
    let is_valid = |row: Row| {
        let agrees = running
            .get(&row.id)
            .is_none_or(|server| values(server) == values(&row));
        agrees && row.admin_state() == AdminState::Ready && !own_rows.contains_key(&row.id)
    };

    // Only a dump has the optional fields.
    text.lines()
        .filter(|line| line.split_ascii_whitespace().count() > FIELD_COUNT)
        .filter(|line| Row::parse(line).is_some_and(is_valid))
        .flat_map(|line| [line, "\n"])
        .collect()
}

/// Parses a notes file, a state file of format 1, or a dump of HAProxy.
fn parse_saved(text: &str) -> SavedServers {
    let rows = text
        .lines()
        .map(|line| line.trim_start_matches(UNMODIFIED_PREFIX))
        .filter_map(Row::parse)
        .collect();
    let applied = text
        .lines()
        .filter_map(|line| line.strip_prefix(APPLIED_PREFIX))
        .filter_map(|json| serde_json::from_str(json).ok())
        .collect();

    SavedServers { rows, applied }
}

fn format_notes_file(rows: &[Row], applied: &BTreeMap<&ServerId, &AppliedState>) -> String {
    let mut text = NOTES_HEADER.to_owned();
    for row in rows {
        let _ = writeln!(text, "{}", row.stable_line());
    }

    for entry in applied {
        let json = serde_json::to_string(&entry).unwrap_or_default();
        let _ = writeln!(text, "{APPLIED_PREFIX}{json}");
    }

    text
}

/// The rows of the servers that must not start as they are configured.
fn state_rows(
    runtime: &RuntimeState,
    applied: &BTreeMap<&ServerId, &AppliedState>,
    config: &ConfigFiles,
) -> BTreeMap<ServerId, String> {
    let serving_sections: BTreeSet<_> = runtime
        .traffic
        .iter()
        .filter(|(_, traffic)| traffic.accepts_requests)
        .map(|((pool, _name), _traffic)| &**pool)
        .collect();
    let nothing_applied = AppliedState::default();

    let mut rows = BTreeMap::new();
    for row in &runtime.rows {
        let applied = applied.get(&row.id).copied().unwrap_or(&nothing_applied);
        let state = config.safe_start_state(row, start_state(row, applied));
        let new_address = changed_address(applied);

        // A weight is saved only if it is still in effect, and differs from the configured one.
        let weight = applied
            .weight
            .filter(|weight| *weight == row.weight && *weight != row.initial_weight);

        // A failure of HAProxy's own check is saved only if another server of the section accepts
        // requests. HAProxy warns of such a row.
        let has_failed_check = runtime.traffic_of(row).is_down && row.has_checks();
        let may_save_failure = !config.forbids_warnings && serving_sections.contains(row.pool());
        let is_down = has_failed_check
            && may_save_failure
            && restarts_at_same_address(row, new_address, config);

        let configured_state = if row.is_disabled() {
            AdminState::Maint
        } else {
            AdminState::Ready
        };
        let has_other_state = state != configured_state;
        let has_applied_value = new_address.is_some() || weight.is_some();
        let needs_row = has_other_state || has_applied_value || is_down;
        if !needs_row {
            continue;
        }

        let configured_port = config.line(&row.id).map(|line| line.port);
        let port = new_address
            .map(|address| address.port())
            .or(configured_port);
        let ip = new_address.map(|address| address.ip());

        let line = row.state_file_line(state, weight, ip, port, is_down);
        rows.insert(row.server_id(), line);
    }

    rows
}

/// The state in which a server is to start. A verdict must not outlast the agent, so it is left
/// out.
fn start_state(row: &Row, applied: &AppliedState) -> AdminState {
    if applied.awaits_address {
        return AdminState::Maint;
    }

    let state = row.admin_state();
    let is_state_from_verdict = applied.is_verdict && applied.order == Some(state);
    if is_state_from_verdict {
        AdminState::Ready
    } else {
        state
    }
}

/// The address that phalanx has set, if the server's row must contain it.
fn changed_address(applied: &AppliedState) -> Option<SocketAddr> {
    let address = applied.address?;
    let differs_from_line = applied
        .configured
        .is_some_and(|configured| configured != address);

    let needs_address = applied.awaits_address || differs_from_line;
    if needs_address { Some(address) } else { None }
}

/// Whether the next HAProxy gives the server its running address, to which a failed check applies.
fn restarts_at_same_address(
    row: &Row,
    new_address: Option<SocketAddr>,
    config: &ConfigFiles,
) -> bool {
    let row_sets_address = new_address.is_some() && !config.sections.is_empty();
    is_unedited(row, config) || row_sets_address
}

/// Whether the server's line has the host and the port with which it runs.
fn is_unedited(row: &Row, config: &ConfigFiles) -> bool {
    let Some(line) = config.line(&row.id) else {
        return false;
    };

    let running_port = row.address().map(|address| address.port());
    line.has_host_of(row) && running_port == Some(line.port)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::{
        super::runtime_state::tests::{CHECKED_3_4, web_server},
        *,
    };

    const CONFIG: &str = "listen web\nserver web-1 127.0.0.1:18051\n\
        server web-2 127.0.0.1:18052\nserver web-3 localhost:18051";
    const NO_ROWS: [&str; 0] = [];

    /// The rows of the state file, except that of `slot1`.
    fn saved_rows(
        runtime: &RuntimeState,
        applied: &[(&str, AppliedState)],
        config: &str,
    ) -> Vec<String> {
        let applied: BTreeMap<_, _> = applied
            .iter()
            .map(|(server, state)| (web_server(server), state.clone()))
            .collect();
        let config = ConfigFiles::from_text(config);
        let rows = state_rows(runtime, &applied.iter().collect(), &config);

        rows.into_iter()
            .filter(|(server, _)| *server != web_server("slot1"))
            .map(|(_, row)| row)
            .collect()
    }

    #[test]
    fn a_failed_check_is_saved_unless_the_server_is_edited_or_no_other_is_up() {
        let mut runtime = RuntimeState::parse(CHECKED_3_4);
        assert_eq!(
            saved_rows(&runtime, &[], CONFIG),
            ["2 web 2 web-2 - 0 0 1 1 0 1 0 0 0 0 0 0 - 18052 -"]
        );

        for config in [
            CONFIG.replace("18052", "18053"),
            CONFIG.replace("1:18052", "2:18052"),
            String::new(),
        ] {
            assert_eq!(saved_rows(&runtime, &[], &config), NO_ROWS, "{config}");
        }

        for row in &runtime.rows {
            runtime.traffic.get_mut(&row.id).unwrap().accepts_requests = false;
        }
        assert_eq!(saved_rows(&runtime, &[], CONFIG), NO_ROWS);
    }

    #[test]
    fn an_order_is_saved_with_the_configured_port_and_a_verdict_is_not() {
        let mut runtime = RuntimeState::parse(CHECKED_3_4);
        runtime.traffic.clear();
        runtime.rows[2].set_admin_state(AdminState::Drain);
        let mut applied = AppliedState {
            order: Some(AdminState::Drain),
            ..AppliedState::default()
        };

        let edited = CONFIG.replace("localhost:18051", "localhost:443");
        assert_eq!(
            saved_rows(&runtime, &[("web-3", applied.clone())], &edited),
            ["2 web 3 web-3 - 2 8 1 1 0 1 0 0 0 0 0 0 - 443 -"]
        );

        applied.is_verdict = true;
        assert_eq!(saved_rows(&runtime, &[("web-3", applied)], CONFIG), NO_ROWS);
    }

    #[test]
    fn under_zero_warning_only_a_drain_is_saved_and_it_becomes_maintenance() {
        let mut runtime = RuntimeState::parse(CHECKED_3_4);
        for row in &mut runtime.rows {
            let state = if row.name() == "web-3" {
                AdminState::Drain
            } else {
                AdminState::Ready
            };
            row.set_admin_state(state);
        }

        let config = ConfigFiles::from_text(CONFIG);
        let rows = state_rows(&runtime, &BTreeMap::new(), &config);
        assert_eq!(
            rows.into_keys().collect::<Vec<_>>(),
            ["slot1", "web-2", "web-3"].map(web_server)
        );

        let config = ConfigFiles::from_text(&format!("global\nzero-warning\n{CONFIG}"));
        let rows = state_rows(&runtime, &BTreeMap::new(), &config);
        assert_eq!(
            rows.into_values().collect::<Vec<_>>(),
            ["2 web 3 web-3 - 2 1 1 1 0 1 0 0 0 0 0 0 - 18051 -"]
        );
    }

    #[tokio::test]
    async fn the_applied_state_survives_a_dump_and_is_taken_over_from_a_state_file_of_format_1() {
        let dir = tempfile::tempdir().unwrap();
        let state = dir.path().join("state");

        let settings = toml::from_str(&format!("socket = 's'\nstate-file = '{}'", state.display()));
        let location = FileLocation::new(&settings.unwrap(), PathBuf::new());
        let open = || StateFiles::open(&location);
        let format_1 = "1\n# be_id be_name srv_id srv_name srv_addr\n\
            # phalanx notes [[\"web\",\"web-1\"],{\"address\":null,\"is_held\":false,\"order\":\"Drain\",\"weight\":null}]\n\
            3 web 1 web-1 127.0.0.1 2 8 1 1 9 15 3 4 6 0 0 0 - 42001 - 0 0 - - 0\n\
            #unmodified:3 web 2 web-2 127.0.0.1 2 0 1 1 10 1 0 0 0 0 0 0 - 42002 - 0 0 - - 0\n";
        fs::write(&state, format_1).unwrap();

        let (mut files, SavedServers { rows, applied }) = open();
        assert_eq!(rows.len(), 2);
        assert_eq!(applied[&web_server("web-1")].order, Some(AdminState::Drain));

        let runtime = RuntimeState {
            rows,
            ..RuntimeState::default()
        };
        let applied_refs = applied.iter().collect();
        let config = ConfigFiles::from_text("backend web");
        let patience = Duration::from_secs(60);
        let mut save = async || {
            files
                .save(&runtime, &applied_refs, &config, patience)
                .await
                .unwrap();
        };

        save().await;
        fs::write(&state, "1\n").unwrap();
        save().await;
        let text = fs::read_to_string(&state).unwrap();
        assert_eq!(text, "1\n", "the dump stays for the reload");

        let (_, reopened) = open();
        assert_eq!(reopened.rows.len(), 2);
        assert_eq!(reopened.applied, applied);

        fs::remove_file(&state).unwrap();
        save().await;
        let text = fs::read_to_string(&state).unwrap();
        assert!(text.ends_with("\n3 web 1 web-1 - 2 8 1 1 0 1 0 0 0 0 0 0 - 42001 -\n"));
    }
}
