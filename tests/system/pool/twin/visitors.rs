//! The rows in which visitors leave, pause and stream. The example has neither keys nor TLS, so
//! those rows use a `PoolClient`.

use std::{net::SocketAddr, sync::atomic::Ordering::SeqCst, time::Duration};

use futures_util::future::join_all;
use http_body_util::BodyExt as _;
use hyper::{Request, Response, body::Incoming, http::request::Builder};
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use phalanx::lb::pool::PoolBody;
use tokio::time::timeout;
use tower::{BoxError, ServiceExt as _, service_fn};

use super::{TO_NOTICE, envoy_for};
use crate::pool::upstreams::{Upstreams, connector, pool_of, send};
use crate::pool::{Proxy, nginx, shop::Shop};
use crate::support::wait::{LIMIT, until};
use crate::support::{agents::Desk, balancers::Program, ports::reserved_port};

/// The time after which a hasty visitor leaves.
const HASTE: Duration = Duration::from_millis(60);

type Open = Response<PoolBody<Incoming>>;

/// Three shops behind the example and behind its twin.
struct Mall {
    shops: Vec<Shop>,
    fronts: [Upstreams; 2],
    _programs: (Proxy, Program, Desk),
}

impl Mall {
    async fn open(name: &str) -> Option<Self> {
        let shops = join_all([(); 3].map(|()| Shop::start())).await;
        let addresses = [0, 1, 2].map(|number| shops[number].address);
        let desk = Desk::new();
        let (twin, proxy) = if name == "nginx" {
            (
                nginx_before(&desk, &addresses, "http", "").await?,
                Proxy::start(&[]).await,
            )
        } else {
            let pings = "http2_protocol_options: { initial_stream_window_size: 65536, \
                connection_keepalive: { interval: 5s, timeout: 5s } }";
            let text = include_str!("../envoy.yaml").replace("timeout: 3s", "timeout: 0s");
            let text = text.replace("http2_protocol_options: {}", pings);
            (
                envoy_for(&desk, &text, addresses).await?,
                Proxy::start(&[("HTTP2", "1")]).await,
            )
        };
        for (number, address) in addresses.iter().enumerate() {
            proxy.order(&format!("backends add web-{number} {address} --pool web"));
        }
        let fronts = [proxy.front, twin.front].map(client_of);
        for front in &fronts {
            assert_eq!(failed_pages(front, "GET", 30, LIMIT).await, 0);
        }
        Some(Self {
            shops,
            fronts,
            _programs: (proxy, twin, desk),
        })
    }
}

async fn nginx_before(
    desk: &Desk,
    backends: &[SocketAddr],
    scheme: &str,
    rule: &str,
) -> Option<Program> {
    let servers: Vec<_> = backends
        .iter()
        .map(|address| format!("server {address};"))
        .collect();
    let http = format!(
        "upstream web {{ {rule} {} keepalive 16; }}
         proxy_http_version 1.1; proxy_set_header Connection ''; proxy_connect_timeout 3s; proxy_buffering off;
         server {{ listen @FRONT; location / {{ proxy_pass {scheme}://web; }} }}",
        servers.concat()
    );
    nginx(desk, &http).await
}

fn client_of(front: SocketAddr) -> Upstreams {
    let client = Client::builder(TokioExecutor::new()).build_http();
    Upstreams::new(service_fn(move |mut request: Request<String>| {
        *request.uri_mut() = format!("http://{front}{}", request.uri()).parse().unwrap();
        let answer = client.request(request);
        async { Ok::<_, BoxError>(answer.await?.map(PoolBody::from)) }
    }))
}

async fn open(front: &Upstreams, request: Builder) -> Open {
    timeout(
        LIMIT,
        front.clone().oneshot(request.body(String::new()).unwrap()),
    )
    .await
    .unwrap()
    .unwrap()
}

async fn open_many(front: &Upstreams, path: &str, count: usize) -> Vec<Open> {
    let mut responses = Vec::new();
    for _ in 0..count {
        responses.push(open(front, Request::get(path)).await);
    }
    responses
}

fn port_of(response: &Open) -> u16 {
    response.headers()["x-port"]
        .to_str()
        .unwrap()
        .parse()
        .unwrap()
}

/// Ten users share the requests.
async fn failed_pages(front: &Upstreams, method: &str, count: usize, patience: Duration) -> usize {
    let users = (0..10).map(|_| async {
        let mut failed = 0;
        for _ in 0..count / 10 {
            let page = timeout(patience, send(front, Request::builder().method(method))).await;
            failed += usize::from(!matches!(page, Ok(Ok(page)) if page == "good"));
        }
        failed
    });
    join_all(users).await.into_iter().sum()
}

/// Measures both fronts in turn, and prints the row.
async fn row(
    what: &str,
    twin: &str,
    fronts: &[Upstreams; 2],
    measure: impl AsyncFn(&Upstreams) -> usize,
) -> (usize, usize) {
    let ours = measure(&fronts[0]).await;
    let theirs = measure(&fronts[1]).await;
    println!("twin: | {what} | {ours} | {twin} | {theirs} |");
    (ours, theirs)
}

#[tokio::test]
async fn a_visitor_who_aborts_requests_or_provokes_errors_moves_no_other_user() {
    let shops = join_all([(); 3].map(|()| Shop::start())).await;
    let addresses: Vec<_> = shops.iter().map(|shop| shop.address).collect();
    let desk = Desk::new();
    let Some(twin) = nginx_before(&desk, &addresses, "http", "hash $http_x_user consistent;").await
    else {
        return;
    };
    let (_cluster, pool) = pool_of(&addresses);
    let client = pool.client(|_| Client::builder(TokioExecutor::new()).build_http());
    let fronts = [
        Upstreams::new(client.by_key(|head| head.headers.get("x-user").cloned())),
        client_of(twin.front),
    ];
    let homes = async |front: &Upstreams| {
        let mut homes = Vec::new();
        for user in 0..120 {
            homes.push(port_of(
                &open(front, Request::get("/").header("x-user", user)).await,
            ));
        }
        homes
    };
    for path in ["/slow", "/broken"] {
        let (moved, _) = row(
            &format!("users moved by {path}"),
            "nginx",
            &fronts,
            async |front| {
                let before = homes(front).await;
                for _ in 0..25 {
                    let _ = timeout(
                        HASTE,
                        send(front, Request::get(path).header("x-user", "hasty")),
                    )
                    .await;
                }
                homes(front)
                    .await
                    .iter()
                    .zip(before)
                    .filter(|(now, before)| *now != before)
                    .count()
            },
        )
        .await;
        assert_eq!(moved, 0, "{path}");
    }
}

#[tokio::test]
async fn a_restarted_backend_gets_its_share_of_new_streams() {
    let Some(mall) = Mall::open("nginx").await else {
        return;
    };
    let restarted = &mall.shops[2];
    let is_there = |stream: &Open| port_of(stream) == restarted.address.port();
    let (ours, theirs) = row(
        "new streams of 150 at a restarted backend",
        "nginx",
        &mall.fronts,
        async |front| {
            let mut old = open_many(front, "/events", 30).await;
            restarted.state.restart.notify_waiters();
            for cut in old.iter_mut().filter(|stream| is_there(stream)) {
                assert!(cut.collect().await.is_err());
            }
            open_many(front, "/events", 150)
                .await
                .into_iter()
                .filter(is_there)
                .count()
        },
    )
    .await;
    assert!(ours * 2 >= theirs, "{ours} against {theirs}");
}

#[tokio::test]
async fn neither_paused_downloads_nor_open_streams_hold_up_pages() {
    let Some(mall) = Mall::open("envoy").await else {
        return;
    };
    let sent = || {
        mall.shops
            .iter()
            .map(|shop| shop.state.video_bytes.load(SeqCst))
            .sum::<usize>()
    };
    let (failed, _) = row(
        "failed pages beside paused downloads",
        "envoy",
        &mall.fronts,
        async |front| {
            let _paused = open_many(front, "/video", 12).await;
            let mut before = 0;
            until("the buffers are full", || {
                std::mem::replace(&mut before, sent()) == sent()
            })
            .await;
            failed_pages(front, "GET", 60, LIMIT).await
        },
    )
    .await;
    assert_eq!(failed, 0);
    let (failed, _) = row(
        "failed pages beside the limit of streams",
        "envoy",
        &mall.fronts,
        async |front| {
            let _streams = open_many(front, "/events", 60).await;
            failed_pages(front, "GET", 60, LIMIT).await
        },
    )
    .await;
    assert_eq!(failed, 0);
    assert_eq!(
        send(&mall.fronts[0], Request::get("/login")).await.unwrap(),
        "good"
    );
}

#[tokio::test]
async fn connections_that_a_firewall_has_forgotten_are_replaced() {
    let Some(mall) = Mall::open("envoy").await else {
        return;
    };
    for shop in &mall.shops {
        shop.state.forget.notify_waiters();
    }
    let patience = Duration::from_secs(2);
    let failed = join_all(
        mall.fronts
            .iter()
            .map(|front| failed_pages(front, "GET", 450, patience)),
    )
    .await;
    println!(
        "twin: | failed pages after a firewall forgets | {} | envoy | {} |",
        failed[0], failed[1]
    );
    assert!(failed[0] <= failed[1] + 3 * TO_NOTICE, "{failed:?}");
}

#[tokio::test]
async fn posts_leave_a_backend_that_is_frozen_before_its_tls_handshake() {
    let site = rcgen::generate_simple_self_signed(["origin.example".into()]).unwrap();
    let [desk, of_sound] = [Desk::new(), Desk::new()];
    of_sound.write("site.pem", site.cert.pem());
    of_sound.write("site.key", site.signing_key.serialize_pem());
    let second = reserved_port();
    let http = format!(
        "ssl_certificate site.pem; ssl_certificate_key site.key;
         server {{ listen @FRONT ssl; listen {second} ssl; return 200 good; }}"
    );
    let Some(sound) = nginx(&of_sound, &http).await else {
        return;
    };
    let frozen = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let addresses = [sound.front, second, frozen.local_addr().unwrap()];
    let twin = nginx_before(&desk, &addresses, "https", "").await.unwrap();
    let (_cluster, pool) = pool_of(&addresses);
    let connector = connector(site.cert.der(), "origin.example", false);
    let client =
        pool.client(move |_| Client::builder(TokioExecutor::new()).build(connector.clone()));
    let fronts = [
        Upstreams::new(client.https().answer_within(Duration::from_secs(3))),
        client_of(twin.front),
    ];
    let posts = async |front: &Upstreams| failed_pages(front, "POST", 300, LIMIT).await;
    assert_eq!(
        row(
            "failed POSTs with a frozen TLS backend",
            "nginx",
            &fronts,
            posts
        )
        .await
        .0,
        0
    );
}

#[tokio::test]
async fn drawn_visitors_fail_no_page_of_others() {
    for twin in ["nginx", "envoy"] {
        let Some(mall) = Mall::open(twin).await else {
            return;
        };
        let (failed, _) = row(
            "failed pages among drawn visitors",
            twin,
            &mall.fronts,
            async |front| {
                join_all((0..8).map(|seed| visit(front, seed)))
                    .await
                    .into_iter()
                    .sum()
            },
        )
        .await;
        assert_eq!(failed, 0);
    }
}

/// Makes 50 drawn steps. Returns how many pages have failed.
async fn visit(front: &Upstreams, seed: u64) -> usize {
    let mut draw = fastrand::Rng::with_seed(seed);
    let mut held = Vec::new();
    let mut failed = 0;
    for _ in 0..50 {
        match draw.u8(..20) {
            0 => held.push(open(front, Request::get("/video")).await),
            1..=3 => held.push(open(front, Request::get("/events")).await),
            4 => held.clear(),
            5..=7 => drop(timeout(HASTE, send(front, Request::get("/slow"))).await),
            8..=9 => drop(open_many(front, "/broken", 6).await),
            _ => {
                let page = timeout(LIMIT, send(front, Request::get("/"))).await;
                failed += usize::from(!matches!(page, Ok(Ok(page)) if page == "good"));
            }
        }
    }
    drop(held);
    failed
}
