//! A pool's service in front of nginx with two virtual hosts, and of a tonic server.

use std::{collections::BTreeSet, net::SocketAddr};

use http_body_util::BodyExt as _;
use hyper::{Request, Response, body::Incoming};
use hyper_rustls::{FixedServerNameResolver, HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::{Client, connect::HttpConnector};
use hyper_util::rt::TokioExecutor;
use phalanx::lb::{
    Backend, Fleet,
    pool::{Http2Client, Pool, PoolBody, RequestBody},
};
use phalanx::{Cluster, Config};
use rustls::{ClientConfig, RootCertStore, pki_types::CertificateDer};
use tonic::transport::{Endpoint, Server, server::TcpIncoming};
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
use tower::{BoxError, ServiceExt as _, util::BoxCloneSyncService};

use super::faulty::{Arrivals, Fault, Faulty};
use super::{nginx, shop::Shop};
use crate::support::{agents::Desk, ports::reserved_port, wait::LIMIT};

pub(super) type Upstreams =
    BoxCloneSyncService<Request<String>, Response<PoolBody<Incoming>>, BoxError>;

pub(super) fn pool_of(addresses: &[SocketAddr]) -> (Cluster, Pool) {
    let cluster = Cluster::new(Config::default()).unwrap();
    let fleet = Fleet::attach(&cluster).unwrap();
    for address in addresses {
        fleet
            .backends()
            .set(
                format!("web-{}", address.port()),
                Backend::at(address.to_string()),
            )
            .unwrap();
    }
    (cluster, fleet.pool(""))
}

pub(super) fn connector(
    root: &CertificateDer<'static>,
    name: &'static str,
    is_http2: bool,
) -> HttpsConnector<HttpConnector> {
    let mut roots = RootCertStore::empty();
    roots.add(root.clone()).unwrap();
    let provider = rustls::crypto::aws_lc_rs::default_provider();
    let config = ClientConfig::builder_with_provider(provider.into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let builder = HttpsConnectorBuilder::new()
        .with_tls_config(config)
        .https_or_http();
    let builder =
        builder.with_server_name_resolver(FixedServerNameResolver::new(name.try_into().unwrap()));
    if is_http2 {
        builder.enable_http2().build()
    } else {
        builder.enable_http1().build()
    }
}

fn upstreams(
    pool: &Pool,
    connector: HttpsConnector<HttpConnector>,
    is_http2: bool,
    is_tls: bool,
) -> Upstreams {
    if is_http2 {
        let client = pool.client(move |_| Http2Client::new(connector.clone()));
        return Upstreams::new(if is_tls { client.https() } else { client });
    }
    let client =
        pool.client(move |_| Client::builder(TokioExecutor::new()).build(connector.clone()));
    Upstreams::new(if is_tls { client.https() } else { client })
}

pub(super) async fn send(
    client: &Upstreams,
    request: hyper::http::request::Builder,
) -> Result<String, BoxError> {
    let response = client.clone().oneshot(request.body(String::new())?).await?;
    Ok(String::from_utf8(
        response.collect().await?.to_bytes().into(),
    )?)
}

#[tokio::test]
async fn each_host_reaches_its_site_over_few_connections_and_tls_verifies_the_programs_name() {
    let site = rcgen::generate_simple_self_signed(["origin.example".into()]).unwrap();
    for (options, protocol) in [
        ("", "HTTP/1.1"),
        ("http2", "HTTP/2.0"),
        ("ssl", "HTTP/1.1"),
        ("ssl http2", "HTTP/2.0"),
    ] {
        let (is_http2, is_tls) = (options.contains("http2"), options.contains("ssl"));
        let desk = Desk::new();
        desk.write("site.pem", site.cert.pem());
        desk.write("site.key", site.signing_key.serialize_pem());
        let servers = ["shop", "blog"].map(|site| {
            let answer = format!("{site} $host $server_protocol #$connection");
            format!(
                "server {{ listen @FRONT {options}; server_name .{site}.example; return 200 '{answer}'; }}"
            )
        });
        let http = format!(
            "ssl_certificate site.pem; ssl_certificate_key site.key; {}",
            servers.concat()
        );
        let Some(mut nginx) = nginx(&desk, &http).await else {
            return;
        };
        let (_cluster, pool) = pool_of(&[nginx.front]);
        let client = upstreams(
            &pool,
            connector(site.cert.der(), "origin.example", is_http2),
            is_http2,
            is_tls,
        );
        let mut connections = BTreeSet::new();
        for number in 0..1_000 {
            let site = ["shop", "blog"][number % 2];
            let host = format!("{number}.{site}.example");
            let request = if number % 3 == 0 {
                Request::get(format!("ftp://{host}/"))
            } else {
                Request::get("/").header("host", &host)
            };
            let answer = send(&client, request).await.unwrap();
            let (seen, connection) = answer.split_once(" #").unwrap();
            assert_eq!(seen, format!("{site} {host} {protocol}"));
            connections.insert(connection.to_owned());
            if number == 500 {
                nginx.restart().await;
            }
        }
        assert!(connections.len() < 10, "{options}: {connections:?}");
        if is_tls {
            let wrong = upstreams(
                &pool,
                connector(site.cert.der(), "other.example", is_http2),
                is_http2,
                true,
            );
            let error = send(&wrong, Request::get("https://origin.example/"))
                .await
                .unwrap_err();
            assert!(error.to_string().contains("not valid for name"), "{error}");
        }
    }
}

#[tokio::test]
async fn no_get_fails_for_closing_connections_and_no_post_for_a_goaway_before_it() {
    for (fault, method, faulty) in [
        (Fault::ClosesKept, "GET", 3),
        (Fault::GoAwayAtOnce, "POST", 2),
    ] {
        let backends = [0, 1, 2].map(|_| Faulty::start(&Arrivals::default()));
        for backend in &backends[..faulty] {
            backend.fault.send_replace(fault);
        }
        let (_cluster, pool) = pool_of(&backends.each_ref().map(|backend| backend.address));
        let client = match fault {
            Fault::ClosesKept => {
                Upstreams::new(pool.client(|_| Client::builder(TokioExecutor::new()).build_http()))
            }
            _ => Upstreams::new(pool.client(|_| Http2Client::new(HttpConnector::new()))),
        };
        for _ in 0..60 {
            assert_eq!(
                send(&client, Request::builder().method(method))
                    .await
                    .unwrap(),
                "good"
            );
        }
    }
}

#[tokio::test]
async fn a_backend_that_closes_kept_connections_fails_only_one_post() {
    let backend = Faulty::start(&Arrivals::default());
    backend.fault.send_replace(Fault::ClosesKept);
    let (_cluster, pool) = pool_of(&[backend.address]);
    let client =
        Upstreams::new(pool.client(|_| Client::builder(TokioExecutor::new()).build_http()));
    let mut failed = 0;
    for _ in 0..60 {
        failed += usize::from(send(&client, Request::post("/")).await.is_err());
    }
    assert_eq!(failed, 1);
}

#[tokio::test]
async fn a_visitors_bad_host_counts_against_no_backend() {
    let backends = [0, 1].map(|_| Faulty::start(&Arrivals::default()));
    let (_cluster, pool) = pool_of(&backends.each_ref().map(|backend| backend.address));
    let client = Upstreams::new(
        pool.client(|_| Http2Client::new(HttpConnector::new()))
            .by_key(|_| Some("key")),
    );
    let home = pool.pick_by("key").unwrap().address();
    for _ in 0..5 {
        send(&client, Request::post("/").header("host", "a b"))
            .await
            .unwrap_err();
    }
    assert_eq!(pool.pick_by("key").unwrap().address(), home);
}

#[tokio::test]
async fn tonics_channels_reach_its_server_past_a_refusing_and_a_blackholed_backend() {
    let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into())
        .unwrap()
        .with_nodelay(Some(true));
    let lost = Faulty::start(&Arrivals::default());
    lost.fault.send_replace(Fault::Blackholed);
    let (_cluster, pool) = pool_of(&[
        incoming.local_addr().unwrap(),
        reserved_port(),
        lost.address,
    ]);
    let (_reporter, health) = tonic_health::server::health_reporter();
    tokio::spawn(Server::builder().serve_with_incoming(health, incoming));
    let mut client = HealthClient::new(pool.client(|backend| {
        let endpoint = Endpoint::from_shared(format!("http://{}", backend.address())).unwrap();
        let channel = endpoint
            .connect_timeout(std::time::Duration::from_secs(2))
            .connect_lazy();
        channel.map_request(|request: Request<RequestBody>| request.map(tonic::body::Body::new))
    }));
    for _ in 0..60 {
        client.check(HealthCheckRequest::default()).await.unwrap();
    }
    let unknown = client
        .check(HealthCheckRequest {
            service: "unknown".into(),
        })
        .await;
    assert_eq!(unknown.unwrap_err().code(), tonic::Code::NotFound);
}

#[tokio::test]
async fn a_first_burst_beyond_the_backends_limit_of_streams_gets_further_connections() {
    let shop = Shop::start().await;
    let (_cluster, pool) = pool_of(&[shop.address]);
    let client = pool.client(|_| Http2Client::new(HttpConnector::new()));
    let streams = (0..45).map(|_| {
        client
            .clone()
            .oneshot(Request::post("/events").body(String::new()).unwrap())
    });
    let streams = tokio::time::timeout(LIMIT, futures_util::future::try_join_all(streams)).await;
    assert_eq!(streams.unwrap().unwrap().len(), 45);
}

#[tokio::test]
async fn routine_goaways_move_no_key_and_repeat_no_post() {
    let arrivals = Arrivals::default();
    let backends = [0, 1].map(|_| Faulty::start(&arrivals));
    for backend in &backends {
        backend.fault.send_replace(Fault::GoAway);
    }
    let (_cluster, pool) = pool_of(&backends.each_ref().map(|backend| backend.address));
    let client = pool
        .client(|_| Http2Client::new(HttpConnector::new()))
        .by_key(|_| Some("user"));
    let mut homes = BTreeSet::new();
    for number in 0..60 {
        let request = Request::post(format!("/{number}"))
            .body(String::new())
            .unwrap();
        let response = client.clone().oneshot(request).await.unwrap();
        homes.insert(
            response
                .extensions()
                .get::<phalanx::lb::pool::Upstream>()
                .unwrap()
                .address(),
        );
    }
    assert_eq!(homes.len(), 1);
    assert!(arrivals.lock().unwrap().values().all(|times| *times == 1));
}
