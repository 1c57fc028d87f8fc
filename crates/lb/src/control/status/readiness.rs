//! Decides which backends count as ready, for the summary, the live view and `phalanx top` alike.
//!
//! A backend is ready if no operator's order keeps it out, it fails at no balancer, and some
//! balancer may use it. Its state does not say that: a floor (a pool's minimum of backends in use)
//! leaves a dead backend in the state `ready`, and so does a failure at only some balancers.

use std::collections::{BTreeMap, BTreeSet};

use phalanx_proto::{NodeId, util::display};

use crate::{
    control::messages::answers::{AtBalancer, BackendRow},
    lb::{BackendState, drain::balancer_report::UnusedCause},
};

/// Failures become the headline once at least one in this number of backends fails. With fewer, a
/// dead node matters more.
const WIDESPREAD_ONE_IN: usize = 10;
/// The maximum number of characters of a name in a headline.
const NAME_LEN_MAX: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Readiness {
    Ready,
    /// The backend fails at some balancers, and works at others.
    PartlyDown,
    /// The backend fails at every balancer that answers. A floor may keep it in use.
    Down,
    /// The backend awaits its first check.
    New,
    /// An order keeps the backend out.
    Out,
    /// No balancer has the backend, or each has set it aside.
    Unused,
}

impl Readiness {
    /// The readiness of a backend that no balancer reports as failing.
    pub(super) const fn from_state(state: BackendState) -> Self {
        match state {
            BackendState::Ready => Self::Ready,
            BackendState::Down | BackendState::Broken => Self::Down,
            BackendState::Draining | BackendState::Drained | BackendState::Disabled => Self::Out,
        }
    }
}

impl BackendRow {
    /// Whether the backend counts as ready: no order keeps it out, it fails at no balancer, and
    /// some balancer may use it.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.readiness() == Readiness::Ready
    }

    /// The state for display. It is `failing`, `partly down` or `unused` if the state is `ready`,
    /// but the backend does not count as ready. It is `new` until the first check.
    #[must_use]
    pub fn condition(&self) -> String {
        match (self.state, self.readiness()) {
            (BackendState::Ready, Readiness::Down) => "failing".into(),
            (BackendState::Ready, Readiness::PartlyDown) => "partly down".into(),
            (BackendState::Ready, Readiness::Unused) => "unused".into(),
            (_, Readiness::New) => "new".into(),
            (state, _) => state.to_string(),
        }
    }

    pub(super) fn readiness(&self) -> Readiness {
        let by_state = Readiness::from_state(self.state);
        if by_state == Readiness::Out {
            return by_state;
        }

        // `held` stays untyped JSON, so that a newer agent's cause cannot make the list unreadable.
        let hold = self.rest.get("held");
        let is_kept_by_floor = hold.is_some_and(|hold| hold["cause"] == "health");
        let fails_somewhere = self.balancers.iter().any(AtBalancer::is_failing);
        let works_somewhere = self
            .balancers
            .iter()
            .any(|balancer| !balancer.silent && !balancer.is_failing());

        if fails_somewhere && works_somewhere {
            Readiness::PartlyDown
        } else if fails_somewhere || is_kept_by_floor {
            Readiness::Down
        } else if self.is_new {
            Readiness::New
        } else if self.unused && by_state == Readiness::Ready {
            Readiness::Unused
        } else {
            by_state
        }
    }
}

impl AtBalancer {
    /// Whether the backend fails in all its pools at this balancer, even if a floor keeps it in
    /// use.
    #[must_use]
    pub fn is_failing(&self) -> bool {
        if self.kept {
            return true;
        }
        if self.unused.is_empty() {
            return self.unusable.is_some();
        }

        self.unused
            .iter()
            .any(|unused| unused.cause == UnusedCause::Failing && !unused.is_used_elsewhere)
    }
}

/// The backends of the fleet, of each pool and of each zone, counted by readiness.
#[derive(Default)]
pub(super) struct ReadinessTotals {
    all: ReadinessCounts,
    pools: BTreeMap<String, ReadinessCounts>,
    zones: BTreeMap<String, ReadinessCounts>,
    /// The backends that are down or partly down.
    failing: Vec<(String, Readiness)>,
}

#[derive(Default)]
struct ReadinessCounts {
    total: usize,
    ready: usize,
    partly_down: usize,
    down: usize,
}

impl ReadinessTotals {
    pub(super) fn from_rows(rows: &[BackendRow]) -> Self {
        let mut totals = Self::default();
        for row in rows {
            let pools = row.pools.iter().map(String::as_str);
            totals.add(&row.name, row.readiness(), pools, row.entry.zone.as_deref());
        }
        totals
    }

    pub(super) fn add<'a>(
        &mut self,
        name: &str,
        readiness: Readiness,
        pools: impl IntoIterator<Item = &'a str>,
        zone: Option<&str>,
    ) {
        if matches!(readiness, Readiness::Down | Readiness::PartlyDown) {
            self.failing.push((name.into(), readiness));
        }

        self.all.add(readiness);
        for pool in pools {
            self.pools.entry(pool.into()).or_default().add(readiness);
        }
        if let Some(zone) = zone {
            self.zones.entry(zone.into()).or_default().add(readiness);
        }
    }

    pub(super) const fn total(&self) -> usize {
        self.all.total
    }

    pub(super) const fn ready(&self) -> usize {
        self.all.ready
    }

    /// The backends that fail at some balancer, or at all of them.
    pub(super) const fn failing(&self) -> usize {
        self.all.down + self.all.partly_down
    }

    pub(super) fn failing_names(&self, readiness: Readiness) -> impl Iterator<Item = &String> {
        self.failing
            .iter()
            .filter(move |(_, own)| *own == readiness)
            .map(|(name, _)| name)
    }

    /// Whether some balancer has a working backend in the pool.
    pub(super) fn has_working_in(&self, pool: &str) -> bool {
        self.pools
            .get(pool)
            .is_some_and(ReadinessCounts::has_working)
    }

    /// Describes in one sentence where no backend works. `empty_at` has, for each pool, the nodes
    /// that report it as empty.
    pub(super) fn outage(&self, empty_at: &BTreeMap<String, BTreeSet<NodeId>>) -> Option<String> {
        let ReadinessCounts { total, down, .. } = self.all;
        if total > 1 && down == total {
            return Some(format!("all {total} backends are down"));
        }
        if total > 0 && !self.all.has_working() {
            return Some("no backend is ready".into());
        }

        let mut failed_pools = Vec::new();
        for (pool, counts) in &self.pools {
            // Orders may have emptied a pool that no balancer needs, which is not an outage.
            let has_failure = counts.down > 0 || empty_at.contains_key(pool);
            if has_failure && !counts.has_working() {
                failed_pools.push(pool);
            }
        }
        if let Some(pools) = name_or_count("pool", failed_pools) {
            return Some(format!("no backend is ready in {pools}"));
        }

        let named_empty_pools = empty_at.keys().filter(|pool| !pool.is_empty());
        let pools = name_or_count("pool", named_empty_pools)?;
        let nodes: BTreeSet<_> = empty_at.values().flatten().map(NodeId::as_str).collect();
        let nodes = name_or_count("node", nodes)?;
        Some(format!("no backend is ready in {pools} at {nodes}"))
    }

    /// Describes in one sentence how many backends fail, if those are a whole zone or a large
    /// share.
    pub(super) fn widespread_failure(&self) -> Option<String> {
        let ReadinessCounts { total, down, .. } = self.all;

        for (zone, counts) in &self.zones {
            let is_zone_down = counts.total > 1 && counts.down == counts.total;
            let has_all_failures = counts.down == down;
            if is_zone_down && has_all_failures {
                let zone = display::truncated(zone, NAME_LEN_MAX);
                return Some(format!("all {down} backends in zone {zone} are down"));
            }
        }

        // A single failure is better reported with its name.
        let is_widespread =
            |count: usize| count > 1 && count.saturating_mul(WIDESPREAD_ONE_IN) >= total;
        if is_widespread(down) {
            return Some(format!("{down} of {total} backends are down"));
        }

        let failing = self.failing();
        if is_widespread(failing) {
            return Some(format!(
                "{failing} of {total} backends are down at some balancers"
            ));
        }

        None
    }
}

impl ReadinessCounts {
    const fn add(&mut self, readiness: Readiness) {
        self.total += 1;
        match readiness {
            Readiness::Ready => self.ready += 1,
            Readiness::PartlyDown => self.partly_down += 1,
            Readiness::Down => self.down += 1,
            Readiness::New | Readiness::Out | Readiness::Unused => {}
        }
    }

    const fn has_working(&self) -> bool {
        self.ready + self.partly_down > 0
    }
}

/// Names one thing and counts several: `pool web`, `3 pools`.
fn name_or_count(noun: &str, names: impl IntoIterator<Item: AsRef<str>>) -> Option<String> {
    let mut names = names.into_iter();
    let first = names.next()?;

    let other_count = names.count();
    if other_count > 0 {
        return Some(format!("{} {noun}s", other_count + 1));
    }

    let name = display::truncated(first.as_ref(), NAME_LEN_MAX);
    Some(format!("{noun} {name}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lb::drain::balancer_report::Unused;

    #[test]
    fn a_backend_is_ready_only_if_it_fails_at_no_balancer() {
        use BackendState::{Down, Drained, Ready};

        let working = AtBalancer::default;
        let refused = || Unused::new("web", UnusedCause::Failing, "refused");
        let backup = Unused::new("web", UnusedCause::Backup, "a backup");
        let used_elsewhere = Unused {
            is_used_elsewhere: true,
            ..refused()
        };
        let kept_by_floor = AtBalancer {
            kept: true,
            ..working()
        };
        let silent = AtBalancer {
            silent: true,
            ..working()
        };

        for (state, balancers, condition) in [
            (Ready, vec![working()], "ready"),
            (Ready, vec![unused(backup)], "ready"),
            (Ready, vec![unused(used_elsewhere)], "ready"),
            (Ready, vec![unused(refused()), working()], "partly down"),
            (Ready, vec![unused(refused()), kept_by_floor], "failing"),
            (Ready, vec![unused(refused()), silent], "failing"),
            (Down, vec![unused(refused())], "down"),
            (Drained, vec![unused(refused())], "drained"),
        ] {
            let row = BackendRow {
                state,
                balancers,
                ..BackendRow::default()
            };
            assert_eq!(row.condition(), condition);
            assert_eq!(row.is_ready(), condition == "ready");
        }
    }

    /// A balancer that does not use the backend.
    fn unused(reason: Unused) -> AtBalancer {
        AtBalancer {
            unused: vec![reason],
            ..AtBalancer::default()
        }
    }

    /// Counts groups of backends, each with its size, pool and zone.
    fn count_groups(groups: &[(usize, Readiness, &str, &str)]) -> ReadinessTotals {
        let mut totals = ReadinessTotals::default();
        for &(size, readiness, pool, zone) in groups {
            for _ in 0..size {
                totals.add("web-1", readiness, [pool], Some(zone));
            }
        }
        totals
    }

    #[test]
    fn an_outage_names_only_the_pools_and_nodes_that_it_affects() {
        use Readiness::{Down, Out, PartlyDown, Ready};

        let empty_at = BTreeMap::from([("web".into(), [NodeId::new("lb-7").unwrap()].into())]);
        for (totals, outage) in [
            (
                count_groups(&[(4, Down, "web", "fra")]),
                "all 4 backends are down",
            ),
            (
                count_groups(&[(3, Down, "web", "fra"), (1, Out, "web", "fra")]),
                "no backend is ready",
            ),
            (
                count_groups(&[(3, Down, "api", "fra"), (1, Ready, "web", "fra")]),
                "no backend is ready in pool api",
            ),
            (
                count_groups(&[(4, PartlyDown, "web", "fra")]),
                "no backend is ready in pool web at node lb-7",
            ),
        ] {
            assert_eq!(totals.outage(&empty_at).unwrap(), outage);
        }

        let partly_down = count_groups(&[(4, PartlyDown, "web", "fra")]);
        assert_eq!(partly_down.outage(&BTreeMap::new()), None);
    }

    #[test]
    fn failures_are_widespread_in_a_whole_zone_or_a_tenth_of_the_backends() {
        for (size, readiness, zone, failure) in [
            (
                2,
                Readiness::Down,
                "lon",
                Some("all 2 backends in zone lon are down"),
            ),
            (
                10,
                Readiness::Down,
                "fra",
                Some("10 of 100 backends are down"),
            ),
            (
                10,
                Readiness::PartlyDown,
                "lon",
                Some("10 of 100 backends are down at some balancers"),
            ),
            (9, Readiness::Down, "fra", None),
        ] {
            let totals = count_groups(&[
                (90, Readiness::Ready, "web", "fra"),
                (size, readiness, "web", zone),
            ]);
            assert_eq!(totals.widespread_failure().as_deref(), failure);
        }
    }
}
