//! Warns of settings that are valid but probably unintended.

use phalanx_proto::{
    internals::StateTypeInternals,
    types::{roles::Roles, state::StateType},
    util::display,
};

use crate::{
    config::{
        Config, TlsConfig,
        address::{Host, Seed, is_loopback},
        suggestions,
    },
    identity::{Identity, diagnose::ignored_block_warnings},
};

impl Config {
    /// Warnings about settings that are valid but probably unintended.
    pub(in crate::config) fn warnings(&self, identity: Option<&Identity>) -> Vec<String> {
        let mut warnings = self.remarks.clone();

        if let Some(identity) = identity {
            warnings.extend(identity.warnings());
        }
        // The files are read only by an enabled node to which the application gave no identity.
        if self.enabled
            && self.identity.is_none()
            && let Some(files) = self.tls.files()
        {
            warnings.extend(ignored_block_warnings(&files));
        }
        if let Some(identity) = identity {
            warnings.extend(self.missing_crl_warning(identity));
        }

        warnings.extend(self.type_warnings());
        warnings.extend(self.placeholder_warnings());
        self.add_loopback_warnings(&mut warnings);
        self.add_tls_warnings(identity, &mut warnings);
        warnings
    }

    /// Warns of a loopback address on a node whose seeds are on other hosts.
    fn add_loopback_warnings(&self, warnings: &mut Vec<String>) {
        if let Some(advertise) = self.parsed_advertise()
            && let Host::Ip(ip) = advertise.host
            && is_loopback(ip)
            && self.has_remote_seed()
        {
            warnings.push(format!(
                "advertise-address = {ip}: the seeds are on other hosts, which cannot reach it"
            ));
        }

        if self.bind_address.is_loopback() && self.has_remote_seed() {
            let ip = self.bind_address;
            warnings.push(format!(
                "bind-address = {ip}: the seeds are on other hosts, which it cannot reach"
            ));
        }
    }

    fn has_remote_seed(&self) -> bool {
        self.parsed_seeds()
            .iter()
            .any(|seed| matches!(seed, Seed::Address(address) if !is_loopback(address.ip())))
    }

    /// Warns of TLS settings that have no effect, and of a certificate whose renewal cannot work.
    fn add_tls_warnings(&self, identity: Option<&Identity>, warnings: &mut Vec<String>) {
        let TlsConfig {
            ca, cert, key, crl, ..
        } = &self.tls;
        let names_a_file = [ca, cert, key, crl].into_iter().any(Option::is_some);
        let is_enrolled = identity.is_some_and(Identity::is_enrolled);
        let mut warn = |message: &str| warnings.push(message.into());

        if is_enrolled && cfg!(not(feature = "authority")) {
            warn("tls.cert: this program cannot renew it; build it with the feature `authority`");
        }
        if is_enrolled && cert.is_none() {
            warn("tls.cert: without it, the node cannot save its renewed certificates");
        }
        if self.identity.is_some() && !is_enrolled && names_a_file {
            warn("tls: its files are not read, the program gave an identity of its own");
        }
    }

    /// Warns of a new root whose CRL was forgotten. An enrolled node gets its CRLs from peers.
    fn missing_crl_warning(&self, identity: &Identity) -> Option<String> {
        if !self.tls.crl_required || identity.is_enrolled() {
            return None;
        }

        let roots = identity.roots_without_list();
        if roots.is_empty() {
            return None;
        }

        Some(format!(
            "tls.crl-required is on, and tls.crl has no list of {}: this node refuses that \
             authority's nodes until a peer sends one; publish a new list",
            display::short_list(&roots)
        ))
    }

    /// Warns of names in `sign-types` that resemble built-in types, and of `guard-types` without
    /// roles.
    fn type_warnings(&self) -> Vec<String> {
        let built_in = StateType::BUILT_IN.map(|state_type| state_type.to_string());
        let built_in = built_in.each_ref().map(String::as_str);

        let mut warnings = Vec::new();
        for name in &self.sign_types {
            if let Some(suggestion) = suggestions::nearest(name, &built_in)
                && suggestion != name.as_str()
            {
                let name = display::quoted(name);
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
    pub(in crate::config) fn placeholder_warnings(&self) -> Vec<String> {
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
                warnings.extend(literal_value_warning(key, &path.to_string_lossy()));
            }
        }
        if let Some(zone) = &self.zone {
            warnings.extend(literal_value_warning("zone", zone));
        }

        warnings
    }
}

/// A warning if a value looks as if its writer expected a shell or a template to process it.
fn literal_value_warning(key: &str, text: &str) -> Option<String> {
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

    Some(format!("{key} = {}: {reason}", display::quoted(text)))
}
