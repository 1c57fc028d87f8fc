//! The fault scenario of `simulate run`: a cluster forms, suffers faults while users write, and
//! must then converge.

use std::{collections::BTreeSet, ops::Range, time::Duration};

use phalanx_proto::{
    NodeId,
    types::state::{Options, StateType, Value},
};

use crate::sim::{World, Zones, fault_kinds::ScheduledFault};

const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(300);
/// Mean intervals between writes, of which a sim seed draws one. With a short interval, digests
/// never stabilise; with a long one, writes never overlap.
const WRITE_INTERVALS_MS: [u64; 5] = [100, 300, 1_000, 3_000, 10_000];
/// The number of different keys that are written.
const KEY_COUNT: u32 = 40;
/// The range of the time to live, for the writes that have one.
const TTL_MS: Range<u64> = 100..20_000;

#[derive(Debug)]
pub(crate) struct FaultOutcome {
    pub(crate) fault_kinds: BTreeSet<ScheduledFault>,
    /// Time from the end of the faults to convergence.
    pub(crate) agreed_after: Duration,
    pub(crate) writes: u64,
}

/// Runs `nodes` nodes through `duration` of faults of the given `kinds`, or of kinds that the seed
/// draws.
///
/// # Panics
/// As soon as a check fails, or if the nodes do not agree in the end.
pub(crate) fn run_with_faults(
    world: &mut World,
    nodes: usize,
    duration: Duration,
    kinds: Option<&BTreeSet<ScheduledFault>>,
) -> FaultOutcome {
    world.zones = Zones::for_seed(world.seed, world.link);
    world.start(nodes);
    world.run_to_agreement(Duration::from_secs(60));

    let fault_kinds = match kinds {
        None => world.schedule_random_faults(duration),
        Some(kinds) => {
            world.schedule_faults(kinds, duration);
            kinds.clone()
        }
    };

    let interval_ms = draw_write_interval(world);
    let end = world.now + super::micros(duration);
    let mut writes = 0;
    while world.now < end {
        write_random_key(world);
        writes += 1;

        // The delay is uniform, with `interval_ms` as its mean.
        let delay_ms = world.rng.u64(1..2 * interval_ms);
        world.run(Duration::from_millis(delay_ms));
    }

    world.run(Duration::from_millis(1));
    let agreed_after = world.run_to_agreement(CONVERGENCE_TIMEOUT);
    if world.is_checked {
        assert_eq!(world.all_applied(), Ok(()));
    }

    assert!(
        world.total_faults() > 0,
        "{fault_kinds:?} were drawn, but no fault was injected"
    );

    FaultOutcome {
        fault_kinds,
        agreed_after,
        writes,
    }
}

/// Draws the mean interval between writes, in milliseconds.
pub(super) fn draw_write_interval(world: &mut World) -> u64 {
    WRITE_INTERVALS_MS[world.rng.usize(..WRITE_INTERVALS_MS.len())]
}

/// Writes one of a few keys at a random node, sometimes with a time to live. Occasionally removes
/// the key instead.
pub(super) fn write_random_key(world: &mut World) {
    let live = world.live();
    if live.is_empty() {
        return;
    }

    let writer: NodeId = live[world.rng.usize(..live.len())].clone();
    let types = [
        StateType::DRAIN,
        StateType::CONNTRACK,
        StateType::HEALTH,
        StateType::shared("routes"),
    ];
    let state_type = &types[world.rng.usize(..types.len())];
    let key = format!("k{}", world.rng.u32(..KEY_COUNT));

    // Of twenty operations, three are removals and one is a write with a time to live.
    match world.rng.u32(..20) {
        0..=2 => _ = world.remove(&writer, state_type, &key),
        3 => {
            let ttl_ms = world.rng.u64(TTL_MS);
            let ttl = Some(Duration::from_millis(ttl_ms));
            let value = Value::encode(&world.now).expect("a number can be encoded");
            let options = Options {
                ttl,
                ..Options::default()
            };
            world.broadcast_with(&writer, state_type, &key, value, options);
        }
        _ => {
            let text = format!("{writer} at {}", world.now);
            world.broadcast(&writer, state_type, &key, &text);
        }
    }
}
