//! Parses a command's `--name value` options.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    ops::Range,
    str::FromStr,
    time::Duration,
};

use super::Failure;

/// The options from the command line, with defaults for the rest.
pub(super) struct Args {
    values: BTreeMap<&'static str, String>,
}

impl Args {
    /// Parses the arguments. Each of `options` is a name, a default value and a help text.
    pub(super) fn parse(
        arguments: &[String],
        options: &[(&'static str, &'static str, &'static str)],
    ) -> Result<Self, Failure> {
        let mut values: BTreeMap<_, _> = options
            .iter()
            .map(|(name, default, _)| (*name, (*default).to_owned()))
            .collect();

        let mut arguments = arguments.iter();
        while let Some(argument) = arguments.next() {
            let option = options
                .iter()
                .find(|(name, ..)| argument.strip_prefix("--") == Some(name));
            let Some((name, ..)) = option else {
                let names: Vec<_> = options
                    .iter()
                    .map(|(name, ..)| format!("--{name}"))
                    .collect();
                let message = format!("unknown option {argument}; use one of {}", names.join(", "));
                return Err(message.into());
            };

            let value = arguments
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

    /// Parses values that are separated by commas.
    pub(super) fn list<T: FromStr>(&self, name: &str) -> Result<Vec<T>, Failure> {
        let mut items = Vec::new();
        for value in self.text(name).split(',') {
            let item = value
                .parse()
                .map_err(|_| format!("invalid value {value} in --{name}"))?;
            items.push(item);
        }

        Ok(items)
    }

    /// Parses a list of names of the variants in `all`, or the word `all`. Returns `None` for
    /// `drawn`, which leaves the choice to each seed.
    pub(super) fn kinds<T: Copy + Debug + Ord>(
        &self,
        name: &str,
        all: BTreeSet<T>,
    ) -> Result<Option<BTreeSet<T>>, Failure> {
        let list = match self.text(name) {
            "drawn" => return Ok(None),
            "all" => return Ok(Some(all)),
            list => list,
        };

        let mut kinds = BTreeSet::new();
        for value in list.split(',') {
            let kind = all
                .iter()
                .find(|kind| format!("{kind:?}").eq_ignore_ascii_case(value))
                .ok_or_else(|| format!("invalid value {value} in --{name}; use any of {all:?}"))?;
            kinds.insert(*kind);
        }

        Ok(Some(kinds))
    }

    /// Formats the named options with their values, as on a command line.
    pub(super) fn command_line(&self, names: &[&str]) -> String {
        let options: Vec<_> = names
            .iter()
            .map(|name| format!("--{name} {}", self.text(name)))
            .collect();
        options.join(" ")
    }

    /// Parses a range of seeds, such as `0..200`, or a single seed.
    pub(super) fn seeds(&self) -> Result<Range<u64>, Failure> {
        let text = self.text("seeds");
        if let Some((start, end)) = text.split_once("..") {
            let start = parse_seed(start)?;
            let end = parse_seed(end)?;
            return Ok(start..end);
        }

        let seed = parse_seed(text)?;
        Ok(seed..seed + 1)
    }

    /// Parses a duration such as `90s`, `10m` or `1h`.
    pub(super) fn span(&self, name: &str) -> Result<Duration, Failure> {
        let text = self.text(name);
        let unit_seconds = match text.chars().last() {
            Some('s') => 1,
            Some('m') => 60,
            Some('h') => 3_600,
            _ => {
                let message = format!("--{name} is a span such as 90s, 10m or 1h, not {text}");
                return Err(message.into());
            }
        };

        let digits = &text[..text.len() - 1];
        let number: u64 = digits
            .parse()
            .map_err(|_| format!("invalid value {text} for --{name}"))?;
        Ok(Duration::from_secs(number * unit_seconds))
    }
}

fn parse_seed(text: &str) -> Result<u64, String> {
    text.parse()
        .map_err(|_| format!("invalid number {text} in --seeds"))
}
