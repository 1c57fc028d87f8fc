//! Decides where the agent keeps an HAProxy's state file and its notes on it.
//!
//! Without `state-file`, that is the file which HAProxy's configuration names. The agent finds that
//! configuration through the running process. So it remembers the path for the next boot, at which
//! it writes the file before HAProxy starts.

use std::path::{Path, PathBuf};

use phalanx_node::util::files::{self, hidden_sibling};

use super::{HaProxySettings, config::ConfigFiles};
use crate::agent::balancers::file::write_blocker;

pub(in crate::agent) struct FileLocation {
    state_file: Option<PathBuf>,
    /// The table has `state-file`.
    pub(super) is_configured: bool,
    /// The notes of an HAProxy without a state file.
    own_notes: PathBuf,
}

impl FileLocation {
    pub(in crate::agent) fn new(settings: &HaProxySettings, own_notes: PathBuf) -> Self {
        let mut location = Self {
            state_file: settings.state_file.clone(),
            is_configured: settings.state_file.is_some(),
            own_notes,
        };

        if !location.is_configured {
            let remembered = files::read_text(&location.memo()).ok();
            location.state_file = remembered.map(PathBuf::from);
        }
        location
    }

    pub(in crate::agent) fn state_file(&self) -> Option<&Path> {
        self.state_file.as_deref()
    }

    pub(super) fn notes_file(&self) -> PathBuf {
        match &self.state_file {
            Some(state_file) => hidden_sibling(state_file, "notes"),
            None => self.own_notes.clone(),
        }
    }

    /// Follows a configuration that has just been read, and returns whether the files have moved.
    pub(super) fn follow(&mut self, config: &ConfigFiles) -> bool {
        let is_unreadable = config.sections.is_empty();
        if self.is_configured || is_unreadable || config.state_file == self.state_file {
            return false;
        }

        let named = named_state_file(config).filter(|file| write_blocker(file).is_none());
        if named == self.state_file() {
            return false;
        }
        self.state_file = named.map(PathBuf::from);

        // Without the memo, the next start finds the path once HAProxy runs.
        let _ = match named {
            Some(file) => {
                files::replace(&self.memo(), file.as_os_str().as_encoded_bytes()).map(drop)
            }
            None => files::remove(&self.memo()),
        };
        true
    }

    fn memo(&self) -> PathBuf {
        let mut path = self.own_notes.clone().into_os_string();
        path.push("-path");
        path.into()
    }
}

/// HAProxy's `server-state-file`, unless it depends on the directory in which HAProxy starts.
pub(super) fn named_state_file(config: &ConfigFiles) -> Option<&Path> {
    let file = config.state_file.as_deref();
    file.filter(|file| file.is_absolute())
}
