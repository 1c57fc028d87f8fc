//! Gathers the condition and the history of the fleet, for the handlers and the live view.

mod backend_events;
pub(super) mod backend_rows;
pub(super) mod balancer_events;
pub(super) mod balancer_reports;
mod certificates;
pub(super) mod history;
pub(super) mod journal;
pub(super) mod latency;
mod readiness;
pub(super) mod roles;
mod signer;
pub(super) mod summary;
mod zone_routes;
