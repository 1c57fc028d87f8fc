//! A fleet on real threads: readers see whole steps, and the program's own code delays no drain.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex, mpsc};

use phalanx::lb::{
    Backend, BackendState, Fleet, FleetRules, MinReady,
    health::{Health, HealthRule, HealthStatus},
};

use super::{order, secs};
use crate::support::{
    nodes::{authority, fleet},
    wait::until,
};

#[tokio::test]
async fn a_reader_sees_no_state_between_two_steps() {
    let nodes = fleet(&authority(), 1).await;
    let mut rules = FleetRules::default();
    rules.min_ready.orders = MinReady::percent(50);
    let tables = Fleet::attach_with(&nodes[0], rules).unwrap();
    let pool = tables.pool("");
    pool.wait_ready(secs(30)).await.unwrap();
    for name in ["a", "b"] {
        tables
            .backends()
            .set(name, Backend::at("127.0.0.1:1"))
            .unwrap();
    }
    tables.drains().start("a", order()).unwrap();
    std::thread::scope(|scope| {
        // The end of one drain makes room for the held one, in the same step.
        let writer = scope.spawn(|| {
            for (held, ended) in [("b", "a"), ("a", "b")].repeat(200) {
                tables.drains().start(held, order()).unwrap();
                tables.drains().cancel(ended).unwrap();
            }
        });
        while !writer.is_finished() {
            let all = tables.all();
            let out: Vec<_> = all
                .values()
                .filter(|view| view.state != BackendState::Ready)
                .collect();
            assert!(
                matches!(out[..], [one] if one.drain.is_some() && one.held.is_none()),
                "{all:?}"
            );
            assert!(pool.pick().is_ok());
        }
    });
}

#[tokio::test]
async fn a_callback_a_decoder_and_a_custom_rule_that_hang_delay_no_drain() {
    static HANGING: AtomicUsize = AtomicUsize::new(0);
    static RELEASED: Mutex<Option<mpsc::Receiver<()>>> = Mutex::new(None);

    fn hang() {
        HANGING.fetch_add(1, SeqCst);
        let _ = RELEASED.lock().unwrap().as_ref().unwrap().recv();
    }

    #[derive(serde::Serialize)]
    struct Slow;

    impl<'de> serde::Deserialize<'de> for Slow {
        fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            hang();
            u8::deserialize(deserializer).map(|_| Self)
        }
    }

    let nodes = fleet(&authority(), 2).await;
    let (release, released) = mpsc::channel();
    *RELEASED.lock().unwrap() = Some(released);
    let mut rules = FleetRules::default();
    rules.health.rule = HealthRule::Custom(Arc::new(|_, _| {
        hang();
        HealthStatus::Unhealthy
    }));
    let there = Fleet::attach(&nodes[0]).unwrap();
    let here = Fleet::attach_with(&nodes[1], rules).unwrap();
    here.pool("").wait_ready(secs(30)).await.unwrap();
    here.on_change(|_| hang());
    let _map = nodes[1].map::<Slow>("slow").unwrap();
    nodes[0].broadcast("slow", "key", &1).unwrap();
    there
        .backends()
        .set("a", Backend::at("127.0.0.1:1"))
        .unwrap();
    there.health().report("b", Health::healthy()).unwrap();
    until("all three hang", || HANGING.load(SeqCst) == 3).await;

    there.drains().start("a", order()).unwrap();
    there.drains().wait_drained("a", secs(30)).await.unwrap();
    assert!(!here.takes_requests("a"));

    drop(release);
    until("the rule has spoken", || {
        here.view("b").health.verdict == HealthStatus::Unhealthy
    })
    .await;
    here.health().report("c", Health::healthy()).unwrap();
    assert_eq!(
        here.view("c").health.verdict,
        HealthStatus::Unhealthy,
        "an own report is judged at once"
    );
}
