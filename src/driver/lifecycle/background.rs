//! Background tasks that the configuration asks for: contacting seeds, watching files, announcing
//! the address.

use std::{path::PathBuf, sync::Arc, time::Duration};

use tokio::{sync::mpsc, task::AbortHandle};

use super::reconfigure::Setup;
use crate::{
    config::{Advertise, Seed},
    driver::{
        Driver,
        discovery::{
            advertise,
            seeds::{self, SeedOrigin, SeedOutcome},
        },
        identity::file_polling,
        running::Running,
    },
    identity::FilePaths,
    util::sync::lock,
};

#[derive(Clone, Debug, PartialEq)]
enum Task {
    Seed(Seed),
    SeedsFile(PathBuf),
    Advertise(Option<Advertise>),
    Watch(FilePaths, Duration),
}

#[derive(Default)]
pub(in crate::driver) struct BackgroundTasks {
    /// The id of the run that started the tasks.
    begun_in: u64,
    running: Vec<(Task, AbortHandle)>,
}

impl Setup {
    fn background(&self) -> Vec<Task> {
        let mut background = vec![Task::Advertise(self.checked.advertise.clone())];
        for seed in self.checked.seeds.iter().cloned().map(Task::Seed) {
            if !background.contains(&seed) {
                background.push(seed);
            }
        }
        background.extend(self.config.seeds_file.clone().map(Task::SeedsFile));
        let tls = &self.config.tls;
        if tls.watch
            && self.config.identity.is_none()
            && let Some(files) = tls.files()
        {
            background.push(Task::Watch(files, tls.watch_interval));
        }
        background
    }
}

impl Driver {
    /// Starts the tasks of a new run, and one for each of `others`. Each seed task reports its
    /// first outcome.
    pub(in crate::driver) fn start_background(
        self: &Arc<Self>,
        run: &Arc<Running>,
        others: Vec<SeedOrigin>,
    ) -> mpsc::Receiver<SeedOutcome> {
        let mut background = lock(&self.background);
        let setup = self.setup(); // a concurrent change waits at the lock, then adjusts the tasks
        let wanted = setup.background();
        let (first, outcomes) = mpsc::channel(wanted.len() + others.len());
        background.begun_in = run.run_id;
        background.running.clear();
        for kind in wanted {
            let task = self.begin(run, &kind, &first);
            background.running.push((kind, task));
        }
        for other in others {
            run.spawn(seeds::contact(Arc::downgrade(run), other, first.clone()));
        }
        outcomes
    }

    /// Aborts and starts tasks to match a changed configuration.
    pub(super) fn update_background(self: &Arc<Self>, run: &Arc<Running>) {
        let mut background = lock(&self.background);
        if background.begun_in != run.run_id {
            return; // the start in progress spawns them
        }
        let wanted = self.setup().background();
        for (_, task) in background
            .running
            .extract_if(.., |(kind, _)| !wanted.contains(kind))
        {
            task.abort();
        }
        let (first, _) = mpsc::channel(1); // nobody waits for it
        for kind in wanted {
            if !background
                .running
                .iter()
                .any(|(running, _)| *running == kind)
            {
                let task = self.begin(run, &kind, &first);
                background.running.push((kind, task));
            }
        }
    }

    fn begin(
        self: &Arc<Self>,
        run: &Arc<Running>,
        kind: &Task,
        first: &mpsc::Sender<SeedOutcome>,
    ) -> AbortHandle {
        let weak = Arc::downgrade(run);
        let first = first.clone();
        match kind.clone() {
            Task::Seed(seed) => run.spawn(seeds::contact(weak, SeedOrigin::Seed(seed), first)),
            Task::SeedsFile(path) => run.spawn(seeds::contact(weak, SeedOrigin::File(path), first)),
            Task::Watch(files, interval) => {
                run.spawn(file_polling::watch(Arc::downgrade(self), files, interval))
            }
            Task::Advertise(Some(given)) => run.spawn(advertise::follow_given(weak, given)),
            Task::Advertise(None) => run.spawn(advertise::follow_host(weak)),
        }
    }
}
