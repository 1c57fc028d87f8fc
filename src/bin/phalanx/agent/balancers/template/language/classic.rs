//! Translates a template that has only the syntax of 0.1.0 into Jinja with the same output.
//!
//! That syntax looks like Jinja, but its numbers are strings, its strings have no escapes and are
//! encoded like values, `and` and `or` give truth values, and any word can name a loop's variable.
//! The translation keeps the line numbers.

use std::{collections::VecDeque, fmt::Write as _};

const FIELDS: [&str; 12] = [
    "name",
    "address",
    "host",
    "port",
    "weight",
    "zone",
    "pool",
    "state",
    "down",
    "unhealthy",
    "only",
    "why",
];
/// Bounds the recursion. minijinja refuses expressions of this depth anyway.
const DEPTH_MAX: usize = 200;

/// Returns `None` if the text has any other syntax, or a mistake.
pub(super) fn translate(text: &str) -> Option<String> {
    let mut translator = Translator::default();
    let mut jinja = String::new();
    for line in text.split_inclusive('\n') {
        jinja += &translator.line(line)?;
    }
    translator.blocks.is_empty().then_some(jinja)
}

#[derive(Default)]
struct Translator<'a> {
    /// The open blocks: a loop with its variable, or `None` for a condition.
    blocks: Vec<Option<&'a str>>,
    /// The rest of the current expression.
    words: VecDeque<&'a str>,
}

impl<'a> Translator<'a> {
    fn line(&mut self, mut rest: &'a str) -> Option<String> {
        let mut whole = String::new();
        let mut tags = String::new();
        let mut is_bare = true;
        while let Some(start) = rest
            .as_bytes()
            .windows(2)
            .position(|two| matches!(two, b"{{" | b"{%" | b"{#"))
        {
            let before = &rest[..start];
            let open = &rest[start..start + 2];
            let inner = &rest[start + 2..];
            let (tag, after) = match open {
                "{{" => up_to(inner, "}}")
                    .and_then(|(inner, after)| Some((self.print(inner)?, after)))?,
                "{%" => {
                    up_to(inner, "%}").and_then(|(inner, after)| Some((self.tag(inner)?, after)))?
                }
                _ => ("{# #}".into(), inner.split_once("#}")?.1),
            };
            is_bare &= before.trim().is_empty() && open != "{{";
            whole.extend([before, &tag]);
            tags += &tag;
            rest = after;
        }
        Some(if is_bare && !tags.is_empty() && rest.trim().is_empty() {
            tags + "{#\n#}"
        } else {
            whole + rest
        })
    }

    fn print(&mut self, text: &'a str) -> Option<String> {
        self.words = words(text)?;
        let value = self.expression(0)?;
        let filter = match self.words.make_contiguous() {
            [] => "|forceescape",
            ["|", "json"] => "|json",
            _ => return None,
        };
        Some(format!("{{{{ ({value}){filter} }}}}"))
    }

    fn tag(&mut self, tag: &'a str) -> Option<String> {
        let is_in_condition = self.blocks.last() == Some(&None);
        let jinja = match tag.split_once(' ').unwrap_or((tag, "")) {
            ("if", condition) => {
                self.blocks.push(None);
                format!("if {}", self.condition(condition)?)
            }
            ("elif", condition) if is_in_condition => {
                format!("elif {}", self.condition(condition)?)
            }
            ("else", "") if is_in_condition => "elif true".into(), // further branches may follow
            ("endif" | "endfor", "") if is_in_condition == (tag == "endif") => {
                self.blocks.pop().map(|_| tag.into())?
            }
            ("for", rest) => {
                let (variable, source) = rest.split_once(" in ")?;
                let head = format!("for b{} in backends", self.blocks.len());
                self.blocks.push(Some(variable.trim()));
                match source.trim().strip_prefix("backends")?.trim() {
                    "" => head,
                    filter => format!("{head} if {}", self.condition(filter.strip_prefix("if ")?)?),
                }
            }
            _ => return None,
        };
        (self.blocks.len() < DEPTH_MAX).then(|| format!("{{% {jinja} %}}"))
    }

    fn condition(&mut self, text: &'a str) -> Option<String> {
        self.words = words(text)?;
        let condition = self.expression(0)?;
        self.words.is_empty().then_some(condition)
    }

    fn expression(&mut self, depth: usize) -> Option<String> {
        let mut jinja = String::new();
        let mut has_operator = false;
        loop {
            while self.take(&["not"]).is_some() {
                jinja += "not ";
            }
            jinja += &self.value(depth)?;
            if let Some(operator) = self.take(&["==", "!="]) {
                jinja.extend([operator, &self.value(depth)?]);
            }
            let Some(operator) = self.take(&["and", "or"]) else {
                return Some(if has_operator {
                    format!("not not ({jinja})")
                } else {
                    jinja
                });
            };
            jinja.extend([" ", operator, " "]);
            has_operator = true;
        }
    }

    fn value(&mut self, depth: usize) -> Option<String> {
        if depth >= DEPTH_MAX {
            return None;
        }
        let word = self.words.pop_front()?;
        if word == "(" {
            let inner = self.expression(depth + 1)?;
            return self.take(&[")"]).map(|_| format!("({inner})"));
        }
        if word.starts_with('"') || word.bytes().all(|byte| byte.is_ascii_digit()) {
            return Some(format!(
                "\"{}\"",
                word.trim_matches('"').replace('\\', "\\\\")
            ));
        }
        let mut backend = match self.blocks.iter().rposition(|block| *block == Some(word)) {
            Some(block) => format!("b{block}"),
            None if word == "backends" => {
                self.take(&["["])?;
                let name = self.value(depth + 1)?;
                self.take(&["]"])?;
                format!(
                    "backends[{name}{}]",
                    if name.starts_with('"') { "" } else { " ~ ''" }
                )
            }
            None => return matches!(word, "node" | "zone" | "revision").then(|| word.into()),
        };
        self.take(&["."])?;
        let field = self.take(&FIELDS)?;
        // Even port 0 is true.
        _ = write!(
            backend,
            ".{field}{}",
            if field == "port" { "|string" } else { "" }
        );
        Some(backend)
    }

    fn take(&mut self, candidates: &[&str]) -> Option<&'a str> {
        if candidates.contains(self.words.front()?) {
            self.words.pop_front()
        } else {
            None
        }
    }
}

/// Splits a text at the first `close` outside a string.
fn up_to<'a>(text: &'a str, close: &str) -> Option<(&'a str, &'a str)> {
    let mut is_quoted = false;
    for (offset, c) in text.char_indices() {
        is_quoted ^= c == '"';
        if !is_quoted && let Some(after) = text[offset..].strip_prefix(close) {
            return Some((text[..offset].trim(), after));
        }
    }
    None
}

/// Splits an expression into names, operators and strings.
fn words(text: &str) -> Option<VecDeque<&str>> {
    let mut words = VecDeque::new();
    let mut rest = text.trim_start();
    while let Some(first) = rest.chars().next() {
        let is_name = |c: char| c.is_alphanumeric() || c == '_';
        let end = match first {
            '"' => rest[1..].find('"')? + 2,
            c if is_name(c) => rest.find(|c| !is_name(c)).unwrap_or(rest.len()),
            '=' | '!' if rest[1..].starts_with('=') => 2,
            c => c.len_utf8(),
        };
        words.push_back(&rest[..end]);
        rest = rest[end..].trim_start();
    }
    Some(words)
}
