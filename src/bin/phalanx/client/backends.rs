//! Formats the list of backends, and one backend in detail.

use phalanx::lb::{Backend, BackendState, external::UnusedCause};
use serde_json::{Number, json};

use crate::{
    client::{
        format::{
            ago, colourize, has_colours, has_text, plural, sanitize, sanitized_report, table,
            worst_first,
        },
        protocol::{AtBalancer, BackendList, BackendRow, OrderPart},
    },
    report::Report,
};

/// The maximum number of balancers that a row of the list names.
const BALANCERS_MAX: usize = 4;
const STATES_WORST_FIRST: [BackendState; 6] = {
    use BackendState::{Broken, Disabled, Down, Drained, Draining, Ready};
    [Down, Broken, Draining, Drained, Disabled, Ready]
};

pub(super) fn list(answer: &BackendList) -> Report {
    let backends = &answer.backends;
    let counts = counts_by_state(backends).join(", ");
    let total = plural(backends.len(), "backend");
    let colon = if backends.is_empty() { "" } else { ": " };

    let mut report = Report::new(format!("{total}{colon}{counts}"));
    if backends.is_empty() {
        let next_step =
            "phalanx backends add NAME HOST:PORT, or connect a balancer: docs/configuration.md";
        report = report.next(next_step);
    }

    let mut sorted: Vec<_> = backends.iter().collect();
    sort(&mut sorted);

    let state_text = |backend: &BackendRow| backend.state.to_string();
    let unlimited_width = usize::MAX;
    let table = rows(&sorted, state_text, unlimited_width, has_colours());
    report = report
        .lines(table)
        .lines(backends.iter().flat_map(differences))
        .lines(answer.routes.iter().map(|route| sanitize(&route.text)));
    with_remarks(report, answer).fields(answer)
}

/// The number of backends in each state that occurs, the worst first: `1 down`, `3 ready`.
fn counts_by_state(backends: &[BackendRow]) -> Vec<String> {
    let remarks = remarks_on_ready(backends);
    let mut counts = Vec::new();
    for state in STATES_WORST_FIRST {
        let count = backends
            .iter()
            .filter(|backend| backend.state == state)
            .count();
        if count == 0 {
            continue;
        }

        if state == BackendState::Ready && !remarks.is_empty() {
            counts.push(format!("{count} {state} ({})", remarks.join("; ")));
        } else {
            counts.push(format!("{count} {state}"));
        }
    }

    counts
}

/// Remarks on the backends whose state is ready, but that are down or not in use at every balancer.
fn remarks_on_ready(backends: &[BackendRow]) -> Vec<String> {
    let mut remarks = Vec::new();

    let kept_by_floor = backends
        .iter()
        .filter(|backend| is_kept_by_floor(backend))
        .count();
    if kept_by_floor > 0 {
        remarks.push(format!("{kept_by_floor} down, but kept by the floor"));
    }

    // `used_at` is set only for a backend that some balancer does not use.
    let partly_used = backends
        .iter()
        .filter(|backend| backend.state == BackendState::Ready && backend.used_at.is_some())
        .filter(|backend| !backend.unused)
        .count();
    if partly_used > 0 {
        remarks.push(format!("{partly_used} not in use at every balancer"));
    }

    let unused = backends.iter().filter(|backend| backend.unused).count();
    if unused > 0 {
        remarks.push(format!("{unused} in use at no balancer"));
    }

    remarks
}

fn is_kept_by_floor(backend: &BackendRow) -> bool {
    // The field `held` is read as untyped JSON, so that a cause that only a newer agent knows
    // cannot make the list unreadable.
    let hold = backend.rest.get("held");
    hold.is_some_and(|hold| hold["cause"] == "health")
}

/// Puts the worst state first.
pub(super) fn sort(backends: &mut [&BackendRow]) {
    let sort_key = |backend: &&BackendRow| worst_first(&backend.state.to_string(), &backend.name);
    backends.sort_by_cached_key(sort_key);
}

pub(super) fn matches(backend: &BackendRow, filter: &str) -> bool {
    let state = backend.condition();
    let Backend {
        address,
        zone,
        pool,
        ..
    } = &backend.entry;
    let labels = labels(&backend.entry);
    let in_pool = |pool| format!("{pool}/{}", backend.name);
    let scopes: Vec<_> = backend.pools.iter().map(in_pool).collect();

    let texts = [&backend.name, &state]
        .into_iter()
        .chain(&labels)
        .chain(&scopes)
        .chain(address)
        .chain(zone)
        .chain(pool);
    has_text(texts, filter)
}

fn pools(entry: &Backend) -> Option<String> {
    entry
        .pools()
        .map(str::to_owned)
        .reduce(|joined, pool| joined + "," + &pool)
}

fn labels(entry: &Backend) -> Option<String> {
    entry
        .labels
        .iter()
        .map(|(name, text)| format!("{name}={text}"))
        .reduce(|joined, label| joined + " " + &label)
}

/// The backend table with its header, omitting empty columns. A narrow terminal also omits HEALTH
/// to POOL, to fit the reason. `state_text` gives the word for STATE.
pub(super) fn rows(
    backends: &[&BackendRow],
    state_text: fn(&BackendRow) -> String,
    terminal_width: usize,
    use_colours: bool,
) -> Vec<String> {
    const HEADERS: [&str; 10] = [
        "BACKEND", "STATE", "FOR", "HEALTH", "ADDRESS", "WEIGHT", "ZONE", "POOL", "OPEN", "DETAIL",
    ];
    /// BACKEND and STATE, which are shown even if they are empty.
    const REQUIRED_COLUMNS: std::ops::Range<usize> = 0..2;
    /// HEALTH to POOL.
    const WIDE_ONLY_COLUMNS: std::ops::Range<usize> = 3..8;
    const WIDE_TERMINAL_WIDTH: usize = 110;

    let rows: Vec<[String; 10]> = backends
        .iter()
        .map(|backend| row(backend, state_text(backend)))
        .collect();
    if rows.is_empty() {
        return Vec::new();
    }

    let is_wide = terminal_width >= WIDE_TERMINAL_WIDTH;
    let mut visible = Vec::new();
    for column in 0..HEADERS.len() {
        if !is_wide && WIDE_ONLY_COLUMNS.contains(&column) {
            continue;
        }

        let is_required = REQUIRED_COLUMNS.contains(&column);
        if is_required || rows.iter().any(|row| row[column] != "-") {
            visible.push(column);
        }
    }

    let headers: Vec<_> = visible.iter().map(|&column| HEADERS[column]).collect();
    let cells = rows
        .iter()
        .map(|row| visible.iter().map(|&column| row[column].clone()));
    let lines = table(&headers, cells);

    // The header has no state, and so no colour.
    let backend_states = backends.iter().copied().map(state_text);
    let states = std::iter::once(String::new()).chain(backend_states);
    states
        .zip(lines)
        .map(|(state, line)| colourize(&state, &line, use_colours))
        .collect()
}

fn row(backend: &BackendRow, state: String) -> [String; 10] {
    let Backend {
        address,
        weight,
        zone,
        ..
    } = backend.entry.clone();
    let verdict = &backend.health.verdict;
    let known_verdict = (verdict != "unknown").then(|| verdict.clone());

    let cells = [
        Some(backend.name.clone()),
        Some(state),
        backend.since_ago.as_ref().map(|millis| ago(Some(millis))),
        known_verdict,
        address,
        weight.map(|weight| weight.to_string()),
        zone,
        pools(&backend.entry),
        backend.open.map(|open| open.to_string()),
        Some(detail(backend)),
    ];

    cells.map(|cell| match cell {
        Some(text) if !text.is_empty() => text,
        _ => "-".into(),
    })
}

/// The reason for the state, the end of a timed drain, and the connections per balancer:
/// `kernel update; ends in 9 min; open: lb-1/haproxy 7, lb-2/envoy 5`.
fn detail(backend: &BackendRow) -> String {
    let reason = Some(backend.why.clone()).filter(|why| !why.is_empty());
    let ends_in = backend.drain_ends_in.as_ref();
    let end = ends_in.map(|millis| format!("ends in {}", ago(Some(millis))));

    let parts: Vec<_> = [reason, end, open_counts(backend)]
        .into_iter()
        .flatten()
        .collect();
    parts.join("; ")
}

fn open_counts(backend: &BackendRow) -> Option<String> {
    let counts: Vec<_> = backend
        .balancers
        .iter()
        .filter(|balancer| balancer.open != 0)
        .map(|balancer| format!("{} {}", balancer_name(balancer), balancer.open))
        .collect();
    if counts.is_empty() {
        return None;
    }

    let listed_count = counts.len().min(BALANCERS_MAX);
    let listed = counts[..listed_count].join(", ");
    let more = match counts.len().saturating_sub(BALANCERS_MAX) {
        0 => String::new(),
        omitted => format!(" and {omitted} more"),
    };
    Some(format!("open: {listed}{more}"))
}

fn balancer_name(balancer: &AtBalancer) -> String {
    sanitize(&balancer.place())
}

/// One line for each way in which a balancer does not follow the fleet on a backend.
fn differences(backend: &BackendRow) -> Vec<String> {
    let mut lines = Vec::new();
    for balancer in &backend.balancers {
        for text in balancer.differs.iter().chain(&balancer.unusable) {
            let line = format!("  {} at {}: {text}", backend.name, balancer_name(balancer));
            lines.push(sanitize(&line));
        }
    }
    lines
}

/// The line on one balancer: its answer on the backend's drain, or else its open connections, and
/// the ways in which it differs from the fleet.
pub(super) fn balancer_line(balancer: &AtBalancer) -> String {
    let answer = match &balancer.answer {
        Some(answer) => answer.to_string(),
        None if balancer.silent => "it does not answer".into(),
        None => format!("{} open", balancer.open),
    };
    let mut text = format!("  {}: {answer}", balancer_name(balancer));

    let differences = balancer.differs.iter().chain(&balancer.unusable);
    let mut remarks: Vec<_> = differences.cloned().collect();
    for unused in &balancer.unused {
        if unused.cause == UnusedCause::Pending {
            continue;
        }

        if unused.is_used_elsewhere {
            remarks.push(format!("in pool {}, {}", unused.pool, unused.why));
        } else {
            remarks.push(unused.why.clone());
        }
    }

    for remark in remarks {
        // The answer or an earlier remark may already contain this text, without the prefix.
        let without_prefix = remark
            .trim_start_matches("it is out of date: ")
            .trim_start_matches("it ");
        if !text.contains(without_prefix) {
            text = format!("{text}; {remark}");
        }
    }

    sanitize(&text)
}

/// Adds the rolls that are in progress, and warnings if the answer may be incomplete or stale.
fn with_remarks(mut report: Report, answer: &BackendList) -> Report {
    for roll in &answer.rolls {
        report = report.line(sanitize(&format!("  {}", roll.progress())));
    }

    let silent: Vec<_> = answer.silent.iter().map(ToString::to_string).collect();
    if !silent.is_empty() {
        let nodes = silent.join(", ");
        let line = format!("  no answer from {nodes}: their connections are not counted");
        report = report.line(line);
    }

    if !answer.current {
        report = report.line("  this node is not in sync with its cluster: other nodes may differ");
    }
    if answer.frozen {
        report = report
            .line("  this node is frozen, and ignores the fleet")
            .next("phalanx thaw");
    }
    if answer.observing {
        report = report.line("  this node only observes: it changes nothing at its balancers");
    }

    report
}

/// The fields that an entry has, by name.
pub(super) fn entry_fields(entry: &Backend) -> impl Iterator<Item = (&'static str, String)> {
    let Backend {
        address,
        weight,
        zone,
        disabled,
        below_floor,
        ..
    } = entry.clone();
    let weight = weight.map(|weight| weight.to_string());
    let below_floor = below_floor.then(|| "true".into());

    let fields = [
        ("address", address),
        ("below_floor", below_floor),
        ("disabled", disabled),
        ("labels", labels(entry)),
        ("pool", pools(entry)),
        ("weight", weight),
        ("zone", zone),
    ];

    fields.into_iter().filter_map(|(name, value)| {
        let value = value?;
        Some((name, sanitize(&value)))
    })
}

/// The report of `backends show`.
pub(super) fn detailed_report(mut answer: BackendList) -> Report {
    let backend = answer.backends.pop().unwrap_or_default();
    let reason = reason_suffix(&backend.why);
    let mut lines = vec![format!("{} is {}{reason}", backend.name, backend.state)];

    if let Some(since) = &backend.since {
        let age = ago(backend.since_ago.as_ref());
        lines.push(format!("  since     {since} ({age} ago)"));
    }
    for (name, value) in entry_fields(&backend.entry) {
        lines.push(format!("  {name:<9} {value}"));
    }
    if let Some(source) = &backend.source {
        lines.push(format!("  source    {source}"));
    }

    for (field, author) in &backend.authors {
        let by_author = author_suffix(&author.who);
        let label = if field == "weight" {
            "given its weight"
        } else {
            field
        };
        lines.push(format!("  {label}{by_author} at {}", author.given_at));
    }

    for opinion in backend.health.opinions.iter().flatten() {
        let node = &opinion.node;
        let health = &opinion.health;
        let age = ago(health.checked_ago.as_ref());
        let status = &health.status;
        let reason = reason_suffix(&health.reason);
        lines.push(format!(
            "  {node} reported {age} ago that it is {status}{reason}"
        ));
    }

    for order in backend.drain.iter().flat_map(|drain| &drain.orders) {
        lines.push(drain_order_line(order));
    }
    lines.extend(backend.balancers.iter().map(balancer_line));

    let report = with_remarks(sanitized_report(lines), &answer);

    let BackendList {
        silent,
        current,
        frozen,
        observing,
        ..
    } = answer;
    let fields = json!({
        "backend": backend, "silent": silent, "current": current, "frozen": frozen,
        "observing": observing,
    });
    report.fields(&fields)
}

fn drain_order_line(order: &OrderPart) -> String {
    let drain = &order.drain;
    let by_author = author_suffix(&drain.who);
    let node = &order.given_through;
    let deadline_suffix = match drain.deadline {
        Some(deadline) => {
            let millis = Number::from_f64(deadline.as_secs_f64() * 1_000.0);
            format!(" for {}", ago(millis.as_ref()))
        }
        None => String::new(),
    };

    format!(
        "  drained{by_author} through {node}{deadline_suffix}{} (at {})",
        reason_suffix(&drain.why),
        order.given_at
    )
}

/// ` by AUTHOR`, or nothing for an unknown author.
fn author_suffix(author: &str) -> String {
    if author.is_empty() {
        String::new()
    } else {
        format!(" by {author}")
    }
}

/// `: REASON`, or nothing for an empty reason.
fn reason_suffix(reason: &str) -> String {
    if reason.is_empty() {
        String::new()
    } else {
        format!(": {reason}")
    }
}
