//! Reads a command's output, which has a line `[NAME] ADDRESS [KEY=VALUE…]` for each backend. One
//! wrong line refuses all.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use super::settings::{SourceSettings, check_name};
use crate::{
    client::{
        list_file::decoded,
        protocol::{BACKENDS_MAX, DeclaredBackend},
    },
    shown,
};

const FORM: &str = "print [NAME] HOST:PORT [weight=N] [zone=ZONE] [LABEL=TEXT]";

pub(super) fn read(
    output: &[u8],
    settings: &SourceSettings,
) -> Result<Vec<DeclaredBackend>, String> {
    let text = decoded(output).map_err(|reason| format!("the command's output, {reason}"))?;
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
        if let [name, address, ..] = words[..]
            && let (Ok(name), Ok(address)) = (name.parse::<IpAddr>(), address.parse::<IpAddr>())
            && name != address
        {
            return Err(at_line(
                "it has several addresses; print each on a line of its own".into(),
            ));
        }
        let parsed = backend(&words, settings).map_err(at_line)?;
        // Kubernetes lists an endpoint twice while it moves between slices.
        let first = backends
            .entry(parsed.name.clone())
            .or_insert_with(|| parsed.clone());
        if first.address != parsed.address {
            return Err(at_line(format!(
                "{} has another address above",
                shown::bare(&parsed.name)
            )));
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

fn backend(words: &[&str], settings: &SourceSettings) -> Result<DeclaredBackend, String> {
    let (place, pairs) =
        words.split_at(words.iter().take_while(|word| !word.contains('=')).count());
    let (name, address) = match *place {
        [address] => (None, address),
        [name, address] => (Some(name), address),
        _ => return Err(format!("it is not a backend; {FORM}")),
    };
    let with_port = address
        .parse::<IpAddr>()
        .ok()
        .zip(settings.port)
        .map(SocketAddr::from);
    let parsed = with_port.or_else(|| address.parse().ok());
    let mut backend =
        settings.backend_at(parsed.map_or_else(|| address.into(), |address| address.to_string()));
    if let Some(name) = name {
        check_name(name)?;
        backend.name = name.into();
    }
    let mut labels = Vec::new();
    for pair in pairs {
        let invalid = |remedy| format!("{}: {remedy}", shown::quoted(pair));
        match pair.split_once('=').ok_or_else(|| invalid(FORM))? {
            (_, "") => {} // a template has found no value
            ("weight", weight) => {
                backend.weight = Some(weight.parse().map_err(|_| invalid("use a whole number"))?);
            }
            ("zone", zone) => backend.zone = Some(zone.into()),
            (label, text) => labels.push((label.into(), text.into())),
        }
    }
    backend.labels.extend(labels);
    backend.check().map_err(|(_, reason)| reason)?;
    Ok(backend)
}
