//! Drains through the manual's recipes for Traefik and Caddy.

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
};

use crate::support::{
    agents::Desk,
    balancers::{
        Program,
        host::{Host, end_request},
        http::websocket,
    },
    wait::until,
};

type Recipe = fn(&Desk) -> Option<Program>;

async fn started(recipe: Recipe, listed: usize) -> Option<Host> {
    let mut host = Host::new(|desk, _| recipe(desk)).await?;
    host.start(listed).await;
    host.settle().await;
    Some(host)
}

/// Each drain also has to outlast the idle connections that the traffic has left.
async fn drain_one_after_the_other(recipe: Recipe) {
    let Some(host) = started(recipe, 3).await else {
        return;
    };
    // Traefik applies at most one change in 2 s, so the second has to wait.
    host.run(&["drain", "web-2"]);
    let (file, address) = (
        host.program.generated.as_ref().unwrap(),
        host.backends[1].address.to_string(),
    );
    until("the file is written", || {
        !std::fs::read_to_string(file).unwrap().contains(&address)
    })
    .await;
    let first = host.drain(&["web-1"], &[0, 1]).await;

    host.drain(&["web-3", "--below-floor"], &[2]).await;
    assert!(
        host.client()
            .get("/")
            .await
            .unwrap_err()
            .to_string()
            .contains("503")
    );
    host.undrain("web-3", 2).await;
    host.spares(&first).await;
}

async fn follow_weights(recipe: Recipe) {
    let Some(host) = started(recipe, 2).await else {
        return;
    };
    host.run(&["weight", "web-1", "9"]);
    let counts = || [0, 1].map(|backend| host.backends[backend].requests());
    let mut before = counts();
    until("web-1 gets most of the requests, and web-2 some", || {
        let now = counts();
        let [one, two] = [now[0] - before[0], now[1] - before[1]];
        if one + two < 50 {
            return false;
        }
        before = now;
        two > 0 && one > two * 5
    })
    .await;
}

async fn echoes(stream: &mut BufReader<TcpStream>) {
    stream.write_u8(7).await.unwrap();
    assert_eq!(stream.read_u8().await.unwrap(), 7);
}

async fn drain_beside_websockets(recipe: Recipe) {
    let Some(host) = started(recipe, 2).await else {
        return;
    };
    let (mut own, mut other) = (
        websocket(host.program.front, "web-1").await,
        websocket(host.program.front, "web-2").await,
    );
    let silent = host.begin_request("").await;
    host.waits("web-1", &["1 open"]);
    echoes(&mut own).await;
    drop(own);
    let drained = host.drain(&["web-1"], &[0]).await;
    echoes(&mut other).await;
    // A client from before the drain may be turned away, but not sent to the backend.
    let answer = end_request(silent, "GET / HTTP/1.1\r\nHost: test\r\n\r\n").await;
    assert_ne!(answer.as_deref(), Some("web-1"));
    host.spares(&drained).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn traefik_is_drained_in_quick_succession_and_of_its_last_backend() {
    drain_one_after_the_other(Program::traefik).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn caddy_is_drained_in_quick_succession_and_of_its_last_backend() {
    drain_one_after_the_other(Program::caddy).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn both_recipes_follow_weights() {
    follow_weights(Program::traefik).await;
    follow_weights(Program::caddy).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_drain_through_traefik_waits_for_its_own_websocket_and_closes_no_other() {
    drain_beside_websockets(Program::traefik).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_drain_through_caddy_waits_for_its_own_websocket_and_closes_no_other() {
    drain_beside_websockets(Program::caddy).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn traefik_without_loaded_is_unknown() {
    let Some(mut host) = Host::new(|desk, _| Program::traefik(desk)).await else {
        return;
    };
    let correct = host.program.table.clone();
    host.program.table = correct.replace("loaded =", "# loaded =");
    host.start(2).await;
    host.is_unknown("web-1", "set `loaded` or `command`");

    let mut agent = host.agent.take().unwrap();
    agent.signal("TERM");
    agent.ended().await;
    host.desk.configure("lb-1", "bind-port = 0", &correct);
    host.agent = Some(host.desk.start_configured("lb-1").await);
    for backend in &host.backends[..2] {
        host.run(&[
            "backends",
            "add",
            backend.name,
            &backend.address.to_string(),
            "--pool",
            "web",
        ]);
    }
    host.drain(&["web-1"], &[0]).await;
}
