//! Runs one TCP, HTTP or gRPC health check. Error texts are stable, so that a repeated failure is
//! not a change.
//!
//! An HTTP check uses HTTP/1.1 and follows no redirect. A gRPC check passes only on `SERVING`.

use std::{io, net::SocketAddr, ops::RangeInclusive, time::Duration};

use bytes::Bytes;
use hyper::{
    Request,
    header::{ACCEPT, CONNECTION, CONTENT_TYPE, HOST, TE, USER_AGENT},
};
use rustix::io::Errno;
use rustls::pki_types::ServerName;
use tokio::{
    io::AsyncWriteExt as _,
    net::TcpStream,
    time::{timeout, timeout_at},
};
use tokio_rustls::TlsConnector;

use super::{
    grpc,
    settings::{BODY_LEN_MAX, CheckProtocol, CheckSettings, split_address},
    tls, verifier,
};
use crate::agent::{
    clock,
    http_client::{self, HttpMode, HttpReply, HttpStream, invalid_data},
};

/// A failed check with its reason. The variant says whether the backend or this host is to blame.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum CheckFailure {
    /// The backend's host answered, and the answer is bad.
    Backend(String),
    /// The backend's host has refused the connection.
    Refused(String),
    /// Nothing came back: the backend's host is down, or this host has lost its network.
    Silent(String),
    /// This host could not try: it has no free file descriptor, port or memory, or no valid
    /// certificate.
    Local(String),
    /// This host has no route to the backend.
    NoRoute(String),
}

/// Runs a check. `host` is the default of the `Host` header.
pub(super) async fn check(
    address: SocketAddr,
    host: &str,
    settings: &CheckSettings,
) -> Result<(), CheckFailure> {
    let tls = tls_client(host, settings).map_err(CheckFailure::Local)?;
    let request = build_request(address, host, settings)
        .map_err(|error| CheckFailure::Local(error.to_string()))?;

    let deadline = clock::now() + settings.timeout;
    let stream = connect(address, settings.timeout).await?;
    let exchange = send_check(stream, tls, request, &settings.protocol);
    match timeout_at(deadline, exchange).await {
        Ok(answer) => answer.map_err(|error| CheckFailure::Backend(describe(&error))),
        Err(_) => Err(CheckFailure::Backend(timeout_reason(settings.timeout))),
    }
}

fn tls_client(
    host: &str,
    settings: &CheckSettings,
) -> Result<Option<(TlsConnector, ServerName<'static>)>, String> {
    let Some(tls) = &settings.tls else {
        return Ok(None);
    };

    let (default_name, _port) = split_address(host);
    let raw_name = settings.server_name().unwrap_or(default_name);
    let name = tls::server_name(raw_name)?;
    let connector = tls.config()?.into();
    Ok(Some((connector, name)))
}

fn build_request(
    address: SocketAddr,
    host: &str,
    settings: &CheckSettings,
) -> hyper::http::Result<Request<Bytes>> {
    // Servers refuse a `Host` that differs from the name in the handshake. A name with a colon is
    // an IPv6 address, which the handshake does not send.
    let name = settings.server_name().filter(|name| !name.contains(':'));
    let tls_host = name.map(|name| format!("{name}:{}", address.port()));
    let host = settings.host().or(tls_host.as_deref()).unwrap_or(host);

    let mut request = match &settings.protocol {
        CheckProtocol::Tcp => return Ok(Request::default()),
        CheckProtocol::Http { path, .. } => Request::get(path.clone())
            .header(HOST, host)
            .header(USER_AGENT, "phalanx-check")
            .header(ACCEPT, "*/*")
            .header(CONNECTION, "close")
            .body(Bytes::new())?,
        CheckProtocol::Grpc { service } => {
            let scheme = if settings.tls.is_some() {
                "https"
            } else {
                "http"
            };
            Request::post(format!("{scheme}://{host}{}", grpc::PATH))
                .header(USER_AGENT, "phalanx-check")
                .header(CONTENT_TYPE, "application/grpc")
                .header(TE, "trailers")
                .body(grpc::request(service))?
        }
    };

    for (name, value) in &settings.headers {
        if *name != HOST {
            request.headers_mut().insert(name, value.clone());
        }
    }

    Ok(request)
}

pub(super) async fn connect(
    address: SocketAddr,
    time_limit: Duration,
) -> Result<TcpStream, CheckFailure> {
    match timeout(time_limit, TcpStream::connect(address)).await {
        Ok(Ok(stream)) => Ok(stream),
        Ok(Err(error)) => Err(classify_connect_error(&error)),
        Err(_) => Err(CheckFailure::Silent(timeout_reason(time_limit))),
    }
}

fn classify_connect_error(error: &io::Error) -> CheckFailure {
    match Errno::from_io_error(error) {
        Some(Errno::CONNREFUSED | Errno::CONNRESET) => CheckFailure::Refused(describe(error)),
        Some(Errno::NETUNREACH) => CheckFailure::NoRoute(error.to_string()),
        Some(Errno::HOSTUNREACH | Errno::HOSTDOWN | Errno::TIMEDOUT) => {
            CheckFailure::Silent(describe(error))
        }
        _ => CheckFailure::Local(error.to_string()),
    }
}

fn timeout_reason(time_limit: Duration) -> String {
    format!("no answer within {time_limit:?}")
}

async fn send_check(
    stream: TcpStream,
    tls: Option<(TlsConnector, ServerName<'static>)>,
    request: Request<Bytes>,
    protocol: &CheckProtocol,
) -> io::Result<()> {
    _ = stream.set_nodelay(true); // a request follows the handshake immediately

    let mut stream: Box<dyn HttpStream> = match tls {
        Some((connector, name)) => {
            let handshake = Box::pin(connector.connect(name, stream));
            Box::new(handshake.await?)
        }
        None => Box::new(stream),
    };

    match protocol {
        CheckProtocol::Tcp => {
            _ = stream.shutdown().await; // the connection alone has passed the check
            Ok(())
        }
        CheckProtocol::Grpc { .. } => {
            let reply = http_client::send(stream, HttpMode::Http2, request).await?;
            grpc::validate_reply(reply).await
        }
        CheckProtocol::Http { expected, body, .. } => {
            let mode = if body.is_some() {
                HttpMode::Http1
            } else {
                HttpMode::StatusOnly
            };
            let reply = http_client::send(stream, mode, request).await?;
            validate_reply(reply, expected, body.as_deref()).await
        }
    }
}

/// Succeeds if a response has an expected status, and `needle` near the start of its body.
async fn validate_reply(
    mut reply: HttpReply,
    expected: &[RangeInclusive<u16>],
    needle: Option<&str>,
) -> io::Result<()> {
    let status = reply.response.status().as_u16();
    if !expected.iter().any(|range| range.contains(&status)) {
        return Err(invalid_data(&format!("HTTP status {status}")));
    }

    let Some(needle) = needle.map(str::as_bytes) else {
        return Ok(());
    };

    let mut body = Vec::new();
    while let Some(frame) = reply.frame().await? {
        // A match may begin in the previous frame.
        let search_start = body.len().saturating_sub(needle.len());
        body.extend_from_slice(&frame.into_data().unwrap_or_default());
        body.truncate(BODY_LEN_MAX);

        let mut windows = body[search_start..].windows(needle.len());
        if windows.any(|window| window == needle) {
            return Ok(());
        }
        if body.len() == BODY_LEN_MAX {
            return Err(invalid_data(&format!(
                "the first {} KiB of the body lack the expected text",
                BODY_LEN_MAX / 1_024
            )));
        }
    }

    Err(invalid_data("the body lacks the expected text"))
}

fn describe(error: &io::Error) -> String {
    if let Some(error) = error.get_ref().and_then(|inner| inner.downcast_ref()) {
        return verifier::describe(error);
    }

    // "connection refused", without the error number.
    if error.raw_os_error().is_some() {
        error.kind().to_string()
    } else {
        error.to_string()
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use tokio::{io::AsyncReadExt as _, net::TcpListener};

    use super::*;

    /// Checks a server that sends `answer` without waiting for a request, and closes only if that
    /// is empty. Also returns the request.
    async fn exchange(table: &str, answer: &[u8]) -> (Result<(), String>, String) {
        let settings = toml::from_str(&format!("interval = 30\ntimeout = 30\n{table}")).unwrap();
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();

        let serve = async {
            let (mut stream, _) = server.accept().await.unwrap();
            if answer.is_empty() {
                _ = stream.shutdown().await;
            } else {
                _ = stream.write_all(answer).await;
            }

            let mut request = Vec::new();
            _ = stream.read_to_end(&mut request).await;
            String::from_utf8_lossy(&request).into()
        };

        let address = server.local_addr().unwrap();
        let checking = check(address, "shop.example", &settings);
        let (result, request) = tokio::join!(checking, serve);
        match result {
            Ok(()) => (Ok(()), request),
            Err(CheckFailure::Backend(reason)) => (Err(reason), request),
            Err(other) => panic!("{other:?}"),
        }
    }

    async fn check_against(answer: &[u8]) -> Result<(), String> {
        let (result, request) = exchange("http = '/health'", answer).await;

        let headers =
            "Host: shop.example\r\nUser-Agent: phalanx-check\r\nAccept: */*\r\nConnection: close";
        assert_eq!(
            request,
            format!("GET /health HTTP/1.1\r\n{headers}\r\n\r\n")
        );
        result
    }

    #[tokio::test]
    async fn the_status_line_of_a_nonconforming_backend_is_enough() {
        for answer in [
            &b"HTTP/1.0 200\n"[..],
            b"HTTP/1.1 200 OK\r\nContent-Length: many\r\nno colon\r\n\0: \xff\r\n\r\n",
            b"HTTP/1.0 200OK\nTransfer-Encoding: chunked\n\nendless",
            b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 302 Found\r\n",
        ] {
            assert_eq!(check_against(answer).await, Ok(()), "{answer:?}");
        }
    }

    #[tokio::test]
    async fn configured_headers_replace_the_default_ones() {
        let table = "http = '/<a>?{b}'\nheaders = { host = 'h', User-Agent = 'u', X-Token = 't' }";
        let headers = "Host: h\r\nUser-Agent: u\r\nAccept: */*\r\nConnection: close\r\nX-Token: t";

        let (_, request) = exchange(table, b"").await;
        assert_eq!(
            request,
            format!("GET /%3Ca%3E?{{b}} HTTP/1.1\r\n{headers}\r\n\r\n")
        );
    }

    #[tokio::test]
    async fn the_expected_text_is_sought_at_the_start_of_the_body() {
        let text_after = |length| format!("200 OK\n\n{}well", "a".repeat(length));
        let last_matching_offset = BODY_LEN_MAX - "well".len();

        for (answer, expected_error) in [
            (
                "200 OK\r\nTransfer-Encoding: chunked\r\n\r\n2\r\nwe\r\n2\r\nll\r\n",
                None,
            ),
            ("200 OK\nodd header\nA : b\n\nwell", None),
            (
                "200 well\r\nContent-Length: 3\r\n\r\nill",
                Some("the body lacks the expected text"),
            ),
            ("500 Error\r\n\r\nwell", Some("HTTP status 500")),
            (&text_after(last_matching_offset), None),
            (
                &text_after(last_matching_offset + 1),
                Some("the first 64 KiB of the body lack the expected text"),
            ),
        ] {
            let response = format!("HTTP/1.1 {answer}");
            let (result, _) = exchange("http = '/'\nbody = 'well'", response.as_bytes()).await;
            assert_eq!(result.err().as_deref(), expected_error, "{answer:.80}");
        }
    }

    #[tokio::test]
    async fn an_unreadable_file_is_not_blamed_on_the_backend() {
        let dir = tempfile::tempdir().unwrap();
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let table = format!("https = '/'\ntls.ca = '{}/none'", dir.path().display());
        let settings = toml::from_str(&table).unwrap();

        let result = check(server.local_addr().unwrap(), "a", &settings).await;
        assert_matches!(result, Err(CheckFailure::Local(_)));
    }

    #[tokio::test]
    async fn a_backend_is_healthy_if_it_answers_with_an_expected_status() {
        assert_eq!(
            check_against(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await,
            Ok(())
        );
        assert_eq!(
            check_against(b"HTTP/1.1 503 Service Unavailable\r\n\r\n").await,
            Err("HTTP status 503".into())
        );
        assert_eq!(
            check_against(b"hello\n").await,
            Err("the response is not HTTP".into())
        );
        assert_eq!(
            check_against(b"").await,
            Err("connection closed without a response".into())
        );

        // A socket that is bound but does not listen keeps the port from other tests.
        let closed_port = tokio::net::TcpSocket::new_v4().unwrap();
        closed_port.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let refused = connect(closed_port.local_addr().unwrap(), Duration::from_secs(60)).await;
        assert_eq!(
            refused.err(),
            Some(CheckFailure::Refused("connection refused".into()))
        );
    }

    #[test]
    fn a_local_error_is_not_blamed_on_the_backend() {
        for errno in [
            Errno::MFILE,
            Errno::NFILE,
            Errno::ADDRNOTAVAIL,
            Errno::NOBUFS,
            Errno::PERM,
        ] {
            let failure = classify_connect_error(&errno.into());
            assert!(matches!(failure, CheckFailure::Local(_)), "{errno}");
        }

        let no_network = classify_connect_error(&Errno::NETUNREACH.into());
        assert_matches!(no_network, CheckFailure::NoRoute(_));

        let no_host = classify_connect_error(&Errno::HOSTUNREACH.into());
        assert_matches!(no_host, CheckFailure::Silent(_));
    }
}
