//! Checks of real backends: nginx with certificates from openssl, and gRPC's own health service.

use std::{
    fmt::Write as _,
    fs,
    io::{BufRead as _, BufReader, Write as _},
    net::TcpListener,
    process::{Command, Stdio},
};

use crate::support::{
    agents::{Agent, Desk},
    ports::reserved_port,
    process::{Process, outcome},
    skip::{find, require, skip},
    wait::{Wait, until},
};

const HEALTHY: &str = "\"healthy\"";
const TRUST: &str = "tls.ca = 'ca.pem'\ntls.server-name = 'shop.test'";
const CLIENT: &str = "tls.cert = 'client.pem'\ntls.key = 'client.key'";

/// A desk with the self-signed `ca` and `own`, and with `server`, `client` and `expired` from `ca`.
fn certified() -> Option<Desk> {
    let desk = require("openssl", "version").then(Desk::new)?;
    let openssl = |line: String| {
        let run = Command::new("openssl")
            .args(line.split_whitespace())
            .current_dir(&desk.dir)
            .output()
            .unwrap();
        assert!(run.status.success(), "{line}: {}", outcome(&run).err);
    };
    let request = |name| {
        format!(
            "req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout {name}.key -subj /CN={name}"
        )
    };
    for name in ["ca", "own"] {
        openssl(format!(
            "{} -x509 -addext subjectAltName=IP:127.0.0.1 -out {name}.pem",
            request(name)
        ));
    }
    fs::write(desk.path("names"), "subjectAltName=DNS:shop.test").unwrap();
    for (name, options) in [
        ("server", "-extfile names"),
        ("client", ""),
        ("expired", "-extfile names -days -1"),
    ] {
        openssl(format!("{} -out request", request(name)));
        openssl(format!(
            "x509 -req -in request -CA ca.pem -CAkey ca.key -CAcreateserial -out {name}.pem {options}"
        ));
    }
    Some(desk)
}

/// A backend's name, its port, the keys of its check, and a part of its report.
type Case = (&'static str, u16, String, &'static str);

/// Starts an agent whose system roots are `own.pem`, and waits for the report of each case.
async fn check_all(desk: &Desk, cases: &[Case]) -> Agent {
    let mut tables = "log = 'info,phalanx=debug'\n".to_owned();
    for (name, port, keys, _) in cases {
        _ = writeln!(
            tables,
            "[[check]]\nbackends.{name} = '127.0.0.1:{port}'\ninterval = 0.5\nrise = 1\nfall = 1\n{keys}"
        );
    }
    desk.configure("lb-1", "bind-port = 0", &tables);
    let mut command = desk.command(&[
        "agent",
        "--config",
        desk.path("lb-1.toml").to_str().unwrap(),
    ]);
    command
        .current_dir(desk.path("lb-1"))
        .env("SSL_CERT_FILE", desk.path("own.pem"))
        .env_remove("SSL_CERT_DIR");
    let agent = desk.agent("lb-1", desk.logged("lb-1", &mut command));
    for (name, _, _, report) in cases {
        reported(desk, &agent, name, report).await;
    }
    agent
}

async fn reported(desk: &Desk, agent: &Agent, name: &str, report: &str) {
    let wait = Wait::begin();
    loop {
        let shown = desk
            .run(agent, &["backends", "show", name, "--json"], "")
            .out;
        assert!(!shown.contains("sesame"), "{shown}");
        if shown.contains(report) {
            return assert!(report == HEALTHY || !shown.contains(HEALTHY), "{shown}");
        }
        wait.pause(&format!("{name} has {report}: {shown}")).await;
    }
}

/// Starts nginx with a server for each port, certificate and further directives.
fn nginx(desk: &Desk, servers: &[(u16, &str, &str)]) -> Option<Process> {
    let mut text =
        "daemon off; master_process off; pid nginx.pid; events {} http { access_log off;"
            .to_owned();
    for kind in ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"] {
        _ = write!(text, "{kind}_temp_path temp;");
    }
    for (port, name, more) in servers {
        _ = writeln!(
            text,
            "server {{ listen 127.0.0.1:{port} ssl; ssl_certificate {name}.pem; ssl_certificate_key {name}.key; {more} \
             return 200 '$ssl_protocol $ssl_server_name $host $http_x_token'; }}"
        );
    }
    fs::write(desk.path("nginx.conf"), text + "}").unwrap();
    let mut command = desk.command_of(
        find("nginx")?,
        &["-c", "nginx.conf", "-e", "nginx.log", "-p"],
    );
    Some(Process::spawn(command.arg(desk.dir.path())))
}

#[tokio::test]
#[expect(clippy::too_many_lines, reason = "a table")]
async fn nginx_is_checked_over_tls_through_a_renewal_and_a_restart() {
    let Some(desk) = certified() else { return };
    let [new, old, mutual, own, expired] = [(); 5].map(|()| reserved_port().port());
    let servers = [
        (new, "server", "ssl_protocols TLSv1.3;"),
        (old, "server", "ssl_protocols TLSv1.2;"),
        (
            mutual,
            "server",
            "ssl_verify_client on; ssl_client_certificate ca.pem;",
        ),
        (own, "own", ""),
        (expired, "expired", ""),
    ];
    let Some(server) = nginx(&desk, &servers) else {
        return;
    };
    let copy = |from, to| fs::copy(desk.path(from), desk.path(to)).unwrap();
    copy("own.pem", "renewed.pem");
    copy("own.key", "renewed.key");
    let saved = format!(
        "\u{feff}{}",
        fs::read_to_string(desk.path("ca.pem"))
            .unwrap()
            .replace('\n', "\r\n")
    );
    fs::write(
        desk.path("windows.pem"),
        saved
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect::<Vec<_>>(),
    )
    .unwrap();
    let https = |keys: &str| format!("https = '/'\n{keys}");
    let trusted = |keys: &str| https(&format!("{TRUST}\n{keys}"));
    let cases = [
        (
            "new",
            new,
            trusted("body = 'TLSv1.3 shop.test shop.test'"),
            HEALTHY,
        ),
        (
            "old",
            old,
            trusted(
                "headers = { Host = 'a.test', X-Token = 'sesame' }\nbody = '1.2 shop.test a.test sesame'",
            ),
            HEALTHY,
        ),
        (
            "by-host",
            new,
            https("tls.ca = 'windows.pem'\nhost = 'shop.test:443'"),
            HEALTHY,
        ),
        ("system", own, https(""), HEALTHY),
        ("mutual", mutual, trusted(CLIENT), HEALTHY),
        ("handshake", new, format!("tcp = true\n{TRUST}"), HEALTHY),
        (
            "body",
            new,
            trusted("headers.X-Token = 'sesame'\nbody = 'well'"),
            "lacks the expected text",
        ),
        ("untrusted", new, https("host = 'shop.test'"), "not trusted"),
        (
            "self-signed",
            own,
            https("tls.ca = 'ca.pem'"),
            "not trusted",
        ),
        (
            "misnamed",
            new,
            https("tls.ca = 'ca.pem'"),
            "alternative name 127.0.0.1",
        ),
        (
            "misnamed-root",
            own,
            https("host = 'a.test'"),
            "alternative name a.test",
        ),
        ("expired", expired, trusted(""), "has expired"),
        ("no-grpc", new, "grpc = true".into(), "HTTP/2"),
        (
            "renewed",
            mutual,
            trusted("tls.cert = 'renewed.pem'\ntls.key = 'renewed.key'"),
            "HTTP status 400",
        ),
    ];
    let agent = check_all(&desk, &cases).await;

    copy("client.pem", "renewed.pem");
    until("half a renewal is logged", || {
        desk.log("lb-1").contains("it is not the key of")
    })
    .await;
    copy("client.key", "renewed.key");
    reported(&desk, &agent, "renewed", HEALTHY).await;

    drop(server);
    reported(&desk, &agent, "mutual", "connection refused").await;
    let _server = nginx(&desk, &servers);
    reported(&desk, &agent, "mutual", HEALTHY).await;
    assert!(!desk.log("lb-1").contains("sesame"));
}

#[tokio::test]
async fn a_grpc_backend_is_healthy_only_while_it_serves() {
    let import = Command::new("python3")
        .args(["-c", "import grpc_health.v1.health"])
        .output();
    if !import.is_ok_and(|run| run.status.success()) {
        return skip("Python's grpcio-health-checking is not installed");
    }
    let Some(desk) = certified() else { return };
    let mut python = Command::new("python3");
    python
        .args(["-c", include_str!("grpc_backend.py")])
        .args(["server.key", "server.pem", "ca.pem"].map(|it| desk.path(it)));
    let mut server = Process::spawn(python.stdin(Stdio::piped()).stdout(Stdio::piped()));
    let ports = BufReader::new(server.0.stdout.take().unwrap())
        .lines()
        .next()
        .unwrap()
        .unwrap();
    let [plain, secure] =
        <[_; 2]>::from(ports.split_once(' ').unwrap()).map(|port| port.parse().unwrap());
    let cases = [
        (
            "whole",
            plain,
            "grpc = true\nheaders.X-Token = 'sesame'".into(),
            HEALTHY,
        ),
        (
            "shop",
            secure,
            format!("grpc = 'shop'\n{TRUST}\n{CLIENT}"),
            HEALTHY,
        ),
        (
            "other",
            plain,
            "grpc = 'other'".into(),
            "does not know the service",
        ),
    ];
    let agent = check_all(&desk, &cases).await;
    for (status, report) in [
        ("NOT_SERVING", "NOT_SERVING"),
        ("SERVING", HEALTHY),
        ("UNKNOWN", "health UNKNOWN"),
    ] {
        writeln!(server.0.stdin.as_ref().unwrap(), "{status}").unwrap();
        reported(&desk, &agent, "shop", report).await;
    }
}

#[test]
fn a_mistake_on_the_checkers_side_keeps_the_agent_from_starting() {
    let Some(desk) = certified() else { return };
    for (keys, said) in [
        ("tls.ca = 'none.pem'", "none.pem: it cannot be read"),
        ("tls.ca = '.'", "no regular file"),
        ("tls.ca = 'ca.key'", "ca.key: it has no certificate"),
        (
            "tls = { ca = 'ca.pem', cert = 'client.pem', key = 'client.pem' }",
            "no usable private key",
        ),
        (
            "tls = { ca = 'ca.pem', cert = 'client.pem', key = 'own.key' }",
            "not the key of",
        ),
        (
            "tls = { ca = 'ca.pem', cert = 'expired.pem', key = 'expired.key' }",
            "renew it",
        ),
        ("headers = ['X-Token: sesame']", "headers are a table"),
        ("headers = { X-Token = sesame }", "line "),
        ("[check.headers]\nX-Token = sesame", "line "),
    ] {
        desk.configure(
            "lb-1",
            "bind-port = 0",
            &format!("[[check]]\nhttps = '/'\n{keys}"),
        );
        let run = outcome(
            &desk
                .command(&["agent", "--config", "lb-1.toml"])
                .output()
                .unwrap(),
        );
        assert!(
            run.code != Some(0) && run.err.contains(said) && !run.err.contains("sesame"),
            "{keys}: {}",
            run.err
        );
    }
}

#[tokio::test]
async fn a_check_follows_a_backend_into_and_out_of_its_second_pool() {
    let (desk, open) = (Desk::new(), TcpListener::bind("127.0.0.1:0").unwrap());
    desk.configure(
        "lb-1",
        "bind-port = 0",
        "[[check]]\npool = 'api'\ntcp = true",
    );
    let agent = desk.start_configured("lb-1").await;
    let (closed, open) = (
        reserved_port().to_string(),
        open.local_addr().unwrap().to_string(),
    );
    for (address, report) in [(&closed, "connection refused"), (&open, HEALTHY)] {
        desk.ok(
            &agent,
            &[
                "backends", "add", "a", address, "--pool", "web", "--pool", "api",
            ],
        );
        reported(&desk, &agent, "a", report).await;
    }
    desk.ok(
        &agent,
        &[
            "backends",
            "add",
            "a",
            &open,
            "--pool",
            "web",
            "--below-floor",
        ],
    );
    until("the report is withdrawn", || {
        !desk
            .ok(&agent, &["backends", "show", "a", "--json"])
            .contains(HEALTHY)
    })
    .await;
}

#[tokio::test]
async fn a_certificate_with_only_a_common_name_passes_where_the_check_skips_verifying() {
    let Some(desk) = certified() else { return };
    let [old, new] = [(); 2].map(|()| reserved_port().port());
    let servers = [
        (old, "client", "ssl_protocols TLSv1.2;"),
        (new, "client", "ssl_protocols TLSv1.3;"),
    ];
    let Some(_server) = nginx(&desk, &servers) else {
        return;
    };
    let skipping = "https = '/'\ntls.skip-verify = true";
    let cases = [
        ("old", old, skipping.into(), HEALTHY),
        ("new", new, skipping.into(), HEALTHY),
        ("verified", new, "https = '/'".into(), "tls.skip-verify"),
    ];
    check_all(&desk, &cases).await;
}
