//! Drains through nginx.

use std::process::Command;

use crate::support::{
    balancers::{
        Program,
        host::{Host, end_request},
    },
    wait::until,
};

pub(super) const MARK: &str = "access_log .phalanx-{{ revision }} combined if=0;";
pub(super) const TEMPLATE: &str = "upstream.conf.tmpl";
/// Takes the place of the generated file's `include`. Its pattern has that file's ending, but does
/// not match it.
const WITHOUT_THE_FILE: &str = "upstream web { server @0; server @1; } include extra*.conf;";
const NOT_INCLUDED: &str = "nginx runs, but does not include";

pub(super) async fn configured() -> Option<Host> {
    Host::new(|desk, _| Program::nginx(desk)).await
}

pub(super) async fn started() -> Option<Host> {
    let mut host = configured().await?;
    host.start(2).await;
    host.settle().await;
    Some(host)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_file_that_passes_the_check_and_that_the_master_rejects_is_unknown() {
    let Some(host) = started().await else { return };
    // `nginx -t` does not mind a port that is taken.
    let correct = host.edit(
        "nginx.conf",
        "include upstream.conf;",
        "include upstream.conf; server { listen @2; }",
    );
    host.is_unknown("web-1", "the program has not loaded");
    host.uses(0).await;
    let shown = host.run(&["balancers"]);
    assert!(
        shown
            .lines()
            .any(|line| line.contains("lb-1/nginx") && line.contains("outdated")),
        "{shown}"
    );
    host.write("nginx.conf", &correct);
    host.drain(&["web-1"], &[0]).await;
    host.settle().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_failed_check_is_unknown() {
    let Some(host) = started().await else { return };
    let correct = host.edit("nginx.conf", "access_log off;", "no_such_directive on;");
    host.is_unknown("web-1", "the check failed");
    host.uses(0).await;
    host.write("nginx.conf", &correct);
    host.drain(&["web-1"], &[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_old_worker_with_a_client_that_is_still_uploading_holds_a_drain() {
    let Some(host) = started().await else { return };
    // nginx reads the whole body before it chooses a backend.
    let client = host
        .begin_request("POST / HTTP/1.1\r\nHost: test\r\nContent-Length: 2\r\n\r\na")
        .await;
    host.is_unknown("web-1", "the old worker");
    assert!(end_request(client, "b").await.is_some());
    host.drain(&["web-1"], &[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn idle_connections_hold_no_drain_but_a_request_that_could_be_retried_there_does() {
    let Some(mut host) = configured().await else {
        return;
    };
    host.edit(
        TEMPLATE,
        "upstream web {",
        "upstream web {\n    keepalive 8;",
    );
    host.start(2).await;
    host.settle().await;
    host.uses(0).await;
    let request = host.open_request(1).await;
    host.is_unknown("web-1", "the old worker");
    request.finish().await;
    host.drain(&["web-1", "--strict"], &[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_request_stays_counted_when_the_address_changes() {
    let Some(host) = started().await else { return };
    super::change_the_address_under_a_request(&host).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_request_stays_counted_when_the_entry_is_removed() {
    let Some(host) = started().await else { return };
    super::remove_the_entry_under_a_request(&host).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_backend_that_only_the_template_names_is_counted_at_the_address_written_there() {
    let Some(mut host) = configured().await else {
        return;
    };
    let server = r#"server @0{% if backends["db"].down %} down{% endif %};"#;
    host.write(
        TEMPLATE,
        &format!("upstream web {{\n{server}\nserver @1;\n}}\n{MARK}\n"),
    );
    host.start(0).await;
    host.settle().await;
    let (request, other) = (host.open_request(0).await, host.open_request(1).await);
    host.waits("db", &["1 open"]);
    request.finish().await;
    host.is_unknown("db", "the old worker");
    other.finish().await;
    host.drain(&["db"], &[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_template_that_ignores_the_state_is_unknown() {
    let Some(mut host) = configured().await else {
        return;
    };
    let correct = host.edit(TEMPLATE, "{% elif backend.down %} down", "");
    host.start(2).await;
    host.is_unknown("web-1", "let it test `.down`");
    host.uses(0).await;
    host.write(TEMPLATE, &correct);
    host.drain(&["web-1"], &[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_agents_own_hanging_check_is_no_open_connection() {
    let Some(mut host) = configured().await else {
        return;
    };
    // A template without `process` counts the connections of the whole host.
    host.program.table += "[[template]]\nname = 'any'\nsource = 'upstream.conf.tmpl'\ntarget = 'copy'\n\
        [[check]]\npool = 'web'\nhttp = '/slow'\ninterval = '60s'\ntimeout = '60s'\n";
    host.start(2).await;
    let backend = &host.backends[2];
    let _gate = backend.gate.lock().await;
    host.run(&[
        "backends",
        "add",
        "web-3",
        &backend.address.to_string(),
        "--pool",
        "web",
    ]);
    until("its first check hangs", || backend.slow_requests() > 0).await;
    let says = ["  0 connections open", "lb-1/any: unknown"];
    host.fails_saying(&["drain", "web-3", "--wait", "3"], &says)
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn workers_whose_master_was_killed_hold_a_drain() {
    let Some(mut host) = configured().await else {
        return;
    };
    // Its orphans must not share a process group with the nginx of other tests.
    host.program.wrapper = &["setsid"];
    host.start(2).await;
    host.settle().await;
    let workers = Orphans(host.program.children());
    host.program.kill();
    host.is_unknown("web-1", "the reload failed");
    host.uses(0).await;
    drop(workers);
    host.drain(&["web-1"], &[0]).await;
}

/// Processes that are killed when this is dropped.
struct Orphans(Vec<String>);

impl Drop for Orphans {
    fn drop(&mut self) {
        let _ = Command::new("kill").arg("-KILL").args(&self.0).status(); // they may have ended
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_nginx_that_does_not_include_the_file_is_unknown() {
    let Some(mut host) = configured().await else {
        return;
    };
    let correct = host.edit("nginx.conf", "include upstream.conf;", WITHOUT_THE_FILE);
    host.start(2).await;
    host.is_unknown("web-1", NOT_INCLUDED);
    assert!(host.doctor().contains(NOT_INCLUDED));
    std::fs::create_dir(host.desk.path("sites")).unwrap();
    std::os::unix::fs::symlink("../upstream.conf", host.desk.path("sites/web")).unwrap();
    host.write("sites.conf", "include sites/*;");
    host.write(
        "nginx.conf",
        &correct.replace("upstream.conf", "sites.conf"),
    );
    host.program.restart().await;
    host.drain(&["web-1"], &[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_nginx_that_was_guessed_before_the_file_existed_has_not_stopped() {
    let Some(mut host) = configured().await else {
        return;
    };
    host.edit("nginx.conf", "include upstream.conf;", WITHOUT_THE_FILE);
    // Under its other name, this nginx is the only one among those of all tests.
    host.write(
        "renamed",
        "ln -s \"$1\" openresty && shift && exec ./openresty \"$@\"",
    );
    host.program.wrapper = &["sh", "renamed"];
    host.program.generated = None;
    host.program.table = format!(
        "[[template]]\nname = 'nginx'\nprocess = 'openresty'\nsource = '{TEMPLATE}'\n\
         target = 'upstream.conf'\ncheck = 'test -e passes'\ncommand = 'kill -HUP $(cat nginx.pid)'\n"
    );
    host.start(2).await;
    host.program.wrapper = &[]; // the master must end by a signal that lets it stop its worker
    host.is_unknown("web-1", "the check failed");
    host.write("passes", "");
    host.is_unknown("web-2", NOT_INCLUDED);
    host.uses(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_nginx_that_restarts_without_the_file_has_not_stopped() {
    let Some(mut host) = configured().await else {
        return;
    };
    // In a shared process group, another nginx's workers could pass for its orphans.
    host.program.wrapper = &["setsid"];
    host.start(2).await;
    host.settle().await;
    host.program.wrapper = &[]; // the master must end by a signal that lets it stop its worker
    let correct = host.edit("nginx.conf", "include upstream.conf;", WITHOUT_THE_FILE);
    host.program.restart().await;
    host.is_unknown("web-1", NOT_INCLUDED);
    host.uses(0).await;
    host.write("nginx.conf", &correct);
    host.program.restart().await;
    host.drain(&["web-1"], &[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_nginx_that_ran_without_the_file_holds_up_no_drain_once_it_has_stopped() {
    let Some(mut host) = configured().await else {
        return;
    };
    host.program.wrapper = &["setsid"];
    host.start(2).await;
    host.settle().await;
    host.program.wrapper = &[];

    host.edit("nginx.conf", "include upstream.conf;", WITHOUT_THE_FILE);
    host.program.restart().await;
    host.is_unknown("web-1", NOT_INCLUDED);

    host.program.stop().await;
    host.drain(&["web-1", "--strict"], &[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn the_marks_of_earlier_files_are_deleted() {
    let Some(mut host) = configured().await else {
        return;
    };
    host.start(2).await;
    for weight in ["4", "5", "6", "7"] {
        host.run(&["weight", "web-2", weight]);
        host.drain(&["web-1", "--strict"], &[0]).await;
        host.undrain("web-1", 0).await;
    }

    until("only the marks that a process may hold are left", || {
        let entries = std::fs::read_dir(host.desk.path(".")).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name());
        let marks = names.filter(|name| name.to_string_lossy().starts_with(".phalanx-rev"));
        let is_loaded = host.read("upstream.conf").contains("weight=7");
        is_loaded && marks.count() <= 2
    })
    .await;
}

/// Leaves web-1 drained, and nginx reloaded without the file. Returns the correct configuration.
async fn drain_and_drop_the_include(host: &Host) -> String {
    host.drain(&["web-1"], &[0]).await;

    let correct = host.edit("nginx.conf", "include upstream.conf;", WITHOUT_THE_FILE);
    host.program.signal("HUP");
    host.uses(0).await;
    correct
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_reload_for_another_order_confirms_no_drain_while_the_include_is_missing() {
    let Some(mut host) = configured().await else {
        return;
    };
    host.start(3).await;
    drain_and_drop_the_include(&host).await;
    host.is_unknown("web-1", NOT_INCLUDED);

    host.run(&["weight", "web-2", "7"]);

    host.fails(&["drain", "web-1", "--wait", "3"]);
    assert!(host.run(&["balancers"]).contains("outdated"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_confirmed_drain_is_unknown_after_a_reload_without_the_include() {
    for setting in ["", "pid-file = 'nginx.pid'\n"] {
        let Some(mut host) = configured().await else {
            return;
        };
        host.program.table += setting;
        host.start(2).await;
        host.settle().await;

        let correct = drain_and_drop_the_include(&host).await;
        host.is_unknown("web-1", NOT_INCLUDED);

        host.write("nginx.conf", &correct);
        host.drain(&["web-1", "--strict"], &[0]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_include_that_was_added_without_a_reload_proves_nothing_to_a_restarted_agent() {
    let Some(mut host) = configured().await else {
        return;
    };
    host.start(2).await;
    host.settle().await;
    let peer = host
        .desk
        .start("peer", &[host.agent.as_ref().unwrap()])
        .await;
    let seeds = format!("bind-port = 0\nseeds = [{:?}]", peer.address);
    host.desk.configure("lb-1", &seeds, &host.program.table);

    let correct = drain_and_drop_the_include(&host).await;
    until("the peer has the drain", || {
        host.desk.ok(&peer, &["backends"]).contains("drain")
    })
    .await;
    host.agent.as_mut().unwrap().kill();
    host.write("nginx.conf", &correct);

    host.desk.restart(host.agent.as_mut().unwrap()).await;
    host.run(&["get", "backend"]); // waits for the state
    host.drain(&["web-1", "--strict"], &[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_edit_of_the_configuration_is_not_reloaded_while_no_drain_needs_that() {
    let Some(host) = started().await else { return };
    host.drain(&["web-1", "--strict"], &[0]).await;
    let workers = host.program.children();

    let unfinished = "upstream web { server @1; }";
    host.edit("nginx.conf", "include upstream.conf;", unfinished);
    let target = std::fs::File::open(host.desk.path("upstream.conf")).unwrap();
    target.set_modified(std::time::SystemTime::now()).unwrap();
    host.drain(&["web-1", "--strict"], &[0]).await;
    assert_eq!(host.program.children(), workers);
}

/// A script that runs its arguments, and waits until nginx has a newer worker than before.
const AWAIT_WORKERS: &str = r#"
master=$(cat nginx.pid) || exit
newest() { awk '{ print $NF }' "/proc/$master/task/$master/children"; }
before=$(newest)
"$@" || exit
while [ "$(newest)" = "$before" ]; do sleep 0.05; done
"#;

/// Starts an agent whose `command` runs a further step once nginx has its new workers.
async fn started_with_step_after_reload(step: &str) -> Option<Host> {
    let mut host = configured().await?;
    host.write("await-workers", AWAIT_WORKERS);

    let command_end = format!("-s reload && sleep 0.3 && {step}'");
    let table = &mut host.program.table;
    *table = table.replace("command = '", "command = 'sh await-workers ");
    *table = table.replace("-s reload'", &command_end);

    host.start(2).await;
    host.settle().await;
    Some(host)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_command_that_changes_files_after_its_reload_holds_up_no_drain() {
    let step = "chmod 644 upstream.conf && echo >>nginx.conf";
    let Some(host) = started_with_step_after_reload(step).await else {
        return;
    };

    host.drain(&["web-1", "--strict"], &[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn an_edit_that_is_loaded_and_undone_during_a_command_is_no_proof() {
    let Some(host) = started_with_step_after_reload("[ ! -e deploy ] || sh deploy").await else {
        return;
    };

    let correct = host.edit("nginx.conf", "include upstream.conf;", WITHOUT_THE_FILE);
    std::fs::rename(host.desk.path("nginx.conf"), host.desk.path("wrong.conf")).unwrap();
    host.write("nginx.conf", &correct);
    host.write("correct.conf", &correct);
    let deploy = "rm deploy; cp wrong.conf nginx.conf; kill -HUP $(cat nginx.pid); sleep 1; \
                  cp correct.conf nginx.conf";
    host.write("deploy", deploy);

    host.drain(&["web-1", "--strict"], &[0]).await;
}
