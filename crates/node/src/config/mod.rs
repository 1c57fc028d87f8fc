//! A node's settings, with their units, defaults and trade-offs. `load` reads them, and `check`
//! validates them.

mod address;
mod changes;
mod check;
mod enrolment;
mod errors;
mod file;
mod keys;
mod load;
mod millis;
mod misplaced;
mod profile;
mod seeds_file;
mod suggestions;
mod syntax;
#[cfg(test)]
mod tests;
mod tls;
mod tls_options;

use std::{
    collections::BTreeMap,
    fmt,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

pub(crate) use self::changes::needs_restart;
use phalanx_proto::{types::roles::Roles, util::display};
use serde::{Deserialize, Serialize};

pub(crate) use self::{
    address::{Advertise, Host, Seed, is_loopback},
    check::CheckedConfig,
    errors::add_unreported,
    file::read_bounded,
    seeds_file::{SEEDS_FILE_LEN_MAX, parse_seeds_file},
};
pub use self::{changes::Updated, profile::Profile, tls::TlsConfig, tls_options::TlsOptions};
pub use self::{keys::located, suggestions::distance};
use crate::identity::Identity;

/// The settings of a node.
///
/// In code, start from [`with_identity`](Self::with_identity). To read a file, call
/// [`load`](Self::load). A node needs [`enabled`](Self::enabled), [`seeds`](Self::seeds) unless it
/// is the first, and a certificate from [`tls`](Self::tls), [`identity`](Self::identity) or
/// [`token_file`](Self::token_file). The other defaults suit a fleet in one or a few data centres.
///
/// In a file the settings go into the `[cluster]` table under their serde names: kebab-case, with
/// intervals in whole milliseconds (`gossip-interval-ms`). Environment variables override the file:
/// `PHALANX_BIND_PORT`, `PHALANX_TLS_CA`, `PHALANX_SEEDS` (comma-separated), `PHALANX_TAGS`
/// (`rack=r1,model=x`). [`Cluster::new`](crate::Cluster::new) checks the values and reports all
/// errors together.
///
/// A misspelt setting is an error. A setting in the wrong table, an empty variable and an unrelated
/// `PHALANX_` variable are ignored with a warning. A duration may have the units `ms`, `s`, `m` or
/// `min`, `h` and `d`, as in `"1.5h"` or `"1h30m"`. In a path, `~` is the home directory.
///
/// # Examples
/// ```
/// let config = phalanx::Config::from_toml(
///     r#"
///     [cluster]
///     enabled = true
///     seeds = ["lb-1.example:7946", "[2001:db8::2]:7946"]
///     gossip-interval-ms = 100
///     tls.ca = "/etc/lb/ca.pem"
///     tls.cert = "/etc/lb/cert.pem"
///     tls.key = "/etc/lb/key.pem"
///
///     [cluster.tags]
///     rack = "r1"
///     "#,
/// )?;
/// assert_eq!(config.gossip_interval, std::time::Duration::from_millis(100));
/// assert_eq!(config.bind_port, 7946);
/// # Ok::<(), phalanx::Error>(())
/// ```
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default, deny_unknown_fields)]
#[non_exhaustive]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each is a switch of its own, named in files"
)]
pub struct Config {
    /// Whether the node runs. Default: `false`, so that an unconfigured application opens no
    /// socket; `start` then returns `None`.
    pub enabled: bool,

    /// The node's id, or `"auto"` for the id in its certificate. Default: `"auto"`.
    ///
    /// An explicit id must match the certificate, which guards against swapped certificates. With
    /// `tls.shared-certificate`, `"auto"` generates a UUID for each new `Cluster`, so peers see a
    /// restarted process as a new node. Set an id to avoid that.
    pub node_id: String,

    /// The address the node's socket is bound to. Default: `0.0.0.0`, every IPv4 address of the
    /// host.
    ///
    /// A single address keeps cluster traffic on one network; `::` includes IPv6. Set
    /// [`advertise_address`](Self::advertise_address) if peers cannot reach the address that the
    /// node detects.
    pub bind_address: IpAddr,

    /// The UDP port of the node's socket. Default: 7946. With 0 the system picks one and `start`
    /// returns it, which suits tests and nodes that are not seeds.
    pub bind_port: u16,

    /// Timing presets for a kind of network. Default: [`Profile::Lan`], whose values are the
    /// defaults below.
    ///
    /// In a file or variable it presets the six keys listed at [`Profile`], each of which can be
    /// overridden. In code use [`Config::for_profile`]: assigning only this field is refused. Use
    /// the same profile on all nodes.
    pub profile: Profile,

    /// Nodes to join: `ip:port`, `[ipv6]:port` or `host:port`. Default: none, which starts a new
    /// cluster.
    ///
    /// The feature `srv` adds SRV records, tried in order of priority:
    /// `dns+srv://_phalanx._udp.example.com`. They come from the name servers of
    /// `/etc/resolv.conf`, whose `search` list completes a short name, or from the one given:
    /// `dns+srv://10.0.0.2:8600/_phalanx._udp.service.consul`.
    ///
    /// Two or three stable seeds are enough, since any of them supplies all members. Seeds are
    /// resolved and contacted periodically while the node runs, so that partitions heal; each costs
    /// a few packets a minute. The list may include the node itself, so all nodes can share it.
    ///
    /// Every address of a name is tried. Each must lead to one node, so a balanced or anycast
    /// address cannot be a seed.
    pub seeds: Vec<String>,

    /// A file of further seeds, one per line; `#` starts a comment. Default: none.
    ///
    /// The file may be missing at the start and may change at any time. New seeds are tried within
    /// a few seconds.
    pub seeds_file: Option<PathBuf>,

    /// Whether the node founds a cluster only once most of its seeds have answered. Default:
    /// `true`.
    ///
    /// Without it, a new site behind a closed firewall founds a second, empty cluster. A name
    /// counts by its addresses, and the node's own address has answered. A node that has only its
    /// issuer's seeds founds none. A node that has restored its records is exempt.
    ///
    /// A closed port is no answer, since a firewall that rejects packets looks the same.
    pub require_most_seeds: bool,

    /// The directory in which the node saves its records, peers and epoch for the next start.
    /// Default: none, so nothing is written. An agent always has one.
    ///
    /// With it, a cluster that went down as a whole reassembles without seeds, and a node's epoch
    /// grows even if its clock was set back. The directory is created if needed, and has files
    /// for each node id, which only their owner can read. A damaged file is quarantined; neither that
    /// nor a full disk stops the node
    /// ([`EventKind::StateFileFault`](phalanx_proto::EventKind::StateFileFault)).
    pub state_dir: Option<PathBuf>,

    /// Whether shared records are saved in `state-dir`, if there is one. Default: `true`.
    ///
    /// Turn it off only where records may not be stored. Every change is on disk within 2 s, and a
    /// confirmed write survives a kill of the process at once. The folder needs room for four times
    /// the size of the records.
    pub persist_state: bool,

    /// The time between gossip rounds. Unit: whole milliseconds, 1 to a day. Default: 200 ms.
    ///
    /// Updates spread immediately through relays; gossip reaches the nodes that were missed. A
    /// shorter interval repairs losses sooner, at `gossip-fanout` packets per node and round while
    /// there are updates. Tune it on lossy links.
    #[serde(rename = "gossip-interval-ms", with = "millis")]
    pub gossip_interval: Duration,

    /// The number of random peers in each gossip round. Unit: peers, 1 to 64. Default: 2.
    ///
    /// A higher fanout reaches a missed node in fewer rounds, and costs more packets. With 1, a
    /// lossy network needs about twice as long. In a full mesh, a node gossips to one fixed peer in
    /// place of two random ones, except after it has repaired a loss.
    pub gossip_fanout: usize,

    /// The time between push-pulls with a random peer. Unit: whole milliseconds, 1 to a day.
    /// Default: 10,000 ms.
    ///
    /// Between nodes with equal state, a push-pull costs under 200 bytes each way, however much
    /// they store. A shorter interval repairs sooner what relays and gossip missed; a longer one
    /// saves little.
    #[serde(rename = "push-pull-interval-ms", with = "millis")]
    pub push_pull_interval: Duration,

    /// The maximum number of records in one batch to a peer or a provider. Unit: records, 1 to
    /// 10,000. Default: 100.
    ///
    /// Larger batches cost less per record under heavy load, but each keeps a slow provider busy
    /// for longer. A backlog of writes travels in larger batches.
    pub max_batch_size: usize,

    /// The node's failure domain, such as a data centre or availability zone. Default: none. The
    /// name has at most 64 bytes, and no control characters.
    ///
    /// A change is sent to each other zone once, or twice if it is small, and then spreads within
    /// that zone. Set zones wherever traffic between sites costs money or time. Set them on all
    /// nodes or on none, because the nodes without a zone form a zone of their own.
    pub zone: Option<String>,

    /// Metadata for peers, such as rack, model or version. Default: none. A node has at most 64
    /// tags and 4 KiB, since every node stores the tags of all others.
    /// [`Cluster::set_tags`](crate::Cluster::set_tags) changes them later.
    pub tags: BTreeMap<String, String>,

    /// The address at which peers reach the node. It is an IP address or a name, and its port
    /// defaults to the bound port. Default: the bound address.
    ///
    /// A name is resolved at the start and every 30 s, and changes are announced.
    ///
    /// By default, a node that is bound to `0.0.0.0` or `::` advertises the source address from
    /// which it reaches most seeds and peers. If there is none, it takes the source address of any
    /// route. It chooses again when it finds seeds or peers, and when the host's addresses change.
    ///
    /// Set it behind address translation, and in containers whose ports are published on their
    /// host.
    ///
    /// A loopback address, or a name that resolves only to such addresses, is advertised only until
    /// the node knows of a seed or peer on another host. The node then warns, and uses the default.
    pub advertise_address: Option<String>,

    /// The time between probes. Unit: whole milliseconds, 1 to a day. Default: 1,000 ms.
    ///
    /// Detection time is proportional to it. Each probe costs a ping and an ack, whatever the
    /// cluster's size. Below about 200 ms, busy hosts begin to look dead.
    #[serde(rename = "ping-interval-ms", with = "millis")]
    pub ping_interval: Duration,

    /// The longest wait for an ack before indirect pings are sent. Unit: whole milliseconds, less
    /// than `ping-interval-ms`. Default: 500 ms.
    ///
    /// The wait is shorter where the round-trip time is known. Raise it only if a path is slower
    /// than this: too short a timeout makes indirect pings routine, and too long a timeout leaves
    /// them no time.
    #[serde(rename = "ping-timeout-ms", with = "millis")]
    pub ping_timeout: Duration,

    /// The number of members asked for an indirect ping. Unit: members, 0 to 64. Default: 3.
    ///
    /// With more members, one bad path is less likely to make a healthy node suspect. Each member
    /// costs two small packets per failed ping. With 0, every lost ack causes a suspicion.
    pub ping_req_count: usize,

    /// The factor for the time in which a suspect must refute. Unit: none, 1 to 100. Default: 3.
    ///
    /// The shortest suspicion timeout is
    /// `suspicion-mult × max(1, log10(cluster size)) × ping-interval-ms`. The longest is six times
    /// that.
    ///
    /// Higher values declare fewer paused nodes dead, and report real failures later.
    pub suspicion_mult: u32,

    /// Whether to find silent members in about a second instead of about seven. Default: `false`.
    ///
    /// This sets `ping-interval-ms` to 200, `ping-timeout-ms` to 100 and `suspicion-mult` to 1, so
    /// leave those unset. It costs five times the probes. Use it on all nodes or none, and only
    /// with round trips well below 100 ms. Packet loss causes no false deaths with it, but a node
    /// that pauses for longer than a suspicion is declared dead.
    pub fast_detection: bool,

    /// Whether to probe the port of a silent member, which reveals a killed process within a
    /// second. Default: `true`.
    ///
    /// A probe is one UDP packet from an ephemeral port, and is also sent once to each new peer.
    /// Turn this off if a firewall reports such packets; a killed process then takes as long to
    /// detect as a host without power.
    pub port_probes: bool,

    /// Whether this node publishes and stores backend health. Default: `true`. If this or one of
    /// the next three is off, records of that type cost this node nothing, and other nodes are
    /// unaffected.
    pub sync_health: bool,

    /// Whether this node publishes and stores circuit breakers. Default: `true`.
    pub sync_circuit_breaker: bool,

    /// Whether this node publishes and stores drain orders. Default: `true`.
    pub sync_drain: bool,

    /// Whether this node publishes and stores tracked connections, by far the largest of the four
    /// types. Default: `true`. Switch it off if connections need not survive a move to another
    /// node.
    pub sync_conntrack: bool,

    /// The data that nodes sign: membership claims, or all records too. Default: [`Sign::Claims`].
    ///
    /// A signed record keeps its writer's signature when relayed. A node refuses an altered or
    /// forged record and reports its sender
    /// ([`EventKind::RecordForged`](phalanx_proto::EventKind::RecordForged)). Signing costs some 90
    /// bytes per record on the wire and in memory, one signature when it is first sent, and one
    /// check at each node; see SECURITY.md for its limits. Use the same value on all nodes and
    /// restart them together: nodes that disagree about signing a type do not synchronise it. Nodes
    /// that share a certificate cannot sign records, since each could sign as any other.
    pub sign: Sign,

    /// The types to sign if [`sign`](Self::sign) is not `All`, such as
    /// `["circuit-breaker", "drain"]`. Default: none. The list has at most 256 types.
    ///
    /// For rare, important records such as drain orders, signing adds a millisecond or two; for
    /// tracked connections it dominates the cost. The notes on [`sign`](Self::sign) apply.
    pub sign_types: Vec<String>,

    /// Whether only certificates with a [grant](phalanx_proto::types::grants::Grants) may give
    /// orders. Default: [`Roles::Off`].
    ///
    /// In a running cluster, first set [`Roles::Report`] on all nodes. Set [`Roles::Enforce`] once
    /// [`Cluster::roles`](crate::Cluster::roles) finds no blocker. Orders, health, circuits and
    /// the progress of drains are then signed, whatever [`sign`](Self::sign) says.
    pub roles: Roles,

    /// Further types that only nodes with a grant may write when [`roles`](Self::roles) are
    /// enforced. `backend`, `drain` and `lb-limit-rule` need not be listed. Default: none.
    ///
    /// The list has at most 128 types, and should be the same on all nodes. If a type has records
    /// already, add it only while all nodes are set to [`Roles::Report`].
    pub guard_types: Vec<String>,

    /// The node's certificate files. Default: none. They are required unless the node has an
    /// [`identity`](Self::identity) or a [token](Self::token_file).
    pub tls: TlsConfig,

    /// A file with a token, with which a node that has no certificate enrols when it starts. The
    /// setting is named `tls.token-file`. The variable `PHALANX_TOKEN` may hold the token instead.
    /// Default: none.
    ///
    /// The node writes its files to `tls.ca`, `tls.cert` and `tls.key`, or else to `tls` in
    /// [`state_dir`](Self::state_dir). From then on it renews its certificate by itself, and reads
    /// the token again only if the certificate can no longer be used. This needs the feature
    /// `authority`, and write access to the certificate's directory. Without a `zone` or `seeds`,
    /// the node takes those that its issuer names. With serde, `"tls.token-file"` is one key at the
    /// same level as `tls`.
    #[serde(rename = "tls.token-file", skip_serializing_if = "Option::is_none")]
    pub token_file: Option<PathBuf>,

    /// A rule that takes node ids from DNS names or SPIFFE ids, in place of phalanx's own URIs. The
    /// setting is named `tls.names`. Default: none.
    ///
    /// With a DNS pattern such as `*.lb.example.com`, the id is the first label. With a SPIFFE
    /// prefix such as `spiffe://example.com/ns/edge/sa`, it is the one segment that follows. Every
    /// other name is refused, and no certificate pins a zone. Use the same rule on all nodes. With
    /// serde, `"tls.names"` is one key at the same level as `tls`.
    ///
    /// Anyone who gets a matching name from the CA is a member, so never use a public CA. Tokens do
    /// not work with a rule. Exactly one name of a certificate must match, and the rule's domain is
    /// the cluster's name. A wildcard certificate names no single node, and needs
    /// `tls.shared-certificate`. To change the rule, restart all nodes.
    #[serde(rename = "tls.names", skip_serializing_if = "Option::is_none")]
    pub names: Option<String>,

    /// How long a dead or left node is remembered. Unit: whole milliseconds, 1 to a year. Default:
    /// 86,400,000 ms, a day.
    ///
    /// Remembered nodes are redialled periodically, so that a partition heals by itself; one that
    /// lasts longer heals only through seeds. Each remembered node costs a few hundred bytes.
    #[serde(rename = "dead-node-reclaim-ms", with = "millis")]
    pub dead_node_reclaim: Duration,

    /// How long a tombstone is kept. Unit: whole milliseconds, 1 to a year. Default: 86,400,000 ms,
    /// a day.
    ///
    /// Each tombstone costs memory. If the record had a time to live, as a tracked connection does,
    /// its tombstone is dropped ten minutes after the record's expiry, unless a member is suspect
    /// or dead.
    ///
    /// A node that was away for longer than `tombstone-ttl-ms` does not bring deleted records back.
    /// But a value that reaches no other node within this time may survive a later deletion.
    #[serde(rename = "tombstone-ttl-ms", with = "millis")]
    pub tombstone_ttl: Duration,

    /// The size of the store beyond which this node refuses the writes of programs, with
    /// [`Error::StoreFull`](phalanx_proto::Error::StoreFull). Unit: MiB, 1 to 1,048,576. Default:
    /// 1,024.
    ///
    /// Each record counts with its key, its value and 100 bytes. Tombstones may take as much again,
    /// and beyond that are dropped early. The node still takes all records of its peers, so it
    /// needs the memory for the highest limit of any writer. Removals, orders, the other built-in
    /// types and the saves of jobs are never refused.
    pub max_store_mib: usize,

    /// The maximum number of open connections. At the limit, the least recently used one is closed.
    /// Unit: connections, 1 to 65,536. Default: 512.
    ///
    /// Raise it in a larger cluster that uses limits, confirmed writes or direct messages to every
    /// member.
    pub max_connections: usize,

    /// The mean number of connections that the node keeps within its zone. Other members are
    /// dialled when needed. Unit: connections, 4 to 65,536. Default: 16.
    ///
    /// The value is capped at half of `max_connections`. A cluster with up to twice this number of
    /// nodes is a full mesh.
    ///
    /// More connections save hops in a cluster of thousands. Each costs memory and a keep-alive
    /// every 100 seconds.
    pub kept_connections: usize,

    /// An identity supplied by the application instead of read from files. Default: none.
    ///
    /// It takes precedence over [`tls`](Self::tls). serde skips it, and `Debug` shows no secret.
    #[serde(skip)]
    pub identity: Option<Identity>,

    /// The value of `PHALANX_TOKEN`.
    #[serde(skip)]
    pub(crate) token: Option<zeroize::Zeroizing<Vec<u8>>>,

    /// Warnings about ignored input, logged with those of `check`.
    #[serde(skip)]
    pub(crate) remarks: Vec<String>,

    /// The agent has chosen `state_dir`. The saved peers then delay no founding, since nobody has
    /// named them.
    #[serde(skip)]
    pub(crate) is_state_dir_default: bool,
}

/// Shows every setting in TOML notation, hiding values that may be private keys.
impl fmt::Debug for Config {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut output = f.debug_struct("Config");
        for (key, value) in keys::toml_values(self) {
            output.field(key, &format_args!("{}", display::redacted(value)));
        }
        output
            .field("identity", &self.identity)
            .finish_non_exhaustive()
    }
}

impl Config {
    /// Returns the settings of an enabled node with this identity. All other settings have their
    /// defaults.
    ///
    /// The node keeps the identity until
    /// [`Cluster::reload_identity`](crate::Cluster::reload_identity) replaces it. If the node
    /// should load renewed certificates by itself, name their files with [`set_tls`](Self::set_tls)
    /// instead.
    ///
    /// # Examples
    /// ```
    /// use phalanx::{Cluster, Config, NodeId, certs::Authority};
    ///
    /// let authority = Authority::generate("edge")?;
    /// let mut config = Config::with_identity(authority.issue(&NodeId::new("lb-2")?)?);
    /// config.seeds = vec!["lb-1.example:7946".into()];
    /// let cluster = Cluster::new(config)?;
    /// assert_eq!(cluster.node_id().as_str(), "lb-2");
    /// # Ok::<(), phalanx::Error>(())
    /// ```
    #[must_use]
    pub fn with_identity(identity: Identity) -> Self {
        Self {
            enabled: true,
            identity: Some(identity),
            ..Self::default()
        }
    }

    pub(crate) fn bind_socket_address(&self) -> SocketAddr {
        SocketAddr::new(self.bind_address, self.bind_port)
    }

    /// Whether the id is taken from the certificate.
    pub(crate) fn has_auto_node_id(&self) -> bool {
        self.node_id == AUTO
    }
}

/// The data that nodes sign. See [`Config::sign`].
///
/// # Examples
/// ```
/// use phalanx::{Config, Sign};
///
/// assert_eq!(Config::from_toml("[cluster]\nsign = 'all'")?.sign, Sign::All);
/// # Ok::<(), phalanx::Error>(())
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Sign {
    /// A node signs its membership claims: that it is alive, at which address, and that it leaves.
    #[default]
    Claims,
    /// A node signs its claims, and every record of shared state.
    All,
}

impl Default for Config {
    fn default() -> Self {
        let day = Duration::from_hours(24);
        Self {
            enabled: false,
            node_id: AUTO.into(),
            bind_address: IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            bind_port: 7946,
            profile: Profile::Lan,
            seeds: Vec::new(),
            seeds_file: None,
            require_most_seeds: true,
            state_dir: None,
            persist_state: true,
            gossip_interval: Duration::from_millis(200),
            gossip_fanout: 2,
            push_pull_interval: Duration::from_secs(10),
            max_batch_size: 100,
            zone: None,
            tags: BTreeMap::new(),
            advertise_address: None,
            ping_interval: Duration::from_secs(1),
            ping_timeout: Duration::from_millis(500),
            ping_req_count: 3,
            suspicion_mult: 3,
            fast_detection: false,
            port_probes: true,
            sync_health: true,
            sync_circuit_breaker: true,
            sync_drain: true,
            sync_conntrack: true,
            sign: Sign::Claims,
            sign_types: Vec::new(),
            roles: Roles::Off,
            guard_types: Vec::new(),
            tls: TlsConfig::default(),
            token_file: None,
            names: None,
            dead_node_reclaim: day,
            tombstone_ttl: day,
            max_store_mib: 1_024,
            max_connections: 512,
            kept_connections: 16,
            identity: None,
            token: None,
            remarks: Vec::new(),
            is_state_dir_default: false,
        }
    }
}

/// The `node-id` that selects the certificate's id.
const AUTO: &str = "auto";

impl Config {
    /// Gives a state directory to a configuration that names none.
    pub(crate) fn set_default_state_dir(&mut self, dir: PathBuf) {
        self.state_dir = Some(dir);
        self.is_state_dir_default = true;
    }
}
