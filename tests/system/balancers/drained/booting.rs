//! A balancer that boots after its agent's `READY=1` has the drains that it has missed.
//!
//! `tests/deploying` reboots hosts under systemd itself.

use crate::support::{
    agents::{Agent, Desk},
    balancers::{
        Program,
        host::{Host, REST},
        http::Load,
    },
    service_manager::ServiceManager,
    wait::until,
};

fn await_ready(manager: &ServiceManager) {
    assert!(manager.next_notification().starts_with("READY=1"));
}

/// Shuts the host down in order, and drains web-1 at the returned operator meanwhile.
async fn drain_while_off(host: &mut Host) -> Agent {
    host.start(2).await;
    host.settle().await;
    let mut agent = host.agent.take().unwrap();
    let operator = host.desk.start("operator", &[&agent]).await;
    until("the balancer is known", || {
        let listed = host.desk.run(&operator, &["balancers"], "").out;
        listed.contains("all answer, obey")
    })
    .await;

    host.load = None;
    host.program.stop().await;

    // A stopping agent waits only a second for its last look at the balancer, which a busy machine
    // can miss. `shutdown` tests that look.
    until("the operator knows of the stop", || {
        let listed = host.desk.run(&operator, &["balancers"], "").out;
        listed.contains(" stopped ")
    })
    .await;
    agent.signal("TERM");
    assert_eq!(agent.ended().await, Some(0));
    host.desk
        .ok(&operator, &["drain", "web-1", "--strict", "--wait", "30"]);

    let cluster = format!("bind-port = 0\nseeds = [{:?}]", operator.address);
    host.desk.configure("lb-1", &cluster, &host.program.table);
    operator
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_files_have_a_missed_drain_when_the_agent_is_ready() {
    let hosts = [
        Host::new(|desk, backends| Program::haproxy(desk, "haproxy", &backends[..2])).await,
        Host::new(|desk, _| Program::envoy(desk)).await,
        Host::new(|desk, _| Program::nginx(desk)).await,
    ];
    for mut host in hosts.into_iter().flatten() {
        // As `systemctl reload` does at boot, the command waits for the balancer's start.
        host.program.table = host.program.table.replace(
            "command = '",
            "command = 'while [ -e booting ]; do sleep 0.1; done; ",
        );
        let operator = drain_while_off(&mut host).await;
        let manager = ServiceManager::bind(&host.desk);
        host.write("booting", "");

        operator.signal("STOP");
        let agent = host.desk.start_configured("lb-1").await;
        operator.signal("CONT");
        await_ready(&manager);

        // The agent must not be able to correct the files, or the balancer, afterwards.
        agent.signal("STOP");
        let requests = host.backends[0].requests();
        host.program.start().await;
        let load = Load::paced(REST, || host.client());
        until("the balancer serves", || load.answered() > 30).await;
        assert_eq!(
            host.backends[0].requests(),
            requests,
            "{}",
            host.program.name
        );
        std::fs::remove_file(host.desk.path("booting")).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_agent_without_peers_lets_its_balancer_boot_and_warns() {
    let desk = Desk::new();
    let manager = ServiceManager::bind(&desk);
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let cluster = format!(
        "bind-port = 0\nseeds = ['{}']",
        silent.local_addr().unwrap()
    );
    desk.configure("lb-1", &cluster, "[haproxy]\nsocket = 'nowhere.sock'");

    let _agent = desk.start_configured("lb-1").await;
    await_ready(&manager);
    until("it warns", || {
        desk.log("lb-1").contains("lacks the latest drains")
    })
    .await;
}
