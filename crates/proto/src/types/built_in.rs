//! The table of the types of records that phalanx itself writes.
//!
//! Each row needs every column, so a new type does not compile until it says who may write it. The
//! columns `writer` and `signature` are part of the protocol: nodes that differ in them refuse each
//! other's records.

use self::{
    Audience::{Internal, Public},
    Kind::{PerNode, Shared},
    Priority::{Bulk, Ordinary, Urgent},
    Signature::{Signed, Unsigned},
    Writer::{Granted, GrantedFor, Member, Operator},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Shared,
    PerNode,
}

/// The nodes that may write a type once roles are on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Writer {
    Member,
    /// Operators, and nodes with the grant for this type.
    Granted,
    /// Nodes that may write any of these types. The records accompany the records of those types.
    GrantedFor(&'static [BuiltIn]),
    Operator,
}

/// Whether a type's records are signed once roles are on. Any member can forge unsigned records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Signature {
    Signed,
    Unsigned,
}

/// The priority of a type's writes, unless one is marked urgent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Priority {
    Urgent,
    Ordinary,
    Bulk,
}

/// Whether a type contains users' data, or only data that nodes exchange among themselves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Audience {
    Public,
    Internal,
}

struct Row {
    name: &'static str,
    kind: Kind,
    writer: Writer,
    signature: Signature,
    priority: Priority,
    audience: Audience,
}

/// Declares the enum and its rows together, so that no list of the types can miss one.
macro_rules! table {
    ($($variant:ident: $name:literal, $kind:expr, $writer:expr, $signature:expr, $priority:expr, $audience:expr;)*) => {
        /// A type of records that phalanx itself writes.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum BuiltIn {
            $(#[doc = concat!("`", $name, "`")] $variant,)*
        }

        impl BuiltIn {
            pub(crate) const ALL: &[Self] = &[$(Self::$variant,)*];

            /// The type of that name, if it is built in.
            #[must_use]
            pub fn from_name(name: &str) -> Option<Self> {
                match name {
                    $($name => Some(Self::$variant),)*
                    _ => None,
                }
            }

            const fn row(self) -> Row {
                match self {
                    $(Self::$variant => Row {
                        name: $name,
                        kind: $kind,
                        writer: $writer,
                        signature: $signature,
                        priority: $priority,
                        audience: $audience,
                    },)*
                }
            }
        }
    };
}

const FOR_BACKENDS: Writer = GrantedFor(&[BuiltIn::Backend]);
const FOR_ORDERS: Writer = GrantedFor(&[BuiltIn::Backend, BuiltIn::Drain, BuiltIn::LimitRule]);

table! {
    Backend:        "backend",             Shared,  Granted,      Signed,   Ordinary, Public;
    Drain:          "drain",               Shared,  Granted,      Signed,   Urgent,   Public;
    LimitRule:      "lb-limit-rule",       Shared,  Granted,      Signed,   Ordinary, Public;
    FloorWaiver:    "lb-below-floor",      Shared,  FOR_BACKENDS, Signed,   Ordinary, Internal;
    OrderAuthor:    "lb-order",            Shared,  FOR_ORDERS,   Signed,   Ordinary, Internal;
    Forget:         "lb-forget",           Shared,  Operator,     Signed,   Ordinary, Internal;
    Health:         "health",              PerNode, Member,       Signed,   Ordinary, Public;
    CircuitBreaker: "circuit-breaker",     PerNode, Member,       Signed,   Urgent,   Public;
    DrainProgress:  "lb-drain-progress",   PerNode, Member,       Signed,   Urgent,   Internal;
    RoleSetting:    "lb-roles",            PerNode, Member,       Signed,   Ordinary, Internal;
    Conntrack:      "conntrack",           PerNode, Member,       Unsigned, Bulk,     Public;
    Counter:        "lb-counter",          PerNode, Member,       Unsigned, Ordinary, Public;
    StickTable:     "haproxy-stick-table", PerNode, Member,       Unsigned, Ordinary, Public;
    Balancers:      "lb-balancers",        PerNode, Member,       Unsigned, Ordinary, Internal;
    IssuerNotice:   "lb-issuer",           PerNode, Member,       Unsigned, Ordinary, Internal;
    LimitShare:     "lb-limit-seat",       PerNode, Member,       Unsigned, Ordinary, Internal;
    Limited:        "lb-limited",          PerNode, Member,       Unsigned, Ordinary, Internal;
    RollClaim:      "lb-roll",             PerNode, Member,       Unsigned, Ordinary, Internal;
    SourceClaim:    "lb-source",           PerNode, Member,       Unsigned, Ordinary, Internal;
    AgentMarker:    "lb-agent",            Shared,  Member,       Unsigned, Ordinary, Internal;
    KnownNode:      "lb-known",            Shared,  Member,       Unsigned, Ordinary, Internal;
    Slots:          "lb-slots",            Shared,  Member,       Unsigned, Ordinary, Internal;
}

impl BuiltIn {
    /// The name in records.
    #[must_use]
    pub const fn name(self) -> &'static str {
        self.row().name
    }

    /// Whether the records contain only data that nodes exchange among themselves.
    #[must_use]
    pub const fn is_internal(self) -> bool {
        matches!(self.row().audience, Internal)
    }

    pub(crate) const fn is_per_node(self) -> bool {
        matches!(self.row().kind, PerNode)
    }

    pub(crate) const fn writer(self) -> Writer {
        self.row().writer
    }

    /// Whether the records are *orders* once roles are on: only a node with a grant may write them.
    pub(crate) const fn is_guarded(self) -> bool {
        !matches!(self.writer(), Member)
    }

    pub(crate) const fn is_signed(self) -> bool {
        matches!(self.row().signature, Signed)
    }

    pub(crate) const fn priority(self) -> Priority {
        self.row().priority
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn yes_or_no(condition: bool) -> &'static str {
        if condition { "yes" } else { "no" }
    }

    fn describe_writer(writer: Writer) -> String {
        match writer {
            Member => "any member".into(),
            Granted => "its own grant".into(),
            Operator => "`operator`".into(),
            GrantedFor(orders) => {
                let names: Vec<_> = orders
                    .iter()
                    .map(|order| format!("`{}`", order.name()))
                    .collect();
                format!("the grant for {}", names.join(" or "))
            }
        }
    }

    fn manual_row(built_in: BuiltIn) -> String {
        let kind = if built_in.is_per_node() {
            "per-node"
        } else {
            "shared"
        };
        let cells = [
            format!("`{}`", built_in.name()),
            kind.into(),
            describe_writer(built_in.writer()),
            yes_or_no(built_in.is_signed()).into(),
            format!("{:?}", built_in.priority()).to_lowercase(),
            yes_or_no(built_in.is_internal()).into(),
        ];
        format!("| {} |", cells.join(" | "))
    }

    #[test]
    fn the_manual_has_the_same_table() {
        let page = include_str!("../../../../docs/internals/protocol/state.md");
        let rows: Vec<_> = page
            .lines()
            .skip_while(|line| !line.starts_with("| type | kind |"))
            .skip(2) // the table's header
            .take_while(|line| line.starts_with('|'))
            .collect();

        let expected: Vec<_> = BuiltIn::ALL.iter().copied().map(manual_row).collect();
        assert_eq!(rows, expected);
    }

    #[test]
    fn a_guarded_type_is_shared_and_signed() {
        for built_in in BuiltIn::ALL.iter().filter(|built_in| built_in.is_guarded()) {
            assert!(built_in.is_signed(), "{built_in:?}");
            assert!(!built_in.is_per_node(), "{built_in:?}");
        }
    }
}
