//! One root of an authority: its certificate, key and revocation list.

use std::{
    sync::{Mutex, MutexGuard},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName,
    DnType, DnValue, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, PublicKeyData,
    RevokedCertParams, SerialNumber,
};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_parser::{asn1_rs::Tag, x509::X509Name};

use super::{
    Validity,
    make::{
        AUTHORITY_LIFE, DAY, distinguished_name, moment, new_key, parameters, refused, seconds, uri,
    },
    names::NamedSigner,
};
use crate::{
    Error, Grants,
    identity::{
        crl::{self, RevocationList},
        crypto::provider,
        file::fault,
        spiffe::check_cluster_name,
        x509::{self, unix_time},
    },
    util::{clock, sync::lock},
};

pub(super) struct Root {
    pub(super) certificate: CertificateDer<'static>,
    pub(super) not_after: SystemTime,
    /// The subject in DER, which identifies the certificates that this root issued.
    subject: Vec<u8>,
    issuer: Issuer<'static, KeyPair>,
    /// Locked while a list is signed, which is brief.
    revocations: Mutex<Revocations>,
}

/// The newest revocation list of a root.
pub(super) struct Revocations {
    pub(super) list: CertificateRevocationListDer<'static>,
    pub(super) number: u64,
    /// Serial numbers, as DER has them, with the time of revocation in seconds since 1970. Entries
    /// stay after their certificates expire, because an expired key with a grant can backdate
    /// orders.
    pub(super) revoked: Vec<(Vec<u8>, i64)>,
}

impl Root {
    pub(super) fn generate(cluster: &str) -> Result<Self, Error> {
        let now = clock::wall_now();
        let mut params = parameters(Validity::between(now - DAY, now + AUTHORITY_LIFE))?;
        params.distinguished_name = distinguished_name()?;
        // An authority's own name is the trust domain (SPIFFE X.509-SVID §2); `load` finds the
        // cluster there.
        params.subject_alt_names = vec![uri(&format!("spiffe://{cluster}"))?];
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1)); // room for issuers
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        let key = new_key()?;
        let certificate = params
            .self_signed(&key)
            .map_err(refused("make the authority's certificate"))?;
        Self::assemble(certificate.der().clone(), key, |issuer| {
            Revocations::sign(issuer, 0, Vec::new())
        })
    }

    /// Rebuilds a stored root; `list` is its newest revocation list.
    pub(super) fn restore(
        certificate: CertificateDer<'static>,
        key: KeyPair,
        list: CertificateRevocationListDer<'static>,
        list_label: &str,
    ) -> Result<Self, Error> {
        Self::assemble(certificate, key, |_| Revocations::read(list, list_label))
    }

    fn assemble(
        certificate: CertificateDer<'static>,
        key: KeyPair,
        make_revocations: impl FnOnce(&NamedSigner<'_>) -> Result<Revocations, Error>,
    ) -> Result<Self, Error> {
        let parsed = x509::facts(&certificate).map_err(|reason| {
            fault(
                "the authority's certificate",
                reason,
                "make a new authority",
            )
        })?;
        let issuer =
            Issuer::from_ca_cert_der(&certificate, key).map_err(refused("use the authority"))?;
        let revocations = Mutex::new(make_revocations(&NamedSigner {
            issuer: &issuer,
            name: &parsed.subject,
        })?);
        Ok(Self {
            certificate,
            not_after: parsed.not_after,
            subject: parsed.subject,
            issuer,
            revocations,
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
        }
    }

    /// Signs the root's certificate again, with the same key, name and validity, and with room for
    /// issuers below it.
    pub(super) fn with_room_for_issuers(
        &self,
        cluster: &str,
    ) -> Result<CertificateDer<'static>, Error> {
        let foreign = |reason: String| {
            let remedy = "sign it again with pathlen:1 by the program that made it, or move to a new root: phalanx ca rotate begin";
            fault("the authority's certificate", reason, remedy)
        };
        let old = x509::parse(&self.certificate).map_err(foreign)?;
        let parsed = x509::facts(&self.certificate).map_err(foreign)?;
        // Key identifiers, key usage, alternative names and basic constraints.
        let is_kept = |oid: &str| {
            matches!(
                oid,
                "2.5.29.14" | "2.5.29.35" | "2.5.29.15" | "2.5.29.17" | "2.5.29.19"
            )
        };
        if let Some(lost) = old
            .extensions()
            .iter()
            .map(|it| it.oid.to_id_string())
            .find(|oid| !is_kept(oid))
        {
            return Err(foreign(format!(
                "it has the extension {lost}, which would be lost"
            )));
        }
        let mut params = parameters(Validity::between(parsed.not_before, parsed.not_after))?;
        params.distinguished_name = copy_of(old.subject()).unwrap_or_default();
        params.subject_alt_names = vec![uri(&format!("spiffe://{cluster}"))?];
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.key_identifier_method = parsed
            .key_id
            .map_or(KeyIdMethod::Sha256, KeyIdMethod::PreSpecified);
        let new = params
            .self_signed(self.issuer.key())
            .map_err(refused("sign its certificate again"))?
            .der()
            .clone();
        if parsed.issuer != parsed.subject
            || x509::facts(&new).map_err(foreign)?.subject != self.subject
        {
            return Err(foreign("its name cannot be copied exactly".into()));
        }
        Ok(new)
    }

    /// Whether this root has the name `issuer`. Names are unique among an authority's own roots.
    pub(super) fn is_named(&self, issuer: &[u8]) -> bool {
        self.subject == issuer
    }

    /// Whether this root signed `leaf` for use in a cluster, by its signature. The time does not
    /// matter.
    pub(super) fn check_issued(&self, leaf: &CertificateDer<'_>) -> Result<(), webpki::Error> {
        let end = webpki::EndEntityCert::try_from(leaf)?;
        let anchor = webpki::anchor_from_trusted_cert(&self.certificate)?;
        let inside = x509::facts(leaf).map_or(UNIX_EPOCH, |parsed| parsed.not_after);
        let verify = |usage| {
            let algorithms = provider().signature_verification_algorithms.all;
            let anchors = std::slice::from_ref(&anchor);
            end.verify_for_usage(
                algorithms,
                anchors,
                &[],
                unix_time(inside),
                usage,
                None,
                None,
            )
            .map(|_| ())
        };
        verify(webpki::KeyUsage::server_auth()).or_else(|_| verify(webpki::KeyUsage::client_auth()))
    }

    pub(super) fn key_pem(&self) -> Vec<u8> {
        self.issuer.key().serialize_pem().into_bytes()
    }

    pub(super) fn revocations(&self) -> MutexGuard<'_, Revocations> {
        lock(&self.revocations)
    }

    pub(super) fn is_revoked(&self, serial: &[u8]) -> bool {
        self.revoked_at(serial).is_some()
    }

    /// Adds serial numbers to the list, and signs it again if any was new.
    pub(super) fn revoke(&self, serials: &[Vec<u8>]) -> Result<(), Error> {
        let mut revocations = self.revocations();
        let mut revoked = revocations.revoked.clone();
        let now = seconds(clock::wall_now());
        for serial in serials {
            if revoked.iter().all(|(other, _)| other != serial) {
                revoked.push((serial.clone(), now));
            }
        }
        if revoked.len() > revocations.revoked.len() {
            *revocations = Revocations::sign(&self.signer(), revocations.number, revoked)?;
        }
        Ok(())
    }

    /// The time of an entry, in seconds since 1970.
    pub(super) fn revoked_at(&self, serial: &[u8]) -> Option<i64> {
        self.revocations()
            .revoked
            .iter()
            .find(|(revoked, _)| revoked == serial)
            .map(|(_, revoked_at)| *revoked_at)
    }

    /// Adds an entry whose time matters, or gives it a later one.
    pub(super) fn revoke_as_of(&self, serial: &[u8], revoked_at: i64) -> Result<(), Error> {
        let mut revocations = self.revocations();
        let old = revocations
            .revoked
            .iter()
            .find(|(other, _)| other == serial);
        let revoked_at = old.map_or(revoked_at, |(_, old_at)| revoked_at.max(*old_at));
        let others = revocations
            .revoked
            .iter()
            .filter(|(other, _)| other != serial);
        let revoked = others
            .cloned()
            .chain([(serial.to_vec(), revoked_at)])
            .collect();
        *revocations = Revocations::sign(&self.signer(), revocations.number, revoked)?;
        Ok(())
    }

    /// Signs the same list again with a greater number.
    pub(super) fn refresh(&self) -> Result<(), Error> {
        let mut revocations = self.revocations();
        *revocations = Revocations::sign(
            &self.signer(),
            revocations.number,
            revocations.revoked.clone(),
        )?;
        Ok(())
    }
}

impl Revocations {
    /// Signs a list that is newer than `previous`.
    pub(super) fn sign(
        signer: &NamedSigner<'_>,
        previous: u64,
        revoked: Vec<(Vec<u8>, i64)>,
    ) -> Result<Self, Error> {
        let number = previous
            .saturating_add(1)
            .max(seconds(clock::wall_now()).unsigned_abs());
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
            revoked_certs.push(RevokedCertParams {
                serial_number: SerialNumber::from_slice(serial),
                revocation_time: moment(
                    UNIX_EPOCH + Duration::from_secs(revoked_at.unsigned_abs()),
                )?,
                reason_code: None,
                invalidity_date: None,
            });
        }
        let list = CertificateRevocationListParams {
            this_update: moment(now)?,
            // Not enforced by this library; others want one.
            next_update: moment(now + AUTHORITY_LIFE)?,
            crl_number: SerialNumber::from_slice(&number.to_be_bytes()),
            issuing_distribution_point: None,
            revoked_certs,
            key_identifier_method: KeyIdMethod::Sha256,
        }
        .signed_by(signer.issuer)
        .map_err(refused("sign the revocation list"))?;
        Ok(Self {
            list: signer.name_list(list.der())?,
            number,
            revoked,
        })
    }

    fn read(list: CertificateRevocationListDer<'static>, label: &str) -> Result<Self, Error> {
        let parsed =
            x509::list_facts(&list).map_err(|reason| fault(label, reason, "restore it"))?;
        let number = parsed.count().ok_or_else(|| {
            fault(
                label,
                "its number has more than 64 bits",
                "restore the authority's own list",
            )
        })?;
        Ok(Self {
            list,
            number,
            revoked: parsed.revoked,
        })
    }

    /// Whether another list of the same root has a greater number, or entries that this one lacks.
    pub(super) fn is_behind(&self, other: &x509::ListFacts) -> bool {
        let knows = |serial: &Vec<u8>| self.revoked.iter().any(|(mine, _)| mine == serial);
        other.count().is_none_or(|number| number > self.number)
            || other.revoked.iter().any(|(serial, _)| !knows(serial))
    }
}

/// A name in rcgen's form, if that has its kinds of strings.
fn copy_of(name: &X509Name<'_>) -> Option<DistinguishedName> {
    let mut copy = DistinguishedName::new();
    for attribute in name.iter_attributes() {
        let oid = attribute.attr_type().iter()?.collect::<Vec<_>>();
        let text = attribute.as_str().ok()?;
        let value = match attribute.attr_value().tag() {
            Tag::PrintableString => DnValue::PrintableString(text.try_into().ok()?),
            Tag::Ia5String => DnValue::Ia5String(text.try_into().ok()?),
            _ => text.into(),
        };
        copy.push(DnType::from_oid(&oid), value);
    }
    Some(copy)
}

/// Each root's newest list, if any. Ignores lists of other roots, which an interrupted rotation
/// leaves behind.
pub(super) fn lists_of(
    roots: &[CertificateDer<'static>],
    lists: &[CertificateRevocationListDer<'static>],
    label: &str,
) -> Result<Vec<Option<CertificateRevocationListDer<'static>>>, Error> {
    let mut newest_lists = Vec::with_capacity(roots.len());
    for root in roots {
        let signer = x509::facts(root).map_err(|reason| fault("CA file", reason, "restore it"))?;
        let signers = std::slice::from_ref(&signer);
        let readable = lists
            .iter()
            .filter_map(|der| RevocationList::read(der, signers, label).ok());
        let own = readable.filter(|list| list.is_by(&signer)).collect();
        let newest = crl::merge(&[], own, signers, label)?.into_iter().next();
        newest_lists
            .push(newest.map(|list| CertificateRevocationListDer::from(list.der().to_vec())));
    }
    Ok(newest_lists)
}

/// The one cluster that all certificates of a CA file name.
pub(super) fn cluster_of(roots: &[CertificateDer<'_>], label: &str) -> Result<String, Error> {
    let remedy = "an authority's certificate has one URI name: spiffe://<cluster>";
    let mut cluster: Option<String> = None;
    for root in roots {
        let (uris, _) = x509::uris(root).map_err(|reason| fault(label, reason, remedy))?;
        let named = match uris.as_slice() {
            [uri] => uri
                .strip_prefix("spiffe://")
                .filter(|name| check_cluster_name(name).is_ok()),
            _ => None,
        };
        let named = named.ok_or_else(|| fault(label, "it does not name its cluster", remedy))?;
        if cluster.as_ref().is_some_and(|cluster| cluster != named) {
            let remedy = "leave the certificates of one authority";
            return Err(fault(
                label,
                "its certificates name different clusters",
                remedy,
            ));
        }
        cluster = Some(named.to_owned());
    }
    cluster.ok_or_else(|| fault(label, "it does not name its cluster", remedy))
}
