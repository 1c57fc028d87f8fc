//! The systems by name, and the works that each can do.

use std::time::Duration;

use crate::work::Work;

/// What can be bought in place of what.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Product {
    Phalanx,
    /// `phalanx`, read through a watch in place of a map.
    PhalanxWatch,
    /// `phalanx`, read through a provider.
    PhalanxProvider,
    PhalanxAgent,
    BareQuinn,
    Iroh,
    Nats,
    NatsKv,
    Etcd,
    Redis,
    Chitchat,
    Memberlist,
    MemberlistQuic,
    Serf,
    Foca,
}

/// A product with its settings: its own for a local network, or as close to those of `phalanx` as
/// it can be set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct System {
    pub product: Product,
    pub aligned: bool,
}

impl System {
    /// `phalanx` first. Its defaults are what the others are aligned to; an agent of Serf has no
    /// finer setting than a profile.
    pub const ALL: [Self; 19] = [
        Self {
            product: Product::Phalanx,
            aligned: true,
        },
        Self {
            product: Product::PhalanxWatch,
            aligned: false,
        },
        Self {
            product: Product::PhalanxProvider,
            aligned: false,
        },
        Self {
            product: Product::BareQuinn,
            aligned: false,
        },
        Self {
            product: Product::Iroh,
            aligned: false,
        },
        Self {
            product: Product::PhalanxAgent,
            aligned: false,
        },
        Self {
            product: Product::Nats,
            aligned: false,
        },
        Self {
            product: Product::NatsKv,
            aligned: false,
        },
        Self {
            product: Product::Etcd,
            aligned: false,
        },
        Self {
            product: Product::Redis,
            aligned: false,
        },
        Self {
            product: Product::Chitchat,
            aligned: false,
        },
        Self {
            product: Product::Chitchat,
            aligned: true,
        },
        Self {
            product: Product::Memberlist,
            aligned: false,
        },
        Self {
            product: Product::Memberlist,
            aligned: true,
        },
        Self {
            product: Product::MemberlistQuic,
            aligned: false,
        },
        Self {
            product: Product::MemberlistQuic,
            aligned: true,
        },
        Self {
            product: Product::Serf,
            aligned: false,
        },
        Self {
            product: Product::Foca,
            aligned: false,
        },
        Self {
            product: Product::Foca,
            aligned: true,
        },
    ];

    /// Whether it is a peer that passes updates on in rounds of gossip.
    pub fn gossips_in_rounds(self) -> bool {
        matches!(
            self.product,
            Product::Chitchat
                | Product::Memberlist
                | Product::MemberlistQuic
                | Product::Serf
                | Product::Foca
        )
    }

    /// Whether it is a peer that stores keys at several servers, and has watches.
    pub fn is_replicated_store(self) -> bool {
        matches!(self.product, Product::NatsKv | Product::Etcd)
    }

    pub fn is_peer(self) -> bool {
        self.gossips_in_rounds()
            || self.is_replicated_store()
            || matches!(self.product, Product::Iroh | Product::Nats | Product::Redis)
    }

    /// Whether its updates go from a client of one server to the clients of the others.
    pub fn is_server(self) -> bool {
        matches!(self.product, Product::PhalanxAgent | Product::Nats)
    }

    pub fn name(self) -> String {
        let product = match self.product {
            Product::Phalanx => return "phalanx".into(),
            Product::PhalanxWatch => "phalanx-watch",
            Product::PhalanxProvider => "phalanx-provider",
            Product::PhalanxAgent => "phalanx-agent",
            Product::BareQuinn => "bare-quinn",
            Product::Iroh => "iroh-gossip",
            Product::Nats => "nats",
            Product::NatsKv => "nats-kv",
            Product::Etcd => "etcd",
            Product::Redis => "redis",
            Product::Chitchat => "chitchat",
            Product::Memberlist => "memberlist",
            Product::MemberlistQuic => "memberlist-quic",
            Product::Serf => "serf",
            Product::Foca => "foca",
        };
        format!("{product}{}", if self.aligned { "-aligned" } else { "" })
    }

    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|system| system.name() == name)
    }

    /// Who may take part, and what a listener on the network sees.
    pub fn security(self) -> &'static str {
        match self.product {
            Product::Phalanx | Product::PhalanxAgent | Product::MemberlistQuic => {
                "a certificate each, TLS 1.3"
            }
            Product::PhalanxWatch | Product::PhalanxProvider => "the same",
            Product::Nats | Product::NatsKv | Product::Etcd | Product::Redis => {
                "certificates, TLS 1.3"
            }
            Product::Iroh => "a key each, TLS 1.3",
            Product::BareQuinn => "anybody, TLS 1.3",
            Product::Memberlist | Product::Serf => "one shared key, AES",
            Product::Chitchat | Product::Foca => "anybody, in clear",
        }
    }

    /// Whether the table that shows this system has rows for a work.
    pub fn is_measured_at(self, work: Work) -> bool {
        match self.product {
            Product::NatsKv | Product::Etcd => work == Work::Watch,
            product if work == Work::Watch => product == Product::PhalanxAgent,
            Product::Phalanx => true,
            Product::Redis => work == Work::Store,
            product if work == Work::Store => product == Product::PhalanxAgent,
            Product::PhalanxWatch | Product::PhalanxProvider | Product::BareQuinn => {
                work == Work::Update
            }
            Product::PhalanxAgent | Product::Iroh | Product::Nats => {
                matches!(work, Work::Update | Work::Zones | Work::Idle | Work::Rate)
            }
            _ => work != Work::Zones,
        }
    }

    /// Why it cannot do some work; `None` if it can.
    pub fn cannot(self, work: Work) -> Option<&'static str> {
        match (self.product, work) {
            (Product::Serf, Work::Join | Work::Repair) => {
                Some("`serf` keeps no state to hand over: events of at most 512 bytes, and tags")
            }
            (Product::Foca, Work::Join | Work::Repair) => Some(
                "`foca` keeps no state to hand over: it carries what the program gives it a few times",
            ),
            _ => None,
        }
    }

    /// How often it tells what is new, where that waits for a tick.
    pub fn gossip_interval(self) -> Duration {
        match self.product {
            Product::Chitchat if !self.aligned => Duration::from_secs(1),
            _ => Duration::from_millis(200),
        }
    }
}
