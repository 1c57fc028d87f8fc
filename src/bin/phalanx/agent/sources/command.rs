//! Runs a source's command. No message quotes the command, which may hold a password.

use std::{io, path::Path, process::Stdio, time::Duration};

use tokio::{
    io::{AsyncRead, AsyncReadExt as _},
    sync::watch,
    time::sleep,
};

use crate::{
    display,
    shell::{ShellCommand, ShellError},
};

const KIB: usize = 1_024;
const MIB: usize = 1_024 * KIB;

/// The longest output, in bytes: 400 for each backend of a full list.
const OUTPUT_LEN_MAX: usize = 8 * MIB;
/// The number of bytes retained from the end of the standard error.
const STDERR_TAIL_LEN: usize = 16 * KIB;
/// The maximum number of characters that a message quotes from the last line.
const ERROR_LINE_LEN_MAX: usize = 300;
/// Once the command has exited, a pipe that stays silent for this timeout counts as closed. A child
/// in the background may keep it open, as the master of `ssh`'s `ControlPersist` does.
const PIPE_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the output of a command that succeeds within `timeout`. Dropping the future ends the
/// command.
pub(super) async fn run(
    command_line: &str,
    dir: &Path,
    timeout: Duration,
) -> Result<Vec<u8>, String> {
    match capture_output(command_line, dir, timeout).await {
        Ok(output) => Ok(output),
        Err(ShellError::TimedOut(_)) => Err(format!(
            "there was no answer within the timeout of {timeout:?}"
        )),
        Err(ShellError::Io(error)) => Err(format!("the command failed: {error}")),
    }
}

async fn capture_output(
    command_line: &str,
    dir: &Path,
    timeout: Duration,
) -> Result<Vec<u8>, ShellError> {
    let mut command = ShellCommand::start(command_line, dir, Stdio::piped(), Stdio::piped())?;
    let stdout = command.child.stdout.take();
    let stderr = command.child.stderr.take();
    let (Some(stdout), Some(stderr)) = (stdout, stderr) else {
        return Err(ShellError::Io(io::ErrorKind::BrokenPipe.into()));
    };

    let exited = command.subscribe_to_end();
    let reading = async {
        tokio::try_join!(
            read_bounded(stdout, &exited),
            read_error_suffix(stderr, &exited)
        )
    };
    let (status, captured) = command.finish(timeout, reading).await?;
    let (output, error_suffix) = captured;

    if !status.success() {
        let error = io::Error::other(format!("{status}{error_suffix}"));
        return Err(ShellError::Io(error));
    }
    Ok(output)
}

async fn read_bounded(
    mut pipe: impl AsyncRead + Unpin,
    exited: &watch::Receiver<bool>,
) -> io::Result<Vec<u8>> {
    let mut output = Vec::new();
    while output.len() <= OUTPUT_LEN_MAX {
        tokio::select! {
            biased;
            read = pipe.read_buf(&mut output) => {
                let len = read?;
                if len == 0 {
                    return Ok(output);
                }
            }
            () = idle_after_exit(exited) => return Ok(output),
        }
    }

    Err(io::Error::other(format!(
        "it prints more than {} MiB",
        OUTPUT_LEN_MAX / MIB
    )))
}

/// Returns the end of an error message: a colon and the last line, or an empty string. Does not
/// wait for a child that continues to write after the command has exited.
async fn read_error_suffix(
    mut pipe: impl AsyncRead + Unpin,
    exited: &watch::Receiver<bool>,
) -> io::Result<String> {
    let mut text = Vec::new();
    let reading = async {
        while pipe.read_buf(&mut text).await? > 0 {
            let excess = text.len().saturating_sub(STDERR_TAIL_LEN);
            text.drain(..excess);
        }
        io::Result::Ok(())
    };
    tokio::select! {
        biased;
        read = reading => read?,
        () = idle_after_exit(exited) => {}
    }

    let text = display::redacted(String::from_utf8_lossy(&text).into());
    let Some(line) = text.trim().lines().next_back() else {
        return Ok(String::new());
    };
    Ok(format!(": {line:.ERROR_LINE_LEN_MAX$}"))
}

async fn idle_after_exit(exited: &watch::Receiver<bool>) {
    let mut exited = exited.clone();
    let _ = exited.wait_for(|has_exited| *has_exited).await; // the sender outlives this future
    sleep(PIPE_IDLE_TIMEOUT).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_last_line_of_a_long_standard_error_is_quoted() {
        let retry_line = "trying again\n";
        let retry_count = 3 * STDERR_TAIL_LEN / retry_line.len(); // fills the tail three times
        let errors = format!("{}no such host\n", retry_line.repeat(retry_count));
        let (_running, exited) = watch::channel(false);

        let line = read_error_suffix(errors.as_bytes(), &exited).await.unwrap();
        assert_eq!(line, ": no such host");
    }
}
