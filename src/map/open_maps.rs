//! The maps of one node, and their common thread. A map stays open, so opening its name again
//! decodes nothing.

use std::any::{Any, TypeId};
use std::ops::ControlFlow;
use std::sync::{Arc, Mutex, RwLock};

use super::link::{FeedLink, FeedThread, NextTurn};
use super::{
    entries::TypedEntries,
    replica::{Replica, check_kind},
};
use crate::driver::Driver;
use crate::util::sync::{lock, read, write};
use crate::{Error, StateType, util::small_map::SmallMap};

/// The maps by name and by the program's type.
type Replicas = RwLock<SmallMap<(StateType, TypeId), Arc<Replica>>>;

#[derive(Default)]
pub(crate) struct OpenMaps {
    replicas: Arc<Replicas>,
    /// The link to the thread, which the first map starts.
    link: Mutex<Option<Arc<FeedLink>>>,
}

impl OpenMaps {
    pub(super) fn open<E: TypedEntries>(
        &self,
        driver: &Arc<Driver>,
        of: StateType,
        empty: impl Fn() -> E,
    ) -> Result<(Arc<Replica>, Arc<E>), Error> {
        let replica = self.find_or_add(driver, (of, TypeId::of::<E>()), &|| Arc::new(empty()))?;
        replica.fill(driver);
        let entries: Arc<dyn Any + Send + Sync> = replica.entries().clone();
        Ok((
            replica,
            entries
                .downcast()
                .expect("a map is listed under the type of its entries"),
        ))
    }

    /// The type of the map with this name, if that is in use.
    pub(crate) fn named(&self, name: &str) -> Option<StateType> {
        let maps = read(&self.replicas);
        let found = maps
            .iter()
            .find(|((of, _), map)| of.as_str() == name && map.is_in_use());
        found.map(|((of, _), _)| of.clone())
    }

    fn find_or_add(
        &self,
        driver: &Arc<Driver>,
        id: (StateType, TypeId),
        empty: &dyn Fn() -> Arc<dyn TypedEntries>,
    ) -> Result<Arc<Replica>, Error> {
        if let Some(open) = read(&self.replicas).get(&id) {
            return Ok(Arc::clone(open));
        }
        let of = id.0.clone();
        driver.read_core(|core| check_kind(core, &of)).transpose()?;
        let link = self.start_thread(driver)?;
        let mut replicas = write(&self.replicas);
        Ok(Arc::clone(replicas.entry(id).or_insert_with(|| {
            Replica::new(driver, link, of, empty())
        })))
    }

    fn start_thread(&self, driver: &Arc<Driver>) -> Result<Arc<FeedLink>, Error> {
        let mut started = lock(&self.link);
        if let Some(link) = &*started {
            return Ok(Arc::clone(link));
        }
        let link = Arc::new(FeedLink::new(driver));
        let own = Arc::clone(&link);
        let replicas = Arc::clone(&self.replicas);
        link.spawn(
            FeedThread::Own("phalanx-map"),
            Box::new(move |cx| work(&own, &replicas, cx)),
        )?;
        Ok(Arc::clone(started.insert(link)))
    }
}

impl Drop for OpenMaps {
    fn drop(&mut self) {
        if let Some(link) = &*lock(&self.link) {
            link.close();
        }
        let replicas = std::mem::take(&mut *write(&self.replicas));
        for replica in replicas.values() {
            replica.entries().close();
        }
    }
}

/// Serves the maps in turn, until none has work.
fn work(link: &FeedLink, replicas: &Replicas, cx: &std::task::Context<'_>) -> NextTurn {
    link.set_waker(cx);
    while !link.is_closed()
        && let Some(driver) = link.driver()
    {
        // A decoder runs without this lock.
        let replicas: Vec<_> = read(replicas).values().cloned().collect();
        let due = replicas
            .iter()
            .filter_map(|replica| replica.work(&driver))
            .min();
        let rest = due.map(|due| due.saturating_sub(link.now()));
        if rest.is_none_or(|rest| !rest.is_zero()) {
            return ControlFlow::Continue(rest);
        }
    }
    ControlFlow::Break(())
}
