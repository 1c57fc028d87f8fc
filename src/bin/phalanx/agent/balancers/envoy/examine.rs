//! Tries an Envoy's admin port and files for `phalanx doctor`, and checks what the agent relies on
//! in its clusters.

use std::path::Path;

use serde_json::Value;

use super::{
    EnvoySettings, admin, eds,
    evidence::{BY_COUNTERS, UNSEEN, unread},
    processes::EnvoyProcesses,
};
use crate::agent::balancers::{Examination, file::unwritable};

/// Finds each thing that the agent could not do, or that does not hold.
pub(in crate::agent::balancers) async fn examine(settings: &EnvoySettings) -> Examination {
    let admin = &settings.admin;
    let mut faults = Vec::new();
    let mut warnings = Vec::new();
    match admin::cluster_configs(admin).await {
        _ if admin.contains('/') => {
            warnings.push(format!("admin = {admin:?} is a URL; write HOST:PORT"));
        }
        Err(error) => {
            warnings.push(format!(
                "Envoy does not answer at {admin} ({error}); drains wait until it does"
            ));
        }
        Ok(clusters) => {
            // An Envoy is recognised by its watch on the agent's directory, which it lacks until it
            // reads a pool.
            let mut is_read = false;
            for pool in &settings.pools {
                let readers: Vec<_> = clusters
                    .iter()
                    .filter(|cluster| pool_of(cluster) == pool)
                    .collect();
                is_read |= !readers.is_empty();
                if readers.is_empty() {
                    warnings.push(unread(pool));
                }
                warnings.extend(readers.into_iter().flat_map(|cluster| unmet(cluster, pool)));
            }
            let mut processes = EnvoyProcesses::default();
            processes.search(&settings.endpoints);
            if processes.is_none() && is_read {
                faults.push(UNSEEN.into());
            } else if processes.census().is_none() {
                warnings.push(format!(
                    "its sockets are hidden from this user, so a drain proves less: {BY_COUNTERS}"
                ));
            }
        }
    }
    // The agent creates the directory, so the nearest one that exists decides.
    let file = settings.endpoints.join("*.json");
    let first_new = file.ancestors().find(|path| {
        path.parent()
            .is_none_or(|dir| dir.as_os_str().is_empty() || dir.exists())
    });
    warnings.extend(first_new.and_then(unwritable));
    Examination { faults, warnings }
}

fn pool_of(cluster: &Value) -> &Value {
    cluster["eds_cluster_config"]
        .get("service_name")
        .unwrap_or(&cluster["name"])
}

/// The manual's demands on a cluster that it does not meet, each with what is lost.
fn unmet(cluster: &Value, pool: &str) -> Vec<String> {
    let eds = &cluster["eds_cluster_config"]["eds_config"];
    let source = eds.get("path_config_source").unwrap_or(eds);
    let balancing = &cluster["common_lb_config"];
    let has_checks = cluster["health_checks"].is_array();
    let demands = [
        (
            !Path::new(source["path"].as_str().unwrap_or_default()).ends_with(eds::file_name(pool)),
            "does not read the agent's file, so it obeys no order",
        ),
        (
            has_checks && cluster["ignore_health_on_host_removal"] != true,
            "lacks `ignore_health_on_host_removal`, so a panic or a session cookie can still reach a drained backend",
        ),
        (
            has_checks && balancing["ignore_new_hosts_until_first_hc"] != true,
            "lacks `ignore_new_hosts_until_first_hc`, so new backends count as failing and can cause a panic",
        ),
        (
            balancing["update_merge_window"] != "0s",
            "lacks `update_merge_window: 0s`, so a weight or a drain can take effect a second late",
        ),
        (
            source["watched_directory"].is_object(),
            "has `watched_directory`, so a change of any pool makes Envoy load this one too",
        ),
    ];
    let found = demands.into_iter().filter(|(is_unmet, _)| *is_unmet);
    found
        .map(|(_, text)| format!("cluster {} {text}", cluster["name"]))
        .collect()
}
