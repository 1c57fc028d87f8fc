//! Records what tasks and clients do, and finds the faults in it. A task cannot assert anything
//! itself, since its panic only restarts it.

use std::collections::BTreeMap;

#[derive(Default)]
pub(super) struct Judge {
    /// Whether a job may run twice, or start from an older state.
    pub(super) is_disorderly: bool,
    pub(super) jobs: BTreeMap<String, JobRecord>,
    pub(super) faults: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct JobRecord {
    /// The highest count that any task has saved. Each save of a new state adds one to its count.
    pub(super) furthest: u64,
    pub(super) start_count: usize,
    pub(super) task_count: usize,
}

impl Judge {
    pub(super) fn on_start(&mut self, job: &str, count: u64) {
        let record = self.jobs.entry(job.into()).or_default();
        record.start_count += 1;
        record.task_count += 1;

        if self.is_disorderly {
            return;
        }
        if record.task_count > 1 {
            self.faults.push(format!("{job} runs twice"));
        }
        if count != record.furthest {
            let furthest = record.furthest;
            self.faults
                .push(format!("{job} starts at {count}, after {furthest}"));
        }
    }

    pub(super) fn on_save(&mut self, job: &str, count: u64) {
        let record = self.jobs.get_mut(job).unwrap();
        record.furthest = record.furthest.max(count);
    }

    pub(super) fn on_end(&mut self, job: &str) {
        self.jobs.get_mut(job).unwrap().task_count -= 1;
    }
}

#[test]
fn the_judge_finds_an_overlap_and_a_setback() {
    let mut judge = Judge::default();
    judge.on_start("a", 0);
    judge.on_save("a", 1);
    judge.on_start("a", 0);

    assert_eq!(judge.faults, ["a runs twice", "a starts at 0, after 1"]);
}
