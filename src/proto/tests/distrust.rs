//! Limits on the damage that a member can do with false or repeated messages.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;

use crate::{
    EventKind, NodeId, NodeStatus, Options, StateType, Value,
    proto::{Protocol, testing::support::*, timers::Timer},
    wire::{
        codec::{self, Packet},
        message::{
            Accusation, Conflict, DotList, Dots, Nack, PingReq, Reached, SpreadHead, Took, kind,
        },
    },
};

use super::membership::{accuse, claim, status, tell_as};

#[test]
fn an_accusation_of_an_incarnation_that_never_was_moves_the_accused_by_one() {
    let (mut b, mut c) = (core("b"), core("c"));
    connect(&mut b, &mut c, at(0));
    let accusation = Accusation {
        node_id: id("b"),
        epoch: config("b").epoch,
        incarnation: WALL_MS,
        dead: true,
        accuser: id("c"),
    };
    b.handle_message(&id("c"), &message(kind::ACCUSATION, &accusation), at(1_000));
    assert_eq!(
        (b.local_node().incarnation, b.counters().refutations),
        (1, 1)
    );
}

#[test]
fn accusations_from_one_sender_degrade_local_health_once() {
    let (mut b, mut c) = (core("b"), core("c"));
    connect(&mut b, &mut c, at(0));
    for incarnation in 0..5 {
        b.as_of(at(0)).refute(incarnation, &id("c"));
        b.as_of(at(0)).refute_now();
    }
    assert_eq!(
        (b.counters().refutations, b.counters().health_score),
        (5, 1)
    );
}

#[test]
fn a_peer_that_remembers_an_epoch_at_the_bound_is_not_followed() {
    let day = 24 * 3_600 * 1_000;
    for (ahead_ms, is_followed) in [(day - 1, true), (day, false), (u64::MAX - WALL_MS, false)] {
        let (mut a, mut b) = (core("a"), core("b"));
        let mut introduction = a.introduction(Some(&id("b")));
        introduction.your_epoch = WALL_MS + ahead_ms;
        let (address, rtt) = (a.local_node().address, Duration::from_millis(1));
        b.handle_connected(&id("a"), &introduction, Some(address), rtt, at(0));
        let expected = b.local_node().epoch;
        if is_followed {
            assert!(
                (1..=1_024).contains(&(expected - WALL_MS - ahead_ms)),
                "{ahead_ms}: {expected}"
            );
        } else {
            assert_eq!(expected, config("b").epoch, "{ahead_ms}");
        }
        // Peers accept its claim in either case.
        connect(&mut a, &mut b, at(0));
        assert_eq!(a.node(&id("b")).unwrap().epoch, expected);
    }
}

#[test]
fn an_epoch_is_never_begun_twice() {
    let mut b = core("b");
    let epoch = b.local_node().epoch;
    b.as_of(at(1)).begin_epoch(epoch);
    b.as_of(at(1)).begin_epoch(epoch - 1);
    assert_eq!(
        (b.local_node().epoch, b.counters().epochs_begun),
        (epoch, 0)
    );
}

#[test]
fn two_processes_that_leave_one_epoch_pick_different_ones() {
    // The second process never learns of the first.
    let epochs: BTreeSet<_> = (0..20)
        .map(|seed| {
            let mut b = core_seeded("b", seed);
            b.as_of(at(0)).raise_epoch_for_peer(WALL_MS + 5_000);
            b.local_node().epoch
        })
        .collect();
    assert!(epochs.len() > 15, "{epochs:?}");
    assert!(epochs.first().is_some_and(|first| *first > WALL_MS + 5_000));
}

#[test]
fn a_leave_by_an_earlier_run_with_the_same_epoch_raises_the_epoch() {
    let (mut a, mut b) = (core("a"), core("b"));
    connect(&mut a, &mut b, at(0));
    let epoch = b.local_node().epoch;
    let leave = claim(|body| (body.incarnation, body.left) = (3, true), "b");
    b.handle_message(&id("a"), &message(kind::CLAIM, &leave), at(1));
    assert!((epoch + 1..=epoch + 1_024).contains(&b.local_node().epoch));
    assert_eq!(b.counters().conflicts, 0);
}

#[test]
fn forged_claims_of_this_node_are_rate_limited_and_a_valid_one_is_handled() {
    let mut b = core("b");
    connect(&mut b, &mut core("c"), at(0));
    connect(&mut b, &mut core("d"), at(0));
    let forged = claim(|body| body.epoch += 3_600_000, "mallory");
    for _ in 0..5_000 {
        tell_as(&mut b, "c", &forged, 1);
    }
    let counters = b.counters();
    assert_eq!(
        (counters.claims_forged, counters.claims_over_budget),
        (2_000, 3_000)
    );
    let epoch = b.local_node().epoch;
    tell_as(&mut b, "d", &claim(|body| body.epoch += 3_600_000, "b"), 1);
    assert!(
        b.local_node().epoch > epoch + 3_600_000,
        "it goes beyond a later life of its own"
    );
}

#[test]
fn a_peer_that_accuses_everyone_keeps_few_members_suspect() {
    let mut a = core("a");
    let names = (10..50).map(|number| format!("p{number}"));
    let mut peers: BTreeMap<_, _> = names.map(|name| (id(&name), core(&name))).collect();
    for peer in peers.values_mut() {
        connect(&mut a, peer, at(0));
    }
    drain(&mut a);
    // If all were accused, their zone would count as lost. The accusations arrive through many
    // relays, each within its rate limit.
    for ((node_id, peer), sender) in peers.iter().skip(10).zip((10..20).cycle()) {
        let life = peer.local_node();
        let (epoch, incarnation, accuser) = (life.epoch, life.incarnation, id("p10"));
        let accusation = Accusation {
            node_id: node_id.clone(),
            epoch,
            incarnation,
            dead: false,
            accuser,
        };
        a.handle_message(
            &id(&format!("p{sender}")),
            &message(kind::ACCUSATION, &accusation),
            at(1_500),
        );
    }
    let suspects = |a: &Protocol| {
        a.nodes()
            .values()
            .filter(|node| node.status == NodeStatus::Suspect)
            .count()
    };
    assert!(suspects(&a) > 20);
    for ms in 1_500..1_700 {
        a.handle_timeout(at(ms));
        // Pings only: other messages would cause answers for other reasons.
        for (to, bytes) in sent(&drain(&mut a)) {
            let is_ping = kinds(&[(to.clone(), bytes.clone())]).contains(&kind::PING);
            let Some(peer) = peers.get_mut(&to).filter(|_| is_ping) else {
                continue;
            };
            drain(peer);
            peer.handle_message(&id("a"), &bytes, at(ms));
            for (_, bytes) in sent(&drain(peer))
                .into_iter()
                .filter(|(to, _)| *to == id("a"))
            {
                a.handle_message(&to, &bytes, at(ms));
            }
        }
    }
    assert!(
        (1..=8).contains(&suspects(&a)),
        "{} are still suspected",
        suspects(&a)
    );
    assert_eq!(a.counters().deaths, 0);
}

#[test]
fn a_zone_that_would_forge_lines_of_a_log_is_refused() {
    let mut a = core("a");
    connect(&mut a, &mut core("c"), at(0));
    for zone in ["x\n\u{1b}[2J", "fra\u{202e}"] {
        tell_as(
            &mut a,
            "c",
            &claim(|body| body.zone = Some(zone.into()), "b"),
            1,
        );
        assert_eq!(status(&a), None, "{zone:?}");
    }
    assert_eq!(a.counters().claims_refused, 2);
    tell_as(
        &mut a,
        "c",
        &claim(|body| body.zone = Some("Köln 2".into()), "b"),
        1,
    );
    assert_eq!(status(&a), Some(NodeStatus::Alive));
}

/// Runs `a` among three silent peers until it requests an indirect ping; returns the helper and
/// request.
fn asking() -> (Protocol, NodeId, PingReq, u64) {
    asking_over(Duration::from_micros(500))
}

/// Runs that scenario with the given round-trip time.
fn asking_over(rtt: Duration) -> (Protocol, NodeId, PingReq, u64) {
    let mut a = core_with("a", |config| config.ping_req_count = 1);
    for peer in ["b", "c", "d"] {
        connect(&mut a, &mut core(peer), at(0));
        for _ in 0..50 {
            a.cx.members.note_rtt(&id(peer), rtt);
        }
    }
    for ms in 1..5_000 {
        a.handle_timeout(at(ms));
        for (to, bytes) in sent(&drain(&mut a)) {
            let parts = codec::parts(&bytes).unwrap();
            if let Some((_, body)) = parts.iter().find(|(kind, _)| *kind == kind::PING_REQ) {
                return (a, to, codec::decode(body).unwrap(), ms);
            }
        }
    }
    panic!("no helper was asked");
}

#[test]
fn only_a_chosen_helper_can_acknowledge_an_indirect_ping() {
    let (mut a, helper, request, ms) = asking();
    let reached = message(kind::REACHED, &Reached { seq: request.seq });
    for peer in ["b", "c", "d"]
        .map(id)
        .iter()
        .filter(|peer| **peer != helper)
    {
        a.handle_message(peer, &reached, at(ms));
    }
    assert_eq!(a.counters().probes_saved, 0);
    a.handle_message(&helper, &reached, at(ms));
    assert_eq!(a.counters().probes_saved, 1);
}

#[test]
fn a_nack_for_an_indirect_ping_spares_local_health() {
    // Only a nack from a chosen helper counts (Lifeguard, LHA-Probe).
    for (sender_is_helper, score_increase) in [(true, 0), (false, 1)] {
        let (mut a, helper, request, ms) = asking();
        let other = ["b", "c", "d"]
            .map(id)
            .into_iter()
            .find(|peer| *peer != helper && *peer != request.target);
        let sender = if sender_is_helper {
            helper
        } else {
            other.unwrap()
        };
        let (before, failed) = (a.counters().health_score, a.counters().probes_failed);
        a.handle_message(
            &sender,
            &message(kind::NACK, &Nack { seq: request.seq }),
            at(ms),
        );
        let mut now_ms = ms;
        while a.counters().probes_failed == failed {
            now_ms += 1;
            assert!(now_ms < ms + 2_000, "the probe never ended");
            a.handle_timeout(at(now_ms));
        }
        assert_eq!(
            a.counters().health_score - before,
            score_increase,
            "{sender}"
        );
    }
}

#[test]
fn the_timeout_and_nack_of_an_indirect_ping_follow_the_round_trip_times() {
    let took = |ms: u64| Duration::from_millis(ms);
    for (rtt_ms, shortest, longest) in [(1, 150, 150), (40, 240, 250), (400, 500, 500)] {
        let (mut a, helper, request, requested_ms) = asking_over(took(rtt_ms));
        a.handle_message(
            &helper,
            &message(kind::NACK, &Nack { seq: request.seq }),
            at(requested_ms),
        );
        // A period may begin in between, so that other probes end as well.
        let runs = |a: &Protocol| a.cx.io.timers.at(&Timer::ProbeEnd(request.seq)).is_some();
        let mut now_ms = requested_ms;
        while runs(&a) {
            now_ms += 1;
            a.handle_timeout(at(now_ms));
        }
        let timeout_ms = now_ms - requested_ms;
        assert!(
            (shortest..=longest).contains(&timeout_ms),
            "{timeout_ms} ms where a round trip takes {rtt_ms}"
        );

        // The helper has time for its own round trip, and its nack still arrives in time.
        let mut b = core(helper.as_str());
        connect(&mut b, &mut core("a"), at(0));
        connect(&mut b, &mut core(request.target.as_str()), at(0));
        b.handle_message(&id("a"), &message(kind::PING_REQ, &request), at(1));
        drain(&mut b);
        let mut nack_ms = 1;
        while !kinds(&sent(&drain(&mut b))).contains(&kind::NACK) {
            nack_ms += 1;
            b.handle_timeout(at(nack_ms));
        }
        assert!(
            nack_ms + rtt_ms.min(100) < timeout_ms,
            "nacked after {nack_ms} ms of {timeout_ms}"
        );
        assert!(nack_ms > rtt_ms.min(200), "{nack_ms}");
    }
}

/// The kinds of all parts of these messages.
fn kinds(messages: &[(NodeId, Bytes)]) -> Vec<u8> {
    messages
        .iter()
        .flat_map(|(_, bytes)| codec::parts(bytes).unwrap())
        .map(|(kind, _)| kind)
        .collect()
}

#[test]
fn a_helper_caps_the_wait_for_an_indirect_ping() {
    let mut b = core("b");
    connect(&mut b, &mut core("a"), at(0));
    connect(&mut b, &mut core("c"), at(0));
    let request = PingReq {
        seq: 1,
        target: id("c"),
        nack_ms: u32::MAX,
    };
    b.handle_message(&id("a"), &message(kind::PING_REQ, &request), at(0));
    drain(&mut b);
    b.handle_timeout(at(1_000));
    assert!(kinds(&sent(&drain(&mut b))).contains(&kind::NACK));
    assert_eq!(b.cx.io.timers.at(&Timer::HelpEnd(1)), None);
}

#[test]
fn an_accused_member_is_warned_once_a_gossip_tick() {
    let (mut a, mut b, mut c) = (core("a"), core("b"), core("c"));
    connect(&mut a, &mut b, at(0));
    connect(&mut a, &mut c, at(0));
    a.handle_timeout(at(1));
    drain(&mut a);
    let mut warnings = |ms| {
        a.handle_message(&id("b"), &message(kind::NACK, &Nack { seq: 0 }), at(ms)); // it is heard
        drain(&mut a);
        (0..20).for_each(|_| accuse(&mut a, 0, false, "c", ms));
        sent(&drain(&mut a))
            .iter()
            .filter(|(to, _)| to.as_str() == "b")
            .count()
    };
    assert_eq!([100, 250, 310].map(&mut warnings), [1, 0, 1]);
}

/// The last hand-off by which `b` spreads these records to `a`, with the given batch number.
fn handoff(records: usize, number: u64) -> Bytes {
    let (mut a, mut b) = (core("a"), core("b"));
    connect(&mut a, &mut b, at(0));
    drain(&mut b);
    for record in 0..records {
        let (key, value) = (format!("k{record}"), Value::encode(&1).unwrap());
        b.broadcast(
            &StateType::shared("routes"),
            &key,
            value,
            Options::default(),
            at(1),
        )
        .unwrap();
    }
    b.handle_timeout(at(3));
    let mut last = (0, Bytes::new());
    for (_, bytes) in sent(&drain(&mut b)) {
        if let Some((_, body)) = codec::parts(&bytes)
            .unwrap()
            .into_iter()
            .find(|(kind, _)| *kind == kind::SPREAD)
        {
            let (head, payload) = codec::head_and_rest(&body).unwrap();
            let mut head: SpreadHead = codec::decode(&head).unwrap();
            let made = std::mem::replace(&mut head.number, number);
            let head = codec::encode(&head);
            let mut packet = Packet::new();
            packet.push_raw(kind::SPREAD, &[&codec::prefix(head.len()), &head, &payload]);
            last = last.max((made, packet.into_bytes()));
        }
    }
    last.1
}

#[test]
fn a_batch_arrives_although_its_number_was_used_for_another() {
    let (mut a, mut b, mut c) = (core("a"), core("b"), core("c"));
    connect(&mut a, &mut b, at(0));
    connect(&mut a, &mut c, at(0));
    a.handle_message(&id("c"), &handoff(1, 7), at(10));
    a.handle_message(&id("b"), &handoff(2, 7), at(11));
    assert!(a.get(&StateType::shared("routes"), "k1").is_some());
    assert_eq!(a.counters().duplicates, 0);
    a.handle_message(&id("c"), &handoff(2, 7), at(12));
    assert_eq!(a.counters().duplicates, 1);
}

#[test]
fn more_acknowledgements_than_a_message_can_call_for_are_refused() {
    let (mut a, mut b) = (core("a"), core("b"));
    connect(&mut a, &mut b, at(0));
    a.handle_message(
        &id("b"),
        &message(
            kind::TOOK,
            &Took {
                handoffs: (0..1_024).collect(),
            },
        ),
        at(1),
    );
    assert_eq!(a.counters().malformed, 0);
    a.handle_message(
        &id("b"),
        &message(
            kind::TOOK,
            &Took {
                handoffs: (0..1_025).collect(),
            },
        ),
        at(1),
    );
    assert_eq!(a.counters().malformed, 1);
}

#[test]
fn a_duplicate_id_is_reported_to_all_and_at_most_once_a_minute() {
    let (mut a, mut b) = (core("a"), core("b"));
    connect(&mut a, &mut b, at(0));
    for core in [&mut a, &mut b] {
        core.handle_timeout(at(5));
        drain(core);
    }
    assert!(
        a.meet_conflict(&id("b"), "both answered", at(10))
            && !a.meet_conflict(&id("b"), "again", at(11))
    );
    a.handle_timeout(at(20));
    let outputs = drain(&mut a);
    let conflict = (EventKind::NodeConflict, "b".to_owned());
    assert_eq!(events(&outputs), std::slice::from_ref(&conflict));
    for (_, bytes) in sent(&outputs) {
        b.handle_message(&id("a"), &bytes, at(21));
    }
    assert_eq!(events(&drain(&mut b)), [conflict]);
    let (mut told, before) = (0, b.nodes());
    for ms in (1_000..121_000).step_by(100) {
        for node in ["a", "b", "nobody"] {
            let lie = Conflict { node_id: id(node) };
            b.handle_message(&id("a"), &message(kind::CONFLICT, &lie), at(ms));
        }
        let conflicts = events(&drain(&mut b))
            .into_iter()
            .filter(|(kind, _)| *kind == EventKind::NodeConflict);
        told += conflicts.count();
    }
    // Two a minute: of itself and of the other.
    assert!((2..=4).contains(&told), "{told}");
    let lives = |nodes: &std::collections::BTreeMap<NodeId, crate::NodeInfo>| {
        nodes
            .values()
            .map(|node| (node.node_id.clone(), node.epoch, node.incarnation))
            .collect::<Vec<_>>()
    };
    assert_eq!(lives(&b.nodes()), lives(&before), "and nothing changes");
}

mod slow {
    use super::*;

    #[test]
    fn busy_sources_do_not_starve_older_gossip() {
        let (mut a, mut b) = (core("a"), core("b"));
        connect(&mut a, &mut b, at(0));
        wire(&mut a, &mut b, &[]).run(0, 50);
        // A source that sorts last changes first, then two hundred that sort before it.
        let tell = |a: &mut Protocol, name: &str, ms| {
            let mut source = core(name);
            connect(a, &mut source, at(ms));
            let value = Value::encode(&1).unwrap();
            source
                .broadcast(
                    &StateType::shared("routes"),
                    name,
                    value,
                    Options::default(),
                    at(ms),
                )
                .unwrap();
            source.handle_timeout(at(ms + 20));
            let outputs = drain(&mut source);
            for (_, bytes) in sent(&outputs) {
                a.handle_message(&id(name), &bytes, at(ms));
            }
        };
        tell(&mut a, "zz", 60);
        for number in 0..200 {
            tell(&mut a, &format!("m{number:03}"), 70);
        }
        drain(&mut a);
        let mut sources = Vec::new();
        for ms in 71..1_000 {
            a.handle_timeout(at(ms));
            for (_, bytes) in sent(&drain(&mut a)) {
                for (kind, body) in codec::parts(&bytes).unwrap() {
                    if kind == kind::NEWS && sources.is_empty() {
                        let list: DotList = codec::decode(&body).unwrap();
                        sources = list
                            .dots
                            .iter()
                            .map(|dots| dots.source.to_string())
                            .collect();
                    }
                }
            }
        }
        assert_eq!(
            sources.first().map(String::as_str),
            Some("zz"),
            "{sources:?}"
        );
        assert!(sources.len() < 200, "all fitted: nothing was shown");
    }

    #[test]
    fn repeated_reports_raise_the_epoch_with_a_growing_back_off() {
        type Drive<'a> = &'a dyn Fn(&mut Protocol, &mut Protocol, u64, u64);
        let news = |epoch| {
            let state_type = (&StateType::DRAIN).into();
            let dots = vec![Dots {
                state_type,
                source: id("b"),
                epoch,
                ranges: vec![(1, 9)],
            }];
            message(kind::NEWS, &DotList { dots })
        };
        let by_news: Drive<'_> =
            &|_, b, epoch, ms| b.handle_message(&id("a"), &news(epoch), at(ms));
        let by_hello: Drive<'_> = &|a, b, epoch, ms| {
            let mut introduction = a.introduction(Some(&id("b")));
            introduction.your_epoch = epoch + 1;
            let (address, rtt) = (a.local_node().address, Duration::from_millis(1));
            b.handle_connected(&id("a"), &introduction, Some(address), rtt, at(ms));
        };
        for drive in [by_news, by_hello] {
            let (mut a, mut b) = (core("a"), core("b"));
            connect(&mut a, &mut b, at(0));
            let mut raised_at = Vec::new();
            for ms in (0..400_000).step_by(100) {
                let epoch = b.local_node().epoch;
                drive(&mut a, &mut b, epoch, ms);
                b.handle_timeout(at(ms));
                drain(&mut b);
                if b.local_node().epoch > epoch {
                    raised_at.push(ms / 1_000);
                }
            }
            assert!(
                raised_at.len() <= 18 && raised_at[..4] == [0, 1, 3, 7],
                "{raised_at:?}"
            );
            // The remembered epoch is still exceeded, only later.
            let epoch = b.local_node().epoch;
            by_hello(&mut a, &mut b, epoch, 400_000);
            (400_000..440_000)
                .step_by(500)
                .for_each(|ms| b.handle_timeout(at(ms)));
            assert!(b.local_node().epoch > epoch + 1);
        }
    }
}
