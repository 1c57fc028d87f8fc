//! Runs a cluster for a benchmark, each node as a child process of the benchmark's own binary.
//! Nodes write continuously, take commands on standard input, and report their status as lines of
//! numbers.

use std::{
    collections::BTreeMap,
    fs,
    io::{BufRead as _, BufReader, Write as _},
    net::Ipv4Addr,
    path::PathBuf,
    process::{Child, ChildStdin, Command, Stdio},
    sync::{Arc, Mutex},
    time::{Duration, Instant, SystemTime},
};

use phalanx::{Cluster, ClusterEvent, Config, certs::Identity};

use crate::Fallible;

/// The state type that nodes write.
pub(crate) const OF: &str = "routes";
/// Interval between status reports.
const TELLS_EVERY: Duration = Duration::from_millis(50);

/// Microseconds since 1970, comparable between the processes of one machine.
pub(crate) fn wall_us() -> u64 {
    let since = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
}

// ---- a node

/// A node's write load.
#[derive(Clone, Copy)]
pub(crate) struct Writes {
    /// Interval between writes.
    pub(crate) every: Duration,
    /// Number of keys, used in turn.
    pub(crate) keys: u64,
}

/// The arguments of a child process that runs a node.
pub(crate) struct Role {
    dir: PathBuf,
    name: String,
    seed: String,
}

impl Role {
    pub(crate) fn new(dir: &str, name: &str, seed: &str) -> Self {
        Self {
            dir: dir.into(),
            name: name.into(),
            seed: seed.into(),
        }
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn config(&self) -> Config {
        let mut config = Config::default();
        config.enabled = true;
        config.bind_address = Ipv4Addr::LOCALHOST.into();
        config.bind_port = 0;
        config.seeds = (self.seed != "-")
            .then(|| self.seed.clone())
            .into_iter()
            .collect();
        config.tls.ca = Some(self.dir.join("ca.pem"));
        config.tls.cert = Some(self.dir.join("cert.pem"));
        config.tls.key = Some(self.dir.join("key.pem"));
        config
    }

    /// Runs the node until the benchmark ends or sends `leave`. It writes timestamps unless the
    /// last command is `rest`. `tell` gets the last command and the number of writes, and returns
    /// the status to report.
    pub(crate) fn serve(
        &self,
        config: Config,
        writes: Writes,
        hear: impl Fn(&ClusterEvent) + Send + Sync + 'static,
        tell: impl FnMut(&Cluster, &str, u64) -> Fallible<Vec<u64>>,
    ) -> Fallible<()> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        runtime.block_on(self.run(config, writes, hear, tell))
    }

    async fn run(
        &self,
        config: Config,
        writes: Writes,
        hear: impl Fn(&ClusterEvent) + Send + Sync + 'static,
        mut tell: impl FnMut(&Cluster, &str, u64) -> Fallible<Vec<u64>>,
    ) -> Fallible<()> {
        let cluster = Cluster::new(config)?;
        cluster.subscribe(hear);
        let started = cluster.start().await?.ok_or("it is enabled")?;
        println!("address {}", started.address);
        let order = Arc::new(Mutex::new(String::new()));
        let ordered = Arc::clone(&order);
        std::thread::spawn(move || {
            for line in std::io::stdin().lines().map_while(Result::ok) {
                ordered.lock().map_or_default(|mut order| *order = line);
            }
            std::process::exit(0); // the parent is gone
        });
        let (mut written, mut told) = (0_u64, Instant::now());
        loop {
            tokio::time::sleep(writes.every).await;
            let order = order.lock().map_or_default(|order| order.clone());
            if order == "leave" {
                return Ok(cluster.stop().await?);
            }
            if order != "rest" {
                cluster.broadcast(
                    OF,
                    format!("{}-{}", self.name, written % writes.keys),
                    &wall_us(),
                )?;
                written += 1;
            }
            if told.elapsed() >= TELLS_EVERY {
                told = Instant::now();
                let numbers: Vec<_> = tell(&cluster, &order, written)?
                    .iter()
                    .map(u64::to_string)
                    .collect();
                println!("{}", numbers.join(" "));
            }
        }
    }
}

// ---- the parent process

struct Process {
    child: Child,
    orders: ChildStdin,
    told: Arc<Mutex<Vec<u64>>>,
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

pub(crate) struct Fleet {
    /// Declared before `dir`, so that they end before their files are removed.
    processes: BTreeMap<String, Process>,
    dir: tempfile::TempDir,
}

impl Fleet {
    pub(crate) fn new() -> Fallible<Self> {
        Ok(Self {
            processes: BTreeMap::new(),
            dir: tempfile::tempdir()?,
        })
    }

    /// Starts a node with this seed (`-` for none), and returns its address.
    pub(crate) fn start(
        &mut self,
        identity: &Identity,
        name: &str,
        seed: &str,
    ) -> Fallible<String> {
        let dir = self.dir_of(name);
        fs::create_dir(&dir)?;
        identity.write_to(&dir)?;
        let mut child = Command::new(std::env::current_exe()?)
            .args([
                "flooded-node".as_ref(),
                dir.as_os_str(),
                name.as_ref(),
                seed.as_ref(),
            ])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let orders = child.stdin.take().ok_or("its input is a pipe")?;
        let mut lines = BufReader::new(child.stdout.take().ok_or("its output is a pipe")?).lines();
        let first = lines.next().ok_or("it ended at once")??;
        let address = first
            .strip_prefix("address ")
            .ok_or_else(|| format!("not an address: {first}"))?
            .to_owned();
        let told = Arc::new(Mutex::new(Vec::new()));
        let heard = Arc::clone(&told);
        std::thread::spawn(move || {
            for line in lines.map_while(Result::ok) {
                let numbers = line
                    .split(' ')
                    .filter_map(|number| number.parse().ok())
                    .collect();
                heard.lock().map_or_default(|mut told| *told = numbers);
            }
        });
        self.processes.insert(
            name.into(),
            Process {
                child,
                orders,
                told,
            },
        );
        Ok(address)
    }

    /// Where a node's files are.
    pub(crate) fn dir_of(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(crate) fn pid(&self, name: &str) -> u32 {
        self.processes[name].child.id()
    }

    /// A node's latest status; empty before its first report.
    pub(crate) fn told(&self, name: &str) -> Vec<u64> {
        self.processes[name]
            .told
            .lock()
            .map_or_default(|told| told.clone())
    }

    /// Waits for a condition, and returns the time taken.
    pub(crate) fn until(&self, what: &str, holds: impl Fn(&Self) -> bool) -> Fallible<Duration> {
        crate::until(what, || holds(self))
    }

    pub(crate) fn order(&mut self, order: &str) -> Fallible<()> {
        for process in self.processes.values_mut() {
            writeln!(process.orders, "{order}")?;
        }
        Ok(())
    }

    /// Makes a node leave, and waits for it to exit.
    pub(crate) fn dismiss(&mut self, name: &str) -> Fallible<()> {
        if let Some(mut process) = self.processes.remove(name) {
            writeln!(process.orders, "leave")?;
            process.child.wait()?;
        }
        Ok(())
    }
}
