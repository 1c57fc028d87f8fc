//! A token: one line with a certificate for `clientAuth`, its key, the hashes of the roots' keys,
//! and the addresses of the issuers. The line is
//! `phalanx-token-1.<base64url of MessagePack>.<checksum>`. No error quotes any of it.

use std::{
    fmt,
    path::Path,
    str::FromStr,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use bytes::Bytes;
use data_encoding::BASE64URL_NOPAD;
use phalanx_proto::{
    Error, NodeId,
    types::grants::Grants,
    util::display::{self, TOKEN_PREFIX},
};
use rustls::{
    pki_types::{CertificateDer, PrivateKeyDer},
    sign::CertifiedKey,
};
use zeroize::Zeroizing;

use crate::{
    identity::{
        Standing,
        crypto::digest,
        file::{self, file_label, identity_error},
        key::Key,
        spiffe::{cluster_name_problem, zone_name_problem},
        x509::{self, ParsedCertificate},
    },
    util::text,
};

const VERSION: &str = "1";
/// The number of hexadecimal digits in the checksum, which distinguishes a truncated or mistyped
/// token from one that is refused.
const CHECKSUM_LEN: usize = 8;
/// The maximum length of the input. A token has about 1,000 characters, and 30 more for each
/// issuer.
const LEN_MAX: u64 = 64 * 1024;
/// The bytes of a key's hash in the id of a group's node: 80 bits, so that nobody finds a key for
/// an existing id.
const SUFFIX_BYTES: usize = 10;
/// The maximum number of uses of a group token. An issuer counts them in one directory at each
/// enrolment.
const USES_MAX: u32 = 100_000;
const DEFAULT_TOKEN_TTL: Duration = Duration::from_hours(1);
const TOKEN_TTL_MIN: Duration = Duration::from_secs(1);
/// A line has a version, a payload and a checksum.
const FIELD_COUNT: usize = 3;
const HEX_DIGITS_PER_BYTE: usize = 2;
const COPY_AGAIN_REMEDY: &str = "copy the whole line that phalanx token printed, and nothing else";

/// A secret with which a host gets its first certificate from an
/// [`Issuer`](crate::identity::Issuer).
///
/// Needs the feature `authority`.
///
/// Give it to a node as [`Config::token_file`](crate::Config::token_file) or in `PHALANX_TOKEN`, or
/// call [`enrol`](Self::enrol). `Debug` shows only its public details.
///
/// # Examples
/// ```
/// use phalanx::{NodeId, certs::{Authority, Standing, Token, TokenTerms, Validity}};
///
/// let authority = Authority::generate("edge")?;
/// authority.create_issuer("fra", "issuer.example:7947", Validity::days(400))?;
/// assert_eq!(authority.issuers()[0].name, "fra");
///
/// let line = authority.create_token(&TokenTerms::for_node(NodeId::new("lb-4")?).in_zone("fra"))?.reveal();
/// let token: Token = line.parse()?; // on the new host
/// assert_eq!(token.info().zone.as_deref(), Some("fra"));
///
/// authority.revoke_token(&token.info().serial)?;
/// assert_eq!(authority.tokens()[0].standing, Standing::Revoked);
/// # Ok::<(), phalanx::Error>(())
/// ```
#[derive(Clone)]
pub struct Token {
    certificate: CertificateDer<'static>,
    key: Key,
    /// The hashes of the roots' keys, the issuing root's first.
    pub(super) pins: Vec<Bytes>,
    /// The `HOST:PORT` of each issuer. Never empty.
    pub(super) addresses: Vec<String>,
    info: TokenInfo,
}

/// The public details of a token.
///
/// Needs the feature `authority`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TokenInfo {
    /// The serial number in hexadecimal, by which it is revoked.
    pub serial: String,
    /// The cluster's name.
    pub cluster: String,
    /// The node's id, or the name of the group.
    pub name: NodeId,
    /// Whether it enrols a group. Each node's id is then the group's name, a hyphen, and 20 digits
    /// of its key's hash.
    pub is_group: bool,
    /// The zone that its certificates pin, if any.
    pub zone: Option<String>,
    /// The largest number of keys that one issuer certifies for this token.
    pub uses: u32,
    /// The time of its creation.
    pub since: SystemTime,
    /// The end of its validity.
    pub not_after: SystemTime,
    /// The status, as [`Authority::tokens`](crate::identity::Authority::tokens) reports it. Only
    /// the authority knows the status, so other calls always report `Valid`.
    pub standing: Standing,
    /// The grants of its nodes.
    pub grants: Grants,
    /// The serial number of the only issuer that accepts it, or `None` for a group.
    pub issuer: Option<String>,
    /// Whether the root that signed it is the one that a rotation is about to drop. It then knows
    /// no issuer of the new root.
    pub under_old_root: bool,
}

/// The parameters for [`Authority::create_token`](crate::identity::Authority::create_token). By
/// default a token lasts an hour.
///
/// Needs the feature `authority`.
///
/// # Examples
/// ```
/// use std::time::Duration;
/// use phalanx::{NodeId, certs::TokenTerms};
///
/// let terms = TokenTerms::for_group(NodeId::new("edge")?, 500).valid_for(Duration::from_hours(90 * 24));
/// # Ok::<(), phalanx::Error>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct TokenTerms {
    name: NodeId,
    /// `None` for a token for one node.
    uses: Option<u32>,
    zone: Option<String>,
    issuer: Option<String>,
    lifetime: Duration,
    grants: Grants,
}

impl TokenTerms {
    /// Creates the parameters for one node. The token works for one key, at one issuer.
    pub fn for_node(node: NodeId) -> Self {
        Self {
            name: node,
            uses: None,
            zone: None,
            issuer: None,
            lifetime: DEFAULT_TOKEN_TTL,
            grants: Grants::default(),
        }
    }

    /// Creates the parameters for the nodes of an autoscaling group. The token works at every
    /// issuer, and each issuer counts `uses` by itself.
    pub fn for_group(name: NodeId, uses: u32) -> Self {
        Self {
            uses: Some(uses),
            ..Self::for_node(name)
        }
    }

    /// Pins a zone in the certificates. A node without a configured zone takes this one.
    pub fn in_zone(self, zone: impl Into<String>) -> Self {
        Self {
            zone: Some(zone.into()),
            ..self
        }
    }

    /// Names the issuer of a token for one node. Default: the one named like the zone, or else the
    /// newest.
    pub fn at_issuer(self, name: impl Into<String>) -> Self {
        Self {
            issuer: Some(name.into()),
            ..self
        }
    }

    /// Sets how long the token is valid. The nodes that it has enrolled remain members after it
    /// expires.
    pub fn valid_for(self, lifetime: Duration) -> Self {
        Self { lifetime, ..self }
    }

    /// Sets the grants of the token's nodes. Only issuers that have those grants enrol and renew
    /// them.
    pub fn with_grants(self, grants: Grants) -> Self {
        Self { grants, ..self }
    }

    pub(in crate::identity) fn grants(&self) -> &Grants {
        &self.grants
    }

    pub(in crate::identity) fn name(&self) -> &NodeId {
        &self.name
    }

    pub(in crate::identity) fn node_id(&self) -> Option<&NodeId> {
        match self.uses {
            None => Some(&self.name),
            Some(_) => None,
        }
    }

    pub(in crate::identity) fn zone(&self) -> Option<&str> {
        self.zone.as_deref()
    }

    pub(in crate::identity) fn issuer(&self) -> Option<&str> {
        self.issuer.as_deref()
    }

    pub(in crate::identity) fn lifetime(&self) -> Duration {
        self.lifetime
    }

    /// Checks the parameters, and returns them as attributes for a certificate's subject.
    pub(in crate::identity) fn subject_attributes(
        &self,
    ) -> Result<Vec<(&'static str, String)>, Error> {
        if let Some(reason) = self.zone().and_then(zone_name_problem) {
            let remedy = "use 1 to 64 of A-Z a-z 0-9 . _ -";
            return Err(identity_error("the token's zone", reason, remedy));
        }
        if self.lifetime < TOKEN_TTL_MIN {
            let reason = "it is under a second";
            let remedy = "use a time such as 1h or 90d";
            return Err(identity_error("the token's lifetime", reason, remedy));
        }

        let mut attributes = match self.uses {
            None => vec![("node", self.name.to_string())],
            Some(uses) => self.group_attributes(uses)?,
        };
        if let Some(zone) = &self.zone {
            attributes.push(("zone", zone.clone()));
        }

        Ok(attributes)
    }

    fn group_attributes(&self, uses: u32) -> Result<Vec<(&'static str, String)>, Error> {
        if !(1..=USES_MAX).contains(&uses) {
            let reason = format!("they are {uses}");
            let remedy = format!("use 1 to {USES_MAX}");
            return Err(identity_error("the token's uses", reason, remedy));
        }
        if !is_valid_group_name(self.name.as_str()) {
            let reason = "it leaves no room in its nodes' ids";
            let remedy = "use at most 107 characters";
            return Err(identity_error("the group's name", reason, remedy));
        }

        Ok(vec![
            ("group", self.name.to_string()),
            ("uses", uses.to_string()),
        ])
    }
}

impl TokenInfo {
    /// Returns whether the token can enrol a node with this id.
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{NodeId, certs::{Authority, TokenTerms, Validity}};
    /// # let authority = Authority::generate("edge")?;
    /// # authority.create_issuer("fra", "issuer.example:7947", Validity::days(400))?;
    /// let token = authority.create_token(&TokenTerms::for_group(NodeId::new("edge")?, 500))?;
    /// assert!(token.info().may_enrol(&NodeId::new("edge-5f0c93a1d2e4b6778899")?));
    /// assert!(!token.info().may_enrol(&NodeId::new("edge-1")?));
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    #[must_use]
    pub fn may_enrol(&self, node: &NodeId) -> bool {
        if !self.is_group {
            return *node == self.name;
        }

        let Some((group, suffix)) = node.as_str().rsplit_once('-') else {
            return false;
        };
        let is_hash = suffix.len() == HEX_DIGITS_PER_BYTE * SUFFIX_BYTES
            && suffix.bytes().all(|c| c.is_ascii_hexdigit());
        group == self.name.as_str() && is_hash
    }

    /// The id that the token assigns to a public key.
    pub(super) fn node_for(&self, key: &[u8]) -> NodeId {
        if !self.is_group {
            return self.name.clone();
        }

        // The group's name leaves space for the hash: that was checked when the token was parsed.
        id_in_group(self.name.as_str(), key).unwrap_or_else(|| self.name.clone())
    }

    /// Parses a token's certificate, without verifying it.
    pub(in crate::identity) fn parse(
        der: &CertificateDer<'_>,
    ) -> Result<(Self, ParsedCertificate), String> {
        let parsed = x509::parse_certificate(der)?;
        let uri = x509::only_uri(der)?;
        let info = Self::from_certificate(&uri, &parsed)
            .ok_or("its certificate is not that of a token")?;
        Ok((info, parsed))
    }

    fn from_certificate(uri: &str, parsed: &ParsedCertificate) -> Option<Self> {
        let attributes = &parsed.attributes;
        let without_scheme = uri.strip_prefix("spiffe://")?;
        let (cluster, serial) = without_scheme.split_once("/token/")?;
        if serial != parsed.serial || cluster_name_problem(cluster).is_some() {
            return None;
        }

        let zone = attributes.get("zone");
        if zone.and_then(zone_name_problem).is_some() {
            return None;
        }

        let (name, uses, issuer) = if let Some(group) = attributes.get("group") {
            if !is_valid_group_name(group) {
                return None;
            }

            let uses_text = attributes.get("uses")?;
            let uses: u32 = uses_text.parse().ok()?;
            (group, uses, None)
        } else {
            let node = attributes.get("node")?;
            let issuer = attributes.get("issuer")?.to_owned();
            let uses = 1;
            (node, uses, Some(issuer))
        };

        let since_text = attributes.get("since")?;
        let since_seconds = since_text.parse().ok()?;
        let since = UNIX_EPOCH.checked_add(Duration::from_secs(since_seconds))?;
        let node_or_group = NodeId::new(name).ok()?;
        let is_group = issuer.is_none(); // only a token for one node names its issuer

        Some(Self {
            serial: serial.into(),
            cluster: cluster.into(),
            name: node_or_group,
            is_group,
            zone: zone.map(Into::into),
            uses,
            since,
            not_after: parsed.not_after,
            standing: Standing::Valid,
            grants: parsed.grants.clone(),
            issuer,
            under_old_root: false,
        })
    }

    /// Refuses an expired token.
    pub(super) fn check_unexpired(&self, now: SystemTime) -> Result<(), String> {
        if now <= self.not_after {
            return Ok(());
        }

        let expiry = x509::format_time(self.not_after);
        let now = x509::format_time(now);
        Err(format!("it expired at {expiry}; the clock says {now}"))
    }
}

/// Whether a group's name leaves space for the hash in its nodes' ids.
fn is_valid_group_name(group: &str) -> bool {
    let any_key = b""; // every key's hash has the same length
    id_in_group(group, any_key).is_some()
}

fn id_in_group(group: &str, key: &[u8]) -> Option<NodeId> {
    let suffix = x509::hex(&digest(key)[..SUFFIX_BYTES]);
    NodeId::new(format!("{group}-{suffix}")).ok()
}

/// Whether a group token made the id for that key.
pub(super) fn is_group_node_id(node: &str, key: &[u8]) -> bool {
    node.rsplit_once('-')
        .and_then(|(group, _)| id_in_group(group, key))
        .is_some_and(|id| id.as_str() == node)
}

/// The hash of a root's key, which does not change when the root is signed again.
pub(in crate::identity) fn root_pin(root: &CertificateDer<'_>) -> Option<Bytes> {
    x509::key_info(root).ok().map(|key| digest(&key))
}

impl Token {
    pub(in crate::identity) fn new(
        certificate: CertificateDer<'static>,
        key: Vec<u8>,
        pins: Vec<Bytes>,
        addresses: Vec<String>,
    ) -> Result<Self, Error> {
        let key = Key::from_bytes(PrivateKeyDer::Pkcs8(key.into()), "the token's key")?;
        let (info, _) = TokenInfo::parse(&certificate)
            .map_err(|reason| identity_error("token", reason, COPY_AGAIN_REMEDY))?;
        if addresses.is_empty() {
            let reason = "it names no issuer";
            return Err(identity_error("token", reason, COPY_AGAIN_REMEDY));
        }

        Ok(Self {
            certificate,
            key,
            pins,
            addresses,
            info,
        })
    }

    /// Reads a token from a file.
    ///
    /// # Errors
    /// - [`Error::File`] if the file cannot be read.
    /// - [`Error::Identity`] with the cause if it holds no complete token.
    ///
    /// # Examples
    /// ```
    /// assert!(phalanx::certs::Token::read_file("/no/such/file").is_err());
    /// ```
    pub fn read_file(path: impl AsRef<Path>) -> Result<Self, Error> {
        let path = path.as_ref();
        if display::is_token(&path.to_string_lossy()) {
            let reason = "it stands in place of a path";
            let remedy = "write it to a file, or set PHALANX_TOKEN";
            return Err(identity_error("token", reason, remedy));
        }

        if path.exists() && !path.is_file() {
            let reason = "it is not a regular file";
            let remedy = "name the file that has the token";
            return Err(identity_error(file_label("token", path), reason, remedy));
        }

        let contents = file::read(path, "token", LEN_MAX)?;
        let bytes = Zeroizing::new(contents);
        Self::parse(&bytes, &file_label("token", path))
    }

    pub(crate) fn parse(bytes: &[u8], label: &str) -> Result<Self, Error> {
        if bytes.len() as u64 > LEN_MAX {
            return Err(identity_error(
                label,
                "it is far too long",
                COPY_AGAIN_REMEDY,
            ));
        }
        let Ok(text) = text::decode(bytes) else {
            return Err(identity_error(label, "it is not UTF-8", "save it as UTF-8"));
        };

        let text = Zeroizing::new(text);
        let payload = extract_payload(text.trim())
            .map_err(|(reason, remedy)| identity_error(label, reason, remedy))?;

        // Invalid base64 passes only with a forged checksum. `decode` then refuses the empty
        // payload.
        let decoded = Zeroizing::new(
            BASE64URL_NOPAD
                .decode(payload.as_bytes())
                .unwrap_or_default(),
        );
        Self::decode(&decoded, label)
    }

    pub(crate) fn decode(payload: &[u8], label: &str) -> Result<Self, Error> {
        let unreadable =
            |_| identity_error(label, "its contents cannot be read", COPY_AGAIN_REMEDY);
        let (certificate, key, pins, addresses): (&[u8], &[u8], _, _) =
            rmp_serde::from_slice(payload).map_err(unreadable)?;

        Self::new(certificate.to_vec().into(), key.into(), pins, addresses)
    }

    /// Returns the token as one line. Anyone who has it can enrol, so keep it out of logs and
    /// command lines.
    ///
    /// # Examples
    /// See [`Token`].
    #[must_use]
    pub fn reveal(&self) -> String {
        let key_der = self.key.secret().map_or_default(PrivateKeyDer::secret_der);
        let certificate = serde_bytes::Bytes::new(&self.certificate);
        let key = serde_bytes::Bytes::new(key_der);

        // Writing to a `Vec` cannot fail.
        let fields = (certificate, key, &self.pins, &self.addresses);
        let packed = Zeroizing::new(rmp_serde::to_vec(&fields).unwrap_or_default());

        let payload = BASE64URL_NOPAD.encode(&packed);
        format!("{TOKEN_PREFIX}{VERSION}.{payload}.{}", checksum(&payload))
    }

    /// Writes the token to a file that only its owner may read.
    ///
    /// # Errors
    /// Returns [`Error::File`] or [`Error::Identity`] if its directory cannot be written.
    ///
    /// # Examples
    /// See [`Cluster::serve_issuer`](crate::Cluster::serve_issuer).
    pub fn write_to(&self, path: impl AsRef<Path>) -> Result<(), Error> {
        let line = self.reveal() + "\n";
        let is_secret = true;
        file::write(path.as_ref(), "token", line.into(), is_secret)
    }

    /// Returns the token's public details.
    ///
    /// # Examples
    /// See [`Token`].
    #[must_use]
    pub fn info(&self) -> &TokenInfo {
        &self.info
    }

    pub(in crate::identity) fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    pub(super) fn certified_key(&self) -> Arc<CertifiedKey> {
        let chain = vec![self.certificate.clone()];
        let signing_key = Arc::clone(self.key.signing_key());
        Arc::new(CertifiedKey::new(chain, signing_key))
    }
}

/// The encoded part of a token's line. `Err` has the reason and its remedy.
fn extract_payload(text: &str) -> Result<&str, (&'static str, &'static str)> {
    let damaged = |reason| Err((reason, COPY_AGAIN_REMEDY));

    let Some((before, rest)) = text.split_once(TOKEN_PREFIX) else {
        let reason = if text.is_empty() {
            "it is empty"
        } else if text.contains("-----BEGIN ") {
            "it is a key or a certificate, not a token"
        } else {
            "it does not begin with \"phalanx-token\", so it is no token or its beginning is cut off"
        };
        return damaged(reason);
    };

    let is_quote = |c| "\"'`‘’“”„«»".contains(c);
    let has_opening_quote = before.starts_with(is_quote);
    // If other text comes before the token, that text is reported instead of a closing quote.
    let has_only_closing_quote = before.is_empty() && rest.ends_with(is_quote);
    if has_opening_quote || has_only_closing_quote {
        return Err(("it is in quotes", "remove the quotes"));
    }
    if !before.is_empty() {
        return damaged("other text comes before it");
    }
    if rest.contains(TOKEN_PREFIX) {
        return damaged("it has several tokens");
    }

    verify_fields(rest)
}

/// Checks the version and the checksum in the text after a token's prefix, and returns the payload.
fn verify_fields(text: &str) -> Result<&str, (&'static str, &'static str)> {
    let damaged = |reason| Err((reason, COPY_AGAIN_REMEDY));

    let (line, trailing) = text.split_once(char::is_whitespace).unwrap_or((text, ""));
    let mut fields = line.splitn(FIELD_COUNT, '.');
    let version = fields.next();
    let payload = fields.next().unwrap_or_default();
    let stated_checksum = fields.next().unwrap_or_default();

    if stated_checksum.len() < CHECKSUM_LEN {
        if trailing.is_empty() {
            return damaged("it is cut short");
        }

        let reason = "it is wrapped over lines, or has spaces in it";
        return Err((reason, "join it into one line"));
    }

    if version.is_some_and(|version| version != VERSION) {
        let reason = "a newer version of phalanx made it";
        return Err((reason, "use that version here"));
    }
    if stated_checksum.len() > CHECKSUM_LEN || !trailing.is_empty() {
        return damaged("other text follows it");
    }
    if stated_checksum != checksum(payload) {
        return damaged("a part of it is missing or was changed");
    }

    Ok(payload)
}

fn checksum(payload: &str) -> String {
    let len_in_bytes = CHECKSUM_LEN / HEX_DIGITS_PER_BYTE;
    let hash = digest(payload.as_bytes());
    x509::hex(&hash[..len_in_bytes])
}

impl FromStr for Token {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        Self::parse(text.as_bytes(), "token")
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Token")
            .field("info", &self.info)
            .finish_non_exhaustive()
    }
}
