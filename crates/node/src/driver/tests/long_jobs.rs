//! Long jobs keep their cryptography outside the core's lock, and let the application's tasks run
//! between their steps.

use std::{assert_matches, future::poll_fn, pin::pin, time::Duration};

use futures_util::StreamExt as _;
use phalanx_proto::{
    Error,
    proto::Protocol,
    types::state::{SyncableState, Value},
};

use super::{id, start_node, test_env, until};
use crate::{
    Cluster, Config, Sign, driver::transport_host::verify_unlocked, net::memory::LinkConditions,
};

const TIMEOUT: Duration = Duration::from_secs(60);

fn records(writer: &Cluster, count: u64) -> Vec<SyncableState> {
    let value = Value::encode(&[0_u8; 32]).unwrap();

    let mut records = Vec::new();
    for number in 0..count {
        let key = format!("{number:016}");
        let version = writer.next_version();
        let record = SyncableState::new("routes", key, value.clone(), version, writer.node_id());
        records.push(record);
    }
    records
}

fn stored_count(node: &Cluster) -> u64 {
    node.driver()
        .read_core(|core| core.counters().records_held)
        .unwrap()
}

async fn start_signing_node(config: Config) -> Cluster {
    let config = Config {
        sign: Sign::All,
        ..config
    };
    start_node(config).await
}

/// Watches the records in a task. Returns the maximum number that were stored but not yet read.
fn spawn_lag_meter(node: &Cluster, count: u64) -> tokio::task::JoinHandle<u64> {
    let mut changes = node.watch(&"routes".into());
    let node = node.clone();

    tokio::spawn(async move {
        let mut lag = 0;
        for read_count in 0..count {
            let change = changes.next().await.unwrap();
            assert!(change.record().is_some(), "the watch has lagged");
            lag = lag.max(stored_count(&node) - read_count);
        }
        lag
    })
}

#[tokio::test(start_paused = true)]
async fn relayed_and_synced_records_are_verified_outside_the_lock() {
    let env = test_env(LinkConditions::default());
    let writer = start_signing_node(env.config("n1", 1, &[])).await;
    let peer = start_signing_node(env.config("n2", 2, &[1])).await;
    peer.wait_synced(TIMEOUT).await.unwrap();

    // A datagram, and then batches on a stream.
    for count in [1, 300] {
        writer.broadcast_many(records(&writer, count)).unwrap();
        until("the peer has the records", || stored_count(&peer) == count).await;
    }

    // With a new certificate in the writer's claim, the old one comes in the frame of the first
    // records.
    writer.stop().await.unwrap();
    let restarted = start_signing_node(env.config("n1", 1, &[2])).await;
    let has_all_records = || stored_count(&restarted) == 300;
    until("the joiner has the records", has_all_records).await;

    for node in [peer, restarted] {
        assert_eq!(node.driver().read_core(Protocol::verified_in_core), Some(0));
    }
}

#[tokio::test(start_paused = true)]
async fn the_verification_of_a_packet_yields_after_eight_signatures() {
    let env = test_env(LinkConditions::default());
    let writer = start_signing_node(env.config("n1", 1, &[])).await;
    let batch = records(&writer, 80);
    writer.broadcast_many_flushed(batch, TIMEOUT).await.unwrap();

    let packet = writer.driver().command(|core, now| {
        let mut snapshot = core.begin_snapshot();
        core.snapshot_slice(&mut snapshot, now)
    });
    let packet = packet.flatten().unwrap();

    let node = start_signing_node(env.config("n2", 2, &[])).await;
    let run = node.driver().run().unwrap();
    let from = id("n1");
    let mut verifying = pin!(verify_unlocked(&run, &from, &packet));

    let mut polls = 0;
    poll_fn(|cx| {
        polls += 1;
        verifying.as_mut().poll(cx)
    })
    .await;

    assert_eq!(polls, 10);
}

#[tokio::test(start_paused = true)]
async fn a_watch_is_polled_during_a_flushed_batch() {
    let env = test_env(LinkConditions::default());
    let writer = env.node(1).await;
    let lag = spawn_lag_meter(&writer, 5_000);

    let batch = records(&writer, 5_000);
    writer.broadcast_many_flushed(batch, TIMEOUT).await.unwrap();

    let lag = lag.await.unwrap();
    assert!(lag <= 1_024, "{lag}");
}

#[tokio::test(start_paused = true)]
async fn a_long_batch_is_written_in_slices_of_512() {
    let env = test_env(LinkConditions::default());
    let writer = env.node(1).await;
    tokio::time::sleep(TIMEOUT).await;

    writer.broadcast_many(records(&writer, 5_000)).unwrap();

    // Time is paused, so only the first slice was flushed.
    assert_eq!(writer.stats().gossip.counters.records_spread, 512);
}

#[tokio::test(start_paused = true)]
async fn the_limit_on_types_holds_across_the_slices_of_a_batch() {
    let env = test_env(LinkConditions::default());
    let writer = env.node(1).await;
    let mut batch = records(&writer, 9_000);
    let records_per_type = 30;
    for (number, record) in batch.iter_mut().enumerate() {
        let type_name = format!("type-{}", number / records_per_type);
        record.state_type = type_name.as_str().into();
    }

    let result = writer.broadcast_many(batch.clone());
    assert_matches!(result, Err(Error::TooManyTypes { .. }));

    let result = writer.broadcast_many_flushed(batch, TIMEOUT).await;
    assert_matches!(result, Err(Error::TooManyTypes { .. }));
    assert_eq!(stored_count(&writer), 0);
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_watch_is_polled_after_each_frame_of_a_sync() {
        let env = test_env(LinkConditions::default());
        let writer = env.node(1).await;
        let batch = records(&writer, 20_000);
        writer.broadcast_many_flushed(batch, TIMEOUT).await.unwrap();

        let joiner = Cluster::new(env.config("n2", 2, &[1])).unwrap();
        let lag = spawn_lag_meter(&joiner, 20_000);
        joiner.start().await.unwrap();

        let lag = lag.await.unwrap();
        assert!(lag <= 1_024, "{lag}");
    }
}
