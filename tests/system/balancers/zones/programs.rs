//! The balancers of a zone, configured by the manual's recipes.

use std::{net::SocketAddr, time::Duration};

use http_body_util::BodyExt as _;
use hyper::{Request, Response, server::conn::http1, service::service_fn};
use hyper_util::{
    client::legacy::Client,
    rt::{TokioExecutor, TokioIo},
};
use phalanx::{Cluster, lb::Fleet};
use tokio::net::{TcpListener, TcpStream};
use tower::{BoxError, ServiceExt as _};

use crate::support::{
    agents::{Agent, Desk},
    balancers::{HAPROXY_CFG, Program},
    nodes,
    ports::reserved_port,
};

pub(super) const CADDY: &str = include_str!("../../../../contrib/caddy/zones.tmpl");
const TRAEFIK: &str = include_str!("../../../../contrib/traefik/zones.yml.tmpl");
const PAGES: [&str; 3] = [
    include_str!("../../../../docs/haproxy.md"),
    include_str!("../../../../docs/nginx.md"),
    include_str!("../../../../docs/multi-datacenter.md"),
];

/// The first block of code in those pages that contains `mark`.
pub(super) fn recipe(mark: &str) -> &'static str {
    let mut blocks = PAGES
        .iter()
        .flat_map(|page| page.split("```").skip(1).step_by(2));

    let block = blocks.find(|block| block.contains(mark)).expect(mark);
    block.split_once('\n').unwrap().1
}

/// Replaces the part of a file that begins with `from` and ends before `to`.
fn splice(desk: &Desk, file: &str, from: &str, to: &str, text: &str) {
    let old = desk.read(file);
    let start = old.find(from).unwrap();
    let end = start + old[start..].find(to).unwrap();
    desk.write(file, [&old[..start], text, &old[end..]].concat());
}

/// The five programs that an agent steers; `None` if one is not installed.
pub(super) fn steered(desk: &Desk) -> Option<Vec<Program>> {
    let mut haproxy = haproxy(desk, recipe("allbackups"))?;
    haproxy.table =
        "[haproxy]\nsocket = 'haproxy.sock'\nstate-file = 'haproxy.state'\nsticky-timeout = 1\n"
            .into();

    let nginx = Program::nginx(desk)?;
    splice(
        desk,
        "upstream.conf.tmpl",
        "    server {{",
        "{% endfor",
        recipe("elif backend.standby"),
    );

    let traefik = Program::traefik(desk)?;
    let template = TRAEFIK.replace("127.0.0.1:1", &reserved_port().to_string());
    desk.write("traefik.yml.tmpl", template);

    let (envoy, caddy) = (Program::envoy(desk)?, caddy(desk)?);
    Some(vec![haproxy, envoy, nginx, traefik, caddy])
}

pub(super) fn caddy(desk: &Desk) -> Option<Program> {
    let caddy = Program::caddy(desk)?;
    let own = desk.read("Caddyfile.tmpl");
    let (options, site) = own.split_at(own.find("\n:").unwrap() + 1);
    let (site, _) = site.split_once("\n\treverse_proxy").unwrap();
    desk.write(
        "Caddyfile.tmpl",
        [options, &CADDY.replace(":8080 {", site)].concat(),
    );

    Some(caddy)
}

/// An HAProxy that sends all requests to `backend`, which is a section with the name `web`.
pub(super) fn haproxy(desk: &Desk, backend: &str) -> Option<Program> {
    let mut haproxy = Program::new("haproxy", "haproxy", desk.dir.path())?;
    let (head, _) = HAPROXY_CFG.split_once("frontend front").unwrap();
    let front = format!(
        "frontend front\n    bind {}\n    default_backend web\n",
        haproxy.front
    );
    desk.write(
        "haproxy.cfg",
        [&head.replace("@NAME", "haproxy"), &front, backend].concat(),
    );
    haproxy.arguments = "-W -f haproxy.cfg".into();
    Some(haproxy)
}

/// A proxy on `Pool::prefer_zone`, with a node of its own. Returns its address.
pub(super) async fn rust_proxy(desk: &Desk, seed: &Agent, zone: &str) -> SocketAddr {
    let mut config = nodes::node(&desk.authority, "program", &[]);
    config.seeds = vec![seed.address.clone()];
    config.zone = Some(zone.into());
    let cluster = Cluster::new(config).unwrap();
    let pool = Fleet::attach(&cluster).unwrap().pool("web").prefer_zone();
    cluster.start().await.unwrap();
    pool.wait_ready(Duration::from_secs(60)).await.unwrap();
    tokio::spawn(pool.check_every(Duration::from_millis(500), TcpStream::connect));

    let client = pool.client(|_| Client::builder(TokioExecutor::new()).build_http());
    let forward = service_fn(move |request: Request<hyper::body::Incoming>| {
        let response = client.clone().oneshot(request);
        async move {
            let body = response.await?.into_body().collect().await?.to_bytes();
            Ok::<_, BoxError>(Response::new(http_body_util::Full::new(body)))
        }
    });

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let _node = cluster;
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(
                http1::Builder::new().serve_connection(TokioIo::new(stream), forward.clone()),
            );
        }
    });
    address
}
