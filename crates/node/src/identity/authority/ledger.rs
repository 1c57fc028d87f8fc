//! An authority's record of issued certificates: one public file each, named by serial number. The
//! certificates of nodes are in `issued/`. Issuers and tokens have directories of their own, which
//! older versions do not read.

use std::{
    collections::BTreeMap,
    fmt, fs, io,
    path::Path,
    time::{Duration, SystemTime},
};

use phalanx_proto::{
    Error, NodeId, internals::ErrorInternals, types::grants::Grants, util::small_map::SmallMap,
};
use rustls::pki_types::CertificateDer;

use super::builders::{Validity, public_file, unix_seconds};
use crate::identity::{
    SpiffeName,
    file::{self, PEM_LEN_MAX, file_label, identity_error},
    pem, x509,
};

pub(super) const NODES_DIR: &str = "issued";
pub(super) const ISSUERS_DIR: &str = "issuers";
pub(super) const TOKENS_DIR: &str = "tokens";

/// RFC 5280 limits a serial number to 20 bytes, each of which has two hexadecimal digits.
const SERIAL_DIGITS_MAX: usize = 40;
/// The maximum number of characters of a serial number that an error repeats.
pub(super) const SERIAL_DISPLAY_LEN_MAX: usize = 64;

/// A certificate that an authority issued, and its status.
///
/// Needs the feature `authority`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Issued {
    /// The serial number in hexadecimal, without leading zeros.
    pub serial: String,
    /// The node, or `None` for a certificate that several nodes share.
    pub node_id: Option<NodeId>,
    /// The zone that it pins ([`Authority::pin_zone`](crate::identity::Authority::pin_zone)), if
    /// any.
    pub zone: Option<String>,
    /// The start of its validity.
    pub not_before: SystemTime,
    /// The end of its validity.
    pub not_after: SystemTime,
    /// The current status.
    pub standing: Standing,
    /// Whether the root that signed it is the one that a rotation is about to drop.
    pub under_old_root: bool,
    /// Its grants.
    pub grants: Grants,
}

/// The status of an issued certificate.
///
/// Needs the feature `authority`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Standing {
    /// Peers admit it.
    Valid,
    /// The certificate has expired.
    Expired,
    /// The certificate is on the revocation list.
    Revoked,
    /// A rotation has dropped the root that signed it.
    Dropped,
}

impl Standing {
    /// Returns `"valid"`, `"expired"`, `"revoked"` or `"dropped"`.
    ///
    /// # Examples
    /// ```
    /// assert_eq!(phalanx::certs::Standing::Valid.as_str(), "valid");
    /// ```
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Valid => "valid",
            Self::Expired => "expired",
            Self::Revoked => "revoked",
            Self::Dropped => "dropped",
        }
    }
}

impl fmt::Display for Standing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// A parsed node certificate.
#[derive(Clone)]
pub(super) struct Leaf {
    pub(super) der: CertificateDer<'static>,
    pub(super) name: SpiffeName,
    pub(super) serial: String,
    /// The serial number as encoded in DER.
    pub(super) raw_serial: Vec<u8>,
    /// Its issuer's name in DER.
    pub(super) issuer: Vec<u8>,
    pub(super) not_before: SystemTime,
    pub(super) not_after: SystemTime,
    pub(super) grants: Grants,
}

impl Leaf {
    pub(super) fn parse(der: CertificateDer<'static>) -> Result<Self, String> {
        let name = SpiffeName::from_certificate(&der)?;
        let parsed = x509::parse_certificate(&der)?;
        let end_entity =
            webpki::EndEntityCert::try_from(&der).map_err(|error| error.to_string())?;
        let raw_serial = end_entity.serial().to_vec();

        let x509::ParsedCertificate {
            serial,
            issuer,
            not_before,
            not_after,
            grants,
            ..
        } = parsed;
        Ok(Self {
            der,
            name,
            serial,
            raw_serial,
            issuer,
            not_before,
            not_after,
            grants,
        })
    }
}

/// The certificates issued so far.
#[derive(Clone, Default)]
pub(super) struct IssueLedger {
    /// The certificates of nodes, by serial number.
    leaves: BTreeMap<String, Leaf>,
    /// Zones for nodes' next certificates, overriding those of their newest ones.
    zones: BTreeMap<NodeId, Option<String>>,
    /// Grants for nodes' next certificates.
    grants: BTreeMap<NodeId, Grants>,
    /// The certificates of issuers and tokens, by directory and serial number.
    enrolment_records: BTreeMap<(&'static str, String), EnrolmentRecord>,
}

/// The record of an issuer or a token.
#[derive(Clone)]
pub(super) struct EnrolmentRecord {
    pub(super) der: CertificateDer<'static>,
    /// The file's contents. An issuer's has its empty revocation list too.
    pub(super) pem: Vec<u8>,
}

impl IssueLedger {
    /// Reads the records below `dir`. A missing directory has none.
    pub(super) fn load(dir: &Path) -> Result<Self, Error> {
        let mut ledger = Self::default();
        for kind in [NODES_DIR, ISSUERS_DIR, TOKENS_DIR] {
            ledger.load_records(kind, &dir.join(kind))?;
        }
        Ok(ledger)
    }

    fn load_records(&mut self, kind: &'static str, dir: &Path) -> Result<(), Error> {
        let entries = match fs::read_dir(dir) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(unreadable_dir(dir, error)),
        };

        for entry in entries {
            let entry = entry.map_err(|error| unreadable_dir(dir, error))?;
            let path = entry.path();

            // Skips the `.tmp` files of interrupted writes.
            if path.extension().is_some_and(|extension| extension == "pem") {
                self.load_record(kind, &path)?;
            }
        }
        Ok(())
    }

    fn load_record(&mut self, kind: &'static str, path: &Path) -> Result<(), Error> {
        let label = file_label("issued certificate", path);
        let pem = file::read(path, "issued certificate", PEM_LEN_MAX)?;
        let mut certificates = pem::certificates(&pem, &label)?;
        let der = certificates.swap_remove(0); // the file's first certificate

        let remedy = "restore it from a backup, or move it away: it then counts as never issued";
        if kind == NODES_DIR {
            let leaf = Leaf::parse(der).map_err(|reason| identity_error(label, reason, remedy))?;
            self.add(leaf);
        } else {
            let parsed = x509::parse_certificate(&der)
                .map_err(|reason| identity_error(label, reason, remedy))?;
            self.add_enrolment_record(kind, parsed.serial, EnrolmentRecord { der, pem });
        }

        Ok(())
    }

    pub(super) fn add_enrolment_record(
        &mut self,
        kind: &'static str,
        serial: String,
        record: EnrolmentRecord,
    ) {
        self.enrolment_records.insert((kind, serial), record);
    }

    pub(super) fn enrolment_records(&self, kind: &str) -> Vec<EnrolmentRecord> {
        self.enrolment_records
            .iter()
            .filter(|((record_kind, _), _)| *record_kind == kind)
            .map(|(_, record)| record.clone())
            .collect()
    }

    pub(super) fn add(&mut self, leaf: Leaf) {
        // The pending grants were only for this certificate.
        if let Some(node) = &leaf.name.node {
            self.grants.remove(node);
        }

        self.leaves.insert(leaf.serial.clone(), leaf);
    }

    pub(super) fn get(&self, serial: &str) -> Option<&Leaf> {
        self.leaves.get(serial)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Leaf> {
        self.leaves.values()
    }

    /// The name for a node's next certificate, or for one that nodes share.
    pub(super) fn next_name(&self, cluster: &str, node: Option<NodeId>) -> SpiffeName {
        let mut name = SpiffeName {
            cluster: cluster.into(),
            zone: None,
            node,
        };

        let pinned_zone = name.node.as_ref().and_then(|node| self.zones.get(node));
        name.zone = match pinned_zone {
            Some(zone) => zone.clone(),
            None => self.newest(&name).and_then(|leaf| leaf.name.zone.clone()),
        };
        name
    }

    pub(super) fn pin_zone(&mut self, node: NodeId, zone: Option<String>) {
        self.zones.insert(node, zone);
    }

    pub(super) fn grant_next(&mut self, node: NodeId, grants: Grants) {
        self.grants.insert(node, grants);
    }

    pub(super) fn next_grants(&self, node: &NodeId) -> Option<Grants> {
        self.grants.get(node).cloned()
    }

    /// The newest certificate of a node: the one that begins last.
    pub(super) fn newest(&self, name: &SpiffeName) -> Option<&Leaf> {
        self.iter()
            .filter(|leaf| leaf.name.is_same_node(name))
            .max_by_key(|leaf| leaf.not_before)
    }

    /// Delays the start of `validity` by full seconds until no other certificate of the node shares
    /// it, but not beyond the end. Certificates have no finer resolution, and the newest must be
    /// identifiable.
    pub(super) fn with_unique_start(&self, name: &SpiffeName, validity: Validity) -> Validity {
        const SECOND: Duration = Duration::from_secs(1);

        let mut delayed = validity;
        loop {
            let next_start = delayed.not_before + SECOND;
            let can_be_delayed = next_start <= delayed.not_after;
            if !can_be_delayed || !self.has_start(name, delayed.not_before) {
                return delayed;
            }

            delayed.not_before = next_start;
        }
    }

    /// Whether a certificate of the node begins in the same second as `start`.
    fn has_start(&self, name: &SpiffeName, start: SystemTime) -> bool {
        self.iter()
            .filter(|leaf| leaf.name.is_same_node(name))
            .any(|leaf| unix_seconds(leaf.not_before) == unix_seconds(start))
    }

    /// Writes the records that are missing from `dir`. Files are only added, so concurrent writers
    /// lose nothing.
    pub(super) fn write_to(&self, dir: &Path) -> Result<(), Error> {
        let to_pem = |leaf: &Leaf| pem::encode("CERTIFICATE", &leaf.der).into_bytes();
        let leaves = self
            .leaves
            .iter()
            .map(|(serial, leaf)| (NODES_DIR, serial, to_pem(leaf)));
        let enrolment_records = self
            .enrolment_records
            .iter()
            .map(|((kind, serial), record)| (*kind, serial, record.pem.clone()));

        let mut missing = SmallMap::<_, Vec<_>>::new();
        for (kind, serial, bytes) in leaves.chain(enrolment_records) {
            let name = format!("{serial}.pem");
            if !dir.join(kind).join(&name).exists() {
                missing.entry(kind).or_default().push((name, bytes));
            }
        }

        for (kind, files) in &missing {
            let pending_files: Vec<_> = files
                .iter()
                .map(|(name, bytes)| public_file(name, bytes.clone()))
                .collect();
            file::write_all(&dir.join(kind), &pending_files)?;
        }

        Ok(())
    }
}

pub(super) fn unreadable_dir(dir: &Path, source: io::Error) -> Error {
    let remedy = "let the user this process runs as read it";
    Error::file("read", dir, source, remedy)
}

/// Whether a file is a ledger record: named by its serial number, in a directory called `issued`.
pub(super) fn is_record(path: &Path) -> bool {
    let Ok(real_path) = fs::canonicalize(path) else {
        return false;
    };
    let parent_name = real_path.parent().and_then(Path::file_name);
    if parent_name.is_none_or(|name| name != NODES_DIR) {
        return false;
    }

    let Some(name) = path.file_stem() else {
        return false;
    };
    serial_in(path).is_some_and(|serial| *name == *serial)
}

/// The serial number of the first certificate in a file.
fn serial_in(path: &Path) -> Option<String> {
    let text = file::read(path, "certificate", PEM_LEN_MAX).ok()?;
    let certificates = pem::certificates(&text, "").ok()?;
    let first_certificate = certificates.first()?;
    let parsed = x509::parse_certificate(first_certificate).ok()?;
    Some(parsed.serial)
}

/// Normalises a serial number: `4F:0A` and `0x4f0a` become `4f0a`.
pub(super) fn normalise_serial(text: &str) -> Option<String> {
    let text = text.trim().to_ascii_lowercase().replace(':', "");
    let unprefixed = text.strip_prefix("0x").unwrap_or(&text);
    let digits = unprefixed.trim_start_matches('0');

    let has_valid_len = (1..=SERIAL_DIGITS_MAX).contains(&digits.len());
    if !has_valid_len || !digits.bytes().all(|c| c.is_ascii_hexdigit()) {
        return None;
    }

    Some(digits.to_owned())
}
