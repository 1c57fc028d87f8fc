//! Sums up the requests and connections that this node's program and external balancers have open, for drain progress.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, RwLock};

use super::Order;
use super::evidence::{BalancerCondition, BalancerStatus, BalancerView, Carried, DrainAnswer, PoolServer};
use super::program::ProgramLoad;
use crate::lb::views::Views;
use crate::util::cold::CollectMap as _;
use crate::util::sync::{read, write};

/// The name under which the embedding program is listed among the balancers.
pub(in crate::lb) const PROGRAM: &str = "program";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum LocalLoad {
    /// Requests are not counted at this node.
    Unknown,
    HasNot,
    Has {
        open: u64,
        answer: DrainAnswer,
    },
}

/// The load of this node's program and balancers.
#[derive(Default)]
pub(crate) struct Locals {
    pub(in crate::lb) program: ProgramLoad,
    /// The program goes by a [`Fleet`](crate::lb::Fleet), which counts for it.
    is_fleet: AtomicBool,
    /// The node tells the others whether its load outlasts it. An onlooker need not.
    is_announced: AtomicBool,
    /// The program had requests open when the node last left.
    left_with_requests: AtomicBool,
    balancers: RwLock<BTreeMap<String, BalancerView>>,
    /// This node must decide on an order before it reports progress: it may decline a drain, or its program may be
    /// beginning a request.
    pub(crate) decides_first: AtomicBool,
    /// The drains that this node does not obey, each with the reason.
    holds: Views<String>,
    /// The ids of the orders that are on this node's disk, or the reason why none gets there. `None` if the node keeps no
    /// records there.
    saved: RwLock<Option<Result<BTreeSet<String>, String>>>,
}

impl Locals {
    pub(in crate::lb) fn set_fleet(&self, is_announced: bool) {
        self.is_fleet.store(true, SeqCst);
        self.is_announced.store(is_announced, SeqCst);
    }

    pub(in crate::lb) fn note_leave(&self) {
        self.left_with_requests.store(self.program.all().values().any(|open| *open > 0), SeqCst);
    }

    /// Whether a balancer or the program would go on serving after the node has left; `None` if the node does not say.
    pub(super) fn outlasts_node(&self) -> Option<bool> {
        let runs = |balancer: &BalancerView| balancer.status().condition != BalancerCondition::Stopped;
        let outlasts = self.left_with_requests.load(SeqCst) || read(&self.balancers).values().any(runs);
        self.is_announced.load(SeqCst).then_some(outlasts)
    }

    /// The only pools to which the node's balancers send requests, if they take all their backends from the shared list.
    ///
    /// A balancer's own configuration may have any backend, in a section that no other node knows.
    pub(super) fn only_pools(&self) -> Option<BTreeSet<String>> {
        let balancers = read(&self.balancers);
        if balancers.is_empty() || self.program.is_counting() {
            return None;
        }
        let mut pools = BTreeSet::new();
        for balancer in balancers.values() {
            if !balancer.follows_only_list {
                return None;
            }
            pools.extend(balancer.pools.clone()?);
        }
        Some(pools)
    }

    pub(crate) fn set_hold(&self, target: &Arc<str>, why: Option<String>) {
        self.holds.set(target, why.map(Arc::new).as_ref());
    }

    pub(super) fn hold(&self, target: &str) -> Option<String> {
        self.holds.get(target).map(Arc::unwrap_or_clone)
    }

    /// Registers a balancer and returns its name, numbered if the name was taken.
    pub(crate) fn add(&self, name: &str) -> String {
        let mut balancers = write(&self.balancers);
        let mut unique = name.to_owned();
        let mut number = 1_u64;
        while unique == PROGRAM || balancers.contains_key(&unique) {
            number += 1;
            unique = format!("{name}-{number}");
        }
        balancers.insert(unique.clone(), BalancerView { is_silent: true, ..BalancerView::default() });
        unique
    }

    /// Returns whether the update changed anything.
    pub(crate) fn update(&self, name: &str, update: impl FnOnce(&mut BalancerView)) -> bool {
        let mut balancers = write(&self.balancers);
        let Some(balancer) = balancers.get_mut(name) else { return false };
        let before = balancer.clone();
        update(balancer);
        *balancer != before
    }

    /// Replaces a balancer's report. Returns whether that changed anything.
    pub(in crate::lb) fn replace(&self, name: &str, view: BalancerView) -> bool {
        let mut balancers = write(&self.balancers);
        let Some(balancer) = balancers.get_mut(name) else { return false };
        if *balancer == view {
            return false;
        }
        *balancer = view;
        true
    }

    pub(in crate::lb) fn amend(&self, name: &str, part: BalancerView) {
        if let Some(balancer) = write(&self.balancers).get_mut(name) {
            balancer.amend(part);
        }
    }

    /// Marks a balancer as silent. Returns whether that changed anything.
    pub(in crate::lb) fn silence(&self, name: &str, fault: BalancerStatus) -> bool {
        let mut balancers = write(&self.balancers);
        let Some(balancer) = balancers.get_mut(name) else { return false };
        let is_news = !balancer.is_silent || balancer.fault.as_ref() != Some(&fault);
        balancer.is_silent = true;
        balancer.fault = Some(fault);
        is_news
    }

    pub(in crate::lb) fn answer(&self, name: &str, target: &str) -> Option<DrainAnswer> {
        read(&self.balancers).get(name)?.answer(target)
    }

    pub(in crate::lb) fn remove(&self, name: &str) {
        write(&self.balancers).remove(name);
    }

    /// The load of each balancer, including the program.
    pub(in crate::lb) fn all(&self) -> BTreeMap<String, BalancerView> {
        let mut all = read(&self.balancers).clone();
        if self.program.is_counting() {
            let counts = self.program.all().into_iter();
            let carried = counts.map(|(target, open)| (target, Carried { open, obeys: true })).collect_map();
            all.insert(PROGRAM.into(), BalancerView { carried, ..BalancerView::default() });
        }
        all
    }

    /// Summarises each external balancer without copying its report.
    pub(in crate::lb) fn each<R>(&self, look: impl Fn(&BalancerView) -> R) -> BTreeMap<String, R> {
        read(&self.balancers).iter().map(|(name, view)| (name.clone(), look(view))).collect()
    }

    /// The servers that these selectors mean, with all others of the same names.
    pub(in crate::lb) fn servers(&self, selectors: &[String]) -> BTreeSet<PoolServer> {
        let balancers = read(&self.balancers);
        let all = || balancers.values().flat_map(|balancer| &balancer.servers);
        // Most selectors are names, and need not be parsed for each server.
        let is_name =
            |selector: &&str| !selector.contains(['/', ':', '[', ']']) && selector.parse::<IpAddr>().is_err();
        let (plain, others): (BTreeSet<_>, _) = selectors.iter().map(String::as_str).partition(is_name);
        let meant = all().filter(|server| {
            plain.contains(server.name.as_str())
                || server.host.as_deref().is_some_and(|host| plain.contains(host))
                || others.iter().any(|selector| server.is_meant_by(selector))
        });
        let names: BTreeSet<_> = meant.map(|server| &server.name).collect();
        all().filter(|server| names.contains(&server.name)).cloned().collect()
    }

    pub(in crate::lb) fn has(&self, target: &str) -> bool {
        read(&self.balancers).values().any(|balancer| balancer.carried.contains_key(target))
    }

    pub(in crate::lb) fn targets(&self) -> BTreeSet<String> {
        let mut targets: BTreeSet<_> = self.program.all().into_keys().collect();
        targets.extend(read(&self.balancers).values().flat_map(|balancer| balancer.carried.keys().cloned()));
        targets
    }

    /// The first note on a target in one of the maps of the balancers' reports, with the balancer's name.
    pub(super) fn note_on(
        &self,
        target: &str,
        notes: fn(&BalancerView) -> &BTreeMap<String, String>,
    ) -> Option<String> {
        let balancers = read(&self.balancers);
        balancers.iter().find_map(|(name, view)| Some(format!("{name}: {}", notes(view).get(target)?)))
    }

    #[cfg(all(feature = "control", unix))]
    pub(in crate::lb) fn set_saved(&self, saved: Option<Result<BTreeSet<String>, String>>) {
        *write(&self.saved) = saved;
    }

    /// The answer on an order by the disk alone. After a power cut, an order that is not there would be gone.
    pub(super) fn answer_of_disk(&self, order: &str) -> DrainAnswer {
        match &*read(&self.saved) {
            Some(Ok(saved)) if !saved.contains(order) => DrainAnswer::Open { count: 0, why: None },
            Some(Err(fault)) => DrainAnswer::Unknown { because: fault.clone() },
            _ => DrainAnswer::Drained,
        }
    }

    /// The load on a target, as far as it bears on this order.
    pub(super) fn stand(&self, target: &str, order: &Order) -> LocalLoad {
        let program = self.program.counted(target);
        let balancers = read(&self.balancers);
        let of_program = program.map(|count| {
            if count == 0 { DrainAnswer::Drained } else { DrainAnswer::Open { count, why: None } }
        });
        let answers =
            balancers.iter().filter_map(|(name, balancer)| match balancer.answer_on(target, order)? {
                DrainAnswer::Unknown { because } => {
                    Some(DrainAnswer::Unknown { because: format!("{name}: {because}") })
                }
                answer => Some(answer),
            });
        if let Some(answer) = answers.chain(of_program).reduce(DrainAnswer::and) {
            let counts = balancers.values().filter_map(|balancer| Some(balancer.carried.get(target)?.open));
            let answer = answer.and(self.answer_of_disk(&order.id));
            return LocalLoad::Has { open: counts.chain(program).sum(), answer };
        }
        if !balancers.is_empty() {
            return LocalLoad::HasNot;
        }
        // A program that sends requests without counting them reports completion itself.
        if self.is_fleet.load(SeqCst) && self.program.open_at(target).is_some() {
            LocalLoad::Has { open: 0, answer: DrainAnswer::Drained }
        } else {
            LocalLoad::Unknown
        }
    }
}
