//! Tests a program through upgrades of its binary, outages of its peers, and a runtime that stands
//! still.

use std::time::Duration;

use futures_util::{FutureExt as _, StreamExt as _};
use phalanx::{
    Cluster, Config, EventKind,
    certs::Authority,
    lb::{
        Backend, Fleet,
        drain::{Drain, DrainState},
        pool::{Picked, Pool},
    },
};
use tempfile::TempDir;

use crate::fleet::TURN;
use crate::support::{
    nodes::{authority, node},
    wait::{LIMIT, Wait, until},
};

/// A process of a program.
struct Program {
    cluster: Cluster,
    fleet: Fleet,
    pool: Pool,
}

/// The node `lb-1` of an operator, and the configuration of `lb-2`.
struct Site {
    operator: Program,
    config: Config,
    authority: Authority,
    dir: TempDir,
}

impl Program {
    async fn start(config: &Config, dir: &TempDir) -> Self {
        let cluster = Cluster::new(config.clone()).unwrap();
        let fleet = Fleet::attach(&cluster).unwrap();
        let pool = fleet.pool("web");
        cluster
            .take_over(dir.path().join(cluster.node_id().as_str()))
            .await
            .unwrap();
        Self {
            cluster,
            fleet,
            pool,
        }
    }

    fn pick(&self, name: &str) -> Option<Picked> {
        self.pool.pick_where(|other, _| other == name).ok()
    }
}

impl Site {
    async fn new() -> Self {
        let (authority, dir) = (authority(), tempfile::tempdir().unwrap());
        let operator = Program::start(&node(&authority, "lb-1", &[]), &dir).await;
        for (name, address) in [("web-1", "127.0.0.1:9"), ("web-2", "127.0.0.2:9")] {
            let mut entry = Backend::at(address);
            entry.pool = Some("web".into());
            operator.fleet.backends().set(name, entry).unwrap();
        }
        let config = node(&authority, "lb-2", &[&operator.cluster]);
        Self {
            operator,
            config,
            authority,
            dir,
        }
    }

    /// Starts `lb-2`, or upgrades it, and waits until it is ready.
    async fn serve(&self) -> Program {
        let program = Program::start(&self.config, &self.dir).await;
        program.pool.wait_ready(LIMIT).await.unwrap();
        program
    }

    fn drain(&self, name: &str) {
        self.operator
            .fleet
            .drains()
            .start(name, Drain::new("web", "alice", "kernel update"))
            .unwrap();
    }

    async fn drained(&self, name: &str) {
        self.operator
            .fleet
            .drains()
            .wait_drained(name, LIMIT)
            .await
            .unwrap();
    }

    /// Waits until the drain counts so many requests at the process that has `lb-2`. It must not
    /// complete before.
    async fn waits_for(&self, name: &str, open: u64, program: &Program) {
        let epoch = program.cluster.local_node().epoch;
        until("the drain counts the requests", || {
            let is_known =
                self.operator.cluster.all_nodes()[&program.cluster.node_id()].epoch == epoch;
            let view = self.operator.fleet.drains().status(name);
            assert_eq!(view.state, DrainState::Draining);
            is_known && view.open == open && program.fleet.drains().status(name).open == open
        })
        .await;
    }
}

#[cfg(feature = "control")]
#[tokio::test]
async fn a_provider_gets_what_an_operator_writes_at_its_own_node() {
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};

    use crate::support::nodes::Weights;

    let _turn = TURN.lock().await;
    let site = Site::new().await;
    let Program { cluster, fleet, .. } = &site.operator;
    let weights = Weights::of_type(cluster, phalanx::state::StateType::per_node("weights"));
    let orders = Weights::of_type(cluster, phalanx::state::StateType::DRAIN);
    let path = site.dir.path().join("control");
    let _control = phalanx::control::serve(cluster, Some(fleet), &path)
        .await
        .unwrap();
    let mut socket = BufReader::new(tokio::net::UnixStream::connect(&path).await.unwrap());
    let mut ask = async |request: &str| {
        socket
            .write_all(format!("{request}\n").as_bytes())
            .await
            .unwrap();
        let mut answer = String::new();
        socket.read_line(&mut answer).await.unwrap();
        assert!(answer.contains(r#""ok":true"#), "{answer}");
    };
    cluster.wait_synced(LIMIT).await.unwrap();
    cluster
        .broadcast(
            phalanx::state::StateType::per_node("weights"),
            "the program's own",
            &1,
        )
        .unwrap();
    ask(r#"{"command":"set","state_type":"weights","key":"web-1","value":5}"#).await;
    until("the write arrives", || {
        weights.all() == [("web-1".into(), 5)].into()
    })
    .await;
    ask(r#"{"command":"set","state_type":"weights","key":"web-1","value":6,"wait":5000}"#).await;
    until("the confirmed write arrives", || {
        weights.all() == [("web-1".into(), 6)].into()
    })
    .await;
    ask(r#"{"command":"remove","state_type":"weights","key":"web-1"}"#).await;
    until("the removal arrives", || weights.all().is_empty()).await;
    ask(r#"{"command":"drain","backend":"web-1"}"#).await;
    until("the order arrives", || orders.all().len() == 1).await;
}

mod slow {
    use super::*;

    #[test]
    fn a_node_whose_runtime_stands_still_is_not_current() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let site = runtime.block_on(Site::new());
        let is_current = || site.operator.fleet.is_current();
        runtime.block_on(until("it is current", is_current));
        let wait = Wait::begin();
        while is_current() {
            wait.block("it notices that nothing runs it");
        }
        runtime.block_on(until("it is current again", is_current));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn an_upgrade_while_all_peers_are_down_ends_ready_to_serve() {
        for has_left in [true, false] {
            let site = Site::new().await;
            site.drain("web-2");
            let old = site.serve().await;
            let Site {
                operator,
                config,
                dir,
                ..
            } = site;
            if has_left {
                operator.cluster.stop().await.unwrap();
            }
            drop(operator);
            until("it is alone", || old.cluster.cluster_size() == 1).await;
            let new = Program::start(&config, &dir).await;
            new.pool.wait_ready(LIMIT).await.unwrap();
            assert_eq!(new.cluster.wait_synced(LIMIT).await.unwrap().peers, 0);
            assert!(
                new.fleet.is_synced() && new.pick("web-1").is_some() && new.pick("web-2").is_none()
            );
            assert_eq!(
                new.fleet.is_current(),
                has_left,
                "a lost peer may have changed something"
            );
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_drain_waits_for_the_requests_of_each_replaced_process() {
        let _turn = TURN.lock().await;
        let site = Site::new().await;
        let first = site.serve().await;
        let old_download = first.pick("web-1");
        site.drain("web-1");
        site.waits_for("web-1", 1, &first).await;

        let second = site.serve().await;
        first.cluster.handed_over().await;
        first.cluster.stop().await.unwrap();
        site.waits_for("web-1", 1, &second).await;
        let downloads = [first.pick("web-2").unwrap(), second.pick("web-2").unwrap()];

        let third = site.serve().await;
        site.drain("web-2");
        site.waits_for("web-2", 2, &third).await;
        assert!(
            first.pick("web-2").is_none() && second.pick("web-2").is_none(),
            "they obey a later drain"
        );
        drop(second); // its process exits
        site.waits_for("web-2", 1, &third).await;
        drop(downloads);
        site.drained("web-2").await;
        site.waits_for("web-1", 1, &third).await;
        drop(old_download);
        site.drained("web-1").await;

        site.operator.fleet.drains().cancel("web-1").unwrap();
        until("the first process uses it again", || {
            first.pick("web-1").is_some()
        })
        .await;
        drop(first);
        until("only the upgrade sockets are left", || {
            std::fs::read_dir(&site.dir).unwrap().count() == 2
        })
        .await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_replaced_process_that_does_not_count_holds_a_drain_until_it_stops() {
        let _turn = TURN.lock().await;
        let site = Site::new().await;
        let old = Cluster::new(site.config.clone()).unwrap();
        let old_fleet = Fleet::attach(&old).unwrap();
        old.take_over(site.dir.path().join("lb-2")).await.unwrap();
        assert!(old_fleet.takes_requests("web-1"));
        let new = site.serve().await;
        until("the operator knows the node", || {
            site.operator.fleet.health().checkers("web-1").len() == 2
        })
        .await;
        site.drain("web-1");
        until("the old process obeys", || {
            !old_fleet.takes_requests("web-1")
        })
        .await;
        let late = new
            .fleet
            .drains()
            .wait_drained("web-1", Duration::from_millis(500))
            .await
            .unwrap_err();
        assert!(
            late.to_string()
                .contains("the process that had the node before"),
            "{late}"
        );
        old.stop().await.unwrap();
        site.drained("web-1").await;
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn saved_state_serves_when_no_peer_answers_if_it_was_whole() {
        let _turn = TURN.lock().await;
        let mut site = Site::new().await;
        site.drain("web-2");
        site.config.state_dir = Some(site.dir.path().join("state"));
        site.config.persist_state = true;
        site.serve().await.cluster.stop().await.unwrap();
        let mut never_synced = site.config.clone();
        never_synced.identity = node(&site.authority, "lb-3", &[]).identity;
        site.operator.cluster.stop().await.unwrap();
        Program::start(&never_synced, &site.dir)
            .await
            .cluster
            .stop()
            .await
            .unwrap();

        let partial = Program::start(&never_synced, &site.dir).await;
        for _ in 0..2 {
            let program = site.serve().await;
            assert!(program.pick("web-1").is_some() && program.pick("web-2").is_none());
            assert!(!program.fleet.is_current() && !program.cluster.is_synced());
            assert_eq!(
                program.fleet.drains().status("web-2").state,
                DrainState::Draining,
                "it knows no peer"
            );
            program.cluster.stop().await.unwrap();
        }
        assert!(!partial.fleet.is_synced());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_process_learns_of_its_hand_over_however_many_events_wait() {
        let _turn = TURN.lock().await;
        let site = Site::new().await;
        let old = site.serve().await;
        let mut events = old.cluster.events();
        for number in 0..1_100 {
            old.cluster
                .broadcast("sessions", format!("session-{number}"), "web-1")
                .unwrap();
        }
        assert!(old.cluster.handed_over().now_or_never().is_none());
        let _new = site.serve().await;
        old.cluster.handed_over().await;
        let mut heard = std::iter::from_fn(|| events.next().now_or_never()?);
        assert!(heard.any(|event| event.kind == EventKind::ClusterHandedOver));
    }
}
