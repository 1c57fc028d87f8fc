//! The `enrol` command: gets a new host's certificate, and writes a configuration for its agent.

use std::{
    env,
    io::{self, Read as _, Write as _},
    path::Path,
};

use phalanx::{NodeId, certs::Token};
use phalanx_node::{driver::identity::enrolment::settings_of_issuer, util::files::Replacement};

use crate::{
    default_config::SYSTEM_CONFIG,
    report::{Failure, Report, shell_quoted, utc},
    systemd_unit,
};

pub(crate) const TOKEN_VARIABLE: &str = "PHALANX_TOKEN";
/// The maximum input length. It exceeds that of any token, so that the library refuses a longer
/// input with its reason.
const INPUT_LEN_MAX: u64 = 1 << 20;
/// The settings with which every generated configuration begins.
pub(super) const NODE_SETTINGS: &str = "\
# Paths are relative to this file. docs/configuration.md lists all settings.
[cluster]
enabled = true
state-dir = \"state\"
tls.ca = \"ca.pem\"
tls.cert = \"cert.pem\"
tls.key = \"key.pem\"
tls.crl = \"crl.pem\"
";

/// Enrols into the directory of `config`, and writes that file unless it exists.
pub(crate) fn enrol(token_file: Option<&Path>, config: &Path) -> Result<Report, Failure> {
    let token = read_token(token_file)?;
    let dir = config.parent().unwrap_or(Path::new(""));

    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| {
            Failure::new(format!(
                "cannot start threads: {error}; raise the thread limit"
            ))
        })?;
    let identity = runtime.block_on(token.enrol(dir))?;

    let is_new = !config.exists();
    if is_new {
        let issuer_settings = settings_of_issuer(&dir.join("cert.pem"));
        let settings = format!("{NODE_SETTINGS}{issuer_settings}\n[agent]\n");
        write_new(config, &settings)?;
    }

    let node_id = identity.node_id();
    let node = node_id.as_ref().map_or("", NodeId::as_str);
    let expires_at = utc(identity.not_after());

    let summary = format!("enrolled {node} in cluster {}", identity.cluster_name());
    let certificate_line =
        format!("  cert.pem    valid until {expires_at}; a running node renews it");
    let config_line = if is_new {
        "  agent.toml  a configuration that uses them"
    } else {
        "  agent.toml  left as it was"
    };

    let system_root = Path::new("/");
    Ok(Report::new(summary)
        .line(format!("  in {}", dir.display()))
        .line(certificate_line)
        .line("  key.pem     its key, which stays here")
        .line(config_line)
        .next(start_command(config, system_root))
        .field("node_id", node)
        .field("cluster", identity.cluster_name())
        .field("zone", identity.zone())
        .field("serial", identity.serial())
        .field("not_after", expires_at)
        .field("dir", dir.display().to_string()))
}

/// The command that starts the agent of a configuration, on the system below `root`.
fn start_command(config: &Path, root: &Path) -> String {
    let is_service_config =
        std::path::absolute(config).is_ok_and(|config| config == Path::new(SYSTEM_CONFIG));
    if is_service_config && systemd_unit::is_installed(root) {
        return systemd_unit::START_COMMAND.into();
    }

    format!("phalanx agent --config {}", shell_quoted(config))
}

/// Sets a new host up for `phalanx agent`, if it has a token and no configuration yet.
#[cfg(feature = "agent")]
pub(crate) fn enrol_if_unconfigured(
    token_file: Option<&Path>,
    config: &Path,
) -> Result<(), Failure> {
    let has_token =
        token_file.is_some() || env::var_os(TOKEN_VARIABLE).is_some_and(|token| !token.is_empty());
    if !has_token {
        return Ok(());
    }

    // A dangling symbolic link counts as a configuration.
    let has_config = config.symlink_metadata().is_ok();
    if !has_config {
        let _report = enrol(token_file, config)?;
    }

    Ok(())
}

fn read_token(file: Option<&Path>) -> Result<Token, Failure> {
    let text = match file {
        Some(file) if file == Path::new("-") => read_stdin()?,
        Some(file) => return Ok(Token::read_file(file)?),
        None => read_token_variable()?,
    };

    Ok(text.parse()?)
}

fn read_token_variable() -> Result<String, Failure> {
    let Some(text) = env::var_os(TOKEN_VARIABLE) else {
        return Err(Failure::new(format!(
            "there is no token; use --token-file FILE, or set {TOKEN_VARIABLE}"
        )));
    };

    Ok(text.to_string_lossy().into_owned())
}

fn read_stdin() -> Result<String, Failure> {
    let mut bytes = Vec::new();
    if let Err(error) = io::stdin().take(INPUT_LEN_MAX).read_to_end(&mut bytes) {
        return Err(Failure::new(format!(
            "standard input: it cannot be read ({error}); name a file"
        )));
    }

    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Creates a file atomically, and never replaces one.
pub(super) fn write_new(path: &Path, text: &str) -> Result<(), Failure> {
    publish_new(path, text).map_err(|error| {
        Failure::new(format!(
            "{}: it cannot be written ({error}); check the directory",
            path.display()
        ))
    })
}

fn publish_new(path: &Path, text: &str) -> io::Result<()> {
    let mode_before_umask = 0o666;
    let mut file = Replacement::without_inheriting(path, mode_before_umask)?;
    file.write_all(text.as_bytes())?;
    file.publish_if_absent()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_installed_service_is_advised_for_its_own_configuration_only() {
        let root = systemd_unit::root_with_unit();
        let config = Path::new(SYSTEM_CONFIG);

        let with_unit = start_command(config, root.path());
        assert_eq!(with_unit, systemd_unit::START_COMMAND);

        let without_unit = start_command(config, &root.path().join("bare"));
        assert!(without_unit.starts_with("phalanx agent"));

        let other_config = start_command(Path::new("lb-4/agent.toml"), root.path());
        assert!(other_config.starts_with("phalanx agent"));
    }
}
