//! The fuzz target for the messages of the keepers of rate limits.

use std::{sync::Arc, time::Duration};

use crate::{
    NodeId,
    lb::limits::keeper::{
        message::{FORMAT, KeeperMessage, TokenReply},
        placement::{Candidacy, Candidate, Candidates},
        protocol::KeeperProtocol,
        store::BucketStore,
    },
};

/// Gives a message twice to a keeper that has a deputy, and checks that all it then sends can be
/// decoded.
pub(super) fn keeper(input: &[u8]) {
    let _ = TokenReply::decode_all(input);
    let Some(message) = KeeperMessage::decode(input) else {
        return;
    };
    let mut protocol = KeeperProtocol::new(Arc::new(BucketStore::new(64, 7, Box::new(|| ()))));
    let candidate = |run| Candidate {
        node: NodeId::new(format!("n{run}")).expect("the id is valid"),
        run,
        zone: None,
        candidacy: Candidacy {
            is_seeded: true,
            is_remote: false,
            nodes: 2,
            format: FORMAT,
        },
    };
    let candidates = Candidates {
        live: vec![candidate(1), candidate(2)],
        vacant: Vec::new(),
        is_complete: true,
    };
    protocol.set_candidates(Some(1), candidates, Duration::ZERO);
    for now in [1, 2].map(Duration::from_secs) {
        let replies = protocol.answer(Some(2), message.clone(), now);
        assert_eq!(
            TokenReply::decode_all(&TokenReply::encode_all(&replies)),
            Some(replies)
        );
        for call in protocol.poll(now + Duration::from_millis(500)) {
            assert!(
                KeeperMessage::decode(&call.message.encode()).is_some(),
                "{:?}",
                call.message
            );
            protocol.handle_reply(
                call.pending,
                TokenReply::decode_all(input),
                now + Duration::from_millis(600),
            );
        }
    }
}

/// One message of each kind, about the bucket `5/min` of the key 7.
pub(super) fn messages() -> Vec<Vec<u8>> {
    const NAME: &[u8] = b"\x93\x07\x94\x05\xcd\xea\x60\x05\xa4fair\xc2";
    vec![
        [b"\x81\xa6Drafts\x91\x94", NAME, b"\x02\x00\x01"].concat(),
        [
            b"\x81\xa8Readings\x93\x91\x93",
            NAME,
            b"\x04\xc2\x91\x92\x00\xa4Half\x01",
        ]
        .concat(),
        [b"\x81\xa7Inspect\x92", NAME, b"\xc3"].concat(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_of_the_first_format_are_read() {
        assert!(
            messages()
                .iter()
                .all(|message| KeeperMessage::decode(message).is_some())
        );
    }
}
