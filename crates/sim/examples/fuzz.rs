//! Runs the fuzz targets on random mutations of the corpus, without external tools:
//! `cargo mutate run --seconds 60`. `fuzz/README.md` describes runs that are guided by coverage.

use std::{
    fs,
    path::{Path, PathBuf},
    process::ExitCode,
    time::{Duration, Instant},
};

use phalanx_sim::fuzzing::{Mutator, TARGETS, seeds, target};

/// The number of executions between two readings of the clock.
const BATCH_SIZE: u16 = 16;

const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0000_0100_0000_01b3;

const HELP: &str = "\
fuzz run [--seconds N] [--seed N] [--target NAME]   runs kept inputs, changed at random; 60 s by default
fuzz replay NAME FILE…                              runs one target on files
fuzz seeds                                          writes fuzz/corpus/NAME/seed-… anew";

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();

    let result = match args.as_slice() {
        ["run", options @ ..] => run(options),
        ["replay", name, files @ ..] => replay(name, files),
        ["seeds"] => write_seeds(),
        _ => Err(HELP.into()),
    };

    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            eprintln!("{message}");
            ExitCode::FAILURE
        }
    }
}

fn target_dir(kind: &str, target: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../../fuzz")
        .join(kind)
        .join(target)
}

fn load_corpus(name: &str) -> Vec<Vec<u8>> {
    let mut paths = Vec::new();
    if let Ok(entries) = fs::read_dir(target_dir("corpus", name)) {
        paths.extend(entries.filter_map(Result::ok).map(|entry| entry.path()));
    }
    paths.sort(); // a seed must select the same inputs on every file system

    let mut inputs: Vec<_> = paths
        .into_iter()
        .filter_map(|path| fs::read(path).ok())
        .collect();
    inputs.extend(seeds(name));
    inputs
}

fn run(options: &[&str]) -> Result<(), String> {
    let mut seconds = 60.0;
    let mut seed = 0;
    let mut selected_name = None;
    for option in options.chunks(2) {
        match option {
            ["--seconds", value] => {
                seconds = value.parse().map_err(|_| format!("no seconds: {value}"))?;
            }
            ["--seed", value] => seed = value.parse().map_err(|_| format!("no seed: {value}"))?,
            ["--target", value] if target(value).is_some() => selected_name = Some(*value),
            other => return Err(format!("unknown: {}\n{HELP}", other.join(" "))),
        }
    }

    let mut mutator = Mutator::new(seed, load_corpus);
    let mut targets = Vec::new();
    for (index, (name, _)) in TARGETS.iter().enumerate() {
        if selected_name.is_none_or(|selected| selected == *name) {
            targets.push((index, name));
        }
    }

    let total_time = Duration::try_from_secs_f64(seconds).map_err(|error| error.to_string())?;
    let time_per_target = total_time / u32::try_from(targets.len()).unwrap_or(1);

    let mut total_runs = 0_u64;
    for (index, name) in targets {
        let started_at = now();
        let mut runs = 0_u64;
        while started_at.elapsed() < time_per_target {
            if let Err(crash) = mutator.run(index, BATCH_SIZE.into()) {
                let path = match save_crash(crash.target, &crash.input) {
                    Ok(path) => path.display().to_string(),
                    Err(error) => error.to_string(),
                };
                return Err(format!(
                    "{name}: {}\nrepeat it: cargo mutate replay {name} {path}",
                    crash.message
                ));
            }
            runs += u64::from(BATCH_SIZE);
        }

        total_runs += runs;
        let elapsed_millis = started_at.elapsed().as_millis().max(1); // never divide by zero
        let rate = u128::from(runs) * 1_000 / elapsed_millis;
        println!("{name}: {runs} executions, {rate} a second");
    }

    println!("{total_runs} executions in all, seed {seed}: no fault");
    Ok(())
}

#[expect(
    clippy::disallowed_methods,
    reason = "the operator limits a run in real time"
)]
fn now() -> Instant {
    Instant::now()
}

fn save_crash(name: &str, input: &[u8]) -> std::io::Result<PathBuf> {
    let dir = target_dir("artifacts", name);
    fs::create_dir_all(&dir)?;

    let path = dir.join(format!("crash-{:016x}", hash(input)));
    fs::write(&path, input)?;
    Ok(path)
}

/// Computes the FNV-1a hash that names an input's file.
fn hash(bytes: &[u8]) -> u64 {
    bytes.iter().fold(FNV_OFFSET_BASIS, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(FNV_PRIME)
    })
}

fn replay(name: &str, files: &[&str]) -> Result<(), String> {
    let target = target(name).ok_or_else(|| format!("no target {name}"))?;

    for file in files {
        let input = fs::read(file).map_err(|error| format!("{file}: {error}"))?;
        target(&input);
        println!("{file}: no fault");
    }

    Ok(())
}

/// Writes each target's built-in inputs, its seeds, into its corpus.
fn write_seeds() -> Result<(), String> {
    for (name, _) in TARGETS {
        let dir = target_dir("corpus", name);
        fs::create_dir_all(&dir).map_err(|error| error.to_string())?;

        for (number, seed) in seeds(name).iter().enumerate() {
            let path = dir.join(format!("seed-{number:02}"));
            fs::write(path, seed).map_err(|error| error.to_string())?;
        }
    }

    Ok(())
}
