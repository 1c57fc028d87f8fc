//! Which balancers the fleet's verdicts steer, and for how long.

use std::{fs, sync::atomic::Ordering::SeqCst};

use crate::support::{
    agents::{Agent, Desk},
    balancers::{HAPROXY_CFG, Program, http::Backend},
    ports::reserved_port,
    wait::until,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_haproxys_finding_steers_only_the_same_service_where_it_is_unchecked_or_shared() {
    let (desk, backends) = (
        Desk::new(),
        [Backend::start("a").await, Backend::start("b").await],
    );
    let (head, _) = HAPROXY_CFG.split_once("frontend").unwrap();
    let (mut programs, mut agents) = (Vec::new(), Vec::<Agent>::new());
    // The first HAProxy finds the server `two` failing in all its sections. The second checks some
    // of them itself.
    let failing = "check port 1 inter 100ms";
    let first = [
        ("judged", failing),
        ("shared", failing),
        ("unchecked", failing),
    ];
    let second = [
        ("judged", "check"),
        ("shared", "check"),
        ("unchecked", ""),
        ("other", ""),
    ];
    for (node, name, sections) in [
        ("lb-1", "haproxy-1", &first[..]),
        ("lb-2", "haproxy-2", &second),
    ] {
        let Some(mut haproxy) = Program::haproxy(&desk, name, &backends) else {
            return;
        };
        let [one, two] = backends.each_ref().map(|backend| backend.address);
        let section = |(pool, check): &(&str, &str)| {
            format!("backend {pool}\nserver one {one}\nserver two {two} {check}\n")
        };
        let sections: String = sections.iter().map(section).collect();
        let text = format!(
            "{}frontend front\nbind {}\n{sections}",
            head.replace("@NAME", name),
            haproxy.front
        );
        fs::write(desk.path(&format!("{name}.cfg")), text).unwrap();
        haproxy.start().await;
        let seeds: Vec<_> = agents.iter().map(|agent| &agent.address).collect();
        let tables = format!(
            "[health]\nrule = 'any'\n[pool.shared]\nshared-health = true\n{}",
            haproxy.table
        );
        desk.configure(node, &format!("bind-port = 0\nseeds = {seeds:?}"), &tables);
        agents.push(desk.start_configured(node).await);
        programs.push(haproxy);
    }
    let state = |pool: &str| {
        let rows = programs[1].ask_haproxy(&format!("show servers state {pool}"));
        rows.lines()
            .find(|row| row.contains(" two "))
            .and_then(|row| Some(row.split(' ').nth(6)?.to_owned()))
    };
    // 8 is `drain`, and 1 is `maint`.
    let expected = ["0", "8", "1", "0"].map(|state| Some(state.to_owned()));
    let has_all = || {
        desk.json(&agents[1], &["get", "health"])["records"]
            .to_string()
            .matches("\"unhealthy\"")
            .count()
            == 3
    };
    until("the findings have arrived", has_all).await;
    until("they steer two sections", || {
        second.map(|(pool, _)| state(pool)) == expected
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn generated_files_lose_their_verdicts_when_the_agent_stops_or_cannot_follow_the_fleet() {
    for signal in ["TERM", "KILL"] {
        let desk = Desk::new();
        fs::write(
            desk.path("in"),
            "{% for b in backends %}{{ b.state }} {% endfor %}",
        )
        .unwrap();
        let tables = format!(
            "[[check]]\nhttp = '/health'\ninterval = 0.2\n[[template]]\nsource = 'in'\ntarget = 'out'\n\
             [envoy]\nendpoints = 'eds'\npools = ['web']\nadmin = '{}'",
            reserved_port()
        );
        desk.configure("lb-1", "bind-port = 0", &tables);
        let mut agent = desk.start_configured("lb-1").await;
        for name in ["a", "b", "c", "d"] {
            let backend = Backend::start(name).await;
            backend.is_healthy.store(name != "b", SeqCst);
            desk.ok(
                &agent,
                &["backends", "add", name, &backend.address.to_string()],
            );
        }
        desk.ok(&agent, &["disable", "d"]);
        let read = |name| fs::read_to_string(desk.path(name)).unwrap_or_default();
        let files = || (read("out"), read("eds/web.json").matches("HEALTHY").count());
        until("b is out", || {
            files() == ("ready down ready disabled ".into(), 2)
        })
        .await;
        agent.signal(signal);
        agent.ended().await;
        // A restarted agent finds an empty cluster.
        desk.lose_state("lb-1");
        let _restarted = if signal == "KILL" {
            Some(desk.start_configured("lb-1").await)
        } else {
            None
        };
        until("only the order stays", || {
            files() == ("ready ready ready disabled ".into(), 3)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_template_that_fails_to_render_loses_a_verdict_that_has_ended() {
    let desk = Desk::new();
    fs::write(
        desk.path("in"),
        "{% for b in backends %}{{ b.labels.rack }}={{ b.state }} {% endfor %}",
    )
    .unwrap();
    let tables =
        "[[check]]\nhttp = '/health'\ninterval = 0.2\n[[template]]\nsource = 'in'\ntarget = 'out'";
    desk.configure("lb-1", "bind-port = 0", tables);
    let agent = desk.start_configured("lb-1").await;
    let backends = [Backend::start("a").await, Backend::start("b").await];
    backends[1].is_healthy.store(false, SeqCst);
    for backend in &backends {
        let label = format!("rack={}", backend.name);
        desk.ok(
            &agent,
            &[
                "backends",
                "add",
                backend.name,
                &backend.address.to_string(),
                "--label",
                &label,
            ],
        );
    }
    let file = || fs::read_to_string(desk.path("out")).unwrap_or_default();
    until("b is out", || file() == "a=ready b=down ").await;
    desk.ok(
        &agent,
        &[
            "backends",
            "add",
            "c",
            &Backend::start("c").await.address.to_string(),
        ],
    );
    until("the rendering fails", || {
        desk.log("lb-1").contains("has no label")
    })
    .await;
    assert_eq!(file(), "a=ready b=down ");
    backends[1].is_healthy.store(true, SeqCst);
    until("the verdict is lifted", || file() == "a=ready b=ready ").await;
}
