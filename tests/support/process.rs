//! Child processes that end with their test, and this test program as a child of itself.

use std::{
    env,
    process::{Child, Command, Output, Stdio},
};

use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines, Stdin},
    process::{ChildStdin, ChildStdout},
};

use super::wait::{LIMIT, until};

/// The prefix that distinguishes a worker's lines from those of the test runner.
const MARK: &str = "worker ";

/// A child process, killed when dropped.
pub(crate) struct Process(pub(crate) Child);

/// The exit code and the output of a process.
pub(crate) struct Outcome {
    pub(crate) code: Option<i32>,
    pub(crate) out: String,
    pub(crate) err: String,
}

/// A child that answers each line on its input with a line on its output. It ends when its input is
/// closed.
pub(crate) struct Worker {
    child: tokio::process::Child,
    stdin: ChildStdin,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Process {
    #[track_caller]
    pub(crate) fn spawn(command: &mut Command) -> Self {
        Self(
            command
                .spawn()
                .unwrap_or_else(|error| panic!("{command:?}: {error}")),
        )
    }

    pub(crate) fn id(&self) -> u32 {
        self.0.id()
    }

    pub(crate) fn has_ended(&mut self) -> bool {
        self.0.try_wait().unwrap().is_some()
    }

    /// Sends a signal, such as `TERM`.
    pub(crate) fn signal(&self, name: &str) {
        let sent = Command::new("kill")
            .arg(format!("-{name}"))
            .arg(self.id().to_string())
            .status();
        assert!(sent.unwrap().success());
    }

    pub(crate) fn kill(&mut self) {
        let _ = self.0.kill(); // it may have ended
        let _ = self.0.wait();
    }

    /// Waits for the exit code.
    pub(crate) async fn ended(&mut self) -> Option<i32> {
        until("the process ends", || self.has_ended()).await;
        self.0.wait().unwrap().code()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

pub(crate) fn outcome(output: &Output) -> Outcome {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    Outcome {
        code: output.status.code(),
        out: text(&output.stdout),
        err: text(&output.stderr),
    }
}

/// Keeps the variables of the tests, such as `PHALANX_ALL_CASES`, from a node. It would take them
/// for settings.
pub(crate) fn without_settings(command: &mut Command) -> &mut Command {
    for (name, _) in env::vars_os() {
        if name.to_string_lossy().starts_with("PHALANX_") {
            command.env_remove(name);
        }
    }
    command
}

/// Raises the soft limit of open files to Linux's usual 1,024. The nodes of eight tests come close
/// to the 256 of macOS.
#[cfg(unix)]
pub(crate) fn allow_open_files() {
    use rustix::process::{Resource, getrlimit, setrlimit};

    const WANTED: u64 = 1_024;
    let mut limit = getrlimit(Resource::Nofile);
    let allowed = limit.maximum.map_or(WANTED, |maximum| maximum.min(WANTED));
    if limit.current.is_some_and(|current| current < allowed) {
        limit.current = Some(allowed);
        setrlimit(Resource::Nofile, limit).unwrap();
    }
}

/// The command that runs one test of this program in a process of its own.
pub(crate) fn alone(test: &str) -> Command {
    alone_in(Command::new(env::current_exe().unwrap()), test)
}

/// Like `alone`, through a command whose last argument is this program.
pub(crate) fn alone_in(mut command: Command, test: &str) -> Command {
    without_settings(&mut command).args(["--exact", test, "--include-ignored", "--nocapture"]);
    command
}

impl Worker {
    pub(crate) fn start(command: Command) -> Self {
        let mut command = tokio::process::Command::from(command);
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let stdin = child.stdin.take().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        Self {
            child,
            stdin,
            lines,
        }
    }

    pub(crate) fn id(&self) -> u32 {
        self.child.id().unwrap()
    }

    /// Reads the worker's next line.
    pub(crate) async fn line(&mut self) -> String {
        let next = async {
            loop {
                let line = self
                    .lines
                    .next_line()
                    .await
                    .unwrap()
                    .expect("the worker has died");
                // The test runner writes on the same line before the worker.
                if let Some((_, said)) = line.split_once(MARK) {
                    return said.to_owned();
                }
            }
        };
        tokio::time::timeout(LIMIT, next)
            .await
            .expect("the worker says nothing")
    }

    pub(crate) async fn ask(&mut self, question: &str) -> String {
        self.stdin
            .write_all(format!("{question}\n").as_bytes())
            .await
            .unwrap();
        self.line().await
    }

    /// Kills the worker, as a power cut would.
    pub(crate) async fn kill(mut self) {
        self.child.kill().await.unwrap();
    }
}

/// Writes a worker's answer.
pub(crate) fn say(what: &str) {
    println!("{MARK}{what}");
}

/// A worker's input.
pub(crate) fn questions() -> Lines<BufReader<Stdin>> {
    BufReader::new(tokio::io::stdin()).lines()
}
