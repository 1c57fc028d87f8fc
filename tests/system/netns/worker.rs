//! The processes on the hosts. Each is this test program once more, in a role.

use std::{
    env, io,
    process::Stdio,
    sync::{Mutex, PoisonError},
};

use tracing_subscriber::{
    EnvFilter, Layer as _, filter::LevelFilter, layer::SubscriberExt as _,
    util::SubscriberInitExt as _,
};

use crate::{
    netns::{node, relay},
    support::{
        namespaces::Host,
        process::{Worker, alone_in, say},
    },
};

/// Says which role a process has, and what it needs to know for it. Not `PHALANX_…`, or it would be
/// a setting.
const ROLE: &str = "NETNS_ROLE";

impl Worker {
    /// Starts a process in a role, which is a word, a space, and what it needs to know.
    pub(crate) fn on(host: &Host, role: &str) -> Self {
        let log = if env::var_os("NETNS_LOG").is_some() {
            Stdio::inherit()
        } else {
            Stdio::null()
        };
        let test = "netns::worker::harness_a_process_in_its_role";
        let mut command = alone_in(host.command(env::current_exe().unwrap()), test);
        command.env(ROLE, role).stderr(log);
        Self::start(command)
    }
}

/// The warnings that this process has logged.
static WARNED: Mutex<Vec<u8>> = Mutex::new(Vec::new());

struct Warned;

impl io::Write for Warned {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        WARNED
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .extend(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(crate) fn warnings() -> Vec<String> {
    let warned = WARNED.lock().unwrap_or_else(PoisonError::into_inner);
    String::from_utf8_lossy(&warned)
        .lines()
        .map(str::to_owned)
        .collect()
}

#[tokio::test]
async fn harness_a_process_in_its_role() {
    let Ok(role) = env::var(ROLE) else { return };
    let logged = env::var("NETNS_LOG").ok().map(|filter| {
        tracing_subscriber::fmt::layer()
            .with_writer(io::stderr)
            .with_filter(EnvFilter::new(filter))
    });
    let warned = tracing_subscriber::fmt::layer()
        .with_ansi(false)
        .with_writer(|| Warned);
    tracing_subscriber::registry()
        .with(logged)
        .with(warned.with_filter(LevelFilter::WARN))
        .init();
    match role.split_once(' ').unwrap() {
        ("node", config) => node::serve(config.as_ref()).await,
        ("doctor", config) => say(&phalanx::Diagnosis::of_file(config).warnings.join("; ")),
        ("name-server", seed) => crate::netns::name_server::serve(seed.parse().unwrap()).await,
        ("relay", nodes) => relay::serve(nodes).await,
        _ => panic!("{role} is no role"),
    }
}
