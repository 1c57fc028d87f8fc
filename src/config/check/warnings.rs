//! Warns of settings that are valid but probably unintended.

use crate::{
    Identity, Roles, StateType,
    config::{
        Config, TlsConfig,
        address::{Host, Seed, is_loopback},
        suggestions,
    },
    identity::examine::left_out,
    util::shown,
};

impl Config {
    /// Warnings about settings that are valid but probably unintended.
    pub(in crate::config) fn warnings(&self, identity: Option<&Identity>) -> Vec<String> {
        let mut warnings = self.remarks.clone();
        warnings.extend(identity.map(Identity::warnings).unwrap_or_default());
        if self.enabled
            && self.identity.is_none()
            && let Some(files) = self.tls.files()
        {
            warnings.extend(left_out(&files));
        }
        warnings.extend(identity.and_then(|identity| self.missing_lists(identity)));
        warnings.extend(self.misspelt_types());
        warnings.extend(self.unfilled());
        let elsewhere =
            |seed: &Seed| matches!(seed, Seed::Address(seed) if !is_loopback(seed.ip()));
        if let Some(advertise) = self.parsed_advertise()
            && let Host::Ip(ip) = advertise.host
            && is_loopback(ip)
            && self.parsed_seeds().iter().any(elsewhere)
        {
            warnings.push(format!(
                "advertise-address = {ip}: the seeds are on other hosts, which cannot reach it"
            ));
        }
        if self.bind_address.is_loopback() && self.parsed_seeds().iter().any(elsewhere) {
            let ip = self.bind_address;
            warnings.push(format!(
                "bind-address = {ip}: the seeds are on other hosts, which it cannot reach"
            ));
        }
        let TlsConfig {
            ca, cert, key, crl, ..
        } = &self.tls;
        if self.identity.is_some() && self.tls.watch {
            warnings.push(
                "tls.watch = true: nothing is watched, the program gave an identity of its own"
                    .into(),
            );
        }
        let is_enrolled = identity.is_some_and(Identity::is_enrolled);
        if is_enrolled && cfg!(not(feature = "authority")) {
            warnings.push(
                "tls.cert: this program cannot renew it; build it with the feature `authority`"
                    .into(),
            );
        }
        if is_enrolled && cert.is_none() {
            warnings
                .push("tls.cert: without it, the node cannot save its renewed certificates".into());
        }
        if self.identity.is_some()
            && !is_enrolled
            && [ca, cert, key, crl].into_iter().any(Option::is_some)
        {
            warnings.push(
                "tls: its files are not read, the program gave an identity of its own".into(),
            );
        }
        warnings
    }

    /// Warns of a new root whose CRL was forgotten. An enrolled node gets its lists from others.
    fn missing_lists(&self, identity: &Identity) -> Option<String> {
        if !self.tls.crl_required || identity.is_enrolled() {
            return None;
        }

        let roots = identity.roots_without_list();
        (!roots.is_empty()).then(|| {
            format!(
                "tls.crl-required is on, and tls.crl has no list of {}: this node refuses that \
                 authority's nodes until a peer sends one; publish a new list",
                shown::listed(&roots)
            )
        })
    }

    /// Warns of names in `sign-types` that resemble built-in types, and of `guard-types` without
    /// roles.
    fn misspelt_types(&self) -> Vec<String> {
        let built_in = StateType::BUILT_IN.map(|state_type| state_type.to_string());
        let built_in = built_in.each_ref().map(String::as_str);
        let mut warnings = Vec::new();
        for name in &self.sign_types {
            if let Some(suggestion) = suggestions::nearest(name, &built_in)
                && suggestion != name.as_str()
            {
                let name = shown::quoted(name);
                warnings.push(format!(
                    "sign-types: {name} is not a built-in type; did you mean {suggestion}?"
                ));
            }
        }
        if self.roles == Roles::Off && !self.guard_types.is_empty() {
            warnings.push("guard-types guards nothing while roles = \"off\"".to_owned());
        }
        warnings
    }

    /// Warns of unexpanded placeholders in paths and the zone.
    pub(in crate::config) fn unfilled(&self) -> Vec<String> {
        let TlsConfig {
            ca, cert, key, crl, ..
        } = &self.tls;
        let files = [
            ("state-dir", &self.state_dir),
            ("seeds-file", &self.seeds_file),
            ("tls.ca", ca),
            ("tls.cert", cert),
            ("tls.key", key),
            ("tls.crl", crl),
            ("tls.token-file", &self.token_file),
        ];
        let mut warnings = Vec::new();
        for (key, path) in files {
            if let Some(path) = path {
                warnings.extend(taken_literally(key, &path.to_string_lossy()));
            }
        }
        if let Some(zone) = &self.zone {
            warnings.extend(taken_literally("zone", zone));
        }
        warnings
    }
}

/// A warning if a value looks as if its writer expected a shell or a template to process it.
fn taken_literally(key: &str, text: &str) -> Option<String> {
    let has_placeholder = text.contains("${")
        || text.contains("{{")
        || text.split('/').any(|part| part.starts_with(['~', '$']));
    let reason = if has_placeholder {
        "it is used literally, placeholders are not expanded"
    } else if key == "zone" && text.contains(['"', '\'', '#']) {
        "quotes and comments in it are a part of the name"
    } else {
        return None;
    };
    Some(format!("{key} = {}: {reason}", shown::quoted(text)))
}
