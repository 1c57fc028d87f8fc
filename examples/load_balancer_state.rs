//! Three balancers share health, circuits, counters, flows and a drain, and one of them crashes.
//! `cargo run --release --example load_balancer_state`
//!
//! Each step is printed once it is observed. The example fails if one takes over 30 s.

#![expect(
    clippy::disallowed_methods,
    reason = "the example prints the real time of each step"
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
        conntrack::{Conntrack, ConntrackRules, Flow, FlowKey, Handover},
        drain::{Drain, DrainState, Drains},
        health::{Health, HealthStatus, HealthTable},
    },
};

const FLOW_COUNT: u16 = 500;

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
        let node_id = NodeId::new(name)?;
        let identity = authority.issue(&node_id)?;
        let mut config = Config::with_identity(identity);
        config.bind_address = Ipv4Addr::LOCALHOST.into();
        config.bind_port = 0;
        if let Some(seed) = seed {
            config.seeds = vec![seed.cluster.local_node().address.to_string()];
        }

        // Treat a stopped node like a host that hangs. Its closed port would show that it is gone.
        config.port_probes = false;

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
struct Timeline {
    started_at: Instant,
}

impl Timeline {
    async fn wait_for(
        &self,
        description: &str,
        condition: impl Fn() -> bool,
    ) -> Result<(), Box<dyn Error>> {
        let step_started_at = Instant::now();
        while !condition() {
            if step_started_at.elapsed() > Duration::from_secs(30) {
                return Err(format!("it did not come to pass within 30 s: {description}").into());
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }

        println!(
            "{:6.2} s  ✓ {description}",
            self.started_at.elapsed().as_secs_f64()
        );
        Ok(())
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let timeline = Timeline {
        started_at: Instant::now(),
    };
    let authority = Authority::generate("edge")?;
    let lb_1 = Balancer::start("lb-1", &authority, None).await?;
    let lb_2 = Balancer::start("lb-2", &authority, Some(&lb_1)).await?;
    let lb_3 = Balancer::start("lb-3", &authority, Some(&lb_1)).await?;
    let balancers = [&lb_1, &lb_2, &lb_3];

    let step = "three balancers see one another";
    let all_see_one_another = || balancers.iter().all(|lb| lb.cluster.cluster_size() == 3);
    timeline.wait_for(step, all_see_one_another).await?;

    share_health(&timeline, balancers).await?;
    share_circuit_breaker(&timeline, balancers).await?;
    sum_counters(&timeline, balancers).await?;

    let survivors = [&lb_1, &lb_2];
    let promotions = count_promotions(survivors);
    share_flows(&timeline, balancers).await?;
    start_drain(&timeline, balancers).await?;

    println!("            lb-3 dies");
    drop(lb_3);
    observe_failover(&timeline, survivors, &promotions).await?;
    end_drain(&timeline, survivors).await?;

    for lb in survivors {
        lb.cluster.stop().await?;
    }
    Ok(())
}

/// The majority decides whether a backend is up.
async fn share_health(
    timeline: &Timeline,
    balancers: [&Balancer; 3],
) -> Result<(), Box<dyn Error>> {
    let [lb_1, lb_2, lb_3] = balancers;

    let refused = Health::unhealthy("connection refused");
    lb_1.health.report("web-1", refused)?;
    lb_2.health.report("web-1", Health::healthy())?;

    let step = "lb-1 cannot reach web-1, lb-2 can: for all of them it is up";
    let has_both_reports = |lb: &&Balancer| lb.health.status("web-1").opinions.len() == 2;
    let all_have_both = || balancers.iter().all(has_both_reports);
    let is_up = || all_have_both() && all_see_health(&balancers, "web-1", HealthStatus::Healthy);
    timeline.wait_for(step, is_up).await?;

    lb_3.health.report("web-1", Health::unhealthy("timeout"))?;

    let step = "lb-3 cannot either: for all it is down";
    let is_down = || all_see_health(&balancers, "web-1", HealthStatus::Unhealthy);
    timeline.wait_for(step, is_down).await?;

    println!("            because {}", lb_2.health.status("web-1").reason);
    Ok(())
}

/// One balancer opens a circuit for all. Once the circuit is half-open, only one balancer may send
/// a request to test the backend.
async fn share_circuit_breaker(
    timeline: &Timeline,
    balancers: [&Balancer; 3],
) -> Result<(), Box<dyn Error>> {
    let [_, lb_2, _] = balancers;

    let error_rate = 0.7;
    let open_duration = Duration::from_secs(60);
    lb_2.circuits.open("web-2", error_rate, open_duration)?;

    let step = "lb-2 sees 70 % of errors from web-2 and opens the circuit: open for all";
    let is_open = |lb: &&Balancer| lb.circuits.state("web-2") == CircuitState::Open;
    let is_open_everywhere = || balancers.iter().all(is_open);
    timeline.wait_for(step, is_open_everywhere).await?;

    lb_2.circuits.half_open("web-2")?;

    let step = "it half-opens: one of the three may try, and all agree which";
    let may_try = |lb: &&Balancer| lb.circuits.may_pass("web-2");
    let only_one_may_try = || balancers.into_iter().filter(may_try).count() == 1;
    timeline.wait_for(step, only_one_may_try).await
}

/// Each balancer sets its own count, and all read the sum.
async fn sum_counters(
    timeline: &Timeline,
    balancers: [&Balancer; 3],
) -> Result<(), Box<dyn Error>> {
    for (lb, connections) in balancers.iter().zip([40, 35, 30]) {
        lb.counters.set("web-3/connections", connections)?;
    }

    let step = "together they have 105 connections to web-3";
    let has_sum = |lb: &&Balancer| lb.counters.sum("web-3/connections") == 105;
    let all_have_sum = || balancers.iter().all(has_sum);
    timeline.wait_for(step, all_have_sum).await
}

/// Counts the flows that these balancers take over from now on.
fn count_promotions(balancers: [&Balancer; 2]) -> Arc<AtomicUsize> {
    let promotions = Arc::new(AtomicUsize::new(0));
    for lb in balancers {
        let promotions = Arc::clone(&promotions);
        lb.flows.on_handover(move |_, handover| {
            if matches!(handover, Handover::Taken { .. }) {
                promotions.fetch_add(1, SeqCst);
            }
        });
    }
    promotions
}

/// One balancer owns the flows, and the others get a copy of each.
async fn share_flows(timeline: &Timeline, balancers: [&Balancer; 3]) -> Result<(), Box<dyn Error>> {
    let [lb_1, lb_2, lb_3] = balancers;

    let service = ([203, 0, 113, 1], 443).into();
    let backend = "10.0.0.3:8080".parse()?;
    for port in 1..=FLOW_COUNT {
        let client = ([198, 51, 100, 9], port).into();
        let key = FlowKey::tcp(client, service);
        lb_3.flows.insert(key, Flow::new(Some(backend)));
    }

    let step = "lb-3 carries 500 flows; the others know them";
    let has_copies = |lb: &Balancer| lb.flows.stats().shadows == usize::from(FLOW_COUNT);
    let are_shared = || has_copies(lb_1) && has_copies(lb_2);
    timeline.wait_for(step, are_shared).await
}

/// A drain that is ordered at one balancer applies at all.
async fn start_drain(timeline: &Timeline, balancers: [&Balancer; 3]) -> Result<(), Box<dyn Error>> {
    let [_, _, lb_3] = balancers;

    let drain = Drain::new("web", "alice", "kernel update");
    lb_3.drains.start("web-3", drain)?;

    let step = "alice drains web-3 through lb-3: it drains everywhere";
    let is_draining = || all_see_draining(&balancers, "web-3");
    timeline.wait_for(step, is_draining).await
}

/// The survivors take over the dead balancer's flows, ignore its health report, and keep its drain.
async fn observe_failover(
    timeline: &Timeline,
    survivors: [&Balancer; 2],
    promotions: &AtomicUsize,
) -> Result<(), Box<dyn Error>> {
    let [lb_1, lb_2] = survivors;

    let step = "the others find out";
    let is_detected = || survivors.iter().all(|lb| lb.cluster.cluster_size() == 2);
    timeline.wait_for(step, is_detected).await?;

    let step = "each of its flows is carried by one of them, which was told";
    let owned_flows = || lb_1.flows.stats().own + lb_2.flows.stats().own;
    let flow_count = usize::from(FLOW_COUNT);
    let are_taken_over = || owned_flows() == flow_count && promotions.load(SeqCst) == flow_count;
    timeline.wait_for(step, are_taken_over).await?;

    println!(
        "            lb-1 took {}, lb-2 took {}",
        lb_1.flows.stats().own,
        lb_2.flows.stats().own
    );

    let step = "its opinion of web-1 counts no more: one of two is no majority, web-1 is up";
    let is_up = || all_see_health(&survivors, "web-1", HealthStatus::Healthy);
    timeline.wait_for(step, is_up).await?;

    let step = "alice's order stands, though the node it was given through is dead";
    let is_draining = || all_see_draining(&survivors, "web-3");
    timeline.wait_for(step, is_draining).await
}

/// Completes the drain on the survivors. The drain also waits for the dead lb-3, until the cluster
/// forgets that node.
async fn end_drain(timeline: &Timeline, survivors: [&Balancer; 2]) -> Result<(), Box<dyn Error>> {
    let [lb_1, lb_2] = survivors;

    lb_1.drains.complete("web-3")?;
    lb_2.drains.complete("web-3")?;

    let step =
        "lb-3 may only hang, and come back with connections to web-3: the drain waits for it";
    let is_waiting = || all_see_missing_node(&survivors, "web-3");
    timeline.wait_for(step, is_waiting).await?;

    println!("            alice knows that it is dead, and has the cluster forget it");
    let dead_node = NodeId::new("lb-3")?;
    lb_1.cluster.forget(&dead_node)?;

    let timeout = Duration::from_secs(30);
    let view = lb_1.drains.wait_drained("web-3", timeout).await?;

    let step = "the two that are left have no connection to web-3 any more: it is drained";
    let is_drained_at_lb_2 = || lb_2.drains.status("web-3").state == DrainState::Drained;
    let is_drained = || view.waiting_for.is_empty() && is_drained_at_lb_2();
    timeline.wait_for(step, is_drained).await
}

fn all_see_health(balancers: &[&Balancer], backend: &str, status: HealthStatus) -> bool {
    balancers
        .iter()
        .all(|lb| lb.health.status(backend).status == status)
}

fn all_see_draining(balancers: &[&Balancer], backend: &str) -> bool {
    balancers
        .iter()
        .all(|lb| lb.drains.status(backend).state == DrainState::Draining)
}

/// Whether every balancer sees that the backend's drain waits for a missing node.
fn all_see_missing_node(balancers: &[&Balancer], backend: &str) -> bool {
    balancers.iter().all(|lb| {
        let drain = lb.drains.status(backend);
        drain.nodes.values().any(|node| node.is_missing)
    })
}
