//! Leaves out the lines of a template that have only tags and comments.
//!
//! Jinja's `trim_blocks` is no substitute: it also joins a line that merely ends in `{% endif %}`
//! with the next one.
//!
//! The text between two tags is a *gap*. A line is left out by shortening the gaps that it
//! overlaps.

use std::ops::Range;

use super::tokens::{DELIMITER_LEN, Tag};

/// The line that is being read.
struct Line {
    /// The index of the gap in which the line starts.
    first_gap: usize,
    /// The line's offset in the template.
    start: usize,
    /// Whether the line has text or a value, or controls its white space itself.
    is_retained: bool,
}

/// The *gaps* of a template: the ranges of text before each tag, and after the last.
fn gaps(text: &str, tags: &[Tag<'_>]) -> Vec<Range<usize>> {
    let mut gaps = Vec::with_capacity(tags.len() + 1);
    let mut start = 0;
    for tag in tags {
        gaps.push(start..tag.span.start);
        start = tag.span.end;
    }
    gaps.push(start..text.len());

    gaps
}

/// The gaps without the white space of lines that produce no output.
pub(super) fn retained_gaps(text: &str, tags: &[Tag<'_>]) -> Vec<Range<usize>> {
    let mut gaps = gaps(text, tags);
    let mut line = Line {
        first_gap: 0,
        start: 0,
        is_retained: false,
    };

    for index in 0..gaps.len() {
        let tag_before = tags[..index].last();
        let tag_after = tags.get(index);
        let gap = trimmed(text, gaps[index].clone(), tag_before, tag_after);
        let gap_text = &text[gap.clone()];

        if let Some((before_first_break, _)) = gap_text.split_once('\n') {
            if !before_first_break.trim().is_empty() {
                line.is_retained = true;
            }
            let line_end = gap.start + before_first_break.len() + "\n".len();
            line.remove_if_only_tags(&mut gaps[..=index], line_end);

            let after_last_break = gap_text.rsplit('\n').next().unwrap_or_default();
            line = Line {
                first_gap: index,
                start: gap.end - after_last_break.len(),
                is_retained: !after_last_break.trim().is_empty(),
            };
        } else if !gap_text.trim().is_empty() {
            line.is_retained = true;
        }

        if let Some(tag) = tag_after {
            let prints_value = tag.open.starts_with("{{");
            // A `-` or `+` for white space control makes a delimiter longer.
            let controls_white_space =
                tag.open.len() > DELIMITER_LEN || tag.close.len() > DELIMITER_LEN;
            if prints_value || controls_white_space {
                line.is_retained = true;
            }
        }
    }

    line.remove_if_only_tags(&mut gaps, text.len());
    gaps
}

/// The part of a gap that remains after a `-` in the tags beside it has removed white space.
fn trimmed(
    text: &str,
    mut gap: Range<usize>,
    before: Option<&Tag<'_>>,
    after: Option<&Tag<'_>>,
) -> Range<usize> {
    if before.is_some_and(|tag| tag.close.starts_with('-')) {
        gap.start = gap.end - text[gap.clone()].trim_start().len();
    }
    if after.is_some_and(|tag| tag.open.ends_with('-')) {
        gap.end = gap.start + text[gap.clone()].trim_end().len();
    }

    gap
}

impl Line {
    /// Ends the line at the offset `end`, which is in the last of these gaps. Removes the line's
    /// text from the gaps, unless the line is retained or has no tag.
    fn remove_if_only_tags(&self, gaps: &mut [Range<usize>], end: usize) {
        if self.is_retained {
            return;
        }

        // A line without a tag lies within a single gap.
        let [first, between @ .., last] = &mut gaps[self.first_gap..] else {
            return;
        };

        first.end = self.start;
        for gap in between {
            gap.end = gap.start;
        }
        last.start = end;
    }
}
