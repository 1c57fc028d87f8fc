//! Three balancers share health, circuits, counters, flows and a drain, and one of them crashes.
//! `cargo run --release --example load_balancer_state`
//!
//! Each step is printed once it is observed. The program fails if one takes over 30 s.

#![expect(
    clippy::disallowed_methods,
    reason = "a story has a beginning, told on the wall"
)]

use std::{
    error::Error,
    net::Ipv4Addr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::{Duration, Instant},
};

use phalanx::{
    Cluster, Config, NodeId,
    certs::Authority,
    lb::{
        Counters,
        circuit::{CircuitBreakers, CircuitState},
        conntrack::{Conntrack, ConntrackRules, Flow, FlowKey},
        drain::{Drain, DrainState, Drains},
        health::{Health, HealthStatus, HealthTable},
    },
};

/// A balancer: a node and its tables.
struct Balancer {
    cluster: Cluster,
    health: HealthTable,
    circuits: CircuitBreakers,
    drains: Drains,
    flows: Conntrack,
    counters: Counters,
}

impl Balancer {
    async fn start(
        name: &str,
        authority: &Authority,
        seed: Option<&Self>,
    ) -> Result<Self, phalanx::Error> {
        let mut config = Config::with_identity(authority.issue(&NodeId::new(name)?)?);
        config.bind_address = Ipv4Addr::LOCALHOST.into();
        config.bind_port = 0;
        config.seeds = seed
            .iter()
            .map(|seed| seed.cluster.local_node().address.to_string())
            .collect();
        // Detect failures faster than by default, to keep the example short.
        config.ping_interval = Duration::from_millis(200);
        config.ping_timeout = Duration::from_millis(100);
        let cluster = Cluster::new(config)?;
        cluster.start().await?;
        let mut rules = ConntrackRules::default();
        rules.min_age = Duration::from_millis(50);
        Ok(Self {
            health: HealthTable::attach(&cluster)?,
            circuits: CircuitBreakers::attach(&cluster)?,
            drains: Drains::attach(&cluster)?,
            flows: Conntrack::attach_with(&cluster, rules)?,
            counters: Counters::attach(&cluster)?,
            cluster,
        })
    }
}

/// Waits for each step and prints it with the elapsed time.
struct Story(Instant);

impl Story {
    async fn tell(
        &self,
        description: &str,
        condition: impl Fn() -> bool,
    ) -> Result<(), Box<dyn Error>> {
        let started_at = Instant::now();
        while !condition() {
            if started_at.elapsed() > Duration::from_secs(30) {
                return Err(format!("it did not come to pass within 30 s: {description}").into());
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        println!("{:6.2} s  ✓ {description}", self.0.elapsed().as_secs_f64());
        Ok(())
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let story = Story(Instant::now());
    let authority = Authority::generate("edge")?;
    let one = Balancer::start("lb-1", &authority, None).await?;
    let two = Balancer::start("lb-2", &authority, Some(&one)).await?;
    let three = Balancer::start("lb-3", &authority, Some(&one)).await?;
    let all = [&one, &two, &three];
    story
        .tell("three balancers see one another", || {
            all.iter().all(|lb| lb.cluster.cluster_size() == 3)
        })
        .await?;

    share_health(&story, all).await?;
    share_a_circuit_breaker(&story, all).await?;
    sum_counters(&story, all).await?;

    let promoted = Arc::new(AtomicUsize::new(0));
    for lb in [&one, &two] {
        let promoted = Arc::clone(&promoted);
        lb.flows
            .on_promote(move |_, _| _ = promoted.fetch_add(1, SeqCst));
    }
    let client = |number: u16| {
        FlowKey::tcp(
            ([198, 51, 100, 9], number).into(),
            ([203, 0, 113, 1], 443).into(),
        )
    };
    for number in 1..=500 {
        three
            .flows
            .insert(client(number), Flow::new(Some("10.0.0.3:8080".parse()?)));
    }
    story
        .tell("lb-3 carries 500 flows; the others know them", || {
            [&one, &two]
                .iter()
                .all(|lb| lb.flows.stats().shadows == 500)
        })
        .await?;

    three
        .drains
        .start("web-3", Drain::new("web", "alice", "kernel update"))?;
    story
        .tell(
            "alice drains web-3 through lb-3: it drains everywhere",
            || {
                all.iter()
                    .all(|lb| lb.drains.status("web-3").state == DrainState::Draining)
            },
        )
        .await?;

    println!("            lb-3 dies");
    drop(three);
    let rest = [&one, &two];
    story
        .tell("the others find out", || {
            rest.iter().all(|lb| lb.cluster.cluster_size() == 2)
        })
        .await?;
    story
        .tell(
            "each of its flows is carried by one of them, which was told",
            || {
                let own: usize = rest.iter().map(|lb| lb.flows.stats().own).sum();
                own == 500 && promoted.load(SeqCst) == 500
            },
        )
        .await?;
    println!(
        "            lb-1 took {}, lb-2 took {}",
        one.flows.stats().own,
        two.flows.stats().own
    );
    story
        .tell(
            "its opinion of web-1 counts no more: one of two is no majority, web-1 is up",
            || {
                rest.iter()
                    .all(|lb| lb.health.status("web-1").status == HealthStatus::Healthy)
            },
        )
        .await?;
    story
        .tell(
            "alice's order stands, though the node it was given through is dead",
            || {
                rest.iter()
                    .all(|lb| lb.drains.status("web-3").state == DrainState::Draining)
            },
        )
        .await?;
    end_the_drain(&story, rest).await?;
    for lb in rest {
        lb.cluster.stop().await?;
    }
    Ok(())
}

/// The majority decides whether a backend is up.
async fn share_health(story: &Story, all: [&Balancer; 3]) -> Result<(), Box<dyn Error>> {
    let [one, two, three] = all;
    one.health
        .report("web-1", Health::unhealthy("connection refused"))?;
    two.health.report("web-1", Health::healthy())?;
    let status = |of| all.iter().all(|lb| lb.health.status("web-1").status == of);
    story
        .tell(
            "lb-1 cannot reach web-1, lb-2 can: for all of them it is up",
            || {
                all.iter()
                    .all(|lb| lb.health.status("web-1").opinions.len() == 2)
                    && status(HealthStatus::Healthy)
            },
        )
        .await?;

    three.health.report("web-1", Health::unhealthy("timeout"))?;
    story
        .tell("lb-3 cannot either: for all it is down", || {
            status(HealthStatus::Unhealthy)
        })
        .await?;
    println!("            because {}", two.health.status("web-1").reason);
    Ok(())
}

/// One balancer opens a circuit for all, and only one gets the trial.
async fn share_a_circuit_breaker(story: &Story, all: [&Balancer; 3]) -> Result<(), Box<dyn Error>> {
    let [_, two, _] = all;
    two.circuits.open("web-2", 0.7, Duration::from_secs(60))?;
    story
        .tell(
            "lb-2 sees 70 % of errors from web-2 and opens the circuit: open for all",
            || {
                all.iter()
                    .all(|lb| lb.circuits.state("web-2") == CircuitState::Open)
            },
        )
        .await?;

    two.circuits.half_open("web-2")?;
    story
        .tell(
            "it half-opens: one of the three may try, and all agree which",
            || {
                all.iter()
                    .filter(|lb| lb.circuits.may_pass("web-2"))
                    .count()
                    == 1
            },
        )
        .await?;
    Ok(())
}

/// Each balancer sets its own count, and all read the sum.
async fn sum_counters(story: &Story, all: [&Balancer; 3]) -> Result<(), Box<dyn Error>> {
    for (lb, connections) in all.iter().zip([40, 35, 30]) {
        lb.counters.set("web-3/connections", connections)?;
    }
    story
        .tell("together they have 105 connections to web-3", || {
            all.iter()
                .all(|lb| lb.counters.sum("web-3/connections") == 105)
        })
        .await?;
    Ok(())
}

/// Completes the drain on the survivors. It also waits for the dead lb-3, until that is forgotten.
async fn end_the_drain(story: &Story, rest: [&Balancer; 2]) -> Result<(), Box<dyn Error>> {
    let [one, two] = rest;
    one.drains.complete("web-3")?;
    two.drains.complete("web-3")?;
    story
        .tell(
            "lb-3 may only hang, and come back with connections to web-3: the drain waits for it",
            || {
                rest.iter().all(|lb| {
                    lb.drains
                        .status("web-3")
                        .nodes
                        .values()
                        .any(|node| node.is_missing)
                })
            },
        )
        .await?;
    println!("            alice knows that it is dead, and has the cluster forget it");
    one.cluster.forget(&NodeId::new("lb-3")?)?;
    let view = one
        .drains
        .wait_drained("web-3", Duration::from_secs(30))
        .await?;
    story
        .tell(
            "the two that are left have no connection to web-3 any more: it is drained",
            || {
                view.waiting_for.is_empty()
                    && two.drains.status("web-3").state == DrainState::Drained
            },
        )
        .await?;
    Ok(())
}
