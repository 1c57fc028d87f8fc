//! The proxy. Its processes share the list of backends, health checks, circuit breakers, drains and
//! rate limits.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use phalanx::lb::pool::{Picked, Pool};
use phalanx::lb::{self, Fleet, limits};
use phalanx::{Cluster, Config, control};
use pingora::lb::health_check::{HealthCheck, HttpHealthCheck};
use pingora::services::{ServiceReadyNotifier, background::BackgroundService, listening::Service};
use pingora::{listeners::tls::TlsSettings, prelude::*, server::ShutdownWatch};

use crate::tunnels::{Drainable, end_at_drain};

/// The maximum number of backends that one request tries.
const ATTEMPTS_MAX: usize = 3;

struct Proxy {
    pool: Pool,
    rules: limits::LimitRules,
    limits: limits::Limits,
}

/// The state of one request. Pingora drops it after the last byte.
#[derive(Default)]
struct Ctx {
    /// The current backend, whose drain waits for this request.
    picked: Option<Picked>,
    /// The names of the backends that have failed this request.
    tried: Vec<String>,
    /// A backend may have processed the request already.
    may_have_arrived: bool,
}

impl Ctx {
    /// Reports the end of a failed attempt. Returns whether another may follow.
    fn end_attempt(&mut self, report_outcome: fn(&Picked)) -> bool {
        if let Some(picked) = self.picked.take() {
            report_outcome(&picked);
            self.tried.push(picked.name().into());
        }

        self.tried.len() < ATTEMPTS_MAX
    }
}

#[async_trait]
impl ProxyHttp for Proxy {
    type CTX = Ctx;

    fn new_ctx(&self) -> Ctx {
        Ctx::default()
    }

    /// Applies the rate limits. Returns whether the request was answered here, and so must not be
    /// forwarded.
    async fn request_filter(&self, session: &mut Session, _: &mut Ctx) -> Result<bool> {
        let Self { rules, limits, .. } = self;
        let Some(client) = session.client_addr().and_then(|address| address.as_inet()) else {
            return Ok(false);
        };

        let key = format!("edge/remote_address={}", limits::client_key(client.ip()));
        let rules = rules.applying(&key);

        // Rules in a dry run are charged separately, so that they cannot deny the request.
        for dry_run in [false, true] {
            let charges: Vec<_> = rules
                .iter()
                .filter(|(_, rule)| rule.dry_run == dry_run && !rule.is_unlimited())
                .map(|(name, rule)| rule.charge(name, &key))
                .collect();

            let decisions = limits.check_all(&charges, limits.usual_wait()).await;
            for decision in decisions {
                if !dry_run && let limits::Decision::Denied { retry_after } = decision {
                    refuse(session, retry_after).await?;
                    return Ok(true);
                }
            }
        }

        Ok(false)
    }

    async fn upstream_peer(&self, session: &mut Session, ctx: &mut Ctx) -> Result<Box<HttpPeer>> {
        let is_untried = |name: &str| ctx.tried.iter().all(|tried| tried != name);

        // The backend that has the client's session comes first.
        let sticky_name = sticky_backend(session).filter(|name| is_untried(name));
        let picked = if let Some(name) = sticky_name
            && let Some(picked) = self.pick_by_name(name)
        {
            Ok(picked)
        } else {
            self.pool.pick_where(|name, _| is_untried(name))
        };
        let picked = picked.or_err(HTTPStatus(503), "no backend is ready")?;
        let picked = ctx.picked.insert(picked);

        let uses_tls = false;
        let server_name = String::new();
        let mut peer = HttpPeer::new(picked.address(), uses_tls, server_name);
        peer.options.connection_timeout = Some(Duration::from_secs(1));

        // Without these, a backend that hangs would never fail a request, and so never be ejected.
        peer.options.read_timeout = Some(Duration::from_secs(60));
        peer.options.write_timeout = Some(Duration::from_secs(60));
        peer.options.idle_timeout = Some(Duration::from_secs(4)); // shorter than a backend's own

        Ok(Box::new(peer))
    }

    fn fail_to_connect(
        &self,
        _: &mut Session,
        _: &HttpPeer,
        ctx: &mut Ctx,
        mut error: BError,
    ) -> BError {
        // Other errors are this host's own, such as exhausted file descriptors.
        let is_unreachable = matches!(
            error.etype,
            ConnectRefused | ConnectNoRoute | ConnectTimedout
        );
        let may_retry = if is_unreachable {
            ctx.end_attempt(Picked::unreachable)
        } else {
            ctx.end_attempt(Picked::erred)
        };

        error.set_retry(may_retry);
        error
    }

    fn error_while_proxy(
        &self,
        _: &HttpPeer,
        session: &mut Session,
        mut error: BError,
        ctx: &mut Ctx,
        _: bool,
    ) -> BError {
        let has_response_started = session.response_written().is_some();
        // Pingora can send a request's body again only if all of it is still buffered.
        let can_replay = !has_response_started && !session.retry_buffer_truncated();
        let is_upstream = error.esource == ErrorSource::Upstream;
        let is_idempotent = session.req_header().method.is_idempotent();

        // A request is retried only once, so that a request that crashes its backend cannot crash
        // all of them.
        let is_retry_safe = can_replay && is_upstream && is_idempotent && !ctx.may_have_arrived;
        ctx.may_have_arrived = true;

        // A client that disconnects does not count against the backend.
        let may_retry = if is_upstream {
            ctx.end_attempt(Picked::erred)
        } else {
            ctx.end_attempt(|_| {})
        };

        error.set_retry(is_retry_safe && may_retry);
        error
    }

    async fn response_filter(
        &self,
        session: &mut Session,
        head: &mut ResponseHeader,
        ctx: &mut Ctx,
    ) -> Result<()> {
        let Some(picked) = &ctx.picked else {
            return Ok(());
        };

        if head.status == 101 {
            // If this request tests a recovering backend, the test must not last as long as the
            // WebSocket.
            picked.succeeded();
            end_at_drain(picked);
        }

        let name = picked.name();
        let fits_cookie = name
            .bytes()
            .all(|byte| byte.is_ascii_graphic() && byte != b';');
        if fits_cookie && sticky_backend(session) != Some(name) {
            let cookie = format!("backend={name}; Path=/; Secure; HttpOnly; SameSite=Lax");
            head.append_header("Set-Cookie", cookie)?;
        }

        Ok(())
    }

    /// Reports a request's outcome at its end, since a backend can also fail within the body.
    async fn logging(&self, session: &mut Session, error: Option<&Error>, ctx: &mut Ctx) {
        let (Some(picked), Some(head)) = (&ctx.picked, session.response_written()) else {
            return;
        };

        if head.status.is_server_error() {
            picked.erred();
        } else if error.is_none() {
            picked.succeeded();
        }
    }
}

impl Proxy {
    /// Picks this backend, unless it takes no requests.
    fn pick_by_name(&self, backend: &str) -> Option<Picked> {
        self.pool.pick_where(|name, _| name == backend).ok()
    }
}

/// Answers a client that is over its limit.
async fn refuse(session: &mut Session, retry_after: Duration) -> Result<()> {
    let seconds_rounded_up = retry_after.as_secs() + 1;

    let mut head = ResponseHeader::build(429, None)?;
    head.insert_header("Retry-After", seconds_rounded_up)?;
    head.insert_header("Content-Length", 0)?;

    let ends_response = true;
    session
        .write_response_header(Box::new(head), ends_response)
        .await
}

/// Returns the backend that has the client's session. It is in a cookie, so every process knows it.
fn sticky_backend(session: &Session) -> Option<&str> {
    let headers = session.req_header().headers.get_all("Cookie");
    headers
        .iter()
        .filter_map(|header| header.to_str().ok())
        .flat_map(|header| header.split("; "))
        .find_map(|cookie| cookie.strip_prefix("backend="))
}

/// This process's node of the cluster, with a socket for `phalanx drain` and the like.
struct Node {
    cluster: Cluster,
    fleet: Fleet,
    pool: Pool,
    rules: limits::LimitRules,
}

#[async_trait]
impl BackgroundService for Node {
    async fn start_with_ready_notifier(
        &self,
        mut shutdown: ShutdownWatch,
        ready: ServiceReadyNotifier,
    ) {
        self.cluster
            .take_over("phalanx.upgrade")
            .await
            .expect("the node starts, or takes over from the old process");

        tokio::spawn(run_health_checks(&self.pool));
        loop {
            let is_ready = self.pool.wait_ready(Duration::from_secs(1)).await.is_ok();
            if is_ready || *shutdown.borrow() {
                break;
            }
        }

        let control = control::Control::new(&self.cluster)
            .with_fleet(&self.fleet)
            .with_limit_rules(&self.rules);
        let socket = control.serve("phalanx.sock").await;
        let _control = socket.expect("the control socket is free");

        ready.notify_ready();

        _ = shutdown.changed().await;
        _ = self.cluster.stop().await;
    }
}

/// Runs Pingora's own health check. Two processes of each zone run it, and share the result.
fn run_health_checks(pool: &Pool) -> impl Future<Output = ()> + use<> {
    let uses_tls = false;
    let check = Arc::new(HttpHealthCheck::new("localhost", uses_tls));

    pool.check_every(Duration::from_secs(1), move |address| {
        let check = Arc::clone(&check);
        async move {
            let backend = pingora::lb::Backend::new(&address.to_string())?;
            check.check(&backend).await
        }
    })
}

/// Builds Pingora's server from `pingora.yaml`. With `-d` it runs in the background, and with `-u`
/// it replaces the running one.
pub fn build_server(options: &[&str]) -> Result<Server> {
    Server::new(Opt {
        daemon: options.contains(&"-d"),
        upgrade: options.contains(&"-u"),
        conf: Some("pingora.yaml".into()),
        ..Opt::default()
    })
}

fn option_values<'a>(options: &'a [&str], flag: &'a str) -> impl Iterator<Item = &'a str> {
    options
        .iter()
        .filter_map(move |option| option.strip_prefix(flag))
}

/// Builds the fleet's rules. Other processes' checks always leave half of a pool in use.
/// `--min-ready=50%` applies that floor to orders too, and `--network=10.0.0.0/8` limits the
/// backends' addresses.
fn fleet_rules(options: &[&str]) -> crate::Fallible<lb::FleetRules> {
    let mut rules = lb::FleetRules::default();

    let min_ready = option_values(options, "--min-ready=").next();
    let min_ready = min_ready.map(str::parse).transpose()?;
    rules.min_ready.health = min_ready.unwrap_or_default();
    rules.min_ready.orders = min_ready.unwrap_or_default();

    rules.backend_networks = option_values(options, "--network=")
        .map(str::parse)
        .collect::<Result<_, _>>()?;
    rules.memory_file = Some("phalanx.steering".into());
    Ok(rules)
}

/// Serves until shutdown, with TLS and HTTP/2 unless `--no-tls` is given. Files are read from the
/// working directory.
pub fn serve(listen: &str, options: &[&str]) -> crate::Fallible {
    let mut server = build_server(options)?;

    // No thread runs before the node starts, so Pingora can still daemonize.
    let cluster = Cluster::new(Config::load("cluster.toml")?)?;
    let fleet = Fleet::attach_with(&cluster, fleet_rules(options)?)?;
    let pool_name = option_values(options, "--pool=").next().unwrap_or("web");
    let pool = fleet.pool(pool_name);
    let rules = limits::LimitRules::attach(&cluster)?;
    let limits = limits::Limits::attach(&cluster)?;

    let proxy = Proxy {
        pool: pool.clone(),
        rules: rules.clone(),
        limits,
    };
    let proxy = pingora::proxy::http_proxy(&server.configuration, proxy);
    let mut proxy = Service::new("proxy".into(), Drainable(Arc::new(proxy)));

    if options.contains(&"--no-tls") {
        proxy.add_tcp(listen);
    } else {
        let mut tls = TlsSettings::intermediate("site.pem", "site.key")?;
        tls.enable_h2();
        proxy.add_tls_with_settings(listen, None, tls);
    }

    let node = Node {
        cluster,
        fleet,
        pool,
        rules,
    };

    // Sync with the fleet, then take over the old process's sockets, then serve.
    let node = server.add_service(background_service("node", node));
    let sockets = server.bootstrap_as_a_service();
    sockets.add_dependency(&node);
    server.add_service(proxy).add_dependency(&sockets);
    server.run_forever()
}
