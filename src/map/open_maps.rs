//! The maps of one node, so that opening a name again costs no second copy.

use std::any::{Any, TypeId};
use std::sync::{Arc, RwLock, Weak};

use super::{entries::TypedEntries, replica::Replica};
use crate::driver::Driver;
use crate::util::sync::{read, write};
use crate::{Error, StateType, util::small_map::SmallMap};

/// The maps by name and by the program's type.
#[derive(Default)]
pub(crate) struct OpenMaps(RwLock<SmallMap<(StateType, TypeId), OpenMap>>);

struct OpenMap {
    replica: Weak<Replica>,
    /// Keeps a map open without handles if its entries depend on it: it renews them, or has their only copy.
    _kept: Option<Arc<Replica>>,
}

impl OpenMaps {
    pub(super) fn open<E: TypedEntries>(
        &self,
        driver: &Arc<Driver>,
        of: StateType,
        empty: fn() -> E,
    ) -> Result<(Arc<Replica>, Arc<E>), Error> {
        let replica = self.find_or_add(driver, (of, TypeId::of::<E>()), &|| Arc::new(empty()))?;
        let entries: Arc<dyn Any + Send + Sync> = replica.entries();
        Ok((replica, entries.downcast().expect("a map is listed under the type of its entries")))
    }

    /// The type of the open map that has this name.
    pub(crate) fn named(&self, name: &str) -> Option<StateType> {
        let maps = read(&self.0);
        let found = maps.iter().find(|((of, _), map)| of.as_str() == name && map.is_open());
        found.map(|((of, _), _)| of.clone())
    }

    fn find_or_add(
        &self,
        driver: &Arc<Driver>,
        id: (StateType, TypeId),
        empty: &dyn Fn() -> Arc<dyn TypedEntries>,
    ) -> Result<Arc<Replica>, Error> {
        if let Some(open) = read(&self.0).get(&id).and_then(|map| map.replica.upgrade()) {
            return Ok(open);
        }
        let new = Replica::open(driver, id.0.clone(), empty())?; // unlocked: it runs the program's decoder
        let is_kept = id.0.is_per_node() || !driver.is_enabled();
        let mut maps = write(&self.0);
        if let Some(quicker) = maps.get(&id).and_then(|map| map.replica.upgrade()) {
            return Ok(quicker);
        }
        maps.retain(|_, map| map.is_open());
        maps.insert(id, OpenMap { replica: Arc::downgrade(&new), _kept: is_kept.then(|| Arc::clone(&new)) });
        Ok(new)
    }
}

impl OpenMap {
    fn is_open(&self) -> bool {
        self.replica.strong_count() > 0
    }
}

impl Drop for OpenMaps {
    fn drop(&mut self) {
        for replica in read(&self.0).values().filter_map(|map| map.replica.upgrade()) {
            replica.close();
        }
    }
}
