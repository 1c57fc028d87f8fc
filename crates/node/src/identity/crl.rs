//! Parses revocation lists, matches them to their issuers, and keeps the newest of each scope.
//!
//! A "list" is a certificate revocation list (CRL). Its "scope" is the set of its issuer's
//! certificates that it covers.

use std::{
    collections::BTreeMap,
    hash::Hasher as _,
    sync::{Arc, Mutex},
    time::SystemTime,
};

use bytes::Bytes;
use phalanx_proto::{Error, util::small_map::SmallMap};
use rustls::pki_types::CertificateRevocationListDer;
use siphasher::sip::SipHasher13;
use webpki::BorrowedCertRevocationList;

use super::{
    crypto::{describe_unsupported_algorithm, digest, is_accepted, is_signed_by},
    file::identity_error,
    subject_attributes::EnrolmentOrigin,
    x509::{self, ParsedCertificate, ParsedCrl, Scope},
};
use crate::util::sync::lock;

/// The bits of an issuer id that distinguish its lists of different scopes.
const SCOPE_MASK: u64 = 0xff_ffff;
/// The maximum number of signature checks cached for one list.
const SIGNATURE_CACHE_MAX: usize = 64;

/// A parsed revocation list.
#[derive(Debug)]
pub struct RevocationList {
    der: Bytes,
    /// The issuer's name in DER, and its key identifier.
    issuer: Vec<u8>,
    key_id: Option<Vec<u8>>,
    scope: Scope,
    /// A sort key, which is greater for the newer of two lists.
    recency: Bytes,
    /// The CRL number, for messages.
    number: String,
    next_update: Option<SystemTime>,
    /// Serial numbers, with the time of revocation in seconds since 1970.
    revoked: BTreeMap<Vec<u8>, i64>,
    /// Signature checks by issuer id, cached because checking a long list takes milliseconds.
    signature_cache: Mutex<SmallMap<u64, bool>>,
}

impl PartialEq for RevocationList {
    fn eq(&self, other: &Self) -> bool {
        self.der == other.der
    }
}

impl RevocationList {
    /// Parses a list, whose issuer need not be among `signers`.
    pub(super) fn parse(
        der: &CertificateRevocationListDer<'_>,
        signers: &[ParsedCertificate],
        label: &str,
    ) -> Result<Arc<Self>, Error> {
        let remedy = "name the authority's complete list of nodes' certificates";
        let parsed_list =
            x509::parse_crl(der).map_err(|reason| identity_error(label, reason, remedy))?;

        let list = Self::new(Bytes::copy_from_slice(der), &parsed_list);
        if list.signer_index(signers).is_none() {
            check_unverified_list(&parsed_list, signers, label)?;
        }
        Ok(Arc::new(list))
    }

    fn new(der: Bytes, parsed_list: &ParsedCrl) -> Self {
        let revoked = parsed_list
            .revoked
            .iter()
            .map(|(serial, revoked_at)| (x509::strip_leading_zeros(serial).to_vec(), *revoked_at))
            .collect();

        Self {
            der,
            issuer: parsed_list.issuer.clone(),
            key_id: parsed_list.key_id.clone(),
            scope: parsed_list.scope.clone(),
            recency: encode_recency(parsed_list).into(),
            number: parsed_list.number_string(),
            next_update: parsed_list.next_update,
            revoked,
            signature_cache: Mutex::default(),
        }
    }

    pub fn der(&self) -> &Bytes {
        &self.der
    }

    pub(super) fn issuer_name(&self) -> String {
        x509::format_name(&self.issuer)
    }

    /// Whether the list claims to come from an issuer of enrolled nodes.
    pub(super) fn is_from_enrolment_issuer(&self) -> bool {
        self.issuer_name().starts_with("CN=phalanx issuer ")
    }

    /// Whether `authority` issued the list, by name and signature. `cRLSign` is not required: the
    /// holder of that key could issue certificates anyway.
    pub(super) fn is_issued_by(&self, authority: &ParsedCertificate) -> bool {
        let mut cache = lock(&self.signature_cache);
        if cache.len() >= SIGNATURE_CACHE_MAX {
            cache.clear();
        }

        let entry = cache.entry(issuer_id(authority));
        *entry.or_insert_with(|| self.verify_issuer(authority))
    }

    fn verify_issuer(&self, authority: &ParsedCertificate) -> bool {
        if !x509::is_same_name(&self.issuer, &authority.subject) {
            return false;
        }

        let Ok(list) = x509::parse_crl(&self.der) else {
            return false;
        };
        is_signed_by(&list.signed_part, &list.signature, authority)
    }

    /// Whether the list's scope covers a certificate of an authority (`is_authority`) or of a node.
    pub(super) fn covers(&self, is_authority: bool) -> bool {
        if is_authority {
            self.scope.covers_authorities
        } else {
            self.scope.covers_nodes
        }
    }

    pub(super) fn revokes(&self, certificate: &ParsedCertificate) -> bool {
        self.revoked.contains_key(&certificate.serial_number)
    }

    /// Whether the list revokes a node by its id, or together with all nodes of its token.
    pub(super) fn revokes_enrolled(&self, origin: EnrolmentOrigin<'_>) -> bool {
        let node_revoked_at = self.revoked.get(&serial_for_node(origin.node));
        if node_revoked_at.is_some_and(|revoked_at| origin.token_created_at <= *revoked_at) {
            return true;
        }

        self.revoked
            .contains_key(&serial_for_token_nodes(origin.token))
    }

    /// The index of the list's issuer in `signers`.
    fn signer_index(&self, signers: &[ParsedCertificate]) -> Option<usize> {
        signers.iter().position(|signer| self.is_issued_by(signer))
    }

    /// Whether both lists have the same issuer and scope, so that one supersedes the other.
    fn has_same_issuer_and_scope(&self, other: &Self, signers: &[ParsedCertificate]) -> bool {
        let signer = self.signer_index(signers);
        let other_signer = other.signer_index(signers);

        let are_both_unverified = signer.is_none() && other_signer.is_none();
        let has_same_issuer = if are_both_unverified {
            self.issuer == other.issuer && self.key_id == other.key_id
        } else {
            signer == other_signer
        };
        has_same_issuer && self.scope == other.scope
    }
}

/// Checks a list whose signature none of `signers` verifies. Its issuer may simply be unknown, but
/// a list that appears to come from one of them is refused.
fn check_unverified_list(
    list: &ParsedCrl,
    signers: &[ParsedCertificate],
    label: &str,
) -> Result<(), Error> {
    let matches_name =
        |signer: &ParsedCertificate| x509::is_same_name(&signer.subject, &list.issuer);
    let matches_key =
        |signer: &ParsedCertificate| signer.key_id.is_some() && signer.key_id == list.key_id;

    if signers.iter().any(matches_name) && !is_accepted(&list.algorithm) {
        let reason = format!(
            "it is signed with {}",
            describe_unsupported_algorithm(&list.algorithm)
        );
        let remedy =
            "have the authority sign it with SHA-256 (for RSA-PSS, with a salt of 32 bytes)";
        return Err(identity_error(label, reason, remedy));
    }

    let has_known_issuer = signers
        .iter()
        .any(|signer| matches_name(signer) && matches_key(signer));
    if has_known_issuer {
        let reason = "it was changed since its authority signed it";
        let remedy = "fetch the authority's list again";
        return Err(identity_error(label, reason, remedy));
    }

    Ok(())
}

/// The serial number that revokes a node's certificates, unless their token was created after the
/// revocation.
pub(super) fn serial_for_node(node: &str) -> Vec<u8> {
    synthetic_serial(&format!("phalanx node {node}"))
}

/// The serial number that revokes all nodes of a token.
pub(super) fn serial_for_token_nodes(token: &str) -> Vec<u8> {
    synthetic_serial(&format!("phalanx nodes of token {token}"))
}

/// A serial number derived from `name`. The root does not know the serial numbers of enrolled
/// nodes, so its list names them by a hash.
///
/// The number has seventeen bytes, is positive and has no leading zero. The authority's real serial
/// numbers have sixteen bytes.
fn synthetic_serial(name: &str) -> Vec<u8> {
    const PREFIX: u8 = 1;
    const HASH_LEN: usize = 16;

    let hash = digest(name.as_bytes());
    [&[PREFIX], &hash[..HASH_LEN]].concat()
}

/// Merges lists, keeping the newest of each issuer and scope. Refuses one that is older than the
/// current list.
pub(super) fn merge(
    current: &[Arc<RevocationList>],
    added: Vec<Arc<RevocationList>>,
    signers: &[ParsedCertificate],
    label: &str,
) -> Result<Vec<Arc<RevocationList>>, Error> {
    let mut merged = current.to_vec();
    for list in newest_of_each_scope(added, signers) {
        let existing = merged
            .iter_mut()
            .find(|other| other.has_same_issuer_and_scope(&list, signers));
        match existing {
            Some(other) if other.recency > list.recency => {
                return Err(older_list_error(label, &list.number, &other.number));
            }
            Some(other) => *other = list,
            None => merged.push(list),
        }
    }
    Ok(merged)
}

fn newest_of_each_scope(
    lists: Vec<Arc<RevocationList>>,
    signers: &[ParsedCertificate],
) -> Vec<Arc<RevocationList>> {
    let mut newest: Vec<Arc<RevocationList>> = Vec::new();
    for list in lists {
        let existing = newest
            .iter_mut()
            .find(|other| other.has_same_issuer_and_scope(&list, signers));
        let Some(existing) = existing else {
            newest.push(list);
            continue;
        };

        if existing.recency < list.recency {
            *existing = list;
        }
    }
    newest
}

/// Refuses `new` if it has an older list than `current`, of the same authority and scope.
pub(super) fn refuse_older(new: &[ActiveCrl], current: &[ActiveCrl]) -> Result<(), Error> {
    for list in new {
        let newer = current
            .iter()
            .find(|other| other.scope_id == list.scope_id && other.recency > list.recency);
        if let Some(newer) = newer {
            let label = "revocation list";
            return Err(older_list_error(label, &list.number, &newer.number));
        }
    }
    Ok(())
}

fn older_list_error(label: &str, new: &str, current: &str) -> Error {
    let reason = format!("its number {new} is older than {current}, which is in force");
    let remedy = "fetch the authority's newest list; the newer one stays in force";
    identity_error(label, reason, remedy)
}

/// An id for an authority, derived from its name and key so that all nodes agree on it.
pub(super) fn issuer_id(signer: &ParsedCertificate) -> u64 {
    // Only trusted authorities get an id, so the hash need not resist collisions.
    let mut hasher = SipHasher13::new();
    hasher.write(&signer.subject);
    hasher.write(&(signer.subject.len() as u64).to_be_bytes());
    hasher.write(&signer.key);
    hasher.finish()
}

/// Whether `list_id` belongs to the authority with `issuer_id`, in any scope.
pub(super) fn belongs_to_issuer(list_id: u64, issuer_id: u64) -> bool {
    let differing_bits = list_id ^ issuer_id;
    differing_bits & !SCOPE_MASK == 0
}

/// A list that is in use, as reported to operators and peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ActiveCrl {
    pub(crate) issuer: u64,
    /// The id of the issuer's lists of this scope.
    pub(crate) scope_id: u64,
    /// A sort key, which is greater for the newer of two lists.
    pub(crate) recency: Bytes,
    pub(crate) der: Bytes,
    /// The CRL number, for messages.
    pub(crate) number: String,
    pub(crate) entries: usize,
    pub(crate) next_update: Option<SystemTime>,
    /// Whether this list may be announced under its issuer's id. All nodes must agree on that.
    pub(crate) is_legacy_compatible: bool,
}

impl ActiveCrl {
    /// Returns `None` if none of `signers` issued the list.
    pub(super) fn new(list: &RevocationList, signers: &[ParsedCertificate]) -> Option<Self> {
        let signer_index = list.signer_index(signers)?;
        let signer = &signers[signer_index];
        let issuer = issuer_id(signer);

        let mut scope_hasher = SipHasher13::new();
        scope_hasher.write(&list.scope.distribution_point);
        let scope_bits = scope_hasher.finish() & SCOPE_MASK;
        let scope_id = (issuer & !SCOPE_MASK) | scope_bits;

        let is_legacy_compatible = list.scope.covers_nodes
            && list.issuer == signer.subject
            && is_readable_by_webpki(&list.der);

        Some(Self {
            issuer,
            scope_id,
            recency: list.recency.clone(),
            der: list.der.clone(),
            number: list.number.clone(),
            entries: list.revoked.len(),
            next_update: list.next_update,
            is_legacy_compatible,
        })
    }
}

fn is_readable_by_webpki(der: &[u8]) -> bool {
    BorrowedCertRevocationList::from_der(der).is_ok_and(|list| list.to_owned().is_ok())
}

/// Encodes `ParsedCrl::recency`, preserving its order.
fn encode_recency(parsed_list: &ParsedCrl) -> Vec<u8> {
    const SIGN_BIT: u64 = 1 << 63;

    let (number_len, number, time) = &parsed_list.recency;
    let len_bytes = u16::try_from(*number_len).unwrap_or(u16::MAX).to_be_bytes();
    // Flipping the sign bit sorts times before 1970 first.
    let time_bytes = (time.cast_unsigned() ^ SIGN_BIT).to_be_bytes();

    [&len_bytes[..], number, &time_bytes[..]].concat()
}
