//! Claims under an untrusted root: refused, without blame or repeated requests.
//!
//! For `FakeCrypto`, a chain whose name ends in `.gone` is under such a root.

use bytes::Bytes;

use super::member_fixtures::{
    a_knowing_b, claim, leave_claim, receive_claim, revoked_claim, status,
};
use crate::{
    proto::testing::support::{at, connect, core, drain, id, sent},
    wire::message::SignedClaim,
};

#[test]
fn a_claim_signed_under_an_unknown_root_is_not_forged_and_counts_once() {
    let mut a = core("a");
    let mut c = core("c");
    connect(&mut a, &mut c, at(0));

    let untrusted_claim = claim(|body| body.left = true, "b.gone");
    for ms in 1..4 {
        receive_claim(&mut a, &untrusted_claim, ms);
    }
    assert_eq!(a.counters().claims_forged, 0);
    assert_eq!(a.counters().claims_unknown, 1);
    assert_eq!(status(&a), None);

    drain(&mut a);
    let without_chain = SignedClaim {
        chain: None,
        ..untrusted_claim.clone()
    };
    receive_claim(&mut a, &without_chain, 600);
    assert!(
        sent(&drain(&mut a)).is_empty(),
        "a chain that was already refused is not requested again"
    );

    // A claim is still forged if such a certificate did not sign it, or belongs to another node.
    let altered = SignedClaim {
        signature: Bytes::from_static(b"12345678"),
        ..untrusted_claim
    };
    receive_claim(&mut a, &altered, 601);
    receive_claim(&mut a, &claim(|body| body.left = true, "d.gone"), 602);
    assert_eq!(a.counters().claims_forged, 2);
    assert_eq!(a.counters().claims_unknown, 1);
}

#[test]
fn a_genuine_claim_of_a_revoked_node_is_refused_and_not_forged() {
    let mut a = core("a");
    let mut c = core("c");
    connect(&mut a, &mut c, at(0));

    let genuine = revoked_claim(|_| {}, "b");
    receive_claim(&mut a, &genuine, 1);
    assert_eq!((a.counters().claims_forged, status(&a)), (0, None));

    let altered = SignedClaim {
        signature: Bytes::from_static(b"12345678"),
        ..genuine
    };
    receive_claim(&mut a, &altered, 2);
    receive_claim(&mut a, &revoked_claim(|_| {}, "d"), 3);
    assert_eq!((a.counters().claims_forged, status(&a)), (2, None));
}

#[test]
fn a_member_that_left_under_a_removed_root_is_forgotten() {
    let mut a = a_knowing_b(0);
    receive_claim(&mut a, &leave_claim(1), 1);
    a.on_new_certificate(at(2));
    assert!(status(&a).is_some(), "its root is still trusted");

    let chain_hash = a.cx.members.get(&id("b")).unwrap().signed_claim.chain_hash;
    let untrusted_chain = Bytes::from_static(b"b.gone");
    a.cx.members.store_chain(chain_hash, &untrusted_chain);
    a.on_new_certificate(at(3));
    assert_eq!(status(&a), None);
    a.check();
}
