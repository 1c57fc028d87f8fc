//! Builds the live view's message about backends: counts that cover all of them, and the rows that
//! matter most.

use std::collections::BTreeMap;

use phalanx::lb::external::DrainAnswer;
use serde::Serialize;
use serde_json::{Value, json};

use crate::client::protocol::{BackendList, BackendRow};

/// The maximum number of backends sent. Each has an entry for every balancer.
const BACKENDS_MAX: usize = 500;

#[derive(Serialize)]
struct BackendsMessage {
    #[serde(flatten)]
    list: BackendList,
    count: usize,
    ready: usize,
    /// The backends that match the page's filter.
    matching: usize,
    pools: Value,
}

#[derive(Default, Serialize)]
struct PoolCounts<'a> {
    /// `None` for the backends without a pool.
    name: Option<&'a String>,
    ready: usize,
    count: usize,
    matching: usize,
    /// The backends that are not ready, by condition.
    conditions: BTreeMap<String, usize>,
    /// The counts by node, and then by balancer. Balancers that do not answer are left out.
    at: BTreeMap<&'a str, BTreeMap<&'a str, CountsAtBalancer>>,
}

#[derive(Default, Serialize)]
struct CountsAtBalancer {
    count: usize,
    failing: usize,
    /// The backends that are not failing, but that the balancer does not use.
    out: usize,
}

/// Orders backends from the most relevant to the least: the fields are compared in order, and
/// `false` sorts first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct RelevanceClass {
    is_filtered_out: bool,
    is_ready: bool,
    has_no_remark: bool,
}

/// The backends of one class that have the same first pool and condition.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct BackendGroup {
    class: RelevanceClass,
    first_pool: Option<String>,
    condition: String,
}

/// Returns the most relevant backends, with counts that cover all of them. `words` is the page's
/// filter, in lower case.
pub(super) fn message(mut list: BackendList, words: &[String]) -> Value {
    list.backends = most_relevant_first(list.backends, words);

    let count = list.backends.len();
    let ready = list
        .backends
        .iter()
        .filter(|backend| backend.is_ready())
        .count();
    let matching = list
        .backends
        .partition_point(|backend| matches_filter(backend, words));
    let pools = json!(count_by_pool(&list.backends, matching));

    list.backends.truncate(BACKENDS_MAX);
    for backend in &mut list.backends {
        let condition = backend.condition();
        backend.rest.insert("condition".into(), condition.into());
    }

    let message = BackendsMessage {
        list,
        count,
        ready,
        matching,
        pools,
    };
    json!(message)
}

/// Puts the filter's matches first, and then the backends that have problems.
///
/// Pools and conditions are interleaved, so that a thousand dead backends hide neither another pool
/// nor a drain.
fn most_relevant_first(backends: Vec<BackendRow>, words: &[String]) -> Vec<BackendRow> {
    let mut group_sizes = BTreeMap::<_, usize>::new();
    let mut ranked = Vec::new();
    for backend in backends {
        let class = RelevanceClass {
            is_filtered_out: !matches_filter(&backend, words),
            is_ready: backend.is_ready(),
            has_no_remark: !has_remark(&backend),
        };
        let group = BackendGroup {
            class,
            first_pool: backend.pools.first().cloned(),
            condition: backend.condition(),
        };

        // Sorting by the position within a group interleaves the groups of a class.
        let group_size = group_sizes.entry(group).or_default();
        *group_size += 1;
        let sort_key = (class, *group_size);
        ranked.push((sort_key, backend));
    }

    ranked.sort_by_key(|(sort_key, _)| *sort_key);
    ranked.into_iter().map(|(_, backend)| backend).collect()
}

/// Whether each word is part of one of the backend's fields. `page/backends.js` has the same rule.
fn matches_filter(backend: &BackendRow, words: &[String]) -> bool {
    if words.is_empty() {
        return true;
    }

    let mut fields = vec![backend.name.clone(), backend.condition()];
    fields.extend(
        backend
            .pools
            .iter()
            .map(|pool| format!("{pool}/{}", backend.name)),
    );
    fields.extend(backend.entry.zone.clone());
    fields.extend(backend.entry.address.clone());

    if backend.entry.address.is_none() {
        let servers = backend
            .balancers
            .iter()
            .flat_map(|balancer| &balancer.servers);
        let addresses = servers.filter_map(|server| server.address);
        fields.extend(addresses.map(|address| address.to_string()));
    }

    let mut answers = backend
        .balancers
        .iter()
        .filter_map(|balancer| balancer.answer.as_ref());
    if answers.any(|answer| matches!(answer, DrainAnswer::Unknown { .. })) {
        fields.push("unknown".into());
    }

    let text = fields.join(" ").to_lowercase();
    words.iter().all(|word| text.contains(word))
}

/// Whether the row gives a reason, or a balancer reports a difference or does not use the backend.
fn has_remark(backend: &BackendRow) -> bool {
    if !backend.why.is_empty() {
        return true;
    }

    backend.balancers.iter().any(|balancer| {
        let is_not_used = balancer.unusable.is_some() || !balancer.unused.is_empty();
        balancer.differs.is_some() || is_not_used
    })
}

/// Counts the backends of each pool. The first `matching_count` backends match the filter.
///
/// The pools of the first `BACKENDS_MAX` backends are all listed, and others until the list has
/// that length.
fn count_by_pool(backends: &[BackendRow], matching_count: usize) -> Vec<PoolCounts<'_>> {
    let mut pools = BTreeMap::<Option<&String>, PoolCounts<'_>>::new();
    for (index, backend) in backends.iter().enumerate() {
        for name in pool_names(backend) {
            // A backend that is sent to the page needs its pool, even beyond the limit.
            let may_add_pool = index < BACKENDS_MAX || pools.len() < BACKENDS_MAX;
            if !may_add_pool && !pools.contains_key(&name) {
                continue;
            }

            let pool = pools.entry(name).or_insert_with(|| PoolCounts {
                name,
                ..PoolCounts::default()
            });
            pool.add(backend);
            if index < matching_count {
                pool.matching += 1;
            }
        }
    }
    pools.into_values().collect()
}

/// The names under which a backend is counted: those of its pools, or `None` if it has no pool.
fn pool_names(backend: &BackendRow) -> impl Iterator<Item = Option<&String>> {
    let first_pool = backend.pools.first();
    let other_pools = backend.pools.iter().skip(1).map(Some);
    std::iter::once(first_pool).chain(other_pools)
}

impl<'a> PoolCounts<'a> {
    fn add(&mut self, backend: &'a BackendRow) {
        self.count += 1;
        if backend.is_ready() {
            self.ready += 1;
        } else {
            *self.conditions.entry(backend.condition()).or_default() += 1;
        }

        for balancer in &backend.balancers {
            if balancer.silent {
                continue;
            }

            let servers = &balancer.servers;
            let has_no_server_in_pool = self
                .name
                .is_some_and(|pool| servers.iter().all(|server| server.pool != *pool));
            let is_only_in_other_pools = has_no_server_in_pool && !servers.is_empty();
            if is_only_in_other_pools {
                continue;
            }

            let by_balancer = self.at.entry(&balancer.node_id).or_default();
            let counts = by_balancer.entry(&balancer.balancer).or_default();
            counts.count += 1;

            // `obeys` means that the balancer has applied a drain, and sends no new requests.
            if balancer.is_failing() {
                counts.failing += 1;
            } else if balancer.obeys || balancer.why_unused().is_some() {
                counts.out += 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backends(count: usize, pool: &str, state: &str, balancers: &Value) -> Vec<Value> {
        (0..count)
            .map(|number| {
                let name = format!("{pool}-{number}");
                json!({ "name": name, "state": state, "pools": [pool], "balancers": balancers })
            })
            .collect()
    }

    fn build_message(groups: &[Vec<Value>], words: &[String]) -> Value {
        let list = json!({ "backends": groups.concat() });
        message(serde_json::from_value(list).unwrap(), words)
    }

    fn has_backend(message: &Value, name: &str) -> bool {
        message["backends"]
            .as_array()
            .unwrap()
            .iter()
            .any(|backend| backend["name"] == name)
    }

    #[test]
    fn pools_count_the_backends_that_are_left_out() {
        let working = json!([{ "node_id": "lb-1", "balancer": "nginx" }]);
        let failing = json!([{ "node_id": "lb-1", "balancer": "nginx", "kept": true }]);
        let groups = [
            backends(BACKENDS_MAX, "web", "ready", &working),
            backends(2, "web", "ready", &failing),
        ];

        let message = build_message(&groups, &[]);
        let count = BACKENDS_MAX + 2;

        assert_eq!(message["backends"].as_array().unwrap().len(), BACKENDS_MAX);
        assert_eq!(message["backends"][0]["condition"], "failing");
        assert_eq!(message["ready"], BACKENDS_MAX);
        assert_eq!(message["count"], count);

        let pool = json!({
            "name": "web", "ready": BACKENDS_MAX, "count": count, "matching": count, "conditions": { "failing": 2 },
            "at": { "lb-1": { "nginx": { "count": count, "failing": 2, "out": 0 } } },
        });
        assert_eq!(message["pools"], json!([pool]));
    }

    #[test]
    fn many_dead_backends_hide_neither_another_pool_nor_a_match() {
        let no_balancers = json!([]);
        let groups = [
            backends(2 * BACKENDS_MAX, "api", "down", &no_balancers),
            backends(1, "web", "down", &no_balancers),
            backends(1, "auth", "ready", &no_balancers),
        ];

        let unfiltered = build_message(&groups, &[]);
        assert!(has_backend(&unfiltered, "web-0"));
        assert!(!has_backend(&unfiltered, "auth-0"));

        let filtered = build_message(&groups, &["auth".into(), "ready".into()]);
        assert!(has_backend(&filtered, "auth-0"));
        assert_eq!(filtered["matching"], 1);
    }
}
