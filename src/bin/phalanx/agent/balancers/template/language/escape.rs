//! Escapes what a template prints, and leaves the template's own strings as they are written.
//!
//! Those strings are marked safe. Jinja would escape a value as soon as it is joined with a safe string, which spoils it for
//! comparisons and for JSON. Here the result stays unescaped, and the way to print it is kept aside. A filter that does not know
//! of this returns a new string, which is then escaped as a whole.

use std::{borrow::Cow, collections::BTreeMap, fmt::Write as _, sync::Arc};

use minijinja::{
    AutoEscape, Error, ErrorKind, Output, State, Value, filters,
    value::{Kwargs, Rest, ValueKind, ValueOrKwargs},
};

use super::budget;

/// JSON grows with its indentation before minijinja charges for it.
const INDENT_MAX: usize = 16;

/// The printed forms of joined strings, by the address of the string. Holding the string keeps its address unique.
#[derive(Default)]
struct PrintedForms(BTreeMap<usize, (Arc<str>, String)>);

/// A string that is being joined from values and literals.
#[derive(Default)]
struct Joined {
    plain: String,
    printed: String,
}

impl Joined {
    fn push(&mut self, state: &State<'_, '_>, value: &Value) -> Result<(), Error> {
        let plain = text(state, value)?;
        let before = self.printed.len();
        self.plain += &plain;
        match printed_form(state, value) {
            Some(printed) => self.printed += printed,
            None if value.is_number() => self.printed += &plain,
            None => push_word(&mut self.printed, &plain),
        }
        budget::charge_bytes(state, plain.len() + self.printed.len() - before)
    }

    fn finish(self, state: &mut State<'_, '_>) -> Value {
        if self.plain == self.printed {
            return Value::from_safe_string(self.plain);
        }
        let plain = Arc::<str>::from(self.plain);
        let forms = state.get_or_insert_extension_with(PrintedForms::default);
        forms.0.insert(plain.as_ptr().addr(), (Arc::clone(&plain), self.printed));
        plain.into()
    }
}

/// The way to print a string that has literals in it.
fn printed_form<'a>(state: &'a State<'_, '_>, value: &'a Value) -> Option<&'a str> {
    let text = value.as_str()?;
    if value.is_safe() {
        return Some(text);
    }
    Some(&state.get_extension::<PrintedForms>()?.0.get(&text.as_ptr().addr())?.1)
}

pub(super) fn print(out: &mut Output<'_>, state: &mut State<'_, '_>, value: &Value) -> Result<(), Error> {
    let printed = match printed_form(state, value) {
        _ if value.is_number() || matches!(state.auto_escape(), AutoEscape::None) => text(state, value)?,
        Some(printed) => printed.into(),
        None => word(&text(state, value)?).into(),
    };
    out.write_str(&printed)?;
    budget::charge_output(state, printed.len())
}

/// A value as unescaped text. False is empty, as it was in 0.1.0.
pub(super) fn text<'a>(state: &State<'_, '_>, value: &'a Value) -> Result<Cow<'a, str>, Error> {
    Ok(match value.as_str() {
        Some(text) => text.into(),
        None if value.kind() == ValueKind::Bool => if value.is_true() { "true" } else { "" }.into(),
        None => all_defined(state, value)?.to_string().into(),
    })
}

pub(super) fn defined(value: &Value) -> Result<&Value, Error> {
    if value.is_undefined() { Err(ErrorKind::UndefinedError.into()) } else { Ok(value) }
}

fn all_defined<'a>(state: &State<'_, '_>, value: &'a Value) -> Result<&'a Value, Error> {
    budget::charge_parts(state, value, 0, &|part| defined(part).map(|_| true)).map(|()| value)
}

pub(super) fn concat(state: &mut State<'_, '_>, left: &Value, right: &Value) -> Result<Value, Error> {
    let mut joined = Joined::default();
    joined.push(state, left)?;
    joined.push(state, right)?;
    Ok(joined.finish(state))
}

#[expect(clippy::needless_pass_by_value, reason = "minijinja passes named arguments by value")]
pub(super) fn join(
    state: &mut State<'_, '_>,
    items: &Value,
    separator: Option<Value>,
    attribute: Option<&str>,
    named: Kwargs,
) -> Result<Value, Error> {
    let separator = separator.or(named.get("d")?);
    let attribute = attribute.or(named.get("attribute")?);
    named.assert_all_used()?;
    let mut joined = Joined::default();
    for (index, item) in defined(items)?.try_iter()?.checked().enumerate() {
        if let Some(separator) = separator.as_ref().filter(|_| index > 0) {
            joined.push(state, separator)?;
        }
        let mut path = attribute.iter().flat_map(|path| path.split('.'));
        joined.push(state, &path.try_fold(item?, |item, name| item.get_attr(name))?)?;
    }
    Ok(joined.finish(state))
}

pub(super) fn replace(
    state: &mut State<'_, '_>,
    value: &Value,
    old: &Value,
    new: &Value,
    count: Option<usize>,
) -> Result<Value, Error> {
    let old = text(state, old)?;
    let pieces = count.unwrap_or(usize::MAX).saturating_add(1);
    let replaced = |whole: &str, as_value: fn(String) -> Value| {
        let mut joined = Joined::default();
        for (index, piece) in whole.splitn(pieces, &*old).enumerate() {
            if index > 0 {
                joined.push(state, new)?;
            }
            joined.push(state, &as_value(piece.into()))?;
        }
        Ok::<_, Error>(joined)
    };
    let plain = text(state, value)?;
    let mut joined = replaced(&plain, Value::from)?;
    // Escaping may have hidden a match or made one. The whole string then counts as a value.
    let has_same_matches = |printed: &&str| printed.matches(&*old).count() == plain.matches(&*old).count();
    if let Some(printed) = printed_form(state, value).filter(has_same_matches) {
        joined.printed = replaced(printed, Value::from_safe_string)?.printed;
    }
    Ok(joined.finish(state))
}

/// Applies one of minijinja's filters to both forms of a string.
pub(super) fn on_both_forms(
    state: &mut State<'_, '_>,
    value: &Value,
    filter: &str,
    arguments: Rest<ValueOrKwargs>,
) -> Result<Value, Error> {
    let printed = printed_form(state, value).map(|printed| Value::from_safe_string(printed.into()));
    let mut arguments = arguments.into_values();
    arguments.insert(0, defined(value)?.to_string().into());
    let plain = state.apply_filter(filter, &arguments)?;
    let Some(printed) = printed else { return Ok(plain) };
    arguments[0] = printed;
    let printed = state.apply_filter(filter, &arguments)?.to_string();
    budget::charge_bytes(state, printed.len())?;
    Ok(Joined { plain: plain.to_string(), printed }.finish(state))
}

/// Keeps a slice of a safe string safe.
pub(super) fn slice_of(slice: Value, whole: &Value) -> Value {
    if whole.is_safe() { Value::from_safe_string(slice.to_string()) } else { slice }
}

pub(super) fn force(state: &State<'_, '_>, value: &Value) -> Result<Value, Error> {
    Ok(Value::from_safe_string(word(&text(state, value)?)))
}

/// Quotes a single value for JSON, YAML or JavaScript, also escaping characters that are special to shells and HTML.
pub(super) fn json(state: &mut State<'_, '_>, value: &Value) -> Result<Value, Error> {
    if value.as_object().is_some() {
        return state.apply_filter("tojson", std::slice::from_ref(value));
    }
    let is_plain = |c: char| c == ' ' || c.is_ascii_graphic() && !"\"\\$`'<>&".contains(c);
    Ok(Value::from_safe_string(format!("\"{}\"", with_unicode_escapes(&text(state, value)?, is_plain))))
}

/// Writes any value as JSON of its own type. minijinja escapes the characters that are special to HTML, but not to shells.
pub(super) fn tojson(
    state: &State<'_, '_>,
    value: &Value,
    indent: Option<Value>,
    named: Kwargs,
) -> Result<Value, Error> {
    let indent = indent.or(named.get("indent")?);
    if indent.as_ref().and_then(Value::as_usize) > Some(INDENT_MAX) {
        return Err(Error::new(ErrorKind::InvalidOperation, format!("indent by at most {INDENT_MAX}")));
    }
    let json = filters::tojson(all_defined(state, value)?, indent, named)?.to_string();
    Ok(Value::from_safe_string(with_unicode_escapes(&json, |c| c <= '~' && !"$`".contains(c))))
}

fn with_unicode_escapes(text: &str, is_plain: impl Fn(char) -> bool) -> String {
    let mut escaped = String::with_capacity(text.len());
    for unit in text.encode_utf16() {
        match char::from_u32(unit.into()) {
            Some(c) if is_plain(c) => escaped.push(c),
            _ => _ = write!(escaped, "\\u{unit:04x}"),
        }
    }
    escaped
}

/// Percent-encodes a value into a single word that is inert in a configuration file, shell command or path.
fn word(value: &str) -> String {
    let mut word = String::with_capacity(value.len());
    push_word(&mut word, value);
    word
}

fn push_word(out: &mut String, value: &str) {
    let continues = out.ends_with(|c: char| c.is_ascii_alphanumeric() || c == '_');
    for (index, byte) in value.bytes().enumerate() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'_' | b':' | b'[' | b']' => out.push(byte.into()),
            b'.' | b'-' if continues || index > 0 => out.push(byte.into()),
            byte => _ = write!(out, "%{byte:02X}"),
        }
    }
}
