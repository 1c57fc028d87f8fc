//! Parses a command's `--name value` options.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    ops::Range,
    str::FromStr,
    time::Duration,
};

use super::Failure;

/// The given options, with defaults for the rest.
pub(super) struct Args {
    values: BTreeMap<&'static str, String>,
}

impl Args {
    pub(super) fn parse(
        words: &[String],
        options: &[(&'static str, &'static str, &'static str)],
    ) -> Result<Self, Failure> {
        let mut values: BTreeMap<_, _> = options
            .iter()
            .map(|(name, default, _)| (*name, (*default).to_owned()))
            .collect();
        let mut words = words.iter();
        while let Some(word) = words.next() {
            let known = options
                .iter()
                .find(|(name, ..)| word.strip_prefix("--") == Some(name));
            let Some((name, ..)) = known else {
                let names: Vec<_> = options
                    .iter()
                    .map(|(name, ..)| format!("--{name}"))
                    .collect();
                return Err(
                    format!("unknown option {word}; use one of {}", names.join(", ")).into(),
                );
            };
            let value = words
                .next()
                .ok_or_else(|| format!("--{name} needs a value"))?;
            values.insert(name, value.clone());
        }
        Ok(Self { values })
    }

    pub(super) fn text(&self, name: &str) -> &str {
        &self.values[name]
    }

    pub(super) fn get<T: FromStr>(&self, name: &str) -> Result<T, Failure> {
        let value = self.text(name);
        value
            .parse()
            .map_err(|_| format!("invalid value {value} for --{name}").into())
    }

    /// Values separated by commas.
    pub(super) fn list<T: FromStr>(&self, name: &str) -> Result<Vec<T>, Failure> {
        let values = self.text(name).split(',');
        let read = |value: &str| {
            value
                .parse()
                .map_err(|_| format!("invalid value {value} in --{name}").into())
        };
        values.map(read).collect()
    }

    /// A list of names of `all`'s variants, or `all`. `None` for `drawn`, which leaves the choice
    /// to each seed.
    pub(super) fn kinds<T: Copy + Debug + Ord>(
        &self,
        name: &str,
        all: BTreeSet<T>,
    ) -> Result<Option<BTreeSet<T>>, Failure> {
        let named = |value: &str| {
            let found = all
                .iter()
                .copied()
                .find(|kind| format!("{kind:?}").eq_ignore_ascii_case(value));
            found.ok_or_else(|| {
                format!("invalid value {value} in --{name}; use any of {all:?}").into()
            })
        };
        match self.text(name) {
            "drawn" => Ok(None),
            "all" => Ok(Some(all)),
            list => list
                .split(',')
                .map(named)
                .collect::<Result<_, _>>()
                .map(Some),
        }
    }

    /// These options with their values, as on a command line.
    pub(super) fn quote(&self, names: &[&str]) -> String {
        names
            .iter()
            .map(|name| format!("--{name} {}", self.text(name)))
            .collect::<Vec<_>>()
            .join(" ")
    }

    /// Seeds, such as `0..200`, or one alone.
    pub(super) fn seeds(&self) -> Result<Range<u64>, Failure> {
        let text = self.text("seeds");
        let number = |text: &str| {
            text.parse::<u64>()
                .map_err(|_| format!("invalid number {text} in --seeds"))
        };
        match text.split_once("..") {
            Some((from, to)) => Ok(number(from)?..number(to)?),
            None => number(text).map(|seed| Ok(seed..seed + 1))?,
        }
    }

    /// A span such as `90s`, `10m` or `1h`.
    pub(super) fn span(&self, name: &str) -> Result<Duration, Failure> {
        let text = self.text(name);
        let unit_seconds = match text.chars().last() {
            Some('s') => 1,
            Some('m') => 60,
            Some('h') => 3_600,
            _ => {
                return Err(
                    format!("--{name} is a span such as 90s, 10m or 1h, not {text}").into(),
                );
            }
        };
        let number: u64 = text[..text.len() - 1]
            .parse()
            .map_err(|_| format!("invalid value {text} for --{name}"))?;
        Ok(Duration::from_secs(number * unit_seconds))
    }
}
