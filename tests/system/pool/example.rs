//! The complete proxy of `examples/hyper_proxy.rs`. The test plays both the visitor and the
//! backend.

use std::{net::SocketAddr, process::Command};

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};

use super::faulty::{Arrivals, Fault, Faulty};
use super::{Proxy, nginx};
use crate::support::agents::Desk;
use crate::support::balancers::http::{Backend, message};
use crate::support::ports::reserved_port;
use crate::support::wait::{Wait, until};

type Connection = BufReader<TcpStream>;

async fn ask(to: SocketAddr, headers: &str) -> Connection {
    let mut visitor = BufReader::new(TcpStream::connect(to).await.unwrap());
    visitor
        .write_all(format!("GET / HTTP/1.1\r\nhost: shop\r\n{headers}\r\n").as_bytes())
        .await
        .unwrap();
    visitor
}

async fn text(connection: &mut Connection) -> Option<String> {
    let (head, body) = message(connection).await.ok()??;
    Some(head.join("\n").to_lowercase() + "\n" + &body)
}

async fn get(to: SocketAddr) -> String {
    text(&mut ask(to, "").await).await.unwrap()
}

/// The next connection that brings a request, and is not only a check.
async fn next_request(backend: &TcpListener) -> (Connection, String) {
    loop {
        let mut connection = BufReader::new(backend.accept().await.unwrap().0);
        let Some(request) = text(&mut connection).await else {
            continue;
        };
        if !request.contains("user-agent: health-check") {
            return (connection, request);
        }

        // The check may have timed out.
        let _ = connection.write_all(b"HTTP/1.1 204 OK\r\n\r\n").await;
    }
}

#[tokio::test]
async fn a_drain_ends_a_websocket_and_sigterm_waits_for_a_request() {
    let mut proxy = Proxy::start(&[]).await;
    let backend = TcpListener::bind("127.0.0.1:0").await.unwrap();
    proxy.order(&format!(
        "backends add web-1 {} --pool web",
        backend.local_addr().unwrap()
    ));

    let mut visitor = ask(proxy.front, "connection: upgrade\r\nupgrade: WebSocket\r\n").await;
    let (mut socket, request) = next_request(&backend).await;
    assert!(request.contains("upgrade: websocket"), "{request}");
    socket
        .write_all(b"HTTP/1.1 101 OK\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n")
        .await
        .unwrap();
    assert!(
        text(&mut visitor)
            .await
            .unwrap()
            .starts_with("http/1.1 101")
    );
    visitor.write_u8(7).await.unwrap();
    assert_eq!(socket.read_u8().await.unwrap(), 7);
    proxy.order("drain web-1 --wait 60");
    assert!(visitor.read_u8().await.is_err());
    proxy.order("undrain web-1");

    let forged =
        "connection: x-hop, host\r\nx-hop: 1\r\nupgrade: h2c\r\nx-forwarded-for: 192.0.2.1\r\n";
    let mut visitor = ask(proxy.front, forged).await;
    let (mut open, request) = next_request(&backend).await;
    assert_eq!(
        request.trim(),
        "get / http/1.1\nhost: shop\nx-forwarded-for: 127.0.0.1"
    );
    proxy.process.signal("TERM");
    until("it accepts no more", || {
        std::net::TcpStream::connect(proxy.front).is_err()
    })
    .await;
    open.write_all(b"HTTP/1.1 200 OK\r\nkeep-alive: timeout=5\r\ncontent-length: 4\r\n\r\ngood")
        .await
        .unwrap();
    let answer = text(&mut visitor).await.unwrap();
    assert!(
        answer.ends_with("good") && !answer.contains("keep-alive"),
        "{answer}"
    );
    assert_eq!(proxy.process.ended().await, Some(0));
}

#[tokio::test]
async fn the_commands_drain_a_backend_in_one_of_its_pools() {
    let proxy = Proxy::start(&[]).await;
    let backends = [Backend::start("web-1").await, Backend::start("web-2").await];
    for Backend { name, address, .. } in &backends {
        proxy.order(&format!(
            "backends add {name} {address} --pool web --pool api"
        ));
    }
    let is_first_used = async || {
        let mut answers = String::new();
        for _ in 0..40 {
            answers += &get(proxy.front).await;
        }
        answers.contains("web-1")
    };
    assert!(is_first_used().await);

    proxy.order("drain api/web-1 --wait 20");
    assert!(is_first_used().await);
    proxy.order("undrain api/web-1");

    proxy.order("drain web/web-1 --wait 20");
    assert!(!is_first_used().await);

    // An order says which other order on the same backend limits its effect.
    proxy.order("weight api/web-1 5");
    let answer = proxy.order("weight web-1 default");
    assert!(answer.contains("api/web-1 keeps the weight 5"), "{answer}");

    proxy.order("disable web-1");
    let answer = proxy.order("enable api/web-1");
    assert!(answer.contains("web-1 is still disabled"), "{answer}");
}

#[tokio::test]
async fn a_second_host_is_refused_and_a_chunked_get_keeps_its_body() {
    let proxy = Proxy::start(&[]).await;
    let backend = TcpListener::bind("127.0.0.1:0").await.unwrap();
    proxy.order(&format!(
        "backends add web-1 {} --pool web",
        backend.local_addr().unwrap()
    ));
    let refusal = text(&mut ask(proxy.front, "host: blog\r\n").await)
        .await
        .unwrap();
    assert!(refusal.starts_with("http/1.1 400"), "{refusal}");
    let _visitor = ask(
        proxy.front,
        "transfer-encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n",
    )
    .await;
    let (_, request) = next_request(&backend).await;
    assert!(request.contains("transfer-encoding: chunked"), "{request}");
}

/// An upload whose visitor waits for `100 Continue`. Returns the statuses that the visitor gets,
/// and whether the backend was asked to continue too.
async fn upload(front: SocketAddr, backend: &TcpListener) -> (Vec<String>, bool) {
    let mut visitor = BufReader::new(TcpStream::connect(front).await.unwrap());
    let head = "POST / HTTP/1.1\r\nhost: shop\r\nexpect: 100-continue\r\ncontent-length: 4\r\n\r\n";
    visitor.write_all(head.as_bytes()).await.unwrap();
    let interim = text(&mut visitor).await.unwrap();
    visitor.write_all(b"data").await.unwrap();

    let (mut connection, request) = next_request(backend).await;
    assert!(request.ends_with("data"), "{request}");
    let answer = b"HTTP/1.1 201 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
    connection.write_all(answer).await.unwrap();

    let last = text(&mut visitor).await.unwrap();
    (
        vec![status(&interim), status(&last)],
        request.contains("expect"),
    )
}

/// Asks for a `WebSocket`, to which the backend gives this answer. Returns the visitor's status,
/// and both ends.
async fn upgrade(
    front: SocketAddr,
    backend: &TcpListener,
    answer: &[u8],
) -> (String, [Connection; 2]) {
    let mut visitor = ask(
        front,
        "connection: keep-alive, upgrade\r\nupgrade: websocket\r\n",
    )
    .await;
    let (mut socket, request) = next_request(backend).await;
    assert!(request.contains("upgrade: websocket"), "{request}");

    socket.write_all(answer).await.unwrap();
    let status = status(&text(&mut visitor).await.unwrap());
    (status, [visitor, socket])
}

fn status(response: &str) -> String {
    response.split(' ').nth(1).unwrap().into()
}

#[tokio::test]
async fn expectations_and_upgrades_pass_as_they_do_through_nginx() {
    let backend = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = backend.local_addr().unwrap();
    let desk = Desk::new();
    let http = format!(
        "proxy_http_version 1.1; proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection upgrade;
         server {{ listen @FRONT; location / {{ proxy_pass http://{address}; }} }}"
    );
    let Some(twin) = nginx(&desk, &http).await else {
        return;
    };
    let proxy = Proxy::start(&[]).await;
    proxy.order(&format!("backends add web-1 {address} --pool web"));

    for front in [twin.front, proxy.front] {
        let (statuses, is_asked) = upload(front, &backend).await;
        assert_eq!(statuses, ["100", "201"]);
        assert!(!is_asked);

        let refusal = b"HTTP/1.1 403 No\r\nconnection: close\r\ncontent-length: 0\r\n\r\n";
        assert_eq!(upgrade(front, &backend, refusal).await.0, "403");

        // The first frame comes in one packet with the head.
        let consent = b"HTTP/1.1 101 OK\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n\x07";
        let (status, [mut visitor, mut socket]) = upgrade(front, &backend, consent).await;
        assert_eq!(status, "101");
        assert_eq!(visitor.read_u8().await.unwrap(), 7);
        visitor.write_u8(8).await.unwrap();
        assert_eq!(socket.read_u8().await.unwrap(), 8);

        drop(socket);
        assert!(visitor.read_u8().await.is_err());
    }
}

#[tokio::test]
async fn the_check_finds_a_backend_that_connects_but_answers_with_errors() {
    let proxy = Proxy::start(&[("CHECK_PATH", "/ready")]).await;
    let broken = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let backup = Backend::start("backup").await;
    proxy.order(&format!(
        "backends add web-1 {} --pool web",
        broken.local_addr().unwrap()
    ));
    proxy.order(&format!(
        "backends add backup-1 {} --pool backup",
        backup.address
    ));

    tokio::spawn(async move {
        loop {
            let mut connection = BufReader::new(broken.accept().await.unwrap().0);
            let request = text(&mut connection).await.unwrap_or_default();
            let status = if request.starts_with("get /ready ") {
                503
            } else {
                200
            };
            let answer =
                format!("HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
            let _ = connection.write_all(answer.as_bytes()).await;
        }
    });

    let wait = Wait::begin();
    while !get(proxy.front).await.ends_with("backup") {
        wait.pause("the backup pool serves").await;
    }
}

async fn until_shown(metrics: SocketAddr, series: &[&str]) {
    let wait = Wait::begin();
    for line in series {
        while !get(metrics)
            .await
            .replace("node_id=\"cluster\"", "")
            .contains(line)
        {
            wait.pause(line).await;
        }
    }
}

#[tokio::test]
async fn the_backup_pool_serves_and_the_metrics_show_the_empty_pool_and_the_limits() {
    let metrics = reserved_port();
    let proxy = Proxy::start(&[("METRICS", &metrics.to_string())]).await;
    for name in ["web", "backup"] {
        proxy.order(&format!(
            "backends add {name}-1 {} --pool {name}",
            Backend::start(name).await.address
        ));
    }
    assert!(get(proxy.front).await.ends_with("web"));
    proxy.order("drain web-1");
    proxy.order("limits set all edge/* 1/h");
    assert!(get(proxy.front).await.ends_with("backup"));
    assert!(get(proxy.front).await.starts_with("http/1.1 429"));
    let series = [
        "phalanx_pools_empty{} 1",
        "phalanx_pool_backends_ready{,pool=\"web\"} 0",
        "phalanx_drains{,answer=\"drained\"} 1",
        "phalanx_limit_rules{} 1",
        "phalanx_limit_overflows_total{} 0",
        "phalanx_limit_checks_total{,rule=\"all\",outcome=\"denied\"} 1",
    ];
    until_shown(metrics, &series).await;
    proxy.order("undrain web-1");
    until_shown(
        metrics,
        &[
            "phalanx_pools_empty{} 0",
            "timestamp_seconds{,backend=\"web-1\"} NaN",
        ],
    )
    .await;
}

#[tokio::test]
async fn the_metrics_name_a_backend_that_is_set_aside() {
    let metrics = reserved_port();
    let proxy = Proxy::start(&[("METRICS", &metrics.to_string())]).await;
    let backend = Faulty::start(&Arrivals::default());
    backend.fault.send_replace(Fault::Only5xx);
    proxy.order(&format!(
        "backends add web-1 {} --pool web",
        backend.address
    ));
    for _ in 0..5 {
        assert!(get(proxy.front).await.starts_with("http/1.1 500"));
    }
    until_shown(
        metrics,
        &[r#"phalanx_backend_unused{,agent="cluster",cause="failing",backend="web-1"} 1"#],
    )
    .await;
}

#[tokio::test]
async fn the_proxy_outlives_a_lack_of_file_descriptors() {
    let proxy = Proxy::start(&[]).await;
    let limited = Command::new("prlimit")
        .args(["--nofile=64", "--pid"])
        .arg(proxy.process.id().to_string())
        .status();
    assert!(limited.unwrap().success());
    let idle: Vec<_> = (0..70)
        .map(|_| std::net::TcpStream::connect(proxy.front).unwrap())
        .collect();
    until("they have run out", || {
        proxy.desk.log("proxy").contains("cannot accept")
    })
    .await;
    drop(idle);
    assert!(get(proxy.front).await.starts_with("http/1.1 503"));
}
