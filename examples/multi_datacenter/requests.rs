//! Sends requests from one zone, lets that zone's backends fail, and shows where the requests go.

use std::{collections::BTreeMap, error::Error, net::Ipv4Addr, time::Duration};

use phalanx::lb::{Backend, BackendState, Fleet, pool::Pool};
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinHandle,
};

use super::{Node, Timeline, ZONES};

const REQUEST_COUNT: usize = 100;
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

pub(super) async fn fail_over(timeline: &Timeline, nodes: &[Node]) -> Result<(), Box<dyn Error>> {
    let balancer = &nodes[0];
    let fleet = Fleet::attach(&balancer.cluster)?;
    let pool = fleet.pool("web").prefer_zone();
    let checks = tokio::spawn(pool.check_every(CHECK_INTERVAL, TcpStream::connect));

    let mut servers = BTreeMap::new();
    for zone in ZONES {
        servers.insert(zone, start_backend(&fleet, zone).await?);
    }
    let has_all = || fleet.entries().len() == ZONES.len();
    timeline
        .wait_for("each zone has a backend", has_all)
        .await?;
    print_requests(timeline, &pool).await?;

    servers[balancer.zone].abort();
    let has_moved = || fleet.view("web-fra").state == BackendState::Down;
    timeline
        .wait_for(
            "the backend of fra has died, and its checks have failed",
            has_moved,
        )
        .await?;
    print_requests(timeline, &pool).await?;

    checks.abort();
    Ok(())
}

/// Starts a server that accepts connections until it is aborted, and lists it.
async fn start_backend(fleet: &Fleet, zone: &str) -> Result<JoinHandle<()>, Box<dyn Error>> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;

    let mut backend = Backend::at(listener.local_addr()?.to_string());
    backend.pool = Some("web".into());
    backend.zone = Some(zone.into());
    fleet.backends().set(format!("web-{zone}"), backend)?;

    Ok(tokio::spawn(async move {
        while listener.accept().await.is_ok() {}
    }))
}

async fn print_requests(timeline: &Timeline, pool: &Pool) -> Result<(), Box<dyn Error>> {
    let mut counts = BTreeMap::<String, usize>::new();
    for _ in 0..REQUEST_COUNT {
        let picked = pool.pick()?;
        TcpStream::connect(picked.address()).await?;
        picked.succeeded();
        *counts.entry(picked.name().into()).or_default() += 1;
    }

    timeline.print(&format!(
        "{REQUEST_COUNT} requests of fra-1 go to {counts:?}"
    ));
    Ok(())
}
