//! `prefer-zone` at all six kinds of balancer, under traffic, each beside a twin without an agent.
//!
//! `--nocapture` prints three counts for each scene and balancer: its failed requests, those of its
//! twin in brackets, and its requests that have left the zone.

mod backend;
mod programs;
mod twins;

use std::{net::SocketAddr, time::Duration};

use tokio::{task::block_in_place, time::sleep};

use self::backend::{Counts, MortalBackend};
use crate::support::{
    agents::{Agent, Desk},
    balancers::{
        Program,
        http::{Client, Load},
    },
    wait::until,
};

const OWN_ZONE: &str = "fra";
/// Each balancer has two clients, so it gets up to 40 requests a second.
const REST: Duration = Duration::from_millis(50);
/// The requests that a balancer gets in a second, which is the longest interval of a check in the
/// recipes.
const REQUESTS_PER_CHECK: u64 = 40;
/// Each reload of Caddy can drop a connection that arrives in that instant.
const CADDY_RELOAD_MARGIN: u64 = 2;
/// The time in which every balancer has noticed a death.
const SETTLING: Duration = Duration::from_secs(5);

/// What happens in a scene, and so what it may cost.
#[derive(Clone, Copy, PartialEq)]
enum Cause {
    Orders,
    /// Backends die that got one in so many of each balancer's requests.
    Deaths {
        one_in: u64,
    },
}

/// Where the requests must go in a scene.
#[derive(Clone, Copy, PartialEq)]
enum Requests {
    Stay,
    Leave,
}

struct Site {
    loads: Vec<(&'static str, Load)>,
    twin_loads: Vec<(String, Load)>,
    _programs: Vec<Program>,
    _twins: Vec<Program>,
    agent: Agent,
    operators: [Agent; 2],
    /// Three of the own zone, and then two of each other zone.
    backends: Vec<MortalBackend>,
    desk: Desk,
    _twin_desk: Desk,
}

impl Site {
    async fn start() -> Option<Self> {
        let mut backends = Vec::new();
        for (zone, count) in [(OWN_ZONE, 3), ("lon", 2), ("ams", 2)] {
            for number in 1..=count {
                backends.push(MortalBackend::start(zone, number).await);
            }
        }

        let (desk, twin_desk) = (Desk::new(), Desk::new());
        let mut programs = programs::steered(&desk)?;
        let tables: String = programs.iter().map(|program| &*program.table).collect();
        let mut twins = twins::all(&twin_desk, &backends)?;

        let lon = start_agent(&desk, "lon", &[], "").await;
        let ams = start_agent(&desk, "ams", &[&lon.address], "").await;
        for backend in &backends {
            let address = backend.address.to_string();
            desk.ok(
                &lon,
                &[
                    "backends",
                    "add",
                    &backend.name,
                    &address,
                    "--pool",
                    "web",
                    "--zone",
                    backend.zone,
                ],
            );
        }

        let settings = "[pool.web]\nprefer-zone = true\n[[check]]\npool = 'web'\nhttp = '/health'\ninterval = 0.5\nfall = 2\n";
        let agent = start_agent(
            &desk,
            OWN_ZONE,
            &[&lon.address],
            &[settings, &tables].concat(),
        )
        .await;

        let mut fronts = vec![("pool", programs::rust_proxy(&desk, &agent).await)];
        for program in &mut programs {
            program.start().await;
            fronts.push((program.name, program.front));
        }

        let mut twin_loads = Vec::new();
        for twin in &mut twins {
            twin.start().await;
            let name = twins::name_of(twin.name);
            let load = start_load(&name, twin.front);
            twin_loads.push((name, load));
        }

        let loads = fronts
            .into_iter()
            .map(|(name, front)| (name, start_load(name, front)));
        Some(Self {
            loads: loads.collect(),
            twin_loads,
            _programs: programs,
            _twins: twins,
            agent,
            operators: [lon, ams],
            backends,
            desk,
            _twin_desk: twin_desk,
        })
    }

    /// Runs a command that must succeed. It may warn that all backends share a host.
    fn run(&self, arguments: &[&str]) {
        let outcome = block_in_place(|| self.desk.run(&self.operators[0], arguments, ""));
        assert_eq!(outcome.code, Some(0), "{}{}", outcome.out, outcome.err);
    }

    /// The failed requests since the last call, and those that have left the zone.
    fn take_counts(&self) -> (Counts, Counts) {
        let mut left = Counts::new();
        for backend in &self.backends {
            for (front, count) in backend.take_requests() {
                *left.entry(front).or_default() += count * u64::from(backend.zone != OWN_ZONE);
            }
        }

        let mut failed = Counts::new();
        for (name, load) in &self.loads {
            failed.insert((*name).into(), load.faults().len() as u64);
        }
        for (name, load) in &self.twin_loads {
            failed.insert(name.clone(), load.faults().len() as u64);
        }
        (failed, left)
    }

    /// Waits until every balancer serves from its own zone alone, and starts the counts afresh.
    async fn until_well(&self) {
        until("all six say that their requests stay", || {
            let routes =
                block_in_place(|| self.desk.json(&self.operators[0], &["backends"]))["routes"]
                    .take();
            routes[0]["stays"] == true && routes[0]["balancers"].as_array().unwrap().len() == 6
        })
        .await;

        sleep(SETTLING).await;
        self.take_counts();
    }

    /// Ends a scene, and returns what was wrong with it.
    async fn judge(&self, scene: &str, cause: Cause, requests: Requests) -> Vec<String> {
        sleep(SETTLING).await;
        let (failed, left) = self.take_counts();
        sleep(Duration::from_secs(1)).await;
        let (still_failing, _) = self.take_counts();

        let mut faults = Vec::new();
        let mut row = format!("| {scene} |");
        for (name, _) in &self.loads {
            let failed_here = failed[*name];
            let failed_alone = failed[&twins::name_of(name)];
            let left_here = left.get(*name).copied().unwrap_or(0);
            let cell = format!(" {name} {failed_here} ({failed_alone}) {left_here} |");
            row += &cell;

            let allowed = match cause {
                // Chance decides whose check comes first, so the twin can be one interval ahead.
                // Meanwhile, only the requests to the dead backends may fail.
                Cause::Deaths { one_in } => failed_alone + REQUESTS_PER_CHECK.div_ceil(one_in),
                Cause::Orders if *name == "caddy" => CADDY_RELOAD_MARGIN,
                Cause::Orders => 0,
            };
            if failed_here > allowed {
                faults.push(format!("{scene}: {name} fails over {allowed} requests"));
            }
            if (left_here > 0) != (requests == Requests::Leave) {
                faults.push(format!("{scene}: {name} uses the wrong zones"));
            }
        }

        // This covers the twins too: one that never recovers would excuse any number of failures.
        for (name, count) in still_failing {
            if count > 0 {
                faults.push(format!("{scene}: {name} still fails"));
            }
        }

        println!("{row}");
        faults
    }

    async fn revive_own_zone(&mut self) {
        for backend in &mut self.backends[..3] {
            backend.revive().await;
        }
        self.until_well().await;
    }

    fn kill_own_zone(&mut self) {
        for backend in &mut self.backends[..3] {
            backend.kill();
        }
    }
}

fn start_load(name: &str, front: SocketAddr) -> Load {
    Load::paced(REST, || Client::new(name, front))
}

async fn start_agent(desk: &Desk, zone: &str, seeds: &[&String], tables: &str) -> Agent {
    let name = format!("agent-{zone}");
    desk.configure(
        &name,
        &format!("bind-port = 0\nzone = '{zone}'\nseeds = {seeds:?}"),
        tables,
    );
    desk.start_configured(&name).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_stay_in_their_zone_and_fail_over_at_every_balancer() {
    use {
        Cause::{Deaths, Orders},
        Requests::{Leave, Stay},
    };

    let Some(mut site) = Site::start().await else {
        return;
    };
    site.until_well().await;
    let mut faults = site.judge("all is well", Orders, Stay).await;

    // After the second death, the zone's last backend shares the requests with the four standbys.
    let deaths = [(3, Stay), (2, Leave), (5, Leave)];
    for (index, (one_in, requests)) in deaths.into_iter().enumerate() {
        site.backends[index].kill();
        let scene = format!("death {} of 3", index + 1);
        faults.extend(site.judge(&scene, Deaths { one_in }, requests).await);
    }
    site.revive_own_zone().await;

    let all_die = Deaths { one_in: 1 };
    site.kill_own_zone();
    faults.extend(site.judge("all die at once", all_die, Leave).await);
    site.revive_own_zone().await;

    site.run(&["drain", "--zone", OWN_ZONE, "--wait", "60"]);
    site.run(&["undrain", "--zone", OWN_ZONE, "--wait", "60"]);
    faults.extend(site.judge("the zone is drained", Orders, Leave).await);
    site.until_well().await;

    site.run(&[
        "roll", "--zone", OWN_ZONE, "--run", "true", "--ready", "true", "--steady", "3",
    ]);
    faults.extend(site.judge("a roll through the zone", Orders, Stay).await);

    site.operators
        .iter()
        .for_each(|operator| operator.signal("STOP"));
    sleep(SETTLING).await;
    faults.extend(site.judge("the zones are cut apart", Orders, Stay).await);

    site.agent.kill();
    site.kill_own_zone();
    faults.extend(
        site.judge("the agent dies, and then all backends", all_die, Leave)
            .await,
    );

    assert_eq!(faults, [""; 0]);
}
