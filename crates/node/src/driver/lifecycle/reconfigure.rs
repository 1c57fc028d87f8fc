//! Applies a new configuration to an existing handle, entirely or not at all.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use phalanx_proto::{
    ConfigFault, Error, EventData, EventKind, Status,
    internals::ConfigFaultInternals,
    proto::{
        ProtocolConfig, RoleRules, Signed,
        config::{CONFIRMATIONS, VERSION_MAX, VERSION_MIN},
    },
    types::{error::OneLine, state::StateType},
    wire::limits,
};

use crate::{
    Config, Sign, Updated,
    config::{CheckedConfig, needs_restart},
    driver::Driver,
    util::sync::{lock, read, write},
};

/// A setting that turns the sharing of built-in types on and off.
struct Switch {
    key: &'static str,
    /// The first type identifies the switch.
    types: &'static [StateType],
    flag: fn(&mut Config) -> &mut bool,
}

impl Switch {
    /// Reads the flag. The accessor also serves for writing, so it needs a mutable `config`.
    fn is_on(&self, config: &mut Config) -> bool {
        *(self.flag)(config)
    }

    fn set(&self, config: &mut Config, is_on: bool) {
        *(self.flag)(config) = is_on;
    }
}

const SWITCHES: [Switch; 4] = [
    Switch {
        key: "sync-health",
        types: &[StateType::HEALTH],
        flag: |config| &mut config.sync_health,
    },
    Switch {
        key: "sync-circuit-breaker",
        types: &[StateType::CIRCUIT_BREAKER],
        flag: |config| &mut config.sync_circuit_breaker,
    },
    Switch {
        key: "sync-drain",
        types: &[StateType::DRAIN, StateType::DRAIN_PROGRESS],
        flag: |config| &mut config.sync_drain,
    },
    Switch {
        key: "sync-conntrack",
        types: &[StateType::CONNTRACK],
        flag: |config| &mut config.sync_conntrack,
    },
];

/// The built-in types that a configuration does not share.
pub(in crate::driver) fn disabled_types(config: &Config) -> BTreeSet<StateType> {
    let mut config = config.clone(); // `is_on` needs a mutable one

    let mut types = BTreeSet::new();
    for switch in &SWITCHES {
        if !switch.is_on(&mut config) {
            types.extend(switch.types.iter().cloned());
        }
    }
    types
}

/// The current configuration. Current tags, switched types and identity are stored separately.
pub(in crate::driver) struct Setup {
    pub(in crate::driver) config: Config,
    pub(in crate::driver) checked: CheckedConfig,
}

impl Setup {
    /// Makes paths absolute, since a daemonising application may change its directory.
    pub(in crate::driver) fn new(mut config: Config, checked: CheckedConfig) -> Self {
        config.zone.clone_from(&checked.zone);

        let Config {
            seeds_file,
            state_dir,
            token_file,
            tls,
            ..
        } = &mut config;
        let paths = [
            seeds_file,
            state_dir,
            token_file,
            &mut tls.ca,
            &mut tls.cert,
            &mut tls.key,
            &mut tls.crl,
        ];
        for path in paths.into_iter().flatten() {
            if let Ok(absolute) = std::path::absolute(&*path) {
                *path = absolute;
            }
        }

        Self { config, checked }
    }
}

impl Driver {
    pub(in crate::driver) fn setup(&self) -> Arc<Setup> {
        Arc::clone(&read(&self.setup))
    }

    pub fn dead_node_reclaim(&self) -> Duration {
        self.setup().config.dead_node_reclaim
    }

    pub(crate) fn update_config(self: &Arc<Self>, config: Config) -> Result<Updated, Error> {
        let _process = self.process.enter();
        let config = config.with_default_files();
        let checked = config.check()?; // reads files: before any lock
        self.check_node_id(&config, &checked)?;
        let mut setup = Setup::new(config, checked);

        let _updating_guard = lock(&self.updating);
        let tags = self.merge_own_tags(&mut setup.config.tags)?;
        let Setup { config, checked } = &setup;
        let effective = Config {
            tags: tags.clone(),
            ..config.clone()
        };

        let mut changes = self.config().changes_to(&effective);
        if matches!(self.status(), Status::Starting | Status::Running) {
            let restart_changes: Vec<_> = changes
                .iter()
                .filter(|change| needs_restart(change))
                .cloned()
                .collect();
            if !restart_changes.is_empty() {
                return Err(Error::NeedsRestart {
                    changes: restart_changes,
                });
            }
        }

        // The last step that can fail.
        let identity_changes = self
            .update_identity(checked.identity.as_ref(), config.tls.policy())
            .inspect_err(|error| self.report_failed_reload(error))?;
        changes.extend(identity_changes);

        for warning in &checked.warnings {
            tracing::warn!(
                target: "phalanx::driver::lifecycle::reconfigure",
                "{}",
                OneLine(warning)
            );
        }

        let setup = Arc::new(setup);
        *write(&self.setup) = Arc::clone(&setup);
        self.lifecycle
            .set_enabled(&self.node_id, setup.config.enabled);
        self.batch_len.store(setup.config.max_batch_size, SeqCst);

        if let Some(run) = self.run() {
            let settings = self.protocol_config(run.cluster.clone(), run.advertised(), run.epoch);
            run.reconfigure(&settings);
            self.update_background(&run);
        }

        self.set_tags_locked(tags);
        for switch in &SWITCHES {
            let is_enabled = switch.is_on(&mut setup.config.clone());
            self.set_switch(switch, is_enabled);
        }

        for change in &changes {
            tracing::info!(
                target: "phalanx::driver::lifecycle::reconfigure",
                change = %OneLine(change),
                "a setting has changed"
            );
        }

        #[cfg(feature = "authority")]
        self.enrolment.wake(); // there may be a new token
        Ok(Updated { changes })
    }

    /// Returns the `configured` tags with the program's own. Takes those out of `configured`, where
    /// they are if the configuration has come from `config`.
    fn merge_own_tags(
        &self,
        configured: &mut BTreeMap<String, String>,
    ) -> Result<BTreeMap<String, String>, Error> {
        let own_tags = lock(&self.settings).own_tags.clone();
        configured.retain(|name, value| own_tags.get(name) != Some(value));

        let mut tags = configured.clone();
        tags.extend(own_tags);
        limits::check_tags(&tags)?;
        Ok(tags)
    }

    /// Refuses a change of node id: providers and tables depend on it.
    fn check_node_id(&self, config: &Config, checked: &CheckedConfig) -> Result<(), Error> {
        if checked.node_id == self.node_id {
            return Ok(());
        }

        // A configuration that specifies no id accepts the one that the handle has.
        let identity = checked.identity.as_ref();
        let identity_has_id = identity.is_some_and(|identity| identity.node_id().is_some());
        let is_unspecified =
            config.has_auto_node_id() && checked.enrolment.is_none() && !identity_has_id;
        if is_unspecified {
            return Ok(());
        }

        let error = ConfigFault::new(
            "node-id",
            format_args!("\"{}\"", checked.node_id),
            format!("this handle is {}, and its id cannot change", self.node_id),
            "make a Cluster for each node",
        );
        Err(Error::Config {
            faults: vec![error],
        })
    }

    /// The supplied configuration with all later changes applied.
    pub fn config(&self) -> Config {
        let settings = lock(&self.settings);
        let mut config = self.setup().config.clone();

        for switch in &SWITCHES {
            let is_off = switch
                .types
                .iter()
                .any(|state_type| self.is_type_disabled(state_type));
            switch.set(&mut config, !is_off);
        }

        config.tags.clone_from(&settings.tags);
        // An identity that the application supplies may have been replaced since.
        if config.identity.is_some() {
            config.identity.clone_from(&settings.identity);
        }

        config
    }

    fn is_type_disabled(&self, state_type: &StateType) -> bool {
        read(&self.disabled_types).contains(state_type)
    }

    pub(in crate::driver) fn protocol_config(
        &self,
        cluster: String,
        address: SocketAddr,
        epoch: u64,
    ) -> ProtocolConfig {
        let config = &self.setup().config;
        let settings = ProtocolConfig {
            node_id: self.node_id(),
            cluster,
            epoch,
            versions: (VERSION_MIN, VERSION_MAX),
            address,
            zone: config.zone.clone(),
            tags: lock(&self.settings).tags.clone(),
            announces_sync: true,
            gossip_interval: config.gossip_interval,
            gossip_fanout: config.gossip_fanout,
            push_pull_interval: config.push_pull_interval,
            max_batch_size: config.max_batch_size,
            ping_interval: config.ping_interval,
            ping_timeout: config.ping_timeout,
            ping_req_count: config.ping_req_count,
            suspicion_mult: config.suspicion_mult,
            port_probes: config.port_probes,
            suspicion: None,
            confirmations: CONFIRMATIONS,
            dead_node_reclaim: config.dead_node_reclaim,
            tombstone_ttl: config.tombstone_ttl,
            store_size_limit: config
                .max_store_mib
                .saturating_mul(phalanx_proto::proto::store::MIB),
            max_connections: config.max_connections,
            overlay_degree: config.kept_connections,
            disabled: read(&self.disabled_types).clone(),
            signed: match config.sign {
                Sign::All => Signed::All,
                Sign::Claims if config.sign_types.is_empty() => Signed::None,
                Sign::Claims => Signed::Types(config.sign_types.iter().cloned().collect()),
            },
            roles: RoleRules {
                mode: config.roles,
                extra_types: config.guard_types.iter().cloned().collect(),
            },
        };

        if config.fast_detection {
            settings.with_fast_detection()
        } else {
            settings
        }
    }

    /// The configuration key that switches a type off here, if it is off.
    pub fn disabling_key(&self, state_type: &StateType) -> Option<&'static str> {
        let disabled_types = read(&self.disabled_types);
        if disabled_types.is_empty() || !disabled_types.contains(state_type) {
            return None;
        }

        SWITCHES
            .iter()
            .find(|switch| switch.types.contains(state_type))
            .map(|switch| switch.key)
    }

    /// Turns the sharing of a built-in type on or off. Returns whether that is a change.
    pub(crate) fn set_sync(&self, state_type: &StateType, is_enabled: bool) -> Result<bool, Error> {
        let switch = SWITCHES
            .iter()
            .find(|switch| switch.types.first() == Some(state_type));
        let switch = switch.ok_or_else(|| Error::NotSwitchable {
            state_type: state_type.to_string(),
        })?;

        let _updating_guard = lock(&self.updating);
        Ok(self.set_switch(switch, is_enabled))
    }

    /// Like `set_sync`, for callers that hold `updating`.
    fn set_switch(&self, switch: &Switch, is_enabled: bool) -> bool {
        let state_type = &switch.types[0];
        let was_enabled = !self.is_type_disabled(state_type);
        if was_enabled == is_enabled {
            return false;
        }

        for switched_type in switch.types {
            if is_enabled {
                write(&self.disabled_types).remove(switched_type);
            } else {
                write(&self.disabled_types).insert(switched_type.clone());
            }
            self.command(|protocol, now| protocol.set_sync(switched_type, is_enabled, now));

            if !is_enabled {
                self.drop_records(switched_type);
            }
        }

        let data = EventData::Switched {
            state_type: state_type.to_string(),
            on: is_enabled,
        };
        self.publish_local_event(EventKind::SyncSwitched, data);

        if is_enabled {
            self.providers
                .request_all_records(|provided_type| switch.types.contains(provided_type));
        }
        true
    }

    /// Drops a type's records page by page, so that a million of them do not stall the protocol.
    fn drop_records(&self, state_type: &StateType) {
        let mut next_page = Some(0);
        while let Some(page_start) = next_page {
            let result =
                self.command(|protocol, now| protocol.drop_page(state_type, page_start, now));
            let Some(next_start) = result else {
                return; // the node is not running
            };
            next_page = next_start;
        }
    }
}
