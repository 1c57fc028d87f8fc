//! Parses revocation lists, matches them to their issuers, and keeps the newest of each scope.

use std::{
    collections::BTreeMap,
    hash::Hasher as _,
    sync::{Arc, Mutex},
    time::SystemTime,
};

use bytes::Bytes;
use rustls::pki_types::CertificateRevocationListDer;
use siphasher::sip::SipHasher13;
use webpki::BorrowedCertRevocationList;

use super::{
    crypto::{algorithm, digest, is_accepted, is_signed_by},
    file::fault,
    subject_terms::Enrolled,
    x509::{self, Facts, ListFacts, Scope},
};
use crate::{
    Error,
    util::{small_map::SmallMap, sync::lock},
};

/// The bits of an issuer id that distinguish its lists of different scopes.
const PART: u64 = 0xff_ffff;
/// The maximum number of signature checks cached for one list.
const VERDICTS_MAX: usize = 64;

/// A parsed revocation list.
#[derive(Debug)]
pub(crate) struct RevocationList {
    der: Bytes,
    /// The issuer's name in DER, and its key identifier.
    issuer: Vec<u8>,
    key_id: Option<Vec<u8>>,
    scope: Scope,
    /// A sort key, which is greater for the newer of two lists.
    age: Bytes,
    /// The CRL number, for messages.
    number: String,
    next_update: Option<SystemTime>,
    /// Serial numbers, with the time of revocation in seconds since 1970.
    revoked: BTreeMap<Vec<u8>, i64>,
    /// Signature checks by issuer id, cached because checking a long list takes milliseconds.
    verdicts: Mutex<SmallMap<u64, bool>>,
}

impl PartialEq for RevocationList {
    fn eq(&self, other: &Self) -> bool {
        self.der == other.der
    }
}

impl RevocationList {
    /// Parses a list, whose issuer need not be among `signers`.
    pub(super) fn read(
        der: &CertificateRevocationListDer<'_>,
        signers: &[Facts],
        label: &str,
    ) -> Result<Arc<Self>, Error> {
        let remedy = "name the authority's complete list of nodes' certificates";
        let parsed_list = x509::list_facts(der).map_err(|reason| fault(label, reason, remedy))?;

        let list = Self::new(Bytes::copy_from_slice(der), &parsed_list);
        if list.signer(signers).is_none() {
            check_unverified_list(&parsed_list, signers, label)?;
        }
        Ok(Arc::new(list))
    }

    fn new(der: Bytes, parsed_list: &ListFacts) -> Self {
        let revoked = parsed_list
            .revoked
            .iter()
            .map(|(serial, revoked_at)| (x509::significant(serial).to_vec(), *revoked_at))
            .collect();

        Self {
            der,
            issuer: parsed_list.issuer.clone(),
            key_id: parsed_list.key_id.clone(),
            scope: parsed_list.scope.clone(),
            age: age_in_bytes(parsed_list).into(),
            number: parsed_list.number(),
            next_update: parsed_list.next_update,
            revoked,
            verdicts: Mutex::default(),
        }
    }

    pub(crate) fn der(&self) -> &Bytes {
        &self.der
    }

    pub(super) fn issuer_name(&self) -> String {
        x509::name(&self.issuer)
    }

    /// Whether the list claims to come from an issuer of enrolled nodes.
    pub(super) fn is_of_issuer(&self) -> bool {
        self.issuer_name().starts_with("CN=phalanx issuer ")
    }

    /// Whether `authority` issued the list, by name and signature. `cRLSign` is not required: the
    /// holder of that key could issue certificates anyway.
    pub(super) fn is_by(&self, authority: &Facts) -> bool {
        let mut cache = lock(&self.verdicts);
        if cache.len() >= VERDICTS_MAX {
            cache.clear();
        }

        let entry = cache.entry(issuer_id(authority));
        *entry.or_insert_with(|| self.verify_issuer(authority))
    }

    fn verify_issuer(&self, authority: &Facts) -> bool {
        if !x509::is_same_name(&self.issuer, &authority.subject) {
            return false;
        }

        let Ok(list) = x509::list_facts(&self.der) else {
            return false;
        };
        is_signed_by(&list.signed, &list.signature, authority)
    }

    /// Whether the list's scope covers a certificate of an authority (`is_authority`) or of a node.
    pub(super) fn is_about(&self, is_authority: bool) -> bool {
        if is_authority {
            self.scope.authorities
        } else {
            self.scope.nodes
        }
    }

    pub(super) fn revokes(&self, certificate: &Facts) -> bool {
        self.revoked.contains_key(&certificate.serial_number)
    }

    /// Whether the list revokes a node by its id, or with all nodes of its token.
    pub(super) fn revokes_enrolled(&self, enrolled: Enrolled<'_>) -> bool {
        let node_revoked_at = self.revoked.get(&entry_of_node(enrolled.node));
        if node_revoked_at.is_some_and(|revoked_at| enrolled.since <= *revoked_at) {
            return true;
        }

        self.revoked
            .contains_key(&entry_of_nodes_of(enrolled.token))
    }

    /// The index of the list's issuer in `signers`.
    fn signer(&self, signers: &[Facts]) -> Option<usize> {
        signers.iter().position(|signer| self.is_by(signer))
    }

    /// Whether both lists have the same issuer and scope, so that one supersedes the other.
    fn is_edition_of(&self, other: &Self, signers: &[Facts]) -> bool {
        let has_same_issuer = match (self.signer(signers), other.signer(signers)) {
            (None, None) => self.issuer == other.issuer && self.key_id == other.key_id,
            (index, other_index) => index == other_index,
        };
        has_same_issuer && self.scope == other.scope
    }
}

/// Checks a list whose signature none of `signers` verifies. Its issuer may simply be unknown, but
/// a list that appears to come from one of them is refused.
fn check_unverified_list(list: &ListFacts, signers: &[Facts], label: &str) -> Result<(), Error> {
    let matches_name = |signer: &Facts| x509::is_same_name(&signer.subject, &list.issuer);
    let matches_key = |signer: &Facts| signer.key_id.is_some() && signer.key_id == list.key_id;

    if signers.iter().any(matches_name) && !is_accepted(&list.algorithm) {
        let reason = format!("it is signed with {}", algorithm(&list.algorithm));
        let remedy =
            "have the authority sign it with SHA-256 (for RSA-PSS, with a salt of 32 bytes)";
        return Err(fault(label, reason, remedy));
    }

    let has_known_issuer = signers
        .iter()
        .any(|signer| matches_name(signer) && matches_key(signer));
    if has_known_issuer {
        let reason = "it was changed since its authority signed it";
        return Err(fault(label, reason, "fetch the authority's list again"));
    }
    Ok(())
}

/// The serial number that revokes a node's certificates, if their token is no younger than the
/// entry.
pub(super) fn entry_of_node(node: &str) -> Vec<u8> {
    entry(&format!("phalanx node {node}"))
}

/// The serial number that revokes all nodes of a token.
pub(super) fn entry_of_nodes_of(token: &str) -> Vec<u8> {
    entry(&format!("phalanx nodes of token {token}"))
}

/// A serial number derived from `name`. The root does not know the serial numbers of enrolled
/// nodes, so its list names them by a hash.
///
/// The number has seventeen bytes, is positive and has no leading zero. The authority's real serial
/// numbers have sixteen bytes.
fn entry(name: &str) -> Vec<u8> {
    [&[1], &digest(name.as_bytes())[..16]].concat()
}

/// Merges lists, keeping the newest of each issuer and scope. Refuses one that is older than the
/// current list.
pub(super) fn merge(
    current: &[Arc<RevocationList>],
    added: Vec<Arc<RevocationList>>,
    signers: &[Facts],
    label: &str,
) -> Result<Vec<Arc<RevocationList>>, Error> {
    let mut merged = current.to_vec();
    for list in newest_of_each_scope(added, signers) {
        let existing = merged
            .iter_mut()
            .find(|other| other.is_edition_of(&list, signers));
        match existing {
            Some(other) if other.age > list.age => {
                return Err(older(label, &list.number, &other.number));
            }
            Some(other) => *other = list,
            None => merged.push(list),
        }
    }
    Ok(merged)
}

fn newest_of_each_scope(
    lists: Vec<Arc<RevocationList>>,
    signers: &[Facts],
) -> Vec<Arc<RevocationList>> {
    let mut newest: Vec<Arc<RevocationList>> = Vec::new();
    for list in lists {
        let existing = newest
            .iter_mut()
            .find(|other| other.is_edition_of(&list, signers));
        match existing {
            Some(other) if other.age < list.age => *other = list,
            Some(_) => {}
            None => newest.push(list),
        }
    }
    newest
}

/// Refuses `new` if it has an older list than `current`, of the same authority and scope.
pub(super) fn refuse_older(new: &[ListInForce], current: &[ListInForce]) -> Result<(), Error> {
    for list in new {
        let newer = current
            .iter()
            .find(|other| other.part == list.part && other.age > list.age);
        if let Some(newer) = newer {
            return Err(older("revocation list", &list.number, &newer.number));
        }
    }
    Ok(())
}

fn older(label: &str, new: &str, current: &str) -> Error {
    let reason = format!("its number {new} is older than {current}, which is in force");
    let remedy = "fetch the authority's newest list; the newer one stays in force";
    fault(label, reason, remedy)
}

/// An id for an authority, derived from its name and key so that all nodes agree on it.
pub(super) fn issuer_id(signer: &Facts) -> u64 {
    // Only trusted authorities get an id, so the hash need not resist collisions.
    let mut hasher = SipHasher13::new();
    hasher.write(&signer.subject);
    hasher.write(&(signer.subject.len() as u64).to_be_bytes());
    hasher.write(&signer.key);
    hasher.finish()
}

/// Whether `list_id` belongs to the authority with `issuer_id`, in any scope.
pub(super) fn is_part_of(list_id: u64, issuer_id: u64) -> bool {
    list_id == issuer_id || (list_id ^ issuer_id) & !PART == 0
}

/// A list that is in use, as reported to operators and peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ListInForce {
    pub(crate) issuer: u64,
    /// The id of the issuer's lists of this scope.
    pub(crate) part: u64,
    /// A sort key, which is greater for the newer of two lists.
    pub(crate) age: Bytes,
    pub(crate) der: Bytes,
    /// The CRL number, for messages.
    pub(crate) number: String,
    pub(crate) entries: usize,
    pub(crate) next_update: Option<SystemTime>,
    /// Nodes of version 0.1 can use this list.
    pub(crate) is_plain: bool,
}

impl ListInForce {
    /// Returns `None` if none of `signers` issued the list.
    pub(super) fn of(list: &RevocationList, signers: &[Facts]) -> Option<Self> {
        let signer = &signers[list.signer(signers)?];
        let issuer = issuer_id(signer);

        let mut scope_hasher = SipHasher13::new();
        scope_hasher.write(&list.scope.point);
        let scope_id = (issuer & !PART) | (scope_hasher.finish() & PART);

        let is_legacy_compatible =
            list.scope.nodes && list.issuer == signer.subject && is_readable_by_webpki(&list.der);

        Some(Self {
            issuer,
            part: scope_id,
            age: list.age.clone(),
            der: list.der.clone(),
            number: list.number.clone(),
            entries: list.revoked.len(),
            next_update: list.next_update,
            is_plain: is_legacy_compatible,
        })
    }
}

fn is_readable_by_webpki(der: &[u8]) -> bool {
    BorrowedCertRevocationList::from_der(der).is_ok_and(|list| list.to_owned().is_ok())
}

/// Encodes `ListFacts::age`, preserving its order.
fn age_in_bytes(parsed_list: &ListFacts) -> Vec<u8> {
    let (len, number, time) = &parsed_list.age;
    let len = u16::try_from(*len).unwrap_or(u16::MAX).to_be_bytes();
    // Flipping the sign bit sorts times before 1970 first.
    let time = (time.cast_unsigned() ^ (1 << 63)).to_be_bytes();
    [&len[..], number, &time[..]].concat()
}
