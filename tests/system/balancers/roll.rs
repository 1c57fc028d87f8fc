//! Rolls backends behind HAProxy, nginx and the hyper proxy, each on a node of its own, under traffic.
//!
//! Files hold the roll's commands, so that a test decides when each step ends.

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
        http::{Backend, Client, Load},
    },
    ports::{reserved_port, reserved_udp_port},
    process::{Process, alone},
    rolls::Rolling,
    wait::until,
};

const NAMES: [&str; 4] = ["web-1", "web-2", "web-3", "web-4"];
const FRONTS: [&str; 3] = ["haproxy", "nginx", "hyper"];
/// The file `NAME.down` exists from the beginning of a deploy until the test has restarted that backend.
const RUN: &str = r#"touch "$BACKEND.down"; while [ -e "$BACKEND.hold" ]; do sleep 0.05; done"#;
const READY: &str = r#"test ! -e "$BACKEND.down""#;
const ROLL: [&str; 8] = ["--pool", "web", "--run", RUN, "--ready", READY, "--steady", "0"];

struct Fleet {
    load: Vec<Load>,
    restarts: Vec<JoinHandle<()>>,
    /// The agents of HAProxy and of nginx.
    agents: Vec<Agent>,
    programs: [Program; 2],
    _proxy: Process,
    backends: Vec<Backend>,
    desk: Desk,
}

impl Fleet {
    async fn start(size: usize) -> Option<Self> {
        let desk = Desk::new();
        let mut backends = Vec::new();
        for name in &NAMES[..size] {
            backends.push(Backend::start(name).await);
        }
        let mut programs = [Program::haproxy(&desk, FRONTS[0], &backends)?, Program::nginx(&desk)?];
        // The last section has only web-1, and a roll does not empty it.
        desk.append("haproxy.cfg", &format!("    server web-2 {}\n", backends[1].address));
        let ports = [reserved_udp_port(), reserved_udp_port()];
        let seeds = format!("seeds = ['{}', '{}']", ports[0], ports[1]);
        let mut agents = Vec::new();
        for ((name, port), program) in ["lb-1", "lb-2"].into_iter().zip(ports).zip(&programs) {
            desk.configure(name, &format!("bind-port = {}\n{seeds}", port.port()), &program.table);
            agents.push(desk.start_configured(name).await);
        }
        for backend in &backends {
            desk.ok(
                &agents[0],
                &["backends", "add", backend.name, &backend.address.to_string(), "--pool", "web"],
            );
        }
        let hyper = reserved_port();
        let proxy = start_proxy(&desk, &seeds, hyper).await;
        for program in &mut programs {
            program.start().await;
        }
        let fronts = FRONTS.into_iter().zip([programs[0].front, programs[1].front, hyper]);
        let load = fronts.map(|(name, front)| Load::paced(REST, || Client::new(name, front))).collect();
        let restarts = backends.iter().map(|backend| restart_on_deploy(&desk, backend.clone())).collect();
        let fleet = Self { load, restarts, agents, programs, _proxy: proxy, backends, desk };
        fleet.all_are_used().await;
        fleet.faults(); // from before the balancers had their backends
        Some(fleet)
    }

    async fn all_are_used(&self) {
        let since = Instant::now();
        for backend in &self.backends {
            let what = format!("every balancer uses {}", backend.name);
            until(&what, || {
                FRONTS.iter().all(|front| backend.last(front).is_some_and(|last| last.begun > since))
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
        self.desk.roll(user, &self.agents[at], &[&ROLL, more].concat())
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
        tokio::spawn(async move { while client.get("/slow?at=web-1").await.unwrap() != "web-1" {} });
        until("the request is open", || backend.slow_requests() > before).await;
        gate
    }
}

async fn start_proxy(desk: &Desk, seeds: &str, front: SocketAddr) -> Process {
    desk.configure("hyper", &format!("bind-port = 0\n{seeds}"), "");
    desk.write("cluster.toml", desk.read("hyper.toml"));
    let mut command = alone("pool::run_hyper_proxy");
    command.current_dir(desk.dir.path()).env("LISTEN", front.to_string()).stdout(Stdio::null());
    let proxy = desk.logged("hyper", &mut command);
    until("the proxy listens", || TcpStream::connect(front).is_ok()).await;
    proxy
}

/// Plays a backend's restarts. Each lasts for half a second, and while a file `NAME.bad` exists. The task ends if
/// a request arrives meanwhile.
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
    let Some(fleet) = Fleet::start(4).await else { return };
    fleet.desk.write("web-1.hold", "");
    fleet.desk.write("web-2.bad", "");
    let mut rolls = [fleet.roll("alice", 0, &["--wait", "45"]), fleet.roll("bob", 1, &["--wait", "45"])];
    until("one gives up", || rolls.iter_mut().any(|rolling| rolling.process.has_ended())).await;
    if rolls[1].process.has_ended() {
        rolls.reverse();
    }
    let [loser, winner] = rolls;
    loser.ends(1, "wait for its end").await;
    fleet.remove("web-1.hold");
    let stopped = winner.ends(5, "web-2 is not ready").await;
    assert!(stopped.out.contains("web-1 (1 of 4): in use at 3 balancers"), "{}", stopped.out);

    fleet.remove("web-2.bad");
    assert!(fleet.desk.go_on(&fleet.agents[1], &stopped).ends_with("rolled 3 of 3\n"));
    fleet.has_lost_nothing().await;
    fleet.roll("carol", 0, &["--at-once", "3"]).ends(0, "rolled 4 of 4").await;
    fleet.has_lost_nothing().await;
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
    let shown = |text: &str| fleet.desk.ok(&fleet.agents[0], &["backends"]).contains(text);
    let mut request = None;
    match step {
        Step::Room => _ = fleet.desk.ok(&fleet.agents[0], &["drain", "web-2", "--wait", "60"]),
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
        until("the backend is undrained", || rolling.output().contains("ready in") && !shown("drain")).await;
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
    let Some(fleet) = Fleet::start(2).await else { return };
    for step in STEPS {
        let (mut rolling, request) = hold_at(&fleet, step).await;
        rolling.process.kill();
        drop(request);
        release(&fleet, step);
        fleet.roll("bob", 0, &["web-1"]).ends(0, "rolled 1 of 1").await;
        fleet.has_lost_nothing().await;
    }
    let (rolling, _request) = hold_at(&fleet, Step::Drain).await;
    rolling.process.signal("INT");
    rolling.ends(1, "interrupted; web-1 is untouched").await;
    fleet.has_lost_nothing().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pool_of_two_loses_no_request_if_the_agent_is_killed_at_any_step() {
    let Some(mut fleet) = Fleet::start(2).await else { return };
    for step in STEPS {
        let (rolling, request) = hold_at(&fleet, step).await;
        fleet.agents[0].signal("KILL");
        fleet.remove("web-1.hold");
        let stopped =
            rolling.ends(if step == Step::Room { 4 } else { 5 }, "the connection to the agent failed").await;
        drop(request);
        release(&fleet, step);
        fleet.desk.restart(&mut fleet.agents[0]).await;
        fleet.desk.go_on(&fleet.agents[0], &stopped);
        fleet.has_lost_nothing().await;
    }
}
