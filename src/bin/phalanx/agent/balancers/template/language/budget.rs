//! Bounds the time, the memory and the output of one rendering.
//!
//! minijinja's fuel pays for an instruction or for 64 bytes. But it charges a list only for its own slots, so a list that holds
//! another one many times is cheap to build and endless to print. Such values are charged here for all that they hold.

use std::time::Duration;

use minijinja::{Error, ErrorKind, State, Value, value::ValueKind};
use tokio::time::Instant;

use crate::agent::clock;

const TIME_MAX: Duration = Duration::from_secs(5);
const OUTPUT_MAX: usize = 64 << 20;
/// Printing, comparing and dropping a value recurse through all its levels.
const DEPTH_MAX: usize = 32;
const FUEL: u64 = 2_000_000;
const FUEL_PER_ROW: u64 = 500;
/// The syntax of 0.1.0 can build no data, so its fuel need not bound memory.
pub(super) const CLASSIC_FUEL: u64 = 200_000_000;
const BYTES_PER_FUEL: usize = 64;

struct Spent {
    since: Instant,
    output: usize,
}

pub(super) fn fuel(rows: usize) -> u64 {
    FUEL + FUEL_PER_ROW * rows as u64
}

/// Fails if the time is up.
pub(super) fn check_time(state: &mut State<'_, '_>) -> Result<(), Error> {
    if spent(state).since.elapsed() > TIME_MAX {
        return Err(exhausted(format!("it takes more than {TIME_MAX:?}")));
    }
    Ok(())
}

pub(super) fn charge_output(state: &mut State<'_, '_>, bytes: usize) -> Result<(), Error> {
    let spent = spent(state);
    spent.output += bytes;
    if spent.output > OUTPUT_MAX {
        return Err(exhausted(format!("it prints more than {} MiB", OUTPUT_MAX >> 20)));
    }
    Ok(())
}

pub(super) fn charge_bytes(state: &State<'_, '_>, bytes: usize) -> Result<(), Error> {
    state.consume_fuel(1 + (bytes / BYTES_PER_FUEL) as u64)
}

/// Charges for a value and all that it holds. `enter` sees each of them, and says whether its parts count.
pub(super) fn charge_parts(
    state: &State<'_, '_>,
    value: &Value,
    depth: usize,
    enter: &impl Fn(&Value) -> Result<bool, Error>,
) -> Result<(), Error> {
    if depth > DEPTH_MAX {
        return Err(exhausted(format!("a value has more than {DEPTH_MAX} levels")));
    }
    charge_bytes(state, value.as_str().map_or(0, str::len))?;
    if !enter(value)? || value.as_object().is_none() {
        return Ok(());
    }
    for part in value.try_iter().into_iter().flatten() {
        charge_parts(state, &part, depth + 1, enter)?;
        if value.kind() == ValueKind::Map {
            charge_parts(state, &value.get_item(&part)?, depth + 1, enter)?;
        }
    }
    Ok(())
}

fn spent<'a>(state: &'a mut State<'_, '_>) -> &'a mut Spent {
    state.get_or_insert_extension_with(|| Spent { since: clock::now(), output: 0 })
}

fn exhausted(excess: String) -> Error {
    Error::new(ErrorKind::OutOfFuel, excess)
}
