//! Escapes the values that a template prints. The template's own strings are *safe* in minijinja's
//! terms, and stay as they are written.
//!
//! A *mark* replaces a byte that will be percent-encoded when the file is complete; see
//! `percent_encoding`.
//!
//! *Plain* text has no marks. To *charge* for a value is to count its size against the rendering's
//! limits; see `budget`.

use std::{borrow::Cow, fmt::Write as _};

use minijinja::{
    AutoEscape, Error, ErrorKind, Output, State, Value, filters,
    value::{Kwargs, ValueKind},
};

use super::{
    backend_value::BackendItem,
    budget,
    percent_encoding::{self, add_marks, undo_marks},
};

/// The maximum indentation of JSON. The output grows with it before minijinja charges for the
/// bytes.
const INDENT_MAX: usize = 16;

/// Prints the value of a `{{ }}` tag: with marks, unless the template has switched escaping off.
pub(super) fn print(
    out: &mut Output<'_>,
    state: &mut State<'_, '_>,
    value: &Value,
) -> Result<(), Error> {
    let is_escaped = !matches!(state.auto_escape(), AutoEscape::None);
    let printed = if is_escaped {
        printed_text(state, value)?
    } else {
        plain_text(state, value)?
    };

    Ok(out.write_str(&printed)?)
}

/// A value as it is printed, with marks.
fn printed_text<'a>(state: &State<'_, '_>, value: &'a Value) -> Result<Cow<'a, str>, Error> {
    if let Some(text) = value.as_str()
        && value.is_safe()
    {
        return Ok(text.into());
    }

    let plain = plain_text(state, value)?;
    if value.is_number() {
        return Ok(plain);
    }

    Ok(add_marks(&plain).into())
}

/// A value as unescaped text. False is empty.
pub(super) fn plain_text<'a>(
    state: &State<'_, '_>,
    value: &'a Value,
) -> Result<Cow<'a, str>, Error> {
    if let Some(text) = value.as_str() {
        return Ok(undo_marks(text));
    }

    if value.kind() == ValueKind::Bool {
        let text = if value.is_true() { "true" } else { "" };
        return Ok(text.into());
    }

    let plain = unescaped(state, value)?;
    Ok(plain.to_string().into())
}

/// A copy of a value in which no string has marks. Charges for the copy, and fails if any part is
/// undefined.
pub(super) fn unescaped(state: &State<'_, '_>, value: &Value) -> Result<Value, Error> {
    budget::charge(state, value)?;
    without_marks(state, value)
}

fn without_marks(state: &State<'_, '_>, value: &Value) -> Result<Value, Error> {
    match value.kind() {
        ValueKind::Undefined => reject_undefined(state, value),
        ValueKind::String => {
            let plain = undo_marks(value.as_str().unwrap_or_default());
            Ok(plain.as_ref().into())
        }
        ValueKind::Seq | ValueKind::Iterable => value
            .try_iter()?
            .map(|item| without_marks(state, &item))
            .collect(),
        ValueKind::Map if BackendItem::from_value(value).is_none() => {
            let mut pairs = Vec::new();
            for key in value.try_iter()? {
                let plain_key = without_marks(state, &key)?;
                let entry = value.get_item(&key)?;
                let plain_value = without_marks(state, &entry)?;
                pairs.push((plain_key, plain_value));
            }
            Ok(Value::from_pairs(pairs))
        }
        _ => Ok(value.clone()),
    }
}

/// Raises minijinja's error for a value that is undefined. The exception is the result of an `if`
/// without `else`, which becomes the empty string.
pub(super) fn reject_undefined(state: &State<'_, '_>, undefined: &Value) -> Result<Value, Error> {
    // Only minijinja can distinguish the two kinds, and its `string` filter does.
    filters::string(state, undefined)
}

/// Joins values and the template's own strings. If no piece is such a string, the result is an
/// unsafe value like its pieces.
fn concatenate(state: &State<'_, '_>, pieces: &[Value]) -> Result<Value, Error> {
    let is_safe = pieces.iter().any(Value::is_safe);

    let mut result = String::new();
    for piece in pieces {
        let text = if is_safe {
            printed_text(state, piece)?
        } else {
            plain_text(state, piece)?
        };
        budget::charge_bytes(state, text.len())?;
        result += &text;
    }

    if is_safe {
        Ok(Value::from_safe_string(result))
    } else {
        Ok(result.into())
    }
}

/// The `join` filter. It escapes each item and the separator by themselves, so that the template's
/// own strings stay as they are written. Jinja names the separator `d`.
#[expect(
    clippy::needless_pass_by_value,
    reason = "minijinja passes named arguments by value"
)]
pub(super) fn join(
    state: &State<'_, '_>,
    items: &Value,
    separator: Option<Value>,
    attribute: Option<&str>,
    kwargs: Kwargs,
) -> Result<Value, Error> {
    let separator_by_name = kwargs.get("d")?;
    let attribute_by_name = kwargs.get("attribute")?;
    let separator = separator.or(separator_by_name);
    let attribute = attribute.or(attribute_by_name);
    kwargs.assert_all_used()?;

    let mut pieces = Vec::new();
    for item in items.try_iter()?.checked() {
        if !pieces.is_empty() {
            pieces.extend(separator.clone());
        }

        let mut value = item?;
        for name in attribute.iter().flat_map(|path| path.split('.')) {
            value = value.get_attr(name)?;
        }
        pieces.push(value);
    }

    concatenate(state, &pieces)
}

/// Replaces matches in the plain text, so that escaping neither hides a match nor creates one.
pub(super) fn replace(
    state: &State<'_, '_>,
    value: &Value,
    old: &Value,
    new: &Value,
    count: Option<usize>,
) -> Result<Value, Error> {
    let old = plain_text(state, old)?;
    let subject = plain_text(state, value)?;
    let replacements_max = count.unwrap_or(usize::MAX);
    let pieces_max = replacements_max.saturating_add(1);

    // `rest` follows the same position in the marked text, from which a safe string's pieces are
    // taken.
    let mut rest = value.as_str().unwrap_or_default();
    let mut pieces = Vec::new();
    for piece in subject.splitn(pieces_max, &*old) {
        budget::charge_bytes(state, piece.len())?;

        if !pieces.is_empty() {
            pieces.push(new.clone());
            let (_matched, after_match) = percent_encoding::split_at_plain(rest, old.len());
            rest = after_match;
        }

        let (with_marks, after) = percent_encoding::split_at_plain(rest, piece.len());
        rest = after;
        if value.is_safe() {
            pieces.push(Value::from_safe_string(with_marks.into()));
        } else {
            pieces.push(piece.into());
        }
    }

    concatenate(state, &pieces)
}

/// Keeps a slice of a safe string safe.
pub(super) fn preserve_safety(slice: Value, original: &Value) -> Value {
    if original.is_safe() {
        Value::from_safe_string(slice.to_string())
    } else {
        slice
    }
}

/// The `safe` filter. It undoes the marks too, so that nothing in the text is encoded later.
pub(super) fn safe(text: &str) -> Value {
    Value::from_safe_string(undo_marks(text).into())
}

/// The filters `forceescape` and `urlencode`. They percent-encode immediately, even the template's
/// own strings. The result is safe, so that it is not encoded again.
pub(super) fn force_escape(state: &State<'_, '_>, value: &Value) -> Result<Value, Error> {
    let plain = plain_text(state, value)?;
    let marked_text = add_marks(&plain);
    let encoded = percent_encoding::encode_marks(&marked_text);
    Ok(Value::from_safe_string(encoded))
}

/// Quotes a single value for JSON, YAML or JavaScript, also escaping characters that are special to
/// shells and HTML. Braces are too: Traefik reads its file as a template of its own.
pub(super) fn json(state: &mut State<'_, '_>, value: &Value) -> Result<Value, Error> {
    if value.as_object().is_some() {
        return state.apply_filter("tojson", std::slice::from_ref(value));
    }

    let is_plain = |c: char| c == ' ' || (c.is_ascii_graphic() && !"\"\\$`'<>&{}".contains(c));
    let text = plain_text(state, value)?;
    let escaped = with_unicode_escapes(&text, is_plain);
    Ok(Value::from_safe_string(format!("\"{escaped}\"")))
}

/// Writes any value as JSON of its own type. minijinja escapes the characters that are special to
/// HTML, but not to shells.
pub(super) fn tojson(
    state: &State<'_, '_>,
    value: &Value,
    indent: Option<Value>,
    kwargs: Kwargs,
) -> Result<Value, Error> {
    let indent_by_name = kwargs.get("indent")?;
    let indent = indent.or(indent_by_name);
    if let Some(width) = indent.as_ref().and_then(Value::as_usize)
        && width > INDENT_MAX
    {
        let message = format!("indent by at most {INDENT_MAX}");
        return Err(Error::new(ErrorKind::InvalidOperation, message));
    }

    let plain_value = unescaped(state, value)?;
    let json = filters::tojson(&plain_value, indent, kwargs)?.to_string();

    let mut position = JsonPosition::default();
    let is_plain = |c: char| {
        let is_brace_in_string = position.advance(c) && "{}".contains(c);
        c <= '~' && !"$`".contains(c) && !is_brace_in_string
    };
    let escaped = with_unicode_escapes(&json, is_plain);
    Ok(Value::from_safe_string(escaped))
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum JsonPosition {
    #[default]
    Outside,
    InString,
    AfterBackslash,
}

impl JsonPosition {
    /// Moves past a character, and returns whether a string goes on after it.
    fn advance(&mut self, character: char) -> bool {
        *self = match (*self, character) {
            (Self::Outside, '"') | (Self::AfterBackslash, _) => Self::InString,
            (Self::InString, '"') => Self::Outside,
            (Self::InString, '\\') => Self::AfterBackslash,
            (position, _) => position,
        };
        *self != Self::Outside
    }
}

/// Writes each character as `\uXXXX`, unless `is_plain` accepts it.
fn with_unicode_escapes(text: &str, mut is_plain: impl FnMut(char) -> bool) -> String {
    let mut escaped = String::with_capacity(text.len());
    for unit in text.encode_utf16() {
        match char::from_u32(unit.into()) {
            Some(c) if is_plain(c) => escaped.push(c),
            _ => {
                let _ = write!(escaped, "\\u{unit:04x}");
            }
        }
    }

    escaped
}
