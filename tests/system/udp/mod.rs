//! Four processes of `examples/udp_balancer.rs` behind a router, in a network namespace of their
//! own.

mod traffic;
#[path = "../../../examples/udp_balancer.rs"]
mod udp_balancer;

use std::{
    env, fs,
    net::SocketAddr,
    process::Command,
    time::{Duration, Instant},
};

use tokio::time::sleep;

use self::traffic::{Client, Router, start_backend};
use crate::support::{
    agents::Desk,
    namespaces::{Net, tell},
    process::{Process, allow_open_files, alone, alone_in},
    wait::until,
};

/// Set for the test's process inside the namespace.
const INSIDE: &str = "UDP_TEST_INSIDE";
const LONG_FLOWS: usize = 200;
const SHORT_CLIENTS: usize = 10;
const IDLE: Duration = Duration::from_secs(30);
const PARTITION: Duration = Duration::from_secs(20);
/// Cuts the first two balancers off from the other two, and leaves the clients' packets alone.
const CUT: &str = "table inet cut { chain input { type filter hook input priority 0; \
    udp dport 7946 ip saddr 127.0.0.10/31 ip daddr 127.0.0.12/31 drop; \
    udp dport 7946 ip saddr 127.0.0.12/31 ip daddr 127.0.0.10/31 drop; }; }";

#[test]
fn no_long_flow_changes_its_backend_whatever_happens_to_the_balancers() {
    let Some(mut net) = Net::new(&["ip", "nft"]) else {
        return;
    };
    let command = net.host("udp").command(env::current_exe().unwrap());

    let status = alone_in(command, "udp::run_fleet")
        .env(INSIDE, "1")
        .status();
    assert!(status.unwrap().success());
}

#[test]
#[ignore = "the process of a balancer, which another test starts"]
fn run_udp_balancer() {
    if env::var_os("SERVICE").is_some() {
        udp_balancer::main().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "the process inside the namespace, which another test starts"]
async fn run_fleet() {
    if env::var_os(INSIDE).is_none() {
        return;
    }
    allow_open_files();
    let mut fleet = Fleet::start().await;

    fleet.start_balancer(3).await;
    fleet.route_to(&[0, 1, 2, 3], "a scale-out").await;

    fleet.router.set([1, 2, 3].map(front));
    let mut leaving = fleet.balancers[0].take().unwrap();
    leaving.signal("TERM");
    assert_eq!(leaving.ended().await, Some(0));
    fleet.route_to(&[1, 2, 3], "a graceful stop").await;

    fleet.balancers[1].take().unwrap().kill();
    fleet.route_to(&[2, 3], "a kill").await;
    until("the death is known", || {
        fleet.order(2, "members").1.contains("dead")
    })
    .await;

    fleet.start_balancer(0).await;
    fleet.start_balancer(1).await;
    fleet.route_to(&[0, 1, 2, 3], "a restart").await;

    fleet.partition().await;
    fleet.route_to(&[3, 2, 1, 0], "a partition").await;

    let mut replaced = fleet.balancers[2].take().unwrap();
    fleet.start_balancer(2).await;
    assert_eq!(replaced.ended().await, Some(0));
    fleet.route_to(&[3, 2, 1, 0], "a take_over").await;

    fleet.drain().await;
}

fn host(balancer: usize) -> String {
    format!("127.0.0.{}", 10 + balancer)
}

fn front(balancer: usize) -> SocketAddr {
    format!("{}:5300", host(balancer)).parse().unwrap()
}

fn nft(rules: &str) {
    assert!(Command::new("nft").arg(rules).status().unwrap().success());
}

struct Fleet {
    long: Vec<Client>,
    short: Vec<Client>,
    router: Router,
    balancers: [Option<Process>; 4],
    desk: Desk,
}

impl Fleet {
    /// Starts three balancers and the flows, and then doubles the pool. A flow that a balancer
    /// does not know thus goes to another backend in half of the cases.
    async fn start() -> Self {
        let mut fleet = Self {
            long: Vec::new(),
            short: Vec::new(),
            router: Router::default(),
            balancers: Default::default(),
            desk: Desk::new(),
        };
        let first = fleet.spawn(0);
        fleet.balancers[0] = Some(first);
        fleet.start_balancer(1).await;
        fleet.start_balancer(2).await;
        fleet.add_backends(["a", "b"]).await;

        fleet.router.set([0, 1, 2].map(front));
        fleet
            .long
            .resize_with(LONG_FLOWS, || Client::long(&fleet.router));
        fleet
            .short
            .resize_with(SHORT_CLIENTS, || Client::short(&fleet.router));
        fleet.route_to(&[0, 1, 2], "the start").await;

        fleet.add_backends(["c", "d"]).await;
        until("new flows use the new backends", || {
            fleet
                .short
                .iter()
                .any(|client| client.answers().backends.len() == 4)
        })
        .await;
        fleet
    }

    fn spawn(&self, number: usize) -> Process {
        let name = format!("lb-{number}");
        self.desk.certify(&name);
        let seeds = [0, 2].map(|seed| format!("{}:7946", host(seed)));
        let config = format!(
            "[cluster]\nenabled = true\nbind-address = '{}'\nseeds = {seeds:?}\n\
             tls = {{ ca = 'ca.pem', cert = 'cert.pem', key = 'key.pem' }}\n",
            host(number)
        );
        self.desk.write(&format!("{name}/cluster.toml"), config);

        let mut command = alone("udp::run_udp_balancer");
        command
            .current_dir(self.desk.path(&name))
            .env("LISTEN", front(number).to_string())
            .env("SERVICE", "203.0.113.1:53")
            .env("IDLE_SECONDS", IDLE.as_secs().to_string())
            .stdout(fs::File::create(self.desk.path(&format!("{name}.out"))).unwrap());
        self.desk.logged(&name, &mut command)
    }

    async fn start_balancer(&mut self, number: usize) {
        self.balancers[number] = Some(self.spawn(number));
        let output = format!("lb-{number}.out");
        until("it serves", || {
            self.desk.read(&output).contains("serving at")
        })
        .await;
    }

    /// Runs a command at a balancer, and returns whether it has succeeded, and its output.
    fn order(&self, balancer: usize, line: &str) -> (bool, String) {
        let line = format!("{line} --socket lb-{balancer}/balancer.sock");
        let outcome = tokio::task::block_in_place(|| self.desk.run_line(&line));
        (outcome.code == Some(0), outcome.out + &outcome.err)
    }

    async fn add_backends(&self, names: [&'static str; 2]) {
        for name in names {
            let address = start_backend(name).await;
            let (is_added, said) =
                self.order(2, &format!("backends add {name} {address} --pool udp"));
            assert!(is_added, "{said}");
            for balancer in 0..3 {
                until("all have it", || {
                    self.order(balancer, "backends")
                        .1
                        .contains(&address.to_string())
                })
                .await;
            }
        }
    }

    /// Changes the routes, waits for six more answers of each long flow, and asserts that each has
    /// had only one backend.
    async fn route_to(&self, balancers: &[usize], event: &str) {
        self.router.set(balancers.iter().copied().map(front));
        let before: Vec<_> = self
            .long
            .iter()
            .map(|client| client.answers().count)
            .collect();
        until("all flows go on", || {
            let mut flows = self.long.iter().zip(&before);
            flows.all(|(client, before)| client.answers().count >= before + 6)
        })
        .await;

        let answers: Vec<_> = self.long.iter().map(Client::answers).collect();
        let moved = answers
            .iter()
            .filter(|flow| flow.backends.len() > 1)
            .count();
        let answered: usize = answers.iter().map(|flow| flow.count).sum();
        let lost: usize = answers.iter().map(|flow| flow.lost).sum();
        tell(&format!(
            "udp: after {event}, {moved} of {LONG_FLOWS} flows have moved; {answered} answers, {lost} late or lost"
        ));
        assert_eq!(
            moved, 0,
            "flows that have changed their backend after {event}"
        );
    }

    async fn partition(&self) {
        nft(CUT);
        sleep(PARTITION).await;
        assert!(!self.is_whole_at(0) && !self.is_whole_at(2));

        nft("delete table inet cut");
        for balancer in 0..4 {
            until("the partition has ended", || self.is_whole_at(balancer)).await;
        }
    }

    fn is_whole_at(&self, balancer: usize) -> bool {
        let (_, members) = self.order(balancer, "members");
        let rows = members.lines().filter(|line| line.starts_with("lb-"));
        rows.filter(|row| row.contains(" alive ")).count() == 4
    }

    /// Drains `a`, whose flows go on at other balancers while the first one stops.
    async fn drain(&mut self) {
        let (is_drained, said) = self.order(3, "drain a --wait 3");
        assert!(!is_drained, "{said}");

        let mut leaving = self.balancers[0].take().unwrap();
        self.router.set([1, 2, 3].map(front));
        leaving.signal("TERM");
        assert_eq!(leaving.ended().await, Some(0));
        self.route_to(&[1, 2, 3], "a stop during a drain").await;
        let (is_drained, said) = self.order(3, "drain a --wait 3");
        assert!(!is_drained, "{said}");

        self.long
            .retain(|client| !client.answers().backends.contains("a"));
        let silent_at = Instant::now();
        let (is_drained, said) = self.order(3, "drain a --wait 100 --strict");
        assert!(is_drained, "{said}");

        let waited = silent_at.elapsed();
        tell(&format!(
            "udp: the drain ended {waited:.0?} after its last packet, with a time to live of {IDLE:?}"
        ));
        assert!(waited > IDLE / 2, "its flows had not ended");
    }
}
