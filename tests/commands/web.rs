//! The agent's HTTP server over plain sockets: metrics, the live view's routes, and misbehaving
//! clients. `tests/browser` tests the page itself.

use std::{
    collections::BTreeSet,
    fs,
    io::{BufRead as _, BufReader, Read as _, Write as _},
    net::{SocketAddr, TcpListener, TcpStream},
    path::{Path, PathBuf},
};

use crate::support::{
    agents::{Agent, Desk},
    ports::reserved_port,
    skip::skip,
    wait::{LIMIT, until},
};

/// Starts the agent `a`, without peers.
async fn start(desk: &Desk, options: &[&str]) -> Agent {
    desk.configure("a", "bind-port = 0", "");
    let mut command = desk.command(&[&["agent", "--config", "a.toml"], options].concat());
    desk.serving("a", || desk.agent("a", desk.logged("a", &mut command)))
        .await
}

/// The rest of the log line that contains `mark`.
fn logged(desk: &Desk, mark: &str) -> Option<String> {
    let log = desk.log("a");
    let (whole_lines, _) = log.rsplit_once('\n')?;
    whole_lines
        .lines()
        .find_map(|line| Some(line.split_once(mark)?.1.to_owned()))
}

/// Waits for the address at which `what` is served.
async fn address_of(desk: &Desk, what: &str) -> SocketAddr {
    let mark = format!("{what} at http://");
    until("it says where it serves", || logged(desk, &mark).is_some()).await;
    logged(desk, &mark)
        .unwrap()
        .split('/')
        .next()
        .unwrap()
        .parse()
        .unwrap()
}

/// Sends bytes and reads what comes until the other side closes.
fn send(site: SocketAddr, bytes: &[u8]) -> String {
    let mut stream = TcpStream::connect(site).unwrap();
    stream.set_read_timeout(Some(LIMIT)).unwrap();
    let _ = stream.write_all(bytes); // it may have seen enough before the end
    let mut answer = Vec::new();
    let _ = stream.read_to_end(&mut answer); // nor need it read all of it
    String::from_utf8(answer).unwrap()
}

fn get(site: SocketAddr, path: &str) -> String {
    send(
        site,
        format!("GET {path} HTTP/1.1\r\nHost: {site}\r\n\r\n").as_bytes(),
    )
}

fn status(answer: &str) -> &str {
    answer.split(' ').nth(1).unwrap_or(answer)
}

/// Everything in a text that looks like the name of one of our metrics.
fn names(text: &str) -> BTreeSet<String> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    words
        .filter(|word| word.starts_with("phalanx_"))
        .map(Into::into)
        .collect()
}

#[tokio::test]
async fn dashboard_and_alerts_name_only_what_an_agent_serves() {
    let desk = Desk::new();
    let _agent = start(&desk, &["--metrics", "127.0.0.1:0"]).await;
    let site = address_of(&desk, "metrics").await;
    let page = get(site, "/metrics");
    assert_eq!(status(&page), "200");
    assert!(
        page.contains("\r\ncontent-type: text/plain; version=0.0.4"),
        "{page}"
    );
    assert!(
        page.contains(r#"phalanx_members{node_id="a",zone="",status="alive"} 1"#),
        "{page}"
    );
    // Some are served only once there is a peer or a provider. The documentation lists all but the
    // diagnostic counters, which describe themselves.
    let read =
        |file: &str| fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(file)).unwrap();
    let mut listed = names(&read("docs/metrics.md"));
    let described = page
        .lines()
        .filter_map(|line| line.strip_prefix("# HELP ")?.split_once(' '));
    listed.extend(
        described
            .map(|(name, _)| name.to_owned())
            .filter(|name| name.ends_with("_total")),
    );
    for (from, text) in [
        ("the agent", page),
        ("contrib/grafana.json", read("contrib/grafana.json")),
        ("contrib/alerts.yml", read("contrib/alerts.yml")),
    ] {
        let named = names(&text);
        assert!(named.len() > 10, "{from}: {named:?}");
        for name in named {
            let of = ["_bucket", "_sum", "_count"]
                .iter()
                .find_map(|part| name.strip_suffix(part));
            assert!(
                listed.contains(of.unwrap_or(&name)) || listed.contains(&name),
                "{from}: {name} is not listed"
            );
        }
    }
    assert_eq!(status(&get(site, "/")), "404");
}

#[tokio::test]
async fn the_series_of_a_pool_and_a_drain_leave_the_page_with_them() {
    let desk = Desk::new();
    let agent = start(&desk, &["--metrics", "127.0.0.1:0"]).await;
    let site = address_of(&desk, "metrics").await;
    let has = |series: &str| get(site, "/metrics").contains(&format!("\nphalanx_{series}"));
    assert!(has(&format!(
        r#"build_info{{node_id="a",version="{}"}} 1"#,
        env!("CARGO_PKG_VERSION")
    )));
    for name in ["web-1", "web-2"] {
        desk.ok(
            &agent,
            &[
                "backends",
                "add",
                name,
                &reserved_port().to_string(),
                "--pool",
                "web",
            ],
        );
    }
    desk.ok(&agent, &["drain", "web-1"]);
    desk.ok(&agent, &["limits", "set", "all", "*", "1/s"]);
    for series in [
        r#"pool_backends{node_id="a",pool="web"} 2"#,
        r#"pool_backends_ready{node_id="a",pool="web"} 1"#,
        r#"backends{node_id="a",state="ready"} 1"#,
        r#"drain_oldest_timestamp_seconds{node_id="a",backend="web-1"} "#,
        r#"limit_rules{node_id="a"} 1"#,
    ] {
        until(series, || has(series)).await;
    }
    desk.ok(&agent, &["undrain", "web-1"]);
    for name in ["web-1", "web-2"] {
        desk.ok(&agent, &["backends", "remove", name, "--below-floor"]);
    }
    for series in [
        "pool_backends{",
        "pool_backends_ready{",
        "drain_oldest_timestamp_seconds{",
    ] {
        until(&format!("{series} is gone"), || !has(series)).await;
    }
}

#[tokio::test]
async fn a_page_is_served_with_a_policy_that_forbids_what_it_does_not_need() {
    let desk = Desk::new();
    let agent = start(&desk, &["--ui", "127.0.0.1:0"]).await;
    let site = address_of(&desk, "live view").await;
    for (path, kind) in [
        ("/", "text/html"),
        ("/app.js", "text/javascript"),
        ("/style.css", "text/css"),
    ] {
        let answer = get(site, path);
        assert_eq!(status(&answer), "200", "{path}");
        assert!(
            answer.contains(&format!("\r\ncontent-type: {kind}")),
            "{answer}"
        );
        assert!(
            answer.contains("\r\ncontent-security-policy: default-src 'none'; script-src 'self'"),
            "{answer}"
        );
        assert!(
            !answer.contains("http://") || !answer.contains("https://"),
            "{path} names another host"
        );
    }
    for file in fs::read_dir(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/src/bin/phalanx/agent/web/page"
    ))
    .unwrap()
    {
        let name = file
            .unwrap()
            .file_name()
            .into_string()
            .unwrap()
            .replace("index.html", "");
        assert_eq!(status(&get(site, &format!("/{name}"))), "200", "{name}");
    }
    for (path, expected) in [
        ("/metrics", "404"),
        ("/../Cargo.toml", "404"),
        ("/state", "200"),
        ("/state?type=%", "200"),
    ] {
        assert_eq!(status(&get(site, path)), expected, "{path}");
    }
    desk.run(&agent, &["set", "health", "a b", "<b>"], "");
    let table = get(site, "/state?type=health&filter=a+b");
    assert!(
        table.contains(r#""key":"a b""#) && table.contains(r#""value":"<b>""#),
        "{table}"
    );

    desk.ok(&agent, &["set", "logins", "id-4711", "alice"]);
    let table = get(site, "/state?type=logins");
    assert!(
        !table.contains("id-4711") && !table.contains("alice"),
        "{table}"
    );

    let post = format!("POST /state HTTP/1.1\r\nHost: {site}\r\nContent-Length: 0\r\n\r\n");
    assert_eq!(status(&send(site, post.as_bytes())), "405");
}

#[tokio::test]
async fn host_names_are_refused_to_prevent_dns_rebinding() {
    let desk = Desk::new();
    let _agent = start(&desk, &["--ui", "127.0.0.1:0", "--metrics", "127.0.0.1:0"]).await;
    for (site, path) in [
        (address_of(&desk, "live view").await, "/live"),
        (address_of(&desk, " metrics").await, "/metrics"),
    ] {
        let ask = |host: &str| {
            send(
                site,
                format!("GET {path} HTTP/1.1\r\n{host}\r\n\r\n").as_bytes(),
            )
        };
        assert_eq!(
            status(&ask(&format!("Host: evil.example:{}", site.port()))),
            "421"
        );
        assert_eq!(status(&ask("Accept: */*")), "400");
        assert_eq!(status(&ask("Host: a b")), "400");
    }
}

#[tokio::test]
async fn events_come_as_they_happen() {
    let desk = Desk::new();
    let agent = start(&desk, &["--ui", "127.0.0.1:0"]).await;
    let site = address_of(&desk, "live view").await;
    let mut stream = TcpStream::connect(site).unwrap();
    stream.set_read_timeout(Some(LIMIT)).unwrap();
    stream
        .write_all(format!("GET /live HTTP/1.1\r\nHost: {site}\r\n\r\n").as_bytes())
        .unwrap();
    let mut lines = BufReader::new(stream).lines().map(Result::unwrap);
    assert!(lines.any(|line| line == "event: view"));
    assert!(lines.next().unwrap().contains(r#""node_id":"a""#));
    desk.ok(&agent, &["set", "orders", "web-1", "draining"]);
    assert!(lines.any(|line| line == "event: event"));
    let event = lines.next().unwrap();
    assert!(
        event.contains(r#""kind":"state-changed""#) && event.contains("a wrote orders record"),
        "{event}"
    );
    assert!(!event.contains("web-1"), "{event}");
}

#[tokio::test]
async fn bad_clients_are_let_go_and_others_are_served() {
    let desk = Desk::new();
    let _agent = start(&desk, &["--metrics", "127.0.0.1:0"]).await;
    let site = address_of(&desk, "metrics").await;
    let huge = format!(
        "GET /metrics HTTP/1.1\r\nHost: {site}\r\nX: {}\r\n\r\n",
        "x".repeat(1 << 20)
    );
    let answer = send(site, huge.as_bytes());
    assert!(answer.is_empty() || status(&answer) == "431", "{answer}");
    assert_eq!(status(&send(site, b"\x16\x03\x01 no http\r\n\r\n")), "400");
}

#[tokio::test]
async fn one_host_cannot_keep_another_from_the_numbers() {
    let desk = Desk::new();
    let _agent = start(&desk, &["--metrics", "127.0.0.1:0"]).await;
    let site = address_of(&desk, "metrics").await;
    // More connections than the limit, none with a complete request.
    let slow = |_| {
        let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None)?;
        socket.bind(&SocketAddr::from(([127, 0, 0, 2], 0)).into())?;
        socket.connect(&site.into())?;
        let mut stream = TcpStream::from(socket);
        let _ = stream.write_all(b"GET /metrics HTTP/1.1\r\n"); // it may have been turned away
        Ok(stream)
    };
    let Ok(slow) = (0..300).map(slow).collect::<std::io::Result<Vec<_>>>() else {
        return skip("it needs 300 open files, and the address 127.0.0.2, which Linux has");
    };
    assert_eq!(status(&get(site, "/metrics")), "200");
    let mut first = &slow[0];
    first.set_nonblocking(true).unwrap();
    let waits = first.read(&mut [0]).unwrap_err();
    assert_eq!(
        waits.kind(),
        std::io::ErrorKind::WouldBlock,
        "the first of the others has its place still"
    );
}

/// The link by which `/proc` names a connection that the server at `site` has accepted.
fn accepted_at(site: SocketAddr) -> Option<PathBuf> {
    const ESTABLISHED: &str = "01";
    let local = format!("0100007F:{:04X}", site.port());
    let table = fs::read_to_string("/proc/net/tcp").unwrap();
    let mut rows = table
        .lines()
        .map(|line| line.split_whitespace().collect::<Vec<_>>());
    let row = rows.find(|row| row[1] == local && row[3] == ESTABLISHED && row[9] != "0")?;
    Some(format!("socket:[{}]", row[9]).into())
}

#[tokio::test]
async fn a_scrape_during_the_end_of_the_agent_is_whole_or_not_begun() {
    let desk = Desk::new();
    let mut agent = start(&desk, &["--metrics", "127.0.0.1:0"]).await;
    let site = address_of(&desk, "metrics").await;
    let request = format!("GET /metrics HTTP/1.1\r\nHost: {site}\r\nConnection: close\r\n\r\n");
    // Whether there was an answer; it has to be whole.
    let scrape = |mut stream: TcpStream| {
        let mut answer = String::new();
        let _ = stream.write_all(request.as_bytes());
        if stream.read_to_string(&mut answer).is_err() || answer.is_empty() {
            return false; // it was not taken on any more
        }
        let (head, page) = answer.split_once("\r\n\r\n").unwrap();
        let length = head
            .lines()
            .find_map(|line| line.strip_prefix("content-length: "))
            .unwrap();
        assert_eq!(page.len().to_string(), length);
        true
    };
    assert!(scrape(TcpStream::connect(site).unwrap()));
    agent.signal("TERM");
    while let Ok(stream) = TcpStream::connect(site) {
        scrape(stream);
    }
    assert_eq!(agent.ended().await, Some(0));
}

mod slow {
    use super::*;

    #[tokio::test]
    async fn a_stalled_stream_is_disconnected() {
        let desk = Desk::new();
        let agent = start(&desk, &["--ui", "127.0.0.1:0"]).await;
        let site = address_of(&desk, "live view").await;
        let socket =
            socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
        socket.set_recv_buffer_size(4_096).unwrap();
        socket.connect(&site.into()).unwrap();
        let mut stream = TcpStream::from(socket);
        stream
            .write_all(format!("GET /live HTTP/1.1\r\nHost: {site}\r\n\r\n").as_bytes())
            .unwrap();
        if !Path::new("/proc/net/tcp").exists() {
            return skip("only Linux's /proc shows whether the agent has closed its end");
        }
        // A reading of /proc/net/tcp may miss or repeat rows while other sockets come and go, so it
        // only finds the socket.
        let mut link = None;
        until("the agent has accepted the connection", || {
            link = accepted_at(site);
            link.is_some()
        })
        .await;
        let is_open = || {
            let files = fs::read_dir(format!("/proc/{}/fd", agent.process.id())).unwrap();
            files
                .flatten()
                .any(|file| fs::read_link(file.path()).ok() == link)
        };
        let key = "\u{1}".repeat(500); // long once it is written down
        let output = (0..5_000)
            .take_while(|_| is_open())
            .inspect(|_| _ = desk.run(&agent, &["set", "health", &key, "x"], ""))
            .count();
        assert!(
            (50..5_000).contains(&output),
            "let go after {output} changes"
        );
        assert_eq!(status(&get(site, "/")), "200");
    }

    #[tokio::test]
    async fn a_port_that_is_taken_keeps_no_node_from_serving_and_is_waited_for() {
        let other = TcpListener::bind(reserved_port()).unwrap();
        let port = other.local_addr().unwrap().port().to_string();
        let desk = Desk::new();
        let agent = start(&desk, &["--metrics", &port]).await;
        until("it says so", || {
            logged(&desk, "no metrics").is_some_and(|said| said.contains(&port))
        })
        .await;
        desk.ok(&agent, &["members"]);
        drop(other);
        let site = address_of(&desk, "metrics").await;
        assert_eq!(status(&get(site, "/metrics")), "200");
    }
}
