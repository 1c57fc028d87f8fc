//! Runs the victim in a child process, so that its memory and CPU time can be measured apart from
//! the bad peer's.

use std::{net::SocketAddr, path::PathBuf, process::Stdio};

use phalanx::{Cluster, Config};

use crate::{
    abuse::world::{name, patient},
    support::{
        mint::Mint,
        nodes::started,
        process::{Worker, alone_in, questions, say},
        wait::{Wait, until},
    },
};

/// Names the directory of the child's configuration. Not `PHALANX_…`, or it would be one of its
/// settings.
const VARIABLE: &str = "ABUSE_VICTIM_DIR";
pub(crate) struct Victim {
    worker: Worker,
    _dir: tempfile::TempDir,
    pub(crate) mint: Mint,
    pub(crate) address: SocketAddr,
}

impl Victim {
    pub(crate) async fn start() -> Self {
        Self::start_in(std::process::Command::new).await
    }

    /// Like `start`, through a wrapper command.
    pub(crate) async fn start_in(command: impl FnOnce(PathBuf) -> std::process::Command) -> Self {
        let mint = Mint::new("ours");
        let dir = tempfile::tempdir().unwrap();
        let paths = mint.identity(&name("victim")).write_to(dir.path()).unwrap();
        let file = format!(
            "[cluster]\nenabled = true\nbind-address = \"127.0.0.1\"\nbind-port = 0\n\
             ping-interval-ms = 2000\nping-timeout-ms = 1500\n\
             [cluster.tls]\nca = {:?}\ncert = {:?}\nkey = {:?}\n",
            paths.ca.display().to_string(),
            paths.cert.display().to_string(),
            paths.key.display().to_string()
        );
        std::fs::write(dir.path().join("phalanx.toml"), file).unwrap();
        let test = "abuse::process::harness_a_victim_serves_in_a_process_of_its_own";
        let mut command = alone_in(command(std::env::current_exe().unwrap()), test);
        command.env(VARIABLE, dir.path()).stderr(Stdio::null());
        let mut worker = Worker::start(command);
        let address = worker.line().await.parse().unwrap();
        Self {
            worker,
            _dir: dir,
            mint,
            address,
        }
    }

    /// One of its counters, by the path in the statistics.
    pub(crate) async fn count(&mut self, pointer: &str) -> u64 {
        let stats: serde_json::Value =
            serde_json::from_str(&self.worker.ask("stats").await).unwrap();
        stats
            .pointer(pointer)
            .and_then(serde_json::Value::as_u64)
            .unwrap_or(0)
    }

    /// Makes the process `exec` itself. Returns its new address.
    pub(crate) async fn run_again(&mut self) -> SocketAddr {
        self.worker.ask("again").await.parse().unwrap()
    }

    fn file(&self, name: &str) -> String {
        std::fs::read_to_string(format!("/proc/{}/{name}", self.worker.id())).unwrap()
    }

    /// Resident memory in bytes, without the pages of the program's file, which the system maps and
    /// drops at will.
    pub(crate) fn memory(&self) -> u64 {
        let status = self.file("status");
        let line = status
            .lines()
            .find(|line| line.starts_with("RssAnon:"))
            .unwrap();
        let kibibytes: u64 = line.split_whitespace().nth(1).unwrap().parse().unwrap();
        kibibytes * 1_024
    }

    /// Processor time used, in hundredths of a second.
    pub(crate) fn ticks(&self) -> u64 {
        let stat = self.file("stat");
        let after = stat.rsplit_once(')').unwrap().1;
        let fields: Vec<&str> = after.split_whitespace().collect();
        fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap()
    }

    /// An honest node that joins it now.
    pub(crate) async fn join(&self, node: &str) -> Cluster {
        let mut config = patient(self.mint.identity(&name(node)), &[]);
        config.seeds = vec![self.address.to_string()];
        let honest = started(config).await;
        until("it meets the victim", || honest.cluster_size() >= 2).await;
        honest
    }

    /// Asserts that the victim serves and that its memory growth is within the limit.
    pub(crate) async fn is_unharmed(&mut self, before: u64, growth_max: u64) {
        let grown = self.memory().saturating_sub(before);
        assert!(
            grown < growth_max,
            "it has grown by {grown} bytes, from {before}"
        );
        let honest = self.join("good").await;
        honest.broadcast("proof", "x", &1).unwrap();
        let wait = Wait::begin();
        while self.count("/gossip/records_held").await == 0 {
            wait.pause("the write arrives").await;
        }
        honest.stop().await.unwrap();
    }
}

/// The child: a node that prints its address, and its counters on request.
async fn serve(dir: &std::path::Path) {
    let cluster = started(Config::load(dir.join("phalanx.toml")).unwrap()).await;
    say(&cluster.local_node().address.to_string());
    let mut asked = questions();
    while let Some(line) = asked.next_line().await.unwrap() {
        if line == "again" {
            let port = cluster.local_node().address.port().to_string();
            let mut command = std::process::Command::new(std::env::current_exe().unwrap());
            command
                .args(std::env::args_os().skip(1))
                .env("PHALANX_BIND_PORT", port);
            panic!("{}", std::os::unix::process::CommandExt::exec(&mut command));
        }
        say(&serde_json::to_string(&cluster.stats()).unwrap());
    }
}

#[tokio::test]
async fn harness_a_victim_serves_in_a_process_of_its_own() {
    if let Some(dir) = std::env::var_os(VARIABLE) {
        return serve(dir.as_ref()).await;
    }
    let mut victim = Victim::start().await;
    let before = victim.memory();
    assert!(before > 1 << 20, "that cannot be: {before}");
    victim.is_unharmed(before, 64 << 20).await;
    assert_eq!(victim.count("/net/accepted").await, 1);
}
