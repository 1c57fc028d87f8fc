//! The rights that a certificate gives its node, beyond membership.

use std::{collections::BTreeSet, fmt, str::FromStr};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::error::Error;
use crate::{util::display, wire::limits::TYPE_LEN_MAX};

const OPERATOR: &str = "operator";
const WRITES_PREFIX: &str = "writes:";
const NONE: &str = "none";

/// The guarded types that a node may write.
///
/// The grant `operator` covers all types, and each grant `writes:TYPE` covers one. By default, a
/// node has no grant.
///
/// A certificate has each grant in its subject, as `OU=phalanx:operator` or
/// `OU=phalanx:writes:TYPE`. The serialised form is a list of words. Deserialising skips unknown
/// words, which a later version may send.
///
/// # Examples
/// ```
/// use phalanx::certs::Grants;
///
/// let deploy = Grants::writes("drain")?.union(&"writes:backend".parse()?);
/// assert_eq!(deploy.to_string(), "writes:backend, writes:drain");
/// assert!(deploy.may_write("drain") && !deploy.may_write("lb-limit-rule"));
/// assert!(Grants::operator().covers(&deploy));
/// # Ok::<(), phalanx::Error>(())
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Grants {
    is_operator: bool,
    /// Empty for an operator, so that equal rights compare equal.
    types: BTreeSet<String>,
}

/// The rights of the certificate that signed a record.
#[derive(Clone, Debug)]
pub struct SignerRights {
    /// The grants that the certificate and every intermediate above it have. Revocation does not
    /// change them.
    pub grants: Grants,
    /// The serial number in hexadecimal, without leading zeros.
    pub serial: String,
    /// The end of the certificate's own validity, in milliseconds since 1970.
    pub not_after_ms: u64,
    pub is_revoked: bool,
}

impl Grants {
    /// Returns the grant to write every type.
    #[must_use]
    pub fn operator() -> Self {
        Self {
            is_operator: true,
            types: BTreeSet::new(),
        }
    }

    /// Returns the grant to write one type.
    ///
    /// # Errors
    /// Returns [`Error::Identity`] unless the name has 1 to 64 bytes, no control character or
    /// comma, and no space at either end.
    pub fn writes(type_name: &str) -> Result<Self, Error> {
        if !is_valid_type_name(type_name) {
            let word = format!("{WRITES_PREFIX}{type_name}");
            let remedy =
                "use 1 to 64 bytes without control characters, commas, or spaces at either end";
            return Err(invalid_grant(&word, "its type's name is invalid", remedy));
        }

        Ok(Self {
            is_operator: false,
            types: [type_name.into()].into(),
        })
    }

    /// Returns the grants that either side has.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        if self.is_operator || other.is_operator {
            return Self::operator();
        }

        Self {
            is_operator: false,
            types: &self.types | &other.types,
        }
    }

    /// Returns whether these grants allow everything that `other` allows.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        if self.is_operator {
            return true;
        }

        !other.is_operator && self.types.is_superset(&other.types)
    }

    /// Returns whether the grant `operator` is among them.
    #[must_use]
    pub fn is_operator(&self) -> bool {
        self.is_operator
    }

    /// Returns whether there is no grant, as for a plain member.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.is_operator && self.types.is_empty()
    }

    /// Returns whether these grants allow writing a guarded type of that name.
    #[must_use]
    pub fn may_write(&self, type_name: &str) -> bool {
        self.is_operator || self.types.contains(type_name)
    }

    /// The grants that both sides cover.
    pub(crate) fn intersection(&self, other: &Self) -> Self {
        if self.is_operator {
            return other.clone();
        }
        if other.is_operator {
            return self.clone();
        }

        Self {
            is_operator: false,
            types: &self.types & &other.types,
        }
    }

    pub(crate) fn to_words(&self) -> Vec<String> {
        if self.is_operator {
            return vec![OPERATOR.into()];
        }

        self.types
            .iter()
            .map(|name| format!("{WRITES_PREFIX}{name}"))
            .collect()
    }

    /// Reads one grant from each word. An unknown word grants nothing.
    pub(crate) fn from_words(words: impl IntoIterator<Item = String>) -> Self {
        words
            .into_iter()
            .filter_map(|word| Self::from_word(&word).ok())
            .collect()
    }

    fn from_word(word: &str) -> Result<Self, Error> {
        if let Some(type_name) = word.strip_prefix(WRITES_PREFIX) {
            return Self::writes(type_name);
        }
        if word == OPERATOR {
            return Ok(Self::operator());
        }

        let remedy = "use operator, or writes:TYPE";
        Err(invalid_grant(word, "it is unknown", remedy))
    }
}

fn is_valid_type_name(name: &str) -> bool {
    let has_valid_len = (1..=TYPE_LEN_MAX).contains(&name.len());
    if !has_valid_len || name.trim() != name {
        return false;
    }

    // Commas separate grants in text, where the type "a, operator" would read as two.
    !name.contains(|c: char| c.is_control() || c == ',')
}

fn invalid_grant(word: &str, reason: &str, remedy: &str) -> Error {
    Error::Identity {
        what: format!("grant {}", display::quoted(word)),
        fault: reason.into(),
        remedy: remedy.into(),
        source: None,
    }
}

/// Collects the union.
impl FromIterator<Self> for Grants {
    fn from_iter<I: IntoIterator<Item = Self>>(iter: I) -> Self {
        let mut types = BTreeSet::new();
        for grants in iter {
            if grants.is_operator {
                return grants;
            }
            types.extend(grants.types);
        }

        Self {
            is_operator: false,
            types,
        }
    }
}

impl fmt::Display for Grants {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_empty() {
            f.pad(NONE)
        } else {
            f.pad(&self.to_words().join(", "))
        }
    }
}

/// Reads `none`, or grants that are separated by commas.
impl FromStr for Grants {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        if text.trim() == NONE {
            return Ok(Self::default());
        }

        let grants = text
            .split(',')
            .map(|word| Self::from_word(word.trim()))
            .collect::<Result<Vec<_>, _>>()?;
        Ok(Self::from_iter(grants))
    }
}

impl Serialize for Grants {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.to_words().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Grants {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Vec::<String>::deserialize(deserializer).map(Self::from_words)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SAMPLES: [&str; 5] = [
        "none",
        "writes:a",
        "writes:b",
        "writes:a, writes:b",
        "operator",
    ];

    #[test]
    fn grants_combine_like_the_sets_of_types_that_they_allow() {
        let samples = SAMPLES.map(|text| text.parse::<Grants>().unwrap());
        let type_counts = samples.each_ref().map(|grants| allowed_types(grants).len());
        assert_eq!(type_counts, [0, 1, 1, 2, 3]);

        for first in &samples {
            for second in &samples {
                let first_types = allowed_types(first);
                let second_types = allowed_types(second);

                let union = first.union(second);
                assert_eq!(allowed_types(&union), &first_types | &second_types);
                assert_eq!(Grants::from_iter([first.clone(), second.clone()]), union);

                let intersection = first.intersection(second);
                assert_eq!(allowed_types(&intersection), &first_types & &second_types);

                assert_eq!(first.covers(second), first_types.is_superset(&second_types));
            }
        }
    }

    fn allowed_types(grants: &Grants) -> BTreeSet<&'static str> {
        ["a", "b", "c"]
            .into_iter()
            .filter(|name| grants.may_write(name))
            .collect()
    }

    #[test]
    fn grants_survive_text_and_serialisation_which_skips_unknown_words() {
        for text in SAMPLES {
            let grants: Grants = text.parse().unwrap();
            let bytes = rmp_serde::to_vec(&grants).unwrap();
            let decoded: Grants = rmp_serde::from_slice(&bytes).unwrap();
            assert_eq!(decoded.to_string(), text);
        }

        // A later version may send a word that this one does not know.
        let bytes = rmp_serde::to_vec(&["reads:a", "writes:b"]).unwrap();
        let decoded: Grants = rmp_serde::from_slice(&bytes).unwrap();
        assert_eq!(decoded.to_string(), "writes:b");
    }

    #[test]
    fn malformed_grants_are_refused() {
        let malformed = [
            "",
            "Operator",
            "operator, admin",
            "writes",
            "writes:",
            "writes: a",
            "writes:a\nb",
        ];
        for text in malformed {
            assert!(text.parse::<Grants>().is_err(), "{text:?}");
        }

        assert!(Grants::writes("a, operator").is_err());
        assert!(Grants::writes(&"a".repeat(TYPE_LEN_MAX + 1)).is_err());
    }
}
