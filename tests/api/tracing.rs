//! The `tracing` targets, names and fields that the documentation of `phalanx::stats` promises.

use std::{
    sync::{Arc, OnceLock, mpsc},
    time::Duration,
};

use phalanx::Cluster;
use tracing::{Event, Level, Subscriber, level_filters::LevelFilter};
use tracing_subscriber::{
    filter::Targets,
    layer::{Context, Layer, SubscriberExt as _},
};

use crate::support::{
    lines::Lines,
    nodes::{authority, fleet_of, id, node, started},
    wait::until,
};

#[tokio::test]
async fn facts_and_spans_have_the_promised_targets_and_fields() {
    let (lines, _kept) = Lines::keep_at(Level::DEBUG);
    let fleet = fleet_of(&authority(), 2, |mut config| {
        config.zone = Some("fra".into());
        config
    })
    .await;
    let _messages = fleet[1].messages("news").unwrap();
    fleet[0].send(&id("n1"), "news", "hello").await.unwrap();
    for parts in [
        [
            "phalanx::node: the node serves node=n0 zone=\"fra\" address=",
            "cluster=\"test\" epoch=",
        ],
        [
            "INFO membership{node=n0 peer=n1 zone=\"fra\"}: phalanx::membership: cluster event",
            "event node=n0 peer=n1 zone=\"fra\" event=node-join n1",
        ],
        [
            "DEBUG probe{node=n0 peer=n1 zone=\"fra\" probe=",
            "}: phalanx::membership: a probe has ended node=n0 peer=n1 zone=\"fra\" probe=",
        ],
        [
            "}: phalanx::membership: a probe has ended",
            "outcome=Answered ms=",
        ],
        [
            "DEBUG handshake{node=n0",
            "peer=n1 zone=\"fra\" result=\"admitted\"}: phalanx::net: close",
        ],
        [
            "DEBUG exchange{node=n0 peer=n1 zone=\"fra\" bytes=",
            "}: phalanx::net: close",
        ],
        [
            "DEBUG message{node=n0 peer=n1 zone=\"fra\"}",
            "phalanx::net: close",
        ],
    ] {
        until(&format!("{parts:?} in the log"), || {
            !lines.with(&parts).is_empty()
        })
        .await;
    }
}

#[tokio::test]
async fn a_departure_is_one_line_and_why_its_connection_ended_another_at_debug() {
    let (lines, _kept) = Lines::keep_at(Level::DEBUG);
    let fleet = fleet_of(&authority(), 2, |config| config).await;
    fleet[1].stop().await.unwrap();
    let closed = "DEBUG phalanx::net: connection closed node=n0 peer=n1 code=";
    until("the connection is gone", || {
        !lines.with(&[closed]).is_empty()
    })
    .await;
    until("it is known to have left", || {
        !lines.with(&["node=n0", "event=node-leave n1"]).is_empty()
    })
    .await;
    let told = lines.with(&[" INFO ", " event=node-"]);
    let told: Vec<_> = told
        .into_iter()
        .filter(|line| line.contains(" node=n0 "))
        .collect();
    assert_eq!(told.len(), 2, "it came and it went: {told:#?}");
}

/// A log subscriber that reads from the cluster for each line.
struct Curious(Arc<OnceLock<Cluster>>);

impl<S: Subscriber> Layer<S> for Curious {
    fn on_event(&self, _event: &Event<'_>, _context: Context<'_, S>) {
        if let Some(cluster) = self.0.get() {
            let _ = (cluster.stats(), cluster.all_nodes(), cluster.config());
        }
    }
}

#[test]
fn a_log_subscriber_may_read_from_the_cluster() {
    let (done, result) = mpsc::channel();
    // On its own thread, so that a deadlock fails the test.
    std::thread::spawn(move || {
        let asked = Arc::default();
        let filter = Targets::new().with_target("phalanx", LevelFilter::DEBUG);
        let layer = Curious(Arc::clone(&asked)).with_filter(filter);
        let _kept = tracing::subscriber::set_default(tracing_subscriber::registry().with(layer));
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        runtime.block_on(async {
            let authority = authority();
            let cluster = Cluster::new(node(&authority, "a", &[])).unwrap();
            asked.set(cluster.clone()).unwrap();
            cluster.start().await.unwrap();
            let peer = started(node(&authority, "b", &[&cluster])).await;
            until("probes and events were logged", || {
                cluster.stats().membership.alive_count == 2
            })
            .await;
            cluster
                .reload_identity(authority.issue(&id("a")).unwrap())
                .unwrap();
            peer.stop().await.unwrap();
            cluster.stop().await.unwrap();
        });
        done.send(()).unwrap();
    });
    result
        .recv_timeout(Duration::from_secs(60))
        .expect("it asks, and waits for an answer for ever");
}
