//! Duplicate connections, eviction, and the ways in which a connection ends.
//!
//! An incumbent is the process that already uses the node id which a newcomer presents.

use super::*;

#[tokio::test(start_paused = true)]
async fn both_ends_keep_the_same_one_of_two_connections_that_one_node_has_dialled() {
    let world = world(LinkConditions {
        jitter: Duration::from_millis(10),
        ..LinkConditions::default()
    });
    // The two ends of a connection derive the same secret, and no other connection has it.
    let secret = |conn: Arc<Conn>| {
        let mut secret = [0; 16];
        let exported = conn
            .connection
            .export_keying_material(&mut secret, b"test", b"");
        exported.map(|()| secret).unwrap()
    };

    for round in 0..20 {
        let a = world.node("a");
        let b = world.node("b");
        a.transport.dial(&id("b"), b.address());
        a.connect_to(&b).await;

        // The surplus connection is still open by then.
        sleep(Duration::from_millis(300)).await;
        assert_eq!(secret(a.conn_to(&b)), secret(b.conn_to(&a)), "{round}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_live_incumbent_stays() {
    let world = world(LinkConditions::default());
    let server = world.node("server");
    let old = world.node("x");
    old.connect_to(&server).await;

    let newer = world.node("x");
    lock(&newer.host.introduction).epoch = 2;
    let incumbent = AdmissionDecision::Incumbent {
        epoch: 1,
        address: old.address(),
    };
    *lock(&server.host.decision) = incumbent;

    let error = newer.dial_error(&server).await;
    assert!(
        error.contains("x is in use by a live process at 10.0.0.1:2") && error.contains("0x13"),
        "{error}"
    );
    assert_eq!(server.host.count_logged("conflict x"), 1);

    // Without a connection to the incumbent, its address is probed.
    server
        .transport
        .close(&id("x"), CloseCode::RATE_LIMITED, "test");
    until(|| server.host.count_logged("disconnected x") == 1).await;
    let error = newer.dial_error(&server).await;
    assert!(error.contains("live process at 10.0.0.1:2"), "{error}");
    assert_eq!(
        old.host.count_logged("connected"),
        2,
        "one connect and one disconnect; the probe logs neither"
    );

    *lock(&server.host.decision) = AdmissionDecision::Admit;
    world.assert_serves(&server).await;
}

#[tokio::test(start_paused = true)]
async fn a_dead_incumbent_is_replaced() {
    let world = world(LinkConditions::default());
    let server = world.node("server");
    let old = world.node("x");
    old.connect_to(&server).await;
    world.network.set_group(old.address(), ISOLATED_GROUP);

    let newer = world.node("x");
    lock(&newer.host.introduction).epoch = 2;
    *lock(&server.host.decision) = AdmissionDecision::Incumbent {
        epoch: 1,
        address: old.address(),
    };

    newer.connect_to(&server).await;

    let log = lock(&server.host.log).clone();
    assert_eq!(log[0], "connected x 1", "{log:?}");
    assert!(log[1].starts_with("disconnected x 0x2"), "{log:?}");
    assert_eq!(log[2], "connected x 2", "{log:?}");

    *lock(&server.host.decision) = AdmissionDecision::Admit;
    world.assert_serves(&server).await;
    assert_eq!(server.host.count_logged("conflict"), 0);
}

#[tokio::test(start_paused = true)]
async fn a_newcomer_at_the_incumbents_address_is_admitted_immediately() {
    let world = world(LinkConditions::default());
    let server = world.node("server");
    let old = world.node("x");
    old.connect_to(&server).await;

    world.next_port.set(old.address().port());
    let newer = world.node("x");
    lock(&newer.host.introduction).epoch = 2;
    *lock(&server.host.decision) = AdmissionDecision::Incumbent {
        epoch: 1,
        address: address(99),
    };

    let started_at = clock::monotonic();
    newer.connect_to(&server).await;

    let elapsed = started_at.elapsed();
    assert!(elapsed < Duration::from_millis(100), "{elapsed:?}");
}

#[tokio::test(start_paused = true)]
async fn an_incumbent_with_a_new_epoch_is_found_though_its_address_is_unreachable() {
    let world = world(LinkConditions::default());
    let server = world.node("server");
    let old = world.node("x");
    let newer = world.node("x");
    old.connect_to(&server).await;

    lock(&old.host.introduction).epoch = 2;
    lock(&newer.host.introduction).epoch = 3;
    *lock(&server.host.decision) = AdmissionDecision::Incumbent {
        epoch: 2,
        address: address(99),
    };

    let error = newer.dial_error(&server).await;
    assert!(error.contains("live process at 10.0.0.1:2"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_silent_connection_is_closed_and_an_idle_one_stays() {
    let world = world(LinkConditions::default());
    let a = world.node("a");
    let b = world.node("b");
    a.connect_to(&b).await;

    sleep(Duration::from_secs(3_650)).await; // the next keep-alive is sent in 50 s
    assert_eq!(
        (a.connection_count(), b.connection_count()),
        (1, 1),
        "keep-alives hold an idle connection open"
    );

    world.network.set_group(a.address(), ISOLATED_GROUP);
    sleep(Duration::from_secs(40)).await;
    assert_eq!(
        (a.connection_count(), b.connection_count()),
        (1, 1),
        "nothing was sent, so the partition goes unnoticed"
    );

    for (from, to) in [(&a, "b"), (&b, "a")] {
        assert!(from.transport.send(&id(to), Bytes::from_static(b"x")));
    }
    sleep(Duration::from_secs(40)).await;
    assert_eq!(
        a.host.count_logged("no answer for 25 s") + b.host.count_logged("no answer for 25 s"),
        2
    );

    a.transport.dial(&id("b"), b.address());
    until_logged(&a, "dial-failed b 10.0.0.1:2 did not answer", 1).await;

    world.network.set_group(a.address(), MAIN_GROUP);
    a.transport.dial(&id("b"), b.address());
    until(|| a.host.count_logged("connected b 1") == 2).await;
}

#[tokio::test(start_paused = true)]
async fn the_least_recently_used_connection_is_evicted() {
    let world = world(LinkConditions::default());
    let mut small_config = config("server", "edge");
    small_config.max_connections = 2;
    let identity = world.authority.issue(&id("server")).unwrap();
    let server = world.node_as(introduction("server", 1), small_config, &identity);
    let [a, b, c] = ["a", "b", "c"].map(|name| world.node(name));

    a.connect_to(&server).await;
    b.connect_to(&server).await;

    assert!(server.transport.send(&id("a"), Bytes::from_static(b"used")));
    c.connect_to(&server).await;

    until(|| b.host.count_logged("disconnected server 0x25") == 1).await;
    until(|| server.host.count_logged("disconnected b 0x25") == 1).await;
    assert_eq!(server.connection_count(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_connects_over_and_over_holds_six_connections_at_most() {
    let world = world(LinkConditions::default());
    let server = world.node("server");
    let greedy = world.node("greedy");

    let mut max_connections = 0;
    for dials in 1..=8 {
        greedy.transport.reconnect(&id("server"), server.address());
        until(|| {
            max_connections = max_connections.max(server.connection_count());
            server.transport.counters().accepted == dials
        })
        .await;
    }
    assert_eq!(max_connections, 6, "the current one, and five that linger");

    assert!(greedy.send_to(&server, b"x"));
    until(|| lock(&server.host.messages).len() == 1).await;
    assert_eq!(
        *lock(&server.host.log),
        ["connected greedy 1"],
        "the peer was never reported as disconnected"
    );
}

#[tokio::test(start_paused = true)]
async fn a_reload_disconnects_peers_that_are_no_longer_trusted() {
    let world = world(LinkConditions::default());
    let a = world.node("a");
    let b = world.node("b");
    a.connect_to(&b).await;

    let renewed = world.authority.issue(&id("a")).unwrap();
    assert_eq!(reload(&a.transport, &renewed), 0);

    let other_authority = Authority::generate("edge").unwrap();
    let untrusted = other_authority.issue(&id("a")).unwrap();
    assert_eq!(reload(&a.transport, &untrusted), 1);
    until_logged(&a, "disconnected b 0x12", 1).await;
    until_logged(&b, "disconnected a 0x12", 1).await;
    assert!(a.transport.dial_seed(b.address()).await.is_err());

    let identity = other_authority.issue(&id("c")).unwrap();
    let c = world.node_as(introduction("c", 1), config("c", "edge"), &identity);
    c.connect_to(&a).await;
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_reconnects_in_the_same_epoch_stays_connected() {
    let world = world(LinkConditions::default());
    let a = world.node("a");
    let b = world.node("b");
    a.connect_to(&b).await;

    world.network.set_group(a.address(), ISOLATED_GROUP);
    a.transport
        .close(&id("b"), CloseCode::RATE_LIMITED, "unheard");
    sleep(Duration::from_secs(5)).await;

    world.network.set_group(a.address(), MAIN_GROUP);
    a.connect_to(&b).await;
    assert!(b.transport.send(&id("a"), Bytes::from_static(b"x")));
    until(|| lock(&a.host.messages).len() == 1).await;

    sleep(Duration::from_secs(60)).await;
    assert_eq!((a.connection_count(), b.connection_count()), (1, 1));
    assert_eq!(*lock(&b.host.log), ["connected a 1"]);
}

#[tokio::test(start_paused = true)]
async fn a_seed_that_is_connected_is_not_connected_twice() {
    let world = world(LinkConditions::default());
    let a = world.node("a");
    let b = world.node("b");

    for _ in 0..3 {
        assert_eq!(a.connect_to(&b).await, id("b"));
        assert_eq!(b.connect_to(&a).await, id("a"));
    }

    sleep(Duration::from_secs(6)).await;
    assert_eq!((a.connection_count(), b.connection_count()), (1, 1));
    assert_eq!((lock(&a.host.log).len(), lock(&b.host.log).len()), (1, 1));
    assert_eq!(b.transport.counters().duplicates, 0);
    assert!(b.transport.counters().refused.is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_handshake_is_soon_forgotten() {
    let world = world(LinkConditions::default());
    let server = world.node("server");
    let client = world.node("client");

    for timeout_ms in 0..6 {
        for _ in 0..10 {
            let shared = &client.transport.shared;
            let endpoint = shared.endpoint().unwrap();
            let config = shared.sessions.configs().client.clone();
            let connecting = endpoint
                .connect_with(config, server.address(), "phalanx.cluster")
                .unwrap();
            let _ = timeout(Duration::from_millis(timeout_ms), connecting).await;
        }

        // Long before the idle timeout.
        sleep(Duration::from_secs(8)).await;
        let endpoint = server.transport.shared.endpoint().unwrap();
        assert_eq!(endpoint.open_connections(), 0, "after {timeout_ms} ms");
    }

    world.assert_serves(&server).await;
}

#[tokio::test(start_paused = true)]
async fn either_side_can_replace_a_silent_connection() {
    for (dialler, other) in [("a", "b"), ("b", "a")] {
        for is_replaced_by_dialler in [true, false] {
            let world = world(LinkConditions::default());
            let first = world.node(dialler);
            let second = world.node(other);
            first.connect_to(&second).await;
            sleep(Duration::from_secs(10)).await;

            let (from, to) = if is_replaced_by_dialler {
                (&first, &second)
            } else {
                (&second, &first)
            };
            let old_conn_id = to.conn_to(from).id;

            from.transport.redial(&to.id(), to.address());
            // The dialler has made the first connection too.
            let earlier_dials = u64::from(is_replaced_by_dialler);
            until(|| from.transport.counters().dials_admitted > earlier_dials).await;
            sleep(Duration::from_secs(10)).await;

            let new_conn_id = to.conn_to(from).id;
            assert_ne!(old_conn_id, new_conn_id, "{dialler} had dialled");
            assert_eq!(
                (first.connection_count(), second.connection_count()),
                (1, 1)
            );

            assert!(from.transport.send(&to.id(), Bytes::from_static(b"x")));
            until(|| lock(&to.host.messages).len() == 1).await;
            assert_eq!(
                (lock(&first.host.log).len(), lock(&second.host.log).len()),
                (1, 1),
                "no disconnect was reported"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_dialler_whose_address_changes_stays_connected() {
    let world = world(LinkConditions::default());
    let a = world.node("a");
    let b = world.node("b");
    a.connect_to(&b).await;

    let endpoint = a.transport.shared.endpoint().unwrap();
    endpoint
        .rebind_abstract(world.network.socket(address(99)))
        .unwrap();

    assert!(a.transport.send(&id("b"), Bytes::from_static(b"x")));
    until(|| lock(&b.host.messages).len() == 1).await;
    until(|| b.transport.connection_info(&id("a")).unwrap().remote == address(99)).await;

    assert!(b.transport.send(&id("a"), Bytes::from_static(b"y")));
    until(|| lock(&a.host.messages).len() == 1).await;
    assert_eq!((lock(&a.host.log).len(), lock(&b.host.log).len()), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn a_restart_with_the_clock_set_back_replaces_the_old_connection() {
    let world = world(LinkConditions::default());
    let identity = world.authority.issue(&id("x")).unwrap();
    let node_with_epoch =
        |epoch| world.node_as(introduction("x", epoch), config("x", "edge"), &identity);
    let server = world.node("server");
    let old = node_with_epoch(5);
    old.connect_to(&server).await;

    world.network.set_group(old.address(), ISOLATED_GROUP);
    old.transport.halt();
    sleep(Duration::from_secs(1)).await;
    assert_eq!(
        server.connection_count(),
        1,
        "the server has not noticed the crash"
    );
    world.network.set_group(old.address(), MAIN_GROUP);

    // From another address, it may be another process.
    let error = node_with_epoch(3).dial_error(&server).await;
    assert!(
        error.contains("x lives on with epoch 5, this is 3 (code 0x13)"),
        "{error}"
    );

    world.next_port.set(old.address().port());
    node_with_epoch(3).connect_to(&server).await;
    until(|| server.host.count_logged("connected x 3") == 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_new_connection_sends_packets_both_ways_to_extend_its_nat_entry_and_then_idles() {
    let world = world(LinkConditions::default());
    let server = world.node("server");
    let dialler = world.node("x");
    dialler.connect_to(&server).await;
    let sent = || packets_sent(&dialler, &server);

    sleep(Duration::from_secs(2)).await;
    let early = sent();

    sleep(Duration::from_secs(8)).await; // well before a NAT drops a new flow
    let established = sent();
    assert!(
        established[0] > early[0] && established[1] > early[1],
        "{early:?} {established:?}"
    );

    sleep(Duration::from_secs(60)).await;
    assert_eq!(sent(), established);
}

/// The packets that each of two nodes has sent to the other.
fn packets_sent(a: &Node, b: &Node) -> [u64; 2] {
    let from_a = a.transport.connection_info(&b.id()).unwrap();
    let from_b = b.transport.connection_info(&a.id()).unwrap();
    [from_a.packets_sent, from_b.packets_sent]
}

#[tokio::test(start_paused = true)]
async fn a_missing_peer_is_found_as_soon_as_it_serves_and_its_absence_is_not_reported() {
    let world = world(LinkConditions::default());
    let dialler = world.node("a");
    let peer = id("x");
    let peer_address = address(2);

    for _ in 0..3 {
        dialler.transport.reconnect(&peer, peer_address);
        dialler.transport.reconnect(&peer, peer_address); // ignored as a duplicate
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    assert_eq!(dialler.transport.counters().dials, 3);

    dialler.transport.reconnect(&peer, peer_address);
    tokio::time::sleep(Duration::from_millis(500)).await;
    let restarted = world.node("x");
    assert_eq!(restarted.address(), peer_address);

    let started_at = clock::monotonic();
    until(|| dialler.host.count_logged("connected x") == 1).await;
    let elapsed = started_at.elapsed();
    assert!(elapsed < Duration::from_millis(400), "{elapsed:?}");
    assert_eq!(dialler.host.count_logged("dial-failed"), 0);
}

#[tokio::test(start_paused = true)]
async fn a_stopping_peer_is_dialled_until_the_next_process_serves() {
    let world = world(LinkConditions::default());
    let dialler = world.node("a");
    let old = world.node("x");
    *lock(&old.host.decision) = AdmissionDecision::Refuse(CloseCode::LEFT, "it stops".into());

    dialler.transport.reconnect(&old.id(), old.address());
    tokio::time::sleep(Duration::from_millis(300)).await;

    *lock(&old.host.decision) = AdmissionDecision::Admit;
    until(|| dialler.host.count_logged("connected x") == 1).await;
    assert_eq!(dialler.host.count_logged("dial-failed"), 0);

    // Any other refusal is reported immediately.
    let other = world.node("y");
    dialler.transport.reconnect(&id("z"), other.address());
    until(|| dialler.host.count_logged("dial-failed z") == 1).await;
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn two_nodes_that_dial_simultaneously_end_with_one_connection() {
        for round in 0..50 {
            // The rounds combine each latency with each gap between the two dials.
            let latency_count = 7;
            let latency = Duration::from_millis(round % latency_count);
            let dial_gap = Duration::from_millis(round / latency_count);
            let world = world(LinkConditions {
                latency,
                jitter: latency / 2,
                ..LinkConditions::default()
            });
            let a = world.node("a");
            let b = world.node("b");

            a.transport.dial(&id("b"), b.address());
            sleep(dial_gap).await;
            b.transport.dial(&id("a"), a.address());
            until(|| {
                a.host.count_logged("connected b") == 1 && b.host.count_logged("connected a") == 1
            })
            .await;

            for _ in 0..50 {
                assert!(a.transport.send(&id("b"), Bytes::from_static(b"x")));
                assert!(b.transport.send(&id("a"), Bytes::from_static(b"x")));
                sleep(Duration::from_millis(20)).await;
            }

            sleep(Duration::from_secs(6)).await;
            assert_eq!(
                (a.connection_count(), b.connection_count()),
                (1, 1),
                "round {round}"
            );
            assert_eq!(
                (lock(&a.host.log).len(), lock(&b.host.log).len()),
                (1, 1),
                "{:?} {:?}",
                a.host.log,
                b.host.log
            );
            assert_eq!(
                (lock(&a.host.messages).len(), lock(&b.host.messages).len()),
                (50, 50),
                "round {round}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_ack_from_before_an_outage_does_not_silence_a_full_window() {
    let world = world(LinkConditions::default());
    let sender = world.node("sender");
    let receiver = world.node("receiver");
    sender.connect_to(&receiver).await;
    tokio::time::sleep(Duration::from_secs(21)).await;

    sender.send_to(&receiver, b"its ack is lost");
    tokio::time::sleep(Duration::from_millis(10)).await;

    world.network.set_group(receiver.address(), ISOLATED_GROUP);
    for _ in 0..50 {
        sender.transport.send(&receiver.id(), vec![0; 1_000].into());
    }
    tokio::time::sleep(Duration::from_secs(10)).await;

    world.network.set_group(receiver.address(), MAIN_GROUP);
    receiver.send_to(&sender, b"it carries that ack");

    for _ in 0..5 {
        tokio::time::sleep(Duration::from_millis(100)).await;
        sender.send_to(&receiver, b"ping");
    }

    assert!(receiver.transport.counters().datagrams_received > 1);
}
