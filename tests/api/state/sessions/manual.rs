//! Runs the manual's recipe for sessions on three nodes.

use std::time::Duration;

use futures_util::future::join_all;
use phalanx::testing::TestCluster;
use tokio::time::sleep;

use super::recipe::Sessions;
use crate::state::secs;

const SECRET: [u8; 32] = [7; 32];
const MAX_LEN: usize = 2_000;
const ONE_WAY: Duration = Duration::from_millis(40);
const MINUTE: Duration = secs(60);

/// Starts three nodes, each of which is `ONE_WAY` from the others.
async fn start() -> (TestCluster, Vec<Sessions>) {
    let nodes = TestCluster::start(3).await.unwrap();
    nodes.delay(&[&[0], &[1], &[2]], ONE_WAY);

    let sessions = nodes
        .iter()
        .map(|node| Sessions::open(node, &SECRET, MAX_LEN).unwrap())
        .collect();
    (nodes, sessions)
}

fn log_in(sessions: &Sessions) -> String {
    sessions.log_in(7).unwrap().unwrap()
}

fn cart(item: &str) -> Vec<String> {
    vec![item.into()]
}

/// The number of nodes that accept a cookie.
fn accepting(sessions: &[Sessions], cookie: &str) -> usize {
    sessions
        .iter()
        .filter_map(|node| node.visit(cookie))
        .count()
}

#[tokio::test(start_paused = true)]
async fn each_step_of_a_session_may_reach_another_node() {
    let (nodes, sessions) = start().await;
    let cookie = log_in(&sessions[0]);
    sleep(secs(1)).await;

    assert!(sessions[1].change(&cookie, &cart("tea")).unwrap());
    sleep(secs(1)).await;
    assert_eq!(sessions[2].visit(&cookie), Some((7, cart("tea").into())));

    assert!(sessions[2].log_out(&cookie).await.unwrap());
    assert_eq!(accepting(&sessions, &cookie), 0);
    assert!(!sessions[0].change(&cookie, &cart("milk")).unwrap());
    sleep(secs(1)).await;
    assert!(nodes[0].states(&"carts".into()).is_empty());
}

#[tokio::test(start_paused = true)]
async fn no_change_or_visit_that_races_a_logout_undoes_it() {
    let (_nodes, sessions) = start().await;
    let delays = (0..100).step_by(5).map(Duration::from_millis);
    let cookies: Vec<_> = delays.map(|delay| (log_in(&sessions[0]), delay)).collect();
    sleep(16 * MINUTE).await; // from now on, a visit writes

    let mut accepted_changes = 0;
    for (cookie, delay) in &cookies {
        let logout = async {
            sleep(ONE_WAY).await;
            sessions[0].log_out(cookie).await.unwrap()
        };
        let change = async {
            sleep(*delay).await;
            sessions[2].visit(cookie);
            sessions[1].change(cookie, &cart("tea")).unwrap()
        };

        let (is_confirmed, is_changed) = tokio::join!(logout, change);
        assert!(is_confirmed);
        assert_eq!(accepting(&sessions, cookie), 0, "after {delay:?}");
        accepted_changes += usize::from(is_changed);
    }

    // These changes came after the logout, and before its arrival.
    assert!(accepted_changes > cookies.len() / 2);
    sleep(MINUTE).await;
    for (cookie, delay) in &cookies {
        assert_eq!(accepting(&sessions, cookie), 0, "after {delay:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_logout_that_overtakes_its_login_ends_the_session() {
    let (_nodes, sessions) = start().await;
    let cookie = log_in(&sessions[0]);
    assert_eq!(sessions[1].visit(&cookie), None);

    assert!(sessions[1].log_out(&cookie).await.unwrap());
    sleep(secs(5)).await;
    assert_eq!(accepting(&sessions, &cookie), 0);
}

#[tokio::test(start_paused = true)]
async fn a_forged_cookie_is_no_session_and_its_logout_writes_nothing() {
    let (nodes, sessions) = start().await;
    let cookie = log_in(&sessions[0]);
    let (id, tag) = cookie.split_once('.').unwrap();
    sleep(secs(1)).await;

    let spread_before = nodes[0].stats().gossip.counters.records_spread;
    let forged = [
        String::new(),
        id.into(),
        format!("{id}.0"),
        format!("other.{tag}"),
    ];
    for cookie in &forged {
        assert_eq!(sessions[0].visit(cookie), None);
        assert!(!sessions[0].change(cookie, &cart("tea")).unwrap());
        assert!(sessions[0].log_out(cookie).await.unwrap());
    }

    sleep(secs(1)).await;
    assert_eq!(
        nodes[0].stats().gossip.counters.records_spread,
        spread_before
    );
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_cart_lasts_as_long_as_its_login() {
        let (_nodes, sessions) = start().await;
        let cookie = log_in(&sessions[0]);
        sleep(2 * MINUTE).await;
        assert!(sessions[1].change(&cookie, &cart("tea")).unwrap());

        // The first visit prolongs only the login, and the second comes just before its end.
        for pause in [14, 29] {
            sleep(pause * MINUTE).await;
            assert_eq!(sessions[2].visit(&cookie), Some((7, cart("tea").into())));
        }

        sleep(31 * MINUTE).await;
        assert_eq!(accepting(&sessions, &cookie), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn logins_stop_at_the_limit_and_all_sessions_can_end_together() {
        let (_nodes, sessions) = start().await;
        let cookies: Vec<_> = (0..MAX_LEN).map(|_| log_in(&sessions[0])).collect();
        sleep(secs(5)).await;
        assert_eq!(sessions[1].log_in(8).unwrap(), None);

        let logouts = cookies.iter().map(|cookie| sessions[1].log_out(cookie));
        let answers = join_all(logouts).await;
        let confirmed = answers
            .into_iter()
            .filter(|answer| *answer.as_ref().unwrap());
        assert_eq!(confirmed.count(), 1_024);

        sleep(secs(5)).await;
        assert!(
            cookies
                .iter()
                .all(|cookie| accepting(&sessions, cookie) == 0)
        );
    }
}
