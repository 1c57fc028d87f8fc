//! `simulate lifeguard`: the interval experiment of Lifeguard (Dadgar, Phillips and Currey, 2018). Blocks some members
//! periodically and counts false deaths, with each rule enabled in turn.

use std::{collections::BTreeSet, time::Duration};

use super::{
    Args, Command, Failure,
    cases::block_in_turns,
    crew,
    plot::Figure,
    report::{ExperimentPage, command_line},
    table::Table,
};
use crate::{EventKind, NodeId, dev::sim::World, proto::config::Rule};

pub(super) const COMMAND: Command = Command {
    name: "lifeguard",
    about: "members blocked in intervals: false deaths, with each rule switched on in turn",
    options: &[
        ("nodes", "128", "members"),
        ("blocked", "1,8,32", "how many of them are blocked"),
        ("for", "2048,32768", "for how long each time, in ms"),
        ("every", "64", "how long they are free in between, in ms"),
        ("mult", "5", "suspicion-mult"),
        ("span", "60s", "duration of the experiment"),
        ("threads", "2", "simulations run in parallel"),
        ("out", "docs/experiments", "output directory"),
    ],
    run,
};

/// Time per message for a member that works through its backlog, as in the reference model. At no cost it would process
/// tens of thousands in one microsecond.
const BACKLOG_COST: Duration = Duration::from_micros(50);

const ALL: [Rule; 7] = [
    Rule::LhaProbe,
    Rule::LhaSuspicion,
    Rule::Buddy,
    Rule::VoidProbes,
    Rule::Solicit,
    Rule::SharedSchedule,
    Rule::VerifyFirst,
];

/// Each row's name and rules, and the results of the paper and of the model.
const ROWS: [(&str, &[Rule], &str, &str); 7] = [
    ("SWIM", &[], "100 %, 100 %", "4,660 (665)"),
    ("+ LHA-Probe", &[Rule::LhaProbe], "16 % left", "3,225 (1,062)"),
    ("+ LHA-Suspicion", &[Rule::LhaSuspicion], "helps most", "495 (3)"),
    ("+ Buddy", &[Rule::Buddy], "almost nothing", "4,704 (651)"),
    ("Lifeguard", &[Rule::LhaProbe, Rule::LhaSuspicion, Rule::Buddy], "1.53 %, 1.89 %", "223 (2)"),
    ("SWIM, void probes, verify first", &[Rule::VoidProbes, Rule::VerifyFirst], "", "0"),
    ("phalanx", &ALL, "", "0"),
];

#[derive(Clone, Copy)]
struct Case {
    row: usize,
    blocked: usize,
    busy: u64,
    free: u64,
    seed: u64,
}

/// False deaths of healthy members, as reported by any node and by healthy nodes.
#[derive(Clone, Copy, Default)]
struct Deaths {
    by_any: usize,
    by_healthy: usize,
    /// Deaths of blocked members, which are slow but running.
    blocked: usize,
    messages: u64,
}

fn run(args: &Args) -> Result<(), Failure> {
    let nodes: usize = args.get("nodes")?;
    let (counts, busy, free): (Vec<usize>, Vec<u64>, Vec<u64>) =
        (args.list("blocked")?, args.list("for")?, args.list("every")?);
    let (mult, span): (u32, _) = (args.get("mult")?, args.span("span")?);
    let mut jobs = Vec::new();
    for row in 0..ROWS.len() {
        for (place, blocked) in counts.iter().enumerate() {
            for busy in &busy {
                for free in &free {
                    let seed = place as u64 + 100 * busy + free; // the same troubles for every row
                    jobs.push(Case { row, blocked: *blocked, busy: *busy, free: *free, seed });
                }
            }
        }
    }
    let wrong = crew::work("runs", args.get("threads")?, &jobs, |case| block_some(nodes, *case, mult, span));
    let runs = jobs.len() / ROWS.len();
    let mut table = Table::new(&[
        "rules",
        "false deaths, of SWIM's",
        "of these by members that were well, of SWIM's",
        "blocked members called dead",
        "messages per member and second",
        "paper: left of SWIM's",
        "model, 100 runs",
    ]);
    let sums = |row: usize| {
        let of_row = jobs.iter().zip(&wrong).filter(|(case, _)| case.row == row);
        of_row.fold(Deaths::default(), |sum, (_, wrong)| Deaths {
            by_any: sum.by_any + wrong.by_any,
            by_healthy: sum.by_healthy + wrong.by_healthy,
            blocked: sum.blocked + wrong.blocked,
            messages: sum.messages + wrong.messages,
        })
    };
    for (row, (name, _, paper, model)) in ROWS.iter().enumerate() {
        let sum = sums(row);
        #[expect(clippy::cast_precision_loss, reason = "counts are far below 2^52")]
        let rate = sum.messages as f64 / (runs * nodes) as f64 / span.as_secs_f64();
        table.row(vec![
            (*name).into(),
            with_share(sum.by_any, sums(0).by_any),
            with_share(sum.by_healthy, sums(0).by_healthy),
            sum.blocked.to_string(),
            format!("{rate:.2}"),
            (*paper).into(),
            (*model).into(),
        ]);
    }
    let lines = [0, 4, 6].map(|row| {
        let points = counts.iter().map(|count| {
            let of = jobs.iter().zip(&wrong).filter(|(case, _)| case.row == row && case.blocked == *count);
            let sum: usize = of.map(|(_, wrong)| wrong.by_any).sum();
            #[expect(clippy::cast_precision_loss, reason = "counts are small")]
            (*count as f64, sum as f64)
        });
        (ROWS[row].0.to_owned(), points.collect::<Vec<_>>(), false)
    });
    let given = args.quote(&["nodes", "blocked", "for", "every", "mult", "span"]);
    ExperimentPage {
        name: if mult == 5 { "lifeguard" } else { "lifeguard-lan" },
        title: "False deaths while some members are blocked",
        command: command_line("lifeguard", &given),
        before: format!(
            "The interval experiment of Lifeguard (Dadgar, Phillips and Currey, 2018): {nodes} members, some of \
             which are repeatedly blocked. They can neither send nor receive while their timers run, and then \
             process their backlog at 50 µs per message. A run lasts {} s; suspicion-mult {mult}, ping interval 1 s, \
             time-out 500 ms. {runs} runs for each row, with the same faults: {} blocked members, for {} ms, with {} \
             ms in between. A false death is one node's `NodeDead` event for a member that was never blocked. Deaths \
             of blocked members are counted separately.",
            span.as_secs(),
            args.text("blocked"),
            args.text("for"),
            args.text("every"),
        ),
        table,
        after: AFTER.into(),
        figures: vec![(
            "by-blocked",
            Figure {
                title: "False deaths by the number of blocked members",
                x: ("blocked members", true),
                y: ("false deaths (no mark: none)", true),
                lines: lines.into(),
            },
        )],
    }
    .write(&args.out())
}

/// Formats a count with its share of plain SWIM's.
#[expect(clippy::cast_precision_loss, reason = "counts are far below 2^52")]
fn with_share(count: usize, whole: usize) -> String {
    if whole == 0 {
        return count.to_string();
    }
    format!("{count} ({:.2} %)", count as f64 * 100.0 / whole as f64)
}

fn block_some(nodes: usize, case: Case, mult: u32, span: Duration) -> Deaths {
    let mut world = World::for_counting(case.seed);
    world.settings.suspicion_mult = mult;
    let on: BTreeSet<Rule> = ROWS[case.row].1.iter().copied().collect();
    world.settings.without = ALL.into_iter().filter(|rule| !on.contains(rule)).collect();
    world.start_formed(nodes);
    world.run(Duration::from_secs(5));
    let mut names = world.names.clone();
    world.rng.shuffle(&mut names);
    let blocked: BTreeSet<NodeId> = names[..case.blocked].iter().cloned().collect();
    for id in &blocked {
        world.lag(id, BACKLOG_COST);
    }
    let sent = |world: &World| -> u64 {
        world.procs.iter().map(|process| process.core.counters().messages_sent).sum()
    };
    let (begun, before) = (world.now, sent(&world));
    block_in_turns(&mut world, &blocked, [case.busy, case.free], span);
    let mut wrong = Deaths { messages: sent(&world) - before, ..Deaths::default() };
    for process in &world.procs {
        let deaths = process
            .record
            .events
            .iter()
            .filter(|(at, event)| *at >= begun && event.kind == EventKind::NodeDead);
        for member in deaths.filter_map(|(_, event)| event.node_id.as_ref()) {
            if blocked.contains(member) {
                wrong.blocked += 1;
                continue;
            }
            wrong.by_any += 1;
            wrong.by_healthy += usize::from(!blocked.contains(&process.id));
        }
    }
    wrong
}

const AFTER: &str = "\
The paper's and the model's counts come from different, mostly milder runs (theirs last 120 s, with as little as one \
blocked member for 128 ms), so only shares compare. Here, too, LHA-Suspicion helps most and the buddy system alone \
not at all; Lifeguard leaves 3.5 % of SWIM's false deaths where the paper leaves 1.5 %, and fewer at healthy members. \
LHA-Probe alone saves messages but prevents few false deaths: the paper leaves 16 % with it.

Unlike in the paper, accusations spread by delegation in every row, so those of a blocked member reach all nodes \
within milliseconds, before they can be refuted. That is probably why most of SWIM's false deaths are reported at \
healthy members.

Void probes and the final check (*verify first*) without Lifeguard leave false deaths at blocked members, where the \
model has none. Healthy members report none, and with all rules no member does.

Limits: each row has few runs, of one sim seed each.";
