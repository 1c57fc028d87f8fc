//! A missing fact gives the answer *unknown*, and replaces no file.

use super::{haproxy, nginx};
use crate::support::{
    balancers::{Program, host::Host},
    wait::until,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn another_site_of_nginx_holds_the_drains_of_its_backends_until_it_is_reloaded() {
    let Some(mut host) = nginx::configured().await else {
        return;
    };
    let site = "upstream shop { server @0; } upstream unused { server @1; }
        server { listen unix:shop.sock; location / { proxy_pass http://shop; } }";
    host.write("shop.conf", site);
    host.edit(
        "nginx.conf",
        "access_log off;",
        "access_log off; include shop.conf;",
    );
    host.start(3).await;
    host.settle().await;

    assert!(host.doctor().contains("shop.conf passes requests"));
    host.drain(&["web-2"], &[1]).await;
    host.is_unknown("web-1", "shop.conf passes requests");

    host.edit("shop.conf", "http://shop", "http://web");
    host.is_unknown("web-1", "shop.conf passes requests");
    host.program.signal("HUP");
    host.drain(&["web-1"], &[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_users_file_stays_until_all_its_servers_are_listed() {
    let Some(mut host) = nginx::configured().await else {
        return;
    };
    let users_file = "upstream web { server @0; server @1; server @2 down; server 127.0.0.1:2 backup; } # server 10.0.0.9;";
    host.write("upstream.conf", users_file);
    let written = host.read("upstream.conf");
    host.start(1).await;

    let missing = host.backends[1].address.to_string();
    until("it names the missing server", || {
        host.desk
            .run(host.agent.as_ref().unwrap(), &["balancers"], "")
            .out
            .contains(&missing)
    })
    .await;
    assert_eq!(host.read("upstream.conf"), written);

    host.run(&["backends", "add", "web-2", &missing, "--pool", "web"]);
    host.settle().await;
    assert!(host.read("upstream.conf").contains("web-2"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_check_leaves_no_mark_behind() {
    let Some(mut host) = nginx::configured().await else {
        return;
    };
    let mark = host.desk.path("mark-").display().to_string();
    host.edit(nginx::TEMPLATE, ".phalanx-", &mark);
    let (before_command, _) = host.program.table.split_once("command").unwrap();
    host.program.table = format!("{before_command}command = 'ls >at-reload'\n");

    host.start_agent("").await;
    host.run(&["backends", "add", "web-1", "127.0.0.1:1", "--pool", "web"]);

    until("the command has run", || {
        host.read("at-reload").contains("upstream.conf")
    })
    .await;
    assert!(!host.read("at-reload").contains("mark-"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_stopped_haproxy_that_loads_no_state_confirms_no_drain() {
    let section = "backend web\n server web-1 @0\n server web-2 @1";
    let Some(mut host) = haproxy::configured(section).await else {
        return;
    };
    host.edit("haproxy.cfg", "load-server-state-from-file global", "");
    haproxy::start(&mut host).await;

    host.load = None;
    host.program.stop().await;

    until("no backend is shown as in use", || {
        let listed = host.desk.json(host.agent.as_ref().unwrap(), &["backends"]);
        let is_stopped = listed["summary"]["text"].to_string().contains("stopped");
        let mut rows = listed["backends"].as_array().unwrap().iter();
        is_stopped && rows.all(|row| row["balancers"][0].is_null())
    })
    .await;
    host.is_unknown("web-1", "would start without the drain");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_floor_does_not_count_an_endpoint_before_envoys_first_check() {
    let Some(mut host) = Host::new(|desk, _| Program::envoy(desk)).await else {
        return;
    };
    host.start(1).await;

    let hanging = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = hanging.local_addr().unwrap().to_string();
    host.run(&["backends", "add", "hanging", &address, "--pool", "web"]);

    until("Envoy awaits its check", || {
        host.run(&["backends", "show", "hanging"])
            .contains("not passed a check yet")
    })
    .await;
    assert!(host.fails(&["drain", "web-1"]).contains("--below-floor"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_undrain_waits_for_a_lost_balancer_that_has_applied_the_drain() {
    let Some(mut host) = nginx::started().await else {
        return;
    };
    let mut agent = host.agent.take().unwrap();
    host.agent = Some(host.desk.start("operator", &[&agent]).await);
    host.settle().await;
    host.drain(&["web-1"], &[0]).await;

    agent.signal("TERM");
    agent.ended().await;

    let words = [
        "lb-1 still has it drained",
        "phalanx forget lb-1",
        "--skip-lost",
    ];
    host.fails_saying(&["undrain", "web-1", "--wait", "1"], &words)
        .await;
    let said = host.run(&["undrain", "web-2", "--wait", "45"]);
    assert!(said.contains("lb-1 has not confirmed"), "{said}");
}
