//! Background tasks that the configuration enables: contacting seeds, watching files, announcing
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
enum BackgroundTask {
    Seed(Seed),
    SeedsFile(PathBuf),
    Advertise(Option<Advertise>),
    WatchIdentityFiles(FilePaths, Duration),
}

#[derive(Default)]
pub(in crate::driver) struct BackgroundTasks {
    /// The id of the run that started the tasks.
    run_id: u64,
    running: Vec<(BackgroundTask, AbortHandle)>,
}

impl Setup {
    fn background_tasks(&self) -> Vec<BackgroundTask> {
        let mut tasks = vec![BackgroundTask::Advertise(self.checked.advertise.clone())];
        for seed in &self.checked.seeds {
            let task = BackgroundTask::Seed(seed.clone());
            if !tasks.contains(&task) {
                tasks.push(task);
            }
        }

        if let Some(path) = &self.config.seeds_file {
            tasks.push(BackgroundTask::SeedsFile(path.clone()));
        }

        // An identity that the application supplies has no files to watch.
        let tls = &self.config.tls;
        let should_watch = tls.watch && self.config.identity.is_none();
        if should_watch && let Some(files) = tls.files() {
            let task = BackgroundTask::WatchIdentityFiles(files, tls.watch_interval);
            tasks.push(task);
        }

        tasks
    }
}

impl Driver {
    /// Starts the tasks of a new run, and one for each of `other_origins`. Each seed task reports
    /// its first outcome.
    pub(in crate::driver) fn start_background(
        self: &Arc<Self>,
        run: &Arc<Running>,
        other_origins: Vec<SeedOrigin>,
    ) -> mpsc::Receiver<SeedOutcome> {
        let mut background = lock(&self.background);
        let setup = self.setup(); // a concurrent change waits at the lock, then adjusts the tasks
        let desired = setup.background_tasks();
        let (outcome_sender, outcomes) = mpsc::channel(desired.len() + other_origins.len());

        background.run_id = run.run_id;
        background.running.clear();
        for task in desired {
            let handle = self.spawn_background_task(run, &task, &outcome_sender);
            background.running.push((task, handle));
        }

        for origin in other_origins {
            let contact = seeds::contact(Arc::downgrade(run), origin, outcome_sender.clone());
            run.spawn(contact);
        }
        outcomes
    }

    /// Aborts and starts tasks to match a changed configuration.
    pub(super) fn update_background(self: &Arc<Self>, run: &Arc<Running>) {
        let mut background = lock(&self.background);
        if background.run_id != run.run_id {
            return; // the start in progress spawns them
        }

        let desired = self.setup().background_tasks();
        let obsolete = background
            .running
            .extract_if(.., |(task, _)| !desired.contains(task));
        for (_, handle) in obsolete {
            handle.abort();
        }

        let (outcome_sender, _) = mpsc::channel(1); // nobody waits for it
        for task in desired {
            let is_running = background.running.iter().any(|(other, _)| *other == task);
            if !is_running {
                let handle = self.spawn_background_task(run, &task, &outcome_sender);
                background.running.push((task, handle));
            }
        }
    }

    fn spawn_background_task(
        self: &Arc<Self>,
        run: &Arc<Running>,
        task: &BackgroundTask,
        outcome_sender: &mpsc::Sender<SeedOutcome>,
    ) -> AbortHandle {
        let weak_run = Arc::downgrade(run);
        let outcome_sender = outcome_sender.clone();

        match task.clone() {
            BackgroundTask::Seed(seed) => {
                let origin = SeedOrigin::Seed(seed);
                run.spawn(seeds::contact(weak_run, origin, outcome_sender))
            }
            BackgroundTask::SeedsFile(path) => {
                let origin = SeedOrigin::File(path);
                run.spawn(seeds::contact(weak_run, origin, outcome_sender))
            }
            BackgroundTask::WatchIdentityFiles(files, interval) => {
                run.spawn(file_polling::watch(Arc::downgrade(self), files, interval))
            }
            BackgroundTask::Advertise(Some(address)) => {
                run.spawn(advertise::follow_configured_address(weak_run, address))
            }
            BackgroundTask::Advertise(None) => {
                run.spawn(advertise::follow_detected_address(weak_run))
            }
        }
    }
}
