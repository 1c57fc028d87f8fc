//! The tower layer in a tonic server.

use tonic::{
    Code, Request,
    transport::{Endpoint, Server, server::TcpIncoming},
};
use tonic_health::{
    pb::{HealthCheckRequest, health_client::HealthClient},
    server::health_reporter,
};

use super::layer::two_a_day;

#[tokio::test]
async fn a_tonic_client_over_its_limit_gets_resource_exhausted() {
    let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
    let url = format!("http://{}", incoming.local_addr().unwrap());
    let server = Server::builder().layer(two_a_day());
    let (_reporter, health) = health_reporter();
    tokio::spawn(server.serve_with_incoming(health, incoming));
    let mut client =
        HealthClient::new(Endpoint::from_shared(url).unwrap().connect().await.unwrap());
    let mut call = async |user: &str| {
        let mut request = Request::new(HealthCheckRequest::default());
        request
            .metadata_mut()
            .insert("x-user", user.parse().unwrap());
        client.check(request).await
    };
    for remaining in ["1", "0"] {
        assert_eq!(
            call("ann")
                .await
                .unwrap()
                .metadata()
                .get("x-ratelimit-remaining")
                .unwrap(),
            remaining
        );
    }
    let denial = call("ann").await.unwrap_err();
    assert_eq!(
        (denial.code(), denial.message()),
        (Code::ResourceExhausted, "rate limit exceeded")
    );
    assert!(denial.metadata().contains_key("retry-after"));
    assert!(
        call("bob").await.is_ok(),
        "the connection still serves other keys"
    );
}
