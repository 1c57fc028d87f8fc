//! Decides whether a client may make a request, and whether this node may give the order in it.
//!
//! The check precedes every handler, so that a refused order has no partial effect and never passes
//! as "nothing to do".

use phalanx_node::Cluster;
use phalanx_proto::types::state::StateType;

use crate::control::{
    messages::protocol::{ApplyRequest, BACKENDS, DRAINS, FORGETS, LIMIT_RULES, Request, RollStep},
    status::roles,
};

const READ_ONLY: &str = "this user may only read from the control socket; become the agent's user, or root; nothing was changed";

/// The rights of a connected client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::control) enum ClientAccess {
    /// The process's user, or root.
    Full,
    /// A member of the socket's group.
    ReadOnly,
}

impl ClientAccess {
    pub(in crate::control) fn check(
        self,
        request: &Request,
        cluster: &Cluster,
    ) -> Result<(), String> {
        match Action::for_request(request) {
            Action::Read => Ok(()),
            Action::Manage if self == Self::Full => Ok(()),
            Action::Manage => Err(READ_ONLY.into()),
            Action::Write(state_type) if is_order(request) => {
                self.check_write(state_type, cluster)?;
                roles::check_order_is_accepted(cluster, state_type)
            }
            Action::Write(state_type) => self.check_write(state_type, cluster),
        }
    }

    pub(in crate::control) fn check_write(
        self,
        state_type: &str,
        cluster: &Cluster,
    ) -> Result<(), String> {
        match self {
            Self::Full => cluster
                .check_grant(&StateType::from(state_type))
                .map_err(|error| error.to_string()),
            Self::ReadOnly => Err(READ_ONLY.into()),
        }
    }
}

/// Whether a request gives an order, which must be on the disk before it is confirmed.
pub(in crate::control) fn is_order(request: &Request) -> bool {
    match request {
        Request::Set { .. } | Request::Remove { .. } | Request::ClaimRoll(_) => false,
        // Only the last part of an `apply` writes, and not in a dry run.
        Request::Apply(part) => !part.dry_run && !part.more,
        request => matches!(Action::for_request(request), Action::Write(_)),
    }
}

pub(in crate::control) fn is_read(request: &Request) -> bool {
    matches!(Action::for_request(request), Action::Read)
}

enum Action<'a> {
    Read,
    /// The request changes this node, and names no single type of record.
    Manage,
    /// The request needs the grant for this type, if the type is guarded.
    Write(&'a str),
}

impl<'a> Action<'a> {
    /// The match has no wildcard, so that a new request does not compile until it is classified.
    fn for_request(request: &'a Request) -> Self {
        match request {
            Request::Members {}
            | Request::Info {}
            | Request::Stats {}
            | Request::Latency {}
            | Request::Explain { .. }
            | Request::Get { .. }
            | Request::Keys { .. }
            | Request::Watch { .. }
            | Request::Events { .. }
            | Request::Backends { .. }
            | Request::Margins { .. }
            | Request::Balancers {}
            | Request::Limits {}
            | Request::ShowLimit { .. }
            | Request::Roles {}
            | Request::Export {}
            | Request::Sources {}
            | Request::PlanRoll(_)
            // Further parts would let a reader fill the agent's memory.
            | Request::Apply(ApplyRequest { dry_run: true, more: false, .. })
            | Request::CheckWrite { .. } => Self::Read,
            Request::Drain { .. }
            | Request::Undrain { .. }
            | Request::ClaimRoll(_)
            | Request::RollStep { step: RollStep::Drain | RollStep::Undrain | RollStep::Withdraw, .. } => {
                Self::Write(DRAINS)
            }
            Request::Apply(_) // its handler checks the grants for the types that change
            | Request::Join { .. }
            | Request::Leave {}
            | Request::Reload {}
            | Request::Freeze {}
            | Request::Thaw {}
            | Request::RollStep { .. }
            | Request::AdoptOrders { .. } => Self::Manage,
            Request::Set { state_type, .. } | Request::Remove { state_type, .. } => Self::Write(state_type),
            Request::Forget { .. } => Self::Write(FORGETS),
            Request::AddBackend { .. }
            | Request::RemoveBackend { .. }
            | Request::Enable { .. }
            | Request::Disable { .. }
            | Request::Weight { .. } => Self::Write(BACKENDS),
            Request::SetLimit { .. } | Request::ResetLimit { .. } | Request::RemoveLimit { .. } => {
                Self::Write(LIMIT_RULES)
            }
        }
    }
}
