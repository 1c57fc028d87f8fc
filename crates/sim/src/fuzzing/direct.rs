//! The fuzz target for the header of a direct message and the status of its response.

use phalanx_proto::wire::{
    direct::{Head, Outcome},
    limits::CHANNEL_LEN_MAX,
};

/// Checks that a decoded header encodes to the same bytes and names a valid channel.
pub(super) fn direct(input: &[u8]) {
    if let Some(head) = Head::decode(input) {
        let rest = input
            .strip_prefix(&head.encode()[..])
            .expect("a header has only one encoding");
        // A zero byte ends the channel's name, and separates it from the fields of later releases.
        assert!(matches!(rest, [] | [0, ..]), "only unknown fields follow");
        assert!((1..=CHANNEL_LEN_MAX).contains(&head.channel.len()));
        assert!(!head.channel.contains(char::is_control));
    }

    if let Some(status) = input.first() {
        let outcome = Outcome::decode(*status);
        assert!(outcome as u8 == *status || outcome == Outcome::Unknown);
    }
}
