//! After `drain --wait` has succeeded, no request reaches the backend.
//!
//! Each test starts a real balancer with an agent, and drains under traffic; the backends count
//! their requests. Where the answer must be *open* or *unknown*, the command fails and names the
//! balancer and the cause, until that is removed.

mod booting;
mod containers;
mod envoy;
pub(super) mod haproxy;
mod harmless;
mod large;
mod machines;
mod nginx;
mod nginx_marks;
mod old_workers;
mod pools;
mod recipes;
mod rolling;
mod shutdown;
mod starting;
mod templates;
mod unknown;

use crate::support::balancers::host::Host;

/// Moves web-1 to the third backend's address while a request is open at the first.
async fn change_the_address_under_a_request(host: &Host) {
    let request = host.open_request(0).await;
    host.run(&[
        "backends",
        "add",
        "web-1",
        &host.backends[2].address.to_string(),
        "--pool",
        "web",
    ]);
    host.uses(2).await;
    host.waits("web-1", &["1 open"]);
    request.finish().await;
    host.drain(&["web-1"], &[0, 2]).await;
}

/// Removes web-2 from the list while a request is open there.
async fn remove_the_entry_under_a_request(host: &Host) {
    let request = host.open_request(1).await;
    host.run(&["backends", "remove", "web-2"]);
    host.waits("web-2", &["1 open"]);
    request.finish().await;
    host.drain(&["web-2"], &[1]).await;
}
