//! Envoy's rate limit service, `envoy.service.ratelimit.v3`: each descriptor of a request is one
//! key.
//!
//! `hits_addend` is a key's cost, and negative hits are refunds. With `apply_on_stream_done`, Envoy
//! reports a cost once the request is over, and ignores the answer. That call looks like any other,
//! so only a rule with debt charges it if it is denied.

mod request;
mod response;

use std::{convert::Infallible, pin::Pin, sync::Arc, time::Duration};

use hyper::{body::Incoming, server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use phalanx::lb::limits::Rate;
use phalanx_lb::lb::limits::rate::retry_seconds;
use tokio::net::TcpStream;
use tonic::{
    Request, Response, Status,
    server::{Grpc, UnaryService},
};
use tonic_prost::ProstCodec;

use self::{
    request::{RateLimitDescriptor, RateLimitOverride, RateLimitRequest},
    response::{
        CurrentLimit, DescriptorStatus, LimitCode, LimitUnit, RateLimitResponse, ResponseHeader,
        WholeSeconds,
    },
};
use super::{
    key,
    limiter::{KeyCheck, Limiter, RuleDecision},
};

const METHOD: &str = "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";
/// Envoy lets a request pass if its check fails, so this is far above the 60 KiB of headers that it
/// accepts by default.
const REQUEST_LEN_MAX: usize = 1 << 20;
/// Envoy's default limit of requests in flight to a cluster.
const STREAMS_MAX: u32 = 1_024;
/// Interval of the pings that detect a connection whose other end has disappeared.
const PING_INTERVAL: Duration = Duration::from_secs(60);

const SECONDS_PER_DAY: u64 = 86_400;
/// The seconds in each unit. Overrides have an enum of their own, with the same numbers.
const UNITS: [(LimitUnit, u64); 7] = [
    (LimitUnit::Second, 1),
    (LimitUnit::Minute, 60),
    (LimitUnit::Hour, 3_600),
    (LimitUnit::Day, SECONDS_PER_DAY),
    (LimitUnit::Week, 7 * SECONDS_PER_DAY),
    (LimitUnit::Month, 30 * SECONDS_PER_DAY),
    (LimitUnit::Year, 365 * SECONDS_PER_DAY),
];

/// Serves one connection of an Envoy.
pub(super) async fn serve(stream: TcpStream, limiter: Arc<Limiter>) -> hyper::Result<()> {
    let service = service_fn(|request: hyper::Request<Incoming>| {
        let header = request.headers().get("grpc-timeout");
        let header_text = header.and_then(|value| value.to_str().ok());
        let timeout = header_text.and_then(grpc_timeout);
        let method = ShouldRateLimit {
            limiter: Arc::clone(&limiter),
            timeout,
        };
        dispatch(method, request)
    });

    http2::Builder::new(TokioExecutor::new())
        .timer(TokioTimer::new())
        .keep_alive_interval(PING_INTERVAL)
        .max_concurrent_streams(STREAMS_MAX)
        // Envoy resets each check that times out, so many resets can be pending after a stall.
        .max_pending_accept_reset_streams(STREAMS_MAX as usize)
        .serve_connection(TokioIo::new(stream), service)
        .await
}

async fn dispatch(
    method: ShouldRateLimit,
    request: hyper::Request<Incoming>,
) -> Result<hyper::Response<tonic::body::Body>, Infallible> {
    if request.uri().path() != METHOD {
        return Ok(Status::unimplemented(format!("call {METHOD}")).into_http());
    }

    let codec = ProstCodec::default();
    let mut grpc = Grpc::new(codec).max_decoding_message_size(REQUEST_LEN_MAX);
    Ok(grpc.unary(method, request).await)
}

/// Reads the header `grpc-timeout`: a number and a unit.
fn grpc_timeout(text: &str) -> Option<Duration> {
    let unit_offset = text.len().checked_sub(1)?;
    let (digits, suffix) = text.split_at_checked(unit_offset)?;
    let unit = match suffix {
        "H" => Duration::from_hours(1),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };

    let count = digits.parse().ok()?;
    unit.checked_mul(count)
}

struct ShouldRateLimit {
    limiter: Arc<Limiter>,
    /// The time after which Envoy stops waiting for the answer.
    timeout: Option<Duration>,
}

impl UnaryService<RateLimitRequest> for ShouldRateLimit {
    type Response = RateLimitResponse;
    type Future = Pin<Box<dyn Future<Output = Result<Response<RateLimitResponse>, Status>> + Send>>;

    fn call(&mut self, request: Request<RateLimitRequest>) -> Self::Future {
        let limiter = Arc::clone(&self.limiter);
        let timeout = self.timeout;
        Box::pin(async move {
            let response = decide(&limiter, request.get_ref(), timeout).await?;
            Ok(Response::new(response))
        })
    }
}

async fn decide(
    limiter: &Limiter,
    request: &RateLimitRequest,
    timeout: Option<Duration>,
) -> Result<RateLimitResponse, Status> {
    if request.domain.is_empty() || request.descriptors.is_empty() {
        return Err(Status::invalid_argument(
            "give a domain and at least one descriptor",
        ));
    }

    let mut refunds = Vec::new();
    let mut charges = Vec::new();
    for descriptor in &request.descriptors {
        let key_checks = if descriptor.is_negative_hits {
            &mut refunds
        } else {
            &mut charges
        };
        key_checks.push(key_check(request, descriptor));
    }

    limiter.refund(&refunds);
    let mut charge_decisions = limiter.check(&charges, timeout).await.into_iter();

    // The response needs a status for each descriptor, refunds included.
    let mut decisions = Vec::with_capacity(request.descriptors.len());
    for descriptor in &request.descriptors {
        let decision = if descriptor.is_negative_hits {
            None
        } else {
            charge_decisions.next().flatten()
        };
        decisions.push(decision);
    }

    Ok(build_response(&decisions))
}

/// Translates a descriptor. A descriptor may override the configured rules with a rate of its own,
/// which is ignored if its unit is unknown.
fn key_check(request: &RateLimitRequest, descriptor: &RateLimitDescriptor) -> KeyCheck {
    let entries = descriptor
        .entries
        .iter()
        .map(|entry| (entry.key.as_str(), &entry.value));
    let rate = descriptor.limit.and_then(override_rate);

    // Zero means "not set" in the request, but not in a descriptor.
    let default_cost = request.hits_addend.max(1).into();
    let cost = descriptor.hits_addend.unwrap_or(default_cost);

    KeyCheck {
        key: key::from_entries(&request.domain, entries),
        cost,
        rate,
    }
}

fn override_rate(limit: RateLimitOverride) -> Option<Rate> {
    let (_, seconds) = UNITS
        .into_iter()
        .find(|(unit, _)| i32::from(*unit) == limit.unit)?;
    let period = Duration::from_secs(seconds);
    Some(Rate::new(limit.requests_per_unit.into(), period))
}

fn build_response(decisions: &[Option<RuleDecision>]) -> RateLimitResponse {
    let delays = decisions.iter().flatten().filter_map(RuleDecision::delay);
    let longest_delay = delays.max();
    let overall_code = if longest_delay.is_some() {
        LimitCode::OverLimit
    } else {
        LimitCode::Ok
    };

    let statuses = decisions
        .iter()
        .map(|decision| descriptor_status(decision.as_ref()))
        .collect();
    let retry_header = longest_delay
        .and_then(retry_seconds)
        .map(retry_after_header);

    RateLimitResponse {
        overall_code: overall_code.into(),
        statuses,
        response_headers_to_add: retry_header.into_iter().collect(),
    }
}

fn retry_after_header(seconds: u64) -> ResponseHeader {
    ResponseHeader {
        key: "retry-after".into(),
        value: seconds.to_string(),
    }
}

/// The result for one descriptor, from which Envoy makes its `X-RateLimit` headers.
fn descriptor_status(strictest: Option<&RuleDecision>) -> DescriptorStatus {
    let Some(strictest) = strictest else {
        return DescriptorStatus {
            code: LimitCode::Ok.into(),
            ..DescriptorStatus::default()
        };
    };

    let code = if strictest.decision.is_allowed() {
        LimitCode::Ok
    } else {
        LimitCode::OverLimit
    };

    let (requests_per_unit, unit) = per_unit(strictest.rate);
    let current_limit = CurrentLimit {
        name: strictest.rule.to_string(),
        requests_per_unit,
        unit: unit.into(),
    };
    let until_reset = strictest.seconds_until_reset().map(|seconds| WholeSeconds {
        seconds: i32::try_from(seconds).unwrap_or(i32::MAX).into(),
    });

    DescriptorStatus {
        code: code.into(),
        current_limit: Some(current_limit),
        limit_remaining: strictest.remaining().try_into().unwrap_or(u32::MAX),
        duration_until_reset: until_reset,
    }
}

/// Expresses a rate in the shortest unit that covers its period: `20/10s` is 120 a minute.
fn per_unit(rate: Rate) -> (u32, LimitUnit) {
    let shortest_covering_unit = UNITS
        .into_iter()
        .find(|(_, seconds)| Duration::from_secs(*seconds) >= rate.period());
    let [.., longest_unit] = UNITS;
    let (unit, seconds) = shortest_covering_unit.unwrap_or(longest_unit);

    let unit_nanos = Duration::from_secs(seconds).as_nanos();
    let period_nanos = rate.period().as_nanos().max(1);
    let count = u128::from(rate.count()) * unit_nanos / period_nanos;
    (count.try_into().unwrap_or(u32::MAX), unit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_grpc_timeout_has_a_number_and_a_unit() {
        for (text, millis) in [
            ("20m", Some(20)),
            ("2S", Some(2_000)),
            ("5000u", Some(5)),
            ("", None),
            ("20", None),
        ] {
            let expected = millis.map(Duration::from_millis);
            assert_eq!(grpc_timeout(text), expected, "{text}");
        }
    }
}
