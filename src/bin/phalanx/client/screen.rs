//! Full-screen output that restores the terminal on drop. Without a terminal, frames are appended
//! as plain lines.

use std::io::{self, IsTerminal, Write, stdin, stdout};

use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcgetwinsize, tcsetattr,
};

use crate::client::format;

/// The size assumed if the terminal reports none.
const DEFAULT_COLUMNS: usize = 80;
const DEFAULT_ROWS: usize = 24;

const CURSOR_HOME: &str = "\x1b[H";
const CLEAR_TO_END_OF_LINE: &str = "\x1b[K";
const CLEAR_TO_END_OF_SCREEN: &str = "\x1b[J";

pub(super) struct Screen {
    is_terminal: bool,
    /// The terminal settings to restore.
    saved_settings: Option<Termios>,
    has_drawn: bool,
}

impl Screen {
    pub(super) fn open() -> Self {
        let is_terminal = Self::is_usable();
        let mut screen = Self {
            is_terminal,
            saved_settings: None,
            has_drawn: false,
        };
        if is_terminal {
            screen.saved_settings = capture_keyboard();
            // Switch to the alternate screen and hide the cursor.
            write("\x1b[?1049h\x1b[?25l");
        }

        screen
    }

    /// Whether standard output is a terminal that can move its cursor.
    pub(super) fn is_usable() -> bool {
        let is_dumb = std::env::var_os("TERM").is_none_or(|term| term.is_empty() || term == "dumb");
        stdout().is_terminal() && !is_dumb
    }

    pub(super) fn is_terminal(&self) -> bool {
        self.is_terminal
    }

    /// Columns and rows.
    pub(super) fn size() -> (usize, usize) {
        match tcgetwinsize(stdout()) {
            Ok(size) if size.ws_col > 0 && size.ws_row > 0 => {
                (size.ws_col.into(), size.ws_row.into())
            }
            _ => (DEFAULT_COLUMNS, DEFAULT_ROWS),
        }
    }

    /// Draws a frame, clipped to the terminal.
    pub(super) fn draw(&mut self, lines: &[String]) -> io::Result<()> {
        let mut frame = String::new();
        if self.is_terminal {
            let (columns, rows) = Self::size();
            frame += CURSOR_HOME; // overwrite instead of clearing, to avoid flicker
            for (number, line) in lines.iter().take(rows).enumerate() {
                frame += if number == 0 { "" } else { "\r\n" };
                frame += &clip(line, columns);
                frame += CLEAR_TO_END_OF_LINE;
            }
            frame += CLEAR_TO_END_OF_SCREEN;
        } else {
            frame += if self.has_drawn { "\n" } else { "" };
            for line in lines {
                frame += line;
                frame += "\n";
            }
        }

        self.has_drawn = true;
        let mut out = stdout().lock();
        out.write_all(frame.as_bytes())?;
        out.flush()
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        if self.is_terminal {
            // Show the cursor and leave the alternate screen.
            write("\x1b[?25h\x1b[?1049l");
        }
        if let Some(saved) = &self.saved_settings {
            // Flushing discards pending key presses, which were not meant for the shell.
            let _ = tcsetattr(stdin(), OptionalActions::Flush, saved);
        }
    }
}

fn write(text: &str) {
    let mut out = stdout().lock();
    let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush()); // best effort
}

/// Turns off echo and line buffering, and Ctrl-Z, which would leave the shell on the alternate
/// screen.
fn capture_keyboard() -> Option<Termios> {
    let saved = tcgetattr(stdin()).ok()?;

    let mut settings = saved.clone();
    settings.local_modes -= LocalModes::ECHO | LocalModes::ICANON;
    settings.special_codes[SpecialCodeIndex::VSUSP] = 0;
    // A read waits for one byte, without a timeout.
    settings.special_codes[SpecialCodeIndex::VMIN] = 1;
    settings.special_codes[SpecialCodeIndex::VTIME] = 0;

    tcsetattr(stdin(), OptionalActions::Now, &settings).ok()?;
    Some(saved)
}

/// Clips a line to `columns`, keeping all its colour codes.
pub(super) fn clip(line: &str, columns: usize) -> String {
    let mut clipped = String::with_capacity(line.len());
    let mut width = 0;
    let mut is_in_colour_code = false;

    for c in line.chars() {
        if c == '\x1b' {
            is_in_colour_code = true;
        }

        if is_in_colour_code {
            clipped.push(c);
            is_in_colour_code = c != 'm'; // the last character of a code
        } else {
            width += format::columns(c);
            if width <= columns {
                clipped.push(c);
            }
        }
    }

    clipped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_cut_where_the_terminal_ends_and_keeps_its_colours() {
        assert_eq!(clip("abcdef", 4), "abcd");
        assert_eq!(clip("\x1b[31mabcdef\x1b[0m", 4), "\x1b[31mabcd\x1b[0m");
        assert_eq!(clip("äöü", 2), "äö");
        assert_eq!(clip("名前a", 3), "名");
        assert_eq!(clip("ab", 80), "ab");
    }
}
