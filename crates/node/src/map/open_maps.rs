//! The maps of one node, and their common thread. A map with entries stays open, so opening its
//! name again decodes nothing. An *idle* map, which has neither entries nor handles, is closed.

use std::any::{Any, TypeId};
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, RwLock};

use phalanx_proto::{Error, types::state::StateType, util::small_map::SmallMap};

use super::feed::{FeedLink, FeedThread, NextWake};
use super::{
    entries::TypedEntries,
    replica::{Replica, ReplicaHandle, check_kind},
};
use crate::driver::Driver;
use crate::util::sync::{lock, read, write};

/// The maximum number of idle maps that stay open, for an application that opens an empty map for
/// each request. Each has at least 1 kB, and costs every write a comparison.
const IDLE_MAX: usize = 16;

/// The maps by name and by the application's type.
type Replicas = SmallMap<(StateType, TypeId), OpenMap>;

struct OpenMap {
    replica: Arc<Replica>,
    /// Maps that were opened later have higher sequence numbers.
    sequence: u64,
}

#[derive(Default)]
pub(crate) struct OpenMaps {
    replicas: Arc<RwLock<Replicas>>,
    /// The link to the thread, which the first map starts.
    link: Mutex<Option<Arc<FeedLink>>>,
}

impl OpenMaps {
    pub(super) fn open<E: TypedEntries>(
        &self,
        driver: &Arc<Driver>,
        state_type: StateType,
        new_entries: impl Fn() -> E,
    ) -> Result<(ReplicaHandle, Arc<E>), Error> {
        let id = (state_type, TypeId::of::<E>());
        let new_erased_entries = || -> Arc<dyn TypedEntries> { Arc::new(new_entries()) };
        let replica = self.find_or_add(driver, id, &new_erased_entries)?;
        replica.fill(driver);

        let erased: Arc<dyn Any + Send + Sync> = replica.entries().clone();
        let entries = erased
            .downcast()
            .expect("a map is listed under the type of its entries");
        Ok((replica, entries))
    }

    /// The type of the map with this name, if that map is in use.
    pub(crate) fn type_by_name(&self, name: &str) -> Option<StateType> {
        let maps = read(&self.replicas);
        for ((state_type, _), map) in maps.iter() {
            if state_type.as_str() == name && map.replica.is_in_use() {
                return Some(state_type.clone());
            }
        }
        None
    }

    fn find_or_add(
        &self,
        driver: &Arc<Driver>,
        id: (StateType, TypeId),
        new_entries: &dyn Fn() -> Arc<dyn TypedEntries>,
    ) -> Result<ReplicaHandle, Error> {
        // A handle is made under the lock, so that its map is not closed meanwhile.
        if let Some(map) = read(&self.replicas).get(&id) {
            return Ok(ReplicaHandle::new(&map.replica));
        }

        let (state_type, _entries_type) = id.clone();
        let kind_check = driver.read_core(|core| check_kind(core, &state_type));
        if let Some(Err(error)) = kind_check {
            return Err(error);
        }

        let link = self.start_thread(driver)?;

        let mut replicas = write(&self.replicas);
        let last_sequence = replicas.values().map(|map| map.sequence).max();
        let map = replicas.entry(id).or_insert_with(|| OpenMap {
            replica: Replica::new(driver, link, state_type, new_entries()),
            sequence: last_sequence.map_or(0, |last| last + 1),
        });
        let handle = ReplicaHandle::new(&map.replica);

        // The maps' thread closes idle maps too, but a node that was never started has no such
        // thread.
        close_idle(driver, &mut replicas);
        Ok(handle)
    }

    fn start_thread(&self, driver: &Arc<Driver>) -> Result<Arc<FeedLink>, Error> {
        let mut link_slot = lock(&self.link);
        if let Some(link) = &*link_slot {
            return Ok(Arc::clone(link));
        }

        let link = Arc::new(FeedLink::new(driver));
        let feed_link = Arc::clone(&link);
        let replicas = Arc::clone(&self.replicas);
        link.spawn(
            FeedThread::Dedicated("phalanx-map"),
            Box::new(move |cx| run_maps(&feed_link, &replicas, cx)),
        )?;

        *link_slot = Some(Arc::clone(&link));
        Ok(link)
    }
}

impl Drop for OpenMaps {
    fn drop(&mut self) {
        if let Some(link) = &*lock(&self.link) {
            link.close();
        }

        let replicas = std::mem::take(&mut *write(&self.replicas));
        for map in replicas.values() {
            map.replica.entries().close();
        }
    }
}

/// Closes the idle maps, except for the newest `IDLE_MAX`.
fn close_idle(driver: &Driver, replicas: &mut Replicas) {
    let idle: BTreeSet<_> = replicas
        .values()
        .filter(|map| map.replica.is_idle())
        .map(|map| map.sequence)
        .collect();
    // Counted from the newest, this is the first idle map beyond the limit.
    let Some(&newest_to_close) = idle.iter().nth_back(IDLE_MAX) else {
        return;
    };

    replicas.retain(|_, map| {
        let should_close = map.sequence <= newest_to_close && idle.contains(&map.sequence);
        if should_close {
            map.replica.close(driver);
        }
        !should_close
    });
}

/// Runs the background work of each map in turn, until no map has work that is due.
fn run_maps(
    link: &FeedLink,
    open_maps: &RwLock<Replicas>,
    cx: &std::task::Context<'_>,
) -> NextWake {
    link.set_waker(cx);

    while !link.is_closed()
        && let Some(driver) = link.driver()
    {
        // The list is copied, so that decoders run without its lock.
        let replicas: Vec<_> = read(open_maps)
            .values()
            .map(|map| Arc::clone(&map.replica))
            .collect();

        let mut next_deadline = None;
        for replica in &replicas {
            let Some(deadline) = replica.run_once(&driver) else {
                continue;
            };
            if next_deadline.is_none_or(|earliest| deadline < earliest) {
                next_deadline = Some(deadline);
            }
        }

        let idle_count = replicas.iter().filter(|replica| replica.is_idle()).count();
        if idle_count > IDLE_MAX {
            close_idle(&driver, &mut write(open_maps));
        }

        let delay = next_deadline.map(|deadline| deadline.saturating_sub(link.now()));
        let has_due_work = delay.is_some_and(|delay| delay.is_zero());
        if !has_due_work {
            return ControlFlow::Continue(delay);
        }
    }

    ControlFlow::Break(())
}
