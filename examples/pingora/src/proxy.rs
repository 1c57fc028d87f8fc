//! The proxy. Its processes share the list of backends, health checks, circuit breakers, drains and rate limits.

use std::{collections::BTreeSet, collections::HashMap, sync::Arc, time::Duration};

use async_trait::async_trait;
use phalanx::{Cluster, Config, control, lb, lb::Fleet};
use pingora::lb::{Backend, Backends, discovery::ServiceDiscovery, health_check::*};
use pingora::services::{ServiceReadyNotifier, background::BackgroundService};
use pingora::{listeners::tls::TlsSettings, prelude::*, server::ShutdownWatch};

/// The backends that the fleet lists. Pingora's `Backend` carries the name along.
struct Listed(Fleet);

#[async_trait]
impl ServiceDiscovery for Listed {
    async fn discover(&self) -> Result<(BTreeSet<Backend>, HashMap<u64, bool>)> {
        let backend = |(name, listed): (String, lb::Backend)| {
            let weight = listed.weight.unwrap_or(1);
            let mut backend = Backend::new_with_weight(&listed.address?, weight as usize).ok()?;
            backend.ext.insert(name);
            (weight > 0).then_some(backend)
        };
        Ok((self.0.entries().into_iter().filter_map(backend).collect(), HashMap::new()))
    }
}

pub fn name(backend: &Backend) -> &str {
    backend.ext.get::<String>().map_or("", String::as_str)
}

/// Pingora's own check, run by two processes of each zone, which share the result.
struct Shared(HttpHealthCheck, Fleet);

#[async_trait]
impl HealthCheck for Shared {
    async fn check(&self, backend: &Backend) -> Result<()> {
        _ = self.1.health().check_with(name(backend), self.0.check(backend)).await;
        Ok(())
    }

    fn health_threshold(&self, _: bool) -> usize {
        1
    }
}

pub fn balancer(fleet: &Fleet) -> LoadBalancer<RoundRobin> {
    let mut backends = Backends::new(Box::new(Listed(fleet.clone())));
    backends.set_health_check(Box::new(Shared(HttpHealthCheck::new("localhost", false), fleet.clone())));
    let mut balancer = LoadBalancer::from_backends(backends);
    balancer.health_check_frequency = Some(Duration::from_secs(1));
    balancer.update_frequency = Some(Duration::from_secs(1));
    balancer
}

struct Proxy(Arc<LoadBalancer<RoundRobin>>, Fleet, lb::LimitRules, lb::Limits);

/// A request's current backend, whose drain waits for it, and the backends that have failed it.
#[derive(Default)]
struct Ctx {
    at: Option<(Backend, lb::Open)>,
    tried: Vec<Backend>,
}

#[async_trait]
impl ProxyHttp for Proxy {
    type CTX = Ctx;

    fn new_ctx(&self) -> Ctx {
        Ctx::default()
    }

    async fn request_filter(&self, session: &mut Session, _: &mut Ctx) -> Result<bool> {
        let Self(.., rules, limits) = self;
        let client = session.client_addr().and_then(|at| at.as_inet()).map(|at| lb::client_key(at.ip()));
        let Some(key) = client.map(|ip| format!("edge/remote_address={ip}")) else { return Ok(false) };
        let rules = rules.applying(&key);
        for dry_run in [false, true] {
            let rules = rules.iter().filter(|(_, rule)| rule.dry_run == dry_run && !rule.is_unlimited());
            let charges: Vec<_> = rules.map(|(name, rule)| rule.charge(name, &key)).collect();
            for decision in limits.check_all(&charges, limits.usual_wait()).await {
                if let (lb::Decision::Denied { retry_after }, false) = (decision, dry_run) {
                    return refuse(session, retry_after).await.map(|()| true);
                }
            }
        }
        Ok(false)
    }

    async fn upstream_peer(&self, session: &mut Session, request: &mut Ctx) -> Result<Box<HttpPeer>> {
        if let Some((backend, open)) = request.at.take() {
            open.failed(); // repeated failures open the circuit for all processes
            request.tried.push(backend);
        }
        let Self(balancer, fleet, ..) = self;
        let may = |backend: &Backend| !request.tried.contains(backend) && fleet.takes_requests(name(backend));
        let all = balancer.backends().get_backend();
        let (backend, open) = loop {
            let home = all.iter().find(|at| Some(name(at)) == home(session) && may(at)).cloned();
            let chosen = home.or_else(|| balancer.select_with(b"", 256, |backend, _| may(backend)));
            let backend = chosen.ok_or_else(|| Error::explain(HTTPStatus(503), "no backend is ready"))?;
            let open = fleet.opened(name(&backend));
            // Check again now that the request is counted: a drain either waits for it or is seen here.
            if may(&backend) {
                break (backend, open);
            }
        };
        request.at = Some((backend.clone(), open));
        Ok(Box::new(HttpPeer::new(backend, false, String::new())))
    }

    fn fail_to_connect(&self, _: &mut Session, _: &HttpPeer, _: &mut Ctx, mut e: BError) -> BError {
        e.set_retry(true);
        e
    }

    fn error_while_proxy(&self, _: &HttpPeer, s: &mut Session, e: BError, _: &mut Ctx, _: bool) -> BError {
        let has_begun = s.response_written().is_some() || s.retry_buffer_truncated();
        // A retry counts against the backend, so clients that hang up could open its circuit.
        let may_retry = !has_begun && e.esource == ErrorSource::Upstream;
        Box::new(Error { retry: (may_retry && s.req_header().method.is_idempotent()).into(), ..*e })
    }

    async fn response_filter(&self, s: &mut Session, head: &mut ResponseHeader, ctx: &mut Ctx) -> Result<()> {
        let Some((backend, open)) = &ctx.at else { return Ok(()) };
        let note = if head.status.is_server_error() { lb::Open::failed } else { lb::Open::succeeded };
        note(open);
        let fits_cookie = name(backend).bytes().all(|byte| byte.is_ascii_graphic() && byte != b';');
        if fits_cookie && home(s) != Some(name(backend)) {
            let cookie = format!("backend={}; Path=/; Secure; HttpOnly; SameSite=Lax", name(backend));
            head.append_header("Set-Cookie", cookie)?;
        }
        Ok(())
    }
}

/// Answers a client that is over its limit.
async fn refuse(session: &mut Session, retry_after: Duration) -> Result<()> {
    let mut head = ResponseHeader::build(429, None)?;
    head.insert_header("Retry-After", retry_after.as_secs() + 1)?;
    head.insert_header("Content-Length", 0)?;
    session.write_response_header(Box::new(head), true).await
}

/// The backend that has the client's session. The client remembers it, so every process knows.
fn home(session: &Session) -> Option<&str> {
    let cookies = session.req_header().headers.get_all("Cookie").iter().filter_map(|all| all.to_str().ok());
    cookies.flat_map(|all| all.split("; ")).find_map(|cookie| cookie.strip_prefix("backend="))
}

/// This process's node of the cluster, with a socket for `phalanx drain` and the like.
struct Node(Cluster, Fleet, lb::LimitRules);

#[async_trait]
impl BackgroundService for Node {
    async fn start_with_ready_notifier(&self, mut shutdown: ShutdownWatch, ready: ServiceReadyNotifier) {
        self.0.take_over("phalanx.upgrade").await.expect("it starts, or takes the old process's place");
        // The tables load one by one: without this wait, a backend could be known before its drain.
        while !self.1.is_current() && !*shutdown.borrow() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let control = control::Control::new(&self.0).with_fleet(&self.1).with_limit_rules(&self.2);
        let _control = control.serve("phalanx.sock").await.expect("a free socket");
        ready.notify_ready();
        _ = shutdown.changed().await;
        _ = self.0.stop().await;
    }
}

/// Pingora's server, as `pingora.yaml` describes it: in the background with `-d`, in place of the running one with `-u`.
pub fn server(options: &[&str]) -> Result<Server> {
    let (daemon, upgrade) = (options.contains(&"-d"), options.contains(&"-u"));
    Server::new(Opt { daemon, upgrade, conf: Some("pingora.yaml".into()), ..Opt::default() })
}

/// Other processes' checks always leave half of a pool. `--min-ready=50%` holds orders too, and `--network=10.0.0.0/8`
/// limits the backends' addresses.
fn fleet_rules(options: &[&str]) -> crate::Outcome<lb::FleetRules> {
    let values = |flag: &'static str| options.iter().filter_map(move |option| option.strip_prefix(flag));
    let mut rules = lb::FleetRules::default();
    let min_ready = values("--min-ready=").next().map(str::parse).transpose()?;
    rules.min_ready.health = min_ready.unwrap_or(lb::MinReady::percent(50));
    rules.min_ready.orders = min_ready.unwrap_or_default();
    rules.backend_networks = values("--network=").map(str::parse).collect::<Result<_, _>>()?;
    rules.memory_file = Some("phalanx.steering".into());
    Ok(rules)
}

/// Serves until shutdown, with TLS and HTTP/2 unless `--no-tls` is given. Files are read from the working directory.
pub fn serve(listen: &str, options: &[&str]) -> crate::Outcome {
    let mut server = server(options)?;
    // No thread runs before the node starts, so Pingora can still daemonize.
    let cluster = Cluster::new(Config::load("cluster.toml")?)?;
    let fleet = Fleet::attach_with(&cluster, fleet_rules(options)?)?;
    let balancer = background_service("balancer", balancer(&fleet));
    let (rules, limits) = (lb::LimitRules::attach(&cluster)?, lb::Limits::attach(&cluster)?);
    let proxy = Proxy(balancer.task(), fleet.clone(), rules.clone(), limits);
    let mut proxy = http_proxy_service(&server.configuration, proxy);
    if options.contains(&"--no-tls") {
        proxy.add_tcp(listen);
    } else {
        let mut tls = TlsSettings::intermediate("site.pem", "site.key")?;
        tls.enable_h2();
        proxy.add_tls_with_settings(listen, None, tls);
    }

    // Sync with the fleet, then take over the old process's sockets, then serve.
    let node = server.add_service(background_service("node", Node(cluster, fleet, rules)));
    let balancer = server.add_service(balancer);
    let sockets = server.bootstrap_as_a_service();
    balancer.add_dependency(&node);
    sockets.add_dependency(&balancer);
    server.add_service(proxy).add_dependency(&sockets);
    server.run_forever()
}
