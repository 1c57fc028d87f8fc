//! Runs a source's command. No message quotes the command, which may hold a password.

use std::{io, path::Path, process::Stdio};

use tokio::io::{AsyncRead, AsyncReadExt as _, copy, sink};

use crate::{agent::shell::ShellCommand, shown};

/// The longest output, in bytes: 400 for each backend of a full list.
const OUTPUT_MAX: u64 = 8 << 20;
/// The bytes of the standard error that are searched for a last line, and the characters of that line that are shown.
const ERRORS_MAX: u64 = 16 << 10;
const SHOWN_MAX: usize = 300;

/// Returns the output of a command that succeeds. Dropping the future ends the command.
pub(super) async fn run(line: &str, dir: &Path) -> Result<Vec<u8>, String> {
    let ran = async {
        let mut command = ShellCommand::start(line, dir, Stdio::piped(), Stdio::piped())?;
        let pipes = command.child.stdout.take().zip(command.child.stderr.take());
        let (out, err) = pipes.ok_or(io::ErrorKind::BrokenPipe)?;
        let (output, last_error) = tokio::try_join!(bounded(out), last_line(err))?;
        let status = command.wait().await?;
        if status.success() { Ok(output) } else { Err(io::Error::other(format!("{status}{last_error}"))) }
    };
    ran.await.map_err(|error| format!("the command failed: {error}"))
}

async fn bounded(pipe: impl AsyncRead + Unpin) -> io::Result<Vec<u8>> {
    let mut output = Vec::new();
    if pipe.take(OUTPUT_MAX + 1).read_to_end(&mut output).await? as u64 > OUTPUT_MAX {
        return Err(io::Error::other(format!("it prints more than {} MiB", OUTPUT_MAX >> 20)));
    }
    Ok(output)
}

/// The last line after a colon, or nothing.
async fn last_line(mut pipe: impl AsyncRead + Unpin) -> io::Result<String> {
    let mut said = Vec::new();
    (&mut pipe).take(ERRORS_MAX).read_to_end(&mut said).await?;
    copy(&mut pipe, &mut sink()).await?;
    let said = shown::whole(String::from_utf8_lossy(&said).into());
    Ok(said.trim().lines().next_back().map(|line| format!(": {line:.SHOWN_MAX$}")).unwrap_or_default())
}
