//! Finds a template's tags, and splits each into tokens. The scanner knows brackets and strings,
//! and leaves the grammar to minijinja.

use std::ops::Range;

/// The maximum number of tokens in a tag, and of branches in the open conditions. minijinja's
/// compiler recurses on both.
pub(super) const CHAIN_MAX: usize = 10_000;
/// The maximum number of open brackets or blocks. minijinja refuses more anyway.
pub(super) const NESTING_MAX: usize = 150;
/// The length of `{{`, `%}` or any other delimiter of a tag.
pub(super) const DELIMITER_LEN: usize = 2;
/// The markers for white space control, which may appear inside a delimiter.
const TRIM_MARKERS: [char; 2] = ['-', '+'];
/// The depth of the tokens that are outside all brackets.
const TOP_LEVEL: usize = 0;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum TagToken<'a> {
    /// A name, a keyword or a number.
    Word(&'a str),
    /// Adjacent strings, with their quotes.
    Str(&'a str),
    /// A name after a dot.
    Field(&'a str),
    /// A name after a `|`.
    Filter(&'a str),
    /// An operator or a punctuation mark.
    Punct(&'a str),
    /// An opening bracket, and the tokens up to its closing one.
    Group(char, Vec<TagToken<'a>>),
}

/// A `{{ value }}`, a `{% statement %}` or a `{# comment #}`.
#[derive(Debug)]
pub(super) struct Tag<'a> {
    /// The delimiters, each with its `-` or `+` marker for white space control.
    pub(super) open: &'a str,
    pub(super) close: &'a str,
    pub(super) tokens: Vec<TagToken<'a>>,
    pub(super) span: Range<usize>,
    pub(super) line: usize,
}

impl<'a> TagToken<'a> {
    /// The text of a single string without escapes.
    pub(super) fn literal(&self) -> Option<&'a str> {
        let Self::Str(quoted) = self else {
            return None;
        };

        let text = &quoted[1..quoted.len() - 1];
        let is_simple = !text.contains(['\\', '"', '\'']);
        if is_simple { Some(text) } else { None }
    }

    /// The name in `.name` or `["name"]`.
    pub(super) fn field(&self) -> Option<&'a str> {
        match self {
            Self::Field(name) => Some(name),
            Self::Group('[', inner) if inner.len() == 1 => inner[0].literal(),
            _ => None,
        }
    }
}

impl<'a> Tag<'a> {
    /// The first word of a statement.
    pub(super) fn keyword(&self) -> Option<&'a str> {
        match self.tokens.first() {
            Some(TagToken::Word(word)) if self.open.starts_with("{%") => Some(word),
            _ => None,
        }
    }

    /// The sequence of the tag's tokens, and the sequence within each of its brackets.
    pub(super) fn sequences(&self) -> Vec<&[TagToken<'a>]> {
        sequences(&self.tokens)
    }
}

/// The sequence of these tokens, and the sequence within each of their brackets.
pub(super) fn sequences<'t, 'a>(tokens: &'t [TagToken<'a>]) -> Vec<&'t [TagToken<'a>]> {
    let mut sequences = vec![tokens];
    // The list is also the queue of a breadth-first search, so it grows during the loop.
    let mut next = 0;
    while let Some(sequence) = sequences.get(next).copied() {
        next += 1;
        for token in sequence {
            if let TagToken::Group(_, inner) = token {
                sequences.push(inner);
            }
        }
    }

    sequences
}

/// Splits an expression at each `and`, `or`, `not`, `if`, `else`, comma, colon and `=`, which bind
/// less tightly than a comparison. Each part comes with the token that ends it.
pub(super) fn clauses<'t, 'a>(
    tokens: &'t [TagToken<'a>],
) -> Vec<(&'t [TagToken<'a>], Option<&'t TagToken<'a>>)> {
    let mut clauses = Vec::new();
    let mut start = 0;
    for (index, token) in tokens.iter().enumerate() {
        let ends_clause = match token {
            // Any other `not` belongs to `is not` or `not in`.
            TagToken::Word("not") => index == start,
            TagToken::Word("and" | "or" | "if" | "else") | TagToken::Punct("," | ":" | "=") => true,
            _ => false,
        };
        if ends_clause {
            clauses.push((&tokens[start..index], Some(token)));
            start = index + 1;
        }
    }

    clauses.push((&tokens[start..], None));
    clauses
}

/// A clause with exactly one comparison operator.
pub(super) struct TagComparison<'t, 'a> {
    pub(super) left: &'t [TagToken<'a>],
    pub(super) operator: &'a str,
    pub(super) right: &'t [TagToken<'a>],
}

impl<'t, 'a> TagComparison<'t, 'a> {
    pub(super) fn parse(clause: &'t [TagToken<'a>]) -> Option<Self> {
        let mut comparisons = (0..clause.len()).filter_map(|index| Self::split_at(clause, index));
        let first = comparisons.next()?;

        let has_both_sides = !first.left.is_empty() && !first.right.is_empty();
        if !has_both_sides || comparisons.next().is_some() {
            return None;
        }

        Some(first)
    }

    /// Splits a clause at the token with this index, if that is a comparison operator.
    fn split_at(clause: &'t [TagToken<'a>], index: usize) -> Option<Self> {
        use TagToken::{Punct, Word};

        let (left, operator) = match (&clause[..index], &clause[index]) {
            // After `is`, the operator is the name of a test, as in `x is in xs`.
            ([.., Word("is")] | [.., Word("is"), Word("not")], _) => return None,
            (left, Punct(operator @ ("==" | "!=" | "<" | "<=" | ">" | ">="))) => (left, *operator),
            ([left @ .., Word("not")], Word("in")) => (left, "not in"),
            (left, Word("in")) => (left, "in"),
            _ => return None,
        };

        Some(Self {
            left,
            operator,
            right: &clause[index + 1..],
        })
    }
}

pub(super) const fn closing_bracket(bracket: char) -> &'static str {
    match bracket {
        '(' => ")",
        '[' => "]",
        _ => "}",
    }
}

/// Finds all tags. Errors name the line.
pub(super) fn find_tags(text: &str) -> Result<Vec<Tag<'_>>, String> {
    let mut scanner = Scanner {
        text,
        offset: 0,
        token_count: 0,
    };
    let mut tags = Vec::<Tag<'_>>::new();
    let mut line = 1;

    loop {
        let last = tags.last();
        let is_raw = last.and_then(Tag::keyword) == Some("raw");
        let Some(start) = scanner.next_tag(is_raw) else {
            return Ok(tags);
        };

        let previous_start = last.map_or(0, |last| last.span.start);
        line += text[previous_start..start].matches('\n').count();

        match scanner.read_tag(start, line) {
            Ok(tag) => tags.push(tag),
            Err(error) => return Err(format!("line {line}: {error}")),
        }
    }
}

struct Scanner<'a> {
    text: &'a str,
    offset: usize,
    /// The number of tokens in the current tag so far.
    token_count: usize,
}

impl<'a> Scanner<'a> {
    fn rest(&self) -> &'a str {
        &self.text[self.offset..]
    }

    /// Consumes and returns the next `len` bytes.
    fn take(&mut self, len: usize) -> &'a str {
        let text = &self.rest()[..len];
        self.offset += len;
        text
    }

    fn take_while(&mut self, predicate: impl Fn(char) -> bool) -> &'a str {
        let rest = self.rest();
        let len = rest.find(|c| !predicate(c)).unwrap_or(rest.len());
        self.take(len)
    }

    fn skip_white_space(&mut self) {
        self.take_while(char::is_whitespace);
    }

    /// The start of the next tag. Within `raw`, only `endraw` is a tag.
    fn next_tag(&self, is_raw: bool) -> Option<usize> {
        let rest = self.rest();
        let (start, _) = rest
            .match_indices('{')
            .find(|(start, _)| opens_tag(&rest[start + 1..], is_raw))?;
        Some(self.offset + start)
    }

    fn read_tag(&mut self, start: usize, line: usize) -> Result<Tag<'a>, String> {
        self.offset = start;
        self.token_count = 0;

        let has_trim_marker = self.rest()[DELIMITER_LEN..].starts_with(TRIM_MARKERS);
        let open = self.take(DELIMITER_LEN + trim_marker_len(has_trim_marker));

        let (tokens, close) = match &open[..DELIMITER_LEN] {
            "{{" => self.read_tokens_until("}}", TOP_LEVEL)?,
            "{%" => self.read_tokens_until("%}", TOP_LEVEL)?,
            _ => {
                let close = self.read_comment_end()?;
                (Vec::new(), close)
            }
        };

        Ok(Tag {
            open,
            close,
            tokens,
            span: start..self.offset,
            line,
        })
    }

    /// Skips a comment's text, and returns its closing delimiter.
    fn read_comment_end(&mut self) -> Result<&'a str, String> {
        let Some((comment, _)) = self.rest().split_once("#}") else {
            return Err("syntax error: #} is missing".into());
        };

        let marker_len = trim_marker_len(comment.ends_with(TRIM_MARKERS));
        self.offset += comment.len() - marker_len;
        Ok(self.take(marker_len + DELIMITER_LEN))
    }

    /// Reads up to the end of a tag or a bracket. Returns the tokens, and that end as it is
    /// written.
    fn read_tokens_until(
        &mut self,
        close: &str,
        depth: usize,
    ) -> Result<(Vec<TagToken<'a>>, &'a str), String> {
        let mut tokens = Vec::new();
        loop {
            self.skip_white_space();

            let has_trim_marker = depth == TOP_LEVEL && self.rest().starts_with(TRIM_MARKERS);
            let marker_len = trim_marker_len(has_trim_marker);
            if self.rest()[marker_len..].starts_with(close) {
                let end = self.take(marker_len + close.len());
                return Ok((tokens, end));
            }

            self.token_count += 1;
            if self.token_count > CHAIN_MAX || depth > NESTING_MAX {
                return Err(too_many_parts());
            }

            match self.rest().chars().next() {
                None | Some(')' | ']' | '}') => {
                    return Err(format!("syntax error: {close} is missing"));
                }
                Some(first) => {
                    let token = self.read_token(first, depth)?;
                    tokens.push(token);
                }
            }
        }
    }

    fn read_token(&mut self, first: char, depth: usize) -> Result<TagToken<'a>, String> {
        let rest = self.rest();
        let token = match first {
            '(' | '[' | '{' => {
                // Skip the opening bracket.
                self.offset += 1;
                let (inner, _) = self.read_tokens_until(closing_bracket(first), depth + 1)?;
                TagToken::Group(first, inner)
            }
            '"' | '\'' => {
                let len = strings_len(rest).ok_or("syntax error: a string has no end")?;
                TagToken::Str(self.take(len))
            }
            '.' => TagToken::Field(self.read_name_after_punct()),
            '|' => TagToken::Filter(self.read_name_after_punct()),
            '0'..='9' => {
                let len = number_len(rest);
                TagToken::Word(self.take(len))
            }
            _ if is_name_char(first) => TagToken::Word(self.take_while(is_name_char)),
            _ => {
                let len = punct_len(rest, first);
                TagToken::Punct(self.take(len))
            }
        };

        Ok(token)
    }

    /// Skips a `.` or a `|`, and returns the name after it.
    fn read_name_after_punct(&mut self) -> &'a str {
        self.offset += 1;
        self.skip_white_space();
        self.take_while(is_name_char)
    }
}

const fn trim_marker_len(has_trim_marker: bool) -> usize {
    if has_trim_marker { "-".len() } else { 0 }
}

/// The length of the operator or punctuation mark at the start of `text`, which begins with
/// `first`.
fn punct_len(text: &str, first: char) -> usize {
    match text.get(..2) {
        Some(operator @ ("==" | "!=" | "<=" | ">=" | "**" | "//")) => operator.len(),
        _ => first.len_utf8(),
    }
}

/// Whether a `{` that is followed by this text opens a tag.
fn opens_tag(after_brace: &str, is_raw: bool) -> bool {
    match after_brace.split_at_checked(1) {
        Some(("%", inner)) if is_raw => {
            let statement = inner.trim_start_matches(TRIM_MARKERS).trim_start();
            statement.starts_with("endraw")
        }
        Some(("{" | "%" | "#", _)) => !is_raw,
        _ => false,
    }
}

/// The error message for exceeding `CHAIN_MAX` or `NESTING_MAX`.
pub(super) fn too_many_parts() -> String {
    format!("a tag or a condition has over {CHAIN_MAX} parts or {NESTING_MAX} levels; split it")
}

fn is_name_char(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// The length of a number such as `0x1f` or `1.5e-3`.
fn number_len(text: &str) -> usize {
    let bytes = text.as_bytes();
    let end = (1..bytes.len()).find(|index| ends_number(bytes, *index));
    end.unwrap_or(bytes.len())
}

/// Whether the byte at `index` no longer belongs to the number before it.
fn ends_number(bytes: &[u8], index: usize) -> bool {
    let precedes_digit = bytes.get(index + 1).is_some_and(u8::is_ascii_digit);

    match bytes[index] {
        b'.' => !precedes_digit,
        b'-' | b'+' => {
            let is_exponent_sign = precedes_digit && matches!(bytes[index - 1], b'e' | b'E');
            !is_exponent_sign
        }
        byte => !byte.is_ascii_alphanumeric() && byte != b'_',
    }
}

/// The length of the adjacent quoted strings at the start of `text`; `None` if one has no end.
fn strings_len(text: &str) -> Option<usize> {
    let mut end = 0;
    let mut quote = None;
    let mut bytes = text.bytes().enumerate();
    while let Some((offset, byte)) = bytes.next() {
        let Some(open_quote) = quote else {
            // Only white space may separate adjacent strings.
            if matches!(byte, b'"' | b'\'') {
                quote = Some(byte);
            } else if !byte.is_ascii_whitespace() {
                break;
            }
            continue;
        };

        if byte == b'\\' {
            // Skip the escaped byte.
            bytes.next();
        } else if byte == open_quote {
            quote = None;
            end = offset + 1;
        }
    }

    let is_unterminated = quote.is_some();
    if is_unterminated { None } else { Some(end) }
}
