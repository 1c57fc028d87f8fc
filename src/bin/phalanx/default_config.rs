//! The configuration that `agent` and `doctor` read without `--config`.

use std::path::Path;

use clap::{ArgMatches, error::ErrorKind, parser::ValueSource};

/// The configuration of the Debian package and of the container image.
pub(crate) const SYSTEM_CONFIG: &str = "/etc/phalanx/agent.toml";

/// Requires `--config` on a host without the default file. Otherwise a token would create that file
/// although the user never named it.
pub(crate) fn check(matches: &ArgMatches) -> Result<(), clap::Error> {
    if let Some(("agent" | "doctor", arguments)) = matches.subcommand()
        && arguments.value_source("config") == Some(ValueSource::DefaultValue)
        && matches!(Path::new(SYSTEM_CONFIG).try_exists(), Ok(false))
    {
        let message =
            format!("there is no {SYSTEM_CONFIG}; name a configuration with --config <FILE>\n");
        let error = clap::Error::raw(ErrorKind::MissingRequiredArgument, message);
        return Err(error);
    }

    Ok(())
}
