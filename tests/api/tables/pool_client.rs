//! Tests a pool's service over clients whose outcomes the test chooses. `tests/system/pool` has
//! real ones.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use futures_util::{StreamExt as _, stream};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Body as _, Bytes, Frame};
use hyper::{HeaderMap, Request, Response, Version};
use phalanx::lb::{
    FleetRules,
    pool::{RequestBody, Upstream, UpstreamError},
};
use tokio::time::{Instant, sleep, timeout};
use tower::{BoxError, ServiceExt as _, limit::ConcurrencyLimit, service_fn};

use super::pool::{alone, hold, set, shares};
use super::{list, secs};

fn counter() -> &'static AtomicUsize {
    Box::leak(Box::default())
}

async fn echo(request: Request<RequestBody>) -> Result<Response<String>, BoxError> {
    Ok(Response::new(String::from_utf8(
        request.into_body().collect().await?.to_bytes().into(),
    )?))
}

#[tokio::test]
async fn the_visitor_chooses_the_host_but_neither_the_scheme_nor_the_version() {
    let (_cluster, fleet) = alone(FleetRules::default(), None);
    list(&fleet, 5);
    let pool = fleet.pool("web");
    let client = pool.client(|_| {
        service_fn(|request: Request<RequestBody>| {
            assert_eq!(
                (request.uri().scheme_str(), request.version()),
                (Some("https"), Version::HTTP_11)
            );
            assert_eq!(
                [&request.headers()["host"], &request.headers()["cookie"]],
                ["shop.example", "a=1; b=2"]
            );
            echo(request)
        })
    });
    let client = client
        .https()
        .by_key(|head| head.headers.get("host").cloned());
    for _ in 0..10 {
        let request = Request::get("http://shop.example/")
            .version(Version::HTTP_2)
            .header("host", "other");
        let request = request
            .header("cookie", "a=1")
            .header("cookie", "b=2")
            .body(String::new())
            .unwrap();
        let response = client.clone().oneshot(request).await.unwrap();
        let upstream: &Upstream = response.extensions().get().unwrap();
        assert_eq!(
            upstream.name(),
            pool.pick_by("shop.example").unwrap().name()
        );
    }
}

#[tokio::test]
async fn a_request_is_repeated_with_its_whole_body_only_where_that_is_safe() {
    for (method, len, kind, expected) in [
        ("GET", 0, ErrorKind::ConnectionReset, 2),
        ("PUT", 65_536, ErrorKind::ConnectionReset, 2),
        ("PUT", 65_537, ErrorKind::ConnectionReset, 1),
        ("POST", 0, ErrorKind::ConnectionReset, 1),
        ("POST", 0, ErrorKind::TimedOut, 1),
        ("POST", 9, ErrorKind::TimedOut, 1),
        ("POST", 9, ErrorKind::ConnectionRefused, 3),
    ] {
        let (_cluster, fleet) = alone(FleetRules::default(), None);
        list(&fleet, 4);
        let attempts = counter();
        let failing = service_fn(move |request: Request<RequestBody>| async move {
            attempts.fetch_add(1, SeqCst);
            assert_eq!(request.body().size_hint().exact(), Some(len as u64));
            assert_eq!(echo(request).await.unwrap().body().len(), len);
            Err::<Response<String>, _>(io::Error::from(kind))
        });
        let request = Request::builder()
            .method(method)
            .body("x".repeat(len))
            .unwrap();
        let error = fleet
            .pool("web")
            .client(move |_| failing)
            .oneshot(request)
            .await
            .unwrap_err();
        assert!(
            error.is::<UpstreamError>() && error.to_string().starts_with("backend web-"),
            "{error}"
        );
        assert_eq!(
            attempts.load(SeqCst),
            expected,
            "{method} of {len} after {kind}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_upload_outlasts_the_time_limit_and_a_backend_that_hangs_in_its_middle() {
    let (_cluster, fleet) = alone(FleetRules::default(), None);
    list(&fleet, 2);
    let attempts = counter();
    let hanging_once = service_fn(move |mut request: Request<RequestBody>| async move {
        if attempts.fetch_add(1, SeqCst) == 0 {
            request.body_mut().frame().await;
            std::future::pending::<()>().await;
        }
        echo(request).await
    });
    let client = fleet
        .pool("web")
        .client(move |_| hanging_once)
        .answer_within(secs(3));
    let parts = stream::iter(b"abcdef".chunks(1).map(Bytes::from).collect::<Vec<_>>()).then(
        |part| async move {
            sleep(secs(2)).await;
            Ok::<_, io::Error>(Frame::data(part))
        },
    );
    let response = client
        .oneshot(Request::put("/").body(StreamBody::new(parts)).unwrap())
        .await
        .unwrap();
    assert_eq!(response.collect().await.unwrap().to_bytes(), "abcdef");
}

#[tokio::test(start_paused = true)]
async fn a_fault_anywhere_in_the_answer_sets_a_backend_aside() {
    for fault in [
        "status",
        "silence",
        "grpc head",
        "grpc trailers",
        "body",
        "not found",
    ] {
        let (_cluster, fleet) = alone(FleetRules::default(), None);
        list(&fleet, 2);
        let asked = counter();
        let backend = service_fn(move |request: Request<RequestBody>| async move {
            let status = |code: u16| {
                Ok(Frame::<Bytes>::trailers(HeaderMap::from_iter([(
                    "grpc-status".parse().unwrap(),
                    code.into(),
                )])))
            };
            let is_faulty = request.uri().port_u16() == Some(2);
            asked.fetch_add(is_faulty.into(), SeqCst);
            let head = Response::builder();
            let (head, end) = match fault {
                _ if !is_faulty => (head, status(0)),
                "status" => (head.status(500), status(0)),
                "silence" => std::future::pending().await,
                "grpc head" => (head.header("grpc-status", 14), status(14)),
                "grpc trailers" => (head, status(13)),
                "body" => (head, Err("reset")),
                _ => (head.status(404), status(5)),
            };
            head.body(StreamBody::new(stream::iter([end])))
        });
        let client = fleet.pool("web").client(move |_| backend);
        for _ in 0..100 {
            if let Ok(response) =
                timeout(secs(1), client.clone().oneshot(Request::new(String::new()))).await
            {
                let _ = response.unwrap().collect().await;
            }
        }
        // A broken body counts only once the other backend has completed one.
        let uncounted = usize::from(matches!(fault, "grpc trailers" | "body"));
        assert_eq!(
            (5..=5 + uncounted).contains(&asked.load(SeqCst)),
            fault != "not found",
            "{fault}: {asked:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_waits_for_a_client_that_is_not_ready() {
    let (_cluster, fleet) = alone(FleetRules::default(), None);
    list(&fleet, 1);
    let slow = |request| async {
        sleep(secs(1)).await;
        echo(request).await
    };
    let client = fleet
        .pool("web")
        .client(move |_| ConcurrencyLimit::new(service_fn(slow), 1));
    let send = || client.clone().oneshot(Request::new(String::new()));
    let begun = Instant::now();
    tokio::try_join!(send(), send(), send()).unwrap();
    assert_eq!(begun.elapsed().as_secs(), 3);
}

#[tokio::test]
async fn a_client_is_kept_through_a_change_of_weight_and_goes_with_its_backend_or_its_service() {
    let (_cluster, fleet) = alone(FleetRules::default(), None);
    list(&fleet, 3);
    let token = Arc::new(());
    let weak = Arc::downgrade(&token);
    let client = fleet.pool("web").client(move |_| {
        let held = weak.upgrade();
        service_fn(move |request| {
            assert!(held.is_some());
            echo(request)
        })
    });
    for _ in 0..50 {
        drop(
            client
                .clone()
                .oneshot(Request::new(String::new()))
                .await
                .unwrap(),
        );
    }
    let clients = || Arc::strong_count(&token) - 1;
    set(&fleet, 1, |entry| entry.weight = Some(5));
    assert_eq!(clients(), 3);
    set(&fleet, 1, |entry| entry.disabled = Some(String::new()));
    fleet.backends().remove("web-2").unwrap();
    assert_eq!(clients(), 1);
    drop(client);
    assert_eq!(clients(), 0);
}

#[tokio::test(start_paused = true)]
async fn dropped_requests_do_not_count_against_a_backend_that_has_answered_meanwhile() {
    let (_cluster, fleet) = alone(FleetRules::default(), None);
    list(&fleet, 1);
    let pool = fleet.pool("web");
    let backend = service_fn(|request: Request<RequestBody>| async {
        sleep(secs(if request.uri().path() == "/slow" {
            60
        } else {
            1
        }))
        .await;
        echo(request).await
    });
    let client = pool.client(move |_| backend);
    let send = |path| {
        timeout(
            secs(5),
            client
                .clone()
                .oneshot(Request::get(path).body(String::new()).unwrap()),
        )
    };
    futures_util::future::join_all(["/slow"; 9].into_iter().chain(["/"]).map(send)).await;
    set(&fleet, 2, |_| {});
    assert!(shares(|| pool.pick().unwrap())[&1] >= 45);
}

#[tokio::test]
async fn a_good_head_returns_a_backend_while_its_body_still_runs() {
    let (_cluster, fleet) = alone(FleetRules::default(), None);
    list(&fleet, 1);
    let pool = fleet.pool("web");
    (0..5).for_each(|_| hold(&pool, "web-1").erred());
    let _unread = pool
        .client(|_| service_fn(echo))
        .oneshot(Request::new("text".to_owned()))
        .await
        .unwrap();
    set(&fleet, 2, |_| {});
    let _as_busy = hold(&pool, "web-2");
    assert!(shares(|| pool.pick().unwrap())[&1] >= 45);
}
