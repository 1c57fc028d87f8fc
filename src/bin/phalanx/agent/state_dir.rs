//! Chooses the directory of an agent whose configuration names none, and the agent's file in it.

use std::{
    env,
    path::{Path, PathBuf},
};

use phalanx::{Config, NodeId};
use phalanx_node::internals::ConfigInternals;
use rustix::fs::{Access, access};

/// Gives a configuration without `state-dir` systemd's state directory, or else a folder beside its
/// file. It gets none if that cannot be written, unless it has saved state to read.
pub(super) fn set_default(config: &mut Config, config_file: &Path) {
    if config.state_dir.is_some() || has_random_id(config) {
        return;
    }

    let dir = match env::var_os("STATE_DIRECTORY") {
        Some(dirs) => env::split_paths(&dirs).next(),
        None => folder_beside(config_file),
    };
    if let Some(dir) = dir.filter(|dir| is_writable(dir) || has_saved_state(dir)) {
        config.set_default_state_dir(dir);
    }
}

/// Whether each start makes up another id, and so would find no state.
fn has_random_id(config: &Config) -> bool {
    config.tls.shared_certificate && config.node_id == "auto"
}

fn folder_beside(config_file: &Path) -> Option<PathBuf> {
    if !config_file.is_file() {
        return None;
    }

    let mut folder = std::path::absolute(config_file).ok()?.into_os_string();
    folder.push(".state");
    Some(folder.into())
}

/// Whether files can be created in a directory, or the directory itself.
fn is_writable(dir: &Path) -> bool {
    let existing = dir.ancestors().find(|path| path.exists());
    existing.is_some_and(|path| access(path, Access::WRITE_OK).is_ok())
}

/// Whether a folder has a state file that this user may read. A disk that has turned read-only must
/// not make a node forget its orders and its revocation lists.
fn has_saved_state(dir: &Path) -> bool {
    files_in(dir).any(|path| {
        let is_state_file = path.extension().is_some_and(|ending| ending == "state");
        is_state_file && access(&path, Access::READ_OK).is_ok()
    })
}

/// Warns if the agent has no place for its records.
pub(super) fn warn_if_missing(config: &Config) {
    if config.state_dir.is_some() || !config.persist_state {
        return;
    }

    let remedy = if has_random_id(config) {
        "set node-id, or persist-state = false"
    } else {
        "set state-dir to a folder that the agent may write to, or persist-state = false"
    };
    tracing::warn!(
        advice = remedy,
        "the agent runs in memory, so its orders end if all nodes are down at once"
    );
}

/// The file in `dir` in which the agent remembers whether it is frozen, and which orders it has
/// applied. The names of HAProxy's notes may begin with it.
///
/// Files of 0.1.5 stay in use: those at `fallback`, and those in `dir` unless agents share it.
pub(super) fn memory_file(dir: &Path, node: &NodeId, fallback: PathBuf) -> PathBuf {
    let own_file = dir.join(format!("{node}.steering"));
    let unnamed_file = dir.join("steering");

    if is_in_use(&own_file) {
        own_file
    } else if is_in_use(&unnamed_file) && !is_shared_with_another_node(dir, node) {
        unnamed_file
    } else if is_in_use(&fallback) {
        fallback
    } else {
        own_file
    }
}

/// Whether a memory file exists, or the notes of an HAProxy that are named after it.
fn is_in_use(memory_file: &Path) -> bool {
    let prefix = memory_file.as_os_str().as_encoded_bytes();
    let dir = memory_file.parent().unwrap_or(memory_file);
    files_in(dir).any(|path| path.as_os_str().as_encoded_bytes().starts_with(prefix))
}

/// Whether an agent of 0.2.0 or later, which has a journal or a lock, uses `dir` for another node.
fn is_shared_with_another_node(dir: &Path, node: &NodeId) -> bool {
    files_in(dir).any(|path| {
        // The control socket has a lock too, but no state file.
        let ending = path.extension().unwrap_or_default();
        let is_state_lock = ending == "lock" && path.with_extension("state").exists();
        let is_sign_of_use = ending == "journal" || is_state_lock;
        is_sign_of_use && path.file_stem().is_some_and(|stem| stem != node.as_str())
    })
}

fn files_in(dir: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = dir.read_dir().into_iter().flatten();
    entries.flatten().map(|entry| entry.path())
}
