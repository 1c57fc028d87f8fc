//! One test for each rule, on voters that get their requests by hand.

use super::*;

const WALL_MS: u64 = 1_800_000_000_000;
/// The time at which the voters of a `Scene` have ended their quiet time.
const READY_MS: u64 = 10_000;

fn id(index: usize) -> NodeId {
    NodeId::new(format!("n{index}")).unwrap()
}

fn ids(indexes: impl IntoIterator<Item = usize>) -> BTreeSet<NodeId> {
    indexes.into_iter().map(id).collect()
}

/// Five nodes that have started at time 0.
struct Scene {
    nodes: Vec<Voter>,
    elapsed_ms: u64,
    wall_offsets_ms: [i64; 5],
    last_ticket: u64,
}

impl Scene {
    fn with_voters(count: usize) -> Self {
        let started = LeaseNow {
            time: Duration::ZERO,
            wall_ms: WALL_MS,
        };
        let node = |index| Voter::new(id(index), ids(0..count), started);

        Self {
            nodes: (0..5).map(node).collect(),
            elapsed_ms: READY_MS,
            wall_offsets_ms: [0; 5],
            last_ticket: 0,
        }
    }

    fn time(&self) -> Duration {
        Duration::from_millis(self.elapsed_ms)
    }

    fn now_at(&self, node: usize) -> LeaseNow {
        let wall_ms = WALL_MS + self.elapsed_ms;
        LeaseNow {
            time: self.time(),
            wall_ms: wall_ms.strict_add_signed(self.wall_offsets_ms[node]),
        }
    }

    fn restart(&mut self, node: usize) {
        let voters = self.nodes[node].voters().clone();
        self.nodes[node] = Voter::new(id(node), voters, self.now_at(node));
    }

    fn bid(&mut self, node: usize) -> Bid {
        self.last_ticket += 1;
        self.nodes[node].bid("lease", self.last_ticket)
    }

    fn deliver(&mut self, bid: &mut Bid, from: usize, request: &LeaseRequest, to: &[usize]) {
        for voter in to {
            let now = self.now_at(*voter);
            let answer = self.nodes[*voter].answer(&id(from), request, now);
            bid.on_answer(id(*voter), answer, self.time());
        }
    }

    fn round(&mut self, bid: &mut Bid, from: usize, step: BidStep, to: &[usize]) {
        let (request, _) = bid.begin_round(step, self.time());
        self.deliver(bid, from, &request, to);
    }

    /// Claims at these voters, and once more with the term that their answers suggest.
    fn claim(&mut self, from: usize, to: &[usize]) -> Bid {
        let mut first = self.bid(from);
        self.round(&mut first, from, BidStep::Claim, to);
        if first.has_won() {
            return first;
        }
        self.round(&mut first, from, BidStep::Release, to);

        let mut second = self.bid(from);
        second.learn_from(&first);
        self.round(&mut second, from, BidStep::Claim, to);
        second
    }

    fn holds(&self, bid: &Bid) -> bool {
        !bid.time_left(self.time()).is_zero()
    }
}

#[test]
fn half_of_the_voters_are_no_majority() {
    let mut scene = Scene::with_voters(4);
    let of_half = scene.claim(0, &[0, 1]);
    assert_eq!(of_half.obstacle(), Some(BidObstacle::NoMajority(ids(2..4))));
    assert!(!scene.holds(&of_half));
}

#[test]
fn the_grants_of_nodes_that_are_not_listed_do_not_count() {
    let mut scene = Scene::with_voters(3);
    assert!(!scene.claim(3, &[0, 3, 4]).has_won());
}

#[test]
fn a_voter_ignores_a_request_with_another_list() {
    let mut scene = Scene::with_voters(3);
    let now = scene.now_at(3);
    scene.nodes[3].restart(ids([2, 3, 4]), now);
    scene.elapsed_ms += 6_000;

    let stray = scene.claim(3, &[2, 3]);

    assert!(!stray.has_won());
    assert_eq!(
        stray.obstacle(),
        Some(BidObstacle::OtherVoters(id(2), ids(0..3)))
    );
}

#[test]
fn a_promise_outlasts_the_holders_trust_by_a_margin() {
    let mut scene = Scene::with_voters(3);
    let first = scene.claim(0, &[0, 1]);

    scene.elapsed_ms += 3_999;
    assert!(scene.holds(&first));
    scene.elapsed_ms += 1;
    assert!(!scene.holds(&first));

    scene.elapsed_ms += 799;
    assert!(!scene.claim(2, &[1]).has_won() && !scene.claim(2, &[0, 1]).has_won());
    scene.elapsed_ms += 1;
    assert!(scene.claim(2, &[0, 1]).has_won());
}

#[test]
fn only_the_ticket_renews_or_releases_a_promise() {
    let mut scene = Scene::with_voters(3);
    let mut earlier = scene.bid(0);
    let holder = scene.claim(0, &[0, 1]);

    for step in [BidStep::Renew, BidStep::Release] {
        scene.round(&mut earlier, 0, step, &[0, 1]);
    }

    assert!(scene.holds(&holder) && !earlier.has_won());
    assert!(!scene.claim(2, &[1, 2]).has_won());
}

#[test]
fn a_holder_counts_from_before_it_sent_its_requests() {
    let mut scene = Scene::with_voters(3);
    let mut bid = scene.bid(0);
    let (request, _) = bid.begin_round(BidStep::Claim, scene.time());

    scene.elapsed_ms += 3_000;
    scene.deliver(&mut bid, 0, &request, &[0, 1]);

    assert_eq!(bid.time_left(scene.time()), Duration::from_secs(1));
}

#[test]
fn a_lost_lease_never_revives() {
    let mut scene = Scene::with_voters(3);
    let mut bid = scene.claim(0, &[0, 1]);
    scene.elapsed_ms += 3_900;
    let (request, _) = bid.begin_round(BidStep::Renew, scene.time());

    scene.elapsed_ms += 200;
    scene.deliver(&mut bid, 0, &request, &[0, 1]);

    assert!(!scene.holds(&bid));
    bid.end(scene.time());
    assert_eq!(bid.take_ending(), Some(LeaseEnding::Lost));
}

#[test]
fn a_voter_grants_nothing_for_five_seconds_after_a_start() {
    let mut scene = Scene::with_voters(3);
    let mut holder = scene.claim(0, &[0, 1]);
    scene.restart(1);

    scene.elapsed_ms += 1_000;
    scene.round(&mut holder, 0, BidStep::Renew, &[0, 1]);
    assert_eq!(holder.time_left(scene.time()), Duration::from_secs(3));

    scene.elapsed_ms += 3_999;
    let mut early = scene.claim(2, &[1, 2]);
    assert!(!early.has_won());
    scene.round(&mut early, 2, BidStep::Release, &[1, 2]);
    scene.elapsed_ms += 1;
    assert!(scene.claim(2, &[1, 2]).has_won());
}

#[test]
fn a_term_exceeds_those_of_the_holders_that_its_bidder_has_missed() {
    let mut scene = Scene::with_voters(3);
    let first = scene.claim(0, &[0, 1]);
    scene.elapsed_ms += 5_000;

    let second = scene.claim(2, &[1, 2]);

    assert!(second.has_won() && second.term() > first.term());
}

#[test]
fn terms_rise_through_a_restart_of_all_voters() {
    let mut scene = Scene::with_voters(3);
    let first = scene.claim(0, &[0, 1]);
    (0..3).for_each(|node| scene.restart(node));
    scene.elapsed_ms += 5_000;

    let second = scene.claim(0, &[0, 1]);

    assert!(second.has_won() && second.term() > first.term());
}

#[test]
fn no_term_is_granted_above_the_wall_clock() {
    let mut scene = Scene::with_voters(3);
    scene.wall_offsets_ms[0] = 3_600_000;
    scene.restart(0);
    scene.elapsed_ms += 5_000;

    let with_one_peer = scene.claim(0, &[0, 1]);
    assert!(!with_one_peer.has_won());
    assert_eq!(
        with_one_peer.obstacle(),
        Some(BidObstacle::WrongClock(id(0), id(1)))
    );

    // One wrong clock blocks nothing.
    let with_both = scene.claim(0, &[0, 1, 2]);
    assert!(with_both.has_won() && with_both.term() <= scene.now_at(1).wall_ms);
}

#[test]
fn a_request_that_arrives_after_its_release_takes_no_vote() {
    let mut scene = Scene::with_voters(3);
    let mut holder = scene.claim(0, &[0, 1]);
    let (renewal, _) = holder.begin_round(BidStep::Renew, scene.time());
    scene.round(&mut holder, 0, BidStep::Release, &[0, 1]);

    scene.deliver(&mut holder, 0, &renewal, &[1]);

    assert!(scene.claim(2, &[1, 2]).has_won());
}

#[test]
fn only_waiting_and_alive_candidates_take_a_turn() {
    let mut scene = Scene::with_voters(5);
    let all = [0, 1, 2, 3, 4];
    let now = scene.time();
    scene.nodes[0].add_candidate("lease", now);
    scene.nodes[4].add_candidate("lease", now);

    let mut holder = scene.claim(2, &all);
    scene.round(&mut holder, 2, BidStep::Release, &all);

    let turn = |node: usize, dead: usize| {
        scene.nodes[node].turn("lease", true, |it| {
            (*it != id(dead)).then_some(Duration::ZERO)
        })
    };
    assert_eq!([turn(4, 2), turn(0, 2), turn(0, 4)], [now, now + TURN, now]);
}

#[test]
fn a_voter_forgets_idle_names_but_not_their_terms() {
    let mut scene = Scene::with_voters(1);
    let first = scene.claim(0, &[0]);
    let now = scene.time();
    for number in 1..NAMES_MAX {
        assert!(scene.nodes[0].add_candidate(&number.to_string(), now));
    }
    assert!(!scene.nodes[0].add_candidate("further", now));

    scene.elapsed_ms += 5_000;
    let now = scene.time();
    assert!(scene.nodes[0].add_candidate("further", now));
    scene.nodes[0].remove_candidate("further");

    let second = scene.claim(0, &[0]);
    assert!(second.has_won() && second.term() > first.term());
}
