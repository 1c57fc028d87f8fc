//! The agent's part of `phalanx doctor`: tries what the agent will do, and changes nothing.
//!
//! It runs neither a template's `check` nor its `command`. Each warning says what would be lost.

use std::path::Path;

use phalanx::{Config, control::ControlSocket};

use super::{notify::ReadyFile, read_config, settings::AgentSettings};
use crate::{
    client::{self, protocol::default_sockets},
    systemd_unit,
};

#[derive(Debug, Default)]
pub(crate) struct AgentDiagnosis {
    /// The things that keep the agent from starting.
    pub(crate) faults: Vec<String>,
    /// The set-ups of balancers in which the agent starts, but can prove no drain.
    pub(crate) balancer_faults: Vec<String>,
    pub(crate) warnings: Vec<String>,
    /// An agent runs with this file.
    pub(crate) is_running: bool,
}

/// A file without `[agent]` may be another program's, so only its balancers can have faults. The
/// ports and the socket of an agent that already runs with this file are no faults.
pub(crate) fn examine(config: &Path) -> AgentDiagnosis {
    let mut found = AgentDiagnosis::default();
    let Some(has_table) = AgentSettings::are_in(config) else {
        return found;
    };
    let settings = match AgentSettings::read(config) {
        Ok(settings) => settings,
        Err(fault) if has_table => {
            return AgentDiagnosis {
                faults: vec![fault],
                ..found
            };
        }
        Err(fault) => {
            return AgentDiagnosis {
                warnings: vec![format!("phalanx agent refuses this file: {fault}")],
                ..found
            };
        }
    };
    found.warnings = settings.warnings();
    found.warnings.extend(open_ports(&settings));
    found
        .warnings
        .extend(systemd_unit::ordering_cycles(Path::new("/")));
    match tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
    {
        Ok(runtime) => {
            let tried = runtime.block_on(settings.balancers.examine());
            found.balancer_faults = tried.faults;
            found.warnings.extend(tried.warnings);
        }
        Err(error) => found
            .warnings
            .push(format!("the balancers cannot be tried: {error}")),
    }
    if !has_table {
        return found;
    }
    let socket = settings.socket();
    // The unit gives the agent root's default socket, which is not the default in a shell of the
    // service's user.
    found.is_running = client::runs_by(config, &socket)
        || default_sockets(0)
            .iter()
            .any(|other| *other != socket && client::runs_by(config, other));
    // The node's own faults are reported with its settings.
    if let Ok(of_node) = Config::load(config) {
        if let Err(fault) = read_config(config, &settings) {
            found.faults.push(fault);
        }
        if let Some(own) = &settings.issuer
            && let Ok(issuer) = own.load(&of_node)
        {
            let info = issuer.info();
            let now = super::clock::wall_now();
            let findings = if now > info.not_after {
                &mut found.faults
            } else {
                &mut found.warnings
            };
            findings.extend(info.warning(now));
        }
    }
    // Opening the socket creates its directory.
    if let Some(path) = settings.ready_file()
        && path.parent() != socket.parent()
        && let Err(fault) = ReadyFile::check(path)
    {
        found.faults.push(fault);
    }
    found.faults.extend(settings.port_used_twice());
    found.faults.extend(settings.socket_readers().err());
    if !found.is_running {
        if let Err(error) = ControlSocket::check(&socket) {
            found.faults.push(error.to_string());
        }
        for (setting, address) in settings.ports() {
            if let Err(error) = std::net::TcpListener::bind(address) {
                found.faults.push(format!(
                    "{setting}: cannot listen at {address} ({error}); choose another port, or stop the program that has it"
                ));
            }
        }
    }
    found
}

/// A warning for each TCP port that other hosts can reach. None of them has a password or TLS.
fn open_ports(settings: &AgentSettings) -> Vec<String> {
    let mut warnings = Vec::new();
    for (setting, address) in settings.ports() {
        if address.ip().to_canonical().is_loopback() {
            continue;
        }
        let capability = match setting {
            "metrics" => "read the metrics",
            "ui" => "read all shared state",
            "haproxy-peer" => "read and write the fleet's stick tables",
            _ => "use up any client's rate limit",
        };
        warnings.push(format!(
            "{setting}: {address} is open without authentication, so whoever reaches it can {capability}; use localhost or a firewall"
        ));
    }
    warnings
}
