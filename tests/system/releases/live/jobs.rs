//! Jobs in a cluster with a node of the release.

use phalanx::{Config, Membership};

use super::{programs, programs::configure_program, start};
use crate::support::{agents::Desk, nodes, wait::until};

/// Whether that node works on one of many jobs. A node that is still syncing has none.
fn has_job(members: &Membership, name: &str) -> bool {
    let mut workers = (0..60).filter_map(|number| members.worker(format!("job-{number}")));
    workers.any(|worker| worker.as_str() == name)
}

#[tokio::test]
async fn a_released_node_gets_jobs_once_it_is_synced() {
    let Some([released, _]) = programs() else {
        return;
    };
    let desk = Desk::new();
    let old = start(&desk, &released, "lb-1", None).await;
    configure_program(&desk, &old);

    let node = nodes::started(Config::load(desk.path("program.toml")).unwrap()).await;
    until("the new node is synced", || node.is_synced()).await;

    until("both nodes have jobs", || {
        let members = node.members();
        has_job(&members, "lb-1") && has_job(&members, "program")
    })
    .await;
}
