//! Fleets whose zones are far apart, or whose nodes take long to join.

use std::time::Duration;

use futures_util::{FutureExt as _, future::join_all};
use phalanx::lb::limits::{Charge, Decision, Limits, Rate};

use super::fleet::{Balancers, pause};

const DAILY: Rate = Rate::per_day(1_000);

#[tokio::test(start_paused = true)]
async fn every_request_of_a_page_passes_a_strict_limit_in_one_round_trip() {
    let fleet = Balancers::apart(2, 2, 110).await;
    for client in 0..4 {
        let mut page = Vec::new();
        for _ in 0..200 {
            page.push(tokio::spawn(fleet.ask(
                0,
                &format!("client-{client}"),
                DAILY.strict(),
            )));
            pause(1).await;
        }
        assert!(
            join_all(page)
                .await
                .into_iter()
                .all(|decision| decision.unwrap().is_allowed())
        );
    }
    assert_eq!(fleet.at(0).stats().unanswered, 0);
}

#[tokio::test(start_paused = true)]
async fn a_volley_gets_exactly_a_small_limit_and_a_late_answer_is_counted_apart() {
    let mut fleet = Balancers::apart(3, 3, 110).await;
    for client in 0..6 {
        assert_eq!(
            fleet
                .at_once(30, 1, &format!("client-{client}"), Rate::per_minute(5))
                .await,
            5
        );
    }
    assert!(
        fleet
            .all()
            .iter()
            .all(|limits| limits.stats().unanswered == 0)
    );
    fleet.wait = Some(Duration::from_millis(200));
    let far = fleet.keeper("ann", DAILY.strict()).await + 1;
    assert!(!fleet.ask(far, "ann", DAILY.strict()).await.is_allowed());
    assert_eq!(fleet.at(far).stats().unanswered, 1);
}

#[tokio::test(start_paused = true)]
async fn a_fair_check_far_below_a_burst_of_twenty_for_each_node_does_not_wait() {
    let fleet = Balancers::apart(3, 3, 43).await;
    for turn in 0..30 {
        let decision = fleet.ask(turn, "ann", Rate::per_day(60)).now_or_never();
        assert!(
            decision.is_some_and(|decision| decision.is_allowed()),
            "request {turn}"
        );
        pause(50).await;
    }
    let far = fleet.keeper("bob", DAILY).await + 1;
    assert!(
        fleet
            .ask(far, "bob", Rate::per_day(59))
            .now_or_never()
            .is_none()
    );
}

#[tokio::test(start_paused = true)]
async fn a_cost_that_is_spent_above_what_is_left_is_a_debt_at_all_nodes() {
    let fleet = Balancers::in_zones(3, 3).await;
    for rate in [DAILY, DAILY.strict()] {
        let cost = Charge::new("ann", rate).cost(600);
        let mut passed = 0;
        for turn in 0..12 {
            if fleet.ask(turn, "ann", rate).await.is_allowed() {
                passed += 1;
                fleet.at(turn).spend(&cost);
            }
            pause(200).await;
        }
        assert_eq!(
            (
                passed,
                Limits::usage(&fleet.network[0], &cost).await.unwrap().used
            ),
            (2, 1_202)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_slow_joiner_denies_no_client_of_the_other_nodes() {
    let fleet = Balancers::start(2).await;
    for key in 0..8 {
        fleet.network[0]
            .broadcast("bulk", key.to_string(), &"x".repeat(50_000))
            .unwrap();
    }
    fleet.network.delay(&[&[2]], Duration::from_millis(200));
    let joiner = fleet.newcomer(2, "n2", None);
    let limits = Limits::attach(&joiner).unwrap();
    joiner.start().await.unwrap();
    let mut clients = 0;
    while !joiner.is_synced() {
        assert!(
            fleet
                .ask(clients, &format!("client-{clients}"), DAILY.strict())
                .await
                .is_allowed()
        );
        clients += 1;
        pause(20).await;
    }
    assert!(clients > 50, "the join took only {clients} requests");
    assert!(
        limits.stats().cold_keys > clients as u64 / 3,
        "it is synced without its buckets"
    );
}

mod slow {
    use super::*;

    const TWICE: Rate = Rate::per_day(2);

    /// Has each client use one of its two requests, at the node that is next in turn.
    async fn use_one(fleet: &Balancers, clients: usize, rate: Rate) {
        for batch in (0..clients).collect::<Vec<_>>().chunks(1_000) {
            let asking = batch
                .iter()
                .map(|client| fleet.ask(*client, &format!("client-{client}"), rate));
            assert!(join_all(asking).await.iter().all(Decision::is_allowed));
        }
        pause(1_000).await;
    }

    /// The number of requests that 40 clients, spread over all, get beyond or short of the one that
    /// they have left.
    async fn error(fleet: &Balancers, clients: usize, first: usize, rate: Rate) -> usize {
        let error = async |client| {
            fleet
                .at_once(2, 0, &format!("client-{client}"), rate)
                .await
                .abs_diff(1)
        };
        join_all((first..clients).step_by(clients / 40).map(error))
            .await
            .into_iter()
            .sum()
    }

    /// `LIMIT_KEYS=60000` sets the number of keys.
    #[tokio::test(start_paused = true)]
    async fn no_step_of_an_upgrade_or_of_a_shrinking_fleet_refills_a_quota() {
        let clients = std::env::var("LIMIT_KEYS").map_or(4_000, |keys| keys.parse().unwrap());
        for rate in [TWICE, TWICE.strict()] {
            let mut fleet = Balancers::apart(5, 2, 65).await;
            fleet.wait = Some(Duration::from_secs(2));
            use_one(&fleet, clients, rate).await;
            for place in 0..5 {
                fleet.stop(place).await;
                assert_eq!(
                    error(&fleet, clients, place, rate).await,
                    0,
                    "{rate}, without n{place}"
                );
                fleet.add(place, &format!("n{place}")).await;
            }
            for place in 0..4 {
                fleet.stop(place).await;
            }
            pause(1_000).await;
            assert_eq!(
                error(&fleet, clients, 5, rate).await,
                0,
                "{rate}, at the last node"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn checks_that_do_not_wait_exceed_a_fair_limit_by_a_quarter_of_its_burst_at_most() {
        let fleet = Balancers::apart(6, 3, 75).await;
        for burst in [120, 1_000] {
            // Requests for each step of a millisecond, and the nodes over which they are sprayed.
            for (at_once, nodes) in [(1, 1), (1, 6), (12, 6), (2_000, 6)] {
                let key = format!("{at_once} at {nodes}");
                let mut answers = Vec::new();
                for request in 0..2 * burst {
                    answers.push(tokio::spawn(fleet.ask(
                        request % nodes,
                        &key,
                        Rate::per_day(burst as u64),
                    )));
                    if request % at_once == 0 {
                        pause(1).await;
                    }
                }
                let passed = join_all(answers)
                    .await
                    .into_iter()
                    .flatten()
                    .filter(Decision::is_allowed)
                    .count();
                assert!(
                    (burst..=burst + burst / 4).contains(&passed),
                    "{key}: {passed} of {burst}"
                );
            }
        }
    }
}
