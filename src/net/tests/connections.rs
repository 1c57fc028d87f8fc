//! Duplicate connections, eviction, and the ways in which a connection ends.

use super::*;

#[tokio::test(start_paused = true)]
async fn a_live_incumbent_stays() {
    let world = world(Weather::default());
    let (server, old) = (world.node("server"), world.node("x"));
    old.connect_to(&server).await;

    let newer = world.node("x");
    lock(&newer.host.introduction).epoch = 2;
    let incumbent = Judgement::Incumbent {
        epoch: 1,
        address: old.address(),
    };
    *lock(&server.host.judgement) = incumbent;

    let error = newer.dial_error(&server).await;
    assert!(
        error.contains("x is in use by a live process at 10.0.0.1:2") && error.contains("0x13"),
        "{error}"
    );
    assert_eq!(server.host.said("conflict x"), 1);

    // Without a connection to it, its address is probed.
    server
        .transport
        .close(&id("x"), CloseCode::RATE_LIMITED, "test");
    until(|| server.host.said("disconnected x") == 1).await;
    let error = newer.dial_error(&server).await;
    assert!(error.contains("live process at 10.0.0.1:2"), "{error}");
    assert_eq!(
        old.host.said("connected"),
        2,
        "connected, disconnected; asking is neither"
    );

    *lock(&server.host.judgement) = Judgement::Admit;
    world.serves(&server).await;
}

#[tokio::test(start_paused = true)]
async fn a_dead_incumbent_gives_way() {
    let world = world(Weather::default());
    let (server, old) = (world.node("server"), world.node("x"));
    old.connect_to(&server).await;
    world.network.group(old.address(), 9);

    let newer = world.node("x");
    lock(&newer.host.introduction).epoch = 2;
    *lock(&server.host.judgement) = Judgement::Incumbent {
        epoch: 1,
        address: old.address(),
    };

    newer.connect_to(&server).await;

    let log = lock(&server.host.log).clone();
    assert_eq!(log[0], "connected x 1", "{log:?}");
    assert!(log[1].starts_with("disconnected x 0x2"), "{log:?}");
    assert_eq!(log[2], "connected x 2", "{log:?}");

    *lock(&server.host.judgement) = Judgement::Admit;
    world.serves(&server).await;
    assert_eq!(server.host.said("conflict"), 0);
}

#[tokio::test(start_paused = true)]
async fn a_newcomer_at_the_incumbents_address_is_admitted_at_once() {
    let world = world(Weather::default());
    let (server, old) = (world.node("server"), world.node("x"));
    old.connect_to(&server).await;

    world.next.set(old.address().port());
    let newer = world.node("x");
    lock(&newer.host.introduction).epoch = 2;
    *lock(&server.host.judgement) = Judgement::Incumbent {
        epoch: 1,
        address: address(99),
    };

    let started_at = clock::monotonic();
    newer.connect_to(&server).await;

    let elapsed = started_at.elapsed();
    assert!(elapsed < Duration::from_millis(100), "{elapsed:?}");
}

#[tokio::test(start_paused = true)]
async fn an_incumbent_that_has_begun_another_epoch_is_found_though_its_address_leads_nowhere() {
    let world = world(Weather::default());
    let (server, old, newer) = (world.node("server"), world.node("x"), world.node("x"));
    old.connect_to(&server).await;

    lock(&old.host.introduction).epoch = 2;
    lock(&newer.host.introduction).epoch = 3;
    *lock(&server.host.judgement) = Judgement::Incumbent {
        epoch: 2,
        address: address(99),
    };

    let error = newer.dial_error(&server).await;
    assert!(error.contains("live process at 10.0.0.1:2"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_silent_connection_is_closed_and_an_idle_one_stays() {
    let world = world(Weather::default());
    let (a, b) = (world.node("a"), world.node("b"));
    a.connect_to(&b).await;

    sleep(Duration::from_secs(3_650)).await; // the next keep-alive is sent in 50 s
    assert_eq!((a.admitted(), b.admitted()), (1, 1), "keep-alive keeps it");

    world.network.group(a.address(), 1);
    sleep(Duration::from_secs(40)).await;
    assert_eq!(
        (a.admitted(), b.admitted()),
        (1, 1),
        "nobody has asked anything"
    );

    for (from, to) in [(&a, "b"), (&b, "a")] {
        assert!(from.transport.send(&id(to), Bytes::from_static(b"x")));
    }
    sleep(Duration::from_secs(40)).await;
    assert_eq!(
        a.host.said("no answer for 25 s") + b.host.said("no answer for 25 s"),
        2
    );

    a.transport.dial(&id("b"), b.address());
    until(|| a.host.said("dial-failed b 10.0.0.1:2 did not answer") == 1).await;

    world.network.group(a.address(), 0);
    a.transport.dial(&id("b"), b.address());
    until(|| a.host.said("connected b 1") == 2).await;
}

#[tokio::test(start_paused = true)]
async fn the_least_recently_used_connection_goes() {
    let world = world(Weather::default());
    let mut small_config = config("server", "edge");
    small_config.max_connections = 2;
    let identity = world.authority.issue(&id("server")).unwrap();
    let server = world.node_as(introduction("server", 1), small_config, &identity);
    let peers = ["a", "b", "c"].map(|name| world.node(name));

    for peer in &peers[..2] {
        peer.connect_to(&server).await;
    }

    assert!(server.transport.send(&id("a"), Bytes::from_static(b"used")));
    peers[2].connect_to(&server).await;

    until(|| peers[1].host.said("disconnected server 0x25") == 1).await;
    until(|| server.host.said("disconnected b 0x25") == 1).await;
    assert_eq!(server.admitted(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_connects_over_and_over_holds_two_connections_at_most() {
    let world = world(Weather::default());
    let (server, greedy) = (world.node("server"), world.node("greedy"));

    let mut max_connections = 0;
    for dials in 1..=8 {
        greedy
            .transport
            .dial_missing(&id("server"), server.address());
        until(|| {
            max_connections = max_connections.max(server.admitted());
            server.transport.counters().accepted == dials
        })
        .await;
    }
    assert_eq!(max_connections, 2);

    assert!(greedy.send_to(&server, b"x"));
    until(|| lock(&server.host.messages).len() == 1).await;
    assert_eq!(
        *lock(&server.host.log),
        ["connected greedy 1"],
        "it was there all the time"
    );
}

#[tokio::test(start_paused = true)]
async fn a_reload_closes_whom_it_no_longer_trusts() {
    let world = world(Weather::default());
    let (a, b) = (world.node("a"), world.node("b"));
    a.connect_to(&b).await;

    let renewed = world.authority.issue(&id("a")).unwrap();
    assert_eq!(reload(&a.transport, &renewed), 0);

    let other_authority = Authority::generate("edge").unwrap();
    let untrusted = other_authority.issue(&id("a")).unwrap();
    assert_eq!(reload(&a.transport, &untrusted), 1);
    until(|| a.host.said("disconnected b 0x12") == 1 && b.host.said("disconnected a 0x12") == 1)
        .await;
    assert!(a.transport.dial_seed(b.address()).await.is_err());

    let identity = other_authority.issue(&id("c")).unwrap();
    let c = world.node_as(introduction("c", 1), config("c", "edge"), &identity);
    c.connect_to(&a).await;
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_reconnects_in_the_same_epoch_stays_connected() {
    let world = world(Weather::default());
    let (a, b) = (world.node("a"), world.node("b"));
    a.connect_to(&b).await;

    world.network.group(a.address(), 1);
    a.transport
        .close(&id("b"), CloseCode::RATE_LIMITED, "unheard");
    sleep(Duration::from_secs(5)).await;

    world.network.group(a.address(), 0);
    a.connect_to(&b).await;
    assert!(b.transport.send(&id("a"), Bytes::from_static(b"x")));
    until(|| lock(&a.host.messages).len() == 1).await;

    sleep(Duration::from_secs(60)).await;
    assert_eq!((a.admitted(), b.admitted()), (1, 1));
    assert_eq!(*lock(&b.host.log), ["connected a 1"]);
}

#[tokio::test(start_paused = true)]
async fn a_seed_that_is_connected_is_not_connected_twice() {
    let world = world(Weather::default());
    let (a, b) = (world.node("a"), world.node("b"));

    for _ in 0..3 {
        assert_eq!(a.connect_to(&b).await, id("b"));
        assert_eq!(b.connect_to(&a).await, id("a"));
    }

    sleep(Duration::from_secs(6)).await;
    assert_eq!((a.admitted(), b.admitted()), (1, 1));
    assert_eq!((lock(&a.host.log).len(), lock(&b.host.log).len()), (1, 1));
    assert_eq!(b.transport.counters().duplicates, 0);
    assert!(b.transport.counters().refused.is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_abandoned_handshake_is_soon_forgotten() {
    let world = world(Weather::default());
    let (server, client) = (world.node("server"), world.node("client"));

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

        // Long before the idle time-out.
        sleep(Duration::from_secs(8)).await;
        let endpoint = server.transport.shared.endpoint().unwrap();
        assert_eq!(endpoint.open_connections(), 0, "after {timeout_ms} ms");
    }

    world.serves(&server).await;
}

#[tokio::test(start_paused = true)]
async fn either_side_can_replace_a_silent_connection() {
    for (dialler, other) in [("a", "b"), ("b", "a")] {
        for is_replaced_by_dialler in [true, false] {
            let world = world(Weather::default());
            let (first, second) = (world.node(dialler), world.node(other));
            first.connect_to(&second).await;
            sleep(Duration::from_secs(10)).await;

            // The moved node has a new socket; the old one stays silent.
            let (from, to) = if is_replaced_by_dialler {
                (&first, &second)
            } else {
                (&second, &first)
            };
            let before = to.conn_to(from).id;

            from.transport.redial(&to.id(), to.address());
            let earlier_dials = u64::from(is_replaced_by_dialler);
            until(|| from.transport.counters().dials_admitted > earlier_dials).await;
            sleep(Duration::from_secs(10)).await;

            let after = to.conn_to(from).id;
            assert_ne!(before, after, "{dialler} had dialled");
            assert_eq!((first.admitted(), second.admitted()), (1, 1));

            assert!(from.transport.send(&to.id(), Bytes::from_static(b"x")));
            until(|| lock(&to.host.messages).len() == 1).await;
            assert_eq!(
                (lock(&first.host.log).len(), lock(&second.host.log).len()),
                (1, 1),
                "none was lost"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_dialler_whose_address_changes_stays_connected() {
    let world = world(Weather::default());
    let (a, b) = (world.node("a"), world.node("b"));
    a.connect_to(&b).await;

    let endpoint = a.transport.shared.endpoint().unwrap();
    endpoint
        .rebind_abstract(world.network.socket(address(99)))
        .unwrap();

    assert!(a.transport.send(&id("b"), Bytes::from_static(b"x")));
    until(|| lock(&b.host.messages).len() == 1).await;
    until(|| b.transport.link(&id("a")).unwrap().remote == address(99)).await;

    assert!(b.transport.send(&id("a"), Bytes::from_static(b"y")));
    until(|| lock(&a.host.messages).len() == 1).await;
    assert_eq!((lock(&a.host.log).len(), lock(&b.host.log).len()), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn a_restart_with_the_clock_set_back_replaces_the_old_connection() {
    let world = world(Weather::default());
    let identity = world.authority.issue(&id("x")).unwrap();
    let node_with_epoch =
        |epoch| world.node_as(introduction("x", epoch), config("x", "edge"), &identity);
    let server = world.node("server");
    let old = node_with_epoch(5);
    old.connect_to(&server).await;

    world.network.group(old.address(), 1);
    old.transport.halt();
    sleep(Duration::from_secs(1)).await;
    assert_eq!(server.admitted(), 1, "it has not noticed");
    world.network.group(old.address(), 0);

    // From another address, it may be another process.
    let error = node_with_epoch(3).dial_error(&server).await;
    assert!(
        error.contains("x lives on with epoch 5, this is 3 (code 0x13)"),
        "{error}"
    );

    world.next.set(old.address().port());
    node_with_epoch(3).connect_to(&server).await;
    until(|| server.host.said("connected x 3") == 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_new_connection_has_packets_both_ways_once_firewalls_count_them_and_then_none_for_long() {
    let world = world(Weather::default());
    let (server, dialler) = (world.node("server"), world.node("x"));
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
    let from_a = a.transport.link(&b.id()).unwrap();
    let from_b = b.transport.link(&a.id()).unwrap();
    [from_a.packets_sent, from_b.packets_sent]
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_is_called_is_found_as_soon_as_it_serves_and_its_absence_is_no_news() {
    let world = world(Weather::default());
    let dialler = world.node("a");
    let peer = id("x");
    let peer_address = address(2);

    for _ in 0..3 {
        dialler.transport.dial_missing(&peer, peer_address);
        dialler.transport.dial_missing(&peer, peer_address); // one is enough
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    assert_eq!(dialler.transport.counters().dials, 3);

    dialler.transport.dial_missing(&peer, peer_address);
    tokio::time::sleep(Duration::from_millis(500)).await;
    let returned = world.node("x");
    assert_eq!(returned.address(), peer_address);

    let started_at = clock::monotonic();
    until(|| dialler.host.said("connected x") == 1).await;
    let elapsed = started_at.elapsed();
    assert!(elapsed < Duration::from_millis(400), "{elapsed:?}");
    assert_eq!(dialler.host.said("dial-failed"), 0);
}

#[tokio::test(start_paused = true)]
async fn a_peer_on_its_way_out_is_called_until_the_next_process_serves() {
    let world = world(Weather::default());
    let (dialler, old) = (world.node("a"), world.node("x"));
    *lock(&old.host.judgement) = Judgement::Refuse(CloseCode::LEFT, "it stops".into());

    dialler.transport.dial_missing(&old.id(), old.address());
    tokio::time::sleep(Duration::from_millis(300)).await;

    *lock(&old.host.judgement) = Judgement::Admit;
    until(|| dialler.host.said("connected x") == 1).await;
    assert_eq!(dialler.host.said("dial-failed"), 0);

    // Any other refusal is reported immediately.
    let other = world.node("y");
    dialler.transport.dial_missing(&id("z"), other.address());
    until(|| dialler.host.said("dial-failed z") == 1).await;
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn two_that_dial_at_once_end_with_one_connection() {
        for round in 0..50 {
            let latency = Duration::from_millis(round % 7);
            let world = world(Weather {
                latency,
                jitter: latency / 2,
                ..Weather::default()
            });
            let (a, b) = (world.node("a"), world.node("b"));

            a.transport.dial(&id("b"), b.address());
            sleep(Duration::from_millis(round / 7)).await;
            b.transport.dial(&id("a"), a.address());
            until(|| a.host.said("connected b") == 1 && b.host.said("connected a") == 1).await;

            for _ in 0..50 {
                assert!(a.transport.send(&id("b"), Bytes::from_static(b"x")));
                assert!(b.transport.send(&id("a"), Bytes::from_static(b"x")));
                sleep(Duration::from_millis(20)).await;
            }

            sleep(Duration::from_secs(6)).await;
            assert_eq!((a.admitted(), b.admitted()), (1, 1), "round {round}");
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
    let world = world(Weather::default());
    let sender = world.node("sender");
    let receiver = world.node("receiver");
    sender.connect_to(&receiver).await;
    tokio::time::sleep(Duration::from_secs(21)).await;

    sender.send_to(&receiver, b"its ack is lost");
    tokio::time::sleep(Duration::from_millis(10)).await;

    world.network.group(receiver.address(), 9);
    for _ in 0..50 {
        sender.transport.send(&receiver.id(), vec![0; 1_000].into());
    }
    tokio::time::sleep(Duration::from_secs(10)).await;

    world.network.group(receiver.address(), 0);
    receiver.send_to(&sender, b"it carries that ack");

    for _ in 0..5 {
        tokio::time::sleep(Duration::from_millis(100)).await;
        sender.send_to(&receiver, b"ping");
    }

    assert!(receiver.transport.counters().datagrams_received > 1);
}
