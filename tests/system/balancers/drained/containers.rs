//! Drains where the balancer or the agent runs in a container, or as another user: the set-ups of
//! docs/containers.md.

use std::{fs, net::TcpStream, os::unix::fs::PermissionsExt as _};

use super::{
    haproxy::{PLAIN, configured, start},
    nginx_marks::marks_in,
    old_workers::without_master,
};
use crate::support::{
    agents::Desk,
    balancers::{
        CONTAINER, Program, has_containers,
        host::{Host, REST},
        http::Load,
    },
    wait::until,
};

/// A container that first runs the script `mount`.
const WITH_MOUNT: [&str; 7] = [
    "unshare",
    "--pid",
    "--fork",
    "--kill-child",
    "--mount-proc",
    "sh",
    "mount",
];
/// The user of nginx's workers, who may still write the test's files and signal the master.
const AS_NOBODY: [&str; 6] = [
    "setpriv",
    "--reuid=65534",
    "--regid=65534",
    "--clear-groups",
    "--inh-caps=+dac_override,+kill",
    "--ambient-caps=+dac_override,+kill",
];
/// Stalls each new worker of nginx while it has the workers' user already, and still the master's
/// title.
const WITH_SLOW_WORKERS: [&str; 6] = [
    "strace",
    "-D",
    "-f",
    "--output=/dev/null",
    "--trace=prctl",
    "--inject=prctl:delay_exit=1s",
];

/// Asserts that `doctor`, run where the agent runs, fails with a fault that has this text.
fn has_fault(host: &Host, text: &str) {
    let run = host.wrapped("doctor").output().unwrap();
    let said = String::from_utf8_lossy(&run.stdout);
    assert_eq!(run.status.code(), Some(1), "{said}");
    assert!(
        said.lines()
            .any(|line| line.starts_with("  fault") && line.contains(text)),
        "{said}"
    );
}

/// Asserts that a drain's answer is unknown for what the agent cannot see, and that `doctor` knows.
pub(super) async fn is_unknown_and_a_fault(host: &Host, backend: usize, note: &str) {
    let name = host.backends[backend].name;
    host.fails_saying(&["drain", name, "--wait", "2"], &["unknown", note])
        .await;
    has_fault(host, note);
}

/// Starts nginx in a container that mounts `source` at `point`. The agent signals it from the host,
/// as an engine would.
async fn nginx_with_mount(source: &str, point: &str) -> Option<Host> {
    let mut host = Host::new(|desk, _| Program::nginx(desk))
        .await
        .filter(|_| has_containers())?;
    for dir in ["outside", "inside", "logs"] {
        fs::create_dir(host.desk.path(dir)).unwrap();
    }
    host.write("inside/upstream.conf", "");
    host.edit("nginx.conf", "upstream.conf", "inside/upstream.conf");
    host.edit("upstream.conf.tmpl", ".phalanx", "logs/.phalanx");
    host.write(
        "mount",
        &format!("mount -t tmpfs none logs && mount --bind {source} {point} && exec \"$@\""),
    );
    host.program.wrapper = &WITH_MOUNT;
    host.program.generated = None;
    host.program.table =
        "[[template]]\nname = 'nginx'\nprocess = 'nginx'\nsource = 'upstream.conf.tmpl'\n\
        target = 'outside/upstream.conf'\ncommand = 'kill -HUP $(cat master)'\n"
            .into();
    host.start_agent("").await;
    for backend in &host.backends[..2] {
        let address = backend.address.to_string();
        host.run(&["backends", "add", backend.name, &address, "--pool", "web"]);
        until("the file has the backend", || {
            host.read("outside/upstream.conf").contains(&address)
        })
        .await;
    }
    host.program.start().await;
    host.write("master", &host.program.children()[0]);
    host.load = Some(Load::paced(REST, || host.client()));
    host.settle().await;
    Some(host)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_nginx_that_mounts_the_directory_is_proved_to_be_drained() {
    let Some(host) = nginx_with_mount("outside", "inside").await else {
        return;
    };
    assert!(
        host.doctor().contains("no faults found"),
        "{}",
        host.doctor()
    );
    let request = host.open_request(0).await;
    host.waits("web-1", &["1 open"]);
    request.finish().await;
    host.drain(&["web-1", "--strict"], &[0]).await;

    // Only the container has the directory of the marks.
    host.undrain("web-1", 0).await;
    let logs = host.desk.path("logs");
    let logs = format!("/proc/{}/root{}", host.read("master"), logs.display());
    host.drain(&["web-2", "--strict"], &[1]).await;
    until("the old marks are deleted", || {
        marks_in(&host, &logs) == [0]
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_nginx_that_mounts_the_file_itself_is_unknown() {
    let Some(host) = nginx_with_mount("outside/upstream.conf", "inside/upstream.conf").await else {
        return;
    };
    has_fault(&host, "mount the directory");
    host.is_unknown("web-1", "mount the directory");
    host.uses(0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_program_that_the_agent_only_reloads_proves_no_drain() {
    let Some(mut host) = Host::new(|desk, _| Program::caddy(desk))
        .await
        .filter(|_| has_containers())
    else {
        return;
    };
    host.program.table = host.program.table.replace("process = 'caddy'", "");
    host.agent_wrapper = &CONTAINER;
    host.start(2).await;
    is_unknown_and_a_fault(&host, 0, "set `process`").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_haproxy_of_which_the_agent_has_only_the_socket_proves_no_drain() {
    let Some(mut host) = configured(PLAIN).await.filter(|_| has_containers()) else {
        return;
    };
    without_master(&mut host);
    host.agent_wrapper = &CONTAINER;
    start(&mut host).await;
    host.program.reload_haproxy().await;
    until("the old worker has exited", || {
        host.program.children().len() == 1
    })
    .await;
    is_unknown_and_a_fault(&host, 0, "set `master`").await;
}

/// Starts nginx with an agent that may not look into its master. `settings` continue the template's
/// table.
async fn nginx_with_agent_as_nobody(settings: &str, wrapper: &'static [&str]) -> Option<Host> {
    let mut host = Host::new(|desk, _| Program::nginx(desk))
        .await
        .filter(|_| has_containers())?;
    host.program.wrapper = wrapper;
    start_with_agent_as_nobody(&mut host, settings).await;
    host.program.wrapper = &[]; // the master must end by a signal that lets it stop its worker
    Some(host)
}

async fn start_with_agent_as_nobody(host: &mut Host, settings: &str) {
    host.program.table = format!(
        "[[template]]\nname = 'nginx'\nprocess = 'nginx'\nsource = 'upstream.conf.tmpl'\n\
         target = 'upstream.conf'\ncommand = 'kill -HUP $(cat nginx.pid)'\n{settings}\n"
    );
    host.agent_wrapper = &AS_NOBODY;
    std::os::unix::fs::chown(host.desk.dir.path(), Some(65534), None).unwrap();
    host.start(2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_agent_of_the_user_of_nginxs_workers_counts_no_other_programs_connection() {
    let Some(host) = nginx_with_agent_as_nobody("pid-file = 'nginx.pid'", &[]).await else {
        return;
    };
    host.settle().await;

    let _monitor = TcpStream::connect(host.backends[0].address).unwrap();
    host.drain(&["web-1", "--strict"], &[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_mark_tells_its_own_nginx_from_a_second_whose_configurations_the_agent_cannot_read() {
    let Some(host) = nginx_with_agent_as_nobody("", &WITH_SLOW_WORKERS).await else {
        return;
    };
    let Some(_second) = nginx_with_agent_as_nobody("", &[]).await else {
        return;
    };

    let request = host.open_request(0).await;
    host.waits("web-1", &["1 open"]);
    request.finish().await;
    host.drain(&["web-1", "--strict"], &[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_agent_that_may_not_read_the_open_files_of_nginx_proves_no_drain() {
    let host = Host::new(|desk, _| Program::nginx(desk)).await;
    let Some(mut host) = host.filter(|_| has_containers()) else {
        return;
    };
    host.edit("nginx.conf", "daemon off;", "daemon off; user daemon;");
    start_with_agent_as_nobody(&mut host, "pid-file = 'nginx.pid'").await;

    is_unknown_and_a_fault(&host, 0, "may not read the open files of nginx").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn doctor_names_a_state_file_that_the_user_of_haproxy_cannot_read() {
    let Some(mut host) = configured(PLAIN).await.filter(|_| has_containers()) else {
        return;
    };
    std::os::unix::fs::chown(host.desk.dir.path(), None, Some(99)).unwrap();
    fs::set_permissions(host.desk.dir.path(), fs::Permissions::from_mode(0o775)).unwrap();
    host.program.wrapper = &["setpriv", "--reuid=99", "--regid=99", "--clear-groups"];
    start(&mut host).await;
    host.program.wrapper = &[]; // the master must end by a signal that lets it stop its worker
    host.drain(&["web-1"], &[0]).await;
    assert!(!host.doctor().contains("chmod a+r"), "{}", host.doctor());
    fs::set_permissions(
        host.desk.path("haproxy.state"),
        fs::Permissions::from_mode(0o600),
    )
    .unwrap();
    assert!(host.doctor().contains("chmod a+r"), "{}", host.doctor());
}

#[tokio::test]
async fn as_process_1_the_agent_reaps_the_orphans_of_its_commands() {
    if !has_containers() {
        return;
    }
    let desk = Desk::new();
    desk.write("in", "text");
    // A zombie keeps its entry in /proc.
    desk.write(
        "hook",
        "orphan=$(sleep 0.1 & echo $!); while [ -e /proc/$orphan ]; do sleep 0.1; done; touch reaped",
    );
    desk.configure(
        "pod",
        "bind-port = 0",
        "[[template]]\nsource = 'in'\ntarget = 'out'\ncommand = 'sh hook'",
    );
    let words = [
        &CONTAINER[1..],
        &[
            env!("CARGO_BIN_EXE_phalanx"),
            "agent",
            "--config",
            "pod.toml",
        ],
    ]
    .concat();
    let _pod = desk.logged("pod", &mut desk.command_of(CONTAINER[0], &words));
    until("the orphan is reaped", || desk.path("reaped").exists()).await;
}
