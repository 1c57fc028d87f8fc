//! Finds PEM blocks in untidy files: concatenated without a newline, indented, on one line, with
//! byte order marks, or in UTF-16. A damaged block is reported with its line, never skipped.

use zeroize::Zeroizing;

/// The minimum length of a line of base64 that is an error outside a block.
const STRAY_BASE64_LEN_MIN: usize = 60;
const LABEL_LEN_MAX: usize = 64;
/// The number of hyphens at each end of a BEGIN or END line (RFC 7468).
const BOUNDARY_DASHES: usize = 5;
/// The word in a header that marks a block as protected by a password.
const ENCRYPTED: &[u8] = b"ENCRYPTED";
/// The start of an object identifier under 2.5 in DER, as in the names of any certificate or
/// revocation list.
const NAME_OID_PREFIX: &[u8] = &[6, 3, 0x55];

pub(super) struct RawBlock {
    pub(super) label: String,
    /// The line in which the block begins, counted from 1.
    pub(super) line: usize,
    /// The block's base64 characters.
    pub(super) base64: Zeroizing<Vec<u8>>,
    /// Whether its headers say that a password protects it (RFC 1421).
    pub(super) is_encrypted: bool,
}

/// The line of a damaged block and what is wrong with it, without its contents.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Damage {
    pub(super) line: usize,
    pub(super) reason: &'static str,
}

impl Damage {
    fn new(line: usize, reason: &'static str) -> Self {
        Self { line, reason }
    }
}

/// Finds all blocks that are not commented out. `is_known_label` selects the labels that matter.
pub(super) fn find(text: &[u8], is_known_label: fn(&str) -> bool) -> Result<Vec<RawBlock>, Damage> {
    // NUL bytes mean that all or part of the text is UTF-16, as Windows shells append it. Only
    // ASCII matters here, so they are dropped. A decoder would hide the blocks of one of the parts.
    let ascii: Zeroizing<Vec<u8>>;
    let text = if text.contains(&0) {
        ascii = Zeroizing::new(text.iter().copied().filter(|byte| *byte != 0).collect());
        &ascii[..]
    } else {
        text
    };

    let mut boundaries = find_boundaries(text, is_known_label).into_iter().peekable();
    if boundaries.peek().is_none() {
        return Ok(Vec::new()); // no PEM at all
    }

    let mut lines = LineCounter::new(text);
    let mut blocks = Vec::new();
    let mut checked_until = 0;
    while let Some(begin) = boundaries.next() {
        let line = lines.line_at(begin.start);
        let is_commented_out = is_commented(text, begin.start);

        let Some(end) = boundaries.next_if(|next| begin.is_closed_by(next)) else {
            if is_commented_out {
                continue;
            }
            if let Some(reason) = begin.unpaired_reason(is_known_label) {
                return Err(Damage::new(line, reason));
            }
            continue;
        };

        refuse_stray_data(text, checked_until..begin.start)?;
        checked_until = end.end;

        if is_commented_out {
            if is_commented(text, end.start) {
                continue;
            }

            // A comment without a final newline, joined to the next file, covers only the BEGIN
            // line.
            let reason = "a comment hides the BEGIN line, but not the END line";
            return Err(Damage::new(line, reason));
        }

        let body = &text[begin.end..end.start];
        let (base64, is_encrypted) = parse_body(body).map_err(|offset| {
            let line = lines.line_at(begin.end + offset);
            Damage::new(line, "it has a character that is not base64")
        })?;
        blocks.push(RawBlock {
            label: begin.label,
            line,
            base64,
            is_encrypted,
        });
    }
    refuse_stray_data(text, checked_until..text.len())?;

    // The file may be truncated within a BEGIN line, before its label.
    let tail = last_line(text);
    if !tail.is_empty() && b"-----BEGIN ".starts_with(tail) {
        return Err(Damage::new(lines.line_at(text.len()), "that line is cut"));
    }

    Ok(blocks)
}

/// Converts offsets to line numbers, in one pass over the text.
struct LineCounter<'a> {
    text: &'a [u8],
    offset: usize,
    line: usize,
}

impl<'a> LineCounter<'a> {
    fn new(text: &'a [u8]) -> Self {
        Self {
            text,
            offset: 0,
            line: 1,
        }
    }

    /// The line of an offset. Offsets must not decrease between calls.
    fn line_at(&mut self, offset: usize) -> usize {
        let line_ends = (self.offset..offset).filter(|&index| self.ends_line(index));
        self.line += line_ends.count();
        self.offset = offset;
        self.line
    }

    /// Whether the byte at `index` ends a line. A CRLF counts once.
    fn ends_line(&self, index: usize) -> bool {
        match self.text[index] {
            b'\n' => true,
            b'\r' => self.text.get(index + 1) != Some(&b'\n'),
            _ => false,
        }
    }
}

/// A BEGIN or END line.
struct Boundary {
    start: usize,
    end: usize,
    is_begin: bool,
    label: String,
    form: Form,
}

impl Boundary {
    fn is_closed_by(&self, next: &Self) -> bool {
        self.is_begin && !next.is_begin && next.label == self.label
    }

    /// The damage that this boundary indicates if it has no counterpart, if any.
    fn unpaired_reason(&self, is_known_label: fn(&str) -> bool) -> Option<&'static str> {
        match self.form {
            Form::Truncated => Some("that line is cut"),
            // A heading, or a block that is of no use here.
            Form::Loose => None,
            Form::Exact if !is_known_label(&self.label) => None,
            Form::Exact if self.is_begin => {
                Some("the block that begins there has no END line of its kind")
            }
            Form::Exact => Some("the block that ends there has no BEGIN line"),
        }
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Form {
    /// Conforms to RFC 7468.
    Exact,
    /// Has other dashes or letter case, as after a word processor.
    Loose,
    /// Is missing its closing dashes.
    Truncated,
}

/// Finds all boundaries, at any position in a line.
fn find_boundaries(text: &[u8], is_known_label: fn(&str) -> bool) -> Vec<Boundary> {
    let mut boundaries = Vec::new();
    let mut offset = 0;
    while let Some(distance) = text[offset..].iter().position(|byte| may_start_dash(*byte)) {
        let start = offset + distance;
        let no_limit = usize::MAX;
        let (dash_count, dashes_len) = count_dashes(&text[start..], no_limit);
        // The search advances even if the byte began another character than a dash.
        offset = start + dashes_len.max(1);

        let Some(mut boundary) = parse_boundary(text, start, dashes_len) else {
            continue;
        };
        if !are_exact_dashes(dash_count, dashes_len) {
            boundary.form = Form::Loose;
        }

        // A loose boundary may be a heading or a list item, unless it has a known label and more
        // than a hyphen.
        let is_boundary = match boundary.form {
            Form::Loose => dashes_len > 1 && is_known_label(&boundary.label),
            Form::Exact | Form::Truncated => true,
        };
        if is_boundary {
            offset = boundary.end;
            boundaries.push(boundary);
        }
    }
    boundaries
}

/// Parses a boundary that starts with `dashes_len` bytes of dashes.
fn parse_boundary(text: &[u8], start: usize, dashes_len: usize) -> Option<Boundary> {
    let rest = &text[start + dashes_len..];
    let words_len = rest
        .iter()
        .position(|byte| may_start_dash(*byte) || is_line_end(*byte))
        .unwrap_or(rest.len());
    if words_len > LABEL_LEN_MAX {
        return None;
    }

    let words: String = rest[..words_len]
        .iter()
        .copied()
        .map(ascii_or_space)
        .collect();

    let uppercase = words.to_ascii_uppercase();
    let mut parts = uppercase.split_whitespace();
    let keyword = parts.next()?;
    let is_begin = match keyword {
        "BEGIN" => true,
        "END" => false,
        _ => return None,
    };
    let label = parts.collect::<Vec<_>>().join(" ");

    let (closing_count, closing_len) = count_dashes(&rest[words_len..], BOUNDARY_DASHES);
    let is_truncated = closing_count < BOUNDARY_DASHES && words.starts_with("BEGIN ");
    let has_exact_dashes = are_exact_dashes(closing_count, closing_len);
    let form = if is_truncated {
        Form::Truncated
    } else if has_exact_dashes && words == format!("{keyword} {label}") {
        Form::Exact
    } else {
        Form::Loose
    };

    Some(Boundary {
        start,
        end: start + dashes_len + words_len + closing_len,
        is_begin,
        label,
        form,
    })
}

/// Whether `count` dashes in `len` bytes are five ASCII hyphens. Other dashes have several bytes.
const fn are_exact_dashes(count: usize, len: usize) -> bool {
    count == BOUNDARY_DASHES && len == BOUNDARY_DASHES
}

fn ascii_or_space(byte: u8) -> char {
    if byte.is_ascii() {
        char::from(byte)
    } else {
        ' '
    }
}

/// Whether a byte is a hyphen, or the first byte of a Unicode dash in UTF-8.
const fn may_start_dash(byte: u8) -> bool {
    matches!(byte, b'-' | 0xe2)
}

/// Counts up to `max` leading dashes, and their bytes.
fn count_dashes(text: &[u8], max: usize) -> (usize, usize) {
    let mut count = 0;
    let mut len = 0;
    while count < max {
        len += match &text[len..] {
            [b'-', ..] => 1,
            // U+2010 to U+2015, and the minus sign.
            [0xe2, 0x80, 0x90..=0x95, ..] | [0xe2, 0x88, 0x92, ..] => 3,
            _ => break,
        };
        count += 1;
    }
    (count, len)
}

/// Whether the line containing `offset` starts with a comment character.
fn is_commented(text: &[u8], offset: usize) -> bool {
    let first_char = last_line(&text[..offset])
        .iter()
        .find(|byte| byte.is_ascii() && !byte.is_ascii_whitespace());
    matches!(first_char, Some(b'#' | b';'))
}

/// The bytes after the last line end.
fn last_line(text: &[u8]) -> &[u8] {
    text.rsplit(|byte| is_line_end(*byte))
        .next()
        .unwrap_or_default()
}

/// Extracts a block's base64, and whether it is encrypted. `Err` is the offset of an invalid
/// character.
fn parse_body(body: &[u8]) -> Result<(Zeroizing<Vec<u8>>, bool), usize> {
    // The buffer is allocated in full: a growing one would leave copies of a secret behind.
    let mut base64 = Zeroizing::new(Vec::with_capacity(body.len()));
    let mut offset = 0;
    let mut is_encrypted = false;

    for line in body.split_inclusive(|byte| is_line_end(*byte)) {
        // A line with a colon is a header, since base64 has none.
        if line.contains(&b':') {
            if line.windows(ENCRYPTED.len()).any(|part| part == ENCRYPTED) {
                is_encrypted = true;
            }
        } else {
            append_base64(line, &mut base64).map_err(|column| offset + column)?;
        }
        offset += line.len();
    }

    Ok((base64, is_encrypted))
}

/// Appends a line's base64 characters. `Err` is the offset of an invalid character.
fn append_base64(line: &[u8], base64: &mut Vec<u8>) -> Result<(), usize> {
    let mut offset = 0;
    while let Some(&byte) = line.get(offset) {
        if byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'/' | b'=') {
            base64.push(byte);
            offset += 1;
            continue;
        }

        let Some(skipped_len) = ignorable_prefix_len(&line[offset..]) else {
            return Err(offset);
        };
        offset += skipped_len;
    }
    Ok(())
}

/// The length of the whitespace, escape or byte order mark at the start of `text`, if there is one.
fn ignorable_prefix_len(text: &[u8]) -> Option<usize> {
    match text {
        [byte, ..] if byte.is_ascii_whitespace() => Some(1),
        // A backslash that escapes a slash, or a newline for the second time.
        [b'\\', b'\\' | b'/', ..] => Some(1),
        // Escaped whitespace, as in JSON and variables; a no-break space; UTF-16's byte order
        // marks.
        [b'\\', b'n' | b'r' | b't', ..]
        | [0xc2, 0xa0, ..]
        | [0xff, 0xfe, ..]
        | [0xfe, 0xff, ..] => Some(2),
        // The zero-width characters U+200B to U+200D; UTF-8's byte order mark.
        [0xe2, 0x80, 0x8b..=0x8d, ..] | [0xef, 0xbb, 0xbf, ..] => Some(3),
        _ => None,
    }
}

const fn is_line_end(byte: u8) -> bool {
    matches!(byte, b'\n' | b'\r')
}

/// Refuses encoded data between blocks.
fn refuse_stray_data(text: &[u8], range: std::ops::Range<usize>) -> Result<(), Damage> {
    let mut offset = range.start;
    for line in text[range].split(|byte| is_line_end(*byte)) {
        if let Some(reason) = stray_data_reason(line) {
            let line_number = LineCounter::new(text).line_at(offset);
            return Err(Damage::new(line_number, reason));
        }
        offset += line.len() + 1; // `split` has dropped the line end
    }
    Ok(())
}

/// Describes the encoded data in a line outside the blocks, if it has any.
fn stray_data_reason(line: &[u8]) -> Option<&'static str> {
    // Base64 ends in up to two characters of padding.
    let base64 = line.trim_ascii();
    let base64 = base64.strip_suffix(b"=").unwrap_or(base64);
    let base64 = base64.strip_suffix(b"=").unwrap_or(base64);

    let is_base64 = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'/');
    let is_long = base64.len() >= STRAY_BASE64_LEN_MIN;
    let is_hash = base64.iter().all(u8::is_ascii_hexdigit);
    let has_letters = base64.iter().any(u8::is_ascii_alphabetic); // unlike a rule of `/` or `+`
    if is_long && base64.iter().all(is_base64) && has_letters && !is_hash {
        return Some("there is base64 that belongs to no block: a BEGIN or END line is missing");
    }

    let has_der_name = line
        .windows(NAME_OID_PREFIX.len())
        .any(|part| part == NAME_OID_PREFIX);
    if has_der_name {
        return Some("there is DER next to the blocks, which must be converted to PEM first");
    }

    None
}
