//! Signs certificates and revocation lists whose names have grants. Each grant is an organisational
//! unit (OU). rcgen keeps one value for each type of attribute, so it can neither write several
//! units nor copy them from an issuer. Its output is therefore edited, and signed again.

use phalanx_proto::{Error, internals::GrantsInternals, types::grants::Grants};
use rcgen::{CertificateParams, Issuer, KeyIdMethod, KeyPair, PublicKeyData, SigningKey as _};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_parser::{asn1_rs::Any, prelude::FromDer as _};

use super::builders::failed_to;
use crate::identity::{file::identity_error, subject_grants::PREFIX, x509};

/// An enrolled node's chain has its grants up to three times, in 90 bytes each, and must stay under
/// 16 KiB.
const GRANTS_MAX: usize = 32;

// DER tags.
const BIT_STRING: u8 = 0x03;
const UTF8_STRING: u8 = 0x0c;
pub(super) const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
/// The identifier 2.5.4.11 in DER.
const ORGANISATIONAL_UNIT: [u8; 5] = [0x06, 3, 0x55, 4, 11];

/// An authority's key, with its exact name in DER and the key identifier of its certificate.
pub(in crate::identity) struct NamedSigner<'a> {
    pub(in crate::identity) issuer: &'a Issuer<'static, KeyPair>,
    pub(in crate::identity) name: &'a [u8],
    pub(in crate::identity) key_id: Option<&'a [u8]>,
}

impl NamedSigner<'_> {
    /// Repeats the certificate's key identifier, by which OpenSSL finds an authority's lists.
    pub(super) fn key_id_method(&self) -> KeyIdMethod {
        match self.key_id {
            Some(key_id) => KeyIdMethod::PreSpecified(key_id.into()),
            None => KeyIdMethod::Sha256,
        }
    }

    /// Signs a certificate, whose subject ends in one unit for each grant.
    pub(in crate::identity) fn certify(
        &self,
        params: &CertificateParams,
        key: &impl PublicKeyData,
        grants: &Grants,
    ) -> Result<CertificateDer<'static>, Error> {
        let grant_words = grants.to_words();
        let units: Vec<_> = grant_words.iter().map(|word| grant_unit(word)).collect();
        if units.len() > GRANTS_MAX {
            let reason = format!("there are {}", units.len());
            let remedy = format!("use at most {GRANTS_MAX}, or the grant operator");
            return Err(identity_error("grants", reason, remedy));
        }

        let draft = params
            .signed_by(key, self.issuer)
            .map_err(failed_to("issue a certificate"))?;

        let set_names = |fields: &mut _| self.set_certificate_names(fields, units);
        self.edit_and_sign(draft.der(), set_names)
            .map(Into::into)
            .map_err(failed_to("issue a certificate"))
    }

    /// Sets a certificate's issuer to the exact name, and appends `units` to its subject.
    fn set_certificate_names(&self, fields: &mut [Vec<u8>], units: Vec<Vec<u8>>) -> Option<()> {
        let [
            _version,
            _serial,
            _algorithm,
            issuer,
            _validity,
            subject,
            ..,
        ] = fields
        else {
            return None;
        };

        *issuer = self.name.into();

        let mut attributes = elements(subject)?;
        attributes.extend(units);
        *subject = encode(SEQUENCE, &attributes);
        Some(())
    }

    /// Returns a revocation list of this authority, with the exact name as its issuer.
    pub(super) fn with_exact_issuer(
        &self,
        crl: &[u8],
    ) -> Result<CertificateRevocationListDer<'static>, Error> {
        self.edit_and_sign(crl, |fields| self.set_crl_issuer(fields))
            .map(Into::into)
            .map_err(failed_to("sign the revocation list"))
    }

    fn set_crl_issuer(&self, fields: &mut [Vec<u8>]) -> Option<()> {
        let [_version, _algorithm, issuer, ..] = fields else {
            return None;
        };

        *issuer = self.name.into();
        Some(())
    }

    /// Edits the fields of the signed part (RFC 5280 §4.1, §5.1), and signs again if that changes
    /// any.
    fn edit_and_sign(
        &self,
        der: &[u8],
        edit: impl FnOnce(&mut [Vec<u8>]) -> Option<()>,
    ) -> Result<Vec<u8>, rcgen::Error> {
        use rcgen::Error::CouldNotParseCertificate;

        let parts = elements(der).ok_or(CouldNotParseCertificate)?;
        let Ok([original, algorithm, _signature]) = <[_; 3]>::try_from(parts) else {
            return Err(CouldNotParseCertificate);
        };

        let mut fields = elements(&original).ok_or(CouldNotParseCertificate)?;
        edit(&mut fields).ok_or(CouldNotParseCertificate)?;
        let edited = encode(SEQUENCE, &fields);
        let has_steady_signatures = cfg!(any(test, feature = "testing"));
        if edited == original && !has_steady_signatures {
            return Ok(der.into());
        }

        // A bit string begins with its number of unused bits.
        let unused_bits = vec![0];
        let signature = self.sign(&edited)?;
        let signature_field = encode(BIT_STRING, &[unused_bits, signature]);
        Ok(encode(SEQUENCE, &[edited, algorithm, signature_field]))
    }

    /// With the feature `testing`, the signature is steady also outside a simulation: a test may
    /// issue its certificates before it starts a cluster.
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        let sign = || self.issuer.key().sign(message);
        cfg_select! {
            any(test, feature = "testing") => crate::identity::steady_signatures::sign(sign),
            _ => sign(),
        }
    }
}

/// The relative name `OU=phalanx:<word>`.
fn grant_unit(word: &str) -> Vec<u8> {
    let value = encode(UTF8_STRING, &[PREFIX.into(), word.into()]);
    let attribute = encode(SEQUENCE, &[ORGANISATIONAL_UNIT.into(), value]);
    encode(SET, &[attribute])
}

/// The elements of a sequence, each with its header.
fn elements(sequence: &[u8]) -> Option<Vec<Vec<u8>>> {
    let (_, sequence) = Any::from_der(sequence).ok()?;
    let mut rest = sequence.data;

    let mut elements = Vec::new();
    while !rest.is_empty() {
        let (after, _) = Any::from_der(rest).ok()?;
        let element_len = rest.len() - after.len();
        elements.push(rest[..element_len].into());
        rest = after;
    }
    Some(elements)
}

fn encode(tag: u8, contents: &[Vec<u8>]) -> Vec<u8> {
    x509::encode_der(tag, &contents.concat())
}
