//! `phalanx agent`: starts and stops a standalone node with its control socket, web server, checks,
//! balancers and limits.

mod balancers;
mod checks;
pub(crate) mod clock;
mod doctor;
mod http_client;
pub(crate) mod init;
mod issuer;
mod limits;
mod log;
mod node_thread;
mod notify;
mod policy;
mod reload;
mod setting_values;
mod settings;
mod socket_group;
mod sources;
mod state_dir;
mod stick_tables;
mod sync;
mod web;

use std::{
    convert::Infallible,
    env,
    net::UdpSocket,
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use phalanx::{
    Cluster, Config, Started,
    certs::Issuer,
    control::{Control, Reloaded},
    lb::{Fleet, limits::LimitRules},
};
use phalanx_lb::{
    control::ControlSocket,
    internals::{ControlInternals, ServingInternals},
    lb::fleet::Names,
};
use phalanx_node::{internals::ClusterInternals, util::task::boxed};
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::{mpsc, oneshot, watch},
    task::JoinSet,
    time::timeout,
};

pub(crate) use self::doctor::{AgentDiagnosis, diagnose};
use self::{
    balancers::{BalancerSetup, Balancers},
    limits::LimitPorts,
    log::Log,
    node_thread::{NodeThread, THREAD_SHUTDOWN_TIMEOUT},
    notify::ReadyFile,
    settings::{AgentSettings, StartupInput},
    stick_tables::StickTables,
};
use crate::client::options::AgentOptions;

/// Time allowed at shutdown for requests in progress.
const SHUTDOWN_GRACE_TIMEOUT: Duration = Duration::from_secs(3);
const NODE_STOPPED: &str =
    "the node stopped unexpectedly, which is a bug; please report it with the log";

/// The node and the shutdown signal, as the web server's tasks see them.
#[derive(Clone)]
struct Service {
    cluster: Cluster,
    fleet: Fleet,
    control: phalanx_lb::control::Service,
    shutdown: watch::Receiver<bool>,
}

impl Service {
    /// Returns once the agent ends; the node has left by then.
    async fn stopped(&self) {
        wait_for_shutdown(&self.shutdown).await;
    }
}

async fn wait_for_shutdown(shutdown: &watch::Receiver<bool>) {
    let mut shutdown = shutdown.clone();
    let _ = shutdown.wait_for(|is_set| *is_set).await; // a dropped sender also means shutdown
}

/// A client's request to the main task, with a channel for the result.
enum MainRequest {
    Leave(oneshot::Sender<()>),
    Reload(oneshot::Sender<Result<Reloaded, String>>),
}

#[derive(Debug)]
enum StopCause {
    Signal,
    /// A client waits for the node to have left.
    Leave(oneshot::Sender<()>),
    /// The node has enrolled again, under another id.
    NewId,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ExitAction {
    Exit,
    Restart,
}

impl StopCause {
    const fn exit_action(&self) -> ExitAction {
        if matches!(self, Self::NewId) {
            ExitAction::Restart
        } else {
            ExitAction::Exit
        }
    }

    fn confirm(self) {
        if let Self::Leave(done) = self {
            let _ = done.send(()); // the client may have disconnected
        }
    }
}

/// Sends a request to the main task and waits for the result.
async fn send_request<T>(
    requests: mpsc::Sender<MainRequest>,
    make_request: fn(oneshot::Sender<T>) -> MainRequest,
) -> Result<T, String> {
    let (reply, response) = oneshot::channel();
    // A failure drops `reply`, which is reported below.
    let _ = requests.send(make_request(reply)).await;
    response.await.map_err(|_| "the agent is ending".to_owned())
}

/// Runs the agent until a signal or `phalanx leave` stops it.
pub(crate) fn run(options: &AgentOptions, socket: Option<PathBuf>) -> Result<(), String> {
    let startup = StartupInput::new(options, socket)?;
    let log_filter = startup.settings.log_filter()?;
    let log = Log::install(log_filter)?;

    let thread_error = |error| format!("cannot start threads: {error}; raise the thread limit");
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .map_err(thread_error)?;
    let node = NodeThread::spawn().map_err(thread_error)?;

    let exit_action = runtime.block_on(serve(&startup, &log, &node));
    runtime.shutdown_timeout(THREAD_SHUTDOWN_TIMEOUT);
    node.join();

    match exit_action? {
        ExitAction::Exit => Ok(()),
        ExitAction::Restart => Err(restart()),
    }
}

/// Replaces this process by a new run of its command. Returns only if that fails.
fn restart() -> String {
    let error = match env::current_exe() {
        Ok(executable) => {
            let arguments = env::args_os().skip(1);
            Command::new(executable).args(arguments).exec()
        }
        Err(error) => error,
    };
    format!(
        "the node has enrolled again under a new id, and cannot restart itself ({error}); start it again"
    )
}

async fn serve(
    startup: &StartupInput<'_>,
    log: &Log,
    node: &NodeThread,
) -> Result<ExitAction, String> {
    let StartupInput {
        options, settings, ..
    } = startup;
    log_warnings(settings);
    let mut signals =
        Signals::new().map_err(|error| format!("cannot install signal handlers: {error}"))?;

    let config = read_config(&options.config, settings)?;
    let bind_address = config.bind_address;
    state_dir::warn_if_missing(&config);
    let issuer = bind_issuer(settings, &config)?;

    let cluster = Cluster::new(config).map_err(|error| error.to_string())?;
    cluster.driver().decline_jobs(); // an agent runs no program that could do them
    // The file in which the applied orders survive a restart.
    let memory_file = settings.memory_file(&cluster.config(), &cluster.node_id());
    let fleet = attach_fleet(&cluster, settings, &memory_file)?;
    let host_names = Names::new(&fleet);
    let rules = LimitRules::attach(&cluster).map_err(|error| error.to_string())?;

    let (requests, mut request_receiver) = mpsc::channel(1);
    let (shutdown_sender, shutdown) = watch::channel(false);
    // Created before the start, so that the event history of the control socket misses nothing.
    let control = build_control(&cluster, &fleet, &options.config, &requests, &shutdown)
        .with_limit_rules(&rules);

    // Opened before the start, so that a duplicate agent fails without disturbing the cluster.
    let socket = open_control_socket(settings)?;
    if let Some(path) = settings.ready_file() {
        ReadyFile::remove_stale(path, bind_address)?;
    }

    let limit_addresses = settings.limit_ports();
    let limit_ports = LimitPorts::bind(&cluster, &rules, limit_addresses, settings.limits())?;
    let sites = web::sites(settings.metrics, settings.ui)?;

    let checks = &settings.checks;
    let shared_pools = settings.policy().shared_pools();
    let setup = BalancerSetup {
        settings: &settings.balancers,
        checks,
        shared_pools,
        applied_file_prefix: &memory_file,
    };
    let balancers = Balancers::new(&cluster, &fleet, &host_names, setup, &shutdown).await;
    let stick_tables = bind_stick_tables(&cluster, settings).await?;

    let start_result = node.start(&cluster, signals.wait_for_stop()).await;
    let started = match start_result {
        Ok(Some(started)) => started,
        // A signal has interrupted the start.
        Ok(None) => {
            cluster.stop().await.map_err(|error| error.to_string())?;
            return Ok(ExitAction::Exit);
        }
        Err(_) if cluster.needs_new_handle() => return Ok(ExitAction::Restart),
        Err(error) => return Err(error.to_string()),
    };

    let control_server = control.with_watches_on(node.runtime()).serve_at(socket);
    let service = Service {
        cluster: cluster.clone(),
        fleet,
        control: control_server.service().clone(),
        shutdown,
    };

    let files_written = balancers.files_written();
    let final_poll = balancers.final_poll();
    let mut services = spawn_services(
        &service,
        settings,
        host_names,
        balancers,
        stick_tables,
        sites,
    );

    // This handle outlives the ports, so that stopping the node hands its rate limit buckets over.
    let _limits = limit_ports.as_ref().map(LimitPorts::limits);

    // The node runs now, so an error must not return early: the shutdown below has to follow.
    let limit_tasks = limit_ports.map(LimitPorts::listen).transpose();
    let issuer_result = serve_issuer(&cluster, issuer);

    let reload = || reload::reload(&cluster, &service.fleet, startup, log);
    let outcome = match (&limit_tasks, &issuer_result) {
        (Err(error), _) | (_, Err(error)) => Err(error.clone()),
        (Ok(_), Ok(())) => tokio::select! {
            outcome = supervise(&cluster, &mut signals, &mut request_receiver, reload) => outcome,
            Err(error) = announce_ready(files_written, settings, &started) => Err(error),
        },
    };

    let will_restart = matches!(outcome, Ok(StopCause::NewId));
    if !will_restart {
        notify::send_to_systemd("STOPPING=1");
    }

    if let Ok(Some(mut tasks)) = limit_tasks {
        tasks.shutdown().await; // first, because a node that has left has no share of any rate
    }

    // The balancers report once more, while the node can still publish their state.
    final_poll.await;
    let stop_result = cluster.stop().await.map_err(|error| error.to_string());

    drop(request_receiver);
    let result = confirm_stop(outcome, stop_result);

    shutdown_sender.send_replace(true);
    let all_ended = async {
        control_server.close().await;
        while services.join_next().await.is_some() {}
    };
    let _ = timeout(SHUTDOWN_GRACE_TIMEOUT, all_ended).await; // remaining tasks end with the runtime

    result
}

fn open_control_socket(settings: &AgentSettings) -> Result<ControlSocket, String> {
    let path = settings.socket();
    let readers = settings.socket_readers()?;
    ControlSocket::open_with(&path, readers).map_err(|error| error.to_string())
}

async fn bind_stick_tables(
    cluster: &Cluster,
    settings: &AgentSettings,
) -> Result<Option<StickTables>, String> {
    let Some(peer) = settings.haproxy_peer else {
        return Ok(None);
    };
    StickTables::bind(cluster, peer).await.map(Some)
}

/// Answers the client that has requested the stop, if any, and returns what the process does next.
fn confirm_stop(
    outcome: Result<StopCause, String>,
    stop_result: Result<(), String>,
) -> Result<ExitAction, String> {
    let cause = outcome?;
    let exit_action = cause.exit_action();
    cause.confirm();

    // The node has stopped even after an error, and only a new process can run it again.
    if matches!(exit_action, ExitAction::Exit) {
        stop_result?;
    }
    Ok(exit_action)
}

fn log_warnings(settings: &AgentSettings) {
    for warning in settings.warnings() {
        tracing::warn!(
            advice = "give the duration its unit, or correct the address",
            "check the configuration: {warning}"
        );
    }
}

/// Starts the tasks that run beside the node: checks, balancers, sources and web sites.
fn spawn_services(
    service: &Service,
    settings: &AgentSettings,
    host_names: Names,
    balancers: Balancers,
    stick_tables: Option<StickTables>,
    sites: Vec<web::Site>,
) -> JoinSet<()> {
    let mut services = JoinSet::new();

    let fleet = service.fleet.clone();
    let check_settings = settings.checks.clone();
    let checking = checks::run(fleet, host_names, check_settings, service.shutdown.clone());
    services.spawn(boxed(checking));
    services.spawn(boxed(balancers.run()));

    if let Some(stick_tables) = stick_tables {
        services.spawn(boxed(stick_tables.run(service.shutdown.clone())));
    }
    for source in &settings.sources {
        services.spawn(boxed(sources::run(service.clone(), source.clone())));
    }
    for site in sites {
        services.spawn(boxed(site.serve(service.clone())));
    }

    services
}

/// Loads the issuer and binds its port, if the agent has one.
fn bind_issuer(
    settings: &AgentSettings,
    config: &Config,
) -> Result<Option<(Issuer, UdpSocket)>, String> {
    let Some(issuer_settings) = &settings.issuer else {
        return Ok(None);
    };

    let issuer = issuer_settings.load(config)?;
    let socket = issuer_settings.bind(&issuer, config.bind_address)?;
    Ok(Some((issuer, socket)))
}

fn serve_issuer(
    cluster: &Cluster,
    bound_issuer: Option<(Issuer, UdpSocket)>,
) -> Result<(), String> {
    let Some((issuer, socket)) = bound_issuer else {
        return Ok(());
    };

    cluster
        .serve_issuer(issuer, socket)
        .map_err(|error| error.to_string())
}

fn attach_fleet(
    cluster: &Cluster,
    settings: &AgentSettings,
    memory_file: &Path,
) -> Result<Fleet, String> {
    let rules = settings.policy().rules(memory_file.into());
    let fleet = Fleet::attach_with(cluster, rules).map_err(|error| error.to_string())?;
    fleet.set_pools(checks::pools(&settings.checks));
    Ok(fleet)
}

/// Handles signals and requests until shutdown, and returns its cause. Fails if the node stops
/// first.
async fn supervise(
    cluster: &Cluster,
    signals: &mut Signals,
    request_receiver: &mut mpsc::Receiver<MainRequest>,
    reload: impl Fn() -> Result<Reloaded, String>,
) -> Result<StopCause, String> {
    loop {
        tokio::select! {
            signal = signals.next() => match signal {
                SignalAction::Stop => return Ok(StopCause::Signal),
                SignalAction::Reload => _ = reload(), // the outcome is in the log
            },
            request = request_receiver.recv() => match request {
                Some(MainRequest::Reload(done)) => {
                    let reloaded = reload();
                    let _ = done.send(reloaded); // the client may have disconnected
                }
                Some(MainRequest::Leave(done)) => return Ok(StopCause::Leave(done)),
                None => return Ok(StopCause::Signal),
            },
            () = cluster.driver().ended_or_renamed() => {
                if cluster.is_running() {
                    return Ok(StopCause::NewId);
                }
                return Err(NODE_STOPPED.into());
            }
        }
    }
}

/// Announces that the agent is ready, once the balancers may start: to systemd, and by the ready
/// file, which lasts until the future is dropped.
async fn announce_ready(
    files_written: impl Future<Output = ()>,
    settings: &AgentSettings,
    started: &Started,
) -> Result<Infallible, String> {
    let Started {
        node_id, address, ..
    } = started;
    files_written.await;

    let write = |path| ReadyFile::write(path, node_id.as_str(), &address.to_string());
    let _ready_file = settings.ready_file().map(write).transpose()?;
    notify::send_to_systemd(&format!("READY=1\nSTATUS={node_id} serves at {address}"));
    std::future::pending().await
}

/// Loads the node's configuration. Without checks or balancers, tags the node so that drains do not
/// wait for it.
fn read_config(path: &Path, settings: &AgentSettings) -> Result<Config, String> {
    let mut config = Config::load(path).map_err(|error| error.to_string())?;
    state_dir::set_default(&mut config, path);

    if settings.checks.is_empty() && !settings.balancers.has_balancer() {
        let (tag, value) = phalanx::lb::ONLOOKER;
        config
            .tags
            .entry(tag.into())
            .or_insert_with(|| value.into());
    }

    if let Some(token_file) = &settings.token_file {
        config.token_file = Some(token_file.clone());
    }
    if let Some(issuer) = &settings.issuer {
        let loaded_issuer = issuer.load(&config)?;
        let (tag, value) = loaded_issuer.tag();
        config.tags.insert(tag, value);
    }

    if !config.enabled {
        return Err(format!(
            "configuration {}: the node is switched off; set enabled = true under [cluster]",
            path.display()
        ));
    }

    Ok(config)
}

fn build_control(
    cluster: &Cluster,
    fleet: &Fleet,
    config: &Path,
    requests: &mpsc::Sender<MainRequest>,
    shutdown: &watch::Receiver<bool>,
) -> Control {
    let reload_requests = requests.clone();
    let leave_requests = requests.clone();
    let shutdown = shutdown.clone();
    let config_file = std::path::absolute(config).unwrap_or_else(|_| config.into());

    Control::new(cluster)
        .with_fleet(fleet)
        .with_config_file(config_file)
        .on_reload(move || {
            let requests = reload_requests.clone();
            // The outer result is that of the delivery, and the inner one that of the reload.
            async move { send_request(requests, MainRequest::Reload).await? }
        })
        .on_leave(move || {
            let requests = leave_requests.clone();
            let shutdown = shutdown.clone();
            async move {
                let result = send_request(requests, MainRequest::Leave).await;
                if result.is_err() {
                    wait_for_shutdown(&shutdown).await; // the node is already leaving
                }
                Ok(())
            }
        })
}

struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
}

enum SignalAction {
    Stop,
    Reload,
}

impl Signals {
    fn new() -> std::io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup: signal(SignalKind::hangup())?,
        })
    }

    async fn next(&mut self) -> SignalAction {
        tokio::select! {
            _ = self.terminate.recv() => SignalAction::Stop,
            _ = self.interrupt.recv() => SignalAction::Stop,
            _ = self.hangup.recv() => SignalAction::Reload,
        }
    }

    /// Waits for SIGTERM or SIGINT.
    async fn wait_for_stop(&mut self) {
        loop {
            let action = self.next().await;
            if matches!(action, SignalAction::Stop) {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_agent_does_not_outlive_its_node() {
        let cluster = Cluster::new(Config::default()).unwrap(); // it never serves
        let (_requests, mut request_receiver) = mpsc::channel(1);
        let mut signals = Signals::new().unwrap();

        let reload = || Ok(Reloaded::default());
        let supervising = supervise(&cluster, &mut signals, &mut request_receiver, reload);
        let outcome = timeout(Duration::from_secs(30), supervising).await.unwrap();

        let error = outcome.unwrap_err();
        assert!(error.contains("stopped unexpectedly"), "{error}");
    }
}
