//! The status with which a pool picks a backend, or leaves it out.

/// The fleet's decision on a backend in one pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::lb) enum PickStatus {
    Ready,
    /// Only a peer's circuit excludes the backend, so it gets a trial request: one request that
    /// tests whether it works from this node.
    OnTrial,
    /// The backend fails, but the pool's floor (its minimum of backends in use) keeps it in use.
    KeptByFloor,
    Drained,
    Disabled,
    /// The backend's checks fail, or its circuit is open.
    Down,
}
