//! Rolls backends behind HAProxy, nginx and the hyper proxy, each on a node of its own, under
//! traffic.
//!
//! Files hold the roll's commands, so that a test decides when each step ends.

mod pools;
mod ssh;

use std::{
    fs,
    net::{SocketAddr, TcpStream},
    process::Stdio,
    sync::atomic::Ordering::SeqCst,
    time::Instant,
};

use tokio::{sync::OwnedMutexGuard, task::JoinHandle};

use crate::support::{
    agents::{Agent, Desk},
    balancers::{
        Program,
        host::REST,
        http::{Backend, Client, Load, websocket},
    },
    ports::{reserved_port, reserved_udp_port},
    process::{Process, alone},
    rolls::Rolling,
    wait::until,
};

const NAMES: [&str; 4] = ["web-1", "web-2", "web-3", "web-4"];
/// The file `NAME.down` exists from the beginning of a deploy until the test has restarted that
/// backend.
const RUN: &str = r#"touch "$BACKEND.down"; while [ -e "$BACKEND.hold" ]; do sleep 0.05; done"#;
const READY: &str = r#"test ! -e "$BACKEND.down""#;
const ROLL: [&str; 8] = [
    "--pool", "web", "--run", RUN, "--ready", READY, "--steady", "0",
];

struct Fleet {
    load: Vec<Load>,
    restarts: Vec<JoinHandle<()>>,
    /// The agent of each of the `programs`.
    agents: Vec<Agent>,
    programs: Vec<Program>,
    /// The name and the address of each balancer.
    fronts: Vec<(&'static str, SocketAddr)>,
    _proxy: Process,
    backends: Vec<Backend>,
    desk: Desk,
}

impl Fleet {
    async fn start(size: usize) -> Option<Self> {
        Self::start_with(size, |_, _| Some(())).await
    }

    /// `prepare` may edit the configurations of HAProxy and nginx, and add programs.
    async fn start_with(
        size: usize,
        prepare: fn(&Desk, &mut Vec<Program>) -> Option<()>,
    ) -> Option<Self> {
        let desk = Desk::new();
        let mut backends = Vec::new();
        for name in &NAMES[..size] {
            backends.push(Backend::start(name).await);
        }
        let mut programs = vec![
            Program::haproxy(&desk, "haproxy", &backends)?,
            Program::nginx(&desk)?,
        ];
        // The last section has only web-1, and a roll does not empty it.
        desk.append(
            "haproxy.cfg",
            &format!("    server web-2 {}\n", backends[1].address),
        );
        prepare(&desk, &mut programs)?;
        let ports = [(); 3].map(|()| reserved_udp_port());
        let seeds = format!("seeds = ['{}', '{}']", ports[0], ports[1]);
        let mut agents = Vec::new();
        for ((name, port), program) in ["lb-1", "lb-2", "lb-3"]
            .into_iter()
            .zip(ports)
            .zip(&programs)
        {
            desk.configure(
                name,
                &format!("bind-port = {}\n{seeds}", port.port()),
                &program.table,
            );
            agents.push(desk.start_configured(name).await);
        }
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
        }
        let hyper = reserved_port();
        let proxy = start_proxy(&desk, &seeds, hyper).await;
        for program in &mut programs {
            program.start().await;
        }
        let mut fronts: Vec<_> = programs
            .iter()
            .map(|program| (program.name, program.front))
            .collect();
        fronts.push(("hyper", hyper));
        let load = fronts
            .iter()
            .map(|(name, front)| Load::paced(REST, || Client::new(name, *front)))
            .collect();
        let restarts = backends
            .iter()
            .map(|backend| restart_on_deploy(&desk, backend.clone()))
            .collect();
        let fleet = Self {
            load,
            restarts,
            agents,
            programs,
            fronts,
            _proxy: proxy,
            backends,
            desk,
        };
        fleet.all_are_used().await;
        fleet.faults(); // from before the balancers had their backends
        Some(fleet)
    }

    async fn all_are_used(&self) {
        let since = Instant::now();
        for backend in &self.backends {
            let what = format!("every balancer uses {}", backend.name);
            until(&what, || {
                self.fronts
                    .iter()
                    .all(|(front, _)| backend.last(front).is_some_and(|last| last.begun > since))
            })
            .await;
        }
    }

    fn faults(&self) -> Vec<String> {
        self.load.iter().flat_map(Load::faults).collect()
    }

    /// Asserts that no request has failed, or reached a backend during its deploy.
    async fn has_lost_nothing(&self) {
        self.all_are_used().await;
        assert_eq!(self.faults(), [""; 0]);
        assert!(
            !self.restarts.iter().any(JoinHandle::is_finished),
            "a backend got a request during its deploy"
        );
    }

    fn roll(&self, user: &'static str, at: usize, more: &[&str]) -> Rolling<'_> {
        self.desk
            .roll(user, &self.agents[at], &[&ROLL, more].concat())
    }

    fn remove(&self, file: &str) {
        let _ = fs::remove_file(self.desk.path(file)); // not every case has written it
    }

    /// Keeps a request open at web-1, until the result is dropped.
    async fn open_request(&self) -> OwnedMutexGuard<()> {
        let backend = &self.backends[0];
        let gate = backend.gate.clone().lock_owned().await;
        let before = backend.slow_requests();
        let mut client = Client::new("slow", self.programs[0].front);
        tokio::spawn(
            async move { while client.get("/slow?at=web-1").await.unwrap() != "web-1" {} },
        );
        until("the request is open", || backend.slow_requests() > before).await;
        gate
    }
}

async fn start_proxy(desk: &Desk, seeds: &str, front: SocketAddr) -> Process {
    desk.configure("hyper", &format!("bind-port = 0\n{seeds}"), "");
    desk.write("cluster.toml", desk.read("hyper.toml"));
    let mut command = alone("pool::run_hyper_proxy");
    command
        .current_dir(desk.dir.path())
        .env("LISTEN", front.to_string())
        .stdout(Stdio::null());
    let proxy = desk.logged("hyper", &mut command);
    until("the proxy listens", || TcpStream::connect(front).is_ok()).await;
    proxy
}

/// Plays a backend's restarts. Each lasts for half a second, and while a file `NAME.bad` exists.
/// The task ends if a request arrives meanwhile.
fn restart_on_deploy(desk: &Desk, backend: Backend) -> JoinHandle<()> {
    let [down, bad, sick] =
        ["down", "bad", "sick"].map(|ending| desk.path(&format!("{}.{ending}", backend.name)));
    tokio::spawn(async move {
        loop {
            backend.is_healthy.store(!sick.exists(), SeqCst);
            tokio::time::sleep(REST).await;
            if !down.exists() {
                continue;
            }
            let before = backend.requests();
            backend.is_healthy.store(false, SeqCst);
            tokio::time::sleep(REST * 25).await;
            while bad.exists() {
                tokio::time::sleep(REST).await;
            }
            assert_eq!(backend.requests(), before, "{}", backend.name);
            let _ = fs::remove_file(&down); // the test may have ended
        }
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_rolls_at_once_and_a_release_that_never_becomes_ready_lose_no_request() {
    let Some(fleet) = Fleet::start(4).await else {
        return;
    };
    fleet.desk.write("web-1.hold", "");
    fleet.desk.write("web-2.bad", "");
    let mut rolls = [
        fleet.roll("alice", 0, &["--wait", "45"]),
        fleet.roll("bob", 1, &["--wait", "45"]),
    ];
    until("one gives up", || {
        rolls.iter_mut().any(|rolling| rolling.process.has_ended())
    })
    .await;
    if rolls[1].process.has_ended() {
        rolls.reverse();
    }
    let [loser, winner] = rolls;
    loser.ends(1, "wait for its end").await;
    fleet.remove("web-1.hold");
    let stopped = winner.ends(5, "web-2 is not ready").await;
    assert!(
        stopped
            .out
            .contains("web-1 (1 of 4): in use at 3 balancers"),
        "{}",
        stopped.out
    );

    fleet.remove("web-2.bad");
    assert!(
        fleet
            .desk
            .go_on(&fleet.agents[1], &stopped)
            .ends_with("rolled 3 of 3\n")
    );
    fleet.has_lost_nothing().await;
    fleet
        .roll("carol", 0, &["--at-once", "3"])
        .ends(0, "rolled 4 of 4")
        .await;
    fleet.has_lost_nothing().await;
}

/// Lets each balancer pass `WebSockets` on, and keep a client with the cookie `S` at one backend.
/// Adds Envoy.
fn with_websockets_and_cookies(desk: &Desk, programs: &mut Vec<Program>) -> Option<()> {
    programs.push(Program::envoy(desk)?);
    let edit = |file: &str, from: &str, to: &str| {
        assert!(desk.read(file).contains(from), "{file} lacks {from:?}");
        desk.write(file, desk.read(file).replacen(from, to, 1));
    };
    edit(
        "haproxy.cfg",
        "    server web-1 ",
        "    cookie S insert indirect\n    server web-1 ",
    );
    for (name, rest) in [
        ("web-1", "    server web-2"),
        ("web-2", "    server-template"),
    ] {
        edit(
            "haproxy.cfg",
            &format!("\n{rest}"),
            &format!(" cookie {name}\n{rest}"),
        );
    }
    let upgrade =
        "proxy_set_header Connection $http_connection; proxy_set_header Upgrade $http_upgrade;";
    edit("nginx.conf", r#"proxy_set_header Connection "";"#, upgrade);
    // By default nginx closes a silent WebSocket after a minute, which a roll on a busy machine may
    // take.
    edit(
        "nginx.conf",
        "    include",
        "    proxy_read_timeout 1h;\n    include",
    );
    edit(
        "nginx.conf",
        "    include",
        "    map $cookie_S $sticky { '' $request_id; default $cookie_S; }\n    include",
    );
    edit(
        "upstream.conf.tmpl",
        "{\n",
        "{\n    hash $sticky consistent;\n",
    );
    edit(
        "upstream.conf.tmpl",
        "elif backend.unhealthy %} backup",
        "elif backend.unhealthy %} down",
    );
    edit(
        "envoy.yaml",
        "stat_prefix: front",
        "stat_prefix: front\n          upgrade_configs: [{ upgrade_type: websocket }]",
    );
    edit(
        "envoy.yaml",
        "timeout: 0s",
        "timeout: 0s, hash_policy: [{ cookie: { name: S } }]",
    );
    edit(
        "envoy.yaml",
        "type: EDS",
        "type: EDS\n    lb_policy: RING_HASH",
    );
    Some(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_site_with_websockets_and_sticky_cookies_rolls_behind_all_balancers_and_loses_no_request()
{
    let Some(mut fleet) = Fleet::start_with(2, with_websockets_and_cookies).await else {
        return;
    };
    let mut sockets = Vec::new();
    for (name, front) in fleet.fronts.clone() {
        for backend in &NAMES[..2] {
            sockets.push(websocket(front, backend).await);
            let sticky = || Client::new(name, front).with_header(&format!("Cookie: S={backend}"));
            fleet.load.push(Load::paced(REST * 5, sticky));
        }
    }
    let said = fleet
        .roll("alice", 0, &["--then-close", "8"])
        .ends(0, "rolled 2 of 2")
        .await
        .out;
    for place in ["lb-2/nginx", "lb-3/envoy"] {
        assert_eq!(
            said.matches(&format!("  {place} cannot close connections: "))
                .count(),
            2,
            "{said}"
        );
    }
    assert_eq!(said.matches("in use at 4 balancers").count(), 2, "{said}");
    fleet.has_lost_nothing().await;

    let drain = fleet.desk.fails(
        &fleet.agents[0],
        &["drain", "web-1", "--then-close", "0", "--wait", "3"],
        1,
    );
    assert!(drain.contains("web-1 is not drained"), "{drain}");
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Room,
    Drain,
    Run,
    Ready,
    Use,
}

/// Brings a roll of web-1 to a step, and holds it there until `release`.
async fn hold_at(fleet: &Fleet, step: Step) -> (Rolling<'_>, Option<OwnedMutexGuard<()>>) {
    let shown = |text: &str| {
        fleet
            .desk
            .ok(&fleet.agents[0], &["backends"])
            .contains(text)
    };
    let mut request = None;
    match step {
        Step::Room => {
            _ = fleet
                .desk
                .ok(&fleet.agents[0], &["drain", "web-2", "--wait", "60"]);
        }
        Step::Drain => request = Some(fleet.open_request().await),
        Step::Run | Step::Use => fleet.desk.write("web-1.hold", ""),
        Step::Ready => fleet.desk.write("web-1.bad", ""),
    }
    let rolling = fleet.roll("alice", 0, &["web-1"]);
    let reached = || match step {
        Step::Room => shown("is under way"),
        Step::Drain => shown("1 draining"),
        Step::Run | Step::Use => rolling.output().contains("drained in"),
        Step::Ready => rolling.output().contains("run in"),
    };
    until(&format!("the roll is at {step:?}"), reached).await;
    if step == Step::Use {
        fleet.desk.write("web-1.sick", ""); // it passes `--ready`, but not HAProxy's check
        fleet.remove("web-1.hold");
        until("the backend is undrained", || {
            rolling.output().contains("ready in") && !shown("drain")
        })
        .await;
    }
    (rolling, request)
}

fn release(fleet: &Fleet, step: Step) {
    for file in ["web-1.hold", "web-1.bad", "web-1.sick"] {
        fleet.remove(file);
    }
    if step == Step::Room {
        fleet.desk.ok(&fleet.agents[1], &["undrain", "web-2"]);
    }
}

const STEPS: [Step; 5] = [Step::Room, Step::Drain, Step::Run, Step::Ready, Step::Use];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pool_of_two_loses_no_request_if_the_client_is_killed_at_any_step() {
    let Some(fleet) = Fleet::start(2).await else {
        return;
    };
    for step in STEPS {
        let (mut rolling, request) = hold_at(&fleet, step).await;
        rolling.process.kill();
        drop(request);
        release(&fleet, step);
        fleet
            .roll("bob", 0, &["web-1"])
            .ends(0, "rolled 1 of 1")
            .await;
        fleet.has_lost_nothing().await;
    }
    let (rolling, _request) = hold_at(&fleet, Step::Drain).await;
    rolling.process.signal("INT");
    rolling.ends(1, "interrupted; web-1 is untouched").await;
    fleet.has_lost_nothing().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pool_of_two_loses_no_request_if_the_agent_is_killed_at_any_step() {
    let Some(mut fleet) = Fleet::start(2).await else {
        return;
    };
    for step in STEPS {
        let (rolling, request) = hold_at(&fleet, step).await;
        fleet.agents[0].signal("KILL");
        fleet.remove("web-1.hold");
        let stopped = rolling
            .ends(
                if step == Step::Room { 4 } else { 5 },
                "the connection to the agent failed",
            )
            .await;
        drop(request);
        release(&fleet, step);
        fleet.desk.restart(&mut fleet.agents[0]).await;
        fleet.desk.go_on(&fleet.agents[0], &stopped);
        fleet.has_lost_nothing().await;
    }
}
