//! Reads the state of Envoy's endpoints from its admin port.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::SocketAddr,
};

use serde::{Deserialize, Deserializer};

use crate::agent::balancers::http::get;

const CLUSTERS_PATH: &str = "/clusters?format=json";
/// The longest list of clusters in a query, in bytes.
const FILTER_MAX: usize = 2_000;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Endpoint {
    /// Active requests and TCP-proxied connections. Idle pooled connections do not count.
    pub(super) open: u64,
    /// The health status that Envoy last read from the EDS file.
    pub(super) status: String,
    /// The result of Envoy's active health checks, if any.
    pub(super) is_up: Option<bool>,
}

impl Endpoint {
    pub(super) fn is_idle(&self) -> bool {
        self.status == "DRAINING" && self.open == 0
    }
}

/// A pool as Envoy has it.
#[derive(Clone, Debug, Default)]
pub(super) struct LoadedPool {
    /// The clusters that read the pool: those with that `service_name`, or without one and of that name.
    pub(super) clusters: Vec<String>,
    /// One of them has active health checks.
    pub(super) is_checked: bool,
    /// The endpoints, summed over the clusters.
    pub(super) endpoints: BTreeMap<SocketAddr, Endpoint>,
}

impl LoadedPool {
    /// Whether Envoy is known not to check the pool.
    pub(super) const fn is_unchecked(&self) -> bool {
        !self.clusters.is_empty() && !self.is_checked
    }
}

/// The gauges that show cheaply whether anything has happened.
#[derive(Debug, Default)]
pub(super) struct ClusterGauges {
    /// The numbers of each cluster's endpoints: all, healthy, degraded and not yet checked, in Envoy's order.
    members: BTreeMap<String, Vec<u64>>,
    uptime: u64,
    /// The old process of a hot restart still has connections, which it does not show here.
    pub(super) has_parent: bool,
}

impl ClusterGauges {
    pub(super) async fn read(admin: &str) -> io::Result<Self> {
        let path =
            "/stats?usedonly&type=Gauges&filter=membership_%7Cserver.parent_connections%7Cserver.uptime";
        let mut gauges = Self::default();
        for line in String::from_utf8_lossy(&get(admin, path).await?).lines() {
            let Some((name, Ok(value))) = line.rsplit_once(": ").map(|(name, it)| (name, it.parse())) else {
                continue;
            };
            match (name, name.strip_prefix("cluster.").and_then(|name| name.rsplit_once(".membership_"))) {
                (_, Some((cluster, _))) => gauges.members.entry(cluster.into()).or_default().push(value),
                ("server.uptime", _) => gauges.uptime = value,
                ("server.parent_connections", _) => gauges.has_parent = value > 0,
                _ => {}
            }
        }
        Ok(gauges)
    }

    pub(super) fn clusters(&self) -> usize {
        self.members.len()
    }

    pub(super) fn of(&self, cluster: &str) -> Option<&Vec<u64>> {
        self.members.get(&in_statistics(cluster))
    }

    /// Whether these are of the same processes and clusters as earlier ones.
    pub(super) fn continues(&self, earlier: &Self) -> bool {
        self.uptime >= earlier.uptime
            && self.has_parent == earlier.has_parent
            && self.members.keys().eq(earlier.members.keys())
    }
}

/// The name of a cluster in Envoy's statistics.
fn in_statistics(cluster: &str) -> String {
    cluster.replace(':', "_")
}

/// The clusters whose panic threshold is 0. Any other uses all its endpoints when few are healthy, even draining ones.
pub(super) async fn clusters_without_panic(admin: &str) -> io::Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    for resource in ["static_clusters", "dynamic_active_clusters"] {
        let path = format!("/config_dump?resource={resource}&mask=cluster.name,cluster.common_lb_config");
        names.extend(without_panic(&serde_json::from_slice(&get(admin, &path).await?)?));
    }
    Ok(names)
}

fn without_panic(dump: &serde_json::Value) -> Vec<String> {
    let clusters = dump["configs"].as_array().into_iter().flatten().map(|config| &config["cluster"]);
    // A value of 0 is omitted from the threshold's object.
    let is_zero = |threshold: &serde_json::Value| {
        threshold.is_object() && threshold["value"].as_f64().is_none_or(|value| value < 1.0)
    };
    let clusters =
        clusters.filter(|cluster| is_zero(&cluster["common_lb_config"]["healthy_panic_threshold"]));
    clusters.filter_map(|cluster| Some(cluster["name"].as_str()?.into())).collect()
}

/// The clusters with active health checks, which only the statistics show.
pub(super) async fn checked_clusters(admin: &str) -> io::Result<BTreeSet<String>> {
    let name =
        |line: &str| Some(line.strip_prefix("cluster.")?.rsplit_once(".health_check.attempt:")?.0.into());
    let counters = get(admin, "/stats?type=Counters&filter=health_check.attempt").await?;
    Ok(String::from_utf8_lossy(&counters).lines().filter_map(name).collect())
}

pub(super) async fn pools(
    admin: &str,
    checked: &BTreeSet<String>,
) -> io::Result<BTreeMap<String, LoadedPool>> {
    read(&get(admin, CLUSTERS_PATH).await?, checked)
}

/// Reads at least these clusters. An Envoy that does not know the filter answers with all.
pub(super) async fn pools_of(
    admin: &str,
    clusters: impl Iterator<Item = &String>,
    checked: &BTreeSet<String>,
) -> io::Result<BTreeMap<String, LoadedPool>> {
    // A dot matches any character, so nothing in a name needs an escape in the pattern or the URL.
    let pattern = |name: &String| name.replace(|c: char| !c.is_ascii_alphanumeric(), ".");
    match clusters.map(pattern).collect::<Vec<_>>().join("%7C") {
        names if names.is_empty() => Ok(BTreeMap::new()),
        names if names.len() > FILTER_MAX => pools(admin, checked).await,
        names => read(&get(admin, &format!("{CLUSTERS_PATH}&filter=%5E({names})$")).await?, checked),
    }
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
    open: u64,
    #[serde(default)]
    health_status: Health,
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

fn active_requests<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    let active =
        Vec::<Stat<'de>>::deserialize(deserializer)?.into_iter().find(|stat| stat.name == "rq_active");
    Ok(active.and_then(|stat| stat.value.parse().ok()).unwrap_or_default())
}

#[derive(Deserialize)]
struct Stat<'a> {
    name: &'a str,
    /// Omitted if 0.
    #[serde(default)]
    value: &'a str,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Health {
    eds_health_status: String,
    failed_active_health_check: bool,
    pending_active_hc: bool,
}

fn read(answer: &[u8], checked: &BTreeSet<String>) -> io::Result<BTreeMap<String, LoadedPool>> {
    let clusters: Clusters = serde_json::from_slice(answer).map_err(|error| {
        io::Error::new(io::ErrorKind::InvalidData, format!("/clusters cannot be read: {error}"))
    })?;
    let mut pools = BTreeMap::<_, LoadedPool>::new();
    for cluster in clusters.cluster_statuses {
        let has_checks = checked.contains(&in_statistics(&cluster.name));
        let name = cluster.eds_service_name.filter(|name| !name.is_empty());
        let pool = pools.entry(name.unwrap_or_else(|| cluster.name.clone())).or_default();
        pool.is_checked |= has_checks;
        for Host { address, open, health_status } in cluster.host_statuses {
            let Some(address) = address.socket_address else { continue };
            let Ok(ip) = address.address.parse() else { continue };
            let endpoint = pool.endpoints.entry(SocketAddr::new(ip, address.port_value)).or_default();
            endpoint.open += open;
            // The clusters load a file one after the other. One that still uses the endpoint decides.
            if matches!(endpoint.status.as_str(), "" | "DRAINING") {
                endpoint.status = health_status.eds_health_status;
            }
            let is_up = (has_checks && !health_status.pending_active_hc)
                .then_some(!health_status.failed_active_health_check);
            endpoint.is_up = endpoint.is_up.max(is_up);
        }
        pool.clusters.push(cluster.name);
    }
    Ok(pools)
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

    #[test]
    fn the_endpoints_of_envoy_are_read() {
        let key = |address: &str| address.parse().unwrap();
        for (checks, is_up) in [("", [None; 2]), ("web", [Some(false), Some(true)])] {
            let [busy, idle] = is_up;
            let web = &read(CLUSTERS.as_bytes(), &[checks.into()].into()).unwrap()["web"];
            let busy = Endpoint { open: 2, status: "DRAINING".into(), is_up: busy };
            let idle = Endpoint { open: 0, status: "HEALTHY".into(), is_up: idle };
            let expected = [(key("127.0.0.1:42001"), busy), (key("[::1]:42002"), idle)];
            assert_eq!(web.endpoints, BTreeMap::from(expected));
            assert_eq!(web.is_unchecked(), checks.is_empty());
        }
    }
}
