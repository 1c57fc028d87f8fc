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

/// Joins the tags and the texts between them.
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
        // The tag's own line breaks, and that of a line without output.
        let breaks = text[tag.span.start..gap.start].matches('\n').count();
        let written = out.0[start..].matches('\n').count();
        out.put(&"\n".repeat(breaks.saturating_sub(written)))
            .put(" ")
            .put(tag.close)
            .put(&text[gap.clone()]);
    }
    out.0
}

struct Source(String);

impl Source {
    fn put(&mut self, text: &str) -> &mut Self {
        self.0 += text;
        self
    }

    /// A loop sees a backend once for each pool if its body reads `.pool`, and otherwise at most
    /// once.
    fn for_tag(&mut self, for_tag: &ForTag<'_, '_>) -> &mut Self {
        let selects_by_pool = for_tag.selects_by_pool();
        self.put("for ")
            .operand(for_tag.target)
            .put(" in (")
            .expression(for_tag.list)
            .put(")|__timed");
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
        self.put(if for_tag.is_recursive {
            " recursive"
        } else {
            ""
        })
    }

    /// Only assignments can build a value step by step, so each is charged for all that the value
    /// holds.
    fn set_tag(&mut self, tokens: &[TagToken<'_>]) -> &mut Self {
        let Some(at) = tokens
            .iter()
            .position(|token| *token == TagToken::Sign("="))
        else {
            return self.put("set ").expression(tokens);
        };
        let target = &tokens[..at];
        self.put("set ")
            .operand(target)
            .put(" = (")
            .expression(&tokens[at + 1..])
            .put(")|__charged");
        if tokens::runs(target)
            .into_iter()
            .flatten()
            .any(|token| matches!(token, TagToken::Field(_)))
        {
            // A namespace may hold itself now, which would overflow the stack later.
            self.put(" %}{% set __ = [")
                .operand(target)
                .put("]|__charged");
        }
        self
    }

    fn expression(&mut self, tokens: &[TagToken<'_>]) -> &mut Self {
        for (clause, end) in tokens::clauses(tokens) {
            match Compared::of(clause) {
                Some(Compared {
                    left,
                    operator,
                    right,
                }) => {
                    self.put("(").side(left).put(")");
                    self.put("|__compare('")
                        .put(operator)
                        .put("', ")
                        .side(right)
                        .put(") ")
                }
                None => self.operand(clause),
            };
            self.operand(end.map(std::slice::from_ref).unwrap_or_default());
        }
        self
    }

    /// A side of a comparison is missing if it calculates with something missing, or takes an item
    /// of it.
    fn side(&mut self, tokens: &[TagToken<'_>]) -> &mut Self {
        self.operand(tokens);
        let is_index = |token: &TagToken<'_>| {
            matches!(token, TagToken::Group('[', _)) && token.field().is_none()
        };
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
                self.put("(")
                    .token(subject)
                    .token(slice)
                    .put("|__slice_of(")
                    .token(subject)
                    .put("))");
                rest
            }
            [format @ TagToken::Text(_), TagToken::Sign("%"), rest @ ..] => {
                let len = (1..rest.len())
                    .find(|at| matches!(rest[*at], TagToken::Sign(_)))
                    .unwrap_or(rest.len());
                self.token(format)
                    .put("|__percent(")
                    .operand(&rest[..len])
                    .put(")");
                &rest[len..]
            }
            [
                TagToken::Filter(name),
                TagToken::Group('(', arguments),
                rest @ ..,
            ] => {
                self.put("|__filter('")
                    .put(name)
                    .put("', ")
                    .expression(arguments)
                    .put(")");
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

/// The variable that a term begins with, and its fields. `None` if the term has a default.
fn input_of<'t, 'a>(term: &'t [TagToken<'a>]) -> Option<&'t [TagToken<'a>]> {
    if term
        .iter()
        .any(|token| matches!(token, TagToken::Filter("default" | "d")))
    {
        return None;
    }
    match term {
        [TagToken::Group('(', inner), ..] if tokens::clauses(inner).len() == 1 => input_of(inner),
        [TagToken::Word(_), rest @ ..] => {
            let field_count = rest
                .iter()
                .take_while(|token| token.field().is_some())
                .count();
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
