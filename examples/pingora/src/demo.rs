//! The demo: processes that are killed, drained and replaced, and visitors that should not notice.

use std::{fs, mem::take, process::Command, sync::Mutex, time::Instant};

use async_trait::async_trait;
use nix::{sys::signal::*, unistd::Pid};
use phalanx::lb::limits::{LimitRule, LimitRules, Rate};
use phalanx::lb::{Backend, BackendState, Fleet, drain::Drain};
use phalanx::{Cluster, Config, NodeId, certs::Authority};
use pingora::connectors::{ConnectorOptions, http::Connector};
use pingora::protocols::{ALPN, http::ServerSession};
use pingora::{apps::http_app::ServeHttp, prelude::*, services::listening::Service};
use tokio::{net::TcpSocket, signal::unix, task::JoinSet, time::Duration, time::sleep};

use crate::{Fallible, proxy};

const SECOND: Duration = Duration::from_secs(1);
/// The time limit of a wait for a process or for the cluster.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The delay between two requests of a visitor.
const REQUEST_DELAY: Duration = Duration::from_millis(10);
const VISITOR_COUNT: usize = 20;
/// The maximum number of idle connections that a visitor keeps open.
const IDLE_CONNECTIONS_MAX: usize = 8;
/// The cookie of a visitor that has no session yet.
const NO_COOKIE: &str = "";
/// The argument of `check_visits` for an event that no visitor may notice.
const NOTHING_REMOVED: &str = "";

/// A backend that answers with its name. A download takes one second.
struct DemoBackend {
    name: String,
}

#[async_trait]
impl ServeHttp for DemoBackend {
    async fn response(&self, session: &mut ServerSession) -> http::Response<Vec<u8>> {
        if session.req_header().uri.path() == "/download" {
            _ = fs::write("downloading", "");
            sleep(SECOND).await;
        }

        let head = http::Response::builder()
            .header("Server", &self.name)
            .header("Content-Length", 0);
        let response = head.body(Vec::new());
        response.expect("a backend's name is a valid header value")
    }
}

pub fn serve_backend(name: &str, address: &str) -> Fallible {
    let mut server = proxy::build_server(&["-d"])?;
    let backend = DemoBackend { name: name.into() };
    let mut service = Service::new(name.into(), backend);
    service.add_tcp(address);

    let service = server.add_service(service);
    let sockets = server.bootstrap_as_a_service();
    service.add_dependency(&sockets);
    server.run_forever()
}

/// The outcome of one request of a visitor.
struct Visit {
    /// The request was retried at the other balancer.
    was_retried: bool,
    has_failed: bool,
    /// The backend that had the session, if it did not answer this request.
    lost_backend: Option<String>,
}

static VISITS: Mutex<Vec<Visit>> = Mutex::new(Vec::new());

/// A browser, with its connections and its cookie.
struct Visitor {
    connector: Connector,
    cookie: String,
}

impl Visitor {
    fn new(cookie: &str) -> Self {
        let options = ConnectorOptions {
            ca_file: Some("operator/site.pem".into()),
            ..ConnectorOptions::new(IDLE_CONNECTIONS_MAX)
        };

        Self {
            connector: Connector::new(Some(options)),
            cookie: cookie.into(),
        }
    }

    /// Requests a page over HTTP/2 and returns the name of the backend.
    async fn get(&mut self, balancer: &str, path: &str) -> Fallible<String> {
        let uses_tls = true;
        let mut peer = HttpPeer::new(balancer, uses_tls, "localhost".into());
        peer.options.alpn = ALPN::H2;

        let mut request = RequestHeader::build("GET", path.as_bytes(), None)?;
        request.insert_header("Host", "localhost")?;
        request.insert_header("Cookie", &self.cookie)?;

        let (mut session, _) = self.connector.get_http_session(&peer).await?;
        session.write_request_header(Box::new(request)).await?;
        session.finish_request_body().await?;

        session.read_response_header().await?;
        let response = session.response_header().cloned().ok_or("no answer")?;
        while session.read_response_body().await?.is_some() {}
        self.connector
            .release_http_session(session, &peer, None)
            .await;

        if let Some(header) = response.headers.get("Set-Cookie") {
            let cookie = header.to_str()?.split(';').next().unwrap_or_default();
            self.cookie = cookie.into();
        }

        match response.headers.get("Server") {
            Some(name) if response.status == 200 => Ok(name.to_str()?.into()),
            _ => Err(format!("status {}", response.status).into()),
        }
    }

    /// Requests pages indefinitely, at first from the balancer at `index`. A failed request is
    /// retried at the other balancer.
    async fn visit(mut self, balancers: [String; 2], mut index: usize) {
        let mut session_backend = None;

        loop {
            let mut result = self.get(&balancers[index], "/").await;
            let was_retried = result.is_err();
            if was_retried {
                index = 1 - index;
                result = self.get(&balancers[index], "/").await;
            }

            let backend = result.as_ref().ok();
            let lost_backend = session_backend.take_if(|previous| backend != Some(previous));
            let visit = Visit {
                was_retried,
                has_failed: result.is_err(),
                lost_backend,
            };
            VISITS.lock().expect("the lock is not poisoned").push(visit);

            session_backend = result.ok();
            sleep(REQUEST_DELAY).await;
        }
    }
}

/// A process in the background, killed once this is dropped.
struct Process {
    pid: Pid,
}

impl Process {
    fn start(name: &str, arguments: &[&str]) -> Fallible<Self> {
        let status = Command::new(std::env::current_exe()?)
            .args(arguments)
            .current_dir(name)
            .status()?;

        // The exit code may be missing: a fast daemon's ready signal can kill its parent before the
        // parent has installed a handler.
        let is_ready = status.code().is_none_or(|code| code == 0);
        if !is_ready {
            return Err(format!("{name} does not start: {status}").into());
        }

        let pid = fs::read_to_string(format!("{name}/pid"))?;
        let pid = Pid::from_raw(pid.trim().parse()?);
        Ok(Self { pid })
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        _ = kill(self.pid, Signal::SIGKILL);
    }
}

/// Prints an event and its effect on the requests since the last call. Fails unless only visitors
/// of the balancer or backend named `removed` were affected.
async fn check_visits(event: &str, removed: &str) -> Fallible {
    sleep(SECOND).await;
    let visits = take(&mut *VISITS.lock().expect("the lock is not poisoned"));

    let retried = visits.iter().filter(|visit| visit.was_retried).count();
    let failed = visits.iter().filter(|visit| visit.has_failed).count();
    let lost_backends: Vec<_> = visits
        .iter()
        .filter_map(|visit| visit.lost_backend.as_ref())
        .collect();

    println!(
        "{event}\n    {} requests, {retried} sent again, {failed} failed",
        visits.len()
    );
    println!("    {} of 20 sessions lost", lost_backends.len());

    let all_were_served = !visits.is_empty() && failed == 0;
    let retries_are_expected = retried == 0 || removed.starts_with("lb");
    let losses_are_expected = lost_backends.iter().all(|name| *name == removed);
    if all_were_served && retries_are_expected && losses_are_expected {
        Ok(())
    } else {
        Err("visitors notice too much".into())
    }
}

/// Runs the demo, and kills its processes however it ends.
pub async fn run() -> Fallible {
    let dir = std::env::current_exe()?.with_file_name("demo"); // the logs stay there
    _ = fs::remove_dir_all(&dir);
    fs::create_dir(&dir)?;
    std::env::set_current_dir(&dir)?;

    let mut terminate = unix::signal(unix::SignalKind::terminate())?;
    tokio::select! {
        result = run_scenario() => result,
        _ = tokio::signal::ctrl_c() => Err("interrupted".into()),
        _ = terminate.recv() => Err("terminated".into()),
    }
}

async fn run_scenario() -> Fallible {
    let credentials = Credentials::generate()?;

    // This process is a node, too: it sees what the balancers see, and gives an operator's orders.
    let config = credentials.prepare_dir("operator", &[])?;
    let cluster = Cluster::new(config)?;
    let fleet = Fleet::attach(&cluster)?;
    let started = cluster.start().await?.ok_or("it is enabled")?;
    let seeds = [started.address.to_string()];

    let mut backends = Vec::new();
    for name in ["web-1", "web-2", "web-3"] {
        backends.push(add_backend(&credentials, &fleet, name)?);
    }

    credentials.prepare_dir("lb-1", &seeds)?;
    credentials.prepare_dir("lb-2", &seeds)?;
    let balancers = [reserve_address()?, reserve_address()?];
    let lb_1 = start_balancer("lb-1", &balancers[0], "")?;
    let lb_2 = start_balancer("lb-2", &balancers[1], "")?;
    wait_until_listening(&balancers).await;

    let mut visitors = JoinSet::new();
    for number in 0..VISITOR_COUNT {
        let first_balancer = number % balancers.len();
        let visitor = Visitor::new(NO_COOKIE);
        visitors.spawn(visitor.visit(balancers.clone(), first_balancer));
    }

    let event = "2 balancers and 3 backends serve 20 visitors, by TLS and HTTP/2.";
    check_visits(event, NOTHING_REMOVED).await?;

    drop(lb_1);
    let event = "lb-1 is killed: lb-2 sends its visitors to the backends that know them.";
    check_visits(event, "lb-1").await?;
    let _lb_1 = start_balancer("lb-1", &balancers[0], "")?;

    let started_at = Instant::now();
    let web_1 = backends.remove(0);
    drop(web_1);

    let is_ready = || fleet.view("web-1").state == BackendState::Ready;
    while is_ready() && started_at.elapsed() < STEP_TIMEOUT {
        sleep(Duration::from_millis(1)).await;
    }

    let elapsed = started_at.elapsed().as_millis();
    let event = format!("web-1 is killed: {elapsed} ms later no balancer sends it anything.");
    check_visits(&event, "web-1").await?;

    let downloaders = (0..8).map(|_| Visitor::new("backend=web-3"));
    abort_downloads(downloaders, &balancers[0]).await?;
    let event = "8 clients hang up on a download: that does not count against the backend.";
    check_visits(event, NOTHING_REMOVED).await?;

    let mut downloader = Visitor::new("backend=web-2");
    let balancer = balancers[1].clone();
    let download = tokio::spawn(async move { downloader.get(&balancer, "/download").await });
    while !fs::exists("web-2/downloading")? && !download.is_finished() {
        sleep(POLL_INTERVAL).await;
    }

    let started_at = Instant::now();
    let drain = Drain::new("demo", "operator", "kernel update");
    let drains = fleet.drains();
    drains.start("web-2", drain)?;
    drains.wait_drained("web-2", STEP_TIMEOUT).await?;
    let elapsed = started_at.elapsed().as_millis();

    let web_2 = backends.remove(0);
    drop(web_2);

    let download_backend = download.await??;
    assert_eq!(download_backend, "web-2");
    let event = format!("web-2 is drained: {elapsed} ms later its last download ends.");
    check_visits(&event, "web-2").await?;

    backends.push(add_backend(&credentials, &fleet, "web-4")?);
    sleep(SECOND).await;
    fleet.backends().remove("web-3")?;
    check_visits("web-4 is added, and web-3 is removed.", "web-3").await?;

    let _new_lb_2 = start_balancer("lb-2", &balancers[1], "-u")?;
    kill(lb_2.pid, Signal::SIGQUIT)?;
    sleep(8 * SECOND).await; // the old process goes on for 5 s, and then for its grace period
    let event = "lb-2 is replaced: a new process has its sockets, and its place in the cluster.";
    check_visits(event, "lb-2").await?;

    visitors.shutdown().await;
    check_shared_limit(&cluster, Visitor::new(NO_COOKIE), &balancers).await
}

/// The cluster's authority, and the certificate and key that the balancers present to visitors.
struct Credentials {
    authority: Authority,
    site_cert: String,
    site_key: String,
}

impl Credentials {
    fn generate() -> Fallible<Self> {
        let authority = Authority::generate("demo")?;
        let self_signed = rcgen::generate_simple_self_signed(["localhost".into()])?;

        Ok(Self {
            authority,
            site_cert: self_signed.cert.pem(),
            site_key: self_signed.signing_key.serialize_pem(),
        })
    }

    /// Writes the directory of one process, and returns the configuration of its node.
    fn prepare_dir(&self, name: &str, seeds: &[String]) -> Fallible<Config> {
        let node_id = NodeId::new(name)?;
        let identity = self.authority.issue(&node_id)?;
        identity.write_to(name)?;

        let dir = fs::canonicalize(name)?;
        let files =
            "pid_file: pid\nerror_log: log\nupgrade_sock: pingora.upgrade\ngrace_period_seconds: 2";
        let daemon = format!("daemon_wait_for_ready: true\nworking_directory: {dir:?}");
        let yaml = format!("version: 1\n{daemon}\n{files}\n");
        fs::write(dir.join("pingora.yaml"), yaml)?;

        fs::write(format!("{name}/site.pem"), &self.site_cert)?;
        fs::write(format!("{name}/site.key"), &self.site_key)?;

        let tls = "ca = 'ca.pem', cert = 'cert.pem', key = 'key.pem'";
        let node =
            format!("enabled = true, bind-address = '127.0.0.1', bind-port = 0, seeds = {seeds:?}");
        let toml = format!("cluster = {{ {node}, tls = {{ {tls} }} }}");
        fs::write(format!("{name}/cluster.toml"), toml)?;

        Ok(Config::load(format!("{name}/cluster.toml"))?)
    }
}

/// Starts a backend, and lists it in the pool.
fn add_backend(credentials: &Credentials, fleet: &Fleet, name: &str) -> Fallible<Process> {
    let address = reserve_address()?;
    credentials.prepare_dir(name, &[])?;

    let process = Process::start(name, &["site", name, &address])?;
    fleet.backends().set(name, pool_entry(address))?;
    Ok(process)
}

fn reserve_address() -> Fallible<String> {
    // The socket never listens, but keeps the port reserved.
    let socket = Box::leak(Box::new(TcpSocket::new_v4()?));
    socket.set_reuseaddr(true)?;
    socket.bind(([127, 0, 0, 1], 0).into())?;
    Ok(socket.local_addr()?.to_string())
}

/// Starts a proxy in the background. `option` is `-u` to replace the running one, or else empty.
fn start_balancer(name: &str, address: &str, option: &str) -> Fallible<Process> {
    Process::start(name, &["serve", address, "-d", option])
}

/// Waits until both balancers answer. A daemon may report that it is ready just before it listens.
async fn wait_until_listening(balancers: &[String; 2]) {
    let started_at = Instant::now();
    for balancer in balancers {
        loop {
            let has_answered = Visitor::new(NO_COOKIE).get(balancer, "/").await.is_ok();
            if has_answered || started_at.elapsed() >= STEP_TIMEOUT {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

fn pool_entry(address: String) -> Backend {
    let mut entry = Backend::at(address);
    entry.pool = Some("web".into());
    entry
}

/// Starts downloads, and closes their connections once web-3 works on one.
async fn abort_downloads(visitors: impl Iterator<Item = Visitor>, balancer: &str) -> Fallible {
    let mut downloads = JoinSet::new();
    for mut visitor in visitors {
        let balancer = balancer.to_owned();
        downloads.spawn(async move { visitor.get(&balancer, "/download").await });
    }

    while !fs::exists("web-3/downloading")? {
        let has_download_ended = downloads.try_join_next().is_some();
        if has_download_ended {
            break;
        }

        sleep(POLL_INTERVAL).await;
    }

    downloads.shutdown().await;
    Ok(())
}

/// Sets a limit for each client, and has one visitor exceed it over both balancers.
async fn check_shared_limit(
    cluster: &Cluster,
    mut visitor: Visitor,
    balancers: &[String; 2],
) -> Fallible {
    let rule = LimitRule::new("*", Rate::per_hour(20));
    LimitRules::attach(cluster)?.set("per-client", rule)?;
    sleep(SECOND).await;

    let mut served = 0_u32;
    for request in 0..60 {
        let result = visitor.get(&balancers[request % 2], "/").await;
        if result.is_ok() {
            served += 1;
        }
    }

    println!(
        "Each client is limited to 20 an hour: {served} of 60 requests to both balancers are served."
    );
    if (18..=20).contains(&served) {
        Ok(())
    } else {
        Err("the balancers do not share the limit".into())
    }
}
