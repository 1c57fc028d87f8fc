//! The keys that are being limited. Each node publishes its most denied keys in one record, and
//! readers add them up.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc, time::Duration};

use phalanx_node::{Cluster, driver::Driver};
use phalanx_proto::{
    NodeId,
    types::{
        built_in::BuiltIn,
        state::{Options, Value},
    },
};
use serde::{Deserialize, Serialize};

use super::rate::Allowance;
use crate::lb::registers::decode;

const KEY: &str = "keys";
const KEYS_PER_NODE_MAX: usize = 32;
const LISTED_KEYS_MAX: usize = 100;
/// The time between a node's records.
pub(super) const PUBLISH_INTERVAL: Duration = Duration::from_secs(1);

/// A key whose requests are being denied: see [`Limits::limited`](super::Limits::limited).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Limited {
    /// The key. It may be chosen by a client, so escape it for display.
    pub key: String,
    /// The limit, such as `100/s` or `20 at once`.
    pub limit: String,
    /// The requests that were denied since the key began to be limited.
    pub denied: u64,
    /// The nodes that deny them.
    pub nodes: Vec<NodeId>,
}

#[derive(Serialize, Deserialize)]
struct Report {
    /// Key, limit and denials.
    keys: Vec<(String, String, u64)>,
}

/// Publishes this node's most denied keys, if it has any. The record expires by itself.
pub(super) fn publish(driver: &Driver, mut keys: Vec<(u64, Arc<str>, Allowance)>) {
    if keys.is_empty() {
        return;
    }

    // The most denied keys come first. The key and the limit break ties.
    keys.sort_by(|a, b| b.cmp(a));
    let keys = keys
        .iter()
        .take(KEYS_PER_NODE_MAX)
        .map(|(denied, key, limit)| (key.to_string(), limit.to_string(), *denied))
        .collect();

    let options = Options {
        ttl: Some(2 * PUBLISH_INTERVAL),
        urgent: false,
    };
    if let Ok(value) = Value::encode(&Report { keys }) {
        // If the core refuses the record, the next one replaces it.
        driver.write_record(&BuiltIn::Limited.state_type(), KEY, value, options);
    }
}

/// Adds up the records of all nodes, and returns the most denied keys first.
pub(super) fn gather(cluster: &Cluster) -> Vec<Limited> {
    let mut totals = BTreeMap::<_, (u64, Vec<_>)>::new();
    cluster.for_each(&BuiltIn::Limited.state_type(), |record| {
        if record.key != KEY {
            return;
        }
        let Ok(report) = decode::<Report>(&record.value) else {
            return;
        };

        for (key, limit, denied) in report.keys.into_iter().take(KEYS_PER_NODE_MAX) {
            let (sum, nodes) = totals.entry((key, limit)).or_default();
            *sum = sum.saturating_add(denied);
            nodes.push(record.source_node.clone());
            nodes.sort();
            nodes.dedup(); // a node's keeper and its escrow may both list a key
        }
    });

    let mut keys: Vec<_> = totals
        .into_iter()
        .map(|((key, limit), (denied, nodes))| Limited {
            key,
            limit,
            denied,
            nodes,
        })
        .collect();
    keys.sort_by_key(|limited| Reverse(limited.denied));
    keys.truncate(LISTED_KEYS_MAX);
    keys
}
