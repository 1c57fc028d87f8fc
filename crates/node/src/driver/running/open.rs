//! Assembles a run from the settings and the identity: its transport, its core and its first tasks.

use std::{
    collections::HashMap,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, AtomicU64},
    },
};

use phalanx_proto::{
    Error, NodeId,
    proto::{CoreCrypto, Now, Protocol, Time, revocation_lists::List},
};
use tokio::{
    runtime::Handle,
    sync::{mpsc, watch},
    time::sleep_until,
};

use super::{
    Core, Running,
    timer::{RuntimeGuard, run_timer},
};
#[cfg(feature = "metrics")]
use crate::metrics::Meter;
use crate::{
    Config,
    driver::{
        Driver,
        core_clock::CoreClock,
        discovery::routes::{self, AddressHints},
        identity::{
            crypto::{IdentityCrypto, chain_validity},
            reload,
        },
        monitoring::decision_log::DecisionLog,
        persistence::progress::SaveProgress,
        yielding::WorkBudget,
    },
    identity::{CurrentCredentials, Identity},
    net::{NetConfig, Transport, TransportHost},
    util::{clock, step_lock::StepLock},
};
use crate::{net::reachability, util::process::Process};

/// The maximum number of peers' revocation lists that wait for verification, at most 16 MiB each.
const CRLS_WAITING_MAX: usize = 4;
/// The number of the oldest unsent write while there is none.
const NOTHING_UNSENT: u64 = u64::MAX;

impl Running {
    /// Binds the socket and starts the core on the current runtime, which `runtime_check::check`
    /// must have checked.
    pub(in crate::driver) fn open(
        driver: &Arc<Driver>,
        run_id: u64,
        identity: &Identity,
        epoch: u64,
        advertised_ip: Option<IpAddr>,
        previous_port: Option<u16>,
        host: Arc<dyn TransportHost>,
    ) -> Result<Arc<Self>, Error> {
        let runtime = Handle::try_current().map_err(|_| Error::NoRuntime)?;
        let setup = driver.setup();
        let config = &setup.config;

        let policy = config.tls.policy();
        identity.check_usable(policy, clock::wall_now())?;
        identity.check_zone(config.zone.as_deref())?; // it may differ from the configured identity
        let credentials = CurrentCredentials::new(identity, policy)?;
        let crypto = Arc::new(IdentityCrypto {
            credentials: credentials.clone(),
            key: Mutex::default(),
        });

        let bind = bind_address(config, advertised_ip, previous_port);
        let net_config = NetConfig {
            bind,
            cluster: identity.cluster_name().into(),
            node_id: driver.node_id(),
            max_connections: config.max_connections,
            has_zone: config.zone.is_some(),
        };

        let clock = CoreClock::new();
        let transport = Transport::bind(net_config.clone(), credentials, host)?;
        let bound_address = transport.local_address();

        let advertised = if let Some(advertise) = &setup.checked.advertise
            && let Some(ip) = advertised_ip
        {
            advertise.socket_address(ip, bound_address)
        } else {
            routes::initial_address(bound_address, &setup.checked.seeds)
        };

        let settings = driver.protocol_config(net_config.cluster.clone(), advertised, epoch);
        let signs_nothing = settings.signs_nothing();
        let mut protocol = Protocol::new(
            settings,
            Arc::clone(&crypto) as Arc<dyn CoreCrypto>,
            clock::entropy(),
            clock.now(),
        );
        prepare_core(&mut protocol, driver, identity, clock.now());

        let (crl_sender, crl_receiver) = mpsc::channel(CRLS_WAITING_MAX);
        let core = Core {
            protocol,
            transport,
            latest_time: Time::ZERO,
            timer: Box::pin(sleep_until(clock::monotonic())),
            timer_deadline: None,
            presence_revision: 0,
            pending_confirmations: HashMap::new(),
            last_ticket: 0,
            is_sealed: false,
            #[cfg(feature = "metrics")]
            peak_queue_lens: [0; phalanx_proto::proto::QUEUE_COUNT],
        };

        let run = Arc::new_cyclic(|weak_self| Self {
            weak_self: weak_self.clone(),
            driver: Arc::downgrade(driver),
            run_id,
            clock,
            core: StepLock::new(Some(core)),
            work_budget: WorkBudget::default(),
            signs_nothing,
            last_stream_id: AtomicU64::new(0),
            peers: Arc::clone(&driver.peers),
            seed_wakers: Mutex::default(),
            seed_tracker: Mutex::default(),
            unverified: Mutex::default(),
            signing_warnings: Mutex::default(),
            unknown_signer_warnings: Mutex::default(),
            decisions: DecisionLog::default(),
            saving: SaveProgress::default(),
            fallback: OnceLock::new(),
            runtime,
            process: Process::current(),
            version_clock: driver.version_clock.share(),
            has_retired: AtomicBool::new(false),
            extended_polls: AtomicU64::new(0),
            polled_dots: Mutex::default(),
            tasks: Mutex::new(Some(Vec::new())),
            leave_disseminated: watch::Sender::new(false),
            synced: Arc::new(watch::Sender::new(None)),
            oldest_unsent: watch::Sender::new(NOTHING_UNSENT),
            crypto,
            unverified_crls: crl_sender,
            link_histories: Mutex::default(),
            duplicate_address: Mutex::default(),
            is_admitted: AtomicBool::new(false),
            has_passed_first_round: AtomicBool::new(false),
            shares_files: AtomicBool::new(false),
            is_connected: watch::Sender::new(false),
            bound_address,
            address_hints: AddressHints::new(&setup.checked.seeds),
            #[cfg(feature = "metrics")]
            meter: Meter::new(&net_config.node_id),
            node_id: net_config.node_id,
            cluster: net_config.cluster,
            epoch,
        });

        run.spawn_initial_tasks(driver, crl_receiver);
        Ok(run)
    }

    fn spawn_initial_tasks(
        self: &Arc<Self>,
        driver: &Arc<Driver>,
        crls: mpsc::Receiver<(NodeId, List)>,
    ) {
        let guard = RuntimeGuard {
            run: Arc::downgrade(self),
        };
        self.spawn(run_timer(guard));
        self.spawn(reload::verify_peer_crls(Arc::downgrade(driver), crls));

        let authorities = Arc::clone(self.crypto.credentials.new_authorities());
        let task = reload::learn_authorities(Arc::downgrade(driver), authorities);
        self.spawn(task);
    }
}

/// The configured address. If that leaves the port to the system, a previous process's is reused.
fn bind_address(
    config: &Config,
    advertised: Option<IpAddr>,
    previous_port: Option<u16>,
) -> SocketAddr {
    let mut address = config.bind_socket_address();
    address.set_ip(reachability::bind_ip(address.ip(), advertised));
    if address.port() == 0
        && let Some(port) = previous_port
    {
        address.set_port(port);
    }
    address
}

/// Gives a new core the state that survives restarts: the listeners, the clocks, and the identity's
/// CRLs and validity.
fn prepare_core(protocol: &mut Protocol, driver: &Driver, identity: &Identity, now: Now) {
    driver.map_queues().notify_new_store();
    protocol.set_listeners(driver.record_listeners());

    protocol.set_clock(driver.version_clock.share());
    #[cfg(any(test, feature = "testing"))]
    if let Some(origin) = Process::current().schedule_origin() {
        protocol.schedule_probes_from(phalanx_proto::proto::time::wall_ms(origin));
    }

    protocol.set_lists(reload::crls_to_announce(identity), now);
    protocol.set_own_validity(chain_validity(identity));
}
