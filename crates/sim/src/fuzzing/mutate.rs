//! A mutation fuzzer without coverage feedback. It finds less than libFuzzer, but needs no tools.

use std::panic::{AssertUnwindSafe, catch_unwind};

use phalanx_node::util::sync::panic_message;

use super::{TARGETS, Target};

/// The maximum length of a generated input.
const INPUT_LEN_MAX: usize = 4_096;
/// Tokens to insert: headers with excessive lengths, and extreme numbers.
const DICTIONARY: [&[u8]; 10] = [
    b"\xdd\xff\xff\xff\xff",
    b"\xdf\x7f\xff\xff\xff",
    b"\xc6\xff\xff\xff\xff",
    b"\xdb\xff\xff\xff\xf0",
    b"\xdc\xff\xff",
    b"\xc9\x7f\xff\xff\xff\x01",
    b"\xcf\xff\xff\xff\xff\xff\xff\xff\xff",
    b"\xcf\x40\x00\x00\x00\x00\x00\x00\x00",
    b"\x80\x80\x80\x80",
    b"\xff\x7f",
];

/// An input on which a target panicked.
#[derive(Debug)]
#[expect(clippy::exhaustive_structs, reason = "plain data")]
pub struct Fault {
    /// The target's name.
    pub target: &'static str,
    /// The input.
    pub input: Vec<u8>,
    /// The panic message.
    pub message: String,
}

/// Runs targets on random mutations of their corpora.
#[derive(Debug)]
pub struct Mutator {
    rng: fastrand::Rng,
    corpora: Vec<(&'static str, Target, Vec<Vec<u8>>)>,
}

impl Mutator {
    /// Creates a mutator from a random seed and a function that returns each target's corpus.
    pub fn new(seed: u64, load_corpus: impl Fn(&str) -> Vec<Vec<u8>>) -> Self {
        let corpora = TARGETS
            .iter()
            .map(|(name, target)| (*name, *target, load_corpus(name)))
            .collect();

        Self {
            rng: fastrand::Rng::with_seed(seed),
            corpora,
        }
    }

    /// Runs the target at index `target` on `times` inputs.
    ///
    /// # Errors
    /// The first input on which it panics.
    pub fn run(&mut self, target: usize, times: usize) -> Result<(), Fault> {
        let Some((name, run, corpus)) = self.corpora.get(target) else {
            return Ok(());
        };

        for _ in 0..times {
            let input = mutated_input(&mut self.rng, corpus);
            let result = catch_unwind(AssertUnwindSafe(|| run(&input)));
            if let Err(payload) = result {
                return Err(Fault {
                    target: name,
                    input,
                    message: panic_message(&*payload),
                });
            }
        }

        Ok(())
    }
}

/// Picks an input from the corpus, and applies one to six mutations to it.
fn mutated_input(rng: &mut fastrand::Rng, corpus: &[Vec<u8>]) -> Vec<u8> {
    let mut input = rng.choice(corpus).cloned().unwrap_or_default();
    let mutation_count = rng.usize(1..=6);
    for _ in 0..mutation_count {
        mutate(&mut input, rng, corpus);
    }

    input.truncate(INPUT_LEN_MAX);
    input
}

fn mutate(input: &mut Vec<u8>, rng: &mut fastrand::Rng, corpus: &[Vec<u8>]) {
    const REMOVED_LEN_BOUND: usize = 16;
    const NOISE_LEN_BOUND: usize = 24;
    const COPIED_LEN_BOUND: usize = 64;

    let offset = rng.usize(..=input.len());
    let is_within_input = offset < input.len();

    match rng.u8(..9) {
        // Replace a byte, flip a bit, or change a byte by at most one. At the end of the input
        // there is no byte, and the last arm applies instead.
        0 if is_within_input => input[offset] = rng.u8(..),
        1 if is_within_input => input[offset] ^= 1 << rng.u8(..8),
        2 if is_within_input => {
            let zero_to_two = rng.u8(..3);
            input[offset] = input[offset].wrapping_add(zero_to_two).wrapping_sub(1);
        }

        // Remove the end, but at most half of the input; or a short range.
        3 => {
            let min_len = input.len() / 2;
            input.truncate(offset.max(min_len));
        }
        4 => {
            let end = (offset + rng.usize(..REMOVED_LEN_BOUND)).min(input.len());
            input.drain(offset..end);
        }

        // Insert a token or random bytes.
        5 => {
            let token = DICTIONARY[rng.usize(..DICTIONARY.len())];
            input.splice(offset..offset, token.iter().copied());
        }
        6 => {
            let len = rng.usize(1..NOISE_LEN_BOUND);
            let noise: Vec<u8> = (0..len).map(|_| rng.u8(..)).collect();
            input.splice(offset..offset, noise);
        }

        // Append a copy of a range.
        7 => {
            let end = (offset + rng.usize(..COPIED_LEN_BOUND)).min(input.len());
            input.extend_from_within(offset..end);
        }

        // Replace the end with that of another input.
        _ => {
            let other_input = rng.choice(corpus).cloned().unwrap_or_default();
            let start = rng.usize(..=other_input.len());
            input.truncate(offset);
            input.extend(&other_input[start..]);
        }
    }
}
