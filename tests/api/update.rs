//! Reconfiguring a running node: changes apply entirely or are refused.

use std::{
    assert_matches, fs,
    net::UdpSocket,
    sync::{Arc, Mutex},
    time::Duration,
};

use phalanx::{
    Cluster, Config, Error, EventKind, Updated,
    state::{Applied, StateProvider, StateType, SyncableState, Value},
};

use crate::support::{
    nodes::{Log, authority, fleet, id, node, started, still_serves},
    wait::until,
};

fn keys(updated: &Updated) -> Vec<&str> {
    updated
        .changes
        .iter()
        .map(|change| change.key.as_str())
        .collect()
}

#[tokio::test]
async fn changes_apply_at_once_and_survive_a_restart() {
    let authority = authority();
    let fleet = fleet(&authority, 2).await;
    let mut config = fleet[1].config();
    assert_eq!(
        fleet[1].update_config(config.clone()).unwrap().changes,
        [],
        "nothing is another"
    );
    config.ping_interval = Duration::from_millis(400);
    config.tags = [("rack".to_owned(), "r7".to_owned())].into();
    config.sync_drain = false;
    config.max_batch_size = 7;
    let updated = fleet[1].update_config(config).unwrap();
    assert_eq!(
        keys(&updated),
        ["max-batch-size", "tags", "ping-interval-ms", "sync-drain"]
    );
    assert_eq!(
        updated.changes[2].to_string(),
        "ping-interval-ms: 200 to 400"
    );
    let tagged = |tag: &str| {
        let nodes = fleet[0].all_nodes();
        nodes
            .get(&id("n1"))
            .and_then(|node| node.tags.get("rack"))
            .is_some_and(|rack| rack == tag)
    };
    until("the other hears of the tags", || tagged("r7")).await;
    assert_matches!(
        fleet[1].broadcast(StateType::DRAIN, "x", &1),
        Err(Error::TypeDisabled { .. })
    );
    for restarted in [false, true] {
        if restarted {
            fleet[1].stop().await.unwrap();
            fleet[1].start().await.unwrap();
        }
        let config = fleet[1].config();
        assert_eq!(
            (config.ping_interval.as_millis(), config.sync_drain),
            (400, false),
            "{restarted}"
        );
        assert_eq!(fleet[1].stats().config.max_batch_size, 7);
        until("it is back with its tags", || {
            tagged("r7") && fleet[0].is_alive(&id("n1"))
        })
        .await;
    }
}

#[tokio::test]
async fn every_setting_that_needs_a_restart_is_named_and_nothing_changes() {
    let authority = authority();
    let cluster = started(node(&authority, "a", &[])).await;
    let before = cluster.config();
    let mut config = before.clone();
    config.bind_port = 7_946;
    config.zone = Some("fra".into());
    config.gossip_fanout = 9;
    let error = cluster.update_config(config.clone()).unwrap_err();
    assert_eq!(
        error.to_string(),
        "2 settings cannot change while the node runs:\n  bind-port: 0 to 7946\n  zone: none to \"fra\"\n\
         nothing was changed; stop the node, update the configuration, start it again"
    );
    assert_eq!(cluster.config().gossip_fanout, before.gossip_fanout);
    // All faults are reported at once, as by `Cluster::new`.
    config.gossip_fanout = 0;
    config.suspicion_mult = 0;
    let Err(Error::Config { faults }) = cluster.update_config(config.clone()) else {
        panic!("it has faults")
    };
    assert_eq!(faults.len(), 2);
    assert_eq!(cluster.config().gossip_fanout, before.gossip_fanout);

    cluster.stop().await.unwrap();
    config.gossip_fanout = 9;
    config.suspicion_mult = before.suspicion_mult;
    config.bind_port = 0;
    assert_eq!(
        keys(&cluster.update_config(config).unwrap()),
        ["gossip-fanout", "zone"]
    );
    cluster.start().await.unwrap();
    assert_eq!(cluster.local_node().zone.as_deref(), Some("fra"));
}

#[tokio::test]
async fn a_handle_stays_the_node_it_is() {
    let authority = authority();
    let cluster = Cluster::new(node(&authority, "a", &[])).unwrap();
    let error = cluster
        .update_config(node(&authority, "b", &[]))
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("node-id = \"b\": this handle is a, and its id cannot change"),
        "{error}"
    );
    let mut config = node(&authority, "a", &[]);
    config.node_id = "a".into();
    assert_eq!(
        keys(&cluster.update_config(config).unwrap()),
        ["node-id", "identity"]
    );
}

#[tokio::test]
async fn seeds_and_their_file_are_followed() {
    let authority = authority();
    let dir = tempfile::tempdir().unwrap();
    let (a, b, c) = (
        started(node(&authority, "a", &[])).await,
        started(node(&authority, "b", &[])).await,
        started(node(&authority, "c", &[])).await,
    );
    let mut config = a.config();
    config.seeds = vec![b.local_node().address.to_string()];
    assert_eq!(keys(&a.update_config(config.clone()).unwrap()), ["seeds"]);
    until("a new seed is asked", || a.is_alive(&id("b"))).await;
    let file = dir.path().join("seeds");
    fs::write(&file, c.local_node().address.to_string()).unwrap();
    config.seeds_file = Some(file);
    a.update_config(config.clone()).unwrap();
    until("those in a new file too", || b.is_alive(&id("c"))).await;

    // One that is taken out is asked no more.
    let old = UdpSocket::bind("127.0.0.1:0").unwrap();
    old.set_nonblocking(true).unwrap();
    config.seeds = vec![old.local_addr().unwrap().to_string()];
    a.update_config(config.clone()).unwrap();
    let asked = || old.recv(&mut [0; 2_000]).is_ok();
    until("the silent one is asked", asked).await;
    config.seeds = Vec::new();
    a.update_config(config).unwrap();
    still_serves(&a, &authority, "d").await;
}

#[tokio::test]
async fn an_identity_and_what_is_asked_of_peers_change_with_the_rest_or_nothing_does() {
    let authority = authority();
    let cluster = started(node(&authority, "a", &[])).await;
    let log = Log::of(&cluster);
    let first = cluster.stats().identity;
    let mut config = cluster.config();
    // Peers must have a revocation list, and this node has none to judge them by.
    config.tls.crl_required = true;
    config.gossip_fanout = 5;
    let error = cluster.update_config(config.clone()).unwrap_err();
    assert!(matches!(error, Error::Identity { .. }), "{error}");
    assert_eq!(cluster.config().gossip_fanout, 2);
    until("an event tells of it", || {
        log.reasons(EventKind::IdentityReloadFailed).len() == 1
    })
    .await;

    let list = authority.refresh_crl().unwrap();
    config.identity = Some(
        authority
            .issue(&id("a"))
            .unwrap()
            .with_crl_pem(&list)
            .unwrap(),
    );
    let updated = cluster.update_config(config.clone()).unwrap();
    assert_eq!(
        keys(&updated),
        ["gossip-fanout", "tls.crl-required", "identity"]
    );
    let second = cluster.stats().identity;
    assert_eq!(
        (
            first.renewals,
            second.renewals,
            second.revocation_lists.len()
        ),
        (0, 1, 1)
    );

    // Changing an interval with a stale copy does not undo a reload.
    let third = authority.issue(&id("a")).unwrap();
    let serial = third.serial().to_owned();
    cluster.reload_identity(third).unwrap();
    config.gossip_fanout = 6;
    assert_eq!(
        keys(&cluster.update_config(config).unwrap()),
        ["gossip-fanout"]
    );
    assert_eq!(cluster.config().identity.unwrap().serial(), serial);
}

/// Remembers how many records it was handed at once.
#[derive(Default)]
struct Batches(Mutex<Vec<usize>>);

impl StateProvider for Batches {
    fn provider_type(&self) -> StateType {
        "many".into()
    }

    fn sync_state(&self) -> Vec<SyncableState> {
        Vec::new()
    }

    fn apply_remote_state(&self, states: Vec<SyncableState>) -> Applied {
        self.0.lock().unwrap().push(states.len());
        Applied::default()
    }
}

#[tokio::test]
async fn providers_are_handed_batches_of_the_new_size() {
    let authority = authority();
    let fleet = fleet(&authority, 2).await;
    let batches = Arc::new(Batches::default());
    fleet[0]
        .register_provider(Arc::clone(&batches) as _)
        .unwrap();
    let mut config: Config = fleet[0].config();
    config.max_batch_size = 3;
    fleet[0].update_config(config).unwrap();
    let records = (0..100).map(|n| {
        let value = Value::encode(&n).unwrap();
        SyncableState::new(
            "many",
            n.to_string(),
            value,
            fleet[1].next_version(),
            fleet[1].node_id(),
        )
    });
    fleet[1].broadcast_many(records.collect()).unwrap();
    until("all are handed over", || {
        batches.0.lock().unwrap().iter().sum::<usize>() == 100
    })
    .await;
    assert!(batches.0.lock().unwrap().iter().all(|len| *len <= 3));
}
