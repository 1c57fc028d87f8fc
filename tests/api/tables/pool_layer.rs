//! Tests a pool's tower layer over a client whose outcomes the test chooses.
//! `tests/commands/examples.rs` has real ones.

use std::{
    io::{self, ErrorKind},
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
};

use futures_util::stream;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::{
    Request, Response,
    body::{Body, Bytes, Frame},
};
use hyper_util::{
    client::legacy::Client,
    rt::{TokioExecutor, TokioIo},
};
use phalanx::{
    Cluster, Config,
    lb::{Fleet, LimitLayer, LimitRule, LimitRules, Limits, NoBackend, Picked, PoolBody, Rate},
};
use tokio::net::TcpStream;
use tower::{BoxError, Layer as _, ServiceExt as _, service_fn};

use super::list;

fn alone(backends: u16) -> (Cluster, Fleet) {
    let cluster = Cluster::new(Config::default()).unwrap();
    let fleet = Fleet::attach(&cluster).unwrap();
    list(&fleet, backends);
    (cluster, fleet)
}

fn open(fleet: &Fleet) -> u64 {
    fleet.balancers()["program"]
        .carried
        .values()
        .map(|carried| carried.open)
        .sum()
}

async fn send<Out: Body>(
    fleet: &Fleet,
    client: impl AsyncFn(Request<PoolBody<String>>) -> Result<Response<Out>, io::Error>,
) -> Result<Response<PoolBody<Out>>, BoxError> {
    let request = Request::post("/upload?to=7")
        .header("host", "shop.example")
        .body("data".to_owned())?;
    fleet
        .pool("web")
        .layer()
        .layer(service_fn(|request| client(request)))
        .oneshot(request)
        .await
}

#[tokio::test]
async fn a_request_gets_the_address_and_counts_until_its_response_body_ends_or_is_dropped()
-> Result<(), BoxError> {
    let (_cluster, fleet) = alone(1);
    let client = async |request: Request<PoolBody<String>>| {
        assert_eq!(request.uri(), "http://127.0.0.1:1/upload?to=7");
        assert_eq!(request.headers()["host"], "shop.example");
        let frames = ["be", "gun"].map(|part| Ok::<_, io::Error>(Frame::data(Bytes::from(part))));
        Ok(Response::new(StreamBody::new(stream::iter(frames))))
    };
    let (_head, mut body) = send(&fleet, client).await?.into_parts();
    body.frame().await;
    assert_eq!(open(&fleet), 1);
    while body.frame().await.is_some() {}
    assert_eq!(open(&fleet), 0);
    drop(send(&fleet, client).await?);
    let _empty = send(&fleet, async |_| Ok(Response::new(String::new()))).await?;
    assert_eq!(open(&fleet), 0);
    Ok(())
}

#[tokio::test]
async fn an_upgraded_connection_counts_while_the_guard_of_its_extensions_lives()
-> Result<(), BoxError> {
    let (_cluster, fleet) = alone(1);
    let response = send(&fleet, async |_| {
        Ok(Response::builder().status(101).body(String::new()).unwrap())
    })
    .await?;
    let guard = Arc::clone(response.extensions().get::<Arc<Picked>>().unwrap());
    drop(response);
    assert_eq!((guard.name(), open(&fleet)), ("web-1", 1));
    drop(guard);
    assert_eq!(open(&fleet), 0);
    Ok(())
}

#[tokio::test]
async fn the_host_of_the_uri_becomes_a_header_and_a_get_is_repeated_once() {
    let (_cluster, fleet) = alone(3);
    let attempts = &AtomicUsize::new(0);
    let client = service_fn(|request: Request<PoolBody<String>>| async move {
        assert_eq!(request.headers()["host"], "shop.example:8080");
        attempts.fetch_add(1, SeqCst);
        Err::<Response<String>, _>(io::Error::from(ErrorKind::ConnectionReset))
    });
    let request = Request::get("http://ann@shop.example:8080/")
        .body(String::new())
        .unwrap();
    fleet
        .pool("web")
        .layer()
        .layer(client)
        .oneshot(request)
        .await
        .unwrap_err();
    assert_eq!(attempts.load(SeqCst), 2);
}

#[derive(Clone, Copy, Debug)]
enum Touch {
    Nothing,
    Length,
    Data,
}

#[tokio::test]
async fn only_a_post_that_could_not_connect_is_repeated_or_opens_a_circuit() {
    for (kind, touch, attempts, opens) in [
        (ErrorKind::ConnectionRefused, Touch::Nothing, 3, true),
        (ErrorKind::ConnectionRefused, Touch::Length, 3, true),
        (ErrorKind::ConnectionRefused, Touch::Data, 1, true),
        (ErrorKind::TimedOut, Touch::Nothing, 3, true),
        (ErrorKind::HostUnreachable, Touch::Nothing, 3, true),
        (ErrorKind::TimedOut, Touch::Length, 1, false),
        (ErrorKind::ConnectionReset, Touch::Nothing, 1, false),
        (ErrorKind::AddrNotAvailable, Touch::Nothing, 1, false),
    ] {
        let (_cluster, fleet) = alone(4);
        let tried = Mutex::new(Vec::new());
        let client = async |mut request: Request<PoolBody<String>>| {
            tried.lock().unwrap().push(request.uri().port_u16());
            match touch {
                Touch::Nothing => {}
                Touch::Length => _ = request.body().size_hint(),
                Touch::Data => _ = request.body_mut().frame().await,
            }
            Err::<Response<String>, _>(io::Error::other(io::Error::from(kind)))
        };
        assert!(send(&fleet, client).await.unwrap_err().is::<io::Error>());
        let mut ports = tried.lock().unwrap().clone();
        ports.sort_unstable();
        ports.dedup();
        assert_eq!(
            (ports.len(), tried.lock().unwrap().len()),
            (attempts, attempts),
            "{kind} {touch:?}"
        );
        for _ in 0..16 {
            send(&fleet, client).await.unwrap_err();
        }
        assert_eq!(
            (!fleet.circuits().all().is_empty(), open(&fleet)),
            (opens, 0),
            "{kind} {touch:?}"
        );
    }
}

#[tokio::test]
async fn a_repeated_request_has_its_whole_body_and_a_5xx_opens_no_circuit() -> Result<(), BoxError>
{
    let (_cluster, fleet) = alone(3);
    let client = async |request: Request<PoolBody<String>>| {
        if request.uri().port_u16() != Some(3) {
            return Err(ErrorKind::ConnectionRefused.into());
        }
        assert_eq!(request.uri(), "http://127.0.0.1:3/upload?to=7");
        assert_eq!(request.headers()["host"], "shop.example");
        assert_eq!(
            request.into_body().collect().await.unwrap().to_bytes(),
            "data"
        );
        Ok(Response::builder().status(500).body(String::new()).unwrap())
    };
    for _ in 0..200 {
        assert_eq!(send(&fleet, client).await?.status(), 500);
    }
    assert_eq!(
        fleet.circuits().all().into_keys().collect::<Vec<_>>(),
        ["web-1", "web-2"]
    );
    Ok(())
}

#[tokio::test]
async fn any_error_of_hypers_connector_is_repeated_but_opens_no_circuit_unless_it_is_the_backends()
{
    let (_cluster, fleet) = alone(4);
    let attempts = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&attempts);
    let connector = service_fn(move |_| {
        counted.fetch_add(1, SeqCst);
        std::future::ready(Err::<TokioIo<TcpStream>, _>("too many open files"))
    });
    let client = fleet
        .pool("web")
        .layer()
        .layer(Client::builder(TokioExecutor::new()).build(connector));
    for _ in 0..20 {
        client
            .clone()
            .oneshot(Request::new(String::new()))
            .await
            .unwrap_err();
    }
    assert_eq!(
        (attempts.load(SeqCst), fleet.circuits().all().len()),
        (60, 0)
    );
}

#[tokio::test]
async fn an_empty_pool_is_the_error() {
    let (_cluster, fleet) = alone(0);
    assert!(
        send(&fleet, async |_| Ok(Response::new(String::new())))
            .await
            .unwrap_err()
            .is::<NoBackend>()
    );
}

#[tokio::test]
async fn a_limit_layer_follows_the_rules_and_keeps_the_headers_of_a_backend() -> Result<(), BoxError>
{
    let cluster = Cluster::new(Config::default())?;
    let rules = LimitRules::attach(&cluster)?;
    let layer = LimitLayer::by_rules(Limits::attach(&cluster)?, rules.clone(), |head| {
        Some(head.uri.to_string())
    });
    let backend = service_fn(|request: Request<()>| async move {
        let own = request
            .uri()
            .path()
            .ends_with("own")
            .then_some(("x-ratelimit-limit", "5000"));
        own.into_iter()
            .fold(Response::builder(), |head, (name, value)| {
                head.header(name, value)
            })
            .body(())
    });
    let ask = async |path: &str| {
        let response = layer
            .layer(backend)
            .oneshot(Request::get(path).body(()).unwrap())
            .await
            .unwrap();
        let limit = response
            .headers()
            .get("x-ratelimit-limit")
            .map_or("none", |it| it.to_str().unwrap());
        format!("{} {limit}", response.status().as_u16())
    };
    assert_eq!(ask("/a").await, "200 none");
    let mut dry_run = LimitRule::new("/a*", Rate::per_hour(0));
    dry_run.dry_run = true;
    rules.set("trial", dry_run)?;
    rules.set("all", LimitRule::new("*", Rate::per_hour(1)))?;
    rules.set("free", LimitRule::unlimited("/free"))?;
    for (path, answers) in [
        ("/a", ["200 1", "429 1"]),
        ("/own", ["200 5000", "429 1"]),
        ("/free", ["200 none", "200 none"]),
    ] {
        assert_eq!([ask(path).await, ask(path).await], answers, "{path}");
    }
    Ok(())
}
