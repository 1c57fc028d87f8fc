//! Writes a template out for minijinja, with a call of one of our filters wherever the manual
//! departs from Jinja.
//!
//! minijinja has no hooks for strings, comparisons or loops. Each call depends only on the tokens
//! beside it, or for a loop on its body. Every tag stays on its line.

use std::{fmt::Write as _, ops::Range};

use super::{
    loops::{ForTag, Loops},
    tokens::{self, Compared, Tag, TagToken},
};

/// Joins the rewritten tags and the text between them.
pub(super) fn source(
    text: &str,
    tags: &[Tag<'_>],
    gaps: &[Range<usize>],
    loops: &Loops<'_, '_>,
) -> String {
    let mut out = Source(text[gaps[0].clone()].into());

    for (tag_index, (tag, gap)) in tags.iter().zip(&gaps[1..]).enumerate() {
        let start = out.0.len();
        out.put(tag.open).put(" ");
        match (tag.keyword(), loops.get(&tag_index)) {
            (_, Some(for_tag)) => out.for_tag(for_tag),
            (Some("set"), _) => out.set_tag(&tag.tokens[1..]),
            (Some(keyword), _) => out.put(keyword).put(" ").expression(&tag.tokens[1..]),
            (None, _) => out.expression(&tag.tokens),
        };

        // Restore the tag's own line breaks, and that of a line without output.
        let original_breaks = text[tag.span.start..gap.start].matches('\n').count();
        let written_breaks = out.0[start..].matches('\n').count();
        let missing_breaks = original_breaks.saturating_sub(written_breaks);
        out.put(&"\n".repeat(missing_breaks));

        out.put(" ").put(tag.close);
        out.put(&text[gap.clone()]);
    }

    out.0
}

struct Source(String);

impl Source {
    fn put(&mut self, text: &str) -> &mut Self {
        self.0 += text;
        self
    }

    /// Writes a `for` tag. The loop sees a backend once for each pool if its body reads `.pool`,
    /// and otherwise at most once.
    fn for_tag(&mut self, for_tag: &ForTag<'_, '_>) -> &mut Self {
        let selects_by_pool = for_tag.selects_by_pool();

        self.put("for ").operand(for_tag.target);
        self.put(" in (").expression(for_tag.list).put(")|__timed");

        if let Some(pool) = for_tag.required_pool() {
            self.put("|__in_pool(").operand(pool).put(")");
        }
        if selects_by_pool || for_tag.shows_pool {
            self.put("|__by_pool");
        }

        if !for_tag.condition.is_empty() {
            self.put(" if (").expression(for_tag.condition).put(")");
        }
        if selects_by_pool && !for_tag.shows_pool {
            self.put(" and ").operand(for_tag.target).put("|__once");
        }

        if for_tag.is_recursive {
            self.put(" recursive");
        }
        self
    }

    /// Writes a `set` tag. Only assignments can build a value step by step, so each is charged for
    /// all that the value contains.
    fn set_tag(&mut self, tokens: &[TagToken<'_>]) -> &mut Self {
        let Some(index) = tokens
            .iter()
            .position(|token| *token == TagToken::Sign("="))
        else {
            return self.put("set ").expression(tokens);
        };

        let target = &tokens[..index];
        let value = &tokens[index + 1..];
        self.put("set ").operand(target);
        self.put(" = (").expression(value).put(")|__charged");

        // A namespace may contain itself now, which would overflow the stack later.
        if has_field(target) {
            self.put(" %}{% set __ = [").operand(target);
            self.put("]|__charged");
        }

        self
    }

    fn expression(&mut self, tokens: &[TagToken<'_>]) -> &mut Self {
        for (clause, end) in tokens::clauses(tokens) {
            match Compared::of(clause) {
                Some(comparison) => self.push_comparison(&comparison),
                None => self.operand(clause),
            };

            if let Some(end) = end {
                self.operand(std::slice::from_ref(end));
            }
        }

        self
    }

    fn push_comparison(&mut self, comparison: &Compared<'_, '_>) -> &mut Self {
        self.put("(").side(comparison.left).put(")");
        self.put("|__compare('").put(comparison.operator).put("', ");
        self.side(comparison.right).put(") ")
    }

    /// Writes one side of a comparison. The side is undefined if it calculates with an undefined
    /// value, or takes an item of one.
    fn side(&mut self, tokens: &[TagToken<'_>]) -> &mut Self {
        self.operand(tokens);

        if !tokens.iter().any(|token| is_sign(token) || is_index(token)) {
            return self;
        }

        let mut keyword = "if ";
        for input in tokens.split(is_sign).filter_map(input_of) {
            self.put(keyword).operand(input).put("is defined ");
            keyword = "and ";
        }

        self
    }

    /// Writes tokens that have no comparison outside their brackets.
    fn operand(&mut self, mut tokens: &[TagToken<'_>]) -> &mut Self {
        while !tokens.is_empty() {
            tokens = self.first_of(tokens);
            self.put(" ");
        }

        self
    }

    /// Writes the first token and those that belong to it. Returns the rest.
    fn first_of<'t, 'a>(&mut self, tokens: &'t [TagToken<'a>]) -> &'t [TagToken<'a>] {
        match tokens {
            [
                subject @ (TagToken::Word(_) | TagToken::Text(_)),
                slice @ TagToken::Group('[', bounds),
                rest @ ..,
            ] if bounds.contains(&TagToken::Sign(":")) => {
                self.put("(").token(subject).token(slice);
                self.put("|__slice_of(").token(subject).put("))");
                rest
            }
            [format @ TagToken::Text(_), TagToken::Sign("%"), rest @ ..] => {
                // The operand ends at the next sign. Its first token may itself be a sign.
                let next_sign = (1..rest.len()).find(|index| is_sign(&rest[*index]));
                let (values, after) = rest.split_at(next_sign.unwrap_or(rest.len()));

                self.token(format);
                self.put("|__percent(").operand(values).put(")");
                after
            }
            [
                TagToken::Filter(name),
                TagToken::Group('(', arguments),
                rest @ ..,
            ] => {
                self.put("|__filter('").put(name).put("', ");
                self.expression(arguments).put(")");
                rest
            }
            [token, rest @ ..] => {
                self.token(token);
                rest
            }
            [] => tokens,
        }
    }

    fn token(&mut self, token: &TagToken<'_>) -> &mut Self {
        match token {
            TagToken::Word(text) | TagToken::Sign(text) => self.put(text),
            TagToken::Text(quoted) => self.put("(").put(quoted).put("|safe)"),
            TagToken::Field(name) => self.put(".").put(name),
            TagToken::Filter(name) => self.put("|__filter('").put(name).put("')"),
            TagToken::Group(bracket, inner) => {
                let _ = write!(self.0, "{bracket} ");
                self.expression(inner).put(tokens::closing(*bracket))
            }
        }
    }
}

fn is_sign(token: &TagToken<'_>) -> bool {
    matches!(token, TagToken::Sign(_))
}

/// Whether a token is a subscript that does not name a field.
fn is_index(token: &TagToken<'_>) -> bool {
    matches!(token, TagToken::Group('[', _)) && token.field().is_none()
}

fn has_field(tokens: &[TagToken<'_>]) -> bool {
    let mut all_tokens = tokens::runs(tokens).into_iter().flatten();
    all_tokens.any(|token| matches!(token, TagToken::Field(_)))
}

/// The variable that a term begins with, and its fields. `None` if the term has a default.
fn input_of<'t, 'a>(term: &'t [TagToken<'a>]) -> Option<&'t [TagToken<'a>]> {
    let has_default = term
        .iter()
        .any(|token| matches!(token, TagToken::Filter("default" | "d")));
    if has_default {
        return None;
    }

    match term {
        [TagToken::Group('(', inner), ..] if tokens::clauses(inner).len() == 1 => input_of(inner),
        [TagToken::Word(_), rest @ ..] => {
            let field_count = rest
                .iter()
                .take_while(|token| token.field().is_some())
                .count();

            // The name of a called function or method is not part of the variable.
            let is_call = matches!(rest.get(field_count), Some(TagToken::Group('(', _)));
            let len = if is_call {
                field_count
            } else {
                field_count + 1
            };
            (len > 0).then_some(&term[..len])
        }
        _ => None,
    }
}
