//! Reads the durations, ranges, addresses and paths of the agent's tables from user input.

use std::{
    marker::PhantomData,
    net::SocketAddr,
    ops::RangeBounds,
    path::{Path, PathBuf},
    time::Duration,
};

use phalanx_node::{config::located, util::parse::duration};
use serde::{
    Deserialize, Deserializer,
    de::{self, Error as _},
};

use crate::{client::options::parse_web_address, display};

/// A number of seconds, or a string with units.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ConfiguredDuration {
    pub(super) duration: Duration,
    /// The value has no unit, so its author may have intended milliseconds.
    pub(super) is_unitless: bool,
}

impl<'de> Deserialize<'de> for ConfiguredDuration {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = text(deserializer)?;
        if let Some(parsed) = duration(&text) {
            return Ok(Self {
                duration: parsed,
                is_unitless: false,
            });
        }

        if let Ok(seconds) = text.trim().parse::<f64>()
            && let Ok(parsed) = Duration::try_from_secs_f64(seconds)
        {
            return Ok(Self {
                duration: parsed,
                is_unitless: true,
            });
        }

        Err(D::Error::custom(format!(
            "{} is no duration: use seconds, or a unit as in \"2s\" and \"500ms\"",
            display::escaped(&text)
        )))
    }
}

impl From<ConfiguredDuration> for Duration {
    fn from(configured: ConfiguredDuration) -> Self {
        configured.duration
    }
}

/// Reads a duration or a count, or its default. `Err` has the value that is out of range, for the
/// caller's message.
pub(super) fn value_in_range<T: PartialOrd>(
    range: impl RangeBounds<T>,
    configured: Option<impl Into<T>>,
    default: T,
) -> Result<T, T> {
    let value: T = configured.map_or(default, Into::into);
    if range.contains(&value) {
        Ok(value)
    } else {
        Err(value)
    }
}

/// Whether a string is valid in a request line or in `Host`: it is not empty, and has only visible
/// ASCII characters.
pub(super) fn is_visible_ascii(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic())
}

/// Whether a value is a pasted key or certificate.
pub(super) fn is_pem(value: &toml::Value) -> bool {
    value.as_str().is_some_and(display::is_pem)
}

/// Reads a string, or any other value as it is written, so that a number may be written with or
/// without quotes.
pub(super) fn text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let value = toml::Value::deserialize(deserializer)?;
    match value.as_str() {
        Some(text) => Ok(text.into()),
        None => Ok(value.to_string()),
    }
}

/// Reads a port, or an address with one.
pub(super) fn address<'de, T: From<SocketAddr>, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    let text = text(deserializer)?;
    let address = parse_web_address(&text).map_err(D::Error::custom)?;
    Ok(T::from(address))
}

/// Resolves a path as the node's are: relative to the configuration's directory, and with `~` for
/// the home directory.
pub(super) fn resolve_path(dir: &Path, path: &Path) -> PathBuf {
    // An earlier version may have created a directory called `~`, and a balancer may read from
    // there.
    let is_literal = path.starts_with("~") && dir.join("~").is_dir();
    if !is_literal && let Some(text) = path.to_str() {
        return located(text, Some(dir));
    }

    dir.join(path)
}

/// Resolves each path that is set, as [`resolve_path`] does.
pub(super) fn resolve_paths<const N: usize>(dir: &Path, paths: [&mut Option<PathBuf>; N]) {
    for path in paths.into_iter().flatten() {
        *path = resolve_path(dir, path);
    }
}

/// Reads `[table]` and `[[table]]`.
pub(super) fn one_or_more<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    struct Tables<T>(PhantomData<T>);

    impl<'de, T: Deserialize<'de>> de::Visitor<'de> for Tables<T> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("a table")
        }

        fn visit_map<A: de::MapAccess<'de>>(self, table: A) -> Result<Vec<T>, A::Error> {
            let deserializer = de::value::MapAccessDeserializer::new(table);
            let single = T::deserialize(deserializer)?;
            Ok(vec![single])
        }

        fn visit_seq<A: de::SeqAccess<'de>>(self, mut tables: A) -> Result<Vec<T>, A::Error> {
            let mut all = Vec::new();
            while let Some(table) = tables.next_element()? {
                all.push(table);
            }
            Ok(all)
        }
    }

    deserializer.deserialize_any(Tables(PhantomData))
}
