//! Rewrites a template for minijinja, with a call of one of our filters (a *hook*) wherever the
//! manual departs from Jinja.
//!
//! minijinja has no extension points for strings, comparisons or loops. Each call depends only on
//! the tokens beside it, or for a loop on its body. Every tag stays on its line.
//!
//! | hook | purpose |
//! |---|---|
//! | `__timed` | fails if the rendering has timed out, or a loop's list is undefined |
//! | `__in_pool` | narrows a loop's list to one pool |
//! | `__by_pool` | lists each backend once for each of its pools |
//! | `__once` | passes only the first of those entries for each backend |
//! | `__charged` | counts a value's size and depth against the rendering's limits |
//! | `__compare` | evaluates a comparison on the unescaped values |
//! | `__filter` | applies one of the template's filters |
//! | `__percent` | evaluates `"…" % values` |
//! | `__slice_of` | keeps a slice of one of the template's own strings from being escaped |

use std::{fmt::Write as _, ops::Range};

use super::{
    loops::{ForTag, Loops},
    tokens::{self, Tag, TagComparison, TagToken},
};

/// Joins the rewritten tags and the text between them. `gaps` has the range of the text before each
/// tag, and after the last.
pub(super) fn rewrite(
    text: &str,
    tags: &[Tag<'_>],
    gaps: &[Range<usize>],
    loops: &Loops<'_, '_>,
) -> String {
    let leading_text = &text[gaps[0].clone()];
    let mut writer = SourceWriter {
        source: leading_text.into(),
    };

    for (tag_index, tag) in tags.iter().enumerate() {
        let gap = &gaps[tag_index + 1];
        let start = writer.source.len();
        writer.push(tag.open).push(" ");
        match loops.get(&tag_index) {
            Some(for_tag) => writer.push_for_tag(for_tag),
            None => writer.push_other_tag(tag),
        };

        // Restore the tag's own line breaks, and that of a line without output.
        let original_breaks = text[tag.span.start..gap.start].matches('\n').count();
        let written_breaks = writer.source[start..].matches('\n').count();
        let missing_breaks = original_breaks.saturating_sub(written_breaks);
        writer.push(&"\n".repeat(missing_breaks));

        writer.push(" ").push(tag.close);
        writer.push(&text[gap.clone()]);
    }

    writer.source
}

/// Builds the rewritten template.
struct SourceWriter {
    source: String,
}

impl SourceWriter {
    fn push(&mut self, text: &str) -> &mut Self {
        self.source += text;
        self
    }

    /// Writes a `for` tag. The loop sees a backend once for each pool if its body reads `.pool`,
    /// and otherwise at most once.
    fn push_for_tag(&mut self, for_tag: &ForTag<'_, '_>) -> &mut Self {
        let selects_by_pool = for_tag.selects_by_pool();

        self.push("for ").push_operand(for_tag.target);
        self.push(" in (").push_expression(for_tag.list).push(")");
        self.push("|__timed");

        if let Some(pool) = for_tag.required_pool() {
            self.push("|__in_pool(").push_operand(pool).push(")");
        }
        if selects_by_pool || for_tag.body_reads_pool {
            self.push("|__by_pool");
        }

        if !for_tag.condition.is_empty() {
            self.push(" if (");
            self.push_expression(for_tag.condition).push(")");
        }
        if selects_by_pool && !for_tag.body_reads_pool {
            self.push(" and ");
            self.push_operand(for_tag.target).push("|__once");
        }

        if for_tag.is_recursive {
            self.push(" recursive");
        }
        self
    }

    /// Writes the contents of a tag that is not a loop.
    fn push_other_tag(&mut self, tag: &Tag<'_>) -> &mut Self {
        match tag.keyword() {
            Some("set") => self.push_set_tag(&tag.tokens[1..]),
            Some(keyword) => {
                self.push(keyword).push(" ");
                self.push_expression(&tag.tokens[1..])
            }
            None => self.push_expression(&tag.tokens),
        }
    }

    /// Writes a `set` tag. Only assignments can build a value step by step, so each is charged for
    /// all that the value contains.
    fn push_set_tag(&mut self, tokens: &[TagToken<'_>]) -> &mut Self {
        let equals_sign = TagToken::Punct("=");
        let Some(index) = tokens.iter().position(|token| *token == equals_sign) else {
            return self.push("set ").push_expression(tokens);
        };

        let target = &tokens[..index];
        let value = &tokens[index + 1..];
        self.push("set ").push_operand(target);
        self.push(" = (").push_expression(value).push(")|__charged");

        // A namespace may contain itself now, which would overflow the stack later. So a second tag
        // charges for the target, and fails on its depth. The variable `__` is never read.
        if has_field(target) {
            self.push(" %}{% set __ = [").push_operand(target);
            self.push("]|__charged");
        }

        self
    }

    /// Writes an expression, with a hook for each of its comparisons.
    fn push_expression(&mut self, tokens: &[TagToken<'_>]) -> &mut Self {
        for (clause, end) in tokens::clauses(tokens) {
            match TagComparison::parse(clause) {
                Some(comparison) => self.push_comparison(&comparison),
                None => self.push_operand(clause),
            };

            if let Some(end) = end {
                self.push_operand(std::slice::from_ref(end));
            }
        }

        self
    }

    fn push_comparison(&mut self, comparison: &TagComparison<'_, '_>) -> &mut Self {
        self.push("(").push_side(comparison.left).push(")");
        self.push("|__compare('");
        self.push(comparison.operator).push("', ");
        self.push_side(comparison.right).push(") ")
    }

    /// Writes one side of a comparison. The side is undefined if it calculates with an undefined
    /// value, or takes an item of one.
    fn push_side(&mut self, tokens: &[TagToken<'_>]) -> &mut Self {
        self.push_operand(tokens);

        let needs_defined_inputs = tokens
            .iter()
            .any(|token| is_punct(token) || is_index(token));
        if !needs_defined_inputs {
            return self;
        }

        // Append `if a is defined and b is defined`. Without an `else`, this gives an undefined
        // value where the calculation would fail.
        let mut keyword = "if ";
        for input in tokens.split(is_punct).filter_map(input_variable) {
            self.push(keyword).push_operand(input).push("is defined ");
            keyword = "and ";
        }

        self
    }

    /// Writes tokens that have no comparison outside their brackets.
    fn push_operand(&mut self, mut tokens: &[TagToken<'_>]) -> &mut Self {
        while !tokens.is_empty() {
            tokens = self.push_first(tokens);
            self.push(" ");
        }

        self
    }

    /// Writes the first token and those that belong to it. Returns the rest.
    fn push_first<'t, 'a>(&mut self, tokens: &'t [TagToken<'a>]) -> &'t [TagToken<'a>] {
        match tokens {
            // A slice, as in `name[1:]`.
            [
                subject @ (TagToken::Word(_) | TagToken::Str(_)),
                slice @ TagToken::Group('[', bounds),
                rest @ ..,
            ] if bounds.contains(&TagToken::Punct(":")) => {
                self.push("(").push_token(subject).push_token(slice);
                self.push("|__slice_of(").push_token(subject).push("))");
                rest
            }
            // A format, as in `"%s" % value`.
            [format @ TagToken::Str(_), TagToken::Punct("%"), rest @ ..] => {
                // The operand ends at the next operator. Its first token may be a unary one.
                let next_punct = (1..rest.len()).find(|index| is_punct(&rest[*index]));
                let (values, after) = rest.split_at(next_punct.unwrap_or(rest.len()));

                self.push_token(format);
                self.push("|__percent(").push_operand(values).push(")");
                after
            }
            // A filter with arguments.
            [
                TagToken::Filter(name),
                TagToken::Group('(', arguments),
                rest @ ..,
            ] => {
                self.push("|__filter('").push(name).push("', ");
                self.push_expression(arguments).push(")");
                rest
            }
            [token, rest @ ..] => {
                self.push_token(token);
                rest
            }
            [] => tokens,
        }
    }

    fn push_token(&mut self, token: &TagToken<'_>) -> &mut Self {
        match token {
            TagToken::Word(text) | TagToken::Punct(text) => self.push(text),
            // `safe` keeps the template's own strings from being escaped.
            TagToken::Str(quoted) => self.push("(").push(quoted).push("|safe)"),
            TagToken::Field(name) => self.push(".").push(name),
            TagToken::Filter(name) => self.push("|__filter('").push(name).push("')"),
            TagToken::Group(bracket, inner) => {
                let _ = write!(self.source, "{bracket} ");
                let close = tokens::closing_bracket(*bracket);
                self.push_expression(inner).push(close)
            }
        }
    }
}

fn is_punct(token: &TagToken<'_>) -> bool {
    matches!(token, TagToken::Punct(_))
}

/// Whether a token is a subscript that does not name a field.
fn is_index(token: &TagToken<'_>) -> bool {
    matches!(token, TagToken::Group('[', _)) && token.field().is_none()
}

fn has_field(tokens: &[TagToken<'_>]) -> bool {
    let mut all_tokens = tokens::sequences(tokens).into_iter().flatten();
    all_tokens.any(|token| matches!(token, TagToken::Field(_)))
}

/// The variable that a term begins with, and its fields. A term is the tokens between two
/// operators. `None` if the term has a default, or begins with no variable.
fn input_variable<'t, 'a>(term: &'t [TagToken<'a>]) -> Option<&'t [TagToken<'a>]> {
    let has_default = term
        .iter()
        .any(|token| matches!(token, TagToken::Filter("default" | "d")));
    if has_default {
        return None;
    }

    match term {
        [TagToken::Group('(', inner), ..] if tokens::clauses(inner).len() == 1 => {
            input_variable(inner)
        }
        [TagToken::Word(_), rest @ ..] => {
            let fields = rest.iter().take_while(|token| token.field().is_some());
            let field_count = fields.count();

            // The name of a called function or method is not part of the variable.
            let is_call = matches!(rest.get(field_count), Some(TagToken::Group('(', _)));
            let len = if is_call {
                field_count
            } else {
                field_count + 1
            };
            if len == 0 {
                return None;
            }

            Some(&term[..len])
        }
        _ => None,
    }
}
