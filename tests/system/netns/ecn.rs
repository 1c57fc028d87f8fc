//! A path that drops packets with ECN marks, as some firewalls do.

use crate::{
    netns::node::{agree, until_seen},
    support::{agents::Desk, namespaces::Net},
};

#[tokio::test]
async fn nodes_meet_over_a_path_that_drops_ecn_marks() {
    let Some(mut net) = Net::new(&["ip", "nft"]) else {
        return;
    };
    let (router, desk) = (net.router("lan"), Desk::new());
    let mut nodes = Vec::new();
    for number in [1, 2] {
        let name = format!("n{number}");
        let host = net.plug(&router, ("10.9.1", number), &name);
        host.nft(
            "add table ip t\nadd chain ip t in { type filter hook input priority 0; }\n\
             add rule ip t in ip ecn != not-ect drop",
        );
        nodes.push(desk.plan(&name, &["10.9.1.1:7946"], "").start(&host).await);
    }
    until_seen(&mut nodes, "they meet", |seen| agree(seen, 2)).await;
}
