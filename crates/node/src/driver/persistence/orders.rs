//! Saves the orders before a command is answered, and tells whether another node's have arrived.

use std::{
    io,
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use phalanx_proto::{NodeId, proto, types::state::StateType};
use tokio::time::timeout;

use super::state_file::{self, StateFile, is_interrupted, stopped_error};
use crate::{
    driver::{Driver, running::Running},
    util::{clock, sync::lock, task::spawn_blocking},
};

/// The time after which an append to the journal shows that the disk hangs.
const APPEND_TIMEOUT: Duration = Duration::from_secs(10);
/// The time after which a write of the state file shows that. The file may have a gigabyte.
const FILE_TIMEOUT: Duration = Duration::from_secs(40);

/// A node's last write in each type of orders: the type's name, the epoch and the sequence number.
pub type LastOrders = Vec<(String, u64, u64)>;

impl Driver {
    /// Whether the node is configured to save its records.
    pub fn saves_records(&self) -> bool {
        self.state_file().is_some_and(|file| file.with_records)
    }

    /// Writes the orders to the disk now, if the node saves its records. Returns the reason if that
    /// fails.
    pub async fn save(&self) -> Result<(), String> {
        let Some(file) = self.state_file().filter(|file| file.with_records) else {
            return Ok(());
        };

        // A file that is written before the old one is loaded would be missing its records.
        let restored_run = self.run().filter(|run| run.saving.is_restored.load(SeqCst));
        let run = restored_run.ok_or("the node does not run")?;

        // Each further attempt would block a thread.
        if is_disk_hung(&run) {
            return Err(describe_hung_disk(&file));
        }

        let appending = spawn_blocking({
            let run = Arc::clone(&run);
            let file = file.clone();
            move || run.saving.pending_append.track(|| append(&run, &file))
        });
        match timeout(APPEND_TIMEOUT, appending).await {
            Ok(Ok(Ok(()))) => return Ok(()),
            Ok(_) => {}
            Err(_) => return Err(describe_hung_disk(&file)),
        }

        let writing = async {
            while is_interrupted(&state_file::write(Arc::clone(&run), file.clone()).await) {}
        };
        if timeout(FILE_TIMEOUT, writing).await.is_err() {
            return Err(describe_hung_disk(&file));
        }

        match self.save_error() {
            Some(reason) => Err(reason),
            None => Ok(()),
        }
    }

    /// The reason why a restart would lose records, although the node is to save them.
    pub fn save_error(&self) -> Option<String> {
        let file = self.state_file().filter(|file| file.with_records)?;
        let run = self.run()?;

        if run.saving.has_unreadable_file.load(SeqCst) {
            return Some(format!(
                "{} could not be read, and so is not replaced",
                file.path.display()
            ));
        }
        if is_disk_hung(&run) {
            return Some(describe_hung_disk(&file));
        }
        lock(&run.saving.last_error).clone()
    }

    pub fn last_orders(&self) -> LastOrders {
        let last_orders = self.read_core(|core| {
            let (epoch, _clock) = core.epoch_and_clock();

            let mut last_orders = Vec::new();
            for state_type in core.order_types() {
                let written = core.as_store().ranges(&state_type, &self.node_id, epoch);
                if let Some(seq) = written.max() {
                    last_orders.push((state_type.to_string(), epoch, seq));
                }
            }
            last_orders
        });
        last_orders.unwrap_or_default()
    }

    /// Whether these writes of `source` have reached this node.
    pub fn has_orders(&self, source: &NodeId, orders: &LastOrders) -> bool {
        let has_all = self.read_core(|core| {
            orders.iter().all(|(name, epoch, seq)| {
                let state_type = StateType::shared(name);
                let known = core.as_store().ranges(&state_type, source, *epoch);
                known.contains(*seq)
            })
        });
        has_all == Some(true)
    }
}

fn is_disk_hung(run: &Running) -> bool {
    run.saving.pending_append.is_older_than(APPEND_TIMEOUT)
        || run.saving.pending_file.is_older_than(FILE_TIMEOUT)
}

fn describe_hung_disk(file: &StateFile) -> String {
    format!(
        "{} cannot be written: its disk does not answer",
        file.path.display()
    )
}

/// Appends the unsaved orders to the journal. If that fails, only a new state file saves them.
fn append(run: &Running, file: &StateFile) -> io::Result<()> {
    let mut journal = lock(&run.saving.journal);

    // An open file takes writes even after somebody has deleted it.
    let are_files_present = file.path.exists() && file.journal_path().exists();
    if !are_files_present || !journal.can_append(run.state_origin()) {
        return Err(io::ErrorKind::NotFound.into());
    }

    let written_ms = proto::time::wall_ms(clock::wall_now());
    journal.append(written_ms, |saved| {
        run.yield_core_lock();
        run.step(|core, now| core.unsaved_orders_slice(saved, now))
            .ok_or_else(stopped_error)
    })
}
