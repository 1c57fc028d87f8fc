//! Short-lived certificates of a company's CA, whose root gets new keys under one name.

use std::{
    cell::Cell,
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    time::{Duration, Instant, SystemTime},
};

use futures_util::future::{join, join_all, join5};
use phalanx::{
    Cluster, Config, EventKind, Sign,
    certs::{Authority, Identity, Validity},
    lb::limits::{Limits, Rate},
    state::StateType,
    testing::TestCluster,
};
use tokio::time::sleep;

use super::{all_connected, calm, undisturbed};
use crate::support::{
    mint::Mint,
    nodes::{Log, config, id, started},
    wait::until,
};

const DAY: Duration = Duration::from_hours(24);
const PATIENCE: Duration = Duration::from_secs(10);

/// A certificate from `issuer` that lasts for `life`, with the roots `trusted`.
fn certified(node: &str, issuer: &Mint, trusted: &[Mint], life: Duration) -> Identity {
    let name = format!("spiffe://test/node/{node}");
    let leaf = issuer.certificate(&name, |leaf| {
        leaf.not_after = (SystemTime::now() + life).into();
    });
    let roots: String = trusted.iter().map(Mint::roots).collect();
    let key = leaf.key.serialize_pem();
    Identity::from_pem(roots.as_bytes(), leaf.pem.as_bytes(), key.as_bytes()).unwrap()
}

/// The sum of the counters that fire critical alerts.
fn alarms(node: &Cluster) -> u64 {
    let counters = node.stats().gossip.counters;
    counters.claims_forged
        + counters.records_forged
        + counters.violations
        + counters.signed_twice
        + counters.conflicts
        + counters.impersonations
        + counters.orders_refused
}

fn dials(nodes: &[Cluster]) -> u64 {
    nodes.iter().map(|node| node.stats().net.dials).sum()
}

/// The end of the certificate that `peer` has shown on its connection to `node`.
fn shown_end(node: &Cluster, peer: &Cluster) -> Option<SystemTime> {
    Some(node.explain(&peer.node_id())?.connection?.certificate_end)
}

/// Nodes on paused time whose certificates last a day.
async fn paused_fleet(authority: &Authority, size: usize) -> TestCluster {
    let certify = |number: usize, mut config: Config| {
        let identity = authority.issue_for(&id(&format!("n{number}")), Validity::days(1));
        config.identity = Some(identity.unwrap());
        config
    };
    let fleet = TestCluster::start_with(size, certify).await.unwrap();
    sleep(Duration::from_secs(60)).await;
    fleet
}

fn renew(authority: &Authority, node: &Cluster) -> SystemTime {
    let identity = authority
        .renew_for(&node.node_id(), Validity::days(2))
        .unwrap();
    let end = identity.not_after();
    node.reload_identity(identity).unwrap();
    end
}

#[tokio::test(start_paused = true)]
async fn a_fleet_that_renews_at_once_needs_about_one_handshake_for_each_connection() {
    const SIZE: usize = 12;
    const PAIRS: u64 = (SIZE * (SIZE - 1) / 2) as u64;

    let authority = Authority::generate("edge").unwrap();
    let fleet = paused_fleet(&authority, SIZE).await;
    all_connected(&fleet).await;
    let before = dials(&fleet);

    let ends: Vec<_> = fleet.iter().map(|node| renew(&authority, node)).collect();
    let mut busiest_second = 0;
    for _ in 0..30 {
        let so_far = dials(&fleet);
        sleep(Duration::from_secs(1)).await;
        busiest_second = busiest_second.max(dials(&fleet) - so_far);
    }

    for (peer, end) in fleet.iter().zip(ends) {
        for node in fleet.iter().filter(|node| node.node_id() != peer.node_id()) {
            assert_eq!(shown_end(node, peer), Some(end));
        }
    }
    let all = dials(&fleet) - before;
    println!("renewal: {all} dials for {PAIRS} connections, at most {busiest_second} a second");
    assert!(all <= PAIRS + PAIRS / 10, "{all} dials");
    assert!(busiest_second <= PAIRS / 2, "{busiest_second} in a second");
}

#[tokio::test(start_paused = true)]
async fn far_nodes_that_renew_at_once_spread_their_handshakes_over_a_minute() {
    const SIZE: usize = 10;
    const PAIRS: u64 = (SIZE * (SIZE - 1) / 2) as u64;

    let authority = Authority::generate("edge").unwrap();
    let mut fleet = paused_fleet(&authority, SIZE).await;

    // Only a new connection shows that its peer is far.
    let numbers: Vec<_> = (0..SIZE).collect();
    let sites: Vec<_> = numbers.chunks(1).collect();
    fleet.delay(&sites, Duration::from_millis(25));
    for number in 0..SIZE {
        fleet.crash(number);
        fleet.restart(number).await.unwrap();
        sleep(Duration::from_secs(5)).await;
    }
    sleep(Duration::from_secs(60)).await;
    let before = dials(&fleet);

    let ends: Vec<_> = fleet.iter().map(|node| renew(&authority, node)).collect();
    sleep(Duration::from_secs(10)).await;
    let early_dials = dials(&fleet) - before;
    assert!(early_dials <= PAIRS * 2 / 3, "{early_dials} dials");

    sleep(Duration::from_secs(55)).await;
    for (peer, end) in fleet.iter().zip(ends).skip(1) {
        assert_eq!(shown_end(&fleet[0], peer), Some(end));
    }
}

#[tokio::test(start_paused = true)]
async fn a_long_request_finishes_on_the_connection_that_a_renewal_replaces() {
    const WORK: Duration = Duration::from_secs(90);

    let authority = Authority::generate("edge").unwrap();
    let fleet = paused_fleet(&authority, 2).await;
    let slow_echo = |_, bytes| async move {
        sleep(WORK).await;
        Ok(bytes)
    };
    let _handler = fleet[1].on_message("work", slow_echo).unwrap();

    let server = fleet[1].node_id();
    let request = fleet[0].request(&server, "work", "x", WORK * 2);
    let renewal = async {
        sleep(Duration::from_secs(1)).await;
        renew(&authority, &fleet[1])
    };
    let (answer, end) = join(request, renewal).await;

    assert_eq!(answer.unwrap(), "x");
    assert_eq!(shown_end(&fleet[0], &fleet[1]), Some(end));
}

#[tokio::test]
async fn a_peer_that_refuses_the_new_certificate_keeps_the_old_connection_until_it_trusts_it() {
    let roots = [Mint::new("Root"), Mint::new("Root")];
    let [old, new] = &roots;
    let late = started(calm(config(certified("late", old, &roots[..1], DAY), &[]))).await;
    let early = certified("early", old, &roots, DAY);
    let early = started(calm(config(early, &[&late]))).await;
    until("they meet", || shown_end(&late, &early).is_some()).await;
    let old_end = shown_end(&late, &early);

    let renewed = certified("early", new, &roots, DAY * 2);
    let new_end = renewed.not_after();
    early.reload_identity(renewed).unwrap();
    until("it is refused", || early.stats().net.dials_failed > 0).await;
    assert_eq!(shown_end(&late, &early), old_end);

    late.reload_identity(certified("late", old, &roots, DAY))
        .unwrap();
    until("it shows the new one", || {
        shown_end(&late, &early) == Some(new_end)
    })
    .await;
}

#[tokio::test]
async fn a_joiner_counts_what_was_signed_under_a_former_root_of_the_same_name_as_unknown() {
    let signing = |identity, seeds: &[&Cluster]| {
        let mut config = calm(config(identity, seeds));
        config.sign = Sign::All;
        config
    };
    let roots = [Mint::new("Root"), Mint::new("Root")];
    let [old, new] = &roots;
    let staying = started(signing(certified("staying", new, &roots, DAY), &[])).await;
    let job = started(signing(certified("job", old, &roots, DAY), &[&staying])).await;
    job.wait_synced(PATIENCE).await.unwrap();
    let spread = job.broadcast_confirmed("routes", "/", "web-1", PATIENCE);
    assert!(spread.await.unwrap().missing.is_empty());
    job.stop().await.unwrap();

    let joiner = certified("joiner", new, &roots[1..], DAY);
    let joiner = started(signing(joiner, &[&staying])).await;
    until("it counts the record", || {
        joiner.stats().gossip.counters.records_unknown == 1
    })
    .await;

    assert_eq!(alarms(&joiner), 0);
    let routes = StateType::shared("routes");
    assert!(joiner.get(&routes, "/").is_none());
}

#[tokio::test]
async fn an_outdated_list_holds_up_no_renewal_and_stays_out_of_force() {
    let mint = Mint::new("Root");
    let identity = |year, list| {
        let leaf = mint.certificate("spiffe://test/node/a", |leaf| {
            leaf.not_before = rcgen::date_time_ymd(year, 1, 1);
        });
        let list = mint.list(list, 4_000);
        mint.identity_of(&leaf).with_crl_pem(&list).unwrap()
    };
    let node = started(config(identity(2020, 7), &[])).await;

    node.reload_identity(identity(2021, 6)).unwrap();

    let stats = node.stats().identity;
    assert_eq!(stats.renewals, 1);
    assert_eq!(stats.revocation_lists[0].number, "0x07");
}

mod slow {
    use super::*;

    const NODES: [&str; 3] = ["a", "b", "c"];
    const LIFE: Duration = Duration::from_secs(30);
    const ROUND: Duration = Duration::from_secs(12);
    /// Half of the time for which a node waits for a keeper.
    const STALL: Duration = Duration::from_millis(200);
    /// The time in which a node gives up on a keeper, and reaches it again.
    const RECOVERY: Duration = Duration::from_millis(700);
    /// For each renewal: the root that signs, and those in the bundle. A root comes one round before
    /// its first certificate, and goes once its last has expired.
    const ROUNDS: [(usize, std::ops::Range<usize>); 7] = [
        (1, 0..2),
        (1, 0..3),
        (2, 1..3),
        (2, 1..3),
        (2, 2..3),
        (2, 2..3),
        (2, 2..3),
    ];

    /// Repeats a call until `is_over`, and returns its failures.
    async fn repeat(
        is_over: &AtomicBool,
        mut call: impl AsyncFnMut() -> Result<(), String>,
    ) -> Vec<String> {
        let mut failures = Vec::new();
        while !is_over.load(SeqCst) {
            failures.extend(call().await.err());
            sleep(Duration::from_millis(10)).await;
        }
        failures
    }

    async fn request(node: &Cluster, peer: &str) -> Result<(), String> {
        let answer = node.request(&id(peer), "work", "x", PATIENCE).await;
        answer.map(drop).map_err(|error| error.to_string())
    }

    async fn write(node: &Cluster) -> Result<(), String> {
        let key = node.node_id().to_string();
        let spread = node.broadcast_confirmed("load", key, "x", PATIENCE).await;
        match spread.map_err(|error| error.to_string())?.missing {
            missing if missing.is_empty() => Ok(()),
            missing => Err(format!("a write has missed {missing:?}")),
        }
    }

    /// Records when the thread that runs all nodes last stood still, as on a busy machine.
    async fn watch_stalls(is_over: &AtomicBool, stalled_at: &Cell<Option<Instant>>) {
        while !is_over.load(SeqCst) {
            let before = Instant::now();
            sleep(Duration::from_millis(10)).await;
            if before.elapsed() > STALL {
                stalled_at.set(Some(Instant::now()));
            }
        }
    }

    /// A stall makes the keeper's answer late, and a strict limit then has to deny.
    async fn check(limits: &Limits, stalled_at: &Cell<Option<Instant>>) -> Result<(), String> {
        let rate = Rate::per_second(2_000).strict();
        let decision = limits.check_within("key", rate, 1, PATIENCE).await;

        let follows_stall = stalled_at.get().is_some_and(|at| at.elapsed() < RECOVERY);
        if decision.is_allowed() || follows_stall {
            return Ok(());
        }
        Err(format!("{decision:?}"))
    }

    /// Fails if a connection in use is missing, or is about to be cut.
    fn check_connections(fleet: &[Cluster]) -> Result<(), String> {
        let soon = SystemTime::now() + Duration::from_secs(1);
        for node in fleet {
            for peer in fleet.iter().filter(|peer| peer.node_id() != node.node_id()) {
                let end = shown_end(node, peer);
                if end.is_none_or(|end| end < soon) {
                    return Err(format!(
                        "the connection to {} ends at {end:?}",
                        peer.node_id()
                    ));
                }
            }
        }
        Ok(())
    }

    /// Renews all certificates in rounds: in the same moment, or two seconds apart.
    async fn renew_all(fleet: &[Cluster], roots: &[Mint]) {
        for (round, (signer, trusted)) in (0..).zip(ROUNDS) {
            let gap = Duration::from_secs(2 * (round % 2));
            let round_end = sleep(ROUND);

            for (node, name) in fleet.iter().zip(NODES) {
                let identity = certified(name, &roots[signer], &roots[trusted.clone()], LIFE);
                node.reload_identity(identity).unwrap();
                sleep(gap).await;
            }
            round_end.await;
        }
    }

    #[tokio::test]
    async fn nothing_fails_through_many_renewals_and_two_new_roots_of_one_name() {
        let roots = ["Root"; 3].map(Mint::new);
        let mut fleet = Vec::<Cluster>::new();
        for name in NODES {
            let identity = certified(name, &roots[0], &roots[..2], ROUND * 2);
            let seeds: Vec<_> = fleet.iter().collect();
            fleet.push(started(calm(config(identity, &seeds))).await);
        }
        all_connected(&fleet).await;

        let work = |_, bytes| async move {
            sleep(Duration::from_millis(200)).await;
            Ok(bytes)
        };
        let _handlers: Vec<_> = fleet
            .iter()
            .map(|node| node.on_message("work", work).unwrap())
            .collect();
        let logs: Vec<_> = fleet.iter().map(Log::of).collect();
        let limits: Vec<_> = fleet
            .iter()
            .map(|node| Limits::attach(node).unwrap())
            .collect();
        for limits in &limits {
            assert!(limits.wait_ready(PATIENCE).await);
        }

        let is_over = AtomicBool::new(false);
        let requests = (0..12).map(|client| {
            let (node, peer) = (&fleet[client % 3], NODES[(client + 1 + client / 6) % 3]);
            repeat(&is_over, async move || request(node, peer).await)
        });
        let writes = fleet
            .iter()
            .map(|node| repeat(&is_over, async move || write(node).await));
        let stalled_at = &Cell::new(None);
        let checks = limits
            .iter()
            .map(|limits| repeat(&is_over, async move || check(limits, stalled_at).await));
        let connections = repeat(&is_over, async || check_connections(&fleet));
        let renewals = async {
            renew_all(&fleet, &roots).await;
            is_over.store(true, SeqCst);
        };
        let (requests, writes, ((), checks), cuts, ()) = join5(
            join_all(requests),
            join_all(writes),
            join(watch_stalls(&is_over, stalled_at), join_all(checks)),
            connections,
            renewals,
        )
        .await;

        let failures = [requests, writes, checks].concat().concat();
        assert_eq!(failures, Vec::<String>::new());
        assert_eq!(cuts, Vec::<String>::new());
        assert!(undisturbed(&logs, &NODES));
        for (node, log) in fleet.iter().zip(&logs) {
            assert_eq!(alarms(node), 0);
            assert!(!log.kinds().contains(&EventKind::RecordForged));
        }
        println!("renewal: {} dials in all", dials(&fleet));
    }
}
