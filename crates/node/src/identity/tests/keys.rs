//! Tests of external signing keys, working and faulty.

use std::sync::{
    Mutex,
    atomic::{AtomicU64, Ordering::SeqCst},
    mpsc,
};

use super::*;

const P256: &[rustls::SignatureScheme] = &[rustls::SignatureScheme::ECDSA_NISTP256_SHA256];

/// A mock signing device.
struct MockDevice {
    key: Arc<dyn rustls::sign::SigningKey>,
    scheme: SignatureScheme,
    calls: AtomicU64,
    /// The device's behaviour from the second signature on.
    behaviour: Behaviour,
}

enum Behaviour {
    Signs,
    Fails,
    Panics,
    /// Blocks until released.
    Blocks(Mutex<mpsc::Receiver<()>>),
    /// Signs with another key.
    UsesOtherKey(Arc<dyn rustls::sign::SigningKey>),
}

impl SigningKey for MockDevice {
    fn scheme(&self) -> SignatureScheme {
        self.scheme
    }

    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Box<dyn std::error::Error + Send + Sync>> {
        // The first call is the check at loading, which must succeed.
        let is_first_call = self.calls.fetch_add(1, SeqCst) == 0;
        let behaviour = if is_first_call {
            &Behaviour::Signs
        } else {
            &self.behaviour
        };

        let key = match behaviour {
            Behaviour::Signs => &self.key,
            Behaviour::Fails => return Err("the token was pulled out".into()),
            Behaviour::Panics => panic!("on purpose"),
            Behaviour::Blocks(released) => {
                let _ = released.lock().unwrap().recv();
                &self.key
            }
            Behaviour::UsesOtherKey(other) => other,
        };

        let signer = key.choose_scheme(P256).ok_or("no P-256 key")?;
        Ok(signer.sign(message)?)
    }
}

fn ca_and_cert_pem(authority: &Authority, identity: &Identity) -> [Vec<u8>; 2] {
    [
        authority.ca_pem(),
        pem::encode("CERTIFICATE", &identity.chain()[0]).into_bytes(),
    ]
}

fn mock_device(
    identity: &Identity,
    scheme: SignatureScheme,
    behaviour: Behaviour,
) -> Arc<MockDevice> {
    Arc::new(MockDevice {
        key: Arc::clone(identity.signing_key()),
        scheme,
        calls: AtomicU64::new(0),
        behaviour,
    })
}

fn identity_with_device(behaviour: Behaviour) -> (Authority, Identity, Arc<MockDevice>) {
    let authority = authority();
    let issued = authority.issue(&id("a")).unwrap();
    let [ca, cert] = ca_and_cert_pem(&authority, &issued);
    let device = mock_device(&issued, SignatureScheme::EcdsaP256Sha256, behaviour);
    let identity = Identity::from_signing_key(&ca, &cert, Arc::clone(&device) as _).unwrap();
    (authority, identity, device)
}

#[test]
fn a_node_with_a_signing_device_is_accepted_like_any_other() {
    let (authority, identity, device) = identity_with_device(Behaviour::Signs);
    assert_eq!(identity.node_id(), Some(id("a")));
    assert_eq!(identity.cluster_name(), "edge");
    assert_usable(&identity);

    let signer = Signer::new(&identity);
    let message = b"I am here";
    let signature = signer.sign(message).unwrap();
    let chain = signer.chain();
    let local = trust(&authority.issue(&id("b")).unwrap());
    assert!(accepts_claim(&local, "a", &chain, message, &signature));
    assert_eq!(
        device.calls.load(SeqCst),
        2,
        "once at loading, once for the claim"
    );

    let error = error_text(identity.write_to("/nonexistent"));
    assert!(error.contains("never leaves its device"), "{error}");
}

/// The error from loading `pems` with a device that has the key of `key_owner`.
fn load_error(pems: &[Vec<u8>; 2], key_owner: &Identity, scheme: SignatureScheme) -> String {
    let [ca, cert] = pems;
    let device = mock_device(key_owner, scheme, Behaviour::Signs);
    error_text(Identity::from_signing_key(ca, cert, device))
}

#[test]
fn a_device_with_another_key_or_scheme_is_refused_at_loading() {
    let authority = authority();
    let node = authority.issue(&id("a")).unwrap();
    let other = authority.issue(&id("b")).unwrap();
    let node_pems = ca_and_cert_pem(&authority, &node);

    let error = load_error(&node_pems, &other, SignatureScheme::EcdsaP256Sha256);
    assert!(error.contains("does not match the certificate"), "{error}");

    let error = load_error(&node_pems, &node, SignatureScheme::Ed25519);
    assert!(error.contains("does not match the certificate"), "{error}");
}

#[test]
fn a_device_that_fails_or_panics_makes_no_signature_and_is_called_again() {
    for (behaviour, expected) in [
        (Behaviour::Fails, "the token was pulled out"),
        (Behaviour::Panics, "it panicked"),
    ] {
        let (_, identity, device) = identity_with_device(behaviour);
        let signer = identity.signing_key().choose_scheme(P256).unwrap();

        for calls in [2, 3] {
            let error = error_text(signer.sign(b"m"));
            assert!(error.contains(expected), "{error}");
            assert_eq!(device.calls.load(SeqCst), calls);
        }

        let error = Signer::new(&identity).sign(b"m").unwrap_err();
        assert!(error.contains(expected));
    }
}

fn submit_claim(signer: &Signer, message: &[u8]) -> mpsc::Receiver<Result<bytes::Bytes, String>> {
    let (sender, receiver) = mpsc::channel();
    let on_signed = move |result| sender.send(result).unwrap();
    signer
        .submit(KeyUse::Claim, message.into(), on_signed)
        .unwrap();
    receiver
}

#[test]
fn a_wrong_signature_of_a_device_is_never_sent() {
    let other = Arc::clone(authority().issue(&id("a")).unwrap().signing_key());
    let (_, identity, _) = identity_with_device(Behaviour::UsesOtherKey(other));
    let signer = Signer::new(&identity);

    let direct = signer.sign(b"m");
    let queued = submit_claim(&signer, b"m").recv().unwrap();

    for result in [direct, queued] {
        let error = result.unwrap_err();
        assert!(error.contains("does not match the certificate"));
    }
}

mod slow {
    use super::*;

    #[test]
    fn a_handshake_gives_up_on_a_device_that_hangs_and_a_claim_waits_for_it() {
        let (release, released) = mpsc::channel();
        let (authority, identity, device) =
            identity_with_device(Behaviour::Blocks(Mutex::new(released)));
        let signer = Signer::new(&identity);
        let message = b"I am here";
        let claim = submit_claim(&signer, message);

        let tls_signer = identity.signing_key().choose_scheme(P256).unwrap();
        let error = error_text(tls_signer.sign(b"m"));
        assert!(error.contains("no answer within 4s"), "{error}");

        drop(release);
        let signature = claim.recv().unwrap().unwrap();
        let local = trust(&authority.issue(&id("b")).unwrap());
        let chain = signer.chain();
        assert!(accepts_claim(&local, "a", &chain, message, &signature));

        tls_signer.sign(b"m").unwrap();
        assert_eq!(
            device.calls.load(SeqCst),
            3,
            "at loading, for the claim, and for the second handshake"
        );
    }
}
