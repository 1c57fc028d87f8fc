//! Draws the failures of a pool's backends, and counts the failed requests against an ideal
//! balancer, which knows the backends that work. `--nocapture` shows each case.

#[path = "../../../support/outage.rs"]
mod outage;
mod pipes;
mod rules;
mod streams;

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use hyper::{Response, body::Incoming, http::request::Parts};
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use phalanx::lb::pool::{Http2Client, Pool, PoolBody};
use tokio::{task::JoinSet, time::sleep};
use tower::{BoxError, ServiceExt as _, util::BoxCloneSyncService};

use self::outage::{HANDSHAKE_TIME, Outage, Site, WORK_TIME};
use super::{fleets, list, secs};
use crate::support::cases;

type Upstreams =
    BoxCloneSyncService<hyper::Request<String>, Response<PoolBody<Incoming>>, BoxError>;

/// The time that a visitor waits for a head.
const DEADLINE: Duration = secs(1);
const OUTAGE_TIME: Duration = secs(30);
/// The manual's longest wait for a trial, and the time that a trial may have to last.
const RETURN_TIME: Duration = secs(15 + 15);

#[derive(Debug)]
struct Case {
    outage: Outage,
    backends: u16,
    broken: u16,
    has_keys: bool,
    is_http2: bool,
    body_time: Duration,
    /// Requests per second.
    rate: u32,
    sends_poison: bool,
}

impl Case {
    fn draw(seed: u64) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let outage = Outage::ALL[usize::try_from(seed % 8).unwrap()];
        let backends = rng.u16(2..=6);
        let needs_http2 = outage == Outage::GrpcTrailers;

        Self {
            outage,
            backends,
            broken: if outage == Outage::Poison {
                0
            } else {
                rng.u16(1..=backends)
            },
            has_keys: rng.bool(),
            is_http2: rng.bool() || needs_http2,
            body_time: rng.choice([0, 0, 1, 4]).map(secs).unwrap(),
            rate: rng.choice([5, 10, 25]).unwrap(),
            sends_poison: outage == Outage::Poison,
        }
    }

    fn requests_in(&self, time: Duration) -> f64 {
        time.as_secs_f64() * f64::from(self.rate)
    }

    /// The failures of an ideal balancer, which keeps its connections.
    fn ideal_failures(&self) -> f64 {
        match self.outage {
            _ if self.broken < self.backends => 0.0,
            Outage::Share => self.requests_in(OUTAGE_TIME) / 2.0,
            Outage::SlowHandshake if self.is_http2 => self.requests_in(HANDSHAKE_TIME),
            _ => self.requests_in(OUTAGE_TIME),
        }
    }

    /// The failures beyond the ideal that the manual's rules allow.
    fn allowance(&self) -> f64 {
        let broken = f64::from(self.broken);
        let share = broken / f64::from(self.backends);
        let requests = self.requests_in(OUTAGE_TIME);

        // Until an error shows, the broken backends get their share.
        let mut blind_time = match self.outage {
            Outage::Poison => return 0.0,
            // Such a backend makes no five errors in a row. Keys and chance vary its share.
            Outage::Share => return requests * share / 2.0 * 1.5 + broken,
            Outage::Frozen | Outage::SlowHandshake => DEADLINE + secs(1),
            Outage::BrokenBody | Outage::GrpcTrailers => self.body_time + secs(1) / 2,
            Outage::Refused | Outage::ServerError => WORK_TIME,
        };
        let mut errors = 5.0 * broken;

        // Beyond half of the pool, the others need five successes, during which it fails about as
        // often, and it then needs five more errors. Twice that covers chance.
        let beyond_half = f64::from(self.broken.saturating_sub(self.backends / 2));
        if beyond_half > 0.0 {
            errors += 2.0 * 10.0 * beyond_half;
            blind_time += secs(1);
        }

        let trials = broken * (requests / 200.0 + OUTAGE_TIME.div_duration_f64(secs(15)));
        errors + self.requests_in(blind_time) + trials
    }

    fn client(&self, pool: &Pool, sites: &[Arc<Site>]) -> Upstreams {
        let connector = pipes::connector(sites.to_vec());
        let has_keys = self.has_keys;
        let key = move |head: &Parts| head.headers.get("x-user").filter(|_| has_keys).cloned();

        if self.is_http2 {
            let client = pool.client(move |_| Http2Client::new(connector.clone()));
            return Upstreams::new(client.by_key(key));
        }
        let client =
            pool.client(move |_| Client::builder(TokioExecutor::new()).build(connector.clone()));
        Upstreams::new(client.by_key(key))
    }

    /// Sends requests at the case's rate, and returns the number of those that fail.
    async fn failures(&self, client: &Upstreams, time: Duration) -> u32 {
        let send = |request| outage::is_served(client.clone().oneshot(request), DEADLINE);
        let mut pages = JoinSet::new();

        for number in 0..usize::try_from(time.as_secs() * u64::from(self.rate)).unwrap() {
            pages.spawn(send(outage::page_request("", number)));
            if self.sends_poison {
                for request in outage::poison_requests("", number) {
                    tokio::spawn(send(request));
                }
            }
            sleep(secs(1) / self.rate).await;
        }

        let results = pages.join_all().await;
        results
            .into_iter()
            .map(|is_served| u32::from(!is_served))
            .sum()
    }
}

/// Runs an outage and its repair. Returns a description if the pool breaks a promise.
async fn run(seed: u64) -> Option<String> {
    let case = Case::draw(seed);
    let (_nodes, fleets) = fleets(1).await;
    let fleet = &fleets[0];
    fastrand::seed(seed);
    list(fleet, case.backends);
    let sites: Vec<_> = (0..case.backends)
        .map(|number| Site::new(case.outage, case.body_time, number < case.broken))
        .collect();
    let client = case.client(&fleet.pool("web"), &sites);

    let failed = case.failures(&client, OUTAGE_TIME).await;
    let ideal = case.ideal_failures();
    let max = ideal + case.allowance();
    let line =
        format!("seed {seed}: {failed} failed, ideal {ideal:.0}, at most {max:.0}; {case:?}");
    println!("{line}");
    if f64::from(failed) > max {
        return Some(line);
    }

    for site in &sites {
        site.is_broken.store(false, SeqCst);
    }
    let quiet = Case {
        rate: 5,
        sends_poison: false,
        ..case
    };
    quiet.failures(&client, RETURN_TIME).await;

    // A backend that has returned gets more than its trials.
    for site in &sites {
        site.requests.store(0, SeqCst);
    }
    let busy = Case { rate: 100, ..quiet };
    let failed = busy.failures(&client, secs(2)).await;
    let requests: Vec<_> = sites
        .iter()
        .map(|site| site.requests.load(SeqCst))
        .collect();
    let has_returned = failed == 0 && requests.iter().all(|count| *count > 5);
    (!has_returned).then(|| format!("{line}; after the repair, {failed} failed of {requests:?}"))
}

mod slow {
    use super::*;

    #[test]
    fn a_pool_fails_only_the_requests_that_it_needs_to_notice_an_outage() {
        let seeds = if cases::all() { 0..240 } else { 0..24 };

        let breaches: Vec<_> = seeds
            .filter_map(|seed| {
                let mut runtime = tokio::runtime::Builder::new_current_thread();
                let runtime = runtime.enable_all().start_paused(true).build().unwrap();
                runtime.block_on(run(seed))
            })
            .collect();
        assert!(breaches.is_empty(), "{breaches:#?}");
    }
}
