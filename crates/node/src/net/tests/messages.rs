//! Datagrams, large messages and exchanges between connected peers.

use super::*;

const OVERSIZED_FRAME_LEN: usize = phalanx_proto::wire::limits::FRAME_LEN_MAX + 1;

/// The number of times that a node's host has received `expected`, on any stream.
fn count_events(node: &Node, expected: &StreamEvent) -> usize {
    let events = lock(&node.host.events);
    events.iter().filter(|(_, event)| event == expected).count()
}

#[tokio::test(start_paused = true)]
async fn messages_pass_both_ways_and_large_ones_too() {
    let world = world(LinkConditions::default());
    let a = world.node("a");
    let b = world.node("b");

    a.transport.dial(&id("b"), b.address());
    assert!(a.transport.send(&id("b"), Bytes::from_static(b"waits")));
    until_logged(&b, "connected a", 1).await;
    until_logged(&a, "connected b", 1).await;

    assert!(b.transport.send(&id("a"), Bytes::from(vec![1; 1_000])));
    assert!(b.transport.send(&id("a"), Bytes::from(vec![2; 900_000])));

    let oversized = Bytes::from(vec![2; OVERSIZED_FRAME_LEN]);
    assert!(!b.transport.send(&id("a"), oversized));
    assert!(!b.transport.send(&id("nobody"), Bytes::new()));

    until(|| lock(&a.host.messages).len() == 2 && lock(&b.host.messages).len() == 1).await;
    assert_eq!(b.transport.counters().datagrams_sent, 1);
    assert_eq!(b.transport.counters().stream_messages_sent, 1);
    assert_eq!(b.transport.counters().messages_dropped, 2);
    assert!(a.transport.connection_info(&id("b")).unwrap().dialled);
}

#[tokio::test(start_paused = true)]
async fn a_flood_is_sent_or_counted_as_dropped() {
    let world = world(LinkConditions::default());
    let a = world.node("a");
    let b = world.node("b");
    a.connect_to(&b).await;

    let mut sent = 0;
    for _ in 0..5_000 {
        if a.transport.send(&id("b"), Bytes::from(vec![0; 1_000])) {
            sent += 1;
        }
    }

    assert!(sent < 5_000 && sent > 60, "{sent}");
    assert_eq!(a.transport.counters().messages_dropped, 5_000 - sent as u64);
    until(|| lock(&b.host.messages).len() == sent).await;
}

#[tokio::test(start_paused = true)]
async fn exchanges_run_both_ways_to_their_end() {
    let world = world(LinkConditions {
        loss: 0.05,
        duplication: 0.05,
        ..LinkConditions::default()
    });
    let a = world.node("a");
    let b = world.node("b");
    a.connect_to(&b).await;

    let local_stream = opened_stream(0);
    let remote_stream = accepted_stream(0);
    a.transport.open_stream(&id("b"), local_stream);
    for index in 0..5 {
        a.transport
            .send_frame(local_stream, Bytes::from(vec![index; 100_000]));
    }
    a.transport.finish(local_stream);
    until(|| lock(&b.host.events).contains(&(remote_stream, StreamEvent::Finished))).await;

    b.transport
        .send_frame(remote_stream, Bytes::from_static(b"answer"));
    b.transport.finish(remote_stream);
    until(|| lock(&a.host.events).contains(&(local_stream, StreamEvent::Finished))).await;

    let events = lock(&b.host.events).clone();
    assert_eq!(events[0], (remote_stream, StreamEvent::Opened));
    for index in 0..5 {
        let frame = StreamEvent::Frame(Bytes::from(vec![index; 100_000]));
        assert_eq!(events[1 + usize::from(index)], (remote_stream, frame));
    }

    assert_eq!(count_events(&a, &StreamEvent::Sent), 5);
    assert!(world.network.lost() > 0);

    sleep(Duration::from_secs(60)).await;
    assert!(!lock(&a.host.events).contains(&(local_stream, StreamEvent::Lost)));
}

#[tokio::test(start_paused = true)]
async fn a_failed_stream_is_reported_as_lost_once() {
    let world = world(LinkConditions::default());
    let a = world.node("a");
    let b = world.node("b");

    a.transport.open_stream(&id("b"), opened_stream(0));
    until(|| *lock(&a.host.events) == [(opened_stream(0), StreamEvent::Lost)]).await;

    a.connect_to(&b).await;
    a.transport.open_stream(&id("b"), opened_stream(1));
    until(|| !lock(&b.host.events).is_empty()).await;
    a.transport.reset(opened_stream(1));
    until(|| lock(&b.host.events).contains(&(accepted_stream(0), StreamEvent::Lost))).await;

    a.transport.open_stream(&id("b"), opened_stream(2));
    until(|| lock(&b.host.events).contains(&(accepted_stream(1), StreamEvent::Opened))).await;
    b.transport.close(&id("a"), CloseCode::LEFT, "bye");
    until(|| lock(&a.host.events).contains(&(opened_stream(2), StreamEvent::Lost))).await;
    until(|| a.host.count_logged("disconnected b 0x1 bye") == 1).await;

    assert_eq!(
        lock(&a.host.events).len(),
        2,
        "a local reset is not reported"
    );
}

#[tokio::test(start_paused = true)]
async fn slow_and_oversized_frames_are_refused() {
    let world = world(LinkConditions::default());
    let a = world.node("a");
    let b = world.node("b");
    a.connect_to(&b).await;
    let conn = a.conn_to(&b);

    let (mut send, mut recv) = conn.connection.open_bi().await.unwrap();
    // An exchange whose first frame stops in the middle of its header.
    send.write_all(b"\x02\0\0").await.unwrap();
    let stopped = timeout(Duration::from_secs(3), send.stopped()).await;
    let stopped = stopped.unwrap().unwrap();
    assert_eq!(stopped, Some(close::varint(CloseCode::TOO_SLOW)));
    assert!(recv.read(&mut [0]).await.is_err());
    assert!(b.connection_count() == 1, "only the stream is lost");

    let (mut send, _recv) = conn.connection.open_bi().await.unwrap();
    // An exchange whose first header announces `OVERSIZED_FRAME_LEN` bytes.
    send.write_all(b"\x02\0\x10\0\x01").await.unwrap();
    until_logged(&a, "disconnected b 0x22 a frame of 1048577 bytes", 1).await;
}

#[tokio::test(start_paused = true)]
async fn an_unknown_kind_costs_only_its_stream() {
    let world = world(LinkConditions::default());
    let a = world.node("a");
    let b = world.node("b");
    a.connect_to(&b).await;
    let conn = a.conn_to(&b);

    for _ in 0..30 {
        let (mut send, _recv) = conn.connection.open_bi().await.unwrap();
        let unknown_kind = 99;
        send.write_all(&[unknown_kind]).await.unwrap();
        send.stopped().await.unwrap();
    }

    assert_eq!(b.transport.counters().streams_refused, 30);
    assert_eq!(a.connection_count(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_ninth_stream_waits() {
    let world = world(LinkConditions::default());
    let a = world.node("a");
    let b = world.node("b");
    a.connect_to(&b).await;

    for index in 0..20 {
        a.transport.open_stream(&id("b"), opened_stream(index));
    }

    let opened = || count_events(&b, &StreamEvent::Opened);
    // The stream credit of the hello is only returned together with that of later streams.
    until(|| opened() >= 7).await;
    sleep(Duration::from_secs(5)).await;
    assert!(opened() <= 8);

    for index in 0..20 {
        a.transport.finish(opened_stream(index));
        b.transport.finish(accepted_stream(index));
    }
    until(|| opened() >= 14).await;
}

#[tokio::test(start_paused = true)]
async fn messages_arrive_despite_loss_and_a_small_mtu() {
    let world = world(LinkConditions {
        loss: 0.1,
        duplication: 0.1,
        mtu: 1_300,
        jitter: Duration::from_millis(5),
        ..LinkConditions::default()
    });
    let a = world.node("a");
    let b = world.node("b");
    a.connect_to(&b).await;

    for index in 0..20 {
        let len_above_mtu = 1_400;
        let len = len_above_mtu + usize::from(index) * 1_000;
        assert!(a.transport.send(&id("b"), Bytes::from(vec![index; len])));
    }

    until(|| lock(&b.host.messages).len() == 20).await;
}

#[tokio::test(start_paused = true)]
async fn an_exchange_that_trickles_is_reset() {
    let world = world(LinkConditions::default());
    let a = world.node("a");
    let b = world.node("server");
    a.connect_to(&b).await;
    let conn = a.conn_to(&b);
    let (mut send, _recv) = conn.connection.open_bi().await.unwrap();
    send.write_all(&[frame::EXCHANGE]).await.unwrap();

    let started_at = clock::monotonic();
    // Each frame is complete and in time, but together they stay far below the lowest rate.
    while send.write_all(b"\0\0\0\x01x").await.is_ok() {
        sleep(Duration::from_secs(5)).await;
        assert!(
            started_at.elapsed() < Duration::from_secs(120),
            "the exchange was never reset"
        );
    }

    assert!(started_at.elapsed() >= phalanx_proto::wire::limits::EXCHANGE_RATE_CHECK_DELAY);
    assert_eq!(
        send.stopped().await.unwrap(),
        Some(close::varint(CloseCode::TOO_SLOW))
    );
    assert_eq!(b.transport.counters().streams_too_slow, 1);
    assert_eq!(b.connection_count(), 1);
    world.assert_serves(&b).await;
}

#[tokio::test(start_paused = true)]
async fn a_frame_may_take_minutes_while_its_bytes_arrive_but_may_not_trickle() {
    // Each case has the stream's kind, the sender's bytes per second, and whether the frame must
    // arrive.
    let cases = [
        (frame::MESSAGES, 2_000, true),
        (frame::EXCHANGE, 2_000, true),
        (frame::MESSAGES, 50, false),
        (frame::EXCHANGE, 500, false),
    ];

    for (kind, bytes_per_second, must_arrive) in cases {
        let world = world(LinkConditions::default());
        let a = world.node("a");
        let b = world.node("b");
        a.connect_to(&b).await;
        let conn = a.conn_to(&b);
        let (mut send, _recv) = conn.connection.open_bi().await.unwrap();

        let frame_len: u32 = 200_000; // takes 100 s at the highest rate
        let header = [&[kind][..], &frame_len.to_be_bytes()].concat();
        send.write_all(&header).await.unwrap();
        for _ in 0..100 {
            let _ = send.write_all(&vec![0; bytes_per_second]).await;
            sleep(Duration::from_secs(1)).await;
        }

        let counters = b.transport.counters();
        let received = counters.frames_received + counters.stream_messages_received;
        let (expected_received, expected_too_slow) = if must_arrive { (1, 0) } else { (0, 1) };
        assert_eq!(received, expected_received, "{kind}, {bytes_per_second}");
        assert_eq!(
            counters.streams_too_slow, expected_too_slow,
            "{kind}, {bytes_per_second}"
        );

        let is_reported = lock(&b.host.events)
            .iter()
            .any(|(_, event)| matches!(event, StreamEvent::Receiving(_)));
        assert_eq!(is_reported, kind == frame::EXCHANGE);
    }
}

#[tokio::test(start_paused = true)]
async fn a_finished_exchange_reports_its_progress_and_ends_when_the_peer_resets_it() {
    let world = world(LinkConditions {
        latency: Duration::from_millis(150),
        loss: 0.08,
        ..LinkConditions::default()
    });
    let a = world.node("a");
    let b = world.node("b");
    // A handshake may time out on this lossy path.
    while a.transport.dial_seed(b.address()).await.is_err() {}

    let local_stream = opened_stream(0);
    let remote_stream = accepted_stream(0);
    a.transport.open_stream(&id("b"), local_stream);
    let frame = Bytes::from(vec![0; 1_000_000]);
    a.transport.send_frame(local_stream, frame.clone());
    a.transport.finish(local_stream);

    until(|| !lock(&b.host.events).is_empty()).await;
    b.transport.finish(remote_stream);
    sleep(Duration::from_secs(12)).await;
    assert!(lock(&a.host.events).contains(&(local_stream, StreamEvent::Sending)));

    // Without the reset, the whole frame would be sent in this time.
    b.transport.reset(remote_stream);
    sleep(Duration::from_secs(100)).await;
    let sent = a.transport.connection_info(&id("b")).unwrap().bytes_sent;
    assert!(sent < frame.len() as u64, "{sent} bytes");
}

#[tokio::test(start_paused = true)]
async fn a_peer_over_its_datagram_budget_is_paused_closed_and_banned() {
    let world = world(LinkConditions::default());
    let a = world.node("a");
    let b = world.node("server");
    a.connect_to(&b).await;
    let conn = a.conn_to(&b);

    while conn.connection.close_reason().is_none() {
        for _ in 0..200 {
            let _ = conn.connection.send_datagram(Bytes::from_static(b"x"));
        }
        sleep(Duration::from_millis(10)).await;
    }
    let expected = "disconnected server 0x23 over 5000 datagrams a second";
    until(|| a.host.count_logged(expected) == 1).await;

    let counters = b.transport.counters();
    assert!(
        counters.reads_paused > 0 && counters.datagrams_received >= 10_000,
        "{counters:?}"
    );
    assert_eq!(counters.records_paused, 0);
    assert_eq!(counters.closed["rate-limited"], 1);

    let error = a.dial_error(&b).await;
    assert!(
        error.contains("it may come back in") && error.contains("0x23"),
        "{error}"
    );

    // The server does not dial a banned peer either.
    b.transport.dial(&id("a"), a.address());
    until(|| b.host.count_logged("dial-failed a") == 1).await;

    sleep(Duration::from_secs(1)).await;
    a.connect_to(&b).await;
    world.assert_serves(&b).await;
}

#[tokio::test(start_paused = true)]
async fn a_burst_that_the_peer_would_not_read_goes_on_the_stream() {
    let world = world(LinkConditions::default());
    let a = world.node("a");
    let b = world.node("b");
    a.connect_to(&b).await;

    let mut sent = 0;
    for round in 0..400 {
        for _ in 0..100 {
            if a.send_to(&b, b"x") {
                sent += 1;
            }
        }

        let delay_ms = if round < 300 { 10 } else { 100 };
        sleep(Duration::from_millis(delay_ms)).await;
    }

    until(|| lock(&b.host.messages).len() == sent).await;
    assert!(a.transport.counters().datagrams_held_back > 0);
    assert_eq!(
        (b.transport.counters().reads_paused, a.connection_count()),
        (0, 1)
    );
    #[cfg(feature = "metrics")]
    {
        let [(_, _, message_peak), _] = a.transport.queues();
        assert!(
            message_peak > 1,
            "the queue's peak is still reported after the burst"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_peer_over_its_record_budget_is_only_paused() {
    let world = world(LinkConditions::default());
    let a = world.node("a");
    let b = world.node("b");
    b.host.records.store(100_000, Relaxed);
    a.connect_to(&b).await;

    for _ in 0..400 {
        // Too large for a datagram.
        assert!(a.transport.send(&id("b"), Bytes::from(vec![0; 2_000])));
        sleep(Duration::from_millis(50)).await;
    }

    let received = lock(&b.host.messages).len();
    assert!((30..=45).contains(&received), "{received} in 20 s");
    let counters = b.transport.counters();
    assert_eq!(counters.reads_paused, 0, "{counters:?}");
    assert!(counters.records_paused > 0, "{counters:?}");
    assert_eq!(
        (a.connection_count(), b.connection_count()),
        (1, 1),
        "the connection stays open"
    );
}

#[tokio::test(start_paused = true)]
async fn reconnecting_does_not_refill_a_budget() {
    let world = world(LinkConditions::default());
    let a = world.node("a");
    let b = world.node("b");
    b.host.records.store(150_000, Relaxed);
    let received = || lock(&b.host.messages).len();

    let messages_per_connection = 2;
    for earlier_connections in 0..2 {
        a.connect_to(&b).await;
        for _ in 0..messages_per_connection {
            assert!(a.transport.send(&id("b"), Bytes::from_static(b"x")));
        }

        let received_earlier = messages_per_connection * earlier_connections;
        until(|| received() > received_earlier).await;
        sleep(Duration::from_millis(100)).await;
        assert_eq!(
            received(),
            messages_per_connection + earlier_connections,
            "the second connection is paused after its first message"
        );

        a.transport.close(&id("b"), CloseCode::UNSPECIFIED, "again");
        until(|| a.connection_count() + b.connection_count() == 0).await;
    }

    let counters = b.transport.counters();
    assert!(
        counters.reads_paused == 0 && counters.records_paused > 0,
        "{counters:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn messages_that_wait_when_their_connection_ends_are_counted_as_dropped() {
    let world = world(LinkConditions::default());
    let a = world.node("a");
    let b = world.node("b");
    a.connect_to(&b).await;
    world.network.set_group(b.address(), ISOLATED_GROUP);

    let mut accepted = 0;
    while a.transport.send(&id("b"), Bytes::from(vec![0; 100_000])) {
        accepted += 1;
        sleep(Duration::from_millis(1)).await;
    }
    let waiting = accepted - a.transport.counters().stream_messages_sent;
    assert!(waiting > 1, "one is being written");

    a.transport.close(&id("b"), CloseCode::UNSPECIFIED, "test");
    until(|| a.transport.counters().messages_dropped > 1).await;
    // The loop's last message was dropped too.
    assert_eq!(a.transport.counters().messages_dropped, waiting + 1);
}

mod slow {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_message_stream_may_be_silent_for_days() {
        let world = world(LinkConditions::default());
        let a = world.node("a");
        let b = world.node("b");
        a.connect_to(&b).await;

        for messages in 1..=2 {
            assert!(a.transport.send(&id("b"), Bytes::from(vec![0; 2_000])));
            until(|| lock(&b.host.messages).len() == messages).await;
            let more_than_a_day = Duration::from_hours(25);
            sleep(more_than_a_day).await;
        }
        assert_eq!(*lock(&b.host.log), ["connected a 1"]);
    }
}
