//! Indexes the pages of all agents, this one included, by table and key. A page is a record that
//! contains some of the entries of one HAProxy's table.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    sync::Arc,
};

use phalanx::NodeId;

use super::{
    clocks::AgentClocks,
    layout::{Millis, StickKey, TableFamily},
    records::{EntryPage, StickRecord},
    sum::Summand,
};

/// The time for which a replaced page's entries still count: they may have moved to a page that is
/// yet to arrive.
const REPLACED_PAGE_TTL: Millis = 1_000;

/// The HAProxy that a page comes from.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Source {
    node: NodeId,
    /// Identifies one start of the node's agent.
    run_id: u64,
    balancer: String,
}

impl Source {
    fn new(node: &NodeId, page: &EntryPage) -> Self {
        Self {
            node: node.clone(),
            run_id: page.written.run,
            balancer: page.balancer.clone(),
        }
    }
}

/// The newest page that has each key, and the entry's position in it.
type KeyIndex = HashMap<StickKey, (Arc<EntryPage>, usize)>;

/// A page that was overwritten or removed, and whose entries still count.
struct ReplacedPage {
    page: Arc<EntryPage>,
    writer: NodeId,
    expires_at: Millis,
}

pub(super) struct TableReplicas {
    local_id: NodeId,
    clocks: AgentClocks,
    /// The pages, by writer and record key.
    pages: BTreeMap<(NodeId, String), Arc<EntryPage>>,
    /// The replaced pages, oldest first.
    replaced: VecDeque<ReplacedPage>,
    tables: BTreeMap<TableFamily, BTreeMap<Source, KeyIndex>>,
}

impl TableReplicas {
    pub(super) fn new(local_id: NodeId) -> Self {
        Self {
            local_id,
            clocks: AgentClocks::default(),
            pages: BTreeMap::new(),
            replaced: VecDeque::new(),
            tables: BTreeMap::new(),
        }
    }

    /// Applies a record or its removal, and calls `on_change` for the keys whose sums may have
    /// changed.
    pub(super) fn apply(
        &mut self,
        node: NodeId,
        key: String,
        record: Option<StickRecord>,
        now: Millis,
        on_change: impl FnMut(&TableFamily, &StickKey),
    ) {
        let replaced_page = match record {
            Some(StickRecord::Clock(reading)) => {
                self.clocks.renew(&node, reading, now);
                return;
            }
            Some(StickRecord::Page(page)) => {
                let page = Arc::new(page);
                self.clocks.refine(&node, page.written, now);
                self.index_page(&node, &page, on_change);
                self.pages.insert((node.clone(), key), page)
            }
            None => self.pages.remove(&(node.clone(), key)),
        };

        if let Some(page) = replaced_page {
            self.replaced.push_back(ReplacedPage {
                page,
                writer: node,
                expires_at: now + REPLACED_PAGE_TTL,
            });
        }
    }

    /// Drops expired replaced pages, and applies changes of membership and of clocks. Calls
    /// `on_change` as [`Self::apply`] does.
    pub(super) fn tick(
        &mut self,
        is_member: impl Fn(&NodeId) -> bool,
        now: Millis,
        mut on_change: impl FnMut(&TableFamily, &StickKey),
    ) {
        while let Some(expired) = self.pop_expired(now) {
            self.unindex_page(&expired.writer, &expired.page, now, &mut on_change);
        }

        let changed_nodes = self.clocks.take_changed_nodes(is_member, now);
        for node in changed_nodes {
            for ((writer, _), page) in &self.pages {
                if *writer != node {
                    continue;
                }
                for entry in &page.entries {
                    on_change(&page.table, &entry.key);
                }
            }
        }
    }

    /// Removes and returns the oldest replaced page if it has expired.
    fn pop_expired(&mut self, now: Millis) -> Option<ReplacedPage> {
        let oldest = self.replaced.front()?;
        if oldest.expires_at > now {
            return None;
        }

        self.replaced.pop_front()
    }

    /// The keys of a table, in no order and with repetitions.
    pub(super) fn keys(&self, table: &TableFamily) -> impl Iterator<Item = &StickKey> {
        self.tables
            .get(table)
            .into_iter()
            .flat_map(BTreeMap::values)
            .flat_map(HashMap::keys)
    }

    /// The entries that count for a key: at most one from each HAProxy, and none from the local
    /// HAProxy named `excluded_balancer`.
    pub(super) fn summands(
        &self,
        table: &TableFamily,
        key: &StickKey,
        excluded_balancer: Option<&str>,
        now: Millis,
    ) -> Vec<Summand<'_>> {
        let Some(sources) = self.tables.get(table) else {
            return Vec::new();
        };

        let mut summands = Vec::new();
        for (source, index) in sources {
            let is_local = source.node == self.local_id;
            if is_local && excluded_balancer == Some(source.balancer.as_str()) {
                continue;
            }

            let Some((page, position)) = index.get(key) else {
                continue;
            };
            let Some(remote_time) = self.clocks.remote_time(&source.node, source.run_id, now)
            else {
                continue;
            };

            let entry = &page.entries[*position];
            if entry.expires_at > remote_time {
                let age = remote_time.saturating_sub(entry.received_at);
                summands.push(Summand {
                    types: &page.types,
                    numbers: &entry.numbers,
                    age: age.try_into().unwrap_or(0),
                    lifetime: entry.expires_at.abs_diff(remote_time),
                });
            }
        }
        summands
    }

    /// Points the index at the page's entries, except where a newer page has the key. Calls
    /// `on_change` for each entry that is new or differs.
    fn index_page(
        &mut self,
        node: &NodeId,
        page: &Arc<EntryPage>,
        mut on_change: impl FnMut(&TableFamily, &StickKey),
    ) {
        let sources = self.tables.entry(page.table.clone()).or_default();
        let index = sources.entry(Source::new(node, page)).or_default();

        for (position, entry) in page.entries.iter().enumerate() {
            let mut has_changed = true;
            if let Some((indexed_page, indexed_position)) = index.get(&entry.key) {
                let is_outdated = indexed_page.written.time > page.written.time;
                if is_outdated {
                    continue;
                }
                has_changed = indexed_page.entries[*indexed_position] != *entry;
            }

            if has_changed {
                on_change(&page.table, &entry.key);
            }
            index.insert(entry.key.clone(), (page.clone(), position));
        }
    }

    /// Removes the keys that still point at the page. Calls `on_change` for each, unless its entry
    /// has expired.
    fn unindex_page(
        &mut self,
        node: &NodeId,
        page: &Arc<EntryPage>,
        now: Millis,
        mut on_change: impl FnMut(&TableFamily, &StickKey),
    ) {
        let Some(sources) = self.tables.get_mut(&page.table) else {
            return;
        };
        let Some(index) = sources.get_mut(&Source::new(node, page)) else {
            return;
        };

        let remote_time = self.clocks.remote_time(node, page.written.run, now);
        for entry in &page.entries {
            let key = &entry.key;
            let is_newest = index
                .get(key)
                .is_some_and(|(newest, _)| Arc::ptr_eq(newest, page));
            if !is_newest {
                continue;
            }

            index.remove(key);
            let has_expired = remote_time.is_some_and(|time| time >= entry.expires_at);
            if !has_expired {
                on_change(&page.table, key);
            }
        }

        sources.retain(|_, index| !index.is_empty());
        if sources.is_empty() {
            self.tables.remove(&page.table);
        }
    }
}
