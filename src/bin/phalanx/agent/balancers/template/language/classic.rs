//! Translates a template that has only the syntax of release 0.1.0 into Jinja with the same
//! output.
//!
//! That syntax looks like Jinja, but its numbers are strings, its strings have no escapes and are
//! encoded like values, `and` and `or` give truth values, and any word can name a loop's variable.
//! The translation keeps the line numbers.

use std::{collections::VecDeque, fmt::Write as _};

use super::tokens::DELIMITER_LEN;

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
/// The maximum depth of the recursion. minijinja refuses expressions of this depth anyway.
const DEPTH_MAX: usize = 200;
/// The depth of an expression that is outside all brackets.
const TOP_LEVEL: usize = 0;

/// Returns `None` if the text has any other syntax, or a mistake.
pub(super) fn translate(text: &str) -> Option<String> {
    let mut translator = Translator::default();
    let mut jinja = String::new();
    for line in text.split_inclusive('\n') {
        let translated_line = translator.translate_line(line)?;
        jinja += &translated_line;
    }

    let has_unclosed_block = !translator.blocks.is_empty();
    if has_unclosed_block {
        return None;
    }

    Some(jinja)
}

/// A block whose end tag has not been read yet.
#[derive(PartialEq, Eq)]
enum OpenBlock<'a> {
    Condition,
    /// A loop, with the name of its variable.
    Loop(&'a str),
}

#[derive(Default)]
struct Translator<'a> {
    /// The open blocks, the outermost first.
    blocks: Vec<OpenBlock<'a>>,
    /// The rest of the current expression.
    words: VecDeque<&'a str>,
}

impl<'a> Translator<'a> {
    fn translate_line(&mut self, mut rest: &'a str) -> Option<String> {
        // `translated` collects the whole line, and `tags` only its tags.
        let mut translated = String::new();
        let mut tags = String::new();
        let mut has_output = false;

        while let Some(start) = find_tag(rest) {
            let before = &rest[..start];
            let open = &rest[start..start + DELIMITER_LEN];
            let after_open = &rest[start + DELIMITER_LEN..];
            let (tag, after) = self.translate_tag(open, after_open)?;

            if !before.trim().is_empty() || open == "{{" {
                has_output = true;
            }
            translated.extend([before, &tag]);
            tags += &tag;
            rest = after;
        }
        if !rest.trim().is_empty() {
            has_output = true;
        }

        // A line with only tags prints nothing. Its line break goes into a comment, which keeps the
        // line numbers.
        if !has_output && !tags.is_empty() {
            return Some(tags + "{#\n#}");
        }

        Some(translated + rest)
    }

    /// Translates the tag that `open` begins. Returns the translation, and the text after the tag.
    fn translate_tag(&mut self, open: &str, text: &'a str) -> Option<(String, &'a str)> {
        match open {
            "{{" => {
                let (inner, after) = split_at_close(text, "}}")?;
                let tag = self.translate_value_tag(inner)?;
                Some((tag, after))
            }
            "{%" => {
                let (inner, after) = split_at_close(text, "%}")?;
                let tag = self.translate_statement(inner)?;
                Some((tag, after))
            }
            _ => {
                let (_, after) = text.split_once("#}")?;
                // The comment is emptied, because Jinja would trim white space at a `-` in it.
                Some(("{# #}".into(), after))
            }
        }
    }

    fn translate_value_tag(&mut self, text: &'a str) -> Option<String> {
        self.words = split_words(text)?;
        let value = self.translate_expression(TOP_LEVEL)?;
        // The old syntax encodes even the template's own strings, which takes `forceescape` now.
        let filter = match self.words.make_contiguous() {
            [] => "|forceescape",
            ["|", "json"] => "|json",
            _ => return None,
        };

        Some(format!("{{{{ ({value}){filter} }}}}"))
    }

    fn translate_statement(&mut self, tag: &'a str) -> Option<String> {
        let is_in_condition = self.blocks.last() == Some(&OpenBlock::Condition);
        let expected_end = if is_in_condition { "endif" } else { "endfor" };

        let jinja = match tag.split_once(' ').unwrap_or((tag, "")) {
            ("if", condition) => {
                self.blocks.push(OpenBlock::Condition);
                let condition = self.translate_condition(condition)?;
                format!("if {condition}")
            }
            ("elif", condition) if is_in_condition => {
                let condition = self.translate_condition(condition)?;
                format!("elif {condition}")
            }
            // Further branches may follow an `else`.
            ("else", "") if is_in_condition => "elif true".into(),
            (keyword, "") if keyword == expected_end => {
                if self.blocks.is_empty() {
                    return None;
                }
                self.blocks.pop();
                tag.into()
            }
            ("for", rest) => self.translate_loop(rest)?,
            _ => return None,
        };

        if self.blocks.len() >= DEPTH_MAX {
            return None;
        }

        Some(format!("{{% {jinja} %}}"))
    }

    /// Translates the text after `for`, and opens its block. The variable is renamed to `b0`, `b1`
    /// and so on by its depth, because its own name may be reserved in Jinja.
    fn translate_loop(&mut self, text: &'a str) -> Option<String> {
        let (variable, source) = text.split_once(" in ")?;
        let head = format!("for b{} in backends", self.blocks.len());
        self.blocks.push(OpenBlock::Loop(variable.trim()));

        let filter = source.trim().strip_prefix("backends")?.trim();
        if filter.is_empty() {
            return Some(head);
        }

        let condition = filter.strip_prefix("if ")?;
        let condition = self.translate_condition(condition)?;
        Some(format!("{head} if {condition}"))
    }

    fn translate_condition(&mut self, text: &'a str) -> Option<String> {
        self.words = split_words(text)?;
        let condition = self.translate_expression(TOP_LEVEL)?;

        let has_trailing_words = !self.words.is_empty();
        if has_trailing_words {
            return None;
        }

        Some(condition)
    }

    /// Consumes an expression from `words`. `depth` is the number of open brackets around it.
    fn translate_expression(&mut self, depth: usize) -> Option<String> {
        let mut jinja = String::new();
        let mut has_operator = false;

        loop {
            while self.take_one_of(&["not"]).is_some() {
                jinja += "not ";
            }

            jinja += &self.translate_value(depth)?;
            if let Some(operator) = self.take_one_of(&["==", "!="]) {
                let right = self.translate_value(depth)?;
                jinja.extend([operator, &right]);
            }

            let Some(operator) = self.take_one_of(&["and", "or"]) else {
                break;
            };
            jinja.extend([" ", operator, " "]);
            has_operator = true;
        }

        // `and` and `or` must give a truth value, and not one of their operands.
        if has_operator {
            return Some(format!("not not ({jinja})"));
        }
        Some(jinja)
    }

    fn translate_value(&mut self, depth: usize) -> Option<String> {
        if depth >= DEPTH_MAX {
            return None;
        }

        let word = self.words.pop_front()?;
        if word == "(" {
            let inner = self.translate_expression(depth + 1)?;
            self.take_one_of(&[")"])?;
            return Some(format!("({inner})"));
        }

        // A number is a string too.
        let is_number = word.bytes().all(|byte| byte.is_ascii_digit());
        if word.starts_with('"') || is_number {
            let escaped = word.trim_matches('"').replace('\\', "\\\\");
            return Some(format!("\"{escaped}\""));
        }

        let declaring_loop = OpenBlock::Loop(word);
        let loop_depth = self
            .blocks
            .iter()
            .rposition(|block| *block == declaring_loop);
        let mut backend = match loop_depth {
            Some(block) => format!("b{block}"),
            None if word == "backends" => self.translate_lookup(depth)?,
            None if matches!(word, "node" | "zone" | "revision") => return Some(word.into()),
            None => return None,
        };

        self.take_one_of(&["."])?;
        let field = self.take_one_of(&FIELDS)?;

        // As a string, even port 0 is true.
        let filter = if field == "port" { "|string" } else { "" };
        _ = write!(backend, ".{field}{filter}");
        Some(backend)
    }

    /// Translates the subscript after `backends`, which is always a name and never a position.
    fn translate_lookup(&mut self, depth: usize) -> Option<String> {
        self.take_one_of(&["["])?;
        let name = self.translate_value(depth + 1)?;
        self.take_one_of(&["]"])?;

        // Appending an empty string turns any other value into a string.
        let to_string = if name.starts_with('"') { "" } else { " ~ ''" };
        Some(format!("backends[{name}{to_string}]"))
    }

    /// Consumes the next word if it is one of the `candidates`.
    fn take_one_of(&mut self, candidates: &[&str]) -> Option<&'a str> {
        let next = self.words.front()?;
        if candidates.contains(next) {
            self.words.pop_front()
        } else {
            None
        }
    }
}

/// The offset of the first opening delimiter.
fn find_tag(text: &str) -> Option<usize> {
    let mut pairs = text.as_bytes().windows(DELIMITER_LEN);
    pairs.position(|pair| matches!(pair, b"{{" | b"{%" | b"{#"))
}

/// Splits `text` at the first `close` outside a quoted string.
fn split_at_close<'a>(text: &'a str, close: &str) -> Option<(&'a str, &'a str)> {
    let mut is_quoted = false;
    for (offset, c) in text.char_indices() {
        if c == '"' {
            is_quoted = !is_quoted;
        }
        if !is_quoted && let Some(after) = text[offset..].strip_prefix(close) {
            return Some((text[..offset].trim(), after));
        }
    }

    None
}

/// Splits an expression into names, operators and strings.
fn split_words(text: &str) -> Option<VecDeque<&str>> {
    let mut words = VecDeque::new();
    let mut rest = text.trim_start();
    while let Some(first) = rest.chars().next() {
        let is_name = |c: char| c.is_alphanumeric() || c == '_';
        let end = match first {
            '"' => {
                let contents_len = rest[1..].find('"')?;
                contents_len + "\"\"".len()
            }
            c if is_name(c) => rest.find(|c| !is_name(c)).unwrap_or(rest.len()),
            '=' | '!' if rest[1..].starts_with('=') => "==".len(),
            c => c.len_utf8(),
        };

        words.push_back(&rest[..end]);
        rest = rest[end..].trim_start();
    }

    Some(words)
}
