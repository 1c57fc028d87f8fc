//! Renews an enrolled node's identity. The node keeps its key and its roots, so only the
//! certificate's file changes. A node with `tls.crl-required` also saves the revocation list of an
//! issuer that is new to it.

use std::{
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use phalanx_proto::{Error, internals::ErrorInternals};
use rustls::{pki_types::CertificateDer, sign::CertifiedKey};

use super::{
    host_files::to_certificates,
    issuer::IssuerInfo,
    issuer_check::{ExpectedRoots, IssuerClient, crls_signed_by},
};
use crate::{
    identity::{
        Identity, Labels, NodeCertificate,
        file::{self, file_label, identity_error},
        pem, x509,
    },
    util::files,
};

/// The position of the issuer's certificate in a chain: it follows the node's own.
const ISSUER_INDEX: usize = 1;
/// A renewal is due no earlier than after the lifetime divided by this number.
const EARLIEST_RENEWAL_DIVISOR: u32 = 2;
/// Jitter delays a renewal by up to the lifetime divided by this number.
const RENEWAL_JITTER_DIVISOR: u32 = 6;

/// The expiry of the issuer that has signed a chain, without verifying it.
pub(crate) fn issuer_expiry(chain: &[Bytes]) -> Option<SystemTime> {
    let issuer_der = chain.get(ISSUER_INDEX)?;
    let issuer = CertificateDer::from(&issuer_der[..]);
    let parsed = x509::parse_certificate(&issuer).ok()?;
    Some(parsed.not_after)
}

impl Identity {
    /// The revocation lists of known authorities, in DER.
    pub(crate) fn crl_ders(&self) -> Vec<Bytes> {
        self.lists().into_iter().map(|crl| crl.der).collect()
    }

    /// The revocation lists among `crls` that the certificate's issuer has signed.
    fn issuer_crls_among(&self, crls: &[Bytes]) -> Vec<Bytes> {
        self.chain()
            .get(ISSUER_INDEX)
            .map_or_default(|issuer| crls_signed_by(issuer, crls))
    }

    /// Adds the revocation list of the certificate's issuer from `received_crls`, unless the
    /// identity has one.
    pub(crate) fn with_issuer_crl(self, received_crls: &[Bytes]) -> Result<Self, Error> {
        let has_issuer_crl = !self.issuer_crls_among(&self.crl_ders()).is_empty();
        if has_issuer_crl {
            return Ok(self);
        }

        let crls: Vec<_> = self
            .issuer_crls_among(received_crls)
            .iter()
            .map(|der| der.to_vec().into())
            .collect();
        self.with_lists(&crls, "the issuer's revocation list")
    }

    /// Adds the revocation list of the certificate's issuer to a file, unless that has one.
    pub(crate) fn write_issuer_crl(&self, crl: &Path) -> Result<(), Error> {
        const LABEL: &str = "revocation list";

        let text =
            files::read(crl).map_err(|source| Error::file("read", crl, source, "check tls.crl"))?;
        let saved_ders = pem::revocation_lists(&text, &file_label(LABEL, crl))?;
        let saved: Vec<_> = saved_ders
            .iter()
            .map(|der| Bytes::copy_from_slice(der))
            .collect();

        let has_issuer_crl = !self.issuer_crls_among(&saved).is_empty();
        if has_issuer_crl {
            return Ok(());
        }

        let added = self.issuer_crls_among(&self.crl_ders());
        let crls = saved.iter().chain(&added).map(|der| &der[..]);
        let is_secret = false;
        file::write(crl, LABEL, pem::crls_pem(crls), is_secret)
    }

    /// The time to renew: between half and two thirds of the certificate's validity, as the random
    /// `jitter` picks. A certificate that ends with its issuer is counted from `received_at`, or it
    /// would be renewed continuously.
    pub(crate) fn renewal_time(&self, received_at: Option<SystemTime>, jitter: u16) -> SystemTime {
        let not_before = self.certificate.not_before;
        let start = not_before.max(received_at.unwrap_or(not_before));
        let lifetime = self
            .certificate
            .not_after
            .duration_since(start)
            .unwrap_or_default();

        let earliest = start + lifetime / EARLIEST_RENEWAL_DIVISOR;
        let delay_max = lifetime / RENEWAL_JITTER_DIVISOR;
        let delay = delay_max / u32::from(u16::MAX) * u32::from(jitter);
        earliest + delay
    }

    pub(crate) fn lifetime(&self) -> Duration {
        self.certificate
            .not_after
            .duration_since(self.certificate.not_before)
            .unwrap_or_default()
    }

    /// The issuer that signed the certificate.
    pub(crate) fn issuer(&self) -> Option<IssuerInfo> {
        let issuer_der = self.chain().get(ISSUER_INDEX)?;
        let (info, _) = IssuerInfo::parse(issuer_der).ok()?;
        Some(info)
    }

    pub(crate) fn issuer_client(&self) -> IssuerClient {
        let certified = CertifiedKey::new(self.chain().to_vec(), Arc::clone(self.signing_key()));
        IssuerClient {
            certified_key: Arc::new(certified),
            cluster: self.cluster_name().into(),
            roots: ExpectedRoots::FromIdentity(self.clone()),
        }
    }

    /// This identity with an issuer's new chain, which must certify the same key, name, origin and
    /// grants.
    pub(crate) fn with_chain(&self, chain: &[Bytes]) -> Result<Self, Error> {
        let labels = Labels {
            cert: "the issuer's answer".into(),
            ..Labels::for_strings()
        };
        let invalid =
            |reason| identity_error(&labels.cert, reason, "check the issuer's log and version");

        let chain = to_certificates(chain);
        let old = parse_leaf(self.chain()).ok_or_else(|| invalid("it has no certificate"))?;
        let new = parse_leaf(&chain).ok_or_else(|| invalid("it has no certificate"))?;

        let key = self.certificate.key.clone();
        let certificate = NodeCertificate::new(chain, key, &self.roots, None, &labels)?;
        let is_same_node = certificate.name == self.certificate.name
            && new.attributes.enrolment_origin() == old.attributes.enrolment_origin();
        if !is_same_node {
            return Err(invalid("it certifies another node"));
        }

        let renewed = Self {
            certificate: Arc::new(certificate),
            ..self.clone()
        };
        if renewed.grants() != self.grants() {
            return Err(invalid("it changes the node's grants"));
        }

        Ok(renewed)
    }

    /// Replaces the certificate's file, unless it is one of the `other_paths` too.
    pub(crate) fn write_chain(
        &self,
        cert: &Path,
        other_paths: [Option<&Path>; 3],
    ) -> Result<(), Error> {
        if other_paths.contains(&Some(cert)) {
            let reason = "it also holds the key, the roots or the lists";
            let remedy = "give the certificate a file of its own";
            let label = file_label("certificate", cert);
            return Err(identity_error(label, reason, remedy));
        }

        let chain_pem = pem::certificates_pem(self.chain());
        let is_secret = false;
        file::write(cert, "certificate", chain_pem, is_secret)
    }
}

fn parse_leaf(chain: &[CertificateDer<'_>]) -> Option<x509::ParsedCertificate> {
    let leaf = chain.first()?;
    x509::parse_certificate(leaf).ok()
}
