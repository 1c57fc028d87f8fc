//! The settings that decide how far this agent follows the fleet: the floor (the minimum of a
//! pool's backends that stay in service), the networks, and the rules of health.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    time::Duration,
};

use phalanx::lb::{
    FleetRules, IpNetwork, MinReady,
    health::{HealthRule, HealthRules},
};
use phalanx_lb::internals::FleetRulesInternals;
use serde::{Deserialize, Deserializer, de::Error as _};

use crate::display;

/// The floor for checks and circuits unless `min-ready` is set. Envoy's panic threshold has the
/// same default.
const HEALTH_FLOOR: MinReady = MinReady::percent(50);
/// How long a new backend waits for its first check. It equals the time after which a node takes
/// over a check that others omit.
const FIRST_CHECK_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct FleetPolicy {
    pub(super) min_ready: Option<MinReady>,
    pub(super) networks: Vec<IpNetwork>,
    pub(super) observe: bool,
    pub(super) has_balancer: bool,
    pub(super) pools: BTreeMap<String, PoolSettings>,
    pub(super) health: HealthSettings,
}

/// A `[pool.NAME]` table.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub(super) struct PoolSettings {
    min_ready: Option<MinReady>,
    /// The fleet's verdicts apply to this pool even at a balancer that runs its own checks of it.
    shared_health: bool,
    /// The pool's requests stay in this node's zone while half of its weight there works.
    prefer_zone: bool,
}

/// The `[health]` table: see [`HealthRules`].
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub(super) struct HealthSettings {
    rule: Option<Rule>,
    per_zone: Option<bool>,
    #[serde(deserialize_with = "share")]
    unhealthy_max: Option<f64>,
    checkers: Option<std::num::NonZeroUsize>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Rule {
    Any,
    Majority,
    Latest,
    AtLeast(usize),
    Fraction(f64),
}

/// Reads `"50%"` or `0.5`. The only integer that is a share is 1, which means 100%.
fn parse_share(value: &toml::Value) -> Option<f64> {
    let share = match value {
        toml::Value::Float(share) => *share,
        toml::Value::String(text) => {
            let digits = text.strip_suffix('%')?.trim();
            let percent: f64 = digits.parse().ok()?;
            percent / 100.0
        }
        toml::Value::Integer(1) => 1.0,
        _ => return None,
    };

    let is_in_range = share > 0.0 && share <= 1.0;
    is_in_range.then_some(share)
}

fn share<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<f64>, D::Error> {
    let value = toml::Value::deserialize(deserializer)?;
    if let Some(share) = parse_share(&value) {
        return Ok(Some(share));
    }

    let value = display::escaped(&value.to_string());
    Err(D::Error::custom(format!(
        "unhealthy-max = {value}: use a share over 0, such as \"50%\""
    )))
}

impl<'de> Deserialize<'de> for Rule {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let value = toml::Value::deserialize(deserializer)?;
        let rule = match &value {
            toml::Value::String(name) if name == "any" => Some(Self::Any),
            toml::Value::String(name) if name == "majority" => Some(Self::Majority),
            toml::Value::String(name) if name == "latest" => Some(Self::Latest),
            toml::Value::Integer(count) => match usize::try_from(*count) {
                Ok(0) | Err(_) => None,
                Ok(count) => Some(Self::AtLeast(count)),
            },
            other => parse_share(other).map(Self::Fraction),
        };

        rule.ok_or_else(|| {
            let value = display::escaped(&value.to_string());
            D::Error::custom(format!(
                "rule = {value}: use \"majority\", \"any\", \"latest\", a number of nodes, or a share such as \"75%\""
            ))
        })
    }
}

impl FleetPolicy {
    pub(super) fn rules(&self, memory_file: PathBuf) -> FleetRules {
        let mut rules = FleetRules::default();
        self.health.apply_to(&mut rules.health);

        rules.min_ready.health = self.min_ready.unwrap_or(HEALTH_FLOOR);
        rules.min_ready.orders = self.min_ready.unwrap_or_default();

        for (name, pool) in &self.pools {
            if let Some(min_ready) = pool.min_ready {
                rules.min_ready.pools.insert(name.clone(), min_ready);
            }
        }

        rules.backend_networks.clone_from(&self.networks);
        rules.first_check = Some(FIRST_CHECK_TIMEOUT);
        rules.observe = self.observe;
        rules.set_agent(self.has_balancer, self.zone_pools());
        // Drains also wait for a node that has left without reporting whether its balancers still
        // run.
        rules.drains.doubts_leavers = true;

        // An observer writes no file, and has applied no order that it could remember.
        rules.memory_file = if self.observe {
            None
        } else {
            Some(memory_file)
        };
        rules
    }

    /// The pools whose requests stay in this node's zone.
    pub(super) fn zone_pools(&self) -> BTreeSet<String> {
        self.pools
            .iter()
            .filter(|(_, pool)| pool.prefer_zone)
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// The pools that follow the fleet's verdicts even at a balancer that runs its own checks.
    pub(super) fn shared_pools(&self) -> BTreeSet<String> {
        self.pools
            .iter()
            .filter(|(_, pool)| pool.shared_health)
            .map(|(name, _)| name.clone())
            .collect()
    }
}

impl HealthSettings {
    fn apply_to(&self, rules: &mut HealthRules) {
        rules.rule = match self.rule.unwrap_or(Rule::Majority) {
            Rule::Any => HealthRule::Any,
            Rule::Majority => HealthRule::Majority,
            Rule::Latest => HealthRule::Latest,
            Rule::AtLeast(count) => HealthRule::AtLeast(count),
            Rule::Fraction(share) => HealthRule::Fraction(share),
        };
        rules.per_zone = self.per_zone.unwrap_or(rules.per_zone);
        rules.unhealthy_max = self.unhealthy_max.unwrap_or(rules.unhealthy_max);
        rules.checkers = self.checkers.map_or(rules.checkers, Into::into);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(health: &str) -> Result<String, String> {
        let health = toml::from_str(health).map_err(|error| error.message().to_owned())?;
        let policy = FleetPolicy {
            health,
            ..FleetPolicy::default()
        };

        let HealthRules {
            rule,
            per_zone,
            unhealthy_max,
            checkers,
            ..
        } = policy.rules(PathBuf::new()).health;
        Ok(format!("{rule:?} {per_zone} {unhealthy_max} {checkers}"))
    }

    #[test]
    fn the_rules_of_health_are_those_of_the_library() {
        for (text, expected) in [
            ("", "Majority true 1 2"),
            (
                "rule = 'any'\nper-zone = false\nunhealthy-max = '50%'\ncheckers = 3",
                "Any false 0.5 3",
            ),
            ("rule = 2\nunhealthy-max = 0.25", "AtLeast(2) true 0.25 2"),
            ("rule = '75%'\nunhealthy-max = 1", "Fraction(0.75) true 1 2"),
        ] {
            assert_eq!(rules(text).as_deref(), Ok(expected));
        }

        for (text, expected) in [
            ("rule = 'most'", "\"majority\""),
            ("rule = 0", "number"),
            ("unhealthy-max = 50", "50%"),
        ] {
            assert!(rules(text).unwrap_err().contains(expected), "{text}");
        }
    }

    #[test]
    fn without_a_setting_only_health_has_a_floor() {
        let floors = FleetPolicy::default().rules(PathBuf::new()).min_ready;
        assert_eq!(floors.health, MinReady::percent(50));
        assert_eq!(floors.orders, MinReady::NONE);
    }
}
