//! The `inspect` command: describes the contents of a PEM file.

use std::path::Path;

use phalanx::certs::{
    Inspected, InspectedCertificate, InspectedKey, InspectedList, InspectedRequest,
};
use serde_json::{Value, json};

use crate::report::{Failure, Report, utc};

/// The maximum number of revoked serial numbers in text output; JSON has all.
const REVOKED_LINES_MAX: usize = 20;

pub(crate) fn inspect(file: &Path) -> Result<Report, Failure> {
    let contents = Inspected::read_file(file)?;
    let item_count = if contents.len() == 1 {
        "1 item"
    } else {
        &format!("{} items", contents.len())
    };

    let mut report = Report::new(format!("{}: {item_count}", file.display()));
    let mut items = Vec::with_capacity(contents.len());
    for inspected in &contents {
        let (lines, item) = match inspected {
            Inspected::Certificate(certificate) => describe_certificate(certificate),
            Inspected::List(crl) => describe_crl(crl),
            Inspected::Request(request) => describe_request(request),
            Inspected::Key(key) => describe_key(key),
            _ => continue,
        };
        report = report.lines(lines);
        items.push(item);
    }

    Ok(report
        .field("file", file.display().to_string())
        .field("items", items))
}

fn describe_certificate(certificate: &InspectedCertificate) -> (Vec<String>, Value) {
    let InspectedCertificate {
        name,
        subject,
        issuer,
        serial,
        not_before,
        not_after,
        ..
    } = certificate;
    let InspectedCertificate {
        is_authority,
        key,
        public_key,
        fingerprint,
        fault: defect,
        grants,
        ..
    } = certificate;

    let not_before = utc(*not_before);
    let not_after = utc(*not_after);
    let name_text = name.as_deref().unwrap_or("none that nodes know");
    let kind = if *is_authority {
        "an authority's certificate"
    } else if name.as_deref().is_some_and(is_token_name) {
        "a token, whose key is not shown"
    } else {
        "a node's certificate"
    };

    let mut lines = vec![
        format!("  {kind}"),
        format!("    name         {name_text}"),
        format!("    subject      {subject}"),
        format!("    issuer       {issuer}"),
        format!("    serial       {serial}"),
        format!("    valid        {not_before} to {not_after}"),
        format!("    key          {key}"),
        format!("    public key   {public_key}"),
        format!("    fingerprint  {fingerprint}"),
    ];
    if !grants.is_empty() {
        lines.push(format!("    grants       {grants}"));
    }
    if let Some(defect) = defect {
        lines.push(format!("    fault        {defect}; no node would admit it"));
    }

    let item = json!({
        "kind": "certificate", "name": name, "subject": subject, "issuer": issuer, "serial": serial,
        "not_before": not_before, "not_after": not_after, "is_authority": is_authority, "key": key,
        "public_key_sha256": public_key, "sha256": fingerprint, "fault": defect, "grants": grants,
    });
    (lines, item)
}

/// Whether a certificate's name, a URI of the form `spiffe://CLUSTER/KIND/ID`, is that of a token.
fn is_token_name(name: &str) -> bool {
    const KIND_INDEX: usize = 3;

    name.split('/').nth(KIND_INDEX) == Some("token")
}

fn describe_crl(crl: &InspectedList) -> (Vec<String>, Value) {
    let InspectedList {
        issuer,
        number,
        this_update,
        next_update,
        revoked,
        ..
    } = crl;

    let issued_at = utc(*this_update);
    let mut lines = vec![
        "  a revocation list".to_owned(),
        format!("    issuer       {issuer}"),
        format!("    number       {number}"),
        format!("    made         {issued_at}"),
        format!("    revoked      {}", revoked.len()),
    ];

    for (serial, revoked_at) in revoked.iter().take(REVOKED_LINES_MAX) {
        lines.push(format!("      {serial}  at {}", utc(*revoked_at)));
    }
    if revoked.len() > REVOKED_LINES_MAX {
        let omitted = revoked.len() - REVOKED_LINES_MAX;
        lines.push(format!("      and {omitted} more"));
    }

    let revoked: Vec<_> = revoked
        .iter()
        .map(|(serial, revoked_at)| json!({ "serial": serial, "revoked_at": utc(*revoked_at) }))
        .collect();
    let item = json!({
        "kind": "revocation-list", "issuer": issuer, "number": number, "this_update": issued_at,
        "next_update": next_update.map(utc), "revoked": revoked,
    });
    (lines, item)
}

fn describe_request(request: &InspectedRequest) -> (Vec<String>, Value) {
    let InspectedRequest {
        subject,
        asks_for,
        asks_for_authority,
        key,
        public_key,
        fault: defect,
        ..
    } = request;

    let mut lines = vec![
        "  a signing request".to_owned(),
        format!("    subject      {subject}"),
        format!("    key          {key}"),
        format!("    public key   {public_key}"),
    ];
    if !asks_for.is_empty() {
        let extensions = asks_for.join(", ");
        let line = format!("    asks for     {extensions} (ignored when it is signed)");
        lines.push(line);
    }
    if *asks_for_authority {
        let line = "    asks for     the rights of an authority (ignored when it is signed)";
        lines.push(line.into());
    }
    if let Some(defect) = defect {
        lines.push(format!("    fault        {defect}"));
    }

    let item = json!({
        "kind": "signing-request", "subject": subject, "asks_for": asks_for,
        "asks_for_authority": asks_for_authority, "key": key, "public_key_sha256": public_key, "fault": defect,
    });
    (lines, item)
}

fn describe_key(inspected: &InspectedKey) -> (Vec<String>, Value) {
    let InspectedKey {
        key,
        public_key,
        fault: defect,
        ..
    } = inspected;

    let mut lines = vec![
        "  a private key, which is not shown".to_owned(),
        format!("    key          {key}"),
        format!("    public key   {public_key}"),
    ];
    if let Some(defect) = defect {
        lines.push(format!("    fault        {defect}"));
    }

    let item = json!({ "kind": "private-key", "key": key, "public_key_sha256": public_key, "fault": defect });
    (lines, item)
}
