//! The faults of the tables that docs/internals/known-faults.md lists. Each test expects to fail.

use super::{
    flows::after_a_takeover_unknown_to_the_third_node,
    support::{flow_key, secs},
};

#[test]
#[should_panic(expected = "the third node knows the flow")]
fn a_third_node_keeps_a_flow_whose_new_claim_is_five_seconds_late() {
    let mut cluster = after_a_takeover_unknown_to_the_third_node();

    cluster.advance(secs(5));
    cluster.deliver_all(0, 2);

    let view = cluster.nodes[2].logic.view(&flow_key(1));
    assert!(view.is_some(), "the third node knows the flow");
}
