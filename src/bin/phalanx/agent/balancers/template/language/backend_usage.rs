//! Reads from a template's tags which backends and pools it uses. Any form that is not recognised
//! counts as unknown.
//!
//! A *sequence* is a run of tokens at one depth of brackets. A *clause* is a part of it between
//! words such as `and` and `or`.

use std::collections::BTreeSet;

use super::{
    loops::{ForTag, Loops, PoolTest, literal_pools},
    pools::SUBSET_FILTERS,
    tokens::{self, Tag, TagToken},
};

/// A template's use of backends and pools, as far as its text shows it.
#[derive(Debug, Default)]
pub(in super::super) struct BackendUsage {
    /// The backends that the template selects by name.
    pub(crate) named_backends: BTreeSet<String>,
    /// The names that the template compares a backend's pool with.
    pub(crate) compared_pools: BTreeSet<String>,
    /// For each use of `backends` as a list, the pools that it is limited to; `None` if no limit is
    /// known.
    list_pools: Vec<Option<BTreeSet<String>>>,
    /// Whether the template looks up a backend by name.
    has_lookup: bool,
    pub(super) reads_revision: bool,
}

impl BackendUsage {
    pub(super) fn from_tags(tags: &[Tag<'_>], loops: &Loops<'_, '_>) -> Self {
        let mut usage = Self::default();
        for (tag_index, tag) in tags.iter().enumerate() {
            let for_tag = loops.get(&tag_index);
            for sequence in tag.sequences() {
                usage.scan(sequence, for_tag);
            }
        }

        usage
    }

    pub(crate) fn lists_backends(&self) -> bool {
        !self.list_pools.is_empty()
    }

    pub(crate) fn uses_backends(&self) -> bool {
        self.lists_backends() || self.has_lookup
    }

    /// The pools that the template takes backends from; `None` unless each use of `backends`
    /// explicitly selects by pool.
    pub(crate) fn pools(&self) -> Option<BTreeSet<String>> {
        if self.has_lookup {
            return None;
        }

        let mut all_pools = BTreeSet::new();
        for pools in &self.list_pools {
            // A single use without a limit may take backends from any pool.
            let pools = pools.as_ref()?;
            all_pools.extend(pools.iter().cloned());
        }

        Some(all_pools)
    }

    /// Records the uses in one sequence of tokens at the same depth of brackets.
    fn scan(&mut self, sequence: &[TagToken<'_>], for_tag: Option<&ForTag<'_, '_>>) {
        for (clause, _) in tokens::clauses(sequence) {
            if let Some(test) = PoolTest::parse(clause)
                && let Some(pools) = test.literal_pools()
            {
                self.compared_pools.extend(pools);
            }
        }

        for index in 0..sequence.len() {
            match &sequence[index..] {
                [TagToken::Word("revision"), ..] => self.reads_revision = true,
                // A lookup by name, as in `backends["web-1"]`.
                [
                    TagToken::Word("backends"),
                    key @ TagToken::Group('[', inner),
                    ..,
                ] if !is_position(inner) => {
                    self.has_lookup = true;
                    self.named_backends.extend(key.field().map(Into::into));
                }
                // Any other use of `backends` treats it as a list.
                [TagToken::Word("backends"), filters @ ..] => {
                    // The loop's condition applies only if this is the list that it iterates over.
                    // Equal addresses show that both slices begin at this very token.
                    let list_start = sequence[index..].as_ptr();
                    let for_tag = for_tag.filter(|for_tag| for_tag.list.as_ptr() == list_start);
                    self.list_pools.push(limiting_pools(filters, for_tag));
                }
                rest => {
                    if let Some(pools) = selected_pools(rest) {
                        self.compared_pools.extend(pools);
                    }
                }
            }
        }
    }
}

/// Whether a subscript is a number or a slice, and not a name.
fn is_position(key: &[TagToken<'_>]) -> bool {
    match key {
        [TagToken::Word(word)] | [TagToken::Punct("-"), TagToken::Word(word)] => {
            word.starts_with(|c: char| c.is_ascii_digit())
        }
        _ => key.contains(&TagToken::Punct(":")),
    }
}

/// The pools that `backends` is limited to by the filters after it, and by the condition of the
/// loop that iterates over it.
fn limiting_pools(
    mut filters: &[TagToken<'_>],
    for_tag: Option<&ForTag<'_, '_>>,
) -> Option<BTreeSet<String>> {
    let mut pool_sets = Vec::new();
    while let [TagToken::Filter(name), rest @ ..] = filters
        && SUBSET_FILTERS.contains(name)
    {
        pool_sets.extend(selected_pools(filters));

        // Skip the filter's arguments, if it has any.
        filters = match rest {
            [TagToken::Group('(', _), after_arguments @ ..] => after_arguments,
            _ => rest,
        };
    }

    // The loop's condition counts only if it follows directly: any other filter may have changed
    // the items.
    if let [TagToken::Word("if"), ..] = filters {
        pool_sets.extend(for_tag.and_then(ForTag::possible_pools));
    }

    if pool_sets.is_empty() {
        return None;
    }
    Some(pool_sets.into_iter().flatten().collect())
}

/// The pools that a `selectattr` at the start of these tokens names.
fn selected_pools(tokens: &[TagToken<'_>]) -> Option<BTreeSet<String>> {
    use TagToken::{Filter, Group, Punct};

    let [Filter("selectattr"), Group('(', arguments), ..] = tokens else {
        return None;
    };
    let [field, Punct(","), test, Punct(","), pools @ ..] = &arguments[..] else {
        return None;
    };

    let field = field.literal()?;
    let test = test.literal()?;
    let is_list = match (field, test) {
        ("pool", "==" | "eq" | "equalto") | ("pools", "contains") => false,
        ("pool", "in") => true,
        _ => return None,
    };
    literal_pools(pools, is_list)
}
