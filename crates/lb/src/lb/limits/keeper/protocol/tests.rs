//! Tests the keeper with half of a limit, and under a load that no fleet in memory reaches.

use phalanx_proto::NodeId;
use tokio::sync::oneshot::Receiver;

use super::*;
use crate::lb::limits::keeper::placement::{Candidacy, Candidate};
use crate::lb::limits::keeper::store::PendingDecision;
use crate::lb::limits::{Decision, Rate};

const QUOTA: Rate = Rate::per_day(10).strict();
const LOCAL_RUN: RunId = 1;
const PEER_RUN: RunId = 2;

fn candidate(run: RunId) -> Candidate {
    let candidacy = Candidacy {
        is_seeded: true,
        is_remote: false,
        nodes: 2,
    };
    Candidate {
        node: NodeId::new(format!("n{run}")).unwrap(),
        run,
        zone: None,
        candidacy,
    }
}

/// Creates the node `n1`, with one peer.
fn with_one_peer() -> KeeperProtocol {
    let buckets_max = 100_000;
    let secret = 7;
    let wake = Box::new(|| ());
    let store = BucketStore::new(buckets_max, secret, wake);
    let mut protocol = KeeperProtocol::new(Arc::new(store));

    let candidates = Candidates {
        live: vec![candidate(LOCAL_RUN), candidate(PEER_RUN)],
        silent: Vec::new(),
        is_complete: true,
    };
    protocol.set_candidates(Some(LOCAL_RUN), candidates, MonoTime::ZERO);
    protocol
}

fn quota_bucket(key: &str) -> BucketName {
    let keeps_use = false;
    BucketName::new(key, QUOTA.0, keeps_use)
}

fn request_token(
    protocol: &KeeperProtocol,
    name: &BucketName,
    now: MonoTime,
) -> Option<Receiver<Decision>> {
    let cost = 1;
    let wait = Duration::from_secs(1);
    match protocol.store.request("key", name, cost, wait, now) {
        PendingDecision::Waiting(answer) => Some(answer),
        PendingDecision::Decided(_) => None,
    }
}

#[test]
fn a_half_allows_half_of_the_limit_and_charges_the_key_its_true_cost() {
    let mut protocol = with_one_peer();
    let candidates = Candidates {
        live: vec![candidate(LOCAL_RUN)],
        silent: vec![candidate(PEER_RUN)],
        is_complete: true,
    };
    protocol.set_candidates(Some(LOCAL_RUN), candidates, MonoTime::ZERO);

    let name = quota_bucket("key");
    let mut answers = Vec::new();
    for _ in 0..8 {
        answers.extend(request_token(&protocol, &name, MonoTime::ZERO));
    }
    protocol.poll(MonoTime::ZERO);

    let decisions = answers
        .into_iter()
        .filter_map(|mut answer| answer.try_recv().ok());
    assert_eq!(decisions.filter(Decision::is_allowed).count(), 5);
    assert!((protocol.store.used(&name, MonoTime::ZERO) - 5.0).abs() < 1e-9);
}

#[test]
fn a_reset_sends_the_bucket_and_both_its_halves() {
    let mut protocol = with_one_peer();
    let name = quota_bucket("key");

    let reset = KeeperMessage::Inspect { name, resets: true };
    protocol.answer(None, reset, MonoTime::ZERO);
    let calls = protocol.poll(MonoTime::ZERO);

    let KeeperMessage::Snapshots { snapshots, .. } = &calls[0].message else {
        panic!()
    };
    assert_eq!(snapshots.len(), 3);
}

#[test]
fn requests_to_a_far_keeper_leave_within_10_ms_and_in_fewer_messages_than_a_connection_carries() {
    let mut protocol = with_one_peer();
    let names = (0..).map(|key| quota_bucket(&key.to_string()));
    let mut remote_names =
        names.filter(|name| protocol.slots[name.slot()].decider == Some(PEER_RUN));
    let name = remote_names.next().unwrap();

    let mut answers = Vec::new();
    let mut send_times = Vec::new();
    // 10,000 requests a second, for one round trip of 240 ms.
    for now in (0..2_400).map(|step| Duration::from_micros(100 * step)) {
        answers.extend(request_token(&protocol, &name, now));
        for call in protocol.poll(now) {
            if matches!(call.message, KeeperMessage::Requests(_)) {
                send_times.push(now);
            }
        }
    }

    for pair in send_times.windows(2) {
        let gap = pair[1].saturating_sub(pair[0]);
        assert!(gap <= Duration::from_millis(10), "{send_times:?}");
    }
    let messages = send_times.len();
    assert!((17..=64).contains(&messages), "{messages}");
}
