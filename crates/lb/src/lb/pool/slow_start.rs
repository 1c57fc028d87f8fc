//! Lets a cold backend's share of the requests grow over a window.
//!
//! The weights in a pool's snapshot stay fixed. A choice of a cold backend is instead repeated with
//! the probability that its weight would lack, which is rejection sampling.

use std::{sync::Arc, time::Duration};

use phalanx_node::util::clock;

use super::slot::Slot;

/// The share of its weight with which a backend begins, as in Envoy.
const WARMTH_MIN: f64 = 0.1;
/// The number of choices after which any backend is taken, since all may be cold.
const CHOICES_MAX: usize = 8;

pub(super) fn choose<'a>(
    window: Duration,
    choose: impl Fn() -> Option<&'a Arc<Slot>>,
) -> Option<&'a Arc<Slot>> {
    for _ in 1..CHOICES_MAX {
        let slot = choose()?;
        if is_accepted(slot, window) {
            return Some(slot);
        }
    }

    choose()
}

fn is_accepted(slot: &Slot, window: Duration) -> bool {
    let Some(cold_since) = slot.cold_since else {
        return true;
    };

    let age = clock::monotonic().duration_since(cold_since);
    age >= window || fastrand::f64() < age.div_duration_f64(window).max(WARMTH_MIN)
}
