//! Sites as people have them, in the shapes that each balancer's own manual shows. The same edits
//! apply to a balancer with an agent and to its twin.

use std::fmt::Write as _;

use super::{
    backend::{MortalBackend, Role},
    programs::recipe,
};
use crate::support::agents::Desk;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Shape {
    /// The recipes as they are.
    Plain,
    /// A login, a second service, a rewrite, a response header and an error page.
    Rules,
    /// Sticky cookies, named servers with weights, and a backup of the site's own.
    Sessions,
    /// Named servers, and a hash of the header `X-Front`.
    Hashing,
}

/// The servers of a site that are in no pool.
pub(super) struct Services {
    pub(super) login: MortalBackend,
    pub(super) second: MortalBackend,
    pub(super) last_resort: MortalBackend,
    error_pages: MortalBackend,
}

impl Services {
    pub(super) async fn start() -> Self {
        let no_zone = "";
        Self {
            login: MortalBackend::start("login", no_zone, Role::Login).await,
            second: MortalBackend::start("second", no_zone, Role::SecondService).await,
            last_resort: MortalBackend::start("closed", no_zone, Role::LastResort).await,
            error_pages: MortalBackend::start("sorry", no_zone, Role::ErrorPages).await,
        }
    }
}

/// The configuration files of the five balancers on one desk.
pub(super) struct Files<'a> {
    pub(super) desk: &'a Desk,
    pub(super) has_agent: bool,
}

impl Files<'_> {
    /// The template if there is an agent, and otherwise the file that is written by hand.
    fn name(&self, template: &'static str, by_hand: &'static str) -> &'static str {
        if self.has_agent { template } else { by_hand }
    }

    fn upstream(&self) -> &'static str {
        self.name("upstream.conf.tmpl", "upstream.conf")
    }

    fn traefik(&self) -> &'static str {
        self.name("traefik.yml.tmpl", "web.yml")
    }

    fn caddy(&self) -> &'static str {
        self.name("Caddyfile.tmpl", "Caddyfile")
    }

    #[track_caller]
    fn replace(&self, file: &str, old: &str, new: &str) {
        let text = self.desk.read(file);
        assert!(text.contains(old), "{file} lacks {old:?}");
        self.desk.write(file, text.replace(old, new));
    }

    #[track_caller]
    fn insert_before(&self, file: &str, anchor: &str, new: &str) {
        self.replace(file, anchor, &[new, anchor].concat());
    }

    fn append(&self, file: &str, new: &str) {
        self.desk.write(file, self.desk.read(file) + new);
    }

    /// Replaces the arguments of each `lb_policy`.
    fn set_caddy_policy(&self, policy: &str) {
        let mut text = String::new();
        for line in self.desk.read(self.caddy()).lines() {
            if line.contains("lb_policy") {
                writeln!(text, "lb_policy {policy}").unwrap();
            } else {
                writeln!(text, "{line}").unwrap();
            }
        }
        self.desk.write(self.caddy(), text);
    }

    /// Gives each backend a server of its name in place of the ordinary slots. A twin has those.
    fn name_haproxy_servers(&self, backends: &[MortalBackend]) {
        if !self.has_agent {
            return;
        }

        let mut servers = String::new();
        for MortalBackend {
            name,
            address,
            zone,
            ..
        } in backends
        {
            let weight = if *zone == "lon" { 20 } else { 10 };
            writeln!(servers, "    server {name} {address} weight {weight}").unwrap();
        }

        let mut lines = recipe("allbackups").split_inclusive('\n');
        let ordinary_slots = lines.find(|line| line.contains("server-template")).unwrap();
        self.replace("haproxy.cfg", ordinary_slots, &servers);
    }
}

impl Shape {
    pub(super) fn apply(self, files: &Files<'_>, backends: &[MortalBackend], services: &Services) {
        match self {
            Self::Plain => {}
            Self::Rules => {
                haproxy_rules(files, services);
                envoy_rules(files, services);
                nginx_rules(files, services);
                traefik_rules(files, services);
                caddy_rules(files, services);
            }
            Self::Sessions => add_sessions(files, backends, services),
            Self::Hashing => add_hashing(files, backends),
        }
    }

    /// Whether a balancer sends the requests of one client to one backend.
    pub(super) fn has_affinity(self, balancer: &str) -> bool {
        match self {
            Self::Plain | Self::Rules => false,
            // The free nginx has no sticky cookies, and Traefik hashes only a client's address.
            Self::Sessions => balancer != "nginx",
            Self::Hashing => balancer != "traefik",
        }
    }

    /// Whether a balancer turns to the standbys without its agent.
    pub(super) fn has_fallback(self, balancer: &str) -> bool {
        self != Self::Hashing || balancer != "nginx"
    }
}

fn haproxy_rules(files: &Files<'_>, services: &Services) {
    let rules = "    http-request deny deny_status 401 unless { req.hdr(authorization) secret }
    http-request set-header x-user member
    http-request set-path /app%[path]
    http-response set-header x-rule yes
    http-error status 503 content-type text/plain string sorry
    use_backend second if { req.hdr(x-service) second }\n";
    files.insert_before("haproxy.cfg", "    default_backend", rules);

    let second = services.second.address;
    files.append(
        "haproxy.cfg",
        &format!("backend second\n    server second {second} check\n"),
    );
}

fn envoy_rules(files: &Files<'_>, services: &Services) {
    let routes = r#"routes: [
                { match: { prefix: "/", headers: [{ name: x-service }] }, route: { cluster: second } },
                { response_headers_to_add: [{ header: { key: x-rule, value: "yes" } }],
                  match: { prefix: "/" }, route: { prefix_rewrite: /app/, "#;
    files.replace(
        "envoy.yaml",
        r#"routes: [{ match: { prefix: "/" }, route: { "#,
        routes,
    );

    let filters = r#"          local_reply_config:
            mappers:
            - filter: { status_code_filter: { comparison: { op: GE, value: { default_value: 500, runtime_key: k } } } }
              body: { inline_string: sorry }
          http_filters:
          - name: login
            typed_config:
              "@type": type.googleapis.com/envoy.extensions.filters.http.ext_authz.v3.ExtAuthz
              http_service:
                server_uri: { uri: "http://login", cluster: login, timeout: 60s }
                authorization_response: { allowed_upstream_headers: { patterns: [{ exact: x-user }] } }
"#;
    files.replace("envoy.yaml", "          http_filters:\n", filters);

    for MortalBackend { name, address, .. } in [&services.login, &services.second] {
        let (ip, port) = (address.ip(), address.port());
        let endpoint =
            format!("{{ address: {{ socket_address: {{ address: {ip}, port_value: {port} }} }} }}");
        let endpoints = format!("[{{ lb_endpoints: [{{ endpoint: {endpoint} }}] }}]");
        let assignment = format!("{{ cluster_name: {name}, endpoints: {endpoints} }}");
        files.append(
            "envoy.yaml",
            &format!("  - {{ name: {name}, load_assignment: {assignment} }}\n"),
        );
    }
}

fn nginx_rules(files: &Files<'_>, services: &Services) {
    let login = services.login.address;
    let second = services.second.address;
    let rules = format!(
        "error_page 502 @sorry;
        location @sorry {{ return 502 sorry; }}
        location = /login {{ internal; proxy_pass http://{login}; }}
        location / {{
            auth_request /login;
            auth_request_set $user $upstream_http_x_user;
            proxy_set_header X-User $user;
            add_header X-Rule yes;
            if ($http_x_service) {{ proxy_pass http://{second}; break; }}
            rewrite ^ /app$uri break;"
    );
    files.replace("nginx.conf", "location / {", &rules);
}

fn traefik_rules(files: &Files<'_>, services: &Services) {
    let file = files.traefik();
    let login = services.login.address;
    let middlewares = format!(
        "  middlewares:
    login: {{ forwardAuth: {{ address: 'http://{login}', authResponseHeaders: [X-User] }} }}
    prefix: {{ addPrefix: {{ prefix: /app }} }}
    header: {{ headers: {{ customResponseHeaders: {{ X-Rule: 'yes' }} }} }}
    pages: {{ errors: {{ status: ['502-503'], service: sorry, query: / }} }}\n"
    );
    files.insert_before(file, "  routers:\n", &middlewares);

    let routers = "service: web, middlewares: [pages, login, prefix, header] }
    second: { rule: 'Header(`X-Service`, `second`)', service: second }";
    files.replace(file, "service: web }", routers);

    for MortalBackend { name, address, .. } in [&services.second, &services.error_pages] {
        let service =
            format!("{name}: {{ loadBalancer: {{ servers: [{{ url: 'http://{address}' }}] }} }}");
        files.replace(
            file,
            "  services:\n",
            &format!("  services:\n    {service}\n"),
        );
    }
}

/// Both the login and the second service end in Caddy's own error 503 while they are down.
fn caddy_rules(files: &Files<'_>, services: &Services) {
    let rules = "(rules) {
    uri @pages path_regexp ^/ /app/
    header {
        -Server
        X-Rule yes
    }\n";
    files.replace(files.caddy(), "(rules) {\n", rules);

    let login = services.login.address;
    let second = services.second.address;
    let site = format!(
        "\tbind 127.0.0.1
    forward_auth {login} {{
        uri /
        copy_headers X-User
        fail_duration 2s
    }}
    @pages not path /static/*
    @second header X-Service second
    reverse_proxy @second {second} {{
        fail_duration 2s
    }}
    handle_errors {{
        respond sorry {{err.status_code}}
    }}\n"
    );
    files.replace(files.caddy(), "\tbind 127.0.0.1\n", &site);
}

fn add_sessions(files: &Files<'_>, backends: &[MortalBackend], services: &Services) {
    let last_resort = services.last_resort.address;

    files.name_haproxy_servers(backends);
    let cookie = "    cookie session insert indirect dynamic\n    dynamic-cookie-key secret\n";
    files.replace("haproxy.cfg", "    option allbackups\n", cookie);
    files.append(
        "haproxy.cfg",
        &format!("    server closed {last_resort} backup\n"),
    );

    let policy = "hash_policy: [{ cookie: { name: session, ttl: 0s } }], cluster: web";
    files.replace("envoy.yaml", "cluster: web", policy);
    files.append("envoy.yaml", "    lb_policy: RING_HASH\n");

    let backup = if files.has_agent {
        recipe("8081 backup").replace("127.0.0.1:8081", &last_resort.to_string())
    } else {
        format!("server {last_resort} backup;\n")
    };
    files.replace(
        files.upstream(),
        "upstream web {\n",
        &format!("upstream web {{\n{backup}"),
    );

    files.insert_before(
        files.traefik(),
        "        healthCheck:",
        "        sticky: { cookie: {} }\n",
    );
    files.set_caddy_policy("cookie");
}

fn add_hashing(files: &Files<'_>, backends: &[MortalBackend]) {
    files.name_haproxy_servers(backends);
    files.insert_before(
        "haproxy.cfg",
        "    option allbackups\n",
        "    balance hdr(x-front)\n",
    );

    let policy = "hash_policy: [{ header: { header_name: x-front } }], cluster: web";
    files.replace("envoy.yaml", "cluster: web", policy);
    files.append("envoy.yaml", "    lb_policy: MAGLEV\n");

    // nginx refuses `backup` here, so its twin has all zones as ordinary servers.
    let upstream = files.desk.read(files.upstream());
    let upstream = upstream
        .replace("{% elif backend.unhealthy %} backup", "")
        .replace("standby %} backup", "standby %} down")
        .replace(" backup;", ";")
        .replace(
            "upstream web {",
            "upstream web {\n    hash $http_x_front consistent;",
        );
    files.desk.write(files.upstream(), upstream);

    files.set_caddy_policy("header X-Front");
}
