//! `simulate detection`: measures the time from a crash until one node suspects it, one declares it dead, and all do.

use std::time::Duration;

use super::{
    Args, Command, Failure, crew,
    plot::Figure,
    report::{ExperimentPage, command_line},
    table::{Table, percentile, sorted},
};
use crate::{EventKind, NodeId, NodeStatus, dev::sim::World};

pub(super) const COMMAND: Command = Command {
    name: "detection",
    about: "a crash in clusters of several sizes: when it is suspected, known, known to all",
    options: &[
        ("nodes", "8,16,32,64,128,256,512,1024", "sizes of clusters"),
        ("crashes", "200", "crashes per size, each in a new cluster; fewer beyond 128 nodes"),
        ("loss", "0", "datagrams lost, in percent"),
        ("threads", "2", "simulations run in parallel"),
        ("out", "docs/experiments", "output directory"),
    ],
    run,
};

/// Bounds nodes times crashes, so that large clusters get fewer runs.
const NODES_CRASHED: u64 = 25_600;

/// Seconds after the crash.
#[derive(Clone, Copy)]
struct Times {
    suspected: f64,
    known: f64,
    known_to_all: f64,
    false_deaths: usize,
}

fn run(args: &Args) -> Result<(), Failure> {
    let (sizes, crashes): (Vec<usize>, u64) = (args.list("nodes")?, args.get("crashes")?);
    let loss: f64 = args.get("loss")?;
    let crashes_of = |size: usize| crashes.min(NODES_CRASHED / size as u64).max(20);
    let jobs: Vec<_> =
        sizes.iter().flat_map(|size| (0..crashes_of(*size)).map(move |seed| (*size, seed))).collect();
    let times =
        crew::work("crashes", args.get("threads")?, &jobs, |(size, seed)| crash_one(*size, *seed, loss));
    let mut table = Table::new(&[
        "nodes",
        "crashes",
        "suspected: mean s",
        "p50",
        "p99",
        "dead to one p50 s",
        "p99",
        "dead to all p50 s",
        "p99",
        "max",
        "memberlist's formula p50, p99",
        "false deaths",
    ]);
    let mut lines = vec![Vec::new(), Vec::new(), Vec::new(), Vec::new()];
    for size in &sizes {
        let of_size = || jobs.iter().zip(&times).filter(|((of, _), _)| of == size).map(|(_, times)| *times);
        let suspected = sorted(of_size().map(|times| times.suspected).collect());
        let known = sorted(of_size().map(|times| times.known).collect());
        let to_all = sorted(of_size().map(|times| times.known_to_all).collect());
        let formula = [0.5, 0.99].map(|share| formula(*size, share));
        let seconds = |value: f64| format!("{value:.2}");
        table.row(vec![
            size.to_string(),
            crashes_of(*size).to_string(),
            seconds(mean(&suspected)),
            seconds(percentile(&suspected, 50.0)),
            seconds(percentile(&suspected, 99.0)),
            seconds(percentile(&known, 50.0)),
            seconds(percentile(&known, 99.0)),
            seconds(percentile(&to_all, 50.0)),
            seconds(percentile(&to_all, 99.0)),
            seconds(percentile(&to_all, 100.0)),
            format!("{:.2}, {:.2}", formula[0], formula[1]),
            of_size().map(|times| times.false_deaths).sum::<usize>().to_string(),
        ]);
        #[expect(clippy::cast_precision_loss, reason = "sizes are small")]
        let x = *size as f64;
        for (line, y) in lines.iter_mut().zip([
            percentile(&to_all, 50.0),
            percentile(&to_all, 99.0),
            formula[0],
            formula[1],
        ]) {
            line.push((x, y));
        }
    }
    let names =
        ["known to all, p50", "known to all, p99", "memberlist's formula, p50", "memberlist's formula, p99"];
    let lines =
        names.iter().zip(lines).map(|(name, points)| ((*name).into(), points, name.contains("formula")));
    let given = args.quote(&["nodes", "crashes", "loss"]);
    ExperimentPage {
        name: if loss > 0.0 { "detection-loss" } else { "detection" },
        title: "Failure detection after one crash",
        command: command_line("detection", &given),
        before: format!(
            "Clusters of several sizes with default settings (ping interval 1 s, ping time-out 500 ms, \
             suspicion-mult 3), hop 0.2 to 0.3 ms, {loss} % of datagrams lost. In each run, one node of a settled \
             cluster loses power at a random moment. The times are until the first node suspects it, the first declares \
             it dead, and all do."
        ),
        table,
        after: AFTER.into(),
        figures: vec![(
            "to-all",
            Figure {
                title: "A crash is known to all",
                x: ("nodes", true),
                y: ("seconds after the crash", false),
                lines: lines.collect(),
            },
        )],
    }
    .write(&args.out())
}

#[expect(clippy::cast_precision_loss, reason = "there are few crashes")]
fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / values.len() as f64
}

/// A quantile of memberlist's detection time: the wait for the first ping, one period, and the shortest suspicion.
fn formula(nodes: usize, share: f64) -> f64 {
    #[expect(clippy::cast_precision_loss, reason = "sizes are small")]
    let scale = (nodes as f64).log10().max(1.0);
    -(1.0 - share).ln() + 1.0 + 3.0 * scale
}

fn crash_one(nodes: usize, seed: u64, loss: f64) -> Times {
    let mut world = World::for_counting(seed);
    world.link.loss = loss / 100.0;
    world.start_formed(nodes);
    let phase = world.rng.u64(5_000..9_000);
    world.run(Duration::from_millis(phase));
    let victim = world.names[world.rng.usize(..nodes)].clone();
    let begun = world.now;
    world.crash(&victim);
    world.run_until(Duration::from_secs(120), |world| world.all_see(&victim, NodeStatus::Dead));
    let since = |at: u64| Duration::from_micros(at.saturating_sub(begun)).as_secs_f64();
    let observers: Vec<NodeId> = world.live();
    let first = |kind| {
        let times = observers.iter().flat_map(|id| world.event_times(id, kind, &victim));
        times.filter(|at| *at >= begun).min().map_or(f64::NAN, since)
    };
    let last =
        observers.iter().filter_map(|id| world.event_times(id, EventKind::NodeDead, &victim).pop()).max();
    let others =
        observers.iter().flat_map(|id| world.event_times_of_others(id, EventKind::NodeDead, &victim));
    Times {
        suspected: first(EventKind::NodeSuspect),
        known: first(EventKind::NodeDead),
        known_to_all: last.map_or(f64::NAN, since),
        false_deaths: others.count(),
    }
}

const AFTER: &str = "\
References: SWIM (Das, Gupta and Motivala, 2002, §3.3) expects the first detection after e/(e−1) = 1.58 periods, \
which is *suspected, mean* here. memberlist's formula is the wait for the first ping, exponential with a mean of one \
period, that period, and the shortest suspicion `suspicion-mult · max(1, log10 n) · 1 s`; spreading is not counted.

The shared schedule watches each member twice a period, so the 99th percentile lies close to the \
median at every size, where the formula's is four seconds away. A death reaches all nodes within milliseconds.

Indirect pings wait only as long as the measured paths need, 150 ms here, instead of a whole ping time-out.

Beyond 32 nodes the final check usually needs a handshake, which a dead node never \
answers. It begins half a second earlier to make up for that.";
