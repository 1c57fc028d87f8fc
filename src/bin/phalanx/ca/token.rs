//! The `token` command: creates, lists and revokes tokens.

use std::{collections::BTreeSet, path::Path};

use phalanx::{
    NodeId,
    certs::{Authority, Standing, TokenInfo, TokenTerms},
};
use serde_json::{Value, json};

use super::{
    authority,
    grants::{OperatorsBefore, adoption_advice, grants_suffix},
};
use crate::{
    options::{RevokeOptions, TokenCommand, TokenOptions},
    report::{Failure, Report, utc},
};

pub(crate) fn run(options: &TokenOptions) -> Result<Report, Failure> {
    match &options.command {
        None => create(options),
        Some(TokenCommand::List { home }) => list(&home.dir),
        Some(TokenCommand::Revoke {
            what: target,
            with_nodes,
            revoking: revoke_options,
        }) => revoke(revoke_options, target, *with_nodes),
    }
}

fn create(options: &TokenOptions) -> Result<Report, Failure> {
    let name = options.group.as_deref().or(options.id.as_deref());
    let name = NodeId::new(name.unwrap_or_default())?;
    let params = if options.group.is_some() {
        TokenTerms::for_group(name, options.uses)
    } else {
        TokenTerms::for_node(name)
    };

    let mut params = params.valid_for(options.lifetime);
    if let Some(zone) = &options.zone {
        params = params.in_zone(zone);
    }
    if let Some(issuer) = &options.issuer {
        params = params.at_issuer(issuer);
    }
    let params = params.with_grants(options.grant.iter().cloned().collect());

    let authority = authority::load(&options.home.dir)?;
    let zone_warning = options
        .zone
        .as_deref()
        .and_then(|zone| unknown_zone_warning(&authority, zone));

    #[cfg(unix)]
    if options.out.is_none() {
        make_redirected_output_private().map_err(|error| {
            let reason = format!(
                "others could read the output file, whose mode cannot be changed ({error})"
            );
            Failure::new(format!(
                "{reason}; remove it, and run the command again after `umask 077`"
            ))
        })?;
    }

    let token = authority.create_token(&params)?;
    // The token is recorded before anybody has it, so that it can be revoked.
    authority.write_to(&options.home.dir)?;

    let info = token.info();
    let serial_line = format!(
        "  serial number {}, valid until {}",
        info.serial,
        utc(info.not_after)
    );
    let agent_step = "phalanx agent --config /etc/phalanx/agent.toml --token-file FILE   (on the new host, with the token in FILE)";
    let package_step = "install -m 640 -g phalanx FILE /etc/phalanx/token && systemctl start phalanx-agent   (instead, with the Debian package)";
    let report = Report::new(format!("made a token for {}", token_scope(info)))
        .warning(zone_warning)
        .line(serial_line)
        .next(agent_step)
        .next(package_step)
        .field("serial", info.serial.as_str())
        .field("not_after", utc(info.not_after))
        .field("terms", token_as_json(info));

    Ok(match &options.out {
        Some(out) => {
            token.write_to(out)?;
            report
                .line(format!("  in {}; whoever has it can enrol", out.display()))
                .field("file", out.display().to_string())
        }
        None => report
            .field("token", token.reveal())
            .payload(token.reveal()),
    })
}

/// Leaves only the owner's permissions, if standard output is a file.
#[cfg(unix)]
fn make_redirected_output_private() -> rustix::io::Result<()> {
    use rustix::fs::{FileType, Mode, fchmod, fstat};

    let output = std::io::stdout();
    let raw_mode = fstat(&output)?.st_mode;
    let mode = Mode::from_raw_mode(raw_mode);
    let is_shared = mode.intersects(Mode::RWXG | Mode::RWXO);
    if FileType::from_raw_mode(raw_mode).is_file() && is_shared {
        fchmod(&output, mode & Mode::RWXU)?;
    }

    Ok(())
}

/// A warning if the authority has no record of a zone. An issuer is often named like its zone.
fn unknown_zone_warning(authority: &Authority, zone: &str) -> Option<String> {
    let mut known_zones = BTreeSet::new();
    known_zones.extend(authority.issued().into_iter().filter_map(|leaf| leaf.zone));
    let tokens = authority.tokens();
    known_zones.extend(tokens.into_iter().filter_map(|token| token.zone));
    known_zones.extend(authority.issuers().into_iter().map(|issuer| issuer.name));

    if known_zones.contains(zone) {
        return None;
    }

    let known_zones = Vec::from_iter(known_zones).join(", ");
    Some(format!(
        "no certificate, token or issuer on record has the zone {zone}, only {known_zones}; check it unless it is new"
    ))
}

/// Lists, under a heading, the valid tokens that stop working because of another command.
pub(super) fn affected_token_lines(
    authority: &Authority,
    heading: &str,
    is_affected: impl Fn(&TokenInfo) -> bool,
) -> Vec<String> {
    let mut tokens = authority.tokens();
    tokens.retain(|token| token.standing == Standing::Valid && is_affected(token));
    if tokens.is_empty() {
        return Vec::new();
    }

    let mut lines = vec![format!("  {heading}; replace those that are still in use:")];
    for token in &tokens {
        lines.push(format!("  {}", token_line(token)));
    }
    lines
}

fn list(dir: &Path) -> Result<Report, Failure> {
    let authority = authority::load(dir)?;
    let tokens = authority.tokens();

    let summary = format!(
        "{} on record for cluster {}",
        tokens.len(),
        authority.cluster_name()
    );
    let entries: Vec<_> = tokens.iter().map(token_as_json).collect();

    Ok(Report::new(summary)
        .lines(tokens.iter().map(token_line))
        .field("tokens", entries))
}

fn revoke(options: &RevokeOptions, target: &str, with_nodes: bool) -> Result<Report, Failure> {
    let dir = &options.home.dir;
    let authority = authority::load(dir)?;
    let operators_before = OperatorsBefore::new(&authority);

    // The target is the name of one or more tokens, or else a serial number.
    let same_name = authority
        .tokens()
        .into_iter()
        .filter(|token| token.name.as_str() == target);
    let mut serials: Vec<_> = same_name.map(|token| token.serial).collect();
    if serials.is_empty() {
        serials.push(target.into());
    }

    let tokens_before = authority.tokens();
    for serial in &serials {
        if with_nodes {
            authority.revoke_token_with_nodes(serial)?;
        } else {
            authority.revoke_token(serial)?;
        }
    }
    operators_before.store_revocations(&authority, options)?;

    // Report the tokens that the target names, even if they were revoked before, and any other
    // token that this command has changed.
    let mut revoked = authority.tokens();
    revoked.retain(|token| {
        let is_target = serials.contains(&token.serial);
        is_target || !tokens_before.contains(token)
    });

    let advice = if with_nodes {
        adoption_advice(&authority, revoked.iter().map(|token| &token.grants))
    } else {
        None
    };
    let effect_on_nodes = if with_nodes {
        "are revoked too"
    } else {
        "stay; --with-nodes revokes them"
    };

    let summary =
        format!("revoked {target}; the nodes that have enrolled with it {effect_on_nodes}");
    let entries: Vec<_> = revoked.iter().map(token_as_json).collect();

    Ok(Report::new(summary)
        .lines(revoked.iter().map(token_line))
        .warning(advice)
        .field("revoked", entries)
        .field("with_nodes", with_nodes)
        .next(authority::publish_command(dir)))
}

fn token_line(token: &TokenInfo) -> String {
    let TokenInfo {
        serial,
        standing: status,
        ..
    } = token;
    let root_suffix = if token.under_old_root {
        "  under the old root"
    } else {
        ""
    };
    format!(
        "  {serial}  {status:<7}  until {}  {}{root_suffix}",
        utc(token.not_after),
        token_scope(token)
    )
}

fn token_scope(token: &TokenInfo) -> String {
    let zone = match &token.zone {
        Some(zone) => format!(" in zone {zone}"),
        None => String::new(),
    };
    let grants = grants_suffix(&token.grants);

    if token.is_group {
        format!(
            "up to {} nodes of group {}{zone} at each issuer{grants}",
            token.uses, token.name
        )
    } else {
        format!("{}{zone}{grants}", token.name)
    }
}

fn token_as_json(token: &TokenInfo) -> Value {
    json!({
        "serial": token.serial,
        "node_id": (!token.is_group).then_some(token.name.as_str()),
        "group": token.is_group.then_some(token.name.as_str()),
        "zone": token.zone,
        "uses": token.uses,
        "not_after": utc(token.not_after),
        "standing": token.standing.as_str(),
        "under_old_root": token.under_old_root,
        "grants": token.grants,
    })
}
