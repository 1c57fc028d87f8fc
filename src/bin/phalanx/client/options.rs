//! Arguments and help texts of the agent and of the commands that talk to it.

use std::{fmt, net::SocketAddr, path::PathBuf, str::FromStr};

use clap::{Args, Subcommand};
use phalanx::lb::{MinReady, limits::Rate};
use phalanx_node::util::parse::duration;

/// The timeout of a wait, unless the user has named one.
pub(crate) const DEFAULT_WAIT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(600);

#[derive(Debug, Args)]
pub(crate) struct AgentOptions {
    /// The configuration file, with [cluster] for the node and [agent] for the agent
    #[arg(long, value_name = "FILE", default_value = crate::default_config::SYSTEM_CONFIG)]
    pub(crate) config: PathBuf,
    /// A file with a token, with which the node enrols if it has no certificate. If the file of
    /// --config is missing, the agent creates it, and stores the certificate beside it. The
    /// variable `PHALANX_TOKEN` may hold the token instead
    #[arg(long, value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// A group, by name or number, whose members may use the control socket for reading only
    #[arg(long, value_name = "GROUP")]
    pub(crate) socket_readers: Option<String>,
    /// The log filter: error, warn, info (the default), debug, trace, or `info,phalanx::net=debug`
    #[arg(long, value_name = "LEVEL")]
    pub(crate) log: Option<String>,
    /// A file that exists while the node is up and its balancers may start, with its name and address
    #[arg(long, value_name = "FILE")]
    pub(crate) ready_file: Option<PathBuf>,
    /// Serve Prometheus metrics under /metrics; a bare port listens on localhost
    #[arg(long, value_name = "[IP:]PORT", value_parser = parse_web_address)]
    pub(crate) metrics: Option<SocketAddr>,
    /// Serve the live view; a bare port listens on localhost. May be the same as --metrics
    #[arg(long, value_name = "[IP:]PORT", value_parser = parse_web_address)]
    pub(crate) ui: Option<SocketAddr>,
    /// Answer the rate limit checks of nginx, Traefik and Caddy; a bare port listens on localhost
    #[arg(long, value_name = "[IP:]PORT", value_parser = parse_web_address)]
    pub(crate) limits_http: Option<SocketAddr>,
    /// Serve Envoy's rate limit service; a bare port listens on localhost
    #[arg(long, value_name = "[IP:]PORT", value_parser = parse_web_address)]
    pub(crate) limits_envoy: Option<SocketAddr>,
    /// The longest time that a rate limit check waits for other nodes. Default: two round trips
    /// plus 50ms, at most 1s
    #[arg(long, value_name = "TIME", value_parser = parse_limits_wait)]
    pub(crate) limits_wait: Option<std::time::Duration>,
    /// Networks of proxies, such as a CDN's, whose X-Forwarded-For names the client
    #[arg(long, value_name = "NETWORK,...", value_delimiter = ',')]
    pub(crate) limits_trusted_proxies: Vec<phalanx::lb::IpNetwork>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum AgentCommand {
    /// Run a node, until SIGTERM, Ctrl-C or `phalanx leave`; it then leaves the cluster
    ///
    /// SIGHUP reloads the configuration, like `phalanx reload`. Every option except --config,
    /// --token-file and --json is also a key of `[agent]`. The default socket is
    /// /run/phalanx/agent.sock for root. For other users it is phalanx.sock in `XDG_RUNTIME_DIR`,
    /// or else /tmp/phalanx-UID.sock.
    #[command(after_help = "Example:\n  phalanx agent --config lb-1.toml --metrics 9946")]
    Agent(AgentOptions),
    /// Ask a running agent
    #[command(flatten)]
    Ask(ClientCommand),
    /// Print shell completions
    #[command(after_help = "Example:\n  phalanx completions bash > /etc/bash_completion.d/phalanx")]
    Completions {
        /// The shell
        shell: clap_complete::Shell,
    },
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum ClientCommand {
    /// List the cluster's nodes and their status
    #[command(after_help = "Example:\n  phalanx members --watch")]
    Members {
        #[command(flatten)]
        every: WatchInterval,
    },
    /// Describe the agent's node
    #[command(after_help = "Example:\n  phalanx info --json")]
    Info,
    /// Show problems, nodes, backends, events, shared state and replication latency, live
    ///
    /// Tab shows the next section, / filters, and q quits. With --json, prints everything once.
    #[command(after_help = "Example:\n  phalanx top --filter web")]
    Top {
        /// Show only the backends and balancers whose name, pool, address, zone, labels or state
        /// has this text
        #[arg(
            long,
            value_name = "TEXT",
            default_value = "",
            hide_default_value = true
        )]
        filter: String,
    },
    /// Follow the cluster's events
    ///
    /// With a type, prints its records and then each change. A slow reader gets a count of the
    /// changes it missed.
    #[command(after_help = "\
Examples:
  phalanx watch --backends
  phalanx watch drain")]
    Watch {
        /// A type of state: health, drain, or one of your own
        #[arg(value_name = "TYPE")]
        state_type: Option<String>,
        /// Print node events, and no records except those of TYPE
        #[arg(long)]
        nodes: bool,
        /// Print all backends, a line that marks the list as complete, and then each change
        #[arg(long, conflicts_with_all = ["state_type", "nodes"])]
        backends: bool,
    },
    /// Show recent events and orders
    ///
    /// The agent remembers the last 500.
    #[command(after_help = "Example:\n  phalanx events --limit 20")]
    Events {
        /// How many to show at most
        #[arg(long, value_name = "COUNT", default_value_t = 500)]
        limit: usize,
    },
    /// List the backends with their state, its reason, and the open connections at each balancer
    ///
    /// A backend is ready, disabled, draining (requests are open or can begin), drained, down (its
    /// checks fail) or broken (its circuit is open).
    #[command(args_conflicts_with_subcommands = true)]
    #[command(after_help = "\
Examples:
  phalanx backends
  phalanx backends show web-1
  phalanx backends add web-4 10.0.0.4:80 --pool web --pool api --label track=canary")]
    Backends {
        #[command(flatten)]
        every: WatchInterval,
        #[command(subcommand)]
        about: Option<BackendsCommand>,
    },
    /// Print the shared list of backends and the rules of rate limits, as a file for
    /// `phalanx apply`
    ///
    /// The file omits the backends that a `[[source]]` manages, and the orders drain, disable and
    /// weight.
    #[command(after_help = "Example:\n  phalanx export > fleet.toml")]
    Export,
    /// Make the shared list of backends and the rules of rate limits follow a file, in one step
    ///
    /// A file with a mistake changes nothing. The orders drain, disable and weight stay in force.
    #[command(after_help = "\
Examples:
  phalanx apply fleet.toml --prune --dry-run
  phalanx apply fleet.toml --prune")]
    Apply(ApplyOptions),
    /// List the sources of backends (DNS or commands), which agent writes each, and their faults
    #[command(after_help = "Example:\n  phalanx sources")]
    Sources,
    /// List the balancers, and whether each answers, obeys and is up to date
    #[command(after_help = "Example:\n  phalanx balancers --watch")]
    Balancers {
        #[command(flatten)]
        every: WatchInterval,
    },
    /// Stop new requests to a backend at every balancer
    ///
    /// Open connections run to their end. The order survives restarts and lasts until
    /// `phalanx undrain`. If you repeat your drain without --why, it keeps its reason and its time
    /// limit.
    ///
    /// Any node can give the order. Where roles are enforced, that node needs a grant. A balancer
    /// that only observes or is frozen does not obey.
    #[command(after_help = "\
Examples:
  phalanx drain web-1 --why upgrade --wait 600
  phalanx drain --zone fra --for 2h")]
    Drain {
        #[command(flatten)]
        which: BackendSelectionArgs,
        /// The reason, shown wherever the backend is listed
        #[arg(long, default_value = "", hide_default_value = true)]
        why: String,
        /// Wait up to this long, or 10 minutes, until no request is open and none can begin; exit
        /// code 1 otherwise
        #[arg(long, value_name = "SECONDS", value_parser = parse_seconds, num_args = 0..=1)]
        #[expect(
            clippy::option_option,
            reason = "clap's type of an option whose value may be left out"
        )]
        wait: Option<Option<std::time::Duration>>,
        /// Close the connections that are still open after this long. Of the agent's balancers,
        /// only HAProxy can
        #[arg(long, value_name = "SECONDS", value_parser = parse_seconds_from_zero)]
        then_close: Option<std::time::Duration>,
        #[command(flatten)]
        flags: DrainFlags,
        /// Cancel the order automatically after this long
        #[arg(long = "for", value_name = "SECONDS", value_parser = parse_seconds)]
        lasts: Option<std::time::Duration>,
        /// Accept a name that no node knows, or that stands for different machines
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        floor: FloorOverride,
    },
    /// End your drain of a backend
    ///
    /// The drains of other users and of programs stay. The command then names them, and exits with
    /// 1.
    #[command(after_help = "Example:\n  phalanx undrain web-1 --wait 60")]
    Undrain {
        #[command(flatten)]
        which: BackendSelectionArgs,
        /// Wait up to this long, or 10 minutes, until every balancer uses the backend; exit code 1
        /// otherwise
        #[arg(long, value_name = "SECONDS", value_parser = parse_seconds, num_args = 0..=1)]
        #[expect(
            clippy::option_option,
            reason = "clap's type of an option whose value may be left out"
        )]
        wait: Option<Option<std::time::Duration>>,
        /// End the drains of other users and of programs too
        #[arg(long)]
        all: bool,
        /// Go on without the nodes that have been lost for a minute, although their balancers may
        /// keep the backend out. Needs --wait
        #[arg(long, requires = "wait")]
        skip_lost: bool,
    },
    /// Deploy to one backend after the other, each while it is drained
    ///
    /// For each backend, the roll waits until enough others work (--min-ready), drains it, and runs
    /// --run. Once --ready passes, the roll undrains the backend, and checks that --ready keeps
    /// passing under traffic.
    ///
    /// Both commands run on this machine without a terminal, with the variables `BACKEND`,
    /// `BACKEND_HOST` and `BACKEND_ADDRESS`. The first failure stops the roll. The exit code is 5
    /// if that leaves a backend out of use, or failing.
    #[command(after_help = r#"Example:
  phalanx roll --pool web --why v2 \
    --run 'ssh -o BatchMode=yes "$BACKEND_HOST" deploy v2' \
    --ready 'curl -fsS -m 2 -o /dev/null "http://$BACKEND_ADDRESS/health"'"#)]
    Roll(RollOptions),
    /// Switch a backend on again after `phalanx disable`
    #[command(after_help = "Example:\n  phalanx enable web-1")]
    Enable {
        #[command(flatten)]
        which: BackendSelectionArgs,
    },
    /// Switch a backend off in the shared list, until `phalanx enable`
    ///
    /// Unlike a drain, this does not track the backend's open connections.
    #[command(after_help = "Example:\n  phalanx disable web-1 --why disk")]
    Disable {
        #[command(flatten)]
        which: BackendSelectionArgs,
        /// The reason, shown wherever the backend is listed
        #[arg(long, default_value = "", hide_default_value = true)]
        why: String,
        /// Accept a name that no node knows, or that stands for different machines
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        floor: FloorOverride,
    },
    /// Set a backend's weight, relative to the others in its pool
    ///
    /// `default` restores the weight from the file of `phalanx apply`. If `phalanx apply` has never
    /// changed the backend, the file's weight returns only with the next apply.
    #[command(override_usage = "phalanx weight [OPTIONS] <BACKEND>... <WEIGHT>")]
    #[command(after_help = "\
Examples:
  phalanx weight web-1 web-2 50
  phalanx weight web-1 default")]
    Weight {
        /// The backends, as for drain; then a number, or `default` for each balancer's configured
        /// weight
        #[arg(value_name = "BACKEND... WEIGHT", required = true)]
        words: Vec<String>,
        /// All listed backends of this zone
        #[arg(long)]
        zone: Option<String>,
        /// Accept a name that no node knows, or that stands for different machines
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        floor: FloorOverride,
    },
    /// Make this agent's balancers ignore the fleet, until `phalanx thaw`
    ///
    /// The balancers keep their present backends and drains, and follow only this host's health
    /// checks. The command needs no network, and the agent stays frozen across a restart.
    #[command(after_help = "Example:\n  phalanx freeze")]
    Freeze,
    /// Make this agent's balancers follow the fleet again
    #[command(after_help = "Example:\n  phalanx thaw")]
    Thaw,
    /// List the rules of the fleet's rate limits, and the keys that are being denied
    #[command(args_conflicts_with_subcommands = true)]
    #[command(after_help = "\
Examples:
  phalanx limits set clients 'edge/remote_address=*' 100/s --burst 50
  phalanx limits show edge/remote_address=192.0.2.7")]
    Limits {
        #[command(flatten)]
        every: WatchInterval,
        #[command(subcommand)]
        about: Option<LimitsCommand>,
    },
    /// Show which members may give orders, and what must be fixed before roles can be enforced
    ///
    /// ORPHANS counts a member's stored orders that no valid certificate with the grant has signed.
    /// An operator's agent also lists the orders that it has adopted (re-signed), and the disputed
    /// orders, which only other members hold.
    #[command(after_help = "\
Examples:
  phalanx roles --check && echo 'ready for roles = \"enforce\"'
  phalanx roles --adopt-from lb-1")]
    Roles {
        /// Exit with code 1 while roles cannot be enforced yet
        #[arg(long)]
        check: bool,
        /// At an operator: sign the disputed orders that NODE holds. Name only a node that you
        /// trust
        #[arg(long, value_name = "NODE", conflicts_with = "check")]
        adopt_from: Option<String>,
    },
    /// Show one record, or all records of a type
    #[command(after_help = "Example:\n  phalanx get backend web-1")]
    Get {
        /// The type of state
        #[arg(value_name = "TYPE")]
        state_type: String,
        /// The key; for a per-node type, shows each node's record
        key: Option<String>,
        /// How many to show at most; by default, all
        #[arg(long, value_name = "COUNT")]
        limit: Option<usize>,
    },
    /// Write a record and replicate it to all nodes
    ///
    /// A new type has one record per key, and the last writer wins.
    ///
    /// A backend, a drain or a limit that balancers cannot read is refused, and so is a text in
    /// place of an object or a list, except with --json. If balancers cannot read the value of
    /// another built-in type, such as health, the command warns, and they treat the record as
    /// removed.
    #[command(after_help = "Example:\n  phalanx set flags checkout off --wait 5")]
    Set {
        /// The type of state
        #[arg(value_name = "TYPE")]
        state_type: String,
        /// The key
        key: String,
        /// The value: text, or JSON with --json; - reads it from the standard input
        #[arg(allow_negative_numbers = true)]
        value: String,
        /// Expire the record after this long, unless it is written again
        #[arg(long, value_name = "SECONDS", value_parser = parse_seconds)]
        ttl: Option<std::time::Duration>,
        /// Send the record ahead of other records
        #[arg(long)]
        urgent: bool,
        /// Wait up to this long until all nodes have the record; exit code 1 on timeout
        #[arg(long, value_name = "SECONDS", value_parser = parse_seconds, conflicts_with_all = ["ttl", "urgent"])]
        wait: Option<std::time::Duration>,
    },
    /// Remove a record; for a per-node type, only this node's
    #[command(after_help = "Example:\n  phalanx remove flags checkout")]
    Remove {
        /// The type of state
        #[arg(value_name = "TYPE")]
        state_type: String,
        /// The key
        key: String,
    },
    /// List the types of state, or the keys of one type
    #[command(after_help = "Example:\n  phalanx keys backend --prefix web-")]
    Keys {
        /// The type of state
        #[arg(value_name = "TYPE")]
        state_type: Option<String>,
        /// List only keys with this prefix
        #[arg(
            long,
            default_value = "",
            hide_default_value = true,
            requires = "state_type"
        )]
        prefix: String,
        /// How many to show at most; by default, all
        #[arg(long, value_name = "COUNT")]
        limit: Option<usize>,
    },
    /// Show the node's counters
    #[command(after_help = "Example:\n  phalanx stats --watch 5")]
    Stats {
        #[command(flatten)]
        every: WatchInterval,
    },
    /// Explain why a node is alive, suspect or dead
    #[command(after_help = "Example:\n  phalanx explain lb-2")]
    Explain {
        /// The node's id
        node: String,
    },
    /// Remove dead, lost or departed nodes, and their per-node records
    #[command(after_help = "Example:\n  phalanx forget lb-2 lb-3")]
    Forget {
        /// The nodes' ids
        #[arg(value_name = "NODE", required = true)]
        nodes: Vec<String>,
    },
    /// Contact other nodes at these addresses, once
    #[command(after_help = "Example:\n  phalanx join 10.0.0.1:7946")]
    Join {
        /// The other nodes' addresses
        #[arg(value_name = "HOST:PORT", required = true)]
        addresses: Vec<String>,
    },
    /// Leave the cluster and stop the agent
    #[command(after_help = "Example:\n  phalanx leave")]
    Leave,
    /// Reload the configuration and certificates
    ///
    /// A file with a mistake changes nothing. The answer names the changes that need a restart,
    /// such as those to balancers, checks and sources.
    #[command(after_help = "Example:\n  phalanx reload")]
    Reload,
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum BackendsCommand {
    /// Show one backend in detail, with each node's report
    Show {
        /// The backend's name
        backend: String,
    },
    /// Add a backend to the shared list, or update the given fields
    #[command(
        after_help = "Example:\n  phalanx backends add web-4 10.0.0.4:80 --pool web --label track=canary"
    )]
    Add {
        /// The backend's name at the balancers
        backend: String,
        /// The backend's address
        #[arg(value_name = "HOST:PORT")]
        address: Option<String>,
        /// The backend's weight, relative to the others in its pool
        #[arg(long)]
        weight: Option<u32>,
        /// The backend's zone
        #[arg(long)]
        zone: Option<String>,
        /// The backend's pool: HAProxy's backend, Envoy's cluster, nginx's upstream. May be
        /// repeated; the given pools replace the backend's present pools
        #[arg(long)]
        pool: Vec<String>,
        /// Set a label, which templates see; may be repeated
        #[arg(long, value_name = "NAME=TEXT", value_parser = parse_label)]
        label: Vec<(String, String)>,
        /// Remove a label; may be repeated
        #[arg(long, value_name = "NAME")]
        remove_label: Vec<String>,
        #[command(flatten)]
        floor: FloorOverride,
    },
    /// Remove a backend from the shared list
    ///
    /// A server of a balancer's own configuration stays until it is removed there.
    Remove {
        /// The backend's name
        backend: String,
        #[command(flatten)]
        floor: FloorOverride,
    },
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum LimitsCommand {
    /// List the rules, and the 100 keys most denied in the last seconds (the default)
    List,
    /// Add or replace a rule at every node
    ///
    /// A request must pass the rules with the most specific pattern that matches its key, and all
    /// shared rules that match.
    Set {
        /// The rule's name
        name: String,
        /// A pattern in which * stands for any text, such as `edge/remote_address=*`, or with a
        /// network such as `edge/remote_address=192.0.2.0/24`; quote it for the shell
        keys: String,
        /// The rate over all balancers: 100/s, 5/min, 20/10s, 1000/h, 9/d; 0/s denies everything;
        /// unlimited exempts the keys
        #[arg(value_parser = parse_rule_rate)]
        rate: RuleRate,
        /// The number of requests allowed at once after a pause. Default: the rate's count, so 100
        /// for 100/s
        #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
        burst: Option<u64>,
        /// Keep the limit in a network partition, at the price of denying more
        #[arg(long)]
        strict: bool,
        /// Limit the sum of all matching keys instead of each one
        #[arg(long)]
        shared: bool,
        /// Count what the rule would deny, and deny nothing
        #[arg(long)]
        dry_run: bool,
        /// Charge a cost above 1 even if it is denied: for costs that are reported after the
        /// response
        #[arg(long)]
        debt: bool,
    },
    /// Show the rules that apply to a key, and how much of each it has used
    Show {
        /// A key, such as `edge/remote_address=192.0.2.7`
        key: String,
    },
    /// Refill the token buckets of a key
    Reset {
        /// A key, such as `edge/remote_address=192.0.2.7`
        key: String,
        /// Reset only this rule; a shared rule is reset only if it is named
        #[arg(long, value_name = "NAME")]
        rule: Option<String>,
    },
    /// Remove a rule at every node
    Remove {
        /// The rule's name
        name: String,
    },
}

#[derive(Clone, Debug, Args)]
pub(crate) struct ApplyOptions {
    /// A TOML file as `phalanx export` prints it; - reads the standard input
    pub(crate) file: PathBuf,
    /// Also remove the backends and rules that the file lacks, except the backends of sources
    #[arg(long)]
    pub(crate) prune: bool,
    /// Check the file and show the changes, but make none; this needs no grant
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Let --prune remove all backends, or all rules, if the file has none
    #[arg(long, requires = "prune")]
    pub(crate) allow_empty: bool,
    #[command(flatten)]
    pub(crate) floor: FloorOverride,
}

#[derive(Clone, Debug, Args)]
pub(crate) struct RollOptions {
    /// Backends: NAME, POOL/NAME or HOST:PORT. A host or an IP address takes all its backends
    /// together
    #[arg(value_name = "BACKEND", required_unless_present_any = ["pool", "zone"])]
    pub(crate) backends: Vec<String>,
    /// Deploy to all backends of this pool. With BACKEND or --zone, deploy only to the selected
    /// backends of this pool
    #[arg(long, value_name = "NAME")]
    pub(crate) pool: Option<String>,
    /// All listed backends of this zone
    #[arg(long)]
    pub(crate) zone: Option<String>,
    /// The shell command that deploys to a drained backend
    #[arg(long, value_name = "COMMAND")]
    pub(crate) run: String,
    /// The shell command that succeeds while the backend can take requests; it runs every second
    #[arg(long, value_name = "COMMAND")]
    pub(crate) ready: String,
    /// How long --ready must pass without a failure: once before the undrain, and again under
    /// traffic. Default: 10s
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds_from_zero)]
    pub(crate) steady: Option<std::time::Duration>,
    /// How many backends of each pool must keep working at every balancer, as a number or a share.
    /// Repeat the option as POOL=COUNT for single pools. Default: 50%
    #[arg(long, value_name = "COUNT")]
    pub(crate) min_ready: Vec<PoolFloor>,
    /// How many backends to deploy to in parallel, as far as --min-ready allows. The first backend
    /// goes alone. Default: 1
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) at_once: Option<u16>,
    /// The timeout of each step, not counting --steady. Default: 10m
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds)]
    pub(crate) wait: Option<std::time::Duration>,
    /// Close the connections that are still open once a drain has taken this long. If a balancer
    /// cannot, deploy anyway
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds_from_zero)]
    pub(crate) then_close: Option<std::time::Duration>,
    /// Wait for a balancer's idle old workers to exit, and stop at a restarted agent whose seeds are
    /// silent
    #[arg(long)]
    pub(crate) strict: bool,
    /// Go on without the nodes that have been lost for a minute, although their balancers may still
    /// use a backend
    #[arg(long)]
    pub(crate) skip_lost: bool,
    /// The reason, shown wherever the roll and its backends are listed
    #[arg(long)]
    pub(crate) why: Option<String>,
    /// Show the order of the backends and the commands, and change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
}

/// The options that change what `drain --wait` waits for. They are displayed as they were given.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct DrainFlags {
    /// Also wait for a balancer's idle old workers to exit, and fail at a restarted agent whose
    /// seeds are silent. Needs --wait
    #[arg(long, requires = "wait")]
    pub(crate) strict: bool,
    /// Go on without the nodes that have been lost for a minute, although their balancers may still
    /// use the backend. Needs --wait
    #[arg(long, requires = "wait")]
    pub(crate) skip_lost: bool,
}

impl fmt::Display for DrainFlags {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.strict {
            f.write_str(" --strict")?;
        }
        if self.skip_lost {
            f.write_str(" --skip-lost")?;
        }
        Ok(())
    }
}

/// A value of a roll's `--min-ready`: `COUNT` for all pools, or `POOL=COUNT`.
#[derive(Clone, Debug)]
pub(crate) struct PoolFloor {
    pub(crate) pool: Option<String>,
    pub(crate) floor: MinReady,
}

impl FromStr for PoolFloor {
    type Err = phalanx::Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (pool, floor) = match text.rsplit_once('=') {
            Some((pool, floor)) => (Some(pool.into()), floor),
            None => (None, text),
        };

        let floor = floor.parse()?;
        Ok(Self { pool, floor })
    }
}

impl fmt::Display for PoolFloor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(pool) = &self.pool {
            write!(f, "{pool}=")?;
        }

        let floor = serde_json::json!(self.floor).to_string();
        f.write_str(floor.trim_matches('"'))
    }
}

fn parse_label(text: &str) -> Result<(String, String), &'static str> {
    let (name, text) = text
        .split_once('=')
        .ok_or("write NAME=TEXT, as in track=canary")?;
    Ok((name.into(), text.into()))
}

/// A rate, or none for `unlimited`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RuleRate(pub(crate) Option<Rate>);

fn parse_rule_rate(text: &str) -> Result<RuleRate, phalanx::Error> {
    if text == "unlimited" {
        return Ok(RuleRate(None));
    }

    let rate = text.parse()?;
    Ok(RuleRate(Some(rate)))
}

pub(crate) fn parse_limits_wait(text: &str) -> Result<std::time::Duration, String> {
    const WAIT_MILLIS_MAX: u128 = 5_000;

    match parse_seconds_from_zero(text) {
        Ok(time) if time.as_millis() <= WAIT_MILLIS_MAX => Ok(time),
        _ => Err("limits-wait: use a time from 0 to 5s, with a unit as in \"50ms\"".into()),
    }
}

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct FloorOverride {
    /// Give the order even if it leaves a pool with fewer ready backends than min-ready, or with
    /// none
    #[arg(long)]
    pub(crate) below_floor: bool,
}

/// The backends of an order.
#[derive(Clone, Debug, Args)]
pub(crate) struct BackendSelectionArgs {
    /// Backends: NAME, POOL/NAME, an IP address or HOST:PORT
    #[arg(value_name = "BACKEND", required_unless_present = "zone")]
    pub(crate) backends: Vec<String>,
    /// All listed backends of this zone; `phalanx backends add NAME --zone ZONE` gives a backend
    /// its zone
    #[arg(long)]
    pub(crate) zone: Option<String>,
}

impl BackendSelectionArgs {
    /// The fields `backend`, `also` and `zone` of a request.
    pub(crate) fn into_fields(self) -> (String, Vec<String>, Option<String>) {
        let mut backends = self.backends.into_iter();
        let first = backends.next().unwrap_or_default();
        (first, backends.collect(), self.zone)
    }
}

#[derive(Clone, Debug, Args)]
pub(crate) struct WatchInterval {
    /// Refresh every 2 seconds, or at the given interval, until Ctrl-C
    // These commands have no positional argument that could be mistaken for the number.
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "2")]
    #[arg(value_parser = parse_seconds)]
    pub(crate) watch: Option<std::time::Duration>,
}

/// Parses `PORT` or `IP:PORT`. A port alone means localhost.
pub(crate) fn parse_web_address(text: &str) -> Result<SocketAddr, String> {
    if let Ok(port) = text.parse::<u16>() {
        return Ok(([127, 0, 0, 1], port).into());
    }

    let usage =
        "use a port (on localhost) or a local address and port: 8946, 10.0.0.1:8946, [::1]:8946";
    let address = text.replace("localhost:", "127.0.0.1:");
    address.parse().map_err(|_| usage.into())
}

fn parse_seconds(text: &str) -> Result<std::time::Duration, String> {
    const MILLIS_MIN: u128 = 100;

    let usage = "use a number of seconds, from 0.1 to a year, or a unit: 500ms, 30s, 10m, 2h";
    match parse_seconds_from_zero(text) {
        Ok(time) if time.as_millis() >= MILLIS_MIN => Ok(time),
        _ => Err(usage.into()),
    }
}

fn parse_seconds_from_zero(text: &str) -> Result<std::time::Duration, String> {
    const SECONDS_PER_YEAR: u64 = 31_536_000;

    match duration(text).or_else(|| seconds_without_unit(text)) {
        Some(time) if time.as_secs() <= SECONDS_PER_YEAR => Ok(time),
        _ => Err("use a number of seconds, up to a year, or a unit: 500ms, 30s, 10m, 2h".into()),
    }
}

fn seconds_without_unit(text: &str) -> Option<std::time::Duration> {
    let seconds = text.parse().ok()?;
    std::time::Duration::try_from_secs_f64(seconds).ok()
}
