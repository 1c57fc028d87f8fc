//! Tests that start several agents each, and take seconds.

mod enrolment;
mod founding;
mod hosts;
mod kills;
mod roles;
mod roll;
mod rolling;
mod saved_state;
