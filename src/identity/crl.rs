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
/// The most signature checks cached for one list.
const VERDICTS_MAX: usize = 64;

/// A revocation list, read once.
#[derive(Debug)]
pub(crate) struct RevocationList {
    der: Bytes,
    /// The issuer's name in DER, and its key identifier.
    issuer: Vec<u8>,
    key_id: Option<Vec<u8>>,
    scope: Scope,
    /// A sort key: the newer of two lists has the greater.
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
        let facts = x509::list_facts(der).map_err(|text| {
            fault(
                label,
                text,
                "name the authority's complete list of nodes' certificates",
            )
        })?;
        let list = Self::new(Bytes::copy_from_slice(der), &facts);
        if list.signer(signers).is_none() {
            let has_its_name = |signer: &Facts| x509::is_same_name(&signer.subject, &facts.issuer);
            let has_its_key =
                |signer: &Facts| signer.key_id.is_some() && signer.key_id == facts.key_id;
            if signers.iter().any(has_its_name) && !is_accepted(&facts.algorithm) {
                let text = format!("it is signed with {}", algorithm(&facts.algorithm));
                let remedy = "have the authority sign it with SHA-256 (for RSA-PSS, with a salt of 32 bytes)";
                return Err(fault(label, text, remedy));
            }
            if signers
                .iter()
                .any(|signer| has_its_name(signer) && has_its_key(signer))
            {
                let text = "it was changed since its authority signed it";
                return Err(fault(label, text, "fetch the authority's list again"));
            }
        }
        Ok(Arc::new(list))
    }

    fn new(der: Bytes, parsed_list: &ListFacts) -> Self {
        Self {
            der,
            issuer: parsed_list.issuer.clone(),
            key_id: parsed_list.key_id.clone(),
            scope: parsed_list.scope.clone(),
            age: age_in_bytes(parsed_list).into(),
            number: parsed_list.number(),
            next_update: parsed_list.next_update,
            revoked: parsed_list
                .revoked
                .iter()
                .map(|(serial, at)| (x509::significant(serial).to_vec(), *at))
                .collect(),
            verdicts: Mutex::default(),
        }
    }

    pub(crate) fn der(&self) -> &Bytes {
        &self.der
    }

    pub(super) fn issuer_name(&self) -> String {
        x509::name(&self.issuer)
    }

    /// Whether it claims to come from an issuer of enrolled nodes.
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
        *cache.entry(issuer_id(authority)).or_insert_with(|| {
            x509::is_same_name(&self.issuer, &authority.subject)
                && x509::list_facts(&self.der)
                    .is_ok_and(|facts| is_signed_by(&facts.signed, &facts.signature, authority))
        })
    }

    /// Whether the list's scope covers CA certificates, or else node certificates.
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
        self.revoked
            .get(&entry_of_node(enrolled.node))
            .is_some_and(|at| enrolled.since <= *at)
            || self
                .revoked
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
            (one, other) => one == other,
        };
        has_same_issuer && self.scope == other.scope
    }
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

/// The root does not know the serial numbers of enrolled nodes, so its list names them by a hash.
///
/// Seventeen bytes, positive and without a leading zero. The authority's real serial numbers have
/// sixteen.
fn entry(name: &str) -> Vec<u8> {
    [&[1], &digest(name.as_bytes())[..16]].concat()
}

/// Merges lists, keeping the newest of each issuer and scope. Refuses one that is older than the
/// list in force.
pub(super) fn merge(
    current: &[Arc<RevocationList>],
    added: Vec<Arc<RevocationList>>,
    signers: &[Facts],
    label: &str,
) -> Result<Vec<Arc<RevocationList>>, Error> {
    let mut fresh: Vec<Arc<RevocationList>> = Vec::new();
    for list in added {
        match fresh
            .iter_mut()
            .find(|other| other.is_edition_of(&list, signers))
        {
            Some(other) if other.age < list.age => *other = list,
            Some(_) => {}
            None => fresh.push(list),
        }
    }
    let mut kept = current.to_vec();
    for list in fresh {
        match kept
            .iter_mut()
            .find(|other| other.is_edition_of(&list, signers))
        {
            Some(other) if other.age > list.age => {
                return Err(older(label, &list.number, &other.number));
            }
            Some(other) => *other = list,
            None => kept.push(list),
        }
    }
    Ok(kept)
}

/// Refuses `new` if it has an older list than `current`, of the same authority and scope.
pub(super) fn refuse_older(new: &[ListInForce], current: &[ListInForce]) -> Result<(), Error> {
    for new in new {
        let newer = current
            .iter()
            .find(|current| current.part == new.part && current.age > new.age);
        if let Some(current) = newer {
            return Err(older("revocation list", &new.number, &current.number));
        }
    }
    Ok(())
}

fn older(label: &str, new: &str, current: &str) -> Error {
    let reason = format!("its number {new} is older than {current}, which is in force");
    fault(
        label,
        reason,
        "fetch the authority's newest list; the newer one stays in force",
    )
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

/// Whether the list id `number` belongs to the issuer id `authority`.
pub(super) fn is_part_of(list_id: u64, issuer_id: u64) -> bool {
    list_id == issuer_id || (list_id ^ issuer_id) & !PART == 0
}

/// A list in force, as reported to operators and peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ListInForce {
    pub(crate) issuer: u64,
    /// The id of the issuer's lists of this scope.
    pub(crate) part: u64,
    /// A sort key: the newer of two lists has the greater.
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
    /// `None` if none of `signers` made it.
    pub(super) fn of(list: &RevocationList, signers: &[Facts]) -> Option<Self> {
        let signer = &signers[list.signer(signers)?];
        let issuer = issuer_id(signer);
        let mut scope = SipHasher13::new();
        scope.write(&list.scope.point);
        let is_readable = || {
            BorrowedCertRevocationList::from_der(&list.der)
                .is_ok_and(|list| list.to_owned().is_ok())
        };
        Some(Self {
            issuer,
            part: issuer & !PART | scope.finish() & PART,
            age: list.age.clone(),
            der: list.der.clone(),
            number: list.number.clone(),
            entries: list.revoked.len(),
            next_update: list.next_update,
            is_plain: list.scope.nodes && list.issuer == signer.subject && is_readable(),
        })
    }
}

/// Encodes `ListFacts::age`, preserving its order.
fn age_in_bytes(parsed_list: &ListFacts) -> Vec<u8> {
    let (len, number, time) = &parsed_list.age;
    let len = u16::try_from(*len).unwrap_or(u16::MAX).to_be_bytes();
    // Flipping the sign bit sorts times before 1970 first.
    let time = (time.cast_unsigned() ^ 1 << 63).to_be_bytes();
    [&len[..], number, &time[..]].concat()
}
