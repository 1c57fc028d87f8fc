//! The shared rules that say which rate applies to which keys, and their index.

mod address;
#[cfg(any(test, all(feature = "control", unix)))]
#[cfg_attr(
    not(all(feature = "control", unix)),
    allow(dead_code, reason = "the tests use a part")
)]
pub(crate) mod normalise;
mod pattern;
#[cfg(test)]
mod tests;

use std::sync::{Arc, PoisonError};
use std::{cmp::Reverse, collections::BTreeMap, fmt};

use crossbeam_utils::sync::ShardedLock;
use phalanx_node::{Cluster, Subscription};
use phalanx_proto::{
    Error,
    internals::ValueInternals,
    types::{
        built_in::BuiltIn,
        state::{StateType, SyncableState, Value},
    },
    util::{display, small_map::SmallMap},
};
use serde::{Deserialize, Serialize};

pub use self::address::client_key;
use self::pattern::{KeyPattern, Specificity, SplitKey, is_same_pattern};
use super::{Charge, rate::Rate};
use crate::lb::list::{DecodedEntry, ListEntry, SharedList};
use crate::lb::table::{AttachedTable, TableLogic};
use crate::lb::{Change, ChangeStream, record_check, validate};

/// The type of the rules' records.
pub(crate) const TYPE: StateType = BuiltIn::LimitRule.state_type();
/// The longest name or pattern, in bytes.
const TEXT_LEN_MAX: usize = 256;
/// The rate that represents no limit.
const UNLIMITED: Rate = Rate::per_second(1_000_000_000_000);

/// A rate for the keys that match a pattern. Its record is
/// `{"keys":"ip/*","rate":"100/s burst 50 strict"}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "RuleRecord", into = "RuleRecord")]
#[non_exhaustive]
pub struct LimitRule {
    /// The pattern of keys, in which `*` matches any string.
    ///
    /// A pattern of the form `DOMAIN/NAME=VALUE`, with one or more pairs, is matched pair by pair.
    /// Keys with more pairs match only where it has `/*` in their place. Names ignore case, and a
    /// value may be a network: `192.0.2.0/24`.
    pub keys: String,
    /// The limit, with its mode.
    pub rate: Rate,
    /// Whether all matching keys draw on one bucket, instead of one each.
    pub shared: bool,
    /// Whether the rule only counts: a request that it denies is served anyway.
    pub dry_run: bool,
    /// Whether an agent [charges](super::Limits::spend) a cost above 1 even if it denies the
    /// request. A balancer that reports a cost after the response needs that: the request was
    /// served, and the answer is ignored.
    pub debt: bool,
}

/// A rule as it is stored.
#[derive(Serialize, Deserialize)]
struct RuleRecord {
    keys: String,
    rate: Rate,
    #[serde(default)]
    shared: bool,
    /// The rule's pattern, which overrides `keys`. Stored rules can have a substitute in `keys`,
    /// and nodes of 0.2.0 skip a dry run without this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pattern: Option<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    dry_run: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    debt: bool,
}

impl From<LimitRule> for RuleRecord {
    fn from(rule: LimitRule) -> Self {
        let LimitRule {
            keys,
            rate,
            shared,
            dry_run,
            debt,
        } = rule;

        Self {
            pattern: dry_run.then(|| keys.clone()),
            keys,
            rate,
            shared,
            dry_run,
            debt,
        }
    }
}

#[doc(hidden)] // rustdoc would list it on the page of the public type
impl TryFrom<RuleRecord> for LimitRule {
    type Error = String;

    fn try_from(record: RuleRecord) -> Result<Self, String> {
        let RuleRecord {
            keys,
            rate,
            shared,
            pattern,
            dry_run,
            debt,
        } = record;
        // All nodes must agree on which records are rules.
        if dry_run && pattern.is_none() {
            return Err(
                "a dry run needs the field `pattern`; use `phalanx limits set --dry-run`".into(),
            );
        }

        let keys = pattern.unwrap_or(keys);
        check_pattern(&keys).map_err(|error| error.to_string())?;

        Ok(Self {
            keys,
            rate,
            shared,
            dry_run,
            debt,
        })
    }
}

impl ListEntry for LimitRule {
    type PriorState = ();
    type Index = Arc<ShardedLock<RuleIndex>>;

    const TYPE: StateType = TYPE;

    fn update_index(
        index: &mut Self::Index,
        name: &Arc<str>,
        _: Option<&Self>,
        new: Option<&Self>,
    ) {
        let mut index = index.write().unwrap_or_else(PoisonError::into_inner);
        index.set(name, new);
    }

    fn read(record: &SyncableState, _: bool, (): &mut ()) -> Result<DecodedEntry<Self>, Error> {
        Ok(DecodedEntry {
            entry: Some(record.value.decode_compact()?),
            repair: None,
        })
    }
}

impl LimitRule {
    /// Creates a rule that gives each matching key a bucket of its own.
    #[must_use]
    pub fn new(keys: impl Into<String>, rate: Rate) -> Self {
        Self {
            keys: keys.into(),
            rate,
            shared: false,
            dry_run: false,
            debt: false,
        }
    }

    /// Creates a rule that exempts the matching keys from rules with less specific patterns, except
    /// shared ones.
    #[must_use]
    pub fn unlimited(keys: impl Into<String>) -> Self {
        Self::new(keys, UNLIMITED)
    }

    /// Whether the rule is [unlimited](Self::unlimited). Its rate is then 10¹² a second, and need
    /// not be checked.
    #[must_use]
    pub fn is_unlimited(&self) -> bool {
        self.rate == UNLIMITED
    }

    /// Whether the rule's pattern matches `key`.
    #[must_use]
    pub fn matches(&self, key: &str) -> bool {
        KeyPattern::new(&self.keys).matches(&SplitKey::new(key))
    }

    /// The key for [`Limits::check`](super::Limits::check). It has the rule's name, so that two
    /// rules share no bucket.
    #[must_use]
    pub fn bucket(&self, name: &str, key: &str) -> String {
        if self.shared {
            name.into()
        } else {
            [name, key].join(" ")
        }
    }

    /// The charge for one request of `key`, for [`Limits::check_all`](super::Limits::check_all). If
    /// the rule's rate changes, the bucket keeps what was used.
    pub fn charge(&self, name: &str, key: &str) -> Charge {
        Charge::new(self.bucket(name, key), self.rate).keeping_use()
    }
}

pub(crate) fn check_name(name: &str) -> Result<(), Error> {
    check_text("a rule name", name)
}

pub(crate) fn check_pattern(pattern: &str) -> Result<(), Error> {
    check_text("a pattern", pattern)
}

fn check_text(label: &str, text: &str) -> Result<(), Error> {
    let has_valid_len = (1..=TEXT_LEN_MAX).contains(&text.len());
    if has_valid_len && !text.chars().any(char::is_control) {
        return Ok(());
    }

    let reason = format!("use 1 to {TEXT_LEN_MAX} bytes without control characters");
    let value = display::quoted(text);
    Err(validate::invalid_argument(label, value, &reason))
}

pub(super) type NamedRule = (Arc<str>, Arc<LimitRule>);

struct IndexedRule {
    rule: Arc<LimitRule>,
    pattern: KeyPattern,
    specificity: Specificity,
}

/// The rules by the prefix of the keys that they match, so that a lookup costs one search for each
/// length of such a prefix.
#[derive(Default)]
pub(crate) struct RuleIndex {
    /// The prefix of each rule, by the rule's name.
    prefixes: BTreeMap<Arc<str>, Vec<u8>>,
    /// The rules by the length of their prefix, and then by the prefix.
    by_prefix: SmallMap<usize, BTreeMap<Vec<u8>, RulesByName>>,
}

type RulesByName = BTreeMap<Arc<str>, IndexedRule>;

impl RuleIndex {
    fn set(&mut self, name: &Arc<str>, rule: Option<&LimitRule>) {
        self.remove(name);
        if let Some(rule) = rule {
            self.insert(name, rule.clone());
        }
    }

    fn remove(&mut self, name: &str) {
        let Some(prefix) = self.prefixes.remove(name) else {
            return;
        };
        let Some(rules_by_prefix) = self.by_prefix.get_mut(&prefix.len()) else {
            return;
        };
        let Some(rules) = rules_by_prefix.get_mut(&prefix) else {
            return;
        };

        rules.remove(name);
        if rules.is_empty() {
            rules_by_prefix.remove(&prefix);
        }
    }

    fn insert(&mut self, name: &Arc<str>, rule: LimitRule) {
        let pattern = KeyPattern::new(&rule.keys);
        let prefix = pattern.prefix();
        let indexed = IndexedRule {
            rule: Arc::new(rule),
            specificity: pattern.specificity(),
            pattern,
        };

        let rules_by_prefix = self.by_prefix.entry(prefix.len()).or_default();
        let rules = rules_by_prefix.entry(prefix.clone()).or_default();
        rules.insert(Arc::clone(name), indexed);
        self.prefixes.insert(Arc::clone(name), prefix);
    }

    fn matching(&self, key: &str) -> Vec<NamedRule> {
        let split_key = SplitKey::new(key);

        // Prefixes are stored in lower case, and none is longer than a pattern.
        let key_start = &key.as_bytes()[..key.len().min(TEXT_LEN_MAX)];
        let key_start = key_start.to_ascii_lowercase();

        let mut rules = Vec::new();
        for (&len, rules_by_prefix) in self.by_prefix.iter() {
            let Some(key_prefix) = key_start.get(..len) else {
                continue;
            };
            let Some(candidates) = rules_by_prefix.get(key_prefix) else {
                continue;
            };

            for (name, indexed) in candidates {
                if indexed.pattern.matches(&split_key) {
                    rules.push((name, indexed));
                }
            }
        }

        // The most specific pattern comes first. The name breaks ties.
        rules.sort_by_key(|(name, indexed)| (Reverse(indexed.specificity), *name));

        rules
            .into_iter()
            .map(|(name, indexed)| (Arc::clone(name), Arc::clone(&indexed.rule)))
            .collect()
    }
}

/// Selects, from matching rules in order of specificity, the shared ones and those of the first
/// pattern.
///
/// A dry run is selected wherever an enforced rule with its pattern would be, but it displaces no
/// enforced rule.
fn select_applying(mut matching: Vec<NamedRule>) -> Vec<NamedRule> {
    let mut per_key_rules = matching
        .iter()
        .map(|(_, rule)| rule)
        .filter(|rule| !rule.shared);
    let best_overall = per_key_rules.clone().next().cloned();
    let best_enforced = per_key_rules.find(|rule| !rule.dry_run).cloned();

    matching.retain(|(_, rule)| {
        if rule.shared {
            return true;
        }

        let best = if rule.dry_run {
            best_overall.as_ref()
        } else {
            best_enforced.as_ref()
        };
        best.is_some_and(|best| is_same_pattern(&best.keys, &rule.keys))
    });
    matching
}

/// The fleet's rate limit rules, by name. A rule outlives the node through which it was written.
///
/// The table only stores rules, so a node that attaches it owns no share of any limit. Clones are
/// cheap. The table is detached when the last clone is dropped. With
/// [`enabled = false`](phalanx_node::Config::enabled) the rules belong to this process alone.
///
/// # Examples
/// ```
/// use phalanx::lb::limits::{LimitRule, LimitRules, Limits, Rate};
///
/// fn limit_clients(rules: &LimitRules) -> Result<(), phalanx::Error> {
///     rules.set("clients", LimitRule::new("ip/*", Rate::per_second(100)))
/// }
///
/// fn is_allowed(rules: &LimitRules, limits: &Limits, key: &str) -> bool {
///     rules.matching(key).iter().all(|(name, rule)| limits.check(rule.bucket(name, key), rule.rate).is_allowed())
/// }
/// ```
#[derive(Clone)]
pub struct LimitRules {
    table: Arc<AttachedTable<SharedList<LimitRule>>>,
    index: Arc<ShardedLock<RuleIndex>>,
}

impl fmt::Debug for LimitRules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LimitRules")
            .field("rules", &self.table.with_state(SharedList::len))
            .finish_non_exhaustive()
    }
}

impl LimitRules {
    /// Attaches the table.
    ///
    /// # Errors
    /// [`Error::TableAttached`] if such a table is attached already; [`Error::NoThread`].
    pub fn attach(cluster: &Cluster) -> Result<Self, Error> {
        let list = SharedList::<LimitRule>::new(cluster.node_id());
        let index = Arc::clone(&list.index);
        let table = Arc::new(AttachedTable::attach(cluster, list, check_record)?);
        Ok(Self { table, index })
    }

    /// Adds or replaces a rule. Buckets that are [charged](LimitRule::charge) through it keep what
    /// was used.
    ///
    /// # Errors
    /// [`Error::NotRunning`]; [`Error::InvalidReport`] unless the name and the pattern have 1 to
    /// 256 bytes without control characters.
    pub fn set(&self, name: impl AsRef<str>, rule: LimitRule) -> Result<(), Error> {
        check_name(name.as_ref())?;
        check_pattern(&rule.keys)?;

        if self.table.is_local_only() {
            self.table.set_local_only(name.as_ref(), Some(rule));
            return Ok(());
        }

        self.table.put(name.as_ref(), &rule)
    }

    /// Removes a rule. Returns whether there was one.
    ///
    /// # Errors
    /// [`Error::NotRunning`].
    pub fn remove(&self, name: impl AsRef<str>) -> Result<bool, Error> {
        self.table.remove(name.as_ref())
    }

    /// Returns a rule.
    #[must_use]
    pub fn get(&self, name: impl AsRef<str>) -> Option<LimitRule> {
        let rule = self.table.views().get(name.as_ref());
        rule.map(Arc::unwrap_or_clone)
    }

    /// All rules, by name.
    #[must_use]
    pub fn all(&self) -> BTreeMap<String, LimitRule> {
        self.table.views().all_cloned()
    }

    /// The rules that match `key`, with their names, except dry runs. The pattern with the most
    /// literal text comes first.
    #[must_use]
    pub fn matching(&self, key: impl AsRef<str>) -> Vec<(Arc<str>, Arc<LimitRule>)> {
        let mut rules = self.by_specificity(key.as_ref());
        rules.retain(|(_, rule)| !rule.dry_run);
        rules
    }

    /// The rules that an agent applies to `key`: those of the most specific pattern, and all shared
    /// ones that match.
    ///
    /// They include [dry runs](LimitRule::dry_run), whose denials the caller must ignore. A dry run
    /// displaces no other rule.
    ///
    /// A network counts as the text of its whole octets, so the narrower one is more specific. In a
    /// tie a pattern without wildcards wins, and then that of the first rule by name.
    #[must_use]
    pub fn applying(&self, key: impl AsRef<str>) -> Vec<(Arc<str>, Arc<LimitRule>)> {
        select_applying(self.by_specificity(key.as_ref()))
    }

    /// Calls `callback` with every change of a rule, in order, on a dedicated thread.
    pub fn on_change(
        &self,
        callback: impl Fn(&Change<LimitRule>) + Send + Sync + 'static,
    ) -> Subscription {
        self.table.subscribe(callback)
    }

    /// Returns a stream of all future changes.
    pub fn changes(&self) -> ChangeStream<LimitRule> {
        self.table.changes()
    }

    /// The number of records that were skipped as unreadable.
    #[must_use]
    pub fn unreadable(&self) -> u64 {
        self.table.with_state(TableLogic::unreadable)
    }

    fn by_specificity(&self, key: &str) -> Vec<NamedRule> {
        let index = self.index.read().unwrap_or_else(PoisonError::into_inner);
        index.matching(key)
    }
}

/// Refuses a local write that the table could not read.
fn check_record(state_type: &StateType, key: &str, value: &Value) -> Result<(), Error> {
    let expected =
        r#"{"keys":"ip/*","rate":"100/s burst 50"}, as phalanx::lb::limits::LimitRule has it"#;
    let result = check_name(key).and_then(|()| record_check::check_decodable::<LimitRule>(value));
    result.map_err(|cause| record_check::unreadable_error(state_type, key, &cause, expected))
}
