//! Real balancers obey the fleet under load. Behaviour is asserted; times are printed.

mod alerts;
mod block_list;
mod changes;
mod drained;
mod envoy_health;
mod floor;
mod jinja;
mod limits;
mod own_files;
mod renewal;
mod roles;
#[cfg(feature = "tower")]
mod roll;
mod slots;
mod stick_tables;
mod story;
mod twin;
mod unused;
mod verdicts;
mod zones;
