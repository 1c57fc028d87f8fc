//! Counts the instructions of the hottest paths with valgrind, which is independent of the
//! machine's load.
//!
//! `.ci/release instructions` runs this, and fails if a path exceeds `tools/instructions.csv` by
//! over 5 %. `--accept` updates that file. With another compiler than the file names, the counts
//! are only shown, and the stage fails. `flat PATH` prints a flat profile of one path.

use std::{
    collections::BTreeMap,
    error::Error,
    fmt::Write as _,
    fs,
    hint::black_box,
    path::Path,
    process::{Command, ExitCode},
};

use phalanx_sim::bench::{Batch, Hub, Pair, Records};

/// The limit, in percent of the baseline.
const MOST: u64 = 105;
const KNOWN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tools/instructions.csv");

/// A path's name, and a function that runs it a number of times.
type Way = (&'static str, fn(usize));

const PATHS: [Way; 9] = [
    ("write-64", |times| {
        let mut hub = Hub::among(64);
        (0..times).for_each(|_| _ = black_box(hub.write()));
    }),
    ("relay-64", |times| {
        let mut hub = Hub::among(64);
        // Also built when `times` is 0, so that their cost cancels out.
        let messages: Vec<_> = (0..ROUNDS).map(|_| hub.message()).collect();
        messages
            .iter()
            .take(times)
            .for_each(|message| _ = black_box(hub.relay(message)));
    }),
    ("ping-64", |times| {
        let mut hub = Hub::among(64);
        (0..times).for_each(|_| _ = black_box(hub.ping()));
    }),
    // The writer's and the reader's work for each 100 records, in batches of 500.
    ("bulk-100", |times| {
        let mut pair = Pair::default();
        pair.join();
        let batches: Vec<_> = (0..ROUNDS / 5).map(|_| pair.records(500)).collect();
        let held = batches
            .into_iter()
            .take(times / 5)
            .map(|batch| pair.write(batch))
            .max();
        assert_eq!(held.unwrap_or(0), 100 * times as u64);
    }),
    // Both nodes' work for each 100 records that a joiner gets.
    ("join-100", |times| {
        let mut pair = Pair::default();
        let records = pair.records(100 * ROUNDS as u64);
        pair.write(records);
        if times > 0 {
            assert_eq!(pair.join(), 100 * ROUNDS as u64);
        }
    }),
    ("records-encode-decode", |times| {
        let batch = Records::with("one", ROUNDS).delta(&Records::of("two").known());
        (0..times).for_each(|_| _ = black_box(Batch::decode(&batch.encode())));
    }),
    ("records-merge", |times| {
        let batch = Records::with("one", ROUNDS).delta(&Records::of("two").known());
        let mut others: Vec<_> = (0..ROUNDS).map(|_| Records::of("two")).collect();
        others
            .iter_mut()
            .take(times)
            .for_each(|other| _ = black_box(other.apply(&batch)));
    }),
    // Merges into a version vector with thousands of gaps, which a peer can cause.
    ("records-merge-gaps", |times| {
        let mut one = Records::of("two");
        let batch = Records::with("one", GAPS + 2 * ROUNDS).delta(&one.known());
        let odd: Vec<_> = batch.one_by_one().into_iter().step_by(2).collect();
        let (gaps, next) = odd.split_at(GAPS / 2);
        for record in gaps.iter().chain(&next[..times]) {
            black_box(one.apply(record));
        }
    }),
    ("records-delta", |times| {
        let mut records = Records::with("one", 20_000);
        let known = records.known();
        (0..ROUNDS).for_each(|at| records.write(at * 97));
        (0..times).for_each(|_| _ = black_box(records.delta(&known)));
    }),
];

/// How often each path is taken to be counted, and records in a batch.
const ROUNDS: usize = 200;
/// Records of which every other one is missing.
const GAPS: usize = 8_000;

fn main() -> ExitCode {
    let args: Vec<_> = std::env::args().skip(1).collect();
    let args: Vec<_> = args.iter().map(String::as_str).collect();
    let done = match args[..] {
        ["take", path, times] => return take(path, times),
        ["flat", path] => flat(path),
        ["--accept"] => compare(true),
        [] => compare(false),
        _ => Err("usage: instructions [--accept | flat PATH]".into()),
    };
    match done {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs one path; valgrind invokes this.
fn take(path: &str, times: &str) -> ExitCode {
    match (PATHS.iter().find(|(name, _)| *name == path), times.parse()) {
        (Some((_, way)), Ok(times)) => {
            way(times);
            ExitCode::SUCCESS
        }
        _ => ExitCode::FAILURE,
    }
}

fn compare(accept: bool) -> Result<bool, Box<dyn Error>> {
    let compiler = compiler()?;
    let known = fs::read_to_string(KNOWN).unwrap_or_default();
    let is_same = known.lines().next() == Some(&*format!("# {compiler}"));
    let known: BTreeMap<&str, u64> = known
        .lines()
        .filter_map(|line| line.split_once(','))
        .filter_map(|(path, count)| Some((path, count.parse().ok()?)))
        .collect();
    let mut all_well = true;
    let mut text = format!("# {compiler}\npath,instructions\n");
    for (path, _) in PATHS {
        let each = (count(path, ROUNDS)? - count(path, 0)?) / ROUNDS as u64;
        writeln!(text, "{path},{each}")?;
        let now = known.get(path).map(|before| each * 100 / before);
        let grown = now.is_none_or(|now| now > MOST);
        let change = now.map_or("new".into(), |now| format!("{now} %"));
        println!(
            "{path:24} {each:>12} {change}{}",
            if grown && is_same { ": too many" } else { "" }
        );
        all_well &= !grown || !is_same;
    }
    if accept {
        fs::write(KNOWN, text)?;
        return Ok(true);
    }
    if !is_same {
        println!(
            "SKIPPED: the known counts are not those of {compiler}; run `-- --accept` on an unchanged tree"
        );
        return Ok(std::env::var_os("PHALANX_REQUIRE_ALL").is_none());
    }
    Ok(all_well)
}

fn compiler() -> Result<String, Box<dyn Error>> {
    let version = Command::new("rustc").arg("--version").output()?;
    Ok(String::from_utf8(version.stdout)?.trim().into())
}

fn count(path: &str, times: usize) -> Result<u64, Box<dyn Error>> {
    let said = valgrind(path, times, Path::new("/dev/null"))?;
    let collected = said
        .lines()
        .find_map(|line| line.split_once("Collected : "));
    collected
        .and_then(|(_, count)| count.trim().parse().ok())
        .ok_or_else(|| said.into())
}

fn valgrind(path: &str, times: usize, out: &Path) -> Result<String, Box<dyn Error>> {
    // Arguments of another length would move the stack, and so change what `memcpy` costs in the
    // set-up.
    let times = format!("{times:04}");
    let run = Command::new("valgrind")
        .args([
            "--tool=callgrind",
            &format!("--callgrind-out-file={}", out.display()),
        ])
        .arg(std::env::current_exe()?)
        .args(["take", path, &times])
        .output()
        .map_err(|error| format!("valgrind: {error}; it is in the package of that name"))?;
    Ok(String::from_utf8_lossy(&run.stderr).into())
}

fn flat(path: &str) -> Result<bool, Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    let out = dir.path().join("callgrind");
    valgrind(path, ROUNDS, &out)?;
    Ok(Command::new("callgrind_annotate")
        .arg(out)
        .status()?
        .success())
}
