//! The fuzz target for all that enrolment parses: an issuer's request, its answer, and a token.

use rcgen::{CertificateParams, KeyPair, PublicKeyData as _};

use crate::{
    Token,
    identity::requested_key,
    wire::{
        codec::{decode, encode},
        enrolment::{EnrolAnswer, EnrolRequest},
    },
};

/// Checks that messages survive a round trip, that only a key from the request is certified, and
/// that errors stay short.
pub(super) fn enrol(input: &[u8]) {
    if let Ok(request) = decode::<EnrolRequest>(input) {
        assert_eq!(
            decode::<EnrolRequest>(&encode(&request)).ok().as_ref(),
            Some(&request)
        );
        if let Ok(key) = requested_key(&request.csr) {
            assert!(
                request
                    .csr
                    .windows(key.der_bytes().len())
                    .any(|part| part == key.der_bytes())
            );
        }
    }
    if let Ok(answer) = decode::<EnrolAnswer>(input) {
        assert!(
            decode::<EnrolAnswer>(&encode(&answer)).is_ok_and(|again| again.chain == answer.chain)
        );
    }
    // The checksum would keep a fuzzer from the payload.
    for token in [Token::parse(input, "token"), Token::decode(input, "token")] {
        match token {
            Ok(token) => {
                assert!(
                    token
                        .reveal()
                        .parse::<Token>()
                        .is_ok_and(|again| again.info() == token.info())
                );
            }
            Err(error) => assert!(error.to_string().len() < 400, "{error}"),
        }
    }
}

/// Requests, answers, and the shapes of a token. None has a private key.
pub(super) fn inputs() -> Vec<Vec<u8>> {
    let key = KeyPair::generate().expect("the system has randomness");
    let csr = CertificateParams::default()
        .serialize_request(&key)
        .expect("the key signs")
        .der()
        .to_vec();
    let granted = EnrolAnswer {
        chain: vec!["leaf".into()],
        seeds: vec![([10, 0, 0, 1], 7946).into()],
        ..EnrolAnswer::default()
    };
    vec![
        encode(&EnrolRequest {
            csr: csr.into(),
            is_trial: false,
        }),
        encode(&EnrolRequest::default()),
        encode(&granted),
        b"phalanx-token-1.lMQAxACQkA.00000000\n".into(),
        b"\x94\xc4\x010\xc4\x010\x91\xc4\x01p\x91\xa3a:1".into(),
    ]
}
