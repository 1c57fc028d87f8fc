//! Sums up the requests and connections that this node's program and external balancers have open,
//! for drain progress.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use super::evidence::{BalancerCondition, BalancerView, DrainAnswer, PoolServer};
use super::{Order, ProgramLoad, Progress};

/// The name under which the embedding program is listed among the balancers.
pub(in crate::lb) const PROGRAM: &str = "program";

/// The reports of this node's balancers, and the other local facts on which its progress depends.
#[derive(Default)]
pub(crate) struct Locals {
    /// The fleet is attached, and knows whether a replaced process lives. Before, it confirms no
    /// drain.
    pub(crate) is_fleet: bool,
    /// The node tells the others whether its load outlasts it. An onlooker need not.
    pub(in crate::lb) is_announced: bool,
    /// The program had requests open when the node last left.
    pub(in crate::lb) left_with_requests: bool,
    /// Shared, so that a reader copies a large report outside the fleet's lock.
    pub(crate) balancers: BTreeMap<String, Arc<BalancerView>>,
    /// The ids of the orders that are on this node's disk, or the reason why none gets there.
    /// `None` if the node keeps no records there.
    pub(in crate::lb) saved: Option<Result<BTreeSet<String>, String>>,
}

impl Locals {
    /// The node's report on itself: whether a balancer or the program would go on serving after it
    /// has left.
    pub(super) fn of_node(&self, program: &ProgramLoad) -> Progress {
        let mut conditions = self
            .balancers
            .values()
            .map(|balancer| balancer.status().condition);
        let outlasts =
            self.left_with_requests || conditions.any(|it| it != BalancerCondition::Stopped);
        Progress {
            outlasts,
            apart: !outlasts,
            pools: self.only_pools(program),
            ..Progress::default()
        }
    }

    /// The only pools to which the node's balancers send requests, if they take all their backends
    /// from the shared list.
    ///
    /// A balancer's own configuration may have any backend, in a section that no other node knows.
    fn only_pools(&self, program: &ProgramLoad) -> Option<BTreeSet<String>> {
        if self.balancers.is_empty() || program.is_counting() {
            return None;
        }
        let mut pools = BTreeSet::new();
        for balancer in self.balancers.values() {
            if !balancer.follows_only_list {
                return None;
            }
            pools.extend(balancer.pools.clone()?);
        }
        Some(pools)
    }

    /// Registers a balancer and returns its name, numbered if the name was taken.
    pub(crate) fn add(&mut self, name: &str) -> String {
        let mut unique_name = name.to_owned();
        let mut number = 1_u64;
        while unique_name == PROGRAM || self.balancers.contains_key(&unique_name) {
            number += 1;
            unique_name = format!("{name}-{number}");
        }
        self.balancers.insert(
            unique_name.clone(),
            Arc::new(BalancerView {
                is_silent: true,
                ..BalancerView::default()
            }),
        );
        unique_name
    }

    /// The servers that these selectors mean, with all others of the same names.
    pub(in crate::lb) fn servers(&self, selectors: &[String]) -> BTreeSet<PoolServer> {
        let all = || {
            self.balancers
                .values()
                .flat_map(|balancer| &balancer.servers)
        };
        // Most selectors are names, and need not be parsed for each server.
        let is_name = |selector: &&str| {
            !selector.contains(['/', ':', '[', ']']) && selector.parse::<IpAddr>().is_err()
        };
        let (plain, others): (BTreeSet<_>, _) =
            selectors.iter().map(String::as_str).partition(is_name);
        let meant = all().filter(|server| {
            plain.contains(server.name.as_str())
                || server
                    .host
                    .as_deref()
                    .is_some_and(|host| plain.contains(host))
                || others.iter().any(|selector| server.is_meant_by(selector))
        });
        let names: BTreeSet<_> = meant.map(|server| &server.name).collect();
        all()
            .filter(|server| names.contains(&server.name))
            .cloned()
            .collect()
    }

    pub(in crate::lb) fn has(&self, target: &str) -> bool {
        self.balancers
            .values()
            .any(|balancer| balancer.carried.contains_key(target))
    }

    /// The first note on a target in one of the maps of the balancers' reports, with the balancer's
    /// name.
    fn note_on(
        &self,
        target: &str,
        remarks: fn(&BalancerView) -> &BTreeMap<String, String>,
    ) -> Option<String> {
        self.balancers
            .iter()
            .find_map(|(name, view)| Some(format!("{name}: {}", remarks(view).get(target)?)))
    }

    /// The answer on an order by the disk alone. After a power cut, an order that is not there
    /// would be gone.
    pub(super) fn answer_of_disk(&self, order: &str) -> DrainAnswer {
        match &self.saved {
            Some(Ok(saved)) if !saved.contains(order) => DrainAnswer::Open {
                count: 0,
                why: None,
            },
            Some(Err(reason)) => DrainAnswer::Unknown {
                because: reason.clone(),
            },
            _ => DrainAnswer::Drained,
        }
    }

    /// The progress with an order by the local load; `None` if the program reports that itself.
    pub(super) fn progress(
        &self,
        target: &str,
        order: &Order,
        program: &ProgramLoad,
    ) -> Option<Progress> {
        let requests = program.counted(target);
        let of_program = requests.map(|count| {
            if count == 0 {
                DrainAnswer::Drained
            } else {
                DrainAnswer::Open { count, why: None }
            }
        });
        let answers = self.balancers.iter().filter_map(|(name, balancer)| {
            match balancer.answer_on(target, order)? {
                DrainAnswer::Unknown { because } => Some(DrainAnswer::Unknown {
                    because: format!("{name}: {because}"),
                }),
                answer => Some(answer),
            }
        });
        let answer = match answers.chain(of_program).reduce(DrainAnswer::and) {
            Some(answer) => answer.and(self.answer_of_disk(&order.id)),
            None if !self.balancers.is_empty() => {
                return Some(Progress {
                    apart: true,
                    ..Progress::default()
                });
            }
            None if self.is_fleet && program.open_at(target).is_some() => DrainAnswer::Drained,
            None => return None,
        };
        let counts = self
            .balancers
            .values()
            .filter_map(|balancer| Some(balancer.carried.get(target)?.open));
        Some(Progress {
            open: counts.chain(requests).sum(),
            done: answer == DrainAnswer::Drained,
            unknown: if let DrainAnswer::Unknown { because } = answer {
                Some(because)
            } else {
                None
            },
            old_worker: self.note_on(target, |view| &view.old_workers),
            caveat: self.note_on(target, |view| &view.caveats),
            counts_requests: requests.is_some(),
            ..Progress::default()
        })
    }
}
