//! A stop on paused time, while a provider's thread takes real time.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Duration,
};

use phalanx::{
    Error,
    state::{Applied, StateProvider, StateType, SyncableState},
    testing::TestCluster,
};

/// A provider whose call for a record takes real time, and which signals the start of that call.
struct Sluggish(Arc<AtomicBool>);

impl StateProvider for Sluggish {
    fn provider_type(&self) -> StateType {
        "routes".into()
    }

    fn sync_state(&self) -> Vec<SyncableState> {
        Vec::new()
    }

    fn apply_remote_state(&self, _: Vec<SyncableState>) -> Applied {
        self.0.store(true, SeqCst);
        std::thread::park_timeout(Duration::from_millis(400));
        Applied::default()
    }
}

#[tokio::test(start_paused = true)]
async fn paused_time_waits_for_the_thread_that_ends_a_stop() -> Result<(), Error> {
    let nodes = TestCluster::start(3).await?;
    let is_in_call = Arc::new(AtomicBool::new(false));
    nodes[2].register_provider(Arc::new(Sluggish(Arc::clone(&is_in_call))))?;
    nodes[0].broadcast(StateType::from("routes"), "web", &1)?;
    while !is_in_call.load(SeqCst) {
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    let began = tokio::time::Instant::now();
    nodes[2].stop().await?;

    assert!(
        began.elapsed() < Duration::from_secs(1),
        "{:?}",
        began.elapsed()
    );
    Ok(())
}
