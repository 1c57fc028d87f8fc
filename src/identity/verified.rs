//! Remembers valid signatures, so that each certificate and claim is verified once.
//!
//! Only the arithmetic is skipped. Path, validity, purpose, name and revocation are checked every time.

use std::{collections::BTreeSet, sync::Mutex};

use rustls::pki_types::{AlgorithmIdentifier, InvalidSignature, SignatureVerificationAlgorithm};

use super::digest;
use crate::util::sync::lock;

/// Signatures per generation: those of a node's neighbours and of the handshakes in flight, with room to spare.
const GENERATION: usize = 256;

/// SHA-256 hashes of valid signatures with all their inputs: the current generation and the one before.
#[derive(Debug, Default)]
pub(super) struct VerifiedSignatures(Mutex<[BTreeSet<[u8; 32]>; 2]>);

impl VerifiedSignatures {
    pub(super) fn around<'a>(&'a self, algorithm: &'a dyn SignatureVerificationAlgorithm) -> Remembering<'a> {
        Remembering { verified: self, algorithm }
    }
}

/// An algorithm that consults and fills the cache.
#[derive(Debug)]
pub(super) struct Remembering<'a> {
    verified: &'a VerifiedSignatures,
    algorithm: &'a dyn SignatureVerificationAlgorithm,
}

impl SignatureVerificationAlgorithm for Remembering<'_> {
    fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        let mut inputs = Vec::new();
        for input in [&*self.public_key_alg_id(), &*self.signature_alg_id(), key, message, signature] {
            inputs.extend(input.len().to_le_bytes());
            inputs.extend_from_slice(input);
        }
        let hash: [u8; 32] = digest(&inputs)[..].try_into().expect("SHA-256 has 32 bytes");
        let is_known = lock(&self.verified.0).iter().any(|generation| generation.contains(&hash));
        if !is_known {
            self.algorithm.verify_signature(key, message, signature)?;
        }
        let [current, previous] = &mut *lock(&self.verified.0);
        if current.insert(hash) && current.len() == GENERATION {
            *previous = std::mem::take(current);
        }
        Ok(())
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use rustls::pki_types::alg_id::ED25519;

    use super::*;

    /// Accepts a signature that equals the key, and counts its calls.
    #[derive(Debug, Default)]
    struct Counting(AtomicUsize);

    impl SignatureVerificationAlgorithm for Counting {
        fn verify_signature(&self, key: &[u8], _: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
            self.0.fetch_add(1, Relaxed);
            if key == signature { Ok(()) } else { Err(InvalidSignature) }
        }

        fn public_key_alg_id(&self) -> AlgorithmIdentifier {
            ED25519
        }

        fn signature_alg_id(&self) -> AlgorithmIdentifier {
            ED25519
        }
    }

    #[test]
    fn a_valid_signature_is_verified_once_and_vouches_for_no_other_input() {
        let (verified, counting) = (VerifiedSignatures::default(), Counting::default());
        for calls in [2, 3] {
            assert!(verified.around(&counting).verify_signature(b"k", b"ab", b"k").is_ok());
            assert!(verified.around(&counting).verify_signature(b"ka", b"b", b"k").is_err());
            assert_eq!(counting.0.load(Relaxed), calls);
        }
        for message in 0..3 * GENERATION {
            assert!(verified.around(&counting).verify_signature(b"k", &message.to_le_bytes(), b"k").is_ok());
        }
        assert!(lock(&verified.0).iter().all(|generation| generation.len() <= GENERATION));
    }
}
