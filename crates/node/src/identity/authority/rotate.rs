//! Root rotation: both roots are trusted and the new one issues, until no node uses a certificate
//! of the old one.

use std::{fs, path::Path, time::SystemTime};

use phalanx_proto::{Error, NodeId};
use rustls::pki_types::CertificateDer;

use super::{
    Authority,
    ledger::{self, IssueLedger, Leaf, Standing, unreadable_dir},
    root::Root,
};
use crate::{
    identity::{
        file::{self, PEM_LEN_MAX, file_label, identity_error},
        pem, x509,
    },
    util::clock,
};

/// The maximum number of certificates that an error lists.
const LISTED_MAX: usize = 8;
/// The maximum depth of the search for certificates below a directory.
const DEPTH_MAX: usize = 8;

/// The progress of a root rotation.
///
/// Needs the feature `authority`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Rotation {
    /// Valid certificates of the old root that may still be in use. If empty, the rotation can be
    /// finished.
    pub waiting: Vec<Waiting>,
    /// The number of valid certificates on record under the new root.
    pub moved: usize,
    /// The expiry of the old root.
    pub old_root_not_after: SystemTime,
}

/// A certificate of the old root that a node may still use.
///
/// Needs the feature `authority`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Waiting {
    /// The serial number in hexadecimal.
    pub serial: String,
    /// The node, or `None` for a certificate that several nodes share.
    pub node_id: Option<NodeId>,
    /// The end of its validity.
    pub not_after: SystemTime,
    /// The serial number of the node's certificate under the new root, which it may not be using
    /// yet.
    pub renewed_as: Option<String>,
    /// Whether the certificate is among those [`Shown`].
    pub seen: bool,
    /// The issuer's name, if the certificate is an issuer's. The nodes that it has certified depend
    /// on the old root.
    pub issuer: Option<String>,
}

/// The certificates that nodes were seen to use, which prove that they have moved to a new root.
///
/// Needs the feature `authority`.
///
/// An authority knows what it issued, not what is in use. Add the nodes' certificate files, or the
/// certificates that they present in a handshake.
///
/// # Examples
/// ```
/// # use phalanx::{NodeId, certs::{Authority, Shown}};
/// # let dir = tempfile::tempdir()?;
/// # let mut authority = Authority::generate("edge")?;
/// # authority.issue(&NodeId::new("lb-1")?)?.write_to(dir.path().join("lb-1"))?;
/// authority.begin_rotation()?;
/// authority.renew(&NodeId::new("lb-1")?)?.write_to(dir.path().join("lb-1"))?;
/// assert!(authority.finish_rotation(&Shown::default()).is_err()); // does lb-1 use its new certificate?
///
/// let mut shown = Shown::default();
/// shown.add_path(dir.path())?; // lb-1/cert.pem
/// authority.finish_rotation(&shown)?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct Shown(Vec<CertificateDer<'static>>);

impl Shown {
    /// Adds the certificates of a PEM string, except CA certificates.
    ///
    /// # Errors
    /// Returns [`Error::Identity`] if the text holds no certificate, or one that cannot be read.
    ///
    /// # Examples
    /// ```
    /// assert!(phalanx::certs::Shown::default().add_pem(b"").is_err());
    /// ```
    pub fn add_pem(&mut self, pem: &[u8]) -> Result<(), Error> {
        self.add(pem, "certificate")
    }

    fn add(&mut self, pem: &[u8], label: &str) -> Result<(), Error> {
        for certificate in pem::certificates(pem, label)? {
            self.add_certificate(certificate, label)?;
        }
        Ok(())
    }

    fn add_certificate(
        &mut self,
        certificate: CertificateDer<'static>,
        label: &str,
    ) -> Result<(), Error> {
        let parsed = x509::parse_certificate(&certificate)
            .map_err(|reason| identity_error(label, reason, "copy the file again"))?;
        if !parsed.is_ca {
            self.0.push(certificate);
        }
        Ok(())
    }

    /// Adds a certificate in DER, as a node presents it in a handshake.
    ///
    /// # Errors
    /// Returns [`Error::Identity`] if the certificate cannot be read.
    ///
    /// # Examples
    /// ```
    /// assert!(phalanx::certs::Shown::default().add_der(b"").is_err());
    /// ```
    pub fn add_der(&mut self, der: &[u8]) -> Result<(), Error> {
        self.add_certificate(CertificateDer::from(der.to_vec()), "certificate")
    }

    /// Adds the certificates of a file, or of all `.pem` and `.crt` files in and below a directory
    /// that have any. Symbolic links and an authority's own records are skipped.
    ///
    /// # Errors
    /// Returns [`Error::File`] or [`Error::Identity`] if a file cannot be read.
    ///
    /// # Examples
    /// See [`Shown`].
    pub fn add_path(&mut self, path: impl AsRef<Path>) -> Result<(), Error> {
        let path = path.as_ref();
        if path.is_dir() {
            self.add_directory(path, DEPTH_MAX)
        } else {
            self.add_file(path)
        }
    }

    fn add_file(&mut self, path: &Path) -> Result<(), Error> {
        let pem = file::read(path, "certificate", PEM_LEN_MAX)?;
        self.add(&pem, &file_label("certificate", path))
    }

    fn add_directory(&mut self, dir: &Path, remaining_depth: usize) -> Result<(), Error> {
        let read_error = |source| unreadable_dir(dir, source);

        for entry in fs::read_dir(dir).map_err(read_error)? {
            let entry = entry.map_err(read_error)?;
            let path = entry.path();
            let file_type = entry.file_type().map_err(read_error)?;

            if file_type.is_dir() && remaining_depth > 0 {
                self.add_directory(&path, remaining_depth - 1)?;
            } else if file_type.is_file() {
                let may_have_certificate = is_node_certificate_file(&path)?;
                if may_have_certificate {
                    self.add_file(&path)?;
                }
            }
        }
        Ok(())
    }

    /// Returns how many certificates were added.
    ///
    /// # Examples
    /// ```
    /// assert_eq!(phalanx::certs::Shown::default().len(), 0);
    /// ```
    #[must_use]
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether no certificate was added.
    ///
    /// # Examples
    /// ```
    /// assert!(phalanx::certs::Shown::default().is_empty());
    /// ```
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Whether a file may have a node's certificate. Keys, revocation lists and ledger records in the
/// same directories do not count.
fn is_node_certificate_file(path: &Path) -> Result<bool, Error> {
    let is_pem = path
        .extension()
        .is_some_and(|extension| extension == "pem" || extension == "crt");
    if !is_pem {
        return Ok(false);
    }

    let text = file::read(path, "certificate", file::CRL_LEN_MAX)?;
    Ok(pem::may_hold_certificate(&text) && !ledger::is_record(path))
}

/// # Replacing the root
impl Authority {
    /// Makes a second root and issues under it from now on. The old root stays trusted. Continue
    /// with these steps:
    ///
    /// 1. Write the authority, and give every node its [`Authority::ca_pem`], which now has both
    ///    roots. A node that has not got it would refuse the new certificates.
    /// 2. Renew the certificate of every node.
    /// 3. [`Authority::finish_rotation`], and give every node the CA file with the new root alone.
    ///
    /// # Errors
    /// Returns [`Error::Identity`] if a rotation is in progress already.
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{NodeId, certs::Authority};
    /// let mut authority = Authority::generate("edge")?;
    /// let old = authority.issue(&NodeId::new("lb-1")?)?;
    /// authority.begin_rotation()?;
    /// let waiting = authority.rotation(&Default::default()).expect("under way").waiting;
    /// assert_eq!(waiting[0].node_id, old.node_id());
    /// assert!(authority.begin_rotation().is_err());
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn begin_rotation(&mut self) -> Result<(), Error> {
        if self.previous.is_some() {
            let reason = "one is under way already";
            let remedy =
                "finish it before the next: phalanx ca rotate status shows what it waits for";
            return Err(identity_error("rotation", reason, remedy));
        }

        let next = Root::generate(&self.cluster)?;
        let old = std::mem::replace(&mut self.current, next);
        self.previous = Some(old);
        Ok(())
    }

    /// Returns the rotation in progress, if any.
    ///
    /// The rotation waits for each valid certificate of the old root that is in `presented`. It
    /// also waits for each such certificate on record, until `presented` proves that its node has
    /// moved to the new root.
    ///
    /// The rotation waits for a shared certificate until it is revoked or expires, since any node
    /// may still use it.
    ///
    /// # Examples
    /// See [`Authority::begin_rotation`].
    #[must_use]
    pub fn rotation(&self, presented: &Shown) -> Option<Rotation> {
        let old = self.previous.as_ref()?;

        let mut waiting = self.waiting_nodes(old, presented);
        waiting.extend(self.waiting_issuers());

        let moved = self
            .issued()
            .iter()
            .filter(|leaf| leaf.standing == Standing::Valid && !leaf.under_old_root)
            .count();

        Some(Rotation {
            waiting,
            moved,
            old_root_not_after: old.not_after,
        })
    }

    /// The valid node certificates of the `old` root that may still be in use.
    fn waiting_nodes(&self, old: &Root, presented: &Shown) -> Vec<Waiting> {
        let now = clock::wall_now();

        let mut seen_old = Vec::new();
        let mut seen_new = Vec::new();
        for certificate in &presented.0 {
            let Ok(leaf) = Leaf::parse(certificate.clone()) else {
                continue;
            };

            // The caller supplies these certificates, so check the signature and not only the
            // issuer's name.
            if self.current.check_issued(certificate).is_ok() {
                seen_new.push(leaf);
            } else if old.check_issued(certificate).is_ok() {
                seen_old.push(leaf);
            }
        }

        let ledger = self.ledger();
        let mut waiting: Vec<Waiting> = Vec::new();
        for leaf in ledger.iter().chain(&seen_old) {
            let is_valid = old.is_named(&leaf.issuer)
                && leaf.not_after > now
                && !old.is_revoked(&leaf.raw_serial);
            // A presented certificate may be on record too.
            let is_duplicate = || waiting.iter().any(|other| other.serial == leaf.serial);
            if !is_valid || is_duplicate() {
                continue;
            }

            // A shared certificate names no node, so nothing proves that all its users have moved.
            let is_shared = leaf.name.node.is_none();
            let has_moved = !is_shared && has_node(&seen_new, leaf) && !has_node(&seen_old, leaf);
            if has_moved {
                continue;
            }

            waiting.push(Waiting {
                serial: leaf.serial.clone(),
                node_id: leaf.name.node.clone(),
                not_after: leaf.not_after,
                renewed_as: renewal_serial(leaf, &ledger, &self.current, now),
                seen: seen_old.iter().any(|other| other.serial == leaf.serial),
                issuer: None,
            });
        }

        // The order is by node, and then by expiry.
        waiting.sort_by(|a, b| (&a.node_id, a.not_after).cmp(&(&b.node_id, b.not_after)));
        waiting
    }

    /// The valid issuers of the old root.
    fn waiting_issuers(&self) -> impl Iterator<Item = Waiting> {
        self.issuers()
            .into_iter()
            .filter(|issuer| issuer.under_old_root && issuer.standing == Standing::Valid)
            .map(|issuer| Waiting {
                serial: issuer.serial,
                node_id: None,
                not_after: issuer.not_after,
                renewed_as: None,
                seen: false,
                issuer: Some(issuer.name),
            })
    }

    /// Drops the old root. Write the authority afterwards, then give every node the CA file with
    /// the new root alone.
    ///
    /// # Errors
    /// Returns [`Error::Identity`] if no rotation is in progress, or if it still waits for
    /// something ([`Authority::rotation`]): a node that presents a certificate of the old root
    /// would be refused. Nothing was changed then.
    ///
    /// # Examples
    /// See [`Shown`].
    pub fn finish_rotation(&mut self, presented: &Shown) -> Result<(), Error> {
        let Some(rotation) = self.rotation(presented) else {
            let remedy = "nothing is left to finish; begin one with phalanx ca rotate begin";
            return Err(identity_error("rotation", "none is under way", remedy));
        };
        if !rotation.waiting.is_empty() {
            return Err(still_waiting_error(&rotation.waiting));
        }

        if let Some(old) = self.previous.take() {
            self.dropped_roots.push(old.certificate);
        }
        Ok(())
    }
}

/// Whether one of `leaves` names the same node as `leaf`.
fn has_node(leaves: &[Leaf], leaf: &Leaf) -> bool {
    leaves
        .iter()
        .any(|other| other.name.is_same_node(&leaf.name))
}

fn still_waiting_error(waiting: &[Waiting]) -> Error {
    let descriptions: Vec<_> = waiting
        .iter()
        .take(LISTED_MAX)
        .map(ToString::to_string)
        .collect();
    let listed = descriptions.join(", ");
    let unlisted_count = waiting.len().saturating_sub(LISTED_MAX);
    let more = match unlisted_count {
        0 => String::new(),
        more => format!(", and {more} more"),
    };

    let reason = format!("the old root cannot be dropped, nodes may still show {listed}{more}");
    let remedy =
        "renew these nodes, then show what they use, or revoke what is not in use any more";
    identity_error("rotation", reason, remedy)
}

/// The serial number of the newest unexpired certificate that `root` has issued to the node of
/// `leaf`.
fn renewal_serial(
    leaf: &Leaf,
    ledger: &IssueLedger,
    root: &Root,
    now: SystemTime,
) -> Option<String> {
    ledger
        .iter()
        .filter(|other| other.name.is_same_node(&leaf.name))
        .filter(|other| root.is_named(&other.issuer) && other.not_after > now)
        .max_by_key(|other| other.not_before)
        .map(|other| other.serial.clone())
}

impl std::fmt::Display for Waiting {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if let Some(node) = &self.node_id {
            write!(f, "{node}'s {}", self.serial)
        } else if let Some(issuer) = &self.issuer {
            write!(f, "a certificate of issuer {issuer} ({})", self.serial)
        } else {
            write!(f, "the shared {}", self.serial)
        }
    }
}
