//! Tries an HAProxy's sockets and files for `phalanx doctor`.

use super::{old::listed_workers, settings::HaProxySettings, socket::runtime_state};
use crate::agent::balancers::file::unwritable;

/// Returns a warning for each thing that the agent could not do.
pub(in crate::agent::balancers) async fn examine(settings: &HaProxySettings) -> Vec<String> {
    let (socket, mut warnings) = (settings.socket.display(), Vec::new());
    match runtime_state(&settings.socket, &[]).await {
        Err(error) => {
            warnings
                .push(format!("HAProxy does not answer at {socket} ({error}); drains wait until it does"));
        }
        Ok(report) if report.process.is_none() => {
            warnings.push(format!("{socket} is not HAProxy's stats socket"));
        }
        Ok(report) => {
            warnings.extend(report.refusal());
            let sections = report.sections(settings);
            let missing = settings.pools.iter().filter(|pool| !sections.contains_key(pool.as_str()));
            warnings.extend(
                missing.map(|pool| format!("HAProxy has no section {pool:?} with servers; correct `pools`")),
            );
        }
    }
    if let Some(master) = &settings.master
        && listed_workers(master).await.is_none()
    {
        warnings.push(format!(
            "no master answers at {}; after a reload, drains wait for the old workers to end",
            master.display()
        ));
    }
    let state_file = settings.state_file.as_deref().and_then(unwritable);
    warnings.extend(state_file.map(|fault| format!("{fault}, or a restarted HAProxy forgets drains")));
    let unreadable =
        settings.config.iter().filter_map(|path| Some((path.display(), std::fs::File::open(path).err()?)));
    warnings
        .extend(unreadable.map(|(path, error)| format!("{path} cannot be read ({error}); correct `config`")));
    warnings.into_iter().map(|warning| format!("{}: {warning}", settings.name)).collect()
}
