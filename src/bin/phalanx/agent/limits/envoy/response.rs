//! The fields of Envoy's `RateLimitResponse` that the agent sets, as
//! `envoy/service/ratelimit/v3/rls.proto` numbers them.
//!
//! The generated types come with the whole of Envoy's API, which takes longer to compile than any
//! other dependency.

use prost::{Enumeration, Message};

#[derive(Message)]
pub(super) struct RateLimitResponse {
    #[prost(enumeration = "LimitCode", tag = "1")]
    pub(super) overall_code: i32,
    #[prost(message, repeated, tag = "2")]
    pub(super) statuses: Vec<DescriptorStatus>,
    #[prost(message, repeated, tag = "3")]
    pub(super) response_headers_to_add: Vec<ResponseHeader>,
}

#[derive(Clone, Copy, Debug, Enumeration)]
pub(super) enum LimitCode {
    Unknown = 0,
    Ok = 1,
    OverLimit = 2,
}

#[derive(Message)]
pub(super) struct DescriptorStatus {
    #[prost(enumeration = "LimitCode", tag = "1")]
    pub(super) code: i32,
    #[prost(message, optional, tag = "2")]
    pub(super) current_limit: Option<CurrentLimit>,
    #[prost(uint32, tag = "3")]
    pub(super) limit_remaining: u32,
    #[prost(message, optional, tag = "4")]
    pub(super) duration_until_reset: Option<WholeSeconds>,
}

#[derive(Message)]
pub(super) struct CurrentLimit {
    #[prost(uint32, tag = "1")]
    pub(super) requests_per_unit: u32,
    #[prost(enumeration = "LimitUnit", tag = "2")]
    pub(super) unit: i32,
    #[prost(string, tag = "3")]
    pub(super) name: String,
}

#[derive(Clone, Copy, Debug, Enumeration)]
pub(super) enum LimitUnit {
    Unknown = 0,
    Second = 1,
    Minute = 2,
    Hour = 3,
    Day = 4,
    Month = 5,
    Year = 6,
    Week = 7,
}

/// A `google.protobuf.Duration` without nanoseconds.
#[derive(Message)]
pub(super) struct WholeSeconds {
    #[prost(int64, tag = "1")]
    pub(super) seconds: i64,
}

#[derive(Message)]
pub(super) struct ResponseHeader {
    #[prost(string, tag = "1")]
    pub(super) key: String,
    #[prost(string, tag = "2")]
    pub(super) value: String,
}
