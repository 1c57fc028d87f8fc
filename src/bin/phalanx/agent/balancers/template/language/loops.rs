//! Reads from a loop's own tags how it treats pools: which it selects, and whether its body looks
//! at them.

use std::collections::{BTreeMap, BTreeSet};

use super::tokens::{self, CHAIN_MAX, Compared, NESTING_MAX, Tag, TagToken};

/// The most rounds in search of macros that call others. Deeper calls exceed the limit of
/// recursion.
const CALLS_MAX: usize = 32;

/// A `for` tag, in its parts.
pub(super) struct ForTag<'t, 'a> {
    pub(super) target: &'t [TagToken<'a>],
    pub(super) list: &'t [TagToken<'a>],
    /// Empty if it has no `if`.
    pub(super) condition: &'t [TagToken<'a>],
    pub(super) is_recursive: bool,
    /// The body reads the `pool` of the loop's variable.
    pub(super) shows_pool: bool,
}

/// The `for` tags, by their numbers among all tags.
pub(super) type Loops<'t, 'a> = BTreeMap<usize, ForTag<'t, 'a>>;

pub(super) fn loops<'t, 'a>(tags: &'t [Tag<'a>]) -> Result<Loops<'t, 'a>, String> {
    let blocks = blocks(tags)?;
    let macros = macros_that_read_pools(&blocks);
    let mut loops = Loops::new();
    for block in blocks
        .iter()
        .filter(|block| block.head.keyword() == Some("for"))
    {
        if let Some(mut head) = ForTag::of(&block.head.tokens[1..]) {
            head.shows_pool = head
                .variable()
                .is_some_and(|variable| shows_pool(block.body, variable, &macros));
            loops.insert(block.number, head);
        }
    }
    Ok(loops)
}

impl<'t, 'a> ForTag<'t, 'a> {
    fn of(tokens: &'t [TagToken<'a>]) -> Option<Self> {
        let (target, rest) = split_at_word(tokens, "in")?;
        let recursive = rest.strip_suffix(&[TagToken::Word("recursive")]);
        let rest = recursive.unwrap_or(rest);
        let (list, condition) = split_at_word(rest, "if").unwrap_or((rest, &[]));
        (!list.is_empty()).then_some(Self {
            target,
            list,
            condition,
            is_recursive: recursive.is_some(),
            shows_pool: false,
        })
    }

    pub(super) fn variable(&self) -> Option<&'a str> {
        if let [TagToken::Word(name)] = self.target {
            Some(name)
        } else {
            None
        }
    }

    /// Whether the condition reads the `pool` of the loop's variable.
    pub(super) fn selects_by_pool(&self) -> bool {
        self.variable().is_some_and(|variable| {
            tokens::runs(self.condition)
                .iter()
                .any(|run| reads_pool_of(run, variable))
        })
    }

    /// The one pool that the condition demands, if it is a string or a variable's field, known
    /// before the loop begins.
    pub(super) fn required_pool(&self) -> Option<&'t [TagToken<'a>]> {
        let variable = self.variable()?;
        let field = if self.selects_by_pool() {
            "pool"
        } else {
            "pools"
        };
        let is_known = |pool: &[TagToken<'_>]| match pool {
            [TagToken::Text(_)] => true,
            [TagToken::Word(name), fields @ ..] => {
                *name != variable && fields.iter().all(|it| matches!(it, TagToken::Field(_)))
            }
            _ => false,
        };
        let tests = conjuncts(self.condition)
            .into_iter()
            .filter_map(PoolTest::of);
        let mut pools = tests
            .filter(|test| test.is_about(variable) && test.field == field && !test.is_list)
            .map(|test| test.pools);
        pools.find(|pool| is_known(pool))
    }

    /// The pools of which a backend must have one to pass the condition; `None` unless that is
    /// plain.
    pub(super) fn possible_pools(&self) -> Option<BTreeSet<String>> {
        possible_pools(self.condition, self.variable()?)
    }
}

/// A test of a backend's pool: `b.pool == x`, `b.pool in xs` or `x in b.pools`.
pub(super) struct PoolTest<'t, 'a> {
    backend: &'t [TagToken<'a>],
    field: &'a str,
    pools: &'t [TagToken<'a>],
    /// `pools` is a list, and not one name.
    is_list: bool,
}

impl<'t, 'a> PoolTest<'t, 'a> {
    pub(super) fn of(clause: &'t [TagToken<'a>]) -> Option<Self> {
        let Compared {
            left,
            operator,
            right,
        } = Compared::of(clause)?;
        match operator {
            "==" => Self::with(left, "pool", right, false)
                .or_else(|| Self::with(right, "pool", left, false)),
            "in" => Self::with(left, "pool", right, true)
                .or_else(|| Self::with(right, "pools", left, false)),
            _ => None,
        }
    }

    fn with(
        side: &'t [TagToken<'a>],
        field: &'a str,
        pools: &'t [TagToken<'a>],
        is_list: bool,
    ) -> Option<Self> {
        let (last, backend) = side.split_last()?;
        (last.field() == Some(field)).then_some(Self {
            backend,
            field,
            pools,
            is_list,
        })
    }

    fn is_about(&self, variable: &str) -> bool {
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
        .filter(|token| **token != TagToken::Sign(","))
        .map(|name| name.literal().map(Into::into))
        .collect()
}

fn possible_pools(condition: &[TagToken<'_>], variable: &str) -> Option<BTreeSet<String>> {
    let condition = unwrapped(condition);
    if condition.contains(&TagToken::Word("if")) {
        return None;
    }
    let mut pools = BTreeSet::new();
    for alternative in condition.split(|token| *token == TagToken::Word("or")) {
        let limits = alternative
            .split(|token| *token == TagToken::Word("and"))
            .filter_map(|part| match part {
                [TagToken::Group('(', _)] => possible_pools(part, variable),
                _ => PoolTest::of(part)
                    .filter(|test| test.is_about(variable) && is_plain(part))?
                    .literal_pools(),
            });
        let limits: Vec<_> = limits.collect();
        if limits.is_empty() {
            return None;
        }
        pools.extend(limits.into_iter().flatten());
    }
    Some(pools)
}

/// The clauses that must all hold for a condition to hold.
fn conjuncts<'t, 'a>(condition: &'t [TagToken<'a>]) -> Vec<&'t [TagToken<'a>]> {
    let condition = unwrapped(condition);
    if condition
        .iter()
        .any(|token| matches!(token, TagToken::Word("or" | "if")))
    {
        return Vec::new();
    }
    let mut clauses = Vec::new();
    for part in condition.split(|token| *token == TagToken::Word("and")) {
        match part {
            [TagToken::Group('(', _)] => clauses.extend(conjuncts(part)),
            _ if is_plain(part) => clauses.push(part),
            _ => {}
        }
    }
    clauses
}

fn is_plain(part: &[TagToken<'_>]) -> bool {
    tokens::clauses(part).len() == 1
}

/// A condition without outer parentheses, and without the `not not` that makes it a truth value.
fn unwrapped<'t, 'a>(condition: &'t [TagToken<'a>]) -> &'t [TagToken<'a>] {
    match condition {
        [TagToken::Group('(', inner)]
        | [
            TagToken::Word("not"),
            TagToken::Word("not"),
            TagToken::Group('(', inner),
        ] => unwrapped(inner),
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

fn reads_pool_of(run: &[TagToken<'_>], variable: &str) -> bool {
    run.windows(2).any(
        |pair| matches!(pair, [TagToken::Word(name), field] if *name == variable && field.field() == Some("pool")),
    )
}

/// Whether a body reads the `pool` of `item`, or hands `item` on and reads that of something.
fn shows_pool(body: &[Tag<'_>], variable: &str, macros: &BTreeSet<&str>) -> bool {
    let is_handed_on = |run: &[TagToken<'_>]| {
        let is_item = |at: &usize| matches!(run[*at], TagToken::Word(name) if name == variable);
        (0..run.len())
            .filter(is_item)
            .any(|at| matches!(run.get(at + 1), None | Some(TagToken::Sign(","))))
    };
    let runs = || body.iter().flat_map(Tag::runs);
    runs().any(|run| reads_pool_of(run, variable))
        || runs().any(is_handed_on) && reads_any_pool(body, macros)
}

/// Whether a body reads a `pool`, itself or through one of these macros.
fn reads_any_pool(body: &[Tag<'_>], macros: &BTreeSet<&str>) -> bool {
    let mut tokens = body.iter().flat_map(Tag::runs).flatten();
    tokens.any(|token| {
        token.field() == Some("pool")
            || matches!(token, TagToken::Word(name) if macros.contains(name))
    })
}

fn macros_that_read_pools<'a>(blocks: &[Block<'_, 'a>]) -> BTreeSet<&'a str> {
    let mut macros = BTreeSet::new();
    for _ in 0..CALLS_MAX {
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
    number: usize,
    head: &'t Tag<'a>,
    body: &'t [Tag<'a>],
}

fn blocks<'t, 'a>(tags: &'t [Tag<'a>]) -> Result<Vec<Block<'t, 'a>>, String> {
    let mut blocks = Vec::new();
    // Each with the number of its tag, and the branches before it.
    let mut open = Vec::new();
    let mut branches = 0;
    let mut is_nested_well = true;
    for (at, tag) in tags.iter().enumerate() {
        match tag.keyword() {
            Some("if" | "for" | "macro") => open.push((at, branches)),
            Some("elif") => branches += 1,
            Some(end @ ("endif" | "endfor" | "endmacro")) => {
                match open.pop_if(|(number, _)| tags[*number].keyword() == end.strip_prefix("end"))
                {
                    Some((number, before)) => {
                        blocks.push(Block {
                            number,
                            head: &tags[number],
                            body: &tags[number + 1..at],
                        });
                        branches = before;
                    }
                    None => is_nested_well = false,
                }
            }
            _ => {}
        }
        if branches > CHAIN_MAX || open.len() > NESTING_MAX {
            return Err(format!("line {}: {}", tag.line, tokens::too_many_parts()));
        }
    }
    // minijinja names a wrong end, but for a missing one only the end of the file.
    if is_nested_well && let Some((number, _)) = open.pop() {
        let block = tags[number].keyword().unwrap_or_default();
        return Err(format!(
            "line {}: {{% {block} %}} has no {{% end{block} %}}",
            tags[number].line
        ));
    }
    Ok(blocks)
}
