//! Small utilities without I/O: back-offs, text for messages, and a map that is quick to compile.

pub mod backoff;
pub mod display;
mod share;
pub mod small_map;
