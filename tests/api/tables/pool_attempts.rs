//! Tests how long a request through a pool's client counts as open, and which failures are repeated
//! or open a circuit. `tests/commands/examples.rs` has real clients.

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
    lb::{
        Fleet,
        pool::{NoBackend, Picked, PoolBody, RequestBody, UpstreamError},
    },
};
use tokio::net::TcpStream;
use tower::{BoxError, ServiceExt as _, service_fn};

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

async fn send<Out, Answer>(
    fleet: &Fleet,
    client: impl Fn(Request<RequestBody>) -> Answer + Clone + Send + Sync + 'static,
) -> Result<Response<PoolBody<Out>>, BoxError>
where
    Out: Body + Send + 'static,
    Answer: Future<Output = io::Result<Response<Out>>> + Send + 'static,
{
    let request = Request::post("/upload?to=7")
        .header("host", "shop.example")
        .body("data".to_owned())?;
    let service = fleet
        .pool("web")
        .client(move |_| service_fn(client.clone()));
    service.oneshot(request).await
}

#[tokio::test]
async fn a_request_gets_the_address_and_counts_until_its_response_body_ends_or_is_dropped()
-> Result<(), BoxError> {
    let (_cluster, fleet) = alone(1);
    let client = async |request: Request<RequestBody>| {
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
    let attempts: &AtomicUsize = Box::leak(Box::default());
    let client = service_fn(move |request: Request<RequestBody>| async move {
        assert_eq!(request.headers()["host"], "shop.example:8080");
        attempts.fetch_add(1, SeqCst);
        Err::<Response<String>, _>(io::Error::from(ErrorKind::ConnectionReset))
    });
    let request = Request::get("http://ann@shop.example:8080/")
        .body(String::new())
        .unwrap();
    fleet
        .pool("web")
        .client(move |_| client)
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
        (ErrorKind::ConnectionRefused, Touch::Data, 3, true),
        (ErrorKind::TimedOut, Touch::Nothing, 3, true),
        (ErrorKind::HostUnreachable, Touch::Nothing, 3, true),
        (ErrorKind::TimedOut, Touch::Length, 1, false),
        (ErrorKind::ConnectionReset, Touch::Nothing, 1, false),
        (ErrorKind::AddrNotAvailable, Touch::Nothing, 1, false),
    ] {
        let (_cluster, fleet) = alone(4);
        let tried: &Mutex<Vec<_>> = Box::leak(Box::default());
        let client = move |mut request: Request<RequestBody>| async move {
            tried.lock().unwrap().push(request.uri().port_u16());
            match touch {
                Touch::Nothing => {}
                Touch::Length => _ = request.body().size_hint(),
                Touch::Data => _ = request.body_mut().frame().await,
            }
            Err::<Response<String>, _>(io::Error::other(io::Error::from(kind)))
        };
        assert!(
            send(&fleet, client)
                .await
                .unwrap_err()
                .is::<UpstreamError>()
        );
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
    let client = async |request: Request<RequestBody>| {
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
        .client(move |_| Client::builder(TokioExecutor::new()).build(connector.clone()));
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
