//! Balancers with the same list and slots give each backend the same slot.

use std::fs;

use crate::support::{
    agents::{Agent, Desk},
    balancers::{
        HAPROXY_CFG, Program,
        http::{Backend, Client},
    },
    wait::until,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_haproxy_that_is_installed_later_hashes_every_key_like_the_first() {
    let desk = Desk::new();
    let backends = [
        Backend::start("web-b").await,
        Backend::start("web-c").await,
        Backend::start("web-a").await,
    ];
    let (head, _) = HAPROXY_CFG.split_once("frontend").unwrap();
    let mut programs = Vec::new();
    let mut agents = Vec::<Agent>::new();
    for (node, name) in [("lb-1", "haproxy-1"), ("lb-2", "haproxy-2")] {
        let Some(mut haproxy) = Program::haproxy(&desk, name, &backends) else {
            return;
        };
        let section = format!(
            "listen web\n bind {}\n balance uri\n hash-type consistent\n\
             server-template slot 1-6 unused.invalid:1 init-addr last,127.0.0.1 disabled\n",
            haproxy.front
        );
        fs::write(
            desk.path(&format!("{name}.cfg")),
            head.replace("@NAME", name) + &section,
        )
        .unwrap();
        haproxy.start().await;
        let seeds: Vec<_> = agents.iter().map(|agent| &agent.address).collect();
        desk.configure(
            node,
            &format!("bind-port = 0\nseeds = {seeds:?}"),
            &haproxy.table,
        );
        agents.push(desk.start_configured(node).await);
        for backend in &backends {
            desk.ok(
                &agents[0],
                &[
                    "backends",
                    "add",
                    backend.name,
                    &backend.address.to_string(),
                    "--pool",
                    "web",
                ],
            );
            let address = format!(",{},", backend.address);
            let serves = |row: &str| row.contains(&address) && row.contains(",no check,");
            until("it has a slot", || {
                haproxy.ask_haproxy("show stat").lines().any(serves)
            })
            .await;
        }
        programs.push(haproxy);
    }
    let mut clients = [0, 1].map(|index| Client::new(programs[index].name, programs[index].front));
    for key in 0..30 {
        let path = format!("/user-{key}");
        assert_eq!(
            clients[0].get(&path).await.unwrap(),
            clients[1].get(&path).await.unwrap(),
            "{path}"
        );
    }
}
