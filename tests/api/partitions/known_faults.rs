//! The faults in a partition that docs/internals/known-faults.md lists. Each test expects to fail.

use phalanx::testing::TestCluster;
use tokio::time::sleep;

use super::{CUT_DURATION, confirms};

#[tokio::test(start_paused = true)]
#[should_panic(expected = "only the larger side confirms")]
async fn a_node_that_joins_the_smaller_side_confirms_no_write() {
    let mut nodes = TestCluster::start(6).await.unwrap();
    nodes.partition(&[&[0, 1], &[2, 3, 4, 5]]);
    sleep(CUT_DURATION).await;

    let index = nodes.add(|config| config).await.unwrap();
    nodes.partition(&[&[0, 1, index], &[2, 3, 4, 5]]);
    assert!(confirms(&nodes[2]).await.unwrap());

    let is_confirmed = confirms(&nodes[index]).await.unwrap();
    assert!(!is_confirmed, "only the larger side confirms");
}
