//! The table `tls`: the files of a node's identity, and the rules for its peers' certificates.

use std::{fmt, path::PathBuf, time::Duration};

use phalanx_proto::util::display;
use serde::{Deserialize, Serialize};

use crate::identity::{FilePaths, Policy};

/// The TLS settings as a [`Config`](crate::Config) stores them. `ca`, `cert` and `key` must be set
/// together.
///
/// In code, set them with [`TlsOptions`](crate::TlsOptions). In a file, write `tls.ca = "ca.pem"`
/// under `[cluster]`, or use a table `[cluster.tls]`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default, deny_unknown_fields)]
#[expect(
    clippy::exhaustive_structs,
    reason = "programs write it as a literal; the contract lists its fields"
)]
pub struct TlsConfig {
    /// The cluster's trust roots: one CA, or several while one replaces another. Default: none.
    pub ca: Option<PathBuf>,

    /// The node's certificate, followed by any intermediate certificates. Default: none.
    pub cert: Option<PathBuf>,

    /// The certificate's private key, readable to its owner only. Default: none.
    pub key: Option<PathBuf>,

    /// Certificate revocation lists. Default: none, which trusts every unexpired certificate of the
    /// CA.
    ///
    /// The file is read at the start, and updated by [`watch`](Self::watch) or
    /// [`Cluster::reload_identity`](crate::Cluster::reload_identity). A newer list given to any
    /// node spreads to all. Only a node with a [`state_dir`](crate::Config::state_dir) saves such a
    /// list. Any other node restarts with this file, until a peer sends the list again. A list may
    /// have up to 16 MiB.
    pub crl: Option<PathBuf>,

    /// Whether to refuse a peer if this node has no revocation list of the peer's authority.
    /// Default: `false`, which trusts every unexpired certificate of such an authority.
    ///
    /// If set, a node does not start without a list. An overdue list still applies and causes a
    /// warning, because refusing all peers would bring the cluster down whenever the authority is
    /// late.
    pub crl_required: bool,

    /// Whether nodes may share one certificate that names the cluster but no node. Default:
    /// `false`.
    ///
    /// With it, anyone who has the shared key can claim any id that no other certificate names:
    /// switch it on only where nodes cannot be given certificates of their own, and on all nodes
    /// together.
    pub shared_certificate: bool,

    /// Whether to reload the files when their contents change. Default: `true`, since a node
    /// whose certificate expires is cut off.
    ///
    /// The files are checked together. If they do not match, are not valid now, or name another
    /// node, the current identity stays in use, and
    /// [`EventKind::IdentityReloadFailed`](phalanx_proto::EventKind::IdentityReloadFailed) says
    /// why.
    pub watch: bool,

    /// The time between checks of watched files. Unit: whole milliseconds, 100 to a day. Default:
    /// 10,000 ms.
    ///
    /// A check reads a few kilobytes. The value rarely matters: certificates are renewed well
    /// before they expire, and revocation lists also arrive from peers.
    #[serde(rename = "watch-interval-ms", with = "super::millis")]
    pub watch_interval: Duration,
}

impl fmt::Debug for TlsConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            ca,
            cert,
            key,
            crl,
            crl_required,
            shared_certificate,
            watch,
            watch_interval,
        } = self;

        // The value may be a pasted key.
        let path = |path: &Option<PathBuf>| path.as_deref().map(display::path);
        f.debug_struct("TlsConfig")
            .field("ca", &path(ca))
            .field("cert", &path(cert))
            .field("key", &path(key))
            .field("crl", &path(crl))
            .field("crl_required", crl_required)
            .field("shared_certificate", shared_certificate)
            .field("watch", watch)
            .field("watch_interval", watch_interval)
            .finish()
    }
}

impl Default for TlsConfig {
    fn default() -> Self {
        Self {
            ca: None,
            cert: None,
            key: None,
            crl: None,
            crl_required: false,
            shared_certificate: false,
            watch: true,
            watch_interval: Duration::from_secs(10),
        }
    }
}

impl TlsConfig {
    /// The identity's files, if all three required ones are set.
    pub(crate) fn files(&self) -> Option<FilePaths> {
        let Self {
            ca, cert, key, crl, ..
        } = self.clone();
        Some(FilePaths {
            ca: ca?,
            cert: cert?,
            key: key?,
            crl,
        })
    }

    pub(crate) fn policy(&self) -> Policy {
        Policy {
            shared_certificate: self.shared_certificate,
            crl_required: self.crl_required,
        }
    }
}
