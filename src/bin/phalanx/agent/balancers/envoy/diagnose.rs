//! Diagnoses an Envoy for `phalanx doctor`: tries its admin port and files, and checks the cluster
//! settings that the agent relies on.

use std::{collections::BTreeSet, path::Path};

use serde_json::Value;

use super::{
    EnvoySettings, admin, eds,
    evidence::{COUNTERS_ONLY_MESSAGE, NO_PROCESS_MESSAGE, no_cluster_message},
    processes::EnvoyProcesses,
};
use crate::agent::balancers::{BalancerDiagnosis, file::write_blocker};

/// Finds each action that the agent could not perform, and each requirement that is not met.
/// `zone_pools` have `prefer-zone`.
pub(in crate::agent::balancers) async fn diagnose(
    settings: &EnvoySettings,
    zone_pools: &BTreeSet<String>,
) -> BalancerDiagnosis {
    let admin = &settings.admin;
    let mut diagnosis = BalancerDiagnosis::default();

    let clusters = admin::read_cluster_configs(admin).await;
    let is_url = admin.contains('/');
    if is_url {
        let warning = format!("admin = {admin:?} is a URL; write HOST:PORT");
        diagnosis.warnings.push(warning);
    } else {
        match clusters {
            Ok(clusters) => diagnose_running(&mut diagnosis, settings, &clusters, zone_pools),
            Err(error) => {
                let warning = format!(
                    "Envoy does not answer at {admin} ({error}); drains wait until it does"
                );
                diagnosis.warnings.push(warning);
            }
        }
    }

    // The agent creates missing directories, so it needs to write to the nearest one that exists.
    // `*.json` is not a pattern here: it represents any pool's file, also in the warning.
    let file = settings.endpoints.join("*.json");
    let first_to_create = file.ancestors().find(|path| has_existing_parent(path));
    let blocker = first_to_create.and_then(write_blocker);
    diagnosis.warnings.extend(blocker);

    diagnosis
}

/// Checks the clusters and the processes of an Envoy that has responded.
fn diagnose_running(
    diagnosis: &mut BalancerDiagnosis,
    settings: &EnvoySettings,
    clusters: &[Value],
    zone_pools: &BTreeSet<String>,
) {
    let mut reads_any_pool = false;
    for pool in &settings.pools {
        let pool_clusters: Vec<_> = clusters
            .iter()
            .filter(|cluster| pool_of(cluster) == pool)
            .collect();
        if pool_clusters.is_empty() {
            diagnosis.warnings.push(no_cluster_message(pool));
            continue;
        }

        reads_any_pool = true;
        for cluster in pool_clusters {
            diagnosis.warnings.extend(unmet_requirements(cluster, pool));
            if zone_pools.contains(pool) {
                diagnosis.warnings.extend(missing_fallback(cluster));
            }
        }
    }

    // An Envoy is recognised by its inotify watch on the agent's directory. That watch is missing
    // until it reads a pool.
    let mut processes = EnvoyProcesses::default();
    processes.refresh(&settings.endpoints);
    if processes.has_no_candidate() && reads_any_pool {
        diagnosis.errors.push(NO_PROCESS_MESSAGE.into());
    } else if processes.snapshot().is_none() {
        diagnosis.warnings.push(format!(
            "its sockets are hidden from this user, so a drain proves less: {COUNTERS_ONLY_MESSAGE}"
        ));
    }
}

fn has_existing_parent(path: &Path) -> bool {
    let Some(parent) = path.parent() else {
        return true;
    };

    let is_working_dir = parent.as_os_str().is_empty();
    is_working_dir || parent.exists()
}

/// The name of the pool that a cluster reads: its `service_name`, or else its own name.
fn pool_of(cluster: &Value) -> &Value {
    cluster["eds_cluster_config"]
        .get("service_name")
        .unwrap_or(&cluster["name"])
}

/// A warning if a cluster that prefers its zone cannot turn to the standbys without the agent.
fn missing_fallback(cluster: &Value) -> Option<String> {
    let has_checks = cluster["health_checks"].is_array();
    let ejects_any_number = cluster["outlier_detection"]["max_ejection_percent"] == 100;
    if has_checks || ejects_any_number {
        return None;
    }

    Some(format!(
        "cluster {} prefers its zone, and has no fallback: while the agent is down, no standby gets a request; \
         add `health_checks`, or `outlier_detection` with `max_ejection_percent: 100`",
        cluster["name"]
    ))
}

/// The manual's requirements that a cluster does not meet, each with its consequence.
fn unmet_requirements(cluster: &Value, pool: &str) -> Vec<String> {
    let eds = &cluster["eds_cluster_config"]["eds_config"];
    // The path is in `path_config_source`, or in the older form directly in `eds_config`.
    let source = eds.get("path_config_source").unwrap_or(eds);
    let source_path = Path::new(source["path"].as_str().unwrap_or_default());
    let balancing = &cluster["common_lb_config"];
    let has_checks = cluster["health_checks"].is_array();

    let mut problems = Vec::new();
    if !source_path.ends_with(eds::file_name(pool)) {
        problems.push("does not read the agent's file, so it obeys no order");
    }
    if has_checks && cluster["ignore_health_on_host_removal"] != true {
        problems.push(
            "lacks `ignore_health_on_host_removal`, so a panic or a session cookie can still \
             reach a drained backend",
        );
    }
    if has_checks && balancing["ignore_new_hosts_until_first_hc"] != true {
        problems.push(
            "lacks `ignore_new_hosts_until_first_hc`, so new backends count as failing and can \
             cause a panic",
        );
    }
    if balancing["update_merge_window"] != "0s" {
        problems.push(
            "lacks `update_merge_window: 0s`, so a weight or a drain can take effect a second late",
        );
    }
    if source["watched_directory"].is_object() {
        problems
            .push("has `watched_directory`, so a change of any pool makes Envoy load this one too");
    }

    problems
        .into_iter()
        .map(|problem| format!("cluster {} {problem}", cluster["name"]))
        .collect()
}
