//! Judges a scene by the requests that the clients and the backends have counted.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    time::Duration,
};

use tokio::time::{Instant, sleep};

use super::{
    backend::Counts,
    site::{Front, PASSWORD, Site},
    twins,
};
use crate::support::{
    agents::Agent,
    balancers::request::{Reply, Request},
    wait::until,
};

/// The requests that a balancer gets in a second, which is the longest interval of a check in the
/// recipes.
const REQUESTS_PER_CHECK: u64 = 40;
/// Without a fallback, requests fail until the agent's two checks have failed, and it has reloaded
/// the balancer.
const REQUESTS_UNTIL_RELOAD: u64 = 2 * REQUESTS_PER_CHECK;
/// Each reload of Caddy can drop a connection that arrives in that instant.
const CADDY_RELOAD_MARGIN: u64 = 2;
/// The time in which every balancer has noticed a death.
pub(super) const SETTLING: Duration = Duration::from_secs(5);
/// The time in which chance has sent a request to each zone of a route.
const SAMPLING_TIMEOUT: Duration = Duration::from_secs(20);
const REQUESTS_OF_A_SESSION: usize = 6;

pub(super) type Zones = BTreeSet<String>;

/// What happens in a scene, and so what it may cost.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Cause {
    Orders,
    /// Backends die that got one in so many of each balancer's requests.
    Deaths {
        one_in: usize,
    },
    /// The same, after the agent's death.
    DeathsWithoutAgent {
        one_in: usize,
    },
}

/// Where the requests must go in a scene.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Requests {
    Stay,
    Leave,
}

/// The requests since the last tally, by balancer.
#[derive(Default)]
struct Tally {
    failed: Counts,
    /// The requests that have left the balancer's zone.
    left: Counts,
    zones: BTreeMap<String, Zones>,
}

/// Collects what is wrong with a site.
#[derive(Default)]
pub(super) struct Judge {
    pub(super) faults: Vec<String>,
}

impl Judge {
    /// Waits until the requests of every balancer go to these zones, and starts the counts afresh.
    pub(super) async fn until_routed_to(&mut self, site: &Site, zones: &Zones) {
        until("all balancers name the zones of a healthy site", || {
            let routes = routes(site, &site.operators[0]);
            let has_route = |front: &Front| routes.get(front.name) == Some(zones);
            site.fronts.iter().all(has_route)
        })
        .await;

        sleep(SETTLING).await;
        self.tally(site, "between the scenes");
    }

    /// Ends a scene, and prints its row.
    pub(super) async fn scene(
        &mut self,
        site: &Site,
        scene: &str,
        cause: Cause,
        requests: Requests,
    ) {
        sleep(SETTLING).await;
        let tally = self.tally(site, scene);

        let mut row = format!("| {:?} in {}: {scene} |", site.shape, site.own_zone);
        let mut exempt = BTreeSet::new();
        for Front { name, .. } in &site.fronts {
            let failed_here = tally.failed[*name];
            let failed_alone = tally.failed[&twins::name_of(name)];
            let left_here = tally.left.get(*name).copied().unwrap_or(0);
            write!(row, " {name} {failed_here} ({failed_alone}) {left_here} |").unwrap();

            let Some(margin) = margin(site, name, cause) else {
                exempt.insert(*name);
                continue;
            };
            let allowed = if cause == Cause::Orders {
                margin
            } else {
                failed_alone + margin
            };
            if failed_here > allowed {
                self.note(scene, name, &format!("fails over {allowed} requests"));
            }
            if (left_here > 0) != (requests == Requests::Leave) {
                self.note(scene, name, "uses the wrong zones");
            }
        }
        println!("{row}");

        // This covers the twins too: one that never recovers would excuse any number of failures.
        sleep(Duration::from_secs(1)).await;
        for (name, count) in self.tally(site, scene).failed {
            if count > 0 && !exempt.contains(name.as_str()) {
                self.note(scene, &name, "still fails");
            }
        }

        for front in &site.fronts {
            let must_keep = site.shape.has_affinity(front.name) && !exempt.contains(front.name);
            if must_keep && !keeps_session(front).await {
                self.note(scene, front.name, "spreads the requests of one session");
            }
        }
    }

    /// Compares the routes that an `agent` shows with the zones at which requests arrive.
    pub(super) async fn routes(&mut self, site: &Site, scene: &str, agent: &Agent) {
        let shown = routes(site, agent);
        self.tally(site, scene);

        let mut counted = BTreeMap::new();
        let deadline = Instant::now() + SAMPLING_TIMEOUT;
        loop {
            sleep(Duration::from_secs(1)).await;
            let mut tally = self.tally(site, scene);
            for Front { name, .. } in &site.fronts {
                let zones: &mut Zones = counted.entry((*name).to_owned()).or_default();
                zones.extend(tally.zones.remove(*name).unwrap_or_default());
            }

            if counted == shown {
                return;
            }
            if Instant::now() > deadline {
                let fault = format!("{scene}: the routes are {shown:?}, and not {counted:?}");
                self.faults.push(fault);
                return;
            }
        }
    }

    /// Notes each balancer whose answer to a member lacks what `is_right` asks for.
    pub(super) async fn answers(&mut self, site: &Site, scene: &str, is_right: fn(&Reply) -> bool) {
        for front in &site.fronts {
            let reply = member_request().send(front.address).await;
            if !is_right(&reply) {
                self.note(scene, front.name, &format!("answers {reply:?}"));
            }
        }
    }

    /// Waits while requests arrive, and notes only those that break a rule.
    pub(super) async fn rules(&mut self, site: &Site, scene: &str) {
        sleep(SETTLING).await;
        self.tally(site, scene);
    }

    /// Takes the counts, and notes each request that has broken a rule of the site.
    fn tally(&mut self, site: &Site, scene: &str) -> Tally {
        let mut tally = Tally::default();
        let mut breaches = BTreeSet::new();

        for backend in &site.backends {
            let arrivals = backend.take_arrivals();
            breaches.extend(arrivals.breaches);

            for (front, count) in arrivals.counts {
                if backend.zone != site.own_zone {
                    *tally.left.entry(front.clone()).or_default() += count;
                }
                let zones = tally.zones.entry(front).or_default();
                zones.insert(backend.zone.into());
            }
        }
        for service in [&site.services.second, &site.services.last_resort] {
            breaches.extend(service.take_arrivals().breaches);
        }

        for (name, rule) in breaches {
            let is_twin = site.fronts.iter().all(|front| front.name != name);
            if !is_twin {
                self.note(scene, &name, &format!("has a request that {rule}"));
            }
        }

        for Front { name, load, .. } in &site.fronts {
            tally
                .failed
                .insert((*name).into(), load.faults().len() as u64);
        }
        for (name, load) in &site.twin_loads {
            tally
                .failed
                .insert(name.clone(), load.faults().len() as u64);
        }
        tally
    }

    fn note(&mut self, scene: &str, balancer: &str, fault: &str) {
        self.faults.push(format!("{scene}: {balancer} {fault}"));
    }
}

/// The requests that a balancer may fail beyond its twin's; `None` if it may fail all.
fn margin(site: &Site, balancer: &str, cause: Cause) -> Option<u64> {
    let has_fallback = site.shape.has_fallback(balancer);

    match cause {
        Cause::Orders if balancer == "caddy" => Some(CADDY_RELOAD_MARGIN),
        Cause::Orders => Some(0),
        Cause::Deaths { one_in: 1 } if !has_fallback => Some(REQUESTS_UNTIL_RELOAD),
        Cause::DeathsWithoutAgent { .. } if !has_fallback => None,
        // Chance decides whose check comes first, so the twin can be one interval ahead. Meanwhile,
        // only the requests to the dead backends may fail.
        Cause::Deaths { one_in } | Cause::DeathsWithoutAgent { one_in } => {
            Some(REQUESTS_PER_CHECK.div_ceil(one_in as u64))
        }
    }
}

/// The known routes that `phalanx backends` shows at an agent, by balancer.
pub(super) fn routes(site: &Site, agent: &Agent) -> BTreeMap<String, Zones> {
    let answer = site.ask(agent, "backends");

    let mut routes = BTreeMap::new();
    for route in answer["routes"].as_array().into_iter().flatten() {
        let Ok(zones) = serde_json::from_value::<Zones>(route["zones"].clone()) else {
            continue;
        };

        for place in route["balancers"].as_array().unwrap() {
            let (_node, balancer) = place.as_str().unwrap().split_once('/').unwrap();
            routes.insert(balancer.replace("program", "pool"), zones.clone());
        }
    }
    routes
}

fn member_request() -> Request {
    let (name, value) = PASSWORD;
    Request::get("/").header(name, value)
}

/// Whether one backend answers all requests of a client that has one key, and keeps its cookie.
async fn keeps_session(front: &Front) -> bool {
    let mut request = member_request().header("X-Front", "session");
    let first = request.send(front.address).await;
    if let Some(cookie) = first.header("set-cookie") {
        request = request.header("Cookie", cookie.split(';').next().unwrap());
    }

    for _ in 0..REQUESTS_OF_A_SESSION {
        let reply = request.send(front.address).await;
        if reply.status != 200 || reply.body != first.body {
            return false;
        }
    }
    true
}
