//! Describes the changes of tables as the orders that caused them.

use std::{
    fmt::Write as _,
    time::{Duration, SystemTime},
};

use phalanx_node::{Cluster, util::clock};
use phalanx_proto::{
    NodeId,
    internals::ValueInternals,
    types::{
        built_in::BuiltIn,
        state::{StateChange, StateType, WriteOptions},
    },
    util::display,
};

use crate::{
    control::messages::{
        events::OrderSigner,
        json::unix_millis,
        protocol::{BACKENDS, DRAINS, LIMIT_RULES},
    },
    lb::{
        Backend,
        backends::Author,
        drain::{Drain, DrainView, Order},
        limits::LimitRule,
    },
};

/// The type of the records that name the author of an order.
pub(super) const AUTHOR_RECORDS: &str = BuiltIn::OrderAuthor.name();
/// The lifetime of an author record. A node that is unreachable for longer logs the order without
/// its author.
const AUTHOR_RECORD_TTL: Duration = Duration::from_hours(1);
/// The maximum length of an author record's key.
const AUTHOR_KEY_LEN_MAX: usize = 120;
/// The maximum length of the name in an author record.
const AUTHOR_NAME_LEN_MAX: usize = 120;
/// Nodes expire an order by their own clocks, which differ a little from its author's. A drain that
/// ends within this margin before its deadline counts as expired.
const CLOCK_SKEW_MARGIN: Duration = Duration::from_secs(1);
const RESET_PREFIX: &str = "limits reset ";
const APPLY_PREFIX: &str = "apply: ";
const FORGET_PREFIX: &str = "forget ";

/// A line of the log that describes an order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::control) struct OrderLine {
    /// The order as a command, without quotes.
    pub(super) command: String,
    pub(super) reason: String,
    pub(super) ordered_at: SystemTime,
    pub(super) author: OrderAuthor,
    pub(super) signer: Option<OrderSigner>,
    /// The time at which the drain was ordered that an `undrain` ends.
    pub(super) drained_at: Option<SystemTime>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum OrderAuthor {
    Known {
        name: String,
        node: NodeId,
    },
    /// An author record may name the author. Without one, the node and the time are taken from the
    /// record of this type and key.
    Pending(&'static str, String),
    /// The order has expired, so its end has no author.
    Expiry,
}

impl OrderLine {
    fn new(command: String, state_type: &'static str, key: &str) -> Self {
        Self {
            command,
            reason: String::new(),
            ordered_at: clock::wall_now(),
            author: OrderAuthor::Pending(state_type, key.into()),
            signer: None,
            drained_at: None,
        }
    }

    pub(in crate::control) fn with_time(self, ordered_at: SystemTime) -> Self {
        Self { ordered_at, ..self }
    }

    pub(in crate::control) fn undrain(name: &str) -> Self {
        Self::new(format!("undrain {name}"), DRAINS, name)
    }

    pub(super) fn for_drain_change(
        cluster: &Cluster,
        name: &str,
        old: Option<&DrainView>,
        new: Option<&DrainView>,
    ) -> Vec<Self> {
        let old = orders_in(old);
        let new = orders_in(new);

        if new.is_empty()
            && let Some(last) = old.last()
        {
            return vec![Self::for_ended_drain(cluster, name, last)];
        }

        new.iter()
            .filter(|order| is_new_order(order, old))
            .map(|order| Self::for_new_drain(cluster, name, order, old))
            .collect()
    }

    /// The line for the end of a backend's `last` drain order.
    fn for_ended_drain(cluster: &Cluster, name: &str, last: &Order) -> Self {
        let elapsed = clock::age_of(last.given_at) + CLOCK_SKEW_MARGIN;
        let has_expired = last.drain.deadline.is_some_and(|ttl| elapsed >= ttl);

        let mut line = Self::undrain(name);
        if has_expired {
            line.reason = "its time is over".into();
            line.author = OrderAuthor::Expiry;
        } else {
            line.signer = OrderSigner::find::<Drain>(cluster, DRAINS, &last.key(name), None);
            line.drained_at = Some(last.given_at);
        }
        line
    }

    fn for_new_drain(cluster: &Cluster, name: &str, order: &Order, old: &[Order]) -> Self {
        let drain = &order.drain;

        // A repeated order keeps the time of the original. Only a node that had the original sees
        // it as an amendment.
        let is_amendment = old
            .iter()
            .any(|old_order| drain.repeats == Some(unix_millis(old_order.given_at)));
        let ordered_at = if is_amendment {
            clock::wall_now()
        } else {
            order.given_at
        };

        Self {
            command: drain_command(name, drain),
            reason: drain.why.clone(),
            ordered_at,
            author: OrderAuthor::Known {
                name: drain.who.clone(),
                node: order.given_through.clone(),
            },
            drained_at: None,
            signer: OrderSigner::find(cluster, DRAINS, &order.key(name), Some(drain)),
        }
    }

    pub(super) fn for_entry_change(
        cluster: &Cluster,
        name: &str,
        old: Option<&Backend>,
        new: Option<&Backend>,
    ) -> Vec<Self> {
        let empty = Backend::default();

        // An entry whose last field was unset leaves the table, but stays as an empty record.
        let mut signer = OrderSigner::find(cluster, BACKENDS, name, new);
        if signer.is_none() && new.is_none() {
            signer = OrderSigner::find(cluster, BACKENDS, name, Some(&empty));
        }

        let mut lines = Self::for_entry(name, old.unwrap_or(&empty), new.unwrap_or(&empty));
        for line in &mut lines {
            line.signer.clone_from(&signer);
        }
        lines
    }

    /// The orders that turn one entry into another. A missing entry is the default.
    pub(in crate::control) fn for_entry(name: &str, old: &Backend, new: &Backend) -> Vec<Self> {
        let line = |command: String| Self::new(command, BACKENDS, name);

        let is_redefined = definition(old) != definition(new);
        if is_redefined && definition(new) == Backend::default() {
            return vec![line(format!("backends remove {name}"))];
        }

        let mut lines = Vec::new();
        if is_redefined {
            lines.push(line(add_command(name, old, new)));
        } else if old.weight != new.weight {
            let weight = match new.weight {
                Some(weight) => weight.to_string(),
                None => "default".into(),
            };
            lines.push(line(format!("weight {name} {weight}")));
        }

        if old.disabled != new.disabled {
            lines.push(match &new.disabled {
                Some(reason) => Self {
                    reason: reason.clone(),
                    ..line(format!("disable {name}"))
                },
                None => line(format!("enable {name}")),
            });
        }

        lines
    }

    pub(super) fn for_rule_change(
        cluster: &Cluster,
        name: &str,
        _: Option<&LimitRule>,
        new: Option<&LimitRule>,
    ) -> Vec<Self> {
        vec![Self {
            signer: OrderSigner::find(cluster, LIMIT_RULES, name, new),
            ..Self::for_rule(name, new)
        }]
    }

    pub(in crate::control) fn for_rule(name: &str, rule: Option<&LimitRule>) -> Self {
        let command = match rule {
            Some(rule) => format!("limits set {name} {}", Self::rule_arguments(rule)),
            None => format!("limits remove {name}"),
        };
        Self::new(command, LIMIT_RULES, name)
    }

    /// Formats a rule as the arguments of `limits set`.
    pub(in crate::control) fn rule_arguments(rule: &LimitRule) -> String {
        let rate = if rule.is_unlimited() {
            "unlimited".into()
        } else {
            rule.rate.to_string()
        };

        let mut text = format!("{} {rate}", rule.keys);
        for (is_set, flag) in [
            (rule.shared, " --shared"),
            (rule.dry_run, " --dry-run"),
            (rule.debt, " --debt"),
        ] {
            if is_set {
                text.push_str(flag);
            }
        }
        text
    }

    pub(in crate::control) fn for_apply(changes: usize) -> Self {
        let command = format!("{APPLY_PREFIX}{changes} of the backends and limit rules changed");
        Self::without_record(command)
    }

    pub(in crate::control) fn for_forget(node: &NodeId) -> Self {
        Self::without_record(format!("{FORGET_PREFIX}{node}"))
    }

    pub(in crate::control) fn for_reset(key: &str, rule: Option<&str>) -> Self {
        let command = match rule {
            Some(rule) => format!("{RESET_PREFIX}{key} --rule {rule}"),
            None => format!("{RESET_PREFIX}{key}"),
        };
        Self::without_record(display::one_line(&command))
    }

    /// A line for an order that has no record of its own, only an author record.
    fn without_record(command: String) -> Self {
        let no_key = "";
        Self::new(command, AUTHOR_RECORDS, no_key)
    }

    /// The line of a reset, `forget` or `apply`, if the change is the author record of one.
    pub(super) fn from_author_record(cluster: &Cluster, change: StateChange) -> Option<Self> {
        let StateChange::Put { old, new, .. } = change else {
            return None;
        };

        // A node that adopts a record writes the same value again, which is no new order.
        let is_adoption = old.is_some_and(|old| old.value == new.value);
        let needs_own_line = [RESET_PREFIX, APPLY_PREFIX, FORGET_PREFIX]
            .iter()
            .any(|prefix| new.key.starts_with(prefix));
        if is_adoption || !needs_own_line {
            return None;
        }

        let author: Author = new.value.decode_compact().ok()?;
        Some(Self {
            signer: OrderSigner::find(cluster, AUTHOR_RECORDS, &new.key, Some(&author)),
            command: new.key,
            reason: String::new(),
            ordered_at: author.time(),
            author: OrderAuthor::Known {
                name: author.who,
                node: new.source_node,
            },
            drained_at: None,
        })
    }

    /// The key of the order's author record.
    pub(super) fn author_key(&self) -> String {
        display::truncated(&self.command, AUTHOR_KEY_LEN_MAX)
    }

    /// Broadcasts the author of the order. It is called after the order is written, so that the
    /// author record of a later order has a later version.
    pub(in crate::control) fn publish_author(&self, cluster: &Cluster, name: &str) {
        let author = Author {
            who: display::truncated(name, AUTHOR_NAME_LEN_MAX),
            at_ms: unix_millis(self.ordered_at),
        };
        let options = WriteOptions::new().with_ttl(AUTHOR_RECORD_TTL).urgent();

        // If the write fails, the line is logged without its author.
        let state_type = StateType::shared(AUTHOR_RECORDS);
        let _ = cluster.write(state_type, self.author_key(), &author, options);
    }
}

fn orders_in(view: Option<&DrainView>) -> &[Order] {
    match view {
        Some(view) => &view.orders,
        None => &[],
    }
}

/// Whether `order` is neither one of the `old` orders, nor an unchanged repetition of one.
fn is_new_order(order: &Order, old: &[Order]) -> bool {
    if old.iter().any(|old| is_same_order(old, order)) {
        return false;
    }
    if order.drain.repeats.is_none() {
        return true;
    }

    old.iter()
        .all(|old| without_repeats(&old.drain) != without_repeats(&order.drain))
}

fn without_repeats(drain: &Drain) -> Drain {
    Drain {
        repeats: None,
        ..drain.clone()
    }
}

/// Whether two orders are the same one. The id of a plain record changes when an operator adopts
/// it.
fn is_same_order(old: &Order, new: &Order) -> bool {
    if old.id == new.id {
        return true;
    }

    let is_adopted = old.drain == new.drain && old.given_through != new.given_through;
    old.is_plain_record() && new.is_plain_record() && is_adopted
}

fn drain_command(name: &str, drain: &Drain) -> String {
    let mut command = format!("drain {name}");

    if let Some(deadline) = drain.deadline {
        let _ = write!(command, " --for {deadline:?}");
    }
    if let Some(close_after) = drain.close_after {
        let _ = write!(command, " --then-close {close_after:?}");
    }
    if drain.below_floor {
        command.push_str(" --below-floor");
    }

    command
}

/// An entry without the fields that the orders `weight`, `disable` and `enable` change.
fn definition(entry: &Backend) -> Backend {
    Backend {
        weight: None,
        disabled: None,
        below_floor: false,
        ..entry.clone()
    }
}

/// The `backends add` command that turns `old` into `new`.
fn add_command(name: &str, old: &Backend, new: &Backend) -> String {
    let mut command = format!("backends add {name}");

    if let Some(address) = &new.address {
        let _ = write!(command, " {address}");
    }
    for pool in new.pools() {
        let _ = write!(command, " --pool {pool}");
    }
    if let Some(zone) = &new.zone {
        let _ = write!(command, " --zone {zone}");
    }
    if let Some(weight) = new.weight
        && old.weight != new.weight
    {
        let _ = write!(command, " --weight {weight}");
    }

    for (label, value) in new.labels.iter() {
        let _ = write!(command, " --label {label}={value}");
    }
    for label in old.labels.keys() {
        if new.labels.get(label).is_none() {
            let _ = write!(command, " --remove-label {label}");
        }
    }

    command
}
