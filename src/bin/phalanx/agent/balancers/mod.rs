//! Applies the fleet's state to the balancers on this host, and reports their health checks and
//! open connections.

mod address_ledger;
mod background_file;
mod boot;
mod bridge;
mod desired;
mod desired_backend;
mod drain_tracker;
mod empty_state_guard;
mod envoy;
mod file;
mod haproxy;
mod health_reports;
mod http;
mod inbox;
mod mounts;
mod process;
mod report;
mod scopes;
mod shared_handles;
mod sockets;
mod template;
mod thread;
mod watchdog;

use std::{
    collections::BTreeSet,
    future::ready,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use phalanx::{Cluster, Subscription, lb::Fleet};
use phalanx_lb::{internals::FleetInternals, lb::table::changes::follow};
use tokio::{sync::watch, task::JoinSet};

use self::{
    bridge::Bridge, health_reports::BalancerChecks, shared_handles::LocalNode, thread::DriverThread,
};
pub(super) use self::{
    envoy::EnvoySettings as Envoy, haproxy::HaProxySettings as HaProxy,
    template::TemplateSettings as Template,
};
use crate::agent::{Names, checks::CheckSettings, setting_values::resolve_path, sync::lock};

/// The `[haproxy]`, `[envoy]` and `[[template]]` tables of the agent's configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct BalancerSettings {
    pub(super) haproxy: Vec<HaProxy>,
    pub(super) envoy: Vec<Envoy>,
    pub(super) template: Vec<Template>,
}

impl BalancerSettings {
    /// Resolves relative paths against `dir`, the directory of the configuration file.
    pub(super) fn relative_to(mut self, dir: &Path) -> Self {
        let haproxy = self.haproxy.iter_mut().flat_map(HaProxy::paths);
        let envoy = self
            .envoy
            .iter_mut()
            .map(|settings| &mut settings.endpoints);
        let templates = self.template.iter_mut().flat_map(Template::paths);

        for path in haproxy.chain(envoy).chain(templates) {
            *path = resolve_path(dir, path);
        }

        for settings in &mut self.template {
            settings.dir = dir.into();
        }
        self
    }

    /// Fails if a template cannot be read or parsed.
    pub(super) fn check(&self) -> Result<(), String> {
        self.template.iter().try_for_each(Template::check)
    }

    /// Tries what the agent will do with each balancer, and changes nothing. `zone_pools` have
    /// `prefer-zone`.
    pub(super) async fn diagnose(
        &self,
        zone_pools: &BTreeSet<String>,
        checks: &[CheckSettings],
    ) -> BalancerDiagnosis {
        let mut diagnosis = BalancerDiagnosis::default();
        for settings in &self.haproxy {
            let mut settings = settings.clone();
            settings.zone_pools.clone_from(zone_pools);
            diagnosis.add(&settings.name, &haproxy::diagnose(&settings).await);
        }
        for settings in &self.envoy {
            diagnosis.add(&settings.name, &envoy::diagnose(settings, zone_pools).await);
        }
        for settings in &self.template {
            let mut findings = settings.diagnose().await;
            findings
                .warnings
                .extend(settings.zone_warnings(zone_pools, checks));
            diagnosis.add(&settings.name, &findings);
        }

        let state_files = self
            .haproxy
            .iter()
            .filter_map(|settings| settings.state_file.as_ref());
        let targets = self.template.iter().map(|settings| &settings.target);
        let mut seen = BTreeSet::new();
        for path in state_files.chain(targets) {
            let is_first_use = seen.insert(path);
            if !is_first_use {
                let warning = format!(
                    "{}: two tables write this file; give each its own",
                    path.display()
                );
                diagnosis.warnings.push(warning);
            }
        }

        diagnosis
    }

    /// A file that the agent writes for one of the balancers.
    pub(super) fn first_file(&self) -> Option<PathBuf> {
        let mut haproxy = self.haproxy.iter();
        if let Some(state_file) = haproxy.find_map(|settings| settings.state_file.clone()) {
            return Some(state_file);
        }

        if let Some(settings) = self.envoy.first() {
            return Some(settings.endpoints.join("endpoints"));
        }

        self.template
            .first()
            .map(|settings| settings.target.clone())
    }

    /// Whether any table drives a balancer. A template may feed an application that is not a
    /// balancer.
    pub(super) fn has_balancer(&self) -> bool {
        if !self.haproxy.is_empty() || !self.envoy.is_empty() {
            return true;
        }

        self.template.iter().any(|template| template.balancer)
    }
}

/// The result of trying balancers for `phalanx doctor`.
#[derive(Default)]
pub(super) struct BalancerDiagnosis {
    /// The reasons why no drain could be proved, each with the remedy.
    pub(super) errors: Vec<String>,
    /// Descriptions of anything else that would not work.
    pub(super) warnings: Vec<String>,
}

impl BalancerDiagnosis {
    /// Adds the result of one balancer, with its name before each message.
    fn add(&mut self, name: &str, other: &Self) {
        let with_name = |text: &String| format!("{name}: {text}");
        self.errors.extend(other.errors.iter().map(with_name));
        self.warnings.extend(other.warnings.iter().map(with_name));
    }
}

/// The parts of the agent's configuration that concern its balancers.
pub(super) struct BalancerSetup<'a> {
    pub(super) settings: &'a BalancerSettings,
    pub(super) checks: &'a [CheckSettings],
    pub(super) shared_pools: BTreeSet<String>,
    /// The path prefix of the file that stores the applied state of an HAProxy without a state
    /// file.
    pub(super) applied_file_prefix: &'a Path,
}

/// The timeout for the drivers' final poll. A pod's sidecar may have only two seconds in total.
const FINAL_POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// The local balancers. Registered before the node starts, so that no drain completes without them.
pub(super) struct Balancers {
    node: LocalNode,
    drivers: Vec<DriverThread>,
    subscriptions: [Subscription; 2],
}

impl Balancers {
    pub(super) async fn new(
        cluster: &Cluster,
        fleet: &Fleet,
        names: &Names,
        setup: BalancerSetup<'_>,
        shutdown: &watch::Receiver<bool>,
    ) -> Self {
        let settings = setup.settings;
        let node = LocalNode {
            cluster: cluster.clone(),
            fleet: fleet.clone(),
            check_results: BalancerChecks::default(),
            names: names.clone(),
            checks: setup.checks.into(),
            zone_pools: Arc::new(fleet.zone_preferences().into_keys().collect()),
            shared_pools: setup.shared_pools.into(),
            inboxes: Arc::default(),
            health_changes: Arc::default(),
            dns_changes: names.changes(),
            files_pending: watch::Sender::default(),
            final_poll: watch::Sender::default(),
            shutdown: shutdown.clone(),
        };

        let mut balancers = Self {
            node: node.clone(),
            drivers: Vec::new(),
            subscriptions: subscribe(&node, fleet),
        };

        for (index, settings) in settings.haproxy.iter().cloned().enumerate() {
            let prefix = setup.applied_file_prefix.display();
            let table_number = index + 1;
            let own_notes = format!("{prefix}-haproxy-{table_number}").into();
            let location = haproxy::FileLocation::new(&settings, own_notes);

            let bridge = Bridge::new(&node, &settings.name, location.state_file());
            let create = haproxy::HaProxy::new(bridge, settings, location);
            let driver = DriverThread::prepare(create, haproxy::HaProxy::run).await;
            balancers.drivers.push(driver);
        }

        for settings in settings.envoy.iter().cloned() {
            let file = settings.endpoints.join("endpoints");
            let bridge = Bridge::new(&node, &settings.name, Some(&file));

            let run = |bridge| envoy::run(bridge, settings);
            let driver = DriverThread::prepare(ready(bridge), run).await;
            balancers.drivers.push(driver);
        }

        for settings in settings.template.iter().cloned() {
            let balancer = if settings.balancer {
                Some(fleet.balancer(&settings.name))
            } else {
                None
            };
            let bridge =
                Bridge::with_balancer(&node, balancer, &settings.name, Some(&settings.target));

            let create = ready(template::TemplateDriver::new(bridge, settings));
            let driver = DriverThread::prepare(create, template::TemplateDriver::run).await;
            balancers.drivers.push(driver);
        }

        balancers
    }

    /// Returns a future that ends once the balancers may start.
    pub(super) fn files_written(&self) -> impl Future<Output = ()> + use<> {
        let LocalNode {
            cluster,
            files_pending,
            ..
        } = self.node.clone();

        async move { boot::files_written(&cluster, &files_pending).await }
    }

    /// Returns a future that lets each driver report once more. The fleet counts a node that leaves
    /// as lost, unless the node has reported that its balancers have stopped.
    pub(super) fn final_poll(&self) -> impl Future<Output = ()> + use<> {
        let LocalNode {
            cluster,
            fleet,
            final_poll,
            ..
        } = self.node.clone();

        async move {
            final_poll.send_replace(());
            // If a driver is too busy to answer, its previous report remains in effect.
            let _ = tokio::time::timeout(FINAL_POLL_TIMEOUT, final_poll.closed()).await;
            fleet.share_record(&cluster);
        }
    }

    /// Drives the balancers until the agent stops. They then keep their orders, and lose the
    /// fleet's verdicts.
    pub(super) async fn run(self) {
        let mut tasks: JoinSet<()> = self.drivers.into_iter().map(DriverThread::run).collect();
        while tasks.join_next().await.is_some() {}

        for subscription in self.subscriptions {
            subscription.unsubscribe();
        }
    }
}

/// Forwards the fleet's changes to the drivers' inboxes, and counts those of the health table.
fn subscribe(node: &LocalNode, fleet: &Fleet) -> [Subscription; 2] {
    let inboxes = Arc::clone(&node.inboxes);
    let backend_subscription = follow(fleet.changes(), move |change| {
        for inbox in &*lock(&inboxes) {
            inbox.on_change(change);
        }
    });

    let health_changes = Arc::clone(&node.health_changes);
    let health_subscription = follow(fleet.health().changes(), move |_| {
        health_changes.fetch_add(1, SeqCst);
    });

    [backend_subscription, health_subscription]
}
