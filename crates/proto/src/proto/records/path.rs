//! The paths by which records reach a node.

/// How records arrived, which decides whether known ones are verified, and how widely new ones are
/// gossiped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecordPath {
    /// For relaying. Known records are verified too, or peers would blame this node for a forgery.
    Spread,
    /// For this node only. Known records are skipped.
    Direct,
    /// Resent to repair a divergence.
    Resent,
}
