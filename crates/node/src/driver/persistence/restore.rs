//! Reads the state file at a start, and loads it into the new run.

use std::sync::{Arc, atomic::Ordering::SeqCst};

use super::{
    slow_disk::read_patiently,
    state_file::{self, StateReadError},
};
use crate::{
    driver::{Driver, running::Running},
    util::task::spawn_blocking,
};

impl Driver {
    pub(in crate::driver) fn state_file(&self) -> Option<state_file::StateFile> {
        let config = &self.setup().config;
        let dir = config.state_dir.as_ref()?;
        Some(state_file::StateFile::new(
            dir,
            &self.node_id,
            config.persist_state,
            &self.state_file_lock,
        ))
    }

    /// Returns the saved state, and the error if it could not be read.
    pub(in crate::driver) async fn read_state_file(
        &self,
    ) -> (state_file::SavedState, Option<StateReadError>) {
        let (Some(file), Some(identity)) = (self.state_file(), self.identity()) else {
            return (state_file::SavedState::default(), None);
        };

        let reader = file.clone();
        let read = move || reader.read(identity.cluster_name());
        match read_patiently(&file.path, read).await {
            Ok(result) => result,
            Err(error) => (
                state_file::SavedState::default(),
                Some(file.unreadable_error(&error)),
            ),
        }
    }

    /// Loads saved state into a new run, then starts the task that writes the state file.
    pub(in crate::driver) async fn restore(
        self: &Arc<Self>,
        run: &Arc<Running>,
        saved: state_file::SavedState,
        read_error: Option<StateReadError>,
    ) {
        let file = self.state_file();
        let has_file = file.is_some();
        if !has_file && saved.is_empty() {
            return;
        }

        if let Some(file) = file.as_ref().filter(|_| !saved.is_empty()) {
            let file = file.path.display();
            tracing::info!(target: "phalanx::node", %file, "the node starts from its saved state");
        }

        run.expect_peers(&saved.summary);
        let new_run = Arc::clone(run);
        let restoring = spawn_blocking(move || {
            if let Err(error) = saved.restore(&new_run) {
                new_run.saving.was_complete.store(false, SeqCst);
                return file.map(|file| file.unreadable_error(&error));
            }

            // A process that has inherited its state has not read the file, so it knows no error
            // yet.
            match read_error {
                Some(error) => Some(error),
                None => file.and_then(|file| file.check_access()),
            }
        });
        let Ok(read_error) = restoring.await else {
            return;
        };

        let is_unreadable = matches!(read_error, Some(StateReadError::LeftInPlace(_)));
        run.saving.has_unreadable_file.store(is_unreadable, SeqCst);

        if let Some(error) = read_error {
            let (StateReadError::LeftInPlace(reason) | StateReadError::Quarantined(reason)) = error;
            self.report_state_file_error(reason);
        }

        if has_file {
            run.saving.is_restored.store(true, SeqCst);
            let task = state_file::write_periodically(Arc::downgrade(run), Arc::downgrade(self));
            run.spawn(task);
        }
    }
}
