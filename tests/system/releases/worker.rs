//! A service whose jobs count their requests, which works with this build and with the release.
//! `.ci/common` builds it as an example of the release.

use std::path::PathBuf;

use phalanx::{
    Cluster, Config, Error,
    jobs::{Job, Jobs},
};

pub(crate) fn names() -> impl Iterator<Item = String> {
    (0..24).map(|number| format!("job-{number}"))
}

#[allow(dead_code, reason = "only the example of the release has a `main`")]
#[tokio::main]
async fn main() -> Result<(), Error> {
    let config = std::env::args_os().nth(1).unwrap();
    let stop = async {
        tokio::signal::ctrl_c().await.unwrap();
    };
    run(config.into(), stop).await
}

/// Runs the node until `stop` completes.
pub(crate) async fn run(config: PathBuf, stop: impl Future<Output = ()>) -> Result<(), Error> {
    let cluster = Cluster::new(Config::load(config)?)?;
    cluster.start().await?;

    let jobs = Jobs::attach(&cluster, "counts")?;
    jobs.run(names(), count, stop).await?;
    cluster.stop().await
}

async fn count(mut job: Job) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let mut count: u64 = job.load()?.unwrap_or_default();
    while let Some(request) = job.next_request().await {
        count += 1;
        job.save(&count)?;
        request.answer(count.to_string());
    }
    Ok(())
}
