//! Agents check real servers on 127.0.0.1, and balancers in another process follow the results.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Instant,
};

use phalanx::{
    Cluster,
    lb::{Backend, BackendState, Fleet},
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
    task::JoinHandle,
};

use crate::support::{
    agents::{Agent, Desk},
    nodes::{config, id, started},
    ports::reserved_port,
    process::outcome,
    wait::until,
};

/// A backend that answers with that status until it is killed, and how often it was asked.
async fn serve(address: &str, status: u16) -> (String, JoinHandle<()>, Arc<AtomicUsize>) {
    let server = TcpListener::bind(address).await.unwrap();
    let (address, asked) = (
        server.local_addr().unwrap().to_string(),
        Arc::new(AtomicUsize::new(0)),
    );
    let count = Arc::clone(&asked);
    let serving = tokio::spawn(async move {
        while let Ok((mut stream, _)) = server.accept().await {
            count.fetch_add(1, SeqCst);
            let _ = stream.read(&mut [0; 1_024]).await;
            let answer = format!("HTTP/1.1 {status} So\r\ncontent-length: 0\r\n\r\n");
            let _ = stream.write_all(answer.as_bytes()).await;
        }
    });
    (address, serving, asked)
}

/// An agent with a check in each zone, and balancers of a program beside it.
async fn zones(desk: &Desk, checks: &str) -> (Vec<Agent>, Vec<(Cluster, Fleet)>) {
    let (mut agents, mut balancers) = (Vec::<Agent>::new(), Vec::new());
    for zone in ["fra", "lon"] {
        let seeds: Vec<_> = agents.iter().map(|agent| agent.address.clone()).collect();
        let cluster = format!("bind-port = 0\nseeds = {seeds:?}\nzone = {zone:?}");
        desk.configure(&format!("agent-{zone}"), &cluster, checks);
        agents.push(desk.start_configured(&format!("agent-{zone}")).await);
        let mut config = config(
            desk.authority.issue(&id(&format!("lb-{zone}"))).unwrap(),
            &[],
        );
        config.seeds = vec![agents[0].address.clone()];
        config.zone = Some(zone.into());
        let node = started(config).await;
        let fleet = Fleet::attach(&node).unwrap();
        balancers.push((node, fleet));
    }
    until("all see all", || {
        balancers.iter().all(|(node, _)| node.cluster_size() == 4)
    })
    .await;
    (agents, balancers)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backend_that_answers_with_an_error_or_not_at_all_is_down() {
    let desk = Desk::new();
    let (failing, _serving, _) = serve("127.0.0.1:0", 503).await;
    // It takes connections and says nothing.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let silent = (silent.local_addr().unwrap().to_string(), silent);
    let check = format!(
        "[[check]]\nhttp = \"/\"\ninterval = 0.2\nbackends = {{ failing = {failing:?}, silent = {:?} }}\n",
        silent.0
    );
    let (_agents, balancers) = zones(&desk, &check).await;
    for (name, why) in [
        ("failing", "HTTP status 503"),
        ("silent", "no answer within 200ms"),
    ] {
        until(why, || {
            balancers.iter().all(|(_, fleet)| {
                let view = fleet.view(name);
                view.state == BackendState::Down && view.why.contains(why)
            })
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hanging_pool_delays_no_other_and_a_name_that_does_not_resolve_is_no_result() {
    let desk = Desk::new();
    // It takes connections and says nothing.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let silent = (silent.local_addr().unwrap().to_string(), silent);
    let hanging: Vec<_> = (0..300)
        .map(|number| format!("b{number} = {:?}", silent.0))
        .collect();
    let (address, _serving, asked) = serve("127.0.0.1:0", 200).await;
    let checks = format!(
        "[[check]]\nhttp = '/'\ninterval = 3600\ntimeout = 3600\nbackends = {{ {} }}\n\
         [[check]]\nhttp = '/'\ninterval = 0.1\nbackends = {{ web = {address:?}, unnamed = '..:80' }}",
        hanging.join(", ")
    );
    desk.configure("lb-1", "bind-port = 0", &checks);
    let agent = desk.start_configured("lb-1").await;
    until("the other pool is checked again and again", || {
        asked.load(SeqCst) > 5
    })
    .await;
    let shown = || desk.ok(&agent, &["backends", "show", "unnamed"]);
    until("the checker names its own trouble", || {
        shown().contains("unknown: this node cannot check it")
    })
    .await;
    assert!(shown().starts_with("unnamed is ready"));
}

#[test]
fn a_check_that_makes_no_sense_is_refused_with_its_line() {
    let desk = Desk::new();
    desk.configure("lb-1", "bind-port = 0", "[[check]]\nhttp = \"health\"");
    let output = desk
        .command(&["agent", "--config", "lb-1.toml"])
        .output()
        .unwrap();
    let refused = outcome(&output);
    let says = ["lb-1.toml line", "begins with /"]
        .iter()
        .all(|says| refused.err.contains(says));
    assert!(
        refused.code != Some(0) && says,
        "{:?} {}",
        refused.code,
        refused.err
    );
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_backend_that_dies_is_out_of_use_at_all_balancers_and_comes_back() {
        let desk = Desk::new();
        let (address, mut serving, asked) = serve(&reserved_port().to_string(), 200).await;
        let check = format!(
            "[[check]]\nhttp = \"/health\"\ninterval = 0.2\nfall = 3\nbackends = {{ web-1 = {address:?} }}\n\
             [[check]]\npool = \"db\"\ntcp = true\ninterval = 0.2\n"
        );
        let (_agents, balancers) = zones(&desk, &check).await;
        let is = |name: &str, state| {
            balancers
                .iter()
                .all(|(_, fleet)| fleet.view(name).state == state)
        };
        let is_checked = || {
            balancers
                .iter()
                .all(|(_, fleet)| !fleet.view("web-1").health.opinions.is_empty())
        };
        until("both zones have checked it", is_checked).await;
        let mut took = Vec::new();
        for _ in 0..5 {
            until("it is in use", || is("web-1", BackendState::Ready)).await;
            serving.abort();
            let _ = serving.await; // the listener is closed
            let died = Instant::now();
            until("it is down", || is("web-1", BackendState::Down)).await;
            took.push(died.elapsed());
            serving = serve(&address, 200).await.1;
        }
        took.sort_unstable();
        println!(
            "out of use after three checks of 200 ms each: median {:?}, worst {:?}",
            took[2], took[4]
        );
        assert!(asked.load(SeqCst) > 0);
        assert!(
            balancers[0].1.view("web-1").health.opinions.len() <= 4,
            "two of each zone at most"
        );

        // Checks follow the shared list without a restart.
        let (address, _serving, _) = serve("127.0.0.1:0", 200).await;
        let mut backend = Backend::at(address);
        backend.pool = Some("db".into());
        balancers[0].1.backends().set("db-1", backend).unwrap();
        let opinions = |name: &str| balancers[0].1.view(name).health.opinions.len();
        until("it is checked as soon as it is listed", || {
            opinions("db-1") > 0
        })
        .await;
        balancers[0].1.backends().remove("db-1").unwrap();
        until("nobody says anything of it any more", || {
            opinions("db-1") == 0
        })
        .await;
    }
}
