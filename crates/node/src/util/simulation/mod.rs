//! Runs whole nodes on one thread, so that a seed decides their history. It is the base of
//! `TestCluster`, and of the crates' own tests on paused time.
//!
//! Four things differ between two runs of a real node, and each has its replacement here:
//!
//! - Random numbers come from the seed.
//! - The wall clock follows tokio's paused time.
//! - Tasks that wake at once run in an order that the seed decides: see `scheduler`.
//! - Threads take turns with the runtime: see `turns`.
//!
//! Keys stay random, and the date is the machine's, so that a test's own certificates are valid.
//! Neither may decide anything.

mod process;
mod scheduler;
pub(crate) mod seed;
pub(crate) mod turns;

use std::{
    cell::{Cell, RefCell},
    future::pending,
    sync::{Arc, Mutex, atomic::AtomicU64},
    time::{Duration, SystemTime},
};

use fastrand::Rng;
use phalanx_proto::types::state::set_record_clock;
use tokio::{
    runtime::{self, Handle},
    time::Instant,
};

pub use self::process::SimulatedProcess;
use self::scheduler::Scheduler;
use super::{clock, sync::lock};

/// The bound of the reading at which the probe schedule starts: a day.
const SCHEDULE_START_MAX: Duration = Duration::from_hours(24);

thread_local! {
    /// The test's process of each simulation on this thread. The last one is current, unless the
    /// thread has entered a node's.
    static TEST_PROCESSES: RefCell<Vec<SimulatedProcess>> = const { RefCell::new(Vec::new()) };
    /// The runtime of the last simulation on this thread, and its start by both clocks.
    static LAST_START: Cell<Option<(runtime::Id, Instant, SystemTime)>> = const { Cell::new(None) };
}

/// A simulation, which governs this thread until it is dropped.
pub struct Simulation {
    test_process: SimulatedProcess,
}

/// The state that the processes of a simulation share.
struct World {
    runtime: Handle,
    rng: Mutex<Rng>,
    started_at: Instant,
    start_date: SystemTime,
    /// The date from which probe periods are counted. It has a seeded distance to `start_date`.
    schedule_origin: SystemTime,
    scheduler: Scheduler,
    /// The last version of the processes that share their version clock.
    last_version: AtomicU64,
}

impl Simulation {
    /// Starts a simulation on the current runtime, which must have one thread.
    pub(crate) fn start(seed: u64) -> Self {
        set_record_clock(clock::wall_now);

        let mut rng = Rng::with_seed(seed);
        fastrand::seed(rng.u64(..)); // pools draw from the thread's generator

        let start_date = choose_start_date();
        let schedule_start = SCHEDULE_START_MAX.mul_f64(rng.f64());
        let world = World {
            runtime: Handle::current(),
            scheduler: Scheduler::start(rng.fork()),
            rng: Mutex::new(rng),
            started_at: clock::monotonic(),
            start_date,
            schedule_origin: start_date - Duration::from_secs(schedule_start.as_secs()),
            last_version: AtomicU64::new(0),
        };

        let test_process = SimulatedProcess::new(Arc::new(world));
        TEST_PROCESSES.with_borrow_mut(|processes| processes.push(test_process.clone()));
        Self { test_process }
    }

    /// Starts a simulation that lasts as long as the current runtime.
    pub(crate) fn start_for_runtime(seed: u64) {
        let simulation = Self::start(seed);
        tokio::spawn(async move {
            pending::<()>().await;
            drop(simulation);
        });
    }

    /// The process of the test itself, and of the nodes that have none of their own.
    #[cfg(feature = "testing")]
    pub(crate) fn test_process(&self) -> &SimulatedProcess {
        &self.test_process
    }
}

impl Drop for Simulation {
    fn drop(&mut self) {
        // A thread that is ending has dropped the list already.
        let _ = TEST_PROCESSES.try_with(|processes| {
            let mut processes = processes.borrow_mut();
            processes.retain(|process| !process.is_same(&self.test_process));

            if processes.is_empty() {
                fastrand::seed(clock::machine_entropy());
            }
        });
    }
}

impl World {
    /// The wall clock of a process whose clock was not set.
    fn date(&self) -> SystemTime {
        self.start_date + self.age()
    }

    fn age(&self) -> Duration {
        let _runtime = self.runtime.enter(); // another thread would read the machine's clock
        clock::monotonic() - self.started_at
    }

    fn draw(&self) -> u64 {
        lock(&self.rng).u64(..)
    }
}

/// The machine's date, or that which an earlier simulation on this runtime has reached. Its files
/// and certificates would otherwise come from the future.
fn choose_start_date() -> SystemTime {
    let runtime_id = Handle::current().id();
    let now = match LAST_START.get() {
        Some((id, started_at, date)) if id == runtime_id => date + started_at.elapsed(),
        _ => clock::wall_now(),
    };

    let start_date = next_whole_second(now);
    LAST_START.set(Some((runtime_id, clock::monotonic(), start_date)));
    start_date
}

/// Rounds up, since certificates and times to live count whole seconds.
fn next_whole_second(time: SystemTime) -> SystemTime {
    let since_epoch = time.duration_since(SystemTime::UNIX_EPOCH);
    let seconds = since_epoch.unwrap_or_default().as_secs();
    SystemTime::UNIX_EPOCH + Duration::from_secs(seconds + 1)
}
