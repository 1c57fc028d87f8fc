//! Replays seeded traces through a fleet and through one central bucket, and prints their
//! differences.

use std::{collections::BTreeMap, time::Duration};

use phalanx::lb::limits::{LimitMode, Rate};
use tokio::time::{Instant, sleep_until};

use super::fleet::Balancers;

/// The length of a trace, in milliseconds.
const SPAN: u64 = 30_000;

/// A kind of client: its limit, and volleys of a size that come at a mean interval in milliseconds.
struct Client(&'static str, usize, u64);

/// These stay within four fifths of their bursts.
const UNDER: [Client; 5] = [
    Client("5/min", 1, 4_000),
    Client("1000/d", 6, 5_000),
    Client("10/s", 8, 3_000),
    Client("100/s burst 50", 30, 6_000),
    Client("5/min strict", 1, 4_000),
];
const OVER: [Client; 4] = [
    Client("5/min", 100, 15_000),
    Client("100/h", 1, 150),
    Client("10/s", 1, 50),
    Client("5/min strict", 100, 15_000),
];

#[derive(Default)]
struct CentralBucket {
    used: f64,
    at: u64,
}

impl CentralBucket {
    #[expect(clippy::cast_precision_loss, reason = "small counts")]
    fn take(&mut self, rate: Rate, part: f64, at: u64) -> bool {
        let refill = (at - self.at) as f64 * rate.count() as f64 / rate.period().as_millis() as f64;
        self.used = (self.used - refill).max(0.0);
        self.at = at;
        let fits = self.used + 1.0 <= part * rate.burst_size() as f64 + 1e-9;
        self.used += f64::from(u8::from(fits));
        fits
    }
}

/// Time, node, key, limit, and whether the client stays under it.
type Request = (u64, usize, String, Rate, bool);

fn trace(seed: u64) -> Vec<Request> {
    let (mut rng, mut requests) = (fastrand::Rng::with_seed(seed), Vec::new());
    let clients = UNDER
        .iter()
        .map(|client| (client, true))
        .chain(OVER.iter().map(|client| (client, false)));
    for (number, (Client(rate, volley, interval), is_under)) in clients.enumerate() {
        for copy in 0..if is_under { 6 } else { 2 } {
            let (rate, home, mut at) = (
                rate.parse().unwrap(),
                rng.usize(..1_000),
                rng.u64(..*interval),
            );
            let mut modesty = CentralBucket::default();
            while at < SPAN {
                for _ in (0..*volley).filter(|_| !is_under || modesty.take(rate, 0.8, at)) {
                    let node = if copy % 2 == 0 {
                        home
                    } else {
                        rng.usize(..1_000)
                    }; // sticky or sprayed
                    requests.push((at, node, format!("{seed}.{number}.{copy}"), rate, is_under));
                }
                at += rng.u64(interval / 2..interval * 3 / 2);
            }
        }
    }
    requests.sort();
    requests
}

#[derive(Debug, Default)]
struct Score {
    /// The requests of clients under their limits, and those of them that were denied.
    modest: u64,
    wrongly_denied: u64,
    /// The requests of clients over their limits that the central bucket allows, and that the fleet
    /// allows.
    due: u64,
    allowed: u64,
    /// The wrong denials under fair limits.
    fair_denied: u64,
    /// The allowed requests that one bucket would deny even with a burst for each node, or with one
    /// burst if it is strict.
    beyond_bound: u64,
}

/// Replays a trace and prints its row. With `churn`, three nodes restart, two join and one of those
/// leaves meanwhile.
async fn replay(fleet: &mut Balancers, name: &str, seed: u64, churn: bool) -> Score {
    let (begun, nodes, messages) = (paused_now(), fleet.all().len(), fleet.messages());
    let (mut central, mut answers) = (BTreeMap::<_, CentralBucket>::new(), Vec::new());
    let mut changes = (0..6).filter(|_| churn).peekable();
    let mut paused = Duration::ZERO;
    for (at, node, key, rate, is_under) in trace(seed) {
        if let Some(step) = changes.next_if(|step| at > 4_000 * (*step as u64 + 1)) {
            let before = paused_now();
            change(fleet, step, nodes).await;
            paused += before.elapsed();
        }
        sleep_until(begun + paused + Duration::from_millis(at)).await;
        let now = u64::try_from(begun.elapsed().as_millis()).unwrap();
        let is_due = central.entry(key.clone()).or_default().take(rate, 1.0, now);
        answers.push((
            tokio::spawn(fleet.ask(node, &key, rate)),
            now,
            key,
            rate,
            is_under,
            is_due,
        ));
    }
    let (mut score, requests) = (Score::default(), answers.len() as u64);
    let mut bounds = BTreeMap::<_, CentralBucket>::new();
    for (answer, at, key, rate, is_under, is_due) in answers {
        let (is_allowed, is_fair) = (
            answer.await.unwrap().is_allowed(),
            rate.mode() == LimitMode::Fair,
        );
        let bursts = if is_fair {
            u8::try_from(nodes).unwrap().into()
        } else {
            1.0
        };
        score.beyond_bound +=
            u64::from(is_allowed && !bounds.entry(key).or_default().take(rate, bursts, at));
        score.fair_denied += u64::from(is_under && is_fair && !is_allowed);
        score.modest += u64::from(is_under);
        score.wrongly_denied += u64::from(is_under && !is_allowed);
        score.due += u64::from(!is_under && is_due);
        score.allowed += u64::from(!is_under && is_allowed);
    }
    let Score {
        modest,
        wrongly_denied,
        due,
        allowed,
        ..
    } = score;
    let tenths = 10 * fleet.messages().saturating_sub(messages) / requests;
    let cost = if churn {
        String::new()
    } else {
        format!("{}.{}", tenths / 10, tenths % 10)
    };
    println!("| {nodes} | {name} | {wrongly_denied} of {modest} | {allowed} for {due} | {cost} |");
    score
}

#[expect(clippy::disallowed_methods, reason = "time is paused")]
fn paused_now() -> Instant {
    Instant::now()
}

async fn change(fleet: &mut Balancers, step: usize, nodes: usize) {
    let place = [0, 1, 2, nodes, nodes + 1, nodes][step];
    if !(3..5).contains(&step) {
        fleet.stop(place).await;
    }
    if step < 5 {
        fleet.add(place, &format!("n{place}")).await;
    }
}

async fn compare(nodes: usize) {
    println!(
        "| nodes | fleet | wrongly denied | allowed over the limit, for the central bucket's | messages a request |"
    );
    for (zones, name) in [(1, "one rack"), (3, "three zones")] {
        let mut fleet = Balancers::in_zones(nodes, zones).await;
        let quiet = replay(&mut fleet, name, 1, false).await;
        let churned = replay(
            &mut fleet,
            &format!("{name}, restarts and scaling"),
            2,
            true,
        )
        .await;
        for (score, denied_max) in [(quiet, 0), (churned, 3)] {
            assert!(score.wrongly_denied <= denied_max, "{score:?}");
            assert!(
                score.allowed.abs_diff(score.due) <= score.due / 50,
                "{score:?}"
            );
        }
    }
    let mut fleet = Balancers::in_zones(nodes, 3).await;
    fleet.wait = Some(Duration::ZERO);
    let score = replay(&mut fleet, "three zones, no request waits", 3, false).await;
    assert_eq!((score.beyond_bound, score.fair_denied), (0, 0), "{score:?}");
}

mod slow {
    use super::*;

    /// `LIMIT_NODES=3,8,32,64` sets the sizes of the fleets.
    #[tokio::test(start_paused = true)]
    async fn fleets_decide_as_a_central_bucket() {
        for nodes in std::env::var("LIMIT_NODES")
            .unwrap_or_else(|_| "3".into())
            .split(',')
        {
            compare(nodes.parse().unwrap()).await;
        }
    }
}
