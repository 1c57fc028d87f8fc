//! An agent renders templates in everyday Jinja from the shared list.

use std::fs;

use serde_json::{Value, json};

use crate::support::{
    agents::Desk,
    balancers::{
        Program,
        http::{Backend, Client},
    },
    wait::until,
};

const UPSTREAMS: &str = "\
{% for pool, members in backends | selectattr('pool') | groupby('pool') %}
upstream {{ pool }} {
  {% for b in members %}
    server {{ b.address }}{{ ' down' if b.down }}{{ ' backup' if b.labels.role == 'spare' }};  # {{ b.labels.note | default('-') }}
  {% endfor %}
}
{% endfor %}
";

#[tokio::test]
async fn nginx_loads_an_upstream_for_each_pool() {
    let desk = Desk::new();
    let Some(mut nginx) = Program::nginx(&desk) else {
        return;
    };
    fs::write(desk.path("upstream.conf.tmpl"), UPSTREAMS).unwrap();
    desk.configure(
        "lb-1",
        "bind-port = 0",
        "[[template]]\nsource = 'upstream.conf.tmpl'\ntarget = 'upstream.conf'",
    );
    let agent = desk.start_configured("lb-1").await;
    let backends = [Backend::start("a").await, Backend::start("b").await];
    let [a, b] = backends
        .each_ref()
        .map(|backend| backend.address.to_string());
    desk.ok(
        &agent,
        &["backends", "add", "a", &a, "--pool", "api", "--pool", "web"],
    );
    desk.ok(
        &agent,
        &[
            "backends",
            "add",
            "b",
            &b,
            "--pool",
            "web",
            "--label",
            "role=spare",
            "--label",
            "note=; }",
        ],
    );
    let file = format!(
        "upstream api {{\n    server {a};  # -\n}}\nupstream web {{\n    server {a};  # -\n    server {b} backup;  # %3B%20%7D\n}}\n"
    );
    until("the file has both pools", || {
        fs::read_to_string(desk.path("upstream.conf")).is_ok_and(|it| it == file)
    })
    .await;
    nginx.start().await;
    Client::new("nginx", nginx.front).get("/").await.unwrap();
    assert!(backends[0].requests() > 0 && backends[1].requests() == 0);
}

#[tokio::test]
async fn a_json_list_stays_as_it_is_while_a_printed_label_is_missing() {
    let desk = Desk::new();
    let template = "[{% for b in backends %}\n{{ [b.port, b.pools, b.labels.rack] | tojson }}{{ ',' if not loop.last }}{% endfor %}]";
    fs::write(desk.path("list.tmpl"), template).unwrap();
    desk.configure(
        "lb-1",
        "bind-port = 0",
        "[[template]]\nsource = 'list.tmpl'\ntarget = 'list'",
    );
    let agent = desk.start_configured("lb-1").await;
    let list = || {
        fs::read(desk.path("list"))
            .map_or_default(|it| serde_json::from_slice::<Value>(&it).unwrap())
    };
    desk.ok(
        &agent,
        &[
            "backends",
            "add",
            "a",
            "127.0.0.1:1",
            "--pool",
            "api",
            "--pool",
            "web",
            "--label",
            "rack=\"é\"",
        ],
    );
    let a = json!([1, ["api", "web"], "\"é\""]);
    until("it is listed once", || list() == json!([a])).await;

    desk.ok(&agent, &["backends", "add", "b", "127.0.0.1:2"]);
    until("the fault is logged", || {
        desk.log("lb-1").contains("line 2: a value is undefined")
    })
    .await;
    assert_eq!(list(), json!([a]));
    desk.ok(
        &agent,
        &["backends", "add", "b", "127.0.0.1:2", "--label", "rack=7"],
    );
    until("both are listed", || list() == json!([a, [2, [], "7"]])).await;
}
