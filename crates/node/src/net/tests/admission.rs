//! Refusals, their codes and reasons, and that the refusing node keeps serving.

use super::*;
use crate::net::close::CloseCause;

/// Starts a handshake without a hello.
fn start_handshake(bad: &Node, server: &Node) -> quinn::Connecting {
    let shared = &bad.transport.shared;
    let endpoint = shared.endpoint().unwrap();
    let config = shared.sessions.configs().client.clone();
    endpoint
        .connect_with(config, server.address(), tls::SERVER_NAME)
        .unwrap()
}

/// Waits until the server closes a connection, and returns the cause.
async fn wait_for_close(connection: &quinn::Connection) -> Closed {
    let closed = timeout(Duration::from_secs(4), connection.closed()).await;
    Closed::from_quinn(&closed.expect("the server did not close the connection"))
}

/// Completes a handshake and writes `hello` on the first stream. Returns the server's close.
async fn send_raw_hello(bad: &Node, server: &Node, hello: &[u8]) -> Closed {
    let connection = start_handshake(bad, server).await.unwrap();
    let (mut send, _recv) = connection.open_bi().await.unwrap();
    send.write_all(hello).await.unwrap();
    wait_for_close(&connection).await
}

/// Whether TLS refused a certificate for its CA. Two CAs of one name show as a bad signature.
fn is_unknown_ca(error: &Error) -> bool {
    let unknown_ca = 0x130;
    let decrypt_error = 0x133;
    matches!(error, Error::Refused { code, .. } if [unknown_ca, decrypt_error].contains(code))
}

#[tokio::test(start_paused = true)]
async fn a_certificate_of_another_ca_is_refused() {
    let world = world(LinkConditions::default());
    let server = world.node("server");
    let other_authority = Authority::generate("edge").unwrap();
    let untrusted_credentials = other_authority.issue(&id("bad")).unwrap();
    let bad = world.node_as(
        introduction("bad", 1),
        config("bad", "edge"),
        &untrusted_credentials,
    );

    // The side that verifies first refuses: here the dialler, which does not know the server's CA
    // either.
    let error = bad.transport.dial_seed(server.address()).await.unwrap_err();
    assert!(is_unknown_ca(&error), "{error}");

    let error = server.transport.dial_seed(bad.address()).await.unwrap_err();
    assert!(is_unknown_ca(&error), "{error}");

    let refused = server.transport.counters().refused;
    assert!(
        refused.contains_key("unknown_ca") || refused.contains_key("decrypt_error"),
        "{refused:?}"
    );
    world.assert_serves(&server).await;
}

#[tokio::test(start_paused = true)]
async fn a_session_is_resumed_until_a_reload_and_never_for_a_revoked_peer() {
    let world = world(LinkConditions::default());
    let server = world.node("server");
    let identity = world.authority.issue(&id("bad")).unwrap();
    let bad = world.node_as(introduction("bad", 1), config("bad", "edge"), &identity);

    for round in 1..=2 {
        bad.connect_to(&server).await;

        server.transport.release(&bad.id());
        let conn = lock(&server.transport.shared.pool).open(&bad.id());
        assert!(conn.is_some(), "only the dialler releases");
        drop(conn);

        bad.transport.release(&server.id());
        until(|| server.host.count_logged("disconnected") == round).await;
    }
    assert_eq!(server.transport.shared.tls.full_handshakes.load(Relaxed), 1);

    world.authority.revoke(&identity).unwrap();
    let server_identity = world.authority.issue(&server.id()).unwrap();
    let with_crl = server_identity.with_crl_pem(&world.authority.crl_pem());
    reload(&server.transport, &with_crl.unwrap());

    let error = bad.dial_error(&server).await;
    assert!(error.contains("certificate_revoked"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn an_expired_certificate_is_refused() {
    let world = world(LinkConditions::default());
    let server = world.node("server");
    let now = clock::wall_now();
    let validity = Validity {
        not_before: now - Duration::from_secs(7_200),
        not_after: now - Duration::from_secs(60),
    };
    let expired = world.authority.issue_for(&id("bad"), validity).unwrap();
    let bad = world.node_as(introduction("bad", 1), config("bad", "edge"), &expired);

    world
        .assert_refused(&server, &bad, "certificate_expired")
        .await;
    let refused = server.transport.counters().refused;
    assert_eq!(refused["certificate_expired"], 1);
}

#[tokio::test(start_paused = true)]
async fn a_second_cluster_of_the_same_ca_is_refused() {
    let world = world(LinkConditions::default());
    let server = world.node("server");
    let now = clock::wall_now();
    let validity = Validity {
        not_before: now - Duration::from_secs(60),
        not_after: now + Duration::from_hours(1),
    };
    let name = SpiffeName {
        cluster: "core".into(),
        zone: None,
        node: Some(id("bad")),
    };
    let other = world.authority.issue_as(&name, validity).unwrap();
    let bad = world.node_as(introduction("bad", 1), config("bad", "core"), &other);

    // Both certificates pass the handshake, and each side refuses the other's cluster with the same
    // code.
    let expected = "it is of cluster \"edge\", this node of \"core\" (code 0x10)";
    world.assert_refused(&server, &bad, expected).await;
    let refusals = || server.transport.counters().refused;
    until(|| refusals().contains_key("wrong-cluster")).await;

    let error = server.dial_error(&bad).await;
    assert!(
        error.contains("it is of cluster \"core\", this node of \"edge\" (code 0x10)"),
        "{error}"
    );

    assert_eq!(bad.host.count_logged("connected server"), 0);
    world.assert_serves(&server).await;
}

#[tokio::test(start_paused = true)]
async fn a_hello_of_another_cluster_is_refused() {
    let world = world(LinkConditions::default());
    let server = world.node("server");
    let bad = world.node("bad");
    lock(&bad.host.introduction).cluster = "core".into();

    let expected = "said to be of cluster core, the certificate is of edge (code 0x10)";
    world.assert_refused(&server, &bad, expected).await;
}

#[tokio::test(start_paused = true)]
async fn a_hello_of_another_node_is_refused() {
    let world = world(LinkConditions::default());
    let server = world.node("server");
    let bad = world.node("bad");
    lock(&bad.host.introduction).node_id = id("someone");

    let expected = "said to be someone, the certificate is of bad (code 0x11)";
    world.assert_refused(&server, &bad, expected).await;
}

#[tokio::test(start_paused = true)]
async fn a_hello_of_another_zone_than_the_certificate_pins_is_refused() {
    let world = world(LinkConditions::default());
    let server = world.node("server");
    world.authority.pin_zone(&id("bad"), Some("fra")).unwrap();
    let bad = world.node("bad");

    let expected = "bad is said to be in zone none, its certificate is for fra (code 0x11)";
    world.assert_refused(&server, &bad, expected).await;

    lock(&bad.host.introduction).zone = Some("fra".into());
    assert_eq!(bad.connect_to(&server).await, id("server"));
}

/// Versions differ during a rolling upgrade.
#[tokio::test(start_paused = true)]
async fn overlapping_wire_versions_are_admitted_by_either_side() {
    let world = world(LinkConditions::default());
    let old = world.node("old");
    let new = world.node("new");
    lock(&new.host.introduction).versions = (2, 3);

    assert_eq!(new.connect_to(&old).await, id("old"));

    old.transport
        .close(&id("new"), CloseCode::UNSPECIFIED, "test");
    until(|| new.host.count_logged("disconnected old") == 1).await;
    assert_eq!(old.connect_to(&new).await, id("new"));
}

#[tokio::test(start_paused = true)]
async fn a_node_that_offers_wire_version_1_is_refused_with_the_upgrade_step() {
    for versions in [(1, 1), (1, 2)] {
        let world = world(LinkConditions::default());
        let server = world.node("server");
        let old = world.node("old");
        lock(&old.host.introduction).versions = versions;

        let expected = "the release of old is too old; upgrade it to 0.2.0 first";
        world.assert_refused(&server, &old, expected).await;

        // Without a common version the old listener refuses first, and gives its own reason.
        let error = server.dial_error(&old).await;
        assert!(error.contains("to 0.2.0 first"), "{versions:?}: {error}");
        assert_eq!(server.host.count_logged("connected old"), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn versions_without_overlap_are_refused() {
    let world = world(LinkConditions::default());
    let server = world.node("server");
    let bad = world.node("bad");
    lock(&bad.host.introduction).versions = (3, 4);

    let expected = "wire versions 3 to 4 of the one, 2 to 2 of the other";
    world.assert_refused(&server, &bad, expected).await;
}

#[tokio::test(start_paused = true)]
async fn the_reason_of_the_hosts_refusal_reaches_the_dialler() {
    let world = world(LinkConditions::default());
    let server = world.node("server");
    let bad = world.node("bad");
    *lock(&server.host.decision) =
        AdmissionDecision::Refuse(CloseCode::RATE_LIMITED, "not\nnow".into());

    let error = bad.dial_error(&server).await;
    assert!(
        error.contains("not\\nnow (code 0x23)") || error.contains("not\\\\nnow (code 0x23)"),
        "{error}"
    );

    *lock(&server.host.decision) = AdmissionDecision::Admit;
    world.assert_serves(&server).await;
}

#[tokio::test(start_paused = true)]
async fn a_node_does_not_connect_to_itself() {
    let world = world(LinkConditions::default());
    let server = world.node("server");

    assert_eq!(server.connect_to(&server).await, id("server"));

    assert_eq!(server.host.count_logged("connected"), 0);
    assert_eq!(server.host.count_logged("conflict"), 0);
    assert!(server.transport.counters().refused.is_empty());
    world.assert_serves(&server).await;
}

/// No reason text makes a node mistake a peer for itself.
#[tokio::test(start_paused = true)]
async fn a_peers_claim_that_this_node_has_dialled_itself_is_an_ordinary_refusal() {
    let world = world(LinkConditions::default());
    let bad = world.node("bad");
    let node = world.node("node");

    for code in [CloseCode::DUPLICATE_ID, CloseCode::DUPLICATE_CONNECTION] {
        *lock(&bad.host.decision) =
            AdmissionDecision::Refuse(code, "node has dialled itself".into());
        let error = node.transport.dial_seed(bad.address()).await.unwrap_err();
        assert!(
            matches!(error, Error::Refused { code: received, .. } if received == code.0),
            "{error}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn bad_hellos_are_refused() {
    let world = world(LinkConditions::default());
    let server = world.node("server");
    // Each case has a stream's bytes (its kind, a four-byte length and a body) and the refusal.
    let cases = [
        (&b""[..], "no hello within 2 s"),
        (b"\0\xff\xff\xff\xff", "the limit is 32768"),
        (b"\0\0\0\0\x03abc", "a malformed hello"),
        (b"\0\0\0", "hello"),
        (b"\x02\0\0\0\x01x", "the first stream is no hello"),
    ];

    for (hello, expected) in cases {
        let bad = world.node("bad");
        let closed = send_raw_hello(&bad, &server, hello).await;
        assert!(closed.reason.contains(expected), "{closed:?}");
        assert!(closed.by_peer);
    }

    // A valid hello, followed by one more byte.
    let bad = world.node("bad");
    let mut hello = rmp_serde::to_vec(&introduction("bad", 1)).unwrap();
    let extra_byte = 0xc0; // MessagePack's nil
    hello.push(extra_byte);
    let header = u32::try_from(hello.len()).unwrap().to_be_bytes();
    let framed = [&[frame::HELLO][..], &header, &hello].concat();

    let closed = send_raw_hello(&bad, &server, &framed).await;
    assert!(closed.reason.contains("more bytes follow"), "{closed:?}");

    assert_eq!(server.host.count_logged("connected"), 0);
    world.assert_serves(&server).await;
}

#[tokio::test(start_paused = true)]
async fn another_protocol_is_refused() {
    let world = world(LinkConditions::default());
    let server = world.node("server");
    let bad = world.node("bad");

    let foreign_protocol: &[&[u8]] = &[b"h3"];
    let no_protocol: &[&[u8]] = &[];
    let later_version: &[&[u8]] = &[b"phalanx/2"];

    for alpn in [foreign_protocol, no_protocol, later_version] {
        let tls = bad.transport.shared.tls.client(alpn).unwrap();
        let tls = quinn::crypto::rustls::QuicClientConfig::try_from(tls).unwrap();
        let client = quinn::ClientConfig::new(Arc::new(tls));

        let endpoint = bad.transport.shared.endpoint().unwrap();
        let error = endpoint
            .connect_with(client, server.address(), tls::SERVER_NAME)
            .unwrap()
            .await
            .unwrap_err();
        let no_application_protocol = CloseCause::Tls(120);
        assert_eq!(Closed::from_quinn(&error).cause, no_application_protocol);
    }

    let refused = server.transport.counters().refused;
    assert_eq!(refused["no_application_protocol"], 3);
    world.assert_serves(&server).await;
}

#[tokio::test(start_paused = true)]
async fn another_node_than_the_dialled_one_is_refused() {
    let world = world(LinkConditions::default());
    let a = world.node("a");
    let b = world.node("b");

    a.transport.dial(&id("c"), b.address());
    until(|| a.host.count_logged("dial-failed c") == 1).await;
    assert_eq!(
        a.host.count_logged("c was dialled, b answered (code 0x11)"),
        1
    );
    assert_eq!(
        a.host.count_logged("connected") + b.host.count_logged("connected"),
        0
    );
}

#[tokio::test(start_paused = true)]
async fn under_load_an_address_is_validated_first() {
    let world = world(LinkConditions::default());
    let server = world.node("server");
    let shared = &server.transport.shared;
    let all_permits = u32::try_from(limits::UNVALIDATED_MAX).unwrap();
    let occupied_permits = shared
        .unvalidated_permits
        .try_acquire_many(all_permits)
        .unwrap();

    world.assert_serves(&server).await;
    assert!(server.transport.counters().handshakes_retried > 0);

    // Use up the address's budget.
    while lock(&shared.handshake_gate).take(address(1).ip(), clock::monotonic()) {}
    world.assert_serves(&server).await;
    assert!(server.transport.counters().handshakes_ignored > 0);
    drop(occupied_permits);
}

#[tokio::test(start_paused = true)]
async fn only_a_nodes_first_handshake_gives_its_address_the_token_back() {
    let world = world(LinkConditions::default());
    let server = world.node("server");
    let newcomer = world.node("newcomer");

    newcomer.transport.dial(&id("server"), server.address());
    until(|| newcomer.host.count_logged("connected") == 1).await;

    let now = clock::monotonic();
    let mut gate = lock(&server.transport.shared.handshake_gate);
    let address = newcomer.address().ip();
    let mut remaining = 0;
    while gate.take(address, now) {
        remaining += 1;
    }
    assert_eq!(remaining, limits::HANDSHAKES.burst);

    gate.refund_once(&id("newcomer"), address, now);
    assert!(!gate.take(address, now));
}

#[tokio::test(start_paused = true)]
async fn spoofed_handshakes_do_not_use_the_budget_of_their_source_address() {
    let world = world(LinkConditions {
        latency: Duration::from_millis(10),
        ..LinkConditions::default()
    });
    let server = world.node("server");
    let forger = world.node("forger");

    let handshakes: Vec<_> = (0..100)
        .map(|_| start_handshake(&forger, &server))
        .collect();
    sleep(Duration::from_millis(5)).await;
    world.network.set_group(forger.address(), ISOLATED_GROUP); // replies never reach the spoofed sources
    until(|| server.transport.counters().handshakes_seen >= 100).await;

    let mut gate = lock(&server.transport.shared.handshake_gate);
    let attempts = 999; // far more than the burst
    let mut remaining = 0;
    for _ in 0..attempts {
        let is_allowed = gate.take(address(1).ip(), clock::monotonic());
        if is_allowed {
            remaining += 1;
        }
    }
    drop(gate);
    assert_eq!(remaining, limits::HANDSHAKES.burst as usize);
    drop(handshakes);
}

#[tokio::test(start_paused = true)]
async fn echoes_before_the_hello_are_limited() {
    let world = world(LinkConditions::default());
    let server = world.node("server");
    let bad = world.node("bad");
    let connection = start_handshake(&bad, &server).await.unwrap();

    let echoes_max = 4;
    let server_epoch = 1;
    for _ in 0..echoes_max {
        let answer = stream::request_echo(&connection).await;
        assert_eq!(answer, Some((id("server"), server_epoch)));
    }

    assert_eq!(stream::request_echo(&connection).await, None);
    let closed = wait_for_close(&connection).await;
    assert!(closed.reason.contains("it asks and asks"), "{closed:?}");

    world.assert_serves(&server).await;
}
