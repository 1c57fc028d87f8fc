//! Signs certificates and lists whose names have grants. rcgen keeps one value for each type of
//! attribute, so it can neither write several units nor copy them from an issuer. Its output is
//! therefore edited, and signed again.

use rcgen::{CertificateParams, Issuer, KeyPair, PublicKeyData, SigningKey as _};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_parser::{asn1_rs::Any, prelude::FromDer as _};

use super::make::refused;
use crate::{
    Error, Grants,
    identity::{file::fault, subject_grants::PREFIX, x509},
};

/// An enrolled node's chain has its grants up to three times, in 90 bytes each, and must stay under
/// 16 KiB.
const GRANTS_MAX: usize = 32;

const BIT_STRING: u8 = 0x03;
const UTF8_STRING: u8 = 0x0c;
const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
/// The identifier 2.5.4.11 in DER.
const ORGANISATIONAL_UNIT: [u8; 5] = [0x06, 3, 0x55, 4, 11];

/// An authority's key, with its exact name in DER.
pub(in crate::identity) struct NamedSigner<'a> {
    pub(in crate::identity) issuer: &'a Issuer<'static, KeyPair>,
    pub(in crate::identity) name: &'a [u8],
}

impl NamedSigner<'_> {
    /// Signs a certificate, whose subject ends in one unit for each grant.
    pub(in crate::identity) fn certify(
        &self,
        params: &CertificateParams,
        key: &impl PublicKeyData,
        grants: &Grants,
    ) -> Result<CertificateDer<'static>, Error> {
        let units: Vec<_> = grants.words().iter().map(|word| unit(word)).collect();
        if units.len() > GRANTS_MAX {
            let remedy = format!("use at most {GRANTS_MAX}, or the grant operator");
            return Err(fault(
                "grants",
                format!("there are {}", units.len()),
                remedy,
            ));
        }
        let edit = |fields: &mut [Vec<u8>]| {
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
            *subject = encode(SEQUENCE, &[elements(subject)?, units].concat());
            Some(())
        };
        let signed = params
            .signed_by(key, self.issuer)
            .and_then(|draft| self.edited(draft.der(), edit));
        signed
            .map(Into::into)
            .map_err(refused("issue a certificate"))
    }

    /// Gives a list of this authority its exact name.
    pub(super) fn name_list(
        &self,
        list: &[u8],
    ) -> Result<CertificateRevocationListDer<'static>, Error> {
        let edit = |fields: &mut [Vec<u8>]| {
            let [_version, _algorithm, issuer, ..] = fields else {
                return None;
            };
            *issuer = self.name.into();
            Some(())
        };
        self.edited(list, edit)
            .map(Into::into)
            .map_err(refused("sign the revocation list"))
    }

    /// Edits the fields of the signed part (RFC 5280 §4.1, §5.1), and signs again if that changes
    /// any.
    fn edited(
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
        if edited == original {
            return Ok(der.into());
        }
        // No unused bits.
        let signature = encode(BIT_STRING, &[vec![0], self.issuer.key().sign(&edited)?]);
        Ok(encode(SEQUENCE, &[edited, algorithm, signature]))
    }
}

/// The relative name `OU=phalanx:<word>`.
fn unit(word: &str) -> Vec<u8> {
    let value = encode(UTF8_STRING, &[PREFIX.into(), word.into()]);
    encode(
        SET,
        &[encode(SEQUENCE, &[ORGANISATIONAL_UNIT.into(), value])],
    )
}

/// The elements of a sequence, each with its header.
fn elements(sequence: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut rest = Any::from_der(sequence).ok()?.1.data;
    let mut elements = Vec::new();
    while !rest.is_empty() {
        let (after, _) = Any::from_der(rest).ok()?;
        elements.push(rest[..rest.len() - after.len()].into());
        rest = after;
    }
    Some(elements)
}

fn encode(tag: u8, contents: &[Vec<u8>]) -> Vec<u8> {
    x509::wrapped(tag, &contents.concat())
}
