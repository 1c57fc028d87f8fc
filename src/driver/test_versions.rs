//! One version clock for all nodes of a `TestCluster`. The wall clock barely moves on paused time,
//! so it cannot order writes.

use std::cell::RefCell;
use std::sync::{Arc, Mutex, Weak};

use tokio::{runtime::Handle, time::Instant};

use crate::proto::store::lamport::{self, Lamport};
use crate::proto::time::{millis, wall_ms};
use crate::util::{clock, sync::lock};

/// The most milliseconds that one pause adds. The clock cannot run more than a day ahead of the
/// wall clock.
const PAUSE_MAX_MS: u64 = 100;

thread_local! {
    static CURRENT: RefCell<Weak<TestVersions>> = const { RefCell::new(Weak::new()) };
}

pub(crate) struct TestVersions {
    clock: Lamport,
    runtime: Handle,
    advanced: Mutex<Instant>,
}

impl TestVersions {
    /// Makes the clock for the nodes that this thread creates while it is on a network in memory.
    pub(crate) fn enter() -> Arc<Self> {
        let advanced = Mutex::new(clock::monotonic());
        let versions = Arc::new(Self {
            clock: Lamport::default(),
            runtime: Handle::current(),
            advanced,
        });
        CURRENT.set(Arc::downgrade(&versions));
        versions
    }

    pub(super) fn current() -> Option<Arc<Self>> {
        crate::net::memory::current().and(CURRENT.with_borrow(Weak::upgrade))
    }

    pub(super) fn clock(&self) -> Lamport {
        self.clock.share()
    }

    /// Lets the clock follow paused time, so that a later value also wins over the prolonging of an
    /// earlier one.
    pub(super) fn advance(&self) {
        let _paused = self.runtime.enter(); // a provider's thread would read the real clock
        let mut advanced = lock(&self.advanced);
        let pause_ms = millis(advanced.elapsed()).min(PAUSE_MAX_MS);
        if pause_ms > 0 {
            *advanced = clock::monotonic();
            let later = self.clock.last() + pause_ms * lamport::COUNTED_PER_MS;
            self.clock.witness(later, wall_ms(clock::wall_now()));
        }
    }
}
