//! Splits backends into their pools where a filter or a loop looks at pools.
//!
//! A list has two views: its backends, and their *parts*, one for each pool. `rejectattr('down')`
//! filters both, so that a backend that is drained in one pool leaves the list, and is still found
//! by whatever selects another pool afterwards.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
};

use minijinja::{
    Error, State, Value,
    value::{Enumerator, Kwargs, Object, ObjectRepr, from_args},
};

use super::backend_value::{BackendItem, SplitMark};

/// The filters that return some of the backends that they are given.
pub(super) const KEEP_BACKENDS: [&str; 8] = [
    "list",
    "reject",
    "rejectattr",
    "reverse",
    "select",
    "selectattr",
    "sort",
    "unique",
];

/// A list of backends.
#[derive(Debug)]
pub(super) struct PoolBackends {
    whole: Vec<Value>,
    parts: Vec<Value>,
    /// Keeps a loop for each pool linear.
    by_pool: OnceLock<BTreeMap<String, Value>>,
}

impl PoolBackends {
    pub(super) fn new(backends: Vec<Value>) -> Self {
        Self {
            parts: split(&backends),
            whole: backends,
            by_pool: OnceLock::new(),
        }
    }

    pub(super) fn whole(&self) -> &[Value] {
        &self.whole
    }

    fn pool(&self, pool: &str) -> Value {
        let index = self.by_pool.get_or_init(|| {
            let mut pools = BTreeMap::<_, Vec<_>>::new();
            for part in self.parts.iter().filter_map(BackendItem::of) {
                pools
                    .entry(part.pool().to_owned())
                    .or_default()
                    .push(Value::from_object(part.chosen()));
            }
            pools
                .into_iter()
                .map(|(pool, members)| (pool, members.into()))
                .collect()
        });
        index
            .get(pool)
            .cloned()
            .unwrap_or_else(|| Vec::<Value>::new().into())
    }
}

impl Object for PoolBackends {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        ObjectRepr::Seq
    }

    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        self.whole.get(key.as_usize()?).cloned()
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        Enumerator::Seq(self.whole.len())
    }
}

/// Applies one of minijinja's filters to its input and arguments.
pub(super) fn apply(
    state: &mut State<'_, '_>,
    filter: &str,
    mut arguments: Vec<Value>,
) -> Result<Value, Error> {
    if goes_by_pool(filter, &arguments) {
        return apply_by_pool(state, filter, arguments);
    }
    let result = state.apply_filter(filter, &arguments)?;
    if !KEEP_BACKENDS.contains(&filter) || arguments[0].as_object().is_none() {
        return Ok(result);
    }
    let parts = parts(&arguments[0])?;
    if !parts
        .iter()
        .filter_map(BackendItem::of)
        .any(BackendItem::has_several_pools)
    {
        return Ok(result);
    }
    arguments[0] = parts.into();
    let parts = items(&state.apply_filter(filter, &arguments)?)?;
    Ok(Value::from_object(PoolBackends {
        whole: items(&result)?,
        parts,
        by_pool: OnceLock::new(),
    }))
}

fn apply_by_pool(
    state: &mut State<'_, '_>,
    filter: &str,
    mut arguments: Vec<Value>,
) -> Result<Value, Error> {
    let chosen = |part: Value| {
        BackendItem::of(&part)
            .map(BackendItem::chosen)
            .map_or(part, Value::from_object)
    };
    arguments[0] = parts(&arguments[0])?.into_iter().map(chosen).collect();
    if filter == "groupby" {
        set_case_sensitive(&mut arguments)?;
    }
    let result = state.apply_filter(filter, &arguments)?;
    if matches!(filter, "selectattr" | "rejectattr") {
        Ok(merge(items(&result)?).into())
    } else {
        Ok(result)
    }
}

/// Whether a filter's arguments name the field `pool`.
fn goes_by_pool(filter: &str, arguments: &[Value]) -> bool {
    let positional = match filter {
        "groupby" | "rejectattr" | "selectattr" => arguments.get(1),
        "join" => arguments.get(2),
        _ => None,
    };
    let named = arguments
        .last()
        .filter(|last| last.is_kwargs())
        .and_then(|named| named.get_attr("attribute").ok());
    let mut paths = positional
        .into_iter()
        .chain(&named)
        .filter_map(Value::as_str)
        .flat_map(|paths| paths.split(','));
    paths.any(|path| path.trim() == "pool")
}

/// `Web` and `web` are two pools, unless the template says otherwise.
fn set_case_sensitive(arguments: &mut Vec<Value>) -> Result<(), Error> {
    let (positional, kwargs): (&[Value], Kwargs) = from_args(arguments)?;
    let mut pairs = vec![("case_sensitive", Value::from(true))];
    for name in kwargs.args() {
        pairs.push((name, kwargs.peek(name)?));
    }
    let len = positional.len();
    let kwargs = Value::from(pairs.into_iter().collect::<Kwargs>());
    arguments.truncate(len);
    arguments.push(kwargs);
    Ok(())
}

/// Narrows backends to their parts in a pool, ahead of a test for that pool.
pub(super) fn in_pool(list: &Value, pool: &str) -> Result<Value, Error> {
    let is_chosen = |value: &Value| BackendItem::of(value).is_some_and(BackendItem::is_chosen);
    if let Some(list) = list.downcast_object_ref::<PoolBackends>()
        && !list.parts.first().is_some_and(is_chosen)
    {
        return Ok(list.pool(pool));
    }
    let narrowed = |part: Value| match BackendItem::of(&part) {
        Some(item) if !item.is_chosen() => {
            (item.pool() == pool).then(|| Value::from_object(item.chosen()))
        }
        _ => Some(part),
    };
    Ok(merge(parts(list)?.into_iter().filter_map(narrowed).collect()).into())
}

/// Lists each backend once for each of its pools, for a loop. The parts of one backend share a mark
/// for `BackendItem::take_once`.
pub(super) fn by_pool(list: &Value) -> Result<Vec<Value>, Error> {
    let mut flags = BTreeMap::<usize, SplitMark>::new();
    let mut parts = parts(list)?;
    for part in &mut parts {
        if let Some(item) = BackendItem::of(part).filter(|item| item.has_several_pools()) {
            *part = Value::from_object(item.marked(flags.entry(item.backend()).or_default()));
        }
    }
    Ok(parts)
}

fn items(list: &Value) -> Result<Vec<Value>, Error> {
    list.try_iter()?.checked().collect()
}

fn parts(list: &Value) -> Result<Vec<Value>, Error> {
    match list.downcast_object_ref::<PoolBackends>() {
        Some(list) => Ok(list.parts.clone()),
        None => Ok(split(&items(list)?)),
    }
}

fn split(items: &[Value]) -> Vec<Value> {
    let mut parts = Vec::with_capacity(items.len());
    for value in items {
        match BackendItem::of(value).filter(|item| item.has_several_pools()) {
            Some(item) => parts.extend(item.parts().map(Value::from_object)),
            None => parts.push(value.clone()),
        }
    }
    parts
}

/// Joins the adjacent parts of each backend.
fn merge(parts: Vec<Value>) -> Vec<Value> {
    let mut items = Vec::<Value>::new();
    for part in parts {
        if let Some(last) = items.last_mut()
            && let Some(joined) = BackendItem::of(last)
                .zip(BackendItem::of(&part))
                .and_then(|(last, part)| last.joined(part))
        {
            *last = Value::from_object(joined);
        } else {
            items.push(part);
        }
    }
    items
}
