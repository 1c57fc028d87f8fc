//! Formats a pool's endpoints as a file for Envoy's endpoint discovery service (EDS). Does no I/O.
//!
//! The file groups the endpoints into *localities*, one for each zone. Those with standbys have the
//! priority 1, to which Envoy turns when too little of the priority 0 is healthy.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    net::SocketAddr,
};

use serde_json::json;

use crate::agent::balancers::desired_backend::{DesiredBackend, weight_scaler};

/// The addresses of draining endpoints, each with its zone. If an endpoint moved to another zone,
/// Envoy would reset its counters.
pub(super) type DrainingEndpoints = BTreeMap<SocketAddr, Option<String>>;

const RESOURCE_TYPE: &str = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment";
/// Envoy keeps all requests at a priority while its healthy weight, times this percentage, is 100 %.
/// So it leaves the zone when the steering would: below half.
const PRIORITY_POLICY: &str =
    r#""policy": {"overprovisioning_factor": 200, "weighted_priority_health": true}, "#;

/// Envoy's unit for the `overprovisioning_factor`.
const PERCENT: usize = 100;

/// The pool whose file is formatted.
#[derive(Clone, Copy)]
pub(super) struct EdsPool<'a> {
    pub(super) name: &'a str,
    pub(super) prefers_zone: bool,
}

/// The file name of a pool, percent-encoded so that it cannot leave the directory.
pub(super) fn file_name(pool: &str) -> String {
    let mut name = String::new();
    for byte in pool.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' => name.push(byte.into()),
            // A leading dot is encoded, so that no name is hidden or begins with `..`.
            b'.' if !name.is_empty() => name.push('.'),
            byte => {
                let _ = write!(name, "%{byte:02X}");
            }
        }
    }

    name + ".json"
}

/// The file's contents, with one line for each endpoint. Backends without a known address are
/// omitted.
pub(super) fn format_file(
    pool: EdsPool<'_>,
    serving: &[&DesiredBackend],
    draining: &DrainingEndpoints,
) -> String {
    // Envoy refuses endpoints of one locality whose weights add up to more than 32 bits.
    let endpoint_count = u32::try_from(serving.len() + draining.len()).unwrap_or(u32::MAX);
    let weight_max = u32::MAX / endpoint_count.max(1);
    let weights = serving.iter().filter_map(|backend| backend.weight);
    let scale_weight = weight_scaler(weight_max, weights);

    let mut lines_by_zone: BTreeMap<Option<&str>, String> = BTreeMap::new();
    for backend in serving {
        let Some(address) = backend.address else {
            continue;
        };

        let fields = serving_fields(backend, backend.weight.map(&scale_weight));
        let lines = lines_by_zone.entry(backend.zone.as_deref()).or_default();
        add_endpoint(lines, address, &fields);
    }

    for (address, zone) in draining {
        let lines = lines_by_zone.entry(zone.as_deref()).or_default();
        add_endpoint(lines, *address, r#""health_status": "DRAINING""#);
    }

    let has_standbys = serving.iter().any(|backend| backend.is_standby());
    let preferred_zones: BTreeSet<_> = serving
        .iter()
        .filter(|backend| !backend.is_standby())
        .map(|backend| backend.zone.as_deref())
        .collect();

    let mut localities = Vec::new();
    for (zone, lines) in &lines_by_zone {
        let is_standby = has_standbys && !preferred_zones.contains(zone);
        localities.push(format_locality(*zone, u8::from(is_standby), lines));
    }
    let localities = localities.join(", ");

    // `json!` quotes and escapes a string.
    let quoted_pool = json!(pool.name);
    let policy = if has_standbys {
        PRIORITY_POLICY.into()
    } else if pool.prefers_zone && !serving.is_empty() {
        shared_policy(serving.len() + draining.len())
    } else {
        String::new()
    };
    let document = format!(
        r#"{{"resources": [{{"@type": "{RESOURCE_TYPE}", "cluster_name": {quoted_pool}, {policy}"endpoints": [{localities}]}}]}}"#
    );
    document + "\n"
}

/// The policy while all zones share a pool's requests. If the failed zone is the larger part of the
/// pool, Envoy would panic, and send requests to its dead endpoints. It never panics while it counts
/// a priority as fully healthy, and with this factor one healthy endpoint is enough for that.
fn shared_policy(endpoint_count: usize) -> String {
    let factor = PERCENT * endpoint_count;
    format!(r#""policy": {{"overprovisioning_factor": {factor}}}, "#)
}

/// The fields of an endpoint that takes requests, besides its address.
fn serving_fields(backend: &DesiredBackend, weight: Option<u32>) -> String {
    let weight_field = match weight {
        Some(weight) => format!(r#""load_balancing_weight": {weight}, "#),
        None => String::new(),
    };

    // Envoy's subsets select by the metadata under this name.
    let labels = if backend.labels.is_empty() {
        String::new()
    } else {
        format!(r#", "envoy.lb": {}"#, json!(backend.labels))
    };
    let metadata = format!(
        r#"{{"filter_metadata": {{"phalanx": {{"backend": {}}}{labels}}}}}"#,
        json!(backend.name)
    );

    format!(r#""health_status": "HEALTHY", {weight_field}"metadata": {metadata}"#)
}

/// Appends an endpoint to the lines of its locality. `other_fields` has its fields besides the
/// address.
fn add_endpoint(lines: &mut String, address: SocketAddr, other_fields: &str) {
    let separator = if lines.is_empty() { "\n" } else { ",\n" };
    lines.push_str(separator);

    let address = format!(
        r#"{{"address": "{}", "port_value": {}}}"#,
        address.ip(),
        address.port()
    );
    let _ = write!(
        lines,
        r#"{{"endpoint": {{"address": {{"socket_address": {address}}}}}, {other_fields}}}"#
    );
}

fn format_locality(zone: Option<&str>, priority: u8, lines: &str) -> String {
    let zone = match zone {
        Some(zone) => format!(r#""locality": {{"zone": {}}}, "#, json!(zone)),
        None => String::new(),
    };

    let priority = match priority {
        0 => String::new(),
        _ => format!(r#""priority": {priority}, "#),
    };

    format!("{{{zone}{priority}\"lb_endpoints\": [{lines}\n]}}")
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn a_pool_name_cannot_escape_the_directory() {
        let names = ["web", "a.b", ".", "..", "../x", "a b\n", "", "é"].map(file_name);
        let files = [
            "web", "a.b", "%2E", "%2E.", "%2E.%2Fx", "a%20b%0A", "", "%C3%A9",
        ];

        assert_eq!(names, files.map(|name| format!("{name}.json")));
    }

    fn address(port: u16) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, 1], port))
    }

    fn backend(weight: Option<u32>, zone: Option<&str>, port: u16) -> DesiredBackend {
        DesiredBackend {
            weight,
            zone: zone.map(Into::into),
            address: Some(address(port)),
            ..DesiredBackend::default()
        }
    }

    /// The port, health status and weight of one endpoint of a resource.
    fn summary(resource: &Value, locality: usize, index: usize) -> String {
        let endpoint = &resource["endpoints"][locality]["lb_endpoints"][index];
        let port = &endpoint["endpoint"]["address"]["socket_address"]["port_value"];
        let health = &endpoint["health_status"];
        let weight = &endpoint["load_balancing_weight"];
        format!("{port} {health} {weight}")
    }

    #[test]
    fn endpoints_have_the_weight_and_zone_of_their_backend() {
        let backends = [
            backend(None, Some("fra"), 1),
            backend(Some(u32::MAX), Some("lon\"\n"), 3),
            backend(Some(7), None, 4),
        ];
        let draining = DrainingEndpoints::from([(address(2), Some("fra".into()))]);

        let pool = EdsPool {
            name: "we\"b",
            prefers_zone: false,
        };
        let text = format_file(pool, &backends.each_ref(), &draining);

        let document: Value = serde_json::from_str(&text).unwrap();
        let resource = &document["resources"][0];
        assert_eq!(resource["cluster_name"], "we\"b");
        assert_eq!(resource["endpoints"][2]["locality"]["zone"], "lon\"\n");

        // The localities are sorted by zone: none, "fra", "lon". The weights are scaled so that
        // their sum fits in 32 bits.
        assert_eq!(summary(resource, 0, 0), "4 \"HEALTHY\" 1");
        assert_eq!(summary(resource, 1, 0), "1 \"HEALTHY\" null");
        assert_eq!(summary(resource, 1, 1), "2 \"DRAINING\" null");
        let endpoint_count = 4;
        let weight_max = u32::MAX / endpoint_count;
        assert_eq!(
            summary(resource, 2, 0),
            format!("3 \"HEALTHY\" {weight_max}")
        );
    }
}
