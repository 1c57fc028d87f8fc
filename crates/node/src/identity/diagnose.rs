//! Checks each file of an identity separately, so that an error in one does not hide those in the
//! others.

use std::path::Path;

use phalanx_proto::{Error, util::display};
use rustls::pki_types::CertificateDer;
use zeroize::Zeroizing;

use super::{
    FilePaths, NameRule, SpiffeName,
    authorities::parse_ca_file,
    file::{self, CRL_LEN_MAX, PEM_LEN_MAX, file_label, identity_error},
    pem, provider, x509,
};

/// A warning for each PEM block of a kind that is ignored in its file. Several settings may name
/// the same file.
pub(crate) fn ignored_block_warnings(paths: &FilePaths) -> Vec<String> {
    let files = [
        ("tls.ca", Some(&paths.ca), &pem::CERTIFICATES),
        ("tls.cert", Some(&paths.cert), &pem::CERTIFICATES),
        ("tls.key", Some(&paths.key), &pem::KEYS),
        ("tls.crl", paths.crl.as_ref(), &pem::CRLS),
    ];

    let mut warnings = Vec::new();
    for (index, (setting, path, _)) in files.iter().enumerate() {
        let Some(path) = *path else { continue };
        let is_repeated = files[..index]
            .iter()
            .any(|(_, earlier, _)| *earlier == Some(path));
        if is_repeated {
            continue;
        }

        let expected_kinds: Vec<_> = files
            .iter()
            .filter(|(_, other, _)| *other == Some(path))
            .map(|(.., kind)| *kind)
            .collect();

        // Read errors were reported when the file was loaded.
        // Revocation lists have the greatest size limit of all these files.
        let contents = file::read(path, "file", CRL_LEN_MAX).unwrap_or_default();
        let text = Zeroizing::new(contents);
        for (line, block) in pem::unexpected_blocks(&text, &expected_kinds) {
            warnings.push(format!(
                "{setting} = {}: {block} in line {line} is not read there",
                display::path(path)
            ));
        }
    }

    warnings
}

pub(crate) fn diagnose_ca(path: &Path) -> Option<Error> {
    file::read(path, "CA file", PEM_LEN_MAX)
        .and_then(|text| parse_ca_file(&text, &file_label("CA file", path)))
        .err()
}

pub(crate) fn diagnose_certificate(path: &Path, rule: Option<&NameRule>) -> Option<Error> {
    let label = file_label("certificate", path);
    let chain = file::read(path, "certificate", PEM_LEN_MAX)
        .and_then(|text| pem::certificates(&text, &label));
    let chain = match chain {
        Ok(chain) => chain,
        Err(error) => return Some(error),
    };

    if let Err(error) = name_in(&chain, rule, &label) {
        return Some(error);
    }

    let reason = match x509::parse_certificate(&chain[0]) {
        Ok(leaf) => {
            let weakness = leaf.weakness?;
            format!("its key is {weakness}")
        }
        Err(reason) => reason,
    };
    Some(identity_error(label, reason, "issue a new one"))
}

/// The node that a chain names, in its first certificate.
pub(super) fn name_in(
    chain: &[CertificateDer<'_>],
    rule: Option<&NameRule>,
    label: &str,
) -> Result<SpiffeName, Error> {
    NameRule::name_in(rule, &chain[0])
        .map_err(|reason| explain_missing_name(chain, rule, label, reason))
}

/// The error for a chain whose first certificate names no node, for the given `reason`.
fn explain_missing_name(
    chain: &[CertificateDer<'_>],
    rule: Option<&NameRule>,
    label: &str,
    reason: String,
) -> Error {
    let is_authority =
        |der| x509::parse_certificate(der).is_ok_and(|certificate| certificate.is_ca);
    let leaf_index = chain.iter().position(|der| !is_authority(der));

    match leaf_index {
        Some(0) if rule.is_some() => {
            let remedy = "issue it with one name that has the node's id in place of the *, or correct tls.names";
            identity_error(label, reason, remedy)
        }
        Some(0) => {
            let remedy = "issue it with one URI name: spiffe://<cluster>/node/<node-id>; or set tls.names, to take the id \
                          from a DNS name or another SPIFFE id";
            identity_error(label, reason, remedy)
        }
        Some(index) => {
            let number = index + 1;
            let reason = format!(
                "an authority's certificate comes first in it, and the node's own is number {number}"
            );
            identity_error(label, reason, "put the node's own first, then its issuer's")
        }
        None => {
            let remedy = "name the one that was issued to the node";
            identity_error(label, "it is an authority's certificate", remedy)
        }
    }
}

pub(crate) fn diagnose_key(path: &Path) -> Option<Error> {
    let label = file_label("private key", path);
    let keys = file::read_secret(path, "private key", PEM_LEN_MAX)
        .and_then(|text| pem::private_keys(&text, &label));
    let key = match keys {
        Ok((key, _)) => key,
        Err(error) => return Some(error),
    };

    let Err(error) = provider().key_provider.load_private_key(key) else {
        return None;
    };

    let reason = format!("it cannot be used ({error})");
    let remedy = "use a key for ECDSA on P-256";
    Some(identity_error(label, reason, remedy))
}

pub(crate) fn diagnose_lists(path: &Path) -> Option<Error> {
    let label = file_label("revocation list", path);
    file::read(path, "revocation list", CRL_LEN_MAX)
        .and_then(|text| pem::revocation_lists(&text, &label))
        .err()
}
