//! The `node` commands: issue, csr, sign, renew, revoke and list.

use std::{path::Path, time::SystemTime};

use phalanx::{
    NodeId,
    certs::{Authority, Grants, Inspected, Issued, SigningRequest, Standing, TokenInfo, Validity},
};
use serde_json::{Value, json};

use super::{
    authority,
    grants::{OperatorsBefore, adoption_advice, grants_suffix},
};
use crate::{
    options::{CertificateOptions, RevokeOptions},
    report::{Failure, Report, dir_option, shell_quoted, utc},
};

pub(crate) fn issue(
    dir: &Path,
    id: &str,
    out: &Path,
    options: &CertificateOptions,
) -> Result<Report, Failure> {
    let id = NodeId::new(id)?;
    let authority = authority::load(dir)?;

    let is_current =
        |leaf: &Issued| leaf.node_id.as_ref() == Some(&id) && leaf.standing == Standing::Valid;
    if let Some(leaf) = authority.issued().into_iter().find(is_current) {
        return Err(already_issued(&id, &leaf, dir, out, options));
    }

    let key = out.join("key.pem");
    if key.symlink_metadata().is_ok() {
        let message = format!(
            "private key {}: it is there already; choose another directory",
            key.display()
        );
        return Err(Failure::new(message));
    }

    let validity = apply_options(&authority, &id, options)?;
    let identity = authority.issue_for(&id, validity)?;
    let leaf = NewCertificate::new(
        &id,
        identity.serial(),
        identity.not_after(),
        options,
        &authority,
    );

    authority.write_to(dir)?;
    identity
        .write_to(out)
        .map_err(|error| leaf.write_failure(&error))?;

    Ok(leaf
        .report(format!("issued a certificate to {id}"), out)
        .line("  key.pem    its key: move it, do not leave a copy here")
        .next(copy_step(out))
        .next("phalanx doctor --config FILE   (on the node, before it starts)"))
}

/// The failure of `node issue` for a node that has a valid certificate.
fn already_issued(
    id: &NodeId,
    leaf: &Issued,
    dir: &Path,
    out: &Path,
    options: &CertificateOptions,
) -> Failure {
    let serial = &leaf.serial;
    let out = shell_quoted(out);
    let dir = dir_option(dir);
    let grants: Vec<_> = options
        .grant
        .iter()
        .map(|grant| format!(" --grant {}", shell_quoted(grant.to_string().as_ref())))
        .collect();

    Failure::new(format!(
        "node {id}: it has a certificate already ({serial}, valid until {}); to replace it: phalanx \
         node renew {id}{} --out {out}{dir}; two nodes may not share an id",
        utc(leaf.not_after),
        grants.concat()
    ))
}

/// Sets the requested zone and grants, and returns the validity of the node's next certificate.
fn apply_options(
    authority: &Authority,
    id: &NodeId,
    options: &CertificateOptions,
) -> Result<Validity, phalanx::Error> {
    if let Some(zone) = &options.zone {
        let zone = (!zone.is_empty()).then_some(zone.as_str());
        authority.pin_zone(id, zone)?;
    }
    if !options.grant.is_empty() {
        let grants = options.grant.iter().cloned().collect();
        authority.grant_next(id, &grants);
    }

    authority.validity(options.days)
}

pub(crate) fn csr(id: &str, out: &Path, keep_key: bool) -> Result<Report, Failure> {
    let id = NodeId::new(id)?;
    let request = if keep_key {
        SigningRequest::with_key_file(&id, out.join("key.pem"))?
    } else {
        SigningRequest::generate(&id)?
    };
    let paths = request.write_to(out)?;

    let key_origin = if keep_key {
        "the key that was there"
    } else {
        "a new key"
    };
    let summary = format!("made a signing request for {key_origin} of {id}");
    let request_line = format!("  {}  the request, for the authority", paths.csr.display());
    let next_step = format!(
        "phalanx node sign {} --id {id} --out certs/{id}   (where the authority is)",
        shell_quoted(&paths.csr)
    );

    Ok(Report::new(summary)
        .line(format!("  {}  the key; it stays here", paths.key.display()))
        .line(request_line)
        .next(next_step)
        .field("node_id", id.as_str())
        .field("key", paths.key.display().to_string())
        .field("csr", paths.csr.display().to_string()))
}

pub(crate) fn sign(
    dir: &Path,
    csr: &Path,
    id: &str,
    out: &Path,
    options: &CertificateOptions,
) -> Result<Report, Failure> {
    let id = NodeId::new(id)?;
    let authority = authority::load(dir)?;
    let validity = apply_options(&authority, &id, options)?;

    // A directory without a key belongs to no node, and may serve one request after another.
    if out.join("key.pem").exists() {
        refuse_foreign_key(out, &id)?;
    }

    let certificate = authority.sign_csr_file(csr, &id, validity)?;
    let leaf = NewCertificate::new(
        &id,
        certificate.serial(),
        certificate.not_after(),
        options,
        &authority,
    );

    authority.write_to(dir)?;
    certificate
        .write_to(out)
        .map_err(|error| leaf.write_failure(&error))?;

    let summary = format!("certified the key of {} as {id}'s", csr.display());
    let mut report = leaf.report(summary, out);

    let ignored = requested_extensions(csr);
    if !ignored.is_empty() {
        let line = format!("  ignored    the request asks for {}", ignored.join(", "));
        report = report.line(line);
    }

    let next_step = format!(
        "copy ca.pem and cert.pem from {} to the node, beside its key.pem",
        shell_quoted(out)
    );
    Ok(report.field("ignored", ignored).next(next_step))
}

/// The requested extensions, which the authority ignores.
fn requested_extensions(csr: &Path) -> Vec<String> {
    let contents = Inspected::read_file(csr).unwrap_or_default();
    let request = contents
        .into_iter()
        .find(|item| matches!(item, Inspected::Request(_)));
    let Some(Inspected::Request(request)) = request else {
        return Vec::new();
    };

    let mut requested = request.asks_for;
    if request.asks_for_authority {
        requested.push("the rights of an authority".into());
    }
    requested
}

pub(crate) fn renew(
    dir: &Path,
    id: &str,
    out: &Path,
    options: &CertificateOptions,
    keep_key: bool,
) -> Result<Report, Failure> {
    let id = NodeId::new(id)?;
    let authority = authority::load(dir)?;
    let validity = apply_options(&authority, &id, options)?;
    refuse_foreign_key(out, &id)?;

    let leaf = if keep_key {
        let certificate = authority.renew_certificate(&id, validity)?;
        let leaf = NewCertificate::new(
            &id,
            certificate.serial(),
            certificate.not_after(),
            options,
            &authority,
        );

        authority.write_to(dir)?;
        certificate
            .write_to(out)
            .map_err(|error| leaf.write_failure(&error))?;
        leaf
    } else {
        let identity = authority.renew_for(&id, validity)?;
        let leaf = NewCertificate::new(
            &id,
            identity.serial(),
            identity.not_after(),
            options,
            &authority,
        );

        authority.write_to(dir)?;
        identity
            .write_to(out)
            .map_err(|error| leaf.write_failure(&error))?;
        leaf
    };

    let key_origin = if keep_key {
        "the key that it has"
    } else {
        "a new key"
    };
    let summary = format!("renewed the certificate of {id}, with {key_origin}");
    Ok(leaf
        .report(summary, out)
        .field("key_kept", keep_key)
        .next(copy_step(out))
        .next("reload the node's identity"))
}

pub(crate) fn revoke(
    options: &RevokeOptions,
    target: Option<&str>,
    cert: Option<&Path>,
    force: bool,
) -> Result<Report, Failure> {
    let dir = &options.home.dir;
    let authority = authority::load(dir)?;
    let operators_before = OperatorsBefore::new(&authority);

    let mut enrolled = None;
    let revoked = if let Some(cert) = cert {
        let leaf = authority.revoke_certificate_file(cert)?;
        vec![leaf]
    } else if let Some(target) = target {
        enrolled = enrolled_id(&authority, target, force);
        revoke_id_or_serial(&authority, target, enrolled.is_some())?
    } else {
        Vec::new() // clap requires one of the two
    };

    if let Some(id) = &enrolled {
        authority.revoke_id(id)?;
    }
    operators_before.store_revocations(&authority, options)?;

    let group = enrolled
        .as_ref()
        .and_then(|id| enrolling_group(&authority, id));

    let target = target.unwrap_or_default();
    let summary = if group.is_some() {
        format!(
            "revoked {target}: its certificates and their renewals; a new token readmits its host"
        )
    } else if enrolled.is_some() {
        format!(
            "revoked {target}: its certificates, their renewals and its tokens; a new token readmits the id"
        )
    } else {
        match revoked.len() {
            0 => format!("{target}: no certificate of it is in force"),
            1 => "revoked 1 certificate".into(),
            count => format!("revoked {count} certificates"),
        }
    };

    let certificate_lines = revoked
        .iter()
        .map(|leaf| format!("  {}  {}", leaf.serial, holder(leaf)));
    let tokens_notice = group.and_then(|group| valid_tokens_notice(&authority, &group, dir));
    let advice = revocation_advice(&authority, &revoked, enrolled.as_ref());
    let entries: Vec<_> = revoked.iter().map(certificate_as_json).collect();

    Ok(Report::new(summary)
        .lines(certificate_lines)
        .lines(tokens_notice)
        .warning(advice)
        .field("revoked_id", enrolled.as_ref().map(NodeId::as_str))
        .field("revoked", entries)
        .next(authority::publish_command(dir)))
}

/// Revokes the certificates of the node that `target` names, or the certificate with that serial
/// number. A serial number is also a possible id, so the authority's records decide.
fn revoke_id_or_serial(
    authority: &Authority,
    target: &str,
    is_enrolled: bool,
) -> Result<Vec<Issued>, Failure> {
    let issued = authority.issued();
    let mut node_ids = issued.iter().filter_map(|leaf| leaf.node_id.as_ref());
    let is_node = node_ids.any(|id| id.as_str() == target);

    let Ok(id) = NodeId::new(target) else {
        let leaf = authority.revoke_serial(target)?;
        return Ok(vec![leaf]);
    };
    if is_node {
        return Ok(authority.revoke_node(&id)?);
    }
    if is_enrolled {
        // An issuer has signed the node's certificates, so the caller revokes the id instead.
        return Ok(Vec::new());
    }

    match authority.revoke_serial(target) {
        Ok(leaf) => Ok(vec![leaf]),
        // The user probably meant a node, so return the result for an id.
        Err(_) if !looks_like_serial(target) => Ok(authority.revoke_node(&id)?),
        Err(error) => Err(Failure::new(error)),
    }
}

/// The id that `target` names, if `force` is set or a token on record can have enrolled that id.
fn enrolled_id(authority: &Authority, target: &str, force: bool) -> Option<NodeId> {
    let id = NodeId::new(target).ok()?;
    let is_enrolled = force || authority.tokens().iter().any(|token| token.may_enrol(&id));
    is_enrolled.then_some(id)
}

/// The group whose tokens can have enrolled a node.
fn enrolling_group(authority: &Authority, id: &NodeId) -> Option<NodeId> {
    let token = authority
        .tokens()
        .into_iter()
        .find(|token| token.is_group && token.may_enrol(id))?;
    Some(token.name)
}

/// A notice that a group has valid tokens, which stay valid when one of its nodes is revoked.
fn valid_tokens_notice(authority: &Authority, group: &NodeId, dir: &Path) -> Option<String> {
    let is_valid = |token: &TokenInfo| token.name == *group && token.standing == Standing::Valid;
    if !authority.tokens().iter().any(is_valid) {
        return None;
    }

    Some(format!(
        "  the tokens of {group} stay valid, and whoever has one can enrol under a new id; to end them: phalanx \
         token revoke {group}{}",
        dir_option(dir)
    ))
}

/// The advice after a revocation, if the revoked certificates or the enrolled id have grants.
fn revocation_advice(
    authority: &Authority,
    revoked: &[Issued],
    enrolled: Option<&NodeId>,
) -> Option<String> {
    let mut tokens = authority.tokens();
    tokens.retain(|token| enrolled.is_some_and(|id| token.may_enrol(id)));

    let certificate_grants = revoked.iter().map(|leaf| &leaf.grants);
    let token_grants = tokens.iter().map(|token| &token.grants);
    let adoption = adoption_advice(authority, certificate_grants.chain(token_grants))?;

    let remaining = authority
        .issued()
        .into_iter()
        .find(|other| keeps_grants(other, revoked));
    let Some(id) = remaining.and_then(|other| other.node_id) else {
        return Some(adoption);
    };

    Some(format!(
        "{id} keeps its grants by other certificates, until you revoke its id; {adoption}"
    ))
}

/// Whether a certificate still gives grants to the node of a revoked one.
fn keeps_grants(other: &Issued, revoked: &[Issued]) -> bool {
    matches!(other.standing, Standing::Valid | Standing::Expired)
        && !other.grants.is_empty()
        && revoked.iter().any(|leaf| leaf.node_id == other.node_id)
}

fn looks_like_serial(text: &str) -> bool {
    /// Shorter hexadecimal strings are more probably ids.
    const SERIAL_LEN_MIN: usize = 16;

    // The `x` is that of a `0x` prefix.
    let is_serial_byte = |byte: u8| byte.is_ascii_hexdigit() || byte == b':' || byte == b'x';
    text.len() >= SERIAL_LEN_MIN && text.bytes().all(is_serial_byte)
}

pub(crate) fn list(dir: &Path) -> Result<Report, Failure> {
    let authority = authority::load(dir)?;
    let issued = authority.issued();

    let count = issued.len();
    let cluster = authority.cluster_name();
    let mut report = Report::new(format!("{count} on record for cluster {cluster}"));

    for leaf in &issued {
        let root_suffix = if leaf.under_old_root {
            "  under the old root"
        } else {
            ""
        };
        let status = leaf.standing;
        let expires_at = utc(leaf.not_after);
        let line = format!(
            "  {}  {status:<7}  until {expires_at}  {}{root_suffix}",
            leaf.serial,
            holder(leaf)
        );
        report = report.line(line);
    }

    let entries: Vec<_> = issued.iter().map(certificate_as_json).collect();
    Ok(report.field("cluster", cluster).field("issued", entries))
}

fn holder(leaf: &Issued) -> String {
    let name = match &leaf.node_id {
        Some(id) => id.to_string(),
        None => "shared by nodes".into(),
    };
    name + &grants_suffix(&leaf.grants)
}

fn certificate_as_json(leaf: &Issued) -> Value {
    json!({
        "serial": leaf.serial,
        "node_id": leaf.node_id.as_ref().map(NodeId::as_str),
        "zone": leaf.zone,
        "not_before": utc(leaf.not_before),
        "not_after": utc(leaf.not_after),
        "standing": leaf.standing.as_str(),
        "under_old_root": leaf.under_old_root,
        "grants": leaf.grants,
    })
}

/// A newly issued certificate.
struct NewCertificate<'a> {
    id: &'a NodeId,
    serial: String,
    expires_at: String,
    /// The reason why its expiry differs from the requested one.
    expiry_remark: Option<String>,
    grants: Grants,
}

impl<'a> NewCertificate<'a> {
    fn new(
        id: &'a NodeId,
        serial: &str,
        not_after: SystemTime,
        options: &CertificateOptions,
        authority: &Authority,
    ) -> Self {
        let days = options.days;
        let expiry_remark = if not_after > Validity::days(days).not_after {
            Some(format!(
                "asked for {days} days: a renewal ends no earlier than what it replaces"
            ))
        } else if not_after == authority.not_after() {
            Some(format!(
                "asked for {days} days: the authority itself ends then; move to another root: phalanx ca rotate begin"
            ))
        } else {
            None
        };

        let recorded = authority
            .issued()
            .into_iter()
            .find(|leaf| leaf.serial == serial);
        let grants = recorded.map_or_default(|leaf| leaf.grants);

        Self {
            id,
            serial: serial.to_owned(),
            expires_at: utc(not_after),
            expiry_remark,
            grants,
        }
    }

    fn report(&self, summary: String, out: &Path) -> Report {
        let serial = self.serial.as_str();
        let expires_at = self.expires_at.as_str();
        let certificate_line =
            format!("  cert.pem   serial number {serial}, valid until {expires_at}");
        let remark = self.expiry_remark.as_ref();

        Report::new(summary + &grants_suffix(&self.grants))
            .line(format!("  in {}", out.display()))
            .line(certificate_line)
            .lines(remark.map(|remark| format!("             ({remark})")))
            .line("  ca.pem     the trusted roots")
            .field("dir", out.display().to_string())
            .field("node_id", self.id.as_str())
            .field("serial", serial)
            .field("not_after", expires_at)
            .field("note", self.expiry_remark.clone())
            .field("grants", json!(self.grants))
    }

    /// The failure for a certificate that is already on record, but whose files could not be
    /// written.
    fn write_failure(&self, error: &phalanx::Error) -> Failure {
        let id = self.id;
        let serial = &self.serial;
        Failure::new(format!(
            "{error}; certificate {serial} is on record, but nobody has it: once that is fixed, phalanx \
             node renew {id}, and phalanx node revoke {serial}"
        ))
    }
}

/// Refuses to overwrite a key, unless it belongs to `id`.
pub(super) fn refuse_foreign_key(out: &Path, id: &NodeId) -> Result<(), Failure> {
    let cert = out.join("cert.pem");
    if !cert.exists() {
        return Ok(());
    }

    let name_suffix = format!("/node/{id}");
    let contents = Inspected::read_file(&cert).map_err(|error| match error {
        // The library's remedy assumes that the user named this file.
        phalanx::Error::Identity {
            what: label,
            fault: reason,
            ..
        } => {
            let remedy =
                format!("remove it if the directory is {id}'s, or choose another with --out");
            Failure::new(format!("{label}: {reason}; {remedy}"))
        }
        other => Failure::new(other),
    })?;

    let is_own = contents.iter().any(|item| match item {
        Inspected::Certificate(certificate) => {
            let name = certificate.name.as_ref();
            name.is_some_and(|name| name.ends_with(&name_suffix))
        }
        _ => false,
    });
    if is_own {
        return Ok(());
    }

    let message = format!(
        "directory {}: its cert.pem is not {id}'s; choose another directory",
        out.display()
    );
    Err(Failure::new(message))
}

fn copy_step(out: &Path) -> String {
    format!(
        "copy the files in {} to the node, and keep key.pem readable to its owner only",
        shell_quoted(out)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signing_keeps_the_certificate_beside_the_key_of_another_node() {
        let dir = tempfile::tempdir().unwrap();
        let [authority_dir, first_dir, second_dir] =
            ["ca", "lb-1", "lb-2"].map(|name| dir.path().join(name));
        let options = CertificateOptions {
            days: 90,
            zone: None,
            grant: Vec::new(),
        };
        let authority = Authority::generate("edge").unwrap();
        authority.write_to(&authority_dir).unwrap();

        assert!(issue(&authority_dir, "lb-1", &first_dir, &options).is_ok());
        let keep_key = false;
        assert!(csr("lb-2", &second_dir, keep_key).is_ok());

        let request = second_dir.join("node.csr");
        let before = std::fs::read(first_dir.join("cert.pem")).unwrap();
        assert!(sign(&authority_dir, &request, "lb-2", &first_dir, &options).is_err());
        assert_eq!(std::fs::read(first_dir.join("cert.pem")).unwrap(), before);

        assert!(sign(&authority_dir, &request, "lb-2", &second_dir, &options).is_ok());
    }
}
