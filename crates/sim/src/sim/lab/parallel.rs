//! Runs independent jobs on several threads, with progress on standard error, and reports failed
//! seeds.

use std::{
    any::Any,
    io::{IsTerminal as _, Write as _},
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use phalanx_node::util::clock;
use tokio::time::Instant;

use super::Failure;
use crate::sim::World;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

struct Progress {
    jobs_done: usize,
    printed_at: Instant,
}

/// Runs the jobs, and returns their results in the order of `jobs`, whatever the number of threads.
pub(super) fn run_jobs<J: Sync, R: Send>(
    label: &str,
    threads: usize,
    jobs: &[J],
    run_job: impl Fn(&J) -> R + Sync,
) -> Vec<R> {
    let next_index = AtomicUsize::new(0);
    let progress = Mutex::new(Progress {
        jobs_done: 0,
        printed_at: clock::monotonic(),
    });
    let results: Mutex<Vec<Option<R>>> = Mutex::new(jobs.iter().map(|_| None).collect());
    let started_at = clock::monotonic();

    // There is always a thread, and otherwise at most one for each job.
    let threads = threads.min(jobs.len()).max(1);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let index = next_index.fetch_add(1, Ordering::Relaxed);
                    let Some(job) = jobs.get(index) else {
                        break;
                    };

                    let result = Some(run_job(job));
                    results.lock().expect("the lock is not poisoned")[index] = result;

                    let mut progress = progress.lock().expect("the lock is not poisoned");
                    progress.jobs_done += 1;
                    let is_due = progress.printed_at.elapsed() >= PROGRESS_INTERVAL;
                    if is_due || progress.jobs_done == jobs.len() {
                        progress.printed_at = clock::monotonic();
                        print_progress(label, progress.jobs_done, jobs.len(), started_at.elapsed());
                    }
                }
            });
        }
    });

    let results = results.into_inner().expect("the lock is not poisoned");
    results
        .into_iter()
        .map(|result| result.expect("every job has run"))
        .collect()
}

fn print_progress(label: &str, done: usize, total: usize, elapsed: Duration) {
    let overwrites_line = std::io::stderr().is_terminal() && done < total;
    let end = if overwrites_line { "\r" } else { "\n" };
    let seconds = elapsed.as_secs();
    let _ = write!(
        std::io::stderr(),
        "{label}: {done} of {total} after {seconds} s{end}"
    );
}

/// Stops panics from being printed as they happen, since failures are reported once, at the end.
pub(super) fn silence_panics() {
    std::panic::set_hook(Box::new(|_| {}));
}

/// Runs a checked scenario in a new world. A panic becomes an error with its virtual time and
/// message.
pub(super) fn run_checked<T>(
    seed: u64,
    trace: bool,
    scenario: impl FnOnce(&mut World) -> T,
) -> (World, Result<T, String>) {
    let mut world = World::new(seed);
    if trace {
        world.print_trace();
    }

    let outcome = catch_unwind(AssertUnwindSafe(|| scenario(&mut world)));
    let outcome = outcome.map_err(|panic| describe_panic(&world, &*panic));
    (world, outcome)
}

/// Formats a caught panic with the virtual time at which it stopped the world.
pub(super) fn describe_panic(world: &World, panic: &(dyn Any + Send)) -> String {
    let reason = match panic.downcast_ref::<String>() {
        Some(message) => message.as_str(),
        None => panic.downcast_ref::<&str>().copied().unwrap_or("a panic"),
    };

    format!("at {:?}: {reason}", Duration::from_micros(world.now))
}

/// Prints the error of each failed seed. If any seed failed, returns an error with the command line
/// that replays the first one.
pub(super) fn report_failures<'a, T: 'a>(
    command: &str,
    seeds: &[u64],
    outcomes: impl Iterator<Item = &'a Result<T, String>>,
) -> Result<(), Failure> {
    let mut failed = Vec::new();
    for (seed, outcome) in seeds.iter().zip(outcomes) {
        if let Err(reason) = outcome {
            failed.push((seed, reason));
        }
    }

    for (seed, reason) in &failed {
        println!("seed {seed}: {reason}");
    }

    let Some((seed, _)) = failed.first() else {
        return Ok(());
    };
    let replay = format!("cargo simulate {command} --seeds {seed} --trace yes");
    let message = format!(
        "{} of {} seeds failed; replay the first: {replay}",
        failed.len(),
        seeds.len()
    );
    Err(message.into())
}
