//! Counts the requests and connections that this node's program and external balancers have open, for drain progress.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, RwLock};

use super::evidence::{BalancerCondition, BalancerStatus, BalancerView, Carried, DrainAnswer, PoolServer};
use crate::lb::{failures::Failures, views::Views};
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

/// The program's open requests and recent failures for a target.
pub(in crate::lb) struct Count {
    pub(in crate::lb) target: Arc<str>,
    pub(in crate::lb) open: AtomicU64,
    pub(in crate::lb) failures: Failures,
}

impl Count {
    fn new(target: Arc<str>) -> Self {
        Self { target, open: AtomicU64::new(0), failures: Failures::default() }
    }
}

/// The load of this node's program and balancers.
#[derive(Default)]
pub(crate) struct Locals {
    program: Views<Count>,
    /// The program goes by a [`Fleet`](crate::lb::Fleet), which counts for it.
    is_fleet: AtomicBool,
    /// The node tells the others whether its load outlasts it. An onlooker need not.
    is_announced: AtomicBool,
    /// The program has asked whether a target takes requests.
    has_asked: AtomicBool,
    /// The program has counted a request.
    has_counted: AtomicBool,
    balancers: RwLock<BTreeMap<String, BalancerView>>,
    /// This node may decline a drain, so it must decide on an order before it reports progress.
    pub(crate) may_hold: AtomicBool,
    /// The drains that this node does not obey, each with the reason.
    holds: Views<String>,
}

impl Locals {
    pub(in crate::lb) fn set_fleet(&self, is_announced: bool) {
        self.is_fleet.store(true, SeqCst);
        self.is_announced.store(is_announced, SeqCst);
    }

    /// Whether a balancer of this node would go on serving after the node has left; `None` if the node does not say.
    pub(super) fn outlasts_node(&self) -> Option<bool> {
        let runs = |balancer: &BalancerView| balancer.status().condition != BalancerCondition::Stopped;
        self.is_announced.load(SeqCst).then(|| read(&self.balancers).values().any(runs))
    }

    pub(crate) fn set_hold(&self, target: &Arc<str>, why: Option<String>) {
        self.holds.set(target, why.map(Arc::new).as_ref());
    }

    pub(super) fn hold(&self, target: &str) -> Option<String> {
        self.holds.get(target).map(Arc::unwrap_or_clone)
    }

    /// Runs on the request path, so only the first call writes.
    pub(in crate::lb) fn note_asked(&self) {
        if !self.has_asked.load(Relaxed) {
            self.has_asked.store(true, SeqCst);
        }
    }

    /// The program's counter for a target, and whether this is the first call for any target.
    pub(in crate::lb) fn count(&self, target: &str) -> (Arc<Count>, bool) {
        let is_first = !self.has_counted.load(Relaxed) && !self.has_counted.swap(true, SeqCst);
        (self.program.get_or(target, Count::new), is_first)
    }

    /// Registers a balancer and returns its name, numbered if the name was taken.
    pub(crate) fn add(&self, name: &str) -> String {
        let mut balancers = write(&self.balancers);
        let numbered = (2_u64..).map(|number| format!("{name}-{number}"));
        let mut names = std::iter::once(name.to_owned()).chain(numbered);
        let name = names.find(|name| name != PROGRAM && !balancers.contains_key(name));
        let name = name.expect("there are more numbers than balancers");
        balancers.insert(name.clone(), BalancerView { is_silent: true, ..BalancerView::default() });
        name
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
        balancers.get_mut(name).filter(|old| **old != view).map(|old| *old = view).is_some()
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
        (balancer.is_silent, balancer.fault) = (true, Some(fault));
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
        if self.has_counted.load(SeqCst) {
            let carried = |count: &Count| Carried { open: count.open.load(SeqCst), obeys: true };
            let counts = self.program.all().into_iter();
            let carried = counts.map(|(target, count)| (target, carried(&count))).collect();
            all.insert(PROGRAM.into(), BalancerView { carried, ..BalancerView::default() });
        }
        all
    }

    /// Summarises each external balancer without copying its report.
    pub(in crate::lb) fn each<R>(&self, look: impl Fn(&BalancerView) -> R) -> BTreeMap<String, R> {
        read(&self.balancers).iter().map(|(name, view)| (name.clone(), look(view))).collect()
    }

    /// The servers that these words mean, with all others of the same names.
    pub(in crate::lb) fn servers(&self, words: &[String]) -> BTreeSet<PoolServer> {
        let balancers = read(&self.balancers);
        let all = || balancers.values().flat_map(|balancer| &balancer.servers);
        // Most words are names, and need not be parsed for each server.
        let is_name = |word: &&str| !word.contains(['/', ':', '[', ']']) && word.parse::<IpAddr>().is_err();
        let (plain, others): (BTreeSet<_>, _) = words.iter().map(String::as_str).partition(is_name);
        let meant = all().filter(|server| {
            plain.contains(server.name.as_str())
                || server.host.as_deref().is_some_and(|host| plain.contains(host))
                || others.iter().any(|word| server.is_meant_by(word))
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

    pub(super) fn stand(&self, target: &str) -> LocalLoad {
        let program = self.program.look(target, |count| count.map(|count| count.open.load(SeqCst)));
        let balancers = read(&self.balancers);
        let of_program = program.map(|count| {
            if count == 0 { DrainAnswer::Drained } else { DrainAnswer::Open { count, why: None } }
        });
        let answers = balancers.iter().filter_map(|(name, balancer)| match balancer.answer(target)? {
            DrainAnswer::Unknown { because } => {
                Some(DrainAnswer::Unknown { because: format!("{name}: {because}") })
            }
            answer => Some(answer),
        });
        if let Some(answer) = answers.chain(of_program).reduce(DrainAnswer::and) {
            let counts = balancers.values().filter_map(|balancer| Some(balancer.carried.get(target)?.open));
            return LocalLoad::Has { open: counts.chain(program).sum(), answer };
        }
        if !balancers.is_empty() {
            return LocalLoad::HasNot;
        }
        let (has_counted, has_asked) = (self.has_counted.load(SeqCst), self.has_asked.load(SeqCst));
        // A program that sends requests without counting them reports completion itself.
        if self.is_fleet.load(SeqCst) && (has_counted || !has_asked) {
            LocalLoad::Has { open: 0, answer: DrainAnswer::Drained }
        } else {
            LocalLoad::Unknown
        }
    }
}
