//! Limits on the damage that a member can do with false or repeated messages.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;

use crate::{
    EventKind, NodeId, NodeStatus,
    proto::{Protocol, testing::support::*, timers::Timer},
    types::state::StateType,
    wire::{
        codec::{self, Packet},
        message::{
            Accusation, Conflict, DotList, Dots, Nack, PingReq, Reached, SpreadHead, Took, kind,
        },
    },
};

use super::member_fixtures::{claim, leave_claim, receive_claim_from, receive_suspicion, status};

const HOUR_MS: u64 = 3_600_000;

/// The largest random step by which a node raises its epoch above a reported one.
const EPOCH_STEP_MAX: u64 = 1_024;

#[test]
fn an_accusation_of_an_invented_incarnation_raises_the_incarnation_by_one() {
    let mut b = core("b");
    let mut c = core("c");
    connect(&mut b, &mut c, at(0));

    let accusation = Accusation {
        node_id: id("b"),
        epoch: config("b").epoch,
        incarnation: WALL_MS,
        dead: true,
        accuser: id("c"),
    };
    receive_part(&mut b, "c", kind::ACCUSATION, &accusation, 1_000);

    assert_eq!(b.local_node().incarnation, 1);
    assert_eq!(b.counters().refutations, 1);
}

#[test]
fn accusations_from_one_sender_degrade_local_health_once() {
    let mut b = core("b");
    let mut c = core("c");
    connect(&mut b, &mut c, at(0));

    for incarnation in 0..5 {
        b.as_of(at(0)).refute(incarnation, &id("c"));
        b.as_of(at(0)).refute_now();
    }

    assert_eq!(b.counters().refutations, 5);
    assert_eq!(b.counters().health_score, 1);
}

#[test]
fn a_remembered_epoch_a_day_or_more_ahead_is_ignored() {
    let day_ms = 24 * HOUR_MS;
    for (ahead_ms, is_followed) in [
        (day_ms - 1, true),
        (day_ms, false),
        (u64::MAX - WALL_MS, false),
    ] {
        let mut a = core("a");
        let mut b = core("b");

        introduce_with_epoch(&a, &mut b, WALL_MS + ahead_ms, 0);

        let expected = b.local_node().epoch;
        if is_followed {
            let step = expected - WALL_MS - ahead_ms;
            assert!(
                (1..=EPOCH_STEP_MAX).contains(&step),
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

/// Connects `a` to `b` with a hello in which `a` remembers the given epoch of `b`.
fn introduce_with_epoch(a: &Protocol, b: &mut Protocol, remembered_epoch: u64, ms: u64) {
    let mut introduction = a.introduction(Some(&id("b")));
    introduction.your_epoch = remembered_epoch;

    let address = a.local_node().address;
    let rtt = Duration::from_millis(1);
    b.handle_connected(&id("a"), &introduction, Some(address), rtt, at(ms));
}

#[test]
fn an_epoch_is_never_started_twice() {
    let mut b = core("b");
    let epoch = b.local_node().epoch;

    b.as_of(at(1)).begin_epoch(epoch);
    b.as_of(at(1)).begin_epoch(epoch - 1);

    assert_eq!(b.local_node().epoch, epoch);
    assert_eq!(b.counters().epochs_begun, 0);
}

#[test]
fn two_processes_that_raise_the_same_epoch_pick_different_ones() {
    // The second process never learns of the first.
    let mut epochs = BTreeSet::new();
    for seed in 0..20 {
        let mut b = core_seeded("b", seed);
        b.as_of(at(0)).raise_epoch_for_peer(WALL_MS + 5_000);
        epochs.insert(b.local_node().epoch);
    }

    assert!(epochs.len() > 15, "{epochs:?}");
    assert!(epochs.first().is_some_and(|first| *first > WALL_MS + 5_000));
}

#[test]
fn a_leave_by_an_earlier_run_with_the_same_epoch_raises_the_epoch() {
    let mut a = core("a");
    let mut b = core("b");
    connect(&mut a, &mut b, at(0));
    let epoch = b.local_node().epoch;

    receive_part(&mut b, "a", kind::CLAIM, &leave_claim(3), 1);

    assert!((epoch + 1..=epoch + EPOCH_STEP_MAX).contains(&b.local_node().epoch));
    assert_eq!(b.counters().conflicts, 0);
}

#[test]
fn forged_claims_of_this_node_are_rate_limited_and_a_valid_one_is_handled() {
    let mut b = core("b");
    connect(&mut b, &mut core("c"), at(0));
    connect(&mut b, &mut core("d"), at(0));

    let forged = claim(|body| body.epoch += HOUR_MS, "mallory");
    for _ in 0..5_000 {
        receive_claim_from(&mut b, "c", &forged, 1);
    }

    assert_eq!(b.counters().claims_forged, 2_000);
    assert_eq!(b.counters().claims_over_budget, 3_000);

    let epoch = b.local_node().epoch;
    let valid = claim(|body| body.epoch += HOUR_MS, "b");
    receive_claim_from(&mut b, "d", &valid, 1);
    assert!(
        b.local_node().epoch > epoch + HOUR_MS,
        "the node raises its epoch above a valid claim of its own id"
    );
}

#[test]
fn a_peer_that_accuses_everyone_keeps_few_members_suspect() {
    let mut a = core("a");
    let names = (10..50).map(|number| format!("p{number}"));
    let mut peers: BTreeMap<_, _> = names.map(|name| (id(&name), core(&name))).collect();
    a.sync_state.set_synced();
    for peer in peers.values_mut() {
        connect(&mut a, peer, at(0));
    }
    drain(&mut a);

    // If all were accused, their zone would count as lost. The accusations arrive through many
    // relays, each within its rate limit.
    let accused_peers = peers.iter().skip(10);
    let relay_numbers = (10..20).cycle();
    for ((node_id, peer), relay_number) in accused_peers.zip(relay_numbers) {
        let local_node = peer.local_node();
        let accusation = Accusation {
            node_id: node_id.clone(),
            epoch: local_node.epoch,
            incarnation: local_node.incarnation,
            dead: false,
            accuser: id("p10"),
        };
        let sender = format!("p{relay_number}");
        receive_part(&mut a, &sender, kind::ACCUSATION, &accusation, 1_500);
    }
    assert!(suspect_count(&a) > 20);

    for ms in 1_500..1_700 {
        a.handle_timeout(at(ms));
        for (to, bytes) in sent(&drain(&mut a)) {
            // Pings only: other messages would cause answers for other reasons.
            if !part_kinds(&bytes).contains(&kind::PING) {
                continue;
            }
            let Some(peer) = peers.get_mut(&to) else {
                continue;
            };

            drain(peer);
            peer.handle_message(&id("a"), &bytes, at(ms));
            for answer in drain_sent_to(peer, "a") {
                a.handle_message(&to, &answer, at(ms));
            }
        }
    }

    let suspects = suspect_count(&a);
    assert!(
        (1..=8).contains(&suspects),
        "{suspects} are still suspected"
    );
    assert_eq!(a.counters().deaths, 0);
}

fn suspect_count(core: &Protocol) -> usize {
    core.nodes()
        .values()
        .filter(|node| node.status == NodeStatus::Suspect)
        .count()
}

#[test]
fn a_zone_name_that_could_forge_log_lines_is_refused() {
    let mut a = core("a");
    connect(&mut a, &mut core("c"), at(0));

    let claim_in = |zone: &str| claim(|body| body.zone = Some(zone.into()), "b");

    for zone in ["x\n\u{1b}[2J", "fra\u{202e}"] {
        receive_claim_from(&mut a, "c", &claim_in(zone), 1);
        assert_eq!(status(&a), None, "{zone:?}");
    }
    assert_eq!(a.counters().claims_refused, 2);

    receive_claim_from(&mut a, "c", &claim_in("Köln 2"), 1);
    assert_eq!(status(&a), Some(NodeStatus::Alive));
}

/// Runs `a` among three silent peers until it requests an indirect ping. Returns `a`, the helper,
/// the request and its time.
fn run_until_ping_req() -> (Protocol, NodeId, PingReq, u64) {
    run_until_ping_req_with_rtt(Duration::from_micros(500))
}

/// Runs that scenario with the given round-trip time.
fn run_until_ping_req_with_rtt(rtt: Duration) -> (Protocol, NodeId, PingReq, u64) {
    let mut a = core_with("a", |config| config.ping_req_count = 1);
    for peer in ["b", "c", "d"] {
        connect(&mut a, &mut core(peer), at(0));
        for _ in 0..50 {
            a.cx.members.track_rtt(&id(peer), rtt);
        }
    }

    for ms in 1..5_000 {
        a.handle_timeout(at(ms));
        for (to, bytes) in sent(&drain(&mut a)) {
            if let Some(body) = part_bodies(&bytes, kind::PING_REQ).first() {
                return (a, to, codec::decode(body).unwrap(), ms);
            }
        }
    }

    panic!("no indirect ping was requested");
}

#[test]
fn only_a_chosen_helper_can_acknowledge_an_indirect_ping() {
    let (mut a, helper, request, ms) = run_until_ping_req();

    let reached = message(kind::REACHED, &Reached { seq: request.seq });

    for peer in ["b", "c", "d"].map(id) {
        if peer != helper {
            a.handle_message(&peer, &reached, at(ms));
        }
    }
    assert_eq!(a.counters().probes_saved, 0);

    a.handle_message(&helper, &reached, at(ms));
    assert_eq!(a.counters().probes_saved, 1);
}

#[test]
fn a_nack_for_an_indirect_ping_does_not_degrade_local_health() {
    // Only a nack from a chosen helper counts (Lifeguard, LHA-Probe).
    for (sender_is_helper, score_increase) in [(true, 0), (false, 1)] {
        let (mut a, helper, request, ms) = run_until_ping_req();

        let mut peers = ["b", "c", "d"].map(id).into_iter();
        let bystander = peers.find(|peer| *peer != helper && *peer != request.target);
        let sender = if sender_is_helper {
            helper
        } else {
            bystander.unwrap()
        };
        let score_before = a.counters().health_score;
        let failed_before = a.counters().probes_failed;

        let nack = message(kind::NACK, &Nack { seq: request.seq });
        a.handle_message(&sender, &nack, at(ms));
        let mut now_ms = ms;
        while a.counters().probes_failed == failed_before {
            now_ms += 1;
            assert!(now_ms < ms + 2_000, "the probe never ended");
            a.handle_timeout(at(now_ms));
        }

        let increase = a.counters().health_score - score_before;
        assert_eq!(increase, score_increase, "{sender}");
    }
}

#[test]
fn the_timeout_and_nack_of_an_indirect_ping_follow_the_round_trip_times() {
    for (rtt_ms, shortest, longest) in [(1, 150, 150), (40, 240, 250), (400, 500, 500)] {
        let (mut a, helper, request, requested_ms) =
            run_until_ping_req_with_rtt(Duration::from_millis(rtt_ms));
        let nack = message(kind::NACK, &Nack { seq: request.seq });
        a.handle_message(&helper, &nack, at(requested_ms));

        // A period may begin in between, so that other probes end as well.
        let probe_end = Timer::ProbeEnd(request.seq);
        let mut now_ms = requested_ms;
        while a.cx.io.timers.deadline(&probe_end).is_some() {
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
        while !sent_kinds(&drain(&mut b)).contains(&kind::NACK) {
            nack_ms += 1;
            b.handle_timeout(at(nack_ms));
        }

        // A long round trip is covered only in part, since the timeout is capped.
        let return_allowance_ms = rtt_ms.min(100);
        let helper_wait_min_ms = rtt_ms.min(200);
        assert!(
            nack_ms + return_allowance_ms < timeout_ms,
            "nacked after {nack_ms} ms of {timeout_ms}"
        );
        assert!(nack_ms > helper_wait_min_ms, "{nack_ms}");
    }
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
    assert!(sent_kinds(&drain(&mut b)).contains(&kind::NACK));
    assert_eq!(b.cx.io.timers.deadline(&Timer::HelpEnd(1)), None);
}

#[test]
fn an_accused_member_is_warned_once_a_gossip_tick() {
    let mut a = core("a");
    let mut b = core("b");
    let mut c = core("c");
    connect(&mut a, &mut b, at(0));
    connect(&mut a, &mut c, at(0));
    a.handle_timeout(at(1));
    drain(&mut a);

    for (ms, warnings) in [(100, 1), (250, 0), (310, 1)] {
        // Any message shows that `b` is alive.
        receive_part(&mut a, "b", kind::NACK, &Nack { seq: 0 }, ms);
        drain(&mut a);

        for _ in 0..20 {
            receive_suspicion(&mut a, 0, "c", ms);
        }
        assert_eq!(drain_sent_to(&mut a, "b").len(), warnings);
    }
}

/// The last hand-off by which `b` spreads these records to `a`, with the given batch number.
fn handoff(records: usize, number: u64) -> Bytes {
    let mut a = core("a");
    let mut b = core("b");
    connect(&mut a, &mut b, at(0));
    drain(&mut b);

    for record in 0..records {
        let key = format!("k{record}");
        publish(&mut b, &StateType::shared("routes"), &key, &1, 1);
    }
    b.handle_timeout(at(3));

    let mut numbered_packets = Vec::new();
    for (_, bytes) in sent(&drain(&mut b)) {
        let Some(body) = part_bodies(&bytes, kind::SPREAD).into_iter().next() else {
            continue;
        };

        let (head, payload) = codec::head_and_rest(&body).unwrap();
        let mut head: SpreadHead = codec::decode(&head).unwrap();
        let original_number = std::mem::replace(&mut head.number, number);
        let head = codec::encode(&head);

        let mut packet = Packet::new();
        packet.push_raw(kind::SPREAD, &[&codec::prefix(head.len()), &head, &payload]);
        numbered_packets.push((original_number, packet.into_bytes()));
    }

    let (_, last_packet) = numbered_packets.into_iter().max().unwrap_or_default();
    last_packet
}

#[test]
fn a_batch_arrives_although_its_number_was_used_for_another() {
    let mut a = core("a");
    let mut b = core("b");
    let mut c = core("c");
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
fn a_message_with_too_many_acknowledgements_is_malformed() {
    let mut a = core("a");
    let mut b = core("b");
    connect(&mut a, &mut b, at(0));

    for (count, malformed) in [(1_024, 0), (1_025, 1)] {
        let acks = Took {
            handoffs: (0..count).collect(),
        };
        receive_part(&mut a, "b", kind::TOOK, &acks, 1);
        assert_eq!(a.counters().malformed, malformed);
    }
}

#[test]
fn a_duplicate_id_is_reported_to_all_and_at_most_once_a_minute() {
    let mut a = core("a");
    let mut b = core("b");
    connect(&mut a, &mut b, at(0));
    for core in [&mut a, &mut b] {
        core.handle_timeout(at(5));
        drain(core);
    }

    assert!(a.report_duplicate_id(&id("b"), "both answered", at(10)));
    assert!(!a.report_duplicate_id(&id("b"), "again", at(11)));

    a.handle_timeout(at(20));
    let outputs = drain(&mut a);
    let conflict = (EventKind::NodeConflict, "b".to_owned());
    assert_eq!(events(&outputs), std::slice::from_ref(&conflict));

    for (_, bytes) in sent(&outputs) {
        b.handle_message(&id("a"), &bytes, at(21));
    }
    assert_eq!(events(&drain(&mut b)), [conflict]);

    let before = incarnations(&b);
    let mut reports = 0;
    for ms in (1_000..121_000).step_by(100) {
        for node in ["a", "b", "nobody"] {
            let false_report = Conflict { node_id: id(node) };
            receive_part(&mut b, "a", kind::CONFLICT, &false_report, ms);
        }
        reports += event_nodes(&drain(&mut b), EventKind::NodeConflict).len();
    }

    // Two reports a minute: one for this node, and one for its peer.
    assert!((2..=4).contains(&reports), "{reports}");
    assert_eq!(incarnations(&b), before, "the reports change no member");
}

/// The id, epoch and incarnation of each member.
fn incarnations(core: &Protocol) -> Vec<(NodeId, u64, u64)> {
    core.nodes()
        .values()
        .map(|node| (node.node_id.clone(), node.epoch, node.incarnation))
        .collect()
}

mod slow {
    use super::*;

    #[test]
    fn busy_sources_do_not_starve_older_gossip() {
        let mut a = core("a");
        let mut b = core("b");
        connect(&mut a, &mut b, at(0));
        wire(&mut a, &mut b, &[]).run(0, 50);

        // A source that sorts last changes first, then two hundred that sort before it.
        receive_from_new_source(&mut a, "zz", 60);
        for number in 0..200 {
            receive_from_new_source(&mut a, &format!("m{number:03}"), 70);
        }
        drain(&mut a);

        let mut sources = Vec::new();
        for ms in 71..1_000 {
            a.handle_timeout(at(ms));
            for (_, bytes) in sent(&drain(&mut a)) {
                for body in part_bodies(&bytes, kind::NEWS) {
                    if sources.is_empty() {
                        sources = sources_in_digest(&body);
                    }
                }
            }
        }

        assert_eq!(
            sources.first().map(String::as_str),
            Some("zz"),
            "{sources:?}"
        );
        assert!(
            sources.len() < 200,
            "the sources must not all fit in one digest"
        );
    }

    /// Connects a new node to `a`, and delivers one write of that node.
    fn receive_from_new_source(a: &mut Protocol, name: &str, ms: u64) {
        let mut source = core(name);
        connect(a, &mut source, at(ms));

        publish(&mut source, &StateType::shared("routes"), name, &1, ms);
        source.handle_timeout(at(ms + 20));
        for (_, bytes) in sent(&drain(&mut source)) {
            a.handle_message(&id(name), &bytes, at(ms));
        }
    }

    fn sources_in_digest(body: &Bytes) -> Vec<String> {
        let digest: DotList = codec::decode(body).unwrap();
        digest
            .dots
            .iter()
            .map(|dots| dots.source.to_string())
            .collect()
    }

    #[test]
    fn repeated_reports_raise_the_epoch_with_a_growing_back_off() {
        for report in [report_by_gossip, report_by_hello] {
            let mut a = core("a");
            let mut b = core("b");
            connect(&mut a, &mut b, at(0));

            let mut raise_seconds = Vec::new();
            for ms in (0..400_000).step_by(100) {
                let epoch = b.local_node().epoch;
                report(&a, &mut b, epoch, ms);
                b.handle_timeout(at(ms));
                drain(&mut b);
                if b.local_node().epoch > epoch {
                    raise_seconds.push(ms / 1_000);
                }
            }

            assert!(raise_seconds.len() <= 18, "{raise_seconds:?}");
            assert_eq!(raise_seconds[..4], [0, 1, 3, 7], "{raise_seconds:?}");

            // The remembered epoch is still exceeded, only later.
            let epoch = b.local_node().epoch;
            report_by_hello(&a, &mut b, epoch, 400_000);
            for ms in (400_000..440_000).step_by(500) {
                b.handle_timeout(at(ms));
            }
            assert!(b.local_node().epoch > epoch + 1);
        }
    }

    /// Has `a` send dots of this epoch of `b`, which `b` has never used.
    fn report_by_gossip(_: &Protocol, b: &mut Protocol, epoch: u64, ms: u64) {
        let dots = Dots {
            state_type: (&StateType::DRAIN).into(),
            source: id("b"),
            epoch,
            ranges: vec![(1, 9)],
        };
        receive_part(b, "a", kind::NEWS, &DotList { dots: vec![dots] }, ms);
    }

    /// Has `a` remember an epoch of `b` above this one.
    fn report_by_hello(a: &Protocol, b: &mut Protocol, epoch: u64, ms: u64) {
        introduce_with_epoch(a, b, epoch + 1, ms);
    }
}
