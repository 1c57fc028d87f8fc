//! Logs every order and its end once, and adds it to the history: what, who, at which node, and why.
//!
//! A line is made from the change of a table, so the orders of programs and older agents have one too. Only a drain names
//! its author. For other orders the command writes a short-lived signature, under the text of the line. A reset of
//! a limit changes no table, so its line is made from its signature.

use std::{
    collections::BTreeMap,
    fmt::Write as _,
    time::{Duration, SystemTime},
};

use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep},
};

use super::{
    Service,
    client::next,
    json::{moment, unix_millis},
};
use crate::{
    Cluster, NodeId, Options, StateChange, StateType, Subscription,
    lb::{Backend, Change, Drain, DrainView, Fleet, LimitRule, LimitRules},
    util::{clock, shown},
};

const SIGNATURES: &str = "lb-order";
const RESET: &str = "limits reset ";
/// A node that is cut off for longer logs the order without its author.
const SIGNATURE_STAYS: Duration = Duration::from_secs(3_600);
/// The wait for a signature that follows its order, and the interval at which it is looked for.
const SIGNATURE_WITHIN: Duration = Duration::from_millis(250);
const POLL: Duration = Duration::from_millis(2);
/// For this long after its start, a node logs only orders that were given since. The others are its initial state.
const STARTING: Duration = Duration::from_secs(10);
/// The lines that can wait; further ones are dropped.
const WAITING_MAX: usize = 65_536;

#[derive(Serialize, Deserialize)]
struct Signature {
    who: String,
    at_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct OrderLine {
    /// The order as a command, without quotes.
    what: String,
    why: String,
    at: SystemTime,
    author: OrderAuthor,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum OrderAuthor {
    Known {
        who: String,
        node: NodeId,
    },
    /// Without a signature, the record of this type and key tells the node and the time.
    Signed(&'static str, String),
    /// The order has ended by itself.
    Nobody,
}

impl OrderLine {
    fn new(what: String, of: &'static str, key: &str) -> Self {
        Self { what, why: String::new(), at: clock::wall_now(), author: OrderAuthor::Signed(of, key.into()) }
    }

    pub(super) fn at(self, at: SystemTime) -> Self {
        Self { at, ..self }
    }

    pub(super) fn undrain(name: &str) -> Self {
        Self::new(format!("undrain {name}"), "drain", name)
    }

    fn of_drain(name: &str, old: Option<&DrainView>, new: Option<&DrainView>) -> Vec<Self> {
        let [old, new] = [old, new].map(|view| view.map_or(&[][..], |view| &view.orders));
        if let (Some(last), []) = (old.last(), new) {
            // Nodes expire an order by their own clocks, which differ a little from its author's.
            let passed = last.given_at.elapsed().unwrap_or_default() + Duration::from_secs(1);
            let line = Self::undrain(name);
            if last.drain.deadline.is_some_and(|deadline| passed >= deadline) {
                return vec![Self { why: "its time is over".into(), author: OrderAuthor::Nobody, ..line }];
            }
            return vec![line];
        }
        let said = |drain: &Drain| Drain { repeats: None, ..drain.clone() };
        let is_repeated =
            |drain: &Drain| drain.repeats.is_some() && old.iter().any(|old| said(&old.drain) == said(drain));
        let given =
            new.iter().filter(|order| old.iter().all(|old| old.id != order.id) && !is_repeated(&order.drain));
        let line = |order: &crate::lb::Order| {
            let Drain { who, why, deadline, close_after, below_floor, .. } = order.drain.clone();
            let mut what = format!("drain {name}");
            for (option, span) in [("--for", deadline), ("--then-close", close_after)] {
                what.extend(span.map(|span| format!(" {option} {span:?}")));
            }
            what.extend(below_floor.then_some(" --below-floor"));
            let at = if order.drain.repeats.is_some() { clock::wall_now() } else { order.given_at };
            Self { what, why, at, author: OrderAuthor::Known { who, node: order.given_through.clone() } }
        };
        given.map(line).collect()
    }

    /// The orders that turn one entry into another. A missing entry is the default.
    pub(super) fn of_entry(name: &str, old: &Backend, new: &Backend) -> Vec<Self> {
        let line = |what: String| Self::new(what, "backend", name);
        let place = |entry: &Backend| (entry.address.clone(), entry.pool.clone(), entry.zone.clone());
        let mut lines = Vec::new();
        if place(old) != place(new) && *new == Backend::default() {
            return vec![line(format!("backends remove {name}"))];
        } else if place(old) != place(new) {
            let (mut what, weight) =
                (format!("backends add {name}"), new.weight.map(|weight| weight.to_string()));
            let weight = weight.filter(|_| old.weight != new.weight);
            for (option, value) in
                [("", &new.address), ("--pool ", &new.pool), ("--zone ", &new.zone), ("--weight ", &weight)]
            {
                what.extend(value.as_ref().map(|value| format!(" {option}{value}")));
            }
            lines.push(line(what));
        } else if old.weight != new.weight {
            lines.push(line(format!(
                "weight {name} {}",
                new.weight.map_or("default".into(), |it| it.to_string())
            )));
        }
        match &new.disabled {
            _ if old.disabled == new.disabled => {}
            Some(why) => lines.push(Self { why: why.clone(), ..line(format!("disable {name}")) }),
            None => lines.push(line(format!("enable {name}"))),
        }
        lines
    }

    pub(super) fn of_rule(name: &str, rule: Option<&LimitRule>) -> Self {
        let set = |rule: &LimitRule| {
            let rate = if rule.is_unlimited() { "unlimited".into() } else { rule.rate.to_string() };
            let mut what = format!("limits set {name} {} {rate}", rule.keys);
            what.extend(
                rule.shared.then_some(" --shared").into_iter().chain(rule.dry_run.then_some(" --dry-run")),
            );
            what
        };
        Self::new(rule.map_or_else(|| format!("limits remove {name}"), set), "lb-limit-rule", name)
    }

    pub(super) fn of_reset(key: &str, rule: Option<&str>) -> Self {
        let mut what = format!("{RESET}{key}");
        what.extend(rule.map(|rule| format!(" --rule {rule}")));
        Self::new(shown::one_line(&what), SIGNATURES, "")
    }

    /// The line of a reset, if the change is the signature of one.
    fn of_signature(change: StateChange) -> Option<Self> {
        let StateChange::Put { new, .. } = change else { return None };
        let Signature { who, at_ms } = new.value.decode().ok().filter(|_| new.key.starts_with(RESET))?;
        let at = SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(at_ms))?;
        Some(Self {
            what: new.key,
            why: String::new(),
            at,
            author: OrderAuthor::Known { who, node: new.source_node },
        })
    }

    fn key(&self) -> String {
        shown::beginning(&self.what, 120)
    }

    /// Tells all nodes who has given the order. Called after the order, so that a later one has a later version.
    pub(super) fn sign(&self, cluster: &Cluster, who: &str) {
        let signature = Signature { who: shown::beginning(who, 120), at_ms: unix_millis(self.at) };
        let options = Options { ttl: Some(SIGNATURE_STAYS), urgent: true };
        let _ = cluster.broadcast_with(StateType::shared(SIGNATURES), self.key(), &signature, options); // the line then lacks its author
    }
}

/// The lines that wait to be logged.
pub(super) struct Journal {
    lines: mpsc::Sender<(OrderLine, Instant)>,
    waiting: tokio::sync::Mutex<mpsc::Receiver<(OrderLine, Instant)>>,
    started: SystemTime,
    subscriptions: Vec<Subscription>,
}

impl Journal {
    pub(super) fn new() -> Self {
        let (lines, waiting) = mpsc::channel(WAITING_MAX);
        Self { lines, waiting: waiting.into(), started: clock::wall_now(), subscriptions: Vec::new() }
    }

    pub(super) fn follow_fleet(&mut self, fleet: &Fleet) {
        let entries = self.callback(|name, old: Option<&Backend>, new| {
            OrderLine::of_entry(name, &old.cloned().unwrap_or_default(), &new.cloned().unwrap_or_default())
        });
        self.subscriptions.push(fleet.backends().on_change(entries));
        self.subscriptions.push(fleet.drains().on_change(self.callback(OrderLine::of_drain)));
    }

    pub(super) fn follow_rules(&mut self, rules: &LimitRules) {
        self.subscriptions
            .push(rules.on_change(self.callback(|name, _, new| vec![OrderLine::of_rule(name, new)])));
    }

    fn callback<V>(
        &self,
        lines: fn(&str, Option<&V>, Option<&V>) -> Vec<OrderLine>,
    ) -> impl Fn(&Change<V>) + Send + Sync + use<V> {
        let sender = self.lines.clone();
        move |change| {
            let is_whole = match change {
                Change::Changed { key, old, new } => lines(key, old.as_deref(), new.as_deref())
                    .into_iter()
                    .all(|line| sender.try_send((line, clock::monotonic())).is_ok()),
                Change::Lagged { .. } => false,
            };
            if !is_whole {
                tracing::debug!("orders came faster than they could be logged");
            }
        }
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        self.subscriptions.drain(..).for_each(Subscription::unsubscribe);
    }
}

/// Logs the lines until the socket closes.
pub(super) async fn keep(service: &Service) {
    let control = &service.shared.control;
    let (mut waiting, mut used) = (control.journal.waiting.lock().await, BTreeMap::new());
    let mut signatures = [service.cluster().watch(&StateType::shared(SIGNATURES))];
    loop {
        let (line, noticed) = tokio::select! {
            biased;
            Some(line) = waiting.recv() => line,
            (_, change) = next(&mut signatures) => match OrderLine::of_signature(change) {
                Some(line) => (line, clock::monotonic()),
                None => continue,
            },
            () = service.stopped() => return,
        };
        let (who, node, at) = author(service.cluster(), &line, noticed, &mut used).await;
        let started = control.journal.started;
        let is_settled =
            started.elapsed().is_ok_and(|age| age >= STARTING) && service.fleet().is_ok_and(Fleet::is_synced);
        if unix_millis(at) < unix_millis(started) && !is_settled {
            continue;
        }
        let mut text = format!("order: {}", line.what);
        if !who.is_empty() {
            let _ = write!(text, ", by {who}");
        }
        text.extend(node.as_ref().map(|node| format!(", at {node}")));
        // The reason of `disable` ends in its author.
        let why = line.why.strip_suffix(&format!(" ({who})")).unwrap_or(&line.why);
        let why = if why.strip_prefix("by ") == Some(&who) { "" } else { why };
        text.extend((!why.is_empty()).then(|| format!(": {why}")));
        tracing::info!("{}", shown::one_line(&text));
        let timestamp = moment(at.min(clock::wall_now()));
        control.history.add(json!({
            "kind": "order", "what": line.what, "who": who, "node_id": node, "why": why, "timestamp": timestamp, "text": text,
        }));
    }
}

/// Finds who gave an order, at which node and when. `used` has the version of each signature that a line has had.
async fn author(
    cluster: &Cluster,
    line: &OrderLine,
    noticed: Instant,
    used: &mut BTreeMap<String, u64>,
) -> (String, Option<NodeId>, SystemTime) {
    let (of, name) = match &line.author {
        OrderAuthor::Known { who, node } => return (who.clone(), Some(node.clone()), line.at),
        OrderAuthor::Nobody => return (String::new(), None, line.at),
        OrderAuthor::Signed(of, name) => (StateType::shared(*of), name),
    };
    let (signatures, key) = (StateType::shared(SIGNATURES), line.key());
    let record = cluster.get(&of, name);
    if used.len() >= WAITING_MAX {
        used.clear();
    }
    loop {
        if let Some(signed) =
            cluster.get(&signatures, &key).filter(|signed| used.get(&key) != Some(&signed.version))
            && let Ok(Signature { who, at_ms }) = signed.value.decode()
        {
            used.insert(key, signed.version);
            let at = SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(at_ms));
            return (who, Some(signed.source_node), at.unwrap_or(line.at));
        }
        if noticed.elapsed() >= SIGNATURE_WITHIN {
            let at = record.as_ref().map_or(line.at, |record| record.timestamp);
            return (String::new(), record.map(|record| record.source_node), at);
        }
        sleep(POLL).await;
    }
}
