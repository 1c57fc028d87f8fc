//! Fuzz targets: functions that take arbitrary bytes and panic only if an invariant of the library
//! is violated. They use no socket or clock. The unit tests replay the inputs in `fuzz`.
//!
//! The targets are in `core`, `direct`, `enrol`, `keeper`, `script`, `value` and `files`. `input`
//! generates messages, `checked_core` checks a core, `seeds` has initial inputs, and `mutate` is a
//! simple fuzzer.

mod checked_core;
mod core;
#[cfg(test)]
mod corpus;
mod direct;
mod enrol;
mod files;
mod input;
mod keeper;
mod mutate;
mod script;
pub mod seeds;
mod value;

pub use self::{
    mutate::{Fault, Mutator},
    seeds::seeds,
};

/// A function that a fuzzer calls with each input.
pub type Target = fn(&[u8]);

/// Every target, by the name of its folder in `fuzz/corpus`.
pub const TARGETS: [(&str, Target); 12] = [
    ("message", self::core::message),
    ("frames", self::core::frames),
    ("hello", self::core::hello),
    ("direct", direct::direct),
    ("keeper", keeper::keeper),
    ("value", value::value),
    ("script", script::script),
    ("config", files::config),
    ("pem", files::pem),
    ("crl", files::crl),
    ("spiffe", files::spiffe),
    ("enrol", enrol::enrol),
];

/// Returns the target with this name. The function is `const`, so that a binary which names one
/// target contains no code of the others.
#[must_use]
pub const fn target(name: &str) -> Option<Target> {
    let mut index = 0;
    while index < TARGETS.len() {
        let (target_name, target) = TARGETS[index];
        if bytes_equal(target_name.as_bytes(), name.as_bytes()) {
            return Some(target);
        }
        index += 1;
    }

    None
}

/// Slice equality for `const` contexts.
const fn bytes_equal(a: &[u8], b: &[u8]) -> bool {
    let mut index = 0;
    while index < a.len() && index < b.len() && a[index] == b[index] {
        index += 1;
    }

    index == a.len() && index == b.len()
}
