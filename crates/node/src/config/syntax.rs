//! Locates the settings and syntax errors of a TOML document.

use std::path::Path;

use phalanx_proto::util::display;
use toml::de::DeTable;

use super::{Profile, errors::ConfigErrors};
use crate::util::text::line_number_at;

/// The maximum number of syntax errors that are reported, since later ones often follow from the
/// first.
const SYNTAX_ERRORS_MAX: usize = 10;
const LINE_REMEDY: &str = r#"correct the line; write each table and setting once, as in zone = "fra", state-dir = 'C:\state' or enabled = true"#;
const FILE_REMEDY: &str =
    r#"name a TOML file, which has the line [cluster], and below it lines such as zone = "fra""#;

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

    /// Reports the first syntax error of each line, since the others in that line follow from it.
    /// No line is quoted, since it may hold a secret.
    pub(super) fn report_syntax_errors(
        &self,
        mut found: Vec<toml::de::Error>,
        recovered: &DeTable<'_>,
        errors: &mut ConfigErrors,
    ) {
        // A file without this table may be of another format, in which every line is wrong.
        let cluster = recovered.get("cluster");
        let has_table = cluster.is_some_and(|value| value.get_ref().is_table());
        let lines_max = if has_table { SYNTAX_ERRORS_MAX } else { 1 };
        let remedy = if has_table { LINE_REMEDY } else { FILE_REMEDY };

        found.sort_by_key(|error| self.offset_of(error));

        let mut remaining = found.as_slice();
        for _ in 0..lines_max {
            let Some(error) = remaining.first() else {
                break;
            };

            let offset = self.offset_of(error);
            errors.add(self.location(offset), "…", self.reason(error), remedy);

            let line = line_number_at(self.text, offset);
            let in_this_line = remaining
                .partition_point(|other| line_number_at(self.text, self.offset_of(other)) == line);
            remaining = &remaining[in_this_line..];
        }
    }

    fn offset_of(&self, error: &toml::de::Error) -> usize {
        error.span().map_or(self.text.len(), |span| span.start)
    }

    /// The parser's reason for a syntax error.
    fn reason(&self, error: &toml::de::Error) -> String {
        let mut reason = error.message().lines().collect::<Vec<_>>().join(", ");

        // The parser takes a bare word that begins like `true`, `false`, `inf` or `nan` for that.
        let is_bare_word = self.text[self.offset_of(error)..].starts_with(char::is_alphabetic);
        if is_bare_word
            && ["invalid boolean", "invalid float"]
                .iter()
                .any(|start| reason.starts_with(start))
        {
            reason = "a text needs quotes, and a switch is true or false".into();
        }

        // A curly quote or a no-break space is hard to see.
        let line = self.line(self.offset_of(error));
        match line.chars().find(|c| !c.is_ascii()) {
            Some(c) => format!("{reason} (the line has {c:?}, which is not ASCII)"),
            None => reason,
        }
    }
}
