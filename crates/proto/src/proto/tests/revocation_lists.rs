//! Distribution of certificate revocation lists (CRLs), which the wire protocol calls lists.
//!
//! The `age` of a CRL orders the editions of one issuer: the greater one is newer.

use bytes::Bytes;

use crate::{
    proto::{
        Output, Protocol,
        revocation_lists::{List, ListVerdict},
        testing::support::*,
    },
    wire::{
        limits,
        message::{ListHead, ListHeads, ListPiece, NeedList, TheList, kind},
    },
};

fn crl(number: u8) -> List {
    List {
        issuer: 1,
        age: vec![number].into(),
        bytes: vec![number; 100].into(),
        is_alias: false,
    }
}

/// An advertisement of CRLs, each with its issuer and age.
fn advertisement(ages: &[(u64, u8)]) -> Bytes {
    let heads = ages
        .iter()
        .map(|&(issuer, age)| ListHead {
            issuer,
            age: vec![age].into(),
        })
        .collect();
    message(kind::LISTS, &ListHeads { heads })
}

/// A message with all of `list(number)`.
fn crl_message(number: u8) -> Bytes {
    let list = vec![number; 100].into();
    message(kind::LIST, &TheList { issuer: 1, list })
}

/// The receivers of parts of a kind.
fn receivers_of(outputs: &[Output], part_kind: u8) -> Vec<String> {
    sent(outputs)
        .iter()
        .filter(|(_, bytes)| part_kinds(bytes).contains(&part_kind))
        .map(|(to, _)| to.to_string())
        .collect()
}

/// The CRLs that the core has passed to its host for validation.
fn crls_to_validate(outputs: &[Output]) -> Vec<List> {
    outputs
        .iter()
        .filter_map(|output| match output {
            Output::List { list, .. } => Some(list.clone()),
            _ => None,
        })
        .collect()
}

/// A core connected to two others.
fn node_with_two_peers() -> Protocol {
    let mut a = core("a");
    let mut b = core("b");
    let mut c = core("c");
    connect(&mut a, &mut b, at(0));
    connect(&mut a, &mut c, at(0));
    drain(&mut a);
    a
}

#[test]
fn a_reloaded_crl_is_advertised_to_all_and_sent_on_request() {
    let mut a = node_with_two_peers();
    a.set_lists(vec![crl(7)], at(1));
    assert_eq!(receivers_of(&drain(&mut a), kind::LISTS).len(), 2);

    a.set_lists(vec![crl(7)], at(2));
    assert_eq!(
        receivers_of(&drain(&mut a), kind::LISTS).len(),
        0,
        "an unchanged list is not advertised"
    );

    receive_part(&mut a, "b", kind::NEED_LIST, &NeedList { issuer: 1 }, 3);
    assert_eq!(receivers_of(&drain(&mut a), kind::LIST), ["b"]);

    receive_part(&mut a, "b", kind::NEED_LIST, &NeedList { issuer: 1 }, 4);
    receive_part(&mut a, "b", kind::NEED_LIST, &NeedList { issuer: 2 }, 4);
    assert_eq!(
        receivers_of(&drain(&mut a), kind::LIST).len(),
        0,
        "neither an early repeat nor an unknown issuer is answered"
    );
    assert_eq!(a.counters().lists_served, 1);
    assert_eq!(a.counters().lists_withheld, 1);

    let long_crl = List {
        age: vec![8].into(),
        bytes: vec![0; limits::LIST_LEN_MAX + 1].into(),
        ..crl(8)
    };
    a.set_lists(vec![long_crl], at(2_000));
    receive_part(&mut a, "b", kind::NEED_LIST, &NeedList { issuer: 1 }, 2_000);
    assert_eq!(
        receivers_of(&drain(&mut a), kind::LIST).len(),
        0,
        "too long for one frame"
    );
}

#[test]
fn only_a_newer_crl_of_a_trusted_issuer_is_requested_from_one_peer_at_a_time() {
    let mut a = node_with_two_peers();
    a.set_lists(vec![crl(7)], at(1));
    drain(&mut a);

    a.handle_message(&id("b"), &advertisement(&[(1, 7), (1, 6), (9, 9)]), at(2));
    assert_eq!(receivers_of(&drain(&mut a), kind::NEED_LIST).len(), 0);

    a.handle_message(&id("b"), &advertisement(&[(1, 8)]), at(3));
    a.handle_message(&id("c"), &advertisement(&[(1, 8)]), at(4));
    assert_eq!(receivers_of(&drain(&mut a), kind::NEED_LIST), ["b"]);

    a.handle_message(&id("c"), &advertisement(&[(1, 8)]), at(600));
    assert_eq!(
        receivers_of(&drain(&mut a), kind::NEED_LIST),
        ["c"],
        "the request to `b` has timed out"
    );

    a.handle_message(&id("b"), &crl_message(8), at(700));
    assert_eq!(
        crls_to_validate(&drain(&mut a)),
        [crl(8)],
        "a late answer to a request is accepted"
    );

    a.on_list_verdict(&id("b"), ListVerdict::Newer, at(701));
    a.set_lists(vec![crl(8)], at(701));
    a.handle_message(&id("c"), &crl_message(8), at(702));
    assert_eq!(crls_to_validate(&drain(&mut a)), [], "the list is known");
    assert_eq!((a.counters().lists_taken, a.counters().lists_known), (1, 1));
}

#[test]
fn a_second_crl_does_not_wait_behind_a_request_that_another_peer_has_met() {
    let mut a = node_with_two_peers();
    a.handle_message(&id("b"), &advertisement(&[(1, 8)]), at(1));
    a.set_lists(vec![crl(8)], at(2));
    drain(&mut a);

    a.handle_message(&id("b"), &advertisement(&[(1, 9)]), at(3));
    assert_eq!(receivers_of(&drain(&mut a), kind::NEED_LIST), ["b"]);

    a.handle_message(&id("b"), &crl_message(8), at(4));
    assert_eq!(
        crls_to_validate(&drain(&mut a)),
        [],
        "the first answer is late"
    );
    a.handle_message(&id("b"), &crl_message(9), at(5));
    assert_eq!(crls_to_validate(&drain(&mut a)), [crl(9)]);
}

#[test]
fn endless_crl_advertisements_do_not_shut_out_other_peers() {
    let mut a = node_with_two_peers();
    a.set_lists(vec![crl(7)], at(1));

    let mut requested_from = Vec::new();
    for ms in (10..90_000).step_by(10) {
        a.handle_message(&id("b"), &advertisement(&[(1, 255)]), at(ms));
        if ms % 1_000 == 600 {
            a.handle_message(&id("c"), &advertisement(&[(1, 8)]), at(ms));
        }
        requested_from.extend(receivers_of(&drain(&mut a), kind::NEED_LIST));
    }

    let requests_to = |name: &str| requested_from.iter().filter(|peer| *peer == name).count();
    let to_b = requests_to("b");
    let to_c = requests_to("c");
    assert!(to_c >= 1 && to_b <= 4, "b {to_b}, c {to_c}");
}

#[test]
fn an_unsolicited_crl_is_ignored() {
    let mut a = node_with_two_peers();
    a.handle_message(&id("b"), &crl_message(8), at(1));
    assert_eq!(crls_to_validate(&drain(&mut a)), []);

    a.handle_message(&id("b"), &advertisement(&[(1, 8)]), at(2));
    a.handle_message(&id("c"), &crl_message(8), at(3));
    a.handle_message(&id("b"), &crl_message(8), at(40_000));
    assert_eq!(
        crls_to_validate(&drain(&mut a)),
        [],
        "a list from another peer, or half a minute late, is ignored"
    );
    assert_eq!(a.counters().lists_unasked, 3);
}

#[test]
fn the_sender_of_a_bad_crl_gets_no_request_for_a_minute() {
    let mut a = node_with_two_peers();
    a.handle_message(&id("b"), &advertisement(&[(1, 8)]), at(1));
    drain(&mut a);

    a.handle_message(&id("b"), &crl_message(8), at(2));
    a.on_list_verdict(&id("b"), ListVerdict::Bad, at(2));
    a.handle_message(&id("b"), &advertisement(&[(1, 9)]), at(1_000));
    assert_eq!(receivers_of(&drain(&mut a), kind::NEED_LIST).len(), 0);

    a.handle_message(&id("c"), &advertisement(&[(1, 8)]), at(1_000));
    assert_eq!(receivers_of(&drain(&mut a), kind::NEED_LIST), ["c"]);

    a.handle_message(&id("b"), &advertisement(&[(1, 9)]), at(62_000));
    assert_eq!(receivers_of(&drain(&mut a), kind::NEED_LIST), ["b"]);
    assert_eq!(a.counters().lists_bad, 1);
}

#[test]
fn an_unanswered_crl_request_is_retried_a_few_times() {
    let mut a = node_with_two_peers();
    a.handle_message(&id("b"), &advertisement(&[(1, 8)]), at(1));
    let mut requests = receivers_of(&drain(&mut a), kind::NEED_LIST).len();
    for ms in (2..6_000).step_by(50) {
        a.handle_timeout(at(ms));
        requests += receivers_of(&drain(&mut a), kind::NEED_LIST).len();
    }
    assert_eq!(requests, 4);

    a.handle_message(&id("b"), &crl_message(8), at(6_000));
    assert_eq!(crls_to_validate(&drain(&mut a)).len(), 1);
}

#[test]
fn a_crl_that_arrives_slowly_is_requested_once_and_accepted() {
    let mut a = node_with_two_peers();
    a.handle_message(&id("b"), &advertisement(&[(1, 7)]), at(1));
    drain(&mut a);

    for ms in (300..60_000).step_by(1_000) {
        a.handle_part_of_message(&id("b"), at(ms));
        a.as_of(at(ms + 900)).repeat_crl_messages();
    }
    assert!(receivers_of(&drain(&mut a), kind::NEED_LIST).is_empty());

    a.handle_message(&id("c"), &advertisement(&[(1, 7)]), at(60_300));
    assert_eq!(
        receivers_of(&drain(&mut a), kind::NEED_LIST),
        ["c"],
        "a slow peer does not shut out others"
    );

    a.handle_message(&id("b"), &crl_message(7), at(60_400));
    assert_eq!(crls_to_validate(&drain(&mut a)), [crl(7)]);
}

#[test]
fn more_heads_than_there_are_issuers_end_the_connection() {
    let many_issuers: Vec<_> = (0..65).map(|issuer| (issuer, 1)).collect();
    let long_age = ListHeads {
        heads: vec![ListHead {
            issuer: 1,
            age: vec![1; 65].into(),
        }],
    };

    for bad in [
        advertisement(&many_issuers),
        message(kind::LISTS, &long_age),
    ] {
        let mut a = node_with_two_peers();
        a.handle_message(&id("b"), &bad, at(1));

        let is_close = |output: &Output| matches!(output, Output::Close { .. });
        assert!(drain(&mut a).iter().any(is_close));
        assert_eq!(a.counters().malformed, 1);
    }
}

#[test]
fn a_crl_longer_than_a_frame_arrives_in_pieces_although_one_is_lost() {
    let mut a = core("a");
    let mut b = core("b");
    connect(&mut a, &mut b, at(0));
    let bytes: Vec<_> = (0..=250).collect();
    let long_crl = List {
        bytes: bytes.repeat(12_000).into(),
        ..crl(8)
    };
    a.set_lists(vec![long_crl.clone()], at(0));

    let mut pieces = 0;
    let mut received = None;
    for ms in 0..5_000 {
        for (_, bytes) in sent(&drain(&mut a)) {
            assert!(bytes.len() <= limits::FRAME_LEN_MAX);
            let is_piece = bytes.len() > limits::DATAGRAM_LEN_MAX;
            if is_piece {
                pieces += 1;
            }

            let is_lost = is_piece && pieces == 3;
            if !is_lost {
                b.handle_message(&id("a"), &bytes, at(ms));
            }
        }

        b.handle_timeout(at(ms));
        let outputs = drain(&mut b);
        for (_, bytes) in sent(&outputs) {
            a.handle_message(&id("b"), &bytes, at(ms));
        }

        received = crls_to_validate(&outputs).pop();
        if received.is_some() {
            break;
        }
    }

    assert!(
        received == Some(long_crl) && pieces == 13,
        "{pieces} pieces"
    );
}

#[test]
fn pieces_of_a_crl_are_refused_if_unrequested_of_another_edition_or_endless() {
    let mut a = node_with_two_peers();
    a.handle_message(&id("b"), &advertisement(&[(1, 8)]), at(1));

    let last = true;
    let not_last = false;
    a.handle_message(&id("c"), &piece(8, 0, last), at(2));
    a.handle_message(&id("b"), &piece(8, 1, last), at(2));
    a.handle_message(&id("b"), &piece(9, 0, last), at(2));
    for index in 0..=64 {
        a.handle_message(&id("b"), &piece(8, index, not_last), at(3));
    }

    assert_eq!(crls_to_validate(&drain(&mut a)), []);
    assert_eq!(a.counters().lists_unasked, 2);
    assert_eq!(a.counters().lists_bad, 1);
}

fn piece(age: u8, index: u32, last: bool) -> Bytes {
    let piece = ListPiece {
        issuer: 1,
        age: vec![age].into(),
        index,
        last,
        bytes: vec![0; 10].into(),
    };
    message(kind::LIST_PIECE, &piece)
}
