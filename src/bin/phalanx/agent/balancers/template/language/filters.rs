//! The filters, tests and methods that templates have besides minijinja's, or in their place.
//!
//! Only rewritten templates call the filters whose names begin with `__`.

use std::sync::Arc;

use minijinja::{
    AutoEscape, Environment, Error, ErrorKind, State, UndefinedBehavior, Value, filters,
    value::{Kwargs, Rest, StringInput, ValueKind, ValueOrKwargs, from_args},
};

use super::{
    backends::{self, SAMPLE, TemplateBackends},
    budget,
    escape::{self, defined, text},
};

/// The methods of Python's strings and dictionaries that templates commonly use, and those of `loop`.
pub(super) const METHODS: [&str; 14] = [
    "changed",
    "cycle",
    "endswith",
    "get",
    "items",
    "join",
    "keys",
    "lower",
    "replace",
    "split",
    "startswith",
    "strip",
    "upper",
    "values",
];
/// Allows some 25 nested calls of macros, which fit the stack of any of the agent's threads.
const RECURSION_MAX: usize = 160;

pub(super) fn environment() -> Environment<'static> {
    let mut environment = Environment::new();
    environment.set_debug(false); // it would quote the rewritten text
    environment.remove_global("debug");
    environment.set_recursion_limit(RECURSION_MAX);
    environment.set_undefined_behavior(UndefinedBehavior::Strict);
    environment.set_auto_escape_callback(|_| AutoEscape::Custom("word".into()));
    environment.set_formatter(escape::print);
    environment.set_unknown_method_callback(method);

    environment.add_filter("d", default);
    environment.add_filter("default", default);
    environment.add_filter("forceescape", escape::force);
    environment.add_filter("join", escape::join);
    environment.add_filter("json", escape::json);
    environment
        .add_filter("lines", |state: &State<'_, '_>, text: &Value| filters::lines(splittable(state, text)?));
    environment.add_filter("replace", escape::replace);
    environment.add_filter("split", split);
    environment.add_filter("tojson", escape::tojson);
    environment.add_filter("trim", trim);
    environment.add_filter("urlencode", escape::force);
    for name in ["==", "eq", "equalto"] {
        environment.add_test(name, is_equal);
    }
    for name in ["!=", "ne"] {
        environment.add_test(name, |state: &State<'_, '_>, a: &Value, b: &Value| {
            is_equal(state, a, b).map(|is| !is)
        });
    }
    environment.add_test("in", is_in);
    environment.add_test("contains", |state: &State<'_, '_>, all: &Value, one: &Value| {
        Ok::<_, Error>(!all.is_undefined() && is_in(state, one, all)?)
    });

    environment.add_filter("__add", add);
    environment.add_filter("__both", escape::on_both_forms);
    environment.add_filter("__charged", charged);
    environment.add_filter("__concat", escape::concat);
    environment
        .add_filter("__eq", |state: &State<'_, '_>, a: &Value, b: &Value| is_equal(state, defined(a)?, b));
    environment
        .add_filter("__in", |state: &State<'_, '_>, a: &Value, b: &Value| is_in(state, defined(a)?, b));
    environment.add_filter("__in_pool", backends::in_pool);
    environment.add_filter("__merge", backends::merge);
    environment.add_filter("__once", backends::take_once);
    environment.add_filter("__pool", pool);
    environment.add_filter("__slice_of", escape::slice_of);
    environment.add_filter("__split", backends::split);
    environment.add_filter("__timed", |state: &mut State<'_, '_>, value: Value| {
        budget::check_time(state).map(|()| value)
    });
    environment
}

/// Replaces an empty field too, because a backend without a zone or a pool has an empty one.
fn default(value: Value, arguments: Rest<ValueOrKwargs>) -> Result<Value, Error> {
    let arguments = arguments.into_values();
    let (given, named): (&[Value], Kwargs) = from_args(&arguments)?;
    let if_false = given.get(1).map(Value::is_true).or(named.get("boolean")?).unwrap_or_default();
    named.assert_all_used()?;
    let is_missing = value.is_undefined() || value.as_str() == Some("") && !value.is_safe();
    let other = || given.first().cloned().unwrap_or_else(|| "".into());
    Ok(if is_missing || if_false && !value.is_true() { other() } else { value })
}

/// Single values of different types are equal if they print alike, so `port == "80"` holds as it did in 0.1.0.
fn is_equal(state: &State<'_, '_>, left: &Value, right: &Value) -> Result<bool, Error> {
    use ValueKind::{Bool, Number, String};
    if let (String, Number | Bool) | (Number, String | Bool) | (Bool, String | Number) =
        (left.kind(), defined(right)?.kind())
    {
        return Ok(text(state, left)? == text(state, right)?);
    }
    charge(state, right).map(|()| left == right)
}

fn is_in(state: &State<'_, '_>, one: &Value, all: &Value) -> Result<bool, Error> {
    if one.is_undefined() {
        return Ok(false);
    }
    if let Some((list, name)) = all.downcast_object_ref::<TemplateBackends>().zip(one.as_str()) {
        return Ok(list.has(name));
    }
    if all.kind() != ValueKind::Seq {
        return minijinja::tests::is_in(state, one, all);
    }
    for item in all.try_iter()? {
        if is_equal(state, &item, one)? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn split(
    state: &State<'_, '_>,
    text: &Value,
    at: Option<Arc<str>>,
    count: Option<i64>,
) -> Result<Value, Error> {
    filters::split(splittable(state, text)?, at, count)
}

/// Charges beforehand for the list that a text may become.
fn splittable<'a>(state: &State<'_, '_>, text: &'a Value) -> Result<&'a Value, Error> {
    budget::charge_bytes(
        state,
        defined(text)?.as_str().map_or(0, str::len).saturating_mul(size_of::<Value>()),
    )
    .map(|()| text)
}

/// Charges beforehand for comparing each character of a text with each of `these`.
fn trim(state: &State<'_, '_>, text: StringInput<'_>, these: Option<&str>) -> Result<Value, Error> {
    budget::charge_bytes(state, text.as_str().len().saturating_mul(these.map_or(0, str::len)))?;
    Ok(filters::trim(text, these.map(Into::into)))
}

fn add(state: &mut State<'_, '_>, left: &Value, right: &Value) -> Result<Value, Error> {
    if (defined(left)?.kind(), defined(right)?.kind()) == (ValueKind::String, ValueKind::String) {
        return escape::concat(state, left, right);
    }
    // minijinja offers its addition only through this filter.
    let sum = state.apply_filter("sum", &[vec![right.clone()].into(), ().into(), left.clone()])?;
    charged(state, sum)
}

fn charged(state: &mut State<'_, '_>, value: Value) -> Result<Value, Error> {
    budget::check_time(state)?;
    charge(state, &value)?;
    // Lazy lists can wrap one another deeply enough to overflow the stack, without showing any depth.
    if value.kind() == ValueKind::Iterable { value.try_iter()?.checked().collect() } else { Ok(value) }
}

fn charge(state: &State<'_, '_>, value: &Value) -> Result<(), Error> {
    budget::charge_parts(state, value, 0, &|part| Ok(!backends::is_backend(part)))
}

/// Passes on a computed value that a backend's pool is compared with. A trial takes note of it.
fn pool(state: &State<'_, '_>, pool: Value) -> Value {
    if state.lookup("revision").is_some_and(|revision| revision.as_str() == Some(SAMPLE))
        && let Some(list) =
            state.lookup("backends").and_then(|list| list.downcast_object::<TemplateBackends>())
    {
        let pools = pool.as_object().and_then(minijinja::value::DynObject::try_iter).into_iter().flatten();
        pools.chain([pool.clone()]).filter_map(|pool| pool.to_str()).for_each(|pool| list.note_pool(&pool));
    }
    pool
}

fn method(state: &mut State<'_, '_>, value: &Value, name: &str, arguments: &[Value]) -> Result<Value, Error> {
    use ValueKind::{Map, String};
    let all = [std::slice::from_ref(value), arguments].concat();
    match (defined(value)?.kind(), name, arguments) {
        (Map, "items", []) | (String, "lower" | "upper" | "replace" | "split", _) => {
            state.apply_filter(name, &all)
        }
        (Map, "keys", []) => Ok(value.try_iter()?.collect()),
        (Map, "values", []) => value.try_iter()?.map(|key| value.get_item(&key)).collect(),
        (Map, "get", [key] | [key, _]) => {
            let found = Some(value.get_item(key)?).filter(|found| !found.is_undefined());
            Ok(found.or_else(|| arguments.get(1).cloned()).into())
        }
        (String, "strip", _) => state.apply_filter("trim", &all),
        (String, "join", [items]) => state.apply_filter("join", &[items.clone(), value.clone()]),
        (String, "startswith" | "endswith", [ends]) => {
            let whole = text(state, value)?;
            let ends = defined(ends)?;
            let has =
                |end: &str| if name == "startswith" { whole.starts_with(end) } else { whole.ends_with(end) };
            Ok(match ends.as_str() {
                Some(end) => has(end),
                None => ends.try_iter()?.any(|end| end.as_str().is_some_and(has)),
            }
            .into())
        }
        _ => Err(ErrorKind::UnknownMethod.into()),
    }
}
