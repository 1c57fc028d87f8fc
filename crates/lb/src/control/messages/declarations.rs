//! Backends and limit rules as a file or a source declares them, and the answer to `apply`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use phalanx_proto::NodeId;
use serde::{Deserialize, Deserializer, Serialize, de};

use crate::lb::{Backend, BackendLabels, Backends, PoolMargin, backends};

/// The maximum number of backends in a file or a source.
pub const BACKENDS_MAX: usize = backends::BACKENDS_MAX;
/// The maximum number of rules in a file.
pub const RULES_MAX: usize = 10_000;

/// A key of a declaration, and the reason why its value is refused.
pub(in crate::control) type DeclarationError = (&'static str, String);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(
    deny_unknown_fields,
    expecting = "a table with a backend's name and address"
)]
#[non_exhaustive]
pub struct DeclaredBackend {
    pub name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    #[serde(
        default,
        alias = "pool",
        deserialize_with = "one_or_more",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub pools: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weight: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    #[serde(default, skip_serializing_if = "BackendLabels::is_empty")]
    pub labels: BackendLabels,
}

impl DeclaredBackend {
    pub(in crate::control) fn from_entry(name: &str, entry: &Backend) -> Self {
        let Backend {
            address,
            weight,
            zone,
            labels,
            ..
        } = entry.clone();

        Self {
            name: name.into(),
            address,
            pools: entry.pools().map(Into::into).collect(),
            weight,
            zone,
            labels,
        }
    }

    pub(in crate::control) fn entry(&self) -> Backend {
        let Self {
            address,
            weight,
            zone,
            labels,
            pools,
            ..
        } = self.clone();

        let mut entry = Backend {
            address,
            weight,
            zone,
            labels,
            ..Backend::default()
        };
        entry.set_pools(pools);
        entry
    }

    /// Validates the declaration.
    ///
    /// # Errors
    /// The key whose value is wrong, and the reason.
    pub fn check(&self) -> Result<(), DeclarationError> {
        if Backends::check_name(&self.name).is_err() {
            return Err(("name", "a name has 1 to 479 bytes".into()));
        }

        let entry = self.entry();
        let empty = Backend::default;
        if entry == empty() {
            let reason = "the backend has only a name; give it an address";
            return Err(("name", reason.into()));
        }

        // Each field is checked in an otherwise empty entry, so that the error can name its key.
        let Backend {
            address,
            zone,
            pool,
            other_pools,
            labels,
            ..
        } = entry;
        let with_pools = Backend {
            pool,
            other_pools,
            ..empty()
        };
        let parts = [
            ("address", Backend { address, ..empty() }),
            ("pool", with_pools),
            ("zone", Backend { zone, ..empty() }),
            ("labels", Backend { labels, ..empty() }),
        ];
        for (key, part) in parts {
            part.check_new().map_err(|error| (key, error.to_string()))?;
        }

        Ok(())
    }
}

/// Reads a pool's name, or a list of names.
///
/// # Errors
/// If the value is neither.
pub fn one_or_more<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    struct NamesVisitor;

    impl<'de> de::Visitor<'de> for NamesVisitor {
        type Value = Vec<String>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a name, or a list of names")
        }

        fn visit_str<E: de::Error>(self, name: &str) -> Result<Vec<String>, E> {
            Ok(vec![name.into()])
        }

        fn visit_seq<A: de::SeqAccess<'de>>(self, names: A) -> Result<Vec<String>, A::Error> {
            Vec::deserialize(de::value::SeqAccessDeserializer::new(names))
        }
    }

    deserializer.deserialize_any(NamesVisitor)
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(
    deny_unknown_fields,
    expecting = "a table with a rule's name, keys and rate"
)]
#[non_exhaustive]
pub struct DeclaredRule {
    pub name: String,
    pub keys: String,
    /// A rate as text, or `unlimited`.
    pub rate: String,
    #[serde(default)]
    pub shared: bool,
    #[serde(default, alias = "dry-run")]
    pub dry_run: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub debt: bool,
}

/// An item of the answer to `export`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct DeclaredList {
    pub backends: Vec<DeclaredBackend>,
    pub limits: Vec<DeclaredRule>,
}

/// The request `apply`, or one part of it. The flags of the last part apply.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
#[expect(clippy::struct_excessive_bools, reason = "the command's flags")]
pub struct ApplyRequest {
    pub backends: Vec<DeclaredBackend>,
    pub limits: Vec<DeclaredRule>,
    /// The number of parts that have preceded this one on the connection.
    pub part: usize,
    /// Another part follows.
    pub more: bool,
    pub prune: bool,
    pub dry_run: bool,
    pub allow_empty: bool,
    pub below_floor: bool,
    pub who: String,
}

/// The location of an invalid value in an `apply`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DeclaredMistake {
    /// The position among the backends and then the rules of all parts, from 0.
    pub index: usize,
    pub key: String,
    pub fault: String,
}

/// The answer to `apply`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ApplyReport {
    pub backends: AppliedChanges,
    pub limits: AppliedChanges,
    pub changed: bool,
    pub dry_run: bool,
    /// The operators' orders that stay active, and other consequences that the caller may not
    /// expect.
    pub notes: Vec<String>,
    pub emptied: Vec<PoolMargin>,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub silent: BTreeSet<NodeId>,
}

/// The effect of `apply` on the backends, or on the rules.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct AppliedChanges {
    pub added: Vec<String>,
    /// The differences as text, by name.
    pub changed: BTreeMap<String, String>,
    pub removed: Vec<String>,
    pub unchanged: usize,
    /// The number of entries that are missing from the file, and that only `prune` would remove.
    pub undeclared: usize,
}

impl fmt::Display for AppliedChanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let added = self.added.len();
        let changed = self.changed.len();
        let removed = self.removed.len();

        write!(
            f,
            "{added} added, {changed} changed, {removed} removed, {} unchanged",
            self.unchanged
        )
    }
}
