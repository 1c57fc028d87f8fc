//! Tests that start several agents each, and take seconds.

mod enrolment;
mod hosts;
mod kills;
mod roles;
mod roll;
mod rolling;
