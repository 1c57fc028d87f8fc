//! Lets a node's threads take turns with the runtime, so that they do not race with paused time.
//!
//! They stay real threads, since an application's callback may block. Each has a task that gives
//! it a turn when it is woken, and blocks the runtime until the thread parks again.

use std::{
    cell::RefCell,
    panic::resume_unwind,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::SeqCst},
        mpsc::{self, Receiver, RecvError, RecvTimeoutError, Sender, TryRecvError},
    },
    task::{Wake, Waker},
    thread::{self, Thread},
    time::Duration,
};

use tokio::{sync::Notify, time::timeout};

use super::SimulatedProcess;
use crate::util::task::ThreadJob;

/// The real time after which the simulation goes on without a thread that has finished no call.
/// The thread may be waiting for the test.
const CALL_MAX: Duration = Duration::from_secs(3);
/// Ends a turn of many calls after a minute. A subscriber may cause its own events without end.
const WAITS_PER_TURN: usize = 20;

thread_local! {
    static TURNS: RefCell<Option<ThreadTurns>> = const { RefCell::new(None) };
}

/// The timeout with which a thread parks at the end of its turn.
type ParkTimeout = Option<Duration>;

#[derive(Default)]
struct Signals {
    woken: Notify,
    /// Only awaited after the simulation has gone on without the thread.
    turn_ended: Notify,
    has_finished_call: AtomicBool,
}

/// The thread's ends of the channels.
struct ThreadTurns {
    starts: Receiver<()>,
    ends: Sender<ParkTimeout>,
    waker: Arc<TurnWaker>,
}

struct TurnWaker {
    signals: Arc<Signals>,
    /// Once the runtime is gone, the thread parks like any other.
    thread: Thread,
}

/// Returns `job` for a thread that takes turns, and the task that gives them.
pub(super) fn split(job: ThreadJob) -> (ThreadJob, impl Future<Output = ()> + Send) {
    let (start_sender, starts) = mpsc::channel();
    let (ends, end_receiver) = mpsc::channel();
    let signals = Arc::<Signals>::default();
    let task = give_turns(start_sender, end_receiver, Arc::clone(&signals));

    let job = move || {
        let _ = starts.recv(); // the first turn

        let waker = Arc::new(TurnWaker {
            signals: Arc::clone(&signals),
            thread: thread::current(),
        });
        TURNS.set(Some(ThreadTurns {
            starts,
            ends,
            waker,
        }));
        job();

        TURNS.set(None);
        signals.turn_ended.notify_one();
    };
    (Box::new(job), task)
}

async fn give_turns(starts: Sender<()>, mut ends: Receiver<ParkTimeout>, signals: Arc<Signals>) {
    while starts.send(()).is_ok() {
        let end = match wait_for_end(&ends, &signals) {
            Err(RecvTimeoutError::Timeout) => await_late_end(&mut ends, &signals).await,
            end => end.ok(),
        };
        let Some(park_timeout) = end else { return };

        let woken = signals.woken.notified();
        match park_timeout {
            Some(delay) => _ = timeout(delay, woken).await,
            None => woken.await,
        }
    }
}

/// Blocks until the thread's turn ends, as long as the thread makes progress.
fn wait_for_end(
    ends: &Receiver<ParkTimeout>,
    signals: &Signals,
) -> Result<ParkTimeout, RecvTimeoutError> {
    signals.has_finished_call.store(false, SeqCst);

    for _ in 0..WAITS_PER_TURN {
        let end = ends.recv_timeout(CALL_MAX);
        if end != Err(RecvTimeoutError::Timeout) {
            return end;
        }

        let has_progressed = signals.has_finished_call.swap(false, SeqCst);
        if !has_progressed {
            break;
        }
    }
    Err(RecvTimeoutError::Timeout)
}

/// Lets the simulation run until the thread's turn ends; `None` if the thread has ended.
async fn await_late_end(
    ends: &mut Receiver<ParkTimeout>,
    signals: &Signals,
) -> Option<ParkTimeout> {
    report_long_turn();

    loop {
        match ends.try_recv() {
            Err(TryRecvError::Empty) => signals.turn_ended.notified().await,
            end => return end.ok(),
        }
    }
}

/// Shows that this thread is busy, and not blocked.
pub(crate) fn report_finished_call() {
    // A thread that is ending has dropped `TURNS` already.
    let _ = TURNS.try_with(|turns| {
        if let Some(turns) = &*turns.borrow() {
            turns.waker.signals.has_finished_call.store(true, SeqCst);
        }
    });
}

/// The waker of this thread, if it takes turns.
pub(crate) fn waker() -> Option<Waker> {
    TURNS.with_borrow(|turns| {
        let waker = Arc::clone(&turns.as_ref()?.waker);
        Some(waker.into())
    })
}

/// Ends this thread's turn, and waits for its next. Fails if nothing gives it turns.
pub(crate) fn wait_for_next(timeout: ParkTimeout) -> Result<(), RecvError> {
    TURNS.with_borrow(|turns| {
        let turns = turns.as_ref().ok_or(RecvError)?;
        turns.ends.send(timeout).map_err(|_| RecvError)?;
        turns.waker.signals.turn_ended.notify_one();
        turns.starts.recv()
    })
}

impl Wake for TurnWaker {
    fn wake(self: Arc<Self>) {
        self.signals.woken.notify_one();
        self.thread.unpark();
    }
}

/// Runs blocking work on a new thread, in one turn.
pub(crate) async fn run_blocking<R: Send + 'static>(
    work: impl FnOnce() -> R + Send + 'static,
) -> R {
    let work = SimulatedProcess::current().on_thread(work);
    let (running, finished) = mpsc::channel::<()>();
    let thread = thread::spawn(move || {
        let _running = running;
        work()
    });

    let outcome = finished.recv_timeout(CALL_MAX);
    if outcome == Err(RecvTimeoutError::Timeout) {
        report_long_turn();
        // Paused time stands still during a blocking task, but the other tasks run.
        let _ = tokio::task::spawn_blocking(move || finished.recv()).await;
    }

    thread.join().unwrap_or_else(|panic| resume_unwind(panic))
}

#[expect(clippy::print_stderr, reason = "it belongs beside the seed")]
fn report_long_turn() {
    eprintln!(
        "phalanx: a callback or a disk has blocked its thread for {CALL_MAX:?}; the cluster goes on \
         without it, so the seed may not replay this run"
    );
}
