//! Nodes embedded in programs that daemonise, upgrade gracefully, or exit on any panic.

use std::{
    env, fs,
    io::{BufRead, BufReader, Write},
    net::UdpSocket,
    path::{Path, PathBuf},
    process::{ChildStdout, Command, Stdio, exit},
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use daemonize::{Daemonize, Outcome};
use phalanx::{
    Cluster, Config, Error, EventKind, NodeId,
    lb::{
        drain::{Drain, Drains},
        health::{Health, HealthTable},
        limits::{Decision, Limits, Rate},
    },
    state::{Applied, StateProvider, StateType, SyncableState},
};

use tokio::runtime::Builder;

use crate::support::{
    nodes::{authority, fleet, id, node},
    ports::reserved_udp_port,
    process::alone,
    wait::until,
};

/// The variable with a child's role and directory. Not `PHALANX_…`, or it would be a setting.
const ROLE: &str = "IN_USE_ROLE";
const SOON: Duration = Duration::from_secs(30);

/// This test binary once more, in a role.
fn process(role: &str, dir: &Path) -> Command {
    let mut command = alone("processes::harness_a_process_in_its_role");
    command.current_dir(dir).env(ROLE, role);
    command
}

/// Runs a process in a role to its end.
#[track_caller]
fn succeeds(role: &str) {
    let dir = tempfile::tempdir().unwrap();
    let output = process(role, dir.path()).output().unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}

#[test]
fn harness_a_process_in_its_role() {
    match env::var(ROLE).as_deref() {
        Ok("daemon") => daemon(),
        Ok("generation") => generation(),
        Ok("fragile") => fragile(),
        Ok("impatient") => impatient(),
        Ok("lives") => lives(),
        Ok("thrifty") => thrifty(),
        Ok(role) => panic!("{role} is no role"),
        Err(_) => {} // run with all the others
    }
}

/// The daemon's log of received events, one per line.
struct Notes(Mutex<fs::File>);

impl Notes {
    fn note(&self, heard: &str) {
        self.0
            .lock()
            .unwrap()
            .write_all(format!("{heard}\n").as_bytes())
            .unwrap();
    }
}

struct Weights(Arc<Notes>);

impl StateProvider for Weights {
    fn provider_type(&self) -> StateType {
        "weights".into()
    }

    fn sync_state(&self) -> Vec<SyncableState> {
        Vec::new()
    }

    #[allow(
        clippy::field_reassign_with_default,
        reason = "`Applied` may grow: it has no other way"
    )]
    fn apply_remote_state(&self, states: Vec<SyncableState>) -> Applied {
        for state in &states {
            self.0.note(&format!("weight {}", state.key));
        }
        let mut applied = Applied::default();
        applied.applied = states.len();
        applied
    }
}

/// The names of this process's threads that are ours.
fn threads() -> Vec<String> {
    let tasks = fs::read_dir("/proc/self/task").into_iter().flatten();
    let names = tasks.filter_map(|task| fs::read_to_string(task.unwrap().path().join("comm")).ok());
    names.filter(|name| name.starts_with("phalanx")).collect()
}

#[tokio::main(flavor = "current_thread")]
async fn thrifty() {
    let nodes = fleet(&authority(), 1).await;
    let tables = phalanx::lb::Fleet::attach(&nodes[0]).unwrap();
    let pool = tables.pool("web");
    for number in 0..10 {
        nodes[0]
            .map::<u8>(format!("map-{number}").as_str())
            .unwrap()
            .insert("key", &1)
            .unwrap();
    }
    pool.wait_ready(SOON).await.unwrap();
    tables
        .drains()
        .start("web-1", Drain::new("web", "alice", ""))
        .unwrap();
    tables.drains().wait_drained("web-1", SOON).await.unwrap();
    until("the threads have their names", || threads().len() >= 2).await;
    assert_eq!(threads(), ["phalanx-tasks\n", "phalanx-map\n"]);
    drop((tables, pool));
    until("the fleet's thread ends", || threads().len() == 1).await;
}

#[cfg(target_os = "linux")]
#[test]
fn a_fleet_a_pool_and_ten_maps_take_two_threads() {
    succeeds("thrifty");
}

/// Sets everything up, goes into the background, and only then starts its node: twice, the second
/// time when it is told to.
fn daemon() {
    let notes = Arc::new(Notes(Mutex::new(fs::File::create("heard").unwrap())));
    let cluster = Cluster::new(Config::load("daemon.toml").unwrap()).unwrap();
    let heard = Arc::clone(&notes);
    cluster.subscribe(move |event| match event.kind {
        EventKind::ClusterStarted => heard.note("started"),
        EventKind::NodeJoin => heard.note(&format!("joined {}", event.node_id.as_ref().unwrap())),
        _ => {}
    });
    cluster
        .register_provider(Arc::new(Weights(Arc::clone(&notes))))
        .unwrap();
    let (health, heard) = (HealthTable::attach(&cluster).unwrap(), Arc::clone(&notes));
    health.on_change(move |change| heard.note(&format!("health {}", key(change))));
    let (drains, heard) = (Drains::attach(&cluster).unwrap(), Arc::clone(&notes));
    drains.on_change(move |change| heard.note(&format!("drain {}", key(change))));
    // Published before the start, and delivered after it.
    health.report("own", Health::healthy()).unwrap();
    let (again, told) = std::sync::mpsc::channel::<NodeId>();
    cluster
        .on_message("again", move |from, _| {
            let again = again.clone();
            async move {
                again.send(from)?;
                Ok("yes")
            }
        })
        .unwrap();
    assert_eq!(threads(), [""; 0], "a fork would lose them");

    // As Pingora does: with `/` as its directory.
    match Daemonize::new().execute() {
        Outcome::Parent(forked) => exit(forked.unwrap().first_child_exit_code),
        Outcome::Child(forked) => drop(forked.unwrap()),
    }
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        for _ in 0..2 {
            cluster.start().await.unwrap().expect("it is enabled");
            let told = tokio::task::block_in_place(|| told.recv_timeout(6 * SOON));
            cluster.stop().await.unwrap();
            if told.is_err() {
                return notes.note("nobody told it to go on");
            }
        }
    });
    notes.note("ended");
    exit(0);
}

fn key<V>(change: &phalanx::lb::Change<V>) -> &str {
    match change {
        phalanx::lb::Change::Changed { key, .. } => key,
        _ => "lagged",
    }
}

/// The file into which a daemon writes what it hears.
struct Daemon(PathBuf);

impl Daemon {
    /// Waits until it has heard each of that so many times.
    async fn hears(&self, what: &[&str], times: usize) {
        let heard = || fs::read_to_string(&self.0).unwrap_or_default();
        let all = || {
            what.iter()
                .all(|line| heard().lines().filter(|heard| heard == line).count() >= times)
        };
        until(&format!("it hears {what:?}; so far {:?}", heard()), all).await;
    }
}

#[tokio::test]
async fn a_program_that_goes_into_the_background_after_its_set_up_misses_nothing() {
    let (authority, dir) = (authority(), tempfile::tempdir().unwrap());
    let fleet = fleet(&authority, 2).await;
    authority
        .issue(&id("daemon"))
        .unwrap()
        .write_to(dir.path().join("daemon"))
        .unwrap();
    let seed = fleet[0].local_node().address;
    let config = format!(
        "[cluster]\nenabled = true\nbind-address = \"127.0.0.1\"\nbind-port = 0\nseeds = [\"{seed}\"]\n\
         state-dir = \"state\"\ntls.ca = \"daemon/ca.pem\"\ntls.cert = \"daemon/cert.pem\"\ntls.key = \"daemon/key.pem\"\n"
    );
    fs::write(dir.path().join("daemon.toml"), config).unwrap();
    let tables = (
        HealthTable::attach(&fleet[0]).unwrap(),
        Drains::attach(&fleet[0]).unwrap(),
    );
    let daemon = Daemon(dir.path().join("heard"));

    let forked = tokio::task::spawn_blocking({
        let mut process = process("daemon", dir.path());
        move || process.output().unwrap()
    });
    let forked = forked.await.unwrap();
    assert!(
        forked.status.success(),
        "{}",
        String::from_utf8_lossy(&forked.stderr)
    );
    daemon.hears(&["health own"], 1).await;
    for (life, times) in [("first", 1), ("second", 2)] {
        daemon
            .hears(&["started", "joined n0", "joined n1"], times)
            .await;
        until("it is there", || {
            fleet.iter().all(|node| node.is_alive(&id("daemon")))
        })
        .await;
        fleet[1].broadcast("weights", life, &1).unwrap();
        tables.0.report(life, Health::unhealthy("down")).unwrap();
        tables
            .1
            .start(life, Drain::new("web", "alice", ""))
            .unwrap();
        let [weight, health, drain] =
            ["weight", "health", "drain"].map(|what| format!("{what} {life}"));
        daemon.hears(&[&weight, &health, &drain], 1).await;
        assert!(
            dir.path().join("state").exists(),
            "relative paths are those of the set-up"
        );
        // It may leave before it has answered.
        let _ = fleet[0].request(&id("daemon"), "again", "", SOON).await;
        until("it has left", || !fleet[0].is_alive(&id("daemon"))).await;
    }
    daemon.hears(&["ended"], 1).await;
}

/// Failure events about a node. Suspicions do not count: a busy machine can cause them.
struct BadNews(Arc<Mutex<Vec<String>>>);

impl BadNews {
    fn of(fleet: &[Cluster], name: &str) -> Self {
        let (news, of) = (Self(Arc::default()), id(name));
        for node in fleet {
            let (told, of) = (Arc::clone(&news.0), of.clone());
            node.subscribe(move |event| {
                let is_bad = matches!(
                    event.kind,
                    EventKind::NodeDead | EventKind::NodeLeave | EventKind::NodeConflict
                );
                if is_bad && event.node_id.as_ref() == Some(&of) {
                    told.lock().unwrap().push(event.to_string());
                }
            });
        }
        news
    }

    #[track_caller]
    fn is_none(&self) {
        assert_eq!(*self.0.lock().unwrap(), [""; 0]);
    }
}

/// Writes until the node takes no more; how much it took.
fn write_on(cluster: &Cluster) -> std::thread::JoinHandle<u64> {
    let cluster = cluster.clone();
    std::thread::spawn(move || {
        let mut written = 0_u64;
        while cluster
            .broadcast("orders", written.to_string(), &written)
            .unwrap()
            .is_some()
        {
            written += 1;
            std::thread::park_timeout(Duration::from_millis(1)); // as fast as orders come
        }
        written
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_process_takes_a_node_over_and_nobody_sees_it_go() {
    let (authority, dir) = (authority(), tempfile::tempdir().unwrap());
    let (fleet, socket) = (fleet(&authority, 3).await, dir.path().join("upgrade"));
    let news = BadNews::of(&fleet, "lb");
    let mut running = Cluster::new(node(&authority, "lb", &[&fleet[0]])).unwrap();
    let first = running.take_over(&socket).await.unwrap().unwrap();
    until("it is there", || {
        fleet.iter().all(|node| node.is_alive(&id("lb")))
    })
    .await;
    let mut written = 0;
    for web in ["web-1", "web-2", "web-3"] {
        let (old, told) = (running, Drains::attach(&fleet[0]).unwrap());
        let drains = Drains::attach(&old).unwrap();
        told.start(web, Drain::new("web", "alice", "")).unwrap();
        until("it drains", || !drains.is_active(web)).await;
        let writing = write_on(&old);
        until("it writes", || old.get(&"orders".into(), "0").is_some()).await;
        running = Cluster::new(node(&authority, "lb", &[&fleet[0]])).unwrap();
        let started = running.take_over(&socket).await.unwrap().unwrap();
        assert_eq!(started, first, "it has the port");
        written = written.max(
            tokio::task::spawn_blocking(|| writing.join().unwrap())
                .await
                .unwrap(),
        );
        assert!(running.is_running() && !old.is_running());
        let has_all = |node: &Cluster| {
            (0..written).all(|key| node.get(&"orders".into(), &key.to_string()).is_some())
        };
        until("every write is everywhere", || {
            has_all(&running) && fleet.iter().all(has_all)
        })
        .await;
        // The old process can still read, and still honours the drain.
        assert!(old.get(&"orders".into(), "0").is_some());
        assert!(
            !drains.is_active(web),
            "{:?} {:?}",
            old.states(&StateType::DRAIN),
            drains.all()
        );
        assert_eq!(old.broadcast("orders", "late", &0).unwrap(), None);
        old.stop().await.unwrap();
        assert!(old.get(&"orders".into(), "0").is_none());
    }
    assert!(written > 0);
    until("it is there", || {
        fleet.iter().all(|node| node.is_alive(&id("lb")))
    })
    .await;
    news.is_none();
}

#[tokio::test]
async fn a_node_may_be_taken_over_on_another_port() {
    let (authority, dir) = (authority(), tempfile::tempdir().unwrap());
    let (fleet, socket) = (fleet(&authority, 3).await, dir.path().join("upgrade"));
    let news = BadNews::of(&fleet, "lb");
    let old = Cluster::new(node(&authority, "lb", &[&fleet[0]])).unwrap();
    let first = old.take_over(&socket).await.unwrap().unwrap();
    until("it is there", || {
        fleet.iter().all(|node| node.is_alive(&id("lb")))
    })
    .await;
    let free = reserved_udp_port();
    let mut config = node(&authority, "lb", &[&fleet[0]]);
    config.bind_port = free.port();
    let new = Cluster::new(config).unwrap();
    let started = new.take_over(&socket).await.unwrap().unwrap();
    assert!(started.address == free && free != first.address);
    until("all know where it is", || {
        fleet
            .iter()
            .all(|node| node.all_nodes()[&id("lb")].address == free && node.is_alive(&id("lb")))
    })
    .await;
    news.is_none();
}

#[tokio::test]
async fn a_node_that_the_next_process_does_not_take_over_goes_on() {
    let (authority, dir) = (authority(), tempfile::tempdir().unwrap());
    let (fleet, socket) = (fleet(&authority, 2).await, dir.path().join("upgrade"));
    let news = BadNews::of(&fleet, "lb");
    let old = Cluster::new(node(&authority, "lb", &[&fleet[0]])).unwrap();
    let first = old.take_over(&socket).await.unwrap().unwrap();
    old.broadcast("orders", "kept", &1).unwrap();
    let taken = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut config = node(&authority, "lb", &[&fleet[0]]);
    config.bind_port = taken.local_addr().unwrap().port();
    let error = Cluster::new(config)
        .unwrap()
        .take_over(&socket)
        .await
        .unwrap_err();
    assert!(error.to_string().contains("cannot listen on"), "{error}");
    until("it runs again", || {
        old.is_running() && old.local_node().address == first.address
    })
    .await;
    until("it has what it had", || {
        old.get(&"orders".into(), "kept").is_some()
    })
    .await;
    let life = || old.local_node().epoch;
    until("all know its new life", || {
        fleet
            .iter()
            .all(|node| node.all_nodes()[&id("lb")].epoch == life())
    })
    .await;
    news.is_none();
    // A process with the certificate but without the socket is refused.
    let stranger = Cluster::new(node(&authority, "lb", &[&fleet[0]])).unwrap();
    let error = stranger.start().await.unwrap_err();
    assert!(matches!(error, Error::DuplicateNodeId { .. }), "{error}");
    // A different node cannot take this one over.
    let other = Cluster::new(node(&authority, "other", &[&fleet[0]])).unwrap();
    let error = other.take_over(&socket).await.unwrap_err().to_string();
    assert!(error.contains("another node runs here"), "{error}");
    // And it can still be taken over.
    let new = Cluster::new(node(&authority, "lb", &[&fleet[0]])).unwrap();
    new.take_over(&socket).await.unwrap().unwrap();
    assert!(new.get(&"orders".into(), "kept").is_some() && !old.is_running());
}

#[tokio::test]
async fn a_cluster_of_one_keeps_its_quotas_through_upgrades() {
    let (authority, dir) = (authority(), tempfile::tempdir().unwrap());
    let socket = dir.path().join("upgrade");
    let mut processes = Vec::new();
    for (attaches_first, remaining) in [(true, 7), (true, 4), (false, 1)] {
        let process = Cluster::new(node(&authority, "lb", &[])).unwrap();
        let early = attaches_first.then(|| Limits::attach(&process).unwrap());
        process.take_over(&socket).await.unwrap();
        let limits = early.unwrap_or_else(|| Limits::attach(&process).unwrap());
        assert!(limits.wait_ready(Duration::from_secs(60)).await);
        for rate in [Rate::per_day(10), Rate::per_day(10).strict()] {
            let decision = limits
                .check_within("ann", rate, 3, Duration::from_secs(2))
                .await;
            assert_eq!(decision, Decision::Allowed { remaining }, "{rate}");
        }
        processes.push((process, limits));
    }
}

/// A program that counts panics, and ends with one that it does not expect.
fn fragile() {
    static EXPECTED: AtomicUsize = AtomicUsize::new(0);
    std::panic::set_hook(Box::new(|panic| {
        if EXPECTED
            .try_update(SeqCst, SeqCst, |count| count.checked_sub(1))
            .is_err()
        {
            eprintln!("ends the process: {panic}");
            exit(101);
        }
    }));
    let runtime = |build: fn(&mut Builder) -> &mut Builder, threads: bool| {
        let mut builder = if threads {
            Builder::new_multi_thread()
        } else {
            Builder::new_current_thread()
        };
        build(&mut builder).build().unwrap()
    };
    let mut config = node(&authority(), "lb", &[]);
    config.state_dir = Some("state".into());
    config.advertise_address = Some("localhost".into());
    let cluster = Cluster::new(config).unwrap();
    for threads in [false, true] {
        for lacking in [
            |of: &mut Builder| of,
            Builder::enable_io,
            Builder::enable_time,
        ] as [fn(&mut Builder) -> &mut Builder; 3]
        {
            EXPECTED.store(2, SeqCst);
            let error = runtime(lacking, threads)
                .block_on(cluster.start())
                .unwrap_err();
            assert!(matches!(error, Error::NoRuntime), "{error}");
            let error = runtime(lacking, threads)
                .block_on(cluster.take_over("upgrade"))
                .unwrap_err();
            assert!(matches!(error, Error::NoRuntime), "{error}");
            assert_eq!(
                EXPECTED.swap(0, SeqCst),
                0,
                "the program's hook stays in place, and sees tokio's panics"
            );
        }
        // One that ends under a node that runs, and while another starts.
        let first = runtime(Builder::enable_all, threads);
        first.block_on(cluster.start()).unwrap().unwrap();
        cluster.broadcast("routes", "a", &1).unwrap().unwrap();
        first.shutdown_background();
        let other = runtime(Builder::enable_all, true);
        let starting = other.spawn({
            let cluster = cluster.clone();
            async move { cluster.start().await }
        });
        other.shutdown_background();
        let last = runtime(Builder::enable_all, threads);
        let _ = last.block_on(starting); // it may have been quicker
        last.block_on(async {
            cluster.stop().await.unwrap();
            cluster.start().await.unwrap().unwrap();
            cluster.stop().await.unwrap();
        });
    }
    exit(0);
}

#[test]
fn the_panic_hook_stays_in_place_and_sees_only_a_runtime_without_timers_or_sockets() {
    succeeds("fragile");
}

/// Drops `start` at ever later moments, and starts again on the same port. It has a process of its
/// own, because a child that another test forks would share the socket for a moment.
fn impatient() {
    for mut builder in [Builder::new_current_thread(), Builder::new_multi_thread()] {
        builder.enable_all().build().unwrap().block_on(async {
            // A seed that keeps every start pending.
            let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
            let address = reserved_udp_port();
            let mut config = node(&authority(), "lb", &[]);
            config.seeds = vec![silent.local_addr().unwrap().to_string()];
            config.bind_address = address.ip();
            config.bind_port = address.port();
            let cluster = Cluster::new(config).unwrap();
            for turns in (0..40).cycle().take(400) {
                let waited = async {
                    for _ in 0..turns {
                        tokio::task::yield_now().await;
                    }
                };
                tokio::select! {
                    biased;
                    started = cluster.start() => panic!("after {turns} turns: {started:?}"),
                    () = waited => {}
                }
                assert!(!cluster.is_running());
                UdpSocket::bind(address)
                    .unwrap_or_else(|error| panic!("after {turns} turns: {error}"));
            }
        });
    }
    exit(0);
}

/// Starts and stops one node again and again, with everything that has a thread.
fn lives() {
    let cluster = Cluster::new(node(&authority(), "lb", &[])).unwrap();
    let (health, heard) = (
        HealthTable::attach(&cluster).unwrap(),
        Arc::new(AtomicUsize::new(0)),
    );
    let counted = Arc::clone(&heard);
    cluster.subscribe(move |event| {
        _ = counted.fetch_add(usize::from(event.kind == EventKind::ClusterStarted), SeqCst);
    });
    health.on_change(|_| ());
    cluster.on_message("x", |_, _| async { Ok("y") }).unwrap();
    let open = || threads().len() + fs::read_dir("/proc/self/fd").unwrap().count();
    Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
        .block_on(async {
            let mut after_two = 0;
            for life in 1..=60 {
                cluster.start().await.unwrap().unwrap();
                assert_eq!(
                    cluster.request(&id("lb"), "x", "", SOON).await.unwrap(),
                    "y"
                );
                health.report("web", Health::healthy()).unwrap();
                until("the subscriber hears of it", || heard.load(SeqCst) == life).await;
                cluster.stop().await.unwrap();
                if life == 2 {
                    after_two = open();
                }
            }
            until("no more is open than after two", || open() <= after_two).await;
        });
    exit(0);
}

/// One version of a program after another: takes the node over, writes until the next has it, and
/// says how much.
fn generation() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let written = runtime.block_on(async {
        let node = Cluster::new(Config::load("lb.toml").unwrap()).unwrap();
        node.take_over("upgrade").await.unwrap().unwrap();
        println!("serves");
        let cluster = node.clone();
        let writing = tokio::task::spawn_blocking(move || {
            let me = std::process::id();
            let write = |number: &u32| {
                std::thread::park_timeout(Duration::from_millis(1)); // as fast as orders come
                cluster
                    .broadcast("orders", format!("{me}-{number}"), number)
                    .unwrap()
                    .is_some()
            };
            (0..u32::MAX).take_while(write).count()
        });
        let written = writing.await.unwrap();
        node.stop().await.unwrap(); // the next one has it by then
        written
    });
    println!("wrote {written}");
    exit(0);
}

/// Reads a process's output up to the line with that word.
fn said(process: &mut BufReader<ChildStdout>, word: &str) -> String {
    let mut line = String::new();
    while !line.contains(word) {
        line.clear();
        assert!(
            process.read_line(&mut line).unwrap() > 0,
            "it ended without {word:?}"
        );
    }
    line
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn versions_of_a_program_replace_one_another_and_lose_no_write() {
    let (authority, dir) = (authority(), tempfile::tempdir().unwrap());
    let fleet = fleet(&authority, 2).await;
    let news = BadNews::of(&fleet, "lb");
    authority
        .issue(&id("lb"))
        .unwrap()
        .write_to(dir.path().join("lb"))
        .unwrap();
    let config = format!(
        "[cluster]\nenabled = true\nbind-address = \"127.0.0.1\"\nbind-port = 0\nseeds = [\"{}\"]\n\
         tls.ca = \"lb/ca.pem\"\ntls.cert = \"lb/cert.pem\"\ntls.key = \"lb/key.pem\"\n",
        fleet[0].local_node().address
    );
    fs::write(dir.path().join("lb.toml"), config).unwrap();
    let start = || {
        let mut child = process("generation", dir.path())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut says = BufReader::new(child.stdout.take().unwrap());
        tokio::task::block_in_place(|| said(&mut says, "serves"));
        (child, says)
    };
    let mut running = start();
    for _ in 0..3 {
        let (mut old, mut says) = std::mem::replace(&mut running, start());
        let wrote = tokio::task::block_in_place(|| said(&mut says, "wrote "));
        let written: u32 = wrote.trim().rsplit(' ').next().unwrap().parse().unwrap();
        let keys: Vec<_> = (0..written)
            .map(|number| format!("{}-{number}", old.id()))
            .collect();
        let has_all = |node: &Cluster| {
            keys.iter()
                .all(|key| node.get(&"orders".into(), key).is_some())
        };
        until("all that it wrote is there", || fleet.iter().all(has_all)).await;
        assert!(old.wait().unwrap().success());
    }
    until("it is there", || {
        fleet.iter().all(|node| node.is_alive(&id("lb")))
    })
    .await;
    news.is_none();
    running.0.kill().unwrap();
    running.0.wait().unwrap();
}

mod slow {
    use super::*;

    #[test]
    fn a_dropped_start_frees_its_port_at_once() {
        succeeds("impatient");
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn sixty_restarts_leak_no_thread_or_file() {
        succeeds("lives");
    }
}
