//! The `[haproxy-peer]` table of the agent's configuration.

use std::{net::SocketAddr, num::NonZeroUsize};

use serde::Deserialize;

use crate::agent::setting_values::address;

/// Enough for a table of `size 200k`.
const DEFAULT_MAX_KEYS: usize = 250_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(in crate::agent) struct StickTableSettings {
    /// The address that HAProxy's `peers` section gives for the agent.
    #[serde(deserialize_with = "address")]
    pub(in crate::agent) listen: SocketAddr,
    max_keys: Option<NonZeroUsize>,
}

impl StickTableSettings {
    /// The maximum number of entries that are shared from each table. HAProxy reports neither a
    /// table's size nor its evictions.
    pub(super) fn max_keys(self) -> usize {
        self.max_keys.map_or(DEFAULT_MAX_KEYS, NonZeroUsize::get)
    }
}
