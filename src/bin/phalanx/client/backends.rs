//! Formats the list of backends, and one backend in detail.

use phalanx::for_command::cold::ColdSort as _;
use phalanx::lb::{Backend, BackendState, external::UnusedCause};
use serde_json::{Number, json};

use crate::{
    client::{
        protocol::{AtBalancer, BackendList, BackendRow},
        show::{ago, clean, has_colours, has_text, painted, plural, report_of, table, worst_first},
    },
    report::Report,
};

/// How many balancers a row of the list names.
const BALANCERS_MAX: usize = 4;
const STATES: [BackendState; 6] = {
    use BackendState::{Broken, Disabled, Down, Drained, Draining, Ready};
    [Down, Broken, Draining, Drained, Disabled, Ready]
};

pub(super) fn list(answer: &BackendList) -> Report {
    let backends = &answer.backends;
    let counts = counts_by_state(backends);
    let colon = if backends.is_empty() { "" } else { ": " };
    let mut report = Report::new(format!(
        "{}{colon}{}",
        plural(backends.len(), "backend"),
        counts.join(", ")
    ));
    if backends.is_empty() {
        report = report.next(
            "phalanx backends add NAME HOST:PORT, or connect a balancer: docs/configuration.md",
        );
    }
    let mut sorted: Vec<_> = backends.iter().collect();
    sort(&mut sorted);
    report = report
        .lines(rows(
            &sorted,
            |backend| backend.state.to_string(),
            usize::MAX,
            has_colours(),
        ))
        .lines(backends.iter().flat_map(differences));
    noted(report, answer).fields(answer)
}

/// The number of backends in each state that occurs, the worst first: `1 down`, `3 ready`.
fn counts_by_state(backends: &[BackendRow]) -> Vec<String> {
    let remarks = remarks_on_ready(backends);
    let mut counts = Vec::new();
    for state in STATES {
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

/// Counts the backends that are ready only with a reservation.
fn remarks_on_ready(backends: &[BackendRow]) -> Vec<String> {
    let mut remarks = Vec::new();
    // `held` has no type, so that a newer agent's cause cannot make the list unreadable.
    let is_kept_by_floor = |backend: &&BackendRow| {
        backend
            .rest
            .get("held")
            .is_some_and(|hold| hold["cause"] == "health")
    };
    let kept_by_floor = backends.iter().filter(is_kept_by_floor).count();
    if kept_by_floor > 0 {
        remarks.push(format!("{kept_by_floor} down, but kept by the floor"));
    }
    let partly_used = backends
        .iter()
        .filter(|backend| backend.state == BackendState::Ready && backend.used_at.is_some())
        .count();
    if partly_used > 0 {
        remarks.push(format!("{partly_used} not in use at every balancer"));
    }
    remarks
}

/// Puts the worst state first.
pub(super) fn sort(backends: &mut [&BackendRow]) {
    backends
        .cold_sort_by_cached_key(|backend| worst_first(&backend.state.to_string(), &backend.name));
}

pub(super) fn matches(backend: &BackendRow, filter: &str) -> bool {
    let state = backend.condition();
    let Backend {
        address,
        zone,
        pool,
        ..
    } = &backend.entry;
    has_text(
        [&backend.name, &state]
            .into_iter()
            .chain(&labels(&backend.entry))
            .chain(&backend.pools)
            .chain(address)
            .chain(zone)
            .chain(pool),
        filter,
    )
}

fn pools(entry: &Backend) -> Option<String> {
    entry
        .pools()
        .map(str::to_owned)
        .reduce(|backends, pool| backends + "," + &pool)
}

fn labels(entry: &Backend) -> Option<String> {
    entry
        .labels
        .iter()
        .map(|(name, text)| format!("{name}={text}"))
        .reduce(|backends, label| backends + " " + &label)
}

/// The backend table with its header, omitting empty columns. A narrow terminal also omits HEALTH
/// to POOL, to fit the reason. `state_of` gives the word for STATE.
pub(super) fn rows(
    backends: &[&BackendRow],
    state_text: fn(&BackendRow) -> String,
    columns: usize,
    colours: bool,
) -> Vec<String> {
    const HEADS: [&str; 10] = [
        "BACKEND", "STATE", "FOR", "HEALTH", "ADDRESS", "WEIGHT", "ZONE", "POOL", "OPEN", "DETAIL",
    ];
    let rows: Vec<[String; 10]> = backends
        .iter()
        .map(|backend| row(backend, state_text(backend)))
        .collect();
    let fitting = (0..HEADS.len()).filter(|column| columns >= 110 || !(3..8).contains(column));
    let wanted: Vec<_> = fitting
        .filter(|column| *column < 2 || rows.iter().any(|row| row[*column] != "-"))
        .collect();
    if rows.is_empty() {
        return Vec::new();
    }
    let heads: Vec<_> = wanted.iter().map(|column| HEADS[*column]).collect();
    let lines = table(
        &heads,
        rows.iter()
            .map(|row| wanted.iter().map(|column| row[*column].clone())),
    );
    let states = std::iter::once(String::new()).chain(backends.iter().copied().map(state_text));
    states
        .zip(lines)
        .map(|(state, line)| painted(&state, &line, colours))
        .collect()
}

fn row(backend: &BackendRow, state: String) -> [String; 10] {
    let Backend {
        address,
        weight,
        zone,
        ..
    } = backend.entry.clone();
    let cells = [
        Some(backend.name.clone()),
        Some(state),
        backend.since_ago.as_ref().map(|millis| ago(Some(millis))),
        Some(backend.health.verdict.clone()).filter(|verdict| verdict != "unknown"),
        address,
        weight.map(|weight| weight.to_string()),
        zone,
        pools(&backend.entry),
        backend.open.map(|open| open.to_string()),
        Some(detail(backend)),
    ];
    cells.map(|cell| {
        cell.filter(|text| !text.is_empty())
            .unwrap_or_else(|| "-".into())
    })
}

/// The reason for the state, and the connections per balancer:
/// `kernel update; open: lb-1/haproxy 7, lb-2/envoy 5`.
fn detail(backend: &BackendRow) -> String {
    let busy_balancers = backend
        .balancers
        .iter()
        .filter(|balancer| balancer.open != 0);
    let named: Vec<_> = busy_balancers
        .map(|balancer| format!("{} {}", place(balancer), balancer.open))
        .collect();
    if named.is_empty() {
        return backend.why.clone();
    }
    let more = named.len().saturating_sub(BALANCERS_MAX);
    let more = if more > 0 {
        format!(" and {more} more")
    } else {
        String::new()
    };
    let separator = if backend.why.is_empty() { "" } else { "; " };
    format!(
        "{}{separator}open: {}{more}",
        backend.why,
        named[..named.len().min(BALANCERS_MAX)].join(", ")
    )
}

fn place(balancer: &AtBalancer) -> String {
    clean(&balancer.place())
}

/// One line for each way in which a balancer does not follow the fleet on a backend.
fn differences(backend: &BackendRow) -> Vec<String> {
    let notes = backend.balancers.iter().flat_map(|balancer| {
        balancer
            .differs
            .iter()
            .chain(&balancer.unusable)
            .map(move |text| (balancer, text))
    });
    notes
        .map(|(balancer, text)| {
            clean(&format!(
                "  {} at {}: {text}",
                backend.name,
                place(balancer)
            ))
        })
        .collect()
}

/// A backend's open connections, or the answer on its drain, and its differences at one balancer.
pub(super) fn standing(balancer: &AtBalancer) -> String {
    let answer = match &balancer.answer {
        Some(answer) => answer.to_string(),
        None if balancer.silent => "it does not answer".into(),
        None => format!("{} open", balancer.open),
    };
    let mut text = format!("  {}: {answer}", place(balancer));
    let mut remarks: Vec<_> = balancer
        .differs
        .iter()
        .chain(&balancer.unusable)
        .cloned()
        .collect();
    for unused in balancer
        .unused
        .iter()
        .filter(|unused| unused.cause != UnusedCause::Pending)
    {
        if unused.is_used_elsewhere {
            remarks.push(format!("in pool {}, {}", unused.pool, unused.why));
        } else {
            remarks.push(unused.why.clone());
        }
    }
    for remark in remarks {
        // The answer or an earlier note may say the same in other words.
        if !text.contains(
            remark
                .trim_start_matches("it is out of date: ")
                .trim_start_matches("it "),
        ) {
            text = format!("{text}; {remark}");
        }
    }
    clean(&text)
}

/// Adds the rolls that are under way, and warnings if the answer may be incomplete or stale.
fn noted(mut report: Report, answer: &BackendList) -> Report {
    report = report.lines(
        answer
            .rolls
            .iter()
            .map(|roll| clean(&format!("  {}", roll.progress()))),
    );
    let silent: Vec<_> = answer.silent.iter().map(ToString::to_string).collect();
    if !silent.is_empty() {
        report = report.line(format!(
            "  no answer from {}: their connections are not counted",
            silent.join(", ")
        ));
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
    fields
        .into_iter()
        .filter_map(|(name, value)| Some((name, clean(&value?))))
}

/// The report of `backends show`.
pub(super) fn one(mut answer: BackendList) -> Report {
    let backend = answer.backends.pop().unwrap_or_default();
    let said = |text: &str| {
        if text.is_empty() {
            String::new()
        } else {
            format!(": {text}")
        }
    };
    let mut lines = vec![format!(
        "{} is {}{}",
        backend.name,
        backend.state,
        said(&backend.why)
    )];
    if let Some(since) = &backend.since {
        lines.push(format!(
            "  since     {since} ({} ago)",
            ago(backend.since_ago.as_ref())
        ));
    }
    lines.extend(entry_fields(&backend.entry).map(|(name, value)| format!("  {name:<9} {value}")));
    if let Some(source) = &backend.source {
        lines.push(format!("  source    {source}"));
    }
    for (field, author) in &backend.authors {
        let by = if author.who.is_empty() {
            String::new()
        } else {
            format!(" by {}", author.who)
        };
        let what = if field == "weight" {
            "given its weight"
        } else {
            field
        };
        lines.push(format!("  {what}{by} at {}", author.given_at));
    }
    for opinion in backend.health.opinions.iter().flatten() {
        let node = &opinion.node;
        let health = &opinion.health;
        lines.push(format!(
            "  {node} reported {} ago that it is {}{}",
            ago(health.checked_ago.as_ref()),
            health.status,
            said(&health.reason)
        ));
    }
    for order in backend.drain.iter().flat_map(|drain| &drain.orders) {
        let drain = &order.drain;
        let by = if drain.who.is_empty() {
            String::new()
        } else {
            format!(" by {}", drain.who)
        };
        let limit = drain
            .deadline
            .map(|limit| {
                format!(
                    " for {}",
                    ago(Number::from_f64(limit.as_secs_f64() * 1_000.0).as_ref())
                )
            })
            .unwrap_or_default();
        let node = &order.given_through;
        lines.push(format!(
            "  drained{by} through {node}{limit}{} (at {})",
            said(&drain.why),
            order.given_at
        ));
    }
    lines.extend(backend.balancers.iter().map(standing));
    let report = noted(report_of(lines), &answer);
    let BackendList {
        silent,
        current,
        frozen,
        observing,
        ..
    } = answer;
    report.fields(&json!({ "backend": backend, "silent": silent, "current": current, "frozen": frozen, "observing": observing }))
}
