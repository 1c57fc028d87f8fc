//! `Jobs` while another process takes their node over, on real sockets.

use std::net::UdpSocket;

use phalanx::Cluster;

use super::{assert_counts, count_and_save_late, spawn_working};
use crate::support::{
    nodes::{authority, node},
    wait::until,
};

#[tokio::test]
async fn tasks_save_before_a_take_over_and_go_on_after_one_that_fails() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("upgrade");
    let config = node(&authority(), "app", &[]);
    let work = |job| count_and_save_late(job, 0);

    let old = Cluster::new(config.clone()).unwrap();
    old.take_over(&socket).await.unwrap();
    let old_run = spawn_working(&old, work);
    assert_counts(&old, 1).await;

    let epoch = old.local_node().epoch;
    let taken_port = UdpSocket::bind("127.0.0.1:0").unwrap();
    let mut broken_config = config.clone();
    broken_config.bind_port = taken_port.local_addr().unwrap().port();
    let broken = Cluster::new(broken_config).unwrap();
    broken.take_over(&socket).await.unwrap_err();
    until("it resumes", || {
        old.is_running() && old.local_node().epoch != epoch
    })
    .await;
    assert_counts(&old, 2).await;

    let new = Cluster::new(config).unwrap();
    new.take_over(&socket).await.unwrap();
    old_run.await.unwrap().unwrap();
    spawn_working(&new, work);
    assert_counts(&new, 3).await;
}
