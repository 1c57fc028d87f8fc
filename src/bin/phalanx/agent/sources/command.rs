//! Runs a source's command. No message quotes the command, which may hold a password.

use std::{io, path::Path, process::Stdio, time::Duration};

use tokio::{
    io::{AsyncRead, AsyncReadExt as _},
    sync::watch,
    time::sleep,
};

use crate::{
    shell::{ShellCommand, ShellError},
    shown,
};

/// The longest output, in bytes: 400 for each backend of a full list.
const OUTPUT_MAX: usize = 8 << 20;
/// The bytes that are kept of the end of the standard error, and the characters of its last line
/// that are shown.
const ERRORS_MAX: usize = 16 << 10;
const SHOWN_MAX: usize = 300;
/// Once the command has ended, a pipe that is silent for this long counts as closed. A child in the
/// background may keep it open, as the master of `ssh`'s `ControlPersist` does.
const QUIET: Duration = Duration::from_secs(1);

/// Returns the output of a command that succeeds within `limit`. Dropping the future ends the
/// command.
pub(super) async fn run(line: &str, dir: &Path, limit: Duration) -> Result<Vec<u8>, String> {
    match output_of(line, dir, limit).await {
        Ok(output) => Ok(output),
        Err(ShellError::TimedOut(_)) => Err(format!(
            "there was no answer within the timeout of {limit:?}"
        )),
        Err(ShellError::Io(error)) => Err(format!("the command failed: {error}")),
    }
}

async fn output_of(line: &str, dir: &Path, limit: Duration) -> Result<Vec<u8>, ShellError> {
    let mut command = ShellCommand::start(line, dir, Stdio::piped(), Stdio::piped())?;
    let pipes = command.child.stdout.take().zip(command.child.stderr.take());
    let Some((out, err)) = pipes else {
        return Err(ShellError::Io(io::ErrorKind::BrokenPipe.into()));
    };
    let ended = command.ended();
    let reading = async { tokio::try_join!(bounded(out, &ended), last_line(err, &ended)) };
    let (status, (output, last_error)) = command.finish(limit, reading).await?;
    if !status.success() {
        return Err(ShellError::Io(io::Error::other(format!(
            "{status}{last_error}"
        ))));
    }
    Ok(output)
}

async fn bounded(
    mut pipe: impl AsyncRead + Unpin,
    ended: &watch::Receiver<bool>,
) -> io::Result<Vec<u8>> {
    let mut output = Vec::new();
    while output.len() <= OUTPUT_MAX {
        tokio::select! {
            biased;
            read = pipe.read_buf(&mut output) => if read? == 0 { return Ok(output) },
            () = quiet_after_end(ended) => return Ok(output),
        }
    }
    Err(io::Error::other(format!(
        "it prints more than {} MiB",
        OUTPUT_MAX >> 20
    )))
}

/// The last line after a colon, or nothing. A child that goes on writing there after the command's
/// end is not waited for.
async fn last_line(
    mut pipe: impl AsyncRead + Unpin,
    ended: &watch::Receiver<bool>,
) -> io::Result<String> {
    let mut said = Vec::new();
    let reading = async {
        while pipe.read_buf(&mut said).await? > 0 {
            let surplus = said.len().saturating_sub(ERRORS_MAX);
            said.drain(..surplus);
        }
        io::Result::Ok(())
    };
    tokio::select! {
        biased;
        read = reading => read?,
        () = quiet_after_end(ended) => {}
    }
    let said = shown::whole(String::from_utf8_lossy(&said).into());
    Ok(said
        .trim()
        .lines()
        .next_back()
        .map(|line| format!(": {line:.SHOWN_MAX$}"))
        .unwrap_or_default())
}

async fn quiet_after_end(ended: &watch::Receiver<bool>) {
    let _ = ended.clone().wait_for(|ended| *ended).await; // the sender outlives this future
    sleep(QUIET).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_last_line_of_long_errors_is_shown() {
        let errors = format!("{}no such host\n", "trying again\n".repeat(ERRORS_MAX / 4));
        let (_running, ended) = watch::channel(false);
        assert_eq!(
            last_line(errors.as_bytes(), &ended).await.unwrap(),
            ": no such host"
        );
    }
}
