//! The operator means a machine: a drain covers every entry for it.

use crate::support::{
    balancers::{Program, host::Host},
    wait::until,
};

async fn started() -> Option<Host> {
    let mut host = Host::new(|desk, _| Program::envoy(desk)).await?;
    host.start(3).await;
    Some(host)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_second_entry_for_an_address_in_a_pool_follows_the_same_orders() {
    let Some(host) = started().await else { return };
    let address = host.backends[0].address.to_string();
    host.run(&["backends", "add", "twin", &address, "--pool", "web"]);
    // A new entry that is drained before its first check would still be down after the drain.
    until("twin has passed a check", || {
        host.run(&["backends", "show", "twin"]).contains("is ready")
    })
    .await;

    host.drain(&["web-1"], &[0]).await;

    let said = host.run(&["undrain", "web-1"]);
    assert!(said.contains("twin takes requests again"), "{said}");
    host.uses(0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_drain_of_a_host_covers_a_backend_that_is_listed_there_while_it_waits() {
    let Some(host) = started().await else { return };
    let request = host.open_request(2).await;
    let mut drain = host.desk.command(&[
        "drain",
        "127.0.0.2",
        "--wait",
        "120",
        "--socket",
        "lb-1.sock",
    ]);
    let drain = tokio::task::spawn_blocking(move || drain.output().unwrap());
    until("the drain waits", || {
        host.run(&["backends", "show", "web-3"])
            .contains("is draining")
    })
    .await;
    host.run(&["backends", "add", "late", "127.0.0.2:1", "--pool", "web"]);
    request.finish().await;
    let said = String::from_utf8(drain.await.unwrap().stdout).unwrap();
    assert!(
        said.contains("web-3 is drained") && said.contains("late is drained"),
        "{said}"
    );
}
