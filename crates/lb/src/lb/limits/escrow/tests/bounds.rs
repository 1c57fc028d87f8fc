//! The bounds of memory, and messages that must be refused.

use std::{sync::Arc, time::Duration};

use crate::lb::limits::{
    escrow::{
        broker::Broker,
        buckets::{Buckets, HOT_KEYS_MAX},
        cold::{ColdKeys, ENTRIES_MAX},
        message::{LoanRequests, NodeNumber},
        params::BucketParams,
        shares::{MemberClaims, ShareAllocator},
    },
    rate::Rate,
};

const NOW: Duration = Duration::from_secs(10);

/// Creates a node of a fleet of two.
fn new_node(local_node: NodeNumber, peer: NodeNumber) -> (Arc<Buckets>, Broker) {
    let shards = 16;
    let secret = [1, 2];
    let buckets = Arc::new(Buckets::new(shards, secret, Box::new(|| ())));
    let mut broker = Broker::new(Arc::clone(&buckets));

    let claims = MemberClaims {
        live: vec![ShareAllocator::new(peer).claim()],
        is_synced: true,
        ..MemberClaims::default()
    };
    let allocation = ShareAllocator::new(local_node).update(&claims, NOW);
    broker.set_allocation(&allocation, NOW);

    (buckets, broker)
}

#[test]
fn endless_new_keys_take_bounded_memory_and_do_not_free_a_limited_key() {
    const BYTES_PER_KEY_MAX: usize = 64;
    /// The smallest table may take as much memory as this number of keys.
    const KEYS_MIN: usize = 14;
    let start = 0.0;
    let a_minute_later = 60.0;
    let over_an_hour_later = 3_601.0;
    let all_tokens = 100.0;
    let one_token = 1.0;

    let cases = [
        (Rate::per_hour(100), 5_000),
        (Rate::per_hour(100).strict(), ENTRIES_MAX - 1),
    ];
    for (rate, admitted) in cases {
        let mut cold = ColdKeys::default();
        let params = BucketParams::new(rate.0);
        let mut rng = fastrand::Rng::with_seed(1);
        let limited_key = 7;
        cold.store(limited_key, &params, all_tokens, start);

        let mut stored = 0;
        for _ in 0..5_000 {
            let is_stored = cold.store(rng.u64(..), &params, one_token, start);
            if is_stored {
                stored += 1;
            }
            assert!(cold.len() <= ENTRIES_MAX);
            assert!(cold.bytes() <= BYTES_PER_KEY_MAX * cold.len().max(KEYS_MIN));
        }

        assert_eq!(stored, admitted);
        assert!(cold.used(limited_key, &params, start) > 99.9);
        assert!(cold.overflows() > 3_000);

        let new_key = 8;
        let is_stored = cold.store(new_key, &params, one_token, a_minute_later);
        assert!(is_stored, "dropping full buckets frees capacity");

        cold.sweep(over_an_hour_later);
        assert_eq!(cold.bytes(), 0);
    }
}

#[test]
fn a_key_beyond_the_hot_key_limit_gets_only_the_home_share() {
    let (buckets, _) = new_node(1, 2);
    let home_share = 5;
    for key in 0..HOT_KEYS_MAX {
        assert!(is_allowed(&buckets, &key.to_string(), home_share));
    }

    let cost = 1;
    let allowed = (0..10)
        .filter(|_| is_allowed(&buckets, "late", cost))
        .count();

    assert_eq!(allowed as u64, home_share);
    assert_eq!(buckets.stats().hot_keys, HOT_KEYS_MAX as u64);
}

fn is_allowed(buckets: &Buckets, key: &str, cost: u64) -> bool {
    let may_wait = true;
    let decision = buckets.request(key, Rate::per_hour(10).0, cost, may_wait, NOW);
    decision.unwrap().is_allowed()
}

#[test]
fn a_repeated_misdirected_or_invalid_loan_request_gets_nothing() {
    let (buckets, mut borrower) = new_node(1, 2);
    let cost = 40;
    let may_wait = false;
    buckets.request("client", Rate::per_second(100).0, cost, may_wait, NOW);
    let requests = borrower.poll(NOW).remove(0);

    let (_, mut lender) = new_node(2, 1);
    assert!(gets_grant(&mut lender, &requests));
    assert!(!gets_grant(&mut lender, &requests));

    let corruptions: [fn(&mut LoanRequests); 6] = [
        |requests| requests.to = 3,
        |requests| requests.from = 3,
        |requests| requests.items[0].returned = f64::NAN,
        |requests| requests.items[0].kept.size = -1.0,
        |requests| requests.items[0].limit.burst = 0,
        |requests| requests.items[0].key = "k".repeat(513).into(),
    ];
    for corrupt in corruptions {
        let mut requests = requests.clone();
        corrupt(&mut requests);

        let (_, mut lender) = new_node(2, 1);
        assert!(!gets_grant(&mut lender, &requests), "{requests:?}");
    }
}

fn gets_grant(lender: &mut Broker, requests: &LoanRequests) -> bool {
    let grants = lender.answer(requests, NOW);
    grants.0.iter().any(Option::is_some)
}
