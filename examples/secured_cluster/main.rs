//! A secured cluster, end to end: certificates, separate processes, shared state, a crash, a
//! return, a goodbye, two intruders who stay outside, and a host that enrols. At the end the nodes
//! send requests through a pool, and a backend is drained and shut down without the loss of one.
//! Narrates what it sees and exits 0 only if it saw all of it.
//!
//! ```sh
//! cargo demo                                      # builds sooner, with little optimisation
//! cargo run --release --example secured_cluster
//! ```
//!
//! The program to copy is `examples/secured_node.rs`.
//!
//! Where to look: `node.rs` is a whole program around a [`phalanx::Cluster`], and `balancer.rs`
//! adds a [`phalanx::lb::pool::Pool`] to it. `certificates.rs` makes the authority, the identities
//! and the configuration files. `story.rs`, `trials.rs`, `enrolment.rs` and `traffic.rs` are the
//! acts, and `backend.rs` is the server behind the pool. The rest (`fleet.rs`, `notes.rs`,
//! `report.rs`, `options.rs`) starts processes, hears them and prints.

mod backend;
mod balancer;
mod certificates;
mod enrolment;
mod fleet;
mod node;
mod notes;
mod options;
mod report;
mod story;
mod traffic;
mod trials;

use std::{
    fs, io,
    path::PathBuf,
    process::ExitCode,
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

use crate::{
    certificates::Certificates,
    options::{FIRST_PORT, Task, USAGE},
    report::Report,
    story::Story,
};

/// When the story is cut short, and when the process ends whatever happens.
const STORY_MAX: Duration = Duration::from_secs(56);
const PROCESS_MAX: Duration = Duration::from_secs(59);

/// What keeps the example from doing what it was asked for, in words.
type Fault = Box<dyn std::error::Error + Send + Sync>;

fn main() -> ExitCode {
    let task = match options::parse(std::env::args().skip(1)) {
        Ok(task) => task,
        Err(error) => {
            eprintln!("{error}\n\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    let result = match task {
        Task::Help => {
            println!("{USAGE}");
            Ok(ExitCode::SUCCESS)
        }
        Task::Story { nodes, certs } => tell_story(nodes, certs),
        Task::Node { config, control } => runtime()
            .map(|runtime| runtime.block_on(node::run(&config, control)))
            .map_err(Fault::from),
        Task::MakeCerts { dir, cluster, ids } => make_certificates(dir, &cluster, &ids),
    };
    result.unwrap_or_else(|error| {
        eprintln!("{error}");
        ExitCode::FAILURE
    })
}

fn runtime() -> io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
}

/// For a cluster by hand: certificates, and a configuration file for each node.
fn make_certificates(dir: PathBuf, cluster: &str, ids: &[String]) -> Result<ExitCode, Fault> {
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

fn tell_story(nodes: usize, certs: Option<PathBuf>) -> Result<ExitCode, Fault> {
    // Removed when dropped, whatever happens on the way.
    let temp_dir = if certs.is_none() {
        Some(tempfile::tempdir()?)
    } else {
        None
    };
    let dir = certs
        .or_else(|| temp_dir.as_ref().map(|dir| dir.path().to_path_buf()))
        .unwrap_or_default();
    let report = Report::new(nodes, &dir, temp_dir.is_none());
    let watchdog = watch_over(
        report.clone(),
        temp_dir.as_ref().map(|dir| dir.path().to_path_buf()),
    );
    let code = runtime()?.block_on(async {
        // Dropped at the end of this block, and the processes with it.
        let mut story = Story::new(report.clone(), nodes, dir);
        tokio::select! {
            told = tokio::time::timeout(STORY_MAX, story.tell()) => match told {
                Ok(Ok(())) => report.verdict(None),
                Ok(Err(error)) => report.verdict(Some(&error.to_string())),
                Err(_) => report.verdict(Some(&format!("it took longer than {} s", STORY_MAX.as_secs()))),
            },
            () = node::asked_to_end() => {
                eprintln!("interrupted; every process it started is ended");
                ExitCode::from(130)
            }
        }
    });
    drop(watchdog);
    Ok(code)
}

/// Ends the process should everything else fail to. The nodes see the end of their input and end as
/// well.
fn watch_over(report: Report, temp_dir: Option<PathBuf>) -> mpsc::Sender<()> {
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || {
        if receiver.recv_timeout(PROCESS_MAX) == Err(RecvTimeoutError::Timeout) {
            report.verdict(Some("it hangs"));
            if let Some(dir) = temp_dir {
                let _ = fs::remove_dir_all(dir);
            }
            std::process::exit(1);
        }
    });
    sender
}
