//! The fields of a flow that only a later version of this library knows.

use std::{fmt, ops::Deref};

use serde::{Deserialize, Serialize};

/// Bytes that are nearly always absent. Every node has them for each flow of the cluster, so they
/// take one pointer, where a `Vec` takes three.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<u8>", into = "Vec<u8>")]
pub(crate) struct LaterFields(Option<Box<Box<[u8]>>>);

impl LaterFields {
    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_none()
    }
}

impl From<Vec<u8>> for LaterFields {
    fn from(bytes: Vec<u8>) -> Self {
        if bytes.is_empty() {
            return Self(None);
        }
        Self(Some(Box::new(bytes.into())))
    }
}

impl From<LaterFields> for Vec<u8> {
    fn from(fields: LaterFields) -> Self {
        fields.to_vec()
    }
}

impl Deref for LaterFields {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.0.as_deref().map_or(&[], |bytes| bytes)
    }
}

impl fmt::Debug for LaterFields {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}
