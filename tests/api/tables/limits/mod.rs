//! Rate limits against one central token bucket that sees the same requests.

mod exactness;
mod faults;
mod fleet;
mod hub;
mod traces;
