//! Direct messages between transports: each has its own stream and delays nothing else.

use phalanx_proto::wire::limits::DIRECT_OPEN_MAX;

use super::*;

async fn request(
    from: &Node,
    to: &Node,
    head: &'static str,
    body: Vec<u8>,
) -> Result<Reply, DirectFault> {
    let is_sent = Arc::new(AtomicBool::new(false));
    let message = crate::net::OutgoingDirect::new(Bytes::from_static(head.as_bytes()), body.into());
    let reply = from
        .transport
        .send_direct(to.id(), to.address(), message, is_sent);
    reply.await
}

#[tokio::test(start_paused = true)]
async fn a_message_dials_if_it_must_and_is_answered_once() {
    let world = world(LinkConditions {
        loss: 0.05,
        duplication: 0.1,
        ..LinkConditions::default()
    });
    let a = world.node("a");
    let b = world.node("b");

    let (large, empty) = tokio::join!(
        request(&a, &b, "x", vec![1; 100_000]),
        request(&a, &b, "y", vec![])
    );
    let (_, large_echo) = large.unwrap();
    assert_eq!(large_echo.len(), "x".len() + 100_000);
    assert_eq!(empty, Ok((ANSWERED, Bytes::from_static(b"y"))));
    assert_eq!(b.host.count_logged("direct a x 100000"), 1);
    assert_eq!(b.host.count_logged("direct a"), 2);
    assert_eq!(a.transport.counters().dials, 1);

    let refusal = request(&a, &b, "no", vec![0; 1024 * 1024]).await;
    assert_eq!(refusal, Ok((REFUSED, Bytes::new())));
    assert_eq!(b.transport.counters().directs_refused, 1);
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_peer_is_reported_with_the_reason() {
    let world = world(LinkConditions::default());
    let a = world.node("a");
    let b = world.node("b");
    b.transport.halt();

    let failure = request(&a, &b, "x", vec![]).await.unwrap_err();

    let DirectFault::Unreachable { reason } = &failure else {
        panic!("{failure:?}");
    };
    assert!(reason.contains("did not answer"), "{failure:?}");
}

#[tokio::test(start_paused = true)]
async fn messages_that_nobody_answers_hold_up_no_exchange() {
    let world = world(LinkConditions::default());
    let a = world.node("a");
    let b = world.node("b");
    a.connect_to(&b).await;

    let requests = async {
        let requests = (0..200).map(|_| request(&a, &b, "silence", vec![0; 100_000]));
        futures_util::future::join_all(requests).await
    };
    let exchanges = async {
        until(|| b.host.count_logged("direct a") == DIRECT_OPEN_MAX as usize).await;
        for number in 0..20 {
            let stream = opened_stream(number);
            a.transport.open_stream(&id("b"), stream);
            a.transport
                .send_frame(stream, Bytes::from(vec![0; 500_000]));
            a.transport.finish(stream);

            let remote_stream = accepted_stream(number);
            until(|| lock(&b.host.events).contains(&(remote_stream, StreamEvent::Finished))).await;
            b.transport.finish(remote_stream);
        }
    };

    tokio::select! {
        _ = requests => panic!("the requests must stay unanswered"),
        () = exchanges => {}
    }

    assert_eq!(
        b.host.count_logged("direct a"),
        DIRECT_OPEN_MAX as usize,
        "the other requests wait for a permit"
    );
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_message_frees_its_slot() {
    let world = world(LinkConditions::default());
    let a = world.node("a");
    let b = world.node("b");

    for round in 1..=3 {
        let requests = (0..DIRECT_OPEN_MAX).map(|_| request(&a, &b, "silence", vec![0; 10]));
        let replies = futures_util::future::join_all(requests);
        assert!(timeout(Duration::from_secs(1), replies).await.is_err());
        assert_eq!(
            b.host.count_logged("direct a"),
            round * DIRECT_OPEN_MAX as usize
        );
    }

    let reply = request(&a, &b, "x", vec![]).await;
    assert_eq!(reply, Ok((ANSWERED, Bytes::from_static(b"x"))));
}

#[tokio::test(start_paused = true)]
async fn a_duplicate_connection_closes_after_its_requests_have_finished() {
    let world = world(LinkConditions::default());
    let a = world.node("a");
    let b = world.node("b");

    // Both dial simultaneously, and one of the connections is closed.
    let (reply_to_a, reply_to_b) =
        tokio::join!(request(&a, &b, "x", vec![]), request(&b, &a, "x", vec![]));
    assert!(
        reply_to_a.is_ok() && reply_to_b.is_ok(),
        "{reply_to_a:?} {reply_to_b:?}"
    );

    until(|| a.connection_count() == 1 && b.connection_count() == 1).await;
}
