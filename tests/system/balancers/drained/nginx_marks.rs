//! The mark, by which nginx's processes show the file that they run.

use std::{fs, process::Command};

use super::nginx::{MARK, TEMPLATE, configured, started};
use crate::support::{balancers::host::Host, ports::reserved_port, wait::until};

const NOT_LOADED: &str = "the program has not loaded";
const LINE_TO_ADD: &str = "access_log /run/.phalanx-{{ revision }} combined if=0;";

fn signal(process: &str, name: &str) {
    let status = Command::new("kill").args(["-s", name, process]).status();
    assert!(status.unwrap().success());
}

/// The sizes of the marks in a directory.
pub(super) fn marks_in(host: &Host, dir: &str) -> Vec<u64> {
    let entries = fs::read_dir(host.desk.path(dir)).unwrap().flatten();
    entries
        .filter(|entry| entry.file_name().to_string_lossy().starts_with(".phalanx-"))
        .filter_map(|entry| Some(entry.metadata().ok()?.len()))
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_worker_that_is_respawned_after_a_rejected_reload_is_no_proof() {
    let Some(host) = started().await else { return };
    let with_taken_port = "include upstream.conf; server { listen @2; }";
    let correct = host.edit("nginx.conf", "include upstream.conf;", with_taken_port);
    host.is_unknown("web-1", NOT_LOADED);

    let workers = host.program.children();
    signal(&workers[0], "KILL");
    until("the master has started a worker", || {
        let current = host.program.children();
        !current.is_empty() && current != workers
    })
    .await;
    host.fails(&["drain", "web-1", "--wait", "5", "--strict"]);
    host.uses(0).await;

    host.write("nginx.conf", &correct);
    host.drain(&["web-1", "--strict"], &[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_worker_that_is_stuck_with_the_old_file_holds_a_drain() {
    let Some(host) = started().await else { return };
    let worker = host.program.children().remove(0);

    signal(&worker, "STOP");
    host.is_unknown("web-1", NOT_LOADED);

    signal(&worker, "CONT");
    host.drain(&["web-1", "--strict"], &[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_restarted_agent_leaves_an_nginx_alone_whose_files_are_newer_than_its_workers() {
    let Some(mut host) = started().await else {
        return;
    };
    host.drain(&["web-1", "--strict"], &[0]).await;
    let workers = host.program.children();

    host.write("nginx.conf", &host.read("nginx.conf"));
    host.desk.restart(host.agent.as_mut().unwrap()).await;
    host.run(&["get", "backend"]); // waits for the state

    host.drain(&["web-1", "--strict"], &[0]).await;
    assert_eq!(host.program.children(), workers);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_template_without_the_mark_applies_orders_and_names_the_line_to_add() {
    let Some(mut host) = configured().await else {
        return;
    };
    let correct = host.edit(TEMPLATE, MARK, "");
    host.start(2).await;

    assert!(host.doctor().contains(LINE_TO_ADD), "{}", host.doctor());
    until("`balancers` names the line", || {
        host.run(&["balancers"]).contains(LINE_TO_ADD)
    })
    .await;

    host.is_unknown("web-1", LINE_TO_ADD);
    assert!(host.read("upstream.conf").contains(" down;  # web-1"));
    host.run(&["undrain", "web-1", "--wait", "45"]);
    host.uses(0).await;

    host.write(TEMPLATE, &correct);
    host.drain(&["web-1", "--strict"], &[0]).await;
    host.settle().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn doctor_finds_a_mark_that_was_added_within_the_upstream() {
    let Some(mut host) = configured().await else {
        return;
    };
    host.edit(TEMPLATE, MARK, "");
    host.start(2).await;
    host.uses(0).await;

    let misplaced = format!("upstream web {{\n{MARK}");
    host.edit(TEMPLATE, "upstream web {", &misplaced);
    until("nginx has refused the file", || {
        host.run(&["balancers"]).contains("the check failed")
    })
    .await;

    // Each time that the agent repeats the check, the refused file is in place for a moment.
    until("doctor names the missing mark", || {
        host.doctor().contains("lacks its template's mark")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_loaded_url_replaces_the_mark_and_notices_a_reload_without_the_file() {
    let Some(mut host) = configured().await else {
        return;
    };
    let loaded = reserved_port();
    let server = format!("server {{ listen {loaded}; return 200 {{{{ revision }}}}; }}");
    host.edit(TEMPLATE, MARK, &server);
    let setting = format!("loaded = 'http://{loaded}/'\n");
    host.program.table += &setting;
    host.start(2).await;
    host.drain(&["web-1", "--strict"], &[0]).await;

    let own_upstream = "upstream web { server @0; }";
    host.edit("nginx.conf", "include upstream.conf;", own_upstream);
    host.program.signal("HUP");
    host.uses(0).await;
    until("the old worker has ended", || {
        host.program.children().len() == 1
    })
    .await;
    host.is_unknown("web-1", "`loaded`");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_nginx_that_includes_a_copy_proves_its_drains() {
    let Some(mut host) = configured().await else {
        return;
    };
    host.edit("nginx.conf", "upstream.conf", "copy.conf");
    let table = &mut host.program.table;
    *table = table.replace("check = '", "check = 'cp upstream.conf copy.conf && ");
    host.program.generated = Some(host.desk.path("copy.conf"));
    host.start(2).await;

    let request = host.open_request(0).await;
    host.waits("web-1", &["1 open"]);
    request.finish().await;
    host.drain(&["web-1", "--strict"], &[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_mark_stays_empty_outlasts_a_rotation_and_leaves_the_sites_log_alone() {
    let Some(mut host) = configured().await else {
        return;
    };
    host.edit("nginx.conf", "access_log off;", "access_log site.log;");
    host.start(2).await;
    host.drain(&["web-1", "--strict"], &[0]).await;

    fs::remove_file(host.desk.path("site.log")).unwrap();
    host.program.signal("USR1");
    until("the site logs", || host.read("site.log").contains("GET /")).await;
    host.drain(&["web-1", "--strict"], &[0]).await;

    host.undrain("web-1", 0).await;
    host.drain(&["web-2", "--strict"], &[1]).await;
    until("only the present mark is left", || {
        marks_in(&host, ".") == [0]
    })
    .await;
}
