//! A node without a balancer shows what HAProxy and nginx do with each backend, and orders count
//! only those that work.

use std::sync::atomic::Ordering::SeqCst;

use super::drained::haproxy::{configured, start};
use crate::support::{
    agents::Agent,
    balancers::{Program, host::Host},
    wait::until,
};

/// Starts an agent without a balancer, and waits until it has the record of the host's agent.
async fn operator(host: &Host, timers: &str) -> Agent {
    let seed = &host.agent.as_ref().unwrap().address;
    host.desk
        .configure("ops", &format!("bind-port = 0\nseeds = ['{seed}']"), "");
    host.edit("ops.toml", "ping-interval-ms = 200", timers);
    let agent = host.desk.start_configured("ops").await;
    let has_record = || {
        host.desk
            .run(&agent, &["get", "lb-balancers"], "")
            .out
            .contains("haproxy")
    };
    until("it has the balancer's record", has_record).await;
    agent
}

const USUAL: &str = "ping-interval-ms = 200";

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_server_that_gets_no_requests_says_why_at_any_node_and_gives_the_floor_no_room() {
    let pool = |name: &str, options: &str| {
        format!("backend {name}\n server {name}-1 @0 check\n server {name}-2 @1 {options}\n")
    };
    let others = [
        ("maint", "check", "in maintenance by hand"),
        ("drain", "", "drained by hand"),
        ("zero", "weight 0", "its weight is 0"),
        ("follower", "track maint/maint-2", "it tracks maint/maint-2"),
        ("off", "disabled", "`disabled`"),
        ("spare", "backup", "it is a backup"),
    ];
    let sections = others
        .map(|(name, options, _)| pool(name, options))
        .concat();
    let Some(mut host) = configured(&(pool("web", "") + &sections)).await else {
        return;
    };
    host.program.table = format!("min-ready = 1\n{}", host.program.table);
    start(&mut host).await;
    host.program
        .ask_haproxy("set server maint/maint-2 state maint; set server drain/drain-2 state drain");
    let ops = operator(&host, USUAL).await;
    for (name, _, why) in others {
        let shown = || {
            host.desk
                .ok(&ops, &["backends", "show", &format!("{name}-2")])
        };
        until(why, || {
            shown()
                .lines()
                .next()
                .is_some_and(|line| line.contains("at 0 of 1") && line.contains(why))
        })
        .await;
    }
    let summary = || host.desk.json(&ops, &["top"])["summary"].take();
    until("the summary has them", || {
        summary()["text"]
            .to_string()
            .contains("6 backends set aside")
    })
    .await;
    assert_eq!(summary()["level"], "ok");

    for (name, ..) in &others[..5] {
        assert!(
            host.desk
                .fails(&ops, &["drain", &format!("{name}-1")], 1)
                .contains("would have 0 of")
        );
        host.desk
            .ok(&ops, &["drain", &format!("{name}-2"), "--wait", "45"]);
    }
    host.desk.ok(&ops, &["drain", "spare-1", "--wait", "45"]);
    host.desk.fails(&ops, &["drain", "spare-2"], 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_failure_at_one_balancer_shows_at_the_operator_unless_another_section_uses_the_server() {
    let sections = "backend web\n option httpchk\n default-server check inter 100ms\n server web-1 @0\n server web-2 @1\n\
        backend writes\n option httpchk\n http-check expect status 299\n server web-1 @0 check inter 100ms\n server db @2";
    let Some(mut host) = configured(sections).await else {
        return;
    };
    start(&mut host).await;
    let ops = operator(&host, USUAL).await;
    let says = |command: &[&str], text: &str| host.desk.ok(&ops, command).contains(text);
    until("the replica is known", || {
        says(
            &["backends", "show", "web-1"],
            "in pool writes, its checks fail",
        )
    })
    .await;
    assert!(says(&["backends"], "3 backends: 3 ready\n"));

    for backend in &host.backends[..2] {
        backend.is_healthy.store(false, SeqCst);
    }
    until("the summary has it", || {
        says(&["top", "--json"], "web-2 (lb-1: its checks fail)")
    })
    .await;
    until("the list has it", || says(&["backends"], "2 down, 1 ready")).await;
    until("the balancer is not well", || {
        says(&["balancers"], "no backend takes requests in pool web")
    })
    .await;
    until("the balancer is not called ok", || {
        says(&["top"], "empty pool")
    })
    .await;
    // Only the balancer knows `db`, which has no checks.
    until("the summary counts as the list does", || {
        says(&["top"], "1 of 3 backends ready")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn undrain_waits_until_haproxy_has_checked_the_server_and_a_weight_names_its_share() {
    let servers = "server web-1 @0\n server web-2 @1 check inter 200ms\n server web-3 @2 weight 2";
    let Some(mut host) = configured(&format!("backend web\n option httpchk\n {servers}")).await
    else {
        return;
    };
    start(&mut host).await;
    host.backends[1].is_healthy.store(false, SeqCst);
    host.run(&["drain", "web-2", "--then-close", "0", "--wait", "45"]);
    assert!(
        host.fails(&["undrain", "web-2", "--wait", "2"])
            .contains("not in use at every balancer")
    );
    host.backends[1].is_healthy.store(true, SeqCst);
    host.run(&["undrain", "web-2", "--wait", "45"]);
    assert!(
        host.program
            .ask_haproxy("show stat")
            .lines()
            .any(|row| row.starts_with("web,web-2,") && row.contains(",UP"))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn undrain_waits_until_nginx_has_loaded_the_backend() {
    let Some(mut host) = Host::new(|desk, _| Program::nginx(desk)).await else {
        return;
    };
    host.start(2).await;
    host.drain(&["web-2"], &[1]).await;
    let good = host.edit(
        "nginx.conf",
        "include upstream.conf;",
        "include upstream.conf; nonsense;",
    );
    let refusal = || host.fails(&["undrain", "web-2", "--wait", "2"]);
    until("it names nginx", || {
        refusal().contains("web-2 at lb-1/nginx: it is not loaded yet")
    })
    .await;
    host.desk.write("nginx.conf", good);
    host.run(&["undrain", "web-2", "--wait", "45"]);
    host.uses(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_name_that_is_not_listed_needs_the_answer_of_every_live_balancer() {
    let Some(mut host) = configured("backend web\n server web-1 @0\n server web-2 @1").await else {
        return;
    };
    start(&mut host).await;
    let ops = operator(&host, "ping-interval-ms = 600000").await; // so that it suspects nobody
    host.agent.as_ref().unwrap().signal("STOP");
    assert!(
        host.desk
            .fails(&ops, &["drain", "web-1"], 1)
            .contains("no answer from lb-1, where")
    );
    assert!(
        host.desk
            .ok(&ops, &["drain", "web-1", "--force"])
            .contains("no answer from lb-1: its servers")
    );
}
