//! Failure detection, in order: `schedule`, `probe`, `suspicion`, `last_check`.
//!
//! `round_trip`, `awareness`, `overload` and `false_alarms` hold the evidence for
//! `membership::timeouts`. `zones` picks peers by zone. `lost_zones` and `isolation` distinguish
//! partitions from deaths. `closed_port` detects killed processes early, where `port_trust` allows
//! it. `grace` extends the timeouts of members whose packets still arrive.

pub(super) mod awareness;
pub(in crate::proto) mod closed_port;
pub(super) mod false_alarms;
mod grace;
pub(super) mod isolation;
pub(super) mod last_check;
pub(super) mod lost_zones;
pub(super) mod overload;
pub(super) mod port_trust;
pub(super) mod probe;
pub(in crate::proto) mod round_trip;
pub(in crate::proto) mod schedule;
pub(super) mod suspicion;
mod zones;
