//! The `ca rotate` commands, which replace an authority's root.

use std::path::Path;

use phalanx::{
    NodeId,
    certs::{Authority, Rotation, Shown, Waiting},
};
use serde_json::{Value, json};

use super::authority;
use crate::{
    ca::{fetch_certificate, token},
    options::RotationEvidence,
    report::{Failure, Report, dir_option, shell_quoted, utc},
};

pub(crate) fn begin(dir: &Path) -> Result<Report, Failure> {
    let mut authority = authority::load(dir)?;
    authority.begin_rotation()?;
    authority.write_to(dir)?;

    let bundle = dir.join("ca.pem");
    let expires_at = utc(authority.not_after());
    let no_evidence = Shown::default();
    let waiting = authority
        .rotation(&no_evidence)
        .map_or(0, |rotation| rotation.waiting.len());
    let has_issuers = authority::has_valid_issuer(&authority);

    let summary = format!(
        "made a second root for cluster {}",
        authority.cluster_name()
    );
    let bundle_line = format!(
        "  {}  both roots, the new one first; it ends {expires_at}",
        bundle.display()
    );
    let waiting_line =
        format!("  {waiting} certificates are under the old root; from now on the new one issues");
    let copy_step = format!(
        "copy {} to tls.ca of every node, and reload their identities",
        shell_quoted(&bundle)
    );
    let node_step =
        "only then, for each node: phalanx node renew ID --out DIR, or node csr and node sign";
    let issuer_step = "for each issuer: phalanx issuer renew NAME --out DIR; replace the group tokens before it starts";

    Ok(Report::new(summary)
        .line(bundle_line)
        .line(waiting_line)
        .lines(old_root_token_lines(&authority))
        .next(copy_step)
        .next(publish_step(dir))
        .next(node_step)
        .next_if(has_issuers, issuer_step)
        .next(format!("phalanx ca rotate status{}", dir_option(dir)))
        .field("ca", bundle.display().to_string())
        .field("waiting", waiting)
        .field("not_after", expires_at))
}

pub(crate) fn status(dir: &Path, evidence: &RotationEvidence) -> Result<Report, Failure> {
    let authority = authority::load(dir)?;
    let in_use = collect_certificates(evidence)?;
    let Some(rotation) = authority.rotation(&in_use) else {
        return Ok(Report::new("no rotation is under way")
            .field("rotating", false)
            .field("waiting", Vec::<Value>::new())
            .next(format!("phalanx ca rotate begin{}", dir_option(dir))));
    };

    let summary = match rotation.waiting.len() {
        0 => "a rotation is under way, and it can be finished".into(),
        count => {
            format!("a rotation is under way; {count} certificates of the old root may be in use")
        }
    };
    let step = next_step(&rotation, evidence, dir);
    let report = with_waiting(Report::new(summary), &rotation, in_use.len());
    Ok(report.lines(old_root_token_lines(&authority)).next(step))
}

pub(crate) fn finish(dir: &Path, evidence: &RotationEvidence) -> Result<Report, Failure> {
    let mut authority = authority::load(dir)?;
    let in_use = collect_certificates(evidence)?;

    if let Some(rotation) = authority.rotation(&in_use)
        && !rotation.waiting.is_empty()
    {
        let count = rotation.waiting.len();
        let summary = format!("not finished: {count} certificates of the old root may be in use");
        let step = next_step(&rotation, evidence, dir);
        let report = with_waiting(Report::new(summary), &rotation, in_use.len());
        return Ok(report.next(step).negative());
    }

    let token_lines = old_root_token_lines(&authority);
    authority.finish_rotation(&in_use)?;
    authority.write_to(dir)?;

    let ca_file = dir.join("ca.pem");
    let summary = format!(
        "dropped the old root of cluster {}",
        authority.cluster_name()
    );
    let copy_step = format!("copy {} to tls.ca of every node", shell_quoted(&ca_file));

    Ok(Report::new(summary)
        .line(format!("  {}  the new root alone", ca_file.display()))
        .lines(token_lines)
        .next(copy_step)
        .next(publish_step(dir))
        .field("ca", ca_file.display().to_string())
        .field("rotating", false)
        .field("waiting", Vec::<Value>::new()))
}

fn publish_step(dir: &Path) -> String {
    format!(
        "phalanx crl publish --out crl.pem{}   (if nodes have a tls.crl)",
        dir_option(dir)
    )
}

fn old_root_token_lines(authority: &Authority) -> Vec<String> {
    let heading = "these tokens work at no issuer of the new root";
    token::affected_token_lines(authority, heading, |token| token.under_old_root)
}

/// Collects the certificates given by `--shown` and `--ask`.
fn collect_certificates(evidence: &RotationEvidence) -> Result<Shown, Failure> {
    let mut in_use = Shown::default();
    for path in &evidence.shown {
        in_use.add_path(path)?;
    }
    for address in &evidence.ask {
        let der = fetch_certificate::certificate(address).map_err(Failure::new)?;
        in_use.add_der(&der)?;
    }
    Ok(in_use)
}

/// Adds the certificates of the old root that may be in use, for which the rotation is waiting.
fn with_waiting(report: Report, rotation: &Rotation, presented_count: usize) -> Report {
    let totals = format!(
        "  {} certificates are under the new root; {presented_count} were shown",
        rotation.moved
    );
    let waiting: Vec<_> = rotation.waiting.iter().map(waiting_as_json).collect();

    report
        .lines(rotation.waiting.iter().map(waiting_line))
        .line(totals)
        .field("rotating", true)
        .field("waiting", waiting)
        .field("moved", rotation.moved)
        .field("shown", presented_count)
        .field("old_root_not_after", utc(rotation.old_root_not_after))
}

fn waiting_line(leaf: &Waiting) -> String {
    let node_id = leaf.node_id.as_ref().map(NodeId::as_str);
    let holder = node_id
        .or(leaf.issuer.as_deref())
        .unwrap_or("shared by nodes");
    let status = if leaf.issuer.is_some() {
        "an issuer, whose nodes may not have renewed at a new one".to_owned()
    } else if leaf.seen {
        "seen in use".to_owned()
    } else if let Some(serial) = &leaf.renewed_as {
        format!("renewed as {serial}; nobody has seen the node with it")
    } else {
        "not renewed".to_owned()
    };

    format!(
        "  {}  until {}  {holder}: {status}",
        leaf.serial,
        utc(leaf.not_after)
    )
}

fn waiting_as_json(leaf: &Waiting) -> Value {
    json!({
        "serial": leaf.serial,
        "node_id": leaf.node_id.as_ref().map(NodeId::as_str),
        "not_after": utc(leaf.not_after),
        "renewed_as": leaf.renewed_as,
        "seen": leaf.seen,
        "issuer": leaf.issuer,
    })
}

fn next_step(rotation: &Rotation, evidence: &RotationEvidence, dir: &Path) -> String {
    let option = dir_option(dir);
    if rotation.waiting.is_empty() {
        let has_evidence = !evidence.shown.is_empty() || !evidence.ask.is_empty();
        return if has_evidence {
            format!("phalanx ca rotate finish{option}, with the same --shown and --ask")
        } else {
            format!("phalanx ca rotate finish{option}")
        };
    }

    let unrenewed = rotation
        .waiting
        .iter()
        .find(|leaf| leaf.renewed_as.is_none());
    let Some(leaf) = unrenewed else {
        return format!(
            "give the nodes their new files, reload them, then: phalanx ca rotate finish --ask HOST:PORT{option} \
             (each of them; --shown PATH for their files; or revoke what is not in use any more)"
        );
    };

    if let Some(id) = &leaf.node_id {
        // An issuer's agent is renewed together with the issuer.
        return match id.as_str().strip_prefix("issuer-") {
            Some(issuer) => format!("phalanx issuer renew {issuer} --out {id}{option}"),
            None => format!("phalanx node renew {id} --out certs/{id}{option}"),
        };
    }

    if leaf.issuer.is_some() {
        let serial = &leaf.serial;
        return format!(
            "phalanx issuer revoke {serial}{option}   (once its nodes have renewed at an issuer of the new root)"
        );
    }

    format!(
        "phalanx node revoke {}{option}   (once no node uses it)",
        leaf.serial
    )
}
