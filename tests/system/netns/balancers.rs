//! Hosts with `ip_nonlocal_bind`, as balancers with floating addresses have it.

use crate::{
    net::Net,
    node::{Fleet, agree, until},
};

#[tokio::test]
async fn where_any_address_can_be_bound_seeds_are_not_taken_for_the_node_itself() {
    let Some(mut net) = Net::new(&["ip"]) else { return };
    let (router, fleet, mut nodes) = (net.router("lan"), Fleet::new(), Vec::new());
    for number in 1..=2 {
        let host = net.plug(&router, ("10.9.7", number), &format!("n{number}"));
        host.set(&[("ip_nonlocal_bind", 1)]);
        let plan = fleet.node(&format!("n{number}"), &["10.9.7.1:7946", "10.9.7.2:7946"], "");
        nodes.push(plan.start(&host).await);
    }
    until(&mut nodes, "they are one cluster", |seen| agree(seen, 2)).await;
}
