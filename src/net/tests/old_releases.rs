//! Peers of the releases before 0.2, whose hellos all offer wire version 1.

use quinn::{Connection, Endpoint, EndpointConfig, RecvStream, SendStream, TokioRuntime};

use super::*;
use crate::wire::codec;

const REFUSAL: &str = "the release of old is too old; upgrade it to 0.1.5 first";

fn old_introduction(epoch: u64) -> Introduction {
    Introduction {
        versions: (1, 2),
        ..introduction("old", epoch)
    }
}

/// A bare QUIC endpoint with the certificate of `old`.
fn old_endpoint(world: &World) -> Endpoint {
    let node = world.node("old");
    let configs = node.transport.shared.sessions.configs();

    let mut endpoint = Endpoint::new_with_abstract_socket(
        EndpointConfig::default(),
        Some((*configs.server).clone()),
        world.network.socket(address(100)),
        Arc::new(TokioRuntime),
    )
    .unwrap();
    endpoint.set_default_client_config(configs.client.clone());
    endpoint
}

async fn introduce(send: &mut SendStream, epoch: u64) {
    let bytes = codec::encode(&old_introduction(epoch));
    frame::write_frame(send, bytes.into()).await.unwrap();
    send.finish().unwrap();
}

/// Dials and sends a hello. Returns the stream of the welcome too.
async fn say_hello(old: &Endpoint, server: &Node, epoch: u64) -> (Connection, RecvStream) {
    let connecting = old.connect(server.address(), tls::SERVER_NAME).unwrap();
    let connection = connecting.await.unwrap();

    let (mut send, recv) = connection.open_bi().await.unwrap();
    frame::write_kind(&mut send, frame::HELLO).await.unwrap();
    introduce(&mut send, epoch).await;
    (connection, recv)
}

/// Resets the next stream as one of an unknown kind, and returns the reason of the peer's close.
async fn reset_probe(connection: &Connection) -> String {
    let (mut send, mut recv) = connection.accept_bi().await.unwrap();
    close::reset(&mut send, &mut recv, CloseCode::PROTOCOL_VIOLATION);

    Closed::from_quinn(&connection.closed().await).reason
}

#[tokio::test(start_paused = true)]
async fn a_node_of_wire_version_1_is_refused_with_the_upgrade_step() {
    let world = world(LinkConditions::default());
    let server = world.node("server");
    let old = world.node("old");
    lock(&old.host.introduction).versions = (1, 1);

    world.assert_refused(&server, &old, REFUSAL).await;

    // In this direction the old node refuses first, and gives its own reason.
    let error = server.dial_error(&old).await;
    assert!(error.contains("to 0.1.5 first"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_dialler_that_resets_the_probe_is_refused_and_gets_no_second_welcome() {
    let world = world(LinkConditions::default());
    let server = world.node("server");
    let old = old_endpoint(&world);

    let (connection, _welcome) = say_hello(&old, &server, 1).await;
    assert_eq!(reset_probe(&connection).await, REFUSAL);

    let (connection, mut welcome) = say_hello(&old, &server, 1).await;
    assert!(welcome.read_to_end(limits::HELLO_LEN_MAX).await.is_err());
    let closed = Closed::from_quinn(&connection.closed().await);
    assert_eq!(closed.reason, REFUSAL);
    assert_eq!(server.host.count_logged("connected"), 0);

    // Its next process runs 0.1.5.
    let upgraded = world.node("old");
    *lock(&upgraded.host.introduction) = old_introduction(2);
    upgraded.connect_to(&server).await;
    until_logged(&server, "connected old 2", 1).await;
}

#[tokio::test(start_paused = true)]
async fn a_listener_that_resets_the_probe_is_refused() {
    let world = world(LinkConditions::default());
    let new = world.node("new");
    let old = old_endpoint(&world);

    let listen = async {
        let connection = old.accept().await.unwrap().await.unwrap();
        let (mut send, _hello) = connection.accept_bi().await.unwrap();
        introduce(&mut send, 1).await;
        reset_probe(&connection).await
    };
    let dial = new.transport.dial_seed(old.local_addr().unwrap());
    let (reason, outcome) = tokio::join!(listen, dial);

    assert_eq!(reason, REFUSAL);
    assert!(outcome.unwrap_err().to_string().contains(REFUSAL));
    assert_eq!(new.host.count_logged("connected"), 0);
}

#[tokio::test(start_paused = true)]
async fn a_dialler_that_ignores_the_probe_is_not_admitted() {
    let world = world(LinkConditions::default());
    let server = world.node("server");

    let (connection, _welcome) = say_hello(&old_endpoint(&world), &server, 1).await;
    let closed = Closed::from_quinn(&connection.closed().await);

    assert_eq!(closed.cause.code(), CloseCode::TOO_SLOW);
    assert_eq!(server.host.count_logged("connected"), 0);
}

#[tokio::test(start_paused = true)]
async fn only_the_first_connection_of_a_process_before_0_2_is_probed() {
    for (versions, expected) in [((1, 2), [true, false]), ((2, 2), [false, false])] {
        let world = world(LinkConditions::default());
        let new = world.node("new");
        let old = world.node("old");
        lock(&old.host.introduction).versions = versions;

        for (index, is_probed) in expected.into_iter().enumerate() {
            assert_eq!(new.connect_to(&old).await, id("old"));
            assert_eq!(old.conn_to(&new).directs.is_unused(), !is_probed);

            new.transport
                .close(&id("old"), CloseCode::UNSPECIFIED, "test");
            until_logged(&old, "disconnected new", index + 1).await;
        }
    }
}
