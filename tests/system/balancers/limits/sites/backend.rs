//! The application behind a site, and its service for single sign-on.

use std::{io, net::SocketAddr};

use tokio::{
    io::{AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
};

use crate::support::balancers::http::message;

const UPGRADE: &str = "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\n\
    Upgrade: websocket\r\nSec-WebSocket-Accept: ICX+Yqv66kxgM0FcWaLWlFLwTAI=\r\n\r\nhello";

/// Serves until the test ends.
pub(super) async fn start() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();

    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(BufReader::new(stream)));
        }
    });
    address
}

/// Answers with the request's line and body, so that a comparison shows what has arrived.
async fn serve(mut stream: BufReader<TcpStream>) -> io::Result<()> {
    while let Some((head, body)) = message(&mut stream).await? {
        let has = |header: &str| head.iter().any(|line| line == header);
        if has("upgrade: websocket") {
            return stream.write_all(UPGRADE.as_bytes()).await;
        }

        let line = &head[0];
        let status = match line.split_once("/status/") {
            Some((_, rest)) => &rest[..3],
            None if line.contains("/sign-on") && !has("x-token: good") => "401",
            None => "200",
        };
        let cache = if line.contains("/cached") {
            "Cache-Control: public, max-age=600\r\nDate: Fri, 01 Jan 2100 00:00:00 GMT\r\n"
        } else {
            ""
        };

        let text = format!("{line} {body}");
        let len = text.len();
        let answer = format!("HTTP/1.1 {status} X\r\n{cache}Content-Length: {len}\r\n\r\n{text}");
        stream.write_all(answer.as_bytes()).await?;
    }
    Ok(())
}
