//! Compares values for templates. A missing label equals the empty string, and is neither less nor
//! more than anything.
//!
//! Values are compared as they were before escaping, which `plain_text` and `unescaped` undo. A
//! *test* is Jinja's named predicate, as in `x is eq 1`. *Fuel* is minijinja's allowance of work
//! for one rendering.

use std::cmp::Ordering;

use minijinja::{Environment, Error, State, Value, value::ValueKind};

use super::{
    backend_value::PLACEHOLDER_POOL,
    backends::TemplateBackends,
    escape::{plain_text, unescaped},
};

/// The names of each operator as a test.
const TESTS: [(&str, &[&str]); 7] = [
    ("==", &["==", "eq", "equalto"]),
    ("!=", &["!=", "ne"]),
    ("<", &["<", "lt", "lessthan"]),
    ("<=", &["<=", "le"]),
    (">", &[">", "gt", "greaterthan"]),
    (">=", &[">=", "ge"]),
    ("in", &["in"]),
];
/// The charge for each element of a list that `in` compares.
const FUEL_PER_COMPARISON: u64 = 1;

/// Replaces minijinja's comparison tests with ours, and adds the filter that evaluates operators.
pub(super) fn add_to(environment: &mut Environment<'static>) {
    for (operator, names) in TESTS {
        for name in names {
            add_operator_test(environment, name, operator);
        }
    }

    environment.add_test("contains", contains);
    environment.add_test("startingwith", starts_with);
    environment.add_test("endingwith", ends_with);
    environment.add_filter("__compare", compare_hook);
}

fn add_operator_test(
    environment: &mut Environment<'static>,
    name: &'static str,
    operator: &'static str,
) {
    environment.add_test(
        name,
        move |state: &State<'_, '_>, left: &Value, right: &Value| {
            evaluate(state, left, operator, right)
        },
    );
}

/// Evaluates an operator. `hooks` rewrites each comparison of a template into a call of this.
///
/// When a template is compiled, a dry run renders it for one placeholder backend. The values that
/// the placeholder's pool is compared with are recorded, because they are the pools that the
/// template selects.
fn compare_hook(
    state: &State<'_, '_>,
    left: &Value,
    operator: &str,
    right: &Value,
) -> Result<bool, Error> {
    if matches!(operator, "==" | "in") {
        for (side, other) in [(left, right), (right, left)] {
            if is_placeholder_pool(side)? {
                TemplateBackends::record_pools(state, other);
            }
        }
    }

    evaluate(state, left, operator, right)
}

/// Whether a value is the placeholder backend's pool, or a list that begins with it.
fn is_placeholder_pool(value: &Value) -> Result<bool, Error> {
    let pool = if value.kind() == ValueKind::Seq {
        value.get_item_by_index(0)?
    } else {
        value.clone()
    };

    Ok(pool.as_str() == Some(PLACEHOLDER_POOL))
}

fn evaluate(
    state: &State<'_, '_>,
    left: &Value,
    operator: &str,
    right: &Value,
) -> Result<bool, Error> {
    match operator {
        "==" => is_equal(state, left, right),
        "!=" => Ok(!is_equal(state, left, right)?),
        "in" => is_in(state, left, right),
        "not in" => Ok(!is_in(state, left, right)?),
        _ => evaluate_ordering(state, left, operator, right),
    }
}

/// Evaluates `<`, `<=`, `>` or `>=`.
fn evaluate_ordering(
    state: &State<'_, '_>,
    left: &Value,
    operator: &str,
    right: &Value,
) -> Result<bool, Error> {
    if left.is_undefined() || right.is_undefined() {
        return Ok(false);
    }

    let left = unescaped(state, left)?;
    let right = unescaped(state, right)?;

    let accepts_less = operator.starts_with('<');
    let accepts_equal = operator.ends_with('=');
    Ok(match left.cmp(&right) {
        Ordering::Less => accepts_less,
        Ordering::Equal => accepts_equal,
        Ordering::Greater => !accepts_less,
    })
}

/// Single values of different types are equal if they print the same, so `port == "80"` is true.
fn is_equal(state: &State<'_, '_>, left: &Value, right: &Value) -> Result<bool, Error> {
    use ValueKind::{Bool, Number, String, Undefined};

    match (left.kind(), right.kind()) {
        (Undefined, _) => is_equal(state, &"".into(), right),
        (_, Undefined) => is_equal(state, left, &"".into()),
        (Number, Number) => Ok(left == right),
        (Bool | Number | String, Bool | Number | String) => {
            let left_text = plain_text(state, left)?;
            let right_text = plain_text(state, right)?;
            Ok(left_text == right_text)
        }
        _ => {
            let plain_left = unescaped(state, left)?;
            let plain_right = unescaped(state, right)?;
            Ok(plain_left == plain_right)
        }
    }
}

fn contains(state: &State<'_, '_>, container: &Value, item: &Value) -> Result<bool, Error> {
    is_in(state, item, container)
}

/// Evaluates `item in container`. A name is in `backends` if a backend of the list has it.
fn is_in(state: &State<'_, '_>, item: &Value, container: &Value) -> Result<bool, Error> {
    if let Some(backends) = container.downcast_object_ref::<TemplateBackends>()
        && let Some(name) = item.as_str()
    {
        return Ok(backends.is_listed(name));
    }

    if container.kind() == ValueKind::Seq {
        for element in container.try_iter()? {
            state.consume_fuel(FUEL_PER_COMPARISON)?;
            if is_equal(state, &element, item)? {
                return Ok(true);
            }
        }
        return Ok(false);
    }

    if item.is_undefined() || container.is_undefined() {
        return Ok(false);
    }

    let container = if container.kind() == ValueKind::String {
        unescaped(state, container)?
    } else {
        container.clone()
    };
    let item = unescaped(state, item)?;
    minijinja::tests::is_in(state, &item, &container)
}

pub(super) fn starts_with(
    state: &State<'_, '_>,
    subject: &Value,
    affixes: &Value,
) -> Result<bool, Error> {
    matches_any(state, subject, affixes, |subject, affix| {
        subject.starts_with(affix)
    })
}

pub(super) fn ends_with(
    state: &State<'_, '_>,
    subject: &Value,
    affixes: &Value,
) -> Result<bool, Error> {
    matches_any(state, subject, affixes, |subject, affix| {
        subject.ends_with(affix)
    })
}

/// Whether `subject` has a prefix or suffix. `affixes` is one string or a list of them.
fn matches_any(
    state: &State<'_, '_>,
    subject: &Value,
    affixes: &Value,
    has_affix: fn(&str, &str) -> bool,
) -> Result<bool, Error> {
    if subject.is_undefined() || affixes.is_undefined() {
        return Ok(false);
    }

    let subject = plain_text(state, subject)?;
    if affixes.as_object().is_none() {
        let affix = plain_text(state, affixes)?;
        return Ok(has_affix(&subject, &affix));
    }

    let affixes = unescaped(state, affixes)?;
    for affix in affixes.try_iter()? {
        if let Some(affix) = affix.as_str()
            && has_affix(&subject, affix)
        {
            return Ok(true);
        }
    }

    Ok(false)
}
