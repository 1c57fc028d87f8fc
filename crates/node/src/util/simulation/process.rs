//! A simulated process: the tasks and threads of one node, with their wall clock.

use std::{
    cell::RefCell,
    future::poll_fn,
    pin::{Pin, pin},
    sync::{Arc, Mutex, atomic::AtomicU64},
    task::{Context, Poll, Waker},
    time::{Duration, SystemTime},
};

use tokio::runtime::{EnterGuard, Handle};

use super::{TEST_PROCESSES, World, scheduler::ScheduledTask, turns};
use crate::util::{
    sync::lock,
    task::{BoxedTask, ThreadJob},
};

thread_local! {
    /// The process whose code this thread is running.
    static ENTERED: RefCell<SimulatedProcess> = const { RefCell::new(SimulatedProcess(None)) };
}

/// A simulated process, or else the real one. Code of the real one that runs within a simulation
/// belongs to the current process.
#[derive(Clone, Default)]
pub struct SimulatedProcess(Option<Arc<ProcessParts>>);

struct ProcessParts {
    world: Arc<World>,
    state: Mutex<ProcessState>,
}

#[derive(Default)]
struct ProcessState {
    /// The date to which the wall clock was set, and the simulation's age at that moment.
    set_clock: Option<(SystemTime, Duration)>,
    shares_versions: bool,
    /// While the process is paused, the wakers of the tasks that have work.
    held_tasks: Option<Vec<Waker>>,
}

/// Makes a process the thread's current one until it is dropped.
pub struct Entered<'a> {
    previous: Option<SimulatedProcess>,
    _runtime: Option<EnterGuard<'a>>,
}

impl SimulatedProcess {
    pub(super) fn new(world: Arc<World>) -> Self {
        let state = Mutex::default();
        Self(Some(Arc::new(ProcessParts { world, state })))
    }

    pub fn current() -> Self {
        // A thread that is ending has dropped its variables already.
        let entered = ENTERED.try_with(|entered| entered.borrow().clone());
        if let Ok(process @ Self(Some(_))) = entered {
            return process;
        }

        let last = TEST_PROCESSES.try_with(|processes| processes.borrow().last().cloned());
        last.ok().flatten().unwrap_or_default()
    }

    /// Gives the calling thread this process's clocks and random numbers.
    pub fn enter(&self) -> Entered<'_> {
        let runtime = self.paused_runtime();
        Entered {
            previous: runtime.map(|_| ENTERED.replace(self.clone())),
            _runtime: runtime.map(Handle::enter),
        }
    }

    /// The runtime whose time the process follows, if it is simulated.
    pub fn paused_runtime(&self) -> Option<&Handle> {
        Some(&self.0.as_ref()?.world.runtime)
    }

    /// Makes a future part of the process: it has the process's clocks, and is not polled during a
    /// pause.
    pub fn run<F: Future>(&self, future: F) -> impl Future<Output = F::Output> + use<F> {
        let process = self.or_current();
        let task = process.world().map(|world| world.scheduler.add_task());

        async move {
            let mut future = pin!(future);
            match task {
                Some(task) => poll_fn(|cx| process.poll(&task, future.as_mut(), cx)).await,
                None => future.await,
            }
        }
    }

    /// Like `run`, at no cost outside a simulation.
    pub(crate) fn run_boxed(&self, task: BoxedTask) -> BoxedTask {
        match self.or_current() {
            Self(None) => task,
            process => Box::pin(process.run(task)),
        }
    }

    fn poll<F: Future>(
        &self,
        task: &Arc<ScheduledTask>,
        future: Pin<&mut F>,
        cx: &Context<'_>,
    ) -> Poll<F::Output> {
        task.poll(cx, |cx| {
            if let Some(process) = &self.0
                && let Some(held_tasks) = &mut lock(&process.state).held_tasks
            {
                held_tasks.push(cx.waker().clone());
                return Poll::Pending;
            }

            let _entered = self.enter();
            future.poll(cx)
        })
    }

    /// Makes a thread's job part of the process. The job must wait only through `parking`.
    pub(crate) fn take_turns(&self, job: ThreadJob) -> ThreadJob {
        let process = self.or_current();
        let Some(runtime) = process.paused_runtime().cloned() else {
            return job;
        };

        let (job, giving_turns) = turns::split(job);
        runtime.spawn(process.run(giving_turns));
        Box::new(process.on_thread(job))
    }

    /// Gives the work of a new thread this process's clocks and random numbers.
    pub(super) fn on_thread<R>(self, work: impl FnOnce() -> R) -> impl FnOnce() -> R {
        let seed = self.draw().unwrap_or_default();
        move || {
            fastrand::seed(seed); // pools draw from the thread's generator
            let _entered = self.enter();
            work()
        }
    }

    /// The last version of the processes that share their version clock, if this is one of them.
    pub(crate) fn shared_version(&self) -> Option<&AtomicU64> {
        let process = self.0.as_ref()?;
        let shares_versions = lock(&process.state).shares_versions;
        shares_versions.then_some(&process.world.last_version)
    }

    /// The reading of the wall clock, if it is simulated.
    pub(crate) fn wall_now(&self) -> Option<SystemTime> {
        let process = self.0.as_ref()?;
        let set_clock = lock(&process.state).set_clock;

        Some(match set_clock {
            Some((date, age)) => date + process.world.age().saturating_sub(age),
            None => process.world.date(),
        })
    }

    /// The next number of the seeded generator, if the process is simulated.
    pub(crate) fn draw(&self) -> Option<u64> {
        self.world().map(World::draw)
    }

    /// The date from which probe periods are counted, if the process is simulated.
    pub(crate) fn schedule_origin(&self) -> Option<SystemTime> {
        Some(self.world()?.schedule_origin)
    }

    pub(super) fn is_same(&self, other: &Self) -> bool {
        self.0.as_ref().map(Arc::as_ptr) == other.0.as_ref().map(Arc::as_ptr)
    }

    fn world(&self) -> Option<&World> {
        Some(&self.0.as_ref()?.world)
    }

    fn or_current(&self) -> Self {
        match self {
            Self(None) => Self::current(),
            process => process.clone(),
        }
    }
}

/// The faults of a `TestCluster`. They do nothing to the real process.
#[cfg(feature = "testing")]
impl SimulatedProcess {
    /// Creates another process in the same simulation.
    pub(crate) fn sibling(&self) -> Self {
        let world = self.0.as_ref().map(|process| Arc::clone(&process.world));
        world.map_or_default(Self::new)
    }

    pub(crate) fn begin_sharing_versions(&self) {
        let Some(process) = &self.0 else { return };
        lock(&process.state).shares_versions = true;
    }

    pub(crate) fn pause(&self) {
        let Some(process) = &self.0 else { return };
        lock(&process.state).held_tasks.get_or_insert_default();
    }

    pub(crate) fn resume(&self) {
        let Some(process) = &self.0 else { return };
        let held_tasks = lock(&process.state).held_tasks.take();
        for task in held_tasks.into_iter().flatten() {
            task.wake();
        }
    }

    /// Sets the wall clock. The process stops sharing versions, which would hide a wrong clock.
    pub(crate) fn set_wall_clock(&self, date: SystemTime) {
        let Some(process) = &self.0 else { return };
        let age = process.world.age();

        let mut state = lock(&process.state);
        state.set_clock = Some((date, age));
        state.shares_versions = false;
    }
}

impl Drop for Entered<'_> {
    fn drop(&mut self) {
        if let Some(previous) = self.previous.take() {
            ENTERED.set(previous);
        }
    }
}
