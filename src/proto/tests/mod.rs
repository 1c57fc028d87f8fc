//! Tests of the core's rules: bytes in, outputs out. Whole clusters are tested in `sim`.

mod acks;
mod ages;
mod backlog;
mod bad_input;
mod distrust;
mod last_check;
mod membership;
mod models;
mod old_writes;
mod overload;
mod push_pull;
mod reconfigure;
mod relays;
mod repair;
mod restarts;
mod retirement;
mod returns;
mod revocation_lists;
mod signatures;
mod slow_key;
mod small_worlds;
mod state;
mod tombstones;
mod unknown_roots;
mod vectors;
mod wire_versions;
