//! Drains while a new process of the balancer has read its files before the order, and does not
//! serve yet.
//!
//! `strace` pauses a process at a chosen system call, as a busy host may.

use std::{
    fs,
    process::{Command, Stdio},
};

use super::{
    haproxy::{PLAIN, configured, start},
    old_workers::{allow_slow_starts, end_slow_start, without_master},
};
use crate::support::{
    balancers::{
        Program,
        host::{Host, REST},
        http::Load,
    },
    process::Process,
    skip::require,
    wait::until,
};

const WITH_MASTER: &str = "-W -f haproxy.cfg";
const WITHOUT_MASTER: &str = "-f haproxy.cfg";
/// `strace` logs this once a process is paused.
const PAUSED: &str = "stopped by SIGSTOP";
/// nginx listens after it has read its files. With `-D`, nginx is the child of the test.
const PAUSED_AT_LISTEN: [&str; 6] = [
    "strace",
    "-D",
    "-o",
    "strace.log",
    "-e",
    "inject=listen:signal=STOP:when=1",
];

/// An HAProxy that forks into the background. It is killed when dropped.
struct Daemon<'a> {
    host: &'a Host,
    parent: Process,
}

impl<'a> Daemon<'a> {
    fn spawn(host: &'a Host, arguments: &[&str]) -> Self {
        Self {
            host,
            parent: host
                .program
                .spawn(&[&["-D", "-p", "daemon.pid"], arguments].concat()),
        }
    }
}

impl Drop for Daemon<'_> {
    fn drop(&mut self) {
        let _ = Command::new("kill")
            .arg(self.host.read("daemon.pid").trim())
            .output(); // it may not have started
    }
}

/// Starts an HAProxy without a master socket. Its next start is slow.
async fn haproxy(arguments: &str) -> Option<Host> {
    let mut host = configured(PLAIN)
        .await
        .filter(|_| require("strace", "-V"))?;
    allow_slow_starts(&host);
    without_master(&mut host);
    host.program.arguments = arguments.into();
    start(&mut host).await;
    host.write("slow", "");
    Some(host)
}

/// Waits until a process of HAProxy has read the state file, and returns its id.
async fn starting_process(host: &Host) -> String {
    until("HAProxy is starting", || !host.read("starting").is_empty()).await;
    host.read("starting")
}

fn command_line(process: &str) -> Vec<u8> {
    fs::read(format!("/proc/{process}/cmdline")).unwrap_or_default()
}

/// Lets the starting process fork after the agent has listed it, and before the agent reads its
/// command line.
async fn drain_across_the_fork(host: &Host) {
    let starting = starting_process(host).await;
    let drain = drain_and_pause_at(host, &format!("/proc/{starting}/cmdline")).await;
    finish_start(host, &starting).await;
    resume_and_check(host, drain).await;
}

/// Starts a drain of web-1, and pauses the agent between opening `file` and reading it. Returns the
/// waiting command.
async fn drain_and_pause_at(host: &Host, file: &str) -> Process {
    let agent = host.agent.as_ref().unwrap().process.id().to_string();
    let arguments = [
        "-f",
        "-p",
        &agent,
        "-P",
        file,
        "-e",
        "inject=openat:signal=STOP:when=1",
    ];
    let _tracer = host
        .desk
        .logged("strace", &mut host.desk.command_of("strace", &arguments));
    until("the agent is traced", || {
        host.read("strace.log").contains("attached")
    })
    .await;
    let mut command =
        host.desk
            .command(&["--socket", "lb-1.sock", "drain", "web-1", "--wait", "120"]);
    let drain = host.desk.logged("drain", command.stdout(Stdio::null()));
    until("the agent is paused", || {
        host.read("strace.log").contains(PAUSED)
    })
    .await;
    drain
}

/// Lets the slow start end, and waits until only the new worker's command line tells of it.
async fn finish_start(host: &Host, starting: &str) {
    let before = command_line(starting);
    end_slow_start(host);
    until("the new worker runs", || {
        // From HAProxy 3.1 on, the worker itself reads the files.
        host.program
            .haproxy_worker()
            .is_some_and(|it| it == starting || command_line(starting) != before)
    })
    .await;
}

/// Resumes the agent, and asserts that the drain waits until the new worker has the order.
async fn resume_and_check(host: &Host, mut drain: Process) {
    // Without its socket the new worker cannot get the order, so any success is wrong.
    let socket = host.desk.path("haproxy.sock");
    let hidden = host.desk.path("hidden.sock");
    fs::rename(&socket, &hidden).unwrap();
    host.agent.as_ref().unwrap().signal("CONT");
    host.uses(0).await;
    host.is_unknown("web-1", "HAProxy does not answer");
    assert!(
        !drain.has_ended(),
        "the drain has ended while web-1 gets requests"
    );

    fs::rename(&hidden, &socket).unwrap();
    assert_eq!(drain.ended().await, Some(0));
    host.drain(&["web-1", "--strict"], &[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_drain_waits_for_a_worker_that_its_master_forks_while_the_agent_reads_the_processes() {
    let Some(host) = haproxy(WITH_MASTER).await else {
        return;
    };
    let request = host.open_request(1).await; // keeps the old worker alive
    host.program
        .reload_haproxy_until("the reload is under way", || {
            host.desk.path("starting").exists()
        })
        .await;
    drain_across_the_fork(&host).await;
    request.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_drain_waits_for_a_daemon_that_replaces_the_worker_while_the_agent_reads_the_processes() {
    let Some(host) = haproxy(WITHOUT_MASTER).await else {
        return;
    };
    let old = host.program.haproxy_worker().unwrap();
    let request = host.open_request(1).await; // keeps the old worker alive
    let _daemon = Daemon::spawn(&host, &["-sf", &old]);
    drain_across_the_fork(&host).await;
    request.finish().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_worker_that_exits_after_its_answer_confirms_no_drain() {
    let Some(host) = haproxy(WITHOUT_MASTER).await else {
        return;
    };
    let old = host.program.haproxy_worker().unwrap();
    let _daemon = Daemon::spawn(&host, &["-sf", &old]);
    let starting = starting_process(&host).await;
    let drain = drain_and_pause_at(&host, &format!("/proc/{old}/stat")).await;
    finish_start(&host, &starting).await;
    until("the old worker has exited", || {
        command_line(&old).is_empty()
    })
    .await;
    resume_and_check(&host, drain).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_haproxy_that_forks_into_the_background_does_not_count_as_stopped() {
    let Some(mut host) = haproxy(WITHOUT_MASTER).await else {
        return;
    };
    host.program.stop().await;
    until("the agent has seen the stop", || {
        host.desk.log("lb-1").contains("HAProxy does not run")
    })
    .await;
    let daemon = Daemon::spawn(&host, &[]);
    let starting = starting_process(&host).await;
    // A newer HAProxy forks before it reads its files, and the agent looks no further than the
    // waiting parent.
    let drain = drain_and_pause_at(&host, &format!("/proc/{}/cmdline", daemon.parent.id())).await;
    finish_start(&host, &starting).await;
    resume_and_check(&host, drain).await;
}

/// Drains while nginx starts. `table` edits the agent's settings for it.
async fn drain_across_a_start_of_nginx(table: fn(&str) -> String) {
    let host = Host::new(|desk, _| Program::nginx(desk)).await;
    let Some(mut host) = host.filter(|_| require("strace", "-V")) else {
        return;
    };
    host.program.table = table(&host.program.table);
    host.start(2).await;
    host.settle().await;
    host.program.stop().await;

    host.program.wrapper = &PAUSED_AT_LISTEN;
    host.program.start().await;
    until("nginx is paused", || {
        host.read("strace.log").contains(PAUSED)
    })
    .await;
    host.is_unknown("web-1", "nginx is starting");

    host.program.wrapper = &[]; // the master must now end by a signal that lets it stop its workers
    host.program.signal("CONT");
    host.drain(&["web-1", "--strict"], &[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_nginx_that_is_starting_does_not_count_as_stopped() {
    drain_across_a_start_of_nginx(|table| format!("{table}pid-file = 'nginx.pid'\n")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_reload_command_that_succeeds_while_nginx_is_starting_is_repeated() {
    drain_across_a_start_of_nginx(|table| table.replace("-s reload", "-s reload || true")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_reload_that_meets_the_first_start_of_nginx_is_repeated() {
    let host = Host::new(|desk, _| Program::nginx(desk)).await;
    let Some(mut host) = host.filter(|_| require("strace", "-V")) else {
        return;
    };
    host.program.table = host
        .program
        .table
        .replace("-s reload", "-s reload; cp upstream.conf reloaded");
    host.start_agent("").await;
    add_and_await_reload(&host, 0).await;
    host.program.wrapper = &PAUSED_AT_LISTEN;
    host.program.start().await;
    until("nginx is paused", || {
        host.read("strace.log").contains(PAUSED)
    })
    .await;
    add_and_await_reload(&host, 1).await;
    host.program.wrapper = &[];
    host.program.signal("CONT");
    host.load = Some(Load::paced(REST, || host.client()));
    host.uses(1).await;
}

async fn add_and_await_reload(host: &Host, backend: usize) {
    let backend = &host.backends[backend];
    let address = backend.address.to_string();
    host.run(&["backends", "add", backend.name, &address, "--pool", "web"]);
    until("the command has run", || {
        host.read("reloaded").contains(&address)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_program_that_has_yet_to_write_its_pid_file_does_not_count_as_stopped() {
    let Some(mut host) = Host::new(|desk, _| Program::caddy(desk)).await else {
        return;
    };
    host.program.rename("late-pid");
    host.program.table = host.program.table.replace(
        "process = 'caddy'",
        "process = 'late-pid'\npid-file = 'pid'",
    );
    let without_pid_file = host.program.arguments.clone();
    host.program.arguments += " --pidfile pid";
    host.start(2).await;
    host.settle().await;
    host.program.arguments = without_pid_file;
    host.program.restart().await;
    host.is_unknown("web-1", "is starting");
}
