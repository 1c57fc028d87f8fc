//! A host's files during its enrolment. The new key is written to `<key>.new` before an issuer sees
//! it, so that a retry requests a certificate for the same key. The certificate is written last: a
//! host that has it has all its files.

use std::{
    fmt,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::SystemTime,
};

use bytes::Bytes;
use phalanx_proto::{Error, NodeId, internals::ErrorInternals, types::roles::FleetRoles};
use rcgen::{CertificateParams, KeyPair, PublicKeyData as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::{
    contacts::Contacts,
    issuer_check::{ExpectedRoots, IssuerClient, pinned_roots},
    token::{Token, is_group_node_id, root_pin},
};
use crate::{
    identity::{
        Identity, Labels, RevocationList,
        authorities::parse_ca_file,
        authority::builders::{failed_to, key_pem, new_key, read_key_pair, unix_seconds},
        bundle::{FilePaths, Files},
        file::{self, PEM_LEN_MAX, file_label, identity_error},
        key::Key,
        pem,
        spiffe::SpiffeName,
        subject_attributes::EnrolmentOrigin,
        trust::Policy,
        x509::{self, ParsedCertificate},
    },
    util::files,
};

pub(crate) const NEW_TOKEN_REMEDY: &str = "make a new token: phalanx token";

/// A host that is about to enrol. Creating one writes nothing.
pub(crate) struct EnrollingHost {
    token: Token,
    files: FilePaths,
    key: KeyPair,
}

/// An issuer's answer to an enrolling host, not yet checked.
pub(crate) struct EnrolmentAnswer<'a> {
    pub(crate) chain: &'a [Bytes],
    pub(crate) roots: &'a [Bytes],
    pub(crate) crls: &'a [Bytes],
    pub(crate) seeds: &'a [SocketAddr],
    pub(crate) roles: Option<&'a FleetRoles>,
}

/// The state of the certificate that a host has already.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OldCertificate {
    /// The certificate may be in use.
    MaybeInUse,
    /// The running node has let it expire.
    Expired,
    Revoked,
    /// A live node on another host has the same key, as after a copy of a disk image.
    Cloned,
}

/// The files and directories that `store_key` has created, innermost first.
#[must_use]
pub(crate) struct CreatedPaths(Vec<PathBuf>);

impl CreatedPaths {
    /// Removes the paths. Call this only for a key that no issuer can have recorded.
    pub(crate) fn remove_all(self) {
        for path in self.0 {
            let removed = files::remove(&path);
            if removed.is_err() {
                let _ = files::remove_dir(&path); // the caller reports the error that led here
            }
        }
    }
}

/// Whether a node needs its token to start: it has no certificate, or it belongs to a group and its
/// certificate has expired.
pub(crate) fn needs_token(cert: &Path, now: SystemTime) -> bool {
    let parsed = match read_certificate(cert) {
        Ok(Some((_, parsed))) => parsed,
        Ok(None) => return true,
        Err(_) => return false,
    };
    if parsed.not_after >= now {
        return false;
    }

    let origin = parsed.attributes.enrolment_origin();
    origin.is_some_and(|origin| is_group_node_id(origin.node, &parsed.key))
}

/// The node's identity, if that token has enrolled it already and the certificate is still valid.
pub(crate) fn enrolled_by(token: &Token, files: &FilePaths, now: SystemTime) -> Option<Identity> {
    let Ok(Some((_, parsed))) = read_certificate(&files.cert) else {
        return None;
    };
    if !is_enrolled_by(token, &parsed) || now >= parsed.not_after {
        return None;
    }

    let contents = Files::read(files).ok()?;
    let no_name_rule = None;
    contents.load(no_name_rule).ok()
}

/// The certificate in a file, if there is such a file.
fn read_certificate(
    cert: &Path,
) -> Result<Option<(CertificateDer<'static>, ParsedCertificate)>, Error> {
    let metadata = cert.symlink_metadata();
    if metadata.is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound) {
        return Ok(None);
    }

    let label = file_label("certificate", cert);
    let pem = file::read(cert, "certificate", PEM_LEN_MAX)?;
    let mut certificates = pem::certificates(&pem, &label)?;
    let der = certificates.swap_remove(0); // the file's first certificate
    let parsed = x509::parse_certificate(&der)
        .map_err(|reason| identity_error(label, reason, "move it away"))?;
    Ok(Some((der, parsed)))
}

impl EnrollingHost {
    pub(crate) fn new(token: Token, files: FilePaths, now: SystemTime) -> Result<Self, Error> {
        Self::replacing(OldCertificate::MaybeInUse, token, files, now)
    }

    /// Checks that the token may write these files, and chooses the key.
    pub(crate) fn replacing(
        old: OldCertificate,
        token: Token,
        files: FilePaths,
        now: SystemTime,
    ) -> Result<Self, Error> {
        token
            .info()
            .check_unexpired(now)
            .map_err(|reason| identity_error("token", reason, NEW_TOKEN_REMEDY))?;
        if !files.are_distinct() {
            let reason = "the files that it fills share a name";
            let remedy = "name a file each as tls.ca, tls.cert, tls.key and tls.crl";
            return Err(identity_error("token", reason, remedy));
        }

        // Refuses a CA file of another cluster.
        existing_roots(&token, &files.ca)?;

        let reusable_key = Self::reusable_key(old, &token, &files, now)?;
        let key = match reusable_key {
            Some(key) => key,
            None => new_key()?,
        };
        Ok(Self { token, files, key })
    }

    /// The key on disk with which the host must enrol, if any. Refuses a certificate that the token
    /// may not replace.
    fn reusable_key(
        old: OldCertificate,
        token: &Token,
        files: &FilePaths,
        now: SystemTime,
    ) -> Result<Option<KeyPair>, Error> {
        let Some((der, parsed)) = read_certificate(&files.cert)? else {
            // A key without a certificate was made for this purpose, and must not be overwritten.
            let pending = pending_key(&files.key)?;
            if pending.is_some() {
                return Ok(pending);
            }
            return read_key(&files.key);
        };

        // A new key gives a node of a group a new id.
        if old == OldCertificate::Cloned {
            if !is_token_for_same_group(token, &parsed) {
                let reason = "it is no token of this node's group";
                return Err(identity_error("token", reason, NEW_TOKEN_REMEDY));
            }

            let pending = pending_key(&files.key)?;
            return Ok(pending.filter(|key| key.der_bytes() != parsed.key));
        }

        // The issuer has recorded that key for this token.
        if is_enrolled_by(token, &parsed) {
            return read_key(&files.key);
        }

        // A node of a group keeps its id only with its key.
        if old == OldCertificate::Expired && is_token_for_same_group(token, &parsed) {
            return read_key(&files.key);
        }

        let is_revoked_group_node =
            old == OldCertificate::Revoked && is_token_for_same_group(token, &parsed);
        if !is_revoked_group_node {
            check_replaceable(token, &der, &parsed, &files.cert, now)?;
        }

        // The old key may be the reason why the node was revoked, so a pending copy of it is not
        // reused.
        let pending = pending_key(&files.key)?;
        Ok(pending.filter(|key| key.der_bytes() != parsed.key))
    }

    pub(crate) fn node_id(&self) -> NodeId {
        self.token.info().node_for(self.key.der_bytes())
    }

    pub(crate) fn token(&self) -> &Token {
        &self.token
    }

    /// The addresses of the issuers that accept the token. Only the first accepts a token for one
    /// node.
    pub(crate) fn issuers(&self) -> &[String] {
        if self.token.info().is_group {
            &self.token.addresses
        } else {
            &self.token.addresses[..1]
        }
    }

    pub(crate) fn issuer_client(&self) -> IssuerClient {
        let cluster = self.token.info().cluster.clone();
        let roots = ExpectedRoots::Pinned(self.token.pins.clone());
        IssuerClient {
            certified_key: self.token.certified_key(),
            cluster,
            roots,
        }
    }

    /// The signing request, in DER.
    pub(crate) fn request(&self) -> Result<Bytes, Error> {
        let request = CertificateParams::default()
            .serialize_request(&self.key)
            .map_err(failed_to("make the request"))?;
        Ok(request.der().to_vec().into())
    }

    /// Refuses a group's token unless it was created after the revocation of the host's current id.
    /// An issuer cannot check that, since a new key has a new id.
    pub(crate) fn check_readmitted(&self, crls: &[Bytes]) -> Result<(), Error> {
        let Some((_, parsed)) = read_certificate(&self.files.cert)? else {
            return Ok(());
        };
        let Some(old_origin) = parsed.attributes.enrolment_origin() else {
            return Ok(());
        };
        if !is_token_for_same_group(&self.token, &parsed) {
            return Ok(());
        }

        let info = self.token.info();
        let new_origin = EnrolmentOrigin {
            node: old_origin.node,
            token: &info.serial,
            token_created_at: unix_seconds(info.since),
        };
        let no_signers = [];
        let no_label = "";
        let is_revoked = crls
            .iter()
            .filter_map(|der| RevocationList::parse(&der[..].into(), &no_signers, no_label).ok())
            .any(|crl| crl.revokes_enrolled(new_origin));
        if is_revoked {
            let reason = format!("{} was revoked after it was made", old_origin.node);
            return Err(identity_error("token", reason, NEW_TOKEN_REMEDY));
        }

        Ok(())
    }

    /// Writes the key to `<key>.new`, and returns the paths that had to be created for that.
    pub(crate) fn store_key(&self) -> Result<CreatedPaths, Error> {
        let path = pending_path(&self.files.key);
        let missing = path
            .ancestors()
            .take_while(|path| !path.as_os_str().is_empty() && !path.exists());
        let created = CreatedPaths(missing.map(Into::into).collect());

        let encoded = key_pem(&self.key);
        let is_secret = true;
        match file::write(&path, "private key", encoded, is_secret) {
            Ok(()) => Ok(created),
            Err(error) => {
                created.remove_all();
                Err(error)
            }
        }
    }

    /// Checks an issuer's answer, and writes the node's files. A CA file or revocation list that
    /// exists is kept.
    pub(crate) fn complete(
        &self,
        answer: &EnrolmentAnswer<'_>,
        policy: Policy,
        now: SystemTime,
    ) -> Result<Identity, Error> {
        let FilePaths { ca, cert, crl, .. } = &self.files;

        let existing = existing_roots(&self.token, ca)?;
        let has_ca_file = existing.is_some();
        let roots = match existing {
            Some(roots) => roots,
            None => pinned_roots(&self.token.pins, &to_certificates(answer.roots)),
        };
        let identity = self.checked_identity(roots, to_certificates(answer.chain))?;

        let crls: Vec<_> = answer.crls.iter().map(|der| der.to_vec().into()).collect();
        let with_crls = identity
            .clone()
            .with_lists(&crls, "the issuer's revocation lists")?;
        with_crls.check_usable(policy, now)?;
        self.check_readmitted(&with_crls.crl_ders())?;

        if !has_ca_file {
            let ca_pem = pem::certificates_pem(identity.roots());
            let is_secret = false;
            file::write(ca, "CA file", ca_pem, is_secret)?;
        }
        if let Some(crl) = crl {
            write_crls(crl, &with_crls, policy)?;
        }

        let seeds = answer.seeds.iter().copied();
        let mut contacts = Contacts::new(self.token.addresses.clone(), seeds);
        contacts.roles = answer.roles.cloned();
        contacts.write_beside(cert)?;

        self.write_key_and_chain(identity.chain())?;
        let contents = Files::read(&self.files)?;
        let no_name_rule = None;
        contents.load(no_name_rule)
    }

    fn write_key_and_chain(&self, chain: &[CertificateDer<'static>]) -> Result<(), Error> {
        let FilePaths { cert, key, .. } = &self.files;

        // After a crash, a certificate beside another key would fail every start. Without a
        // certificate, the node enrols again.
        let old = read_certificate(cert)?;
        let certifies_other_key = old.is_some_and(|(_, parsed)| parsed.key != self.key.der_bytes());
        if certifies_other_key {
            files::remove(cert)
                .map_err(|source| Error::file("remove", cert, source, "check its directory"))?;
        }

        let encoded = key_pem(&self.key);
        let is_secret = true;
        file::write(key, "private key", encoded, is_secret)?;

        let is_secret = false;
        file::write(cert, "certificate", pem::certificates_pem(chain), is_secret)?;

        let _ = files::remove(&pending_path(key)); // a copy that remains is ignored
        Ok(())
    }

    /// Builds the node's identity, after checking that the chain is the one that was requested.
    fn checked_identity(
        &self,
        roots: Vec<CertificateDer<'static>>,
        chain: Vec<CertificateDer<'static>>,
    ) -> Result<Identity, Error> {
        let labels = Labels {
            cert: "the issuer's answer".into(),
            ..Labels::for_strings()
        };
        let info = self.token.info();
        let invalid_answer =
            |reason| identity_error(&labels.cert, reason, "check the issuer's log and version");

        if chain.is_empty() || roots.is_empty() {
            return Err(invalid_answer(
                "it lacks the certificate or the token's root",
            ));
        }

        let secret = PrivateKeyDer::Pkcs8(self.key.serialize_der().into());
        let key = Key::from_bytes(secret, &labels.key)?;
        let no_name_rule = None;
        let identity = Identity::from_key(roots, chain, key, no_name_rule, &labels)?;

        let name = SpiffeName {
            cluster: info.cluster.clone(),
            zone: info.zone.clone(),
            node: Some(self.node_id()),
        };
        if identity.certificate.name != name || !identity.is_enrolled() {
            return Err(invalid_answer(
                "it certifies another node than the token names",
            ));
        }
        if identity.grants() != info.grants {
            return Err(invalid_answer("it has other grants than the token"));
        }

        Ok(identity)
    }
}

impl fmt::Debug for EnrollingHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EnrollingHost")
            .field("token", &self.token)
            .finish_non_exhaustive()
    }
}

pub(super) fn to_certificates(ders: &[Bytes]) -> Vec<CertificateDer<'static>> {
    ders.iter()
        .map(|der| CertificateDer::from(der.to_vec()))
        .collect()
}

/// Writes the identity's revocation lists to `crl_path`, unless that exists. Adds the issuer's own
/// list if the policy requires one.
fn write_crls(crl_path: &Path, identity: &Identity, policy: Policy) -> Result<(), Error> {
    if !crl_path.exists() {
        // Only verified lists are written: any other would fail the next start.
        let crls = identity.lists();
        if crls.is_empty() {
            let reason = "it has no revocation list";
            let remedy = "set tls.crl at the issuer";
            return Err(identity_error("the issuer's answer", reason, remedy));
        }

        let crl_pem = pem::crls_pem(crls.iter().map(|crl| &crl.der[..]));
        let is_secret = false;
        file::write(crl_path, "revocation list", crl_pem, is_secret)?;
    }

    if policy.crl_required {
        identity.write_issuer_crl(crl_path)?;
    }
    Ok(())
}

/// The roots in a CA file that exists already. One of them must be the token's.
fn existing_roots(token: &Token, ca: &Path) -> Result<Option<Vec<CertificateDer<'static>>>, Error> {
    if !ca.exists() {
        return Ok(None);
    }

    let label = file_label("CA file", ca);
    let ca_pem = file::read(ca, "CA file", PEM_LEN_MAX)?;
    let roots = parse_ca_file(&ca_pem, &label)?;

    let has_token_root = roots
        .iter()
        .filter_map(root_pin)
        .any(|pin| token.pins.first() == Some(&pin));
    if has_token_root {
        return Ok(Some(roots));
    }

    let cluster = &token.info().cluster;
    let reason =
        format!("it is of another cluster: the {label} lacks the root of its cluster {cluster:?}");
    let remedy = "use a token of this host's cluster, or a new directory";
    Err(identity_error("token", reason, remedy))
}

/// Whether a certificate comes from this token.
fn is_enrolled_by(token: &Token, parsed: &ParsedCertificate) -> bool {
    let origin = parsed.attributes.enrolment_origin();
    origin.is_some_and(|origin| origin.token == token.info().serial)
}

/// Whether a group token is for the group of a certificate's node.
fn is_token_for_same_group(token: &Token, parsed: &ParsedCertificate) -> bool {
    if !token.info().is_group {
        return false;
    }

    let node = token.info().node_for(&parsed.key);
    let origin = parsed.attributes.enrolment_origin();
    origin.is_some_and(|origin| origin.node == node.as_str())
}

/// Refuses to overwrite a valid certificate of another node.
fn check_replaceable(
    token: &Token,
    der: &CertificateDer<'_>,
    parsed: &ParsedCertificate,
    cert: &Path,
    now: SystemTime,
) -> Result<(), Error> {
    let node = SpiffeName::from_certificate(der)
        .ok()
        .and_then(|name| name.node);
    let info = token.info();
    let is_same_node = !info.is_group && node.as_ref() == Some(&info.name);
    let has_expired = parsed.not_after < now;
    if has_expired || is_same_node {
        return Ok(());
    }

    let owner = match node {
        Some(node) => node.to_string(),
        None => "another owner".into(),
    };
    let reason = format!("it is a valid one of {owner}, which the token would replace");
    let remedy = "choose a new directory, or remove the certificate and its key";
    let label = file_label("certificate", cert);
    Err(identity_error(label, reason, remedy))
}

fn pending_path(key: &Path) -> PathBuf {
    let mut path = key.as_os_str().to_owned();
    path.push(".new");
    path.into()
}

/// Reads the key that an earlier attempt has left in `<key>.new`, if any.
fn pending_key(key: &Path) -> Result<Option<KeyPair>, Error> {
    read_key(&pending_path(key))
}

fn read_key(path: &Path) -> Result<Option<KeyPair>, Error> {
    if !path.exists() {
        return Ok(None);
    }
    read_key_pair(path, "private key").map(Some)
}
