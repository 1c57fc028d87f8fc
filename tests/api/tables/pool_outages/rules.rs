//! Single rules for trials and for connections of HTTP/2.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use futures_util::future::join_all;
use http_body_util::BodyExt as _;
use hyper::{Request, Response, Uri, body::Incoming};
use hyper_util::rt::TokioIo;
use phalanx::Cluster;
use phalanx::lb::{
    FleetRules,
    pool::{Http2Client, Pool, PoolBody, UpstreamError},
};
use tokio::io::DuplexStream;
use tokio::time::{Instant, sleep, timeout};
use tower::{ServiceExt as _, service_fn};

use super::outage::{self, Outage, Site};
use super::{DEADLINE, Upstreams, pipes};
use crate::tables::pool::{alone, shares};
use crate::tables::{list, secs};

/// A pool of two backends with streams that last for an hour. The first has been set aside for
/// five streams that broke at an age which the second's got past, and is repaired.
struct Repaired {
    _cluster: Cluster,
    pool: Pool,
    client: Upstreams,
}

impl Repaired {
    async fn after_breaks_at(age: Duration) -> Self {
        let (cluster, fleet) = alone(FleetRules::default(), None);
        list(&fleet, 2);
        let pool = fleet.pool("web");
        complete_stream_at_second(&pool, age).await;

        let breaking = client_for_first(&pool, Site::new(Outage::BrokenBody, age, true));
        for _ in 0..5 {
            open(&breaking).await.collect().await.unwrap_err();
        }

        let client = client_for_first(&pool, Site::new(Outage::BrokenBody, secs(3_600), false));
        Self {
            _cluster: cluster,
            pool,
            client,
        }
    }

    /// Opens the stream of the first trial.
    async fn trial(&self) -> Response<PoolBody<Incoming>> {
        sleep(secs(15)).await;
        let stream = open(&self.client).await;
        assert_eq!(stream.body().picked().unwrap().name(), "web-1");
        stream
    }

    fn has_returned(&self) -> bool {
        // Picks by key ignore the streams that are still open.
        let mut keys = (0..).map(u32::to_be_bytes);
        let shares = shares(|| self.pool.pick_by(keys.next().unwrap()).unwrap());
        shares.get(&1).is_some_and(|share| *share > 25)
    }
}

/// Shows that responses can last this long, so that those that break count.
async fn complete_stream_at_second(pool: &Pool, age: Duration) {
    let client = client_for("web-2", pool, Site::new(Outage::BrokenBody, age, false));
    open(&client).await.collect().await.unwrap();
}

fn client_for_first(pool: &Pool, site: Arc<Site>) -> Upstreams {
    client_for("web-1", pool, site)
}

/// A client whose requests have changing keys that all belong to one backend.
fn client_for(backend: &str, pool: &Pool, site: Arc<Site>) -> Upstreams {
    // A pool without errors shows the keys' homes.
    let (_cluster, fleet) = alone(FleetRules::default(), None);
    list(&fleet, 2);
    let keys: Vec<_> = (0..20)
        .map(|number| number.to_string())
        .filter(|key| fleet.pool("web").pick_by(key).unwrap().name() == backend)
        .collect();

    let next = AtomicUsize::new(0);
    let key = move |_: &_| Some(keys[next.fetch_add(1, SeqCst) % keys.len()].clone());
    let connector = pipes::connector(vec![site; 2]);
    let client = pool.client(move |_| Http2Client::new(connector.clone()));
    Upstreams::new(client.by_key(key))
}

async fn open(client: &Upstreams) -> Response<PoolBody<Incoming>> {
    let request = outage::page_request("", 0);
    client.clone().oneshot(request).await.unwrap()
}

#[tokio::test(start_paused = true)]
async fn after_broken_bodies_an_open_stream_must_outlast_them_and_fifteen_seconds() {
    for (age, needed) in [(3, 15), (40, 60), (600, 15)] {
        let repaired = Repaired::after_breaks_at(secs(age)).await;
        let _stream = repaired.trial().await;

        sleep(secs(needed - 1)).await;
        assert!(!repaired.has_returned(), "{age}");
        sleep(secs(2)).await;
        assert!(repaired.has_returned(), "{age}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_trial_that_its_visitor_drops_counts_only_well_past_the_earlier_breaks() {
    for (visit, expected) in [(4, false), (8, true)] {
        let repaired = Repaired::after_breaks_at(secs(3)).await;
        let stream = repaired.trial().await;

        sleep(secs(visit)).await;
        drop(stream);
        sleep(secs(20)).await;
        assert_eq!(repaired.has_returned(), expected, "{visit}");
    }
}

/// Whether the first of two backends is set aside once six of its streams have broken after 8 s.
/// Before each, `at_second` gives the second backend its traffic.
async fn is_set_aside_beside(at_second: impl AsyncFn(&Pool)) -> bool {
    let (_cluster, fleet) = alone(FleetRules::default(), None);
    list(&fleet, 2);
    let pool = fleet.pool("web");
    let breaking = client_for_first(&pool, Site::new(Outage::BrokenBody, secs(8), true));

    for _ in 0..6 {
        at_second(&pool).await;
        open(&breaking).await.collect().await.unwrap_err();
    }
    shares(|| pool.pick().unwrap())
        .get(&1)
        .is_none_or(|share| *share < 5)
}

#[tokio::test(start_paused = true)]
async fn broken_bodies_count_beside_a_backend_without_traffic() {
    assert!(is_set_aside_beside(async |_| {}).await);
}

#[tokio::test(start_paused = true)]
async fn broken_bodies_count_beside_streams_whose_visitors_stay_a_little_longer() {
    let visit = async |pool: &Pool| {
        let site = Site::new(Outage::BrokenBody, secs(3_600), false);
        let _stream = open(&client_for("web-2", pool, site)).await;
        sleep(secs(10)).await;
    };
    assert!(is_set_aside_beside(visit).await);
}

#[tokio::test(start_paused = true)]
async fn broken_bodies_count_beside_a_backend_at_which_few_break_alike() {
    let calls = async |pool: &Pool| {
        for _ in 0..20 {
            complete_stream_at_second(pool, Duration::ZERO).await;
        }
        let client = client_for("web-2", pool, Site::new(Outage::BrokenBody, secs(8), true));
        open(&client).await.collect().await.unwrap_err();
    };
    assert!(is_set_aside_beside(calls).await);
}

#[tokio::test(start_paused = true)]
async fn streams_that_break_together_are_one_error() {
    let (_cluster, fleet) = alone(FleetRules::default(), None);
    list(&fleet, 2);
    let pool = fleet.pool("web");
    complete_stream_at_second(&pool, secs(3)).await;
    let client = client_for_first(&pool, Site::new(Outage::BrokenBody, secs(3), true));

    let streams = (0..50).map(|_| async { open(&client).await.collect().await.unwrap_err() });
    join_all(streams).await;
    assert!(shares(|| pool.pick().unwrap())[&1] > 25);
}

#[tokio::test(start_paused = true)]
async fn readers_who_notice_a_restart_late_do_not_set_the_backend_aside() {
    let (_cluster, fleet) = alone(FleetRules::default(), None);
    list(&fleet, 2);
    let pool = fleet.pool("web");
    complete_stream_at_second(&pool, secs(30)).await;

    // All streams break after a second, and one reader notices that in each further second.
    let client = client_for_first(&pool, Site::new(Outage::BrokenBody, secs(1), true));
    let streams = join_all((0..20).map(|_| open(&client))).await;
    for stream in streams {
        sleep(secs(1)).await;
        stream.collect().await.unwrap_err();
    }

    assert!(shares(|| pool.pick().unwrap())[&1] > 25);
}

#[tokio::test(start_paused = true)]
async fn a_backend_returns_in_the_end_although_nobody_reads_its_trials() {
    let repaired = Repaired::after_breaks_at(secs(3)).await;
    for _ in 0..8 {
        drop(repaired.trial().await);
    }
    assert!(repaired.has_returned());
}

/// A client for one or more backends, whose connections `connect` makes.
fn client_with<F>(
    backends: u16,
    connect: impl Fn() -> F + Clone + Send + Sync + 'static,
) -> (Cluster, Upstreams)
where
    F: Future<Output = DuplexStream> + Send + 'static,
{
    let (cluster, fleet) = alone(FleetRules::default(), None);
    list(&fleet, backends);

    let connector = service_fn(move |_: Uri| {
        let connecting = connect();
        async { Ok::<_, io::Error>(TokioIo::new(connecting.await)) }
    });
    let client = fleet
        .pool("web")
        .client(move |_| Http2Client::new(connector.clone()));
    (cluster, Upstreams::new(client))
}

fn sound_connection() -> DuplexStream {
    let (near, far) = tokio::io::duplex(1 << 16);
    tokio::spawn(Site::new(Outage::Poison, secs(3), false).serve(far));
    near
}

#[tokio::test(start_paused = true)]
async fn a_connection_comes_about_although_every_caller_gives_up_first() {
    let (_cluster, client) = client_with(1, || async {
        sleep(secs(5)).await;
        sound_connection()
    });

    // The backend is set aside meanwhile, which replaces its client once.
    let mut answers = Vec::new();
    for _ in 0..40 {
        answers.push(timeout(secs(1) / 4, open(&client)).await.is_ok());
    }
    assert!(
        answers[30..].iter().all(|is_answered| *is_answered),
        "{answers:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn an_outage_does_not_last_longer_for_a_dial_that_its_caller_has_given_up() {
    let repaired_at = Instant::now() + secs(3);
    let (_cluster, client) = client_with(1, move || async move {
        if Instant::now() < repaired_at {
            std::future::pending::<()>().await;
        }
        sound_connection()
    });

    while timeout(secs(1) / 4, open(&client)).await.is_err() {}

    let delay = repaired_at.elapsed();
    assert!(delay <= secs(1), "{delay:?}");
}

#[tokio::test(start_paused = true)]
async fn callers_that_outwait_an_outage_are_served_although_its_dial_hangs() {
    let repaired_at = Instant::now() + secs(3);
    let (_cluster, client) = client_with(1, move || async move {
        if Instant::now() < repaired_at {
            std::future::pending::<()>().await;
        }
        sound_connection()
    });

    let client = &client;
    let callers = (0..5).map(|delay| async move {
        sleep(secs(delay)).await;
        let sending = client.clone().oneshot(outage::page_request("", 0));
        outage::is_served(sending, secs(12)).await
    });
    assert_eq!(join_all(callers).await, [true; 5]);
}

#[tokio::test(start_paused = true)]
async fn callers_that_wait_for_a_slow_dial_add_one_dial_a_second() {
    static DIALS: AtomicUsize = AtomicUsize::new(0);
    let (_cluster, client) = client_with(1, || async {
        DIALS.fetch_add(1, SeqCst);
        sleep(secs(5)).await;
        sound_connection()
    });

    let client = &client;
    let callers = (0..40).map(|number| async move {
        sleep(secs(number) / 10).await;
        open(client).await
    });
    join_all(callers).await;
    assert_eq!(DIALS.load(SeqCst), 4);
}

#[tokio::test(start_paused = true)]
async fn a_dial_that_hangs_or_panics_fails_its_requests() {
    for panics in [false, true] {
        let (_cluster, client) = client_with(1, move || async move {
            assert!(!panics, "the connector has a bug");
            std::future::pending().await
        });

        let sending = client.oneshot(outage::page_request("", 0));
        let error = timeout(secs(11), sending).await.unwrap().unwrap_err();
        assert_eq!(
            error.downcast_ref::<UpstreamError>().unwrap().is_timeout(),
            !panics
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_large_head_shares_a_connection_only_with_similar_ones() {
    static DIALS: AtomicUsize = AtomicUsize::new(0);
    let (_cluster, client) = client_with(1, || async {
        DIALS.fetch_add(1, SeqCst);
        sound_connection()
    });
    let with_cookie = |len| {
        let head = Request::get("/page").header("cookie", "x".repeat(len));
        outage::is_served(
            client.clone().oneshot(head.body(String::new()).unwrap()),
            DEADLINE,
        )
    };

    assert_eq!(
        join_all([9_000, 10_000, 11_000].map(with_cookie)).await,
        [true; 3]
    );
    assert_eq!(DIALS.load(SeqCst), 1);

    let served = join_all([10, 10_000, 200_000].map(with_cookie)).await;
    assert_eq!(served, [true, true, false]);
}

#[tokio::test(start_paused = true)]
async fn an_unprocessed_request_is_repeated_after_a_goaway_with_an_error() {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    /// Empty SETTINGS, and a GOAWAY with `ENHANCE_YOUR_CALM` that takes no stream.
    const REFUSAL: &[u8] = b"\0\0\0\x04\0\0\0\0\0\0\0\x08\x07\0\0\0\0\0\0\0\0\0\0\0\0\x0b";
    static DIALS: AtomicUsize = AtomicUsize::new(0);

    let (_cluster, client) = client_with(3, || async {
        DIALS.fetch_add(1, SeqCst);
        let (near, mut far) = tokio::io::duplex(1 << 16);
        tokio::spawn(async move {
            let (settings, go_away) = REFUSAL.split_at(9);
            far.write_all(settings).await?;
            sleep(secs(1)).await; // the request has arrived by then
            far.write_all(go_away).await?;
            far.read_to_end(&mut Vec::new()).await
        });
        near
    });

    client
        .oneshot(outage::page_request("", 0))
        .await
        .unwrap_err();
    assert_eq!(DIALS.load(SeqCst), 3);
}

#[tokio::test(start_paused = true)]
async fn a_connection_that_is_accepted_but_never_greets_is_replaced() {
    static DIALS: AtomicUsize = AtomicUsize::new(0);
    let (_cluster, client) = client_with(1, || async {
        if DIALS.fetch_add(1, SeqCst) > 0 {
            return sound_connection();
        }

        let (near, far) = tokio::io::duplex(1 << 16);
        tokio::spawn(async move {
            let _open = far;
            std::future::pending::<()>().await;
        });
        near
    });

    let client = &client;
    let callers = [0, 2].map(|delay| async move {
        sleep(secs(delay)).await;
        let sending = client.clone().oneshot(outage::page_request("", 0));
        outage::is_served(sending, secs(5)).await
    });
    assert_eq!(join_all(callers).await, [true; 2]);
}
