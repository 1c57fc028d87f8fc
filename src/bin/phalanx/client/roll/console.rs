//! Shows a roll's steps. A terminal gets a status line that is updated in place. Other output gets
//! a line or a JSON object for each step.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, IsTerminal as _, Read as _, Write as _, stderr, stdout},
    process::{self, Stdio},
    time::Duration,
};

use phalanx_node::util::files;
use serde_json::json;

use super::{
    muted_terminal::MutedTerminal,
    steps::{FinishedStep, Roll},
    turn::{Stage, Turn},
};
use crate::client::{
    format::sanitize,
    protocol::RollStep,
    screen::{Screen, clip},
};

const CLEAR_LINE: &str = "\r\x1b[K";
/// The interval at which a roll without a terminal reports what a long step waits for.
const WAIT_LOG_INTERVAL: Duration = Duration::from_secs(20);

/// The output of a roll. A write that fails is ignored: the loss of its reader must not end a roll
/// with a backend half deployed.
pub(super) struct Console {
    json: bool,
    terminal: Option<Terminal>,
    /// The time of the last line on what the roll waits for.
    wait_logged_at: Duration,
}

struct Terminal {
    /// The commands write into a file, from which their output is shown above the status. With a
    /// pipe, the commands and the daemons that they start would get SIGPIPE once the roll has
    /// ended.
    output: File,
    output_reader: File,
    /// The finished steps of the current turns.
    finished_steps: BTreeMap<usize, Vec<FinishedStep>>,
    status: String,
    /// Set once a command has left a line unfinished, as a prompt does.
    muted: Option<MutedTerminal>,
}

impl Console {
    pub(super) fn open(json: bool) -> Self {
        let is_terminal = !json && Screen::is_usable() && stderr().is_terminal();
        let terminal = if is_terminal {
            Terminal::open().ok()
        } else {
            None
        };

        Self {
            json,
            terminal,
            wait_logged_at: Duration::ZERO,
        }
    }

    /// The destination for one stream of a command.
    pub(super) fn command_output(&self) -> io::Result<Stdio> {
        match &self.terminal {
            Some(terminal) => terminal.output.try_clone().map(Stdio::from),
            None => Ok(stderr().into()),
        }
    }

    /// Shows what the roll waits for before its first turn.
    pub(super) fn show_wait(&mut self, reason: &str, elapsed: Duration) {
        let status = format!("waiting for {} s: {reason}", elapsed.as_secs());
        if let Some(terminal) = &mut self.terminal {
            terminal.set_status(&status);
        } else if elapsed >= self.wait_logged_at + WAIT_LOG_INTERVAL {
            self.log_wait(&status, elapsed);
        }
    }

    pub(super) fn warn(&mut self, text: &str) {
        if let Some(terminal) = &mut self.terminal {
            terminal.show_output();
            terminal.set_status("");
        }
        let _ = writeln!(stderr(), "warning: {}", sanitize(text));
    }

    /// Takes the finished steps out of the roll, and shows them with its current steps.
    pub(super) fn show(&mut self, roll: &mut Roll, now: Duration) {
        let finished = std::mem::take(&mut roll.finished);
        if let Some(terminal) = &mut self.terminal {
            terminal.show(roll, finished, now);
            return;
        }

        for step in finished {
            let line = if self.json {
                step_as_json(roll, &step)
            } else {
                step_lines(roll, step.turn, &[step])
            };
            let _ = writeln!(stdout(), "{line}");
        }

        let is_long = |turn: &Turn| turn.is_active() && turn.time_in_step(now) >= WAIT_LOG_INTERVAL;
        let is_log_due = now >= self.wait_logged_at + WAIT_LOG_INTERVAL;
        if is_log_due && roll.turns.iter().any(is_long) {
            self.log_wait(&status(roll, now), now);
        }
    }

    /// Writes to standard error, because programs read each line of standard output as a finished
    /// step.
    fn log_wait(&mut self, status: &str, now: Duration) {
        self.wait_logged_at = now;
        let _ = writeln!(stderr(), "{}", sanitize(status));
    }
}

impl Terminal {
    fn open() -> io::Result<Self> {
        let path = std::env::temp_dir().join(format!("phalanx-roll-{}", process::id()));
        let owner_only = 0o600;
        let output = files::create_new(&path, owner_only)?;

        // The file is removed even if it cannot be opened for reading.
        let opened = files::open(&path);
        files::remove(&path)?;
        let output_reader = opened?;

        Ok(Self {
            output,
            output_reader,
            finished_steps: BTreeMap::new(),
            status: String::new(),
            muted: None,
        })
    }

    fn show(&mut self, roll: &Roll, finished: Vec<FinishedStep>, now: Duration) {
        self.show_output();

        for step in finished {
            self.finished_steps.entry(step.turn).or_default().push(step);
        }

        // A turn's steps are printed on one line, once the turn has ended.
        for (index, steps) in std::mem::take(&mut self.finished_steps) {
            if roll.turns[index].is_active() {
                self.finished_steps.insert(index, steps);
            } else {
                self.set_status("");
                let _ = writeln!(stdout(), "{}", step_lines(roll, index, &steps));
            }
        }

        self.set_status(&status(roll, now));
    }

    fn show_output(&mut self) {
        let mut output = Vec::new();
        let _ = self.output_reader.read_to_end(&mut output);
        if output.is_empty() {
            return;
        }

        if !output.ends_with(b"\n") {
            output.push(b'\n'); // the status would erase an unfinished line
            if self.muted.is_none() {
                self.muted = MutedTerminal::mute();
            }
        }

        self.set_status("");
        let _ = stderr().write_all(&output);
    }

    fn set_status(&mut self, status: &str) {
        let (columns, _) = Screen::size();
        // Some terminals wrap a line that fills the last column.
        let status = clip(&sanitize(status), columns.saturating_sub(1));
        if status != self.status {
            let _ = write!(stderr(), "{CLEAR_LINE}{status}");
            self.status = status;
        }
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        self.set_status("");
    }
}

/// The current steps of all turns.
fn status(roll: &Roll, now: Duration) -> String {
    let mut parts = Vec::new();
    for (index, turn) in roll.turns.iter().enumerate() {
        if turn.is_active() {
            let label = turn_label(roll, index);
            let step = describe_current_step(turn, now);
            parts.push(format!("{label}: {step}"));
        }
    }
    parts.join(" | ")
}

fn turn_label(roll: &Roll, index: usize) -> String {
    let backend = &roll.turns[index].backend;
    format!("{backend} ({} of {})", index + 1, roll.turns.len())
}

/// The line with some steps of a turn, and their remarks below it.
fn step_lines(roll: &Roll, index: usize, steps: &[FinishedStep]) -> String {
    let texts: Vec<_> = steps.iter().map(|step| step.text.as_str()).collect();
    let line = format!("{}: {}", turn_label(roll, index), texts.join(", "));

    let mut lines = vec![sanitize(&line)];
    for remark in steps.iter().flat_map(|step| &step.remarks) {
        lines.push(format!("  {}", sanitize(remark)));
    }
    lines.join("\n")
}

fn step_as_json(roll: &Roll, step: &FinishedStep) -> String {
    let object = json!({
        "backend": roll.turns[step.turn].backend,
        "number": step.turn + 1,
        "total": roll.turns.len(),
        "step": step.name,
        "took": u64::try_from(step.elapsed.as_millis()).unwrap_or(u64::MAX),
        "message": step.text,
        "notes": step.remarks,
    });
    object.to_string()
}

/// The current step of a turn, with its time.
fn describe_current_step(turn: &Turn, now: Duration) -> String {
    let step = match turn.stage {
        Stage::Requesting(RollStep::Room) => "waiting for room",
        Stage::Requesting(RollStep::Drain | RollStep::Drained) => "draining",
        Stage::Run => "running",
        Stage::Ready => "waiting until ready",
        Stage::Steady | Stage::Requesting(RollStep::Review) => "checking it under traffic",
        Stage::Recheck => "checking the earlier backends",
        Stage::Redrain => "draining it again",
        _ => "returning",
    };

    let blocker = if turn.blocker.is_empty() {
        String::new()
    } else {
        format!(" ({})", turn.blocker)
    };
    format!("{step}, {} s{blocker}", turn.time_in_step(now).as_secs())
}
