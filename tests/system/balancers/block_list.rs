//! The recipe of docs/block-list.md, with 15,000 bans at a real HAProxy and a real nginx.

use std::{
    io::{self, Read as _, Write as _},
    net::SocketAddr,
    os::unix::net::UnixStream,
    time::{Duration, Instant},
};

use serde_json::json;
use socket2::{Domain, Socket, Type};

use crate::support::{
    agents::{Agent, Desk},
    balancers::{Program, host::Host},
    process::Process,
    wait::until,
};

const PAGE: &str = include_str!("../../../docs/block-list.md");
const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/contrib/block-list");
const BANS: u32 = 15_000;
/// Each of these would make one of the two configurations invalid, or ban more than was meant.
const MISTYPED: [&str; 8] = [
    "192.0.2.777",
    "example.org",
    "192.0.2.1; }",
    "fe80::1%a;\n0.0.0.0/0",
    "127.1.2.3/8",
    "0.0.0.0/0",
    "::/64",
    "255.255.255.255",
];

/// The page's line that begins with this text, with the files in the test's directory.
fn line_of_page(beginning: &str, desk: &Desk) -> String {
    let mut lines = PAGE.lines().map(str::trim);
    let line = lines.find(|line| line.starts_with(beginning)).unwrap();
    line.replace("/var/lib/block-list", desk.dir.path().to_str().unwrap())
}

/// Whether the balancer serves a client with this address.
fn serves(front: SocketAddr, client: &str) -> bool {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    let source = SocketAddr::new(client.parse().unwrap(), 0);
    socket.bind(&source.into()).unwrap();

    let mut answer = String::new();
    let exchanged = socket
        .connect(&front.into())
        .and_then(|()| (&socket).write_all(b"GET / HTTP/1.0\r\nHost: test\r\n\r\n"))
        .and_then(|()| (&socket).read_to_string(&mut answer));
    exchanged.is_ok() && answer.split(' ').nth(1) == Some("200")
}

fn ban(agent: &Agent, keys: impl IntoIterator<Item = String>) {
    let keys: Vec<_> = keys.into_iter().collect();
    let mut talk = agent.connect();

    for batch in keys.chunks(100) {
        for key in batch {
            let request = json!({ "command": "set", "state_type": "bans", "key": key, "value": 1 });
            talk.say(format!("{request}\n").as_bytes());
        }
        for _ in batch {
            assert_eq!(talk.line()["ok"], true);
        }
    }
}

/// Fills the list, and starts the script.
async fn feed(host: &Host, options: &[&str]) -> Process {
    let agent = host.agent.as_ref().unwrap();
    ban(
        agent,
        (0..BANS).map(|n| format!("10.0.{}.{}", n / 250, n % 250)),
    );
    ban(agent, MISTYPED.map(str::to_owned));
    // Two spellings of one address, and one that nginx would not match as it is.
    ban(
        agent,
        ["2001:DB8::1", "2001:db8:0::1", "::ffff:127.0.0.8"].map(str::to_owned),
    );

    let arguments = [&["bans", "--socket", "lb-1.sock"], options].concat();
    let mut command = host.desk.command_of(SCRIPT, &arguments);
    let script = host.desk.logged("script", &mut command);
    until("the list is loaded", || {
        !serves(host.program.front, "127.0.0.8")
    })
    .await;
    script
}

/// Runs an order, and returns the time until the balancer does or does not serve the client.
async fn effect_of(host: &Host, order: &[&str], client: &str, is_served: bool) -> Duration {
    // For a moment after a reload, nginx's old workers accept too.
    until("the order will change something", || {
        serves(host.program.front, client) != is_served
    })
    .await;
    let started_at = Instant::now();

    host.run(order);
    until("the order takes effect", || {
        serves(host.program.front, client) == is_served
    })
    .await;
    started_at.elapsed()
}

/// Bans and lifts while the balancer and the agent restart. Returns the longest time to an effect.
async fn live_with_the_list(host: &mut Host) -> Duration {
    let front = host.program.front;
    let mut slowest = Duration::ZERO;
    for client in ["127.0.0.5", "127.0.0.6", "127.0.0.7"] {
        slowest = slowest.max(effect_of(host, &["set", "bans", client, "x"], client, false).await);
        slowest = slowest.max(effect_of(host, &["remove", "bans", client], client, true).await);
    }
    assert_eq!(
        host.read("script.log").matches("skipping").count(),
        MISTYPED.len()
    );

    // An agent that restarts without its state must lift no ban.
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let seeds = format!(
        "bind-port = 0\npersist-state = false\nseeds = ['{}']",
        silent.local_addr().unwrap()
    );
    host.desk.configure("lb-1", &seeds, "");
    host.desk.restart(host.agent.as_mut().unwrap()).await;
    host.program.restart().await;
    until("the balancer serves", || serves(front, "127.0.0.5")).await;
    assert!(!serves(front, "127.0.0.8"));

    // A new cluster has another list.
    host.desk
        .configure("lb-1", "bind-port = 0\npersist-state = false", "");
    host.desk.restart(host.agent.as_mut().unwrap()).await;
    until("the old ban is lifted", || serves(front, "127.0.0.8")).await;
    effect_of(
        host,
        &["set", "bans", "127.0.1.0/24", "x"],
        "127.0.1.9",
        false,
    )
    .await;
    slowest
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn haproxy_follows_the_list_without_a_reload() {
    let host = Host::new(|desk, backends| Program::haproxy(desk, "haproxy", backends)).await;
    let Some(mut host) = host else { return };
    let rule = line_of_page("tcp-request", &host.desk);
    host.edit(
        "haproxy.cfg",
        "    use_backend",
        &format!("{rule}\n    use_backend"),
    );
    host.write("bans.map", "");
    host.start(2).await;
    host.load = None;

    let map = host.desk.path("bans.map");
    let options = [
        "--haproxy-map",
        map.to_str().unwrap(),
        "--haproxy-socket",
        "haproxy.sock",
    ];
    let _script = feed(&host, &options).await;
    let slowest = live_with_the_list(&mut host).await;

    let mut socket = UnixStream::connect(host.desk.path("haproxy.sock")).unwrap();
    writeln!(socket, "del map {} 127.0.1.0/24", map.display()).unwrap();
    assert_eq!(io::read_to_string(socket).unwrap().trim(), "");
    until("a ban that was lifted by hand returns", || {
        !serves(host.program.front, "127.0.1.9")
    })
    .await;

    println!(
        "block list: with {BANS} bans, the slowest of six orders took {slowest:.0?} at HAProxy"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn nginx_follows_the_list_with_a_pause_between_reloads() {
    let host = Host::new(|desk, _| Program::nginx(desk)).await;
    let Some(mut host) = host else { return };
    let geo = line_of_page("geo", &host.desk);
    let rule = line_of_page("if (", &host.desk);
    host.edit(
        "nginx.conf",
        "server {",
        &format!("{geo}\nserver {{ {rule}"),
    );
    host.write("bans.geo", "");
    host.start(2).await;
    host.settle().await;
    host.load = None;

    let reload = "date +%s.%N >>reloads; kill -HUP $(cat nginx.pid)";
    let options = [
        "--nginx-geo",
        "bans.geo",
        "--nginx-reload",
        reload,
        "--nginx-pause",
        "0.7",
    ];
    let _script = feed(&host, &options).await;
    live_with_the_list(&mut host).await;

    let reloads = host.read("reloads");
    let times: Vec<f64> = reloads.lines().map(|line| line.parse().unwrap()).collect();
    assert!(
        times.windows(2).all(|pair| pair[1] - pair[0] >= 0.7),
        "{times:?}"
    );
}
