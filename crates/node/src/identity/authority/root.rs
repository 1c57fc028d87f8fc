//! One root of an authority: its certificate, key and revocation list.

use std::{
    sync::{Mutex, MutexGuard},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use phalanx_proto::{Error, types::grants::Grants};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName,
    DnType, DnValue, IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData, RevokedCertParams,
    SerialNumber,
};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_parser::{asn1_rs::Tag, x509::X509Name};

use super::{
    Validity,
    builders::{
        AUTHORITY_TTL, DAY, base_params, failed_to, key_pem, new_key, to_date_time,
        unique_root_name, unix_seconds, uri,
    },
    names::NamedSigner,
};
use crate::{
    identity::{
        crl::{self, RevocationList},
        crypto::provider,
        file::identity_error,
        spiffe::check_cluster_name,
        x509::{self, unix_time},
    },
    util::{clock, sync::lock},
};

/// The number of CA certificates that may follow a root in a chain: one issuer.
const ROOT_PATH_LEN: u8 = 1;

/// The object identifiers of the extensions that are written again when a root is signed again.
const REPRODUCED_EXTENSIONS: [&str; 5] = [
    "2.5.29.14", // subject key identifier
    "2.5.29.35", // authority key identifier
    "2.5.29.15", // key usage
    "2.5.29.17", // subject alternative name
    "2.5.29.19", // basic constraints
];

pub(super) struct Root {
    pub(super) certificate: CertificateDer<'static>,
    pub(super) not_after: SystemTime,
    /// The subject in DER, which identifies the certificates that this root issued.
    subject: Vec<u8>,
    key_id: Option<Vec<u8>>,
    issuer: Issuer<'static, KeyPair>,
    /// Stays locked while a revocation list is signed, which takes little time.
    revocations: Mutex<Revocations>,
}

/// The newest revocation list of a root.
pub(super) struct Revocations {
    pub(super) der: CertificateRevocationListDer<'static>,
    pub(super) number: u64,
    /// Serial numbers, as DER has them, with the time of revocation in seconds since 1970. Entries
    /// stay after their certificates expire, because an expired key with a grant can backdate
    /// orders.
    pub(super) revoked: Vec<(Vec<u8>, i64)>,
}

impl Root {
    pub(super) fn generate(cluster: &str) -> Result<Self, Error> {
        let now = clock::wall_now();
        let validity = Validity::between(now - DAY, now + AUTHORITY_TTL);
        let mut params = base_params(validity)?;
        params.distinguished_name = unique_root_name()?;
        // An authority's own name is the trust domain (SPIFFE X.509-SVID §2); `load` finds the
        // cluster there.
        let trust_domain_uri = uri(&format!("spiffe://{cluster}"))?;
        params.subject_alt_names = vec![trust_domain_uri];
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(ROOT_PATH_LEN));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];

        let key = new_key()?;
        let certificate = params
            .self_signed(&key)
            .map_err(failed_to("make the authority's certificate"))?;

        Self::assemble(certificate.der().clone(), key, |signer| {
            let previous_crl_number = 0;
            Revocations::sign(signer, previous_crl_number, Vec::new())
        })
    }

    /// Rebuilds a stored root; `crl` is its newest revocation list.
    pub(super) fn restore(
        certificate: CertificateDer<'static>,
        key: KeyPair,
        crl: CertificateRevocationListDer<'static>,
        crl_label: &str,
    ) -> Result<Self, Error> {
        Self::assemble(certificate, key, |_| Revocations::parse(crl, crl_label))
    }

    fn assemble(
        certificate: CertificateDer<'static>,
        key: KeyPair,
        make_revocations: impl FnOnce(&NamedSigner<'_>) -> Result<Revocations, Error>,
    ) -> Result<Self, Error> {
        let label = "the authority's certificate";
        let parsed = x509::parse_certificate(&certificate)
            .map_err(|reason| identity_error(label, reason, "make a new authority"))?;
        let issuer =
            Issuer::from_ca_cert_der(&certificate, key).map_err(failed_to("use the authority"))?;

        let signer = NamedSigner {
            issuer: &issuer,
            name: &parsed.subject,
            key_id: parsed.key_id.as_deref(),
        };
        let revocations = make_revocations(&signer)?;

        Ok(Self {
            certificate,
            not_after: parsed.not_after,
            subject: parsed.subject,
            key_id: parsed.key_id,
            issuer,
            revocations: Mutex::new(revocations),
        })
    }

    pub(super) fn certify(
        &self,
        params: &CertificateParams,
        key: &impl PublicKeyData,
        grants: &Grants,
    ) -> Result<CertificateDer<'static>, Error> {
        self.signer().certify(params, key, grants)
    }

    fn signer(&self) -> NamedSigner<'_> {
        NamedSigner {
            issuer: &self.issuer,
            name: &self.subject,
            key_id: self.key_id.as_deref(),
        }
    }

    /// Signs the root's certificate again, with the same key, name and validity, and with a path
    /// length that allows issuers below it.
    pub(super) fn sign_again_allowing_issuers(
        &self,
        cluster: &str,
    ) -> Result<CertificateDer<'static>, Error> {
        let old = x509::decode(&self.certificate).map_err(foreign_root_error)?;
        let parsed = x509::parse_certificate(&self.certificate).map_err(foreign_root_error)?;

        let lost_extension = old
            .extensions()
            .iter()
            .map(|extension| extension.oid.to_id_string())
            .find(|oid| !REPRODUCED_EXTENSIONS.contains(&oid.as_str()));
        if let Some(oid) = lost_extension {
            let reason = format!("it has the extension {oid}, which would be lost");
            return Err(foreign_root_error(reason));
        }

        let mut params = base_params(Validity::between(parsed.not_before, parsed.not_after))?;
        // A name that cannot be converted stays empty, and fails the comparison below.
        params.distinguished_name = to_rcgen_name(old.subject()).unwrap_or_default();
        let trust_domain_uri = uri(&format!("spiffe://{cluster}"))?;
        params.subject_alt_names = vec![trust_domain_uri];
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(ROOT_PATH_LEN));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.key_identifier_method = self.signer().key_id_method();

        let signed = params
            .self_signed(self.issuer.key())
            .map_err(failed_to("sign its certificate again"))?;
        let certificate = signed.der().clone();

        let is_self_issued = parsed.issuer == parsed.subject;
        if is_self_issued {
            let reparsed = x509::parse_certificate(&certificate).map_err(foreign_root_error)?;
            if reparsed.subject == self.subject {
                return Ok(certificate);
            }
        }

        let reason = "its name cannot be copied exactly";
        Err(foreign_root_error(reason.into()))
    }

    /// Whether this root has the name `issuer`. Names are unique among an authority's own roots.
    pub(super) fn is_named(&self, issuer: &[u8]) -> bool {
        self.subject == issuer
    }

    /// Checks by its signature that this root issued `leaf` for use in a cluster. The current time
    /// does not matter.
    pub(super) fn check_issued(&self, leaf: &CertificateDer<'_>) -> Result<(), webpki::Error> {
        let end_entity = webpki::EndEntityCert::try_from(leaf)?;
        let anchors = [webpki::anchor_from_trusted_cert(&self.certificate)?];
        let algorithms = provider().signature_verification_algorithms.all;

        // Verified as of the leaf's own expiry, so that an expired one passes.
        let not_after = x509::parse_certificate(leaf).map_or(UNIX_EPOCH, |parsed| parsed.not_after);
        let time = unix_time(not_after);

        let no_intermediates = [];
        let no_revocation_check = None;
        let no_path_check = None;
        let verify = |usage| {
            end_entity.verify_for_usage(
                algorithms,
                &anchors,
                &no_intermediates,
                time,
                usage,
                no_revocation_check,
                no_path_check,
            )
        };

        // One of the two usages is enough.
        if verify(webpki::KeyUsage::server_auth()).is_err() {
            verify(webpki::KeyUsage::client_auth())?;
        }
        Ok(())
    }

    pub(super) fn key_pem(&self) -> Vec<u8> {
        key_pem(self.issuer.key())
    }

    pub(super) fn revocations(&self) -> MutexGuard<'_, Revocations> {
        lock(&self.revocations)
    }

    pub(super) fn is_revoked(&self, serial: &[u8]) -> bool {
        self.revoked_at(serial).is_some()
    }

    /// Adds serial numbers to the revocation list, and signs it again if any was new.
    pub(super) fn revoke(&self, serials: &[Vec<u8>]) -> Result<(), Error> {
        let mut revocations = self.revocations();
        let mut revoked = revocations.revoked.clone();
        let now = unix_seconds(clock::wall_now());

        for serial in serials {
            let is_new = revoked.iter().all(|(other, _)| other != serial);
            if is_new {
                revoked.push((serial.clone(), now));
            }
        }

        if revoked.len() > revocations.revoked.len() {
            *revocations = Revocations::sign(&self.signer(), revocations.number, revoked)?;
        }
        Ok(())
    }

    /// The time at which a serial number was revoked, in seconds since 1970.
    pub(super) fn revoked_at(&self, serial: &[u8]) -> Option<i64> {
        self.revocations().revoked_at(serial)
    }

    /// Adds an entry with the given time of revocation. An existing entry gets the later of the two
    /// times.
    pub(super) fn revoke_as_of(&self, serial: &[u8], revoked_at: i64) -> Result<(), Error> {
        let mut revocations = self.revocations();

        let revoked_at = match revocations.revoked_at(serial) {
            Some(previous) => revoked_at.max(previous),
            None => revoked_at,
        };

        let mut revoked = revocations.revoked.clone();
        revoked.retain(|(other, _)| other != serial);
        revoked.push((serial.to_vec(), revoked_at));

        *revocations = Revocations::sign(&self.signer(), revocations.number, revoked)?;
        Ok(())
    }

    /// Signs the same revocation list again with a greater number.
    pub(super) fn refresh(&self) -> Result<(), Error> {
        let mut revocations = self.revocations();
        let revoked = revocations.revoked.clone();
        *revocations = Revocations::sign(&self.signer(), revocations.number, revoked)?;
        Ok(())
    }
}

impl Revocations {
    /// Signs a revocation list whose number is greater than `previous_number`, and at least the
    /// current Unix time.
    pub(super) fn sign(
        signer: &NamedSigner<'_>,
        previous_number: u64,
        revoked: Vec<(Vec<u8>, i64)>,
    ) -> Result<Self, Error> {
        let now = unix_seconds(clock::wall_now()).unsigned_abs();
        let number = previous_number.saturating_add(1).max(now);
        Self::sign_numbered(signer, number, revoked)
    }

    pub(super) fn sign_numbered(
        signer: &NamedSigner<'_>,
        number: u64,
        revoked: Vec<(Vec<u8>, i64)>,
    ) -> Result<Self, Error> {
        let now = clock::wall_now();

        let mut revoked_certs = Vec::with_capacity(revoked.len());
        for (serial, revoked_at) in &revoked {
            let time = UNIX_EPOCH + Duration::from_secs(revoked_at.unsigned_abs());
            revoked_certs.push(RevokedCertParams {
                serial_number: SerialNumber::from_slice(serial),
                revocation_time: to_date_time(time)?,
                reason_code: None,
                invalidity_date: None,
            });
        }

        let params = CertificateRevocationListParams {
            this_update: to_date_time(now)?,
            // This library does not enforce this time, but others require one.
            next_update: to_date_time(now + AUTHORITY_TTL)?,
            crl_number: SerialNumber::from_slice(&number.to_be_bytes()),
            issuing_distribution_point: None,
            revoked_certs,
            key_identifier_method: signer.key_id_method(),
        };
        let crl = params
            .signed_by(signer.issuer)
            .map_err(failed_to("sign the revocation list"))?;

        Ok(Self {
            der: signer.with_exact_issuer(crl.der())?,
            number,
            revoked,
        })
    }

    fn parse(crl: CertificateRevocationListDer<'static>, label: &str) -> Result<Self, Error> {
        let parsed =
            x509::parse_crl(&crl).map_err(|reason| identity_error(label, reason, "restore it"))?;
        let Some(number) = parsed.number_u64() else {
            let reason = "its number has more than 64 bits";
            let remedy = "restore the authority's own list";
            return Err(identity_error(label, reason, remedy));
        };

        Ok(Self {
            der: crl,
            number,
            revoked: parsed.revoked,
        })
    }

    fn revoked_at(&self, serial: &[u8]) -> Option<i64> {
        self.revoked
            .iter()
            .find(|(other, _)| other == serial)
            .map(|(_, revoked_at)| *revoked_at)
    }

    /// Whether another revocation list of the same root has a greater number, or entries that are
    /// missing from this one.
    pub(super) fn is_behind(&self, other: &x509::ParsedCrl) -> bool {
        // A number that does not fit into 64 bits is greater than this one.
        let has_greater_number = other.number_u64().is_none_or(|number| number > self.number);
        if has_greater_number {
            return true;
        }

        other
            .revoked
            .iter()
            .any(|(serial, _)| self.revoked_at(serial).is_none())
    }
}

/// The error for a root that another program made, and that cannot be signed again here.
fn foreign_root_error(reason: String) -> Error {
    let remedy = "sign it again with pathlen:1 by the program that made it, or move to a new root: phalanx ca rotate begin";
    identity_error("the authority's certificate", reason, remedy)
}

/// Converts a name to rcgen's form, if that supports the name's string types.
fn to_rcgen_name(name: &X509Name<'_>) -> Option<DistinguishedName> {
    let mut copy = DistinguishedName::new();
    for attribute in name.iter_attributes() {
        let oid_arcs = attribute.attr_type().iter()?;
        let oid: Vec<_> = oid_arcs.collect();
        let text = attribute.as_str().ok()?;
        let value = match attribute.attr_value().tag() {
            Tag::PrintableString => {
                let printable = text.try_into().ok()?;
                DnValue::PrintableString(printable)
            }
            Tag::Ia5String => {
                let ascii = text.try_into().ok()?;
                DnValue::Ia5String(ascii)
            }
            _ => text.into(),
        };
        copy.push(DnType::from_oid(&oid), value);
    }
    Some(copy)
}

/// Each root's newest revocation list, if any. Ignores lists of other roots, which an interrupted
/// rotation leaves behind.
pub(super) fn newest_crls(
    roots: &[CertificateDer<'static>],
    crls: &[CertificateRevocationListDer<'static>],
    label: &str,
) -> Result<Vec<Option<CertificateRevocationListDer<'static>>>, Error> {
    let mut newest_crls = Vec::with_capacity(roots.len());
    for root in roots {
        let signer = x509::parse_certificate(root)
            .map_err(|reason| identity_error("CA file", reason, "restore it"))?;
        let signers = std::slice::from_ref(&signer);

        let own_crls = crls
            .iter()
            .filter_map(|der| RevocationList::parse(der, signers, label).ok())
            .filter(|crl| crl.is_issued_by(&signer))
            .collect();
        let no_earlier_crls = [];
        let merged = crl::merge(&no_earlier_crls, own_crls, signers, label)?;

        let newest = merged.first().map(|crl| crl.der().to_vec());
        newest_crls.push(newest.map(CertificateRevocationListDer::from));
    }
    Ok(newest_crls)
}

/// The one cluster that all certificates of a CA file name.
pub(super) fn cluster_named_by(roots: &[CertificateDer<'_>], label: &str) -> Result<String, Error> {
    let remedy = "an authority's certificate has one URI name: spiffe://<cluster>";

    let mut cluster: Option<String> = None;
    for root in roots {
        let (uris, _) = x509::uris(root).map_err(|reason| identity_error(label, reason, remedy))?;
        let Some(name) = trust_domain(&uris) else {
            let reason = "it does not name its cluster";
            return Err(identity_error(label, reason, remedy));
        };

        if cluster.as_ref().is_some_and(|cluster| cluster != name) {
            let reason = "its certificates name different clusters";
            let remedy = "leave the certificates of one authority";
            return Err(identity_error(label, reason, remedy));
        }
        cluster = Some(name.to_owned());
    }

    cluster.ok_or_else(|| identity_error(label, "it does not name its cluster", remedy))
}

/// The cluster in a root's only URI, `spiffe://<cluster>`.
fn trust_domain(uris: &[String]) -> Option<&str> {
    let [uri] = uris else {
        return None;
    };

    uri.strip_prefix("spiffe://")
        .filter(|name| check_cluster_name(name).is_ok())
}
