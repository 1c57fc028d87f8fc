//! Top-level arguments and those of the certificate commands, with their help texts.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};

/// Manage a phalanx cluster's certificates and, with the feature `agent`, run and control its nodes.
#[derive(Debug, Parser)]
#[command(
    name = "phalanx",
    version,
    after_help = "\
Exit codes:
  0  done
  1  the answer is no: doctor found faults, a rotation cannot be finished yet, there is no such record, node or backend,
     nobody answered join, some nodes do not have a record yet (set --wait), a backend is not drained yet (drain --wait)
  2  wrong arguments
  3  it failed; the message says why, what to do, and what was left behind
  4  no agent answers, or it has ended

With --json there is one JSON object on the standard output, also when it fails (exit codes 1, 3 and 4):
\"command\", \"ok\", \"message\", \"next\" (commands), \"error\" (when it failed), and what the command adds.
Times are in UTC (RFC 3339). Error messages go to standard error."
)]
pub(crate) struct Cli {
    /// Print one JSON object on standard output; `set` also parses its value as JSON
    #[arg(long, global = true)]
    pub(crate) json: bool,
    /// The agent's control socket. Default: `PHALANX_SOCKET`, else this user's agent, then the system's
    #[cfg(feature = "agent")]
    #[arg(long, global = true, value_name = "PATH", help_heading = "With an agent")]
    pub(crate) socket: Option<PathBuf>,
    #[command(subcommand)]
    pub(crate) command: CliCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CliCommand {
    /// Create the certificate authority, or rotate its root
    #[command(subcommand)]
    Ca(Ca),
    /// Issue, sign, renew and revoke node certificates
    #[command(subcommand)]
    Node(NodeCommand),
    /// Publish the revocation list
    #[command(subcommand)]
    Crl(Crl),
    /// Describe a certificate, revocation list, signing request, CA file or key; never prints a key
    Inspect {
        /// The file, in PEM
        file: PathBuf,
    },
    /// Check a configuration for anything that would keep its node from starting
    ///
    /// PHALANX_* variables apply, as at a start. The node's port is bound briefly, unless the node is already running.
    Doctor {
        /// The configuration file
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
    #[cfg(feature = "agent")]
    #[command(flatten)]
    Agent(crate::client::options::AgentCommand),
}

impl Cli {
    /// Whether an argument is a key or a value of shared state, and may be any text.
    pub(crate) fn names_state(&self) -> bool {
        #[cfg(feature = "agent")]
        if let CliCommand::Agent(crate::client::options::AgentCommand::Ask(asked)) = &self.command {
            use crate::client::options::Ask;

            return matches!(
                asked,
                Ask::Set { .. } | Ask::Get { .. } | Ask::Remove { .. } | Ask::Keys { .. } | Ask::Watch { .. }
            );
        }
        false
    }
}

#[derive(Debug, Args)]
pub(crate) struct Home {
    /// The authority's directory; keep it away from the nodes
    #[arg(long = "dir", value_name = "DIR", default_value = "ca")]
    pub(crate) dir: PathBuf,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Ca {
    /// Create a cluster's certificate authority
    Init {
        /// The cluster's name: 1 to 255 of a-z 0-9 . _ -
        cluster: String,
        #[command(flatten)]
        home: Home,
    },
    /// Replace the root while the cluster runs
    #[command(subcommand)]
    Rotate(Rotate),
}

#[derive(Debug, Subcommand)]
pub(crate) enum Rotate {
    /// Create the new root, which issues from then on; nodes must trust both roots
    ///
    /// Give every node the CA file with both roots before any node gets a certificate of the new one.
    Begin {
        #[command(flatten)]
        home: Home,
    },
    /// List the nodes that may still use a certificate of the old root
    Status {
        #[command(flatten)]
        home: Home,
        #[command(flatten)]
        seen: Seen,
    },
    /// Drop the old root; refused while a node may still use one of its certificates
    ///
    /// Every certificate on record under the old root counts as in use until it expires or is revoked, because the
    /// authority cannot know whether a renewal was installed. --shown and --ask supply evidence: a node seen only with
    /// a certificate of the new root has moved. Any certificate seen under the old root counts, on record or not.
    Finish {
        #[command(flatten)]
        home: Home,
        #[command(flatten)]
        seen: Seen,
    },
}

/// Evidence of the certificates that nodes use.
#[derive(Debug, Args)]
pub(crate) struct Seen {
    /// A certificate in use on a node, or a directory searched for .pem and .crt files (skipping an authority's own
    /// records); may be repeated
    #[arg(long, value_name = "PATH")]
    pub(crate) shown: Vec<PathBuf>,
    /// The address of a running node whose certificate is fetched; may be repeated
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) ask: Vec<String>,
}

/// Validity and zone of a new certificate.
#[derive(Debug, Args)]
pub(crate) struct Terms {
    /// Validity in days, randomly shortened by up to a tenth so that a fleet does not expire at once. A certificate
    /// never outlives its authority, and never ends before the one it replaces
    // Ten years: the authority itself lasts no longer.
    #[arg(long, default_value_t = 90, value_parser = clap::value_parser!(u32).range(1..=3_650))]
    pub(crate) days: u32,
    /// Restrict the node to this zone; renewals keep the restriction, and "" lifts it
    #[arg(long)]
    pub(crate) zone: Option<String>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// Create a key and a certificate for a node
    Issue {
        /// The node's id: 1 to 128 of A-Z a-z 0-9 . _ -
        id: String,
        /// The directory for ca.pem, cert.pem and key.pem
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
        #[command(flatten)]
        terms: Terms,
        #[command(flatten)]
        home: Home,
    },
    /// On the node: create a key that stays there, and a signing request for the authority
    Csr {
        /// The node's id
        id: String,
        /// The directory for key.pem and node.csr
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
        /// Use the existing key.pem
        #[arg(long)]
        keep_key: bool,
    },
    /// At the authority: certify the key of a signing request
    ///
    /// Only the request's key and signature are used. Requested names and extensions are ignored; --id names the node.
    Sign {
        /// The request
        csr: PathBuf,
        /// The id of the node that made the request
        #[arg(long, value_name = "ID")]
        id: String,
        /// The directory for ca.pem and cert.pem
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
        #[command(flatten)]
        terms: Terms,
        #[command(flatten)]
        home: Home,
    },
    /// Renew a node's certificate, with a new serial number and a new key
    ///
    /// The old certificate stays valid until it expires. If the node made its own key, use csr and sign, or --keep-key.
    Renew {
        /// The node's id
        id: String,
        /// The directory for ca.pem, cert.pem and key.pem; this node's files there are replaced
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
        #[command(flatten)]
        terms: Terms,
        /// Certify the node's current key; no key.pem is written
        #[arg(long)]
        keep_key: bool,
        #[command(flatten)]
        home: Home,
    },
    /// Revoke all certificates of a node, or one by its serial number
    Revoke {
        /// A node's id, or a serial number in hexadecimal
        #[arg(value_name = "ID|SERIAL", required_unless_present = "cert", conflicts_with = "cert")]
        what: Option<String>,
        /// Revoke the certificate in this file, even if the authority has no record of it
        #[arg(long, value_name = "FILE")]
        cert: Option<PathBuf>,
        #[command(flatten)]
        home: Home,
    },
    /// List issued certificates with node, serial number, expiry and status
    List {
        #[command(flatten)]
        home: Home,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Crl {
    /// Sign a new revocation list and write it to a file for distribution
    Publish {
        /// The output file, which nodes read as tls.crl
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
        #[command(flatten)]
        home: Home,
    },
}
