//! The balancers of one host in the twin test: an HAProxy, and on the two twins also an Envoy, an
//! nginx, a Traefik and a Caddy.

use std::{collections::BTreeMap, fmt::Write as _, fs, net::SocketAddr};

use serde_json::{Value, json};

use super::backends::Backends;
use crate::support::{
    agents::Desk,
    balancers::{NGINX_CONF, Program},
    ports::reserved_port,
};

/// The name of the twin without an agent.
pub(super) const ALONE: &str = "alone";
const HAPROXY_FRONTS: [&str; 10] = [
    "writes",
    "reads",
    "services",
    "mail",
    "backup",
    "sticky",
    "tracking",
    "dns",
    "slots",
    "unchecked",
];

pub(super) struct Host {
    /// HAProxy first, and nginx third.
    pub(super) programs: Vec<Program>,
    pub(super) fronts: BTreeMap<&'static str, SocketAddr>,
    /// The tables of its agent's configuration.
    pub(super) tables: String,
}

impl Host {
    /// `names` are those of its HAProxy, Envoy and nginx. `None` if a program is not installed.
    pub(super) fn new(
        desk: &Desk,
        backends: &Backends,
        node: &str,
        names: &[&'static str],
    ) -> Option<Self> {
        let mut host = Self {
            programs: Vec::new(),
            fronts: BTreeMap::new(),
            tables: String::new(),
        };
        for pool in ["unchecked", "plain", "web"] {
            let check = format!(
                "[[check]]\npool = '{pool}'\nhttp = '/health/{node}/agent'\ninterval = 0.3\nfall = 2"
            );
            writeln!(host.tables, "{check}").unwrap();
        }
        host.add_haproxy(desk, backends, node, names[0])?;
        if let [_, envoy, nginx] = names {
            host.add_envoy(desk, backends, node, envoy)?;
            host.add_nginx(desk, backends, node, nginx)?;
            host.add_recipe(desk, backends, node, Program::traefik(desk)?);
            host.add_recipe(desk, backends, node, Program::caddy(desk)?);
        }
        Some(host)
    }

    fn add_haproxy(
        &mut self,
        desk: &Desk,
        backends: &Backends,
        node: &str,
        name: &'static str,
    ) -> Option<()> {
        let mut program = Program::new(name, "haproxy", desk.dir.path())?;
        let (slots, load) = if node == ALONE {
            (
                "server a @AT(slots,0) check\n server b @AT(slots,1) check\n server c @AT(slots,2) check",
                "none",
            )
        } else {
            (
                "server-template slot 1-4 unused.invalid:80 init-addr last,127.0.0.1 check disabled",
                "global",
            )
        };
        let mut text = include_str!("haproxy.cfg")
            .replace("@SLOTS", slots)
            .replace("@LOAD", load);
        text = text
            .replace("@NAME", name)
            .replace("@NODE", node)
            .replace("@DNS", &backends.name_server.to_string());
        for front in HAPROXY_FRONTS {
            program.front = *self.fronts.entry(front).or_insert_with(reserved_port);
            text = text.replace(&format!("@FRONT({front})"), &program.front.to_string());
        }
        fs::write(desk.path(&format!("{name}.cfg")), backends.fill(&text)).unwrap();
        program.arguments = format!("-W -f {name}.cfg");
        writeln!(
            self.tables,
            "[haproxy]\nsocket = '{name}.sock'\nstate-file = '{name}.state'"
        )
        .unwrap();
        self.programs.push(program);
        Some(())
    }

    /// The cluster `checked` has Envoy's own checks, and `plain` has none. Both keep Envoy's panic
    /// threshold.
    fn add_envoy(
        &mut self,
        desk: &Desk,
        backends: &Backends,
        node: &str,
        name: &'static str,
    ) -> Option<()> {
        let (mut program, admin) = (
            Program::new(name, "envoy", desk.dir.path())?,
            reserved_port(),
        );
        let socket = |at: &SocketAddr| json!({ "socket_address": { "address": "127.0.0.1", "port_value": at.port() } });
        let (mut listeners, mut clusters) = (Vec::new(), Vec::new());
        for pool in ["checked", "plain"] {
            program.front = *self.fronts.entry(pool).or_insert_with(reserved_port);
            listeners.push(json!({ "address": socket(&program.front), "filter_chains": [{ "filters": [proxy_to(pool)] }] }));
            let mut cluster = json!({ "name": pool, "connect_timeout": "60s", "common_lb_config": { "update_merge_window": "0s" } });
            if node == ALONE {
                let endpoints: Vec<_> = backends
                    .of(pool)
                    .iter()
                    .map(|at| json!({ "endpoint": { "address": socket(at) } }))
                    .collect();
                cluster["load_assignment"] =
                    json!({ "cluster_name": pool, "endpoints": [{ "lb_endpoints": endpoints }] });
            } else {
                let source = json!({ "path": format!("eds/{pool}.json"), "watched_directory": { "path": "eds" } });
                (cluster["type"], cluster["ignore_health_on_host_removal"]) =
                    ("EDS".into(), true.into());
                cluster["eds_cluster_config"] =
                    json!({ "eds_config": { "path_config_source": source } });
                program.generated = Some(desk.path("eds/plain.json"));
            }
            if pool == "checked" {
                cluster["health_checks"] = json!([{
                    "http_health_check": { "path": format!("/health/{node}/envoy") },
                    "timeout": "60s", "interval": "0.2s", "no_traffic_interval": "0.2s", "unhealthy_threshold": 2, "healthy_threshold": 2,
                }]);
            }
            clusters.push(cluster);
        }
        let config = json!({
            "node": { "id": node, "cluster": "edge" },
            "admin": { "address": socket(&admin) },
            "static_resources": { "listeners": listeners, "clusters": clusters },
        });
        fs::write(desk.path(&format!("{name}.json")), config.to_string()).unwrap();
        program.arguments =
            format!("-c {name}.json --disable-hot-restart --concurrency 1 --log-level warn");
        writeln!(
            self.tables,
            "[envoy]\nendpoints = 'eds'\npools = ['checked', 'plain']\nadmin = '{admin}'"
        )
        .unwrap();
        self.programs.push(program);
        Some(())
    }

    fn add_nginx(
        &mut self,
        desk: &Desk,
        backends: &Backends,
        node: &str,
        name: &'static str,
    ) -> Option<()> {
        let mut program = Program::nginx(desk)?;
        if node == ALONE {
            let upstream =
                "upstream web { server @AT(web,0); server @AT(web,1); server @AT(web,2); }";
            let text = NGINX_CONF.replace("include upstream.conf;", &backends.fill(upstream));
            let text = text
                .replace("nginx.pid", &format!("{name}.pid"))
                .replace("@FRONT", &program.front.to_string());
            fs::write(desk.path(&format!("{name}.conf")), text).unwrap();
            program.name = name;
            program.generated = None;
            program.arguments = format!("-p . -c {name}.conf -e {name}.log");
        }
        self.fronts.insert("web", program.front);
        self.tables += &program.table;
        self.programs.push(program);
        Some(())
    }

    /// Alone, the program has its recipe's file with all backends of the pool `web`, under another
    /// name.
    fn add_recipe(&mut self, desk: &Desk, backends: &Backends, node: &str, mut program: Program) {
        if node == ALONE {
            let file = program
                .generated
                .take()
                .unwrap()
                .file_name()
                .unwrap()
                .to_str()
                .unwrap()
                .to_owned();
            let (text, own) = if program.name == "caddy" {
                let site = format!(":{} {{\nbind 127.0.0.1", program.front.port());
                let proxy =
                    "reverse_proxy @AT(web,0) @AT(web,1) @AT(web,2) {\nlb_policy round_robin\n}";
                (
                    format!("{{\nadmin off\n}}\n{site}\n{proxy}\n}}\n"),
                    "alone.caddyfile",
                )
            } else {
                let servers =
                    [0, 1, 2].map(|index| json!({ "url": format!("http://@AT(web,{index})") }));
                let http = json!({
                    "routers": { "web": { "rule": "PathPrefix(`/`)", "service": "web" } },
                    "services": { "web": { "loadBalancer": { "servers": servers } } },
                });
                (json!({ "http": http }).to_string(), "alone.yml")
            };
            desk.write(own, backends.fill(&text));
            program.arguments = program.arguments.replace(&file, own);
        }
        self.fronts.insert(program.name, program.front);
        self.tables += &program.table;
        self.programs.push(program);
    }
}

fn proxy_to(cluster: &str) -> Value {
    let route =
        json!({ "match": { "prefix": "/" }, "route": { "cluster": cluster, "timeout": "0s" } });
    json!({ "name": "http", "typed_config": {
        "@type": "type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager",
        "stat_prefix": cluster,
        "route_config": { "virtual_hosts": [{ "name": "all", "domains": ["*"], "routes": [route] }] },
        "http_filters": [{ "name": "router", "typed_config": { "@type": "type.googleapis.com/envoy.extensions.filters.http.router.v3.Router" } }],
    } })
}
