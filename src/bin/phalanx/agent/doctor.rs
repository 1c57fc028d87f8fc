//! The agent's part of `phalanx doctor`: tries what the agent will do, and changes nothing.
//!
//! It runs neither a template's `check` nor its `command`. Each warning says what would be lost.

use std::path::Path;

use phalanx::Config;
use phalanx_lb::control::ControlSocket;

use super::{notify::ReadyFile, read_config, settings::AgentSettings};
use crate::{
    client::{self, protocol::default_sockets},
    systemd_unit::boot_order,
};

const ROOT_USER_ID: u32 = 0;

#[derive(Debug, Default)]
pub(crate) struct AgentDiagnosis {
    /// The problems that keep the agent from starting.
    pub(crate) errors: Vec<String>,
    /// The problems with balancers that let the agent start, but keep it from confirming any drain.
    pub(crate) balancer_errors: Vec<String>,
    pub(crate) warnings: Vec<String>,
    /// An agent runs with this file.
    pub(crate) is_running: bool,
}

/// Diagnoses the agent's configuration file. A file without `[agent]` may belong to another
/// application, so only its balancers can have errors. If an agent already runs with this file, its
/// ports and socket being in use is not an error.
pub(crate) fn diagnose(config: &Path) -> AgentDiagnosis {
    let mut diagnosis = AgentDiagnosis::default();
    let Some(has_agent_table) = AgentSettings::has_agent_table(config) else {
        return diagnosis;
    };

    let settings = match AgentSettings::read(config) {
        Ok(settings) => settings,
        Err(error) if has_agent_table || AgentSettings::has_only_agents_tables(config) => {
            diagnosis.errors.push(error);
            return diagnosis;
        }
        Err(error) => {
            let warning = format!("phalanx agent refuses this file: {error}");
            diagnosis.warnings.push(warning);
            return diagnosis;
        }
    };

    diagnosis.warnings = settings.warnings();
    diagnosis.warnings.extend(open_port_warnings(&settings));
    let cycles = boot_order::ordering_cycles(Path::new("/"));
    diagnosis.warnings.extend(cycles);

    diagnosis.check_balancers(&settings);
    if !has_agent_table {
        return diagnosis;
    }

    let socket = settings.socket();
    diagnosis.is_running = is_agent_running(config, &socket);
    diagnosis.check_node(config, &settings);

    if let Some(path) = settings.ready_file() {
        diagnosis.check_ready_file(path, &socket);
    }

    diagnosis.errors.extend(settings.port_used_twice());
    if let Err(error) = settings.socket_readers() {
        diagnosis.errors.push(error);
    }
    if !diagnosis.is_running {
        diagnosis.check_listeners(&socket, &settings);
    }

    diagnosis
}

impl AgentDiagnosis {
    fn check_balancers(&mut self, settings: &AgentSettings) {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build();
        match runtime {
            Ok(runtime) => {
                let zone_pools = settings.policy().zone_pools();
                let diagnosing = settings.balancers.diagnose(&zone_pools, &settings.checks);
                let findings = runtime.block_on(diagnosing);
                self.balancer_errors = findings.errors;
                self.warnings.extend(findings.warnings);
            }
            Err(error) => {
                let warning = format!("the balancers cannot be tried: {error}");
                self.warnings.push(warning);
            }
        }
    }

    /// Checks the agent's additions to the node's configuration, and the issuer's certificate.
    fn check_node(&mut self, config: &Path, settings: &AgentSettings) {
        // The node's own errors are reported with its settings.
        let Ok(node_config) = Config::load(config) else {
            return;
        };

        if let Err(error) = read_config(config, settings) {
            self.errors.push(error);
        }

        if let Some(issuer_settings) = &settings.issuer
            && let Ok(issuer) = issuer_settings.load(&node_config)
        {
            let info = issuer.info();
            let now = super::clock::wall_now();
            let has_expired = now > info.not_after;
            let findings = if has_expired {
                &mut self.errors
            } else {
                &mut self.warnings
            };
            findings.extend(info.warning(now));
        }
    }

    fn check_ready_file(&mut self, path: &Path, socket: &Path) {
        // A ready file beside the socket needs no check: opening the socket creates the directory.
        if path.parent() == socket.parent() {
            return;
        }

        if let Err(error) = ReadyFile::check(path) {
            self.errors.push(error);
        }
    }

    /// Checks that the control socket and the TCP ports are free.
    fn check_listeners(&mut self, socket: &Path, settings: &AgentSettings) {
        if let Err(error) = ControlSocket::check(socket) {
            self.errors.push(error.to_string());
        }

        for (setting, address) in settings.ports() {
            if let Err(error) = std::net::TcpListener::bind(address) {
                let message = format!(
                    "{setting}: cannot listen at {address} ({error}); choose another port, or stop the program that has it"
                );
                self.errors.push(message);
            }
        }
    }
}

fn is_agent_running(config: &Path, socket: &Path) -> bool {
    if client::is_started_with(config, socket) {
        return true;
    }

    // The systemd unit gives the agent root's default socket, which is not the default in a shell
    // of the service's user.
    default_sockets(ROOT_USER_ID)
        .iter()
        .any(|other| other != socket && client::is_started_with(config, other))
}

/// A warning for each TCP port that other hosts can reach. None of them has a password or TLS.
fn open_port_warnings(settings: &AgentSettings) -> Vec<String> {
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
