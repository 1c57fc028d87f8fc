//! Jobs in a cluster with a node of the release.

use std::{collections::BTreeSet, ffi::OsStr, path::Path};

use phalanx::{Cluster, Config, Membership, jobs::Jobs};
use tokio::{sync::oneshot, task::JoinHandle};

use super::{programs, programs::configure_program, start};
use crate::{
    releases::worker,
    support::{
        agents::{Agent, Desk},
        nodes,
        ports::reserved_udp_port,
        process::Process,
        wait::{LIMIT, until},
    },
};

/// Whether that node works on one of many jobs. A node that is still syncing has none.
fn has_job(members: &Membership, name: &str) -> bool {
    let mut workers = (0..60).filter_map(|number| members.worker(format!("job-{number}")));
    workers.any(|worker| worker.as_str() == name)
}

#[tokio::test]
async fn a_released_node_gets_jobs_once_it_is_synced() {
    let Some([released, _]) = programs() else {
        return;
    };
    let desk = Desk::new();
    let old = start(&desk, &released, "lb-1", None).await;
    configure_program(&desk, &old);

    let node = nodes::started(Config::load(desk.path("program.toml")).unwrap()).await;
    until("the new node is synced", || node.is_synced()).await;

    until("both nodes have jobs", || {
        let members = node.members();
        has_job(&members, "lb-1") && has_job(&members, "program")
    })
    .await;
}

enum Worker {
    Released(Process),
    /// This build, in the test's own process, with the sender that stops it.
    Current(JoinHandle<Result<(), phalanx::Error>>, oneshot::Sender<()>),
}

impl Worker {
    fn released(desk: &Desk, agent: &OsStr, name: &str) -> Self {
        let example = Path::new(agent).with_file_name("examples/worker");
        let mut command = desk.command_of(example, &[&format!("{name}.toml")]);
        Self::Released(desk.logged(name, &mut command))
    }

    fn current(desk: &Desk, name: &str) -> Self {
        let (stop, stopped) = oneshot::channel();
        let until_stopped = async { stopped.await.unwrap_or_default() };
        let task = tokio::spawn(worker::run(
            desk.path(&format!("{name}.toml")),
            until_stopped,
        ));
        Self::Current(task, stop)
    }

    async fn stop(self) {
        match self {
            Self::Released(mut process) => {
                process.signal("INT");
                assert_eq!(process.ended().await, Some(0));
            }
            Self::Current(task, stop) => {
                stop.send(()).unwrap();
                task.await.unwrap().unwrap();
            }
        }
    }
}

fn configure(desk: &Desk, name: &str, seed: &Agent, settings: &str) {
    desk.certify(name);
    let config = format!(
        "[cluster]\nenabled = true\nbind-address = '127.0.0.1'\nbind-port = {}\nseeds = ['{}']\n\
         tls = {{ ca = '{name}/ca.pem', cert = '{name}/cert.pem', key = '{name}/key.pem' }}\n\
         {settings}",
        reserved_udp_port().port(),
        seed.address
    );
    desk.write(&format!("{name}.toml"), config);
}

async fn start_client(desk: &Desk, name: &str, seed: &Agent) -> (Cluster, Jobs) {
    configure(desk, name, seed, "");
    let config = Config::load(desk.path(&format!("{name}.toml"))).unwrap();
    let node = nodes::started(config).await;
    let jobs = Jobs::attach(&node, "counts").unwrap();
    (node, jobs)
}

/// Waits until the listed jobs are at exactly these nodes, and checks the count of each.
async fn assert_counts(jobs: &Jobs, workers: &[&str], expected: u64) {
    until(&format!("the jobs are at {workers:?}"), || {
        let nodes = worker::names().map(|name| jobs.node_of(&name).map(|id| id.to_string()));
        let expected_nodes = workers.iter().map(|name| Some((*name).to_owned()));
        nodes.collect::<BTreeSet<_>>() == expected_nodes.collect()
    })
    .await;

    for name in worker::names() {
        let answer = jobs.request(&name, "", LIMIT).await.unwrap();
        assert_eq!(answer, expected.to_string(), "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn jobs_keep_their_state_as_they_move_between_the_releases() {
    let Some([old, new]) = programs() else { return };
    let desk = Desk::new();
    let seed = start(&desk, &new, "lb-1", None).await;
    let (_client, jobs) = start_client(&desk, "client", &seed).await;
    for name in ["old-1", "old-2", "new-1"] {
        configure(&desk, name, &seed, "");
    }

    let first = Worker::released(&desk, &old, "old-1");
    assert_counts(&jobs, &["old-1"], 1).await;
    let upgraded = Worker::current(&desk, "new-1");
    assert_counts(&jobs, &["old-1", "new-1"], 2).await;

    // The release would drop an added job, so none goes there.
    let added = || (0..8).map(|number| format!("added-{number}"));
    for name in added() {
        jobs.add(&name, &10).await.unwrap();
        assert_eq!(jobs.request(&name, "", LIMIT).await.unwrap(), "11");
    }

    first.stop().await;
    assert_counts(&jobs, &["new-1"], 3).await;
    let second = Worker::released(&desk, &old, "old-2");
    assert_counts(&jobs, &["new-1", "old-2"], 4).await;
    upgraded.stop().await;
    assert_counts(&jobs, &["old-2"], 5).await;

    let _upgraded = Worker::current(&desk, "new-1");
    second.stop().await;
    assert_counts(&jobs, &["new-1"], 6).await;
    for name in added() {
        assert_eq!(jobs.request(&name, "", LIMIT).await.unwrap(), "12");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_claims_in_a_state_file_of_the_release_open() {
    let Some([old, new]) = programs() else { return };
    let desk = Desk::new();
    let mut seed = start(&desk, &new, "lb-1", None).await;
    let (client, jobs) = start_client(&desk, "client-1", &seed).await;
    configure(&desk, "app", &seed, "state-dir = 'app-state'");

    let released = Worker::released(&desk, &old, "app");
    assert_counts(&jobs, &["app"], 1).await;
    released.stop().await;

    // Only the worker's file keeps the claims.
    client.stop().await.unwrap();
    seed.kill();
    seed.ended().await;
    std::fs::remove_dir_all(desk.path("state")).unwrap();

    let seed = start(&desk, &new, "lb-1", Some(&seed)).await;
    let (_client, jobs) = start_client(&desk, "client-2", &seed).await;
    let _upgraded = Worker::current(&desk, "app");
    assert_counts(&jobs, &["app"], 2).await;
}

#[tokio::test]
async fn an_agent_is_the_worker_of_no_job() {
    let desk = Desk::new();
    let agent = desk.start("lb-1", &[]).await;
    let (node, _) = start_client(&desk, "program", &agent).await;
    super::until_synced(&desk, &agent).await;

    // The agent would announce its sync before this later change of its claim.
    desk.configure(
        "lb-1",
        "bind-port = 0\nzone = 'fra'\ntags = { step = 'later' }",
        "",
    );
    desk.ok(&agent, &["reload"]);
    until("the program knows the tag", || {
        let members = node.members();
        node.is_synced()
            && members
                .iter()
                .any(|member| member.tags.contains_key("step"))
    })
    .await;

    assert!(!has_job(&node.members(), "lb-1"));
    assert!(has_job(&node.members(), "program"));
}
