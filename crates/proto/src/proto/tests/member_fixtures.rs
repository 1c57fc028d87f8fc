//! Claims and accusations of the member `b`, and a node `a` that receives them.

use bytes::Bytes;

use crate::{
    NodeStatus,
    proto::{
        CoreCrypto as _, Output, Protocol,
        membership::table::{claims::signed_message, stored_claim::chain_hash},
        testing::{fixtures::fake_signature, support::*},
    },
    wire::message::{Accusation, ClaimBody, SignedClaim, kind},
};

/// A claim of `b`, signed with a revoked certificate of `signer`.
pub(super) fn revoked_claim(change: impl FnOnce(&mut ClaimBody), signer: &str) -> SignedClaim {
    let body = claim(change, signer).body;
    let chain = format!("{signer}#revoked");
    let signature = fake_signature(&chain, &signed_message("edge", &body)).to_be_bytes();

    SignedClaim {
        body,
        signature: Bytes::copy_from_slice(&signature),
        chain_hash: chain_hash(chain.as_bytes()),
        chain: Some(chain.into()),
    }
}

/// A claim of `b`, signed by `signer`.
pub(super) fn claim(change: impl FnOnce(&mut ClaimBody), signer: &str) -> SignedClaim {
    let b = core("b");
    let mut body = ClaimBody {
        node_id: id("b"),
        epoch: config("b").epoch,
        incarnation: 0,
        left: false,
        address: b.local_node().address,
        zone: None,
        tags: [].into(),
        declines_jobs: false,
    };
    change(&mut body);

    let chain = FakeCrypto(id(signer)).chain();
    let mut signer_core = core(signer);
    SignedClaim {
        chain: Some(chain.clone()),
        ..signer_core.sign(&body, &chain)
    }
}

/// The claim with which `b` leaves at the given incarnation.
pub(super) fn leave_claim(incarnation: u64) -> SignedClaim {
    claim(
        |body| {
            body.incarnation = incarnation;
            body.left = true;
        },
        "b",
    )
}

/// A claim of `b` with the tag `x`, signed by `signer`.
pub(super) fn tagged_claim(tag: &str, signer: &str) -> SignedClaim {
    claim(|body| body.tags = [("x".into(), tag.into())].into(), signer)
}

/// Node `a`, which is connected to `c`, and knows `b` from a claim with the given incarnation.
pub(super) fn a_knowing_b(incarnation: u64) -> Protocol {
    let mut a = core("a");
    let mut c = core("c");
    connect(&mut a, &mut c, at(0));
    let claim = claim(|body| body.incarnation = incarnation, "b");
    receive_claim(&mut a, &claim, 0);

    assert_eq!(a.node(&id("b")).unwrap().status, NodeStatus::Alive);
    drain(&mut a);
    a
}

/// Delivers a claim from `c`.
pub(super) fn receive_claim(a: &mut Protocol, claim: &SignedClaim, ms: u64) {
    receive_claim_from(a, "c", claim, ms);
}

pub(super) fn receive_claim_from(a: &mut Protocol, sender: &str, claim: &SignedClaim, ms: u64) {
    a.handle_message(&id(sender), &message(kind::CLAIM, claim), at(ms));
}

/// Delivers a suspicion of `b` from `c`.
pub(super) fn receive_suspicion(a: &mut Protocol, incarnation: u64, accuser: &str, ms: u64) {
    let dead = false;
    receive_accusation(a, incarnation, dead, accuser, ms);
}

/// Delivers a report from `c` that `b` is dead.
pub(super) fn receive_death_report(a: &mut Protocol, incarnation: u64, accuser: &str, ms: u64) {
    let dead = true;
    receive_accusation(a, incarnation, dead, accuser, ms);
}

fn receive_accusation(a: &mut Protocol, incarnation: u64, dead: bool, accuser: &str, ms: u64) {
    let epoch = config("b").epoch;
    let accusation = Accusation {
        node_id: id("b"),
        epoch,
        incarnation,
        dead,
        accuser: id(accuser),
    };
    a.handle_message(&id("c"), &message(kind::ACCUSATION, &accusation), at(ms));
}

/// Runs the timers up to `to_ms`, and returns all outputs.
pub(super) fn run(a: &mut Protocol, to_ms: u64) -> Vec<Output> {
    let mut outputs = drain(a);
    while let Some(deadline) = a.poll_timeout()
        && deadline.as_micros() <= to_ms * 1_000
    {
        let deadline_ms = deadline.as_micros().div_ceil(1_000);
        a.handle_timeout(at(deadline_ms));
        outputs.extend(drain(a));
    }
    outputs
}

/// The status of `b`.
pub(super) fn status(a: &Protocol) -> Option<NodeStatus> {
    a.node(&id("b")).map(|node| node.status)
}
