//! Keeps random keys from deciding what becomes of a stray Initial packet.

use quinn::crypto::HeaderKey;

/// The bits of a long header's first byte that must be zero (RFC 9000 §17.2).
const RESERVED_BITS: u8 = 0x0c;

/// A late answer to an abandoned dial looks like a new dial, and decrypts to random bits. quinn
/// drops it if a reserved bit is set, and otherwise begins a handshake that fails. With this key,
/// it always does the latter.
pub(in crate::net) struct SteadyHeaderKey(pub(in crate::net) Box<dyn HeaderKey>);

impl HeaderKey for SteadyHeaderKey {
    fn decrypt(&self, number_offset: usize, packet: &mut [u8]) {
        self.0.decrypt(number_offset, packet);
        packet[0] &= !RESERVED_BITS;
    }

    fn encrypt(&self, number_offset: usize, packet: &mut [u8]) {
        self.0.encrypt(number_offset, packet);
    }

    fn sample_size(&self) -> usize {
        self.0.sample_size()
    }
}
