//! Loads the node's identity, and compares the settings of TLS, the id and the zone with it.

use std::path::Path;

use phalanx_proto::{Error, NodeId, util::display};

use crate::{
    config::{
        AUTO, Config, TlsConfig, enrolment::PendingEnrolment, errors::ConfigErrors,
        file::regular_file_error,
    },
    identity::{FilePaths, Files, Identity, NameRule},
};

impl Config {
    pub(super) fn validate_name_rule(&self, errors: &mut ConfigErrors) {
        let Some(names) = &self.names else { return };

        let (reason, remedy) = match NameRule::parse(names) {
            Err(error) => error,
            Ok(_) if self.token_file.is_some() => (
                "tokens yield phalanx's own names".into(),
                "leave it or tls.token-file out",
            ),
            Ok(rule) if self.identity_has_other_rule(&rule) => (
                "the program's identity was not read by this rule".into(),
                "use Identity::from_pem_named",
            ),
            Ok(_) => return,
        };
        errors.add("tls.names", display::quoted(names), reason, remedy);
    }

    /// Whether the application supplied an identity that was not read with `rule`.
    fn identity_has_other_rule(&self, rule: &NameRule) -> bool {
        self.identity
            .as_ref()
            .is_some_and(|identity| identity.name_rule() != Some(rule))
    }

    /// The parsed `tls.names`, unless it is invalid.
    pub(crate) fn name_rule(&self) -> Option<NameRule> {
        NameRule::parse(self.names.as_deref()?).ok()
    }

    pub(super) fn resolve_identity(&self, errors: &mut ConfigErrors) -> Option<Identity> {
        if self.identity.is_some() {
            return self.identity.clone();
        }

        // `validate` reports files that are not set, and an invalid rule.
        let files = self.tls.files()?;
        let rule = self.name_rule();
        if self.names.is_some() && rule.is_none() {
            return None;
        }

        load_identity(&files, rule.as_ref(), errors)
    }

    pub(super) fn resolve_node_id(
        &self,
        identity: Option<&Identity>,
        enrolment: Option<&PendingEnrolment>,
        errors: &mut ConfigErrors,
    ) -> NodeId {
        let configured = (self.node_id != AUTO).then_some(self.node_id.as_str());
        let id_in_certificate = identity.and_then(Identity::node_id);
        let id_in_token = enrolment.map(|enrolment| enrolment.node_id.clone());
        let certified = id_in_certificate.or(id_in_token);

        if let Some(certified) = certified {
            if let Some(id) = configured
                && id != certified.as_str()
            {
                let reason = format!("the certificate names {certified}");
                let remedy = "use \"auto\", or give the node its own certificate";
                errors.add("node-id", display::quoted(id), reason, remedy);
            }
            return certified;
        }

        // Without an identity the node is not enabled, or the error is already reported.
        if identity.is_some() && configured.is_none() && self.state_dir.is_some() {
            let reason = "each start makes a new one, which finds no state";
            let remedy = "write an id of its own for each node, or leave state-dir out";
            errors.add("node-id", AUTO, reason, remedy);
        }
        if identity.is_some() && !self.tls.shared_certificate {
            let reason = "the certificate names no node";
            let remedy = "give the node a certificate of its own, or set it to true on every node";
            errors.add(
                "tls.shared-certificate",
                self.tls.shared_certificate,
                reason,
                remedy,
            );
        }

        // An invalid id is reported with the other invalid values.
        configured
            .and_then(|id| NodeId::new(id).ok())
            .unwrap_or_else(NodeId::random)
    }

    pub(super) fn resolve_zone(
        &self,
        identity: Option<&Identity>,
        enrolment: Option<&PendingEnrolment>,
        errors: &mut ConfigErrors,
    ) -> Option<String> {
        // A certificate that was obtained by enrolment carries the zone of its token.
        let token_zone = match identity {
            Some(identity) if identity.is_enrolled() => identity.zone(),
            Some(_) => None,
            None => enrolment.and_then(|enrolment| enrolment.zone.as_deref()),
        };
        let zone = self.zone.as_deref().or(token_zone);

        let value = match zone {
            Some(zone) => display::quoted(zone),
            None => "none".into(),
        };
        if let Some(pinned) = token_zone
            && zone != Some(pinned)
        {
            let reason = format!("the node's token pins the zone {pinned:?}");
            errors.add("zone", value, reason, "leave the key out");
        } else if let Some(identity) = identity
            && let Err(error) = identity.check_zone(zone)
        {
            errors.add_error("zone", value, &error);
        }

        zone.map(Into::into)
    }
}

impl TlsConfig {
    pub(super) fn validate(&self, enabled: bool, has_token: bool, errors: &mut ConfigErrors) {
        let files = [
            ("tls.ca", &self.ca),
            ("tls.cert", &self.cert),
            ("tls.key", &self.key),
        ];

        let mut present = Vec::new();
        let mut missing = Vec::new();
        for (key, path) in files {
            if path.is_some() {
                present.push(key);
            } else {
                missing.push(key);
            }
        }

        if present.is_empty() && enabled && has_token {
            let reason = "the node has a token, but no place for its certificate";
            let remedy = "set state-dir, or tls.ca, tls.cert and tls.key";
            errors.add("tls", "none", reason, remedy);
            return;
        }
        if present.is_empty() && self.crl.is_none() {
            if enabled {
                let reason = "the node has no certificate";
                let remedy = "set tls.ca, tls.cert and tls.key, or give the config an identity";
                errors.add("tls", "none", reason, remedy);
            }
            return;
        }
        if missing.is_empty() {
            return;
        }

        let present_keys = if present.is_empty() {
            "tls.crl".into()
        } else {
            present.join(" and ")
        };
        for key in missing {
            let reason = format!("it is required with {present_keys}");
            let remedy = "tls.ca, tls.cert and tls.key belong together";
            errors.add(key, "none", reason, remedy);
        }
    }
}

/// Loads the identity, reporting each error under the key that names its file.
fn load_identity(
    paths: &FilePaths,
    rule: Option<&NameRule>,
    errors: &mut ConfigErrors,
) -> Option<Identity> {
    let FilePaths { ca, cert, key, crl } = paths;
    let files = [
        ("tls.ca", ca.as_path()),
        ("tls.cert", cert),
        ("tls.key", key),
    ];
    let crl_file = crl.as_deref().map(|crl| ("tls.crl", crl));

    // Each file is checked by itself first, so that all missing files are reported together.
    let errors_before = errors.0.len();
    for (key, path) in files.into_iter().chain(crl_file) {
        if let Some((reason, remedy)) = regular_file_error(path) {
            errors.add(key, path.display(), reason, remedy);
        }
    }
    if errors.0.len() > errors_before {
        return None;
    }

    let without_crl = FilePaths {
        crl: None,
        ..paths.clone()
    };
    let identity = match Files::read(&without_crl).and_then(|files| files.load(rule)) {
        Ok(identity) => identity,
        Err(error) => {
            let (name, path) = file_for_error(&error, &files);
            errors.add_error(name, path.display(), &error);
            return None;
        }
    };

    let Some(crl) = crl else {
        return Some(identity);
    };
    match identity.with_crl_file(crl) {
        Ok(identity) => Some(identity),
        Err(error) => {
            errors.add_error("tls.crl", crl.display(), &error);
            None
        }
    }
}

/// The file that an error names. If it names none, the certificate is blamed, since the other files
/// must match it.
fn file_for_error<'a>(
    error: &Error,
    files: &[(&'static str, &'a Path); 3],
) -> (&'static str, &'a Path) {
    let [_, cert, _] = *files;

    // The longest path wins, since one path may be a prefix of another.
    files
        .iter()
        .copied()
        .filter(|(_, path)| error_names_file(error, path))
        .min_by_key(|(_, path)| std::cmp::Reverse(path.as_os_str().len()))
        .unwrap_or(cert)
}

fn error_names_file(error: &Error, path: &Path) -> bool {
    match error {
        Error::File {
            path: error_path, ..
        } => error_path == path,
        Error::Identity { what, .. } => what.contains(&display::path(path)),
        _ => false,
    }
}
