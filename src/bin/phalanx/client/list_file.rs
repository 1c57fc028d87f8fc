//! Reads and writes the TOML file of `phalanx apply` and `phalanx export`.

use std::{
    fmt::Write as _,
    fs::File,
    io::{self, Read, stdin},
    path::Path,
};

use serde::Deserialize;
use toml::Spanned;

use crate::{
    client::protocol::{
        BACKENDS_MAX, DeclaredBackend, DeclaredList, DeclaredMistake, DeclaredRule, RULES_MAX,
    },
    shown,
};

/// The longest file, in bytes: 800 for each backend of a full list.
const FILE_LEN_MAX: u64 = 16 << 20;
/// TOML that is cut off between two lines is still valid, so an export marks its beginning and its
/// end.
const FIRST_LINE: &str = "# phalanx export";
const LAST_LINE: &str = "# end of export";

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Tables {
    backend: Vec<Spanned<DeclaredBackend>>,
    limit: Vec<Spanned<DeclaredRule>>,
}

/// A file that was read, for naming the line of a mistake.
pub(super) struct ListFile {
    name: String,
    text: String,
    /// The offset of each backend's table, and then of each rule's.
    starts: Vec<usize>,
}

impl ListFile {
    /// Reads a file, or the standard input for `-`.
    pub(super) fn read(path: &Path) -> Result<(Self, DeclaredList), String> {
        let is_stdin = path == Path::new("-");
        let name = if is_stdin {
            "the standard input".into()
        } else {
            shown::path(path)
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
                FILE_LEN_MAX >> 20
            ));
        }
        let text = decoded(&bytes).map_err(|reason| format!("{name} {reason}"))?;
        let mut file = Self {
            name,
            text,
            starts: Vec::new(),
        };
        file.check_extent()?;
        let Tables { backend, limit } = toml::from_str(&file.text).map_err(|error| {
            file.at(
                error.span().map_or(0, |span| span.start),
                &explained(error.message()),
            )
        })?;
        let spans = backend
            .iter()
            .map(Spanned::span)
            .chain(limit.iter().map(Spanned::span));
        file.starts = spans.map(|span| span.start).collect();
        let mut list = DeclaredList::default();
        list.backends = backend.into_iter().map(Spanned::into_inner).collect();
        list.limits = limit.into_iter().map(Spanned::into_inner).collect();
        Ok((file, list))
    }

    /// Refuses a file that is cut off or has too many tables, without the cost of parsing it.
    fn check_extent(&self) -> Result<(), String> {
        let count = |start: &str| {
            self.text
                .lines()
                .filter(|line| line.trim_start().starts_with(start))
                .count()
        };
        let begins = self
            .text
            .lines()
            .filter(|line| line.trim() == FIRST_LINE)
            .count();
        if begins > count(LAST_LINE) {
            let reason = format!(
                "the export is cut off; if it is whole, end it with the line {LAST_LINE:?}"
            );
            return Err(self.at(self.text.trim_end().len(), &reason));
        }
        for (header, max) in [("[[backend]]", BACKENDS_MAX), ("[[limit]]", RULES_MAX)] {
            if count(header) > max {
                return Err(format!(
                    "{}: it has {} tables {header}, and the limit is {max}",
                    self.name,
                    count(header)
                ));
            }
        }
        Ok(())
    }

    /// Names the line of a mistake's key, or that of its table if the key has no line of its own.
    pub(super) fn locate(&self, mistake: &DeclaredMistake) -> String {
        let start = self.starts.get(mistake.index).copied().unwrap_or_default();
        let end = self
            .starts
            .iter()
            .copied()
            .filter(|other| *other > start)
            .min()
            .unwrap_or(self.text.len());
        let table = &self.text[start..end];
        let has_key = |at: &usize| {
            let line = table[*at..].trim_start_matches([' ', '\t', '"', '\'']);
            line.trim_start_matches("[backend.")
                .starts_with(&mistake.key)
        };
        let line = table
            .match_indices('\n')
            .map(|(at, _)| at + 1)
            .find(has_key);
        self.at(start + line.unwrap_or_default(), &mistake.fault)
    }

    fn at(&self, offset: usize, reason: &str) -> String {
        let line = self
            .text
            .match_indices('\n')
            .take_while(|(at, _)| *at < offset)
            .count()
            + 1;
        format!("{} line {line}: {reason}", self.name)
    }
}

/// Reads at most one byte more than the longest file has.
fn read_bounded(source: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    source.take(FILE_LEN_MAX + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Rewords the parser's messages for the usual slips.
fn explained(message: &str) -> String {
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
    let message = format!("{:.400}", shown::whole(message.into()));
    rewordings.iter().fold(message, |message, (theirs, ours)| {
        message.replace(theirs, ours)
    })
}

/// Decodes UTF-8, or the UTF-16 that a Windows shell writes. The error begins with the line.
pub(crate) fn decoded(bytes: &[u8]) -> Result<String, String> {
    let utf16 = |rest: &[u8], read: fn([u8; 2]) -> u16| {
        let units: Option<Vec<_>> = rest
            .chunks(2)
            .map(|pair| pair.try_into().ok().map(read))
            .collect();
        units
            .and_then(|units| String::from_utf16(&units).ok())
            .ok_or(1)
    };
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [0, ..] | [_, 0, ..] => Err(1),
        _ => match str::from_utf8(bytes) {
            Ok(text) => Ok(text.trim_start_matches('\u{feff}').into()),
            Err(error) => Err(bytes[..error.valid_up_to()]
                .split(|byte| *byte == b'\n')
                .count()),
        },
    };
    text.map_err(|line| format!("line {line}: it is not UTF-8; save it as UTF-8"))
}

/// Writes a list with one line for each value, so that a change makes a small diff.
pub(super) fn written(list: &DeclaredList) -> String {
    let mut text = format!("{FIRST_LINE}\n");
    for DeclaredBackend {
        name,
        address,
        pools,
        weight,
        zone,
        labels,
        ..
    } in &list.backends
    {
        let pools: Vec<_> = pools.iter().map(|pool| quoted(pool)).collect();
        let values = [
            ("name", Some(quoted(name))),
            ("address", address.as_deref().map(quoted)),
            ("pool", (pools.len() == 1).then(|| pools.concat())),
            (
                "pools",
                (pools.len() > 1).then(|| format!("[{}]", pools.join(", "))),
            ),
            ("weight", weight.map(|weight| weight.to_string())),
            ("zone", zone.as_deref().map(quoted)),
        ];
        write_table(&mut text, "backend", &values);
        for (label, value) in labels.iter() {
            let label = if label.contains(['.', '/']) {
                quoted(label)
            } else {
                label.clone()
            };
            let _ = writeln!(text, "labels.{label} = {}", quoted(value)); // cannot fail
        }
    }
    for DeclaredRule {
        name,
        keys,
        rate,
        shared,
        dry_run,
        debt,
        ..
    } in &list.limits
    {
        let [name, keys, rate] = [name, keys, rate].map(|text| Some(quoted(text)));
        let [shared, dry_run, debt] =
            [shared, dry_run, debt].map(|is_set| is_set.then(|| "true".into()));
        let values = [
            ("name", name),
            ("keys", keys),
            ("rate", rate),
            ("shared", shared),
            ("dry-run", dry_run),
            ("debt", debt),
        ];
        write_table(&mut text, "limit", &values);
    }
    text + "\n" + LAST_LINE
}

fn write_table(text: &mut String, name: &str, values: &[(&str, Option<String>)]) {
    text.extend(["\n[[", name, "]]\n"]);
    for (key, value) in values {
        if let Some(value) = value {
            let _ = writeln!(text, "{key} = {value}"); // cannot fail
        }
    }
}

/// A TOML string on one line. The library would write a text with line breaks on several.
fn quoted(text: &str) -> String {
    let mut quoted = String::from('"');
    for letter in text.chars() {
        match letter {
            '"' | '\\' => quoted.extend(['\\', letter]),
            _ if letter.is_control() => {
                let _ = write!(quoted, "\\u{:04X}", u32::from(letter)); // cannot fail
            }
            _ => quoted.push(letter),
        }
    }
    quoted + "\""
}
