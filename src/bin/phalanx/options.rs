//! Top-level arguments and those of the certificate commands, with their help texts.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Parser, Subcommand};
use phalanx::certs::Grants;

use crate::default_config::SYSTEM_CONFIG;

/// Share drains, health and rate limits across a fleet of load balancers: HAProxy, Envoy, nginx
#[derive(Debug, Parser)]
#[command(
    name = "phalanx",
    version,
    after_help = "\
Exit codes:
  0  The command has succeeded.
  1  The answer is no: doctor found faults; a rotation cannot be finished yet; there is no such record, member or backend;
     nobody answered join; some nodes do not have a record yet (set --wait); a backend is not drained yet (drain --wait);
     a name is ambiguous; the floor refuses an order; enforcing roles is not safe yet (roles --check); or a roll cannot
     begin, or has stopped and left each backend untouched or deployed.
  2  The arguments are wrong.
  3  The command has failed, or the user or node lacks permission. The message says why, what to do, and what was changed.
  4  No agent answers within 5 s, or the agent has exited.
  5  A roll has stopped, and may have left a backend out of use or failing.

With --json, a command prints one JSON object on standard output, even with exit code 1, 3, 4 or 5. The object has
\"command\", \"ok\", \"message\", \"next\" (suggested commands), \"error\" (after a failure), and the command's own fields.
watch and roll print one object per line. Times are in UTC (RFC 3339).

SECONDS may have a unit, as in --wait 10m. Errors go to standard error. NO_COLOR turns colours off."
)]
pub(crate) struct Cli {
    /// Print one JSON object on standard output; `set` also parses its value as JSON
    #[arg(long, global = true)]
    pub(crate) json: bool,
    /// The agent's control socket. Default: `PHALANX_SOCKET`, else the socket of this user's agent,
    /// else the system's
    #[cfg(feature = "agent")]
    #[arg(
        long,
        global = true,
        value_name = "PATH",
        help_heading = "With an agent"
    )]
    pub(crate) socket: Option<PathBuf>,
    #[command(subcommand)]
    pub(crate) command: CliCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum CliCommand {
    /// Create the certificate authority, or rotate its root
    #[command(subcommand)]
    #[command(after_help = "\
Examples:
  phalanx ca init edge
  phalanx ca rotate begin")]
    Ca(Ca),
    /// Issue, sign, renew and revoke node certificates
    #[command(subcommand)]
    #[command(after_help = "\
Examples:
  phalanx node issue lb-1 --zone fra --out lb-1
  phalanx node revoke lb-1")]
    Node(NodeCommand),
    /// Create, list and revoke issuers: agents that enrol nodes and renew their certificates
    #[command(subcommand)]
    #[command(after_help = "\
Examples:
  phalanx issuer create fra --address issuer.example:7947 --out issuer-fra
  phalanx issuer list")]
    Issuer(IssuerCommand),
    /// Create a token, with which a host gets its first certificate; or list and revoke tokens
    #[command(after_help = "\
Examples:
  phalanx token lb-4 --zone fra --out token
  phalanx token --group edge --for 90d --uses 500 > token")]
    Token(TokenOptions),
    /// On a new host: get a certificate with a token, and write a configuration for the agent
    ///
    /// The private key is created on this host, and never leaves it. It is safe to repeat the
    /// command after any failure. Run it as the agent's user, because the agent must replace the
    /// certificate when it renews. The Debian package's service does not need this command: it
    /// enrols with the token in /etc/phalanx/token.
    #[command(after_help = "Example:\n  phalanx enrol --token-file token --out lb-4")]
    Enrol {
        /// The file with the token, or - for standard input. Default: the variable `PHALANX_TOKEN`
        #[arg(long, value_name = "FILE")]
        token_file: Option<PathBuf>,
        /// The directory for ca.pem, cert.pem, key.pem, crl.pem and agent.toml
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
    },
    /// Publish the certificate revocation list (CRL)
    #[command(subcommand)]
    #[command(after_help = "Example:\n  phalanx crl publish --out crl.pem")]
    Crl(Crl),
    /// Describe a certificate, CRL, signing request, CA file, token or key; never prints a key
    #[command(after_help = "Example:\n  phalanx inspect lb-1/cert.pem")]
    Inspect {
        /// The file, in PEM
        file: PathBuf,
    },
    /// Check a configuration for anything that would keep its node from starting
    ///
    /// The command also connects to the configured balancers. It needs no running agent, and exits
    /// with 1 if it finds a fault.
    ///
    /// PHALANX_* variables override the file, as they do for the agent. The command binds the
    /// node's port briefly, unless the node is already running.
    #[command(after_help = "\
Examples:
  phalanx doctor
  phalanx doctor --config lb-1.toml")]
    Doctor {
        /// The configuration file
        #[arg(long, value_name = "FILE", default_value = SYSTEM_CONFIG)]
        config: PathBuf,
    },
    #[cfg(feature = "agent")]
    #[command(flatten)]
    Agent(crate::client::options::AgentCommand),
    /// Write a manual page for each command
    #[cfg(feature = "agent")]
    #[command(after_help = "Example:\n  phalanx manual --out /usr/local/share/man/man1")]
    Manual {
        /// The directory for the pages
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
    },
}

impl Cli {
    /// Whether an argument is a key or a value of shared state, and may be any string.
    #[cfg_attr(
        not(feature = "agent"),
        expect(clippy::unused_self, reason = "only the agent has state")
    )]
    pub(crate) fn has_state_argument(&self) -> bool {
        #[cfg(feature = "agent")]
        use crate::client::options::{AgentCommand, ClientCommand};

        #[cfg(feature = "agent")]
        if let CliCommand::Agent(AgentCommand::Ask(request)) = &self.command {
            return matches!(
                request,
                ClientCommand::Set { .. }
                    | ClientCommand::Get { .. }
                    | ClientCommand::Remove { .. }
                    | ClientCommand::Keys { .. }
                    | ClientCommand::Watch { .. }
            );
        }
        false
    }
}

#[derive(Debug, Args)]
pub(crate) struct AuthorityDir {
    /// The directory of the certificate authority (CA); keep it away from the nodes
    #[arg(long = "dir", value_name = "DIR", default_value = "ca")]
    pub(crate) dir: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct RevokeOptions {
    /// Revoke even the last operator, although no other operator can then re-sign its orders
    #[arg(long)]
    pub(crate) last_operator: bool,
    #[command(flatten)]
    pub(crate) home: AuthorityDir,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Ca {
    /// Create a cluster's certificate authority
    #[command(after_help = "Example:\n  phalanx ca init edge")]
    Init {
        /// The cluster's name: 1 to 255 of a-z 0-9 . _ -
        cluster: String,
        #[command(flatten)]
        home: AuthorityDir,
    },
    /// Re-sign a root certificate of 0.1.0, with the same key and name, so that it can have issuers
    ///
    /// Existing certificates stay valid. Give the new ca.pem to every node before the first host
    /// enrols.
    AllowIssuers {
        #[command(flatten)]
        home: AuthorityDir,
    },
    /// Replace the root certificate while the cluster runs
    #[command(subcommand)]
    Rotate(Rotate),
}

#[derive(Debug, Subcommand)]
pub(crate) enum Rotate {
    /// Create the new root, which signs all further certificates; nodes must trust both roots
    ///
    /// Give every node the CA file with both roots before any node gets a certificate from the new
    /// root.
    Begin {
        #[command(flatten)]
        home: AuthorityDir,
    },
    /// List the nodes that may still use a certificate of the old root
    Status {
        #[command(flatten)]
        home: AuthorityDir,
        #[command(flatten)]
        seen: RotationEvidence,
    },
    /// Drop the old root; refused while a node may still use one of its certificates
    ///
    /// The CA cannot know whether a renewed certificate was installed. So each certificate that it
    /// has issued under the old root counts as in use until it expires or is revoked. Use --shown
    /// or --ask to prove otherwise: a node that is seen only with a certificate of the new root has
    /// moved. Any certificate of the old root that these options find counts as in use, even if the
    /// CA has no record of it.
    Finish {
        #[command(flatten)]
        home: AuthorityDir,
        #[command(flatten)]
        seen: RotationEvidence,
    },
}

/// Evidence of the certificates that nodes use.
#[derive(Debug, Args)]
pub(crate) struct RotationEvidence {
    /// A certificate in use on a node, or a directory searched for .pem and .crt files (skipping an
    /// authority's own records); may be repeated
    #[arg(long, value_name = "PATH")]
    pub(crate) shown: Vec<PathBuf>,
    /// The address of a running node whose certificate is fetched; may be repeated
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) ask: Vec<String>,
}

/// Validity, zone and grants of a new certificate.
#[derive(Debug, Args)]
pub(crate) struct CertificateOptions {
    /// Validity in days, randomly shortened by up to a tenth so that a fleet does not expire at
    /// once. A certificate never expires after its CA, nor before the certificate that it replaces
    // Ten years: the authority itself lasts no longer.
    #[arg(long, default_value_t = 90, value_parser = clap::value_parser!(u32).range(1..=3_650))]
    pub(crate) days: u32,
    /// Restrict the node to this zone; renewals keep the restriction, and "" lifts it
    #[arg(long)]
    pub(crate) zone: Option<String>,
    /// Let the node give orders: operator, or writes:TYPE for one type; may be repeated. Renewals
    /// keep the grants. To take one away, revoke the node first
    #[arg(long)]
    pub(crate) grant: Vec<Grants>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// Create a key and a certificate for a node
    #[command(after_help = "\
Examples:
  phalanx node issue lb-1 --zone fra --out lb-1
  phalanx node issue ops-1 --grant operator --out ops-1")]
    Issue {
        /// The node's id: 1 to 128 of A-Z a-z 0-9 . _ -
        id: String,
        /// The directory for ca.pem, cert.pem and key.pem
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
        #[command(flatten)]
        terms: CertificateOptions,
        #[command(flatten)]
        home: AuthorityDir,
    },
    /// On the node: create a key that stays there, and a signing request for the authority
    #[command(after_help = "Example:\n  phalanx node csr lb-1 --out lb-1")]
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
    /// Only the request's key and signature are used. Requested names and extensions are ignored;
    /// --id names the node.
    #[command(after_help = "Example:\n  phalanx node sign node.csr --id lb-1 --out lb-1")]
    Sign {
        /// The file with the signing request, from `phalanx node csr`
        csr: PathBuf,
        /// The id of the node that made the request
        #[arg(long, value_name = "ID")]
        id: String,
        /// The directory for ca.pem and cert.pem
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
        #[command(flatten)]
        terms: CertificateOptions,
        #[command(flatten)]
        home: AuthorityDir,
    },
    /// Renew a node's certificate, with a new serial number and a new key
    ///
    /// The old certificate stays valid until it expires. If the node made its own key, use csr and
    /// sign, or --keep-key.
    #[command(after_help = "Example:\n  phalanx node renew lb-1 --out lb-1")]
    Renew {
        /// The node's id
        id: String,
        /// The directory for ca.pem, cert.pem and key.pem; this node's files there are replaced
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
        #[command(flatten)]
        terms: CertificateOptions,
        /// Certify the node's current key; no key.pem is written
        #[arg(long)]
        keep_key: bool,
        #[command(flatten)]
        home: AuthorityDir,
    },
    /// Revoke all certificates of a node, or one by its serial number
    #[command(after_help = "Example:\n  phalanx node revoke lb-1")]
    Revoke {
        /// A node's id, or a serial number in hexadecimal
        #[arg(
            value_name = "ID|SERIAL",
            required_unless_present = "cert",
            conflicts_with = "cert"
        )]
        what: Option<String>,
        /// Revoke the certificate in this file, even if the authority has no record of it
        #[arg(long, value_name = "FILE")]
        cert: Option<PathBuf>,
        /// Revoke the id of an enrolled node, even if no token on record can have enrolled it
        #[arg(long, conflicts_with = "cert")]
        force: bool,
        #[command(flatten)]
        revoking: RevokeOptions,
    },
    /// List issued certificates with node, serial number, expiry, status and grants
    List {
        #[command(flatten)]
        home: AuthorityDir,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Crl {
    /// Sign a new CRL, and write it to a file for distribution
    #[command(after_help = "Example:\n  phalanx crl publish --out crl.pem")]
    Publish {
        /// The output file, which nodes read as tls.crl
        #[arg(long, value_name = "FILE")]
        out: PathBuf,
        /// Changes nothing: the file always has an empty CRL for each issuer
        #[arg(long)]
        with_issuers: bool,
        #[command(flatten)]
        home: AuthorityDir,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum IssuerCommand {
    /// Create an issuer's key, and all other files of its agent
    #[command(
        after_help = "Example:\n  phalanx issuer create fra --address issuer.example:7947 --out issuer-fra"
    )]
    Create(NewIssuer),
    /// Create an issuer's successor, with the same address and grants, and a new certificate for
    /// its agent
    ///
    /// Copy the new files over the old files on the issuer's host, and restart its agent. Each node
    /// moves to the new issuer when it renews its certificate.
    #[command(after_help = "Example:\n  phalanx issuer renew fra --out issuer-fra")]
    Renew {
        /// The issuer's name
        name: String,
        /// The directory for the files: a new directory, or that of `issuer create`. An agent.toml
        /// there is kept
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
        /// Validity in days
        #[arg(long, default_value_t = 400, value_parser = clap::value_parser!(u32).range(1..=3_650))]
        days: u32,
        #[command(flatten)]
        home: AuthorityDir,
    },
    /// List the issuers with address, expiry and status
    List {
        #[command(flatten)]
        home: AuthorityDir,
    },
    /// Revoke an issuer, and with it every certificate that it made
    ///
    /// To retire an issuer and keep its nodes, stop the issuer first, and wait until its nodes have
    /// renewed at another issuer.
    Revoke {
        /// The issuer's serial number, or its name if no predecessor or successor has the same name
        #[arg(value_name = "NAME|SERIAL")]
        what: String,
        #[command(flatten)]
        revoking: RevokeOptions,
    },
}

#[derive(Debug, Args)]
pub(crate) struct NewIssuer {
    /// The issuer's name: 1 to 64 of A-Z a-z 0-9 . _ -. Its node is issuer-NAME
    pub(crate) name: String,
    /// The UDP address at which nodes reach the issuer. The port must differ from the cluster's
    /// bind-port
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) address: String,
    /// The directory for the agent's files
    #[arg(long, value_name = "DIR")]
    pub(crate) out: PathBuf,
    /// A seed for the issuer's agent; may be repeated. Default: port 7946 of the other issuers'
    /// hosts
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) seed: Vec<String>,
    /// Restrict the issuer's own agent to this zone; it still enrols nodes of any zone
    #[arg(long)]
    pub(crate) zone: Option<String>,
    /// Let the issuer's own agent give orders. Unlike --grant, this gives nothing to the nodes that
    /// it enrols
    #[arg(long)]
    pub(crate) operator: bool,
    /// Validity in days. If you renew the issuer each year, the default leaves a month to spare
    #[arg(long, default_value_t = 400, value_parser = clap::value_parser!(u32).range(1..=3_650))]
    pub(crate) days: u32,
    /// Let the issuer enrol and renew nodes with this grant: operator, or writes:TYPE; may be
    /// repeated. Whoever has the issuer's key then has the grant too
    #[arg(long)]
    pub(crate) grant: Vec<Grants>,
    #[command(flatten)]
    pub(crate) home: AuthorityDir,
}

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(crate) struct TokenOptions {
    #[command(subcommand)]
    pub(crate) command: Option<TokenCommand>,
    /// The id of the one node that the token enrols
    #[arg(required_unless_present = "group", conflicts_with = "group")]
    pub(crate) id: Option<String>,
    /// Enrol many nodes. Each id is this name, a hyphen, and 20 digits of the hash of the node's
    /// key
    #[arg(long, value_name = "NAME")]
    pub(crate) group: Option<String>,
    /// The most nodes that each issuer enrols for the group
    #[arg(long, default_value_t = 100, requires = "group", conflicts_with = "id")]
    pub(crate) uses: u32,
    /// The time until the token expires, such as 1h or 90d
    #[arg(long = "for", value_name = "TIME", default_value = "1h", value_parser = parse_lifetime)]
    pub(crate) lifetime: Duration,
    /// Restrict the token's nodes to this zone. They then need no zone in their configuration
    #[arg(long)]
    pub(crate) zone: Option<String>,
    /// The issuer at which a token for one node works. Default: the issuer named like the zone,
    /// else the newest issuer
    #[arg(long, value_name = "NAME", conflicts_with = "group")]
    pub(crate) issuer: Option<String>,
    /// Let the token's nodes give orders: operator, or writes:TYPE for one type; may be repeated.
    /// The issuer needs the grant too
    #[arg(long)]
    pub(crate) grant: Vec<Grants>,
    /// Write the token to a file that only you can read. Default: standard output
    #[arg(long, value_name = "FILE")]
    pub(crate) out: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) home: AuthorityDir,
}

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// List the tokens with serial number, expiry and status; only the issuers know which were used
    List {
        #[command(flatten)]
        home: AuthorityDir,
    },
    /// Revoke a token, so that it enrols nobody
    Revoke {
        /// The token's serial number; or a node's id or a group's name, to revoke all its tokens
        #[arg(value_name = "SERIAL|NAME")]
        what: String,
        /// Also revoke the nodes that have enrolled with the token
        #[arg(long)]
        with_nodes: bool,
        #[command(flatten)]
        revoking: RevokeOptions,
    },
}

fn parse_lifetime(text: &str) -> Result<Duration, &'static str> {
    phalanx_node::util::parse::duration(text)
        .ok_or("use a number with a unit, such as 30m, 1h or 90d")
}

#[cfg(test)]
mod tests {
    use clap::{Command, CommandFactory as _};

    use super::*;

    /// The arguments of each example in a command's help, up to the first operator of the shell.
    fn examples(command: &Command) -> Vec<Vec<String>> {
        let help = command.get_after_help().map_or_default(ToString::to_string);
        let help = help.replace("\\\n", "");

        let lines = help
            .lines()
            .skip_while(|line| !matches!(*line, "Example:" | "Examples:"));
        lines
            .filter(|line| line.starts_with("  phalanx "))
            .map(arguments)
            .collect()
    }

    fn arguments(line: &str) -> Vec<String> {
        let mut words = vec![String::new()];
        let mut quote = None;

        for character in line.chars() {
            let is_quoted = quote.is_some();
            match character {
                // The command ends at an operator or a comment of the shell.
                '|' | '&' | '<' | '>' | '#' if !is_quoted => break,
                ' ' if !is_quoted => words.push(String::new()),
                '"' | '\'' if !is_quoted => quote = Some(character),
                _ if quote == Some(character) => quote = None,
                _ => words.last_mut().unwrap().push(character),
            }
        }

        words.retain(|word| !word.is_empty());
        words
    }

    #[test]
    fn each_main_command_has_an_example_of_itself() {
        for command in Cli::command().get_subcommands() {
            let name = command.get_name();
            let has_example = examples(command).iter().any(|example| example[1] == name);
            assert!(has_example, "{name} has no example");
        }
    }

    #[test]
    fn each_example_parses() {
        let mut commands = vec![Cli::command()];
        while let Some(command) = commands.pop() {
            for example in examples(&command) {
                if let Err(error) = Cli::try_parse_from(&example) {
                    panic!("{example:?}: {error}");
                }
            }
            commands.extend(command.get_subcommands().cloned());
        }
    }
}
