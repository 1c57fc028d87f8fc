//! Reads and writes the TOML file of `phalanx apply` and `phalanx export`.

use std::{
    fmt::Write as _,
    fs::File,
    io::{self, Read, stdin},
    path::Path,
};

use phalanx_node::util::text;
use serde::Deserialize;
use toml::Spanned;
use toml_writer::{ToTomlKey as _, ToTomlValue as _, TomlStringBuilder};

use crate::{
    client::protocol::{
        BACKENDS_MAX, DeclaredBackend, DeclaredList, DeclaredMistake, DeclaredRule, RULES_MAX,
    },
    display,
};

const MIB: u64 = 1 << 20;
/// The maximum length of a file, in bytes: 800 for each backend of a full list.
const FILE_LEN_MAX: u64 = 16 * MIB;
/// TOML that is truncated between two lines is still valid, so an export marks its beginning and
/// its end.
const FIRST_LINE: &str = "# phalanx export";
const LAST_LINE: &str = "# end of export";

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Tables {
    backend: Vec<Spanned<DeclaredBackend>>,
    limit: Vec<Spanned<DeclaredRule>>,
}

/// The text of a parsed file, which is kept to find the line of a mistake.
pub(super) struct ListFile {
    name: String,
    text: String,
    /// The offset of each backend's table, and then of each rule's.
    table_offsets: Vec<usize>,
}

impl ListFile {
    /// Reads a file, or the standard input for `-`.
    pub(super) fn read(path: &Path) -> Result<(Self, DeclaredList), String> {
        let is_stdin = path == Path::new("-");
        let name = if is_stdin {
            "the standard input".into()
        } else {
            display::path(path)
        };

        let read = if is_stdin {
            read_bounded(stdin())
        } else {
            File::open(path).and_then(read_bounded)
        };
        let bytes = read.map_err(|error| format!("{name}: it cannot be read ({error})"))?;
        if bytes.len() as u64 > FILE_LEN_MAX {
            return Err(format!(
                "{name}: it has more than {} MiB, which is the limit",
                FILE_LEN_MAX / MIB
            ));
        }

        let text = text::decode(&bytes).map_err(|error| format!("{name} {error}"))?;
        let mut file = Self {
            name,
            text,
            table_offsets: Vec::new(),
        };
        file.check_size_and_end()?;

        let Tables { backend, limit } = toml::from_str(&file.text).map_err(|error| {
            let offset = error.span().map_or(0, |span| span.start);
            file.message_at(offset, &reword_parse_error(error.message()))
        })?;

        let backend_spans = backend.iter().map(Spanned::span);
        let spans = backend_spans.chain(limit.iter().map(Spanned::span));
        file.table_offsets = spans.map(|span| span.start).collect();

        let mut list = DeclaredList::default();
        list.backends = backend.into_iter().map(Spanned::into_inner).collect();
        list.limits = limit.into_iter().map(Spanned::into_inner).collect();
        Ok((file, list))
    }

    /// Refuses a file that is truncated or has too many tables, without the cost of parsing it.
    fn check_size_and_end(&self) -> Result<(), String> {
        let first_lines = self.text.lines().filter(|line| line.trim() == FIRST_LINE);
        let is_truncated = first_lines.count() > self.count_lines_starting_with(LAST_LINE);
        if is_truncated {
            let reason = format!(
                "the export is cut off; if it is whole, end it with the line {LAST_LINE:?}"
            );
            return Err(self.message_at(self.text.trim_end().len(), &reason));
        }

        for (header, max) in [("[[backend]]", BACKENDS_MAX), ("[[limit]]", RULES_MAX)] {
            let count = self.count_lines_starting_with(header);
            if count > max {
                return Err(format!(
                    "{}: it has {count} tables {header}, and the limit is {max}",
                    self.name
                ));
            }
        }

        Ok(())
    }

    fn count_lines_starting_with(&self, prefix: &str) -> usize {
        self.text
            .lines()
            .filter(|line| line.trim_start().starts_with(prefix))
            .count()
    }

    /// Names the line of a mistake's key, or that of its table if the key has no line of its own.
    pub(super) fn locate(&self, mistake: &DeclaredMistake) -> String {
        let start = self
            .table_offsets
            .get(mistake.index)
            .copied()
            .unwrap_or_default();
        let later_starts = self
            .table_offsets
            .iter()
            .copied()
            .filter(|other| *other > start);
        let end = later_starts.min().unwrap_or(self.text.len());
        let table = &self.text[start..end];

        let mut line_starts = table.match_indices('\n').map(|(offset, _)| offset + 1);
        let key_offset =
            line_starts.find(|&offset| starts_with_key(&table[offset..], &mistake.key));
        self.message_at(start + key_offset.unwrap_or_default(), &mistake.fault)
    }

    fn message_at(&self, offset: usize, reason: &str) -> String {
        let line = text::line_number_at(&self.text, offset);
        format!("{} line {line}: {reason}", self.name)
    }
}

/// Whether a line begins with `key`, which may be quoted or name a backend's subtable.
fn starts_with_key(line: &str, key: &str) -> bool {
    line.trim_start_matches([' ', '\t', '"', '\''])
        .trim_start_matches("[backend.")
        .starts_with(key)
}

/// Reads at most one byte more than `FILE_LEN_MAX`.
fn read_bounded(source: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    source.take(FILE_LEN_MAX + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Rewords the parser's messages for the common mistakes.
fn reword_parse_error(message: &str) -> String {
    let rewordings = [
        (
            "expected u32",
            "expected a whole number from 0 to 4294967295",
        ),
        (
            "map, expected a sequence",
            "begin each table with [[backend]] or [[limit]]",
        ),
        (
            "invalid boolean",
            "a text must be quoted; otherwise an invalid boolean",
        ),
        (
            "invalid float",
            "a text must be quoted; otherwise an invalid number",
        ),
    ];

    let mut message = format!("{:.400}", display::redacted(message.into()));
    for (original, replacement) in rewordings {
        message = message.replace(original, replacement);
    }
    message
}

/// Writes a list with one line for each value, so that a change makes a small diff.
pub(super) fn to_toml(list: &DeclaredList) -> String {
    let mut text = format!("{FIRST_LINE}\n");
    for backend in &list.backends {
        write_backend(&mut text, backend);
    }
    for rule in &list.limits {
        write_rule(&mut text, rule);
    }
    text + "\n" + LAST_LINE
}

fn write_backend(text: &mut String, backend: &DeclaredBackend) {
    let pools: Vec<_> = backend.pools.iter().map(|pool| quoted(pool)).collect();
    let single_pool = (pools.len() == 1).then(|| pools.concat());
    let pool_array = (pools.len() > 1).then(|| format!("[{}]", pools.join(", ")));

    let values = [
        ("name", Some(quoted(&backend.name))),
        ("address", backend.address.as_deref().map(quoted)),
        ("pool", single_pool),
        ("pools", pool_array),
        ("weight", backend.weight.map(|weight| weight.to_string())),
        ("zone", backend.zone.as_deref().map(quoted)),
    ];
    write_table(text, "backend", &values);

    for (label, value) in backend.labels.iter() {
        let label = label.as_str().to_toml_key();
        let _ = writeln!(text, "labels.{label} = {}", quoted(value)); // cannot fail
    }
}

fn write_rule(text: &mut String, rule: &DeclaredRule) {
    let flag = |is_set: bool| is_set.then(|| "true".into());
    let values = [
        ("name", Some(quoted(&rule.name))),
        ("keys", Some(quoted(&rule.keys))),
        ("rate", Some(quoted(&rule.rate))),
        ("shared", flag(rule.shared)),
        ("dry-run", flag(rule.dry_run)),
        ("debt", flag(rule.debt)),
    ];
    write_table(text, "limit", &values);
}

fn write_table(text: &mut String, name: &str, values: &[(&str, Option<String>)]) {
    text.extend(["\n[[", name, "]]\n"]);
    for (key, value) in values {
        if let Some(value) = value {
            let _ = writeln!(text, "{key} = {value}"); // cannot fail
        }
    }
}

/// A TOML string on one line.
fn quoted(text: &str) -> String {
    TomlStringBuilder::new(text).as_basic().to_toml_value()
}
