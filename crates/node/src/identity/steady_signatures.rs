//! Gives ECDSA signatures their usual length, so that random keys decide no packet's size in a
//! simulation.
//!
//! In DER, each of a signature's two numbers takes a further byte if its highest bit is set. Signing
//! again reveals nothing, since anybody can see the length.

use std::sync::Arc;

use rustls::{
    SignatureAlgorithm, SignatureScheme,
    pki_types::SubjectPublicKeyInfoDer,
    sign::{Signer, SigningKey},
};

use crate::util::process::Process;

/// The lengths that half of the signatures have, on P-256 and on P-384.
const USUAL_LENS: [usize; 2] = [71, 103];
/// The greatest distance from a usual length. Signatures of Ed25519 and RSA are further away, and
/// have one length anyway.
const SPREAD_MAX: usize = 6;
/// Bounds the work for a key that always gives the same signature.
const TRIES_MAX: usize = 64;

/// Calls `sign` until the signature has the usual length.
pub(super) fn sign<E>(sign: impl Fn() -> Result<Vec<u8>, E>) -> Result<Vec<u8>, E> {
    for _ in 1..TRIES_MAX {
        let signature = sign()?;
        if !is_unusual(&signature) {
            return Ok(signature);
        }
    }
    sign()
}

fn is_unusual(signature: &[u8]) -> bool {
    USUAL_LENS
        .iter()
        .any(|usual| (1..=SPREAD_MAX).contains(&signature.len().abs_diff(*usual)))
}

/// A key whose signatures are steady within a simulation.
#[derive(Debug)]
pub(super) struct SteadyKey(pub(super) Arc<dyn SigningKey>);

impl SigningKey for SteadyKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        let signer = self.0.choose_scheme(offered)?;
        if Process::current().paused_runtime().is_none() {
            return Some(signer);
        }
        Some(Box::new(SteadySigner(signer)))
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        self.0.public_key()
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        self.0.algorithm()
    }
}

#[derive(Debug)]
struct SteadySigner(Box<dyn Signer>);

impl Signer for SteadySigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rustls::Error> {
        sign(|| self.0.sign(message))
    }

    fn scheme(&self) -> SignatureScheme {
        self.0.scheme()
    }
}
