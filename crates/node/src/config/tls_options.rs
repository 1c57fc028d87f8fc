//! A builder for the TLS settings, which can gain settings without breaking applications.

use std::{path::PathBuf, time::Duration};

use super::{Config, TlsConfig};

/// A builder for a node's PEM files and TLS policy. Pass it to [`Config::set_tls`].
///
/// # Examples
/// ```
/// use std::time::Duration;
/// use phalanx::{Config, TlsOptions};
///
/// let tls = TlsOptions::from_files("ca.pem", "cert.pem", "key.pem").with_crl("crl.pem");
/// let mut config = Config::default();
/// config.set_tls(tls.watch_every(Duration::from_secs(60)));
/// assert!(config.tls.watch);
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[must_use]
pub struct TlsOptions {
    base: TlsConfig,
    token_file: Option<PathBuf>,
    names: Option<String>,
}

impl TlsOptions {
    /// Names the trust roots, the node's certificate and its key. A node that has a
    /// [`Config::identity`] needs no files, and starts from `TlsOptions::default()`.
    pub fn from_files(
        ca: impl Into<PathBuf>,
        cert: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
    ) -> Self {
        TlsConfig {
            ca: Some(ca.into()),
            cert: Some(cert.into()),
            key: Some(key.into()),
            ..TlsConfig::default()
        }
        .into()
    }

    /// Names the file of revocation lists. See [`TlsConfig::crl`].
    pub fn with_crl(mut self, crl: impl Into<PathBuf>) -> Self {
        self.base.crl = Some(crl.into());
        self
    }

    /// Names a token, with which the node enrols if it has no certificate. See
    /// [`Config::token_file`].
    pub fn with_token_file(mut self, token: impl Into<PathBuf>) -> Self {
        self.token_file = Some(token.into());
        self
    }

    /// Derives node ids from DNS names or other SPIFFE ids. See [`Config::names`].
    pub fn with_names(mut self, rule: impl Into<String>) -> Self {
        self.names = Some(rule.into());
        self
    }

    /// Refuses peers whose authority has no revocation list. See [`TlsConfig::crl_required`].
    pub fn require_crl(mut self) -> Self {
        self.base.crl_required = true;
        self
    }

    /// Admits a certificate that names no node. See [`TlsConfig::shared_certificate`].
    pub fn allow_shared_certificate(mut self) -> Self {
        self.base.shared_certificate = true;
        self
    }

    /// Checks the files at this interval and reloads them when they change. See
    /// [`TlsConfig::watch`].
    pub fn watch_every(mut self, interval: Duration) -> Self {
        self.base.watch = true;
        self.base.watch_interval = interval;
        self
    }
}

impl From<TlsConfig> for TlsOptions {
    fn from(base: TlsConfig) -> Self {
        Self {
            base,
            token_file: None,
            names: None,
        }
    }
}

impl Config {
    /// Replaces all TLS settings.
    ///
    /// # Examples
    /// See [`TlsOptions`].
    pub fn set_tls(&mut self, options: TlsOptions) {
        let TlsOptions {
            base,
            token_file,
            names,
        } = options;
        self.tls = base;
        self.token_file = token_file;
        self.names = names;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_builder_can_set_every_setting() {
        let watch_interval = Duration::from_secs(1);
        let options = TlsOptions::from_files("ca", "cert", "key")
            .with_crl("crl")
            .with_token_file("token")
            .with_names("*.lb")
            .require_crl()
            .allow_shared_certificate()
            .watch_every(watch_interval);

        let mut config = Config::default();
        config.set_tls(options);

        let expected = TlsConfig {
            ca: Some("ca".into()),
            cert: Some("cert".into()),
            key: Some("key".into()),
            crl: Some("crl".into()),
            crl_required: true,
            shared_certificate: true,
            watch: true,
            watch_interval,
        };
        assert_eq!(config.tls, expected);
        assert_eq!(config.token_file, Some("token".into()));
        assert_eq!(config.names, Some("*.lb".into()));
    }
}
