//! Creates an identity from PEM files, from PEM strings or with an external key, and checks that
//! the key and the chain match.

use std::{path::Path, sync::Arc, time::SystemTime};

use phalanx_proto::Error;
use rustls::{pki_types::CertificateDer, sign::CertifiedKey};

use super::{
    CHAIN_LEN_MAX, CHAIN_MAX, FilePaths, Files, Identity, Labels, NameRule, NodeCertificate,
    SigningKey,
    authorities::{self, parse_ca_file},
    diagnose,
    file::identity_error,
    key::Key,
    pem, signer, validity, x509,
};

impl Identity {
    /// Reads an identity from three PEM files: the certificate authorities' certificates, the
    /// node's certificate chain, and its private key.
    ///
    /// On Unix only the owner may have access to the key file. If root owns it, its group may read
    /// it too.
    ///
    /// # Errors
    /// - [`Error::File`] if a file cannot be read.
    /// - [`Error::Identity`] if a file is invalid, or the three do not match.
    ///
    /// An expired certificate is accepted here, and refused when the node starts.
    ///
    /// # Examples
    /// See [`Identity`].
    pub fn from_pem_files(
        ca: impl AsRef<Path>,
        cert: impl AsRef<Path>,
        key: impl AsRef<Path>,
    ) -> Result<Self, Error> {
        let paths = FilePaths {
            ca: ca.as_ref().to_path_buf(),
            cert: cert.as_ref().to_path_buf(),
            key: key.as_ref().to_path_buf(),
            crl: None,
        };
        Files::read(&paths)?.load(None)
    }

    /// Reads an identity from three PEM strings, which have the contents of the files of
    /// [`Identity::from_pem_files`].
    ///
    /// # Errors
    /// Returns [`Error::Identity`] if a string is invalid or the three do not match.
    ///
    /// # Examples
    /// ```
    /// let error = phalanx::certs::Identity::from_pem(b"", b"", b"").unwrap_err();
    /// assert_eq!(error.to_string(), "CA file: it is empty; name the right file");
    /// ```
    pub fn from_pem(ca: &[u8], cert: &[u8], key: &[u8]) -> Result<Self, Error> {
        Self::assemble(ca, cert, key, None, &Labels::for_strings())
    }

    /// Reads an identity as [`Identity::from_pem`] does, for certificates that name their nodes as
    /// [`Config::names`] says.
    ///
    /// # Errors
    /// Fails like [`Identity::from_pem`], and also if `names` is not a valid rule or the
    /// certificate does not match it.
    ///
    /// [`Config::names`]: crate::Config::names
    ///
    /// # Examples
    /// ```
    /// let error = phalanx::certs::Identity::from_pem_named(b"", b"", b"", "lb.example.com").unwrap_err();
    /// assert!(error.to_string().contains("its first label has no *"));
    /// ```
    pub fn from_pem_named(ca: &[u8], cert: &[u8], key: &[u8], names: &str) -> Result<Self, Error> {
        let rule = NameRule::parse(names)
            .map_err(|(reason, remedy)| identity_error("tls.names", reason, remedy))?;
        Self::assemble(ca, cert, key, Some(&rule), &Labels::for_strings())
    }

    /// Creates an identity from two PEM strings and an external key, such as one in an HSM.
    ///
    /// The key signs once here, to prove that it matches the certificate.
    /// [`write_to`](Self::write_to) refuses such an identity. After a crash and restart, peers
    /// notice their stale connections only by timeout, because QUIC's stateless reset tokens are
    /// derived from the key's bytes.
    ///
    /// # Slow keys
    /// Only the handshake, claim or record that needs a signature waits for the key. Probes, reads
    /// and unsigned writes do not, even on a single-threaded runtime. The key signs one message at
    /// a time, so if a signature takes 500 ms, the node makes only two connections or signed
    /// records a second. With such a key, sign only types that are rarely written, with
    /// `sign-types`. Until the node is connected to all its peers, they may suspect it, which it
    /// refutes.
    ///
    /// Anyone who reaches the port can take up to four fifths of the key's time with handshakes,
    /// and so delay peers that dial the node. The node's claims, and the handshakes that it starts
    /// itself, are still signed.
    ///
    /// If a record changes faster than it is signed, peers see only some of its values, and always
    /// the last. `stop` waits two seconds for signatures. Records without one then survive only
    /// with `persist-state`.
    ///
    /// # Errors
    /// Fails like [`Identity::from_pem`], and also if the key does not sign within half a second or
    /// does not match the certificate.
    ///
    /// # Examples
    /// ```
    /// use std::sync::Arc;
    /// use phalanx::certs::{Identity, SignatureScheme, SigningKey};
    ///
    /// /// Stands for a session with a device.
    /// struct Token;
    ///
    /// impl SigningKey for Token {
    ///     fn scheme(&self) -> SignatureScheme {
    ///         SignatureScheme::EcdsaP256Sha256
    ///     }
    ///
    ///     fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Box<dyn std::error::Error + Send + Sync>> {
    ///         Err(format!("no token to sign {} bytes with", message.len()).into())
    ///     }
    /// }
    ///
    /// # #[cfg(feature = "authority")] {
    /// # let dir = tempfile::tempdir()?;
    /// # let paths =
    /// #     phalanx::certs::Authority::generate("edge")?.issue(&phalanx::NodeId::new("a")?)?.write_to(dir.path())?;
    /// let ca = std::fs::read(&paths.ca)?;
    /// let cert = std::fs::read(&paths.cert)?;
    /// let error = Identity::from_signing_key(&ca, &cert, Arc::new(Token)).unwrap_err();
    /// assert!(error.to_string().contains("no token to sign"));
    /// # }
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn from_signing_key(
        ca: &[u8],
        cert: &[u8],
        key: Arc<dyn SigningKey>,
    ) -> Result<Self, Error> {
        let labels = Labels {
            key: "signing key".into(),
            ..Labels::for_strings()
        };
        let roots = parse_ca_file(ca, &labels.ca)?;
        let chain = pem::certificates(cert, &labels.cert)?;

        let key = Key::from_device(key)?;
        let identity = Self::from_key(roots, chain, key, None, &labels)?;
        if let Some(device) = identity.device() {
            device.stop_thread(); // the application may still fork
        }

        Ok(identity)
    }

    pub(super) fn assemble(
        ca: &[u8],
        cert: &[u8],
        key: &[u8],
        rule: Option<&NameRule>,
        labels: &Labels,
    ) -> Result<Self, Error> {
        let roots = parse_ca_file(ca, &labels.ca)?;
        let chain = pem::certificates(cert, &labels.cert)?;
        let (first_key, second_key) = pem::private_keys(key, &labels.key)?;

        let load_with_key = |der| {
            let key = Key::from_bytes(der, &labels.key)?;
            Self::from_key(roots.clone(), chain.clone(), key, rule, labels)
        };
        let first_result = load_with_key(first_key);

        // An interrupted `write_to` leaves two keys, one of which matches.
        let Some(second_key) = second_key else {
            return first_result;
        };
        first_result.or_else(|first_error| load_with_key(second_key).map_err(|_| first_error))
    }

    pub(super) fn from_key(
        roots: Vec<CertificateDer<'static>>,
        chain: Vec<CertificateDer<'static>>,
        key: Key,
        rule: Option<&NameRule>,
        labels: &Labels,
    ) -> Result<Self, Error> {
        let chain = authorities::chain_to_send(chain, &roots);
        let certificate = NodeCertificate::new(chain, key, &roots, rule, labels)?;

        Ok(Self {
            certificate: Arc::new(certificate),
            roots: roots.into(),
            crls: Arc::new([]),
            peer_intermediates: Arc::new([]),
        })
    }
}

impl NodeCertificate {
    pub(super) fn new(
        chain: Vec<CertificateDer<'static>>,
        key: Key,
        roots: &[CertificateDer<'static>],
        rule: Option<&NameRule>,
        labels: &Labels,
    ) -> Result<Self, Error> {
        let name = diagnose::name_in(&chain, rule, &labels.cert)?;
        let certificates = parse_chain(&chain, &labels.cert)?;
        let leaf = &certificates[0];

        if let Some(weakness) = &leaf.weakness {
            let reason = format!("its key is {weakness}");
            return Err(identity_error(&labels.cert, reason, "issue a new one"));
        }

        check_chain_size(&chain, &labels.cert)?;
        match key.secret() {
            Some(_) => check_key_matches(&chain, &key, labels)?,
            None => signer::check_external_key(key.signing_key(), &chain[0], &labels.key)?,
        }

        let ca_file: Vec<_> = roots
            .iter()
            .filter_map(|root| x509::parse_certificate(root).ok())
            .collect();
        let path = validity::path_to_root(&certificates, &ca_file, authorities::has_issued);
        let expiries = validity::expiries(&path);

        let not_before = certificates
            .iter()
            .map(|certificate| certificate.not_before)
            .max()
            .unwrap_or(SystemTime::UNIX_EPOCH);
        let not_after = expiries
            .iter()
            .map(|expiry| expiry.validity.end)
            .min()
            .unwrap_or(SystemTime::UNIX_EPOCH);

        Ok(Self {
            serial: leaf.serial.clone(),
            chain,
            key,
            name,
            rule: rule.cloned(),
            not_before,
            not_after,
            expiries,
        })
    }
}

fn parse_chain(
    chain: &[CertificateDer<'_>],
    label: &str,
) -> Result<Vec<x509::ParsedCertificate>, Error> {
    chain
        .iter()
        .map(x509::parse_certificate)
        .collect::<Result<_, _>>()
        .map_err(|reason| identity_error(label, reason, "name a PEM certificate file"))
}

fn check_chain_size(chain: &[CertificateDer<'_>], label: &str) -> Result<(), Error> {
    let count = chain.len();
    let len = authorities::encoded_len(chain);
    if count <= CHAIN_MAX && len <= CHAIN_LEN_MAX {
        return Ok(());
    }

    let reason = format!(
        "its chain has {count} certificates and {len} bytes without the root; at most {CHAIN_MAX} and {CHAIN_LEN_MAX} \
         may be sent"
    );
    let remedy = "leave out what peers do not need";
    Err(identity_error(label, reason, remedy))
}

fn check_key_matches(
    chain: &[CertificateDer<'static>],
    key: &Key,
    labels: &Labels,
) -> Result<(), Error> {
    let pair = CertifiedKey::new(chain.to_vec(), Arc::clone(key.signing_key()));
    pair.keys_match().map_err(|source| Error::Identity {
        what: labels.key.clone(),
        fault: format!("it does not belong to the {}", labels.cert),
        remedy: "name the key that the certificate was issued for".into(),
        source: Some(source.into()),
    })
}
