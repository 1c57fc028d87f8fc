//! A tower service that sends HTTP requests through a pool.
//!
//! `client` keeps a client for each backend. It uses `attempts`, which chooses backends and decides
//! on retries, with `failure` and `head_copy`. `outcome` reports the result of a request.
//! `request_body` and `body` carry the bodies, and `http2` is a client that keeps one connection
//! for all hosts.

mod attempts;
mod body;
mod call;
mod client;
mod failure;
mod head_copy;
mod http2;
mod http2_connection;
mod http2_dial;
mod large_head;
mod outcome;
mod request_body;
mod status_retries;

pub use self::{
    body::PoolBody,
    client::{PoolClient, UpstreamError},
    http2::Http2Client,
    request_body::RequestBody,
};

type BoxError = Box<dyn std::error::Error + Send + Sync>;
