//! Makes an event of each change of a backend's state.
//!
//! A node that starts learns the old orders and verdicts as changes. Their events get the time of
//! the cause, or are left out if that is not known.

use std::time::{Duration, SystemTime};

use phalanx_node::util::clock;

use crate::{
    control::messages::{
        events::{EventDetail, EventRow},
        json::moment,
    },
    lb::{BackendState, BackendView, Fleet, HoldCause, backends::Author},
};

/// The time after its start in which a node may still be receiving the state from before it.
pub(super) const STARTUP_DELAY: Duration = Duration::from_secs(10);

/// The part of a backend's view whose change is an event.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Condition {
    state: BackendState,
    is_kept_by_floor: bool,
    is_new: bool,
}

impl Condition {
    fn of(view: Option<&BackendView>) -> Self {
        let Some(view) = view else {
            return Self::default();
        };

        let is_held = view
            .held
            .as_ref()
            .is_some_and(|hold| hold.cause == HoldCause::Health);
        Self {
            state: view.state,
            is_kept_by_floor: is_held && view.state == BackendState::Ready,
            is_new: view.is_new(),
        }
    }
}

/// The event for a backend's change, at a node that has run since `started_at`.
pub(super) fn for_change(
    fleet: &Fleet,
    started_at: SystemTime,
    old: Option<&BackendView>,
    new: Option<&BackendView>,
) -> Option<EventRow> {
    let before = Condition::of(old);
    let after = Condition::of(new);
    if before == after {
        return None;
    }

    let view = new.or(old)?;
    let is_starting = !fleet.is_synced() || clock::age_of(started_at) < STARTUP_DELAY;
    let timestamp = if is_starting {
        time_during_start(fleet, started_at, before.state, view)?
    } else {
        clock::wall_now()
    };

    let name = &view.name;
    let state = after.state;
    let text = match new {
        None => format!("backend {name} is no longer known"),
        Some(_) if after.is_new => format!("backend {name} is new, and awaits its first check"),
        Some(_) if after.is_kept_by_floor && fleet.is_kept_in_use(name) => {
            format!("backend {name} is failing, but kept by the floor")
        }
        Some(_) if after.is_kept_by_floor => format!("backend {name} is failing"),
        Some(new) if new.why.is_empty() => format!("backend {name} is {state}"),
        Some(new) => format!("backend {name} is {state}: {}", new.why),
    };
    let detail = EventDetail::Backend {
        backend: name.clone(),
        state,
        was: before.state,
        kept: after.is_kept_by_floor,
        is_new: after.is_new,
    };

    Some(EventRow {
        kind: "backend".into(),
        timestamp: moment(timestamp),
        text,
        detail,
    })
}

/// The time of a change whose cause may precede the node's start; `None` if it is not known.
fn time_during_start(
    fleet: &Fleet,
    started_at: SystemTime,
    old_state: BackendState,
    view: &BackendView,
) -> Option<SystemTime> {
    let caused_at = if view.state == BackendState::Disabled {
        // The view has only the time at which this node learnt of the order.
        let listing = fleet.backends().listing(&view.name);
        let author = listing
            .entry
            .disabled
            .and(listing.disabled_by)
            .or(listing.weight_by);
        author.as_deref().map(Author::time)
    } else {
        view.since
    };

    match caused_at {
        // Only the first change dates from the cause: a drain completes some time after its order.
        Some(time) if time < started_at => (old_state == BackendState::Ready).then_some(time),
        // A verdict may have no other time than that of its arrival.
        Some(_) if !matches!(view.state, BackendState::Down | BackendState::Broken) => {
            Some(clock::wall_now())
        }
        _ => fleet.is_synced().then(clock::wall_now),
    }
}
