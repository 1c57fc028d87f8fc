//! A shared map: its values, removals, streams and errors.

use std::assert_matches;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use phalanx::{Cluster, Config, Error, Map, state::StateType, testing::TestCluster};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use super::{lasting, ready, secs};
use crate::support::lines::Lines;

fn prices(nodes: &TestCluster) -> Vec<Map<u32>> {
    nodes
        .iter()
        .map(|node| node.map("prices").unwrap())
        .collect()
}

#[tokio::test(start_paused = true)]
async fn a_removal_beats_an_earlier_write_that_is_still_on_its_way() {
    let nodes = TestCluster::start(3).await.unwrap();
    let maps = prices(&nodes);
    nodes.delay(&[&[0]], Duration::from_millis(40));
    maps[0].insert("7", &100).unwrap();
    assert_eq!(maps[1].get("7"), None);
    maps[1].remove("7").unwrap();
    sleep(secs(5)).await;
    assert!(maps.iter().all(Map::is_empty));
}

#[tokio::test(start_paused = true)]
async fn addresses_are_read_under_tag_flatten_and_untagged_and_from_a_broadcast() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Origin {
        Address { ip: IpAddr },
        Name { host: String },
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "version")]
    enum Endpoint {
        V2 {
            address: SocketAddr,
            #[serde(flatten)]
            origin: Origin,
        },
    }
    let nodes = TestCluster::start(2).await.unwrap();
    let address: SocketAddr = "192.0.2.7:80".parse().unwrap();
    let value = Endpoint::V2 {
        address,
        origin: Origin::Address { ip: address.ip() },
    };
    let spread = nodes[0]
        .map("endpoints")
        .unwrap()
        .insert_confirmed("api", &value, secs(5))
        .await
        .unwrap();
    assert_eq!(spread.reached.len(), 2);
    assert_eq!(
        nodes[1].map("endpoints").unwrap().get("api").as_deref(),
        Some(&value)
    );
    assert_eq!(
        nodes[1]
            .get(&"endpoints".into(), "api")
            .unwrap()
            .value
            .decode::<Endpoint>()
            .unwrap(),
        value
    );

    let compact = nodes[0]
        .broadcast("plain", "old", &address)
        .unwrap()
        .unwrap();
    assert_eq!(
        compact.value.as_bytes(),
        b"\x81\xa2V4\x92\x94\xcc\xc0\x00\x02\x07\x50"
    );
    let plain = nodes[0].map("plain").unwrap();
    assert_eq!(plain.get("old").as_deref(), Some(&address));
    plain.insert("new", &address).unwrap();
    assert_eq!(
        nodes[0]
            .get(&"plain".into(), "new")
            .unwrap()
            .value
            .decode::<SocketAddr>()
            .unwrap(),
        address
    );
}

#[tokio::test(start_paused = true)]
async fn an_entry_that_does_not_decode_is_absent_counted_and_logged_without_its_value() {
    let (lines, _kept) = Lines::keep_at(tracing::Level::WARN);
    let nodes = TestCluster::start(2).await.unwrap();
    let prices = nodes[1].map("prices").unwrap();
    prices.insert_confirmed("7", &1, secs(5)).await.unwrap();
    nodes[0].broadcast("prices", "7", "hunter2").unwrap();
    nodes
        .until("it is counted", |_| prices.unreadable() == 1)
        .await;
    assert!(prices.is_empty() && nodes[1].get(&"prices".into(), "7").is_some());
    assert_eq!(
        lines
            .with(&["does not decode", "map=prices key=\"7\""])
            .len(),
        1
    );
    assert!(lines.with(&["hunter2"]).is_empty());
    prices.insert("7", &2).unwrap();
    assert_eq!(prices.unreadable(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_decoder_that_panics_loses_only_its_entry() {
    #[derive(Serialize, Deserialize)]
    #[serde(from = "u32")]
    struct Share(u32);
    impl From<u32> for Share {
        fn from(parts: u32) -> Self {
            Self(100 / parts)
        }
    }
    let nodes = TestCluster::start(1).await.unwrap();
    let shares: Map<Share> = nodes[0].map("shares").unwrap();
    for parts in 0..3 {
        nodes[0]
            .broadcast("shares", parts.to_string(), &parts)
            .unwrap();
    }
    nodes
        .until("the others are there", |_| {
            (shares.len(), shares.unreadable()) == (2, 1)
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_slow_reader_gets_the_newest_state_of_each_key_and_nothing_of_keys_that_came_and_went() {
    let nodes = TestCluster::start(1).await.unwrap();
    let prices = nodes[0].map("prices").unwrap();
    prices.insert("old", &0).unwrap();
    let mut changes = prices.changes();
    assert_eq!(ready(&mut changes), [("old".into(), Some(Arc::new(0)))]);
    for number in 0..2_000 {
        prices.insert("hot", &number).unwrap();
        prices.insert(&number.to_string(), &number).unwrap();
        prices.remove(&number.to_string()).unwrap();
    }
    prices.remove("old").unwrap();
    assert_eq!(
        ready(&mut changes),
        [("hot".into(), Some(Arc::new(1_999))), ("old".into(), None)]
    );
    sleep(secs(1)).await;
    assert_eq!(
        ready(&mut changes),
        [],
        "the store's reports of the same writes"
    );
    drop(nodes);
    assert_eq!(changes.next().await, None);
    assert_matches!(prices.insert("late", &1), Err(Error::NotRunning));
}

#[tokio::test(start_paused = true)]
async fn a_stopped_node_refuses_writes_and_has_the_clusters_entries_once_it_is_synced_again() {
    let mut nodes = TestCluster::start(2).await.unwrap();
    let maps = prices(&nodes);
    maps[0].insert("kept", &1).unwrap();
    maps[0].insert("removed", &1).unwrap();
    maps[0].insert_with("expired", &1, lasting(5)).unwrap();
    nodes.until("they are spread", |_| maps[1].len() == 3).await;
    let mut changes = maps[1].changes();
    ready(&mut changes);
    nodes.crash(1);
    assert_matches!(maps[1].insert("x", &1), Err(Error::NotRunning));
    assert_matches!(maps[1].remove("kept"), Err(Error::NotRunning));
    maps[0].remove("removed").unwrap();
    maps[0].insert("new", &1).unwrap();
    sleep(secs(10)).await;
    assert_eq!(maps[1].len(), 3);
    nodes.restart(1).await.unwrap();
    nodes[1].wait_synced(secs(60)).await.unwrap();
    assert!(maps[1].entries().keys().eq(["kept", "new"]));
    assert_eq!(ready(&mut changes).len(), 3, "the kept entry is no change");
}

#[tokio::test(start_paused = true)]
async fn without_a_cluster_maps_are_local_and_their_entries_expire() {
    let node = Cluster::new(Config::default()).unwrap();
    node.map("prices")
        .unwrap()
        .insert_with("brief", &1, lasting(5))
        .unwrap();
    node.node_map("online")
        .unwrap()
        .insert_with("alice", &(), lasting(5))
        .unwrap();
    let (prices, online) = (
        node.map("prices").unwrap(),
        node.node_map::<()>("online").unwrap(),
    );
    prices
        .insert_with("endless", &1, lasting(u64::MAX))
        .unwrap();
    prices.insert_with("renewed", &1, lasting(5)).unwrap();
    assert!(
        prices
            .insert_confirmed("renewed", &2, secs(1))
            .await
            .unwrap()
            .missing
            .is_empty()
    );
    assert_eq!((prices.len(), online.len()), (3, 1));
    sleep(secs(6)).await;
    assert!(prices.entries().keys().eq(["endless", "renewed"]) && online.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_read_allocates_nothing() {
    let nodes = TestCluster::start(1).await.unwrap();
    let (prices, online) = (
        nodes[0].map("prices").unwrap(),
        nodes[0].node_map("online").unwrap(),
    );
    prices.insert("7", &"seven".to_owned()).unwrap();
    online.insert("alice", &()).unwrap();
    let read = || {
        assert!(prices.get("7").is_some() && prices.get("8").is_none());
        assert!(online.get("alice").len() == 1 && online.get("bob").is_empty());
        assert!(nodes[0].members().owner("7").is_some());
    };

    read(); // a thread's first read may set up what its later ones use
    assert_eq!(allocation_counter::measure(read).count_total, 0);
}

#[tokio::test(start_paused = true)]
async fn a_map_stays_open_without_handles_and_goes_with_its_cluster() {
    let nodes = TestCluster::start(1).await.unwrap();
    nodes[0].map("prices").unwrap().insert("7", &1).unwrap();
    let [first, second] =
        [0, 1].map(|_| Arc::downgrade(&nodes[0].map::<i32>("prices").unwrap().get("7").unwrap()));
    assert!(first.ptr_eq(&second));
    nodes[0].map::<()>("unused").unwrap();
    nodes[0]
        .node_map::<()>("unused")
        .expect("a map without handles or entries claims no name");
    drop(nodes);
    assert!(first.upgrade().is_none());
}

#[tokio::test(start_paused = true)]
async fn maps_of_one_name_and_different_types_see_the_writes_of_each_other() {
    let nodes = TestCluster::start(1).await.unwrap();
    let narrow: Map<u8> = nodes[0].map("prices").unwrap();
    let wide: Map<u64> = nodes[0].map("prices").unwrap();
    narrow.insert("7", &1).unwrap();
    wide.insert("8", &1_000).unwrap();
    nodes
        .until("both have both", |_| {
            (wide.len(), narrow.len(), narrow.unreadable()) == (2, 1, 1)
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn the_later_write_wins_in_a_test_cluster() {
    let nodes = TestCluster::start(2).await.unwrap();
    let maps = prices(&nodes);
    for key in 0..50 {
        maps[1].insert(&key.to_string(), &1).unwrap();
        maps[0].insert(&key.to_string(), &2).unwrap();
    }
    sleep(secs(5)).await;
    assert!(
        maps.iter()
            .flat_map(Map::entries)
            .all(|(_, price)| *price == 2)
    );
}

#[tokio::test(start_paused = true)]
async fn a_reader_of_many_entries_gives_way_to_other_tasks() {
    let nodes = TestCluster::start(1).await.unwrap();
    let prices = &prices(&nodes)[0];
    for key in 0..2_000 {
        prices.insert(&key.to_string(), &key).unwrap();
    }
    for stream in [
        prices.changes().map(drop).boxed(),
        nodes[0].watch(&"prices".into()).map(drop).boxed(),
    ] {
        let other = tokio::spawn(async {});
        stream.take(2_000).count().await;
        assert!(other.is_finished());
    }
    assert_eq!(
        ready(&mut prices.changes()).len(),
        2_000,
        "a reader without a task gets all at once"
    );
}

#[tokio::test(start_paused = true)]
async fn the_debug_form_of_an_event_has_no_value() {
    let nodes = TestCluster::start(1).await.unwrap();
    let mut events = nodes[0].events();
    nodes[0]
        .map("tokens")
        .unwrap()
        .insert("alice", &"hunter2".to_owned())
        .unwrap();
    let shown = format!("{:?}", ready(&mut events));
    assert!(
        shown.contains("alice") && !shown.contains("hunter2"),
        "{shown}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_bad_key_or_value_is_refused_and_changes_nothing() {
    #[derive(Serialize, Deserialize)]
    struct OneWay {
        #[serde(rename(serialize = "written"))]
        read: u8,
    }
    let nodes = TestCluster::start(1).await.unwrap();
    let texts = nodes[0].map("texts").unwrap();
    let large = texts
        .insert("k", &"x".repeat(300_000))
        .unwrap_err()
        .to_string();
    assert!(
        large.ends_with("the limit is 262144; split it, or share a reference to it"),
        "{large}"
    );
    assert_matches!(
        texts.insert("", &String::new()),
        Err(Error::InvalidKey { .. })
    );
    assert_matches!(
        texts.remove(&"k".repeat(513)),
        Err(Error::InvalidKey { .. })
    );
    assert_matches!(
        nodes[0]
            .map("odd")
            .unwrap()
            .insert("k", &OneWay { read: 1 }),
        Err(Error::Decode { .. })
    );
    assert!(texts.is_empty() && nodes[0].state_types().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_reserved_name_and_a_name_of_the_other_kind_are_refused() {
    let nodes = TestCluster::start(3).await.unwrap();
    for name in [
        "health",
        "drain",
        "backend",
        "lb-anything",
        "haproxy-stick-table",
    ] {
        assert!(
            matches!(nodes[0].map::<()>(name), Err(Error::ReservedName { .. })),
            "{name}"
        );
        assert!(
            matches!(
                nodes[0].node_map::<()>(name),
                Err(Error::ReservedName { .. })
            ),
            "{name}"
        );
    }
    assert_matches!(nodes[0].map::<()>(""), Err(Error::InvalidStateType { .. }));

    let early = nodes[2].map("online").unwrap();
    let online = nodes[0].node_map("online").unwrap();
    let mut errors = vec![nodes[0].map::<()>("online").unwrap_err()];
    errors.push(nodes[0].broadcast("online", "bob", &()).unwrap_err());
    online
        .insert_confirmed("alice", &(), secs(5))
        .await
        .unwrap();
    errors.push(nodes[1].map::<()>("online").unwrap_err());
    errors.push(early.insert("bob", &()).unwrap_err());
    errors.push(early.remove("alice").unwrap_err());
    for error in errors {
        assert!(
            error
                .to_string()
                .contains("use StateType::per_node(\"online\") or Cluster::node_map"),
            "{error}"
        );
    }
    nodes[1]
        .broadcast(StateType::shared("prices"), "7", &1)
        .unwrap();
    assert_matches!(
        nodes[1].node_map::<u8>("prices"),
        Err(Error::WrongKind {
            is_per_node: false,
            ..
        })
    );
}
