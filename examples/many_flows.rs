//! Measures what tracked connections cost three nodes in one process. Reads Linux's `/proc`.
//!
//! - `open FLOWS`: memory, traffic and the time of a takeover, on loopback.
//! - `churn RATE MINUTES`: memory while `RATE` flows begin each second, on paused time.

#![expect(clippy::disallowed_methods, reason = "a benchmark measures real time")]

use std::{
    error::Error,
    net::{Ipv4Addr, SocketAddr},
    time::{Duration, Instant},
};

use phalanx::{
    Cluster, Config, NodeId,
    certs::Authority,
    lb::conntrack::{Conntrack, ConntrackRules, Flow, FlowKey},
    testing::TestCluster,
};
use tokio::{runtime::Builder, time::sleep};

type Fallible<T> = Result<T, Box<dyn Error>>;

const NODE_COUNT: u64 = 3;
/// The number of peers of each node.
const PEER_COUNT: u64 = NODE_COUNT - 1;
const FIRST_CLIENT_IP: Ipv4Addr = Ipv4Addr::new(10, 0, 0, 0);
const CLIENT_PORT: u16 = 40_000;
const PACKET_BYTES: u64 = 100;
const BYTES_PER_MEGABYTE: u64 = 1_000_000;
const BYTES_PER_KIBIBYTE: u64 = 1_024;
const BACKEND: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::new(192, 0, 2, 2)), 53);
const STEP_INTERVAL: Duration = Duration::from_millis(100);
const STEPS_PER_SECOND: u32 = 10;
/// The number of flows that the `open` command starts each second.
const OPEN_RATE: u32 = 25_000;
/// The time to live of the `open` command's flows, which must not expire during the run.
const OPEN_FLOW_TTL: Duration = Duration::from_mins(30);
/// The age in steps at which the `churn` command removes half of its flows. The others expire.
const FLOW_LIFETIME_STEPS: u32 = 20;

fn main() -> Fallible<()> {
    let args: Vec<_> = std::env::args().skip(1).collect();
    let args: Vec<_> = args.iter().map(String::as_str).collect();

    match args[..] {
        ["open", flows] => {
            let runtime = Builder::new_multi_thread().enable_all().build()?;
            let flow_count = flows.parse()?;
            runtime.block_on(open(flow_count))
        }
        ["churn", rate, minutes] => {
            let runtime = Builder::new_current_thread()
                .enable_all()
                .start_paused(true)
                .build()?;
            let rate = rate.parse()?;
            let minutes = minutes.parse()?;
            runtime.block_on(churn(rate, minutes))
        }
        _ => Err("usage: many_flows open FLOWS | churn RATE MINUTES".into()),
    }
}

async fn open(count: u32) -> Fallible<()> {
    let nodes = start_on_loopback().await?;
    let tables = attach(&nodes, OPEN_FLOW_TTL)?;
    let baseline_bytes = resident_bytes()?;

    let flows_per_step = OPEN_RATE / STEPS_PER_SECOND;
    for number in 0..count {
        tables[0].insert(flow_key(number), Flow::new(Some(BACKEND)));
        if number % flows_per_step == 0 {
            sleep(STEP_INTERVAL).await;
        }
    }

    let has_all_flows = |table: &Conntrack| table.count(BACKEND) == count as usize;
    wait_until(|| tables.iter().all(has_all_flows)).await;

    let sent_bytes = bytes_sent(&nodes) / u64::from(count) / PEER_COUNT;
    let idle_bytes = (resident_bytes()? - baseline_bytes) / u64::from(count) / NODE_COUNT;

    for number in 0..count {
        let backend = tables[0].route(&flow_key(number), PACKET_BYTES);
        if backend.is_none() {
            return Err("a flow is missing".into());
        }
    }

    let busy_bytes = (resident_bytes()? - baseline_bytes) / u64::from(count) / NODE_COUNT;

    let stopped_at = Instant::now();
    nodes[0].stop().await?;
    wait_until(|| owned_flows(&tables[1..]) >= count as usize).await;

    println!(
        "{count} flows: {idle_bytes} resident bytes for each flow and node, and {busy_bytes} once each has had a packet"
    );
    println!(
        "{sent_bytes} bytes sent for each flow and peer; the takeover took {:.1?}",
        stopped_at.elapsed()
    );
    Ok(())
}

async fn churn(rate: u32, minutes: u32) -> Fallible<()> {
    let nodes = TestCluster::start(NODE_COUNT.try_into()?).await?;
    let tables = attach(&nodes, ConntrackRules::default().ttl)?;
    let baseline_bytes = resident_bytes()?;

    let flows_per_step = rate / STEPS_PER_SECOND;
    let flows_in_step = |step: u32| step * flows_per_step..(step + 1) * flows_per_step;
    let steps_per_minute = 60 * STEPS_PER_SECOND;

    for step in 0..minutes * steps_per_minute {
        for number in flows_in_step(step) {
            tables[0].insert(flow_key(number), Flow::new(Some(BACKEND)));
        }

        if let Some(earlier_step) = step.checked_sub(FLOW_LIFETIME_STEPS) {
            for number in flows_in_step(earlier_step).step_by(2) {
                tables[0].remove(&flow_key(number));
            }
        }

        sleep(STEP_INTERVAL).await;

        let completed_steps = step + 1;
        if completed_steps % steps_per_minute == 0 {
            let minute = completed_steps / steps_per_minute;
            let peer_flows = tables[1].count(BACKEND);
            let megabytes = (resident_bytes()? - baseline_bytes) / NODE_COUNT / BYTES_PER_MEGABYTE;
            let total_flows = u64::from(flows_in_step(step).end);
            let sent_bytes = bytes_sent(&nodes) / total_flows / PEER_COUNT;
            println!(
                "minute {minute}: a peer knows {peer_flows} flows; {megabytes} MB for each node; {sent_bytes} bytes sent for each flow and peer"
            );
        }
    }

    Ok(())
}

async fn start_on_loopback() -> Fallible<Vec<Cluster>> {
    let authority = Authority::generate("edge")?;
    let mut nodes = Vec::<Cluster>::new();

    for number in 0..NODE_COUNT {
        let node_id = NodeId::new(format!("lb-{number}"))?;
        let identity = authority.issue(&node_id)?;
        let mut config = Config::with_identity(identity);
        config.bind_address = Ipv4Addr::LOCALHOST.into();
        config.bind_port = 0;
        config.seeds = nodes
            .iter()
            .map(|seed| seed.local_node().address.to_string())
            .collect();

        let node = Cluster::new(config)?;
        node.start().await?;
        node.wait_synced(Duration::from_secs(30)).await?;
        nodes.push(node);
    }

    Ok(nodes)
}

fn attach(nodes: &[Cluster], ttl: Duration) -> Result<Vec<Conntrack>, phalanx::Error> {
    let mut rules = ConntrackRules::default();
    rules.ttl = ttl;
    rules.max_per_source = 2_000_000;

    nodes
        .iter()
        .map(|node| Conntrack::attach_with(node, rules))
        .collect()
}

fn flow_key(number: u32) -> FlowKey {
    let client_ip = Ipv4Addr::from(u32::from(FIRST_CLIENT_IP) + number);
    let client = SocketAddr::from((client_ip, CLIENT_PORT));
    let service = SocketAddr::from(([192, 0, 2, 1], 53));
    FlowKey::udp(client, service)
}

async fn wait_until(condition: impl Fn() -> bool) {
    while !condition() {
        sleep(Duration::from_millis(10)).await;
    }
}

fn owned_flows(tables: &[Conntrack]) -> usize {
    tables.iter().map(|table| table.stats().own).sum()
}

/// Sums the bytes of all nodes' QUIC packets.
fn bytes_sent(nodes: &[Cluster]) -> u64 {
    let mut bytes = 0;
    for node in nodes {
        for peer in nodes {
            if let Some(explanation) = node.explain(&peer.node_id())
                && let Some(connection) = explanation.connection
            {
                bytes += connection.bytes_sent;
            }
        }
    }
    bytes
}

fn resident_bytes() -> Fallible<u64> {
    let status = std::fs::read_to_string("/proc/self/status")?;

    // The line reads `VmRSS:  1234 kB`.
    let mut words = status
        .split_whitespace()
        .skip_while(|word| *word != "VmRSS:");
    let value = words
        .nth(1)
        .ok_or("the system does not state the resident memory")?;

    let kibibytes: u64 = value.parse()?;
    Ok(kibibytes * BYTES_PER_KIBIBYTE)
}
