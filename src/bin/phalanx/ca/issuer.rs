//! The `issuer` commands: create, renew, list and revoke.

use std::{net::SocketAddr, path::Path};

use phalanx::{
    NodeId,
    certs::{Authority, Grants, Identity, Issuer, IssuerInfo, Standing, TokenInfo, Validity},
};
use serde_json::{Value, json};

use super::{
    authority,
    enrol::{NODE_SETTINGS, write_new},
    grants::{OperatorsBefore, adoption_advice, grants_suffix},
    node::refuse_foreign_key,
    token,
};
use crate::{
    options::{NewIssuer, RevokeOptions},
    report::{Failure, Report, dir_option, shell_quoted, utc},
};

/// The default port of a node, which is assumed for the agents of other issuers.
const CLUSTER_PORT: u16 = 7946;
/// The line of a report that describes an issuer's key file.
const KEY_LINE: &str =
    "  issuer.key  its key: whoever has it can be any node, so keep it away from the edge";

pub(crate) fn create(options: &NewIssuer) -> Result<Report, Failure> {
    let NewIssuer {
        name,
        address,
        out,
        home,
        ..
    } = options;

    let files = ["issuer.key", "key.pem", "agent.toml"];
    let mut paths = files.into_iter().map(|file| out.join(file));
    if let Some(existing) = paths.find(|path| path.symlink_metadata().is_ok()) {
        return Err(Failure::new(format!(
            "{}: it is there already; choose another directory",
            existing.display()
        )));
    }

    let authority = authority::load(&home.dir)?;
    let validity = Validity::days(options.days);
    let seeds = if options.seed.is_empty() {
        other_issuers_as_seeds(&authority, name)
    } else {
        options.seed.clone()
    };
    let grants = options.grant.iter().cloned().collect();
    let issuer = authority.create_issuer_granted(name, address, validity, &grants)?;

    let node = agent_node_id(name)?;
    if let Some(zone) = &options.zone {
        let zone = (!zone.is_empty()).then_some(zone.as_str());
        authority.pin_zone(&node, zone)?;
    }
    if options.operator {
        authority.grant_next(&node, &Grants::operator());
    }

    let identity = write_files(&authority, &home.dir, &issuer, validity, out)?;
    let config = agent_settings(address, seeds, identity.zone());
    write_new(&out.join("agent.toml"), &config)?;

    let info = issuer.info();
    let summary = format!(
        "made the issuer {name} at {address}, valid until {}",
        utc(info.not_after)
    );
    let certificate_line = format!(
        "  cert.pem    the certificate of that agent, {node}{}",
        grants_suffix(&identity.grants())
    );
    let start_step = format!(
        "move {} to the issuer's host, and run there: phalanx agent --config agent.toml",
        shell_quoted(out)
    );
    let token_step = format!("phalanx token lb-1 --out token{}", dir_option(&home.dir));

    Ok(Report::new(summary + &grants_suffix(&grants))
        .warning(lost_grants_warning(&authority, info))
        .line(format!("  in {}", out.display()))
        .line(KEY_LINE)
        .line("  agent.toml  the configuration of its agent, which uses the other files")
        .line(certificate_line)
        .lines(tokens_of_predecessors(&authority, info))
        .next(start_step)
        .next(token_step)
        .field("dir", out.display().to_string())
        .field("issuer", issuer_as_json(info)))
}

pub(crate) fn renew(dir: &Path, name: &str, out: &Path, days: u32) -> Result<Report, Failure> {
    let authority = authority::load(dir)?;

    let newest = authority
        .issuers()
        .into_iter()
        .rfind(|issuer| issuer.name == name && issuer.standing != Standing::Revoked);
    let Some(predecessor) = newest else {
        return Err(Failure::new(format!(
            "issuer {}: none has that name, or it is revoked; see phalanx issuer list{}, or use phalanx issuer create",
            crate::display::quoted(name),
            dir_option(dir)
        )));
    };

    let node = agent_node_id(name)?;
    refuse_foreign_key(out, &node)?;

    // The agent's next certificate keeps the grants of its unrevoked certificates.
    let agent_grants = authority
        .issued()
        .into_iter()
        .filter(|leaf| leaf.node_id.as_ref() == Some(&node))
        .filter(|leaf| matches!(leaf.standing, Standing::Valid | Standing::Expired))
        .map(|leaf| leaf.grants)
        .collect();
    authority.grant_next(&node, &agent_grants);

    let validity = Validity::days(days);
    let issuer = authority.create_issuer_granted(
        name,
        &predecessor.address,
        validity,
        &predecessor.grants,
    )?;
    let identity = write_files(&authority, dir, &issuer, validity, out)?;

    let info = issuer.info();
    let summary = format!(
        "renewed the issuer {name} at {}, valid until {}",
        info.address,
        utc(info.not_after)
    );
    let certificate_line = format!(
        "  cert.pem    the certificate of its agent, {node}{}",
        grants_suffix(&identity.grants())
    );
    let copy_step = format!(
        "copy the files in {} over those at the issuer's host, and restart its agent",
        shell_quoted(out)
    );

    Ok(Report::new(summary + &grants_suffix(&info.grants))
        .line(format!("  in {}", out.display()))
        .line(KEY_LINE)
        .line(certificate_line)
        .lines(tokens_of_predecessors(&authority, info))
        .next(copy_step)
        .field("dir", out.display().to_string())
        .field("issuer", issuer_as_json(info)))
}

/// Certifies a new issuer's agent, records both, and writes their files. Returns the agent's
/// identity.
fn write_files(
    authority: &Authority,
    authority_dir: &Path,
    issuer: &Issuer,
    validity: Validity,
    out: &Path,
) -> Result<Identity, Failure> {
    // The root signs the agent's certificate, so that the only issuer can start after its nodes'
    // certificates have expired.
    let node = agent_node_id(&issuer.info().name)?;
    let identity = authority.issue_for(&node, validity)?;

    authority.write_to(authority_dir)?;
    identity.write_to(out)?;
    authority.write_crl_with_issuers(out.join("crl.pem"))?;
    issuer.write_to(out)?;
    Ok(identity)
}

/// Lists the tokens that stop working when a new issuer takes its predecessor's address.
fn tokens_of_predecessors(authority: &Authority, successor: &IssuerInfo) -> Vec<String> {
    let mut replaced = authority.issuers();
    replaced.retain(|old| old.address == successor.address && old.serial != successor.serial);

    let is_affected = |token: &TokenInfo| token.under_old_root || is_bound_to(token, &replaced);
    let heading = "these tokens do not work at the new issuer";
    token::affected_token_lines(authority, heading, is_affected)
}

fn is_bound_to(token: &TokenInfo, issuers: &[IssuerInfo]) -> bool {
    issuers
        .iter()
        .any(|issuer| token.issuer.as_ref() == Some(&issuer.serial))
}

/// Refuses a name that would revoke a valid issuer together with its predecessor or successor.
fn refuse_ambiguous(name: &str, mut matches: Vec<IssuerInfo>, dir: &Path) -> Result<(), Failure> {
    matches.retain(|issuer| matches!(issuer.standing, Standing::Valid | Standing::Expired));
    let is_expired = |issuer: &IssuerInfo| issuer.standing == Standing::Expired;
    let is_unique = matches.len() <= 1;
    if is_unique || matches.iter().all(is_expired) {
        return Ok(());
    }

    let candidates: Vec<_> = matches
        .iter()
        .map(|issuer| format!("{} (until {})", issuer.serial, utc(issuer.not_after)))
        .collect();
    Err(Failure::new(format!(
        "issuer {name}: {} have that name: {}; choose one with phalanx issuer revoke SERIAL{}; nothing was revoked",
        candidates.len(),
        candidates.join(", "),
        dir_option(dir)
    )))
}

/// A warning if a predecessor has more grants than its successor. This is not an error, because
/// that would force the predecessor's revocation before its nodes have moved to the successor.
fn lost_grants_warning(authority: &Authority, successor: &IssuerInfo) -> Option<String> {
    let predecessor = authority.issuers().into_iter().find(|old| {
        let is_unrevoked = matches!(old.standing, Standing::Valid | Standing::Expired);
        old.name == successor.name && is_unrevoked && !successor.grants.covers(&old.grants)
    })?;

    let IssuerInfo { serial, grants, .. } = predecessor;
    Some(format!(
        "its predecessor may grant {grants}, and this issuer renews no such node; the old key keeps that right even \
         after it expires, until you run phalanx issuer revoke {serial}"
    ))
}

fn agent_node_id(issuer: &str) -> Result<NodeId, phalanx::Error> {
    NodeId::new(format!("issuer-{issuer}"))
}

fn other_issuers_as_seeds(authority: &Authority, name: &str) -> Vec<String> {
    let others = authority
        .issuers()
        .into_iter()
        .filter(|other| other.standing == Standing::Valid && other.name != name);

    let mut seeds = Vec::new();
    for other in others {
        let Some((host, _)) = other.address.rsplit_once(':') else {
            continue;
        };
        let seed = format!("{host}:{CLUSTER_PORT}");
        if !seeds.contains(&seed) {
            seeds.push(seed);
        }
    }

    seeds
}

fn agent_settings(address: &str, seeds: Vec<String>, zone: Option<&str>) -> String {
    let is_ipv6 = address
        .parse::<SocketAddr>()
        .is_ok_and(|address| address.is_ipv6());
    let zone_line = match zone {
        Some(zone) => format!("zone = {}\n", toml::Value::from(zone)),
        None => String::new(),
    };
    let bind_line = if is_ipv6 {
        "bind-address = \"::\"\n"
    } else {
        ""
    };

    format!(
        "{NODE_SETTINGS}# Copy each new crl.pem here, and it spreads to all nodes.\n\
         seeds = {}\n{}{}\n[agent]\n\n[issuer]\ncert = \"issuer.pem\"\nkey = \"issuer.key\"\n",
        toml::Value::from(seeds),
        zone_line,
        bind_line,
    )
}

pub(crate) fn list(dir: &Path) -> Result<Report, Failure> {
    let authority = authority::load(dir)?;
    let issuers = authority.issuers();

    let summary = format!(
        "{} on record for cluster {}",
        issuers.len(),
        authority.cluster_name()
    );
    let entries: Vec<_> = issuers.iter().map(issuer_as_json).collect();

    Ok(Report::new(summary)
        .lines(issuers.iter().map(issuer_line))
        .field("issuers", entries))
}

pub(crate) fn revoke(options: &RevokeOptions, target: &str) -> Result<Report, Failure> {
    let dir = &options.home.dir;
    let authority = authority::load(dir)?;
    let operators_before = OperatorsBefore::new(&authority);

    if matching_issuers(&authority, target).is_empty() {
        let target = crate::display::quoted(target);
        let dir = dir_option(dir);
        return Err(Failure::new(format!(
            "issuer {target}: none has that name or serial number; see phalanx issuer list{dir}"
        )));
    }
    refuse_ambiguous(target, matching_issuers(&authority, target), dir)?;

    let mut grants: Vec<_> = matching_issuers(&authority, target)
        .into_iter()
        .map(|issuer| issuer.grants)
        .collect();
    for issuer in matching_issuers(&authority, target) {
        authority.revoke_issuer(&issuer.serial)?;
        let agent_grants = revoke_agent(&authority, &issuer)?;
        grants.extend(agent_grants);
    }

    operators_before.store_revocations(&authority, options)?;

    let warning = "once the list is published, every node whose certificate comes from this issuer is shut out, until it \
                   enrols again with a valid token";
    let warning = match adoption_advice(&authority, grants.iter()) {
        Some(adoption) => format!("{warning}; {adoption}"),
        None => warning.into(),
    };

    let revoked = matching_issuers(&authority, target);
    let is_orphaned =
        |token: &TokenInfo| is_bound_to(token, &revoked) || !has_issuer(&authority, token);
    let orphaned_tokens =
        token::affected_token_lines(&authority, "these tokens have no issuer now", is_orphaned);

    let entries: Vec<_> = revoked.iter().map(issuer_as_json).collect();
    let report = Report::new(format!("revoked the issuer {target}, and its agent"))
        .lines(revoked.iter().map(issuer_line))
        .lines(orphaned_tokens)
        .warning(Some(warning))
        .field("revoked", entries)
        .next(authority::publish_command(dir));
    Ok(report)
}

/// The issuers whose name or serial number is `target`.
fn matching_issuers(authority: &Authority, target: &str) -> Vec<IssuerInfo> {
    let mut issuers = authority.issuers();
    issuers.retain(|issuer| issuer.name == target || issuer.serial.eq_ignore_ascii_case(target));
    issuers
}

/// Revokes the certificate of an issuer's agent, which was made with the issuer and stored beside
/// its key. Returns the grants of each revoked certificate.
fn revoke_agent(authority: &Authority, issuer: &IssuerInfo) -> Result<Vec<Grants>, Failure> {
    let node = agent_node_id(&issuer.name)?;
    let mut grants = Vec::new();
    for leaf in authority.issued() {
        // An issuer and its agent's certificate expire together, which distinguishes this
        // certificate from those of a predecessor or successor.
        let belongs_to_agent =
            leaf.node_id.as_ref() == Some(&node) && leaf.not_after == issuer.not_after;
        // The key of an expired operator can still backdate an order.
        let has_rights = leaf.standing == Standing::Valid
            || (leaf.standing == Standing::Expired && !leaf.grants.is_empty());

        if belongs_to_agent && has_rights {
            authority.revoke_serial(&leaf.serial)?;
            grants.push(leaf.grants);
        }
    }

    Ok(grants)
}

/// Whether a valid issuer may give the token's grants.
fn has_issuer(authority: &Authority, token: &TokenInfo) -> bool {
    let issuers = authority.issuers();
    issuers
        .iter()
        .any(|issuer| issuer.standing == Standing::Valid && issuer.grants.covers(&token.grants))
}

fn issuer_line(issuer: &IssuerInfo) -> String {
    let IssuerInfo {
        serial,
        standing: status,
        name,
        address,
        ..
    } = issuer;
    let grants = grants_suffix(&issuer.grants);
    format!(
        "  {serial}  {status:<7}  until {}  {name} at {address}{grants}",
        utc(issuer.not_after)
    )
}

fn issuer_as_json(issuer: &IssuerInfo) -> Value {
    json!({
        "name": issuer.name,
        "serial": issuer.serial,
        "address": issuer.address,
        "not_after": utc(issuer.not_after),
        "standing": issuer.standing.as_str(),
        "under_old_root": issuer.under_old_root,
        "grants": issuer.grants,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_of_several_issuers_is_one_seed() {
        let authority = Authority::generate("edge").unwrap();
        let issuers = [
            ("a", "one.example:7947"),
            ("b", "two.example:7947"),
            ("c", "one.example:7948"),
        ];
        for (name, address) in issuers {
            let validity = Validity::days(400);
            authority.create_issuer(name, address, validity).unwrap();
        }

        assert_eq!(
            other_issuers_as_seeds(&authority, "d"),
            ["one.example:7946", "two.example:7946"]
        );
    }
}
