//! Logs every order and its end once, and adds it to the history: what, who, at which node, and
//! why.
//!
//! A line is made from the change of a table, so the orders of programs and older agents have one
//! too. Only a drain names its author. For other orders the command writes a short-lived note,
//! under the text of the line. A reset of a limit changes no table, so its line is made from its
//! note, and so are those of `forget` and of the sum of an `apply`.
//!
//! The line of a signed order begins with the certificate. Every other part is the caller's text,
//! which can therefore neither take that place nor push it past the end of a truncated line.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    time::{Duration, SystemTime},
};

use tokio::{
    sync::mpsc,
    time::{Instant, sleep},
};

use crate::{
    Cluster, NodeId, Options, StateChange, StateType, Subscription,
    control::{
        Service,
        messages::{
            events::{EventDetail, EventRow, OrderSigner},
            json::{moment, unix_millis},
            protocol::{BACKENDS, DRAINS, LIMIT_RULES},
        },
        server::connection::next,
    },
    lb::{
        Backend, Change, Drain, DrainView, Fleet, LimitRule, LimitRules, Order, backends::Author,
        table::changes::follow,
    },
    types::built_in::BuiltIn,
    util::{clock, shown},
};

const NOTES: &str = BuiltIn::OrderAuthor.name();
const DRAIN_ID_LEN: usize = 32;
const RESET: &str = "limits reset ";
const APPLY: &str = "apply: ";
const FORGET: &str = "forget ";
/// A node that is cut off for longer logs the order without its author.
const NOTE_STAYS: Duration = Duration::from_secs(3_600);
/// The wait for a note that follows its order, and the interval at which it is looked for.
const NOTE_WITHIN: Duration = Duration::from_millis(250);
const POLL: Duration = Duration::from_millis(2);
/// For this long after its start, a node logs only orders that were given since. The others are its
/// initial state.
const STARTING: Duration = Duration::from_secs(10);
/// The lines that can wait; further ones are dropped.
const WAITING_MAX: usize = 65_536;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::control) struct OrderLine {
    /// The order as a command, without quotes.
    what: String,
    why: String,
    at: SystemTime,
    author: OrderAuthor,
    signer: Option<OrderSigner>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum OrderAuthor {
    Known {
        who: String,
        node: NodeId,
    },
    /// Without a note, the record of this type and key tells the node and the time.
    Noted(&'static str, String),
    /// The order has ended by itself.
    Nobody,
}

impl OrderLine {
    fn new(what: String, of: &'static str, key: &str) -> Self {
        Self {
            what,
            why: String::new(),
            at: clock::wall_now(),
            author: OrderAuthor::Noted(of, key.into()),
            signer: None,
        }
    }

    pub(in crate::control) fn at(self, at: SystemTime) -> Self {
        Self { at, ..self }
    }

    pub(in crate::control) fn undrain(name: &str) -> Self {
        Self::new(format!("undrain {name}"), DRAINS, name)
    }

    fn of_drain(
        cluster: &Cluster,
        name: &str,
        old: Option<&DrainView>,
        new: Option<&DrainView>,
    ) -> Vec<Self> {
        let [old, new] = [old, new].map(|view| view.map_or(&[][..], |view| &view.orders));
        if let (Some(last), []) = (old.last(), new) {
            // Nodes expire an order by their own clocks, which differ a little from its author's.
            let passed = last.given_at.elapsed().unwrap_or_default() + Duration::from_secs(1);
            let line = Self::undrain(name);
            if last
                .drain
                .deadline
                .is_some_and(|deadline| passed >= deadline)
            {
                return vec![Self {
                    why: "its time is over".into(),
                    author: OrderAuthor::Nobody,
                    ..line
                }];
            }
            let signer = OrderSigner::of::<Drain>(cluster, DRAINS, &drain_key(name, last), None);
            return vec![Self { signer, ..line }];
        }
        let said = |drain: &Drain| Drain {
            repeats: None,
            ..drain.clone()
        };
        let is_repeated = |drain: &Drain| {
            drain.repeats.is_some() && old.iter().any(|old| said(&old.drain) == said(drain))
        };
        let given = new.iter().filter(|order| {
            old.iter().all(|old| !is_same(old, order)) && !is_repeated(&order.drain)
        });
        given
            .map(|order| Self::of_new_drain(cluster, name, order, old))
            .collect()
    }

    fn of_new_drain(cluster: &Cluster, name: &str, order: &Order, old: &[Order]) -> Self {
        let Drain {
            who,
            why,
            deadline,
            close_after,
            below_floor,
            ..
        } = order.drain.clone();
        let mut what = format!("drain {name}");
        for (option, span) in [("--for", deadline), ("--then-close", close_after)] {
            if let Some(span) = span {
                let _ = write!(what, " {option} {span:?}");
            }
        }
        if below_floor {
            what.push_str(" --below-floor");
        }
        // A repeated order keeps its first time. It is news only to a node that had the first one.
        let is_amendment = old
            .iter()
            .any(|old| order.drain.repeats == Some(unix_millis(old.given_at)));
        let at = if is_amendment {
            clock::wall_now()
        } else {
            order.given_at
        };
        let author = OrderAuthor::Known {
            who,
            node: order.given_through.clone(),
        };
        let signer = OrderSigner::of(cluster, DRAINS, &drain_key(name, order), Some(&order.drain));
        Self {
            what,
            why,
            at,
            author,
            signer,
        }
    }

    fn of_changed_entry(
        cluster: &Cluster,
        name: &str,
        old: Option<&Backend>,
        new: Option<&Backend>,
    ) -> Vec<Self> {
        let empty = Backend::default();
        let signer = |entry| OrderSigner::of(cluster, BACKENDS, name, entry);
        // An entry whose last field was unset leaves the table, but stays as an empty record.
        let signer = match signer(new) {
            None if new.is_none() => signer(Some(&empty)),
            found => found,
        };
        let lines = Self::of_entry(name, old.unwrap_or(&empty), new.unwrap_or(&empty));
        lines
            .into_iter()
            .map(|line| Self {
                signer: signer.clone(),
                ..line
            })
            .collect()
    }

    /// The orders that turn one entry into another. A missing entry is the default.
    pub(in crate::control) fn of_entry(name: &str, old: &Backend, new: &Backend) -> Vec<Self> {
        let line = |what: String| Self::new(what, BACKENDS, name);
        let place = |entry: &Backend| Backend {
            weight: None,
            disabled: None,
            below_floor: false,
            ..entry.clone()
        };
        let has_moved = place(old) != place(new);
        let mut lines = Vec::new();
        if has_moved && place(new) == Backend::default() {
            return vec![line(format!("backends remove {name}"))];
        } else if has_moved {
            let mut what = format!("backends add {name}");
            let weight = if old.weight == new.weight {
                None
            } else {
                new.weight.map(|it| it.to_string())
            };
            let pools = new
                .pools()
                .map(str::to_owned)
                .reduce(|all, pool| all + " --pool " + &pool);
            for (option, value) in [
                ("", &new.address),
                ("--pool ", &pools),
                ("--zone ", &new.zone),
                ("--weight ", &weight),
            ] {
                what.extend(value.as_ref().map(|value| format!(" {option}{value}")));
            }
            what.extend(
                new.labels
                    .iter()
                    .flat_map(|(label, text)| [" --label ", label, "=", text]),
            );
            let removed = old
                .labels
                .keys()
                .filter(|label| new.labels.get(label).is_none());
            what.extend(removed.flat_map(|label| [" --remove-label ", label]));
            lines.push(line(what));
        } else if old.weight != new.weight {
            lines.push(line(format!(
                "weight {name} {}",
                new.weight.map_or("default".into(), |it| it.to_string())
            )));
        }
        match &new.disabled {
            _ if old.disabled == new.disabled => {}
            Some(why) => lines.push(Self {
                why: why.clone(),
                ..line(format!("disable {name}"))
            }),
            None => lines.push(line(format!("enable {name}"))),
        }
        lines
    }

    fn of_changed_rule(
        cluster: &Cluster,
        name: &str,
        _: Option<&LimitRule>,
        new: Option<&LimitRule>,
    ) -> Vec<Self> {
        vec![Self {
            signer: OrderSigner::of(cluster, LIMIT_RULES, name, new),
            ..Self::of_rule(name, new)
        }]
    }

    pub(in crate::control) fn of_rule(name: &str, rule: Option<&LimitRule>) -> Self {
        let what = match rule {
            Some(rule) => format!("limits set {name} {}", Self::rule_arguments(rule)),
            None => format!("limits remove {name}"),
        };
        Self::new(what, LIMIT_RULES, name)
    }

    /// A rule as `limits set` takes it.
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

    pub(in crate::control) fn of_apply(changes: usize) -> Self {
        Self::new(
            format!("{APPLY}{changes} of the backends and limit rules changed"),
            NOTES,
            "",
        )
    }

    pub(in crate::control) fn of_forget(node: &NodeId) -> Self {
        Self::new(format!("{FORGET}{node}"), NOTES, "")
    }

    pub(in crate::control) fn of_reset(key: &str, rule: Option<&str>) -> Self {
        let mut what = format!("{RESET}{key}");
        what.extend(rule.map(|rule| format!(" --rule {rule}")));
        Self::new(shown::one_line(&what), NOTES, "")
    }

    /// The line of a reset, `forget` or `apply`, if the change is the note of one.
    fn of_note(cluster: &Cluster, change: StateChange) -> Option<Self> {
        let StateChange::Put { old, new, .. } = change else {
            return None;
        };
        let is_adoption = old.is_some_and(|old| old.value == new.value);
        let is_own_line = [RESET, APPLY, FORGET]
            .iter()
            .any(|word| new.key.starts_with(word));
        if is_adoption || !is_own_line {
            return None;
        }
        let note: Author = new.value.decode_compact().ok()?;
        Some(Self {
            signer: OrderSigner::of(cluster, NOTES, &new.key, Some(&note)),
            what: new.key,
            why: String::new(),
            at: note.time(),
            author: OrderAuthor::Known {
                who: note.who,
                node: new.source_node,
            },
        })
    }

    fn key(&self) -> String {
        shown::beginning(&self.what, 120)
    }

    /// Tells all nodes who has given the order. Called after the order, so that a later one has a
    /// later version.
    pub(in crate::control) fn note_author(&self, cluster: &Cluster, who: &str) {
        let note = Author {
            who: shown::beginning(who, 120),
            at_ms: unix_millis(self.at),
        };
        let options = Options {
            ttl: Some(NOTE_STAYS),
            urgent: true,
        };
        // The line then lacks its author.
        let _ = cluster.broadcast_with(StateType::shared(NOTES), self.key(), &note, options);
    }
}

/// The key of a drain's record.
pub(in crate::control) fn drain_key(name: &str, order: &Order) -> String {
    if is_plain(order) {
        name.into()
    } else {
        format!("{name}#{}", order.id)
    }
}

/// Whether two orders are one. The id of a plain record changes when an operator adopts it.
fn is_same(old: &Order, new: &Order) -> bool {
    let is_adopted = old.drain == new.drain && old.given_through != new.given_through;
    old.id == new.id || is_plain(old) && is_plain(new) && is_adopted
}

/// Whether a drain was written as a plain record. Its id is then its version, which is shorter than
/// a random id.
fn is_plain(order: &Order) -> bool {
    order.id.len() < DRAIN_ID_LEN
}

/// Makes the lines for a key of a table, from its old and new value.
type LinesOfChange<V> = fn(&Cluster, &str, Option<&V>, Option<&V>) -> Vec<OrderLine>;

/// The lines that wait to be logged.
pub(in crate::control) struct Journal {
    lines: mpsc::Sender<(OrderLine, Instant)>,
    waiting: tokio::sync::Mutex<mpsc::Receiver<(OrderLine, Instant)>>,
    started: SystemTime,
    subscriptions: Vec<Subscription>,
}

impl Journal {
    pub(in crate::control) fn new() -> Self {
        let (lines, waiting) = mpsc::channel(WAITING_MAX);
        Self {
            lines,
            waiting: waiting.into(),
            started: clock::wall_now(),
            subscriptions: Vec::new(),
        }
    }

    pub(in crate::control) fn follow_fleet(&mut self, cluster: &Cluster, fleet: &Fleet) {
        self.subscriptions.push(follow(
            fleet.backends().changes(),
            self.callback(cluster, OrderLine::of_changed_entry),
        ));
        self.subscriptions.push(follow(
            fleet.drains().changes(),
            self.callback(cluster, OrderLine::of_drain),
        ));
    }

    pub(in crate::control) fn follow_rules(&mut self, cluster: &Cluster, rules: &LimitRules) {
        self.subscriptions.push(follow(
            rules.changes(),
            self.callback(cluster, OrderLine::of_changed_rule),
        ));
    }

    /// The callback looks the signer up at once, since the record may be replaced while its line
    /// waits for a note.
    fn callback<V>(
        &self,
        cluster: &Cluster,
        lines: LinesOfChange<V>,
    ) -> impl Fn(&Change<V>) + Send + Sync + use<V> {
        let cluster = cluster.clone();
        let sender = self.lines.clone();
        move |change| {
            let is_whole = match change {
                Change::Changed { key, old, new } => enqueue(
                    &sender,
                    lines(&cluster, key, old.as_deref(), new.as_deref()),
                ),
                Change::Lagged { .. } => false,
            };
            if !is_whole {
                tracing::debug!(
                    target: "phalanx::control::journal",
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
fn enqueue(sender: &mpsc::Sender<(OrderLine, Instant)>, lines: Vec<OrderLine>) -> bool {
    for line in lines {
        let queued = sender.try_send((line, clock::monotonic()));
        if queued.is_err() {
            return false;
        }
    }
    true
}

/// Logs the lines until the socket closes.
pub(in crate::control) async fn keep(service: &Service) {
    let control = &service.shared.control;
    let mut waiting = control.journal.waiting.lock().await;
    let mut used = BTreeMap::new();
    let mut notes = [service.cluster().watch(&StateType::shared(NOTES))];
    loop {
        let (line, noticed) = tokio::select! {
            biased;
            Some(line) = waiting.recv() => line,
            (_, change) = next(&mut notes) => match OrderLine::of_note(service.cluster(), change) {
                Some(line) => (line, clock::monotonic()),
                None => continue,
            },
            () = service.stopped() => return,
        };
        let started = control.journal.started;
        let (who, node, at) = author(service.cluster(), &line, noticed, started, &mut used).await;
        let is_settled = started.elapsed().is_ok_and(|age| age >= STARTING)
            && service.fleet().is_ok_and(Fleet::is_synced);
        if unix_millis(at) < unix_millis(started) && !is_settled {
            continue;
        }
        let mut text = format!("order: {}", line.what);
        if !who.is_empty() {
            let _ = write!(text, ", by {who}");
        }
        if let Some(node) = &node {
            let _ = write!(text, ", at {node}");
        }
        // The reason of `disable` ends in its author.
        let why = line
            .why
            .strip_suffix(&format!(" ({who})"))
            .unwrap_or(&line.why);
        let why = if why.strip_prefix("by ") == Some(&who) {
            ""
        } else {
            why
        };
        if !why.is_empty() {
            let _ = write!(text, ": {why}");
        }
        let signed = match &line.signer {
            Some(OrderSigner { node_id, serial }) => {
                format!("{node_id} (certificate {serial}) signed the ")
            }
            None => String::new(),
        };
        tracing::info!(target: "phalanx::control::journal", "{signed}{}", shown::one_line(&text));
        let timestamp = moment(at.min(clock::wall_now()));
        let why = why.to_owned();
        let detail = EventDetail::Order {
            what: line.what,
            who,
            why,
            node_id: node,
            signer: line.signer,
        };
        control.history.add(EventRow {
            kind: "order".into(),
            timestamp,
            text: signed + &text,
            detail,
        });
        // Commands may share this thread, and must not wait for all the lines of a large `apply`.
        tokio::task::yield_now().await;
    }
}

/// Finds who gave an order, at which node and when. `used` has the time of each note that a line
/// has had. The version would not do, because an adoption changes it.
///
/// A note from before the journal `started` may be that of an earlier, equal order. It counts only
/// if no other follows.
async fn author(
    cluster: &Cluster,
    line: &OrderLine,
    noticed: Instant,
    started: SystemTime,
    used: &mut BTreeMap<String, u64>,
) -> (String, Option<NodeId>, SystemTime) {
    let (of, name) = match &line.author {
        OrderAuthor::Known { who, node } => return (who.clone(), Some(node.clone()), line.at),
        OrderAuthor::Nobody => return (String::new(), None, line.at),
        OrderAuthor::Noted(of, name) => (StateType::shared(*of), name),
    };
    let notes = StateType::shared(NOTES);
    let key = line.key();
    let record = cluster.get(&of, name);
    let signer = line.signer.as_ref().map(|signer| &signer.node_id);
    if used.len() >= WAITING_MAX {
        used.clear();
    }
    loop {
        let is_overdue = noticed.elapsed() >= NOTE_WITHIN;
        if let Some(stored) = cluster.get(&notes, &key)
            && signer.is_none_or(|signer| *signer == stored.source_node)
            && let Ok(note) = stored.value.decode_compact::<Author>()
            && used.get(&key) != Some(&note.at_ms)
            && (is_overdue || note.at_ms >= unix_millis(started))
        {
            used.insert(key, note.at_ms);
            let at = note.time();
            return (note.who, Some(stored.source_node), at);
        }
        if is_overdue {
            let at = record.as_ref().map_or(line.at, |record| record.timestamp);
            return (
                String::new(),
                signer.cloned().or(record.map(|record| record.source_node)),
                at,
            );
        }
        sleep(POLL).await;
    }
}
