//! Tests what a pool does only on request: it repeats after a status, and starts a backend slowly.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::{collections::BTreeMap, io, sync::Arc};

use hyper::{Method, Request, Response, StatusCode};
use phalanx::lb::{
    Fleet, FleetRules,
    pool::{Pool, RequestBody},
};
use tokio::time::sleep;
use tower::{ServiceExt as _, service_fn};

use super::pool::{alone, assert_near, set, shares};
use super::{list, secs};

const REQUEST_COUNT: usize = 3_000;

/// The requests whose caller got no 200, and the attempts that reached a backend.
#[derive(Debug, PartialEq)]
struct Outcome {
    failed: usize,
    attempts: usize,
}

/// Sends requests to four backends, which answer as `answer` says for their number. The requests
/// take the `methods` in turn.
async fn send_all(methods: &[Method], answer: fn(u16) -> io::Result<u16>) -> Outcome {
    let (_cluster, fleet) = alone(FleetRules::default(), None);
    list(&fleet, 4);

    let attempts = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&attempts);
    let backend = service_fn(move |request: Request<RequestBody>| {
        counter.fetch_add(1, SeqCst);
        let status = answer(request.uri().port_u16().unwrap());
        let respond = |status| {
            Response::builder()
                .status(status)
                .body(String::new())
                .unwrap()
        };
        std::future::ready(status.map(respond))
    });
    let client = fleet.pool("web").client(move |_| backend.clone());
    let client = client.retry_on([StatusCode::SERVICE_UNAVAILABLE]);

    let mut failed = 0;
    for method in methods.iter().cycle().take(REQUEST_COUNT) {
        let request = Request::builder()
            .method(method)
            .uri("http://shop.example/");
        let response = client
            .clone()
            .oneshot(request.body("data".to_owned()).unwrap())
            .await;
        failed += usize::from(!response.is_ok_and(|response| response.status() == 200));
    }

    let attempts = attempts.load(SeqCst);
    Outcome { failed, attempts }
}

#[expect(clippy::unnecessary_wraps, reason = "other answers fail")]
fn one_fails_half(number: u16) -> io::Result<u16> {
    Ok(if number == 1 && fastrand::bool() {
        503
    } else {
        200
    })
}

#[tokio::test(start_paused = true)]
async fn an_idempotent_request_is_repeated_at_another_backend_after_a_named_status() {
    for method in [Method::GET, Method::PUT] {
        let outcome = send_all(&[method], one_fails_half).await;
        assert!(
            outcome.failed == 0 && outcome.attempts > REQUEST_COUNT,
            "{outcome:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn neither_a_post_nor_another_status_is_repeated() {
    assert_eq!(
        send_all(&[Method::POST], one_fails_half).await.attempts,
        REQUEST_COUNT
    );
    assert_eq!(
        send_all(&[Method::GET], |_| Ok(500)).await.attempts,
        REQUEST_COUNT
    );
}

/// Without that, an eighth of the 1,500 POSTs would fail.
#[tokio::test(start_paused = true)]
async fn posts_avoid_a_backend_whose_rejected_requests_others_serve() {
    let outcome = send_all(&[Method::GET, Method::POST], one_fails_half).await;
    assert!(outcome.failed < 50, "{outcome:?}");
}

#[tokio::test(start_paused = true)]
async fn a_pool_that_fails_everywhere_gets_only_the_budget() {
    let outcome = send_all(&[Method::GET], |_| Ok(503)).await;
    assert_eq!(outcome.attempts, REQUEST_COUNT + 100);
}

#[tokio::test(start_paused = true)]
async fn the_caller_gets_the_last_response_if_the_repetition_gets_none() {
    let (_cluster, fleet) = alone(FleetRules::default(), None);
    list(&fleet, 3);
    let attempts: &AtomicUsize = Box::leak(Box::default());
    let backend = service_fn(move |_: Request<RequestBody>| async move {
        match attempts.fetch_add(1, SeqCst) {
            0 => Ok(Response::builder().status(503).body(String::new()).unwrap()),
            _ => Err(io::Error::from(io::ErrorKind::ConnectionReset)),
        }
    });
    let client = fleet.pool("web").client(move |_| backend);
    let client = client.retry_on([StatusCode::SERVICE_UNAVAILABLE]);

    let request = Request::get("http://shop.example/").body(String::new());
    let response = client.oneshot(request.unwrap()).await.unwrap();

    assert_eq!(response.status(), 503);
    assert_eq!(attempts.load(SeqCst), 3);
}

/// A pool with a slow start of 100 s, whose three backends are warm.
async fn warm_pool(fleet: &Fleet) -> Pool {
    list(fleet, 3);
    let pool = fleet.pool("web").slow_start(secs(100));
    assert_near(
        &shares(|| pool.pick().unwrap()),
        &[(1, 33), (2, 33), (3, 33)],
    );
    sleep(secs(100)).await;
    pool
}

#[tokio::test(start_paused = true)]
async fn a_backend_at_a_new_address_starts_slowly() {
    let (cluster, fleet) = alone(FleetRules::default(), None);
    cluster.start().await.unwrap();
    let pool = warm_pool(&fleet).await;

    set(&fleet, 3, |entry| {
        entry.address = Some("127.0.0.9:80".into());
    });

    let picks = (0..1_000).filter(|_| pool.pick().unwrap().name() == "web-3");
    assert!((1..100).contains(&picks.count()));
}

#[tokio::test(start_paused = true)]
async fn the_share_of_a_new_or_enabled_backend_grows_with_its_age() {
    let (cluster, fleet) = alone(FleetRules::default(), None);
    cluster.start().await.unwrap();
    let pool = warm_pool(&fleet).await;
    let picks = || shares(|| pool.pick().unwrap());

    for _ in ["added", "enabled"] {
        set(&fleet, 4, |_| {});
        assert_near(&picks(), &[(1, 32), (2, 32), (3, 32), (4, 3)]);

        sleep(secs(50)).await;
        set(&fleet, 4, |entry| entry.zone = Some("another edit".into()));
        assert_near(&picks(), &[(1, 29), (2, 29), (3, 29), (4, 14)]);

        sleep(secs(50)).await;
        assert_near(&picks(), &[(1, 25), (2, 25), (3, 25), (4, 25)]);
        set(&fleet, 4, |entry| entry.disabled = Some("work".into()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_key_moves_to_a_cold_backend_at_once_and_stays() {
    let (cluster, fleet) = alone(FleetRules::default(), None);
    cluster.start().await.unwrap();
    let pool = warm_pool(&fleet).await;
    let owners = || -> BTreeMap<_, _> {
        let owner = |key: u32| pool.pick_by(key.to_string()).unwrap().address();
        (0..200).map(|key| (key, owner(key))).collect()
    };

    set(&fleet, 4, |_| {});
    let while_cold = owners();
    sleep(secs(100)).await;

    assert_eq!(owners(), while_cold);
}
