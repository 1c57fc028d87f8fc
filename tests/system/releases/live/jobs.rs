//! Jobs in a cluster whose other members never say whether they are synced.

use phalanx::{Config, Membership};

use super::{programs, programs::configure_program, start};
use crate::support::{agents::Desk, nodes, wait::until};

fn workers(members: &Membership) -> Vec<String> {
    let worker_of = |job: String| {
        // The release does a job if it is the owner.
        assert_eq!(members.worker(&job), members.owner(&job), "{job}");
        members.worker(&job).unwrap().to_string()
    };
    (0..60)
        .map(|number| worker_of(format!("job-{number}")))
        .collect()
}

#[tokio::test]
async fn every_job_has_the_worker_that_the_release_expects() {
    let Some([released, _]) = programs() else {
        return;
    };
    let desk = Desk::new();
    let old = start(&desk, &released, "lb-1", None).await;
    configure_program(&desk, &old);

    let node = nodes::started(Config::load(desk.path("program.toml")).unwrap()).await;
    until("the new node is synced", || node.is_synced()).await;

    let workers = workers(&node.members());
    for name in ["lb-1", "program"] {
        assert!(workers.contains(&name.into()), "{name}: {workers:?}");
    }
}
