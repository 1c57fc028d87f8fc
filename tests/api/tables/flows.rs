//! Tracked flows follow their packets, and keep their backends.

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex},
    time::Duration,
};

use phalanx::{
    Error,
    lb::{
        Backend, Fleet,
        circuit::{CircuitBreakers, CircuitState},
        conntrack::{Conntrack, Flow, FlowKey, Handover},
        drain::{Drain, DrainState},
    },
    testing::TestCluster,
};
use tokio::time::sleep;

use super::{attached, secs};

fn client(number: u16) -> FlowKey {
    FlowKey::udp(
        ([198, 51, 100, 1], number).into(),
        ([203, 0, 113, 1], 443).into(),
    )
}

fn web(number: u8) -> SocketAddr {
    ([192, 0, 2, number], 443).into()
}

fn backend_at(flows: &Conntrack, number: u16) -> Option<SocketAddr> {
    flows.lookup(&client(number))?.flow.nat
}

/// Three nodes. The first carries `count` flows to `web(1)`, which the others know.
async fn with_flows(count: u16) -> Result<(TestCluster, Vec<Conntrack>), Error> {
    let cluster = TestCluster::start(3).await?;
    let flows = attached(&cluster, Conntrack::attach);

    // The flow has been quiet for a while.
    let mut flow = Flow::new(Some(web(1)));
    flow.created -= secs(10);
    flow.last_seen = flow.created;
    for number in 0..count {
        flows[0].insert(client(number), flow.clone());
    }

    let are_shared = || {
        flows
            .iter()
            .all(|table| table.count(web(1)) == usize::from(count))
    };
    cluster
        .until("the flows are shared", |_| are_shared())
        .await;
    Ok((cluster, flows))
}

#[tokio::test(start_paused = true)]
async fn flows_outlive_a_crash_and_end_up_at_the_nodes_that_get_their_packets() -> Result<(), Error>
{
    let (mut cluster, flows) = with_flows(20).await?;
    cluster.crash(0);
    sleep(secs(15)).await;
    let table_of = |number: u16| &flows[1 + usize::from(number) % 2];

    for _ in 0..100 {
        for number in 0..20 {
            assert_eq!(table_of(number).route(&client(number), 100), Some(web(1)));
        }
        sleep(secs(1)).await;
    }
    assert!((0..20).all(|number| table_of(number).lookup(&client(number)).unwrap().is_own));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn one_packet_in_each_time_to_live_keeps_a_flow_wherever_it_arrives() -> Result<(), Error> {
    let (_cluster, flows) = with_flows(1).await?;

    for (node, pause) in [
        (1, 59),
        (2, 3),
        (0, 59),
        (0, 25),
        (0, 59),
        (1, 12),
        (1, 59),
        (2, 59),
        (0, 0),
    ] {
        assert_eq!(
            flows[node].route(&client(0), 100),
            Some(web(1)),
            "{node}, {pause}"
        );
        sleep(secs(pause)).await;
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_flow_over_two_nodes_costs_no_write_for_each_packet() -> Result<(), Error> {
    let (_cluster, flows) = with_flows(1).await?;

    for packet in 0..1_500 {
        assert_eq!(flows[packet % 2].route(&client(0), 100), Some(web(1)));
        sleep(Duration::from_millis(20)).await;
    }

    // A node that has yielded waits a tenth of the time to live, so 30 s have room for five
    // takeovers. Each is a claim and a removal, and the first claim precedes them.
    let takeovers_max = 30 / 6;
    let written: u64 = flows.iter().map(|table| table.stats().written).sum();
    assert!(
        written <= 1 + 2 * takeovers_max,
        "{written} records in 30 s"
    );
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_flow_ends_where_its_last_packet_arrives_despite_a_stray_one() -> Result<(), Error> {
    let (_cluster, flows) = with_flows(1).await?;
    sleep(secs(10)).await;

    assert_eq!(flows[1].route(&client(0), 100), Some(web(1)));
    sleep(secs(1)).await;
    assert!(!flows[2].remove(&client(0)), "no packet has come here");

    assert_eq!(flows[0].route(&client(0), 100), Some(web(1)));
    assert!(flows[0].remove(&client(0)));

    for pause in [1, 10, 120] {
        sleep(secs(pause)).await;
        assert!(flows.iter().all(|table| table.count(web(1)) == 0));
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn every_packet_of_an_own_flow_is_counted_and_the_eighth_shares_it() -> Result<(), Error> {
    let (_cluster, flows) = with_flows(0).await?;
    flows[0].insert(client(0), Flow::new(Some(web(1))));

    for packets in 1..=200 {
        assert_eq!(flows[0].route(&client(0), 10), Some(web(1)));
        let flow = flows[0].lookup(&client(0)).unwrap().flow;
        assert_eq!((flow.packets, flow.bytes), (packets, 10 * packets));

        sleep(Duration::from_millis(if packets <= 8 { 100 } else { 500 })).await;
        assert_eq!(
            backend_at(&flows[1], 0).is_some(),
            packets >= 8,
            "{packets}"
        );
    }

    assert!(flows[0].remove(&client(0)));
    assert_eq!(flows[0].route(&client(0), 10), None);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_new_backend_is_used_and_shared_immediately() -> Result<(), Error> {
    let (_cluster, flows) = with_flows(2).await?;
    for number in 0..2 {
        assert_eq!(flows[0].route(&client(number), 100), Some(web(1)));
    }

    flows[0].update(&client(0), Flow::new(Some(web(2))));
    flows[0].remove(&client(1));
    flows[0].insert(client(1), Flow::new(Some(web(2))));
    assert_eq!(flows[0].route(&client(0), 100), Some(web(2)));

    sleep(Duration::from_millis(300)).await;
    assert!(
        flows
            .iter()
            .all(|table| (table.count(web(1)), table.count(web(2))) == (0, 2))
    );
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_copy_without_packets_neither_moves_nor_ends_a_flow_after_a_partition()
-> Result<(), Error> {
    let (cluster, flows) = with_flows(3).await?;
    cluster.partition(&[&[0], &[1, 2]]);
    sleep(secs(20)).await;

    flows[0].update(&client(0), Flow::new(Some(web(2))));
    flows[0].remove(&client(1));
    flows[0].insert(client(1), Flow::new(Some(web(2))));
    assert!(flows[1].remove(&client(2)) || flows[2].remove(&client(2)));

    cluster.heal();
    let backends = [web(2), web(2), web(1)].map(Some);
    for _ in 0..40 {
        assert_eq!(
            [0, 1, 2].map(|number| flows[0].route(&client(number), 100)),
            backends
        );
        sleep(secs(1)).await;
    }
    assert_eq!(
        [0, 1, 2].map(|number| backend_at(&flows[1], number)),
        backends
    );
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_stop_passes_on_every_flow_and_every_end() -> Result<(), Error> {
    let (cluster, flows) = with_flows(1).await?;
    let _fleet = Fleet::attach(&cluster[0])?; // listens to the stop too
    flows[0].remove(&client(0));
    for number in 1..=1_000 {
        flows[0].insert(client(number), Flow::new(Some(web(2))));
    }

    cluster[0].stop().await?;
    sleep(secs(3)).await;
    assert_eq!((flows[1].count(web(1)), flows[1].count(web(2))), (0, 1_000));
    Ok(())
}

#[cfg(unix)]
#[tokio::test]
async fn a_take_over_passes_on_young_flows() -> Result<(), Error> {
    use crate::support::{
        nodes::{authority, node},
        wait::until,
    };

    let authority = authority();
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("upgrade");
    let mut rules = phalanx::lb::conntrack::ConntrackRules::default();
    rules.min_age = rules.ttl;

    let old = phalanx::Cluster::new(node(&authority, "lb", &[]))?;
    let old_flows = Conntrack::attach_with(&old, rules)?;
    old.take_over(&socket).await?;
    for number in 0..500 {
        old_flows.insert(client(number), Flow::new(Some(web(1))));
    }

    let new = phalanx::Cluster::new(node(&authority, "lb", &[]))?;
    let new_flows = Conntrack::attach(&new)?;
    new.take_over(&socket).await?;
    until("it has them", || new_flows.count(web(1)) == 500).await;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn an_insert_of_an_old_copy_with_a_new_backend_holds() -> Result<(), Error> {
    let (_cluster, flows) = with_flows(1).await?;
    flows[0].seen(&client(0), 1, 100);
    let mut copy = flows[1].lookup(&client(0)).unwrap().flow;
    copy.nat = Some(web(2));

    assert!(flows[1].insert(client(0), copy));
    sleep(secs(3)).await;
    assert!(flows.iter().all(|table| table.count(web(2)) == 1));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_drain_waits_until_the_flows_of_a_node_that_has_left_have_ended() -> Result<(), Error> {
    let (cluster, flows) = with_flows(20).await?;
    let fleets = attached(&cluster, Fleet::attach);
    let counting = [0, 1, 2].map(|node| tokio::spawn(fleets[node].count_flows(&flows[node])));
    fleets[1]
        .backends()
        .set("web-1", Backend::at(web(1).to_string()))?;
    sleep(secs(1)).await;

    fleets[1]
        .drains()
        .start("web-1", Drain::new("web", "alice", ""))?;
    // Its flows stay those of web-1.
    fleets[1]
        .backends()
        .set("web-1", Backend::at(web(9).to_string()))?;
    counting[0].abort();
    sleep(secs(1)).await;
    cluster[0].stop().await?;

    for _ in 0..100 {
        assert_eq!(flows[2].route(&client(0), 100), Some(web(1)));
        assert_eq!(
            fleets[1].drains().status("web-1").state,
            DrainState::Draining
        );
        sleep(secs(1)).await;
    }

    let view = fleets[1].drains().wait_drained("web-1", secs(90)).await?;
    assert!(view.unconfirmed.is_empty());
    assert_eq!(flows[2].lookup(&client(0)), None);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_program_that_counts_flows_is_not_lost_once_it_has_ended() -> Result<(), Error> {
    let (cluster, flows) = with_flows(0).await?;
    let fleets = attached(&cluster, Fleet::attach);
    let _counting = [0, 1, 2].map(|node| tokio::spawn(fleets[node].count_flows(&flows[node])));
    let backend = Backend::at(web(1).to_string());
    fleets[1].backends().set("web-1", backend)?;
    sleep(secs(1)).await;

    cluster[0].stop().await?;
    let drains = fleets[1].drains();
    drains.start("web-1", Drain::new("web", "alice", ""))?;
    drains.wait_drained("web-1", secs(90)).await?;
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn the_data_path_learns_of_an_expiry_but_not_of_its_own_removal() -> Result<(), Error> {
    let (cluster, flows) = with_flows(2).await?;
    let events = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&events);
    flows[0].on_handover(move |key, handover| log.lock().unwrap().push((*key, handover.clone())));

    flows[0].remove(&client(0));
    sleep(secs(90)).await;
    cluster
        .until("it is told", |_| !events.lock().unwrap().is_empty())
        .await;
    assert_eq!(*events.lock().unwrap(), [(client(1), Handover::Expired)]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_trial_passes_breakers_that_were_open_before_it_and_its_success_closes_them()
-> Result<(), Error> {
    let cluster = TestCluster::start(3).await?;
    let circuits = attached(&cluster, CircuitBreakers::attach);
    let states = || {
        circuits
            .iter()
            .map(|table| table.state("web-1"))
            .collect::<Vec<_>>()
    };
    for table in &circuits[..2] {
        table.open("web-1", 1.0, secs(600))?;
    }
    sleep(secs(1)).await;

    circuits[0].half_open("web-1")?;
    sleep(secs(1)).await;
    let passing: Vec<_> = circuits
        .iter()
        .map(|table| table.may_pass("web-1"))
        .collect();
    assert_eq!(passing, [true, false, false]);

    // Without a success, the other node's breaker counts again.
    sleep(secs(31)).await;
    assert_eq!(states(), [CircuitState::Open; 3]);

    circuits[0].half_open("web-1")?;
    assert!(circuits[0].recovered("web-1"));
    sleep(secs(120)).await;
    assert_eq!(states(), [CircuitState::Closed; 3]);
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_recovery_outlasts_the_open_breaker_of_a_node_that_is_gone() -> Result<(), Error> {
    let mut cluster = TestCluster::start(3).await?;
    let circuits = attached(&cluster, CircuitBreakers::attach);
    circuits[1].open("web-1", 1.0, secs(600))?;
    sleep(secs(1)).await;
    cluster.crash(1);

    circuits[0].half_open("web-1")?;
    assert!(circuits[0].recovered("web-1"));
    for _ in 0..12 {
        sleep(secs(60)).await;
        assert!(circuits[0].may_pass("web-1") && circuits[2].may_pass("web-1"));
    }
    Ok(())
}
