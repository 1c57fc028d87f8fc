//! Counts the seeds that have ever answered, and decides what that means for founding.
//!
//! A new site behind a closed firewall cannot be distinguished from the first site of a cluster. So
//! `require-most-seeds` forbids founding without most of the seeds. A closed port is no answer,
//! since a firewall that rejects looks the same. A node that founds a cluster without the nodes of
//! most seeds logs a warning.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use phalanx_proto::{
    proto::Protocol,
    util::{display, small_map::SmallMap},
};
use tokio::time::Instant;

use crate::util::{clock, log_backoff::LogBackoff};

/// The delay before a node warns that it may not found a cluster. Every start has a short period in
/// which no seed has answered yet.
const BLOCKED_WARNING_DELAY: Duration = Duration::from_secs(10);

/// The addresses to which one seed has last resolved. This node's own addresses count as answered.
#[derive(Clone, Default)]
pub(super) struct SeedCount {
    pub(super) answered: BTreeSet<SocketAddr>,
    pub(super) silent: BTreeSet<SocketAddr>,
    /// The names that have no address. Each counts as one silent seed.
    pub(super) unresolved: Vec<String>,
}

/// The seeds that have never answered, if they are half of all or more.
pub(crate) struct SilentSeeds {
    names: BTreeSet<String>,
    total: usize,
    is_founder: bool,
}

#[derive(Default)]
pub(in crate::driver) struct SeedTracker {
    by_seed: SmallMap<u64, SeedCount>,
    stage: FoundingStage,
    warnings: LogBackoff,
    /// The node has only the seeds that its issuer has named. They may all be as new as it is.
    pub(super) has_no_own_seeds: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum FoundingStage {
    #[default]
    Starting,
    /// `require-most-seeds` keeps this node from founding.
    Blocked { since: Instant },
    /// This node has founded its cluster without most of its seeds.
    Founded,
    /// This node has joined a cluster, or most seeds have answered.
    Finished,
}

impl SeedCount {
    pub(super) fn unresolved(name: String) -> Self {
        Self {
            unresolved: vec![name],
            ..Self::default()
        }
    }

    /// Drops the addresses of the IP version that has fewer answers. A name with both versions
    /// lists each host twice.
    ///
    /// With equal answers, the version with more silent addresses is kept. If those are equal too,
    /// IPv4 is kept.
    pub(super) fn keep_one_family(&mut self) {
        let (answered_v4, answered_v6) = count_by_family(&self.answered);
        let (silent_v4, silent_v6) = count_by_family(&self.silent);

        let keeps_ipv4 = if answered_v4 == answered_v6 {
            silent_v4 >= silent_v6
        } else {
            answered_v4 > answered_v6
        };

        let is_retained = |address: &SocketAddr| address.is_ipv4() == keeps_ipv4;
        self.answered.retain(is_retained);
        self.silent.retain(is_retained);
    }
}

/// The numbers of IPv4 and of IPv6 addresses.
fn count_by_family(addresses: &BTreeSet<SocketAddr>) -> (usize, usize) {
    let ipv4 = addresses.iter().filter(|address| address.is_ipv4()).count();
    (ipv4, addresses.len() - ipv4)
}

impl SilentSeeds {
    pub(crate) fn len(&self) -> usize {
        self.names.len()
    }

    /// Describes the consequence, and names the seeds.
    pub(crate) fn describe(&self) -> String {
        let consequence = if self.is_founder {
            "this node may have founded a second cluster"
        } else {
            "this node waits for most of its seeds"
        };

        format!(
            "{consequence}: {} of its {} seeds never answered ({}); reach them, or remove them and reload",
            self.names.len(),
            self.total,
            display::short_list(&self.names)
        )
    }
}

impl SeedTracker {
    /// Replaces or drops a seed's count, and tells the core whether founding is forbidden.
    pub(super) fn update(
        &mut self,
        core: &mut Protocol,
        seed: u64,
        count: Option<SeedCount>,
        requires_most: bool,
    ) {
        if self.stage == FoundingStage::Finished {
            return;
        }

        match count {
            Some(count) => self.by_seed.insert(seed, count),
            None => self.by_seed.remove(&seed),
        };
        self.count_members_as_answered(core);

        let is_blocked = requires_most && self.silent_if_half_or_more().is_some();
        let lacks_seeds = requires_most && self.has_no_own_seeds;
        core.set_founding_forbidden(is_blocked || lacks_seeds);

        self.stage = match self.stage {
            FoundingStage::Starting if is_blocked => FoundingStage::Blocked {
                since: clock::monotonic(),
            },
            FoundingStage::Blocked { .. } if !is_blocked => FoundingStage::Starting,
            stage => stage,
        };
    }

    /// Handles the core's founding of a cluster. Returns the silent seeds if a warning is due.
    pub(in crate::driver) fn on_founded(&mut self, core: &Protocol) -> Option<SilentSeeds> {
        self.stage = FoundingStage::Founded;
        self.warnings = LogBackoff::default();
        self.count_members_as_answered(core);

        self.take_warning()
    }

    pub(in crate::driver) fn on_synced(&mut self) {
        if self.stage != FoundingStage::Founded {
            self.finish();
        }
    }

    /// The silent seeds, while they keep this node from founding, or suggest that it has founded a
    /// second cluster.
    pub(super) fn silent_seeds(&self) -> Option<SilentSeeds> {
        match self.stage {
            FoundingStage::Blocked { since } if since.elapsed() >= BLOCKED_WARNING_DELAY => {
                self.silent_if_half_or_more()
            }
            FoundingStage::Founded => self.silent_if_half_or_more(),
            _ => None,
        }
    }

    /// Counts the addresses of members as answered. A founder stops tracking once most seeds have
    /// answered.
    fn count_members_as_answered(&mut self, core: &Protocol) {
        let members = core.peer_addresses();
        for count in self.by_seed.values_mut() {
            let member_addresses: Vec<_> = count
                .silent
                .iter()
                .filter(|address| members.contains(address))
                .copied()
                .collect();
            for address in member_addresses {
                count.silent.remove(&address);
                count.answered.insert(address);
            }
        }

        if self.stage == FoundingStage::Founded && self.silent_if_half_or_more().is_none() {
            self.finish();
        }
    }

    /// The seeds at which no node has ever answered, if they are half of all or more.
    fn silent_if_half_or_more(&self) -> Option<SilentSeeds> {
        let counts = || self.by_seed.values();
        let answered: BTreeSet<_> = counts().flat_map(|count| &count.answered).collect();
        let silent = counts()
            .flat_map(|count| &count.silent)
            .filter(|address| !answered.contains(address));

        let mut names: BTreeSet<_> = silent.map(SocketAddr::to_string).collect();
        names.extend(counts().flat_map(|count| count.unresolved.iter().cloned()));

        let are_half_or_more = !names.is_empty() && names.len() >= answered.len();
        if !are_half_or_more {
            return None;
        }

        Some(SilentSeeds {
            total: names.len() + answered.len(),
            names,
            is_founder: self.stage == FoundingStage::Founded,
        })
    }

    pub(super) fn take_warning(&mut self) -> Option<SilentSeeds> {
        let silent = self.silent_seeds()?;
        let is_due = self.warnings.record(clock::monotonic()).is_some();
        is_due.then_some(silent)
    }

    fn finish(&mut self) {
        self.stage = FoundingStage::Finished;
        self.by_seed.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_counts_only_the_ip_version_that_answers() {
        let addresses = |texts: &[&str]| texts.iter().map(|text| text.parse().unwrap()).collect();
        let mut count = SeedCount {
            answered: addresses(&["[2001:db8::1]:7"]),
            silent: addresses(&["[2001:db8::2]:7", "10.0.0.1:7", "10.0.0.2:7"]),
            ..SeedCount::default()
        };

        count.keep_one_family();

        assert_eq!(count.silent, addresses(&["[2001:db8::2]:7"]));
        assert_eq!(count.answered.len(), 1);
    }
}
