//! Each kind of balancer without an agent: its file lists the own zone's backends, and the others
//! as its fallback. In a zone without backends, all are its own. The checks and retries are those of
//! docs/multi-datacenter.md.

use std::net::SocketAddr;

use serde_json::json;

use super::{backend::MortalBackend, programs};
use crate::support::{agents::Desk, balancers::Program};

/// The five twins; `None` if one is not installed. They need a desk of their own.
pub(super) fn all(desk: &Desk, backends: &[MortalBackend], own_zone: &str) -> Option<Vec<Program>> {
    let mut near = Vec::new();
    let mut standbys = Vec::new();
    for backend in backends {
        if backend.zone == own_zone {
            near.push(backend.address);
        } else {
            standbys.push(backend.address);
        }
    }
    if near.is_empty() {
        near.append(&mut standbys);
    }

    let mut twins = vec![
        haproxy(desk, &near, &standbys)?,
        envoy(desk, &near, &standbys)?,
        nginx(desk, &near, &standbys)?,
        traefik(desk, &near, &standbys)?,
        caddy(desk, &near, &standbys)?,
    ];
    // An agent takes the connections of each process with its balancer's name for its own.
    for twin in &mut twins {
        twin.rename(&name_of(twin.name));
    }
    Some(twins)
}

/// The name of a balancer's twin.
pub(super) fn name_of(balancer: &str) -> String {
    // A program's pool does not exist without a node. Envoy checks at the same interval.
    let kind = if balancer == "pool" {
        "envoy"
    } else {
        balancer
    };
    format!("{kind}-twin")
}

fn haproxy(desk: &Desk, near: &[SocketAddr], standbys: &[SocketAddr]) -> Option<Program> {
    let servers = |addresses, role| {
        lines(addresses, |address| {
            format!("    server web-{} {address} {role}", address.port())
        })
    };
    let near = servers(near, "");
    let standbys = servers(standbys, "backup");

    let backend = format!(
        "backend web
    option allbackups
    option httpchk GET /health
    option redispatch 1
    default-server check inter 1s fall 2 observe layer4 error-limit 1 on-error mark-down
{near}{standbys}"
    );
    programs::haproxy(desk, &backend)
}

fn envoy(desk: &Desk, near: &[SocketAddr], standbys: &[SocketAddr]) -> Option<Program> {
    let endpoint = |address: &SocketAddr| {
        let address = json!({ "address": address.ip(), "port_value": address.port() });
        json!({ "endpoint": { "address": { "socket_address": address } } })
    };
    let locality = |addresses: &[SocketAddr], priority: u8| {
        let endpoints: Vec<_> = addresses.iter().map(endpoint).collect();
        json!({ "priority": priority, "lb_endpoints": endpoints })
    };
    // Without standbys, Envoy would panic once half of the endpoints have died.
    let factor = if standbys.is_empty() {
        100 * near.len()
    } else {
        200
    };

    let assignment = json!({
        "@type": "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment",
        "cluster_name": "web",
        "policy": { "overprovisioning_factor": factor },
        "endpoints": [locality(near, 0), locality(standbys, 1)],
    });

    let file = json!({ "resources": [assignment] });
    std::fs::create_dir(desk.path("eds")).unwrap();
    desk.write("eds/web.json", file.to_string());
    Program::envoy(desk)
}

fn nginx(desk: &Desk, near: &[SocketAddr], standbys: &[SocketAddr]) -> Option<Program> {
    let near = lines(near, |address| format!("server {address};"));
    let standbys = lines(standbys, |address| format!("server {address} backup;"));

    let upstream = format!("upstream web {{\n{near}{standbys}}}\n");
    desk.write("upstream.conf", upstream);
    Program::nginx(desk)
}

fn traefik(desk: &Desk, near: &[SocketAddr], standbys: &[SocketAddr]) -> Option<Program> {
    let service = |addresses: &[SocketAddr]| {
        let servers = lines(addresses, |address| {
            format!("          - url: http://{address}")
        });
        format!(
            "      loadBalancer:
        healthCheck: {{ path: /health, interval: 500ms, timeout: 1s }}
        servers:
{servers}"
        )
    };

    let services = if standbys.is_empty() {
        service(near)
    } else {
        let failover = "      failover: { service: near, fallback: standby }";
        format!(
            "{failover}\n    near:\n{}    standby:\n{}",
            service(near),
            service(standbys)
        )
    };
    let routers = "  routers:\n    web: { rule: 'PathPrefix(`/`)', service: web }\n";
    desk.write(
        "web.yml",
        format!("http:\n{routers}  services:\n    web:\n{services}"),
    );
    Program::traefik(desk)
}

fn caddy(desk: &Desk, near: &[SocketAddr], standbys: &[SocketAddr]) -> Option<Program> {
    let proxy = |addresses| {
        let upstreams = lines(addresses, |address| format!("to {address}"));
        let settings = "lb_policy round_robin\nhealth_uri /health\nhealth_interval 1s";
        format!("reverse_proxy {{\n{upstreams}{settings}\n}}")
    };
    let near = proxy(near);
    let standbys = proxy(standbys);

    let caddy = Program::caddy(desk)?;
    let template = desk.read("Caddyfile.tmpl");
    let (head, _) = template.split_once("\treverse_proxy").unwrap();
    let site = format!("{head}import rules\n{near}\nhandle_errors 503 {{\n{standbys}\n}}\n}}\n");
    desk.write("Caddyfile", format!("(rules) {{\n}}\n{site}"));
    Some(caddy)
}

/// One line for each address.
fn lines(addresses: &[SocketAddr], line: impl Fn(&SocketAddr) -> String) -> String {
    let lines = addresses.iter().map(|address| line(address) + "\n");
    lines.collect()
}
