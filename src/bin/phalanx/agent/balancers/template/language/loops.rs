//! Reads from a loop's own tags how it treats pools: which it selects, and whether its body reads
//! them.
//!
//! In `{% for b in backends if b.pool == "web" %}`, `b` is the *target*, `backends` the *list*, and
//! the rest the *condition*. A *clause* is a part of a condition between words such as `and` and
//! `or`. A *conjunct* is an operand of `and`. A *sequence* is a run of tokens at one depth of
//! brackets.

use std::collections::{BTreeMap, BTreeSet};

use super::tokens::{self, CHAIN_MAX, NESTING_MAX, Tag, TagComparison, TagToken};

/// The maximum number of rounds in the search for macros that call other macros. Deeper calls
/// exceed the recursion limit.
const CALL_DEPTH_MAX: usize = 32;

/// A `for` tag, in its parts.
pub(super) struct ForTag<'t, 'a> {
    pub(super) target: &'t [TagToken<'a>],
    pub(super) list: &'t [TagToken<'a>],
    /// The condition; empty if the tag has no `if`.
    pub(super) condition: &'t [TagToken<'a>],
    pub(super) is_recursive: bool,
    /// Whether the body reads the `pool` of the loop's variable.
    pub(super) body_reads_pool: bool,
}

/// The `for` tags, by their indices among all tags.
pub(super) type Loops<'t, 'a> = BTreeMap<usize, ForTag<'t, 'a>>;

/// Parses the `for` tags. Also fails if a block is not closed, or the blocks exceed a limit.
pub(super) fn find_loops<'t, 'a>(tags: &'t [Tag<'a>]) -> Result<Loops<'t, 'a>, String> {
    let blocks = find_blocks(tags)?;
    let macros = macros_that_read_pools(&blocks);

    let mut loops = Loops::new();
    for block in &blocks {
        if block.head.keyword() != Some("for") {
            continue;
        }
        let Some(mut for_tag) = ForTag::parse(&block.head.tokens[1..]) else {
            continue;
        };

        if let Some(variable) = for_tag.variable() {
            for_tag.body_reads_pool = body_reads_pool(block.body, variable, &macros);
        }
        loops.insert(block.tag_index, for_tag);
    }

    Ok(loops)
}

impl<'t, 'a> ForTag<'t, 'a> {
    fn parse(tokens: &'t [TagToken<'a>]) -> Option<Self> {
        let (target, rest) = split_at_word(tokens, "in")?;
        let without_recursive = rest.strip_suffix(&[TagToken::Word("recursive")]);
        let rest = without_recursive.unwrap_or(rest);

        let (list, condition) = split_at_word(rest, "if").unwrap_or((rest, &[]));
        if list.is_empty() {
            return None;
        }

        Some(Self {
            target,
            list,
            condition,
            is_recursive: without_recursive.is_some(),
            body_reads_pool: false,
        })
    }

    /// The loop's variable; `None` if the target unpacks each item into several.
    pub(super) fn variable(&self) -> Option<&'a str> {
        if let [TagToken::Word(name)] = self.target {
            Some(name)
        } else {
            None
        }
    }

    /// Whether the condition reads the `pool` of the loop's variable.
    pub(super) fn selects_by_pool(&self) -> bool {
        let Some(variable) = self.variable() else {
            return false;
        };

        let sequences = tokens::sequences(self.condition);
        sequences
            .iter()
            .any(|sequence| reads_pool_of(sequence, variable))
    }

    /// The single pool that the condition requires, if it is known before the loop begins.
    pub(super) fn required_pool(&self) -> Option<&'t [TagToken<'a>]> {
        let variable = self.variable()?;
        let field = if self.selects_by_pool() {
            "pool"
        } else {
            "pools"
        };

        let tests = conjuncts(self.condition)
            .into_iter()
            .filter_map(PoolTest::parse);
        for test in tests {
            let tests_field = test.tests_variable(variable) && test.field == field;
            let names_single_pool = tests_field && !test.is_list;
            if names_single_pool && is_loop_invariant(test.pools, variable) {
                return Some(test.pools);
            }
        }

        None
    }

    /// The pools of which a backend must have one to pass the condition; `None` unless the
    /// condition names them explicitly.
    pub(super) fn possible_pools(&self) -> Option<BTreeSet<String>> {
        let variable = self.variable()?;
        possible_pools(self.condition, variable)
    }
}

/// Whether an expression is a string, or a variable other than the loop's with any of its fields.
fn is_loop_invariant(expression: &[TagToken<'_>], loop_variable: &str) -> bool {
    match expression {
        [TagToken::Str(_)] => true,
        [TagToken::Word(name), rest @ ..] => {
            let has_only_fields = rest.iter().all(|token| matches!(token, TagToken::Field(_)));
            *name != loop_variable && has_only_fields
        }
        _ => false,
    }
}

/// A test of a backend's pool: `b.pool == x`, `b.pool in xs` or `x in b.pools`.
pub(super) struct PoolTest<'t, 'a> {
    backend: &'t [TagToken<'a>],
    field: &'a str,
    pools: &'t [TagToken<'a>],
    /// Whether `pools` is a list, and not one name.
    is_list: bool,
}

impl<'t, 'a> PoolTest<'t, 'a> {
    /// The values of `is_list`.
    const ONE_NAME: bool = false;
    const LIST: bool = true;

    pub(super) fn parse(clause: &'t [TagToken<'a>]) -> Option<Self> {
        let TagComparison {
            left,
            operator,
            right,
        } = TagComparison::parse(clause)?;

        match operator {
            "==" => Self::from_operands(left, "pool", right, Self::ONE_NAME)
                .or_else(|| Self::from_operands(right, "pool", left, Self::ONE_NAME)),
            "in" => Self::from_operands(left, "pool", right, Self::LIST)
                .or_else(|| Self::from_operands(right, "pools", left, Self::ONE_NAME)),
            _ => None,
        }
    }

    /// Builds the test if `side` ends in `field`, as `b.pool` does.
    fn from_operands(
        side: &'t [TagToken<'a>],
        field: &'a str,
        pools: &'t [TagToken<'a>],
        is_list: bool,
    ) -> Option<Self> {
        let (last, backend) = side.split_last()?;
        if last.field() != Some(field) {
            return None;
        }

        Some(Self {
            backend,
            field,
            pools,
            is_list,
        })
    }

    fn tests_variable(&self, variable: &str) -> bool {
        matches!(self.backend, [TagToken::Word(name)] if *name == variable)
    }

    pub(super) fn literal_pools(&self) -> Option<BTreeSet<String>> {
        literal_pools(self.pools, self.is_list)
    }
}

/// The names in a string or in a list of strings; `None` for any other expression.
pub(super) fn literal_pools(pools: &[TagToken<'_>], is_list: bool) -> Option<BTreeSet<String>> {
    let names = match pools {
        [TagToken::Group('[' | '(', names)] if is_list => names,
        [_] if !is_list => pools,
        _ => return None,
    };

    names
        .iter()
        .filter(|token| **token != TagToken::Punct(","))
        .map(|name| name.literal().map(Into::into))
        .collect()
}

/// The pools that a condition limits `variable` to; `None` unless each operand of its `or` names
/// some.
fn possible_pools(condition: &[TagToken<'_>], variable: &str) -> Option<BTreeSet<String>> {
    let condition = unwrap_condition(condition);
    // An inline `if` is not analysed.
    if condition.contains(&TagToken::Word("if")) {
        return None;
    }

    let mut pools = BTreeSet::new();
    for alternative in condition.split(|token| *token == TagToken::Word("or")) {
        let pool_sets: Vec<_> = alternative
            .split(|token| *token == TagToken::Word("and"))
            .filter_map(|conjunct| pools_of_conjunct(conjunct, variable))
            .collect();
        if pool_sets.is_empty() {
            return None;
        }

        pools.extend(pool_sets.into_iter().flatten());
    }

    Some(pools)
}

/// The pools that one operand of an `and` limits the loop's variable to, if it names any.
fn pools_of_conjunct(conjunct: &[TagToken<'_>], variable: &str) -> Option<BTreeSet<String>> {
    if let [TagToken::Group('(', _)] = conjunct {
        return possible_pools(conjunct, variable);
    }

    let test = PoolTest::parse(conjunct)?;
    if !test.tests_variable(variable) || !is_single_clause(conjunct) {
        return None;
    }

    test.literal_pools()
}

/// The clauses that must all be true for a condition to be true.
fn conjuncts<'t, 'a>(condition: &'t [TagToken<'a>]) -> Vec<&'t [TagToken<'a>]> {
    let condition = unwrap_condition(condition);
    let has_alternatives = condition
        .iter()
        .any(|token| matches!(token, TagToken::Word("or" | "if")));
    if has_alternatives {
        return Vec::new();
    }

    let mut clauses = Vec::new();
    for part in condition.split(|token| *token == TagToken::Word("and")) {
        if let [TagToken::Group('(', _)] = part {
            clauses.extend(conjuncts(part));
        } else if is_single_clause(part) {
            clauses.push(part);
        }
    }

    clauses
}

fn is_single_clause(part: &[TagToken<'_>]) -> bool {
    tokens::clauses(part).len() == 1
}

/// A condition without outer parentheses, and without the `not not` that makes it a truth value.
fn unwrap_condition<'t, 'a>(condition: &'t [TagToken<'a>]) -> &'t [TagToken<'a>] {
    use TagToken::{Group, Word};

    match condition {
        [Group('(', inner)] | [Word("not"), Word("not"), Group('(', inner)] => {
            unwrap_condition(inner)
        }
        _ => condition,
    }
}

fn split_at_word<'t, 'a>(
    tokens: &'t [TagToken<'a>],
    word: &str,
) -> Option<(&'t [TagToken<'a>], &'t [TagToken<'a>])> {
    let index = tokens
        .iter()
        .position(|token| matches!(token, TagToken::Word(other) if *other == word))?;
    Some((&tokens[..index], &tokens[index + 1..]))
}

fn reads_pool_of(sequence: &[TagToken<'_>], variable: &str) -> bool {
    sequence.windows(2).any(|pair| match pair {
        [TagToken::Word(name), field] => *name == variable && field.field() == Some("pool"),
        _ => false,
    })
}

/// Whether a body reads the `pool` of `variable`, or uses `variable` as a value and reads the
/// `pool` of any value.
fn body_reads_pool(body: &[Tag<'_>], variable: &str, macros: &BTreeSet<&str>) -> bool {
    let sequences = || body.iter().flat_map(Tag::sequences);
    if sequences().any(|sequence| reads_pool_of(sequence, variable)) {
        return true;
    }

    let is_used_as_value = sequences().any(|sequence| uses_as_value(sequence, variable));
    is_used_as_value && reads_any_pool(body, macros)
}

/// Whether `variable` is used as a value by itself: before a comma, or as the last token.
fn uses_as_value(sequence: &[TagToken<'_>], variable: &str) -> bool {
    (0..sequence.len()).any(|index| match &sequence[index..] {
        [TagToken::Word(name)] | [TagToken::Word(name), TagToken::Punct(","), ..] => {
            *name == variable
        }
        _ => false,
    })
}

/// Whether a body reads a `pool`, itself or through one of these macros.
fn reads_any_pool(body: &[Tag<'_>], macros: &BTreeSet<&str>) -> bool {
    let mut tokens = body.iter().flat_map(Tag::sequences).flatten();
    tokens.any(|token| {
        let is_macro = matches!(token, TagToken::Word(name) if macros.contains(name));
        is_macro || token.field() == Some("pool")
    })
}

/// The names of the macros that read a `pool`, themselves or through other macros. Each round adds
/// the callers of those found so far.
fn macros_that_read_pools<'a>(blocks: &[Block<'_, 'a>]) -> BTreeSet<&'a str> {
    let mut macros = BTreeSet::new();
    for _ in 0..CALL_DEPTH_MAX {
        let previous_count = macros.len();
        for block in blocks {
            if let [TagToken::Word("macro"), TagToken::Word(name), ..] = block.head.tokens[..]
                && reads_any_pool(block.body, &macros)
            {
                macros.insert(name);
            }
        }

        if macros.len() == previous_count {
            break;
        }
    }

    macros
}

/// An `if`, a `for` or a `macro`, with the tags up to its end.
struct Block<'t, 'a> {
    tag_index: usize,
    head: &'t Tag<'a>,
    body: &'t [Tag<'a>],
}

/// A block whose end tag has not been read yet.
struct OpenBlock {
    /// The index of its first tag.
    start: usize,
    /// The number of `elif` branches in the enclosing blocks, which is restored at its end.
    earlier_branch_count: usize,
}

/// Pairs each block with its end tag. Fails if one has none, or if the nesting or the number of
/// `elif` branches could overflow the stack of minijinja's compiler.
fn find_blocks<'t, 'a>(tags: &'t [Tag<'a>]) -> Result<Vec<Block<'t, 'a>>, String> {
    let mut blocks = Vec::new();
    let mut open_blocks = Vec::new();
    let mut branch_count = 0;
    let mut is_well_nested = true;

    for (index, tag) in tags.iter().enumerate() {
        match tag.keyword() {
            Some("if" | "for" | "macro") => open_blocks.push(OpenBlock {
                start: index,
                earlier_branch_count: branch_count,
            }),
            Some("elif") => branch_count += 1,
            Some(end_keyword @ ("endif" | "endfor" | "endmacro")) => {
                let keyword = end_keyword.strip_prefix("end");
                let closed = open_blocks.pop_if(|block| tags[block.start].keyword() == keyword);

                if let Some(block) = closed {
                    blocks.push(Block {
                        tag_index: block.start,
                        head: &tags[block.start],
                        body: &tags[block.start + 1..index],
                    });
                    branch_count = block.earlier_branch_count;
                } else {
                    is_well_nested = false;
                }
            }
            _ => {}
        }

        if branch_count > CHAIN_MAX || open_blocks.len() > NESTING_MAX {
            return Err(format!("line {}: {}", tag.line, tokens::too_many_parts()));
        }
    }

    // minijinja reports the line of a wrong end tag. For a missing one, it reports only the end of
    // the file.
    if is_well_nested && let Some(unclosed) = open_blocks.last() {
        let head = &tags[unclosed.start];
        let keyword = head.keyword().unwrap_or_default();
        return Err(format!(
            "line {}: {{% {keyword} %}} has no {{% end{keyword} %}}",
            head.line
        ));
    }

    Ok(blocks)
}
