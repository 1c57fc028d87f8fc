//! Tests of external signing keys, working and faulty.

use std::sync::{
    Mutex,
    atomic::{AtomicU64, Ordering::SeqCst},
    mpsc,
};

use super::*;

/// A mock signing device.
struct Token {
    key: Arc<dyn rustls::sign::SigningKey>,
    scheme: SignatureScheme,
    asked: AtomicU64,
    /// The device's behaviour from the second signature on.
    then: Then,
}

enum Then {
    Signs,
    Fails,
    Panics,
    /// Blocks until released.
    Waits(Mutex<mpsc::Receiver<()>>),
    /// Signs with another key.
    Errs(Arc<dyn rustls::sign::SigningKey>),
}

impl SigningKey for Token {
    fn scheme(&self) -> SignatureScheme {
        self.scheme
    }

    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Box<dyn std::error::Error + Send + Sync>> {
        let mut key = &self.key;
        match &self.then {
            _ if self.asked.fetch_add(1, SeqCst) == 0 => {}
            Then::Signs => {}
            Then::Fails => return Err("the token was pulled out".into()),
            Then::Panics => panic!("on purpose"),
            Then::Waits(go) => drop(go.lock().unwrap().recv()),
            Then::Errs(other) => key = other,
        }
        let signer = key.choose_scheme(&[rustls::SignatureScheme::ECDSA_NISTP256_SHA256]);
        Ok(signer.ok_or("no P-256 key")?.sign(message)?)
    }
}

fn pems(authority: &Authority, identity: &Identity) -> [Vec<u8>; 2] {
    [
        authority.ca_pem(),
        pem::encode("CERTIFICATE", &identity.chain()[0]).into_bytes(),
    ]
}

fn token(identity: &Identity, scheme: SignatureScheme, behaviour: Then) -> Arc<Token> {
    Arc::new(Token {
        key: Arc::clone(identity.signing()),
        scheme,
        asked: AtomicU64::new(0),
        then: behaviour,
    })
}

fn held(behaviour: Then) -> (Authority, Identity, Arc<Token>) {
    let authority = authority();
    let issued = authority.issue(&id("a")).unwrap();
    let [ca, cert] = pems(&authority, &issued);
    let device = token(&issued, SignatureScheme::EcdsaP256Sha256, behaviour);
    let identity = Identity::from_signing_key(&ca, &cert, Arc::clone(&device) as _).unwrap();
    (authority, identity, device)
}

#[test]
fn a_node_whose_device_signs_is_accepted_as_any_other() {
    let (authority, identity, device) = held(Then::Signs);
    assert_eq!(
        (identity.node_id(), identity.cluster_name()),
        (Some(id("a")), "edge")
    );
    identity
        .check_usable(Policy::default(), clock::wall_now())
        .unwrap();
    let signer = Signer::new(&identity);
    let signature = signer.sign(b"I am here").unwrap();
    let local = trust(&authority.issue(&id("b")).unwrap());
    assert!(local.verify_claim((&id("a"), None), &signer.chain(), b"I am here", &signature));
    assert_eq!(
        device.asked.load(SeqCst),
        2,
        "once at loading, once for the claim"
    );
    let error = identity.write_to("/nonexistent").unwrap_err().to_string();
    assert!(error.contains("never leaves its device"), "{error}");
}

#[test]
fn a_device_with_another_key_or_scheme_is_refused_at_loading() {
    let authority = authority();
    let (node, other) = (
        authority.issue(&id("a")).unwrap(),
        authority.issue(&id("b")).unwrap(),
    );
    let [ca, cert] = pems(&authority, &node);
    let load = |identity: &Identity, scheme| {
        let device = token(identity, scheme, Then::Signs);
        Identity::from_signing_key(&ca, &cert, device)
            .unwrap_err()
            .to_string()
    };
    let error = load(&other, SignatureScheme::EcdsaP256Sha256);
    assert!(error.contains("does not match the certificate"), "{error}");
    let error = load(&node, SignatureScheme::Ed25519);
    assert!(error.contains("does not match the certificate"), "{error}");
}

#[test]
fn a_device_that_fails_or_panics_makes_no_signature_and_is_asked_again() {
    for (behaviour, expected) in [
        (Then::Fails, "the token was pulled out"),
        (Then::Panics, "it panicked"),
    ] {
        let (_, identity, device) = held(behaviour);
        let signer = identity
            .signing()
            .choose_scheme(&[rustls::SignatureScheme::ECDSA_NISTP256_SHA256]);
        let signer = signer.unwrap();
        for calls in [2, 3] {
            let error = signer.sign(b"m").unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
            assert_eq!(device.asked.load(SeqCst), calls);
        }
        assert!(
            Signer::new(&identity)
                .sign(b"m")
                .unwrap_err()
                .contains(expected)
        );
    }
}

fn submitted(signer: &Signer, message: &[u8]) -> mpsc::Receiver<Result<bytes::Bytes, String>> {
    let (answer, answered) = mpsc::channel();
    signer
        .submit(KeyUse::Claim, message.into(), move |signed| {
            answer.send(signed).unwrap();
        })
        .unwrap();
    answered
}

#[test]
fn a_wrong_signature_of_a_device_is_never_sent() {
    let other = Arc::clone(authority().issue(&id("a")).unwrap().signing());
    let signer = Signer::new(&held(Then::Errs(other)).1);
    for signed in [signer.sign(b"m"), submitted(&signer, b"m").recv().unwrap()] {
        assert!(
            signed
                .unwrap_err()
                .contains("does not match the certificate")
        );
    }
}

mod slow {
    use super::*;

    #[test]
    fn a_handshake_gives_up_on_a_device_that_hangs_and_a_claim_waits_for_it() {
        let (release, released) = mpsc::channel();
        let (authority, identity, device) = held(Then::Waits(Mutex::new(released)));
        let signer = Signer::new(&identity);
        let claim = submitted(&signer, b"I am here");
        let tls = identity
            .signing()
            .choose_scheme(&[rustls::SignatureScheme::ECDSA_NISTP256_SHA256])
            .unwrap();
        let error = tls.sign(b"m").unwrap_err().to_string();
        assert!(error.contains("no answer within 4s"), "{error}");
        drop(release);
        let signature = claim.recv().unwrap().unwrap();
        let local = trust(&authority.issue(&id("b")).unwrap());
        assert!(local.verify_claim((&id("a"), None), &signer.chain(), b"I am here", &signature));
        tls.sign(b"m").unwrap();
        assert_eq!(
            device.asked.load(SeqCst),
            3,
            "at loading, for the claim, and for the second handshake"
        );
    }
}
