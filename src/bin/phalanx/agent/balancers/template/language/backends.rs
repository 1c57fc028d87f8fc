//! The backends as templates see them.
//!
//! A backend has a row for each of its pools, because its state can differ between them. `backends` has each backend once. The
//! filters here split a backend into its rows where a template looks at pools.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    ops::Range,
    sync::{
        Arc, Mutex, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use minijinja::{
    Error, Value,
    value::{Enumerator, Object, ObjectRepr},
};
use phalanx::lb::{BackendLabels, BackendState};

use super::escape::defined;
use crate::agent::sync::lock;

pub(super) const FIELDS: [&str; 14] = [
    "address",
    "down",
    "host",
    "labels",
    "name",
    "only",
    "pool",
    "pools",
    "port",
    "state",
    "unhealthy",
    "weight",
    "why",
    "zone",
];
/// Stands for every name in a trial rendering. No real name has it.
pub(super) const SAMPLE: &str = "\0";

/// A backend in one of its pools. The default is a backend that the fleet does not know.
#[derive(Clone, Debug, Default)]
pub(in super::super) struct TemplateRow {
    pub(crate) name: String,
    pub(crate) address: Option<SocketAddr>,
    pub(crate) weight: u32,
    pub(crate) zone: String,
    pub(crate) pool: String,
    pub(crate) other_pools: Vec<String>,
    pub(crate) labels: BackendLabels,
    pub(crate) state: BackendState,
    pub(crate) why: String,
    pub(crate) is_down: bool,
    pub(crate) is_unhealthy: bool,
}

impl TemplateRow {
    pub(super) fn sample() -> Self {
        let [name, zone, pool] = [SAMPLE; 3].map(String::from);
        Self { name, zone, pool, address: Some(([192, 0, 2, 1], 80).into()), ..Self::default() }
    }
}

#[derive(Debug)]
struct Table {
    /// The last row is that of an unknown backend.
    rows: Vec<TemplateRow>,
    /// The number of backends that take requests, by pool.
    up: BTreeMap<String, usize>,
    /// The row and the name of the last label that was asked for in vain.
    missed: Mutex<Option<(usize, Value)>>,
}

/// The value of `backends`: a list of those with an address, which also finds any backend by its name.
#[derive(Debug)]
pub(super) struct TemplateBackends {
    table: Arc<Table>,
    all: Vec<Arc<Item>>,
    /// A server line without an address would be invalid.
    addressed: Vec<Arc<Item>>,
    by_name: OnceLock<BTreeMap<String, Arc<Item>>>,
    by_pool: OnceLock<BTreeMap<String, Value>>,
    /// The names and the pools that were asked for in vain.
    unknown: Mutex<[BTreeSet<String>; 2]>,
}

impl TemplateBackends {
    /// Unless the template `reads_pools`, no backend is ever split.
    pub(super) fn new(mut rows: Vec<TemplateRow>, reads_pools: bool) -> Self {
        let mut up = BTreeMap::new();
        for row in rows.iter().filter(|row| !row.is_down && row.address.is_some()) {
            *up.entry(row.pool.clone()).or_default() += 1;
        }
        let known = rows.len();
        rows.push(TemplateRow::default());
        let table = Arc::new(Table { rows, up, missed: Mutex::default() });
        let mut all = Vec::new();
        let mut start = 0;
        for own in table.rows[..known].chunk_by(|a, b| a.name == b.name && a.other_pools.contains(&b.pool)) {
            let can_split = reads_pools && own.len() > 1;
            all.push(Arc::new(Item { can_split, ..Item::new(&table, start..start + own.len()) }));
            start += own.len();
        }
        let addressed = all.iter().filter(|item| item.first().address.is_some()).cloned().collect();
        Self {
            table,
            all,
            addressed,
            by_name: OnceLock::new(),
            by_pool: OnceLock::new(),
            unknown: Mutex::default(),
        }
    }

    pub(super) fn rows(&self) -> usize {
        self.table.rows.len() - 1
    }

    /// Describes the last label that was asked for in vain.
    pub(super) fn missed_label(&self) -> Option<String> {
        let (row, label) = lock(&self.table.missed).take()?;
        Some(format!("backend {:?} has no label {:?}", self.table.rows[row].name, label.to_string()))
    }

    /// The names and the pools that a trial has asked for, without those that it made from the sample.
    pub(super) fn take_unknown(&self) -> [impl Iterator<Item = String>; 2] {
        let is_real = |name: &String| !name.is_empty() && !name.contains(SAMPLE);
        std::mem::take(&mut *lock(&self.unknown)).map(|names| names.into_iter().filter(is_real))
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.named(name).is_some_and(|item| item.first().address.is_some())
    }

    fn named(&self, name: &str) -> Option<&Arc<Item>> {
        let index =
            || self.all.iter().rev().map(|item| (item.first().name.clone(), Arc::clone(item))).collect();
        self.by_name.get_or_init(index).get(name)
    }

    pub(super) fn note_pool(&self, pool: &str) {
        lock(&self.unknown)[1].insert(pool.into());
    }

    fn pool(&self, pool: &str) -> Value {
        let index = self.by_pool.get_or_init(|| {
            let mut pools = BTreeMap::<_, Vec<_>>::new();
            for part in self.addressed.iter().flat_map(|item| item.split(true)) {
                pools.entry(part.first().pool.clone()).or_default().push(Value::from_dyn_object(part));
            }
            pools.into_iter().map(|(pool, members)| (pool, members.into())).collect()
        });
        index.get(pool).cloned().unwrap_or_else(|| Vec::<Value>::new().into())
    }
}

impl Object for TemplateBackends {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        ObjectRepr::Seq
    }

    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        let item = match key.as_str() {
            Some(name) => self.named(name).cloned().unwrap_or_else(|| {
                lock(&self.unknown)[0].insert(name.into());
                Item::new(&self.table, self.rows()..self.table.rows.len()).into()
            }),
            None => Arc::clone(self.addressed.get(key.as_usize()?)?),
        };
        Some(Value::from_dyn_object(item))
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        Enumerator::Seq(self.addressed.len())
    }
}

/// A backend in some of its pools.
#[derive(Clone, Debug)]
struct Item {
    table: Arc<Table>,
    /// The backend's first row, which identifies it.
    backend: usize,
    /// The rows that this item stands for; never empty.
    rows: Vec<usize>,
    can_split: bool,
    /// The template has chosen these rows by their pool.
    is_chosen: bool,
    /// Shared by the parts of one split: a loop has taken one of them.
    is_taken: Option<Arc<AtomicBool>>,
}

impl Item {
    fn new(table: &Arc<Table>, rows: Range<usize>) -> Self {
        let table = Arc::clone(table);
        let backend = rows.start;
        Self { table, backend, rows: rows.collect(), can_split: false, is_chosen: false, is_taken: None }
    }

    fn first(&self) -> &TemplateRow {
        &self.table.rows[self.rows[0]]
    }

    /// The row that gives the state. A drain in one pool must not be hidden by the others.
    fn worst(&self) -> &TemplateRow {
        let down = self.rows.iter().map(|row| &self.table.rows[*row]).filter(|row| row.is_down);
        down.min_by_key(|row| row.is_unhealthy).unwrap_or_else(|| self.first())
    }

    fn split(self: &Arc<Self>, by_pool: bool) -> Vec<Arc<Self>> {
        if !self.can_split {
            return vec![Arc::clone(self)];
        }
        let whole = Self {
            is_chosen: self.is_chosen || by_pool,
            is_taken: Some(Arc::default()),
            ..Self::clone(self)
        };
        self.rows.iter().map(|row| Arc::new(Self { rows: vec![*row], ..whole.clone() })).collect()
    }
}

impl Object for Item {
    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        self.get_value_by_str(key.as_str()?)
    }

    fn get_value_by_str(self: &Arc<Self>, field: &str) -> Option<Value> {
        let row = self.first();
        let Table { rows, up, .. } = &*self.table;
        Some(match (field, row.address) {
            ("address", Some(address)) => address.to_string().into(),
            ("host", Some(address)) => address.ip().to_string().into(),
            ("port", Some(address)) => address.port().into(),
            ("address" | "host" | "port", None) => "".into(),
            ("name", _) => row.name.as_str().into(),
            ("zone", _) => row.zone.as_str().into(),
            ("pool", _) => row.pool.as_str().into(),
            ("weight", _) => row.weight.max(1).into(), // nginx rejects 0, which sets `down`
            ("down", _) => self.worst().is_down.into(),
            ("unhealthy", _) => self.worst().is_unhealthy.into(),
            ("state", _) => self.worst().state.to_string().into(),
            ("why", _) => self.worst().why.as_str().into(),
            ("labels", _) => Value::from_object(LabelsOf(Arc::clone(self))),
            ("only", _) => {
                let is_alone = |row: &usize| up.get(&rows[*row].pool) == Some(&1);
                (!self.worst().is_down && self.rows.iter().any(is_alone)).into()
            }
            ("pools", _) => {
                let TemplateRow { pool, other_pools, .. } = &rows[self.backend];
                [pool]
                    .into_iter()
                    .chain(other_pools)
                    .filter(|pool| !pool.is_empty())
                    .map(String::as_str)
                    .collect()
            }
            _ => return None,
        })
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        Enumerator::Str(&FIELDS)
    }
}

#[derive(Debug)]
struct LabelsOf(Arc<Item>);

impl Object for LabelsOf {
    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        let label = self.0.first().labels.get(key.as_str()?);
        if label.is_none() {
            *lock(&self.0.table.missed) = Some((self.0.backend, key.clone()));
        }
        label.map(|label| label.as_str().into())
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        Enumerator::Values(self.0.first().labels.keys().map(|key| key.as_str().into()).collect())
    }
}

pub(super) fn is_backend(value: &Value) -> bool {
    value.downcast_object_ref::<Item>().is_some()
}

/// Lists each backend once for each of its pools.
pub(super) fn split(items: &Value, by_pool: bool) -> Result<Vec<Value>, Error> {
    let mut parts = Vec::new();
    for value in defined(items)?.try_iter()? {
        match value.downcast_object::<Item>().filter(|item| item.can_split) {
            Some(item) => parts.extend(item.split(by_pool).into_iter().map(Value::from_dyn_object)),
            None => parts.push(value),
        }
    }
    Ok(parts)
}

/// Joins the parts that a filter has left of each split backend.
pub(super) fn merge(parts: &Value) -> Result<Vec<Value>, Error> {
    let mut items = Vec::<Value>::new();
    for value in parts.try_iter()? {
        let split_of = |item: &Item| item.is_taken.as_ref().map(Arc::as_ptr);
        if let Some(part) = value.downcast_object_ref::<Item>().filter(|part| part.can_split)
            && let Some(last) = items.last_mut()
            && let Some(item) =
                last.downcast_object_ref::<Item>().filter(|item| split_of(item) == split_of(part))
        {
            *last = Value::from_object(Item { rows: [&item.rows[..], &part.rows].concat(), ..item.clone() });
        } else {
            items.push(value);
        }
    }
    Ok(items)
}

/// Returns true only for the first part of a split backend that it is asked about.
pub(super) fn take_once(part: &Value) -> bool {
    let is_taken = part.downcast_object_ref::<Item>().and_then(|part| part.is_taken.as_ref());
    is_taken.is_none_or(|is_taken| !is_taken.swap(true, Ordering::Relaxed))
}

/// Narrows backends to their rows in a pool, ahead of a test for that pool. An index keeps one loop for each pool linear.
pub(super) fn in_pool(items: &Value, pool: &Value) -> Result<Value, Error> {
    let Some(pool) = pool.as_str() else { return Ok(items.clone()) };
    if let Some(list) = items.downcast_object_ref::<TemplateBackends>() {
        return Ok(list.pool(pool));
    }
    let narrowed = |value: Value| match value.downcast_object::<Item>().filter(|item| !item.is_chosen) {
        Some(item) => {
            item.split(true).into_iter().find(|part| part.first().pool == pool).map(Value::from_dyn_object)
        }
        None => Some(value),
    };
    Ok(defined(items)?.try_iter()?.filter_map(narrowed).collect())
}
