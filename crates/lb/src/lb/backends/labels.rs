//! The labels of a backend, which all copies of its entry share.

use std::{collections::BTreeMap, fmt, ops::Index, sync::Arc};

use phalanx_proto::{Error, util::display};
use serde::{Deserialize, Serialize, Serializer};

use crate::lb::validate::invalid_argument;

const LABELS_MAX: usize = 32;
const NAME_LEN_MAX: usize = 128;
const VALUE_LEN_MAX: usize = 256;

type Pairs = BTreeMap<String, String>;

/// The labels of a [`Backend`](super::Backend): a map from names to values that is cheap to clone.
///
/// # Examples
/// ```
/// let mut backend = phalanx::lb::Backend::at("10.0.0.4:80");
/// backend.labels.insert("track".into(), "canary".into());
/// assert_eq!(backend.labels["track"], "canary");
/// ```
// A sorted slice, because a `BTreeMap` with one pair takes 544 bytes.
#[derive(Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "Pairs")]
pub struct BackendLabels(Arc<[(String, String)]>);

impl BackendLabels {
    /// The value of a label.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&String> {
        let (_, value) = self.iter().find(|(key, _)| *key == name)?;
        Some(value)
    }

    /// The names with their values, in the order of the names.
    pub fn iter(&self) -> impl Iterator<Item = (&String, &String)> {
        self.0.iter().map(|(name, value)| (name, value))
    }

    /// The names, in order.
    pub fn keys(&self) -> impl Iterator<Item = &String> {
        self.iter().map(|(name, _)| name)
    }

    /// The number of labels.
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether there is no label.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds or replaces a label.
    pub fn insert(&mut self, name: String, value: String) {
        self.extend([(name, value)]);
    }

    /// Keeps only the labels whose name passes a test.
    pub fn retain(&mut self, mut predicate: impl FnMut(&str) -> bool) {
        let retained = self.0.iter().filter(|(name, _)| predicate(name));
        *self = retained.cloned().collect();
    }

    pub(super) fn check(&self) -> Result<(), Error> {
        if self.len() > LABELS_MAX {
            let reason = format!("a backend has at most {LABELS_MAX} labels");
            return Err(invalid_argument("a count", self.len().to_string(), &reason));
        }

        for (name, value) in self.iter() {
            let has_valid_bytes = name
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"._-/".contains(&byte));
            if !has_valid_bytes || !(1..=NAME_LEN_MAX).contains(&name.len()) {
                let reason = format!("use 1 to {NAME_LEN_MAX} of A-Z a-z 0-9 . _ - /");
                let input = display::quoted(name);
                return Err(invalid_argument("a label name", input, &reason));
            }

            if value.len() > VALUE_LEN_MAX || value.contains(char::is_control) {
                let reason =
                    format!("use at most {VALUE_LEN_MAX} bytes without control characters");
                let label = format!("label {}", display::quoted(name));
                return Err(invalid_argument("the text", label, &reason));
            }
        }

        Ok(())
    }
}

impl Index<&str> for BackendLabels {
    type Output = String;

    fn index(&self, name: &str) -> &String {
        self.get(name)
            .expect("the caller names a label that exists")
    }
}

impl fmt::Debug for BackendLabels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl Serialize for BackendLabels {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.iter())
    }
}

impl From<Pairs> for BackendLabels {
    fn from(pairs: Pairs) -> Self {
        Self(pairs.into_iter().collect())
    }
}

impl<const N: usize> From<[(String, String); N]> for BackendLabels {
    fn from(pairs: [(String, String); N]) -> Self {
        Pairs::from(pairs).into()
    }
}

impl FromIterator<(String, String)> for BackendLabels {
    fn from_iter<I: IntoIterator<Item = (String, String)>>(pairs: I) -> Self {
        Pairs::from_iter(pairs).into()
    }
}

impl Extend<(String, String)> for BackendLabels {
    fn extend<I: IntoIterator<Item = (String, String)>>(&mut self, pairs: I) {
        *self = self.0.iter().cloned().chain(pairs).collect();
    }
}
