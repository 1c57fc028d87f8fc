//! A fake next wire version for upgrade tests. Each packet ends with a part that the current
//! version refuses, which exposes packets sent in the wrong version.

use bytes::Bytes;

use crate::wire::{Packet, hello::VERSION_NEXT, kind};

fn is_next(version: Option<&u8>) -> bool {
    version.is_some_and(|version| u16::from(*version) == VERSION_NEXT)
}

/// Appends the marker part to a packet of the next version.
pub(crate) fn write(packet: &mut Packet) {
    if is_next(packet.as_ref().first()) {
        push_marker(packet);
    }
}

/// Asserts that a packet of the next version ends with the marker part, and removes it.
pub(crate) fn read(packet: &Bytes, parts: Vec<(u8, Bytes)>) -> Vec<(u8, Bytes)> {
    if is_next(packet.first()) {
        return without_marker(parts);
    }
    parts
}

// The benchmarks are built with these hooks, so their work stays out of the callers.
#[cold]
#[inline(never)]
fn push_marker(packet: &mut Packet) {
    packet.push_raw(kind::NEXT, &[]);
}

#[cold]
#[inline(never)]
fn without_marker(mut parts: Vec<(u8, Bytes)>) -> Vec<(u8, Bytes)> {
    assert_eq!(
        parts.pop(),
        Some((kind::NEXT, Bytes::new())),
        "a packet of the next version ends with the marker part"
    );
    parts
}
