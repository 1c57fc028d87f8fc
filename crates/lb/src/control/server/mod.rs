//! Serves the control socket: its file, its connections, and the rights of each client.

pub(super) mod access;
mod client_slots;
pub(super) mod connection;
mod path_lock;
pub(super) mod refusal_log;
pub(super) mod socket;
