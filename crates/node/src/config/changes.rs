//! Compares two configurations key by key, and identifies the changes that need a restart.

use phalanx_proto::{ConfigChange, internals::ConfigChangeInternals};

use super::{Config, keys};

/// Keys that need a restart: they determine the socket, the stored state, or settings that peers
/// compare.
const RESTART_KEYS: [&str; 11] = [
    "enabled",
    "bind-address",
    "bind-port",
    "state-dir",
    "zone",
    "sign",
    "sign-types",
    "roles",
    "guard-types",
    "tls.shared-certificate",
    "tls.names",
];

/// The result of [`Cluster::update_config`](crate::Cluster::update_config).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Updated {
    /// The keys whose values changed. The list is empty if the configuration was already active.
    pub changes: Vec<ConfigChange>,
}

impl Config {
    /// The keys that differ in `new`. An identity supplied by the application is not compared.
    pub(crate) fn changes_to(&self, new: &Self) -> Vec<ConfigChange> {
        let old_values = keys::toml_values(self);
        let new_values = keys::toml_values(new);

        // Both lists have the same keys in the same order.
        let mut changes = Vec::new();
        for ((key, old_value), (_, new_value)) in old_values.into_iter().zip(new_values) {
            if old_value != new_value {
                changes.push(ConfigChange::new(key, old_value, new_value));
            }
        }
        changes
    }
}

/// Whether a change takes effect only at the next start.
pub(crate) fn needs_restart(change: &ConfigChange) -> bool {
    RESTART_KEYS.contains(&change.key.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_that_differs_is_reported_with_both_values() {
        let toml = |text: &str| Config::from_toml(&format!("[cluster]\n{text}")).unwrap();
        let old = toml("seeds = ['a:1']\nzone = 'fra'\nping-interval-ms = 700\ntls.ca = 'ca.pem'");
        let new = toml("tags.rack = 'r1'\nprofile = 'wan'\ntls.ca = 'ca.pem'");
        assert_eq!(old.changes_to(&old), []);

        let changes = old.changes_to(&new);
        let lines: Vec<_> = changes.iter().map(ToString::to_string).collect();
        assert_eq!(
            lines,
            [
                r#"profile: "lan" to "wan""#,
                r#"seeds: ["a:1"] to []"#,
                "gossip-interval-ms: 200 to 500",
                "gossip-fanout: 2 to 3",
                "push-pull-interval-ms: 10000 to 30000",
                r#"zone: "fra" to none"#,
                r#"tags: {} to { rack = "r1" }"#,
                "ping-interval-ms: 700 to 2000",
                "ping-timeout-ms: 500 to 1000",
                "suspicion-mult: 3 to 4",
            ]
        );

        let restart_changes: Vec<_> = changes
            .iter()
            .filter(|change| needs_restart(change))
            .collect();
        assert_eq!(restart_changes.len(), 1, "{restart_changes:?}");
        assert_eq!(restart_changes[0].key, "zone");
    }

    #[test]
    fn every_restart_key_is_a_known_key() {
        let keys = keys::toml_values(&Config::default());
        for restart_key in RESTART_KEYS {
            assert!(
                keys.iter().any(|(key, _)| *key == restart_key),
                "{restart_key}"
            );
        }
    }
}
