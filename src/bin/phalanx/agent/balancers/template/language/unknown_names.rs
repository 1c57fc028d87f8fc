//! Finds misspelt names, even in branches that do not run. Otherwise such a mistake could stay
//! hidden until a drain makes its branch run.
//!
//! The check knows no types. A field is wrong only if nothing in the template could have it.
//!
//! A *sequence* is a run of tokens at one depth of brackets. A *test* is Jinja's named predicate,
//! as in `x is odd`.

use std::collections::BTreeSet;

use minijinja::{
    Environment,
    tests::{is_filter, is_test},
};

use super::{
    backend_value::{FIELDS, unknown_field_message},
    filters::METHODS,
    tokens::{Tag, TagToken},
};

const VARIABLES: [&str; 4] = ["node", "revision", "zone", "backends"];
const FUNCTIONS: [&str; 4] = ["caller", "dict", "namespace", "range"];
/// The filters whose first argument is the path of a field.
const ATTRIBUTE_FILTERS: [&str; 3] = ["selectattr", "rejectattr", "groupby"];
/// The fields of `loop`, and of the result of `groupby`.
const OTHER_FIELDS: [&str; 13] = [
    "depth",
    "depth0",
    "first",
    "grouper",
    "index",
    "index0",
    "last",
    "length",
    "list",
    "nextitem",
    "previtem",
    "revindex",
    "revindex0",
];

/// The names that a template introduces itself.
#[derive(Default)]
pub(super) struct DeclaredNames<'a> {
    /// The names and fields that the template tests with `is defined`, or gives a `default`.
    pub(super) optional_names: BTreeSet<&'a str>,
    /// The template's variables and macros, which it may define further down than their use.
    names: BTreeSet<&'a str>,
    /// The keys of the template's maps and namespaces.
    keys: BTreeSet<&'a str>,
    /// Whether the template uses all labels as one value or calls `dict`. If so, any field may
    /// exist.
    allows_any_field: bool,
}

impl<'a> DeclaredNames<'a> {
    pub(super) fn from_tags(tags: &[Tag<'a>]) -> Self {
        let mut declared = Self::default();
        for tag in tags {
            // The words before any `=` are the variables of a `set`, or the name of a macro.
            if let Some("set" | "macro") = tag.keyword() {
                let mut sides = tag.tokens[1..].split(|token| *token == TagToken::Punct("="));
                let target = sides.next().unwrap_or_default();
                declared.names.extend(target.iter().filter_map(as_word));
            }

            for sequence in tag.sequences() {
                for index in 0..sequence.len() {
                    declared.scan(&sequence[index], &sequence[index + 1..]);
                }
            }
        }

        declared
    }

    /// Records what a token declares, based on the tokens that follow it.
    fn scan(&mut self, token: &TagToken<'a>, rest: &[TagToken<'a>]) {
        use TagToken::{Filter, Group, Punct, Word};

        let Some(word) = as_word(token).or(token.field()).or(token.literal()) else {
            return;
        };

        match rest {
            // A key, as in `namespace(sum=0)` or `{"a": 1}`.
            [Punct("=" | ":"), ..] => {
                self.keys.insert(word);
            }
            // An optional name, as in `x is defined` or `x | default(1)`.
            [Word("is"), Word("defined" | "undefined"), ..]
            | [Word("is"), Word("not"), Word("defined" | "undefined"), ..]
            | [Filter("default" | "d"), ..] => {
                self.optional_names.insert(word);
            }
            // An optional field in a string, as in `selectattr("x", "defined")`.
            [Punct(","), argument, ..] if marks_optional(argument) => {
                self.optional_names.insert(word);
            }
            _ => {}
        }

        let is_indexed = matches!(rest.first(), Some(TagToken::Field(_) | Group('[', _)));
        let uses_all_labels = word == "labels" && !is_indexed;
        if word == "dict" || uses_all_labels {
            self.allows_any_field = true;
        }
    }

    /// Fails at the first filter, test, method or field that does not exist.
    pub(super) fn check_tags(
        &self,
        tags: &[Tag<'_>],
        environment: &Environment<'_>,
    ) -> Result<(), String> {
        for tag in tags {
            if let Some("extends" | "from" | "import" | "include") = tag.keyword() {
                return Err(format!(
                    "line {}: a template cannot load another file; use a macro",
                    tag.line
                ));
            }

            for sequence in tag.sequences() {
                for index in 0..sequence.len() {
                    let (before, rest) = sequence.split_at(index);
                    if let Some(error) = self.token_error(before, rest, environment) {
                        return Err(format!("line {}: {error}", tag.line));
                    }
                }
            }
        }

        Ok(())
    }

    /// The error in the first token of `rest`, given the tokens before it.
    fn token_error(
        &self,
        before: &[TagToken<'_>],
        rest: &[TagToken<'_>],
        environment: &Environment<'_>,
    ) -> Option<String> {
        use TagToken::{Field, Filter, Group, Punct, Word};

        match (before, rest) {
            (_, [Word(name), ..]) => word_error(before, name, environment),
            (_, [Filter(name), ..]) if !is_public_filter(name, environment) => Some(format!(
                "there is no filter {name:?}; see docs/template-language.md"
            )),
            // A method call.
            (_, [Field(name), Group('(', _), ..]) => method_error(name),
            // A label may have any name.
            ([.., labels], [Field(_), ..]) if labels.field() == Some("labels") => None,
            // A field of the list itself, as in `backends.web`.
            ([.., Word("backends")], [Field(name), ..])
                if !self.optional_names.contains(name) && !is_index(name) =>
            {
                Some(format!(
                    ".{name} of a list is undefined; use a loop, or backends[\"NAME\"]"
                ))
            }
            (_, [Field(name), ..]) => self.field_error(name),
            // A field in a string, as in `selectattr("down")`.
            (_, [Filter(name), Group('(', arguments), ..]) if ATTRIBUTE_FILTERS.contains(name) => {
                let first_argument = arguments.first()?;
                let path = first_argument.literal()?;
                let field = path.split('.').next()?;
                self.field_error(field)
            }
            // A field in a named argument, as in `sort(attribute="name")`.
            ([.., Word("attribute"), Punct("=")], [paths, ..]) => {
                let paths = paths.literal()?;
                let field = paths.split(['.', ',']).next()?;
                self.field_error(field.trim())
            }
            _ => None,
        }
    }

    fn field_error(&self, name: &str) -> Option<String> {
        let is_built_in = FIELDS.contains(&name) || OTHER_FIELDS.contains(&name) || is_index(name);
        let is_declared =
            self.allows_any_field || self.keys.contains(name) || self.optional_names.contains(name);
        if is_built_in || is_declared {
            return None;
        }

        Some(unknown_field_message(name))
    }

    /// Fails at the first use of a name that minijinja finds undeclared, unless phalanx or the
    /// template defines it.
    pub(super) fn check_names(
        &self,
        tags: &[Tag<'_>],
        undeclared: &BTreeSet<String>,
    ) -> Result<(), String> {
        // The tokens before the `in` of each open loop.
        let mut loop_targets = Vec::new();
        for tag in tags {
            match tag.keyword() {
                Some("for") => {
                    let mut sides = tag.tokens.split(|token| *token == TagToken::Word("in"));
                    loop_targets.push(sides.next().unwrap_or_default());
                }
                Some("endfor") => {
                    loop_targets.pop();
                }
                _ => {}
            }

            for name in tag.sequences().into_iter().flatten().filter_map(as_word) {
                let is_unknown = undeclared.contains(name) && !self.is_defined(name);
                if is_unknown && !is_loop_variable(name, &loop_targets) {
                    let line = tag.line;
                    let variables = VARIABLES.join(", ");
                    return Err(format!(
                        "line {line}: {name:?} where a \"text\", a number or one of {variables} should be; it is undefined"
                    ));
                }
            }
        }

        Ok(())
    }

    /// Whether phalanx or the template defines a name, or the template treats it as optional.
    fn is_defined(&self, name: &str) -> bool {
        let is_built_in = VARIABLES.contains(&name) || FUNCTIONS.contains(&name);
        is_built_in || self.names.contains(name) || self.optional_names.contains(name)
    }
}

/// Whether an argument makes the field before it optional, as in `selectattr("x", "defined")`.
fn marks_optional(argument: &TagToken<'_>) -> bool {
    matches!(argument.literal(), Some("defined" | "undefined"))
        || *argument == TagToken::Word("default")
}

/// The error in a word that is reserved, or that follows `is` and is not a test.
fn word_error(
    before: &[TagToken<'_>],
    name: &str,
    environment: &Environment<'_>,
) -> Option<String> {
    use TagToken::Word;

    if name.starts_with("__") {
        return Some(format!(
            "names that begin with __ are reserved; rename {name}"
        ));
    }

    let follows_is = matches!(before, [.., Word("is")] | [.., Word("is"), Word("not")]);
    // In `is not defined`, the name of the test follows the `not`.
    let is_test_name = follows_is && name != "not";
    if is_test_name && !is_test(&environment.empty_state(), name) {
        return Some(format!(
            "there is no test {name:?}; see docs/template-language.md"
        ));
    }

    None
}

/// Whether a filter exists, and is not one of the internal ones that `hooks` inserts.
fn is_public_filter(name: &str, environment: &Environment<'_>) -> bool {
    !name.starts_with("__") && is_filter(&environment.empty_state(), name)
}

fn method_error(name: &str) -> Option<String> {
    if METHODS.contains(&name) {
        return None;
    }

    Some(format!(
        "there is no method {name:?}; use a filter, or one of {}",
        METHODS.join(", ")
    ))
}

fn is_loop_variable(name: &str, loop_targets: &[&[TagToken<'_>]]) -> bool {
    let mut tokens = loop_targets.iter().copied().flatten();
    tokens.any(|token| as_word(token) == Some(name))
}

fn as_word<'a>(token: &TagToken<'a>) -> Option<&'a str> {
    if let TagToken::Word(word) = token {
        Some(word)
    } else {
        None
    }
}

/// Whether a field is a position, as in `pair.0`.
fn is_index(name: &str) -> bool {
    name.parse::<usize>().is_ok()
}
