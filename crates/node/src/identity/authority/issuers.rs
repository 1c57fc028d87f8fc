//! The authority's part in enrolment: it makes and revokes issuers and tokens, and revokes enrolled
//! nodes by id.

use std::{cmp::Reverse, path::Path, time::SystemTime};

use phalanx_proto::{Error, NodeId, types::grants::Grants, util::display};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, ExtendedKeyUsagePurpose, IsCa,
    KeyUsagePurpose,
};

use super::{
    Authority,
    builders::{
        CLOCK_SKEW_MAX, Validity, base_params, common_name, leaf_params, new_key, serial_hex,
        unix_seconds, uri,
    },
    ledger::{self, EnrolmentRecord, ISSUERS_DIR, SERIAL_DISPLAY_LEN_MAX, Standing, TOKENS_DIR},
    root::Revocations,
};
use crate::{
    identity::{
        ALLOW_ISSUERS_REMEDY,
        crl::{serial_for_node, serial_for_token_nodes},
        enrolment::{
            issuer::{Issuer, IssuerInfo, address_problem},
            token::{Token, TokenInfo, TokenTerms, root_pin},
        },
        file::{self, identity_error},
        pem,
        spiffe::zone_name_problem,
        subject_attributes::SubjectAttributes,
        x509::{self, ParsedCertificate},
    },
    util::clock,
};

/// The maximum time by which a revocation can be ahead of the clock and still delay a group's
/// token.
const REVOCATION_LEAD_SECS_MAX: i64 = 60;

/// # Issuers
impl Authority {
    /// Lets the root have issuers. A root with `pathlen:0` is signed again for that, with the same
    /// key and name. Returns whether that was needed. Existing certificates stay valid. Give
    /// [`Authority::ca_pem`] to every node before any host enrols.
    ///
    /// # Errors
    /// Returns [`Error::Identity`] if another program made the root, and its name or extensions
    /// cannot be copied.
    ///
    /// # Examples
    /// ```
    /// assert!(!phalanx::certs::Authority::generate("edge")?.allow_issuers()?); // a new root allows them
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn allow_issuers(&mut self) -> Result<bool, Error> {
        if self.allows_issuers() {
            return Ok(false);
        }

        let certificate = self.current.sign_again_allowing_issuers(&self.cluster)?;
        let old = std::mem::replace(&mut self.current.certificate, certificate);
        self.dropped_roots.push(old);
        Ok(true)
    }

    fn allows_issuers(&self) -> bool {
        x509::parse_certificate(&self.current.certificate)
            .is_ok_and(|root| root.path_len != Some(0))
    }

    /// Makes an issuer: an intermediate key, with which a node enrols and renews others while the
    /// root stays offline. `address` is the `HOST:PORT` at which they reach it over UDP.
    ///
    /// # Errors
    /// Returns [`Error::Identity`] if the name or the address is invalid, the root has expired, or
    /// it [allows no issuers](Authority::allow_issuers).
    ///
    /// # Examples
    /// See [`Token`].
    pub fn create_issuer(
        &self,
        name: &str,
        address: &str,
        validity: Validity,
    ) -> Result<Issuer, Error> {
        self.create_issuer_granted(name, address, validity, &Grants::default())
    }

    /// Makes an issuer that can enrol and renew nodes with these grants. Its key can give them to
    /// anybody until the issuer is revoked, even after it has expired.
    ///
    /// # Errors
    /// Fails like [`Authority::create_issuer`], and if there are more than 32 grants.
    ///
    /// # Examples
    /// ```
    /// # use phalanx::{NodeId, certs::{Authority, Grants, TokenTerms, Validity}};
    /// let authority = Authority::generate("edge")?;
    /// let drains = Grants::writes("drain")?;
    /// authority.create_issuer_granted("ops", "issuer.example:7947", Validity::days(400), &drains)?;
    /// authority.create_token(&TokenTerms::for_node(NodeId::new("deploy")?).with_grants(drains))?;
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn create_issuer_granted(
        &self,
        name: &str,
        address: &str,
        validity: Validity,
        grants: &Grants,
    ) -> Result<Issuer, Error> {
        if let Some(reason) = zone_name_problem(name) {
            let remedy = "use 1 to 64 of A-Z a-z 0-9 . _ -";
            return Err(identity_error("the issuer's name", reason, remedy));
        }

        if let Some(reason) = address_problem(address) {
            let remedy =
                "use the HOST:PORT at which nodes reach the issuer, such as issuer.example:7947";
            let label = format!("address {}", display::quoted(address));
            return Err(identity_error(label, reason, remedy));
        }

        if !self.allows_issuers() {
            let label = "the authority's certificate";
            let reason = "it allows no issuer below it (pathlen:0)";
            return Err(identity_error(label, reason, ALLOW_ISSUERS_REMEDY));
        }

        let params = self.issuer_params(name, address, validity)?;
        let key = new_key()?;
        let certificate = self.current.certify(&params, &key, grants)?;
        let issuer = Issuer::new(certificate, key, "the new issuer")?;

        // The root revokes the issuer's nodes, so this revocation list stays empty. It exists to
        // satisfy `tls.crl-required`.
        let previous_crl_number = 0;
        let revocations = Revocations::sign(&issuer.signer(), previous_crl_number, Vec::new())?;
        let crl = revocations.der;

        let der = issuer.certificate().clone();
        let pem = [pem::certificates_pem([&der]), pem::crls_pem([&crl[..]])].concat();
        let record = EnrolmentRecord { der, pem };
        self.ledger()
            .add_enrolment_record(ISSUERS_DIR, serial_hex(&params), record);

        Ok(issuer)
    }

    fn issuer_params(
        &self,
        name: &str,
        address: &str,
        validity: Validity,
    ) -> Result<CertificateParams, Error> {
        let validity = self.cap_at_root_expiry(validity)?;
        let mut params = base_params(validity)?;

        // The subject is unique, because revocation lists are matched to their issuers by name.
        let serial = serial_hex(&params);
        let mut subject = common_name(format!("phalanx issuer {serial}"));
        SubjectAttributes::add_to(&mut subject, &[("address", address.into())]);
        params.distinguished_name = subject;

        let spiffe_id = format!("spiffe://{}/issuer/{name}", self.cluster);
        params.subject_alt_names = vec![uri(&spiffe_id)?];
        let path_len_max = 0; // an issuer certifies no further issuers
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(path_len_max));
        params.use_authority_key_identifier_extension = true; // RFC 5280 §4.2.1.1
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];

        Ok(params)
    }

    /// Returns the issuers on record, sorted by name and then by expiry.
    ///
    /// # Examples
    /// See [`Token`].
    #[must_use]
    pub fn issuers(&self) -> Vec<IssuerInfo> {
        let records = self.ledger().enrolment_records(ISSUERS_DIR);
        let mut issuers: Vec<_> = records
            .iter()
            .filter_map(|record| self.describe_issuer(record))
            .collect();

        issuers.sort_by(|a, b| (&a.name, a.not_after).cmp(&(&b.name, b.not_after)));
        issuers
    }

    fn describe_issuer(&self, record: &EnrolmentRecord) -> Option<IssuerInfo> {
        let (info, parsed) = IssuerInfo::parse(&record.der).ok()?;

        let under_old_root = self.is_old_root(&parsed.issuer);
        Some(IssuerInfo {
            standing: self.parsed_status(&parsed),
            under_old_root,
            ..info
        })
    }

    /// Revokes an issuer by its serial number, and with it every certificate that it made. To
    /// retire an issuer without that, stop it and let its nodes renew elsewhere first.
    ///
    /// # Errors
    /// Returns [`Error::Identity`] if the issuer is not on record.
    ///
    /// # Examples
    /// ```
    /// # use phalanx::certs::{Authority, Standing, Validity};
    /// let authority = Authority::generate("edge")?;
    /// let issuer = authority.create_issuer("fra", "issuer.example:7947", Validity::days(400))?;
    /// authority.revoke_issuer(&issuer.info().serial)?;
    /// assert_eq!(authority.issuers()[0].standing, Standing::Revoked);
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn revoke_issuer(&self, serial: &str) -> Result<(), Error> {
        self.revoke_enrolment_record(ISSUERS_DIR, serial, "see phalanx issuer list")?;
        Ok(())
    }

    /// Writes the revocation list as [`Authority::write_crl`] does, and adds the empty list of each
    /// valid issuer. Nodes with `tls.crl-required` need those to admit enrolled nodes.
    ///
    /// # Errors
    /// Fails like [`Authority::write_crl`].
    ///
    /// # Examples
    /// ```
    /// # let dir = tempfile::tempdir()?;
    /// phalanx::certs::Authority::generate("edge")?.write_crl_with_issuers(dir.path().join("crl.pem"))?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn write_crl_with_issuers(&self, path: impl AsRef<Path>) -> Result<(), Error> {
        let mut crl_pem = self.crl_pem();

        let records = self.ledger().enrolment_records(ISSUERS_DIR);
        for record in records {
            let issuer = self.describe_issuer(&record);
            if issuer.is_some_and(|issuer| issuer.standing == Standing::Valid) {
                let crls = pem::revocation_lists(&record.pem, "the record of an issuer")?;
                crl_pem.extend(pem::crls_pem(crls.iter().map(AsRef::as_ref)));
            }
        }

        let is_secret = false;
        file::write(path.as_ref(), "revocation list", crl_pem, is_secret)
    }
}

impl Issuer {
    /// Signs an empty revocation list, in DER. It has the lowest number, so the list on record at
    /// the authority replaces it.
    pub(crate) fn empty_crl(&self) -> Result<Vec<u8>, Error> {
        let crl_number = 1;
        let revocations = Revocations::sign_numbered(&self.signer(), crl_number, Vec::new())?;
        Ok(revocations.der.to_vec())
    }
}

/// # Tokens
impl Authority {
    /// Makes a token, with which a host gets its first certificate from an issuer.
    ///
    /// # Errors
    /// Returns [`Error::Identity`] if the parameters are invalid, or no valid issuer on record has
    /// the grants. Like [`Authority::issue`], it refuses to give a node or a group fewer grants
    /// than it has.
    ///
    /// # Examples
    /// See [`Token`].
    pub fn create_token(&self, params: &TokenTerms) -> Result<Token, Error> {
        let now = clock::wall_now();
        let mut attributes = params.subject_attributes()?;
        let issuers = self.issuers_for(params)?;

        let created_at = if let Some(node) = params.node_id() {
            self.refuse_demotion(node, params.grants())?;
            // A token for one node is valid only at the first issuer.
            attributes.push(("issuer", issuers[0].serial.clone()));
            self.timestamp_after_node_revocation(node, unix_seconds(now))
        } else {
            self.refuse_group_demotion(params.name(), params.grants())?;
            self.timestamp_after_recent_revocations(unix_seconds(now))
        };
        attributes.push(("since", created_at.to_string()));

        let not_after = now
            .checked_add(params.lifetime())
            .unwrap_or(self.current.not_after);
        let validity = Validity::between(now - CLOCK_SKEW_MAX, not_after);
        let cert_params = self.token_params(validity, &attributes)?;

        let key = new_key()?;
        let der = self.current.certify(&cert_params, &key, params.grants())?;

        let pins = self
            .roots()
            .filter_map(|root| root_pin(&root.certificate))
            .collect();
        let addresses = issuers.into_iter().map(|issuer| issuer.address).collect();
        let token = Token::new(der.clone(), key.serialize_der(), pins, addresses)?;

        let serial = serial_hex(&cert_params);
        let pem = pem::certificates_pem([&der]);
        let record = EnrolmentRecord { der, pem };
        self.ledger()
            .add_enrolment_record(TOKENS_DIR, serial, record);

        Ok(token)
    }

    fn token_params(
        &self,
        validity: Validity,
        attributes: &[(&'static str, String)],
    ) -> Result<CertificateParams, Error> {
        let validity = self.cap_at_root_expiry(validity)?;
        let params = base_params(validity)?;

        let mut subject = DistinguishedName::new();
        SubjectAttributes::add_to(&mut subject, attributes);

        let serial = serial_hex(&params);
        let name = format!("spiffe://{}/token/{serial}", self.cluster);
        let purposes = [ExtendedKeyUsagePurpose::ClientAuth];
        leaf_params(params, &name, subject, &purposes)
    }

    /// The timestamp for a node's new token, in Unix seconds. It is later than the revocation of
    /// the node's id, so that a revocation in the current second does not invalidate the token.
    fn timestamp_after_node_revocation(&self, node: &NodeId, now: i64) -> i64 {
        self.roots()
            .filter_map(|root| root.revoked_at(&serial_for_node(node.as_str())))
            .map(|revoked_at| revoked_at + 1)
            .fold(now, i64::max)
    }

    /// The timestamp for a group's new token, in Unix seconds. It is later than the revocations of
    /// the current second, so that the token readmits their hosts. Revocation lists name nodes by
    /// hashes, so the entries of one group cannot be distinguished from the others.
    fn timestamp_after_recent_revocations(&self, now: i64) -> i64 {
        // A revocation is ahead of the clock if it followed such a token. A revocation that is far
        // ahead has its timestamp from a wrong clock, and is ignored.
        let recent = now..now + REVOCATION_LEAD_SECS_MAX;

        let mut created_at = now;
        for root in self.roots() {
            for (_, revoked_at) in &root.revocations().revoked {
                if recent.contains(revoked_at) {
                    created_at = created_at.max(revoked_at + 1);
                }
            }
        }
        created_at
    }

    /// The issuers for a new token, at least one. A token for one node is valid only at the first.
    fn issuers_for(&self, params: &TokenTerms) -> Result<Vec<IssuerInfo>, Error> {
        let mut issuers = self.issuers();
        issuers.retain(|issuer| issuer.standing == Standing::Valid && !issuer.under_old_root);

        let preferred_name = params.issuer().or(params.zone());
        // The preferred issuers come first. Among equals, the one that expires last comes first.
        issuers.sort_by_key(|issuer| {
            let is_preferred = Some(issuer.name.as_str()) == preferred_name;
            (!is_preferred, Reverse(issuer.not_after))
        });

        let Some(first) = issuers.first() else {
            let reason = "no valid issuer is on record";
            let remedy = "make one: phalanx issuer create";
            return Err(identity_error("token", reason, remedy));
        };
        if let Some(name) = params.issuer()
            && first.name != name
        {
            let label = format!("issuer {}", display::quoted(name));
            let reason = "no valid one has that name";
            return Err(identity_error(label, reason, "see phalanx issuer list"));
        }

        retain_issuers_with_grants(params, issuers)
    }

    /// Returns the tokens on record, oldest first. The authority does not know which were used.
    ///
    /// # Examples
    /// See [`Token`].
    #[must_use]
    pub fn tokens(&self) -> Vec<TokenInfo> {
        let records = self.ledger().enrolment_records(TOKENS_DIR);
        let mut tokens: Vec<_> = records
            .iter()
            .filter_map(|record| self.describe_token(record))
            .collect();

        tokens.sort_by_key(|token| token.since);
        tokens
    }

    fn describe_token(&self, record: &EnrolmentRecord) -> Option<TokenInfo> {
        let (info, parsed) = TokenInfo::parse(&record.der).ok()?;

        let under_old_root = self.is_old_root(&parsed.issuer);
        Some(TokenInfo {
            standing: self.parsed_status(&parsed),
            under_old_root,
            ..info
        })
    }

    /// Revokes a token by its serial number, so that it enrols nobody. The nodes that it has
    /// enrolled stay.
    ///
    /// # Errors
    /// Returns [`Error::Identity`] if the token is not on record.
    ///
    /// # Examples
    /// See [`Token`].
    pub fn revoke_token(&self, serial: &str) -> Result<(), Error> {
        self.revoke_enrolment_record(TOKENS_DIR, serial, "see phalanx token list")?;
        Ok(())
    }

    /// Revokes a token, and every node that the token has enrolled.
    ///
    /// # Errors
    /// Fails like [`Authority::revoke_token`].
    ///
    /// # Examples
    /// ```
    /// assert!(phalanx::certs::Authority::generate("edge")?.revoke_token_with_nodes("4f0a").is_err());
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn revoke_token_with_nodes(&self, serial: &str) -> Result<(), Error> {
        let serial = self.revoke_enrolment_record(TOKENS_DIR, serial, "see phalanx token list")?;
        let entries = [serial_for_token_nodes(&serial)];

        // Its nodes may have renewed under the other root since.
        for root in self.roots() {
            root.revoke(&entries)?;
        }
        Ok(())
    }

    /// Revokes every certificate that issuers have made or will make for an id, from the tokens
    /// that exist now. A new token for the id works. Unlike [`Authority::revoke_node`], this needs
    /// no record, and so it cannot detect a misspelt id.
    ///
    /// A group's token can still enrol a new key, which gets a new id. The revoked host does not do
    /// that by itself, but somebody who has stolen the token can. [`Authority::revoke_token`]
    /// prevents it.
    ///
    /// # Errors
    /// Returns [`Error::Identity`] if the list cannot be signed.
    ///
    /// # Examples
    /// ```
    /// phalanx::certs::Authority::generate("edge")?.revoke_id(&phalanx::NodeId::new("lb-4")?)?;
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn revoke_id(&self, node: &NodeId) -> Result<(), Error> {
        // A token's timestamp is ahead of the clock if the token immediately followed a revocation,
        // or if the clock was set back.
        let token_timestamps = self
            .tokens()
            .into_iter()
            .filter(|token| token.may_enrol(node))
            .map(|token| token.since);
        let latest = token_timestamps.fold(clock::wall_now(), SystemTime::max);
        let revoked_at = unix_seconds(latest);

        for root in self.roots() {
            root.revoke_as_of(&serial_for_node(node.as_str()), revoked_at)?;
        }
        Ok(())
    }

    /// Revokes an issuer or a token, and returns its serial number in normal form.
    fn revoke_enrolment_record(
        &self,
        kind: &str,
        serial: &str,
        remedy: &str,
    ) -> Result<String, Error> {
        let normalised = ledger::normalise_serial(serial);
        let records = self.ledger().enrolment_records(kind);
        let certificate = records
            .iter()
            .filter_map(|record| x509::parse_certificate(&record.der).ok())
            .find(|parsed| Some(&parsed.serial) == normalised.as_ref());

        let Some(parsed) = certificate else {
            let label = format!(
                "serial number {:?}",
                display::truncated(serial, SERIAL_DISPLAY_LEN_MAX)
            );
            let reason = format!("none of this authority's {kind} has it");
            return Err(identity_error(label, reason, remedy));
        };

        if let Some(root) = self.root_by_name(&parsed.issuer) {
            root.revoke(std::slice::from_ref(&parsed.serial_number))?;
        }
        Ok(parsed.serial)
    }

    fn parsed_status(&self, parsed: &ParsedCertificate) -> Standing {
        self.certificate_status(&parsed.issuer, &parsed.serial_number, parsed.not_after)
    }
}

/// Keeps the issuers that have a token's grants. An issuer that `params` names must be among them.
fn retain_issuers_with_grants(
    params: &TokenTerms,
    mut issuers: Vec<IssuerInfo>,
) -> Result<Vec<IssuerInfo>, Error> {
    let grants = params.grants();
    issuers.retain(|issuer| issuer.grants.covers(grants));

    let remedy = "use one from phalanx issuer create --grant, or issue the certificate here: phalanx node issue --grant";
    let Some(first) = issuers.first() else {
        let reason = format!("no valid issuer may grant {grants}");
        return Err(identity_error("token", reason, remedy));
    };

    // The named issuer is sorted first, so another in its place means that it was removed.
    if let Some(name) = params.issuer()
        && first.name != name
    {
        let reason = format!("issuer {name} may not grant {grants}");
        return Err(identity_error("token", reason, remedy));
    }

    Ok(issuers)
}
