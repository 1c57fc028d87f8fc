//! Starts simulated nodes with complete member tables, to avoid the joins of a large cluster.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use crate::NodeId;
use crate::proto::membership::{detection::round_trip::Rtt, table::members::PortTrust};
use crate::proto::{Member, Now, Protocol};

/// The initial member rows, sorted by name.
pub(crate) struct Formed {
    /// Each row in an unconnected and a connected variant.
    rows: Vec<(NodeId, [Arc<Member>; 2])>,
    chains: Arc<std::collections::BTreeMap<u64, bytes::Bytes>>,
    hash: Option<u64>,
}

impl Formed {
    pub(crate) fn of<'a>(cores: impl Iterator<Item = &'a Protocol>, rtt: Duration) -> Self {
        let mut chains = std::collections::BTreeMap::new();
        let mut rows: Vec<_> = cores
            .map(|core| {
                let me = core.members.me();
                if let Some(chain) = core.members.chain(me.signed.chain_hash) {
                    chains.insert(me.signed.chain_hash, chain);
                }
                let mut apart = me.clone();
                apart.cause = "the cluster was formed with it".into();
                let mut linked = apart.clone();
                linked.linked = true;
                linked.port = PortTrust::Answers;
                linked.heard = Some(linked.since);
                linked.notes_mut().rtt = Some(Rtt::sampled(None, rtt));
                (core.me.clone(), [Arc::new(apart), Arc::new(linked)])
            })
            .collect();
        rows.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
        Self { rows, chains: Arc::new(chains), hash: None }
    }

    /// Gives a new node the complete table.
    pub(crate) fn admit(&mut self, core: &mut Protocol) {
        let rows = self.rows.iter().map(|(id, [apart, _])| (id.clone(), Arc::clone(apart)));
        core.members.begin_with(rows, &self.chains, self.hash);
        self.hash = Some(core.members.hash());
        core.sync_state.set_synced();
    }

    /// Marks the members at these indexes as connected.
    pub(crate) fn link(&self, core: &mut Protocol, ranks: &BTreeSet<usize>, now: Now) {
        for (id, [_, linked]) in ranks.iter().map(|rank| &self.rows[*rank]) {
            core.members.share(id, linked);
        }
        core.swim.assume_links(ranks.len(), now);
        core.plan_overlay(now);
    }
}
