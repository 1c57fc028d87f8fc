//! Answers nginx's `auth_request`, Traefik's `forwardAuth` and Caddy's `forward_auth`.
//!
//! All options are in the path, the only part of such a request that a client cannot influence: by
//! default the balancers pass on its headers, and Caddy also its query.

use std::{convert::Infallible, net::IpAddr, time::Duration};

use hyper::{
    HeaderMap, Request, Response, StatusCode,
    header::{CACHE_CONTROL, CONTENT_TYPE, HeaderName, HeaderValue, RETRY_AFTER},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use phalanx::lb::IpNetwork;
use tokio::{
    io::{self, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

use super::{
    key,
    limiter::{DEFAULT_COST, KeyCheck, Limiter, RuleDecision},
};
use crate::display;

/// Longer than balancers keep an idle connection, so that none is closed during a request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(180);
/// Large enough for a client's cookies, if the balancer passes them on.
const REQUEST_LEN_MAX: usize = 64 * 1024;
/// The time for which a balancer may go on sending a request that has been refused.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);
const USAGE: &str = "use /check/DOMAIN, then any of /header=NAME, /cost=NUMBER and /status=403";

/// Serves one connection of a balancer.
pub(super) async fn serve(
    mut stream: TcpStream,
    limiter: &Limiter,
    proxies: &[IpNetwork],
) -> hyper::Result<()> {
    let handler = service_fn(|request: Request<_>| async move {
        let response = handle(request.uri().path(), request.headers(), limiter, proxies).await;
        Ok::<_, Infallible>(response)
    });

    let result = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .max_buf_size(REQUEST_LEN_MAX)
        .serve_connection(TokioIo::new(&mut stream), handler)
        .await;

    if result.as_ref().is_err_and(hyper::Error::is_parse) {
        let _ = timeout(DISCARD_TIMEOUT, discard_rest(&mut stream)).await; // closed in any case
    }
    result
}

/// Lets the balancer finish a refused request. Closing with unread bytes would reset the
/// connection: the balancer would miss the refusal, take the agent for down, and let the client pass.
async fn discard_rest(stream: &mut TcpStream) -> io::Result<u64> {
    stream.shutdown().await?;
    io::copy(stream, &mut io::sink()).await
}

async fn handle(
    path: &str,
    headers: &HeaderMap,
    limiter: &Limiter,
    proxies: &[IpNetwork],
) -> Response<String> {
    let (key_check, denial_status) = match parse(path, headers, proxies) {
        Ok(parsed) => parsed,
        Err(reason) => return bad_request(reason),
    };

    let balancer_timeout = None; // these balancers do not send theirs
    let mut decisions = limiter.check(&[key_check], balancer_timeout).await;
    let strictest = decisions.pop().flatten();
    build_response(strictest, denial_status)
}

/// Parses the key to check, and the status of a denial.
fn parse(
    path: &str,
    headers: &HeaderMap,
    proxies: &[IpNetwork],
) -> Result<(KeyCheck, StatusCode), String> {
    let mut segments = path
        .strip_prefix("/check/")
        .unwrap_or_default()
        .split_terminator('/');

    // A first segment with `=` is an option, so the domain is missing.
    let domain = segments.next().unwrap_or_default();
    if domain.is_empty() || domain.contains('=') {
        return Err(format!("path {}: {USAGE}", display::quoted(path)));
    }

    let mut entries = Vec::new();
    let mut cost = DEFAULT_COST;
    let mut denial_status = StatusCode::TOO_MANY_REQUESTS;
    for option in segments {
        let invalid = || format!("option {}: {USAGE}", display::quoted(option));
        let (option_name, argument) = option.split_once('=').ok_or_else(invalid)?;
        match (option_name, argument) {
            ("header", name) => {
                let name: HeaderName = name.parse().map_err(|_| invalid())?;
                let value = only_value(headers, &name)?;
                entries.push((name, value));
            }
            ("cost", number) => cost = number.parse().map_err(|_| invalid())?,
            ("status", code) => denial_status = parse_error_status(code).ok_or_else(invalid)?,
            _ => return Err(invalid()),
        }
    }

    let key = if entries.is_empty() {
        let address = client_address(headers, proxies)?.to_string();
        key::from_entries(domain, [(key::CLIENT_ENTRY, address)])
    } else {
        let entries = entries.iter().map(|(name, value)| (name.as_str(), value));
        key::from_entries(domain, entries)
    };

    let key_check = KeyCheck {
        key,
        cost,
        rate: None,
    };
    Ok((key_check, denial_status))
}

fn parse_error_status(code: &str) -> Option<StatusCode> {
    let status: StatusCode = code.parse().ok()?;
    let is_error = status.is_client_error() || status.is_server_error();
    is_error.then_some(status)
}

/// A header's value, empty if it is missing. A repeated header is refused, because the backend
/// might read the other value.
fn only_value<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Result<&'a [u8], String> {
    let mut values = headers.get_all(name).iter().map(HeaderValue::as_bytes);
    let value = values.next().unwrap_or_default();
    if values.next().is_some() {
        return Err(format!("the header {name} is repeated; send it once"));
    }

    Ok(value)
}

/// The last address in `X-Forwarded-For` that is not a trusted proxy's. The balancer wrote the last
/// one, and each trusted proxy the one before its own. The client may have written the others.
fn client_address(headers: &HeaderMap, proxies: &[IpNetwork]) -> Result<IpAddr, &'static str> {
    let lines = headers.get_all("x-forwarded-for").iter().rev();
    let addresses_from_last = lines.flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b','));

    let mut client = None;
    for address in addresses_from_last.map_while(key::parse_address) {
        client = Some(address);
        let is_trusted_proxy = proxies.iter().any(|network| network.contains(address));
        if !is_trusted_proxy {
            break;
        }
    }

    client.ok_or(
        "X-Forwarded-For does not end with an IP address; let the balancer set it to the client's",
    )
}

/// Builds the answer to a check. It has no body: nginx does not read one, and would close the
/// connection instead of reusing it.
fn build_response(strictest: Option<RuleDecision>, denial_status: StatusCode) -> Response<String> {
    let mut response = Response::default();
    let headers = response.headers_mut();

    // A balancer that cached an allowed check would limit nobody.
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    let Some(strictest) = strictest else {
        return response;
    };

    headers.insert("x-ratelimit-limit", strictest.rate.count().into());
    headers.insert("x-ratelimit-remaining", strictest.remaining().into());
    if let Some(seconds) = strictest.seconds_until_reset() {
        headers.insert("x-ratelimit-reset", seconds.into());
    }
    if let Some(seconds) = strictest.retry_after() {
        headers.insert(RETRY_AFTER, seconds.into());
    }

    if !strictest.decision.is_allowed() {
        *response.status_mut() = denial_status;
    }
    response
}

fn bad_request(reason: String) -> Response<String> {
    tracing::debug!(fault = reason, "a rate limit check is invalid");

    let mut response = Response::new(reason + "\n");
    *response.status_mut() = StatusCode::BAD_REQUEST;

    let content_type = HeaderValue::from_static("text/plain; charset=utf-8");
    let no_sniffing = HeaderValue::from_static("nosniff");
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, content_type);
    headers.insert("x-content-type-options", no_sniffing);
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_with(path: &str, headers: &[(&str, &str)]) -> Result<(KeyCheck, StatusCode), String> {
        let mut header_map = HeaderMap::new();
        for (name, value) in headers {
            let name: HeaderName = name.parse().unwrap();
            let value = HeaderValue::from_bytes(value.as_bytes()).unwrap();
            header_map.append(name, value);
        }

        let proxies = ["10.0.0.0/8".parse().unwrap()];
        parse(path, &header_map, &proxies)
    }

    #[test]
    fn the_client_is_the_last_forwarded_address_that_is_not_a_trusted_proxy() {
        for (list, client) in [
            ("192.0.2.7", "192.0.2.7"),
            ("é, 198.51.100.1, 192.0.2.7", "192.0.2.7"),
            ("::ffff:192.0.2.7", "192.0.2.7"),
            ("2001:DB8:0:1:2:3:4:5", "2001:db8:0:1::/64"),
            (
                "198.51.100.1, 192.0.2.7:4711, 10.0.0.2, ::ffff:10.0.0.1",
                "192.0.2.7",
            ),
            ("10.0.0.1, 192.0.2.7", "192.0.2.7"),
            ("10.0.0.1", "203.0.113.9"),
            ("192.0.2.7, unknown, 10.0.0.1", "10.0.0.1"),
            ("fe80::1%eth0", "fe80::/64"),
        ] {
            let headers = [
                ("x-forwarded-for", "203.0.113.9"),
                ("x-forwarded-for", list),
            ];
            let (key_check, _) = parse_with("/check/edge/", &headers).unwrap();
            assert_eq!(key_check.key, format!("edge/remote_address={client}"));
        }
    }

    #[test]
    fn options_choose_key_cost_and_status() {
        let path = "/check/api/header=X-User/cost=5/header=x-plan/status=403";
        let expected = KeyCheck {
            key: "api/x-user=ann/x-plan=".into(),
            cost: 5,
            rate: None,
        };

        assert_eq!(
            parse_with(path, &[("x-user", "ann")]),
            Ok((expected, StatusCode::FORBIDDEN))
        );
    }

    #[test]
    fn an_invalid_check_is_refused_with_a_remedy() {
        for (path, expected) in [
            ("/", USAGE),
            ("/check/", USAGE),
            ("/check/cost=1", USAGE),
            ("/check/edge/cost", USAGE),
            ("/check/edge/cost=-1", USAGE),
            ("/check/edge/price=1", USAGE),
            ("/check/edge/header=", USAGE),
            ("/check/edge/status=200", USAGE),
            ("/check/edge/header=x-user", "send it once"),
            ("/check/edge", "let the balancer set it"),
        ] {
            let error = parse_with(path, &[("x-user", "ann"), ("x-user", "bob")]).unwrap_err();
            assert!(error.contains(expected), "{path}: {error}");
        }
    }
}
