//! A member's signed claim in the form that the table stores: one allocation, without the
//! certificates.

use std::hash::Hasher as _;

use bytes::Bytes;
use siphasher::sip::SipHasher13;

use crate::wire::SignedClaim;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StoredClaim {
    /// The encoded body, then the signature.
    bytes: Box<[u8]>,
    body_len: usize,
    pub(crate) chain_hash: u64,
}

impl StoredClaim {
    pub(crate) fn from_wire(signed: &SignedClaim) -> Self {
        let bytes = [&signed.body[..], &signed.signature[..]].concat().into();
        Self {
            bytes,
            body_len: signed.body.len(),
            chain_hash: signed.chain_hash,
        }
    }

    pub(crate) fn body(&self) -> &[u8] {
        &self.bytes[..self.body_len]
    }

    pub(crate) fn signature(&self) -> &[u8] {
        &self.bytes[self.body_len..]
    }

    pub(crate) fn to_wire(&self, chain: Option<Bytes>) -> SignedClaim {
        let mut body = Bytes::copy_from_slice(&self.bytes);
        let signature = body.split_off(self.body_len);
        SignedClaim {
            body,
            signature,
            chain_hash: self.chain_hash,
            chain,
        }
    }
}

/// Identifies a certificate chain. Not collision-resistant.
pub(crate) fn chain_hash(chain: &[u8]) -> u64 {
    let mut hasher = SipHasher13::new_with_keys(0, 0);
    hasher.write(chain);
    hasher.finish()
}
