//! What becomes of a node that is given more to write than its cluster can follow: it is to be
//! slowed, and nothing else. Shows that for `phalanx`; compares it with nobody.

use std::{
    collections::VecDeque,
    sync::atomic::{AtomicU64, Ordering::SeqCst},
    time::{Duration, Instant},
};

use crate::{
    Failure,
    fleet::{Fleet, Shape},
    machine,
    systems::{Node, Product, Reporting, System},
    works::rate::NODES,
};

/// What is offered, in parts of the rate that is kept up with, and for how long.
const PHASES: [(f64, Duration); 3] = [
    (0.5, Duration::from_secs(5)),
    (2.0, Duration::from_secs(10)),
    (0.5, Duration::from_secs(5)),
];
const KEYS: u64 = 50_000;
const TICK: Duration = Duration::from_millis(2);
const SAMPLE: Duration = Duration::from_millis(100);

/// What is seen at a moment, in seconds since the beginning.
struct Seen {
    at: f64,
    /// Written since the last one, a second.
    rate: f64,
    /// How long ago the last update was written that all have, in ms.
    behind: f64,
    /// Of the whole process, in MiB.
    memory: f64,
    /// Members that some node does not believe alive.
    missing: usize,
}

/// Runs it, with the rate that is kept up with.
pub fn run(sustained: u64) -> Result<(), Failure> {
    let shape = Shape {
        nodes: NODES,
        children: 0,
        at_once: false,
        quiet: false,
        reporting: Reporting::Counts,
    };
    // A map would merge the changes of a key, and so hide the lag.
    let fleet = Fleet::formed(
        System {
            product: Product::PhalanxProvider,
            aligned: false,
        },
        shape,
    )?;
    fleet.rest(Duration::from_secs(5));
    let written = AtomicU64::new(0);
    let publisher = &*fleet.nodes[0];
    let seen = std::thread::scope(|scope| {
        let writer = scope.spawn(|| write(publisher, sustained, &written));
        let mut seen = Vec::new();
        let (begun, mut steps) = (Instant::now(), VecDeque::new());
        while !writer.is_finished() {
            fleet.rest(SAMPLE);
            seen.push(look(&fleet, written.load(SeqCst), begun, &mut steps)?);
        }
        Ok::<_, Failure>(seen)
    })?;
    let mut from = 0.0;
    println!(
        "| offered a second | written a second | behind, ms: median | most | memory, MiB | members missed |"
    );
    println!("| --- | --- | --- | --- | --- | --- |");
    for (part, span) in PHASES {
        let until = from + span.as_secs_f64();
        let of: Vec<_> = seen
            .iter()
            .filter(|seen| (from..until).contains(&seen.at))
            .collect();
        let mut behind: Vec<_> = of.iter().map(|seen| seen.behind).collect();
        behind.sort_unstable_by(f64::total_cmp);
        println!(
            "| {:.0} | {:.0} | {:.0} | {:.0} | {:.0} | {} |",
            part * sustained as f64,
            of.iter().map(|seen| seen.rate).sum::<f64>() / of.len() as f64,
            behind[behind.len() / 2],
            behind[behind.len() - 1],
            of.iter().map(|seen| seen.memory).fold(0.0, f64::max),
            of.iter().map(|seen| seen.missing).max().unwrap_or_default(),
        );
        from = until;
    }
    Ok(())
}

/// Writes what is due as long as it is let; what could not be written in a phase is not made up
/// for.
fn write(publisher: &dyn Node, sustained: u64, written: &AtomicU64) {
    for (part, span) in PHASES {
        let (begun, first) = (Instant::now(), written.load(SeqCst));
        let rate = part * sustained as f64;
        while begun.elapsed() < span {
            #[expect(
                clippy::cast_possible_truncation,
                clippy::cast_sign_loss,
                reason = "a small positive number"
            )]
            let due = first + (begun.elapsed().as_secs_f64() * rate) as u64;
            let done = written.load(SeqCst);
            // At most a tenth of a second's, and the same keys over and over: what is held does not
            // grow.
            let next = due.min(done + sustained / 10).min((done / KEYS + 1) * KEYS);
            if next > done {
                publisher.load(done % KEYS..(done % KEYS + next - done), done / KEYS);
                written.store(next, SeqCst);
            }
            std::thread::park_timeout(TICK); // nobody wakes it
        }
    }
}

fn look(
    fleet: &Fleet,
    written: u64,
    begun: Instant,
    steps: &mut VecDeque<(u64, Instant)>,
) -> Result<Seen, Failure> {
    let now = Instant::now();
    let before = steps.back().copied().unwrap_or((0, begun));
    steps.push_back((written, now));
    let received = fleet.observers[1..]
        .iter()
        .map(crate::systems::Observer::received)
        .min()
        .unwrap_or_default();
    while steps.front().is_some_and(|(step, _)| *step <= received) {
        steps.pop_front();
    }
    let behind = steps.front().map_or(Duration::ZERO, |(_, at)| now - *at);
    Ok(Seen {
        at: (now - begun).as_secs_f64(),
        rate: (written - before.0) as f64 / (now - before.1).as_secs_f64(),
        behind: behind.as_secs_f64() * 1_000.0,
        memory: machine::resident()?.0,
        missing: fleet
            .nodes
            .iter()
            .map(|node| NODES.saturating_sub(node.sees()))
            .max()
            .unwrap_or_default(),
    })
}
