//! Assembles the findings into the text and the headline of a summary.

use phalanx_proto::util::display::short_list;

use crate::control::messages::answers::{Summary, SummaryLevel as Level};

/// A part with more characters loses its names and causes when it becomes the headline.
const HEADLINE_LEN_MAX: usize = 60;

/// The parts of a summary, each with its level.
#[derive(Default)]
pub(super) struct SummaryLine {
    parts: Vec<(Level, String)>,
}

impl SummaryLine {
    pub(super) fn add(&mut self, level: Level, text: String) {
        self.parts.push((level, text));
    }

    /// Adds a part such as `2 nodes dead: lb-1, lb-2`, unless there are no names.
    pub(super) fn add_named(
        &mut self,
        level: Level,
        noun: &str,
        label: &str,
        names: impl Iterator<Item: AsRef<str>>,
    ) {
        let names: Vec<_> = names.collect();
        if names.is_empty() {
            return;
        }

        let count = plural(names.len(), noun);
        let names = short_list(&names);
        self.add(level, format!("{count} {label}: {names}"));
    }

    /// Joins the parts. The headline is `worst_problem` if some part is bad, or else the first part
    /// of the worst level.
    pub(super) fn finish(self, worst_problem: Option<String>) -> Summary {
        let levels = self.parts.iter().map(|(level, _)| *level);
        let level = levels.max().unwrap_or_default();

        let headline = match worst_problem {
            Some(problem) if level == Level::Bad => problem,
            _ => self.headline_at(level),
        };

        let texts: Vec<_> = self.parts.iter().map(|(_, text)| text.as_str()).collect();
        Summary {
            level,
            text: capitalised(&texts.join("; ")),
            headline: capitalised(&headline),
            faults: self.parts_at(Level::Bad),
            warnings: self.parts_at(Level::Warn),
            notes: self.parts_at(Level::Ok),
            alive: 0,
        }
    }

    /// The first part of a level, without its detail.
    fn headline_at(&self, level: Level) -> String {
        match self.parts_at(level).first() {
            Some(part) => without_detail(part),
            None => String::new(),
        }
    }

    fn parts_at(&self, level: Level) -> Vec<String> {
        self.parts
            .iter()
            .filter(|(part_level, _)| *part_level == level)
            .map(|(_, text)| capitalised(text))
            .collect()
    }
}

/// Shortens a long part: first by its cause, and then by its names.
pub(super) fn without_detail(part: &str) -> String {
    let mut text = part;
    for separator in [" (", "; ", ": "] {
        if text.chars().count() > HEADLINE_LEN_MAX
            && let Some((prefix, _)) = text.split_once(separator)
        {
            text = prefix;
        }
    }
    text.into()
}

fn capitalised(text: &str) -> String {
    let mut letters = text.chars();
    let Some(first) = letters.next() else {
        return String::new();
    };

    first.to_uppercase().chain(letters).collect()
}

/// Formats a count with its noun: `1 node`, `2 nodes`.
pub(super) fn plural(count: usize, noun: &str) -> String {
    let suffix = if count == 1 { "" } else { "s" };
    format!("{count} {noun}{suffix}")
}
