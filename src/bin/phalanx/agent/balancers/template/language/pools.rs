//! Splits backends into their pools where a filter or a loop reads pools.
//!
//! A list has two views: its backends, and their *parts*, one for each pool. `rejectattr('down')`
//! filters both, so that a backend that is drained in one pool leaves the list, and is still found
//! by a later filter or loop that selects another pool.
//!
//! A part is *selected* once a filter or a loop has chosen it by its pool. A later test of a pool
//! does not narrow it again.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
};

use minijinja::{
    Error, State, Value,
    value::{Enumerator, Kwargs, Object, ObjectRepr, from_args},
};

use super::backend_value::{BackendItem, VisitedFlag};

/// The filters that return a subset of their input.
pub(super) const SUBSET_FILTERS: [&str; 8] = [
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
    backends: Vec<Value>,
    parts: Vec<Value>,
    /// The parts of each pool. This index keeps a loop over all pools linear.
    by_pool: OnceLock<BTreeMap<String, Value>>,
}

impl PoolBackends {
    pub(super) fn new(backends: Vec<Value>) -> Self {
        Self {
            parts: split_into_parts(&backends),
            backends,
            by_pool: OnceLock::new(),
        }
    }

    pub(super) fn backends(&self) -> &[Value] {
        &self.backends
    }

    /// The selected parts in a pool. The first call builds the index.
    fn pool(&self, pool: &str) -> Value {
        let index = self.by_pool.get_or_init(|| self.index_by_pool());

        match index.get(pool) {
            Some(members) => members.clone(),
            None => Vec::<Value>::new().into(),
        }
    }

    fn index_by_pool(&self) -> BTreeMap<String, Value> {
        let mut pools = BTreeMap::<_, Vec<_>>::new();
        for part in self.parts.iter().filter_map(BackendItem::from_value) {
            let members = pools.entry(part.pool().to_owned()).or_default();
            members.push(Value::from_object(part.to_selected()));
        }

        pools
            .into_iter()
            .map(|(pool, members)| (pool, members.into()))
            .collect()
    }
}

impl Object for PoolBackends {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        ObjectRepr::Seq
    }

    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        let index = key.as_usize()?;
        self.backends.get(index).cloned()
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        Enumerator::Seq(self.backends.len())
    }
}

/// Applies one of minijinja's filters to its input, which is the first of `arguments`. A subset of
/// backends that are in several pools keeps both views.
pub(super) fn apply(
    state: &mut State<'_, '_>,
    filter: &str,
    mut arguments: Vec<Value>,
) -> Result<Value, Error> {
    if uses_pool_field(filter, &arguments) {
        return apply_by_pool(state, filter, arguments);
    }

    let result = state.apply_filter(filter, &arguments)?;
    let returns_subset = SUBSET_FILTERS.contains(&filter);
    let is_input_scalar = arguments[0].as_object().is_none();
    if !returns_subset || is_input_scalar {
        return Ok(result);
    }

    let parts = parts(&arguments[0])?;
    let has_split_backend = parts
        .iter()
        .filter_map(BackendItem::from_value)
        .any(BackendItem::has_several_pools);
    if !has_split_backend {
        return Ok(result);
    }

    // Apply the filter to the parts too, so that a later selection by pool can use them.
    arguments[0] = parts.into();
    let filtered_parts = state.apply_filter(filter, &arguments)?;
    let parts = items(&filtered_parts)?;
    let backends = items(&result)?;
    Ok(Value::from_object(PoolBackends {
        backends,
        parts,
        by_pool: OnceLock::new(),
    }))
}

/// Applies a filter that reads the field `pool` to the parts, instead of the backends. After a
/// selection, the remaining parts of each backend are joined again.
fn apply_by_pool(
    state: &mut State<'_, '_>,
    filter: &str,
    mut arguments: Vec<Value>,
) -> Result<Value, Error> {
    let input_parts = parts(&arguments[0])?;
    arguments[0] = input_parts.into_iter().map(mark_selected).collect();
    if filter == "groupby" {
        set_case_sensitive(&mut arguments)?;
    }

    let result = state.apply_filter(filter, &arguments)?;
    if matches!(filter, "selectattr" | "rejectattr") {
        let selected_parts = items(&result)?;
        Ok(merge_parts(selected_parts).into())
    } else {
        Ok(result)
    }
}

/// Marks a part as selected by its pool. Any other value is returned as it is.
fn mark_selected(part: Value) -> Value {
    match BackendItem::from_value(&part) {
        Some(item) => Value::from_object(item.to_selected()),
        None => part,
    }
}

/// Whether a filter's arguments name the field `pool`.
fn uses_pool_field(filter: &str, arguments: &[Value]) -> bool {
    let positional = match filter {
        "groupby" | "rejectattr" | "selectattr" => arguments.get(1),
        "join" => arguments.get(2),
        _ => None,
    };
    let kwargs = arguments.last().filter(|last| last.is_kwargs());
    let by_name = kwargs.and_then(|kwargs| kwargs.get_attr("attribute").ok());

    let arguments_with_paths = positional.into_iter().chain(&by_name);
    let mut paths = arguments_with_paths
        .filter_map(Value::as_str)
        .flat_map(|paths| paths.split(','));
    paths.any(|path| path.trim() == "pool")
}

/// Makes a filter case-sensitive, unless the template sets `case_sensitive` itself: `Web` and `web`
/// are two pools.
fn set_case_sensitive(arguments: &mut Vec<Value>) -> Result<(), Error> {
    let (positional, kwargs): (&[Value], Kwargs) = from_args(arguments)?;
    // The template's own arguments follow, so they override this one.
    let mut pairs = vec![("case_sensitive", Value::from(true))];
    for name in kwargs.args() {
        pairs.push((name, kwargs.peek(name)?));
    }

    let positional_count = positional.len();
    let kwargs = Value::from(pairs.into_iter().collect::<Kwargs>());
    arguments.truncate(positional_count);
    arguments.push(kwargs);
    Ok(())
}

/// Narrows backends to their parts in a pool, ahead of a test for that pool.
pub(super) fn in_pool(list: &Value, pool: &str) -> Result<Value, Error> {
    // The index is valid only for parts that no earlier test has selected.
    if let Some(list) = list.downcast_object_ref::<PoolBackends>()
        && !list.parts.first().is_some_and(is_selected_part)
    {
        return Ok(list.pool(pool));
    }

    let narrowed = parts(list)?
        .into_iter()
        .filter_map(|part| select_if_in_pool(part, pool))
        .collect();
    Ok(merge_parts(narrowed).into())
}

fn is_selected_part(value: &Value) -> bool {
    BackendItem::from_value(value).is_some_and(BackendItem::is_selected)
}

/// Selects a part if it is in `pool`, and otherwise drops it. A part that is already selected, and
/// any other value, is returned as it is.
fn select_if_in_pool(part: Value, pool: &str) -> Option<Value> {
    let Some(item) = BackendItem::from_value(&part) else {
        return Some(part);
    };

    if item.is_selected() {
        Some(part)
    } else if item.pool() == pool {
        Some(Value::from_object(item.to_selected()))
    } else {
        None
    }
}

/// Lists each backend once for each of its pools, for a loop. The parts of one backend share a flag
/// for `BackendItem::visit_once`.
pub(super) fn by_pool(list: &Value) -> Result<Vec<Value>, Error> {
    let mut flags = BTreeMap::<usize, VisitedFlag>::new();
    let mut parts = parts(list)?;
    for part in &mut parts {
        if let Some(item) = BackendItem::from_value(part)
            && item.has_several_pools()
        {
            let flag = flags.entry(item.id()).or_default();
            *part = Value::from_object(item.with_visited_flag(flag));
        }
    }

    Ok(parts)
}

/// The items of a list. Fails if one of them is an error value.
fn items(list: &Value) -> Result<Vec<Value>, Error> {
    list.try_iter()?.checked().collect()
}

/// The parts of a list: those that it has stored, or else its backends split by pool.
fn parts(list: &Value) -> Result<Vec<Value>, Error> {
    if let Some(list) = list.downcast_object_ref::<PoolBackends>() {
        return Ok(list.parts.clone());
    }

    let items = items(list)?;
    Ok(split_into_parts(&items))
}

fn split_into_parts(items: &[Value]) -> Vec<Value> {
    let mut parts = Vec::with_capacity(items.len());
    for value in items {
        match BackendItem::from_value(value).filter(|item| item.has_several_pools()) {
            Some(item) => parts.extend(item.parts().map(Value::from_object)),
            None => parts.push(value.clone()),
        }
    }

    parts
}

/// Joins the adjacent parts of each backend.
fn merge_parts(parts: Vec<Value>) -> Vec<Value> {
    let mut items = Vec::<Value>::new();
    for part in parts {
        if let Some(last) = items.last_mut()
            && let Some(merged) = merge_pair(last, &part)
        {
            *last = Value::from_object(merged);
        } else {
            items.push(part);
        }
    }

    items
}

/// Combines two values into one item; `None` unless they are different parts of one backend.
fn merge_pair(first: &Value, second: &Value) -> Option<BackendItem> {
    let first = BackendItem::from_value(first)?;
    let second = BackendItem::from_value(second)?;
    first.merged_with(second)
}
