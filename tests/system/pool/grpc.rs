//! The client of the gRPC example, in front of gRPC's own server and of one that never answers.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

use tokio::time::timeout;
use tonic::Code;
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

use super::{grpc_client::channel, shop::Shop, upstreams::pool_of};
use crate::support::{agents::Desk, process::Process};

#[tokio::test]
async fn a_call_ends_at_its_own_deadline_and_not_as_unavailable() {
    let shop = Shop::start().await;
    let (_cluster, pool) = pool_of(&[shop.address]);
    let mut request = tonic::Request::new(HealthCheckRequest::default());
    request.set_timeout(Duration::from_millis(200));
    let status = HealthClient::new(channel(&pool))
        .check(request)
        .await
        .unwrap_err();
    assert_eq!(status.code(), Code::DeadlineExceeded);
}

#[tokio::test]
#[ignore = "waits for 50 s; the stage `examples` of .ci/release runs it"]
async fn grpcio_answers_a_call_with_a_host_and_keeps_a_quiet_stream() {
    let site = rcgen::generate_simple_self_signed(["orders.internal".into()]).unwrap();
    let desk = Desk::new();
    desk.write("site.pem", site.cert.pem());
    desk.write("site.key", site.signing_key.serialize_pem());
    let mut python = Command::new("python3");
    python.args(["-c", include_str!("../grpc_backend.py")]);
    python.args(["site.key", "site.pem", "site.pem"].map(|name| desk.path(name)));
    let mut server = Process::spawn(python.stdin(Stdio::piped()).stdout(Stdio::piped()));
    let ports = BufReader::new(server.0.stdout.take().unwrap())
        .lines()
        .next()
        .unwrap()
        .unwrap();
    let (plain, _) = ports.split_once(' ').unwrap();
    let (_cluster, pool) = pool_of(&[format!("127.0.0.1:{plain}").parse().unwrap()]);

    let mut client =
        HealthClient::with_origin(channel(&pool), "http://orders.internal".parse().unwrap());
    client.check(HealthCheckRequest::default()).await.unwrap();
    let mut updates = client
        .watch(HealthCheckRequest::default())
        .await
        .unwrap()
        .into_inner();
    updates.message().await.unwrap();
    let end = timeout(Duration::from_secs(50), updates.message()).await;
    assert!(end.is_err(), "{end:?}");
}
