//! Tests the `Fleet` handle between real nodes.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicUsize, Ordering::SeqCst},
    time::Duration,
};

use futures_util::StreamExt;
use phalanx::{
    Cluster, Error,
    lb::{
        Backend, BackendState, Change, Fleet,
        drain::{Drain, DrainState},
        external::{Balancer, Carried},
        health::Health,
    },
};
use tokio::sync::Mutex;

use crate::support::{
    nodes::{authority, fleet},
    wait::until,
};

/// These tests and those of `embedding` take turns. Together, their nodes would exceed a hard limit
/// of 256 open files.
pub(crate) static TURN: Mutex<()> = Mutex::const_new(());

fn attached(nodes: &[Cluster]) -> Vec<Fleet> {
    nodes
        .iter()
        .map(|node| Fleet::attach(node).unwrap())
        .collect()
}

fn order() -> Drain {
    Drain::new("web", "alice", "kernel update")
}

fn has(balancer: &Balancer, backend: &str, open: u64) {
    balancer.report(BTreeMap::from([(
        backend.into(),
        Carried { open, obeys: true },
    )]));
}

#[tokio::test]
async fn whatever_speaks_against_a_backend_keeps_requests_from_it_at_all_nodes() {
    let _turn = TURN.lock().await;
    let nodes = fleet(&authority(), 2).await;
    let fleets = attached(&nodes);
    let state = |state| {
        fleets
            .iter()
            .all(|fleet| fleet.view("web-1").state == state)
    };
    let all_send = || fleets.iter().all(|fleet| fleet.takes_requests("web-1"));
    let none_sends = || fleets.iter().all(|fleet| !fleet.takes_requests("web-1"));
    assert!(all_send() && state(BackendState::Ready));
    for fleet in &fleets {
        drop(fleet.opened("web-1"));
    }

    fleets[0]
        .circuits()
        .open("web-1", 0.6, Duration::from_secs(600))
        .unwrap();
    until("the circuit is open", || {
        none_sends() && state(BackendState::Broken)
    })
    .await;
    assert_eq!(fleets[1].view("web-1").why, "60 % of requests failed at n0");
    fleets[1]
        .health()
        .report("web-1", Health::unhealthy("connection refused"))
        .unwrap();
    until("it is down", || none_sends() && state(BackendState::Down)).await;
    fleets[0].drains().start("web-1", order()).unwrap();
    until("it is drained", || {
        none_sends() && state(BackendState::Drained)
    })
    .await;
    assert_eq!(fleets[1].view("web-1").why, "kernel update (alice)");
    let mut entry = Backend::at("10.0.0.4:80");
    entry.disabled = Some("wrong release".into());
    fleets[1].backends().set("web-1", entry.clone()).unwrap();
    until("it is disabled", || {
        none_sends() && state(BackendState::Disabled)
    })
    .await;

    // One after the other, in any order.
    fleets[0].drains().cancel("web-1").unwrap();
    entry.disabled = None;
    fleets[0].backends().set("web-1", entry).unwrap();
    until("it is down again", || {
        none_sends() && state(BackendState::Down)
    })
    .await;
    fleets[1]
        .health()
        .report("web-1", Health::healthy())
        .unwrap();
    until("the circuit is open again", || {
        none_sends() && state(BackendState::Broken)
    })
    .await;
    fleets[0].circuits().close("web-1");
    until("it is back", || all_send() && state(BackendState::Ready)).await;
    assert_eq!(
        fleets[1].all()["web-1"].entry.address.as_deref(),
        Some("10.0.0.4:80")
    );
}

#[tokio::test]
async fn a_drain_is_done_with_the_last_request_of_programs_and_balancers() {
    let _turn = TURN.lock().await;
    let nodes = fleet(&authority(), 3).await;
    let fleets = attached(&nodes);
    let request = fleets[0].opened("web-1");
    let (haproxy, envoy) = (fleets[1].balancer("haproxy"), fleets[1].balancer("envoy"));
    has(&haproxy, "web-1", 2);
    has(&envoy, "web-2", 7);
    let view = || fleets[2].drains().status("web-1");
    fleets[2].drains().start("web-1", order()).unwrap();
    until("both are counted", || {
        view().open == 3 && view().waiting_for.len() == 2
    })
    .await;

    drop(request);
    until("the program is done", || {
        view().open == 2 && view().waiting_for.len() == 1
    })
    .await;
    haproxy.report_unreachable();
    has(&envoy, "web-2", 8);
    until("nobody knows", || {
        view().nodes[&nodes[1].node_id()].open == Some(2)
    })
    .await;
    assert_eq!(view().state, DrainState::Draining);
    has(&haproxy, "web-1", 0);
    fleets[2]
        .drains()
        .wait_drained("web-1", Duration::from_secs(30))
        .await
        .unwrap();

    let everywhere = fleets[0].everywhere(Duration::from_secs(10)).await.unwrap();
    let at = |node: usize| everywhere[&nodes[node].node_id()].as_ref().unwrap();
    assert_eq!(at(1)["envoy"].carried["web-2"].open, 8);
    assert_eq!(at(0)["program"].carried["web-1"].open, 0);
    assert!(at(2).is_empty());
}

#[tokio::test]
async fn changes_of_any_table_are_told_in_order() {
    let _turn = TURN.lock().await;
    let nodes = fleet(&authority(), 2).await;
    let fleets = attached(&nodes);
    let mut changes = fleets[0].changes();
    let mut next = async || match changes.next().await {
        Some(Change::Changed { new, .. }) => new.map(|view| (view.state, view.entry.weight)),
        other => panic!("{other:?}"),
    };
    let mut entry = Backend::default();
    entry.weight = Some(50);
    fleets[0].backends().set("web-1", entry).unwrap();
    assert_eq!(next().await, Some((BackendState::Ready, Some(50))));
    fleets[0]
        .health()
        .report("web-1", Health::unhealthy("no answer"))
        .unwrap();
    assert_eq!(next().await, Some((BackendState::Down, Some(50))));
    fleets[0].backends().remove("web-1").unwrap();
    let last = async { while next().await != Some((BackendState::Down, None)) {} };
    tokio::time::timeout(Duration::from_secs(30), last)
        .await
        .unwrap();
}

#[tokio::test]
async fn the_list_takes_an_address_alone_and_leaves_out_what_is_none() {
    let _turn = TURN.lock().await;
    let nodes = fleet(&authority(), 2).await;
    let reader = Fleet::attach(&nodes[1]).unwrap();
    nodes[0]
        .broadcast("backend", "web-4", "10.0.0.4:80")
        .unwrap();
    // A program without the list may mean something else.
    nodes[0].broadcast("backend", "web-5", "up").unwrap();
    until("one is none", || reader.backends().unreadable() == 1).await;
    until("the other is", || {
        reader.backends().get("web-4") == Some(Backend::at("10.0.0.4:80"))
    })
    .await;
    assert_eq!(reader.backends().all().len(), 1);

    let writer = Fleet::attach(&nodes[0]).unwrap();
    let told = nodes[0]
        .broadcast("backend", "web-5", "up")
        .unwrap_err()
        .to_string();
    assert!(
        told.contains("\"web-5\"") && told.contains("10.0.0.4:80"),
        "{told}"
    );
    for address in [
        "10.0.0.4",
        "10.0.0.4:0",
        "web-4:80 ; rm",
        ":80",
        "[::1]",
        "web\n:80",
    ] {
        let refused = writer.backends().set("web-6", Backend::at(address));
        assert!(
            matches!(refused, Err(Error::InvalidReport { .. })),
            "{address:?}"
        );
    }
    for address in ["[2001:db8::7]:443", "web-4.example.com:80"] {
        writer
            .backends()
            .set("web-6", Backend::at(address))
            .unwrap();
        assert_eq!(
            writer.backends().get("web-6").unwrap().address.as_deref(),
            Some(address)
        );
    }
    let mut idle = Backend::at("10.0.0.6:80");
    idle.weight = Some(0);
    writer.backends().set("web-6", idle).unwrap();
    assert!(!writer.takes_requests("web-6") && writer.view("web-6").why == "its weight is 0");
    assert!(
        writer.backends().remove("web-6").unwrap() && !writer.backends().remove("web-6").unwrap()
    );
    assert!(writer.takes_requests("web-6") && writer.backends().get("web-6").is_none());
}

#[tokio::test]
async fn requests_that_fail_at_one_node_keep_the_others_from_the_backend() {
    let _turn = TURN.lock().await;
    let nodes = fleet(&authority(), 2).await;
    let fleets = attached(&nodes);
    (0..3).for_each(|_| fleets[0].opened("web-1").failed());
    assert!(fleets[0].takes_requests("web-1"), "three may be chance");
    fleets[0].opened("web-1").failed();
    assert!(!fleets[0].takes_requests("web-1"));
    until("the circuit is open at both", || {
        !fleets[1].takes_requests("web-1")
    })
    .await;
    assert_eq!(fleets[1].view("web-1").state, BackendState::Broken);

    // Once it is closed, the first failure opens it again.
    fleets[0].circuits().close("web-1");
    until("it is closed", || {
        fleets.iter().all(|fleet| fleet.takes_requests("web-1"))
    })
    .await;
    fleets[0].opened("web-1").failed();
    assert!(!fleets[0].takes_requests("web-1"));
}

#[tokio::test]
async fn after_requests_have_succeeded_one_failure_does_not_reopen_a_circuit() {
    let _turn = TURN.lock().await;
    let nodes = fleet(&authority(), 1).await;
    let fleet = Fleet::attach(&nodes[0]).unwrap();
    (0..4).for_each(|_| fleet.opened("web-1").failed());
    assert!(fleet.circuits().close("web-1"));
    (0..20).for_each(|_| fleet.opened("web-1").succeeded());
    fleet.opened("web-1").failed();
    assert!(fleet.takes_requests("web-1"));
}

#[tokio::test]
async fn a_check_is_made_where_it_is_due_and_its_error_is_the_reason() {
    let _turn = TURN.lock().await;
    let nodes = fleet(&authority(), 3).await;
    let fleets = attached(&nodes);
    let checks = AtomicUsize::new(0);
    let refused = async || {
        checks.fetch_add(1, SeqCst);
        Err::<(), _>("connection refused".repeat(1_000))
    };
    until("the nodes know who has the backend", || {
        fleets
            .iter()
            .filter(|fleet| fleet.health().should_check("web-1"))
            .count()
            == 2
    })
    .await;
    for fleet in &fleets {
        fleet.health().check_with("web-1", refused()).await.unwrap();
    }
    assert_eq!(checks.load(SeqCst), 2);
    until("all know what was found", || {
        fleets.iter().all(|fleet| !fleet.takes_requests("web-1"))
    })
    .await;
    assert!(
        fleets[0]
            .view("web-1")
            .health
            .reason
            .contains("connection refused")
    );
    for fleet in &fleets {
        fleet
            .health()
            .check_with("web-1", async { Ok::<_, String>("welcome") })
            .await
            .unwrap();
    }
    until("it is back", || {
        fleets.iter().all(|fleet| fleet.takes_requests("web-1"))
    })
    .await;
}
