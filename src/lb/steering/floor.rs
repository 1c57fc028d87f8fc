//! The floor of a pool, its test of an order, and the rule that decides whose health results a node
//! follows.

use std::{collections::BTreeMap, fmt, str::FromStr};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::PoolMargin;
use crate::lb::validate;
use crate::{Error, util::shown};

/// A floor: the smallest part of a pool that must keep taking requests. As text it is a number or a
/// share: `2`, `50%`.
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
        size.saturating_mul(self.percent.into())
            .div_ceil(100)
            .max(self.count)
            .min(size)
    }

    pub(super) fn is_on(self) -> bool {
        self.of(1) > 0
    }
}

const FORMS: &str = "a number of backends such as 2, or a share such as \"50%\"";

impl FromStr for MinReady {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let parsed = match text.trim().strip_suffix('%') {
            Some(percent) => percent
                .trim()
                .parse()
                .ok()
                .filter(|percent| *percent <= 100)
                .map(Self::percent),
            None => text.trim().parse().ok().map(Self::count),
        };
        parsed.ok_or_else(|| {
            validate::refused("min-ready", shown::quoted(text), &format!("use {FORMS}"))
        })
    }
}

impl Serialize for MinReady {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.percent {
            0 => self.count.serialize(serializer),
            percent => serializer.collect_str(&format_args!("{}%", percent.min(100))),
        }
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

/// The floors of a [`Fleet`](crate::lb::Fleet)'s pools. They are local: no other node can change
/// them.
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
    /// The floor that applies to failing checks and open circuits. If the fleet's results would
    /// leave fewer backends, this node checks the pool itself and follows only its own results. If
    /// those leave too few as well, it uses every backend to which it can connect.
    ///
    /// Default: [`MinReady::NONE`]. A [`Pool`](crate::lb::Pool) then has a floor of half. In any
    /// other pool with a name, this node follows its own results once the other nodes' results
    /// would leave no backend.
    pub health: MinReady,
    /// The floor that applies to drains, disabled backends and weights of 0. An order that would
    /// leave fewer working backends is held back until enough others work, unless it has
    /// `below_floor` set. A removal is held only if it would leave none. Default: off.
    pub orders: MinReady,
    /// The floors of single pools, by name. Each replaces both `health` and `orders` for its pool.
    /// [`MinReady::NONE`] here switches every floor of that pool off.
    pub pools: BTreeMap<String, MinReady>,
}

impl FloorRules {
    pub(crate) fn for_orders(&self, pool: &str) -> MinReady {
        self.pools.get(pool).copied().unwrap_or(self.orders)
    }

    /// The floor for health, if these rules set one.
    pub(super) fn for_health(&self, pool: &str) -> Option<MinReady> {
        self.pools
            .get(pool)
            .copied()
            .or(self.health.is_on().then_some(self.health))
    }

    pub(super) fn holds_orders(&self) -> bool {
        self.orders.is_on() || self.pools.values().any(|floor| floor.is_on())
    }
}

/// The backends of a pool at one node, or those of them that an order takes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct BackendCounts {
    /// The backends other than backups.
    pub(crate) size: usize,
    /// The backends that no order excludes.
    pub(crate) allowed: usize,
    pub(crate) working: usize,
    pub(crate) backups: usize,
}

/// A backend's part in a pool's [`BackendCounts`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StateInPool {
    /// The node would send it a request now, and its last check there has not failed.
    Working,
    /// It takes over once no other works.
    Backup,
    /// It does not work, although no order excludes it.
    Idle,
    Ordered,
}

impl BackendCounts {
    /// Adds a backend with a `step` of 1, and removes it with -1.
    pub(crate) fn count(&mut self, state: StateInPool, step: isize) {
        count(&mut self.size, state != StateInPool::Backup, step);
        count(&mut self.allowed, state != StateInPool::Ordered, step);
        count(&mut self.working, state == StateInPool::Working, step);
        count(&mut self.backups, state == StateInPool::Backup, step);
    }

    /// The backends that would work without those that are `taken`. HAProxy uses only one backup,
    /// unless told otherwise.
    fn remaining(self, excluded: Self) -> usize {
        match self.working.saturating_sub(excluded.working) {
            0 => usize::from(self.backups > excluded.backups),
            working => working,
        }
    }

    /// Tests an order against the floor. Commands and balancers both decide by this.
    pub(crate) fn margin(self, pool: &str, floor: MinReady, excluded: Self) -> PoolMargin {
        let remaining = self.remaining(excluded);
        let is_loss = remaining < self.remaining(Self::default());
        let mut margin = PoolMargin {
            pool: pool.into(),
            size: self.size,
            floor: 0,
            remaining,
            crosses_floor: false,
            is_last: remaining == 0 && (is_loss || excluded.allowed == self.allowed),
            loses_nothing: !is_loss,
        };
        margin.raise_floor(floor);
        margin
    }
}

pub(super) fn count(total: &mut usize, applies: bool, step: isize) {
    if applies {
        *total = total.saturating_add_signed(step);
    }
}

/// The bound on checks and circuits in a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HealthFloor {
    Of(MinReady),
    /// They never take the last backend. This node's own results may, as they would without a
    /// fleet.
    NoWorseThanAlone,
}

/// The evidence against one backend of a pool.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[expect(clippy::struct_excessive_bools, reason = "independent findings")]
pub struct Evidence {
    /// An order excludes the backend.
    pub is_ordered: bool,
    /// The fleet's verdict or circuit excludes it.
    pub fails_for_fleet: bool,
    /// This node's own check or breaker excludes it.
    pub fails_here: bool,
    /// It is of no use even below the floor: this node cannot connect to it, or it has never passed
    /// a check.
    pub is_unreachable: bool,
}

/// The source of the health results that a node follows in a pool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Trusted {
    #[default]
    Fleet,
    Own,
    /// Only this node's failures to connect count.
    Connections,
    Nobody,
}

impl Trusted {
    pub(super) const fn excludes(self, evidence: Evidence) -> bool {
        match self {
            Self::Fleet => evidence.fails_for_fleet,
            Self::Own => evidence.fails_here,
            Self::Connections => evidence.is_unreachable,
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
    reachable: usize,
}

impl Tally {
    /// Adds a backend with a `step` of 1, and removes it with -1.
    pub(super) fn count(&mut self, evidence: Evidence, step: isize) {
        let is_allowed = !evidence.is_ordered;
        count(&mut self.size, true, step);
        count(&mut self.allowed, is_allowed, step);
        count(
            &mut self.ready_for_fleet,
            is_allowed && !evidence.fails_for_fleet,
            step,
        );
        count(
            &mut self.ready_here,
            is_allowed && !evidence.fails_here,
            step,
        );
        count(
            &mut self.reachable,
            is_allowed && !evidence.is_unreachable,
            step,
        );
    }

    /// `new` backends have never passed a check. They do not raise the floor.
    pub(super) fn trusted(self, floor: HealthFloor, new_count: usize, is_frozen: bool) -> Trusted {
        let needed = match floor {
            // Orders may already have left less than the floor; a verdict then may take nothing
            // more.
            HealthFloor::Of(floor) if floor.is_on() => floor
                .of(self.size.saturating_sub(new_count))
                .max(1)
                .min(self.allowed),
            HealthFloor::Of(_) => 0,
            HealthFloor::NoWorseThanAlone => self.ready_here.min(1),
        };
        if !is_frozen && self.ready_for_fleet >= needed {
            Trusted::Fleet
        } else if self.ready_here >= needed.max(1) {
            Trusted::Own
        } else if self.reachable > 0 {
            Trusted::Connections
        } else {
            Trusted::Nobody
        }
    }
}
