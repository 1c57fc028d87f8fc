//! Tries an HAProxy's sockets and files for `phalanx doctor`, and checks what the agent relies on
//! in its configuration.

use std::path::Path;

use super::{
    config::{ConfigFiles, Persistence},
    processes::{HaProxyProcesses, UNSEEN, listed_workers},
    report::{Row, RuntimeState},
    settings::HaProxySettings,
    slots::UNRESOLVED,
    socket::runtime_state,
};
use crate::agent::balancers::{Examination, file::unwritable, mounts, sockets::connections_of};

const FORGETS: &str = "so a reload or restart forgets drains until the agent has reached it";

/// Finds each thing that the agent could not do, or that does not hold.
pub(in crate::agent::balancers) async fn examine(settings: &HaProxySettings) -> Examination {
    let socket = settings.socket.display();
    let mut errors = Vec::new();
    let mut warnings = Vec::new();
    let report = runtime_state(&settings.socket, &[]).await;
    match &report {
        Ok(report) if report.process.is_some() => {}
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
    if let Some(blocker) = settings.state_file.as_deref().and_then(unwritable) {
        warnings.push(format!("{blocker}, or a restarted HAProxy forgets drains"));
    }
    if let Some(path) = &settings.config
        && let Err(error) = std::fs::File::open(path)
    {
        warnings.push(format!(
            "{} cannot be read ({error}); correct `config`",
            path.display()
        ));
    }
    if let Ok(report) = report
        && let Some(id) = report.process
    {
        warnings.extend(report.refusal());
        let worker = HaProxyProcesses::default().replace(id, settings).await;
        match worker {
            None if settings.master.is_none() => errors.push(UNSEEN.into()),
            None => warnings
                .push("its processes are hidden from the agent, so drains wait while it is stopped".into()),
            Some(worker) if settings.master.is_none() && connections_of(&[worker]).is_err() => warnings.push(
                "its sockets are hidden from the agent, so drains wait until old workers exit; set `master`"
                    .into(),
            ),
            Some(_) => {}
        }
        if let Some((worker, file)) = worker.zip(settings.state_file.as_deref())
            && mounts::mounted_file(worker, file).is_some()
        {
            warnings.push(mounts::remedy(file));
        }
        // A worker may have dropped its rights. Its master keeps those with which the next one
        // reads the file.
        let master = worker.and_then(|worker| {
            worker
                .parent()
                .filter(|parent| parent.name() == worker.name())
        });
        if let Some((master, file)) = master.zip(settings.state_file.as_deref())
            && master.may_read(file) == Some(false)
        {
            warnings.push(format!(
                "the mode of the state file {} keeps HAProxy's user out, {FORGETS}; run `chmod a+r` on it, and give \
                 the agent the umask 022",
                file.display()
            ));
        }
        let mut config = ConfigFiles::default();
        config.locate(settings.config.as_deref(), worker);
        warnings.extend(unmet(settings, &report, &config));
    }
    Examination {
        faults: errors,
        warnings,
    }
}

/// The manual's demands on the configuration that it does not meet, each with what is lost.
fn unmet(settings: &HaProxySettings, report: &RuntimeState, config: &ConfigFiles) -> Vec<String> {
    let sections = report.sections(settings);
    let missing = settings
        .pools
        .iter()
        .filter(|pool| !sections.contains_key(pool.as_str()));
    let mut warnings: Vec<_> = missing
        .map(|pool| format!("HAProxy has no section {pool:?} with servers; correct `pools`"))
        .collect();
    if config.sections.is_empty() {
        warnings.push(
            "its configuration cannot be read, so the agent must guess at sticky sections and `zero-warning`, \
             and cannot tell whether it loads the state file; set `config`"
                .into(),
        );
        return warnings;
    }
    match (&settings.state_file, &config.state_file) {
        (None, _) => warnings.push(format!("`state-file` is not set, {FORGETS}")),
        (Some(agent_file), _) if config.forbids_warnings && !agent_file.exists() => {
            warnings.push(format!(
                "{} is missing, so under `zero-warning` HAProxy 2.6 would not start",
                agent_file.display()
            ));
        }
        (Some(agent_file), Some(haproxy_file)) if is_same_file(agent_file, haproxy_file) => {}
        (Some(agent_file), _) => {
            warnings.push(format!(
                "its `server-state-file` is not {}, {FORGETS}",
                agent_file.display()
            ));
        }
    }
    for (pool, rows) in sections {
        let Some(section) = config.sections.get(pool) else {
            continue;
        };
        let is_slot =
            |row: &&Row| settings.is_slot_name(row.name()) && (row.is_disabled() || row.is_dummy());
        let any_slot = |has: fn(&Row) -> bool| rows.iter().copied().filter(is_slot).any(has);
        let demands = [
            (
                !section.loads_state,
                &*format!("lacks `load-server-state-from-file global`, {FORGETS}"),
            ),
            (
                section.persistence == Persistence::Forced,
                "has `option persist` or `force-persist`, so no drain ends",
            ),
            (
                any_slot(|row| row.is_unresolved() || row.address().is_none()),
                UNRESOLVED,
            ),
            (
                any_slot(|row| row.host_name().is_none())
                    || (section.forgets_slots && any_slot(|_| true)),
                "has slots without a dummy host name and `init-addr last,127.0.0.1`, so a reload loses their addresses",
            ),
            (
                config.forbids_warnings && any_slot(Row::is_disabled),
                "has `disabled` slots, which `zero-warning` keeps off after a reload until the agent has reached it; \
                 remove `disabled`",
            ),
        ];
        let found = demands.into_iter().filter(|(is_unmet, _)| *is_unmet);
        warnings.extend(found.map(|(_, text)| format!("section {pool} {text}")));
    }
    warnings
}

/// HAProxy's working directory at its start is not known, so a relative path of it is compared by
/// its name.
fn is_same_file(agent_file: &Path, haproxy_file: &Path) -> bool {
    let dir = |path: &Path| {
        std::path::absolute(path)
            .ok()?
            .parent()?
            .canonicalize()
            .ok()
    };
    agent_file.file_name() == haproxy_file.file_name()
        && (haproxy_file.is_relative() || dir(agent_file) == dir(haproxy_file))
}
