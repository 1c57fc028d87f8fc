//! The tower layer in a tonic server. Envoy's API brings tonic and a service for it, so this runs with Envoy's tests.

use envoy_types::pb::envoy::service::ratelimit::v3::{
    RateLimitRequest, RateLimitResponse,
    rate_limit_service_client::RateLimitServiceClient,
    rate_limit_service_server::{RateLimitService, RateLimitServiceServer},
};
use tonic::{
    Code, Request, Response, Status,
    transport::{Server, server::TcpIncoming},
};

use super::layer::two_a_day;

struct EmptyAnswers;

#[tonic::async_trait]
impl RateLimitService for EmptyAnswers {
    async fn should_rate_limit(
        &self,
        _: Request<RateLimitRequest>,
    ) -> Result<Response<RateLimitResponse>, Status> {
        Ok(Response::new(RateLimitResponse::default()))
    }
}

#[tokio::test]
async fn a_tonic_client_over_its_limit_gets_resource_exhausted() {
    let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
    let url = format!("http://{}", incoming.local_addr().unwrap());
    let server = Server::builder().layer(two_a_day());
    tokio::spawn(server.serve_with_incoming(RateLimitServiceServer::new(EmptyAnswers), incoming));
    let mut client = RateLimitServiceClient::connect(url).await.unwrap();
    let mut call = async |user: &str| {
        let mut request = Request::new(RateLimitRequest::default());
        request.metadata_mut().insert("x-user", user.parse().unwrap());
        client.should_rate_limit(request).await
    };
    for remaining in ["1", "0"] {
        assert_eq!(call("ann").await.unwrap().metadata().get("x-ratelimit-remaining").unwrap(), remaining);
    }
    let denial = call("ann").await.unwrap_err();
    assert_eq!((denial.code(), denial.message()), (Code::ResourceExhausted, "rate limit exceeded"));
    assert!(denial.metadata().contains_key("retry-after"));
    assert!(call("bob").await.is_ok(), "the connection still serves other keys");
}
