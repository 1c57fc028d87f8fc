//! Bounds the time, the memory and the output of one rendering.
//!
//! One unit of minijinja's fuel pays for an instruction or for 64 bytes. But minijinja charges a
//! list only for its own slots, so a list that contains another one many times is cheap to build
//! and very expensive to print. Such values are charged here for all that they contain.
//!
//! *Fuel* is the allowance of one rendering, which fails when it is used up. To *charge* is to
//! consume fuel.

use std::{io, time::Duration};

use minijinja::{Error, ErrorKind, State, Value, value::ValueKind};
use tokio::time::Instant;

use super::backend_value::BackendItem;
use crate::agent::clock;

const RENDER_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const MIB: usize = 1024 * 1024;
pub(super) const OUTPUT_MAX: usize = 64 * MIB;
/// The maximum nesting depth of a value. Printing, comparing and dropping recurse through all its
/// levels.
const DEPTH_MAX: usize = 32;
const FUEL_BASE: u64 = 2_000_000;
const FUEL_PER_ROW: u64 = 500;
/// Pays for a loop over the backends inside another.
const FUEL_PER_PAIR_OF_ROWS: u64 = 50;
const FUEL_MAX: u64 = 200_000_000;
/// The maximum charge for one value. It bounds the memory where the rows grant much fuel.
const FUEL_PER_VALUE_MAX: u64 = 4_000_000;
const BYTES_PER_FUEL: usize = 64;
/// The minimum charge, so that no number of short values is free.
const FUEL_PER_CHARGE: u64 = 1;

/// The time of a rendering's first check.
struct StartTime(Instant);

/// The output of a rendering, which refuses to grow beyond its limit.
#[derive(Default)]
pub(super) struct BoundedOutput {
    pub(super) bytes: Vec<u8>,
}

impl io::Write for BoundedOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.bytes.len() + bytes.len() > OUTPUT_MAX {
            return Err(io::ErrorKind::FileTooLarge.into());
        }

        self.bytes.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The fuel of one rendering. `row_count` counts each backend once for each of its pools.
pub(super) fn fuel(row_count: usize) -> u64 {
    let rows = row_count as u64;
    let fuel = FUEL_BASE + FUEL_PER_ROW * rows + FUEL_PER_PAIR_OF_ROWS * rows * rows;
    fuel.min(FUEL_MAX)
}

/// Fails if the rendering has reached its timeout. The first call starts the clock.
pub(super) fn check_time(state: &mut State<'_, '_>) -> Result<(), Error> {
    let StartTime(started_at) = state.get_or_insert_extension_with(|| StartTime(clock::now()));
    if started_at.elapsed() > RENDER_TIMEOUT {
        let reason = format!("it takes more than {RENDER_TIMEOUT:?}");
        return Err(limit_error(reason));
    }

    Ok(())
}

pub(super) fn charge_bytes(state: &State<'_, '_>, bytes: usize) -> Result<(), Error> {
    let fuel_for_bytes = (bytes / BYTES_PER_FUEL) as u64;
    state.consume_fuel(FUEL_PER_CHARGE + fuel_for_bytes)
}

/// Charges for a value and all that it contains, except for the fields of backends. Also fails if
/// the value is too large, or nested too deeply, as one that contains itself is.
pub(super) fn charge(state: &State<'_, '_>, value: &Value) -> Result<(), Error> {
    let consumed_before = consumed_fuel(state);
    charge_nested(state, value, 0)?;

    if consumed_fuel(state) - consumed_before > FUEL_PER_VALUE_MAX {
        return Err(limit_error("it takes too much memory".into()));
    }

    Ok(())
}

fn consumed_fuel(state: &State<'_, '_>) -> u64 {
    state.fuel_levels().map_or(0, |(consumed, _)| consumed)
}

fn charge_nested(state: &State<'_, '_>, value: &Value, depth: usize) -> Result<(), Error> {
    if depth > DEPTH_MAX {
        let reason = format!("a value has more than {DEPTH_MAX} levels");
        return Err(limit_error(reason));
    }

    charge_bytes(state, value.as_str().map_or(0, str::len))?;
    if value.as_object().is_none() || BackendItem::from_value(value).is_some() {
        return Ok(());
    }

    let Ok(items) = value.try_iter() else {
        return Ok(());
    };

    for item in items {
        charge_nested(state, &item, depth + 1)?;

        // The items of a map are its keys.
        if value.kind() == ValueKind::Map {
            let entry = value.get_item(&item)?;
            charge_nested(state, &entry, depth + 1)?;
        }
    }

    Ok(())
}

/// Every limit uses the kind `OutOfFuel`, by which `explain_error` recognises it.
fn limit_error(reason: String) -> Error {
    Error::new(ErrorKind::OutOfFuel, reason)
}
