//! Errors in the balancers' tables of the agent's configuration.

use std::fs;

use crate::support::{agents::Desk, process::outcome};

#[test]
fn tables_that_name_no_balancer_are_refused_with_their_line() {
    let desk = Desk::new();
    fs::write(
        desk.path("good.tmpl"),
        "{% for b in backends %}{{ b.name }}{% endfor %}",
    )
    .unwrap();
    fs::write(desk.path("bad.tmpl"), "\n{{ backend.name }}").unwrap();
    fs::write(desk.path("empty.tmpl"), "").unwrap();
    let template = |source: &str| format!("[[template]]\nsource = \"{source}\"\ntarget = \"out\"");
    for (table, error) in [
        ("[haproxy]\nsocket = \"x\"\n[envoy]\nendpoints = \"e\"\npools = [\"web\"]\nadmin = \"127.0.0.1:1\"".into(), None),
        ("[[haproxy]]\nsocket = \"x\"\n[[haproxy]]\nsocket = \"y\"\nname = \"b\"".into(), None),
        (template("good.tmpl"), None),
        (template("empty.tmpl"), None),
        (template("bad.tmpl"), Some("bad.tmpl line 2: \"backend\" where a \"text\", a number or one of node, revision, zone")),
        (template("none.tmpl"), Some("none.tmpl: it cannot be read")),
        ("[haproxy]\nsockt = \"x\"".into(), Some("unknown field `sockt`, expected one of `name`, `socket`")),
        ("[haproxy]\npools = [\"web\"]".into(), Some("missing field `socket`")),
        ("haproxy = 3".into(), Some("unknown field `haproxy`")),
    ] {
        desk.configure("lb-1", "bind-port = 0", &table);
        let doctor = outcome(&desk.command(&["doctor", "--config", "lb-1.toml"]).output().unwrap());
        match error {
            None => assert_eq!(doctor.code, Some(0), "{table}\n{}", doctor.out),
            Some(error) => assert!(doctor.code == Some(1) && doctor.out.contains(error), "{table}\n{}", doctor.out),
        }
    }
}
