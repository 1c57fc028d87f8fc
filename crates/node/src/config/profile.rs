//! Presets of the timing settings, by kind of network.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Config;

/// Timing presets of a [`Config`] for a kind of network.
///
/// | | local | lan | wan |
/// |---|---|---|---|
/// | `gossip-interval-ms` | 100 | 200 | 500 |
/// | `gossip-fanout` | 2 | 2 | 3 |
/// | `push-pull-interval-ms` | 10,000 | 10,000 | 30,000 |
/// | `ping-interval-ms` | 500 | 1,000 | 2,000 |
/// | `ping-timeout-ms` | 200 | 500 | 1,000 |
/// | `suspicion-mult` | 3 | 3 | 4 |
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Profile {
    /// The nodes share one host or one rack. Round trips take far less than a millisecond, and
    /// hardly a packet is lost.
    Local,
    /// The nodes are in one data centre or several. Round trips take some milliseconds within a
    /// zone, and up to 300 ms between zones.
    #[default]
    Lan,
    /// Most nodes are far from most others, over links that are slow, lossy or costly.
    Wan,
}

impl Profile {
    pub(super) fn apply_to(self, config: &mut Config) {
        let (gossip_ms, fanout, push_pull_ms, ping_ms, timeout_ms, mult) = match self {
            Self::Local => (100, 2, 10_000, 500, 200, 3),
            Self::Lan => (200, 2, 10_000, 1_000, 500, 3),
            Self::Wan => (500, 3, 30_000, 2_000, 1_000, 4),
        };

        config.profile = self;
        config.gossip_interval = Duration::from_millis(gossip_ms);
        config.gossip_fanout = fanout;
        config.push_pull_interval = Duration::from_millis(push_pull_ms);
        config.ping_interval = Duration::from_millis(ping_ms);
        config.ping_timeout = Duration::from_millis(timeout_ms);
        config.suspicion_mult = mult;
    }
}

impl Config {
    /// Returns the defaults, with the intervals of a profile.
    ///
    /// # Examples
    /// ```
    /// use std::time::Duration;
    /// use phalanx::{Config, Profile};
    ///
    /// let config = Config::for_profile(Profile::Wan);
    /// assert_eq!(config.ping_interval, Duration::from_secs(2));
    /// assert_eq!(Config::from_toml("[cluster]\nprofile = 'wan'")?.ping_interval, config.ping_interval);
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    #[must_use]
    pub fn for_profile(profile: Profile) -> Self {
        let mut config = Self::default();
        profile.apply_to(&mut config);
        config
    }
}
