//! A secured cluster, end to end: certificates, separate processes, shared state, a crash, a
//! restart, a graceful leave, two intruders that are refused, and a host that enrols. At the end
//! the nodes send requests through a pool, and a backend is drained and shut down without a lost
//! request. The demo prints what it observes, and exits 0 only if every check passed.
//!
//! ```sh
//! cargo demo                                      # builds sooner, with little optimisation
//! cargo run --release --example secured_cluster
//! ```
//!
//! To write a program of your own, copy `examples/secured_node.rs`.
//!
//! Where to look: `node.rs` is a complete program around a [`phalanx::Cluster`], and `balancer.rs`
//! adds a [`phalanx::lb::pool::Pool`] to it. `certificates.rs` makes the authority, the identities
//! and the configuration files. `demo.rs`, `intruders.rs`, `enrolment.rs` and `traffic.rs` are the
//! demo's phases, and `backend.rs` is the server behind the pool. The rest (`fleet.rs`,
//! `messages.rs`, `report.rs`, `options.rs`) starts processes, reads their output and prints the
//! results.

mod backend;
mod balancer;
mod certificates;
mod demo;
mod enrolment;
mod fleet;
mod intruders;
mod messages;
mod node;
mod options;
mod report;
mod traffic;

use std::{
    fs, io,
    path::{Path, PathBuf},
    process::ExitCode,
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

use crate::{
    certificates::Certificates,
    demo::Demo,
    options::{FIRST_PORT, Task, USAGE},
    report::Report,
};

/// The time after which the demo is cancelled.
const DEMO_TIMEOUT: Duration = Duration::from_secs(56);
/// The time after which the process exits, even if it hangs.
const WATCHDOG_TIMEOUT: Duration = Duration::from_secs(59);

/// The exit code for a wrong command line.
const EXIT_USAGE: u8 = 2;
/// The exit code that shells report for Ctrl-C.
const EXIT_INTERRUPTED: u8 = 130;

/// An error that is only printed.
type BoxError = Box<dyn std::error::Error + Send + Sync>;

fn main() -> ExitCode {
    let task = match options::parse(std::env::args().skip(1)) {
        Ok(task) => task,
        Err(error) => {
            eprintln!("{error}\n\n{USAGE}");
            return ExitCode::from(EXIT_USAGE);
        }
    };

    let result = match task {
        Task::Help => {
            println!("{USAGE}");
            Ok(ExitCode::SUCCESS)
        }
        Task::Demo { nodes, certs } => run_demo(nodes, certs),
        Task::Node { config, control } => run_node(&config, control),
        Task::MakeCerts { dir, cluster, ids } => make_certificates(dir, &cluster, &ids),
    };

    result.unwrap_or_else(|error| {
        eprintln!("{error}");
        ExitCode::FAILURE
    })
}

fn run_node(config: &Path, is_child: bool) -> Result<ExitCode, BoxError> {
    let runtime = runtime()?;
    Ok(runtime.block_on(node::run(config, is_child)))
}

fn runtime() -> io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
}

/// Writes certificates and a configuration file for each node, for a cluster that is started by
/// hand.
fn make_certificates(dir: PathBuf, cluster: &str, ids: &[String]) -> Result<ExitCode, BoxError> {
    let certificates = Certificates::open(dir, cluster)?;
    let nodes: Vec<_> = ids.iter().cloned().zip(FIRST_PORT..).collect();
    let configs = certificates.make_nodes(&nodes)?;

    println!(
        "The authority of cluster {cluster:?} is in {}.",
        certificates.authority_dir().display()
    );
    println!(
        "Start each node in a terminal of its own, end it with Ctrl-C, and type `help` in one to write state:"
    );
    for config in configs.values() {
        println!(
            "  cargo run --release --example secured_cluster -- --node --config {}",
            config.display()
        );
    }

    Ok(ExitCode::SUCCESS)
}

fn run_demo(nodes: usize, certs: Option<PathBuf>) -> Result<ExitCode, BoxError> {
    // The temporary folder is removed when it is dropped, on every path out of this function.
    let (dir, temp_dir) = if let Some(dir) = certs {
        (dir, None)
    } else {
        let temp_dir = tempfile::tempdir()?;
        (temp_dir.path().to_path_buf(), Some(temp_dir))
    };
    let temp_path = temp_dir.as_ref().map(|dir| dir.path().to_path_buf());

    let keeps_files = temp_dir.is_none();
    let report = Report::new(nodes, &dir, keeps_files);
    let watchdog = spawn_watchdog(report.clone(), temp_path);

    let code = runtime()?.block_on(run_until_interrupted(&report, nodes, dir));

    drop(watchdog);
    Ok(code)
}

async fn run_until_interrupted(report: &Report, nodes: usize, dir: PathBuf) -> ExitCode {
    // The demo is dropped at the end of this function, which kills its processes.
    let mut demo = Demo::new(report.clone(), nodes, dir);

    tokio::select! {
        result = run_with_timeout(&mut demo) => report.print_summary(result.err().as_deref()),
        () = node::shutdown_signal() => {
            eprintln!("interrupted; every process it started is ended");
            ExitCode::from(EXIT_INTERRUPTED)
        }
    }
}

async fn run_with_timeout(demo: &mut Demo) -> Result<(), String> {
    match tokio::time::timeout(DEMO_TIMEOUT, demo.run()).await {
        Ok(result) => result.map_err(|error| error.to_string()),
        Err(_) => Err(format!("it took longer than {} s", DEMO_TIMEOUT.as_secs())),
    }
}

/// Starts a thread that ends a hanging process, unless the returned sender is dropped first. The
/// nodes then see the end of their input, and exit as well.
fn spawn_watchdog(report: Report, temp_dir: Option<PathBuf>) -> mpsc::Sender<()> {
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        if receiver.recv_timeout(WATCHDOG_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
            let _ = report.print_summary(Some("it hangs"));
            if let Some(dir) = temp_dir {
                let _ = fs::remove_dir_all(dir);
            }
            std::process::exit(1);
        }
    });

    sender
}
