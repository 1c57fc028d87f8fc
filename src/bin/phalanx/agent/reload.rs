//! Applies a changed configuration file, and lists the changes that need a restart. An invalid file
//! changes nothing.

use phalanx::{Cluster, Config, Error, control::Reloaded, lb::Fleet};
use phalanx_lb::lb::drain::log::log_active_drains;

use crate::agent::{log::Log, read_config, settings::StartupInput};

pub(super) fn reload(
    cluster: &Cluster,
    fleet: &Fleet,
    startup: &StartupInput<'_>,
    log: &Log,
) -> Result<Reloaded, String> {
    let reloaded = apply(cluster, startup, log);
    match &reloaded {
        // The changes themselves are already logged.
        Ok(outcome) => {
            tracing::info!(needs_restart = ?outcome.needs_restart, "the configuration was reloaded");
            log_active_drains(fleet.drains());
        }
        Err(error) => tracing::warn!(
            fault = error,
            advice = "correct the file, and reload",
            "the reload failed; the configuration is unchanged"
        ),
    }
    reloaded
}

fn apply(cluster: &Cluster, startup: &StartupInput<'_>, log: &Log) -> Result<Reloaded, String> {
    let new_settings = startup.reread()?;
    let log_filter = new_settings.log_filter()?;
    // The agent's part of the node's configuration changes only with a restart.
    let config = read_config(&startup.options.config, &startup.settings)?;

    let mut needs_restart = Vec::new();
    let mut updated = cluster.update_config(config.clone());

    // A setting that needs a restart must not block a new certificate.
    if let Err(Error::NeedsRestart { changes }) = &updated {
        needs_restart.extend(describe(changes));

        let reloadable = without_restart_only_changes(config, cluster);
        updated = cluster.update_config(reloadable);
    }
    let updated = updated.map_err(|error| error.to_string())?;

    let mut changes = describe(&updated.changes);
    let filter_change = log.set_filter(log_filter)?;
    changes.extend(filter_change);

    needs_restart.extend(startup.settings.restart_only_changes_to(&new_settings));
    Ok(Reloaded::new(changes, needs_restart))
}

fn describe(changes: &[impl ToString]) -> Vec<String> {
    changes.iter().map(ToString::to_string).collect()
}

/// Resets the settings that need a restart to their running values. `update_config` refuses any
/// that is missing from this list.
fn without_restart_only_changes(config: Config, cluster: &Cluster) -> Config {
    let running = cluster.config();
    let mut reloadable = config;

    reloadable.enabled = running.enabled;
    reloadable.bind_address = running.bind_address;
    reloadable.bind_port = running.bind_port;
    reloadable.state_dir = running.state_dir;

    reloadable.zone = running.zone;
    reloadable.sign = running.sign;
    reloadable.sign_types = running.sign_types;
    reloadable.roles = running.roles;
    reloadable.guard_types = running.guard_types;
    reloadable.tls.shared_certificate = running.tls.shared_certificate;
    reloadable.names = running.names;

    reloadable
}
