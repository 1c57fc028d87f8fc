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
    let all = &answer.backends;
    let counts = counts_by_state(all);
    let colon = if all.is_empty() { "" } else { ": " };
    let mut report = Report::new(format!(
        "{}{colon}{}",
        plural(all.len(), "backend"),
        counts.join(", ")
    ));
    if all.is_empty() {
        report = report.next(
            "phalanx backends add NAME HOST:PORT, or connect a balancer: docs/configuration.md",
        );
    }
    let mut sorted: Vec<_> = all.iter().collect();
    sort(&mut sorted);
    report = report
        .lines(rows(
            &sorted,
            |one| one.state.to_string(),
            usize::MAX,
            has_colours(),
        ))
        .lines(all.iter().flat_map(differences));
    noted(report, answer).fields(answer)
}

/// The number of backends in each state that occurs, the worst first: `1 down`, `3 ready`.
fn counts_by_state(all: &[BackendRow]) -> Vec<String> {
    let remarks = remarks_on_ready(all);
    let mut counts = Vec::new();
    for state in STATES {
        let count = all.iter().filter(|one| one.state == state).count();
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
fn remarks_on_ready(all: &[BackendRow]) -> Vec<String> {
    let mut remarks = Vec::new();
    // `held` has no type, so that a newer agent's cause cannot make the list unreadable.
    let is_kept = |one: &&BackendRow| {
        one.rest
            .get("held")
            .is_some_and(|held| held["cause"] == "health")
    };
    let kept = all.iter().filter(is_kept).count();
    if kept > 0 {
        remarks.push(format!("{kept} down, but kept by the floor"));
    }
    let partly = all
        .iter()
        .filter(|one| one.state == BackendState::Ready && one.used_at.is_some())
        .count();
    if partly > 0 {
        remarks.push(format!("{partly} not in use at every balancer"));
    }
    remarks
}

/// Puts the worst state first.
pub(super) fn sort(all: &mut [&BackendRow]) {
    all.cold_sort_by_cached_key(|one| worst_first(&one.state.to_string(), &one.name));
}

pub(super) fn matches(one: &BackendRow, filter: &str) -> bool {
    let state = one.condition();
    let Backend {
        address,
        zone,
        pool,
        ..
    } = &one.entry;
    has_text(
        [&one.name, &state]
            .into_iter()
            .chain(&labels(&one.entry))
            .chain(&one.pools)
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
        .reduce(|all, pool| all + "," + &pool)
}

fn labels(entry: &Backend) -> Option<String> {
    entry
        .labels
        .iter()
        .map(|(name, text)| format!("{name}={text}"))
        .reduce(|all, label| all + " " + &label)
}

/// The backend table with its header, omitting empty columns. A narrow terminal also omits HEALTH
/// to POOL, to fit the reason. `state_of` gives the word for STATE.
pub(super) fn rows(
    all: &[&BackendRow],
    state_of: fn(&BackendRow) -> String,
    columns: usize,
    colours: bool,
) -> Vec<String> {
    const HEADS: [&str; 10] = [
        "BACKEND", "STATE", "FOR", "HEALTH", "ADDRESS", "WEIGHT", "ZONE", "POOL", "OPEN", "DETAIL",
    ];
    let rows: Vec<[String; 10]> = all.iter().map(|one| row(one, state_of(one))).collect();
    let fitting = (0..HEADS.len()).filter(|at| columns >= 110 || !(3..8).contains(at));
    let wanted: Vec<_> = fitting
        .filter(|at| *at < 2 || rows.iter().any(|row| row[*at] != "-"))
        .collect();
    if rows.is_empty() {
        return Vec::new();
    }
    let heads: Vec<_> = wanted.iter().map(|at| HEADS[*at]).collect();
    let lines = table(
        &heads,
        rows.iter()
            .map(|row| wanted.iter().map(|at| row[*at].clone())),
    );
    let states = std::iter::once(String::new()).chain(all.iter().copied().map(state_of));
    states
        .zip(lines)
        .map(|(state, line)| painted(&state, &line, colours))
        .collect()
}

fn row(one: &BackendRow, state: String) -> [String; 10] {
    let Backend {
        address,
        weight,
        zone,
        ..
    } = one.entry.clone();
    let cells = [
        Some(one.name.clone()),
        Some(state),
        one.since_ago.as_ref().map(|millis| ago(Some(millis))),
        Some(one.health.verdict.clone()).filter(|verdict| verdict != "unknown"),
        address,
        weight.map(|weight| weight.to_string()),
        zone,
        pools(&one.entry),
        one.open.map(|open| open.to_string()),
        Some(detail(one)),
    ];
    cells.map(|cell| {
        cell.filter(|text| !text.is_empty())
            .unwrap_or_else(|| "-".into())
    })
}

/// The reason for the state, and the connections per balancer:
/// `kernel update; open: lb-1/haproxy 7, lb-2/envoy 5`.
fn detail(one: &BackendRow) -> String {
    let busy = one.balancers.iter().filter(|at| at.open != 0);
    let named: Vec<_> = busy
        .map(|at| format!("{} {}", place(at), at.open))
        .collect();
    if named.is_empty() {
        return one.why.clone();
    }
    let more = named.len().saturating_sub(BALANCERS_MAX);
    let more = if more > 0 {
        format!(" and {more} more")
    } else {
        String::new()
    };
    let separator = if one.why.is_empty() { "" } else { "; " };
    format!(
        "{}{separator}open: {}{more}",
        one.why,
        named[..named.len().min(BALANCERS_MAX)].join(", ")
    )
}

fn place(at: &AtBalancer) -> String {
    clean(&at.place())
}

/// One line for each way in which a balancer does not follow the fleet on a backend.
fn differences(one: &BackendRow) -> Vec<String> {
    let notes = one.balancers.iter().flat_map(|at| {
        at.differs
            .iter()
            .chain(&at.unusable)
            .map(move |text| (at, text))
    });
    notes
        .map(|(at, text)| clean(&format!("  {} at {}: {text}", one.name, place(at))))
        .collect()
}

/// A backend's open connections, or the answer on its drain, and its differences at one balancer.
pub(super) fn standing(at: &AtBalancer) -> String {
    let answer = match &at.answer {
        Some(answer) => answer.to_string(),
        None if at.silent => "it does not answer".into(),
        None => format!("{} open", at.open),
    };
    let mut text = format!("  {}: {answer}", place(at));
    let mut notes: Vec<_> = at.differs.iter().chain(&at.unusable).cloned().collect();
    for unused in at
        .unused
        .iter()
        .filter(|unused| unused.cause != UnusedCause::Pending)
    {
        if unused.is_used_elsewhere {
            notes.push(format!("in pool {}, {}", unused.pool, unused.why));
        } else {
            notes.push(unused.why.clone());
        }
    }
    for note in notes {
        // The answer or an earlier note may say the same in other words.
        if !text.contains(
            note.trim_start_matches("it is out of date: ")
                .trim_start_matches("it "),
        ) {
            text = format!("{text}; {note}");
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
    let shown = answer.backends.pop().unwrap_or_default();
    let said = |text: &str| {
        if text.is_empty() {
            String::new()
        } else {
            format!(": {text}")
        }
    };
    let mut lines = vec![format!(
        "{} is {}{}",
        shown.name,
        shown.state,
        said(&shown.why)
    )];
    if let Some(since) = &shown.since {
        lines.push(format!(
            "  since     {since} ({} ago)",
            ago(shown.since_ago.as_ref())
        ));
    }
    lines.extend(entry_fields(&shown.entry).map(|(name, value)| format!("  {name:<9} {value}")));
    if let Some(source) = &shown.source {
        lines.push(format!("  source    {source}"));
    }
    for (field, author) in &shown.authors {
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
    for opinion in shown.health.opinions.iter().flatten() {
        let node = &opinion.node;
        let health = &opinion.health;
        lines.push(format!(
            "  {node} reported {} ago that it is {}{}",
            ago(health.checked_ago.as_ref()),
            health.status,
            said(&health.reason)
        ));
    }
    for order in shown.drain.iter().flat_map(|drain| &drain.orders) {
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
    lines.extend(shown.balancers.iter().map(standing));
    let report = noted(report_of(lines), &answer);
    let BackendList {
        silent,
        current,
        frozen,
        observing,
        ..
    } = answer;
    report.fields(&json!({ "backend": shown, "silent": silent, "current": current, "frozen": frozen, "observing": observing }))
}
