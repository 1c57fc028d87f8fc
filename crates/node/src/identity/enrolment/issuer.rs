//! An issuer's intermediate certificate and key, and the certificates that it signs.

use std::{
    fmt,
    net::SocketAddr,
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime},
};

use phalanx_proto::{Error, types::grants::Grants};
use rcgen::{
    CertificateParams, DistinguishedName, ExtendedKeyUsagePurpose, KeyPair, PublicKeyData,
};
use rustls::{
    pki_types::{CertificateDer, PrivateKeyDer},
    sign::CertifiedKey,
};

use crate::{
    identity::{
        Standing, Validity,
        authorities::has_issued,
        authority::{
            builders::{
                CLOCK_SKEW_MAX, DAY, base_params, failed_to, key_pem, leaf_params, new_key,
                node_params, public_file, read_key_pair, secret_file,
            },
            names::NamedSigner,
        },
        file::{self, PEM_LEN_MAX, file_label, identity_error},
        key::Key,
        pem,
        spiffe::SpiffeName,
        subject_attributes::{EnrolmentOrigin, SubjectAttributes},
        validity::issuer_remedy,
        x509::{self, ParsedCertificate},
    },
    util::parse::is_mistyped_ip,
};

/// The tag under which members learn an issuer's address.
pub(crate) const TAG: &str = "phalanx-issuer";
/// Nodes renew after 15 to 20 days, so issuers may be down for ten days.
const DEFAULT_CERTIFICATE_TTL: Duration = DAY.saturating_mul(30);
/// Certificates count in seconds, and a renewal has a third of the lifetime for its retries.
const CERTIFICATE_TTL_MIN: Duration = Duration::from_secs(6);
/// The time after its expiry for which a certificate is still renewed.
const DEFAULT_GRACE_PERIOD: Duration = DAY.saturating_mul(30);
/// The period before an issuer's expiry in which a warning is given: 30 days to replace it, and 30
/// in which its nodes renew at the successor.
const EXPIRY_WARNING_PERIOD: Duration = DAY.saturating_mul(60);
/// A certificate is backdated by at most its lifetime divided by this number.
const BACKDATING_DIVISOR: u32 = 10;
/// The maximum length of a name in the DNS.
const HOST_NAME_LEN_MAX: usize = 253;

/// An intermediate authority, with which a running node enrols other nodes and renews their
/// certificates.
///
/// [`Authority::create_issuer`](crate::identity::Authority::create_issuer) makes one, and
/// [`Cluster::serve_issuer`](crate::Cluster::serve_issuer) runs it. Anyone with its key can
/// impersonate any node, until the issuer is revoked.
///
/// Needs the feature `authority`.
///
/// # Examples
/// ```
/// use std::time::Duration;
/// use phalanx::certs::{Authority, Issuer, Validity};
///
/// let dir = tempfile::tempdir()?;
/// Authority::generate("edge")?.create_issuer("fra", "issuer.example:7947", Validity::days(400))?.write_to(dir.path())?;
///
/// let issuer = Issuer::from_pem_files(dir.path().join("issuer.pem"), dir.path().join("issuer.key"))?;
/// let issuer = issuer.with_lifetime(Duration::from_hours(7 * 24))?.with_grace(Duration::ZERO);
/// assert_eq!(issuer.tag(), ("phalanx-issuer".into(), issuer.info().address.clone()));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone)]
pub struct Issuer {
    certificate: CertificateDer<'static>,
    signer: Arc<rcgen::Issuer<'static, KeyPair>>,
    parsed: ParsedCertificate,
    info: IssuerInfo,
    lifetime: Duration,
    pub(super) grace: Duration,
}

/// The public details of an issuer.
///
/// Needs the feature `authority`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct IssuerInfo {
    /// The issuer's name. An issuer that replaces it may have the same name.
    pub name: String,
    /// The cluster's name.
    pub cluster: String,
    /// The serial number in hexadecimal.
    pub serial: String,
    /// The `HOST:PORT` at which nodes reach it.
    pub address: String,
    /// The end of its validity, and of every certificate that it signs.
    pub not_after: SystemTime,
    /// The status, as [`Authority::issuers`](crate::identity::Authority::issuers) reports it. Only
    /// the authority knows the status, so other calls always report `Valid`.
    pub standing: Standing,
    /// Whether the root that signed it is the one that a rotation is about to drop.
    pub under_old_root: bool,
    /// The grants that it can give to nodes.
    pub grants: Grants,
}

impl IssuerInfo {
    /// Returns a warning that says what to do, if the issuer expires within 60 days of `now`.
    ///
    /// # Examples
    /// ```
    /// # use phalanx::certs::{Authority, Validity};
    /// let issuer = Authority::generate("edge")?.create_issuer("fra", "issuer.example:7947", Validity::days(20))?;
    /// assert!(issuer.info().warning(std::time::SystemTime::now()).is_some());
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    #[must_use]
    pub fn warning(&self, now: SystemTime) -> Option<String> {
        if now + EXPIRY_WARNING_PERIOD < self.not_after {
            return None;
        }

        let has_expired = now > self.not_after;
        let verb = if has_expired { "ended" } else { "ends" };
        let name = &self.name;
        let end = x509::format_time(self.not_after);
        let remedy = issuer_remedy(name);

        Some(format!(
            "the issuer {name} {verb} at {end}, and with it every certificate that it made: {remedy}"
        ))
    }

    /// Reads an issuer's certificate, without verifying it.
    pub(in crate::identity) fn parse(
        der: &CertificateDer<'_>,
    ) -> Result<(Self, ParsedCertificate), String> {
        const NO_ISSUER: &str = "it is not the certificate of an issuer";

        let parsed = x509::parse_certificate(der)?;
        if !parsed.is_ca {
            return Err(NO_ISSUER.into());
        }

        let uri = x509::only_uri(der).unwrap_or_default();
        let (cluster, name) = split_name(&uri).ok_or(NO_ISSUER)?;
        let address = parsed.attributes.get("address").ok_or(NO_ISSUER)?;

        let info = Self {
            name: name.into(),
            cluster: cluster.into(),
            serial: parsed.serial.clone(),
            address: address.into(),
            not_after: parsed.not_after,
            standing: Standing::Valid,
            under_old_root: false,
            grants: parsed.grants.clone(),
        };
        Ok((info, parsed))
    }
}

/// The cluster and the name in `spiffe://<cluster>/issuer/<name>`.
pub(super) fn split_name(uri: &str) -> Option<(&str, &str)> {
    let without_scheme = uri.strip_prefix("spiffe://")?;
    let (cluster, path) = without_scheme.split_once('/')?;
    let name = path.strip_prefix("issuer/")?;
    Some((cluster, name))
}

/// The reason why a string is not a `HOST:PORT` that could be dialled, if there is one.
pub(in crate::identity) fn address_problem(address: &str) -> Option<&'static str> {
    const NO_PORT: &str = "it has no port from 1 to 65535";

    let Some((host, port)) = address.rsplit_once(':') else {
        return Some(NO_PORT);
    };
    let is_valid_port = port.parse::<u16>().is_ok_and(|port| port != 0);
    if !is_valid_port {
        return Some(NO_PORT);
    }

    let Ok(socket_address) = address.parse::<SocketAddr>() else {
        let is_name = is_host_name(host) && !is_mistyped_ip(address);
        if is_name {
            return None;
        }
        return Some("its host is neither a name nor an IP address");
    };

    let ip = socket_address.ip();
    if ip.is_unspecified() || ip.is_multicast() {
        return Some("it names no single host");
    }
    None
}

fn is_host_name(host: &str) -> bool {
    let is_allowed = |c: u8| c.is_ascii_alphanumeric() || matches!(c, b'.' | b'-' | b'_');
    (1..=HOST_NAME_LEN_MAX).contains(&host.len()) && host.bytes().all(is_allowed)
}

impl Issuer {
    pub(in crate::identity) fn new(
        certificate: CertificateDer<'static>,
        key: KeyPair,
        label: &str,
    ) -> Result<Self, Error> {
        let remedy = "name the issuer.pem and issuer.key that phalanx issuer create wrote";
        let (info, parsed) = IssuerInfo::parse(&certificate)
            .map_err(|reason| identity_error(label, reason, remedy))?;
        if key.der_bytes() != parsed.key {
            let reason = "the key does not belong to it";
            return Err(identity_error(label, reason, remedy));
        }

        let signer = rcgen::Issuer::from_ca_cert_der(&certificate, key)
            .map_err(failed_to("use the issuer"))?;

        Ok(Self {
            certificate,
            signer: Arc::new(signer),
            parsed,
            info,
            lifetime: DEFAULT_CERTIFICATE_TTL,
            grace: DEFAULT_GRACE_PERIOD,
        })
    }

    /// Reads the files that [`write_to`](Self::write_to) wrote.
    ///
    /// # Errors
    /// - [`Error::File`] if a file cannot be read.
    /// - [`Error::Identity`] if a file is invalid, the files do not match, or others may read the
    ///   key.
    pub fn from_pem_files(cert: impl AsRef<Path>, key: impl AsRef<Path>) -> Result<Self, Error> {
        let cert = cert.as_ref();
        let label = file_label("issuer", cert);
        let pem = file::read(cert, "issuer", PEM_LEN_MAX)?;
        let mut certificates = pem::certificates(&pem, &label)?;
        let certificate = certificates.swap_remove(0); // the file's first certificate
        let key = read_key_pair(key.as_ref(), "issuer's key")?;

        Self::new(certificate, key, &label)
    }

    /// Writes `issuer.pem`, and `issuer.key`, which only the owner may read, into `dir`.
    ///
    /// # Errors
    /// Returns [`Error::File`] or [`Error::Identity`] if the directory cannot be written.
    pub fn write_to(&self, dir: impl AsRef<Path>) -> Result<(), Error> {
        let key = secret_file("issuer.key", key_pem(self.signer.key()));
        let cert = public_file("issuer.pem", pem::certificates_pem([&self.certificate]));
        file::write_all(dir.as_ref(), &[key, cert])?;
        Ok(())
    }

    /// Sets how long its certificates last. Default: 30 days. Nodes renew between half and two
    /// thirds of that, so issuers may be down for the last third. With a shorter time, peers that
    /// run older versions refuse a revoked node sooner.
    ///
    /// # Errors
    /// Returns [`Error::Identity`] if the lifetime is under six seconds.
    pub fn with_lifetime(self, lifetime: Duration) -> Result<Self, Error> {
        if lifetime < CERTIFICATE_TTL_MIN {
            let label = "the lifetime of certificates";
            let reason = "it is under six seconds";
            return Err(identity_error(label, reason, "use a time such as 30d"));
        }

        Ok(Self { lifetime, ..self })
    }

    /// Sets how long after its expiry a certificate is still renewed. Default: 30 days. This does
    /// not apply to nodes that enrolled with a group's token.
    #[must_use]
    pub fn with_grace(self, grace: Duration) -> Self {
        Self { grace, ..self }
    }

    /// Returns the issuer's name, address and validity.
    #[must_use]
    pub fn info(&self) -> &IssuerInfo {
        &self.info
    }

    /// Returns the tag for [`Config::tags`](crate::Config::tags) of the issuer's node. From it,
    /// nodes learn the addresses of issuers that were created after their tokens.
    #[must_use]
    pub fn tag(&self) -> (String, String) {
        (TAG.into(), self.info.address.clone())
    }

    pub(crate) fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    pub(in crate::identity) fn signer(&self) -> NamedSigner<'_> {
        NamedSigner {
            issuer: &self.signer,
            name: &self.parsed.subject,
            key_id: self.parsed.key_id.as_deref(),
        }
    }

    /// A new key for the issuer's port, because TLS does not accept an authority's certificate as a
    /// server's. Its chain ends in the root, of which a new host knows only the hash.
    pub(crate) fn server_key(
        &self,
        roots: &[CertificateDer<'static>],
    ) -> Result<Arc<CertifiedKey>, Error> {
        let IssuerInfo { name, cluster, .. } = &self.info;
        let Some(root) = roots.iter().find(|root| self.is_issued_by(root)) else {
            let reason = "no root in tls.ca has signed it";
            let remedy = "use the ca.pem that was written with it";
            return Err(identity_error(format!("issuer {name}"), reason, remedy));
        };

        let validity = Validity::between(self.parsed.not_before, self.parsed.not_after);
        let params = base_params(validity)?;
        let key = new_key()?;
        let uri = format!("spiffe://{cluster}/issuer/{name}");
        let purposes = [ExtendedKeyUsagePurpose::ServerAuth];
        let params = leaf_params(params, &uri, DistinguishedName::new(), &purposes)?;

        let mut chain = self.sign(&params, &key, &Grants::default())?;
        chain.push(root.clone());

        let secret = PrivateKeyDer::Pkcs8(key.serialize_der().into());
        let key = Key::from_bytes(secret, "the issuer's key")?;
        let signing_key = Arc::clone(key.signing_key());
        Ok(Arc::new(CertifiedKey::new(chain, signing_key)))
    }

    fn is_issued_by(&self, root: &CertificateDer<'_>) -> bool {
        x509::parse_certificate(root).is_ok_and(|root| has_issued(&root, &self.parsed))
    }

    /// Signs a node's certificate, and returns its chain.
    pub(super) fn certify(
        &self,
        key: &impl PublicKeyData,
        name: &SpiffeName,
        origin: EnrolmentOrigin<'_>,
        grants: &Grants,
        now: SystemTime,
    ) -> Result<Vec<CertificateDer<'static>>, Error> {
        // Nodes plan their renewal by the entire period, so only a small part of it may lie in the
        // past.
        let backdating = CLOCK_SKEW_MAX.min(self.lifetime / BACKDATING_DIVISOR);
        let not_before = now - backdating;
        let not_after = match now.checked_add(self.lifetime) {
            Some(end) => end.min(self.parsed.not_after),
            None => self.parsed.not_after,
        };

        let attributes = [
            ("node", origin.node.into()),
            ("token", origin.token.into()),
            ("since", origin.token_created_at.to_string()),
        ];
        let mut subject = DistinguishedName::new();
        SubjectAttributes::add_to(&mut subject, &attributes);

        let params = base_params(Validity::between(not_before, not_after))?;
        let params = node_params(params, name, subject)?;
        self.sign(&params, key, grants)
    }

    fn sign(
        &self,
        params: &CertificateParams,
        key: &impl PublicKeyData,
        grants: &Grants,
    ) -> Result<Vec<CertificateDer<'static>>, Error> {
        let leaf = self.signer().certify(params, key, grants)?;
        Ok(vec![leaf, self.certificate.clone()])
    }
}

impl fmt::Debug for Issuer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Issuer")
            .field("info", &self.info)
            .field("lifetime", &self.lifetime)
            .field("grace", &self.grace)
            .finish_non_exhaustive()
    }
}
