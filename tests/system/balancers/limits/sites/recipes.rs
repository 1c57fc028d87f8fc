//! Puts the manual's recipes into the sites, at the lines that begin with `#+`.

use std::net::SocketAddr;

use super::super::manual::{
    CADDY, ENVOY_CLUSTER, ENVOY_FILTER, HAPROXY, Kind, TRAEFIK, nginx_script,
};
use crate::support::ports::reserved_port;

/// The password `secret`, hashed at the lowest cost.
const BCRYPT: &str = "$2a$04$phalanxphalanxphalanxuEx.COx0Zpq7yawrkPXofMckcLr0fG8m";

pub(super) struct Site {
    pub(super) front: SocketAddr,
    pub(super) backend: SocketAddr,
}

impl Site {
    pub(super) fn configuration(&self, kind: Kind, has_recipe: bool) -> String {
        let site = match kind {
            Kind::Nginx => nginx_script(include_str!("nginx.conf")),
            Kind::Traefik => traefik(),
            Kind::Caddy => caddy(),
            Kind::Envoy => envoy(),
        };

        let site = self.fill(&site);
        if has_recipe {
            site.replace("#+ ", "").replace("@LIMIT ", "limit, ")
        } else {
            without_recipe(&site).replace("@LIMIT ", "")
        }
    }

    /// HAProxy's site, in which the recipe is still marked.
    pub(super) fn haproxy(&self) -> String {
        let site = include_str!("haproxy.cfg");

        let site = insert(site, "@PEERS", between(HAPROXY, "", "frontend"));
        let site = insert(&site, "@RULES", between(HAPROXY, ":8080\n", "    default_"));
        self.fill(&site)
    }

    fn fill(&self, site: &str) -> String {
        let closed = reserved_port();
        site.replace("@PORT", &self.front.port().to_string())
            .replace("@BACKEND_PORT", &self.backend.port().to_string())
            .replace("@BACKEND", &self.backend.to_string())
            .replace("@CLOSED_PORT", &closed.port().to_string())
            .replace("@CLOSED", &closed.to_string())
            .replace("@BCRYPT", BCRYPT)
    }
}

pub(super) fn without_recipe(site: &str) -> String {
    site.split_inclusive('\n')
        .filter(|line| !line.trim_start().starts_with("#+"))
        .collect()
}

fn traefik() -> String {
    let recipe = format!("{TRAEFIK}  end:");
    let sections = [
        "middlewares",
        "routers",
        "services",
        "serversTransports",
        "end",
    ];

    let mut site = include_str!("traefik.yaml").to_owned();
    for pair in sections.windows(2) {
        let (start, end) = (format!("  {}:\n", pair[0]), format!("  {}:", pair[1]));
        let entries = between(&recipe, &start, &end);
        site = insert(&site, &format!("@{}", pair[0]), entries);
    }
    site
}

fn caddy() -> String {
    let directives = between(CADDY, ":8080 {\n", "    reverse_proxy");
    let (_, fallback) = CADDY.split_once("\n}\n").unwrap();

    let site = insert(include_str!("Caddyfile"), "@RECIPE", directives);
    insert(&site, "@FALLBACK", fallback)
}

fn envoy() -> String {
    let rate_limits = between(ENVOY_FILTER, "{cluster: web}}]\n    ", "http_filters");
    let filter = between(ENVOY_FILTER, "http_filters:\n", "- name: router");

    let site = insert(include_str!("envoy.yaml"), "@RATE_LIMITS", rate_limits);
    let site = insert(&site, "@FILTER", filter);
    insert(&site, "@CLUSTER", ENVOY_CLUSTER)
}

fn between<'a>(text: &'a str, start: &str, end: &str) -> &'a str {
    let (_, rest) = text.split_once(start).expect(start);
    rest.split_once(end).expect(end).0
}

/// Repeats the line that has `placeholder` for each of `lines`.
fn insert(site: &str, placeholder: &str, lines: &str) -> String {
    let pattern = site
        .split_inclusive('\n')
        .find(|line| line.contains(placeholder))
        .expect(placeholder);

    let inserted: String = lines
        .lines()
        .map(|line| pattern.replace(placeholder, line))
        .collect();
    site.replace(pattern, &inserted)
}
