//! The shared record of a job.
//!
//! The version of a claim counts steps, and not the time. So if a job has run twice, every store
//! and every state file keeps the claim with more saves. The later write might be that of a node
//! that has just woken.

use bytes::Bytes;
use phalanx_proto::NodeId;
use serde::{Deserialize, Serialize};

use crate::Membership;

/// The format of the claims whose versions count only steps. Those of 0.2.0 have no such field.
const FORMAT: u8 = 2;

/// A job's holder and state. They are one value, since keys have no order among them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct JobClaim {
    pub(super) holder: Option<JobHolder>,
    /// 0 until the job's first start, and then one more for each save that has changed the state.
    pub(super) progress: u64,
    /// The encoded state. A program that cannot decode it still sees the holder.
    pub(super) state: Option<Bytes>,
    /// Whether the job runs although no node lists it.
    pub(super) is_added: bool,
    format: u8,
}

/// A change of a claim. Its number is added to the record's version.
#[derive(Clone, Copy)]
pub(super) enum ClaimStep {
    /// Moves only break a tie between equally many saves.
    Move = 1,
    /// An addition wins over concurrent moves, and undoes no save.
    Add = 128,
    /// Versions stay below those of the clock, which a removal has, up to 16,000 saves a second.
    Save = 256,
    /// A removal wins over at least 256 concurrent saves.
    Remove = 65_536,
    /// Release 0.2.0 takes its versions from the clock. This step is a second of that, so that it
    /// also wins over the writes that are on their way.
    Restore = 4_096_000,
}

impl JobClaim {
    /// Whether no task has run since the job was added or removed.
    pub(super) const fn is_unstarted(&self) -> bool {
        self.progress == 0
    }

    /// Whether this claim has replaced a further one, because its version is that of the clock.
    pub(super) const fn has_undone(&self, own: &Self) -> bool {
        self.format < FORMAT && !self.is_unstarted() && self.progress < own.progress
    }

    pub(super) fn added(&self, first_state: &Bytes) -> Self {
        let state = if self.is_unstarted() {
            Some(first_state.clone())
        } else {
            self.state.clone()
        };

        Self {
            state,
            is_added: true,
            format: FORMAT,
            ..self.clone()
        }
    }

    pub(super) fn held_by(&self, holder: Option<JobHolder>) -> Self {
        // A claim of 0.2.0 keeps the lead of its version through moves, and so keeps its format.
        let format = if self.is_unstarted() {
            FORMAT
        } else {
            self.format
        };

        Self {
            holder,
            progress: self.progress.max(1),
            format,
            ..self.clone()
        }
    }
}

/// One run of a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct JobHolder {
    pub(super) node_id: NodeId,
    pub(super) epoch: u64,
}

impl JobHolder {
    pub(super) fn of(node_id: &NodeId, members: &Membership) -> Self {
        // A node with `enabled = false` is no member.
        let epoch = members.get(node_id).map_or(0, |member| member.epoch);
        Self {
            node_id: node_id.clone(),
            epoch,
        }
    }
}

#[cfg(test)]
mod tests {
    use phalanx_proto::{internals::ValueInternals, types::state::Value};

    use super::*;

    const FIELDS_OF_FORMAT_1: &[u8] =
        b"\xa6holder\x82\xa7node_id\xa4lb-1\xa5epoch\x07\xa8progress\x03\xa5state\xc4\x01s";

    #[test]
    fn a_claim_of_release_0_2_0_opens_and_keeps_its_fields() {
        let bytes = [b"\x83", FIELDS_OF_FORMAT_1].concat();
        let claim: JobClaim = Value::decode_readable(&bytes).unwrap();
        let holder = JobHolder {
            node_id: NodeId::new("lb-1").unwrap(),
            epoch: 7,
        };

        assert_eq!(claim.holder.as_ref(), Some(&holder));
        assert_eq!(claim.progress, 3);
        assert_eq!(claim.state, Some("s".into()));
        assert!(!claim.is_added);

        let written = Value::encode_readable(&claim.held_by(Some(holder))).unwrap();
        let expected = [
            b"\x85",
            FIELDS_OF_FORMAT_1,
            b"\xa8is_added\xc2\xa6format\x00",
        ];
        assert_eq!(written.into_bytes(), expected.concat());
    }

    #[test]
    fn a_new_claim_has_format_2() {
        let written = Value::encode_readable(&JobClaim::default().held_by(None)).unwrap();
        assert!(written.as_bytes().ends_with(b"\xa6format\x02"));
    }
}
