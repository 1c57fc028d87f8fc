//! Encodes the body of a claim, whose array header has a 16-bit length.

use bytes::Bytes;

use crate::wire::{codec, message::ClaimBody};

/// The marker of a short array, whose low four bits are its length.
const SHORT_ARRAY: u8 = 0x90;
/// The marker of an array with a 16-bit length.
const WIDE_ARRAY: u8 = 0xdc;

impl ClaimBody {
    /// Encodes the claim with the wide header. Readers also accept the short one, but the golden
    /// bytes and the signed test vectors have the wide one.
    pub(crate) fn encode(&self) -> Bytes {
        let mut bytes = codec::encode(self);
        let field_count = bytes[0] - SHORT_ARRAY;

        bytes.splice(..1, [WIDE_ARRAY, 0, field_count]);
        bytes.into()
    }
}
