//! A command's result as text or JSON, and its exit code.

use std::{
    fmt::Display,
    io::{self, Write, stdout},
    path::Path,
    process::ExitCode,
};
#[cfg(feature = "agent")]
use std::{sync::mpsc::sync_channel, thread, time::Duration};

use phalanx::Error;
use serde_json::{Map, Value, json};

pub(crate) use crate::utc::utc;

const EXIT_SUCCESS: u8 = 0;
/// Exit code of a negative answer, such as "not found".
const EXIT_NEGATIVE: u8 = 1;
/// Exit code of wrong arguments, which is also clap's.
pub(crate) const EXIT_USAGE: u8 = 2;
const EXIT_FAILED: u8 = 3;
/// Exit code if no agent answers.
#[cfg(feature = "agent")]
const EXIT_NO_AGENT: u8 = 4;
/// Exit code of a roll that has left a backend out of use.
#[cfg(feature = "agent")]
const EXIT_BACKEND_OUT_OF_USE: u8 = 5;

/// The output of a command that ran to its end.
pub(crate) struct Report {
    /// The first line says what was done.
    lines: Vec<String>,
    /// The commands to run next, or the steps to take by hand.
    next_steps: Vec<String>,
    fields: Map<String, Value>,
    warning: Option<String>,
    /// The only text for standard output, if any. The lines then go to standard error.
    payload: Option<String>,
    is_negative: bool,
    /// Standard output stays empty, because a script would take any text there for a value.
    has_no_output: bool,
}

impl Report {
    pub(crate) fn new(summary: impl Into<String>) -> Self {
        let lines = vec![summary.into()];
        Self {
            lines,
            next_steps: Vec::new(),
            fields: Map::new(),
            warning: None,
            payload: None,
            is_negative: false,
            has_no_output: false,
        }
    }

    pub(crate) fn line(mut self, line: impl Into<String>) -> Self {
        self.lines.push(line.into());
        self
    }

    pub(crate) fn lines(mut self, lines: impl IntoIterator<Item = String>) -> Self {
        self.lines.extend(lines);
        self
    }

    pub(crate) fn next(mut self, command: impl Into<String>) -> Self {
        self.next_steps.push(command.into());
        self
    }

    /// Adds a JSON field. Field names are stable across versions.
    pub(crate) fn field(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.fields.insert(name.to_owned(), value.into());
        self
    }

    /// Adds all fields of an answer.
    #[cfg(feature = "agent")]
    pub(crate) fn fields(mut self, answer: &impl serde::Serialize) -> Self {
        if let Value::Object(fields) = json!(answer) {
            self.fields.extend(fields);
        }
        self
    }

    /// Sets a warning, unless one is already set. The warning goes to standard error, so that
    /// scripts read the same output with and without it.
    pub(crate) fn warning(mut self, warning: Option<String>) -> Self {
        self.warning = self.warning.or(warning);
        self
    }

    pub(crate) fn next_if(self, applies: bool, next: &str) -> Self {
        if applies { self.next(next) } else { self }
    }

    /// Sets the command's payload, so that redirecting the output yields a file with nothing else.
    pub(crate) fn payload(mut self, payload: String) -> Self {
        self.payload = Some(payload);
        self
    }

    /// Sends the lines to standard error.
    #[cfg(feature = "agent")]
    pub(crate) fn without_output(mut self) -> Self {
        self.has_no_output = true;
        self
    }

    /// Adds this command's `--socket` to each suggested command, before any remark that follows it.
    #[cfg(feature = "agent")]
    pub(crate) fn with_socket(mut self, socket: Option<&Path>) -> Self {
        let Some(socket) = socket else { return self };

        for next in &mut self.next_steps {
            if !next.starts_with("phalanx ") {
                continue;
            }

            let remark_prefixes = ["   (", ", or connect", ", and connect"];
            let remark_offset = remark_prefixes.iter().find_map(|prefix| next.rfind(prefix));
            let option = format!(" --socket {}", shell_quoted(socket));
            next.insert_str(remark_offset.unwrap_or(next.len()), &option);
        }

        self
    }

    /// Marks the answer as negative (exit code 1).
    pub(crate) fn negative(mut self) -> Self {
        self.is_negative = true;
        self
    }

    #[cfg(feature = "agent")]
    pub(crate) const fn is_negative(&self) -> bool {
        self.is_negative
    }

    /// The text output, without the next steps.
    #[cfg(feature = "agent")]
    pub(crate) fn text(&self) -> &[String] {
        &self.lines
    }

    pub(crate) fn into_json(self, command: &str) -> Value {
        let mut object = self.fields;
        object.insert("command".into(), command.into());
        object.insert("ok".into(), (!self.is_negative).into());
        object.insert("message".into(), self.lines[0].clone().into());
        object.insert("next".into(), self.next_steps.into());
        if let Some(warning) = self.warning {
            object.insert("warning".into(), warning.into());
        }
        object.into()
    }

    pub(crate) fn print(mut self, command: &str, json: bool) -> ExitCode {
        let code = if self.is_negative {
            EXIT_NEGATIVE
        } else {
            EXIT_SUCCESS
        };
        if let Some(warning) = &self.warning {
            let _ = writeln!(io::stderr(), "warning: {warning}"); // nowhere else to report it
        }

        let text = if json {
            self.into_json(command).to_string()
        } else if let Some(payload) = self.payload.take() {
            // A failed write is ignored, because only the payload matters.
            let _ = writeln!(io::stderr(), "{}", self.into_text());
            payload
        } else if self.has_no_output {
            // A failed write is ignored, because the exit code carries the result.
            let _ = writeln!(io::stderr(), "{}", self.into_text());
            return ExitCode::from(code);
        } else {
            self.into_text()
        };

        let written = writeln!(stdout(), "{text}");
        if let Err(failure) = has_reader(written) {
            // Standard output may hold part of an object, so no other one is written.
            let as_json = false;
            return failure.print(command, as_json);
        }

        ExitCode::from(code)
    }

    fn into_text(self) -> String {
        let mut text = self.lines.join("\n");
        for (index, next) in self.next_steps.iter().enumerate() {
            text += if index == 0 { "\nnext: " } else { "\n      " };
            text += next;
        }
        text
    }
}

/// A command that failed.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Failure {
    message: String,
    code: u8,
    /// The command that continues from where this one has stopped.
    next: Option<String>,
    fields: Map<String, Value>,
}

impl Failure {
    pub(crate) fn new(error: impl Display) -> Self {
        Self {
            message: error.to_string(),
            code: EXIT_FAILED,
            next: None,
            fields: Map::new(),
        }
    }

    /// A negative answer (exit code 1).
    #[cfg(feature = "agent")]
    pub(crate) fn negative(error: impl Display) -> Self {
        Self {
            code: EXIT_NEGATIVE,
            ..Self::new(error)
        }
    }

    /// Wrong arguments (exit code 2, like clap's).
    #[cfg(feature = "agent")]
    pub(crate) fn usage(error: impl Display) -> Self {
        Self {
            code: EXIT_USAGE,
            ..Self::new(error)
        }
    }

    /// No agent answers (exit code 4).
    #[cfg(feature = "agent")]
    pub(crate) fn no_agent(error: impl Display) -> Self {
        Self {
            code: EXIT_NO_AGENT,
            ..Self::new(error)
        }
    }

    pub(crate) fn print(self, command: &str, json: bool) -> ExitCode {
        let _ = writeln!(io::stderr(), "error: {}", self.message); // nowhere else to report it
        if let Some(next) = &self.next {
            let _ = writeln!(io::stderr(), "next: {next}");
        }

        if json {
            let next = Vec::from_iter(self.next);
            let mut object = json!({
                "command": command, "ok": false, "message": "failed", "error": self.message, "next": next,
            });
            for (name, value) in self.fields {
                object[name] = value;
            }
            let _ = writeln!(stdout(), "{object}"); // the exit code still reports the failure
        }

        ExitCode::from(self.code)
    }
}

#[cfg(feature = "agent")]
impl Failure {
    /// A roll has left a backend out of use (exit code 5).
    pub(crate) fn backend_out_of_use(error: impl Display) -> Self {
        Self {
            code: EXIT_BACKEND_OUT_OF_USE,
            ..Self::new(error)
        }
    }

    /// A failure with this one's exit code.
    pub(crate) fn with_message(&self, error: impl Display) -> Self {
        Self {
            code: self.code,
            ..Self::new(error)
        }
    }

    pub(crate) fn next(self, command: String) -> Self {
        Self {
            next: Some(command),
            ..self
        }
    }

    /// Adds the fields of a JSON object.
    pub(crate) fn fields(mut self, object: Value) -> Self {
        if let Value::Object(fields) = object {
            self.fields.extend(fields);
        }
        self
    }

    pub(crate) fn message(&self) -> &str {
        &self.message
    }

    pub(crate) const fn is_no_agent(&self) -> bool {
        self.code == EXIT_NO_AGENT
    }

    /// Prints the failure, but gives up after `timeout`, so that a full pipe cannot keep a service
    /// from exiting.
    pub(crate) fn print_within(self, timeout: Duration, command: &str, json: bool) -> ExitCode {
        let code = self.code;
        let (sender, receiver) = sync_channel(1);
        let failure = self.clone();
        let name = command.to_owned();
        let thread = thread::Builder::new().spawn(move || sender.send(failure.print(&name, json)));

        if thread.is_err() {
            return self.print(command, json);
        }

        let _ = receiver.recv_timeout(timeout); // the exit code still reports the failure
        ExitCode::from(code)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::new(error)
    }
}

/// Whether standard output still has a reader. A closed pipe is not an error, but a full disk is.
pub(crate) fn has_reader(written: io::Result<()>) -> Result<bool, Failure> {
    match written {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(Failure::new(format!(
            "standard output: it cannot be written ({error}); send it elsewhere; the command itself took effect"
        ))),
    }
}

/// Quotes a path for the shell.
pub(crate) fn shell_quoted(path: &Path) -> String {
    let text = path.to_string_lossy();
    shlex::try_quote(&text).unwrap_or_default().into() // no path has a NUL
}

/// ` --dir DIR`, or nothing for the default directory.
pub(crate) fn dir_option(dir: &Path) -> String {
    if dir == Path::new("ca") {
        String::new()
    } else {
        format!(" --dir {}", shell_quoted(dir))
    }
}
