//! Reads the state of Envoy's endpoints from its admin port.
//!
//! An endpoint is a backend's address in one of Envoy's clusters. The agent writes the endpoints of
//! each pool to a file, which Envoy's endpoint discovery service (EDS) loads.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
};

use serde::{Deserialize, Deserializer};
use serde_json::Value;

use crate::agent::balancers::http::get;

/// The values of the gauge `server.state` once Envoy has started.
const STATE_LIVE: u64 = 0;
const STATE_DRAINING: u64 = 1;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Endpoint {
    /// Active requests and TCP-proxied connections. Idle keep-alive connections do not count.
    /// `None` if Envoy shows no such gauge.
    pub(super) open_requests: Option<u64>,
    pub(super) is_draining: bool,
    /// The endpoint is missing from the file, and Envoy keeps it for as long as its checks pass.
    pub(super) is_pending_removal: bool,
    pub(super) zone: Option<String>,
    /// The result of Envoy's active health checks, if any.
    pub(super) is_up: Option<bool>,
    /// Outlier detection has ejected the endpoint. This is no check's result: a verdict would take
    /// the endpoint out of the file, and Envoy would forget the ejection.
    pub(super) is_ejected: bool,
}

/// A pool as Envoy has loaded it.
#[derive(Default)]
pub(super) struct LoadedPool {
    /// Whether a cluster reads the pool: its `service_name` is the pool's name, or it has none and
    /// its own name is.
    pub(super) has_cluster: bool,
    /// Whether such a cluster has active health checks.
    pub(super) has_health_checks: bool,
    /// The endpoints, summed over the clusters.
    pub(super) endpoints: BTreeMap<SocketAddr, Endpoint>,
}

/// The gauges that show cheaply whether anything has changed.
#[derive(Default)]
pub(super) struct ClusterGauges {
    /// The lines that count each cluster's endpoints: all, healthy, degraded and not yet checked.
    pub(super) membership: String,
    /// The lines that change when Envoy gets new clusters from a file or a server.
    pub(super) cluster_updates: String,
    /// The seconds since Envoy started.
    uptime: u64,
    /// The number of hot restarts that have led to this process.
    epoch: u64,
    /// The server's state: 0 is live, 1 is draining, and higher values are stages of the start.
    /// Envoy updates this gauge and `parent_connections` every few seconds.
    state: Option<u64>,
    parent_connections: Option<u64>,
}

impl ClusterGauges {
    pub(super) async fn read(admin: &str) -> io::Result<Self> {
        // The filter is a regular expression, in which `%7C` is `|`. It selects the gauges below,
        // and the `membership_*` gauges of every cluster.
        let path = "/stats?usedonly&type=Gauges&filter=membership_%7Cserver.(parent_c%7Cuptime%7Chot_restart_e%7Cstate)%7Ccluster_manager.(cds.update_time%7Cwarming)";
        let body = get(admin, path).await?;

        let mut gauges = Self::default();
        let mut epoch = None;
        for line in String::from_utf8_lossy(&body).lines() {
            let (name, value) = line.rsplit_once(": ").unwrap_or_default();
            match name {
                "server.uptime" => gauges.uptime = value.parse().unwrap_or_default(),
                "server.hot_restart_epoch" => epoch = value.parse().ok(),
                "server.state" => gauges.state = value.parse().ok(),
                "server.parent_connections" => gauges.parent_connections = value.parse().ok(),
                _ if name.starts_with("cluster_manager.") => gauges.cluster_updates.push_str(line),
                _ => gauges.membership.push_str(line),
            }
        }

        gauges.epoch = match epoch {
            Some(epoch) => epoch,
            None => read_epoch(admin).await?,
        };
        Ok(gauges)
    }

    /// Whether the old process of a hot restart may still serve. The admin port does not show its
    /// requests.
    pub(super) fn may_have_parent(&self) -> bool {
        let is_hot_restarted = self.epoch > 0;
        let has_started = matches!(self.state, Some(STATE_LIVE | STATE_DRAINING));
        let is_parent_idle = has_started && self.parent_connections == Some(0);
        is_hot_restarted && !is_parent_idle
    }

    /// Whether these gauges come from the same process as the `earlier` ones.
    pub(super) const fn is_same_process_as(&self, earlier: &Self) -> bool {
        self.uptime >= earlier.uptime && self.epoch == earlier.epoch
    }
}

/// The number of hot restarts, for an Envoy whose `stats_matcher` hides that gauge.
async fn read_epoch(admin: &str) -> io::Result<u64> {
    let body = get(admin, "/server_info").await?;
    let info: Value = serde_json::from_slice(&body)?;

    let epoch = info["command_line_options"]["restart_epoch"].as_u64();
    epoch.ok_or_else(|| io::Error::other("/server_info has no restart_epoch"))
}

/// The configuration of every cluster.
pub(super) async fn read_cluster_configs(admin: &str) -> io::Result<Vec<Value>> {
    let mut clusters = Vec::new();
    for resource in ["static_clusters", "dynamic_active_clusters"] {
        let body = get(admin, &format!("/config_dump?resource={resource}")).await?;
        let dump: Value = serde_json::from_slice(&body)?;

        if let Some(configs) = dump["configs"].as_array() {
            clusters.extend(configs.iter().map(|config| config["cluster"].clone()));
        }
    }

    Ok(clusters)
}

/// The names of the clusters that have active health checks. The statistics cannot tell: a cluster
/// may rename them, and Envoy may keep none.
pub(super) async fn read_checked_clusters(admin: &str) -> io::Result<BTreeSet<String>> {
    let configs = read_cluster_configs(admin).await?;

    let names = configs
        .iter()
        .filter(|config| config["health_checks"].is_array())
        .filter_map(|config| config["name"].as_str());
    Ok(names.map(Into::into).collect())
}

/// Reads the endpoints of all clusters, by the name of the pool that each cluster reads.
pub(super) async fn read_pools(
    admin: &str,
    checked_clusters: &BTreeSet<String>,
) -> io::Result<BTreeMap<String, LoadedPool>> {
    let body = get(admin, "/clusters?format=json").await?;
    parse_pools(&body, checked_clusters)
}

#[derive(Deserialize)]
struct Clusters {
    #[serde(default)]
    cluster_statuses: Vec<Cluster>,
}

#[derive(Deserialize)]
struct Cluster {
    name: String,
    eds_service_name: Option<String>,
    #[serde(default)]
    host_statuses: Vec<Host>,
}

#[derive(Deserialize)]
struct Host {
    address: Address,
    #[serde(default, rename = "stats", deserialize_with = "active_requests")]
    open_requests: Option<u64>,
    #[serde(default)]
    health_status: Health,
    #[serde(default)]
    locality: Locality,
}

#[derive(Default, Deserialize)]
struct Locality {
    zone: Option<String>,
}

#[derive(Deserialize)]
struct Address {
    socket_address: Option<SocketAddress>,
}

#[derive(Deserialize)]
struct SocketAddress {
    address: String,
    port_value: u16,
}

/// Reduces a host's statistics to the value of its gauge `rq_active`.
fn active_requests<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    let stats = Vec::<Stat<'de>>::deserialize(deserializer)?;
    let Some(active) = stats.iter().find(|stat| stat.name == "rq_active") else {
        return Ok(None);
    };

    match active.value {
        Some(value) => Ok(value.parse().ok()),
        None => Ok(Some(0)),
    }
}

#[derive(Deserialize)]
struct Stat<'a> {
    name: &'a str,
    /// Omitted if 0.
    #[serde(borrow)]
    value: Option<&'a str>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
#[expect(clippy::struct_excessive_bools, reason = "these are Envoy's flags")]
struct Health {
    eds_health_status: String,
    failed_active_health_check: bool,
    failed_outlier_check: bool,
    pending_active_hc: bool,
    pending_dynamic_removal: bool,
}

/// Parses the response of `/clusters`. `checked_clusters` names the clusters that have active
/// health checks.
fn parse_pools(
    body: &[u8],
    checked_clusters: &BTreeSet<String>,
) -> io::Result<BTreeMap<String, LoadedPool>> {
    let clusters: Clusters = serde_json::from_slice(body).map_err(|error| {
        io::Error::new(
            io::ErrorKind::InvalidData,
            format!("/clusters cannot be read: {error}"),
        )
    })?;

    let mut pools = BTreeMap::<_, LoadedPool>::new();
    for cluster in clusters.cluster_statuses {
        let has_checks = checked_clusters.contains(&cluster.name);

        let service_name = cluster.eds_service_name.filter(|name| !name.is_empty());
        let pool_name = service_name.unwrap_or(cluster.name);
        let pool = pools.entry(pool_name).or_default();
        pool.has_cluster = true;
        if has_checks {
            pool.has_health_checks = true;
        }

        for host in cluster.host_statuses {
            add_host(pool, host, has_checks);
        }
    }

    Ok(pools)
}

/// Merges one cluster's view of a host into the pool. A host without an IP address is skipped.
fn add_host(pool: &mut LoadedPool, host: Host, has_checks: bool) {
    let Some(socket) = host.address.socket_address else {
        return;
    };
    let Ok(ip) = socket.address.parse() else {
        return;
    };

    let address = SocketAddr::new(ip, socket.port_value);
    let new_endpoint = Endpoint {
        // This stays set only if every cluster shows the endpoint as draining.
        is_draining: true,
        open_requests: Some(0),
        zone: host.locality.zone,
        ..Endpoint::default()
    };
    let endpoint = pool.endpoints.entry(address).or_insert(new_endpoint);
    let counts = endpoint.open_requests.zip(host.open_requests);
    endpoint.open_requests = counts.map(|(earlier, added)| earlier + added);

    // The clusters load a file one after the other, so they may disagree for a moment.
    let health = host.health_status;
    if health.eds_health_status != "DRAINING" {
        endpoint.is_draining = false;
    }
    if health.pending_dynamic_removal {
        endpoint.is_pending_removal = true;
    }
    if health.failed_outlier_check {
        endpoint.is_ejected = true;
    }

    let has_check_result = has_checks && !health.pending_active_hc;
    if has_check_result {
        // The endpoint is up if it passes the checks of any cluster.
        let is_up_in_other_cluster = endpoint.is_up == Some(true);
        endpoint.is_up = Some(is_up_in_other_cluster || !health.failed_active_health_check);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A response of Envoy 1.40, without the unused fields.
    const CLUSTERS: &str = r#"{"cluster_statuses":[{"name":"web","host_statuses":[
        {"address":{"socket_address":{"address":"127.0.0.1","port_value":42001}},
         "stats":[{"name":"cx_active","value":"3","type":"GAUGE"},{"name":"rq_active","value":"2","type":"GAUGE"}],
         "health_status":{"eds_health_status":"DRAINING","failed_active_health_check":true}},
        {"address":{"socket_address":{"address":"::1","port_value":42002}},
         "stats":[{"name":"rq_active","type":"GAUGE"}],"health_status":{"eds_health_status":"HEALTHY"}},
        {"address":{"pipe":{"path":"/x"}},"stats":[],"health_status":{}}]},{"name":"empty"}]}"#;

    /// The pool `web` of `CLUSTERS`, if only `checked_cluster` has active health checks.
    fn parse_web_pool(checked_cluster: &str) -> LoadedPool {
        let checked_clusters = BTreeSet::from([checked_cluster.into()]);
        let mut pools = parse_pools(CLUSTERS.as_bytes(), &checked_clusters).unwrap();
        pools.remove("web").unwrap()
    }

    /// The endpoints of the pool `web`, with these results of their health checks.
    fn web_endpoints(
        is_busy_up: Option<bool>,
        is_idle_up: Option<bool>,
    ) -> BTreeMap<SocketAddr, Endpoint> {
        let busy = Endpoint {
            open_requests: Some(2),
            is_draining: true,
            is_up: is_busy_up,
            ..Endpoint::default()
        };
        let idle = Endpoint {
            open_requests: Some(0),
            is_up: is_idle_up,
            ..Endpoint::default()
        };

        BTreeMap::from([
            ("127.0.0.1:42001".parse().unwrap(), busy),
            ("[::1]:42002".parse().unwrap(), idle),
        ])
    }

    #[test]
    fn a_missing_gauge_is_not_zero() {
        let body = CLUSTERS.replace("rq_active", "other");
        let pools = parse_pools(body.as_bytes(), &BTreeSet::new()).unwrap();

        let endpoints = pools["web"].endpoints.values();
        let counts: Vec<_> = endpoints.map(|endpoint| endpoint.open_requests).collect();
        assert_eq!(counts, [None, None]);
    }

    #[test]
    fn the_endpoints_of_envoy_are_parsed() {
        let unchecked = parse_web_pool("");
        assert_eq!(unchecked.endpoints, web_endpoints(None, None));
        assert!(!unchecked.has_health_checks);

        let checked = parse_web_pool("web");
        assert_eq!(checked.endpoints, web_endpoints(Some(false), Some(true)));
        assert!(checked.has_health_checks);
    }
}
