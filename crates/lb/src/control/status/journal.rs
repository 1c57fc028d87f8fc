//! Logs every order and its end once, and adds it to the history with its command, author, node and
//! reason. An order is an operator's change to the fleet, such as a drain or a new weight.
//!
//! A line is made from the change of a table, so the orders of applications have one too. Only a
//! drain names its author. For other orders the command writes a short-lived author record, whose
//! key is the text of the line. A reset of a limit changes no table, so its line is
//! made from its author record. The lines of `forget` and of the total of an `apply` are made in
//! the same way.
//!
//! The line of a signed order begins with the certificate. Every other part is the caller's text,
//! which therefore can neither pose as the certificate nor push it past the end of a truncated
//! line.

mod order_line;

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    time::{Duration, SystemTime},
};

use phalanx_node::{Cluster, Subscription, util::clock};
use phalanx_proto::{NodeId, internals::ValueInternals, types::state::StateType, util::display};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep},
};

pub(in crate::control) use self::order_line::OrderLine;
use self::order_line::{AUTHOR_RECORDS, OrderAuthor};
use super::backend_events::STARTUP_DELAY;
use crate::{
    control::{
        Service,
        messages::{
            events::{EventDetail, EventRow, OrderSigner},
            json::{moment, unix_millis},
        },
        server::connection::next,
    },
    lb::{Change, Fleet, backends::Author, limits::LimitRules, table::changes::follow},
};

/// The longest wait for an author record that follows its order.
const AUTHOR_TIMEOUT: Duration = Duration::from_millis(250);
const AUTHOR_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// The maximum number of queued lines; further ones are dropped.
const QUEUED_LINES_MAX: usize = 65_536;

/// Makes the lines for a key of a table, from its old and new value.
type LinesForChange<V> = fn(&Cluster, &str, Option<&V>, Option<&V>) -> Vec<OrderLine>;

/// A line, and the time at which it was queued.
type QueuedLine = (OrderLine, Instant);

/// The lines that wait to be logged.
pub(in crate::control) struct Journal {
    sender: mpsc::Sender<QueuedLine>,
    receiver: tokio::sync::Mutex<mpsc::Receiver<QueuedLine>>,
    started_at: SystemTime,
    subscriptions: Vec<Subscription>,
}

impl Journal {
    pub(in crate::control) fn new() -> Self {
        let (sender, receiver) = mpsc::channel(QUEUED_LINES_MAX);
        Self {
            sender,
            receiver: receiver.into(),
            started_at: clock::wall_now(),
            subscriptions: Vec::new(),
        }
    }

    pub(in crate::control) fn follow_fleet(&mut self, cluster: &Cluster, fleet: &Fleet) {
        let changes = fleet.backends().changes();
        let callback = self.callback(cluster, OrderLine::for_entry_change);
        self.subscriptions.push(follow(changes, callback));

        let changes = fleet.drains().changes();
        let callback = self.callback(cluster, OrderLine::for_drain_change);
        self.subscriptions.push(follow(changes, callback));
    }

    pub(in crate::control) fn follow_rules(&mut self, cluster: &Cluster, rules: &LimitRules) {
        let changes = rules.changes();
        let callback = self.callback(cluster, OrderLine::for_rule_change);
        self.subscriptions.push(follow(changes, callback));
    }

    /// The callback that queues the lines for a table's changes. It finds the signer immediately,
    /// since the record may be replaced while its line waits for an author record.
    fn callback<V>(
        &self,
        cluster: &Cluster,
        lines_for: LinesForChange<V>,
    ) -> impl Fn(&Change<V>) + Send + Sync + use<V> {
        let cluster = cluster.clone();
        let sender = self.sender.clone();

        move |change| {
            let is_all_queued = match change {
                Change::Changed { key, old, new } => {
                    let lines = lines_for(&cluster, key, old.as_deref(), new.as_deref());
                    enqueue(&sender, lines)
                }
                Change::Lagged { .. } => false,
            };

            if !is_all_queued {
                tracing::debug!(
                    target: "phalanx::control::status::journal",
                    "orders came faster than they could be logged"
                );
            }
        }
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        for subscription in self.subscriptions.drain(..) {
            subscription.unsubscribe();
        }
    }
}

/// Queues lines until one does not fit. Returns whether all were queued.
fn enqueue(sender: &mpsc::Sender<QueuedLine>, lines: Vec<OrderLine>) -> bool {
    for line in lines {
        let result = sender.try_send((line, clock::monotonic()));
        if result.is_err() {
            return false;
        }
    }
    true
}

/// Logs the lines until the socket closes.
pub(in crate::control) async fn log_orders(service: &Service) {
    let cluster = service.cluster();
    let control = &service.shared.control;
    let started_at = control.journal.started_at;

    let mut receiver = control.journal.receiver.lock().await;
    let mut used_records = BTreeMap::new();
    let mut author_watches = [cluster.watch(&StateType::shared(AUTHOR_RECORDS))];

    loop {
        let (line, queued_at) = tokio::select! {
            biased;
            Some(queued) = receiver.recv() => queued,
            (_, change) = next(&mut author_watches) => {
                let Some(line) = OrderLine::from_author_record(cluster, change) else {
                    continue;
                };
                (line, clock::monotonic())
            }
            () = service.stopped() => return,
        };

        let origin = find_origin(cluster, &line, queued_at, started_at, &mut used_records).await;

        // A start replays the saved changes, and so may end a drain once more. Without an author
        // record, it is only known that such an end came after its drain.
        let earliest = match line.drained_at {
            Some(drained_at) if origin.author.is_empty() => drained_at,
            _ => origin.ordered_at,
        };
        let predates_start = unix_millis(earliest) < unix_millis(started_at);
        if predates_start && !has_initial_state(service, started_at) {
            continue;
        }

        let event = log_order(line, origin);
        control.history.add(event);

        // Commands may share this thread, and must not wait for all the lines of a large `apply`.
        tokio::task::yield_now().await;
    }
}

/// Whether the node has finished receiving the orders that existed before its start.
fn has_initial_state(service: &Service, started_at: SystemTime) -> bool {
    let is_past_startup = clock::age_of(started_at) >= STARTUP_DELAY;
    is_past_startup && service.fleet().is_ok_and(Fleet::is_synced)
}

/// The author of an order, and the node and the time at which it was given.
struct OrderOrigin {
    /// Empty if the author is not known.
    author: String,
    node: Option<NodeId>,
    ordered_at: SystemTime,
}

/// Finds the origin of an order. `used_records` has the time of each author record that an earlier
/// line has used. The version cannot identify a record, because it changes when another node adopts
/// the record.
///
/// An author record from before `started_at` may be that of an earlier, equal order. It is used
/// only if no newer one arrives in time.
async fn find_origin(
    cluster: &Cluster,
    line: &OrderLine,
    queued_at: Instant,
    started_at: SystemTime,
    used_records: &mut BTreeMap<String, u64>,
) -> OrderOrigin {
    let (order_type, order_key) = match &line.author {
        OrderAuthor::Known { name, node } => {
            return OrderOrigin {
                author: name.clone(),
                node: Some(node.clone()),
                ordered_at: line.ordered_at,
            };
        }
        OrderAuthor::Expiry => {
            return OrderOrigin {
                author: String::new(),
                node: None,
                ordered_at: line.ordered_at,
            };
        }
        OrderAuthor::Pending(state_type, key) => (StateType::shared(*state_type), key),
    };

    let author_type = StateType::shared(AUTHOR_RECORDS);
    let author_key = line.author_key();
    let order_record = cluster.get(&order_type, order_key);
    let signer = line.signer.as_ref().map(|signer| &signer.node_id);

    // The map is cleared when it is full, to bound its memory.
    if used_records.len() >= QUEUED_LINES_MAX {
        used_records.clear();
    }

    loop {
        let is_overdue = queued_at.elapsed() >= AUTHOR_TIMEOUT;

        // Only the signer of a signed order may name its author.
        if let Some(stored) = cluster.get(&author_type, &author_key)
            && signer.is_none_or(|signer| *signer == stored.source_node)
            && let Ok(author) = stored.value.decode_compact::<Author>()
        {
            let is_unused = used_records.get(&author_key) != Some(&author.at_ms);
            let is_recent = author.at_ms >= unix_millis(started_at);
            let is_acceptable = is_recent || is_overdue;
            if is_unused && is_acceptable {
                used_records.insert(author_key, author.at_ms);
                return OrderOrigin {
                    ordered_at: author.time(),
                    author: author.who,
                    node: Some(stored.source_node),
                };
            }
        }

        if is_overdue {
            break;
        }
        sleep(AUTHOR_POLL_INTERVAL).await;
    }

    // No author record has arrived, so the node and the time come from the order's own record.
    let (writer, ordered_at) = match order_record {
        Some(record) => (Some(record.source_node), record.timestamp),
        None => (None, line.ordered_at),
    };
    OrderOrigin {
        author: String::new(),
        node: signer.cloned().or(writer),
        ordered_at,
    }
}

/// Logs an order, and returns its event for the history.
fn log_order(line: OrderLine, origin: OrderOrigin) -> EventRow {
    let OrderOrigin {
        author,
        node,
        ordered_at,
    } = origin;
    let reason = without_author(&line.reason, &author);

    let mut text = format!("order: {}", line.command);
    if !author.is_empty() {
        let _ = write!(text, ", by {author}");
    }
    if let Some(node) = &node {
        let _ = write!(text, ", at {node}");
    }
    if !reason.is_empty() {
        let _ = write!(text, ": {reason}");
    }

    let signer_prefix = match &line.signer {
        Some(OrderSigner { node_id, serial }) => {
            format!("{node_id} (certificate {serial}) signed the ")
        }
        None => String::new(),
    };
    tracing::info!(
        target: "phalanx::control::status::journal",
        "{signer_prefix}{}",
        display::one_line(&text)
    );

    EventRow {
        kind: "order".into(),
        // The author's clock may be ahead of this node's.
        timestamp: moment(ordered_at.min(clock::wall_now())),
        text: signer_prefix + &text,
        detail: EventDetail::Order {
            what: line.command,
            who: author,
            why: reason.to_owned(),
            node_id: node,
            signer: line.signer,
        },
    }
}

/// Removes the author from the reason of a `disable`, which has the form `REASON (AUTHOR)`, or
/// `by AUTHOR` if no reason was given.
fn without_author<'a>(reason: &'a str, author: &str) -> &'a str {
    let suffix = format!(" ({author})");
    let reason = reason.strip_suffix(&suffix).unwrap_or(reason);

    if reason.strip_prefix("by ") == Some(author) {
        ""
    } else {
        reason
    }
}
