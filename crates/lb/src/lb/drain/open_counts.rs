//! Sums up the requests and connections that this node's application and external balancers have
//! open, for drain progress.
//!
//! A balancer's *answer* on an order is drained, open or unknown. Its *remarks* are human-readable
//! strings, by backend. A *selector* is a name, `pool/name`, host or address by which a command
//! refers to servers. A *scope* is `pool/name`, or an address with its port.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use super::balancer_report::{BalancerCondition, BalancerView, DrainAnswer, PoolServer};
use super::{ApplicationLoad, Order, Progress};

/// The name under which the embedding application is listed among the balancers.
pub(crate) const APPLICATION_NAME: &str = "program";

/// The requests of the application's pools to the backends of a scope that an order takes out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ScopeLoad {
    pub(in crate::lb) open: u64,
    /// Why a floor keeps one of the backends in use.
    pub(in crate::lb) hold_reason: Option<String>,
    /// A backend of the scope that the application chooses by its name, and so goes on using.
    pub(in crate::lb) chosen_by_name: Option<String>,
}

/// The reports of this node's balancers, and the other local inputs on which its progress depends.
#[derive(Default)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "independent facts about the node"
)]
pub struct LocalDrainInputs {
    /// The fleet is attached, and knows whether a replaced process is still running. Until then,
    /// the node confirms no drain.
    pub(crate) is_fleet_attached: bool,
    /// The node reports to the other nodes whether its load continues after it has left. A node
    /// with the tag `ONLOOKER` need not.
    pub(in crate::lb) reports_on_itself: bool,
    /// The node is an agent that only checks backends.
    pub(in crate::lb) has_no_balancer: bool,
    /// The node is leaving, or has left and not started again.
    pub(in crate::lb) has_left: bool,
    /// The application had requests open when the node last left.
    pub(in crate::lb) left_with_requests: bool,
    /// Shared, so that a reader copies a large report outside the fleet's lock.
    pub balancers: BTreeMap<String, Arc<BalancerView>>,
    /// The names among `balancers` that only count the application's flows, and end with it.
    pub(in crate::lb) flow_counters: BTreeSet<String>,
    pub(in crate::lb) scope_loads: BTreeMap<String, ScopeLoad>,
    /// The ids of the orders that are on this node's disk. `None` if the node saves no records, or
    /// cannot: the other nodes' copies suffice.
    pub(in crate::lb) saved_orders: Option<BTreeSet<String>>,
}

impl LocalDrainInputs {
    /// The node's report on itself. `load_outlives_node` is set if a balancer or the application
    /// would keep serving after the node has left, and `is_unused` if nothing would.
    pub(super) fn node_report(&self, application_load: &ApplicationLoad) -> Progress {
        let load_outlives_node = self.left_with_requests || self.has_running_balancer();

        Progress {
            load_outlives_node,
            is_unused: !load_outlives_node,
            pools: self.served_pools(application_load),
            ..Progress::default()
        }
    }

    /// The balancers that drains must wait for if this node is lost.
    pub(super) fn balancer_names(&self) -> BTreeSet<String> {
        let has_departed = self.has_left && !self.has_running_balancer();
        if has_departed || self.has_no_balancer {
            return BTreeSet::new();
        }

        let mut names = self.balancers.keys();
        if names.all(|name| self.flow_counters.contains(name)) {
            return [APPLICATION_NAME.into()].into();
        }

        self.balancers.keys().cloned().collect()
    }

    fn has_running_balancer(&self) -> bool {
        self.balancers
            .values()
            .any(|balancer| balancer.status().condition != BalancerCondition::Stopped)
    }

    /// The only pools to which the node's balancers send requests, if they take all their backends
    /// from the shared list.
    ///
    /// A balancer's own configuration may have any backend, in a section that no other node knows.
    fn served_pools(&self, application_load: &ApplicationLoad) -> Option<BTreeSet<String>> {
        if self.balancers.is_empty() || application_load.is_counting() {
            return None;
        }

        let mut pools = BTreeSet::new();
        for balancer in self.balancers.values() {
            if !balancer.follows_only_list {
                return None;
            }

            let balancer_pools = balancer.pools.clone()?;
            pools.extend(balancer_pools);
        }

        Some(pools)
    }

    /// Registers a balancer and returns its name, numbered if the name was taken. It counts as not
    /// answering until its first report.
    pub fn add_balancer(&mut self, name: &str) -> String {
        let mut unique_name = name.to_owned();
        let mut number = 1_u64;
        while unique_name == APPLICATION_NAME || self.balancers.contains_key(&unique_name) {
            number += 1;
            unique_name = format!("{name}-{number}");
        }

        self.flow_counters.remove(&unique_name); // the name may have been a counter's before

        let report = BalancerView {
            is_silent: true,
            ..BalancerView::default()
        };
        self.balancers.insert(unique_name.clone(), Arc::new(report));

        unique_name
    }

    /// The servers that these selectors match, with all others of the same names.
    pub(in crate::lb) fn matching_servers(&self, selectors: &[String]) -> BTreeSet<PoolServer> {
        // Most selectors are names, and need not be parsed for each server.
        let (plain_names, other_selectors): (BTreeSet<_>, _) = selectors
            .iter()
            .map(String::as_str)
            .partition(|selector| is_plain_name(selector));

        let mut matching_names = BTreeSet::new();
        for server in self.all_servers() {
            if matches_any_selector(server, &plain_names, &other_selectors) {
                matching_names.insert(&server.name);
            }
        }

        self.all_servers()
            .filter(|server| matching_names.contains(&server.name))
            .cloned()
            .collect()
    }

    fn all_servers(&self) -> impl Iterator<Item = &PoolServer> {
        self.balancers
            .values()
            .flat_map(|balancer| &balancer.servers)
    }

    pub(in crate::lb) fn has_target(&self, target: &str) -> bool {
        self.balancers
            .values()
            .any(|balancer| balancer.carried.contains_key(target))
    }

    /// The first balancer's entry for a target in the map that `remarks` selects, prefixed with
    /// that balancer's name.
    fn first_remark(
        &self,
        target: &str,
        remarks: fn(&BalancerView) -> &BTreeMap<String, String>,
    ) -> Option<String> {
        self.balancers.iter().find_map(|(name, view)| {
            let remark = remarks(view).get(target)?;
            Some(format!("{name}: {remark}"))
        })
    }

    /// The answer on an order according to the disk alone. A power cut would lose an order that is
    /// not saved.
    pub(super) fn disk_answer(&self, order_id: &str) -> DrainAnswer {
        match &self.saved_orders {
            Some(saved) if !saved.contains(order_id) => DrainAnswer::Open {
                count: 0,
                why: None,
            },
            _ => DrainAnswer::Drained,
        }
    }

    /// The progress with an order according to the local load; `None` if the application reports
    /// its progress itself.
    pub(super) fn progress(
        &self,
        target: &str,
        order: &Order,
        application_load: &ApplicationLoad,
    ) -> Option<Progress> {
        let scope_load = self.scope_loads.get(target);
        let request_count = match (application_load.open_count(target), scope_load) {
            (count, Some(load)) => Some(count.unwrap_or(0) + load.open),
            (count, None) => count,
        };
        let application_answer = request_count.map(|count| match count {
            0 => DrainAnswer::Drained,
            count => DrainAnswer::Open { count, why: None },
        });
        let balancer_answers = self
            .balancers
            .iter()
            .filter_map(|(name, balancer)| balancer_answer(name, balancer, target, order));
        let chosen_by_name = scope_load.and_then(|load| load.chosen_by_name.as_ref());
        let unaware_answer = chosen_by_name.map(|name| DrainAnswer::Unknown {
            because: format!("it is a program that knows {target} only as {name}"),
        });
        let combined_answer = balancer_answers
            .chain(application_answer)
            .chain(unaware_answer)
            .reduce(DrainAnswer::combine);

        let answer = match combined_answer {
            Some(answer) => answer.combine(self.disk_answer(&order.id)),
            // The node has balancers, but none of them has the target.
            None if !self.balancers.is_empty() => {
                return Some(Progress {
                    is_unused: true,
                    ..Progress::default()
                });
            }
            // The application is known to have no requests to the target.
            None if self.is_fleet_attached
                && application_load.known_open_count(target).is_some() =>
            {
                DrainAnswer::Drained
            }
            // The application may have requests that it does not count.
            None => return None,
        };

        let balancer_counts = self
            .balancers
            .values()
            .filter_map(|balancer| balancer.carried.get(target))
            .map(|load| load.open);
        let done = answer == DrainAnswer::Drained;
        let unknown = match answer {
            DrainAnswer::Unknown { because } => Some(because),
            _ => None,
        };

        Some(Progress {
            open: balancer_counts.chain(request_count).sum(),
            done,
            unknown,
            old_worker: self.first_remark(target, |view| &view.old_workers),
            caveat: self.first_remark(target, |view| &view.caveats),
            counts_requests: request_count.is_some(),
            hold_reason: scope_load.and_then(|load| load.hold_reason.clone()),
            ..Progress::default()
        })
    }
}

fn matches_any_selector(
    server: &PoolServer,
    plain_names: &BTreeSet<&str>,
    other_selectors: &BTreeSet<&str>,
) -> bool {
    let host = server.host.as_deref();
    let matches_plain_name = plain_names.contains(server.name.as_str())
        || host.is_some_and(|host| plain_names.contains(host));
    if matches_plain_name {
        return true;
    }

    other_selectors
        .iter()
        .any(|selector| server.matches_selector(selector))
}

/// Whether a selector is neither a scope nor an address.
fn is_plain_name(selector: &str) -> bool {
    !selector.contains(['/', ':', '[', ']']) && selector.parse::<IpAddr>().is_err()
}

/// A balancer's answer on an order. An unknown answer includes the balancer's name.
fn balancer_answer(
    name: &str,
    balancer: &BalancerView,
    target: &str,
    order: &Order,
) -> Option<DrainAnswer> {
    let answer = balancer.answer_for_order(target, order)?;
    match answer {
        DrainAnswer::Unknown { because } => Some(DrainAnswer::Unknown {
            because: format!("{name}: {because}"),
        }),
        answer => Some(answer),
    }
}
