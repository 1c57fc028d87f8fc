//! The methods of `Cluster` for its configuration and its certificates.

use phalanx_proto::Error;

use super::Cluster;
use crate::{Config, Updated, identity::Identity};

/// # Settings and certificates
impl Cluster {
    /// Returns the current configuration. Neither its `Debug` output nor its serialised form
    /// contains a secret.
    #[must_use]
    pub fn config(&self) -> Config {
        self.driver().config()
    }

    /// Applies a new configuration, entirely or not at all, now and for later starts. Returns the
    /// changes.
    ///
    /// The node id can never change. `enabled`, `bind-address`, `bind-port`, `state-dir`, `zone`,
    /// `sign`, `sign-types`, `roles`, `guard-types`, `tls.names` and `tls.shared-certificate` can
    /// change only while the node is stopped. Every setting is replaced, so start from
    /// [`config`](Self::config) to change only a few. A tag that [`set_tags`](Self::set_tags) has
    /// added or changed stays, and only `set_tags` changes it again.
    ///
    /// Certificate files are read again, and a new identity is applied as by
    /// [`reload_identity`](Self::reload_identity). If the configured identity is unchanged, the one
    /// in use stays, even if it was reloaded since.
    ///
    /// # Errors
    /// - [`Error::Config`] with every error, as from [`new`](Self::new).
    /// - [`Error::NeedsRestart`] with every change that requires a stop.
    /// - The errors of `reload_identity`.
    ///
    /// # Examples
    /// ```
    /// use std::time::Duration;
    /// # let cluster = phalanx::Cluster::new(phalanx::Config::default())?;
    /// let mut config = cluster.config();
    /// config.gossip_interval = Duration::from_millis(50);
    /// config.seeds = vec!["lb-3.example:7946".into()];
    /// for change in cluster.update_config(config)?.changes {
    ///     println!("{change}"); // gossip-interval-ms: 200 to 50
    /// }
    /// assert_eq!(cluster.config().gossip_interval, Duration::from_millis(50));
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    pub fn update_config(&self, config: Config) -> Result<Updated, Error> {
        self.driver().update_config(config)
    }

    /// Replaces the certificate, trust roots and revocation lists without a restart.
    ///
    /// New handshakes use them immediately, and peers that fail verification are disconnected. A
    /// trusted CA's current revocation list is kept if `identity` has none. This node's signed
    /// records ([`Config::sign`]) are signed and sent again, with unchanged versions.
    ///
    /// # Errors
    /// Returns [`Error::Identity`] if the identity names another node, is not currently valid, or
    /// has an older revocation list than the previous one and neither a later certificate nor other
    /// roots. The old identity stays in use, and an event reports the failure.
    ///
    /// # Examples
    /// ```
    /// use phalanx::certs::Identity;
    /// # fn renewed(cluster: &phalanx::Cluster) -> Result<(), phalanx::Error> {
    /// cluster.reload_identity(Identity::from_pem_files("ca.pem", "cert.pem", "key.pem")?)?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn reload_identity(&self, identity: Identity) -> Result<(), Error> {
        self.driver().reload_identity(identity)
    }

    /// Makes this running node an issuer until it stops: it enrols hosts that present a
    /// [`Token`](crate::identity::Token), and renews their certificates. `socket` must receive the
    /// packets for the issuer's address. Add [`Issuer::tag`](crate::identity::Issuer::tag) to the
    /// node's tags. Run two issuers, on hosts that take no public traffic.
    ///
    /// Needs the feature `authority`.
    ///
    /// The node needs a revocation list, and a [`Config::state_dir`], where it records the keys
    /// that it has certified for each token.
    ///
    /// # Errors
    /// - [`Error::NotRunning`] if the node is not running.
    /// - [`Error::Identity`] if the node has no revocation list or no state directory, or if peers
    ///   would refuse the issuer's certificates.
    /// - [`Error::File`] if the directory cannot be written.
    ///
    /// # Examples
    /// ```
    /// use phalanx::{Cluster, Config, NodeId, certs::{Authority, TokenTerms, Validity}};
    ///
    /// # async fn run() -> Result<(), Box<dyn std::error::Error>> {
    /// # let dir = tempfile::tempdir()?;
    /// # let mut plain = Config::default();
    /// # plain.enabled = true;
    /// # plain.bind_address = [127, 0, 0, 1].into();
    /// # plain.bind_port = 0;
    /// let authority = Authority::generate("edge")?;
    /// let socket = std::net::UdpSocket::bind("127.0.0.1:0")?;
    /// let issuer = authority.create_issuer("fra", &socket.local_addr()?.to_string(), Validity::days(400))?;
    /// let mut config = plain.clone();
    /// config.identity = Some(authority.issue(&NodeId::new("issuer-fra")?)?.with_crl_pem(&authority.crl_pem())?);
    /// config.state_dir = Some(dir.path().join("issuer"));
    /// config.tags.extend([issuer.tag()]);
    /// let node = Cluster::new(config)?;
    /// node.start().await?;
    /// node.serve_issuer(issuer, socket)?;
    ///
    /// // A new host needs a token, and a place for its files.
    /// let token = authority.create_token(&TokenTerms::for_node(NodeId::new("lb-4")?))?;
    /// token.write_to(dir.path().join("token"))?;
    /// let mut config = plain.clone();
    /// config.token_file = Some(dir.path().join("token"));
    /// config.state_dir = Some(dir.path().join("lb-4"));
    /// let new = Cluster::new(config)?;
    /// new.start().await?;
    /// new.wait_synced(std::time::Duration::from_secs(30)).await?;
    /// assert!(new.is_alive(&node.node_id()));
    ///
    /// let refusal = token.enrol(dir.path().join("thief")).await.unwrap_err();
    /// assert!(refusal.to_string().contains("it was used already"));
    /// # Ok(())
    /// # }
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(run())?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[cfg(feature = "authority")]
    pub fn serve_issuer(
        &self,
        issuer: crate::identity::Issuer,
        socket: std::net::UdpSocket,
    ) -> Result<(), Error> {
        self.driver().serve_issuer(issuer, socket)
    }

    /// Returns whether the node has enrolled again under another id or zone, because its
    /// certificate was revoked or another host has a copy of it. Its files are ready, but only a
    /// new handle can use them.
    ///
    /// Needs the feature `authority`.
    ///
    /// # Examples
    /// ```
    /// assert!(!phalanx::Cluster::new(phalanx::Config::default())?.needs_new_handle());
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    #[cfg(feature = "authority")]
    #[must_use]
    pub fn needs_new_handle(&self) -> bool {
        self.driver().needs_restart()
    }
}
