//! The variable `backends`: a list of the backends that have an address, which can also look up any
//! backend by its name.
//!
//! A *row* describes a backend in one of its pools. A *dry run* renders the template for a
//! placeholder backend when it is compiled, to learn which names and pools it uses. A *mark* is a
//! character that replaces a byte of a value until `percent_encoding` encodes it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

use minijinja::{
    State, Value,
    value::{DynObject, Enumerator, Object, ObjectRepr},
};

use super::{
    backend_value::{BackendItem, PLACEHOLDER_NAME, RowTable, TemplateRow},
    percent_encoding::undo_marks,
    pools::PoolBackends,
};
use crate::agent::sync::lock;

#[derive(Debug)]
pub(super) struct TemplateBackends {
    pub(super) table: Arc<RowTable>,
    /// The backends that have an address. A server line without one would be invalid.
    list: Arc<PoolBackends>,
    by_name: BTreeMap<String, Value>,
    lookups: Mutex<RecordedLookups>,
}

/// The backends that a template has looked up unsuccessfully, and the pools that it has selected.
#[derive(Debug, Default)]
pub(super) struct RecordedLookups {
    pub(super) names: BTreeSet<String>,
    pub(super) pools: BTreeSet<String>,
}

impl RecordedLookups {
    /// Records the name of a pool. A value that is not a string is ignored.
    fn add_pool(&mut self, pool: &Value) {
        if let Some(name) = pool.as_str() {
            self.pools.insert(undo_marks(name).into_owned());
        }
    }
}

impl TemplateBackends {
    pub(super) fn new(rows: Vec<TemplateRow>, optional_fields: BTreeSet<String>) -> Self {
        let row_count = rows.len();
        let table = Arc::new(RowTable::new(rows, optional_fields));

        let mut with_address = Vec::new();
        let mut by_name = BTreeMap::new();
        let mut start = 0;
        for backend_rows in table.rows[..row_count].chunk_by(is_same_backend) {
            let end = start + backend_rows.len();
            let item = Value::from_object(BackendItem::new(&table, start..end));
            start = end;

            let first_row = &backend_rows[0];
            if first_row.address.is_some() {
                with_address.push(item.clone());
            }
            by_name.entry(first_row.name.clone()).or_insert(item);
        }

        Self {
            table,
            list: Arc::new(PoolBackends::new(with_address)),
            by_name,
            lookups: Mutex::default(),
        }
    }

    /// The list within `backends`, or any other value as it is. `pools` recognises only that list,
    /// which has no lookup by name.
    pub(super) fn unwrap_list(value: &Value) -> Value {
        match value.downcast_object_ref::<Self>() {
            Some(backends) => Value::from_dyn_object(Arc::clone(&backends.list)),
            None => value.clone(),
        }
    }

    /// The number of rows, without the last one, which represents an unknown backend.
    pub(super) fn row_count(&self) -> usize {
        self.table.rows.len() - 1
    }

    /// Whether the list has a backend with this name. A backend without an address is not in it.
    pub(super) fn is_listed(&self, name: &str) -> bool {
        self.by_name
            .get(name)
            .and_then(BackendItem::from_value)
            .is_some_and(BackendItem::has_address)
    }

    /// Records a name, or a list of names, that the rendering compares pools with.
    pub(super) fn record_pools(state: &State<'_, '_>, pools: &Value) {
        let variable = state.lookup("backends");
        let Some(backends) = variable.and_then(|value| value.downcast_object::<Self>()) else {
            return;
        };

        let list_items = pools.as_object().and_then(DynObject::try_iter);

        let mut lookups = lock(&backends.lookups);
        if let Some(items) = list_items {
            for item in items {
                lookups.add_pool(&item);
            }
        } else {
            lookups.add_pool(pools);
        }
    }

    /// Removes and returns the names that a dry run has looked up, without those that it derived
    /// from the placeholder backend.
    pub(super) fn take_lookups(&self) -> RecordedLookups {
        let mut lookups = std::mem::take(&mut *lock(&self.lookups));
        for names in [&mut lookups.names, &mut lookups.pools] {
            names.retain(|name| !name.is_empty() && !name.contains(PLACEHOLDER_NAME));
        }

        lookups
    }

    /// The backend with this name. An unknown name gets the default row, and is recorded so that a
    /// dry run learns of it.
    fn look_up(&self, name: &str) -> Value {
        if let Some(item) = self.by_name.get(name) {
            return item.clone();
        }

        lock(&self.lookups).names.insert(name.into());

        let unknown_row = self.row_count()..self.table.rows.len();
        Value::from_object(BackendItem::new(&self.table, unknown_row))
    }
}

/// Whether `next` describes the backend of `row` in another of its pools.
fn is_same_backend(row: &TemplateRow, next: &TemplateRow) -> bool {
    row.name == next.name && row.other_pools.contains(&next.pool)
}

impl Object for TemplateBackends {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        ObjectRepr::Seq
    }

    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        if let Some(name) = key.as_str() {
            return Some(self.look_up(&undo_marks(name)));
        }

        let index = key.as_usize()?;
        self.list.backends().get(index).cloned()
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        Enumerator::Seq(self.list.backends().len())
    }
}
