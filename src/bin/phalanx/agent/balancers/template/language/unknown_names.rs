//! Finds misspelt names also in branches that do not run, or a drain would be the first to reach
//! them.
//!
//! It knows no types. A field is wrong only if nothing in the template could have it.

use std::collections::BTreeSet;

use minijinja::{
    Environment,
    tests::{is_filter, is_test},
};

use super::{
    backend_value::{FIELDS, unknown_field},
    filters::METHODS,
    tokens::{Tag, TagToken},
};

const VARIABLES: [&str; 4] = ["node", "revision", "zone", "backends"];
const FUNCTIONS: [&str; 4] = ["caller", "dict", "namespace", "range"];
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

/// The words that a template introduces itself.
#[derive(Default)]
pub(super) struct OwnWords<'a> {
    /// The names and fields that it tests with `is defined`, or gives a `default`.
    pub(super) optional: BTreeSet<&'a str>,
    /// Its variables and macros, which it may define further down than their use.
    names: BTreeSet<&'a str>,
    /// The keys of its maps and namespaces.
    keys: BTreeSet<&'a str>,
    /// It hands on labels as a whole or calls `dict`, so that any field may exist.
    has_any_key: bool,
}

impl<'a> OwnWords<'a> {
    pub(super) fn of(tags: &[Tag<'a>]) -> Self {
        let mut declared = Self::default();
        for tag in tags {
            if let Some("set" | "macro") = tag.keyword() {
                let target = tag.tokens[1..]
                    .split(|token| *token == TagToken::Sign("="))
                    .next()
                    .unwrap_or_default();
                declared.names.extend(target.iter().filter_map(word_of));
            }
            for run in tag.runs() {
                for index in 0..run.len() {
                    declared.read(&run[index], &run[index + 1..]);
                }
            }
        }
        declared
    }

    fn read(&mut self, token: &TagToken<'a>, rest: &[TagToken<'a>]) {
        use TagToken::{Filter, Group, Sign, Word};

        let Some(word) = word_of(token).or(token.field()).or(token.literal()) else {
            return;
        };
        match rest {
            [Sign("=" | ":"), ..] => _ = self.keys.insert(word),
            [Word("is"), Word("defined" | "undefined"), ..]
            | [Word("is"), Word("not"), Word("defined" | "undefined"), ..]
            | [Filter("default" | "d"), ..] => _ = self.optional.insert(word),
            [Sign(","), test, ..]
                if matches!(test.literal(), Some("defined" | "undefined"))
                    || *test == Word("default") =>
            {
                self.optional.insert(word);
            }
            _ => {}
        }
        let is_whole = !matches!(rest.first(), Some(TagToken::Field(_) | Group('[', _)));
        self.has_any_key |= word == "dict" || word == "labels" && is_whole;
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
            let mut places = tag
                .runs()
                .into_iter()
                .flat_map(|run| (0..run.len()).map(move |at| run.split_at(at)));
            if let Some(fault) =
                places.find_map(|(before, rest)| self.fault(before, rest, environment))
            {
                return Err(format!("line {}: {fault}", tag.line));
            }
        }
        Ok(())
    }

    /// The mistake in the first of `rest`, given the tokens before it.
    fn fault(
        &self,
        before: &[TagToken<'_>],
        rest: &[TagToken<'_>],
        environment: &Environment<'_>,
    ) -> Option<String> {
        use TagToken::{Field, Filter, Group, Word};

        match (before, rest) {
            (_, [Word(name), ..]) if name.starts_with("__") => Some(format!(
                "names that begin with __ are reserved; rename {name}"
            )),
            (_, [Filter(name), ..])
                if name.starts_with("__") || !is_filter(&environment.empty_state(), name) =>
            {
                Some(format!(
                    "there is no filter {name:?}; see docs/template-language.md"
                ))
            }
            ([.., Word("is")] | [.., Word("is"), Word("not")], [Word(name), ..]) => {
                let is_known = *name == "not" || is_test(&environment.empty_state(), name);
                (!is_known)
                    .then(|| format!("there is no test {name:?}; see docs/template-language.md"))
            }
            (_, [Field(name), Group('(', _), ..]) => (!METHODS.contains(name)).then(|| {
                format!(
                    "there is no method {name:?}; use a filter, or one of {}",
                    METHODS.join(", ")
                )
            }),
            ([.., labels], [Field(_), ..]) if labels.field() == Some("labels") => None,
            ([.., Word("backends")], [Field(name), ..])
                if !self.optional.contains(name) && !is_index(name) =>
            {
                Some(format!(
                    ".{name} of a list is undefined; use a loop, or backends[\"NAME\"]"
                ))
            }
            (_, [Field(name), ..]) => self.field_fault(name),
            (
                _,
                [
                    Filter("selectattr" | "rejectattr" | "groupby"),
                    Group('(', path),
                    ..,
                ],
            ) => self.field_fault(path.first()?.literal()?.split('.').next()?),
            ([.., Word("attribute"), TagToken::Sign("=")], [path, ..]) => {
                self.field_fault(path.literal()?.split(['.', ',']).next()?.trim())
            }
            _ => None,
        }
    }

    fn field_fault(&self, name: &str) -> Option<String> {
        let is_built_in = FIELDS.contains(&name) || OTHER_FIELDS.contains(&name) || is_index(name);
        let is_declared =
            self.has_any_key || self.keys.contains(name) || self.optional.contains(name);
        (!is_built_in && !is_declared).then(|| unknown_field(name))
    }

    /// Fails at the first use of a name that minijinja finds undeclared, unless it is ours or the
    /// template's.
    pub(super) fn check_names(
        &self,
        tags: &[Tag<'_>],
        undeclared: &BTreeSet<String>,
    ) -> Result<(), String> {
        let is_unknown = |name: &&str| {
            let is_known =
                VARIABLES.contains(name) || FUNCTIONS.contains(name) || self.names.contains(name);
            undeclared.contains(*name) && !is_known && !self.optional.contains(name)
        };
        let mut loop_names = Vec::new();
        for tag in tags {
            match tag.keyword() {
                Some("for") => {
                    loop_names.push(
                        tag.tokens
                            .split(|token| *token == TagToken::Word("in"))
                            .next(),
                    );
                }
                Some("endfor") => _ = loop_names.pop(),
                _ => {}
            }
            let is_of_loop = |name: &&str| {
                loop_names
                    .iter()
                    .flatten()
                    .copied()
                    .flatten()
                    .any(|it| word_of(it) == Some(name))
            };
            let mut words = tag
                .runs()
                .into_iter()
                .flatten()
                .filter_map(word_of)
                .filter(is_unknown);
            if let Some(name) = words.find(|name| !is_of_loop(name)) {
                let line = tag.line;
                let known = VARIABLES.join(", ");
                return Err(format!(
                    "line {line}: {name:?} where a \"text\", a number or one of {known} should be; it is undefined"
                ));
            }
        }
        Ok(())
    }
}

fn word_of<'a>(token: &TagToken<'a>) -> Option<&'a str> {
    if let TagToken::Word(word) = token {
        Some(word)
    } else {
        None
    }
}

fn is_index(name: &str) -> bool {
    name.parse::<usize>().is_ok()
}
