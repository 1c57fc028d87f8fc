//! Locates the settings and syntax errors of a TOML document.

use std::path::Path;

use super::Profile;
use crate::util::{display, text::line_number_at};

/// A TOML document and where it came from.
pub(super) struct Source<'a> {
    pub(super) text: &'a str,
    pub(super) path: Option<&'a Path>,
    /// The profile from the environment, which overrides the document's.
    pub(super) profile: Option<Profile>,
}

impl Source<'_> {
    /// Describes the location of a byte offset: `lb.toml line 3`, or only the line if there is no
    /// file.
    pub(super) fn location(&self, offset: usize) -> String {
        let line = line_number_at(self.text, offset);
        match self.path {
            Some(path) => format!("{} line {line}", display::path(path)),
            None => format!("line {line}"),
        }
    }

    pub(super) fn line(&self, offset: usize) -> &str {
        let number = line_number_at(self.text, offset);
        self.text.lines().nth(number - 1).unwrap_or("").trim_ascii()
    }

    /// The location of a syntax error, and the parser's reason. The line is not quoted, since it
    /// may hold a secret.
    pub(super) fn describe(&self, error: &toml::de::Error) -> (String, String) {
        let span = error.span().unwrap_or(self.text.len()..self.text.len());
        let location = self.location(span.start);
        let reason = error.message().lines().collect::<Vec<_>>().join(", ");

        // A curly quote or a no-break space is hard to see.
        let culprit = self.line(span.start).chars().find(|c| !c.is_ascii());
        match culprit {
            Some(c) => (
                location,
                format!("{reason} (the line has {c:?}, which is not ASCII)"),
            ),
            None => (location, reason),
        }
    }
}
