//! The variable `backends`: a list of those with an address, which also finds any backend by its
//! name.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

use minijinja::{
    State, Value,
    value::{Enumerator, Object, ObjectRepr},
};

use super::{
    backend_value::{BackendItem, RowTable, SAMPLE, TemplateRow},
    percent_encoding::plain,
    pools::PoolBackends,
};
use crate::agent::sync::lock;

#[derive(Debug)]
pub(super) struct TemplateBackends {
    pub(super) table: Arc<RowTable>,
    /// Only those with an address, since a server line without one would be invalid.
    list: Arc<PoolBackends>,
    by_name: BTreeMap<String, Value>,
    asked: Mutex<Asked>,
}

/// The backends that a template has asked for in vain, and the pools that it has selected.
#[derive(Debug, Default)]
pub(super) struct Asked {
    pub(super) names: BTreeSet<String>,
    pub(super) pools: BTreeSet<String>,
}

impl TemplateBackends {
    pub(super) fn new(rows: Vec<TemplateRow>, optional_fields: BTreeSet<String>) -> Self {
        let known = rows.len();
        let table = Arc::new(RowTable::new(rows, optional_fields));
        let mut addressed = Vec::new();
        let mut by_name = BTreeMap::new();
        let mut start = 0;
        for own in
            table.rows[..known].chunk_by(|a, b| a.name == b.name && a.other_pools.contains(&b.pool))
        {
            let item = Value::from_object(BackendItem::new(&table, start..start + own.len()));
            start += own.len();
            if own[0].address.is_some() {
                addressed.push(item.clone());
            }
            by_name.entry(own[0].name.clone()).or_insert(item);
        }
        Self {
            table,
            list: Arc::new(PoolBackends::new(addressed)),
            by_name,
            asked: Mutex::default(),
        }
    }

    /// The list within `backends`, or any other value as it is.
    pub(super) fn list_of(value: &Value) -> Value {
        let all = value.downcast_object_ref::<Self>();
        all.map_or_else(
            || value.clone(),
            |all| Value::from_dyn_object(Arc::clone(&all.list)),
        )
    }

    pub(super) fn rows(&self) -> usize {
        self.table.rows.len() - 1
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.by_name
            .get(name)
            .and_then(BackendItem::of)
            .is_some_and(BackendItem::has_address)
    }

    /// Takes note of a name, or a list of names, that the rendering compares pools with.
    pub(super) fn note_pools(state: &State<'_, '_>, pools: &Value) {
        let Some(all) = state
            .lookup("backends")
            .and_then(|all| all.downcast_object::<Self>())
        else {
            return;
        };
        let listed = pools
            .as_object()
            .and_then(minijinja::value::DynObject::try_iter)
            .into_iter()
            .flatten();
        let names = listed
            .chain([pools.clone()])
            .filter_map(|pool| Some(plain(pool.as_str()?).into_owned()));
        lock(&all.asked).pools.extend(names);
    }

    /// The names that a trial has asked for, without those that it made from the sample.
    pub(super) fn take_asked(&self) -> Asked {
        let mut lookups = std::mem::take(&mut *lock(&self.asked));
        for names in [&mut lookups.names, &mut lookups.pools] {
            names.retain(|name| !name.is_empty() && !name.contains(SAMPLE));
        }
        lookups
    }

    fn named(&self, name: &str) -> Value {
        if let Some(item) = self.by_name.get(name) {
            return item.clone();
        }
        lock(&self.asked).names.insert(name.into());
        Value::from_object(BackendItem::new(
            &self.table,
            self.rows()..self.table.rows.len(),
        ))
    }
}

impl Object for TemplateBackends {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        ObjectRepr::Seq
    }

    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        match key.as_str() {
            Some(name) => Some(self.named(&plain(name))),
            None => self.list.whole().get(key.as_usize()?).cloned(),
        }
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        Enumerator::Seq(self.list.whole().len())
    }
}
