//! The commands `ca init`, `ca allow-issuers` and `crl publish`, and the loading of the authority
//! for all commands.

use std::path::Path;

use phalanx::{
    Error,
    certs::{Authority, Inspected, Standing},
};

use crate::{
    display,
    report::{Failure, Report, dir_option, shell_quoted, utc},
};

pub(crate) fn init(cluster: &str, dir: &Path) -> Result<Report, Failure> {
    if dir.join("ca.pem").exists() || dir.join("ca.key").exists() {
        let message = format!(
            "directory {}: it holds an authority already; choose another directory, or go on with that one",
            dir.display()
        );
        return Err(Failure::new(message));
    }

    let authority = Authority::generate(cluster)?;
    authority.write_to(dir)?;

    let expires_at = utc(authority.not_after());
    let certificate_line = format!(
        "  {}  its certificate, valid until {expires_at}",
        dir.join("ca.pem").display()
    );
    let key_line = format!(
        "  {}  its key: whoever has it can be any node",
        dir.join("ca.key").display()
    );
    let crl_line = format!(
        "  {}  its revocation list, still empty",
        dir.join("crl.pem").display()
    );
    let summary = format!(
        "made the authority of cluster {cluster} in {}",
        dir.display()
    );
    let next_step = format!(
        "phalanx node issue lb-1 --out certs/lb-1{}",
        dir_option(dir)
    );

    Ok(Report::new(summary)
        .lines([certificate_line, key_line, crl_line])
        .next(next_step)
        .field("cluster", cluster)
        .field("dir", dir.display().to_string())
        .field("not_after", expires_at))
}

pub(crate) fn allow_issuers(dir: &Path) -> Result<Report, Failure> {
    let mut authority = load(dir)?;
    let changed = authority.allow_issuers()?;
    let ca_file = shell_quoted(&dir.join("ca.pem"));

    authority.write_to(dir)?;

    let report = if changed {
        let next_step = format!(
            "copy {ca_file} to tls.ca of every node, and reload them; until then they refuse enrolled nodes"
        );
        let summary = "signed the root again, with room for issuers; all certificates stay valid";
        Report::new(summary).next(next_step)
    } else {
        Report::new("the root allows issuers already")
    };

    let create_step = format!(
        "phalanx issuer create NAME --address HOST:7947 --out issuer-NAME{}",
        dir_option(dir)
    );
    Ok(report.next(create_step).field("changed", changed))
}

pub(crate) fn publish(dir: &Path, out: &Path) -> Result<Report, Failure> {
    let authority = load(dir)?;

    authority.refresh_crl()?;
    // Stored first, so that a CRL number that nodes have seen is never reused.
    authority.write_to(dir)?;
    authority.write_crl_with_issuers(out)?;

    let mut report = Report::new(format!("wrote the revocation list {}", out.display()));
    let mut crl_entries = Vec::new();
    for item in Inspected::read_file(out)? {
        let Inspected::List(crl) = item else {
            continue;
        };

        let number = &crl.number;
        let revoked_count = crl.revoked.len();
        let line = format!(
            "  of {}: number {number}, {revoked_count} revoked",
            crl.issuer
        );
        report = report.line(line);

        crl_entries.push(serde_json::json!({
            "issuer": crl.issuer, "number": number, "revoked": revoked_count, "this_update": utc(crl.this_update),
        }));
    }

    let no_evidence = phalanx::certs::Shown::default();
    let is_rotating = authority.rotation(&no_evidence).is_some();
    if is_rotating {
        let line = "  a rotation is under way: give it only to nodes whose CA file has both roots";
        report = report.line(line);
    }

    let next_step = format!(
        "copy {} to tls.crl of every node; the first node that reloads sends it to the others",
        shell_quoted(out)
    );
    Ok(report
        .next(next_step)
        .field("file", out.display().to_string())
        .field("lists", crl_entries))
}

pub(super) fn has_valid_issuer(authority: &Authority) -> bool {
    let issuers = authority.issuers();
    issuers
        .iter()
        .any(|issuer| issuer.standing == Standing::Valid)
}

/// The command that publishes the revocation list of the authority in `dir`.
pub(super) fn publish_command(dir: &Path) -> String {
    format!("phalanx crl publish --out crl.pem{}", dir_option(dir))
}

/// Loads the authority. If the directory holds none, the failure names `--dir`.
pub(super) fn load(dir: &Path) -> Result<Authority, Failure> {
    let error = match Authority::load(dir) {
        Ok(authority) => return Ok(authority),
        Err(error @ Error::File { .. }) => error,
        Err(error) => return Err(error.into()),
    };

    // A node's directory has a ca.pem too, but no ca.key.
    let is_missing = |name: &&str| matches!(dir.join(name).try_exists(), Ok(false));
    let Some(missing_file) = ["ca.pem", "ca.key"].into_iter().find(is_missing) else {
        return Err(error.into());
    };

    Err(Failure::new(format!(
        "there is no {}; name the authority's directory with --dir DIR, or create an authority with phalanx ca init",
        display::path(&dir.join(missing_file))
    )))
}
