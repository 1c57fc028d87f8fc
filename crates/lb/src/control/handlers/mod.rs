//! Handlers for control requests. `dispatch` passes each request to its handler.

mod apply;
mod backends;
pub(super) mod balancers;
pub(super) mod dispatch;
mod drain_report;
mod drains;
mod floor;
pub(super) mod limits;
mod list_edits;
pub(super) mod list_plan;
pub(super) mod pipelined;
mod record_watch;
mod records;
pub(super) mod roll;
mod set;
pub(super) mod targets;
mod watching;
