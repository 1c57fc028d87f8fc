//! Runs the shell commands of the agent's configuration and of a roll. No value from the cluster
//! enters their text.

use std::{
    env,
    fs::File,
    future::ready,
    io::{self, Read as _, Seek as _},
    os::unix::process::CommandExt as _,
    path::Path,
    process::{ExitCode, ExitStatus, Stdio},
    time::Duration,
};

use phalanx_node::util::files;
use rustix::process::{Pid, Signal, kill_process, kill_process_group, setsid};
use tokio::{
    process::{Child, Command},
    sync::watch,
    time::timeout,
};

use crate::display;

/// The time limit of a command that has no setting for it.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of bytes of a failed command's output that are logged.
const OUTPUT_LEN_MAX: u64 = 1_000;
/// The name under which this executable starts itself to run a command in a new session.
const NEW_SESSION_ARG0: &str = "phalanx (new session)";
const OWN_EXECUTABLE: &str = "/proc/self/exe";
/// The argument of `process_group` that makes the child the leader of a new group.
const NEW_PROCESS_GROUP: i32 = 0;
/// The exit code with which a shell reports that it cannot find a program.
const EXIT_NOT_FOUND: u8 = 127;

/// The reason why a command has no exit status.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ShellError {
    #[error("took longer than {} s", .0.as_secs())]
    TimedOut(Duration),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// A running command. Dropping it ends all its processes, unless the command has ended by itself.
pub(crate) struct ShellCommand {
    pub(crate) child: Child,
    has_ended: watch::Sender<bool>,
}

impl ShellCommand {
    pub(crate) fn start(
        command_line: &str,
        dir: &Path,
        stdout: Stdio,
        stderr: Stdio,
    ) -> io::Result<Self> {
        Self::start_with(command_line, dir, &[], stdout, stderr)
    }

    /// Starts a command with further variables in its environment.
    fn start_with(
        command_line: &str,
        dir: &Path,
        variables: &[(&str, &str)],
        stdout: Stdio,
        stderr: Stdio,
    ) -> io::Result<Self> {
        let mut command = Command::new("sh");
        command
            .args(["-c", command_line])
            .current_dir(Path::new(".").join(dir))
            .process_group(NEW_PROCESS_GROUP);
        Self::spawn(command, variables, stdout, stderr)
    }

    /// Starts a command that cannot open the terminal, so that it fails immediately if it has a
    /// prompt.
    ///
    /// A command that is only in a process group of its own would be stopped at its prompt. The
    /// answer, which may be a password, would then be echoed and left for the user's shell. Only a
    /// new process can begin a session without `unsafe`, so this executable starts itself: see
    /// [`exec_in_new_session_if_requested`].
    pub(crate) fn start_without_terminal(
        command_line: &str,
        variables: &[(&str, &str)],
        stdout: Stdio,
        stderr: Stdio,
    ) -> io::Result<Self> {
        if !has_terminal() {
            return Self::start_with(command_line, Path::new("."), variables, stdout, stderr);
        }

        // The link in `/proc` still leads to this executable after a deploy has replaced its file.
        let program = if Path::new(OWN_EXECUTABLE).exists() {
            OWN_EXECUTABLE.into()
        } else {
            env::current_exe()?
        };

        let mut command = Command::new(program);
        command.arg0(NEW_SESSION_ARG0).arg(command_line);
        Self::spawn(command, variables, stdout, stderr)
    }

    fn spawn(
        mut command: Command,
        variables: &[(&str, &str)],
        stdout: Stdio,
        stderr: Stdio,
    ) -> io::Result<Self> {
        command.envs(variables.iter().copied());
        command.env_remove(crate::ca::enrol::TOKEN_VARIABLE); // the command's output is logged
        command.env_remove("NOTIFY_SOCKET"); // a daemon would report its own state as the agent's
        command.stdin(Stdio::null()).stdout(stdout).stderr(stderr);

        let child = command.spawn()?;
        Ok(Self {
            child,
            has_ended: watch::Sender::new(false),
        })
    }

    /// A flag that `finish` sets when the shell has ended.
    pub(crate) fn subscribe_to_end(&self) -> watch::Receiver<bool> {
        self.has_ended.subscribe()
    }

    /// Awaits the command's end, and `reading`, which empties its pipes. The limit covers both. If
    /// the limit passes or `reading` fails while the command runs, all its processes are killed.
    pub(crate) async fn finish<T>(
        mut self,
        time_limit: Duration,
        reading: impl Future<Output = io::Result<T>>,
    ) -> Result<(ExitStatus, T), ShellError> {
        let joined = async { tokio::try_join!(reading, self.wait()) };
        let Ok(result) = timeout(time_limit, joined).await else {
            return Err(ShellError::TimedOut(time_limit));
        };

        let (output, status) = result?;
        Ok((status, output))
    }

    /// Awaits the end of a command without pipes, with the default timeout.
    async fn status(self) -> Result<ExitStatus, ShellError> {
        let nothing_to_read = ready(Ok(()));
        let (status, ()) = self.finish(DEFAULT_TIMEOUT, nothing_to_read).await?;
        Ok(status)
    }

    async fn wait(&mut self) -> io::Result<ExitStatus> {
        let status = self.child.wait().await;
        self.has_ended.send_replace(true);
        status
    }

    /// Sends a signal to all processes of the command, unless its end has been awaited.
    pub(crate) fn signal(&self, signal: Signal) {
        let raw_pid = self.child.id().and_then(|id| i32::try_from(id).ok());
        let Some(group) = raw_pid.and_then(Pid::from_raw) else {
            return;
        };

        if kill_process_group(group, signal).is_err() {
            // The command has not begun its session yet, or has just ended.
            let _ = kill_process(group, signal);
        }

        // A command that has tried to read the terminal is stopped, and would not act on the
        // signal.
        let _ = kill_process_group(group, Signal::CONT);
    }
}

impl Drop for ShellCommand {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
    }
}

/// Whether this process has a controlling terminal.
pub(crate) fn has_terminal() -> bool {
    File::open("/dev/tty").is_ok()
}

/// Begins a session and replaces this process with a command's shell, if this process was started
/// for that purpose. In that case it returns only on failure.
pub(crate) fn exec_in_new_session_if_requested() -> Result<(), ExitCode> {
    let mut arguments = env::args_os();
    let own_name = arguments.next();
    let is_requested = own_name.is_some_and(|name| name == NEW_SESSION_ARG0);
    if !is_requested {
        return Ok(());
    }

    let error = match setsid() {
        Ok(_) => std::process::Command::new("sh")
            .arg("-c")
            .args(arguments)
            .exec(),
        Err(error) => error.into(),
    };

    eprintln!(
        "error: sh cannot be run in a new session ({error}); check the PATH and this user's limits"
    );
    Err(ExitCode::from(EXIT_NOT_FOUND))
}

/// Checks a command's syntax, and that its first program exists. Runs none of it.
pub(crate) async fn check(command_line: &str) -> Result<(), String> {
    let Some(program) = command_line.split_whitespace().next() else {
        return Err("it is empty; give a shell command".into());
    };

    let has_valid_syntax = succeeds(r#"sh -n -c "$TEXT""#, command_line).await?;
    if !has_valid_syntax {
        return Err("the shell cannot read it; check its quotes and brackets".into());
    }

    // Only a plain word is looked up. Any other may be an assignment, or may be expanded.
    let is_plain = program
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "./_-".contains(c));
    if !is_plain {
        return Ok(());
    }

    let lookup = if program.contains('/') {
        r#"test -x "$TEXT""#
    } else {
        r#"command -v -- "$TEXT""#
    };
    let is_found = succeeds(lookup, program).await?;
    if !is_found {
        return Err(format!(
            "there is no program {}; check its name, its mode and the PATH",
            display::quoted(program)
        ));
    }

    Ok(())
}

/// Whether this process ignores SIGHUP, as under `nohup`. A shell inherits that.
pub(crate) async fn ignores_hangups() -> bool {
    succeeds("kill -HUP $$", "").await.unwrap_or_default()
}

/// Runs a command with `text` in the environment variable `$TEXT`, and returns whether it has
/// succeeded.
async fn succeeds(command_line: &str, text: &str) -> Result<bool, String> {
    let spawned = ShellCommand::start_with(
        command_line,
        Path::new("."),
        &[("TEXT", text)],
        Stdio::null(),
        Stdio::null(),
    );
    let status = match spawned {
        Ok(command) => command.status().await,
        Err(error) => Err(ShellError::Io(error)),
    };

    match status {
        Ok(status) => Ok(status.success()),
        Err(error) => Err(format!("sh cannot be run ({error})")),
    }
}

/// Runs a command in `dir`. Its output goes to the file `output`, not to a pipe: a daemon that it
/// starts would keep a pipe open, and get SIGPIPE once the agent has ended.
pub(crate) async fn run_into_file(
    command_line: &str,
    dir: &Path,
    output: &Path,
) -> Result<(), String> {
    let reason = match status_and_output(command_line, dir, output).await {
        Ok((status, _)) if status.success() => return Ok(()),
        Ok((status, text)) => format!("ended with {status}: {}", on_one_line(&text)),
        Err(error @ ShellError::TimedOut(_)) => error.to_string(),
        Err(ShellError::Io(error)) => format!("cannot be run: {error}"),
    };
    Err(format!("{command_line:?} {reason}"))
}

/// Joins the lines of a command's output, since a balancer's error is printed on one line.
fn on_one_line(output: &[u8]) -> String {
    let output = String::from_utf8_lossy(output).replace('\t', " ");
    let lines: Vec<_> = output
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty())
        .collect();
    lines.join("; ")
}

/// Runs a command into the file `output`, and returns its status and the beginning of that file.
async fn status_and_output(
    command_line: &str,
    dir: &Path,
    output: &Path,
) -> Result<(ExitStatus, Vec<u8>), ShellError> {
    let _ = files::remove(output); // an earlier daemon may still write there
    let owner_only = 0o600;
    let mut file = files::create_new(output, owner_only)?;

    let stdout = file.try_clone()?.into();
    let stderr = file.try_clone()?.into();
    let command = ShellCommand::start(command_line, dir, stdout, stderr)?;
    let status = command.status().await?;

    let mut text = Vec::new();
    file.rewind()?;
    file.take(OUTPUT_LEN_MAX).read_to_end(&mut text)?;
    Ok((status, text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_output_of_a_failed_command_is_quoted_on_one_line() {
        let dir = tempfile::tempdir().unwrap();
        let command_line = r"printf 'unknown\tdirective\r\n\n  test failed\n'; false";

        let result = run_into_file(command_line, dir.path(), &dir.path().join("output")).await;

        let error = result.unwrap_err();
        assert!(
            error.ends_with(": unknown directive; test failed"),
            "{error}"
        );
    }
}
