//! The floor of a pool, and the rule that decides whose health results a node follows.

use std::{collections::BTreeMap, fmt, str::FromStr};

use serde::{Deserialize, Deserializer, de};

use crate::lb::check;
use crate::{Error, util::shown};

/// The least part of a pool that must keep taking requests. As text it is a number or a share: `2`, `50%`.
///
/// # Examples
/// ```
/// use phalanx::lb::MinReady;
/// assert_eq!("50%".parse::<MinReady>()?.of(3), 2);
/// assert_eq!(MinReady::count(2).of(1), 1);
/// # Ok::<(), phalanx::Error>(())
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MinReady {
    percent: u8,
    count: usize,
}

impl MinReady {
    /// No floor. This is the default.
    pub const NONE: Self = Self::count(0);

    /// This percentage of the pool, rounded up.
    #[must_use]
    pub const fn percent(percent: u8) -> Self {
        Self { percent, count: 0 }
    }

    /// This many backends, or all of a smaller pool.
    #[must_use]
    pub const fn count(count: usize) -> Self {
        Self { percent: 0, count }
    }

    /// The floor of a pool with `size` backends.
    #[must_use]
    pub fn of(self, size: usize) -> usize {
        size.saturating_mul(self.percent.into()).div_ceil(100).max(self.count).min(size)
    }

    fn is_on(self) -> bool {
        self.of(1) > 0
    }
}

const FORMS: &str = "a number of backends such as 2, or a share such as \"50%\"";

impl FromStr for MinReady {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let parsed = match text.trim().strip_suffix('%') {
            Some(percent) => percent.trim().parse().ok().filter(|percent| *percent <= 100).map(Self::percent),
            None => text.trim().parse().ok().map(Self::count),
        };
        parsed.ok_or_else(|| check::refused("min-ready", shown::quoted(text), &format!("use {FORMS}")))
    }
}

impl<'de> Deserialize<'de> for MinReady {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Written;

        impl de::Visitor<'_> for Written {
            type Value = MinReady;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(FORMS)
            }

            fn visit_i64<E: de::Error>(self, count: i64) -> Result<MinReady, E> {
                self.visit_str(&count.to_string())
            }

            fn visit_u64<E: de::Error>(self, count: u64) -> Result<MinReady, E> {
                self.visit_str(&count.to_string())
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<MinReady, E> {
                text.parse().map_err(E::custom)
            }
        }

        deserializer.deserialize_any(Written)
    }
}

/// The floors of a [`Fleet`](crate::lb::Fleet)'s pools. They are local: no other node can change them.
///
/// # Examples
/// ```
/// use phalanx::lb::{FleetRules, MinReady};
/// let mut rules = FleetRules::default();
/// rules.min_ready.health = MinReady::percent(50);
/// rules.min_ready.orders = MinReady::percent(50);
/// rules.min_ready.pools.insert("db".into(), MinReady::count(1));
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct FloorRules {
    /// The floor against other nodes' checks and circuits. If they would leave less, this node checks the pool itself
    /// and follows only its own results. If those leave nothing, it uses every backend that no order excludes.
    ///
    /// Default: [`MinReady::NONE`]. A [`Pool`](crate::lb::Pool) then has a floor of half. In any other pool with a name,
    /// this node follows its own results once other nodes' would leave no backend.
    pub health: MinReady,
    /// The floor against drains, disabled backends, weights of 0 and removals. An order that would leave less is held
    /// until there is room, unless it was given below the floor. Default: off.
    pub orders: MinReady,
    /// Both floors of single pools, by name. [`MinReady::NONE`] here switches every floor of that pool off.
    pub pools: BTreeMap<String, MinReady>,
}

impl FloorRules {
    pub(super) fn for_orders(&self, pool: &str) -> MinReady {
        self.pools.get(pool).copied().unwrap_or(self.orders)
    }

    /// The floor for health, if these rules set one.
    pub(super) fn for_health(&self, pool: &str) -> Option<MinReady> {
        self.pools.get(pool).copied().or(self.health.is_on().then_some(self.health))
    }

    pub(super) fn holds_orders(&self) -> bool {
        self.orders.is_on() || self.pools.values().any(|floor| floor.is_on())
    }
}

/// The bound on other nodes' checks and circuits in a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HealthFloor {
    Of(MinReady),
    /// They never take the last backend. This node's own results may, as they would without a fleet.
    NoWorseThanAlone,
}

/// The evidence against one backend of a pool.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Evidence {
    /// An order excludes the backend.
    pub is_ordered: bool,
    /// The fleet's verdict or circuit excludes it.
    pub fails_for_fleet: bool,
    /// This node's own check or breaker excludes it.
    pub fails_here: bool,
}

/// The source of the health results that a node follows in a pool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Trusted {
    #[default]
    Fleet,
    Own,
    Nobody,
}

impl Trusted {
    pub(super) const fn excludes(self, fails_for_fleet: bool, fails_here: bool) -> bool {
        match self {
            Self::Fleet => fails_for_fleet,
            Self::Own => fails_here,
            Self::Nobody => false,
        }
    }
}

/// Counts of a pool's evidence, from which its [`Trusted`] follows without a look at each backend.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tally {
    size: usize,
    allowed: usize,
    ready_for_fleet: usize,
    ready_here: usize,
}

impl Tally {
    /// Adds a backend with a `step` of 1, and removes it with -1.
    pub(super) fn count(&mut self, evidence: Evidence, step: isize) {
        let is_allowed = !evidence.is_ordered;
        for (count, applies) in [
            (&mut self.size, true),
            (&mut self.allowed, is_allowed),
            (&mut self.ready_for_fleet, is_allowed && !evidence.fails_for_fleet),
            (&mut self.ready_here, is_allowed && !evidence.fails_here),
        ] {
            *count = count.saturating_add_signed(step * isize::from(applies));
        }
    }

    pub(super) fn trusted(self, floor: HealthFloor, is_frozen: bool) -> Trusted {
        let leaves_enough = match floor {
            // Orders may already have left less than the floor; a verdict then may take nothing more.
            HealthFloor::Of(floor) => self.ready_for_fleet >= floor.of(self.size).min(self.allowed),
            HealthFloor::NoWorseThanAlone => self.ready_for_fleet > 0 || self.ready_here == 0,
        };
        if !is_frozen && leaves_enough {
            Trusted::Fleet
        } else if self.ready_here > 0 {
            Trusted::Own
        } else {
            Trusted::Nobody
        }
    }
}
