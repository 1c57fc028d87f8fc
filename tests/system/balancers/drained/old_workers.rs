//! Drains while HAProxy reloads or stops, and afterwards while its old workers live.

use std::{
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
    },
    time::Instant,
};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{UnixListener, UnixStream},
};

use super::haproxy::{PLAIN, configured, start, started};
use crate::support::{
    balancers::{
        CONTAINER, has_containers,
        host::{Host, end_request},
    },
    wait::until,
};

/// The script waits at a named pipe. A daemon that spins has a scheduling group of its own, and
/// starves the other tests.
const SLOW_START: &str = "core.register_init(function()
    if not io.open('slow') then return end
    io.open('starting', 'w'):write(io.open('/proc/self/stat'):read('n')):close()
    repeat until io.open('gate') or not io.open('slow')
end)";

/// If the file `slow` exists, HAProxy's next start reads the state file, writes its process id to
/// the file `starting`, and waits for [`end_slow_start`].
pub(super) fn allow_slow_starts(host: &Host) {
    assert!(
        host.desk
            .command_of("mkfifo", &["gate"])
            .status()
            .unwrap()
            .success()
    );
    host.write("slow.lua", SLOW_START);
    host.edit(
        "haproxy.cfg",
        "nbthread 1",
        "nbthread 1\n lua-load slow.lua",
    );
}

pub(super) fn end_slow_start(host: &Host) {
    host.write("gate", "");
    std::fs::remove_file(host.desk.path("slow")).unwrap();
}

pub(super) fn without_master(host: &mut Host) {
    host.program.table = host
        .program
        .table
        .replace("master = 'haproxy-master.sock'", "");
}

/// Puts a relay before the master socket. Returns the number of commands that the agent has sent to
/// old workers.
fn count_forwarded(host: &mut Host) -> Arc<AtomicU64> {
    host.program.table = host
        .program
        .table
        .replace("haproxy-master.sock", "relay.sock");
    let relay = UnixListener::bind(host.desk.path("relay.sock")).unwrap();
    let socket = host.desk.path("haproxy-master.sock");
    let count = Arc::new(AtomicU64::new(0));
    let forwarded = Arc::clone(&count);
    tokio::spawn(async move {
        while let Ok((mut agent, _)) = relay.accept().await {
            let mut line = String::new();
            let _ = agent.read_to_string(&mut line).await;
            let Ok(mut master) = UnixStream::connect(&socket).await else {
                continue;
            };
            forwarded.fetch_add(line.starts_with('@').into(), SeqCst);
            let _ = master.write_all(line.as_bytes()).await;
            let _ = master.shutdown().await;
            let _ = tokio::io::copy(&mut master, &mut agent).await;
        }
    });
    count
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_old_worker_is_counted_by_its_sockets_and_holds_a_drain_until_it_exits() {
    let Some(mut host) = configured(PLAIN).await else {
        return;
    };
    host.program.rename("balancer");
    let forwarded = count_forwarded(&mut host);
    start(&mut host).await;
    let worker = format!(
        "the old worker {} could not be told",
        host.program.children()[0]
    );
    let request = host.open_request(0).await;
    let client = host.begin_request("").await;
    host.program.reload_haproxy().await;
    host.waits("web-1", &["1 open", &worker]);
    request.finish().await;
    host.is_unknown("web-1", &worker);
    assert!(
        end_request(client, "GET / HTTP/1.1\r\nHost: test\r\n\r\n")
            .await
            .is_some()
    );
    host.drain(&["web-1", "--strict"], &[0]).await;
    assert_eq!(forwarded.load(SeqCst), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_worker_that_had_the_order_before_the_reload_holds_no_drain() {
    let Some(mut host) = configured(PLAIN).await else {
        return;
    };
    without_master(&mut host);
    start(&mut host).await;
    let request = host.open_request(1).await;
    host.drain(&["web-1"], &[0]).await;
    host.program.reload_haproxy().await;
    host.drain(&["web-1", "--strict"], &[0]).await;
    request.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_agent_that_sees_no_process_asks_old_workers_once_a_second_and_takes_no_silence_for_a_stop()
 {
    let Some(mut host) = configured(PLAIN).await.filter(|_| has_containers()) else {
        return;
    };
    host.agent_wrapper = &CONTAINER;
    let forwarded = count_forwarded(&mut host);
    start(&mut host).await;
    let request = host.open_request(0).await;
    let begun = Instant::now();
    host.program.reload_haproxy().await;
    host.waits("web-1", &["1 open", "the old worker"]);
    request.finish().await;
    host.drain(&["web-1", "--strict"], &[0]).await;
    assert!(forwarded.load(SeqCst) <= begun.elapsed().as_secs() + 1);

    host.program.stop().await;
    host.is_unknown("web-2", "HAProxy does not answer");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_new_agent_finds_the_oldest_worker_of_an_haproxy_without_a_master_after_two_reloads() {
    let Some(mut host) = configured(PLAIN).await else {
        return;
    };
    without_master(&mut host);
    host.program.arguments = "-f haproxy.cfg".into();
    start(&mut host).await;
    let request = host.open_request(0).await;
    let mut workers = Vec::new();
    for _ in 0..2 {
        let old = host.program.haproxy_worker().unwrap();
        let new = host.program.spawn(&["-sf", &old]);
        let id = Some(new.id().to_string());
        until("the new worker answers", || {
            host.program.haproxy_worker() == id
        })
        .await;
        workers.push(new);
    }
    until("the worker in between has exited", || {
        workers[0].has_ended()
    })
    .await;

    host.agent = None;
    host.start_agent("").await;
    host.waits("web-1", &["1 open", "the old worker"]);
    request.finish().await;
    host.drain(&["web-1", "--strict"], &[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_request_stays_counted_when_a_reload_renames_its_section() {
    let Some(host) = started(PLAIN).await else {
        return;
    };
    let request = host.open_request(0).await;
    host.edit("haproxy.cfg", "backend web", "backend site");
    host.program.reload_haproxy().await;
    host.waits("web-1", &["1 open"]);
    request.finish().await;
    host.drain(&["web-1"], &[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn then_close_ends_an_open_request_also_in_an_old_worker() {
    let Some(host) = started(PLAIN).await else {
        return;
    };
    for is_old in [false, true] {
        let (request, other) = (host.open_request(0).await, host.open_request(1).await);
        if is_old {
            host.program.reload_haproxy().await;
        }
        host.run(&["drain", "web-1", "--then-close", "1s"]);
        request.ends_unanswered().await;
        other.finish().await;
        host.drain(&["web-1"], &[0]).await;
        host.undrain("web-1", 0).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_drain_is_unknown_during_a_slow_reload_and_succeeds_after_a_failed_one() {
    for has_master in [true, false] {
        let Some(mut host) = configured(PLAIN).await else {
            return;
        };
        allow_slow_starts(&host);
        if !has_master {
            without_master(&mut host);
        }
        start(&mut host).await;
        host.write("slow", "");
        host.program
            .reload_haproxy_until("the reload is under way", || {
                host.desk.path("starting").exists()
            })
            .await;
        host.is_unknown("web-1", "reload");
        end_slow_start(&host);
        host.drain(&["web-1", "--strict"], &[0]).await;
        host.undrain("web-1", 0).await;

        host.edit("haproxy.cfg", "nbthread 1", "no-such-keyword");
        host.program
            .reload_haproxy_until("the reload has failed", || {
                host.program.log().contains("no-such-keyword")
            })
            .await;
        host.drain(&["web-2", "--strict"], &[1]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_haproxy_in_a_container_has_stopped_only_once_its_processes_are_gone() {
    let Some(mut host) = configured(PLAIN).await.filter(|_| has_containers()) else {
        return;
    };
    host.program.wrapper = &CONTAINER;
    without_master(&mut host);
    start(&mut host).await;
    let request = host.open_request(0).await;
    // The signal is repeated, because a master that is executing itself after its start may miss
    // it.
    until("HAProxy stops listening", || {
        assert!(
            Command::new("kill")
                .arg("-USR1")
                .args(host.program.children())
                .status()
                .unwrap()
                .success()
        );
        std::net::TcpStream::connect(host.program.front).is_err()
    })
    .await;
    host.is_unknown("web-1", "HAProxy does not answer");
    request.finish().await;
    host.drain(&["web-1", "--strict"], &[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_stopped_haproxy_confirms_a_drain_only_once_its_state_file_has_it() {
    let Some(mut host) = started(PLAIN).await else {
        return;
    };
    host.program.stop().await;
    let obstacle = host.desk.path(".haproxy.state.phalanx-new");
    until("the agent is not writing", || {
        std::fs::create_dir(&obstacle).is_ok()
    })
    .await;
    host.is_unknown("web-1", "the state file cannot be written");
    std::fs::remove_dir(obstacle).unwrap();
    host.run(&["drain", "web-1", "--wait", "60", "--strict"]);
}
