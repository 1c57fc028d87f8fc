//! The recipes for zones as files, and what `doctor` says of other templates.

use super::programs::{CADDY, caddy, recipe};
use crate::support::{
    agents::{Agent, Desk},
    balancers::{UPSTREAM_TEMPLATE, host::Host, request::Request},
    ports::reserved_port,
    wait::until,
};

const PREFERENCE: &str = "[pool.web]\nprefer-zone = true\n";
const TABLE: &str = "[[template]]\nsource = 'in'\ntarget = 'out'\ncommand = 'true'\n";

/// An agent in the zone fra that renders a template, with a backend for each name.
async fn rendering(desk: &Desk, template: &str, names: &[&str]) -> Agent {
    desk.write("in", template);
    desk.configure(
        "lb-1",
        "bind-port = 0\nzone = 'fra'",
        &[PREFERENCE, TABLE].concat(),
    );
    let agent = desk.start_configured("lb-1").await;

    for name in names {
        let address = reserved_port().to_string();
        desk.ok(
            &agent,
            &[
                "backends",
                "add",
                name,
                &address,
                "--pool",
                "web",
                "--zone",
                &name[..3],
            ],
        );
    }
    agent
}

async fn until_rendered(desk: &Desk, text: &str) {
    until(&format!("the file has {text:?}"), || {
        let file = std::fs::read_to_string(desk.path("out")).unwrap_or_default();
        file.contains(text)
    })
    .await;
}

/// The manual's line for nginx in a loop, as it must be beside `hash`.
fn for_hash() -> String {
    let line = recipe("elif backend.standby")
        .replace("{% elif backend.unhealthy %} backup", "")
        .replace("standby %} backup", "standby %} down");
    format!("{{% for backend in backends if backend.pool == 'web' %}}\n{line}{{% endfor %}}")
}

/// From 2.11.5 on, Caddy refuses a file whose weights add up to 0.
#[tokio::test]
async fn caddys_recipes_have_a_weight_above_zero_for_an_empty_list() {
    let plain_recipe = include_str!("../../../../contrib/caddy/Caddyfile.tmpl");

    for template in [plain_recipe, CADDY] {
        let desk = Desk::new();
        let agent = rendering(&desk, template, &["fra-1"]).await;
        desk.ok(&agent, &["weight", "fra-1", "7"]);
        until_rendered(&desk, "weighted_round_robin 7 0\n").await;

        desk.ok(&agent, &["disable", "fra-1", "--below-floor"]);
        until("no backend is left", || {
            !desk.read("out").contains("robin 7")
        })
        .await;

        let file = desk.read("out");
        let mut policies = file.lines().filter(|line| line.contains("lb_policy"));
        assert!(policies.all(|line| line.ends_with("robin 1 0")), "{file}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn caddys_fallback_refuses_a_request_whose_method_the_site_has_rewritten() {
    let Some(mut host) = Host::new(|desk, _| caddy(desk)).await else {
        return;
    };
    let rewriting_site = "\tmethod /rewritten DELETE\n\timport near";
    host.edit("Caddyfile.tmpl", "\timport near", rewriting_site);
    let tables = [PREFERENCE, &host.program.table].concat();
    host.desk
        .configure("lb-1", "bind-port = 0\nzone = 'fra'", &tables);
    host.agent = Some(host.desk.start_configured("lb-1").await);

    for (zone, address) in [("fra", reserved_port()), ("lon", host.backends[0].address)] {
        let address = address.to_string();
        host.run(&[
            "backends", "add", zone, &address, "--pool", "web", "--zone", zone,
        ]);
    }
    until("the file has a fallback", || {
        host.read("Caddyfile").contains("handle_errors")
    })
    .await;
    host.program.start().await;

    let front = host.program.front;
    Request::get("/").until(front, 200).await;
    assert_eq!(Request::get("/rewritten").send(front).await.status, 503);
}

#[tokio::test]
async fn a_zones_only_backend_is_the_only_one_whatever_the_standbys() {
    let desk = Desk::new();
    let _agent = rendering(&desk, &for_hash(), &["fra-1", "lon-1"]).await;

    until_rendered(&desk, "down;  # lon-1").await;

    assert!(desk.read("out").contains("max_fails=0;  # fra-1"));
}

#[tokio::test]
async fn doctor_names_a_template_that_ignores_standbys_or_has_no_fallback_or_no_check() {
    let check = "[[check]]\ntcp = true\n";
    let other_pool = UPSTREAM_TEMPLATE.replace("\"web\"", "\"api\"");
    let cases = [
        (UPSTREAM_TEMPLATE, check, Some("does not test `.standby`")),
        (&for_hash(), check, Some("has no fallback")),
        (CADDY, "", Some("no [[check]]")),
        (CADDY, check, None),
        (&other_pool, "", None),
    ];

    for (template, check, problem) in cases {
        let desk = Desk::new();
        desk.write("in", template);
        desk.configure(
            "lb-1",
            "bind-port = 0\nzone = 'fra'",
            &[PREFERENCE, TABLE, check].concat(),
        );

        let said = desk.run_line("doctor --config lb-1.toml").out;
        let warning = said.lines().find(|line| line.contains("prefers its zone"));
        assert_eq!(warning.is_some(), problem.is_some(), "{said}");
        assert!(said.contains(problem.unwrap_or_default()), "{said}");
    }
}
