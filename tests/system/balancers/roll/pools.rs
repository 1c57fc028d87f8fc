//! The servers that a roll and `undrain --wait` mean in HAProxy's sections, and the balancers that
//! hold them up.

use std::sync::atomic::Ordering::SeqCst;

use crate::{
    balancers::drained::haproxy::{configured, start},
    support::{
        agents::Agent,
        balancers::{UPSTREAM_TEMPLATE, host::Host},
        ports::reserved_port,
        wait::until,
    },
};

const COMMANDS: [&str; 6] = [
    "--run",
    r#"echo "$BACKEND_ADDRESS" >>runs"#,
    "--ready",
    r#"echo "$BACKEND_ADDRESS" >>asked"#,
    "--steady",
    "0",
];
const WEB: &str = "backend web\n server web-1 @0\n server web-2 @1";

/// Asserts that a roll succeeds, and returns its steps. It warns that the backends share a host.
#[track_caller]
fn roll(host: &Host, more: &[&str]) -> String {
    let ran = host.desk.run(
        host.agent.as_ref().unwrap(),
        &[&["roll"], more, &COMMANDS].concat(),
        "",
    );
    assert_eq!(ran.code, Some(0), "{}{}", ran.out, ran.err);
    ran.out
}

async fn started(sections: &str) -> Option<Host> {
    let mut host = configured(sections).await?;
    start(&mut host).await;
    Some(host)
}

/// Starts a further agent with these balancers, and waits until the host's agent lists them.
async fn join(host: &Host, name: &str, tables: &str) -> Agent {
    let seed = &host.agent.as_ref().unwrap().address;
    host.desk
        .configure(name, &format!("bind-port = 0\nseeds = ['{seed}']"), tables);
    let agent = host.desk.start_configured(name).await;
    let listed = || {
        host.desk
            .run(host.agent.as_ref().unwrap(), &["balancers"], "")
            .out
    };
    until("its balancers are known", || listed().contains(name)).await;
    agent
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_pool_counts_alone_where_it_is_named_and_ready_is_asked_in_all_that_a_drain_covers() {
    let api = "backend api\n option httpchk\n server web-1 @1 check inter 100ms\n server web-3 @2";
    let Some(host) = started(&format!(
        "backend web\n server web-1 @0\n server web-3 @2\n{api}"
    ))
    .await
    else {
        return;
    };
    roll(&host, &["web-1", "--pool", "web"]);
    let [in_web, in_api] = [0, 1].map(|at| format!("{}\n", host.backends[at].address));
    assert_eq!(host.read("runs"), in_web);
    assert!(
        host.read("asked").starts_with(&format!("{in_web}{in_api}")),
        "{}",
        host.read("asked")
    );

    host.run(&["drain", "api/web-1", "--wait", "45"]);
    host.backends[1].is_healthy.store(false, SeqCst);
    until("HAProxy has it as down", || {
        host.program
            .ask_haproxy("show stat")
            .lines()
            .any(|row| row.starts_with("api,web-1,") && row.contains(",DOWN"))
    })
    .await;
    let said = host.fails(&["undrain", "api/web-1", "--wait", "3"]);
    assert!(said.contains("not in use at every balancer"), "{said}");
    host.run(&["undrain", "web/web-1", "--wait", "45"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_backup_gives_a_roll_room_and_is_rolled_on_a_balancers_host_only_by_name() {
    let Some(host) = started("backend web\n server web-1 @0\n server web-2 @1 backup").await else {
        return;
    };
    let said = roll(&host, &["--pool", "web", "--wait", "45"]);
    assert!(said.ends_with("rolled 1 of 2; skipped web-2\n"), "{said}");
    assert_eq!(host.read("runs"), format!("{}\n", host.backends[0].address));

    let said = roll(&host, &["web-1", "web-2", "--wait", "45"]);
    assert!(
        said.contains("it is a backup") && said.ends_with("rolled 2 of 2\n"),
        "{said}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_roll_of_a_listed_pool_names_a_balancers_further_server_and_runs_no_command_for_it() {
    let Some(mut host) = configured(&format!("{WEB}\n server stray @2")).await else {
        return;
    };
    host.start(2).await;
    host.settle().await;
    let said = roll(&host, &["--pool", "web"]);
    assert!(
        said.contains("the shared list of pool web lacks it (reported by lb-1/haproxy)"),
        "{said}"
    );
    assert!(said.ends_with("rolled 2 of 3; skipped stray\n"), "{said}");
    assert!(!(host.read("runs") + &host.read("asked")).contains("127.0.0.2"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_balancer_that_is_silent_or_lost_holds_up_only_its_own_pools() {
    let Some(host) = started(WEB).await else {
        return;
    };
    host.run(&["backends", "add", "db-1", "127.0.0.1:1", "--pool", "db"]);
    host.write("db.tmpl", &UPSTREAM_TEMPLATE.replace("\"web\"", "\"db\""));
    let envoy = format!(
        "[envoy]\nendpoints = 'eds'\npools = ['db']\nadmin = '{}'\n",
        reserved_port()
    );
    let template = "[[template]]\nprocess = 'absent'\nsource = 'db.tmpl'\ntarget = 'db.conf'\n";
    let mut of_list = join(&host, "lb-2", &format!("{envoy}{template}")).await;
    let _of_own_file = join(
        &host,
        "lb-3",
        "[haproxy]\nsocket = 'absent.sock'\npools = ['db']",
    )
    .await;
    roll(&host, &["--pool", "web", "--wait", "45"]);
    let said = host.fails(&["drain", "db-1", "--below-floor", "--wait", "2"]);
    assert!(
        said.contains("waiting for") && said.contains("lb-2, lb-3"),
        "{said}"
    );

    host.run(&["undrain", "web-1", "--wait", "45"]);
    host.fails_saying(&["undrain", "db-1", "--wait", "1"], &["lb-3/haproxy: "])
        .await;

    of_list.kill();
    until("it is dead", || {
        host.desk.status(host.agent.as_ref().unwrap(), &["lb-2"]) == ["dead"]
    })
    .await;
    roll(&host, &["--pool", "web", "--wait", "45"]);
    assert!(
        host.fails(&["drain", "db-1", "--below-floor", "--wait", "1"])
            .contains("lb-2")
    );
}
