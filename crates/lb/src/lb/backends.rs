//! The shared list of backends: one record each, with address, weight, zone, pools and labels.
//!
//! `listing` adds an entry's bookkeeping, `edits` writes single fields, and `fields` merges
//! concurrent edits.

#[cfg_attr(
    not(all(feature = "control", unix)),
    allow(dead_code, reason = "only the control socket edits")
)]
mod edits;
mod fields;
mod labels;
mod listing;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::SocketAddr,
    sync::Arc,
};

use phalanx_node::{Cluster, Subscription, util::parse};
use phalanx_proto::{
    Error,
    types::{
        built_in::BuiltIn,
        state::{StateType, Value},
    },
    util::display,
};
use serde::{Deserialize, Deserializer, Serialize, de};

use self::fields::VersionedListing;
pub use self::labels::BackendLabels;
#[cfg(all(feature = "control", unix))]
pub(crate) use self::{
    edits::{BACKENDS_MAX, EntryWrite, POOLS_MAX},
    listing::{Author, EntryField, EntryOwner, Listing},
};
use super::table::{AttachedTable, TableLogic};
use super::{Change, ChangeStream, list::SharedList, record_check, validate};

/// The type of the list's records.
pub(super) const TYPE: StateType = BuiltIn::Backend.state_type();
/// The maximum number of pools that one backend is in.
const POOLS_PER_BACKEND_MAX: usize = 16;
/// The maximum length of a host name in DNS.
const HOST_NAME_LEN_MAX: usize = 253;

/// An entry of the shared backend list. For a missing field, each balancer keeps its configured
/// value.
///
/// The record is a map of these fields, or a string with only the address:
/// `phalanx set backend web-4 10.0.0.4:80`. The list ignores a record that it cannot read. If only
/// `other_pools` or `labels` is invalid, it ignores that field.
///
/// # Examples
/// ```
/// use phalanx::lb::Backend;
/// let mut backend = Backend::at("10.0.0.4:80");
/// backend.weight = Some(50);
/// backend.pool = Some("web".into());
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Backend {
    /// The address: `ip:port`, `[ipv6]:port` or `host:port`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
    /// The weight relative to the rest of the pool. 0 disables the backend.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weight: Option<u32>,
    /// The backend's zone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// The backend's group: HAProxy's backend, Envoy's cluster, nginx's upstream.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// The backend's pools besides `pool`, up to 15.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub other_pools: Vec<String>,
    /// Up to 32 attributes of the backend, which templates see. A name has 1 to 128 of
    /// `A-Z a-z 0-9 . _ - /`, and a value up to 256 bytes without control characters.
    #[serde(skip_serializing_if = "BackendLabels::is_empty")]
    pub labels: BackendLabels,
    /// If set, the reason why no balancer may send the backend new requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disabled: Option<String>,
    /// Whether balancers apply `disabled` or a weight of 0 even if that takes the pool below its
    /// [floor](super::FloorRules).
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub below_floor: bool,
}

impl Backend {
    /// Creates an entry with only an address.
    #[must_use]
    pub fn at(address: impl Into<String>) -> Self {
        Self {
            address: Some(address.into()),
            ..Self::default()
        }
    }

    /// All pools that the backend is in, beginning with `pool`.
    pub fn pools(&self) -> impl Iterator<Item = &str> {
        self.pool
            .iter()
            .chain(&self.other_pools)
            .map(String::as_str)
    }

    /// Puts the backend into exactly these pools. A repeated name counts once.
    pub fn set_pools(&mut self, pools: impl IntoIterator<Item = impl Into<String>>) {
        let mut seen = BTreeSet::<String>::new();
        let mut first_pool = None;
        let mut other_pools = Vec::new();
        for pool in pools {
            let name: String = pool.into();
            let is_new = seen.insert(name.clone());
            if !is_new {
                continue;
            }

            if first_pool.is_none() {
                first_pool = Some(name);
            } else {
                other_pools.push(name);
            }
        }

        self.pool = first_pool;
        self.other_pools = other_pools;
    }

    /// The entry as a server of each of its pools; none if it has no address.
    pub(crate) fn servers(&self, name: &str) -> Vec<super::drain::balancer_report::PoolServer> {
        let Some(raw_address) = &self.address else {
            return Vec::new();
        };

        // An address that is not a socket address begins with a host name.
        let address = raw_address.parse().ok();
        let host = if address.is_none() {
            raw_address.rsplit_once(':').map(|(host, _)| host)
        } else {
            None
        };

        // A backend without a pool is a server of the pool whose name is empty.
        let unnamed_pool = self.pool.is_none().then_some("");
        self.pools()
            .chain(unnamed_pool)
            .map(|pool| super::drain::balancer_report::PoolServer {
                pool: pool.into(),
                name: name.into(),
                address,
                host: host.map(Into::into),
                ..super::drain::balancer_report::PoolServer::default()
            })
            .collect()
    }

    /// The reason why the entry disables the backend, if it does.
    pub(crate) fn disable_reason(&self) -> Option<&str> {
        match &self.disabled {
            Some(reason) => Some(reason.as_str()),
            None if self.weight == Some(0) => Some("its weight is 0"),
            None => None,
        }
    }

    /// Validates a new entry. Unlike a stored record, it must have no mistyped IPv4 address and no
    /// invalid pool or label.
    pub(crate) fn check_new(&self) -> Result<(), Error> {
        if let Some(address) = &self.address
            && parse::is_mistyped_ip(address)
        {
            let input = display::quoted(address);
            let reason = "an IPv4 address has four numbers from 0 to 255, without leading zeros";
            return Err(validate::invalid_argument("the address", input, reason));
        }

        self.check_pools()?;
        self.labels.check()?;
        self.check_stored()
    }

    /// Refuses a pool or a zone whose name is clearly mistyped. The error has the field's key and a
    /// message. The library and sources accept any name.
    #[cfg(all(feature = "control", unix))]
    pub(crate) fn check_user_input(&self) -> Result<(), (&'static str, String)> {
        let pools = self.pools().map(|pool| ("pool", pool));
        let zone = self.zone.as_deref().map(|zone| ("zone", zone));

        for (key, name) in pools.chain(zone) {
            let remedy = if name.trim() != name {
                "take the white space around it out"
            } else if key == "pool" && name.contains(',') {
                "for several, write pools = [\"a\", \"b\"], or give --pool for each"
            } else {
                continue;
            };

            let message = format!("the {key} {}: {remedy}", display::quoted(name));
            return Err((key, message));
        }

        Ok(())
    }

    fn check_pools(&self) -> Result<(), Error> {
        let count = self.pools().count();
        if count > POOLS_PER_BACKEND_MAX {
            let reason = format!("a backend is in at most {POOLS_PER_BACKEND_MAX} pools");
            let input = count.to_string();
            return Err(validate::invalid_argument("a count", input, &reason));
        }

        if count > 1 && self.pools().any(str::is_empty) {
            let reason = "each of several pools needs a name";
            let input = "0 bytes".into();
            return Err(validate::invalid_argument("a pool name", input, reason));
        }

        for pool in &self.other_pools {
            validate::text("the pool", pool)?;
        }

        Ok(())
    }

    /// Drops `other_pools` and `labels` if they are invalid. The backend stays in use.
    fn normalised(mut self) -> Self {
        if self.labels.check().is_err() {
            self.labels = BackendLabels::default();
        }

        let are_pools_valid = self.check_pools().is_ok();
        let other_pools = std::mem::take(&mut self.other_pools);
        if are_pools_valid && !other_pools.is_empty() {
            let first_pool = self.pool.take();
            self.set_pools(first_pool.into_iter().chain(other_pools));
        }

        self
    }

    fn check_stored(&self) -> Result<(), Error> {
        if let Some(address) = &self.address
            && !is_address(address)
        {
            let input = display::quoted(address);
            let reason = "use ip:port, [ipv6]:port or host:port";
            return Err(validate::invalid_argument("the address", input, reason));
        }

        validate::text("the zone", self.zone.as_deref().unwrap_or_default())?;
        validate::text("the pool", self.pool.as_deref().unwrap_or_default())?;
        validate::text("the reason", self.disabled.as_deref().unwrap_or_default())
    }
}

/// Whether a string is a host and port. Addresses end up in the balancers' configuration files, so
/// spaces and quotes must not pass.
fn is_address(text: &str) -> bool {
    if let Ok(address) = text.parse::<SocketAddr>() {
        return address.port() > 0;
    }

    let Some((host, port)) = text.rsplit_once(':') else {
        return false;
    };
    is_host_name(host) && port.parse::<u16>().is_ok_and(|port| port > 0)
}

fn is_host_name(host: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
    (1..=HOST_NAME_LEN_MAX).contains(&host.len()) && host.bytes().all(is_allowed)
}

/// Reads a field, or returns its default if it has another type. A record from before the field was
/// introduced may have used its name for something else.
fn or_default<'de, T: Deserialize<'de> + Default, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<T, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Field<T> {
        /// The field has the expected type.
        Ours(T),
        /// The field has any other type.
        Foreign(de::IgnoredAny),
    }

    match Field::deserialize(deserializer)? {
        Field::Ours(value) => Ok(value),
        Field::Foreign(_) => Ok(T::default()),
    }
}

impl<'de> Deserialize<'de> for Backend {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct BackendVisitor;

        impl<'de> de::Visitor<'de> for BackendVisitor {
            type Value = Backend;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a backend's address, or a map of its fields")
            }

            fn visit_str<E: de::Error>(self, address: &str) -> Result<Backend, E> {
                Ok(Backend::at(address))
            }

            fn visit_map<A: de::MapAccess<'de>>(self, fields: A) -> Result<Backend, A::Error> {
                #[derive(Default, Deserialize)]
                #[serde(default)]
                struct Fields {
                    address: Option<String>,
                    weight: Option<u32>,
                    zone: Option<String>,
                    pool: Option<String>,
                    #[serde(deserialize_with = "or_default")]
                    other_pools: Vec<String>,
                    #[serde(deserialize_with = "or_default")]
                    labels: BackendLabels,
                    disabled: Option<String>,
                    below_floor: bool,
                }

                let deserializer = de::value::MapAccessDeserializer::new(fields);
                let Fields {
                    address,
                    weight,
                    zone,
                    pool,
                    other_pools,
                    labels,
                    disabled,
                    below_floor,
                } = Fields::deserialize(deserializer)?;

                let backend = Backend {
                    address,
                    weight,
                    zone,
                    pool,
                    other_pools,
                    labels,
                    disabled,
                    below_floor,
                };
                Ok(backend.normalised())
            }
        }

        let backend = deserializer.deserialize_any(BackendVisitor)?;
        backend.check_stored().map_err(de::Error::custom)?;
        Ok(backend)
    }
}

/// The shared list of backends, by name. An entry outlives the node through which it was written.
///
/// With [`enabled = false`](phalanx_node::Config::enabled) the list accepts writes too, and belongs
/// to this process alone. If the node is switched on later, the cluster's list replaces it.
///
/// Clones are cheap. The table is detached when the last clone is dropped.
///
/// # Examples
/// ```
/// use phalanx::lb::{Backend, Backends};
/// # use phalanx::{Cluster, Config, NodeId, certs::Authority};
/// # async fn example() -> Result<(), phalanx::Error> {
/// # let mut config = Config::default();
/// # config.enabled = true;
/// # config.bind_address = std::net::Ipv4Addr::LOCALHOST.into();
/// # config.bind_port = 0;
/// # config.identity = Some(Authority::generate("edge")?.issue(&NodeId::new("lb-1")?)?);
/// # let cluster = Cluster::new(config)?;
/// # cluster.start().await?;
/// let backends = Backends::attach(&cluster)?;
/// backends.set("web-4", Backend::at("10.0.0.4:80"))?;
/// let mut backend = backends.get("web-4").unwrap_or_default();
/// backend.disabled = Some("wrong release".into());
/// backends.set("web-4", backend)?;
/// assert!(backends.all()["web-4"].disabled.is_some());
/// backends.remove("web-4")?;
/// # Ok(())
/// # }
/// # let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
/// # runtime.block_on(example())?;
/// # Ok::<(), phalanx::Error>(())
/// ```
#[derive(Clone)]
pub struct Backends(pub(super) Arc<AttachedTable<SharedList<Backend>>>);

impl fmt::Debug for Backends {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Backends")
            .field("backends", &self.0.with_state(SharedList::len))
            .finish()
    }
}

impl Backends {
    /// Attaches the table.
    ///
    /// # Errors
    /// [`Error::TableAttached`] if such a table is attached already; [`Error::NoThread`].
    pub fn attach(cluster: &Cluster) -> Result<Self, Error> {
        let list = SharedList::new(cluster.node_id());
        let table = AttachedTable::attach(cluster, list, check_record)?;
        Ok(Self(Arc::new(table)))
    }

    /// Adds or replaces a backend.
    ///
    /// This replaces the whole entry, whereas commands change single fields and merge.
    ///
    /// # Errors
    /// [`Error::NotRunning`]; [`Error::InvalidKey`] unless the name has 1 to 479 bytes;
    /// [`Error::InvalidReport`] if the address has no port or is a mistyped IPv4 address, a string
    /// has more than 1,024 bytes, or the pools or labels are beyond their bounds;
    /// [`Error::Forbidden`].
    pub fn set(&self, name: impl AsRef<str>, backend: Backend) -> Result<(), Error> {
        let name = name.as_ref();
        Self::check_name(name)?;
        backend.check_new()?;

        if self.0.is_local_only() {
            self.0.set_local_only(name, Some(backend.normalised()));
            return Ok(());
        }

        let driver = self.0.driver().ok_or(Error::NotRunning)?;
        let prior = self.0.with_state(|list| list.prior_state(name));
        let version = driver.edit_records(|editor| {
            let last_write = editor.last_write(&TYPE, name);
            let current = prior.current(last_write.as_ref(), self.0.node());
            editor.version_above(current.latest_version(), last_write.as_ref())
        });
        let version = version.ok_or(Error::NotRunning)?;

        let versioned = VersionedListing::from_entry(backend.normalised(), version);
        self.0.put(name, &versioned)
    }

    /// Removes a backend. Returns whether it was listed.
    ///
    /// # Errors
    /// [`Error::NotRunning`]; [`Error::Forbidden`].
    pub fn remove(&self, name: impl AsRef<str>) -> Result<bool, Error> {
        self.0.remove(name.as_ref())
    }

    /// Returns a backend's entry.
    #[must_use]
    pub fn get(&self, name: impl AsRef<str>) -> Option<Backend> {
        self.0.views().get(name.as_ref()).map(Arc::unwrap_or_clone)
    }

    /// The whole list, by name.
    #[must_use]
    pub fn all(&self) -> BTreeMap<String, Backend> {
        self.0.views().all_cloned()
    }

    /// Calls `callback` with every change of the list, in order, on a dedicated thread.
    pub fn on_change(
        &self,
        callback: impl Fn(&Change<Backend>) + Send + Sync + 'static,
    ) -> Subscription {
        self.0.subscribe(callback)
    }

    /// Returns a stream of all future changes.
    pub fn changes(&self) -> ChangeStream<Backend> {
        self.0.changes()
    }

    /// The number of records that could not be read, and were left out.
    #[must_use]
    pub fn unreadable(&self) -> u64 {
        self.0.with_state(TableLogic::unreadable)
    }
}

/// Refuses a local write that the table could not read.
pub(super) fn check_record(state_type: &StateType, key: &str, value: &Value) -> Result<(), Error> {
    let expected =
        r#"10.0.0.4:80 or {"address":"10.0.0.4:80","weight":50}, as phalanx::lb::Backend has it"#;
    value
        .decode::<Backend>()
        .map(drop)
        .map_err(|cause| record_check::unreadable_error(state_type, key, &cause, expected))
}
