//! The table `[issuer]`, which makes the agent enrol nodes and renew their certificates.

use std::{
    net::{IpAddr, SocketAddr, UdpSocket},
    path::{Path, PathBuf},
};

use phalanx::{Config, certs::Issuer};
use serde::Deserialize;

use super::setting_values::{ConfiguredDuration, resolve_path};

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub(super) struct IssuerSettings {
    cert: PathBuf,
    key: PathBuf,
    /// Default: the node's `bind-address`, with the port of the issuer's address.
    listen: Option<SocketAddr>,
    lifetime: Option<ConfiguredDuration>,
    grace: Option<ConfiguredDuration>,
}

impl IssuerSettings {
    pub(super) fn relative_to(self, dir: &Path) -> Self {
        Self {
            cert: resolve_path(dir, &self.cert),
            key: resolve_path(dir, &self.key),
            ..self
        }
    }

    pub(super) fn load(&self, config: &Config) -> Result<Issuer, String> {
        if config.state_dir.is_none() {
            return Err(
                "[issuer]: it must remember which tokens were used; set state-dir under [cluster]"
                    .into(),
            );
        }

        let describe = |error: phalanx::Error| format!("[issuer]: {error}");
        let mut issuer = Issuer::from_pem_files(&self.cert, &self.key).map_err(describe)?;
        if let Some(lifetime) = self.lifetime {
            issuer = issuer.with_lifetime(lifetime.duration).map_err(describe)?;
        }
        if let Some(grace) = self.grace {
            issuer = issuer.with_grace(grace.duration);
        }

        Ok(issuer)
    }

    pub(super) fn bind(&self, issuer: &Issuer, host: IpAddr) -> Result<UdpSocket, String> {
        let info = issuer.info();
        let port_text = info.address.rsplit(':').next();
        let port = port_text
            .and_then(|text| text.parse().ok())
            .unwrap_or_default();
        let address = self.listen.unwrap_or(SocketAddr::new(host, port));

        UdpSocket::bind(address).map_err(|error| {
            format!("[issuer]: cannot listen at {address} ({error}); set listen, or stop the program that has the port")
        })
    }
}
