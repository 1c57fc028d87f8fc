//! Reads the durations, addresses and paths of the agent's tables as people type them.

use std::{
    marker::PhantomData,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use serde::{
    Deserialize, Deserializer,
    de::{self, Error as _},
};

use crate::{
    client::{
        options::web_address,
        protocol::{duration, located},
    },
    shown,
};

/// A number of seconds, or a text with units.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct GivenDuration {
    pub(super) span: Duration,
    /// It has no unit, so its writer may have meant milliseconds.
    pub(super) is_bare: bool,
}

impl<'de> Deserialize<'de> for GivenDuration {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = text(deserializer)?;
        let bare = || Duration::try_from_secs_f64(text.trim().parse().ok()?).ok();
        let read = duration(&text)
            .map(|span| Self { span, is_bare: false })
            .or_else(|| Some(Self { span: bare()?, is_bare: true }));
        read.ok_or_else(|| {
            D::Error::custom(format!(
                "{} is no duration: use seconds, or a unit as in \"2s\" and \"500ms\"",
                shown::bare(&text)
            ))
        })
    }
}

/// Reads a string, or any other value as it is written, so that a number may stand with or without quotes.
pub(super) fn text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    let value = toml::Value::deserialize(deserializer)?;
    Ok(value.as_str().map_or_else(|| value.to_string(), Into::into))
}

/// Reads a port, or an address with one.
pub(super) fn address<'de, T: From<SocketAddr>, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    web_address(&text(deserializer)?).map(T::from).map_err(D::Error::custom)
}

/// Resolves a path as the node's are: relative to the configuration's directory, and with `~` for the home directory.
pub(super) fn path_below(dir: &Path, path: &Path) -> PathBuf {
    // An earlier version has made a directory called `~`, and a balancer may read from there.
    let is_literal = path.starts_with("~") && dir.join("~").is_dir();
    path.to_str().filter(|_| !is_literal).map_or_else(|| dir.join(path), |text| located(text, Some(dir)))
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
            T::deserialize(de::value::MapAccessDeserializer::new(table)).map(|one| vec![one])
        }

        fn visit_seq<A: de::SeqAccess<'de>>(self, mut tables: A) -> Result<Vec<T>, A::Error> {
            std::iter::from_fn(|| tables.next_element().transpose()).collect()
        }
    }

    deserializer.deserialize_any(Tables(PhantomData))
}
