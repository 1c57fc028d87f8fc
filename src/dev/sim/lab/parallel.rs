//! Runs independent jobs on several threads, with progress on standard error, and reports failed
//! seeds.

use std::{
    io::{IsTerminal as _, Write as _},
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use super::Failure;
use crate::{dev::sim::World, util::clock};

const PROGRESS_EVERY: Duration = Duration::from_secs(5);

/// Returns the results in the order of `jobs`, whatever the number of threads.
pub(super) fn work<J: Sync, R: Send>(
    label: &str,
    threads: usize,
    jobs: &[J],
    run_job: impl Fn(&J) -> R + Sync,
) -> Vec<R> {
    let next = AtomicUsize::new(0);
    let done = Mutex::new((0_usize, clock::monotonic()));
    let results: Mutex<Vec<Option<R>>> = Mutex::new(jobs.iter().map(|_| None).collect());
    let begun = clock::monotonic();
    std::thread::scope(|scope| {
        for _ in 0..threads.clamp(1, jobs.len().max(1)) {
            scope.spawn(|| {
                while let Some((place, job)) = {
                    let place = next.fetch_add(1, Ordering::Relaxed);
                    jobs.get(place).map(|job| (place, job))
                } {
                    let result = run_job(job);
                    results.lock().expect("no job panics while it holds this")[place] =
                        Some(result);
                    let mut done = done.lock().expect("nobody panics while it holds this");
                    done.0 += 1;
                    if done.1.elapsed() >= PROGRESS_EVERY || done.0 == jobs.len() {
                        done.1 = clock::monotonic();
                        print_progress(label, done.0, jobs.len(), begun.elapsed());
                    }
                }
            });
        }
    });
    let results = results
        .into_inner()
        .expect("no job panics while it holds this");
    results
        .into_iter()
        .map(|result| result.expect("every job was done"))
        .collect()
}

fn print_progress(label: &str, done: usize, total: usize, elapsed: Duration) {
    let end = if std::io::stderr().is_terminal() && done < total {
        "\r"
    } else {
        "\n"
    };
    let seconds = elapsed.as_secs();
    let _ = write!(
        std::io::stderr(),
        "{label}: {done} of {total} after {seconds} s{end}"
    );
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
    let outcome = catch_unwind(AssertUnwindSafe(|| scenario(&mut world))).map_err(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let reason = text
            .or_else(|| panic.downcast_ref::<&str>().copied())
            .unwrap_or("a panic");
        format!("at {:?}: {reason}", Duration::from_micros(world.now))
    });
    (world, outcome)
}

/// Prints the error of each failed seed. If there is any, fails with the line that replays the
/// first with `command`.
pub(super) fn report_failures<'a, T: 'a>(
    command: &str,
    seeds: &[u64],
    outcomes: impl Iterator<Item = &'a Result<T, String>>,
) -> Result<(), Failure> {
    let failed: Vec<_> = seeds
        .iter()
        .zip(outcomes)
        .filter_map(|(seed, run)| Some((seed, run.as_ref().err()?)))
        .collect();
    for (seed, reason) in &failed {
        println!("seed {seed}: {reason}");
    }
    let Some((seed, _)) = failed.first() else {
        return Ok(());
    };
    let replay = format!(
        "cargo run --release --features sim --example simulate -- {command} --seeds {seed} --trace yes"
    );
    Err(format!(
        "{} of {} seeds failed; replay the first: {replay}",
        failed.len(),
        seeds.len()
    )
    .into())
}
