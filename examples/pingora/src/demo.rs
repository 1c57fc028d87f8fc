//! The demo: processes that are killed, drained and replaced, and visitors who should not notice.

use std::{fs, mem::take, process::Command, sync::Mutex, time::Instant};

use async_trait::async_trait;
use nix::{sys::signal::*, unistd::Pid};
use phalanx::{Cluster, Config, NodeId, certs::Authority, lb::*};
use pingora::connectors::{ConnectorOptions, http::Connector};
use pingora::protocols::{ALPN, http::ServerSession};
use pingora::{apps::http_app::ServeHttp, prelude::*, services::listening::Service};
use tokio::{net::TcpSocket, task::JoinSet, time::Duration, time::sleep};

use crate::{Outcome, proxy};

const SECOND: Duration = Duration::from_secs(1);

/// A backend that answers with its name. A download takes it a second.
struct Site(String);

#[async_trait]
impl ServeHttp for Site {
    async fn response(&self, session: &mut ServerSession) -> http::Response<Vec<u8>> {
        if session.req_header().uri.path() == "/download" {
            _ = fs::write("downloading", "");
            sleep(SECOND).await;
        }
        let answer = http::Response::builder()
            .header("Server", &self.0)
            .header("Content-Length", 0);
        answer.body(Vec::new()).expect("a name is a header's value")
    }
}

pub fn site(name: &str, address: &str) -> Outcome {
    let mut server = proxy::server(&["-d"])?;
    let mut site = Service::new(name.into(), Site(name.into()));
    site.add_tcp(address);
    server
        .add_service(site)
        .add_dependency(server.bootstrap_as_a_service());
    server.run_forever()
}

struct Visit {
    is_repeated: bool, // retried at the other balancer
    has_failed: bool,
    lost: Option<String>, // the backend that had the session, if another one has answered
}
static VISITS: Mutex<Vec<Visit>> = Mutex::new(Vec::new());

/// A browser: its connections and its cookie.
struct Visitor(Connector, String);

impl Visitor {
    /// Requests a page over HTTP/2 and returns the name of the backend.
    async fn ask(&mut self, balancer: &str, path: &str) -> Outcome<String> {
        let mut peer = HttpPeer::new(balancer, true, "localhost".into());
        peer.options.alpn = ALPN::H2;
        let mut request = RequestHeader::build("GET", path.as_bytes(), None)?;
        request.insert_header("Host", "localhost")?;
        request.insert_header("Cookie", &self.1)?;
        let (mut session, _) = self.0.get_http_session(&peer).await?;
        session.write_request_header(Box::new(request)).await?;
        session.finish_request_body().await?;
        session.read_response_header().await?;
        let answer = session.response_header().cloned().ok_or("no answer")?;
        while session.read_response_body().await?.is_some() {}
        self.0.release_http_session(session, &peer, None).await;
        if let Some(cookie) = answer.headers.get("Set-Cookie") {
            self.1 = cookie
                .to_str()?
                .split(';')
                .next()
                .unwrap_or_default()
                .into();
        }
        let name = answer
            .headers
            .get("Server")
            .filter(|_| answer.status == 200);
        Ok(name
            .ok_or_else(|| format!("status {}", answer.status))?
            .to_str()?
            .into())
    }

    async fn visit(mut self, balancers: [String; 2], mut at: usize) {
        let mut home = None;
        loop {
            let mut answer = self.ask(&balancers[at], "/").await;
            let is_repeated = answer.is_err();
            if is_repeated {
                at = 1 - at;
                answer = self.ask(&balancers[at], "/").await;
            }
            let (name, has_failed) = (answer.as_ref().ok(), answer.is_err());
            let lost = home.take_if(|home| name != Some(home));
            VISITS.lock().expect("no holder panics").push(Visit {
                is_repeated,
                has_failed,
                lost,
            });
            home = answer.ok();
            sleep(SECOND / 100).await;
        }
    }
}

/// A process in the background, killed once this is dropped.
struct Process(Pid);

impl Process {
    fn start(name: &str, arguments: &[&str]) -> Outcome<Self> {
        let status = Command::new(std::env::current_exe()?)
            .args(arguments)
            .current_dir(name)
            .status()?;
        // No exit code: a fast daemon's ready signal can kill its parent before that has a handler.
        let is_ready = status.code().is_none_or(|code| code == 0);
        is_ready
            .then_some(())
            .ok_or_else(|| format!("{name} does not start: {status}"))?;
        Ok(Self(Pid::from_raw(
            fs::read_to_string(format!("{name}/pid"))?.trim().parse()?,
        )))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        _ = kill(self.0, Signal::SIGKILL);
    }
}

/// Prints an event and its effect. Only visitors of the balancer or backend that is `gone` may
/// notice anything.
async fn show(what: &str, gone: &str) -> Outcome {
    sleep(SECOND).await;
    let visits = take(&mut *VISITS.lock().expect("no holder panics"));
    let count = |is_so: fn(&&Visit) -> bool| visits.iter().filter(is_so).count();
    let (repeated, failed) = (
        count(|visit| visit.is_repeated),
        count(|visit| visit.has_failed),
    );
    let lost: Vec<_> = visits
        .iter()
        .filter_map(|visit| visit.lost.as_ref())
        .collect();
    println!(
        "{what}\n    {} requests, {repeated} sent again, {failed} failed",
        visits.len()
    );
    println!("    {} of 20 sessions lost", lost.len());
    let is_well = !visits.is_empty() && failed == 0 && (repeated == 0 || gone.starts_with("lb"));
    (is_well && lost.iter().all(|name| *name == gone))
        .then_some(())
        .ok_or("visitors notice too much".into())
}

/// Runs the demo, and kills its processes however it ends.
pub async fn run() -> Outcome {
    let home = std::env::current_exe()?.with_file_name("demo"); // the logs stay there
    _ = fs::remove_dir_all(&home);
    fs::create_dir(&home)?;
    std::env::set_current_dir(&home)?;
    let mut ended = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    tokio::select! {
        outcome = play() => outcome,
        _ = tokio::signal::ctrl_c() => Err("interrupted".into()),
        _ = ended.recv() => Err("terminated".into()),
    }
}

async fn play() -> Outcome {
    let authority = Authority::generate("demo")?;
    let https = rcgen::generate_simple_self_signed(["localhost".into()])?;
    let settle = |name: &str, seeds: &[String]| -> Outcome<Config> {
        authority.issue(&NodeId::new(name)?)?.write_to(name)?;
        let home = fs::canonicalize(name)?;
        let files =
            "pid_file: pid\nerror_log: log\nupgrade_sock: pingora.upgrade\ngrace_period_seconds: 2";
        let daemon = format!("daemon_wait_for_ready: true\nworking_directory: {home:?}");
        fs::write(
            home.join("pingora.yaml"),
            format!("version: 1\n{daemon}\n{files}\n"),
        )?;
        fs::write(format!("{name}/site.pem"), https.cert.pem())?;
        fs::write(
            format!("{name}/site.key"),
            https.signing_key.serialize_pem(),
        )?;
        let files = "ca = 'ca.pem', cert = 'cert.pem', key = 'key.pem'";
        let node =
            format!("enabled = true, bind-address = '127.0.0.1', bind-port = 0, seeds = {seeds:?}");
        fs::write(
            format!("{name}/cluster.toml"),
            format!("cluster = {{ {node}, tls = {{ {files} }} }}"),
        )?;
        Ok(Config::load(format!("{name}/cluster.toml"))?)
    };
    let address = || -> Outcome<String> {
        // Never listens, but keeps the port reserved.
        let socket = Box::leak(Box::new(TcpSocket::new_v4()?));
        socket
            .set_reuseaddr(true)
            .and_then(|()| socket.bind(([127, 0, 0, 1], 0).into()))?;
        Ok(socket.local_addr()?.to_string())
    };

    // This process is a node, too: it sees what the balancers see, and gives an operator's orders.
    let cluster = Cluster::new(settle("operator", &[])?)?;
    let fleet = Fleet::attach(&cluster)?;
    let seeds = [cluster
        .start()
        .await?
        .ok_or("it is enabled")?
        .address
        .to_string()];
    let mut sites = Vec::new();
    for name in ["web-1", "web-2", "web-3"] {
        let address = address()?;
        settle(name, &[])?;
        sites.push(Process::start(name, &["site", name, &address])?);
        fleet.backends().set(name, in_pool(address))?;
    }
    settle("lb-1", &seeds)?;
    settle("lb-2", &seeds)?;
    let balancers = [address()?, address()?];
    let start =
        |name, at: usize, option| Process::start(name, &["serve", &balancers[at], "-d", option]);
    let (lb_1, lb_2) = (start("lb-1", 0, "")?, start("lb-2", 1, "")?);
    let trust = ConnectorOptions {
        ca_file: Some("operator/site.pem".into()),
        ..ConnectorOptions::new(8)
    };
    let visitor = |cookie: &str| Visitor(Connector::new(Some(trust.clone())), cookie.into());
    // A daemon may report that it is ready just before it listens.
    let begun = Instant::now();
    for balancer in &balancers {
        while visitor("").ask(balancer, "/").await.is_err() && begun.elapsed() < 30 * SECOND {
            sleep(SECOND / 100).await;
        }
    }
    let mut visitors = JoinSet::new();
    for number in 0..20 {
        visitors.spawn(visitor("").visit(balancers.clone(), number % 2));
    }
    show(
        "2 balancers and 3 backends serve 20 visitors, by TLS and HTTP/2.",
        "",
    )
    .await?;

    drop(lb_1);
    show(
        "lb-1 is killed: lb-2 sends its visitors to the backends that know them.",
        "lb-1",
    )
    .await?;
    let _lb_1 = start("lb-1", 0, "")?;

    let begun = Instant::now();
    drop(sites.remove(0));
    while fleet.view("web-1").state == BackendState::Ready && begun.elapsed() < 30 * SECOND {
        sleep(SECOND / 1_000).await;
    }
    let took = begun.elapsed().as_millis();
    show(
        &format!("web-1 is killed: {took} ms later no balancer sends it anything."),
        "web-1",
    )
    .await?;

    hang_up((0..8).map(|_| visitor("backend=web-3")), &balancers[0]).await?;
    show(
        "8 clients hang up on a download: that does not count against the backend.",
        "",
    )
    .await?;

    let (mut download, balancer) = (visitor("backend=web-2"), balancers[1].clone());
    let download = tokio::spawn(async move { download.ask(&balancer, "/download").await });
    while !fs::exists("web-2/downloading")? && !download.is_finished() {
        sleep(SECOND / 100).await;
    }
    let begun = Instant::now();
    fleet
        .drains()
        .start("web-2", Drain::new("demo", "operator", "kernel update"))?;
    fleet.drains().wait_drained("web-2", 30 * SECOND).await?;
    let took = begun.elapsed().as_millis();
    drop(sites.remove(0));
    assert_eq!(download.await??, "web-2");
    show(
        &format!("web-2 is drained: {took} ms later its last download ends."),
        "web-2",
    )
    .await?;

    let web_4 = address()?;
    settle("web-4", &[])?;
    sites.push(Process::start("web-4", &["site", "web-4", &web_4])?);
    fleet.backends().set("web-4", in_pool(web_4))?;
    sleep(SECOND).await;
    fleet.backends().remove("web-3")?;
    show("web-4 is added, and web-3 is removed.", "web-3").await?;

    let _new = start("lb-2", 1, "-u")?;
    kill(lb_2.0, Signal::SIGQUIT)?;
    sleep(8 * SECOND).await; // the old process goes on for 5 s, and then for its grace period
    show(
        "lb-2 is replaced: a new process has its sockets, and its place in the cluster.",
        "lb-2",
    )
    .await?;

    visitors.shutdown().await;
    show_limit(&cluster, visitor(""), &balancers).await
}

fn in_pool(address: String) -> Backend {
    let mut entry = Backend::at(address);
    entry.pool = Some("web".into());
    entry
}

/// Begins downloads, and closes their connections once web-3 works on one.
async fn hang_up(visitors: impl Iterator<Item = Visitor>, balancer: &str) -> Outcome {
    let mut downloads = JoinSet::new();
    for mut visitor in visitors {
        let balancer = balancer.to_owned();
        downloads.spawn(async move { visitor.ask(&balancer, "/download").await });
    }
    while !fs::exists("web-3/downloading")? && downloads.try_join_next().is_none() {
        sleep(SECOND / 100).await;
    }
    downloads.shutdown().await;
    Ok(())
}

/// Sets a limit for each client, and has one visitor exceed it over both balancers.
async fn show_limit(cluster: &Cluster, mut visitor: Visitor, balancers: &[String; 2]) -> Outcome {
    LimitRules::attach(cluster)?.set("per-client", LimitRule::new("*", Rate::per_hour(20)))?;
    sleep(SECOND).await;
    let mut served = 0;
    for request in 0..60 {
        served += u32::from(visitor.ask(&balancers[request % 2], "/").await.is_ok());
    }
    println!(
        "Each client is limited to 20 an hour: {served} of 60 requests to both balancers are served."
    );
    (18..=20)
        .contains(&served)
        .then_some(())
        .ok_or("the balancers do not share the limit".into())
}
