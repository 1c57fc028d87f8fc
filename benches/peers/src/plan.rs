//! What runs, in which order, and for how long at most. Each case is a process with a network of
//! its own; the systems take turns at each work, so that a machine which is slower for a while is
//! so for all.

use std::{
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use crate::{
    Failure, fleet, machine,
    measures::SERVERS,
    options::Options,
    report::{Figure, Results},
    systems::{self, System},
    work::Work,
    works::{Case, rate, store, updates, watch},
};

/// False deaths are looked for at this size, or at the smallest that was asked for.
const STEADY_AT: usize = 32;

/// Every case of a round, in order.
fn cases(options: &Options, has_network: bool) -> Vec<Case> {
    let chosen = |work: &Work| options.works.contains(work);
    let mut jobs: Vec<(Vec<Work>, usize)> = Vec::new();
    let smallest = options.nodes.iter().copied().min().unwrap_or(STEADY_AT);
    let steady = if options.nodes.contains(&STEADY_AT) {
        STEADY_AT
    } else {
        smallest
    };
    if options.only_table {
        jobs = vec![
            (vec![Work::Start], 128),
            (vec![Work::Update], 64),
            (vec![Work::Idle], 64),
            (vec![Work::Crash, Work::Freeze], STEADY_AT),
        ];
    }
    for &nodes in options.nodes.iter().filter(|_| !options.only_table) {
        jobs.push((vec![Work::Start], nodes));
        let at_this_size =
            |work: &Work| nodes == steady || !matches!(work, Work::Freeze | Work::Overload);
        jobs.push((
            Work::ALL
                .into_iter()
                .filter(|work| work.is_of_life() && at_this_size(work))
                .collect(),
            nodes,
        ));
    }
    jobs.extend(options.keys.iter().map(|keys| (vec![Work::Join], *keys)));
    jobs.push((vec![Work::Zones], updates::NODES_IN_ZONES));
    jobs.push((vec![Work::Repair], 2));
    jobs.push((vec![Work::Rate], rate::NODES));
    jobs.push((vec![Work::Store], store::NODES));
    jobs.push((vec![Work::Watch], watch::NODES));
    let mut cases = Vec::new();
    for (works, size) in jobs {
        let works: Vec<_> = works.into_iter().filter(chosen).collect();
        for &system in &options.systems {
            let works: Vec<_> = works
                .iter()
                .copied()
                .filter(|work| can_do(system, *work, has_network))
                .collect();
            let size = if options.only_table && system.is_server() {
                size.min(SERVERS)
            } else {
                size
            };
            if !works.is_empty() {
                cases.push(Case {
                    system,
                    works,
                    size,
                    quick: options.quick,
                    has_network,
                });
            }
        }
    }
    cases
}

fn can_do(system: System, work: Work, has_network: bool) -> bool {
    let needs_network = matches!(work, Work::Repair | Work::Zones);
    system.is_measured_at(work) && system.cannot(work).is_none() && (has_network || !needs_network)
}

/// How long a case usually takes, and the longest it may. Seconds, roughly: only the second is held
/// to.
fn spans(case: &Case) -> (u64, u64) {
    let quick = |quick, whole| if case.quick { quick } else { whole };
    let one = |work: &Work| match work {
        Work::Start => (5, 90),
        Work::Update => (8, 12),
        Work::Zones => (100, 300),
        Work::Idle => quick((32, 40), (47, 55)),
        Work::Crash => quick((25, 150), (45, 170)),
        Work::Freeze => (20, 90),
        Work::Overload => quick((23, 30), (38, 45)),
        Work::Join => quick((12, 150), (25, 400)),
        Work::Store => (12, 200),
        Work::Watch => (20, 200),
        Work::Repair => (25, 240),
        Work::Rate => quick((34, 300), (49, 350)),
    };
    let settles = if case.works[0].is_of_life() {
        quick((9, 210), (16, 220))
    } else {
        (0, 0)
    };
    case.works
        .iter()
        .map(one)
        .fold(settles, |all, one| (all.0 + one.0, all.1 + one.1))
}

/// Runs everything that was asked for, and writes what there is after each round.
pub fn run(options: &mut Options) -> Result<(), Failure> {
    let missing = options
        .systems
        .extract_if(.., |system| !systems::is_installed(*system))
        .collect();
    let isolation = machine::isolation();
    let cases = cases(options, isolation.is_some());
    let minutes = options.rounds as u64 * cases.iter().map(|case| spans(case).0).sum::<u64>() / 60;
    eprintln!(
        "{} cases, {} rounds: about {minutes} minutes",
        cases.len(),
        options.rounds
    );
    if options.only_lists {
        for case in &cases {
            eprintln!("{}", named(case));
        }
        return Ok(());
    }
    let mut results = Results::new(options, missing, isolation.is_some());
    for round in 1..=options.rounds {
        let are_together = |one: &Case, next: &Case| {
            options.only_table && mostly_waits(one) && one.works == next.works
        };
        for together in cases.chunk_by(are_together) {
            let (begun, isolation) = (Instant::now(), isolation.as_deref().unwrap_or_default());
            let running: Vec<_> = together
                .iter()
                .map(|case| begin(case, isolation))
                .collect::<Result<_, _>>()?;
            for (case, child) in together.iter().zip(running) {
                let fault = finish(case, child, round, &mut results)?;
                let said = fault
                    .as_ref()
                    .map_or(String::new(), |fault| format!(": {fault}"));
                eprintln!("{round}. {}, {:.0?}{said}", named(case), begun.elapsed());
                results
                    .faults
                    .extend(fault.map(|fault| format!("{}: {fault}", named(case))));
            }
        }
        results.write(&options.out)?;
    }
    Ok(())
}

fn named(case: &Case) -> String {
    let works: Vec<_> = case.works.iter().map(|work| work.name()).collect();
    format!("{} {} {}", case.system.name(), case.size, works.join(" "))
}

/// Whether a case counts bytes or waits for timeouts, so that the systems can do it side by side.
fn mostly_waits(case: &Case) -> bool {
    case.works
        .iter()
        .all(|work| matches!(work, Work::Idle | Work::Crash | Work::Freeze | Work::Repair))
}

/// Starts a case, which is killed at its limit.
fn begin(case: &Case, isolation: &[&str]) -> Result<Child, Failure> {
    let patience = if case.works[0].is_of_life() {
        fleet::patience(case.size)
    } else {
        1
    };
    let limit = Duration::from_secs(spans(case).1) * patience;
    let mut command = Command::new("timeout");
    command
        .args(["--signal=KILL", &limit.as_secs().to_string()])
        .args(isolation);
    command
        .arg(std::env::current_exe()?)
        .arg("case")
        .args(case.words())
        .stdin(Stdio::null());
    if case.works == [Work::Watch] {
        // The bucket of NATS is in memory, so the others' files are too.
        command.env("TMPDIR", "/dev/shm");
    }
    Ok(command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?)
}

/// Waits for a case and takes its figures. Returns why it did not come to its end.
fn finish(
    case: &Case,
    child: Child,
    round: usize,
    results: &mut Results,
) -> Result<Option<String>, Failure> {
    let output = child.wait_with_output()?;
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        if let [measure, size, value] = line.split(' ').collect::<Vec<_>>()[..] {
            results.add(
                round,
                case.system,
                measure,
                size.parse()?,
                Figure::parse(value)?,
            );
        }
    }
    if output.status.success() {
        return Ok(None);
    }
    let said = String::from_utf8_lossy(&output.stderr);
    let last = said
        .lines()
        .last()
        .unwrap_or("not within its time")
        .to_owned();
    Ok(Some(last))
}
