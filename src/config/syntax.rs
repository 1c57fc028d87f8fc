//! Locates and explains TOML syntax errors.

use std::path::Path;

use super::Profile;
use crate::util::display;

/// A shorter first line may be an ordinary word, and is not taken for base64.
const BASE64_LINE_LEN_MIN: usize = 32;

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
        let line = line_number_at(self.text.as_bytes(), offset);
        match self.path {
            Some(path) => format!("{} line {line}", display::path(path)),
            None => format!("line {line}"),
        }
    }

    pub(super) fn line(&self, offset: usize) -> &str {
        let number = line_number_at(self.text.as_bytes(), offset);
        self.text.lines().nth(number - 1).unwrap_or("").trim()
    }

    /// Whether a line may contain the value of a health check's header, which can be a secret. That
    /// is so if `headers` occurs in the line, or above it in the same table.
    pub(super) fn may_be_header(&self, offset: usize) -> bool {
        let number = line_number_at(self.text.as_bytes(), offset);
        let lines = self.text.lines().take(number).map(str::trim);

        let mut table_has_headers = false;
        for line in lines.filter(|line| !line.starts_with('#')) {
            if line.contains("headers") {
                table_has_headers = true;
            } else if line.starts_with('[') {
                table_has_headers = false;
            }
        }

        table_has_headers
    }
}

pub(super) fn line_number_at(text: &[u8], offset: usize) -> usize {
    text[..offset.min(text.len())]
        .split(|byte| *byte == b'\n')
        .count()
}

/// The reason and remedy for a document that is recognisably in another format.
pub(super) fn other_format(text: &str) -> Option<(&'static str, &'static str)> {
    const TOML_REMEDY: &str =
        "write it as [cluster], and below it a line for each setting: zone = \"fra\"";

    let mut lines = text
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    let first_line = lines.next()?;

    if text.contains("-----BEGIN ") && !text.contains("[cluster") {
        return Some((
            "it is PEM, not TOML",
            "name the configuration file; tls.ca, tls.cert and tls.key in it name PEM files",
        ));
    }
    if first_line.len() >= BASE64_LINE_LEN_MIN && is_base64(first_line) && lines.all(is_base64) {
        return Some(("it is base64, not TOML", "name the configuration file"));
    }
    if first_line.starts_with('{') {
        return Some(("it is JSON, not TOML", TOML_REMEDY));
    }
    if first_line.starts_with('<') {
        return Some(("it is XML or HTML, not TOML", "name the configuration file"));
    }
    if first_line == "---" || is_yaml_pair(first_line) {
        return Some(("it is YAML, not TOML", TOML_REMEDY));
    }

    None
}

fn is_base64(line: &str) -> bool {
    line.bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"+/=".contains(&byte))
}

fn is_yaml_pair(line: &str) -> bool {
    if line.ends_with(':') {
        return true;
    }

    line.split_once(": ")
        .is_some_and(|(key, _)| !key.contains('='))
}

/// The kind of a syntax error, as far as its line does not show it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SyntaxErrorKind {
    DuplicateKey,
    Other,
}

impl SyntaxErrorKind {
    /// Reads the parser's message, since its errors have no kinds.
    pub(super) fn from_error(error: &toml::de::Error) -> Self {
        if error.message().contains("duplicate key") {
            Self::DuplicateKey
        } else {
            Self::Other
        }
    }
}

/// The remedy for a line with a syntax error.
pub(super) fn remedy(line: &str, kind: SyntaxErrorKind) -> String {
    const INVISIBLE_CHARS: [char; 6] = [
        '\u{feff}', '\u{a0}', '\u{200b}', '\u{200c}', '\u{200d}', '\u{2060}',
    ];
    const CURLY_QUOTES: [char; 9] = ['“', '”', '„', '‟', '«', '»', '‘', '’', '´'];

    let uncommented = line.split(" #").next().unwrap_or(line).trim();
    let (key, value) = match uncommented.split_once('=') {
        Some((key, value)) => (key.trim(), value.trim()),
        None => (uncommented, ""),
    };

    let has_trailing_separator =
        uncommented.ends_with([',', ';']) && !value.starts_with(['[', '{']);
    let is_unquoted_list = value.starts_with('[') && !value.contains(['"', '\'']);
    let is_unquoted_string = !value.is_empty() && !value.contains(['"', '\'', '[', '{']);

    let remedy = if uncommented.contains('\r') {
        "save it with line ends of Unix or Windows: each line ends in CR alone"
    } else if line.contains(CURLY_QUOTES) {
        "use straight quotes: \""
    } else if line.contains(INVISIBLE_CHARS) {
        "type the line again: it has a character that cannot be seen"
    } else if kind == SyntaxErrorKind::DuplicateKey {
        "leave one of the two out; each key and table may appear only once"
    } else if value.is_empty() && key.contains(':') {
        "write = between a setting and its value"
    } else if has_trailing_separator {
        "leave out what follows the value"
    } else if value.contains('\\') {
        "write a value with \\ in single quotes: 'C:\\certs\\ca.pem'"
    } else if looks_like_boolean(value) {
        "write true or false, in lower case"
    } else if key.ends_with("-ms") && crate::util::parse::duration(value).is_none() {
        "use a whole number of milliseconds, or a duration in quotes: \"2s\""
    } else if is_unquoted_list {
        "put each item in quotes: [\"lb-1:7946\", \"lb-2:7946\"]"
    } else if is_unquoted_string {
        return format!(
            "put the value in quotes: {} = \"{}\"",
            display::escaped(key),
            display::escaped(value)
        );
    } else {
        "correct the line"
    };

    remedy.into()
}

fn looks_like_boolean(value: &str) -> bool {
    ["true", "false", "yes", "no", "on", "off"]
        .iter()
        .any(|word| value.eq_ignore_ascii_case(word))
}
