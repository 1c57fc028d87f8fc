//! Three data centres with four nodes each, and 40 ms, losses and packets out of order between
//! them. One of them is cut off, and comes back.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use futures_util::future::join_all;
use phalanx::EventKind;

use crate::{
    netns::{
        node::{Node, agree, assert_nobody_died, looks, until_seen},
        relay::{LOST, ONE_WAY, REORDER_PER_MILLE, Relay},
    },
    support::{
        agents::Desk,
        namespaces::{Net, tell},
        wait::LIMIT,
    },
};

/// How long a data centre is cut off, unless `NETNS_CUT_SECONDS` says otherwise.
const CUT: Duration = Duration::from_secs(20);
const NODES_EACH: u8 = 4;
/// The three networks; the last is the one that is cut off.
const LANS: [&str; 3] = ["10.9.1", "10.9.2", "10.9.3"];
const CUT_OFF: u8 = 3;

fn cut() -> Duration {
    std::env::var("NETNS_CUT_SECONDS")
        .map_or(CUT, |text| Duration::from_secs(text.parse().unwrap()))
}

async fn start(net: &mut Net, desk: &Desk) -> (Relay, Vec<Node>) {
    let router = net.router("between");
    let places = LANS
        .iter()
        .flat_map(|lan| (1..=NODES_EACH).map(move |number| (*lan, number)));
    let hosts: Vec<_> = places
        .clone()
        .map(|(lan, number)| net.plug(&router, (lan, number), &format!("{lan}.{number}")))
        .collect();
    let address = |(lan, number): (&str, u8)| format!("{lan}.{number}:7946");
    let addresses: Vec<SocketAddr> = places
        .clone()
        .map(|place| address(place).parse().unwrap())
        .collect();
    let relay = Relay::between(&router, &LANS, &addresses).await;
    // Two of each zone, as the documentation advises.
    let seeds: Vec<_> = places
        .clone()
        .filter(|(_, number)| *number <= 2)
        .map(address)
        .collect();
    let seeds: Vec<_> = seeds.iter().map(String::as_str).collect();
    let plans = places.map(|(lan, number)| {
        let zone = lan.rsplit('.').next().unwrap();
        desk.plan(
            &format!("z{zone}-{number}"),
            &seeds,
            &format!("zone = \"z{zone}\""),
        )
    });
    let plans: Vec<_> = plans.collect();
    let nodes = join_all(
        plans
            .iter()
            .zip(&hosts)
            .map(|(plan, host)| plan.start(host)),
    )
    .await;
    (relay, nodes)
}

#[tokio::test]
async fn a_data_centre_that_is_cut_off_and_returns_causes_no_death() {
    let Some(mut net) = Net::new(&["ip"]) else {
        return;
    };
    let desk = Desk::new();
    let begun = Instant::now();
    let (mut relay, mut nodes) = start(&mut net, &desk).await;
    let size = nodes.len();
    until_seen(&mut nodes, "all see all", |seen| agree(seen, size)).await;
    let (each, place) = (f64::from(LOST) / 10.0, f64::from(REORDER_PER_MILLE) / 10.0);
    tell(&format!(
        "{} zones of {NODES_EACH} processes, {ONE_WAY:?} between them, {each} % lost, {place} % overtaken",
        LANS.len()
    ));
    tell(&format!(
        "one cluster: {:.1?} after the first start",
        begun.elapsed()
    ));
    nodes[0].write("first", "1").await;
    let known = until_seen(&mut nodes, "all know", |seen| {
        seen.iter().all(|look| look.records.len() == 1)
    })
    .await;
    tell(&format!("a record is everywhere: {known:.0?}"));

    relay.cut(Some(CUT_OFF)).await;
    let (cut_at, cut) = (Instant::now(), cut());
    let there = size - usize::from(NODES_EACH);
    let (mut written, mut known) = (1, None);
    while cut_at.elapsed() < cut || known.is_none() {
        // Both sides go on writing.
        for writer in [0, there] {
            let (key, value) = (
                format!("{}-{written}", nodes[writer].name),
                written.to_string(),
            );
            nodes[writer].write(&key, &value).await;
        }
        written += 2;
        let seen = looks(&mut nodes).await;
        let (here, away) = seen.split_at(there);
        let both_know = here
            .iter()
            .all(|look| look.told(EventKind::ZoneUnreachable) == 1)
            && away.iter().all(|look| look.is_isolated);
        if both_know && known.is_none() {
            known = Some(cut_at.elapsed());
        }
        assert!(
            known.is_some() || cut_at.elapsed() < cut + LIMIT,
            "both sides do not know of the cut: {seen:?}"
        );
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
    let half = 1 + (written - 1) / 2;
    until_seen(&mut nodes, "each side has what it wrote", |seen| {
        seen.iter().all(|look| look.records.len() == half)
    })
    .await;
    assert_nobody_died(&looks(&mut nodes).await);
    tell(&format!(
        "one zone is cut off for {:.0?}: both sides know after {:.1?}",
        cut_at.elapsed(),
        known.unwrap()
    ));

    relay.cut(None).await;
    let healed = until_seen(&mut nodes, "all are one again", |seen| {
        // A node may learn by gossip that they are alive before it hears from them directly.
        let all_hear = seen[..there]
            .iter()
            .all(|look| look.told(EventKind::ZoneReachable) > 0);
        let is_one = agree(seen, size) && seen[0].records.len() == written;
        is_one && all_hear && !seen.iter().any(|look| look.is_isolated)
    })
    .await;
    let seen = looks(&mut nodes).await;
    assert_nobody_died(&seen);
    assert!(
        seen[..there]
            .iter()
            .all(|look| look.told(EventKind::ZoneReachable) == 1)
    );
    tell(&format!(
        "it is back: one membership and {written} records everywhere after {healed:.1?}, nobody died"
    ));
}
