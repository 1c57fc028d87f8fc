//! Formats a pool's endpoints as an Envoy EDS file. Does no I/O.

use std::{borrow::Cow, collections::BTreeMap, fmt::Write as _, net::SocketAddr};

use phalanx::lb::BackendState;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::agent::balancers::target::{DesiredBackend, weights_up_to};

const TYPE: &str = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment";

/// The file name of a pool, percent-encoded so that it cannot leave the directory.
pub(super) fn file_name(pool: &str) -> String {
    let mut name = String::new();
    for byte in pool.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' => name.push(byte.into()),
            b'.' if !name.is_empty() => name.push('.'),
            byte => _ = write!(name, "%{byte:02X}"),
        }
    }
    name + ".json"
}

/// The file's contents, with one line for each endpoint. Backends without a known address are omitted.
pub(super) fn endpoints(pool: &str, targets: &[Cow<'_, DesiredBackend>]) -> String {
    // Envoy refuses endpoints of one locality whose weights add up to more than 32 bits.
    let limit = u32::MAX / u32::try_from(targets.len()).unwrap_or(u32::MAX).max(1);
    let weight = weights_up_to(limit, targets.iter().filter_map(|target| target.weight));
    let mut localities: BTreeMap<Option<&str>, String> = BTreeMap::new();
    for target in targets {
        let Some((ip, port)) = target.address.map(|address| (address.ip(), address.port())) else { continue };
        let (lines, status) = (localities.entry(target.zone.as_deref()).or_default(), status(target));
        lines.push_str(if lines.is_empty() { "\n" } else { ",\n" });
        let address = format!(r#"{{"socket_address": {{"address": "{ip}", "port_value": {port}}}}}"#);
        let _ = write!(lines, r#"{{"endpoint": {{"address": {address}}}, "health_status": "{status}", "#);
        if let Some(given) = target.weight.filter(|weight| *weight > 0) {
            let _ = write!(lines, r#""load_balancing_weight": {}, "#, weight(given));
        }
        // A restarted agent learns from this whose requests are open at an address that has left the list.
        let name = json!(target.name);
        let _ = write!(lines, r#""metadata": {{"filter_metadata": {{"phalanx": {{"backend": {name}}}}}}}}}"#);
    }
    let locality = |(zone, lines): (Option<&str>, String)| {
        let zone =
            zone.map(|zone| format!(r#""locality": {{"zone": {}}}, "#, json!(zone))).unwrap_or_default();
        format!("{{{zone}\"lb_endpoints\": [{lines}\n]}}")
    };
    let (pool, localities) =
        (json!(pool), localities.into_iter().map(locality).collect::<Vec<_>>().join(", "));
    format!(
        r#"{{"resources": [{{"@type": "{TYPE}", "cluster_name": {pool}, "endpoints": [{localities}]}}]}}"#
    ) + "\n"
}

/// The addresses in a file, each with the name of its backend. An address stands in for a missing name.
pub(super) fn addresses(file: &[u8]) -> BTreeMap<SocketAddr, String> {
    let file: Level = serde_json::from_slice(file).unwrap_or_default();
    let localities = file.resources.into_iter().take(1).flat_map(|resource| resource.endpoints);
    localities.flat_map(|locality| locality.lb_endpoints).filter_map(|endpoint| endpoint.0).collect()
}

/// The file, a resource or a locality. The whole file as a `Value` would take 5 kB for each endpoint.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Level {
    resources: Vec<Self>,
    endpoints: Vec<Self>,
    lb_endpoints: Vec<NamedAddress>,
}

#[derive(Deserialize)]
#[serde(from = "Value")]
struct NamedAddress(Option<(SocketAddr, String)>);

impl From<Value> for NamedAddress {
    fn from(endpoint: Value) -> Self {
        let address = &endpoint["endpoint"]["address"]["socket_address"];
        let ip = address["address"].as_str().and_then(|ip| ip.parse().ok());
        let port = address["port_value"].as_u64().and_then(|port| port.try_into().ok());
        let name = endpoint["metadata"]["filter_metadata"]["phalanx"]["backend"].as_str();
        let address = ip.zip(port).map(|(ip, port)| SocketAddr::new(ip, port));
        Self(address.map(|address| (address, name.map_or_else(|| address.to_string(), Into::into))))
    }
}

/// Envoy rejects a weight of 0, so such a backend is marked as draining.
pub(super) fn status(target: &DesiredBackend) -> &'static str {
    match target.state {
        BackendState::Ready if target.weight != Some(0) => "HEALTHY",
        BackendState::Down | BackendState::Broken => "UNHEALTHY",
        _ => "DRAINING",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_of_a_pool_leads_out_of_the_directory() {
        let names = ["web", "a.b", ".", "..", "../x", "a b\n", "", "é"].map(file_name);
        let files = ["web", "a.b", "%2E", "%2E.", "%2E.%2Fx", "a%20b%0A", "", "%C3%A9"];
        assert_eq!(names, files.map(|name| format!("{name}.json")));
    }

    #[test]
    fn endpoints_have_state_weight_and_zone_of_their_backend() {
        let target = |state, weight, zone: Option<&str>, port: u16| DesiredBackend {
            state,
            weight,
            zone: zone.map(Into::into),
            address: Some(([10, 0, 0, 1], port).into()),
            ..DesiredBackend::default()
        };
        let targets = [
            target(BackendState::Ready, None, Some("fra"), 1),
            target(BackendState::Drained, Some(7), Some("fra"), 2),
            target(BackendState::Down, Some(u32::MAX), Some("lon\"\n"), 3),
            target(BackendState::Ready, Some(0), None, 4),
            DesiredBackend::default(),
        ];
        let text = endpoints("we\"b", &targets.each_ref().map(Cow::Borrowed));
        assert!(
            addresses(text.as_bytes()).into_keys().eq(targets.iter().filter_map(|target| target.address))
        );
        let parsed: Value = serde_json::from_str(&text).unwrap();
        let parsed = &parsed["resources"][0];
        assert_eq!(
            (&parsed["cluster_name"], parsed["endpoints"].as_array().unwrap().len()),
            (&json!("we\"b"), 3)
        );
        assert_eq!(parsed["endpoints"][2]["locality"]["zone"], "lon\"\n");
        let short = |locality: usize, endpoint: usize| {
            let endpoint = &parsed["endpoints"][locality]["lb_endpoints"][endpoint];
            let port = &endpoint["endpoint"]["address"]["socket_address"]["port_value"];
            format!("{port} {} {}", endpoint["health_status"], endpoint["load_balancing_weight"])
        };
        assert_eq!(short(0, 0), "4 \"DRAINING\" null");
        assert_eq!([short(1, 0), short(1, 1)], ["1 \"HEALTHY\" null", "2 \"DRAINING\" 1"]);
        assert_eq!(short(2, 0), format!("3 \"UNHEALTHY\" {}", u32::MAX / 5));
    }
}
