//! Runs a template's `check` and `command`. No value from the cluster is passed to them.

use std::{
    fs::File,
    io::{self, Read as _, Seek as _},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
    process::Stdio,
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::Command;

const LIMIT: Duration = Duration::from_secs(30);
/// The bytes of a failed command's output that are logged.
const OUTPUT_MAX: u64 = 1_000;

/// Ends a command's processes unless the command has ended by itself.
struct ProcessGroup(Option<Pid>);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            let _ = kill_process_group(group, Signal::KILL); // it may have just ended
        }
    }
}

/// Runs a command in `dir`. Its output goes to the file `output`, not to a pipe: a daemon that it starts would keep a pipe
/// open, and die of it when the agent ends.
pub(super) async fn run(command: &str, dir: &Path, output: &Path) -> Result<(), String> {
    let ran = async {
        let _ = std::fs::remove_file(output); // an earlier daemon may still write there
        let mut file = File::options().read(true).append(true).create_new(true).mode(0o600).open(output)?;
        let mut child = Command::new("sh");
        child
            .args(["-c", command])
            .env_remove(crate::ca::enrol::VARIABLE) // the command's output is logged
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(file.try_clone()?)
            .stderr(file.try_clone()?);
        if !dir.as_os_str().is_empty() {
            child.current_dir(dir);
        }
        let mut child = child.spawn()?;
        let mut group = ProcessGroup(child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)));
        let Ok(status) = tokio::time::timeout(LIMIT, child.wait()).await else {
            return Ok(Err(format!("took longer than {} s", LIMIT.as_secs())));
        };
        group.0 = None;
        let (status, mut said) = (status?, Vec::new());
        file.rewind().and_then(|()| file.take(OUTPUT_MAX).read_to_end(&mut said))?;
        let failure = || format!("ended with {status}: {}", String::from_utf8_lossy(&said).trim());
        io::Result::Ok(if status.success() { Ok(()) } else { Err(failure()) })
    };
    let ran = ran.await.unwrap_or_else(|error| Err(format!("cannot be run: {error}")));
    ran.map_err(|why| format!("{command:?} {why}"))
}
