//! Hosts with `ip_nonlocal_bind`, as balancers with floating addresses have it.

use crate::{
    netns::node::{agree, until_seen},
    support::{agents::Desk, namespaces::Net},
};

#[tokio::test]
async fn where_any_address_can_be_bound_seeds_are_not_taken_for_the_node_itself() {
    let Some(mut net) = Net::new(&["ip"]) else {
        return;
    };
    let (router, desk, mut nodes) = (net.router("lan"), Desk::new(), Vec::new());
    for number in 1..=2 {
        let host = net.plug(&router, ("10.9.7", number), &format!("n{number}"));
        host.set(&[("ip_nonlocal_bind", 1)]);
        let plan = desk.plan(
            &format!("n{number}"),
            &["10.9.7.1:7946", "10.9.7.2:7946"],
            "",
        );
        nodes.push(plan.start(&host).await);
    }
    until_seen(&mut nodes, "they are one cluster", |seen| agree(seen, 2)).await;
}
