//! The record by which drains know a node's balancers, also once the node is no longer a member.

use std::{collections::BTreeSet, time::Duration};

use serde::{Deserialize, Serialize};

use super::built_in::BuiltIn;
use crate::types::state::StateType;

/// The balancers of one node, under the node's id.
///
/// The type is shared, so that another node can empty the record: one that sees a program's port
/// closed, or through which an operator forgets the node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KnownNode {
    /// The record describes the node's runs up to this epoch.
    pub epoch: u64,
    /// The names of the balancers. Empty if the node sends no requests, or is gone.
    pub balancers: BTreeSet<String>,
    pub zone: Option<String>,
    /// The only pools that the balancers can serve.
    pub pools: Option<BTreeSet<String>>,
}

impl KnownNode {
    pub const TYPE: StateType = BuiltIn::KnownNode.state_type();
    /// How long a silent node's balancers stay known. A forgotten node stays forgotten as long, or
    /// a node that was away would bring it back.
    pub const TTL: Duration = Duration::from_hours(30 * 24);

    pub fn without_balancers(epoch: u64) -> Self {
        Self {
            epoch,
            ..Self::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::state::Value;

    #[test]
    fn the_encoding_matches_release_0_2_0() {
        let known = KnownNode {
            epoch: 7,
            balancers: ["haproxy".into()].into(),
            zone: Some("fra".into()),
            pools: Some(["web".into()].into()),
        };
        let bytes =
            b"\x84\xa5epoch\x07\xa9balancers\x91\xa7haproxy\xa4zone\xa3fra\xa5pools\x91\xa3web";

        let value = Value::encode(&known).unwrap();
        assert_eq!(value.decode_compact::<KnownNode>().unwrap(), known);
        assert_eq!(value.into_bytes(), bytes[..]);
        assert_eq!(KnownNode::TYPE.as_str(), "lb-known");
    }
}
