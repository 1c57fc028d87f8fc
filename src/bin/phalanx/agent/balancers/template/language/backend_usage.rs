//! Reads from a template's tags which backends and pools it uses. Any form that is not plain counts
//! as unknown.

use std::collections::BTreeSet;

use super::{
    loops::{ForTag, Loops, PoolTest, literal_pools},
    pools::KEEP_BACKENDS,
    tokens::{self, Tag, TagToken},
};

/// The facts that a template's text gives.
#[derive(Debug, Default)]
pub(in super::super) struct TemplateFacts {
    /// The backends that it selects by name.
    pub(crate) named: BTreeSet<String>,
    /// The names that it compares a backend's pool with.
    pub(crate) compared_pools: BTreeSet<String>,
    /// For each use of `backends` as a list, the pools that it is known to be limited to.
    lists: Vec<Option<BTreeSet<String>>>,
    looks_up: bool,
    pub(super) reads_revision: bool,
}

impl TemplateFacts {
    pub(super) fn of(tags: &[Tag<'_>], loops: &Loops<'_, '_>) -> Self {
        let mut usage = Self::default();
        for (tag_index, tag) in tags.iter().enumerate() {
            let for_tag = loops.get(&tag_index);
            for run in tag.runs() {
                usage.read(run, for_tag);
            }
        }
        usage
    }

    pub(crate) fn lists_backends(&self) -> bool {
        !self.lists.is_empty()
    }

    pub(crate) fn uses_backends(&self) -> bool {
        self.lists_backends() || self.looks_up
    }

    /// The pools that the template takes backends from; `None` unless each use of `backends`
    /// plainly selects by pool.
    pub(crate) fn pools(&self) -> Option<BTreeSet<String>> {
        if self.looks_up {
            return None;
        }
        let pools: Option<Vec<_>> = self.lists.iter().map(Option::as_ref).collect();
        Some(pools?.into_iter().flatten().cloned().collect())
    }

    fn read(&mut self, run: &[TagToken<'_>], for_tag: Option<&ForTag<'_, '_>>) {
        let tests = tokens::clauses(run)
            .into_iter()
            .filter_map(|(clause, _)| PoolTest::of(clause));
        self.compared_pools
            .extend(tests.filter_map(|test| test.literal_pools()).flatten());
        for index in 0..run.len() {
            match &run[index..] {
                [TagToken::Word("revision"), ..] => self.reads_revision = true,
                [
                    TagToken::Word("backends"),
                    key @ TagToken::Group('[', inner),
                    ..,
                ] if !is_position(inner) => {
                    self.looks_up = true;
                    self.named.extend(key.field().map(Into::into));
                }
                [TagToken::Word("backends"), filters @ ..] => {
                    let for_tag =
                        for_tag.filter(|for_tag| for_tag.list.as_ptr() == run[index..].as_ptr());
                    self.lists.push(limit_of(filters, for_tag));
                }
                rest => self
                    .compared_pools
                    .extend(selected_pools(rest).into_iter().flatten()),
            }
        }
    }
}

/// Whether a subscript is a number or a slice, and not a name.
fn is_position(key: &[TagToken<'_>]) -> bool {
    let is_number = |word: &str| word.starts_with(|c: char| c.is_ascii_digit());
    key.contains(&TagToken::Sign(":"))
        || matches!(key, [TagToken::Word(word)] | [TagToken::Sign("-"), TagToken::Word(word)] if is_number(word))
}

/// The pools that `backends` is limited to by the filters after it, and by the condition of the
/// loop that goes over it.
fn limit_of(
    mut filters: &[TagToken<'_>],
    for_tag: Option<&ForTag<'_, '_>>,
) -> Option<BTreeSet<String>> {
    let mut limits = Vec::new();
    while let [TagToken::Filter(name), rest @ ..] = filters
        && KEEP_BACKENDS.contains(name)
    {
        limits.extend(selected_pools(filters));
        filters = if let [TagToken::Group('(', _), rest @ ..] = rest {
            rest
        } else {
            rest
        };
    }
    if let [TagToken::Word("if"), ..] = filters {
        limits.extend(for_tag.and_then(ForTag::possible_pools));
    }
    (!limits.is_empty()).then(|| limits.into_iter().flatten().collect())
}

/// The pools that a `selectattr` at the start of these tokens names.
fn selected_pools(tokens: &[TagToken<'_>]) -> Option<BTreeSet<String>> {
    let [
        TagToken::Filter("selectattr"),
        TagToken::Group('(', arguments),
        ..,
    ] = tokens
    else {
        return None;
    };
    let [
        field,
        TagToken::Sign(","),
        test,
        TagToken::Sign(","),
        pools @ ..,
    ] = &arguments[..]
    else {
        return None;
    };
    match (field.literal()?, test.literal()?) {
        ("pool", "==" | "eq" | "equalto") | ("pools", "contains") => literal_pools(pools, false),
        ("pool", "in") => literal_pools(pools, true),
        _ => None,
    }
}
