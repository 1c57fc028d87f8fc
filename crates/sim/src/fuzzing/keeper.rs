//! The fuzz target for the messages of keepers: the nodes that store the buckets of rate limits.

use std::{sync::Arc, time::Duration};

use phalanx_lb::lb::limits::keeper::{
    message::{KeeperMessage, TokenReply},
    placement::{Candidacy, Candidate, Candidates},
    protocol::KeeperProtocol,
    store::BucketStore,
};
use phalanx_proto::NodeId;

/// The ids of the two nodes' runs. A run is one start of a node's process.
const KEEPER_RUN: u64 = 1;
const DEPUTY_RUN: u64 = 2;

/// Delivers a message twice to a keeper that has a deputy (a backup), and checks that everything
/// the keeper then sends can be decoded.
pub(super) fn keeper(input: &[u8]) {
    let _ = TokenReply::decode_all(input);
    let Some(message) = KeeperMessage::decode(input) else {
        return;
    };

    let mut protocol = keeper_with_deputy();
    for now in [1, 2].map(Duration::from_secs) {
        let replies = protocol.answer(Some(DEPUTY_RUN), message.clone(), now);
        let encoded = TokenReply::encode_all(&replies);
        assert_eq!(TokenReply::decode_all(&encoded), Some(replies));

        let polled_at = now + Duration::from_millis(500);
        let replied_at = now + Duration::from_millis(600);
        for call in protocol.poll(polled_at) {
            let decoded = KeeperMessage::decode(&call.message.encode());
            assert!(decoded.is_some(), "{:?}", call.message);

            // The input also serves as the reply to each call.
            protocol.handle_reply(call.pending, TokenReply::decode_all(input), replied_at);
        }
    }
}

fn keeper_with_deputy() -> KeeperProtocol {
    let buckets_max = 64;
    let secret = 7;
    let wake = Box::new(|| ());
    let store = BucketStore::new(buckets_max, secret, wake);
    let mut protocol = KeeperProtocol::new(Arc::new(store));

    let candidates = Candidates {
        live: vec![candidate(KEEPER_RUN), candidate(DEPUTY_RUN)],
        silent: Vec::new(),
        is_complete: true,
    };
    protocol.set_candidates(Some(KEEPER_RUN), candidates, Duration::ZERO);
    protocol
}

fn candidate(run: u64) -> Candidate {
    Candidate {
        node: NodeId::new(format!("n{run}")).expect("the id is valid"),
        run,
        zone: None,
        candidacy: Candidacy {
            is_seeded: true,
            is_remote: false,
            nodes: 2,
        },
    }
}

/// One message of each kind, about the bucket `5/min` of the key 7.
pub(super) fn messages() -> Vec<Vec<u8>> {
    // The bucket's name and the messages are in MessagePack.
    const NAME: &[u8] = b"\x93\x07\x94\x05\xcd\xea\x60\x05\xa4fair\xc2";

    let drafts = [b"\x81\xa6Drafts\x91\x94", NAME, b"\x02\x00\x01"];
    let readings = [
        b"\x81\xa8Readings\x93\x91\x93",
        NAME,
        b"\x04\xc2\x91\x92\x00\xa4Half\x01",
    ];
    let inspect = [b"\x81\xa7Inspect\x92", NAME, b"\xc3"];

    vec![drafts.concat(), readings.concat(), inspect.concat()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_in_the_first_format_can_be_decoded() {
        for message in messages() {
            assert!(KeeperMessage::decode(&message).is_some());
        }
    }
}
