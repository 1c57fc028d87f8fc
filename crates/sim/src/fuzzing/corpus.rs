//! Replays the regressions and the corpus in `fuzz`, and checks the size of the corpus.

use std::{fs, path::PathBuf};

use phalanx_proto::proto::testing::cases;

use super::{Mutator, TARGETS, seeds, target};

/// The largest corpus that the repository may contain, in bytes.
const CORPUS_SIZE_MAX: usize = 800 * 1024;
/// The minimum number of stored inputs, and of initial inputs, for each target.
const INPUTS_MIN: usize = 3;

/// Reads the inputs in `fuzz/<folder>/<target>`, in the order of their paths.
fn stored_inputs(folder: &str, target: &str) -> Vec<(PathBuf, Vec<u8>)> {
    let folder = PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("../../fuzz")
        .join(folder)
        .join(target);

    // A target without regressions has no such folder.
    let Ok(entries) = fs::read_dir(folder) else {
        return Vec::new();
    };

    let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.sort();

    paths
        .into_iter()
        .map(|path| (path.clone(), fs::read(path).unwrap()))
        .collect()
}

/// Prints the input's path when a target panics.
struct PrintPathOnPanic<'a>(&'a PathBuf);

impl Drop for PrintPathOnPanic<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("on the input {}", self.0.display());
        }
    }
}

fn replay(folder: &str) {
    for (name, target) in TARGETS {
        for (path, input) in stored_inputs(folder, name) {
            let _guard = PrintPathOnPanic(&path);
            target(&input);
        }
    }
}

#[test]
fn every_regression_input_passes() {
    replay("regressions");
}

#[test]
fn every_corpus_input_passes() {
    replay("corpus");
}

#[test]
fn every_target_has_inputs_and_they_stay_small() {
    let mut total_bytes = 0;
    for (name, _) in TARGETS {
        let inputs = stored_inputs("corpus", name);
        assert!(
            inputs.len() >= INPUTS_MIN,
            "{name} has {} inputs",
            inputs.len()
        );
        total_bytes += inputs.iter().map(|(_, input)| input.len()).sum::<usize>();
    }

    assert!(
        total_bytes < CORPUS_SIZE_MAX,
        "{total_bytes} bytes in the corpus: minimise it as fuzz/README.md says"
    );
}

mod slow {
    use super::*;

    #[test]
    fn every_seed_passes() {
        for (name, target) in TARGETS {
            let seeds = seeds(name);
            assert!(seeds.len() >= INPUTS_MIN, "{name}");

            // An ordinary run takes every fourth input.
            let step = if cases::all() { 1 } else { 4 };
            for seed in seeds.iter().step_by(step) {
                target(seed);
            }
        }

        assert!(target("nothing").is_none());
    }

    #[test]
    fn the_mutator_runs_every_target() {
        let rng_seed = 7;
        let inputs_per_target = 20;

        let mut mutator = Mutator::new(rng_seed, seeds);
        for number in 0..TARGETS.len() {
            assert!(mutator.run(number, inputs_per_target).is_ok());
        }
    }
}
