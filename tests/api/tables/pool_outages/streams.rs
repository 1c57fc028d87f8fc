//! Draws how sound backends end their streams, a fault at one backend, and a backend that is added.
//! Judges the failed requests, and the share of each sound backend. `--nocapture` shows each kind.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::{convert::Infallible, io, time::Duration};

use futures_util::stream;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Body, Bytes, Frame};
use hyper::{HeaderMap, Request, Response, http::request::Parts};
use phalanx::lb::{FleetRules, pool::RequestBody};
use tokio::time::sleep;
use tower::{ServiceExt as _, service_fn};

use crate::support::cases;
use crate::tables::{list, pool::alone, secs};

/// The length of each phase: before the fault, with it, and with an added backend.
const PHASE: Duration = secs(90);
const SHORT_CALL: Duration = Duration::from_millis(5);
const EARLY_BREAK: Duration = secs(1);

/// How long a body lasts, and its last item.
type Course = (Duration, io::Result<Frame<Bytes>>);

/// How responses end when all is well.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Habit {
    Whole,
    /// The server cuts each stream after the same time.
    Limit,
    /// Each call of gRPC lasts until a deadline of its own.
    Deadline,
    Endless,
    /// Like `Limit`, but some calls are short.
    Mix,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    None,
    ServerError,
    EarlyBreak,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    habit: Habit,
    /// The fault of the first backend.
    fault: Fault,
    backends: u16,
    has_keys: bool,
    stream_time: Duration,
    /// The share of short calls in a `Mix`.
    short_share: f64,
    /// Requests per second.
    rate: u32,
}

struct Backends {
    case: Case,
    rng: fastrand::Rng,
    is_broken: bool,
    /// The requests of the current phase, by port.
    arrivals: BTreeMap<u16, u32>,
}

#[derive(Clone, Copy, Debug)]
struct Outcome {
    failed: u32,
    /// The lowest and the highest share of a sound backend in any phase; 1 is an equal share.
    lowest_share: f64,
    highest_share: f64,
}

impl Case {
    fn draw(seed: u64) -> Self {
        use Habit::{Deadline, Endless, Limit, Mix, Whole};

        let mut rng = fastrand::Rng::with_seed(seed);
        let kind = usize::try_from(seed).unwrap();
        Self {
            habit: [Whole, Limit, Deadline, Endless, Mix][kind % 5],
            fault: [Fault::None, Fault::ServerError, Fault::EarlyBreak][kind % 3],
            backends: rng.u16(3..=6),
            has_keys: rng.bool(),
            stream_time: rng.choice([10, 20, 30]).map(secs).unwrap(),
            short_share: rng.choice([0.1, 0.3, 0.5, 0.9]).unwrap(),
            rate: rng.choice([5, 10]).unwrap(),
        }
    }

    /// The failed requests that the manual's rules allow, at twice their number to cover chance.
    fn allowance(&self) -> f64 {
        let time = 2 * PHASE;
        let rate = f64::from(self.rate);
        let trials = time.as_secs_f64() * rate / 200.0 + time.div_duration_f64(secs(15));
        let until_noticed = 5.0 + rate * EARLY_BREAK.as_secs_f64();

        // The streams from before the fault still end whole, and each is a success.
        let has_late_successes = self.habit == Habit::Whole && self.fault == Fault::EarlyBreak;
        let old_streams = rate * self.stream_time.as_secs_f64() / f64::from(self.backends);
        2.0 * (until_noticed + trials) + if has_late_successes { old_streams } else { 0.0 }
    }
}

impl Backends {
    fn answer(&mut self, port: u16) -> Response<Course> {
        *self.arrivals.entry(port).or_default() += 1;

        let is_faulty = self.is_broken && port == 1;
        let (status, course) = match self.case.fault {
            Fault::ServerError if is_faulty => (503, (Duration::ZERO, whole())),
            Fault::EarlyBreak if is_faulty => {
                (200, (EARLY_BREAK, Err(io::Error::other("crashed"))))
            }
            _ => (200, self.sound_course()),
        };
        Response::builder().status(status).body(course).unwrap()
    }

    fn sound_course(&mut self) -> Course {
        let time = self.case.stream_time;
        match self.case.habit {
            Habit::Whole => (time, whole()),
            Habit::Mix if self.rng.f64() < self.case.short_share => (SHORT_CALL, whole()),
            Habit::Limit | Habit::Mix => (time, Err(io::Error::other("the time limit is over"))),
            Habit::Deadline => {
                let exceeded = ("grpc-status".parse().unwrap(), 4.into());
                let trailers = Frame::trailers(HeaderMap::from_iter([exceeded]));
                (time.mul_f64(0.3 + self.rng.f64()), Ok(trailers))
            }
            Habit::Endless => (secs(86_400), whole()),
        }
    }
}

#[expect(clippy::unnecessary_wraps, reason = "the last item of a body")]
fn whole() -> io::Result<Frame<Bytes>> {
    Ok(Frame::data("end".into()))
}

fn to_body((time, end): Course) -> impl Body<Data = Bytes, Error = io::Error> {
    StreamBody::new(stream::once(async move {
        sleep(time).await;
        end
    }))
}

impl Outcome {
    const IDEAL: Self = Self {
        failed: 0,
        lowest_share: 1.0,
        highest_share: 1.0,
    };

    fn add(&mut self, other: Self) {
        self.failed += other.failed;
        self.lowest_share = self.lowest_share.min(other.lowest_share);
        self.highest_share = self.highest_share.max(other.highest_share);
    }

    fn of_phase(backends: &Backends, listed: u16) -> Self {
        let requests_at = |port| backends.arrivals.get(&port).copied().unwrap_or(0);
        let has_fault = backends.is_broken && backends.case.fault != Fault::None;
        let sound = 1 + u16::from(has_fault)..=listed;

        let total: u32 = sound.clone().map(requests_at).sum();
        let equal_share = f64::from(total) / f64::from(listed - u16::from(has_fault));
        let shares = sound.map(|port| f64::from(requests_at(port)) / equal_share);
        Self {
            failed: if has_fault { requests_at(1) } else { 0 },
            lowest_share: shares.clone().fold(1.0, f64::min),
            highest_share: shares.fold(1.0, f64::max),
        }
    }
}

async fn run(case: Case, seed: u64) -> Outcome {
    let (_cluster, fleet) = alone(FleetRules::default(), None);
    fastrand::seed(seed);
    let backends = Arc::new(Mutex::new(Backends {
        case,
        rng: fastrand::Rng::with_seed(seed),
        is_broken: false,
        arrivals: BTreeMap::new(),
    }));

    let served = Arc::clone(&backends);
    let service = service_fn(move |request: Request<RequestBody>| {
        let port = request.uri().port_u16().unwrap();
        let response = served.lock().unwrap().answer(port);
        async { Ok::<_, Infallible>(response.map(to_body)) }
    });
    let key = move |head: &Parts| {
        head.headers
            .get("x-user")
            .filter(|_| case.has_keys)
            .cloned()
    };
    let client = fleet
        .pool("web")
        .client(move |_| service.clone())
        .by_key(key);

    let mut outcome = Outcome::IDEAL;
    for (is_broken, added) in [(false, 0), (true, 0), (true, 1)] {
        list(&fleet, case.backends + added);
        backends.lock().unwrap().is_broken = is_broken;
        backends.lock().unwrap().arrivals.clear();

        for user in 0..PHASE.as_secs() * u64::from(case.rate) {
            let request = Request::get("/").header("x-user", user).body(String::new());
            let sending = client.clone().oneshot(request.unwrap());
            tokio::spawn(async { sending.await.unwrap().collect().await.is_ok() });
            sleep(secs(1) / case.rate).await;
        }

        let backends = backends.lock().unwrap();
        outcome.add(Outcome::of_phase(&backends, case.backends + added));
    }
    outcome
}

#[test]
fn sound_backends_keep_their_shares_however_their_streams_end() {
    let seeds = if cases::all() { 0..300 } else { 0..15 };
    let mut kinds = BTreeMap::new();
    let mut breaches = Vec::new();

    for seed in seeds {
        let case = Case::draw(seed);
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().start_paused(true).build().unwrap();
        let outcome = runtime.block_on(run(case, seed));

        // A backend that has the fewest open streams gets up to twice its share.
        let has_fair_shares = outcome.lowest_share > 0.4 && outcome.highest_share < 2.3;
        if !has_fair_shares || f64::from(outcome.failed) > case.allowance() {
            breaches.push(format!("seed {seed}: {outcome:.2?}; {case:?}"));
        }

        let kind = kinds.entry((case.habit, case.fault));
        kind.or_insert(Outcome::IDEAL).add(outcome);
    }

    for (kind, outcome) in kinds {
        println!("{kind:?}: {outcome:.2?}");
    }
    assert!(breaches.is_empty(), "{breaches:#?}");
}
