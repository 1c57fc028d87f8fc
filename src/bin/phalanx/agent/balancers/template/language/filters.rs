//! The filters and methods that templates have besides minijinja's, or instead of them.
//!
//! The filters whose names begin with `__` are *hooks*. A template cannot name them: `hooks`
//! inserts their calls.
//!
//! A *safe* string is one of the template's own, which is printed without escaping. A *mark* is a
//! character that replaces a byte of a value until `percent_encoding` encodes it. To *charge* for
//! work is to count it against the rendering's limits; see `budget`.

use minijinja::{
    AutoEscape, Environment, Error, ErrorKind, State, UndefinedBehavior, Value,
    syntax::SyntaxConfig,
    value::{Kwargs, Rest, ValueKind, ValueOrKwargs, from_args},
};

use super::{
    backend_value::{BackendItem, PLACEHOLDER_NAME},
    backends::TemplateBackends,
    budget, compare, escape,
    percent_encoding::undo_marks,
    pools,
};

/// The methods of Python's strings and dictionaries that templates commonly use, and those of
/// `loop`.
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
/// The recursion limit. It allows some 25 nested calls of macros, which fit the stack of any of the
/// agent's threads.
const RECURSION_MAX: usize = 160;

/// The strings that `bool` treats as false, in upper or lower case. Labels are always strings.
const FALSE_WORDS: [&str; 4] = ["false", "no", "off", "0"];

pub(super) fn environment() -> Environment<'static> {
    let syntax = SyntaxConfig::builder().keep_trailing_newline(true).build();
    let mut environment = Environment::new();
    environment.set_syntax(syntax.expect("the delimiters are the default ones"));

    // The debug output would quote the hooks.
    environment.set_debug(false);
    environment.remove_global("debug");

    environment.set_recursion_limit(RECURSION_MAX);
    // An undefined value is false in a condition, and an error when it is printed or iterated over.
    environment.set_undefined_behavior(UndefinedBehavior::SemiStrict);
    // A custom mode makes minijinja leave the escaping to the formatter. Its name has no effect.
    environment.set_auto_escape_callback(|_| AutoEscape::Custom("word".into()));
    environment.set_formatter(escape::print);
    environment.set_unknown_method_callback(call_method);
    compare::add_to(&mut environment);

    environment.add_filter("bool", is_true);
    environment.add_filter("d", default);
    environment.add_filter("default", default);
    environment.add_filter("forceescape", escape::force_escape);
    environment.add_filter("join", escape::join);
    environment.add_filter("json", escape::json);
    environment.add_filter("replace", escape::replace);
    environment.add_filter("safe", escape::safe);
    environment.add_filter("tojson", escape::tojson);
    environment.add_filter("urlencode", escape::force_escape);

    environment.add_filter("__by_pool", by_pool);
    environment.add_filter("__charged", charge_value);
    environment.add_filter("__filter", filter_hook);
    environment.add_filter("__in_pool", in_pool);
    environment.add_filter("__once", pass_once);
    environment.add_filter("__percent", percent_format);
    environment.add_filter("__slice_of", escape::preserve_safety);
    environment.add_filter("__timed", check_loop);

    environment
}

/// The `bool` filter.
fn is_true(value: &Value) -> bool {
    value.is_true() && !value.as_str().is_some_and(is_false_word)
}

fn is_false_word(text: &str) -> bool {
    FALSE_WORDS
        .iter()
        .any(|word| text.eq_ignore_ascii_case(word))
}

/// The `default` filter. It replaces an empty field too, because a backend without a zone or a pool
/// has an empty one.
fn default(value: Value, arguments: Rest<ValueOrKwargs>) -> Result<Value, Error> {
    let arguments = arguments.into_values();
    let (positional, kwargs): (&[Value], Kwargs) = from_args(&arguments)?;
    let boolean_by_position = positional.get(1).map(Value::is_true);
    let boolean_by_name = kwargs.get("boolean")?;
    let replaces_false = boolean_by_position.or(boolean_by_name).unwrap_or_default();
    kwargs.assert_all_used()?;

    let is_empty_field = value.as_str() == Some("") && !value.is_safe();
    let is_missing = value.is_undefined() || is_empty_field;
    let is_replaced_as_false = replaces_false && !value.is_true();
    if is_missing || is_replaced_as_false {
        let replacement = positional.first().cloned();
        return Ok(replacement.unwrap_or_else(|| "".into()));
    }

    Ok(value)
}

/// Lists each backend once for each of its pools, for a loop that reads or selects them.
fn by_pool(list: &Value) -> Result<Vec<Value>, Error> {
    pools::by_pool(&TemplateBackends::unwrap_list(list))
}

/// Lets only the first of a backend's parts pass a loop's condition. A backend has one part for
/// each of its pools.
fn pass_once(part: &Value) -> bool {
    match BackendItem::from_value(part) {
        Some(backend) => backend.visit_once(),
        None => true,
    }
}

/// Applies the filter `name`. `hooks` routes every filter of a template through this one.
fn filter_hook(
    state: &mut State<'_, '_>,
    input: &Value,
    name: &str,
    arguments: Rest<ValueOrKwargs>,
) -> Result<Value, Error> {
    apply(state, name, input, &arguments.into_values())
}

/// Applies a filter, and charges for its work and its result. A missing label stays missing, so
/// that it is false in a condition and an error when it is printed.
fn apply(
    state: &mut State<'_, '_>,
    name: &str,
    input: &Value,
    arguments: &[Value],
) -> Result<Value, Error> {
    let accepts_undefined = matches!(name, "bool" | "d" | "default");
    if input.is_undefined() && !accepts_undefined {
        return Ok(input.clone());
    }

    let len = input.as_str().map_or(0, str::len);
    // Some filters need their input prepared, or a charge in advance.
    let input = match (name, arguments) {
        ("selectattr", [field, test, pool]) if selects_one_pool(field, test) => {
            // Narrowing the list first saves the filter a pass over all other pools.
            in_pool(state, input, pool)?
        }
        ("lines" | "split", _) => {
            // Charge for the list that the string may become.
            budget::charge_bytes(state, len.saturating_mul(size_of::<Value>()))?;
            match input.as_str() {
                Some(text) => without_marks(text, input),
                None => input.clone(),
            }
        }
        ("trim", [characters]) => {
            // Charge for each pair of characters that is compared.
            let pair_count = len.saturating_mul(characters.len().unwrap_or(0));
            budget::charge_bytes(state, pair_count)?;
            input.clone()
        }
        // `default` returns its input, so `backends` must keep its lookup by name.
        ("d" | "default", _) => input.clone(),
        _ => TemplateBackends::unwrap_list(input),
    };

    let input_and_arguments = [&[input], arguments].concat();
    let result = pools::apply(state, name, input_and_arguments)?;
    charge_value(state, result)
}

/// Undoes the marks of a string, which `percent_encoding` has put in place of the special
/// characters of values. If the string contained values, all of it then counts as a value, and is
/// no longer safe.
fn without_marks(text: &str, string: &Value) -> Value {
    let plain = undo_marks(text);
    if plain == text {
        string.clone()
    } else {
        plain.as_ref().into()
    }
}

/// Whether the first two arguments of `selectattr` test for a single pool.
fn selects_one_pool(field: &Value, test: &Value) -> bool {
    match field.as_str() {
        Some("pool") => matches!(test.as_str(), Some("==" | "eq" | "equalto")),
        Some("pools") => test.as_str() == Some("contains"),
        _ => false,
    }
}

/// Narrows backends to a pool.
///
/// When a template is compiled, a *dry run* renders it with a placeholder for `revision` and every
/// other name. In that run this function also records the pool as one that the template selects.
fn in_pool(state: &State<'_, '_>, list: &Value, pool: &Value) -> Result<Value, Error> {
    let revision = state.lookup("revision");
    let is_dry_run = revision.is_some_and(|revision| revision.as_str() == Some(PLACEHOLDER_NAME));
    if is_dry_run {
        TemplateBackends::record_pools(state, pool);
    }

    let list = TemplateBackends::unwrap_list(list);
    match pool.as_str() {
        Some(pool) => pools::in_pool(&list, &undo_marks(pool)),
        None => Ok(list),
    }
}

/// Evaluates `"…" % values`, which minijinja does not support.
fn percent_format(
    state: &mut State<'_, '_>,
    format: &Value,
    values: &Value,
) -> Result<Value, Error> {
    let values = if values.is_tuple() {
        values.try_iter()?.collect()
    } else {
        vec![values.clone()]
    };

    apply(state, "format", format, &values)
}

/// Returns the list of a loop. Fails if the rendering has reached its timeout, or if the list is
/// undefined.
fn check_loop(state: &mut State<'_, '_>, list: &Value) -> Result<Value, Error> {
    budget::check_time(state)?;

    // The hooks that follow this one would treat an undefined list as empty.
    if list.is_undefined() {
        return escape::reject_undefined(state, list);
    }

    Ok(list.clone())
}

/// Charges for a value and returns it, with a lazy list evaluated. Fails if the rendering has
/// reached any limit, including its timeout.
fn charge_value(state: &mut State<'_, '_>, value: Value) -> Result<Value, Error> {
    budget::check_time(state)?;
    budget::charge(state, &value)?;

    // Lazy lists can wrap one another deeply enough to overflow the stack, without showing any
    // depth.
    if value.kind() == ValueKind::Iterable {
        value.try_iter()?.checked().collect()
    } else {
        Ok(value)
    }
}

/// Calls one of Python's methods, which minijinja does not have. Any method of a missing label
/// returns that label, so that it stays missing.
fn call_method(
    state: &mut State<'_, '_>,
    value: &Value,
    name: &str,
    arguments: &[Value],
) -> Result<Value, Error> {
    use ValueKind::{Map, String, Undefined};

    match (value.kind(), name, arguments) {
        (Undefined, ..) => Ok(value.clone()),
        (Map, "items", []) | (String, "lower" | "upper" | "replace" | "split", _) => {
            apply(state, name, value, arguments)
        }
        (Map, "keys", []) => Ok(value.try_iter()?.collect()),
        (Map, "values", []) => value.try_iter()?.map(|key| value.get_item(&key)).collect(),
        (Map, "get", [key] | [key, _]) => {
            let entry = value.get_item(key)?;
            if entry.is_undefined() {
                let default = arguments.get(1).cloned();
                return Ok(default.into());
            }
            Ok(entry)
        }
        (String, "strip", _) => apply(state, "trim", value, arguments),
        (String, "join", [items]) => apply(state, "join", items, std::slice::from_ref(value)),
        (String, "startswith", [affixes]) => {
            let has_prefix = compare::starts_with(state, value, affixes)?;
            Ok(has_prefix.into())
        }
        (String, "endswith", [affixes]) => {
            let has_suffix = compare::ends_with(state, value, affixes)?;
            Ok(has_suffix.into())
        }
        _ => Err(ErrorKind::UnknownMethod.into()),
    }
}
