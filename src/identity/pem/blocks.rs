//! Finds PEM blocks in untidy files: concatenated without a newline, indented, on one line, with
//! byte order marks, or in UTF-16. A damaged block is reported with its line, never skipped.

use zeroize::Zeroizing;

use crate::util::shown::is_random;

/// A line of this many base64 characters must be part of a block.
const LOOSE_MIN: usize = 60;
const LABEL_MAX: usize = 64;

pub(super) struct RawBlock {
    pub(super) label: String,
    /// The line in which the block begins, counted from 1.
    pub(super) line: usize,
    /// The block's base64 characters.
    pub(super) base64: Zeroizing<Vec<u8>>,
    /// Its headers say that a password protects it (RFC 1421).
    pub(super) is_encrypted: bool,
}

/// A damaged block's line and fault, without its contents.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Damage {
    pub(super) line: usize,
    pub(super) fault: &'static str,
}

/// Finds all blocks that are not commented out. `is_known` recognises the labels that matter.
pub(super) fn find(text: &[u8], is_known_label: fn(&str) -> bool) -> Result<Vec<RawBlock>, Damage> {
    // All or part of the text is UTF-16, as Windows shells append it. Only ASCII matters here.
    let ascii: Zeroizing<Vec<u8>>;
    let text = if text.contains(&0) {
        ascii = Zeroizing::new(text.iter().copied().filter(|byte| *byte != 0).collect());
        &ascii[..]
    } else {
        text
    };
    let mut lines = Lines {
        text,
        at: 0,
        line: 1,
    };
    let mut boundaries = boundaries(text, is_known_label).into_iter().peekable();
    if boundaries.peek().is_none() {
        return Ok(Vec::new()); // no PEM at all
    }
    let mut blocks = Vec::new();
    let mut looked_at = 0;
    while let Some(begin) = boundaries.next() {
        let line = lines.of(begin.start);
        let is_left_out = is_commented(text, begin.start);
        let end =
            boundaries.next_if(|next| begin.begins && !next.begins && next.label == begin.label);
        let Some(end) = end else {
            let fault = match (begin.form, begin.begins) {
                _ if is_left_out => continue,
                (Form::Cut, _) => "that line is cut",
                // A heading, or a block that is of no use here.
                (Form::Loose, _) => continue,
                _ if !is_known_label(&begin.label) => continue,
                (Form::Exact, true) => "the block that begins there has no END line of its kind",
                (Form::Exact, false) => "the block that ends there has no BEGIN line",
            };
            return Err(Damage { line, fault });
        };
        refuse_loose(text, looked_at..begin.start)?;
        looked_at = end.end;
        // A comment without a final newline, joined to the next file, covers only the BEGIN line.
        if is_left_out && !is_commented(text, end.start) {
            return Err(Damage {
                line,
                fault: "a comment hides the BEGIN line, but not the END line",
            });
        }
        if is_left_out {
            continue;
        }
        let (base64, is_encrypted) =
            contents(&text[begin.end..end.start]).map_err(|offset| Damage {
                line: lines.of(begin.end + offset),
                fault: "it has a character that is not base64",
            })?;
        blocks.push(RawBlock {
            label: begin.label,
            line,
            base64,
            is_encrypted,
        });
    }
    refuse_loose(text, looked_at..text.len())?;
    let last = text
        .rsplit(|byte| is_line_end(*byte))
        .next()
        .unwrap_or_default();
    if !last.is_empty() && b"-----BEGIN ".starts_with(last) {
        return Err(Damage {
            line: lines.of(text.len()),
            fault: "that line is cut",
        });
    }
    Ok(blocks)
}

struct Lines<'a> {
    text: &'a [u8],
    at: usize,
    line: usize,
}

impl Lines<'_> {
    /// The line of an offset. Offsets must not decrease between calls.
    fn of(&mut self, offset: usize) -> usize {
        let is_end = |offset: &usize| match self.text[*offset] {
            b'\n' => true,
            b'\r' => self.text.get(offset + 1) != Some(&b'\n'),
            _ => false,
        };
        self.line += (self.at..offset).filter(is_end).count();
        self.at = offset;
        self.line
    }
}

/// A BEGIN or END line.
struct Boundary {
    start: usize,
    end: usize,
    begins: bool,
    label: String,
    form: Form,
}

#[derive(Clone, Copy, PartialEq)]
enum Form {
    /// Conforms to RFC 7468.
    Exact,
    /// Has other dashes or letter case, as after a word processor.
    Loose,
    /// Lacks its closing dashes.
    Cut,
}

/// Finds all boundaries, at any position in a line.
fn boundaries(text: &[u8], is_known_label: fn(&str) -> bool) -> Vec<Boundary> {
    let mut boundaries = Vec::new();
    let mut offset = 0;
    while let Some(next) = text[offset..]
        .iter()
        .position(|byte| matches!(byte, b'-' | 0xe2))
    {
        let start = offset + next;
        let (count, len) = dashes(&text[start..], usize::MAX);
        offset = start + len.max(1);
        let Some(mut boundary) = boundary(text, start, len) else {
            continue;
        };
        if count != 5 || len != 5 {
            boundary.form = Form::Loose;
        }
        // A loose boundary may be a heading or a list item, unless it has a known label and more
        // than a hyphen.
        if boundary.form != Form::Loose || len > 1 && is_known_label(&boundary.label) {
            offset = boundary.end;
            boundaries.push(boundary);
        }
    }
    boundaries
}

/// Parses a boundary that starts with `len` bytes of dashes.
fn boundary(text: &[u8], start: usize, len: usize) -> Option<Boundary> {
    let rest = &text[start + len..];
    let is_end = |byte: &u8| matches!(byte, b'-' | 0xe2) || is_line_end(*byte);
    let words = &rest[..rest.iter().position(is_end).unwrap_or(rest.len())];
    if words.len() > LABEL_MAX {
        return None;
    }
    let (count, tail) = dashes(&rest[words.len()..], 5);
    let words: String = words
        .iter()
        .map(|byte| {
            if byte.is_ascii() {
                char::from(*byte)
            } else {
                ' '
            }
        })
        .collect();
    let upper = words.to_ascii_uppercase();
    let mut parts = upper.split_whitespace();
    let begins = match parts.next()? {
        "BEGIN" => true,
        "END" => false,
        _ => return None,
    };
    let label = parts.collect::<Vec<_>>().join(" ");
    let form = match count {
        ..5 if words.starts_with("BEGIN ") => Form::Cut,
        5 if tail == 5 && words == format!("{} {label}", if begins { "BEGIN" } else { "END" }) => {
            Form::Exact
        }
        _ => Form::Loose,
    };
    Some(Boundary {
        start,
        end: start + len + words.len() + tail,
        begins,
        label,
        form,
    })
}

/// Counts up to `max` leading dashes, and their bytes.
fn dashes(text: &[u8], max: usize) -> (usize, usize) {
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

/// Whether the line containing `at` starts with a comment character.
fn is_commented(text: &[u8], offset: usize) -> bool {
    let line = text[..offset]
        .rsplit(|byte| is_line_end(*byte))
        .next()
        .unwrap_or_default();
    let mut line = line
        .iter()
        .skip_while(|byte| byte.is_ascii_whitespace() || !byte.is_ascii());
    matches!(line.next(), Some(b'#' | b';'))
}

/// Extracts a block's base64, and whether it is encrypted. `Err` is the offset of an invalid
/// character.
fn contents(body: &[u8]) -> Result<(Zeroizing<Vec<u8>>, bool), usize> {
    // Allocated at once: a growing buffer would leave copies of a secret behind.
    let mut base64 = Zeroizing::new(Vec::with_capacity(body.len()));
    let mut offset = 0;
    let mut is_encrypted = false;
    while offset < body.len() {
        let rest = &body[offset..];
        let line = &rest[..rest
            .iter()
            .position(|byte| is_line_end(*byte))
            .map_or(rest.len(), |end| end + 1)];
        // A header, as base64 has no colon.
        if line.contains(&b':') {
            is_encrypted |= line.windows(9).any(|part| part == b"ENCRYPTED");
        } else {
            add_line(line, &mut base64).map_err(|column| offset + column)?;
        }
        offset += line.len();
    }
    Ok((base64, is_encrypted))
}

fn add_line(line: &[u8], base64: &mut Vec<u8>) -> Result<(), usize> {
    let mut offset = 0;
    while let Some(byte) = line.get(offset) {
        offset += match &line[offset..] {
            _ if byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'/' | b'=') => {
                base64.push(*byte);
                1
            }
            _ if byte.is_ascii_whitespace() => 1,
            // Newlines escaped once or twice, as in JSON and variables; Unicode spaces; byte order
            // marks.
            [b'\\', b'\\' | b'/', ..] => 1,
            [b'\\', b'n' | b'r' | b't', ..]
            | [0xc2, 0xa0, ..]
            | [0xff, 0xfe, ..]
            | [0xfe, 0xff, ..] => 2,
            [0xe2, 0x80, 0x8b..=0x8d, ..] | [0xef, 0xbb, 0xbf, ..] => 3,
            _ => return Err(offset),
        };
    }
    Ok(())
}

const fn is_line_end(byte: u8) -> bool {
    matches!(byte, b'\n' | b'\r')
}

/// Refuses encoded data between blocks.
fn refuse_loose(text: &[u8], range: std::ops::Range<usize>) -> Result<(), Damage> {
    let mut offset = range.start;
    for line in text[range].split(|byte| is_line_end(*byte)) {
        let base64 = line.trim_ascii();
        let base64 = base64.strip_suffix(b"=").unwrap_or(base64);
        let base64 = base64.strip_suffix(b"=").unwrap_or(base64);
        let is_base64 = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'/');
        let damage = |fault| {
            Err(Damage {
                line: Lines {
                    text,
                    at: 0,
                    line: 1,
                }
                .of(offset),
                fault,
            })
        };
        if base64.len() >= LOOSE_MIN && base64.iter().all(is_base64) && is_random(base64) {
            return damage(
                "there is base64 that belongs to no block: a BEGIN or END line is missing",
            );
        }
        // The start of an object identifier under 2.5, as in the names of any certificate or list.
        if line.windows(3).any(|part| part == [6, 3, 0x55]) {
            return damage("there is DER next to the blocks, which must be converted to PEM first");
        }
        offset += line.len() + 1;
    }
    Ok(())
}
