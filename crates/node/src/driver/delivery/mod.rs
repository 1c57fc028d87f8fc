//! Delivers events, changes of records and direct messages to the application, through bounded
//! queues.

pub(super) mod arrival_times;
pub(super) mod bounded_queue;
pub(super) mod change_queue;
mod channel_quota;
pub(super) mod direct;
pub(super) mod events;
pub(super) mod lanes;
pub(super) mod map_queue;
pub(super) mod operator_writes;
mod provider_queue;
pub(super) mod providers;
mod readers;
pub(super) mod threads;
pub(super) mod vanished_records;
pub(super) mod watchers;
