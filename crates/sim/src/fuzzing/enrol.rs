//! The fuzz target for everything that enrolment parses: a request to an issuer, its answer, and a
//! token.

use phalanx_node::{
    identity::{Token, requested_key},
    internals::TokenInternals,
};
use phalanx_proto::wire::{
    codec::{decode, encode},
    enrolment::{EnrolAnswer, EnrolRequest},
};
use rcgen::{CertificateParams, KeyPair, PublicKeyData as _};

/// The length that the message of an error must stay below, whatever the input.
const ERROR_LEN_BOUND: usize = 400;

/// Checks that messages survive a round trip, that only a key from the request is certified, and
/// that errors stay short.
pub(super) fn enrol(input: &[u8]) {
    if let Ok(request) = decode::<EnrolRequest>(input) {
        check_request(&request);
    }

    if let Ok(answer) = decode::<EnrolAnswer>(input) {
        let decoded = decode::<EnrolAnswer>(&encode(&answer));
        assert!(decoded.is_ok_and(|decoded| decoded.chain == answer.chain));
    }

    // `parse` verifies a checksum, which would keep a fuzzer from reaching the payload.
    for result in [Token::parse(input, "token"), Token::decode(input, "token")] {
        match result {
            Ok(token) => {
                let reparsed = token.reveal().parse::<Token>();
                assert!(reparsed.is_ok_and(|reparsed| reparsed.info() == token.info()));
            }
            Err(error) => assert!(error.to_string().len() < ERROR_LEN_BOUND, "{error}"),
        }
    }
}

fn check_request(request: &EnrolRequest) {
    let decoded = decode::<EnrolRequest>(&encode(request)).ok();
    assert_eq!(decoded.as_ref(), Some(request));

    if let Ok(key) = requested_key(&request.csr) {
        let key_der = key.der_bytes();
        let mut windows = request.csr.windows(key_der.len());
        assert!(windows.any(|window| window == key_der));
    }
}

/// Seed inputs: requests, answers, and a token in its text and binary forms. None has a private
/// key.
pub(super) fn inputs() -> Vec<Vec<u8>> {
    let key =
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("the system has randomness");
    let csr = CertificateParams::default()
        .serialize_request(&key)
        .expect("the key can sign a request");

    let request = EnrolRequest {
        csr: csr.der().to_vec().into(),
        is_trial: false,
    };
    let answer = EnrolAnswer {
        chain: vec!["leaf".into()],
        seeds: vec![([10, 0, 0, 1], 7946).into()],
        ..EnrolAnswer::default()
    };

    let text_token = b"phalanx-token-1.lMQAxACQkA.00000000\n";
    let binary_token = b"\x94\xc4\x010\xc4\x010\x91\xc4\x01p\x91\xa3a:1";

    vec![
        encode(&request),
        encode(&EnrolRequest::default()),
        encode(&answer),
        text_token.into(),
        binary_token.into(),
    ]
}
