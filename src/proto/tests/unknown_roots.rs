//! Claims under an untrusted root: refused, without blame or repeated requests.

use bytes::Bytes;

use super::membership::{a_knowing_b, claim, revoked_claim, status, tell};
use crate::{
    proto::testing::support::{at, connect, core, drain, id, sent},
    wire::message::SignedClaim,
};

#[test]
fn a_claim_signed_under_an_unknown_root_is_not_forged_and_counts_once() {
    let (mut a, mut c) = (core("a"), core("c"));
    connect(&mut a, &mut c, at(0));
    let unknown = claim(|body| body.left = true, "b.gone");
    for ms in 1..4 {
        tell(&mut a, &unknown, ms);
    }
    assert_eq!(
        (
            a.counters().claims_forged,
            a.counters().claims_unknown,
            status(&a)
        ),
        (0, 1, None)
    );
    drain(&mut a);
    tell(
        &mut a,
        &SignedClaim {
            chain: None,
            ..unknown.clone()
        },
        600,
    );
    assert!(
        sent(&drain(&mut a)).is_empty(),
        "its certificates were looked at"
    );
    // What such a certificate did not sign, or was not issued for, is forged all the same.
    tell(
        &mut a,
        &SignedClaim {
            signature: Bytes::from_static(b"12345678"),
            ..unknown
        },
        601,
    );
    tell(&mut a, &claim(|body| body.left = true, "d.gone"), 602);
    assert_eq!(
        (a.counters().claims_forged, a.counters().claims_unknown),
        (2, 1)
    );
}

#[test]
fn a_genuine_claim_of_a_revoked_node_is_refused_and_not_forged() {
    let (mut a, mut c) = (core("a"), core("c"));
    connect(&mut a, &mut c, at(0));

    let genuine = revoked_claim(|_| {}, "b");
    tell(&mut a, &genuine, 1);
    assert_eq!((a.counters().claims_forged, status(&a)), (0, None));

    let altered = SignedClaim {
        signature: Bytes::from_static(b"12345678"),
        ..genuine
    };
    tell(&mut a, &altered, 2);
    tell(&mut a, &revoked_claim(|_| {}, "d"), 3);
    assert_eq!((a.counters().claims_forged, status(&a)), (2, None));
}

#[test]
fn a_member_that_left_under_a_removed_root_is_forgotten() {
    let mut a = a_knowing_b(0);
    tell(
        &mut a,
        &claim(|body| (body.incarnation, body.left) = (1, true), "b"),
        1,
    );
    a.on_new_certificate(at(2));
    assert!(status(&a).is_some(), "its root is there");
    let chain_hash = a.cx.members.get(&id("b")).unwrap().signed.chain_hash;
    a.cx.members
        .keep_chain(chain_hash, &Bytes::from_static(b"b.gone"));
    a.on_new_certificate(at(3));
    assert_eq!(status(&a), None);
    a.check();
}
