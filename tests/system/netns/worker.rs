//! Processes on the hosts: this test binary once more, each in a role, driven by lines on its input and read by lines on its
//! output. One whose test has ended finds its input closed, and ends.

use std::{
    io,
    process::Stdio,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines, Stdin},
    process::{Child, ChildStdin, ChildStdout, Command},
};

use tracing_subscriber::{
    EnvFilter, Layer as _, filter::LevelFilter, layer::SubscriberExt as _, util::SubscriberInitExt as _,
};

use crate::{net::Host, node, relay};

/// Says which role a process has, and what it needs to know for it. Not `PHALANX_…`, or it would be a setting.
const ROLE: &str = "NETNS_ROLE";
/// The prefix that distinguishes our lines from the test harness's.
const MARK: &str = "worker ";
/// For an answer, on a machine that may have more to do.
const PATIENCE: Duration = Duration::from_secs(60);

pub(crate) struct Worker {
    child: Child,
    stdin: ChildStdin,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Worker {
    /// Starts a process in a role, which is a word, a space, and what it needs to know.
    pub(crate) fn start(host: &Host, role: &str) -> Self {
        let log = if std::env::var_os("NETNS_LOG").is_some() { Stdio::inherit() } else { Stdio::null() };
        let mut child = Command::from(host.command(std::env::current_exe().unwrap()))
            .args(["--exact", "worker::harness_a_process_in_its_role", "--nocapture"])
            .env(ROLE, role)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log)
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let stdin = child.stdin.take().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        Self { child, stdin, lines }
    }

    /// The next thing it says.
    pub(crate) async fn line(&mut self) -> String {
        let next = async {
            loop {
                let line = self.lines.next_line().await.unwrap().expect("the process has died");
                // The harness of the tests writes on the same line before ours.
                if let Some((_, ours)) = line.split_once(MARK) {
                    return ours.to_owned();
                }
            }
        };
        tokio::time::timeout(PATIENCE, next).await.expect("the process says nothing")
    }

    pub(crate) async fn ask(&mut self, question: &str) -> String {
        self.stdin.write_all(format!("{question}\n").as_bytes()).await.unwrap();
        self.line().await
    }

    /// Kills it, as a power cut would.
    pub(crate) async fn kill(mut self) {
        self.child.kill().await.unwrap();
    }
}

pub(crate) fn say(what: &str) {
    println!("{MARK}{what}");
}

pub(crate) fn questions() -> Lines<BufReader<Stdin>> {
    BufReader::new(tokio::io::stdin()).lines()
}

/// The warnings that this process has logged.
static WARNED: Mutex<Vec<u8>> = Mutex::new(Vec::new());

struct Warned;

impl io::Write for Warned {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        WARNED.lock().unwrap_or_else(PoisonError::into_inner).extend(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(crate) fn warnings() -> Vec<String> {
    let warned = WARNED.lock().unwrap_or_else(PoisonError::into_inner);
    String::from_utf8_lossy(&warned).lines().map(str::to_owned).collect()
}

#[tokio::test]
async fn harness_a_process_in_its_role() {
    let Ok(role) = std::env::var(ROLE) else { return };
    let logged = std::env::var("NETNS_LOG").ok().map(|filter| {
        tracing_subscriber::fmt::layer().with_writer(io::stderr).with_filter(EnvFilter::new(filter))
    });
    let warned = tracing_subscriber::fmt::layer().with_ansi(false).with_writer(|| Warned);
    tracing_subscriber::registry().with(logged).with(warned.with_filter(LevelFilter::WARN)).init();
    match role.split_once(' ').unwrap() {
        ("node", config) => node::serve(config.as_ref()).await,
        ("doctor", config) => say(&phalanx::Diagnosis::of_file(config).warnings.join("; ")),
        #[cfg(feature = "srv")]
        ("name-server", seed) => crate::name_server::serve(seed.parse().unwrap()).await,
        ("relay", nodes) => relay::serve(nodes).await,
        _ => panic!("{role} is no role"),
    }
}
