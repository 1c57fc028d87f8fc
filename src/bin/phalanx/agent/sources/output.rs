//! Reads a command's output, which has a line `[NAME] ADDRESS [KEY=VALUE…]` for each backend. One
//! invalid line makes the whole output invalid.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use phalanx_node::util::text;

use super::settings::{SourceSettings, check_name};
use crate::{
    client::protocol::{BACKENDS_MAX, DeclaredBackend},
    display,
};

const LINE_FORMAT_ADVICE: &str = "print [NAME] HOST:PORT [weight=N] [zone=ZONE] [LABEL=TEXT]";

pub(super) fn read(
    output: &[u8],
    settings: &SourceSettings,
) -> Result<Vec<DeclaredBackend>, String> {
    let text = text::decode(output).map_err(|error| format!("the command's output, {error}"))?;

    let mut backends = BTreeMap::<String, DeclaredBackend>::new();
    for (number, line) in (1_usize..).zip(text.lines()) {
        let words: Vec<_> = line
            .split_whitespace()
            .take_while(|word| !word.starts_with('#'))
            .collect();
        if words.is_empty() {
            continue;
        }

        let at_line = |reason| format!("the command's output, line {number}: {reason}");
        if begins_with_two_addresses(&words) {
            let reason = "it has several addresses; print each on a line of its own";
            return Err(at_line(reason.into()));
        }

        let parsed = parse_backend(&words, settings).map_err(at_line)?;

        // Kubernetes lists an endpoint twice while it moves between slices.
        let first = backends
            .entry(parsed.name.clone())
            .or_insert_with(|| parsed.clone());
        if first.address != parsed.address {
            let name = display::escaped(&parsed.name);
            return Err(at_line(format!("{name} has another address above")));
        }

        if backends.len() > BACKENDS_MAX {
            return Err(format!(
                "the command prints more than {BACKENDS_MAX} backends, which is the limit"
            ));
        }
    }

    if backends.is_empty() && !settings.allow_empty {
        return Err(
            "the command prints no backend; set allow-empty = true if that can be right".into(),
        );
    }
    Ok(backends.into_values().collect())
}

/// Whether a line has two different IP addresses where a name and an address belong.
fn begins_with_two_addresses(words: &[&str]) -> bool {
    let [first, second, ..] = words else {
        return false;
    };
    match (first.parse::<IpAddr>(), second.parse::<IpAddr>()) {
        (Ok(first), Ok(second)) => first != second,
        _ => false,
    }
}

fn parse_backend(words: &[&str], settings: &SourceSettings) -> Result<DeclaredBackend, String> {
    let positional_len = words.iter().take_while(|word| !word.contains('=')).count();
    let (positional, pairs) = words.split_at(positional_len);
    let (name, address) = match *positional {
        [address] => (None, address),
        [name, address] => (Some(name), address),
        _ => return Err(format!("it is not a backend; {LINE_FORMAT_ADVICE}")),
    };

    let mut backend = settings.backend_at(normalize_address(address, settings.port));
    if let Some(name) = name {
        check_name(name)?;
        backend.name = name.into();
    }

    let mut labels = Vec::new();
    for pair in pairs {
        let invalid = |remedy| format!("{}: {remedy}", display::quoted(pair));
        let Some((key, value)) = pair.split_once('=') else {
            return Err(invalid(LINE_FORMAT_ADVICE));
        };

        match (key, value) {
            (_, "") => {} // a template has found no value
            ("weight", digits) => {
                let weight = digits.parse().map_err(|_| invalid("use a whole number"))?;
                backend.weight = Some(weight);
            }
            ("zone", zone) => backend.zone = Some(zone.into()),
            (label, text) => labels.push((label.into(), text.into())),
        }
    }

    backend.labels.extend(labels);
    backend.check().map_err(|(_, reason)| reason)?;
    Ok(backend)
}

/// Adds the source's port to an IP address without one. Leaves a host name as it is.
fn normalize_address(address: &str, port: Option<u16>) -> String {
    if let Ok(ip) = address.parse::<IpAddr>()
        && let Some(port) = port
    {
        return SocketAddr::new(ip, port).to_string();
    }

    match address.parse::<SocketAddr>() {
        Ok(parsed) => parsed.to_string(),
        Err(_) => address.into(),
    }
}
