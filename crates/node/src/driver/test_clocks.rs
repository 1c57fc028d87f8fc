//! The clocks that all nodes of a `TestCluster` share. The wall clock barely moves on paused time,
//! so it can neither order writes nor schedule probes.

use std::cell::RefCell;
use std::sync::{Arc, Mutex, Weak};

use phalanx_proto::proto::{
    store::lamport::{self, Lamport},
    time::{millis, wall_ms},
};
use tokio::{runtime::Handle, time::Instant};

use crate::util::{clock, sync::lock};

/// The maximum number of milliseconds that one call of `advance` adds. The clock cannot run more
/// than a day ahead of the wall clock.
const STEP_MAX_MS: u64 = 100;

thread_local! {
    static CURRENT: RefCell<Weak<TestClocks>> = const { RefCell::new(Weak::new()) };
}

pub(crate) struct TestClocks {
    versions: Lamport,
    runtime: Handle,
    created_at: Instant,
    advanced_at: Mutex<Instant>,
}

impl TestClocks {
    /// Creates the clocks for the nodes that this thread creates while it is on the in-memory
    /// network.
    pub(crate) fn enter() -> Arc<Self> {
        let advanced_at = Mutex::new(clock::monotonic());
        let clocks = Arc::new(Self {
            versions: Lamport::default(),
            runtime: Handle::current(),
            created_at: clock::monotonic(),
            advanced_at,
        });

        CURRENT.set(Arc::downgrade(&clocks));
        clocks
    }

    pub(super) fn current() -> Option<Arc<Self>> {
        if crate::net::memory::current().is_some() {
            CURRENT.with_borrow(Weak::upgrade)
        } else {
            None
        }
    }

    /// The paused time since the cluster was created.
    pub(super) fn age_ms(&self) -> u64 {
        millis(self.created_at.elapsed())
    }

    pub(super) fn versions(&self) -> Lamport {
        self.versions.share()
    }

    /// Lets versions follow paused time, so that a later value also wins over a renewal of an
    /// earlier one.
    pub(super) fn advance(&self) {
        let _runtime_guard = self.runtime.enter(); // a provider's thread would read the real clock

        let mut advanced_at = lock(&self.advanced_at);
        let step_ms = millis(advanced_at.elapsed()).min(STEP_MAX_MS);
        if step_ms > 0 {
            *advanced_at = clock::monotonic();
            let version = self.versions.last() + step_ms * lamport::VERSIONS_PER_MS;
            self.versions.observe(version, wall_ms(clock::wall_now()));
        }
    }
}
