//! Rate limits against one central token bucket that sees the same requests.

mod distance;
mod exactness;
mod faults;
mod fleet;
mod halves;
mod hub;
#[cfg(feature = "tower")]
mod layer;
mod traces;
