//! The twin test: the same balancers, backends, faults and traffic, once alone and once with
//! agents.
//!
//! The twin `lb-1` is in a fleet with `lb-2` and `lb-3`. Each round sends one request to each
//! configuration of each twin. After a change of the backends, balancers need some checks to notice
//! it, and which twin is first is chance. Those rounds are printed apart; in all others the twin
//! with agents must not fail more requests.

mod backends;
mod hosts;

use std::time::{Duration, Instant};

use self::{
    backends::{Backends, PRIMARY},
    hosts::{ALONE, Host},
};
use crate::support::{
    agents::{Agent, Desk},
    balancers::{http::Client, site::TURN},
    ports::reserved_port,
    wait::{LIMIT, until},
};

/// Who judges the backends of a configuration.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Judge {
    Balancer,
    Agents,
    Nobody,
}

/// The front, the description and the judge of each configuration.
const CONFIGURATIONS: [(&str, &str, Judge); 15] = [
    ("writes", "HAProxy, role checks: writes", Judge::Balancer),
    ("reads", "HAProxy, role checks: reads", Judge::Balancer),
    (
        "mail",
        "HAProxy, many services on a machine: checked",
        Judge::Balancer,
    ),
    (
        "services",
        "HAProxy, many services on a machine: unchecked",
        Judge::Nobody,
    ),
    ("backup", "HAProxy, TCP with `backup`", Judge::Balancer),
    ("sticky", "HAProxy, sticky", Judge::Balancer),
    ("tracking", "HAProxy, `track`", Judge::Balancer),
    ("dns", "HAProxy, DNS template", Judge::Balancer),
    ("slots", "HAProxy, slots", Judge::Balancer),
    ("checked", "Envoy with its own checks", Judge::Balancer),
    ("unchecked", "HAProxy with `[[check]]`", Judge::Agents),
    ("plain", "Envoy with `[[check]]`", Judge::Agents),
    ("web", "nginx with `[[check]]`", Judge::Agents),
    ("traefik", "Traefik with `[[check]]`", Judge::Agents),
    ("caddy", "Caddy with `[[check]]`", Judge::Agents),
];
const NODES: [&str; 3] = ["lb-1", "lb-2", "lb-3"];
/// The rounds of one step, and the pause after each.
const ROUNDS: usize = 36;
const REST: Duration = Duration::from_millis(30);
/// Round robin may begin at another backend in each twin, and a reload may cut a request in flight.
const IN_FLIGHT: u64 = 2;
/// A balancer has noticed a change after this many checks.
const NOTICED: u64 = 5;

/// The failed requests of each configuration: alone, and with agents.
type Failed = [[u64; 2]; CONFIGURATIONS.len()];

struct Twins {
    /// The twin that is alone, and then the hosts of [`NODES`].
    hosts: Vec<Host>,
    agents: Vec<Agent>,
    backends: Backends,
    desk: Desk,
    rounds: u64,
    settled: Failed,
    settling: Failed,
}

impl Twins {
    async fn start() -> Option<Self> {
        let (desk, backends) = (Desk::new(), Backends::start().await);
        let hosts: [(_, &[_]); 4] = [
            (ALONE, &["haproxy-0", "envoy-0", "nginx-0"]),
            (NODES[0], &["haproxy-1", "envoy", "nginx"]),
            (NODES[1], &["haproxy-2"]),
            (NODES[2], &["haproxy-3"]),
        ];
        let hosts = hosts
            .into_iter()
            .map(|(node, names)| Host::new(&desk, &backends, node, names));
        let (hosts, mut agents) = (hosts.collect::<Option<Vec<_>>>()?, Vec::<Agent>::new());
        // `lb-1` comes last, so that it has seeds to return to.
        for (node, host) in NODES.iter().zip(&hosts[1..]).rev() {
            let seeds: Vec<_> = agents.iter().map(|agent| &agent.address).collect();
            desk.configure(
                node,
                &format!("bind-port = 0\nseeds = {seeds:?}"),
                &host.tables,
            );
            agents.insert(0, desk.start_configured(node).await);
        }
        let (settled, settling) = Default::default();
        let mut twins = Self {
            hosts,
            agents,
            backends,
            desk,
            rounds: 0,
            settled,
            settling,
        };
        twins.synced().await;
        for pool in ["slots", "unchecked", "checked", "plain", "web"] {
            for (index, address) in twins.backends.of(pool).iter().enumerate() {
                let (name, address) = (format!("{pool}-{index}"), address.to_string());
                twins.desk.ok(
                    &twins.agents[0],
                    &["backends", "add", &name, &address, "--pool", pool],
                );
            }
        }
        for program in twins.hosts.iter_mut().flat_map(|host| &mut host.programs) {
            program.start().await;
        }
        twins.settle(|_| true).await;
        (twins.rounds, twins.settling) = Default::default();
        Some(twins)
    }

    async fn synced(&self) {
        for agent in &self.agents {
            let is_synced = || self.desk.json(agent, &["backends"])["current"] == true;
            until("the fleet is whole", || {
                self.desk.status(agent, &NODES) == ["alive"; 3] && is_synced()
            })
            .await;
        }
    }

    async fn restart_agent(&mut self) {
        self.agents[0].ended().await;
        self.agents[0] = self.desk.start_configured(NODES[0]).await;
        self.measure("the agent starts").await;
        self.synced().await;
        self.settle(|judge| judge == Judge::Agents).await;
    }

    /// Runs a command at `lb-1`. Spaces separate its arguments.
    fn order(&self, line: &str) {
        self.desk
            .ok(&self.agents[0], &line.split(' ').collect::<Vec<_>>());
    }

    /// Gives orders that the twin without agents does not need.
    async fn deploy(&mut self) {
        self.order("disable db-2");
        self.order("drain chat-1");
        self.order(&format!(
            "backends add slots-0 {}",
            self.backends.of("shop")[0]
        ));
        self.measure("a replica is disabled, a tracked server drained, and a slot's backend moved")
            .await;
        self.order("enable db-2");
        self.order("undrain chat-1");
        for number in 0..4 {
            self.order(&format!(
                "backends add new-{number} {} --pool plain",
                reserved_port()
            ));
        }
        self.measure("both return, and a pool gets backends that are still starting")
            .await;
        for number in 0..4 {
            self.order(&format!("backends remove new-{number} --below-floor"));
        }
    }

    /// Changes the backends, and sends requests until the balancers have noticed.
    async fn change(&mut self, dead: Option<usize>, blind: &[&'static str]) {
        self.backends.faults().dead = dead;
        self.backends.faults().blind = blind.into();
        self.settle(|judge| judge == Judge::Agents).await;
    }

    /// Sends requests until both twins have checked often enough, and those configurations with
    /// agents that `must_serve` have served for a while.
    async fn settle(&mut self, must_serve: fn(Judge) -> bool) {
        const CHECKS: [&str; 4] = [
            "alone/reference",
            "alone/envoy",
            "lb-1/reference",
            "lb-1/envoy",
        ];
        let (begun, before, mut good) = (
            Instant::now(),
            CHECKS.map(|path| self.backends.checks(path)),
            0,
        );
        while good < 12
            || CHECKS
                .iter()
                .zip(before)
                .any(|(path, before)| self.backends.checks(path) < before + NOTICED)
        {
            let failed = self.round().await;
            add(&mut self.settling, &failed);
            let fails = CONFIGURATIONS
                .iter()
                .zip(failed)
                .find(|((.., judge), [_, with])| must_serve(*judge) && *with > 0);
            assert!(
                begun.elapsed() < LIMIT,
                "{:?} fails:\n{}",
                fails.map(|(it, _)| it.1),
                self.desk.log(NODES[0])
            );
            good = if fails.is_some() { 0 } else { good + 1 };
        }
    }

    async fn measure(&mut self, step: &str) {
        let mut failed = Failed::default();
        for _ in 0..ROUNDS {
            add(&mut failed, &self.round().await);
        }
        for ((_, name, _), [alone, with]) in CONFIGURATIONS.iter().zip(failed) {
            assert!(
                with <= alone + IN_FLIGHT,
                "{step}: {name} fails {with}, and alone {alone}\n{}",
                self.desk.log(NODES[0])
            );
        }
        add(&mut self.settled, &failed);
    }

    async fn round(&mut self) -> Failed {
        let mut failed = Failed::default();
        for ((front, ..), failed) in CONFIGURATIONS.iter().zip(&mut failed) {
            for (host, failed) in self.hosts.iter().zip(failed) {
                *failed = Client::new(front, host.fronts[front])
                    .get("/")
                    .await
                    .is_err()
                    .into();
            }
        }
        self.rounds += 1;
        tokio::time::sleep(REST).await;
        failed
    }

    fn report(&self) {
        println!(
            "\ntwin: failed requests, of {} to each configuration",
            self.rounds
        );
        println!(
            "twin: | configuration | alone | with agents | while checks settle: alone | with agents |"
        );
        for (((_, name, judge), [alone, with]), settling) in
            CONFIGURATIONS.iter().zip(self.settled).zip(self.settling)
        {
            println!(
                "twin: | {name} | {alone} | {with} | {} | {} |",
                settling[0], settling[1]
            );
            assert!(
                *judge != Judge::Agents || with + settling[1] < alone + settling[0],
                "{name} gains nothing"
            );
        }
    }
}

fn add(total: &mut Failed, more: &Failed) {
    for (total, more) in total.as_flattened_mut().iter_mut().zip(more.as_flattened()) {
        *total += more;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn balancers_with_agents_fail_no_more_requests_than_alone() {
    let _turn = TURN.lock().await;
    let Some(mut twins) = Twins::start().await else {
        return;
    };
    twins.measure("nothing is wrong").await;
    twins.deploy().await;

    twins.change(Some(0), &[]).await;
    twins.measure("a backend dies").await;
    twins.backends.faults().blind = vec!["lb-2", "lb-3"];
    twins.measure("two checkers lose their route").await;
    twins.change(Some(0), &[]).await;

    for host in twins.hosts[..2].iter().rev() {
        host.programs[0].reload_haproxy().await;
        host.programs[2].signal("HUP");
    }
    twins.measure("a reload").await;
    twins.desk.write("haproxy-0.state", "1\n");
    for name in ["haproxy-0.cfg", "haproxy-1.cfg"] {
        twins.desk.write(
            name,
            twins
                .desk
                .read(name)
                .replace("nbthread 1", "nbthread 1\n    zero-warning"),
        );
    }
    until("the agent has removed the rows of failed checks", || {
        !twins.desk.read("haproxy-1.state").contains(" db-1 ")
    })
    .await;
    for host in &twins.hosts[..2] {
        host.programs[0].reload_haproxy().await;
    }
    twins.settle(|judge| judge == Judge::Agents).await;
    twins.measure("a reload with `zero-warning`").await;

    twins.agents[0].signal("STOP");
    twins.measure("the agent hangs").await;
    twins.agents[0].signal("KILL");
    twins.measure("the agent is killed").await;
    twins.restart_agent().await;
    twins.agents[0].signal("TERM");
    twins.measure("the agent stops").await;
    twins.restart_agent().await;

    twins.change(None, &[ALONE, "lb-1", "lb-2", "lb-3"]).await;
    twins.measure("all checks fail").await;
    twins.backends.faults().are_most_sick = true;
    twins.change(None, &[]).await;
    twins.backends.faults().dead = Some(PRIMARY);
    twins
        .measure("two of three backends fail their checks but serve, and the third dies")
        .await;
    twins.backends.faults().are_most_sick = false;
    twins.change(Some(0), &[]).await;

    twins.agents.truncate(1);
    twins.hosts.truncate(2);
    twins.measure("most of the fleet dies").await;
    until("the survivor knows it", || {
        twins.desk.json(&twins.agents[0], &["backends"])["current"] == false
    })
    .await;
    twins.change(Some(1), &[]).await;
    twins
        .measure("the dead backend recovers, and another dies")
        .await;
    twins.report();
}
