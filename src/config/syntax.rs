//! Locates and explains TOML syntax errors.

use std::path::Path;

use super::Profile;
use crate::util::shown;

/// A TOML text and where it came from.
pub(super) struct Source<'a> {
    pub(super) text: &'a str,
    pub(super) path: Option<&'a Path>,
    /// The profile from the environment, which overrides the text's.
    pub(super) profile: Option<Profile>,
}

impl Source<'_> {
    /// `lb.toml line 3`, or the line alone.
    pub(super) fn place(&self, offset: usize) -> String {
        let line = line_at(self.text.as_bytes(), offset);
        match self.path {
            Some(path) => format!("{} line {line}", shown::path(path)),
            None => format!("line {line}"),
        }
    }

    pub(super) fn line(&self, offset: usize) -> &str {
        self.text
            .lines()
            .nth(line_at(self.text.as_bytes(), offset) - 1)
            .unwrap_or("")
            .trim()
    }

    /// Whether a line may have the value of a check's header, which can be a secret: its table has
    /// `headers` up to there.
    pub(super) fn may_be_header(&self, offset: usize) -> bool {
        let lines = self
            .text
            .lines()
            .take(line_at(self.text.as_bytes(), offset))
            .map(str::trim);
        let lines = lines.filter(|line| !line.starts_with('#'));
        lines.fold(false, |above, line| {
            line.contains("headers") || above && !line.starts_with('[')
        })
    }
}

pub(super) fn line_at(text: &[u8], offset: usize) -> usize {
    text[..offset.min(text.len())]
        .split(|byte| *byte == b'\n')
        .count()
}

/// The fault and remedy for a text that is recognisably in another format.
pub(super) fn other_format(text: &str) -> Option<(&'static str, &'static str)> {
    const AS_TOML: &str =
        "write it as [cluster], and below it a line for each setting: zone = \"fra\"";
    let mut lines = text
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    let first = lines.next()?;
    let is_base64 = |line: &str| {
        line.bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"+/=".contains(&byte))
    };
    let is_pair = |line: &str| {
        line.ends_with(':')
            || line
                .split_once(": ")
                .is_some_and(|(key, _)| !key.contains('='))
    };
    if text.contains("-----BEGIN ") && !text.contains("[cluster") {
        return Some((
            "it is PEM, not TOML",
            "name the configuration file; tls.ca, tls.cert and tls.key in it name PEM files",
        ));
    }
    if first.len() >= 32 && is_base64(first) && lines.all(is_base64) {
        return Some(("it is base64, not TOML", "name the configuration file"));
    }
    if first.starts_with('{') {
        return Some(("it is JSON, not TOML", AS_TOML));
    }
    if first.starts_with('<') {
        return Some(("it is XML or HTML, not TOML", "name the configuration file"));
    }
    if first == "---" || is_pair(first) {
        return Some(("it is YAML, not TOML", AS_TOML));
    }
    None
}

/// The kind of a syntax error, as far as its line does not show it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SyntaxFault {
    DuplicateKey,
    Other,
}

impl SyntaxFault {
    /// Reads the parser's message, since its errors have no kinds.
    pub(super) fn of(error: &toml::de::Error) -> Self {
        if error.message().contains("duplicate key") {
            Self::DuplicateKey
        } else {
            Self::Other
        }
    }
}

/// The remedy for a line with a syntax error.
pub(super) fn remedy(line: &str, kind: SyntaxFault) -> String {
    const INVISIBLE: [char; 6] = [
        '\u{feff}', '\u{a0}', '\u{200b}', '\u{200c}', '\u{200d}', '\u{2060}',
    ];
    const CURLY: [char; 9] = ['“', '”', '„', '‟', '«', '»', '‘', '’', '´'];

    let uncommented = line.split(" #").next().unwrap_or(line).trim();
    let (key, value) = uncommented
        .split_once('=')
        .map_or((uncommented, ""), |(key, value)| (key.trim(), value.trim()));
    let remedy = if uncommented.contains('\r') {
        "save it with line ends of Unix or Windows: each line ends in CR alone"
    } else if line.contains(CURLY) {
        "use straight quotes: \""
    } else if line.contains(INVISIBLE) {
        "type the line again: it has a character that cannot be seen"
    } else if kind == SyntaxFault::DuplicateKey {
        "leave one of the two out; each key and table may appear only once"
    } else if value.is_empty() && key.contains(':') {
        "write = between a setting and its value"
    } else if uncommented.ends_with([',', ';']) && !value.starts_with(['[', '{']) {
        "leave out what follows the value"
    } else if value.contains('\\') {
        "write a value with \\ in single quotes: 'C:\\certs\\ca.pem'"
    } else if ["true", "false", "yes", "no", "on", "off"]
        .iter()
        .any(|word| value.eq_ignore_ascii_case(word))
    {
        "write true or false, in lower case"
    } else if key.ends_with("-ms") && crate::util::human::duration(value).is_none() {
        "use a whole number of milliseconds, or a duration in quotes: \"2s\""
    } else if value.starts_with('[') && !value.contains(['"', '\'']) {
        "put each item in quotes: [\"lb-1:7946\", \"lb-2:7946\"]"
    } else if !value.is_empty() && !value.contains(['"', '\'', '[', '{']) {
        return format!(
            "put the value in quotes: {} = \"{}\"",
            shown::bare(key),
            shown::bare(value)
        );
    } else {
        "correct the line"
    };
    remedy.into()
}
