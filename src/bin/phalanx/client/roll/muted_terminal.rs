//! Hides what a user types at a prompt from the screen and from the user's shell.
//!
//! A roll's commands have no terminal. However, `ssh -tt` gives the remote command one, and shows
//! its prompt. The user's answer never reaches that command.

use std::fs::File;

use rustix::{
    process::getpgrp,
    termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcgetpgrp, tcsetattr},
};

/// A terminal that does not echo. Dropping this discards its input, and restores its settings.
pub(super) struct MutedTerminal {
    terminal: File,
    saved_settings: Termios,
}

impl MutedTerminal {
    /// `None` unless this process is in the foreground of a terminal.
    pub(super) fn mute() -> Option<Self> {
        let terminal = File::open("/dev/tty").ok().filter(is_in_foreground)?;
        let saved_settings = tcgetattr(&terminal).ok()?;

        let mut muted = saved_settings.clone();
        muted.local_modes.remove(LocalModes::ECHO);
        tcsetattr(&terminal, OptionalActions::Now, &muted).ok()?;

        Some(Self {
            terminal,
            saved_settings,
        })
    }
}

impl Drop for MutedTerminal {
    fn drop(&mut self) {
        if is_in_foreground(&self.terminal) {
            // The terminal may have been closed.
            let _ = tcsetattr(&self.terminal, OptionalActions::Flush, &self.saved_settings);
        }
    }
}

/// A process in the background is stopped if it changes the terminal's settings.
fn is_in_foreground(terminal: &File) -> bool {
    tcgetpgrp(terminal).is_ok_and(|group| group == getpgrp())
}
