//! Leases in a cluster with a node of the release.

use phalanx::{Config, lease::Voters};

use super::{programs, programs::configure_program, start};
use crate::support::{agents::Desk, lines::Lines, nodes, wait::until};

#[tokio::test]
async fn a_released_node_is_a_voter_that_does_not_answer() {
    let Some([released, _]) = programs() else {
        return;
    };
    let desk = Desk::new();
    let old = start(&desk, &released, "lb-1", None).await;
    configure_program(&desk, &old);
    let node = nodes::started(Config::load(desk.path("program.toml")).unwrap()).await;
    until("both are alive", || node.cluster_size() == 2).await;
    let (lines, _kept) = Lines::keep();

    let voters = Voters::attach(&node, ["lb-1", "program"]).unwrap();
    let has_warned = || !lines.with(&["no answer from lb-1", "0.2.0"]).is_empty();
    tokio::select! {
        result = voters.acquire("leader") => panic!("{result:?}"),
        () = until("it says why it waits", has_warned) => {}
    }
}
