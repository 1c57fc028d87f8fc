//! Formats a pool's endpoints as an Envoy EDS file. Does no I/O.

use std::{collections::BTreeMap, fmt::Write as _, net::SocketAddr};

use serde_json::json;

use crate::agent::balancers::target::{DesiredBackend, weights_up_to};

/// The addresses of draining endpoints, each with its zone: in another one Envoy would begin to
/// count anew.
pub(super) type Parting = BTreeMap<SocketAddr, Option<String>>;

const TYPE: &str = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment";

/// The file name of a pool, percent-encoded so that it cannot leave the directory.
pub(super) fn file_name(pool: &str) -> String {
    let mut name = String::new();
    for byte in pool.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' => name.push(byte.into()),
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
pub(super) fn endpoints(pool: &str, serving: &[&DesiredBackend], draining: &Parting) -> String {
    // Envoy refuses endpoints of one locality whose weights add up to more than 32 bits.
    let limit = u32::MAX
        / u32::try_from(serving.len() + draining.len())
            .unwrap_or(u32::MAX)
            .max(1);
    let weight = weights_up_to(limit, serving.iter().filter_map(|target| target.weight));
    let mut localities: BTreeMap<Option<&str>, String> = BTreeMap::new();
    for target in serving {
        let Some(address) = target.address else {
            continue;
        };
        let weight = target
            .weight
            .map(|given| format!(r#""load_balancing_weight": {}, "#, weight(given)));
        let metadata = format!(
            r#"{{"filter_metadata": {{"phalanx": {{"backend": {}}}}}}}"#,
            json!(target.name)
        );
        let rest = format!(
            r#""health_status": "HEALTHY", {}"metadata": {metadata}"#,
            weight.unwrap_or_default()
        );
        add_endpoint(
            localities.entry(target.zone.as_deref()).or_default(),
            address,
            &rest,
        );
    }
    for (address, zone) in draining {
        add_endpoint(
            localities.entry(zone.as_deref()).or_default(),
            *address,
            r#""health_status": "DRAINING""#,
        );
    }
    let pool = json!(pool);
    let localities = localities
        .iter()
        .map(|(zone, lines)| locality(*zone, lines))
        .collect::<Vec<_>>()
        .join(", ");
    format!(
        r#"{{"resources": [{{"@type": "{TYPE}", "cluster_name": {pool}, "endpoints": [{localities}]}}]}}"#
    ) + "\n"
}

/// Appends an endpoint to the lines of its locality. `rest` has its fields besides the address.
fn add_endpoint(lines: &mut String, address: SocketAddr, other_fields: &str) {
    lines.push_str(if lines.is_empty() { "\n" } else { ",\n" });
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

fn locality(zone: Option<&str>, lines: &str) -> String {
    let zone = zone
        .map(|zone| format!(r#""locality": {{"zone": {}}}, "#, json!(zone)))
        .unwrap_or_default();
    format!("{{{zone}\"lb_endpoints\": [{lines}\n]}}")
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn no_name_of_a_pool_leads_out_of_the_directory() {
        let names = ["web", "a.b", ".", "..", "../x", "a b\n", "", "é"].map(file_name);
        let files = [
            "web", "a.b", "%2E", "%2E.", "%2E.%2Fx", "a%20b%0A", "", "%C3%A9",
        ];
        assert_eq!(names, files.map(|name| format!("{name}.json")));
    }

    #[test]
    fn endpoints_have_the_weight_and_zone_of_their_backend() {
        let address = |port: u16| SocketAddr::from(([10, 0, 0, 1], port));
        let target = |weight, zone: Option<&str>, port| DesiredBackend {
            weight,
            zone: zone.map(Into::into),
            address: Some(address(port)),
            ..DesiredBackend::default()
        };
        let targets = [
            target(None, Some("fra"), 1),
            target(Some(u32::MAX), Some("lon\"\n"), 3),
            target(Some(7), None, 4),
        ];
        let text = endpoints(
            "we\"b",
            &targets.each_ref(),
            &[(address(2), Some("fra".into()))].into(),
        );
        let parsed: Value = serde_json::from_str(&text).unwrap();
        let parsed = &parsed["resources"][0];
        assert_eq!(parsed["cluster_name"], "we\"b");
        assert_eq!(parsed["endpoints"][2]["locality"]["zone"], "lon\"\n");
        let short = |locality: usize, endpoint: usize| {
            let endpoint = &parsed["endpoints"][locality]["lb_endpoints"][endpoint];
            let port = &endpoint["endpoint"]["address"]["socket_address"]["port_value"];
            format!(
                "{port} {} {}",
                endpoint["health_status"], endpoint["load_balancing_weight"]
            )
        };
        assert_eq!(short(0, 0), "4 \"HEALTHY\" 1");
        assert_eq!(
            [short(1, 0), short(1, 1)],
            ["1 \"HEALTHY\" null", "2 \"DRAINING\" null"]
        );
        assert_eq!(short(2, 0), format!("3 \"HEALTHY\" {}", u32::MAX / 4));
    }
}
