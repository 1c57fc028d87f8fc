//! Runs the shell commands of the agent's configuration. No value from the cluster is passed to them.

use std::{
    fs::File,
    io::{self, Read as _, Seek as _},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
    process::{ExitStatus, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::{Child, Command};

const LIMIT: Duration = Duration::from_secs(30);
/// The bytes of a failed command's output that are logged.
const OUTPUT_MAX: u64 = 1_000;

/// A running command. Dropping it ends all its processes, unless the command has ended by itself.
pub(super) struct ShellCommand {
    pub(super) child: Child,
}

impl ShellCommand {
    pub(super) fn start(line: &str, dir: &Path, stdout: Stdio, stderr: Stdio) -> io::Result<Self> {
        let mut command = Command::new("sh");
        command.args(["-c", line]).current_dir(Path::new(".").join(dir));
        command.env_remove(crate::ca::enrol::VARIABLE); // the command's output is logged
        command.process_group(0).stdin(Stdio::null()).stdout(stdout).stderr(stderr);
        Ok(Self { child: command.spawn()? })
    }

    pub(super) async fn wait(mut self) -> io::Result<ExitStatus> {
        self.child.wait().await
    }
}

impl Drop for ShellCommand {
    fn drop(&mut self) {
        // A child whose end has been awaited has no id.
        if let Some(group) = self.child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)) {
            let _ = kill_process_group(group, Signal::KILL); // it may have just ended
        }
    }
}

/// Runs a command in `dir`. Its output goes to the file `output`, not to a pipe: a daemon that it starts would keep a pipe
/// open, and die of it when the agent ends.
pub(super) async fn run_into_file(line: &str, dir: &Path, output: &Path) -> Result<(), String> {
    let ran = async {
        let _ = std::fs::remove_file(output); // an earlier daemon may still write there
        let mut file = File::options().read(true).append(true).create_new(true).mode(0o600).open(output)?;
        let command = ShellCommand::start(line, dir, file.try_clone()?.into(), file.try_clone()?.into())?;
        let Ok(status) = tokio::time::timeout(LIMIT, command.wait()).await else {
            return Ok(Err(format!("took longer than {} s", LIMIT.as_secs())));
        };
        let status = status?;
        let mut said = Vec::new();
        file.rewind()?;
        file.take(OUTPUT_MAX).read_to_end(&mut said)?;
        let failure = || format!("ended with {status}: {}", String::from_utf8_lossy(&said).trim());
        io::Result::Ok(if status.success() { Ok(()) } else { Err(failure()) })
    };
    let ran = ran.await.unwrap_or_else(|error| Err(format!("cannot be run: {error}")));
    ran.map_err(|why| format!("{line:?} {why}"))
}
