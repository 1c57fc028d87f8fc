//! Sends a GET request to a balancer's own HTTP port.

use std::{io, time::Duration};

use bytes::Bytes;
use hyper::{
    Request, StatusCode,
    header::{CONNECTION, HOST},
};
use tokio::{net::TcpStream, time::timeout};

use crate::agent::http_client::{self, HttpMode, invalid_data};

/// The timeout for the response to begin, and then for each further part.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// The bounds on a complete response. Envoy's list of clusters can have tens of megabytes.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(10);
const BODY_LEN_MAX: usize = 256 * MIB;
const MIB: usize = 1 << 20;

/// Returns the body of a complete response with status 200.
pub(super) async fn get(server: &str, path: &str) -> io::Result<Vec<u8>> {
    let result = with_timeout(TOTAL_TIMEOUT, fetch_body(server, path)).await;

    result.map_err(|error| match error.kind() {
        io::ErrorKind::InvalidData => {
            invalid_data(&format!("unexpected response to {path}: {error}"))
        }
        _ => error,
    })
}

async fn fetch_body(server: &str, path: &str) -> io::Result<Vec<u8>> {
    let target = http_client::target(path)?;
    let request = Request::get(target)
        .header(HOST, server)
        .header(CONNECTION, "close");
    let request = request.body(Bytes::new()).map_err(io::Error::other)?;

    let head = async {
        let stream = TcpStream::connect(server).await?;
        http_client::send(Box::new(stream), HttpMode::Http1, request).await
    };
    let mut reply = with_timeout(IDLE_TIMEOUT, head).await?;

    let status = reply.response.status();
    if status != StatusCode::OK {
        let version = reply.response.version();
        return Err(invalid_data(&format!("\"{version:?} {status}\"")));
    }

    let mut body = Vec::new();
    while let Some(frame) = with_timeout(IDLE_TIMEOUT, reply.frame()).await? {
        let data = frame.into_data().unwrap_or_default();
        body.extend_from_slice(&data);
        if body.len() > BODY_LEN_MAX {
            let message = format!("it has more than {} MiB", BODY_LEN_MAX / MIB);
            return Err(invalid_data(&message));
        }
    }

    Ok(body)
}

pub(super) async fn with_timeout<T>(
    limit: Duration,
    work: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    match timeout(limit, work).await {
        Ok(result) => result,
        Err(_) => Err(io::ErrorKind::TimedOut.into()),
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::AsyncWriteExt as _,
        net::{TcpListener, TcpSocket},
    };

    use super::*;

    async fn get_from_mock(response: &[u8]) -> io::Result<Vec<u8>> {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = server.local_addr().unwrap().to_string();

        let serve = async {
            let (mut stream, _) = server.accept().await.unwrap();
            stream.write_all(response).await.unwrap();
            _ = stream.shutdown().await;
            stream
        };

        let (result, _stream) = tokio::join!(get(&address, "/a"), serve);
        result
    }

    #[tokio::test]
    async fn only_a_complete_body_is_returned() {
        let response =
            b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n2;x\r\nde\r\n0\r\n\r\n";
        assert_eq!(get_from_mock(response).await.unwrap(), b"abcde");

        let final_line_breaks_len = 4;
        for end in 0..response.len() - final_line_breaks_len {
            let error = get_from_mock(&response[..end]).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{end}");
        }

        let large_body_len = 40 * MIB;
        let large = [b"HTTP/1.0 200 OK\r\n\r\n".to_vec(), vec![0; large_body_len]].concat();
        assert_eq!(get_from_mock(&large).await.unwrap().len(), large_body_len);

        let missing = get_from_mock(b"HTTP/1.1 404 Not Found\r\n\r\nabc")
            .await
            .unwrap_err();
        assert_eq!(
            missing.to_string(),
            "unexpected response to /a: \"HTTP/1.1 404 Not Found\""
        );
    }

    #[tokio::test]
    async fn a_closed_port_is_a_refused_connection() {
        let closed = TcpSocket::new_v4().unwrap();
        closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = closed.local_addr().unwrap().to_string();

        let refused = get(&address, "/").await.unwrap_err();

        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
    }
}
