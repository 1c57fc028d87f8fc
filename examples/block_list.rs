//! A block list for a fleet of proxies. A client that probes one proxy for secrets is refused by
//! all for a minute, also by one that joins later.
//!
//! `start_proxy` and `guard` are the parts to copy. The rest runs three proxies on this host, and
//! plays the client.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use axum::extract::{ConnectInfo, Request, State};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse as _, Response};
use axum::{Router, body::Body, http::StatusCode};
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use phalanx::{
    Cluster, Config, Map, NodeId, certs::Authority, lb::limits::client_key, state::WriteOptions,
};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::time::{sleep, timeout};

/// The time limit of every wait.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

type Error = Box<dyn std::error::Error>;

#[derive(Serialize, Deserialize)]
struct Ban {
    why: String,
}

#[derive(Clone)]
struct BlockList {
    bans: Map<Ban>,
    ban_time: Duration,
}

struct Proxy {
    cluster: Cluster,
    address: SocketAddr,
}

async fn start_proxy(config: Config, ban_time: Duration) -> Result<Proxy, Error> {
    let cluster = Cluster::new(config)?;
    let list = BlockList {
        bans: cluster.map("bans")?,
        ban_time,
    };

    cluster.start().await?;
    cluster.wait_synced(WAIT_TIMEOUT).await?; // so that every ban applies to the first request

    let upstream = async || "hello\n"; // a real proxy forwards the request here
    let app = Router::new()
        .fallback(upstream)
        .layer(middleware::from_fn_with_state(list, guard));

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;

    let service = app.into_make_service_with_connect_info::<SocketAddr>();
    tokio::spawn(axum::serve(listener, service).into_future());
    Ok(Proxy { cluster, address })
}

/// Refuses a banned client, and bans a client that probes for secrets.
async fn guard(
    State(list): State<BlockList>,
    ConnectInfo(peer): ConnectInfo<SocketAddr>,
    request: Request,
    next: Next,
) -> Response {
    let client = client_key(peer.ip()); // all addresses of an IPv6 /64 count as one client
    if let Some(ban) = list.bans.get(&client) {
        let body = format!("banned: {}\n", ban.why);
        return (StatusCode::FORBIDDEN, body).into_response();
    }

    if request.uri().path() == "/.env" {
        let ban = Ban {
            why: "it has probed for secrets".into(),
        };

        // Each node expires the ban by itself, so nobody has to remove it.
        let options = WriteOptions::new().with_ttl(list.ban_time);
        if let Err(error) = list.bans.insert_with(&client, &ban, options) {
            eprintln!("{client} is not banned: {error}");
        }
        return StatusCode::FORBIDDEN.into_response();
    }

    next.run(request).await
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    run_scenario(Duration::from_secs(60)).await
}

async fn run_scenario(ban_time: Duration) -> Result<(), Error> {
    let authority = Authority::generate("edge")?;
    let config_1 = local_config(&authority, "proxy-1", None)?;
    let proxy_1 = start_proxy(config_1, ban_time).await?;
    let config_2 = local_config(&authority, "proxy-2", Some(&proxy_1))?;
    let proxy_2 = start_proxy(config_2, ban_time).await?;

    assert_eq!(get(&proxy_2, "/").await?, StatusCode::OK);
    println!("proxy-2 serves the client");

    get(&proxy_1, "/.env").await?;
    assert_eq!(get(&proxy_1, "/").await?, StatusCode::FORBIDDEN);
    println!("the client asks proxy-1 for /.env, and is banned for {ban_time:?}");

    wait_for_status(&proxy_2, StatusCode::FORBIDDEN).await?;
    println!("proxy-2 refuses it too");

    let config_3 = local_config(&authority, "proxy-3", Some(&proxy_2))?;
    let proxy_3 = start_proxy(config_3, ban_time).await?;
    assert_eq!(get(&proxy_3, "/").await?, StatusCode::FORBIDDEN);
    println!("proxy-3 joins, and refuses its first request; waiting for the ban to end");

    for proxy in [proxy_1, proxy_2, proxy_3] {
        wait_for_status(&proxy, StatusCode::OK).await?;
        println!("{} serves the client again", proxy.cluster.node_id());
        proxy.cluster.stop().await?;
    }

    Ok(())
}

/// Configures a node on a free port of this host. A real proxy uses `Config::load`.
fn local_config(authority: &Authority, name: &str, seed: Option<&Proxy>) -> Result<Config, Error> {
    let node_id = NodeId::new(name)?;
    let identity = authority.issue(&node_id)?;
    let mut config = Config::with_identity(identity);
    config.bind_address = Ipv4Addr::LOCALHOST.into();
    config.bind_port = 0;

    if let Some(seed) = seed {
        let address = seed.cluster.local_node().address;
        config.seeds.push(address.to_string());
    }

    Ok(config)
}

async fn get(proxy: &Proxy, path: &str) -> Result<StatusCode, Error> {
    let client = Client::builder(TokioExecutor::new()).build_http::<Body>();
    let uri = format!("http://{}{path}", proxy.address).parse()?;
    let response = client.get(uri).await?;
    Ok(response.status())
}

async fn wait_for_status(proxy: &Proxy, status: StatusCode) -> Result<(), Error> {
    timeout(WAIT_TIMEOUT, poll_until_status(proxy, status)).await?
}

async fn poll_until_status(proxy: &Proxy, status: StatusCode) -> Result<(), Error> {
    while get(proxy, "/").await? != status {
        sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

#[cfg(test)]
mod slow {
    #[tokio::test]
    async fn a_ban_reaches_all_proxies_and_a_later_one_and_then_ends() {
        let ban_time = std::time::Duration::from_secs(12);
        super::run_scenario(ban_time).await.unwrap();
    }
}
