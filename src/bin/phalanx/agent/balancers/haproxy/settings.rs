//! The `[[haproxy]]` table of the agent's configuration.

use std::{collections::BTreeSet, path::PathBuf, time::Duration};

use serde::Deserialize;

use crate::agent::setting_values::ConfiguredDuration;

/// The default for `sticky-timeout`. It is longer than the gap between the requests of one page or
/// one script; a deploy waits for it at each backend.
const DEFAULT_STICKY_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(in crate::agent) struct HaProxySettings {
    /// The name shown by `phalanx backends`.
    #[serde(default = "default_name")]
    pub(in crate::agent) name: String,
    /// The runtime socket, at level `admin`.
    pub(super) socket: PathBuf,
    /// The master socket, which reaches the old workers after a reload.
    pub(super) master: Option<PathBuf>,
    /// HAProxy's `server-state-file`, if the agent cannot take it from HAProxy's configuration.
    pub(in crate::agent) state_file: Option<PathBuf>,
    /// HAProxy's configuration file or directory, if the agent cannot see HAProxy's command line.
    pub(super) config: Option<PathBuf>,
    /// The `backend` sections to manage; empty means all.
    #[serde(default)]
    pub(super) pools: Vec<String>,
    /// The name prefix of the spare servers that listed backends are assigned to.
    #[serde(default = "default_slot_prefix")]
    slots: String,
    /// A draining server with sticky clients goes to maintenance once none has come within this
    /// timeout.
    sticky_timeout: Option<ConfiguredDuration>,
    /// The pools whose `[pool.NAME]` has `prefer-zone`.
    #[serde(skip)]
    pub(in crate::agent::balancers) zone_pools: BTreeSet<String>,
}

fn default_name() -> String {
    "haproxy".into()
}

fn default_slot_prefix() -> String {
    "slot".into()
}

impl HaProxySettings {
    pub(crate) fn paths(&mut self) -> impl Iterator<Item = &mut PathBuf> {
        [&mut self.master, &mut self.config, &mut self.state_file]
            .into_iter()
            .flatten()
            .chain([&mut self.socket])
    }

    pub(super) fn sticky_timeout(&self) -> Duration {
        self.sticky_timeout
            .map_or(DEFAULT_STICKY_TIMEOUT, |timeout| timeout.duration)
    }

    pub(super) fn has_pool(&self, pool: &str) -> bool {
        self.pools.is_empty() || self.pools.iter().any(|managed| managed == pool)
    }

    pub(super) fn prefers_zone(&self, pool: &str) -> bool {
        self.zone_pools.contains(pool)
    }

    pub(super) fn is_slot_name(&self, server: &str) -> bool {
        let number = server.strip_prefix(&self.slots).unwrap_or_default();
        !number.is_empty() && number.bytes().all(|byte| byte.is_ascii_digit())
    }
}
