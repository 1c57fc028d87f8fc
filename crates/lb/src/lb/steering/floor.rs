//! The floor of a pool, the test of an order against it, and the rule that decides whose health
//! results a node follows.

use std::{collections::BTreeMap, fmt, str::FromStr};

use phalanx_proto::{Error, util::display};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use super::PoolMargin;
use crate::lb::validate;

/// A floor: the smallest part of a pool that must keep taking requests. As a string it is a number
/// or a share: `2`, `50%`.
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

    /// A floor of `percent` percent of the pool, rounded up.
    #[must_use]
    pub const fn percent(percent: u8) -> Self {
        Self { percent, count: 0 }
    }

    /// A floor of `count` backends, or of all backends in a smaller pool.
    #[must_use]
    pub const fn count(count: usize) -> Self {
        Self { percent: 0, count }
    }

    /// The floor of a pool with `size` backends.
    #[must_use]
    pub fn of(self, size: usize) -> usize {
        let by_percent = size.saturating_mul(self.percent.into()).div_ceil(100);
        by_percent.max(self.count).min(size)
    }

    /// The floor that a zone of `size` backends must meet alone. A number stays that of the pool.
    fn of_zone(self, size: usize) -> usize {
        self.of(size).max(self.count).max(1)
    }

    pub(super) fn is_enabled(self) -> bool {
        // Any floor keeps the backend of a pool that has only one.
        let pool_size = 1;
        self.of(pool_size) > 0
    }
}

const EXPECTED_FORMS: &str = "a number of backends such as 2, or a share such as \"50%\"";

impl FromStr for MinReady {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let parsed = match text.trim().strip_suffix('%') {
            Some(digits) => {
                let percent = digits.trim().parse().ok();
                percent.filter(|percent| *percent <= 100).map(Self::percent)
            }
            None => text.trim().parse().ok().map(Self::count),
        };

        parsed.ok_or_else(|| {
            let remedy = format!("use {EXPECTED_FORMS}");
            validate::invalid_argument("min-ready", display::quoted(text), &remedy)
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
        struct MinReadyVisitor;

        impl de::Visitor<'_> for MinReadyVisitor {
            type Value = MinReady;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(EXPECTED_FORMS)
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

        deserializer.deserialize_any(MinReadyVisitor)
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
    /// Default: [`MinReady::NONE`]. A [`Pool`](crate::lb::pool::Pool) then has a floor of half. In
    /// any other pool with a name, this node follows its own results once the other nodes' results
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
        let default_floor = self.health.is_enabled().then_some(self.health);
        self.pools.get(pool).copied().or(default_floor)
    }

    pub(super) fn can_hold_orders(&self) -> bool {
        self.orders.is_enabled() || self.pools.values().any(|floor| floor.is_enabled())
    }
}

/// The numbers of a pool's backends at one node. It also counts the subset that an order excludes.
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

/// The way in which a backend counts in a pool's [`BackendCounts`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StateInPool {
    /// The node would send the backend a request now, and its last check there has not failed.
    Working,
    /// The backend takes over once no other works.
    Backup,
    /// The backend does not work, although no order excludes it.
    Idle,
    /// An order excludes the backend, or the applied orders do not have it in the pool.
    ExcludedByOrder,
}

impl BackendCounts {
    /// Adds a backend with a `delta` of 1, and removes it with -1.
    pub(crate) fn add(&mut self, state: StateInPool, delta: isize) {
        add_if(&mut self.size, state != StateInPool::Backup, delta);
        add_if(
            &mut self.allowed,
            state != StateInPool::ExcludedByOrder,
            delta,
        );
        add_if(&mut self.working, state == StateInPool::Working, delta);
        add_if(&mut self.backups, state == StateInPool::Backup, delta);
    }

    /// The number of backends that would work without the `excluded` ones. By default HAProxy uses
    /// only one backup.
    fn remaining(self, excluded: Self) -> usize {
        let working = self.working.saturating_sub(excluded.working);
        let has_backup = self.backups > excluded.backups;
        if working == 0 && has_backup {
            return 1;
        }

        working
    }

    /// Tests an order against the floor. Commands and balancers both use this test.
    pub(crate) fn margin(self, pool: &str, floor: MinReady, excluded: Self) -> PoolMargin {
        let remaining = self.remaining(excluded);
        let is_loss = remaining < self.remaining(Self::default());
        let excludes_all_allowed = excluded.allowed == self.allowed;

        let mut margin = PoolMargin {
            pool: pool.into(),
            size: self.size,
            floor: 0,
            remaining,
            crosses_floor: false,
            is_last: remaining == 0 && (is_loss || excludes_all_allowed),
            loses_nothing: !is_loss,
        };
        margin.raise_floor(floor);
        margin
    }
}

/// Adds `delta` to `total` if `condition` is true.
pub(super) fn add_if(total: &mut usize, condition: bool, delta: isize) {
    if condition {
        *total = total.saturating_add_signed(delta);
    }
}

/// The limit on the backends that checks and circuits may exclude from a pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HealthFloor {
    Fixed(MinReady),
    /// The fleet's results never exclude the last backend. This node's own results may, as they
    /// would without a fleet.
    NoWorseThanAlone,
}

/// The evidence against one backend of a pool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[expect(clippy::struct_excessive_bools, reason = "independent findings")]
pub struct Evidence {
    /// An order excludes the backend.
    pub is_ordered: bool,
    /// The fleet's verdict or circuit excludes the backend.
    pub fails_for_fleet: bool,
    /// This node's own check or breaker excludes the backend.
    pub fails_here: bool,
    /// The backend is of no use even below the floor: this node cannot connect to it, or it has
    /// never passed a check.
    pub is_unreachable: bool,
}

/// The source of the health results that a node follows in a pool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum TrustedSource {
    #[default]
    Fleet,
    /// This node's own checks and breakers count.
    Own,
    /// Only this node's failures to connect count.
    Connections,
    /// No result excludes a backend.
    Nobody,
}

impl TrustedSource {
    pub(super) const fn excludes(self, evidence: Evidence) -> bool {
        match self {
            Self::Fleet => evidence.fails_for_fleet,
            Self::Own => evidence.fails_here,
            Self::Connections => evidence.is_unreachable,
            Self::Nobody => false,
        }
    }
}

/// Counts of a pool's evidence, from which its [`TrustedSource`] follows without visiting each
/// backend.
#[derive(Clone, Debug, Default)]
pub(super) struct PoolEvidence {
    all: EvidenceCounts,
    /// Empty unless the pool prefers its zone.
    by_zone: BTreeMap<String, EvidenceCounts>,
}

#[derive(Clone, Copy, Debug, Default)]
struct EvidenceCounts {
    size: usize,
    allowed: usize,
    ready_for_fleet: usize,
    ready_here: usize,
    reachable: usize,
}

impl EvidenceCounts {
    fn add(&mut self, evidence: Evidence, delta: isize) {
        let is_allowed = !evidence.is_ordered;
        let is_ready_for_fleet = is_allowed && !evidence.fails_for_fleet;
        let is_ready_here = is_allowed && !evidence.fails_here;
        let is_reachable = is_allowed && !evidence.is_unreachable;

        self.size = self.size.saturating_add_signed(delta);
        add_if(&mut self.allowed, is_allowed, delta);
        add_if(&mut self.ready_for_fleet, is_ready_for_fleet, delta);
        add_if(&mut self.ready_here, is_ready_here, delta);
        add_if(&mut self.reachable, is_reachable, delta);
    }
}

impl PoolEvidence {
    /// Adds a backend with a `delta` of 1, and removes it with -1. `zone` is `None` unless the pool
    /// prefers its zone.
    pub(super) fn add(&mut self, evidence: Evidence, zone: Option<&str>, delta: isize) {
        self.all.add(evidence, delta);

        let Some(zone) = zone else { return };
        let counts = self.by_zone.entry(zone.into()).or_default();
        counts.add(evidence, delta);
        if counts.size == 0 {
            self.by_zone.remove(zone);
        }
    }

    /// Decides whose results count. `new_count` backends have never passed a check, and do not
    /// raise the floor.
    pub(super) fn trusted_source(
        &self,
        floor: HealthFloor,
        new_count: usize,
        is_frozen: bool,
    ) -> TrustedSource {
        let all = self.all;
        let required = match floor {
            HealthFloor::Fixed(floor) if floor.is_enabled() => {
                let established_count = all.size.saturating_sub(new_count);
                let min_ready = floor.of(established_count).max(1);

                // Orders may already have left less than the floor. A verdict may then exclude no
                // further backend.
                min_ready.min(all.allowed)
            }
            HealthFloor::Fixed(_) => 0,
            // One backend must stay, unless this node's own results leave none.
            HealthFloor::NoWorseThanAlone => all.ready_here.min(1),
        };

        let do_verdicts_leave_enough = all.ready_for_fleet >= required
            || self.is_met_by_a_zone(floor, |zone| zone.ready_for_fleet);
        if do_verdicts_leave_enough && !is_frozen {
            return TrustedSource::Fleet;
        }

        let do_own_results_leave_enough = all.ready_here >= required.max(1)
            || self.is_met_by_a_zone(floor, |zone| zone.ready_here);
        if do_own_results_leave_enough {
            TrustedSource::Own
        } else if all.reachable > 0 {
            TrustedSource::Connections
        } else {
            TrustedSource::Nobody
        }
    }

    /// Whether one zone meets the floor alone. The checks then work, and the failure of another
    /// zone is what its standbys are for, however large that zone is.
    fn is_met_by_a_zone(&self, floor: HealthFloor, ready: fn(&EvidenceCounts) -> usize) -> bool {
        let HealthFloor::Fixed(floor) = floor else {
            return false;
        };

        let mut zones = self.by_zone.values();
        zones.any(|zone| ready(zone) >= floor.of_zone(zone.size))
    }
}
