//! Tasks that misbehave, each in the way that the first word of its job's name says.

use std::{
    collections::BTreeSet,
    panic::resume_unwind,
    sync::{Arc, Mutex, MutexGuard},
    time::Duration,
};

use phalanx::jobs::Job;
use tokio::time::{Instant, sleep, sleep_until};

use super::judge::Judge;
use crate::jobs::{TaskResult, millis};

/// The kinds of tasks that answer at all times, and never end by themselves.
pub(super) const RELIABLE_KINDS: [&str; 5] = ["steady", "quick", "same", "late", "large"];
pub(super) const UNRELIABLE_KINDS: [&str; 4] = ["panics", "fails", "ends", "hangs"];

/// Everything outside the service.
pub(super) struct World {
    pub(super) judge: Judge,
    pub(super) rng: fastrand::Rng,
    /// No item comes, so that tasks only answer.
    pub(super) is_quiet: bool,
    /// The quick tasks get 50 items a second.
    pub(super) is_rushing: bool,
    pub(super) hang_max: Duration,
    /// The nodes whose tasks fail instead of getting an item.
    pub(super) without_source: BTreeSet<usize>,
}

#[derive(Clone)]
pub(super) struct SharedWorld(Arc<Mutex<World>>);

impl SharedWorld {
    pub(super) fn new(rng: fastrand::Rng) -> Self {
        Self(Arc::new(Mutex::new(World {
            judge: Judge::default(),
            rng,
            is_quiet: false,
            is_rushing: false,
            hang_max: millis(15_000),
            without_source: BTreeSet::new(),
        })))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, World> {
        self.0.lock().unwrap()
    }
}

pub(super) fn kind_of(job: &str) -> &str {
    job.split('-').next().unwrap()
}

/// The number of saves, and some ballast.
pub(super) type State = (u64, String);

/// Reports its end to the judge, even after a panic or an abort.
struct Task {
    job: Job,
    world: SharedWorld,
    count: u64,
}

impl Task {
    fn kind(&self) -> &str {
        kind_of(self.job.name())
    }

    fn save(&mut self, step: u64) -> TaskResult {
        let ballast_len = if self.kind() == "large" { 60_000 } else { 0 };
        self.count += step;
        self.job.save(&(self.count, "x".repeat(ballast_len)))?;

        self.world.lock().judge.on_save(self.job.name(), self.count);
        Ok(())
    }

    fn next_item_at(&self) -> Instant {
        let mut world = self.world.lock();
        let pause = if self.kind() == "quick" && world.is_rushing {
            20
        } else {
            world.rng.u64(200..4_000)
        };
        Instant::now() + millis(pause)
    }

    /// Returns whether the task goes on.
    async fn take_item(&mut self) -> Result<bool, Box<dyn std::error::Error + Send + Sync>> {
        let is_bad = self.world.lock().rng.u8(..3) == 0;
        match self.kind() {
            "same" => self.save(0)?,
            "late" | "large" => {}
            // Unlike `panic!`, this prints nothing.
            "panics" if is_bad => resume_unwind(Box::new("a bad item")),
            "fails" if is_bad => return Err("a bad item".into()),
            "ends" if is_bad => return Ok(false),
            "hangs" if is_bad => {
                let share = self.world.lock().rng.f64();
                let hang = self.world.lock().hang_max.mul_f64(share);
                sleep(hang).await;
            }
            _ => self.save(1)?,
        }
        Ok(true)
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.world.lock().judge.on_end(self.job.name());
    }
}

pub(super) async fn work(job: Job, node: usize, world: SharedWorld) -> TaskResult {
    let (count, _): State = job.load()?.unwrap_or_default();
    world.lock().judge.on_start(job.name(), count);
    let mut task = Task { job, world, count };

    // Even the save of an empty state is one that changes it.
    let mut is_first_save_due = task.kind() == "same" && count == 0;
    let mut item_at = task.next_item_at();
    loop {
        if task.world.lock().without_source.contains(&node) {
            return Err("the source does not answer".into());
        }

        tokio::select! {
            biased;
            request = task.job.next_request() => match request {
                Some(request) => request.answer_value(&task.count)?,
                None => break,
            },
            () = sleep_until(item_at) => {
                let is_quiet = task.world.lock().is_quiet;
                if !is_quiet && std::mem::take(&mut is_first_save_due) {
                    task.save(1)?;
                }
                if !is_quiet && !task.take_item().await? {
                    return Ok(());
                }
                item_at = task.next_item_at();
            }
        }
    }

    let is_quiet = task.world.lock().is_quiet;
    if matches!(task.kind(), "late" | "large") && !is_quiet {
        task.save(1)?;
    }
    Ok(())
}
