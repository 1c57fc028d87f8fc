//! Each recipe for rate limits on a site that exists already: with passwords, address lists,
//! single sign-on, a cache, its own headers and error pages, a WebSocket and IPv6.
//!
//! Each site runs twice, with the recipe and without. `curl` compares the two.

mod backend;
mod recipes;

use std::{fs, net::SocketAddr, process::Command};

use self::recipes::{Site, without_recipe};
use super::manual::{self, Kind, excerpt, nginx_script};
use crate::support::{
    agents::Desk,
    balancers::{Program, pair::Pair, request::Request},
    ports::reserved_port,
};

const WEBSOCKET: &str = "/socket -HConnection:Upgrade -HUpgrade:websocket \
    -HSec-WebSocket-Key:AAAAAAAAAAAAAAAAAAAAAA==";
/// A path with options of `curl`, and the status that every site answers with.
const SERVED: [(&str, u16); 11] = [
    ("/", 200),
    ("/ -6", 200),
    ("/a%2Fb//c?d=%20", 200),
    ("/form -dname=value", 200),
    ("/cached", 200),
    ("/status/403", 403),
    ("/status/503", 503),
    ("/password -ustaff:secret", 200),
    ("/office --interface 127.0.0.2", 200),
    ("/private -HX-Token:good", 200),
    (WEBSOCKET, 101),
];
const REFUSED: [(&str, u16); 5] = [
    ("/password", 401),
    ("/password -ustaff:guess", 401),
    ("/office", 403),
    ("/office -6", 403),
    ("/private", 401),
];
/// The requests whose status depends on the site.
const OTHERS: [&str; 10] = [
    "/down",
    "/recursive",
    "/status/404",
    "/.git",
    "/either",
    "/either/a%2Fb -ustaff:secret -dname=value",
    "/either --interface 127.0.0.2",
    "/unlimited",
    "/unlimited --interface 127.0.0.2",
    "/cached",
];
/// The limit's own headers, and those that differ between any two responses.
const IGNORED_HEADERS: [&str; 4] = [
    "x-ratelimit-",
    "date:",
    "age:",
    "x-envoy-upstream-service-time:",
];

/// The lines of a response, without the ignored headers.
async fn fetch(front: SocketAddr, request: &str) -> Vec<String> {
    let mut words = request.split(' ');
    let host = if request.contains("-6") {
        "[::1]"
    } else {
        "127.0.0.1"
    };
    let url = format!("http://{host}:{}{}", front.port(), words.next().unwrap());

    let mut curl = Command::new("curl");
    curl.args([
        "-sig",
        "--noproxy",
        "*",
        "--path-as-is",
        "-HHost:site",
        &url,
    ]);
    curl.args(words);
    let output = tokio::task::spawn_blocking(move || curl.output());
    let output = output.await.unwrap().unwrap();

    let text = String::from_utf8_lossy(&output.stdout).to_lowercase();
    let is_compared = |line: &&str| !IGNORED_HEADERS.iter().any(|name| line.starts_with(name));
    text.lines().filter(is_compared).map(Into::into).collect()
}

async fn status(front: SocketAddr, request: &str) -> u16 {
    let lines = fetch(front, request).await;
    let code = lines.first().and_then(|line| line.split(' ').nth(1));
    code.map_or(0, |code| code.parse().unwrap())
}

async fn assert_equal([limited, bare]: [SocketAddr; 2]) {
    for (request, expected) in SERVED.into_iter().chain(REFUSED) {
        assert_eq!(status(bare, request).await, expected, "{request}");
        assert_eq!(status(limited, request).await, expected, "{request}");
    }

    let requests = SERVED
        .into_iter()
        .chain(REFUSED)
        .map(|(request, _)| request);
    for request in requests.chain(OTHERS) {
        let response = fetch(limited, request).await;
        assert_eq!(response, fetch(bare, request).await, "{request}");
    }
}

async fn assert_denies_all(front: SocketAddr) {
    Request::get("/").until(front, 429).await;
    for (request, _) in SERVED {
        assert_eq!(status(front, request).await, 429, "{request}");
    }
}

/// The first balancer of the pair has the recipe.
async fn compare(kind: Kind) {
    let backend = backend::start().await;
    let pair = Pair::start(|desk, node, _| {
        let dir = desk.path(&format!("{node}-balancer"));
        let mut program = manual::program(kind, &dir, |front| {
            let site = Site { front, backend };
            site.configuration(kind, node == "lb-1")
        })?;
        fs::write(dir.join("users"), "staff:{PLAIN}secret\n").unwrap();

        if kind == Kind::Traefik {
            let port = program.front.port();
            let entry_point = format!(" --entryPoints.six.address=[::1]:{port}");
            program.arguments += &entry_point;
        }
        Some(program)
    });
    let Some(mut pair) = pair.await else { return };
    let fronts = pair.fronts();
    for front in fronts {
        Request::get("/").until(front, 200).await;
    }

    pair.set(&["per-client", "edge/remote_address=*", "9000/d"])
        .await;
    assert_equal(fronts).await;

    pair.set(&["per-client", "edge/remote_address=*", "0/s"])
        .await;
    assert_denies_all(fronts[0]).await;

    pair.kill_agent(0);
    assert_equal(fronts).await;
}

#[tokio::test]
async fn the_recipe_for_nginx_changes_no_response() {
    compare(Kind::Nginx).await;
}

#[tokio::test]
async fn the_recipe_for_traefik_changes_no_response() {
    compare(Kind::Traefik).await;
}

#[tokio::test]
async fn the_recipe_for_caddy_changes_no_response() {
    compare(Kind::Caddy).await;
}

#[tokio::test]
async fn the_recipe_for_envoy_changes_no_response() {
    compare(Kind::Envoy).await;
}

#[tokio::test]
async fn the_recipe_for_haproxy_changes_no_response() {
    let backend = backend::start().await;
    let pair = Pair::start(|desk, node, _| {
        let mut program = Program::new("haproxy", "haproxy", desk.dir.path())?;
        let (front, agent) = (program.front, reserved_port());

        let site = Site { front, backend }.haproxy();
        let text = if node == "lb-1" {
            site.replace("#+ ", "")
                .replace("127.0.0.1:8949", &agent.to_string())
                .replace("127.0.0.1:8950", &reserved_port().to_string())
                .replace("(1s)", "(1h)")
                .replace("expire 10s", "expire 1h")
        } else {
            without_recipe(&site)
        };
        desk.write(&format!("{node}.cfg"), text);

        program.arguments = format!("-f {node}.cfg");
        program.table = format!("[haproxy-peer]\nlisten = {}", agent.port());
        Some(program)
    });
    let Some(pair) = pair.await else { return };
    let [limited, bare] = pair.fronts();

    assert_equal([limited, bare]).await;

    for request in ["/", "/ -6", "/ --interface 127.0.0.2"] {
        while status(limited, request).await == 200 {}
    }
    assert_denies_all(limited).await;
}

/// Runs a command of the manual beside an `nginx.conf` with these lines in its `http`.
fn run_beside_nginx(http: &str, command: &str) -> Option<String> {
    let desk = Desk::new();
    let dir = desk.path("nginx");
    manual::program(Kind::Nginx, &dir, |_| nginx_script(http))?;

    let command = command.replace("nginx -", "nginx -p . -c nginx.conf -e stderr -");
    let output = Command::new("sh")
        .args(["-c", &command])
        .current_dir(dir)
        .output();
    Some(String::from_utf8(output.unwrap().stdout).unwrap())
}

fn documented_site() -> String {
    excerpt("listen 8080")
        .replace("8080", &reserved_port().to_string())
        .replace("http://web", "http://phalanx")
}

#[test]
fn nginx_refuses_the_limit_where_it_would_replace_an_access_rule() {
    for rule in ["satisfy any;", "auth_request /sign-on;"] {
        for place in ["server {", "listen ", "proxy_pass "] {
            let site = documented_site().replace(place, &format!("{rule} {place}"));
            let Some(said) = run_beside_nginx(&site, "nginx -t 2>&1") else {
                return;
            };
            assert!(said.contains("is duplicate"), "{site}: {said}");
        }
    }
}

#[test]
fn the_manuals_command_finds_a_nested_location_that_the_limit_would_open() {
    let nested = "location /admin {\n satisfy any;\n}\n proxy_pass ";
    let site = documented_site().replace("proxy_pass ", nested);
    let Some(said) = run_beside_nginx(&site, excerpt("nginx -T")) else {
        return;
    };

    let lines: Vec<_> = said.lines().map(str::trim).collect();
    let found = ["location /admin {", "satisfy any;"];
    assert!(lines.windows(2).any(|pair| pair == found), "{said}");
}

#[tokio::test]
async fn the_manuals_protected_location_is_limited_and_stays_closed() {
    let protected = excerpt("location @admin").replace("staff.htpasswd", "/dev/null");
    let edit = |text: String| text.replace("location / {", &format!("{protected} location / {{"));
    let Some(pair) = Pair::edited(Kind::Nginx, edit).await else {
        return;
    };
    pair.set(&["per-client", "edge/remote_address=*", "2/d"])
        .await;

    for expected in [401, 401, 429] {
        assert_eq!(status(pair.fronts()[0], "/admin").await, expected);
    }
}
