//! Nodes that rejoin through a state directory, a seeds file or a `SeedSource`.

use std::{
    fs,
    path::Path,
    sync::{Arc, Mutex},
};

use phalanx::{
    Cluster, Config, EventData, EventKind, SeedSource,
    certs::Authority,
    lb::drain::{Drain, Drains},
    state::StateType,
};

use crate::support::{
    nodes::{authority, id, node, started, text},
    wait::{LIMIT, until},
};

fn routes() -> StateType {
    StateType::shared("routes")
}

/// With a port of its own that stays, as a real node has.
fn kept(authority: &Authority, name: &str, dir: &Path, port: u16) -> Config {
    let mut config = node(authority, name, &[]);
    config.bind_port = port;
    config.state_dir = Some(dir.into());
    config.persist_state = true;
    config
}

#[tokio::test]
async fn a_damaged_state_file_is_set_aside_and_the_node_serves() {
    let (authority, dir) = (authority(), tempfile::tempdir().unwrap());
    let file = dir.path().join("n0.state");
    let cluster = started(kept(&authority, "n0", dir.path(), 0)).await;
    cluster.broadcast(routes(), "k", "v").unwrap();
    cluster.stop().await.unwrap();
    let whole = fs::read(&file).unwrap();
    let record_at = whole.windows(6).position(|bytes| bytes == b"routes");
    let cut = &whole[..record_at.unwrap()];
    fs::write(&file, cut).unwrap();

    let faults = Arc::new(Mutex::new(Vec::new()));
    let told = Arc::clone(&faults);
    let cluster = Cluster::new(kept(&authority, "n0", dir.path(), 0)).unwrap();
    cluster.subscribe(move |event| {
        if let (EventKind::StateFileFault, EventData::Reason(reason)) = (event.kind, &event.data) {
            told.lock().unwrap().push(reason.clone());
        }
    });
    cluster.start().await.unwrap().unwrap();
    until("it says so", || {
        faults
            .lock()
            .unwrap()
            .iter()
            .any(|fault| fault.contains("damaged"))
    })
    .await;
    assert!(cluster.get(&routes(), "k").is_none());
    assert_eq!(fs::read(dir.path().join("n0.damaged")).unwrap(), cut);
    until("it writes a new one", || file.exists()).await;
}

#[tokio::test]
async fn a_programs_finished_drain_is_in_its_state_file() {
    let (authority, dir) = (authority(), tempfile::tempdir().unwrap());
    let cluster = started(kept(&authority, "n0", dir.path(), 0)).await;
    cluster.wait_synced(LIMIT).await.unwrap();

    let drains = Drains::attach(&cluster).unwrap();
    let order = Drain::new("web", "alice", "kernel update");
    drains.start("web-1", order).unwrap();
    drains.complete("web-1").unwrap();
    drains.wait_drained("web-1", LIMIT).await.unwrap();

    // A copy has what a kill would leave.
    let copy = tempfile::tempdir().unwrap();
    fs::copy(dir.path().join("n0.state"), copy.path().join("n0.state")).unwrap();
    let restarted = started(kept(&authority, "n0", copy.path(), 0)).await;
    assert_eq!(restarted.states(&StateType::DRAIN).len(), 1);
}

#[tokio::test]
async fn a_state_directory_that_cannot_be_written_keeps_no_node_from_serving() {
    let (authority, dir) = (authority(), tempfile::tempdir().unwrap());
    let in_the_way = dir.path().join("file");
    fs::write(&in_the_way, "").unwrap();
    let faults = Arc::new(Mutex::new(0));
    let told = Arc::clone(&faults);
    let cluster = Cluster::new(kept(&authority, "n0", &in_the_way, 0)).unwrap();
    cluster.subscribe(move |event| {
        if event.kind == EventKind::StateFileFault {
            *told.lock().unwrap() += 1;
        }
    });
    cluster.start().await.unwrap().unwrap();
    until("it says so", || *faults.lock().unwrap() > 0).await;
    cluster.broadcast(routes(), "k", "v").unwrap();
    assert!(cluster.is_running());
    cluster.stop().await.unwrap();
}

#[tokio::test]
async fn seeds_come_from_a_file_that_may_change_and_from_a_programs_own_source() {
    struct Registry(String);
    impl SeedSource for Registry {
        fn seeds(&self) -> Vec<String> {
            vec!["no address".into(), self.0.clone()]
        }
    }

    let (authority, dir) = (authority(), tempfile::tempdir().unwrap());
    let first = started(node(&authority, "n0", &[])).await;
    let address = first.local_node().address.to_string();
    let file = dir.path().join("seeds");
    let mut config = node(&authority, "n1", &[]);
    config.seeds_file = Some(file.clone());
    let second = started(config).await;
    assert_eq!(second.cluster_size(), 1, "there is no such file yet");
    fs::write(
        &file,
        format!("# written by the fleet's inventory\n\n{address} # n0\nnot an address\n"),
    )
    .unwrap();
    until("the file is heeded", || first.cluster_size() == 2).await;

    let third = started(node(&authority, "n2", &[])).await;
    third.add_seed_source(Arc::new(Registry(address)));
    until("the source is asked", || third.cluster_size() == 3).await;
    assert!(first.is_alive(&id("n2")));
}

#[tokio::test]
async fn a_write_before_rejoining_wins_over_the_previous_run() {
    let (authority, of) = (authority(), [routes(), StateType::per_node("load")]);
    let first = started(node(&authority, "n0", &[])).await;
    let second = started(node(&authority, "n1", &[&first])).await;
    for number in 0..6 {
        for of in &of {
            second.broadcast(of, "k", &format!("old {number}")).unwrap();
        }
    }
    let at_first = |of: &StateType| -> Vec<String> {
        first
            .states(of)
            .iter()
            .map(|record| record.value.decode().unwrap())
            .collect()
    };
    until("the first has them", || {
        of.iter().all(|of| at_first(of) == ["old 5"])
    })
    .await;
    drop(second); // a crash

    let second = started(node(&authority, "n1", &[])).await; // it cannot reach anybody yet
    for of in &of {
        second.broadcast(of, "k", "new").unwrap();
    }
    assert_eq!(
        second
            .join(&[first.local_node().address.to_string()])
            .await
            .unwrap(),
        1
    );
    until("the first has what was written last", || {
        of.iter().all(|of| at_first(of) == ["new"])
    })
    .await;
    assert!(
        of.iter()
            .all(|of| text(&second, of, "k").as_deref() == Some("new"))
    );
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn a_whole_cluster_that_goes_down_finds_itself_without_seeds_and_has_its_state() {
        let (authority, dir) = (authority(), tempfile::tempdir().unwrap());
        let names = ["n0", "n1", "n2"];
        let mut fleet: Vec<Cluster> = Vec::new();
        for name in names {
            let mut config = kept(&authority, name, dir.path(), 0);
            config.seeds = fleet
                .iter()
                .take(1)
                .map(|seed| seed.local_node().address.to_string())
                .collect();
            fleet.push(started(config).await);
        }
        until("all see all", || {
            fleet.iter().all(|node| node.cluster_size() == 3)
        })
        .await;
        for number in 0..2_000 {
            fleet[0]
                .broadcast(routes(), format!("k{number}"), &format!("v{number}"))
                .unwrap();
        }
        until("all have them", || {
            fleet
                .iter()
                .all(|node| node.states(&routes()).len() == 2_000)
        })
        .await;
        fleet[1].broadcast(routes(), "k7", "again").unwrap();
        fleet[2].remove(routes(), "k8").unwrap();
        let is_there = |node: &Cluster| {
            text(node, &routes(), "k7").as_deref() == Some("again")
                && node.get(&routes(), "k8").is_none()
                && node.states(&routes()).len() == 1_999
        };
        until("all have all", || fleet.iter().all(is_there)).await;
        let (ports, epochs): (Vec<_>, Vec<_>) = fleet
            .iter()
            .map(Cluster::local_node)
            .map(|info| (info.address.port(), info.epoch))
            .unzip();
        for node in &fleet {
            node.stop().await.unwrap();
        }
        drop(fleet);

        let mut fleet = Vec::new();
        for (name, port) in names.into_iter().zip(ports) {
            let node = started(kept(&authority, name, dir.path(), port)).await;
            assert!(
                is_there(&node),
                "{name} begins with {} records",
                node.states(&routes()).len()
            );
            fleet.push(node);
        }
        until("all see all again", || {
            fleet.iter().all(|node| node.cluster_size() == 3)
        })
        .await;
        assert!(fleet.iter().all(is_there));
        assert!(
            fleet
                .iter()
                .zip(epochs)
                .all(|(node, before)| node.local_node().epoch > before)
        );
        fleet[0].broadcast(routes(), "k8", "new").unwrap();
        until("it goes on", || {
            fleet
                .iter()
                .all(|node| text(node, &routes(), "k8").is_some())
        })
        .await;
    }
}
