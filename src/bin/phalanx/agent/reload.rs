//! Applies a changed configuration file, and lists the changes that need a restart. An invalid file
//! changes nothing.

use phalanx::{
    Cluster, Config, Error, control::Reloaded, for_command::log_standing_drains, lb::Fleet,
};

use crate::agent::{log::Log, read_config, settings::Start};

pub(super) fn reload(
    cluster: &Cluster,
    fleet: &Fleet,
    start: &Start<'_>,
    log: &Log,
) -> Result<Reloaded, String> {
    let reloaded = apply(cluster, start, log);
    match &reloaded {
        // The changes themselves are already logged.
        Ok(outcome) => {
            tracing::info!(needs_restart = ?outcome.needs_restart, "the configuration was reloaded");
            log_standing_drains(fleet.drains());
        }
        Err(error) => tracing::warn!(
            fault = error,
            advice = "correct the file, and reload",
            "the reload failed; the configuration is unchanged"
        ),
    }
    reloaded
}

fn apply(cluster: &Cluster, start: &Start<'_>, log: &Log) -> Result<Reloaded, String> {
    let settings = start.reread()?;
    let targets = settings.log()?;
    let config = read_config(&start.options.config, &start.settings)?;
    let text = |changes: Vec<_>| changes.iter().map(ToString::to_string).collect::<Vec<_>>();
    let (updated, mut waiting) = match cluster.update_config(config.clone()) {
        // A setting that needs a restart must not block a new certificate.
        Err(Error::NeedsRestart { changes }) => {
            let mut waiting = text(changes);
            let now = without_fixed_changes(config.clone(), cluster);
            let kept = cluster.config();
            if now.persist_state != config.persist_state {
                waiting.push(format!(
                    "persist-state: {} to {}",
                    kept.persist_state, config.persist_state
                ));
            }
            (cluster.update_config(now), waiting)
        }
        updated => (updated, Vec::new()),
    };
    let updated = updated.map_err(|error| error.to_string())?;
    let mut changes = text(updated.changes);
    changes.extend(log.follow(targets)?);
    waiting.extend(start.settings.fixed_changes_to(&settings));
    Ok(Reloaded::new(changes, waiting))
}

/// Resets the settings that need a restart to their running values. `update_config` refuses one
/// that this list lacks.
fn without_fixed_changes(config: Config, cluster: &Cluster) -> Config {
    let running = cluster.config();
    let mut reloadable = config;
    reloadable.enabled = running.enabled;
    reloadable.bind_address = running.bind_address;
    reloadable.bind_port = running.bind_port;
    if reloadable.state_dir != running.state_dir {
        // `persist-state` is invalid without a directory, so both change together.
        reloadable.state_dir = running.state_dir;
        reloadable.persist_state = running.persist_state;
    }
    reloadable.zone = running.zone;
    reloadable.sign = running.sign;
    reloadable.sign_types = running.sign_types;
    reloadable.roles = running.roles;
    reloadable.guard_types = running.guard_types;
    reloadable.tls.shared_certificate = running.tls.shared_certificate;
    reloadable.names = running.names;
    reloadable
}
