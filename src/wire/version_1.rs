//! Keeps relayed data readable for nodes of wire version 1, which refuse a struct with a field that
//! they do not know.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::wire::{
    codec::{self, Packet},
    decoder,
    message::{
        Accusation, ClaimBody, Conflict, Forget, ReadRecord, RecordBatch, SignedClaim, kind,
    },
    packed,
};

/// The first byte of a claim of version 1: an array of seven, in its shortest form.
const SEVEN_FIELDS: u8 = 0x97;
/// The header of an array of seven, with a 16-bit length.
const SEVEN_FIELDS_WIDE: [u8; 3] = [0xdc, 0, 7];

impl ClaimBody {
    /// Encodes the claim of a node whose newest wire version is `version`.
    ///
    /// Version 1 would refuse a field for the version, and would show a tag to its users. It does
    /// read a wide array header, and relays it under the signature, so members learn of version 2
    /// without a connection.
    pub(crate) fn encode(&self, version: u16) -> Bytes {
        let mut bytes = codec::encode(self);
        debug_assert_eq!(bytes[0], SEVEN_FIELDS);

        if version >= 2 {
            bytes.splice(..1, SEVEN_FIELDS_WIDE);
        }

        bytes.into()
    }
}

/// Whether the signer of an encoded claim body speaks wire version 2 or later.
pub(crate) fn is_from_version_2_or_later(body: &[u8]) -> bool {
    body.first().is_some_and(|marker| *marker != SEVEN_FIELDS)
}

/// Unpacks a relayed batch and removes its unknown fields. Otherwise a node of version 1 would
/// close the relay's connection.
pub(crate) fn without_unknown_fields(payload: &Bytes) -> Bytes {
    let mut packet = Packet::new();
    for (kind, body) in codec::nested_parts(payload).unwrap_or_default() {
        if kind == kind::PACKED
            && let Ok(batch) = packed::decode(&body)
        {
            packet.push(kind::RECORDS, &batch);
            continue;
        }

        let stripped = match kind {
            kind::CLAIM => known_fields::<SignedClaim>(&body),
            kind::ACCUSATION => known_fields::<Accusation>(&body),
            kind::RECORDS => known_fields::<RecordBatch<ReadRecord<'_>>>(&body),
            kind::FORGET => known_fields::<Forget>(&body),
            kind::CONFLICT => known_fields::<Conflict>(&body),
            _ => None,
        };
        packet.push_raw(kind, &[stripped.as_deref().unwrap_or(&body)]);
    }

    packet.into_parts()
}

/// Encodes an already validated body again if it has unknown fields.
fn known_fields<'a, T: Deserialize<'a> + Serialize>(body: &'a [u8]) -> Option<Vec<u8>> {
    let value = decoder::decode_if_extended::<T>(body)?;
    Some(codec::encode(&value))
}
