//! Remembers valid signatures, since a node meets each peer's certificate in every claim and
//! handshake.
//!
//! Only the arithmetic is remembered: that a key has signed some bytes. That never changes, whereas
//! a chain's validity, purpose, name and revocation are checked at each use.

use std::{collections::HashSet, fmt, sync::Mutex};

use rustls::pki_types::{AlgorithmIdentifier, InvalidSignature, SignatureVerificationAlgorithm};

use super::crypto::{SHA_256_LEN, sha_256};
use crate::util::sync::lock;

/// A bounded set of signatures that were valid. It starts over when it is full.
pub(super) struct ValidSignatures {
    digests: Mutex<HashSet<[u8; SHA_256_LEN]>>,
    capacity: usize,
}

impl ValidSignatures {
    pub(super) fn new(capacity: usize) -> Self {
        Self {
            digests: Mutex::default(),
            capacity,
        }
    }

    /// Returns an algorithm with the same results, which verifies no valid signature twice.
    pub(super) fn wrap<'a>(
        &'a self,
        algorithm: &'a dyn SignatureVerificationAlgorithm,
    ) -> RememberingAlgorithm<'a> {
        RememberingAlgorithm {
            algorithm,
            valid: self,
        }
    }

    fn insert(&self, digest: [u8; SHA_256_LEN]) {
        let mut digests = lock(&self.digests);
        if digests.len() >= self.capacity {
            digests.clear();
        }
        digests.insert(digest);
    }
}

pub(super) struct RememberingAlgorithm<'a> {
    algorithm: &'a dyn SignatureVerificationAlgorithm,
    valid: &'a ValidSignatures,
}

impl RememberingAlgorithm<'_> {
    /// Hashes all that a result depends on. Each input follows its length, so that no bytes can
    /// move from one to the next.
    fn digest(&self, public_key: &[u8], message: &[u8], signature: &[u8]) -> [u8; SHA_256_LEN] {
        let key_kind = self.public_key_alg_id();
        let signature_kind = self.signature_alg_id();

        let mut bytes = Vec::new();
        for input in [&key_kind, &*signature_kind, public_key, message, signature] {
            bytes.extend_from_slice(&input.len().to_be_bytes());
            bytes.extend_from_slice(input);
        }
        sha_256(&bytes)
    }
}

impl SignatureVerificationAlgorithm for RememberingAlgorithm<'_> {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let digest = self.digest(public_key, message, signature);
        if lock(&self.valid.digests).contains(&digest) {
            return Ok(());
        }

        self.algorithm
            .verify_signature(public_key, message, signature)?;
        self.valid.insert(digest);
        Ok(())
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}

impl fmt::Debug for RememberingAlgorithm<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.algorithm.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use rustls::pki_types::alg_id;

    use super::*;

    /// Accepts one signature of any message, and counts its calls.
    #[derive(Debug)]
    struct CountingAlgorithm {
        id: AlgorithmIdentifier,
        calls: AtomicUsize,
    }

    impl CountingAlgorithm {
        fn new(id: AlgorithmIdentifier) -> Self {
            let calls = AtomicUsize::new(0);
            Self { id, calls }
        }
    }

    impl SignatureVerificationAlgorithm for CountingAlgorithm {
        fn verify_signature(
            &self,
            _public_key: &[u8],
            _message: &[u8],
            signature: &[u8],
        ) -> Result<(), InvalidSignature> {
            self.calls.fetch_add(1, Relaxed);
            if signature == b"valid" {
                Ok(())
            } else {
                Err(InvalidSignature)
            }
        }

        fn public_key_alg_id(&self) -> AlgorithmIdentifier {
            alg_id::ECDSA_P256
        }

        fn signature_alg_id(&self) -> AlgorithmIdentifier {
            self.id
        }
    }

    #[test]
    fn only_a_valid_signature_is_remembered() {
        let valid = ValidSignatures::new(8);
        let counting = CountingAlgorithm::new(alg_id::ECDSA_SHA256);
        let algorithm = valid.wrap(&counting);

        for _ in 0..3 {
            algorithm.verify_signature(b"k", b"m", b"valid").unwrap();
        }
        assert_eq!(counting.calls.load(Relaxed), 1);

        for _ in 0..3 {
            algorithm.verify_signature(b"k", b"m", b"bad").unwrap_err();
        }
        assert_eq!(counting.calls.load(Relaxed), 4);
    }

    #[test]
    fn another_key_message_or_algorithm_is_verified_anew() {
        let valid = ValidSignatures::new(8);
        let counting = CountingAlgorithm::new(alg_id::ECDSA_SHA256);
        let algorithm = valid.wrap(&counting);

        for (key, message) in [("ab", "c"), ("a", "bc"), ("ab", "d"), ("ad", "c")] {
            let result = algorithm.verify_signature(key.as_bytes(), message.as_bytes(), b"valid");
            result.unwrap();
        }
        assert_eq!(counting.calls.load(Relaxed), 4);

        let other = CountingAlgorithm::new(alg_id::ECDSA_SHA384);
        let result = valid.wrap(&other).verify_signature(b"ab", b"c", b"valid");
        result.unwrap();
        assert_eq!(other.calls.load(Relaxed), 1);
    }

    #[test]
    fn the_set_stays_within_its_capacity() {
        let valid = ValidSignatures::new(8);
        let counting = CountingAlgorithm::new(alg_id::ECDSA_SHA256);
        let algorithm = valid.wrap(&counting);

        for byte in 0..100 {
            algorithm.verify_signature(b"k", &[byte], b"valid").unwrap();
            assert!(lock(&valid.digests).len() <= 8);
        }
    }
}
