//! This library is empty. `cargo package --workspace` needs a target within each package's folder,
//! and the demo's program lies outside.
