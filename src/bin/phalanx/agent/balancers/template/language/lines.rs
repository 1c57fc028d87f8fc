//! Finds the lines of a template that have only tags and comments, and so produce no output.
//!
//! Jinja's `trim_blocks` is no substitute: it also joins a line that merely ends in `{% endif %}` with the next one.

use std::collections::BTreeSet;

use minijinja::{
    machinery::{Token, tokenize},
    syntax::SyntaxConfig,
};

/// The most tokens of a tag, and the most branches of the open conditions. The compiler recurses on both.
const CHAIN_MAX: usize = 10_000;
/// A line with one of these controls its white space itself, by Jinja's rules.
const CONTROLS: [&str; 6] = ["{%-", "-%}", "{%+", "+%}", "{#-", "-#}"];

pub(super) fn syntax() -> SyntaxConfig {
    SyntaxConfig::builder().keep_trailing_newline(true).build().expect("the delimiters are the default ones")
}

/// The offset of a part of `text`.
pub(super) fn offset(text: &str, part: &str) -> usize {
    part.as_ptr().addr() - text.as_ptr().addr()
}

/// Returns the offsets of the white space on the lines that produce no output. Leaves most mistakes of syntax to the parser.
pub(super) fn layout(text: &str) -> Result<BTreeSet<usize>, String> {
    let mut layout = BTreeSet::new();
    let mut line = Line::default();
    let mut end = 0;
    let mut tokens = 0;
    let mut branches = 0;
    let mut outer = Vec::new();
    for token in tokenize(text, false, syntax()) {
        let Ok((token, span)) = token else { return Ok(layout) };
        tokens += 1;
        match token {
            Token::TemplateData(data) => {
                tokens = 0;
                for piece in data.split_inclusive('\n') {
                    let start = offset(text, piece);
                    line.add_tags(&text[end..start]);
                    line.pieces.push(start);
                    line.is_kept |= !piece.trim().is_empty();
                    end = start + piece.len();
                    if piece.ends_with('\n') {
                        layout.extend(std::mem::take(&mut line).into_layout());
                    }
                }
            }
            Token::VariableStart => (line.is_kept, tokens) = (true, 1), // no keyword follows
            Token::BlockStart => tokens = 0,
            Token::Ident(block @ ("if" | "for")) if tokens == 1 => {
                outer.push((block, span.start_line, branches));
            }
            Token::Ident("elif") if tokens == 1 => branches += 1,
            Token::Ident(end @ ("endif" | "endfor")) if tokens == 1 => {
                let Some((.., before)) = outer.pop().filter(|(block, ..)| end.ends_with(block)) else {
                    return Ok(layout);
                };
                branches = before;
            }
            _ => {}
        }
        if tokens.max(branches) > CHAIN_MAX {
            let line = span.start_line;
            return Err(format!("line {line}: a tag or a condition has over {CHAIN_MAX} parts; split it"));
        }
    }
    // The parser would name only the end of the file.
    if let Some((block, line, _)) = outer.pop() {
        return Err(format!("line {line}: {{% {block} %}} has no {{% end{block} %}}"));
    }
    line.add_tags(&text[end..]);
    layout.extend(line.into_layout());
    Ok(layout)
}

#[derive(Default)]
struct Line {
    /// The offsets of the texts around its tags.
    pieces: Vec<usize>,
    has_tag: bool,
    is_kept: bool,
}

impl Line {
    fn add_tags(&mut self, tags: &str) {
        self.has_tag |= !tags.is_empty();
        self.is_kept |= CONTROLS.iter().any(|control| tags.contains(control));
    }

    fn into_layout(self) -> Vec<usize> {
        if self.has_tag && !self.is_kept { self.pieces } else { Vec::new() }
    }
}
