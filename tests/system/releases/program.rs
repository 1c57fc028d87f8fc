//! A balancer in Rust without a control socket, which works with this build and with the release.
//! `.ci/common` builds it as an example of the release.
//!
//! Its floor keeps two backends of the pool `web` in use. It publishes the names of the backends
//! that take its requests, as the key `used` of the map `program`.

use std::{convert::Infallible, path::PathBuf, time::Duration};

use phalanx::{
    Cluster, Config, Error,
    lb::{Fleet, FleetRules, MinReady},
};

const PUBLISH_INTERVAL: Duration = Duration::from_millis(50);

#[allow(dead_code, reason = "only the example of the release has a `main`")]
#[tokio::main]
async fn main() -> Result<(), Error> {
    let stop = async {
        tokio::signal::ctrl_c().await.unwrap();
    };
    run("program.toml".into(), stop).await
}

/// Runs the node until `stop` completes.
pub(crate) async fn run(config: PathBuf, stop: impl Future<Output = ()>) -> Result<(), Error> {
    let cluster = Cluster::new(Config::load(config)?)?;
    let mut rules = FleetRules::default();
    rules.min_ready.orders = MinReady::count(2);
    let fleet = Fleet::attach_with(&cluster, rules)?;
    cluster.start().await?;

    tokio::select! {
        Err(error) = publish(&cluster, &fleet) => Err(error),
        () = stop => cluster.stop().await.map(drop),
    }
}

async fn publish(cluster: &Cluster, fleet: &Fleet) -> Result<Infallible, Error> {
    let map = cluster.map::<Vec<String>>("program")?;
    loop {
        let names = fleet.backends().all().into_keys();
        let used: Vec<_> = names
            .filter(|name| fleet.try_open(name).is_some())
            .collect();
        if map.get("used").as_deref() != Some(&used) {
            map.insert("used", &used)?;
        }

        tokio::time::sleep(PUBLISH_INTERVAL).await;
    }
}
