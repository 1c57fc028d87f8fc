//! Encodes the body of a claim, whose array header shows the node's wire version.

use bytes::Bytes;

use crate::wire::{codec, message::ClaimBody};

/// The header of an array of seven, in its shortest form.
const SEVEN_FIELDS: u8 = 0x97;
/// The header of an array of seven, with a 16-bit length.
const SEVEN_FIELDS_WIDE: [u8; 3] = [0xdc, 0, 7];

impl ClaimBody {
    /// Encodes the claim with the wide header. Nodes of 0.1.5 take a claim with the short header
    /// for one of wire version 1, and then retire no epoch.
    pub(crate) fn encode(&self) -> Bytes {
        let mut bytes = codec::encode(self);
        debug_assert_eq!(bytes[0], SEVEN_FIELDS);

        bytes.splice(..1, SEVEN_FIELDS_WIDE);
        bytes.into()
    }
}
