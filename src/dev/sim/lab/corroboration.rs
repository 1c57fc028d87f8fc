//! `simulate corroboration`: measures false deaths and detection time by suspicion time-out and number of accusers, and
//! the cost of `fast-detection` by cluster size.

use std::{collections::BTreeSet, time::Duration};

use super::{
    Args, Command, Failure,
    cases::{Totals, block_in_turns, some_of},
    crew,
    plot::{Figure, Line},
    report::{ExperimentPage, command_line},
    table::{Table, percentile, sorted},
};
use crate::{
    EventKind, NodeId, NodeStatus,
    dev::sim::World,
    proto::{ProtocolConfig, Rule},
};

pub(super) const COMMAND: Command = Command {
    name: "corroboration",
    about: "false deaths and detection time, by suspicion time-out and number of accusers",
    options: &[
        ("nodes", "32", "members"),
        ("observers", "1,2,3,4", "how many must suspect a node for the shortest suspicion"),
        ("suspicions-ms", "250,500,1000,2000,3000", "shortest suspicions, in ms"),
        ("span", "60s", "duration of each fault"),
        ("seeds", "0..1", "sim seeds for each fault"),
        ("crashes", "20", "crashes of each setting, each in a new cluster"),
        ("sizes", "8,32,64,128,256", "sizes of clusters for fast-detection"),
        ("threads", "1", "simulations run in parallel"),
        ("out", "docs/experiments", "output directory"),
    ],
    run,
};

/// The configuration that a setting modifies.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Base {
    Defaults,
    /// Defaults without the final check: a time-out or a peer's report is enough to declare a member dead.
    Unchecked,
    /// `fast-detection`.
    Fast,
}

impl Base {
    const ALL: [Self; 3] = [Self::Unchecked, Self::Defaults, Self::Fast];

    const fn name(self) -> &'static str {
        match self {
            Self::Defaults => "defaults",
            Self::Unchecked => "defaults without the self-check",
            Self::Fast => "fast-detection",
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Setting {
    base: Base,
    /// The number of accusers that gives the shortest suspicion, and its length in ms. `None` keeps the defaults.
    suspicion: Option<(usize, u64)>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Trouble {
    /// 5 % of all datagrams are lost.
    Loss,
    /// An eighth of the members is blocked for 2 s, free for 64 ms, and so on.
    Blocked,
    /// One member loses that share of its packets, in percent.
    Half(u32),
    Crash,
}

const TROUBLES: [Trouble; 4] = [Trouble::Loss, Trouble::Blocked, Trouble::Half(50), Trouble::Half(80)];

#[derive(Clone, Copy)]
struct Job {
    setting: Setting,
    trouble: Trouble,
    nodes: usize,
    seed: u64,
}

#[derive(Clone, Copy, Default)]
struct Outcome {
    /// `NodeDead` events for healthy members, summed over observers.
    false_deaths: u64,
    /// Seconds from a crash until all know of it.
    known: f64,
    /// Bytes and messages per node and second, before the crash.
    sent: (f64, f64),
}

fn run(args: &Args) -> Result<(), Failure> {
    let mut settings = Vec::new();
    let (observers, waits): (Vec<usize>, Vec<u64>) = (args.list("observers")?, args.list("suspicions-ms")?);
    for base in Base::ALL {
        for observers in &observers {
            settings.extend(waits.iter().map(|wait| Setting { base, suspicion: Some((*observers, *wait)) }));
        }
    }
    settings.extend([Base::Defaults, Base::Fast].map(|base| Setting { base, suspicion: None }));
    let (nodes, crashes): (usize, u64) = (args.get("nodes")?, args.get("crashes")?);
    let seeds = args.seeds()?;
    let mut jobs = Vec::new();
    for setting in &settings {
        let job = |trouble, nodes, seed| Job { setting: *setting, trouble, nodes, seed };
        for trouble in TROUBLES {
            jobs.extend(seeds.clone().map(|seed| job(trouble, nodes, seed)));
        }
        let of_size = |size: usize| (12_800 / size as u64).clamp(20, 100);
        let crashes = if *setting == SHIPPED { of_size(nodes) } else { crashes };
        jobs.extend((0..crashes).map(|seed| job(Trouble::Crash, nodes, seed)));
        if *setting == SHIPPED {
            let sizes: Vec<usize> = args.list("sizes")?;
            let other = sizes.into_iter().filter(|size| *size != nodes);
            jobs.extend(
                other.flat_map(|size| (0..of_size(size)).map(move |seed| job(Trouble::Crash, size, seed))),
            );
        }
    }
    let span = args.span("span")?;
    let outcomes = crew::work("worlds", args.get("threads")?, &jobs, |job| measure(*job, span));
    let outcomes: Vec<_> = jobs.into_iter().zip(outcomes).collect();
    report(args, &settings, &outcomes)?.write(&args.out())
}

/// `fast-detection` as users get it.
const SHIPPED: Setting = Setting { base: Base::Fast, suspicion: None };

/// The cluster of a job, before its fault.
fn world_of(job: Job) -> World {
    let mut world = World::for_counting(job.seed);
    let plain = ProtocolConfig { ..world.settings.clone() };
    let mut settings = if job.setting.base == Base::Fast { plain.detecting_fast() } else { plain };
    if job.setting.base == Base::Unchecked {
        settings.without.insert(Rule::VerifyFirst);
    }
    if let Some((observers, wait)) = job.setting.suspicion {
        settings.confirmations = observers.saturating_sub(1);
        settings.suspicion = Some(Duration::from_millis(wait));
    }
    world.settings = settings;
    world.start_formed(job.nodes);
    let phase = world.rng.u64(5_000..7_000);
    world.run(Duration::from_millis(phase));
    world
}

fn measure(job: Job, span: Duration) -> Outcome {
    let mut world = world_of(job);
    let sent = sent(&world);
    let (begun, mut faulty) = (world.now, BTreeSet::new());
    let mut known = f64::NAN;
    match job.trouble {
        Trouble::Loss => {
            world.link.loss = 0.05;
            world.run(span);
        }
        Trouble::Blocked => {
            faulty.extend(some_of(&mut world, job.nodes / 8));
            block_in_turns(&mut world, &faulty, [2_000, 64], span);
        }
        Trouble::Half(percent) => {
            faulty.extend(some_of(&mut world, 1));
            for node in &faulty {
                world.half_connect(node, f64::from(percent) / 100.0);
            }
            world.run(span);
        }
        Trouble::Crash => {
            faulty.extend(some_of(&mut world, 1));
            for node in &faulty {
                world.crash(node);
                let taken =
                    world.run_until(Duration::from_secs(120), |world| world.all_see(node, NodeStatus::Dead));
                known = taken.as_secs_f64();
            }
        }
    }
    Outcome { false_deaths: false_deaths(&world, begun, &faulty), known, sent }
}

fn false_deaths(world: &World, since: u64, faulty: &BTreeSet<NodeId>) -> u64 {
    let events = world.procs.iter().flat_map(|process| &process.record.events);
    let deaths = events.filter(|(at, event)| *at >= since && event.kind == EventKind::NodeDead);
    deaths.filter(|(_, event)| event.node_id.as_ref().is_some_and(|dead| !faulty.contains(dead))).count()
        as u64
}

/// Bytes and messages per node and second.
fn sent(world: &World) -> (f64, f64) {
    let totals = Totals::of_all(world);
    let node_seconds = Duration::from_micros(world.now).as_secs_f64() * as_f64(world.names.len() as u64);
    (as_f64(totals.bytes + totals.sync_bytes) / node_seconds, as_f64(totals.messages) / node_seconds)
}

#[expect(clippy::cast_precision_loss, reason = "counts are far below 2^52")]
fn as_f64(count: u64) -> f64 {
    count as f64
}

/// The combined results of one setting.
struct Sum {
    false_deaths: [u64; TROUBLES.len()],
    crash_deaths: u64,
    known: Vec<f64>,
    bytes: f64,
    messages: f64,
}

fn sum(outcomes: &[(Job, Outcome)], setting: Setting, nodes: usize) -> Sum {
    let of = |trouble: Trouble| {
        let of = move |(job, _): &&(Job, Outcome)| {
            (job.setting, job.trouble, job.nodes) == (setting, trouble, nodes)
        };
        outcomes.iter().filter(of).map(|(_, outcome)| outcome)
    };
    let deaths = |trouble| of(trouble).map(|outcome| outcome.false_deaths).sum();
    let crashes = of(Trouble::Crash).count() as u64;
    Sum {
        false_deaths: TROUBLES.map(deaths),
        crash_deaths: deaths(Trouble::Crash),
        known: sorted(of(Trouble::Crash).map(|outcome| outcome.known).collect()),
        bytes: of(Trouble::Crash).map(|outcome| outcome.sent.0).sum::<f64>() / as_f64(crashes),
        messages: of(Trouble::Crash).map(|outcome| outcome.sent.1).sum::<f64>() / as_f64(crashes),
    }
}

fn report<'a>(
    args: &Args,
    settings: &[Setting],
    outcomes: &[(Job, Outcome)],
) -> Result<ExperimentPage<'a>, Failure> {
    let nodes = args.get("nodes")?;
    let mut table = Table::new(&[
        "on",
        "observers",
        "shortest suspicion",
        "false deaths, 5 % loss",
        "an eighth blocked",
        "one loses 50 %",
        "one loses 80 %",
        "known to all p50 s",
        "p99",
        "B per node and s",
    ]);
    let mut lines: Vec<Line> = Vec::new();
    for setting in settings {
        let sum = sum(outcomes, *setting, nodes);
        let [loss, blocked, half, most] = sum.false_deaths.map(|deaths| deaths.to_string());
        let (observers, wait) = setting
            .suspicion
            .map_or(("4".into(), "the formula's".into()), |(n, ms)| (n.to_string(), format!("{ms} ms")));
        table.row(vec![
            setting.base.name().into(),
            observers,
            wait,
            loss,
            blocked,
            half,
            most,
            format!("{:.2}", percentile(&sum.known, 50.0)),
            format!("{:.2}", percentile(&sum.known, 99.0)),
            format!("{:.0}", sum.bytes),
        ]);
        let Some((observers @ (1 | 4), _)) = setting.suspicion else { continue };
        let name = format!("{}, {observers}", setting.base.name());
        if lines.last().is_none_or(|(last, ..)| *last != name) {
            lines.push((name, Vec::new(), false));
        }
        if let Some((_, points, _)) = lines.last_mut() {
            points.push((
                percentile(&sum.known, 50.0),
                as_f64(sum.false_deaths.iter().sum::<u64>() + sum.crash_deaths),
            ));
        }
    }
    let given = ["nodes", "observers", "suspicions-ms", "span", "seeds", "crashes", "sizes"];
    Ok(ExperimentPage {
        name: COMMAND.name,
        title: "Suspicion time-outs and the cost of fast detection",
        command: command_line(COMMAND.name, &args.quote(&given)),
        before: before(args),
        table,
        after: format!("{SIZES}\n\n{}\n{AFTER}", of_sizes(args, outcomes)?),
        figures: vec![(
            "deaths",
            Figure {
                title: "False deaths against the time to find a crash, by setting and observers",
                x: ("a crash is known to all, p50, s", false),
                y: ("false deaths under all four troubles", false),
                lines,
            },
        )],
    })
}

/// chitchat with gossip every 200 ms, by nodes: a crash known to all (median, ms), bytes per node and second.
const CHITCHAT: [(usize, &str, &str); 4] =
    [(8, "1.34", "4,612"), (32, "1.61", "9,665"), (64, "1.57", "15,000"), (128, "", "26,300")];

fn of_sizes(args: &Args, outcomes: &[(Job, Outcome)]) -> Result<String, Failure> {
    let mut table = Table::new(&[
        "nodes",
        "crashes",
        "known to all p50 s",
        "p99",
        "max",
        "false deaths",
        "B per node and s",
        "messages",
        "chitchat: known to all p50 s",
        "B per node and s",
    ]);
    for size in args.list::<usize>("sizes")? {
        let sum = sum(outcomes, SHIPPED, size);
        let peer = CHITCHAT.iter().find(|(nodes, ..)| *nodes == size).map_or(("", ""), |(_, s, b)| (s, b));
        let mut row = vec![size.to_string(), sum.known.len().to_string()];
        row.extend([50.0, 99.0, 100.0].map(|part| format!("{:.2}", percentile(&sum.known, part))));
        row.extend([sum.crash_deaths.to_string(), format!("{:.0}", sum.bytes)]);
        row.push(format!("{:.1}", sum.messages));
        row.extend([peer.0.into(), peer.1.into()]);
        table.row(row);
    }
    Ok(table.markdown())
}

fn before(args: &Args) -> String {
    format!(
        "{} members, hops of 0.2 to 0.3 ms. *Observers* is the number of accusers that gives the shortest suspicion; \
         with fewer it lasts up to six times as long. Each setting runs under four faults for {} s, with the sim \
         seeds {}: 5 % of all datagrams lost; an eighth of the members unable to send or receive for 2 s, free for \
         64 ms, and so on; one member that loses 50 % or 80 % of its packets in both directions. A *false death* is \
         one node's `NodeDead` event for a healthy member. Detection times are from {} crashes, each in a new \
         cluster. Bytes are measured in the idle time before, without QUIC's overhead. *defaults*: ping interval 1 \
         s, time-out 500 ms. *fast-detection*: 200 ms, 100 ms. *Without the self-check* a suspect that has not \
         refuted is declared dead at its time-out or on any peer's report.",
        args.text("nodes"),
        args.text("span").trim_end_matches('s'),
        args.text("seeds"),
        args.text("crashes"),
    )
}

const SIZES: &str = "## `fast-detection` as it ships, by size";

const AFTER: &str = "\
chitchat: version 0.13.0, gossip every 200 ms, phi 8, measured on one machine over loopback, medians of 3 to 5 \
crashes. Its bytes include 42 bytes of headers per packet and no encryption, while ours exclude QUIC and UDP. \
Compare their growth, or add headers by the number of messages.

Results:

- With the final check (self-check), no setting declares a healthy member dead. Without it, 250 ms with one observer \
causes false deaths under three of the four faults. Next to a member that loses 80 %, even three observers and 3 s \
cause 61.
- The final check, not the wait, protects healthy members. More observers cost little time, because solicited \
confirmations arrive within one ping time-out.
- `fast-detection` takes 200 ms, 100 ms and suspicion-mult 1. It costs 168 bytes per node and second against the \
defaults' 43, the same at every size.

Limits: each fault and setting has one run, and effects of real hosts, such as a scheduler delay of 50 ms, are not \
simulated. A crash takes longer to find in larger clusters, as the suspicion grows with the logarithm of their size. \
The idle time before a crash is 5 to 7 s, shorter than a push-pull interval. A member that pauses for longer than a \
suspicion is declared dead; such deaths are not counted here.";
