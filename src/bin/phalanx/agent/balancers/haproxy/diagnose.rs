//! Tries an HAProxy's sockets and files for `phalanx doctor`, and checks what the agent relies on
//! in its configuration.
//!
//! A *slot* is a spare server that gets the address of a backend from the fleet's shared list. A
//! *row* is a server's line in `show servers state` or in the server-state file.

use std::path::{Path, PathBuf};

use super::{
    config::{ConfigFiles, Persistence, Section},
    processes::{HIDDEN_PROCESSES_MESSAGE, HaProxyProcesses, listed_workers},
    runtime_state::{Row, RuntimeState},
    settings::HaProxySettings,
    slots::UNRESOLVED_SLOTS_MESSAGE,
    socket::runtime_state,
    zones::fallback_problem,
};
use crate::agent::balancers::{
    BalancerDiagnosis, file::write_blocker, mounts, process::HostProcess,
    sockets::owned_connections,
};

const FORGETS_DRAINS_MESSAGE: &str =
    "so a reload or restart forgets drains until the agent has reached it";

/// Finds each operation that the agent could not perform, and each requirement that is not met.
pub(in crate::agent::balancers) async fn diagnose(settings: &HaProxySettings) -> BalancerDiagnosis {
    let socket = settings.socket.display();
    let mut errors = Vec::new();
    let mut warnings = Vec::new();

    let previous_rows = [];
    let reply = runtime_state(&settings.socket, &previous_rows).await;
    match &reply {
        Ok(runtime) if runtime.process.is_some() => {}
        Ok(_) => warnings.push(format!("{socket} is not HAProxy's stats socket")),
        Err(error) => {
            warnings.push(format!(
                "HAProxy does not answer at {socket} ({error}); drains wait until it does"
            ));
        }
    }

    if let Some(master) = &settings.master
        && listed_workers(master).await.is_none()
    {
        warnings.push(format!(
            "no master answers at {}; drains wait until one does",
            master.display()
        ));
    }

    if let Some(path) = &settings.config
        && let Err(error) = std::fs::File::open(path)
    {
        warnings.push(format!(
            "{} cannot be read ({error}); correct `config`",
            path.display()
        ));
    }

    let mut config = ConfigFiles::default();
    if let Ok(runtime) = reply
        && let Some(id) = runtime.process
    {
        warnings.extend(runtime.refusal());

        let worker = HaProxyProcesses::default()
            .on_new_worker(id, settings)
            .await;
        if worker.is_none() && settings.master.is_none() {
            errors.push(HIDDEN_PROCESSES_MESSAGE.into());
        } else if let Some(warning) = visibility_warning(worker, settings) {
            warnings.push(warning.into());
        }

        config.locate_and_read(settings.config.as_deref(), worker);
        if let Some(worker) = worker
            && let Some(file) = state_file(settings, &config)
        {
            check_state_file_access(worker, file, &mut warnings);
        }

        warnings.extend(unmet_requirements(settings, &runtime, &config));
    }

    if let Some(blocker) = state_file(settings, &config).and_then(write_blocker) {
        warnings.push(format!("{blocker}, or a restarted HAProxy forgets drains"));
    }

    BalancerDiagnosis { errors, warnings }
}

/// The state file that the agent is to write.
fn state_file<'a>(settings: &'a HaProxySettings, config: &'a ConfigFiles) -> Option<&'a Path> {
    let configured = settings.state_file.as_deref();
    configured.or_else(|| super::file_location::named_state_file(config))
}

/// A warning if the agent cannot see HAProxy's processes or their sockets.
fn visibility_warning(
    worker: Option<HostProcess>,
    settings: &HaProxySettings,
) -> Option<&'static str> {
    let Some(worker) = worker else {
        return Some("its processes are hidden from the agent, so drains wait while it is stopped");
    };

    if settings.master.is_some() || owned_connections(&[worker]).is_ok() {
        return None;
    }

    Some(
        "its sockets are hidden from the agent, so drains wait until old workers exit; set `master`",
    )
}

/// Adds a warning for each reason why the next worker could not read the current state `file`.
fn check_state_file_access(worker: HostProcess, file: &Path, warnings: &mut Vec<String>) {
    if mounts::mounted_file(worker, file).is_some() {
        warnings.push(mounts::remedy(file));
    }

    // A worker may have dropped its rights. Its master keeps those with which the next one reads
    // the file.
    let master = worker
        .parent()
        .filter(|parent| parent.name() == worker.name());
    if let Some(master) = master
        && master.may_read(file) == Some(false)
    {
        warnings.push(format!(
            "the mode of the state file {} keeps HAProxy's user out, {FORGETS_DRAINS_MESSAGE}; run `chmod a+r` on it, and give \
             the agent the umask 022",
            file.display()
        ));
    }
}

/// The manual's requirements that the configuration does not meet, each with its consequence.
fn unmet_requirements(
    settings: &HaProxySettings,
    runtime: &RuntimeState,
    config: &ConfigFiles,
) -> Vec<String> {
    let sections = runtime.sections(settings);

    let mut warnings = Vec::new();
    for pool in &settings.pools {
        if !sections.contains_key(pool.as_str()) {
            warnings.push(format!(
                "HAProxy has no section {pool:?} with servers; correct `pools`"
            ));
        }
    }

    for (pool, rows) in &sections {
        let section = config.sections.get(*pool);
        let is_slot = |row: &Row| is_slot(row, settings);
        if settings.prefers_zone(pool)
            && let Some(problem) = fallback_problem(runtime, rows, section, is_slot)
        {
            warnings.push(format!("section {pool} prefers its zone, and {problem}"));
        }
    }

    if config.sections.is_empty() {
        warnings.push(
            "its configuration cannot be read, so the agent must guess at sticky sections and `zero-warning`, \
             and cannot tell whether it loads the state file; set `config`"
                .into(),
        );
        return warnings;
    }

    warnings.extend(state_file_warning(settings, config));

    for (pool, rows) in sections {
        let Some(section) = config.sections.get(pool) else {
            continue;
        };

        for problem in section_problems(section, &rows, settings, config) {
            warnings.push(format!("section {pool} {problem}"));
        }
    }

    warnings
}

/// A warning if the next HAProxy would not start from the agent's state file.
fn state_file_warning(settings: &HaProxySettings, config: &ConfigFiles) -> Option<String> {
    let Some(agent_file) = state_file(settings, config) else {
        return Some(format!(
            "it has no `server-state-file` with an absolute path, and `state-file` is not set, {FORGETS_DRAINS_MESSAGE}"
        ));
    };

    if config.forbids_warnings && !agent_file.exists() {
        return Some(format!(
            "{} is missing, so under `zero-warning` HAProxy 2.6 would not start",
            agent_file.display()
        ));
    }

    if let Some(haproxy_file) = &config.state_file
        && is_same_file(agent_file, haproxy_file)
    {
        return None;
    }

    Some(format!(
        "its `server-state-file` is not {}, {FORGETS_DRAINS_MESSAGE}",
        agent_file.display()
    ))
}

/// The unmet requirements of one section, each worded to follow the section's name.
fn section_problems(
    section: &Section,
    rows: &[&Row],
    settings: &HaProxySettings,
    config: &ConfigFiles,
) -> Vec<String> {
    let mut problems = Vec::new();

    if !section.loads_state {
        problems.push(format!(
            "lacks `load-server-state-from-file global`, {FORGETS_DRAINS_MESSAGE}"
        ));
    }
    if section.persistence == Persistence::Forced {
        problems.push("has `option persist` or `force-persist`, so no drain ends".into());
    }

    let slots: Vec<_> = rows.iter().filter(|row| is_slot(row, settings)).collect();

    let has_unresolved_slot = slots
        .iter()
        .any(|row| row.is_unresolved() || row.address().is_none());
    if has_unresolved_slot {
        problems.push(UNRESOLVED_SLOTS_MESSAGE.into());
    }

    let has_slot_without_host_name = slots.iter().any(|row| row.host_name().is_none());
    let has_wrong_init_addr = section.loses_slot_addresses && !slots.is_empty();
    if has_slot_without_host_name || has_wrong_init_addr {
        problems.push(
            "has slots without a dummy host name and `init-addr last,127.0.0.1`, so a reload loses their addresses"
                .into(),
        );
    }

    let has_disabled_slot = slots.iter().any(|row| row.is_disabled());
    if config.forbids_warnings && has_disabled_slot {
        problems.push(
            "has `disabled` slots, which `zero-warning` keeps off after a reload until the agent has reached it; \
             remove `disabled`"
                .into(),
        );
    }

    problems
}

/// Whether a server is a spare one, to which the agent may assign a listed backend.
fn is_slot(row: &Row, settings: &HaProxySettings) -> bool {
    settings.is_slot_name(row.name()) && (row.is_disabled() || row.has_dummy_host())
}

/// Whether two paths name one file. HAProxy's working directory at its start is not known, so a
/// relative `haproxy_file` is compared by its name.
pub(super) fn is_same_file(agent_file: &Path, haproxy_file: &Path) -> bool {
    if agent_file.file_name() != haproxy_file.file_name() {
        return false;
    }

    haproxy_file.is_relative() || canonical_dir(agent_file) == canonical_dir(haproxy_file)
}

fn canonical_dir(file: &Path) -> Option<PathBuf> {
    let absolute = std::path::absolute(file).ok()?;
    absolute.parent()?.canonicalize().ok()
}
