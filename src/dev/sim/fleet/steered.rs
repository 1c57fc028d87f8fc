//! A simulated balancer's pools and floor: the real steering, hooked to its tables as a `Fleet` hooks it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex, atomic::Ordering::SeqCst},
};

use super::{BACKENDS, tables::Tables};
use crate::lb::views::Views;
use crate::{
    lb::{
        FloorRules, MinReady, PoolMember,
        live_nodes::Moment,
        steering::{Fact, Memory, Pools, Steered, Steering, SteeringRules},
        table::{Changes, TableLogic as _},
    },
    util::sync::lock,
};

/// The pool of each backend. The last three are those that only some balancers have.
pub(super) const POOLS: [&str; BACKENDS.len()] = ["web", "web", "web", "api", "api", "web", "web", "api"];
pub(super) const FLOOR: MinReady = MinReady::percent(50);

pub(super) struct SimSteering {
    /// The steering, and the time for the hooks.
    shared: Arc<Mutex<(Steering, Moment)>>,
    views: Arc<Views<Steered>>,
}

impl SimSteering {
    pub(super) fn new(tables: &Tables, floor: MinReady, memory: Option<Memory>, now: Moment) -> Self {
        let floors = FloorRules { health: floor, orders: floor, pools: BTreeMap::new() };
        let mut steering = Steering::new(SteeringRules { floors, ..SteeringRules::default() });
        let (views, locals, judge, due) =
            (steering.views(), tables.drains.locals(), tables.health.judge(), Arc::clone(&tables.due));
        locals.decides_first.store(steering.may_deviate(), SeqCst);
        views.follow(move |name, steered| {
            locals.set_hold(name, steered.and_then(|steered| steered.drain_hold.clone()));
            if judge.check_here(name, steered.is_some_and(|steered| steered.is_checked_here)) {
                lock(&due).push(Arc::clone(name));
            }
        });
        if let Some(memory) = memory {
            steering.restore(memory, now, &mut Changes::new(false));
        }
        let shared = Arc::new(Mutex::new((steering, now)));
        let learner = || {
            let shared = Arc::clone(&shared);
            move |name: &Arc<str>, fact| {
                let (steering, now) = &mut *lock(&shared);
                steering.learn(name, fact, *now, &mut Changes::new(false));
            }
        };
        let (learn, me) = (learner(), tables.live.me.clone());
        tables.health.views().follow(move |name, view| learn(name, Fact::of_health(view, &me)));
        let (learn, me) = (learner(), tables.live.me.clone());
        tables.circuits.views().follow(move |name, view| learn(name, Fact::of_circuit(view, &me)));
        let learn = learner();
        tables.drains.views().follow(move |name, view| learn(name, Fact::of_drain(view)));
        Self { shared, views }
    }

    pub(super) fn configure(&self, list: &BTreeSet<usize>, member: PoolMember) {
        let mut pools = Pools::new();
        for backend in list {
            pools.entry(POOLS[*backend].into()).or_default().insert(BACKENDS[*backend].into(), member);
        }
        let (steering, now) = &mut *lock(&self.shared);
        steering.configure("proxy", pools, *now, &mut Changes::new(false));
    }

    pub(super) fn advance(&self, is_synced: bool, now: Moment) {
        let (steering, time) = &mut *lock(&self.shared);
        *time = now;
        if is_synced {
            steering.on_synced(now, &mut Changes::new(false));
        }
        if steering.next_timeout().is_some_and(|next| next <= now) {
            steering.handle_timeout(now, &mut Changes::new(false));
        }
    }

    pub(super) fn memory(&self) -> Option<Memory> {
        lock(&self.shared).0.memory()
    }

    pub(super) fn is_drained(&self, backend: usize) -> bool {
        self.is(backend, |steered| steered.is_drained)
    }

    pub(super) fn is_failing(&self, backend: usize) -> bool {
        self.is(backend, |steered| steered.is_down || steered.is_broken)
    }

    pub(super) fn holds_drain(&self, backend: usize) -> bool {
        self.is(backend, |steered| steered.drain_hold.is_some())
    }

    fn is(&self, backend: usize, test: impl FnOnce(&Steered) -> bool) -> bool {
        self.views.look(BACKENDS[backend], |steered| steered.is_some_and(test))
    }
}
