//! Callers that cancel, come in large numbers or pass huge inputs.

use std::{
    collections::HashMap,
    future::poll_fn,
    net::UdpSocket,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    task::Poll,
    time::Duration,
};

use phalanx::{
    Cluster, ClusterEvent, EventKind, NodeId, Status,
    state::{Applied, StateKey, StateProvider, StateType, SyncableState, Value},
};

use crate::{
    abuse::{process::Victim, world::World},
    support::{
        nodes::{Log, authority, fleet, id, node, started, still_serves},
        ports::reserved_udp_port,
        wait::until,
    },
};

/// Polls the future a number of times, then drops it.
async fn given_up_after<F: Future>(waits: usize, future: F) -> Option<F::Output> {
    let (mut future, mut left) = (Box::pin(future), waits);
    poll_fn(|cx| match future.as_mut().poll(cx) {
        Poll::Ready(output) => Poll::Ready(Some(output)),
        Poll::Pending if left == 0 => Poll::Ready(None),
        Poll::Pending => {
            left -= 1;
            Poll::Pending
        }
    })
    .await
}

#[tokio::test]
async fn a06_a_start_given_up_at_any_of_its_waits_takes_everything_back() {
    let authority = authority();
    let seed = started(node(&authority, "seed", &[])).await;
    let address = reserved_udp_port();
    let mut config = node(&authority, "a", &[&seed]);
    config.bind_port = address.port();
    let cluster = Cluster::new(config).unwrap();
    let mut waits = 0;
    let result = loop {
        if let Some(result) = given_up_after(waits, cluster.start()).await {
            break result;
        }
        assert_eq!(cluster.status(), Status::Stopped, "after {waits}");
        until("the port is free", || UdpSocket::bind(address).is_ok()).await;
        waits += 1;
    };
    assert!(waits > 0, "it has never waited");
    assert_eq!(result.unwrap().unwrap().address, address);
    until("they meet", || {
        seed.is_alive(&id("a")) && cluster.is_alive(&id("seed"))
    })
    .await;
}

#[tokio::test]
async fn a07_a_process_that_runs_itself_anew_has_its_port_and_its_place_again() {
    let mut victim = Victim::start().await;
    let honest = victim.join("honest").await;
    let log = Log::of(&honest);
    let before = honest.all_nodes()[&id("victim")].epoch;
    // No destructor runs across `exec`, so a descriptor without close-on-exec would leak.
    assert_eq!(victim.run_again().await, victim.address);
    until("it is known for a new life", || {
        honest.all_nodes()[&id("victim")].epoch > before
    })
    .await;
    until("it is alive", || honest.is_alive(&id("victim"))).await;
    assert_eq!(log.told(EventKind::NodeDead, "victim"), 0);
    victim.is_unharmed(victim.memory(), 64 << 20).await;
}

/// Panics whatever it is asked.
struct Hopeless;

impl StateProvider for Hopeless {
    fn provider_type(&self) -> StateType {
        "hopeless".into()
    }

    fn sync_state(&self) -> Vec<SyncableState> {
        panic!("on purpose")
    }

    fn state_digest(&self) -> HashMap<StateKey, u64> {
        panic!("on purpose")
    }

    fn apply_remote_state(&self, _: Vec<SyncableState>) -> Applied {
        panic!("on purpose")
    }

    fn on_node_failure(&self, _: &NodeId) {
        panic!("on purpose")
    }
}

/// Offers what it was made with, again and again.
struct Offers(StateType, Vec<SyncableState>);

impl StateProvider for Offers {
    fn provider_type(&self) -> StateType {
        self.0.clone()
    }

    fn sync_state(&self) -> Vec<SyncableState> {
        self.1.clone()
    }

    fn apply_remote_state(&self, states: Vec<SyncableState>) -> Applied {
        Applied {
            applied: states.len(),
            ..Applied::default()
        }
    }
}

#[tokio::test]
async fn a09_a_provider_that_always_panics_and_one_with_double_and_old_records_harm_no_other() {
    let authority = authority();
    let mut fleet = fleet(&authority, 3).await;
    let record = |key: &str, version| {
        SyncableState::new(
            "doubles",
            key,
            Value::encode(&version).unwrap(),
            version,
            id("n0"),
        )
    };
    let versions: Vec<u64> = (0..3).map(|_| fleet[0].next_version()).collect();
    fleet[0].broadcast("doubles", "written", &u64::MAX).unwrap();
    let offers = vec![
        record("twice", versions[1]),
        record("twice", versions[2]),
        record("twice", versions[0]),
        record("written", versions[0]),
    ];
    fleet[0].register_provider(Arc::new(Hopeless)).unwrap();
    fleet[0]
        .register_provider(Arc::new(Offers("doubles".into(), offers)))
        .unwrap();
    fleet[0]
        .register_provider(Arc::new(Offers("good".into(), Vec::new())))
        .unwrap();
    let held = |key: &str| {
        fleet[1]
            .get(&"doubles".into(), key)
            .map(|held| held.value.decode::<u64>().unwrap())
    };
    until("the newest of the doubles counts", || {
        held("twice") == Some(versions[2])
    })
    .await;
    for number in 0..5 {
        fleet[1]
            .broadcast("hopeless", number.to_string(), &number)
            .unwrap();
        fleet[1]
            .broadcast("good", number.to_string(), &number)
            .unwrap();
    }
    let stats = |of: &str| fleet[0].stats().providers[of];
    until("the good one has all", || stats("good").applied == 5).await;
    until("each panic is counted", || {
        stats("hopeless").quarantined == 5
    })
    .await;
    assert!(
        stats("hopeless").panics >= 6,
        "asked for what it holds, and for each record"
    );
    assert_eq!(
        held("written"),
        Some(u64::MAX),
        "an old version takes nothing back"
    );
    let (log, asked) = (Log::of(&fleet[0]), stats("hopeless").panics);
    drop(fleet.pop()); // of a death it is told as well
    until("it is told", || log.told(EventKind::NodeDead, "n2") == 1).await;
    until("it panics", || {
        fleet[0].stats().providers["hopeless"].panics > asked
    })
    .await;
    still_serves(&fleet[0], &authority, "late").await;
}

// Each has a thread: 1 000 for 10 000, which is more than many a machine gives one program.
#[tokio::test]
async fn a11_a_thousand_callbacks_are_told_everything_and_hold_nobody_up() {
    let authority = authority();
    let cluster = started(node(&authority, "a", &[])).await;
    let told = Arc::new(AtomicUsize::new(0));
    for _ in 0..1_000 {
        let told = Arc::clone(&told);
        cluster.subscribe(move |event: &ClusterEvent| {
            told.fetch_add(usize::from(event.kind == EventKind::StateChanged), SeqCst);
        });
    }
    for round in 0..10 {
        cluster.broadcast("routes", "x", &round).unwrap();
    }
    until("all are told", || told.load(SeqCst) == 10_000).await;
    still_serves(&cluster, &authority, "good").await;
}

fn has(node: &Cluster, key: &str) -> bool {
    node.get(&"many".into(), key).is_some()
}

// Scale: 200 000 records for a million.
#[tokio::test]
async fn a13_a_batch_of_any_length_is_taken_and_holds_nobody_up() {
    const COUNT: usize = 200_000;
    let world = World::new().await;
    let writer = world.victim().clone();
    let record = |number: usize| {
        let value = Value::encode(&number).unwrap();
        SyncableState::new(
            "many",
            number.to_string(),
            value,
            writer.next_version(),
            id("n0"),
        )
    };
    let records: Vec<_> = (0..COUNT).map(record).collect();
    let writing = std::thread::spawn(move || writer.broadcast_many(records));
    let mut calls = 0;
    while !writing.is_finished() {
        assert_eq!(world.victim().cluster_size(), 2);
        calls += 1;
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    assert_eq!(writing.join().unwrap().unwrap(), COUNT);
    // A caller blocked for the whole batch would have run only before and after it.
    assert!(calls > 10, "{calls} calls were answered meanwhile");
    let last = (COUNT - 1).to_string();
    until("it arrives", || has(&world.nodes[1], &last)).await;
    world.is_unharmed().await;
}
