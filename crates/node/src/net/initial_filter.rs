//! Drops QUIC Initial packets that contain a close frame, by treating them as undecryptable. quinn
//! would keep some 30 kB for each until the idle timeout, and anybody can send them from a spoofed
//! address.

use std::sync::Arc;

use bytes::BytesMut;
use quinn::crypto::{CryptoError, Keys, PacketKey, ServerConfig, Session, UnsupportedVersion};
use quinn_proto::{ConnectionId, transport_parameters::TransportParameters};

/// The frame types allowed in an Initial packet (RFC 9000 §12.4).
mod frame {
    pub(super) const PADDING: u64 = 0;
    pub(super) const PING: u64 = 1;
    pub(super) const ACK: u64 = 2;
    pub(super) const ACK_ECN: u64 = 3;
    pub(super) const CRYPTO: u64 = 6;
    pub(super) const CLOSE: u64 = 0x1c;
}

/// The two highest bits of a varint's first byte hold its width. The value begins in the others.
const FIRST_BYTE_VALUE_BITS: u32 = 6;
const FIRST_BYTE_VALUE_MASK: u8 = (1 << FIRST_BYTE_VALUE_BITS) - 1;
/// The varints of an ack: a gap and a length for each range, and three ECN counts.
const VARINTS_PER_RANGE: u64 = 2;
const ECN_COUNTS: u64 = 3;

/// Wraps the server's TLS configuration to apply the filter.
pub(crate) struct InitialFilter(pub(crate) Arc<dyn ServerConfig>);

impl ServerConfig for InitialFilter {
    fn initial_keys(
        &self,
        version: u32,
        dst_cid: &ConnectionId,
    ) -> Result<Keys, UnsupportedVersion> {
        let mut keys = self.0.initial_keys(version, dst_cid)?;
        keys.packet.remote = Box::new(FilteringKey(keys.packet.remote));

        #[cfg(any(test, feature = "testing"))]
        if crate::util::process::Process::current()
            .paused_runtime()
            .is_some()
        {
            keys.header.remote = Box::new(super::memory::SteadyHeaderKey(keys.header.remote));
        }
        Ok(keys)
    }

    fn retry_tag(&self, version: u32, orig_dst_cid: &ConnectionId, packet: &[u8]) -> [u8; 16] {
        self.0.retry_tag(version, orig_dst_cid, packet)
    }

    fn start_session(
        self: Arc<Self>,
        version: u32,
        params: &TransportParameters,
    ) -> Box<dyn Session> {
        Arc::clone(&self.0).start_session(version, params)
    }
}

/// The key of Initial packets, which fails to decrypt those with a close frame.
struct FilteringKey(Box<dyn PacketKey>);

impl PacketKey for FilteringKey {
    fn encrypt(&self, packet: u64, buf: &mut [u8], header_len: usize) {
        self.0.encrypt(packet, buf, header_len);
    }

    fn decrypt(
        &self,
        packet: u64,
        header: &[u8],
        payload: &mut BytesMut,
    ) -> Result<(), CryptoError> {
        self.0.decrypt(packet, header, payload)?;
        if has_close_frame(payload) {
            Err(CryptoError)
        } else {
            Ok(())
        }
    }

    fn tag_len(&self) -> usize {
        self.0.tag_len()
    }

    fn confidentiality_limit(&self) -> u64 {
        self.0.confidentiality_limit()
    }

    fn integrity_limit(&self) -> u64 {
        self.0.integrity_limit()
    }
}

/// Whether a frame closes the connection. Forbidden or truncated frames are left for quinn to
/// refuse.
fn has_close_frame(mut frames: &[u8]) -> bool {
    while let Some(kind) = read_varint(&mut frames) {
        let skipped = match kind {
            frame::CLOSE => return true,
            frame::PADDING | frame::PING => Some(()),
            frame::ACK | frame::ACK_ECN => skip_ack(&mut frames, kind),
            frame::CRYPTO => skip_crypto(&mut frames),
            _ => None,
        };
        if skipped.is_none() {
            return false;
        }
    }

    false
}

fn skip_crypto(frames: &mut &[u8]) -> Option<()> {
    let _offset = read_varint(frames)?;
    let len = read_varint(frames)?;
    let len = usize::try_from(len).ok()?;
    *frames = frames.get(len..)?;
    Some(())
}

fn skip_ack(frames: &mut &[u8], kind: u64) -> Option<()> {
    let _largest = read_varint(frames)?;
    let _delay = read_varint(frames)?;
    let ranges = read_varint(frames)?;
    let _first = read_varint(frames)?;

    let ecn_counts = if kind == frame::ACK_ECN {
        ECN_COUNTS
    } else {
        0
    };
    let range_varints = ranges.checked_mul(VARINTS_PER_RANGE)?;
    let varint_count = range_varints.checked_add(ecn_counts)?;

    // Each varint takes at least a byte, so the packet's length bounds the loop.
    for _ in 0..varint_count {
        let _skipped = read_varint(frames)?;
    }

    Some(())
}

/// Reads a QUIC variable-length integer.
fn read_varint(bytes: &mut &[u8]) -> Option<u64> {
    let first_byte = *bytes.first()?;
    let width_log2 = first_byte >> FIRST_BYTE_VALUE_BITS;
    let width = 1_usize << width_log2;
    let (number, rest) = bytes.split_at_checked(width)?;
    *bytes = rest;

    let mut value = u64::from(first_byte & FIRST_BYTE_VALUE_MASK);
    for byte in &number[1..] {
        value = (value << u8::BITS) | u64::from(*byte);
    }
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_close_frame_is_found_after_any_allowed_frame() {
        let close = [0x1c, 0, 0, 0];
        // A crypto frame at offset 0, whose 64 bytes of data all look like the type of a close.
        let crypto = [&[0x06, 0, 0x40, 0x40][..], &[0x1c; 64]].concat();
        let padding = b"\0\0\0";
        let ping = b"\x01";
        let ack = b"\x02\x05\0\x01\0\x01\x01";
        let ack_with_ecn = b"\x03\x05\0\0\0\x01\x02\x03";
        let prefixes: [&[u8]; 6] = [b"", padding, ping, ack, ack_with_ecn, &crypto];

        for prefix in prefixes {
            assert!(has_close_frame(&[prefix, &close].concat()), "{prefix:x?}");
            assert!(!has_close_frame(prefix), "{prefix:x?}");
            assert!(!has_close_frame(&[prefix, b"\0\0"].concat()), "{prefix:x?}");
        }

        assert!(
            !has_close_frame(b"\x08\x1c"),
            "a forbidden stream frame is left for quinn to refuse"
        );
    }

    #[test]
    fn no_input_makes_the_parser_panic_or_hang() {
        use proptest::prelude::*;
        proptest!(|(bytes: Vec<u8>)| { has_close_frame(&bytes); });

        assert!(
            !has_close_frame(b"\x02\0\0\xff\xff\xff\xff\xff\xff\xff\xff\0"),
            "an ack with the maximum range count"
        );
    }
}
