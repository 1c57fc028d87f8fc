//! Input as people type it: each value is read as meant, or gets a message that names the cause.

use std::fs;

use crate::support::{agents::Desk, ports::reserved_port, process::outcome};

/// The exit code and output of `doctor` for an agent with these tables.
fn doctor(desk: &Desk, tables: &str) -> (Option<i32>, String) {
    desk.configure("lb-1", "bind-port = 0", tables);
    let mut command = desk.command(&["doctor", "--config", "lb-1.toml"]);
    let ran = outcome(&command.env("HOME", desk.path("home")).output().unwrap());
    (ran.code, ran.out + &ran.err)
}

#[test]
fn doctor_tries_what_the_agent_will_do() {
    let (desk, port) = (Desk::new(), reserved_port().port());
    fs::write(
        desk.path("good"),
        "{% for backend in backends %}{{ backend.name }}{% endfor %}",
    )
    .unwrap();
    fs::write(desk.path("bad"), "{% for backend in backends %}").unwrap();
    let envoy = "[envoy]\nendpoints = '.'\npools = ['web']\nadmin";
    let home = desk.path("home/run/haproxy.sock").display().to_string();
    for (tables, code, words) in [
        (
            format!("limits-http = {port}\n[haproxy-peer]\nlisten = {port}"),
            1,
            "limits-http",
        ),
        (
            format!("limits-http = '0.0.0.0:{port}'"),
            0,
            "without authentication",
        ),
        ("[haproxy]\nsocket = 'none.sock'".into(), 0, "none.sock"),
        ("[haproxy]\nsocket = '~/run/haproxy.sock'".into(), 0, &home),
        (
            "[haproxy]\nsocket = 'h.sock'\nstate-file = 'missing/h.state'".into(),
            0,
            "missing",
        ),
        (
            format!("{envoy} = '127.0.0.1:{port}'"),
            0,
            &port.to_string(),
        ),
        (
            "[[template]]\nsource = 'bad'\ntarget = 'out'".into(),
            -1,
            "endfor",
        ),
        (
            "[[template]]\nsource = 'good'\ntarget = 'good'".into(),
            -1,
            "target",
        ),
        (
            "[[check]]\ntcp = true\ninterval = 2000".into(),
            -1,
            "2000ms",
        ),
        (
            "[[check]]\ntcp = true\ninterval = 'soon'".into(),
            1,
            "is no duration",
        ),
    ] {
        let (exit, said) = doctor(&desk, &tables);
        let mut findings = said
            .lines()
            .filter(|line| line.starts_with("  fault") || line.starts_with("  warning"));
        assert!(
            findings.any(|line| line.contains(words)) && (code < 0 || exit == Some(code)),
            "{tables}\n{said}"
        );
    }
    let (exit, said) = doctor(
        &desk,
        "[[check]]\ntcp = true\ninterval = '2s'\ntimeout = '500ms'",
    );
    assert!(exit == Some(0) && !said.contains("interval"), "{said}");
}

#[tokio::test]
async fn commands_read_units_and_refuse_addresses_that_would_become_others() {
    let desk = Desk::new();
    let agent = desk.start("lb-1", &[]).await;
    for address in ["127.0.0.010:80", "10.1:80", "0x7f.0.0.1:80"] {
        let ran = desk.run(&agent, &["backends", "add", "web-1", address], "");
        assert!(
            ran.code != Some(0)
                && (ran.out + &ran.err).contains(address.split(':').next().unwrap())
        );
    }
    desk.run(
        &agent,
        &["backends", "add", "web-1", "10.0.0.1:80", "--pool", "web"],
        "",
    );
    for (typed, millis) in [
        ("90", 90_000),
        ("1.5m", 90_000),
        ("2h", 7_200_000),
        ("60000ms", 60_000),
    ] {
        desk.run(&agent, &["drain", "web-1", "--for", typed], "");
        let order = desk.json(&agent, &["get", "drain"])["records"][0]["value"].take();
        assert_eq!(order["deadline_ms"], millis, "{typed}: {order}");
        desk.run(&agent, &["undrain", "web-1"], "");
    }
    assert!(
        desk.fails(&agent, &["drain", "web-1", "--for", "5x"], 2)
            .contains("5x")
    );
    let moved = desk.run(
        &agent,
        &["backends", "add", "web-1", "10.0.0.1:80", "--pool", "api"],
        "",
    );
    assert!(
        (moved.out + &moved.err).contains("pool web"),
        "the backend leaves its first pool"
    );
}

#[test]
fn doctor_finds_a_misspelt_key_in_a_file_without_the_table_agent() {
    let desk = Desk::new();
    let source = "[[source]]\npool = 'web'\ncomand = 'true'";
    desk.write("lb-1.toml", format!("[cluster]\n{source}"));

    let ran = desk.run_line("doctor --config lb-1.toml");

    assert_eq!(ran.code, Some(1), "{}", ran.out);
    assert!(ran.out.contains("comand"), "{}", ran.out);
}
