//! Transports on real sockets.

use std::assert_matches;

use super::*;

fn node_on_socket(name: &str, authority: &Authority, bind: SocketAddr) -> Node {
    let host = host(introduction(name, 1));
    let config = NetConfig {
        bind,
        ..config(name, "edge")
    };
    let identity = authority.issue(&id(name)).unwrap();

    let transport =
        Transport::bind(config, credentials(&identity), Arc::clone(&host) as _).unwrap();
    Node { host, transport }
}

fn bind_as_b(bind: SocketAddr, identity: &Identity) -> Result<Transport, Error> {
    let config = NetConfig {
        bind,
        ..config("b", "edge")
    };
    Transport::bind(config, credentials(identity), host(introduction("b", 1)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn real_sockets_carry_messages_and_are_freed() {
    let authority = Authority::generate("edge").unwrap();
    let any_port = (Ipv4Addr::LOCALHOST, 0).into();
    let a = node_on_socket("a", &authority, any_port);
    let b = node_on_socket("b", &authority, any_port);

    a.connect_to(&b).await;
    assert!(a.transport.send(&id("b"), Bytes::from_static(b"small")));
    assert!(a.transport.send(&id("b"), Bytes::from(vec![0; 500_000])));
    until(|| lock(&b.host.messages).len() == 2).await;

    let same_port = NetConfig {
        bind: b.address(),
        ..config("c", "edge")
    };
    let identity = authority.issue(&id("c")).unwrap();
    let host = host(introduction("c", 1));
    let result = Transport::bind(same_port, credentials(&identity), host);
    assert_matches!(result.err(), Some(Error::Bind { .. }));

    b.transport.shutdown(CloseCode::LEFT, "bye").await;
    until(|| a.host.count_logged("disconnected b 0x1 bye") == 1).await;

    let restarted = node_on_socket("b", &authority, b.address());
    a.transport.dial(&id("b"), restarted.address());
    until(|| a.host.count_logged("connected b 1") == 2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dropped_transport_frees_its_port_and_ends_its_tasks() {
    let authority = Authority::generate("edge").unwrap();
    let a = node_on_socket("a", &authority, (Ipv4Addr::LOCALHOST, 0).into());
    let b = node_on_socket("b", &authority, (Ipv4Addr::LOCALHOST, 0).into());
    a.connect_to(&b).await;
    let address = b.address();
    let shared = Arc::downgrade(&b.transport.shared);

    drop(b);
    until(|| shared.strong_count() == 0).await;
    until(|| std::net::UdpSocket::bind(address).is_ok()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_crash_is_detected_as_soon_as_the_next_process_has_the_port() {
    let authority = Authority::generate("edge").unwrap();
    let a = node_on_socket("a", &authority, (Ipv4Addr::LOCALHOST, 0).into());
    let identity = authority.issue(&id("b")).unwrap();

    let process_runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let b = {
        let _runtime_guard = process_runtime.enter();
        bind_as_b((Ipv4Addr::LOCALHOST, 0).into(), &identity).unwrap()
    };
    let address = b.local_address();
    a.transport.dial_seed(address).await.unwrap();

    // A killed process sends no close, so drop the runtime that would send it first.
    tokio::task::spawn_blocking(|| drop(process_runtime))
        .await
        .unwrap();
    drop(b);

    let mut successor = None;
    until(|| {
        successor = bind_as_b(address, &identity).ok();
        successor.is_some()
    })
    .await;

    // The successor answers a packet of the old connection with a stateless reset.
    until(|| {
        a.transport
            .send(&id("b"), Bytes::from_static(b"are you there"));
        a.host.count_logged("disconnected b") == 1
    })
    .await;

    assert_eq!(
        a.host.count_logged("reset by peer"),
        1,
        "a stateless reset must end the connection, not a timeout: {:?}",
        lock(&a.host.log)
    );
}

mod slow {
    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_connection_is_closed_when_its_certificate_expires() {
        let authority = Authority::generate("edge").unwrap();
        let a = node_on_socket("a", &authority, (Ipv4Addr::LOCALHOST, 0).into());

        let now = clock::wall_now();
        let validity = Validity {
            not_before: now - Duration::from_secs(60),
            not_after: now + Duration::from_secs(5),
        };
        let short_lived = authority.issue_for(&id("b"), validity).unwrap();
        let host = host(introduction("b", 1));
        let transport = Transport::bind(
            config("b", "edge"),
            credentials(&short_lived),
            Arc::clone(&host) as _,
        )
        .unwrap();

        transport.dial_seed(a.address()).await.unwrap();
        let expected = "disconnected b 0x12 the certificate of b has expired";
        until(|| a.host.count_logged(expected) == 1).await;
        until(|| host.count_logged("disconnected a 0x12") == 1).await;

        let renewed = authority.issue(&id("b")).unwrap();
        assert_eq!(reload(&transport, &renewed), 0);
        transport.dial_seed(a.address()).await.unwrap();
    }
}
