//! `phalanx top`: the live view in a terminal. Without a terminal, it prints everything once.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{Read, stdin},
    path::PathBuf,
    time::Duration,
};

use phalanx::for_command::BuiltIn;
use phalanx::for_command::cold::ColdSort as _;
use phalanx::for_command::task::boxed;
use serde::Serialize;
use serde_json::Value;
use tokio::{sync::mpsc, time::interval};

use crate::{
    client::{
        backends, balancers,
        connection::{Agent, AnswerLine, GREETING_WITHIN, typed, typed_items},
        event_line::happening,
        protocol::{
            BackendList, BackendRow, BalancerList, BalancerRow, EventList, InfoAnswer, LatencyList,
            LatencyRow, MemberList, MemberPart, NodeDescription, RecordRow, Request, Summary,
            TypeList, TypeRow,
        },
        screen::Screen,
        show::{
            MEMBER, ago, clean, counted, has_colours, latency, member, no_answer_for, painted,
            plural, shortened, table, worst_first, wrapped,
        },
        stop_signal,
    },
    report::{Failure, is_read},
};

const EVERY: Duration = Duration::from_secs(1);
/// Listing records scans the whole table, so its interval grows by a second for each this many
/// records.
const RECORDS_PER_POLL: usize = 100_000;
/// Events kept, and records read per type: more than a terminal has rows.
const ROWS_MAX: usize = 256;
/// The number of sections below the nodes, and the rows reserved for the first.
const PARTS: usize = 4;
const PART_ROWS: usize = 8;
/// Rows needed to start another section.
const ROWS_MIN: usize = 4;
/// Types of records that the table of backends shows.
const OF_BACKENDS: [BuiltIn; 4] = [
    BuiltIn::Backend,
    BuiltIn::Health,
    BuiltIn::CircuitBreaker,
    BuiltIn::Drain,
];
const KEYS: &str = "Tab: next section   /: filter   q: quit";

pub(super) async fn top(socket: Option<PathBuf>, filter: String) -> Result<(), Failure> {
    let InfoAnswer { info, .. } = Agent::connect(socket.clone())
        .await?
        .ask_for(&Request::Info {})
        .await?;
    let mut polling_agent = Agent::connect_patiently(socket.clone()).await?;
    // An agent of 0.1.0 keeps no history, so its events are followed from here on.
    let mut watch = None;
    if polling_agent
        .ask(&Request::Events { limit: 1 })
        .await
        .is_err()
    {
        let request = Request::Watch {
            state_type: None,
            nodes: true,
            backends: false,
            complete: false,
        };
        let mut agent = Agent::connect_patiently(socket).await?;
        agent.send(&request).await?;
        watch = Some(agent);
    }
    let mut view = Picture {
        info,
        filter,
        ..Picture::default()
    };
    let (sender, mut answers) = mpsc::channel(1);
    tokio::spawn(boxed(keep_asking(polling_agent, sender)));
    if let Some(snapshot) = answers.recv().await {
        view.update(snapshot?);
        view.first = usize::from(view.backends.is_empty());
    }
    let mut screen = Screen::open();
    let colours = has_colours();
    let mut keys = keys(&screen);
    let mut stop = stop_signal();
    let mut ticks = interval(EVERY);
    loop {
        let size = screen.is_terminal().then(Screen::size);
        if !is_read(screen.draw(&view.lines(size, colours)))? || !screen.is_terminal() {
            return Ok(());
        }
        tokio::select! {
            // A separate task polls, so that a hung agent does not block the keys.
            Some(answer) = answers.recv() => view.update(answer?),
            Some(AnswerLine::Item(event)) = async { watch.as_mut()?.next().await.ok() } => {
                view.events.truncate(ROWS_MAX - 1);
                view.events.insert(0, happening(&event));
            }
            _ = ticks.tick() => view.silent += EVERY,
            Some(key) = keys.recv() => match key {
                key if view.is_typing => view.type_key(key),
                b'q' | b'Q' => return Ok(()),
                b'/' => {
                    view.is_typing = true;
                    view.first = 0;
                }
                b'\t' => view.first = (view.first + 1) % PARTS,
                _ => {}
            },
            () = &mut stop => return Ok(()),
        }
    }
}

/// The result of one poll of the agent.
#[derive(Serialize)]
pub(super) struct TopSnapshot {
    summary: Option<Summary>,
    #[serde(skip)]
    members: Vec<MemberPart>,
    pub(super) backends: Vec<BackendRow>,
    #[serde(skip)]
    has_unreadable_backends: bool,
    pub(super) balancers: Vec<BalancerRow>,
    events: Vec<Value>,
    latencies: Vec<LatencyRow>,
    /// `None` if this poll skipped the records.
    state: Option<Vec<TypeRecords>>,
}

/// A type of state with the first of its records.
#[derive(Serialize)]
struct TypeRecords {
    #[serde(flatten)]
    row: TypeRow,
    items: Vec<RecordRow>,
}

/// Polls the agent until the receiver is dropped or a request fails.
async fn keep_asking(mut agent: Agent, answers: mpsc::Sender<Result<TopSnapshot, Failure>>) {
    let mut ticks = interval(EVERY);
    // Polls left until the records are read again.
    let mut polls_until_records = 0;
    loop {
        ticks.tick().await;
        let answer = poll(&mut agent, (polls_until_records == 0).then_some(ROWS_MAX)).await;
        if let Ok(TopSnapshot {
            state: Some(state), ..
        }) = &answer
        {
            let records = state
                .iter()
                .map(|state_type| state_type.row.records)
                .sum::<usize>();
            polls_until_records = 1 + records / RECORDS_PER_POLL;
        }
        let has_failed = answer.is_err();
        if answers.send(answer).await.is_err() || has_failed {
            return;
        }
        polls_until_records -= 1;
    }
}

/// Fetches everything that `top` shows, with up to `records` records per type.
pub(super) async fn poll(
    agent: &mut Agent,
    records_max: Option<usize>,
) -> Result<TopSnapshot, Failure> {
    // Older agents refuse these three requests, and programs without a fleet the first two.
    let list = match agent.ask(&Request::Backends { backend: None }).await {
        Ok((_, answer)) => typed::<BackendList>(answer),
        Err(_) => Ok(BackendList::default()),
    };
    let has_unreadable_backends = list.is_err();
    let BackendList {
        backends,
        summary: list_summary,
        ..
    } = list.unwrap_or_default();
    let BalancerList { balancers, .. } = agent
        .ask_for(&Request::Balancers {})
        .await
        .unwrap_or_default();
    let history = agent
        .ask_for::<EventList<Value>>(&Request::Events { limit: ROWS_MAX })
        .await;
    let events = history.map(|list| list.events).unwrap_or_default();
    let MemberList {
        members, summary, ..
    } = agent.ask_for::<MemberList>(&Request::Members {}).await?;
    let LatencyList { latencies, .. } = agent.ask_for(&Request::Latency {}).await?;
    let state = if let Some(limit) = records_max {
        Some(state(agent, limit).await?)
    } else {
        None
    };
    Ok(TopSnapshot {
        // The list's own summary has the same counts as the list. An older agent sends none.
        summary: list_summary.or(summary),
        members,
        backends,
        has_unreadable_backends,
        balancers,
        events,
        latencies,
        state,
    })
}

/// Reads key presses. The thread blocks on standard input, so it ends only with the process.
fn keys(screen: &Screen) -> mpsc::Receiver<u8> {
    let (sender, keys) = mpsc::channel(8);
    if screen.is_terminal() {
        std::thread::spawn(move || {
            for key in stdin().lock().bytes().map_while(Result::ok) {
                if sender.blocking_send(key).is_err() {
                    return;
                }
            }
        });
    }
    keys
}

/// Fetches the types of state, each with up to `limit` records.
async fn state(agent: &mut Agent, limit: usize) -> Result<Vec<TypeRecords>, Failure> {
    let request = Request::Keys {
        state_type: None,
        prefix: String::new(),
        limit,
    };
    let TypeList { types, .. } = agent.ask_for(&request).await?;
    let mut states = Vec::new();
    for row in types {
        let (items, _) = agent
            .ask(&Request::Get {
                state_type: row.state_type.clone(),
                key: None,
                limit,
            })
            .await?;
        let mut items: Vec<RecordRow> = typed_items(items)?;
        items.cold_sort_by_cached_key(|record| (clean(&record.key), clean(&record.source_node)));
        states.push(TypeRecords { row, items });
    }
    Ok(states)
}

#[derive(Default)]
struct Picture {
    info: NodeDescription,
    summary: Summary,
    members: Vec<MemberPart>,
    backends: Vec<BackendRow>,
    /// A newer agent has listed its backends in words that this command does not know.
    has_unreadable_backends: bool,
    balancers: Vec<BalancerRow>,
    filter: String,
    /// Keys go to the filter.
    is_typing: bool,
    state: Vec<TypeRecords>,
    latencies: Vec<LatencyRow>,
    events: Vec<String>,
    /// The first section below the nodes.
    first: usize,
    /// Time since the agent's last answer.
    silent: Duration,
}

impl Picture {
    fn update(&mut self, snapshot: TopSnapshot) {
        self.silent = Duration::ZERO;
        if !snapshot.events.is_empty() {
            self.events = snapshot.events.iter().rev().map(happening).collect();
        }
        self.summary = snapshot.summary.unwrap_or_default();
        self.members = snapshot.members;
        self.balancers = snapshot.balancers;
        self.backends = snapshot.backends;
        self.has_unreadable_backends = snapshot.has_unreadable_backends;
        self.latencies = snapshot.latencies;
        if let Some(state) = snapshot.state {
            self.state = state;
        }
    }

    /// Enter keeps the filter, and Escape clears it.
    fn type_key(&mut self, key: u8) {
        match key {
            b'\n' | b'\r' => self.is_typing = false,
            0x1b => {
                self.is_typing = false;
                self.filter.clear();
            }
            0x08 | 0x7f => {
                self.filter.pop();
            }
            b' '..=b'~' => self.filter.push(key.into()),
            _ => {}
        }
    }

    /// Renders a frame of `size` columns and rows, or everything if there is no terminal.
    fn lines(&self, size: Option<(usize, usize)>, colours: bool) -> Vec<String> {
        let (columns, rows) = size.unwrap_or((usize::MAX, usize::MAX));
        let node = clean(&self.info.node_id);
        let cluster = clean(self.info.cluster.as_deref().unwrap_or("?"));
        let counts = counted(&self.members.iter());
        let level = self.summary.level.as_str();
        let summary = clean(&self.summary.text);
        let headline = clean(&self.summary.headline);
        let mut lines = wrapped(&summary, columns);
        // Without a terminal the first line is the whole summary, which scripts read.
        if size.is_some() && !summary.starts_with(&headline) {
            lines.insert(0, headline);
        }
        let mut lines: Vec<_> = lines
            .iter()
            .map(|line| painted(level, line, colours))
            .collect();
        lines.push(format!("{node} of cluster {cluster}: {counts}"));
        if self.silent >= GREETING_WITHIN {
            lines.push(no_answer_for(self.silent));
        }
        lines.extend(
            wrapped(&zones(&self.members), columns)
                .into_iter()
                .take(rows / PART_ROWS),
        );
        let most = rows.saturating_sub(1); // the last row lists the keys
        lines.extend(self.balancers(most.saturating_sub(lines.len()) / 4, colours));
        // Backends come before healthy nodes.
        let room = most.saturating_sub(lines.len() + PART_ROWS);
        let room = if self.backends.len() > PART_ROWS {
            room.min(most / 4)
        } else {
            room
        };
        lines.extend(nodes(&self.members, room, colours));
        for turn in 0..PARTS {
            let left = most.saturating_sub(lines.len());
            if left < ROWS_MIN {
                break;
            }
            // Leave half of the rows to later sections, if that fits one.
            let half = (left / 2).max(PART_ROWS);
            let room = if turn + 1 == PARTS || left.saturating_sub(half) < PART_ROWS {
                left
            } else {
                half
            };
            lines.push(String::new());
            let part = match (self.first + turn) % PARTS {
                0 => self.backends(columns, room - 1, colours),
                1 => self.events(),
                2 => self.state(room - 1),
                _ => self.latencies(),
            };
            lines.extend(part.into_iter().take(room - 1));
        }
        if size.is_some() {
            lines.resize(most, String::new());
            lines.push(match (self.is_typing, clean(&self.filter)) {
                (true, filter) => format!("Filter: {filter}_   Enter: keep   Esc: clear"),
                (false, filter) if filter.is_empty() => KEYS.into(),
                (false, filter) => format!("{KEYS}   showing: {filter}"),
            });
        }
        lines
    }

    fn events(&self) -> Vec<String> {
        let none = self.events.is_empty();
        let heading = if none {
            "No events yet."
        } else {
            "Events, newest first:"
        };
        std::iter::once(heading.into())
            .chain(self.events.iter().cloned())
            .collect()
    }

    fn backends(&self, columns: usize, max_rows: usize, colours: bool) -> Vec<String> {
        if self.has_unreadable_backends {
            return vec![
                "The agent's list of backends cannot be read; upgrade this command.".into(),
            ];
        }
        if self.backends.is_empty() {
            return vec!["No backends yet.".into()];
        }
        let mut pools = BTreeMap::<&str, Vec<&BackendRow>>::new();
        for one in &self.backends {
            for pool in pools_of(one) {
                pools.entry(pool).or_default().push(one);
            }
        }
        let mut groups = Vec::new();
        for (pool, mut all) in pools {
            let ready = all.iter().filter(|one| one.is_ready()).count();
            let size = all.len();
            all.retain(|one| backends::matches(one, &self.filter));
            backends::sort(&mut all);
            all.cold_sort_by_key(|one| one.is_ready());
            let name = if pool.is_empty() {
                "without a pool".into()
            } else {
                format!("pool {}", clean(pool))
            };
            if !all.is_empty() {
                groups.push((
                    format!("{name}: {ready} of {size} ready"),
                    (ready == size, pool.is_empty()),
                    all,
                ));
            }
        }
        // Pools that lack a backend come first, and named ones before the rest.
        groups.cold_sort_by_key(|(_, rank, _)| *rank);
        let all: Vec<_> = groups
            .iter()
            .flat_map(|(.., all)| all.iter().copied())
            .collect();
        let mut rows = indented(backends::rows(
            &all,
            BackendRow::condition,
            columns,
            colours,
        ));
        let mut lines = vec![if all.is_empty() {
            "No backend matches the filter.".into()
        } else {
            "Backends:".to_owned()
        }];
        lines.extend(rows.next());
        // Each pool that is shown gets its heading, a row and the count of the rest.
        let max_rows = max_rows.saturating_sub(lines.len());
        let count = groups.len();
        groups.truncate((max_rows / 3).max(1));
        let more = (count > groups.len())
            .then(|| format!("and {}", plural(count - groups.len(), "more pool")));
        let mut shown = Vec::new();
        for (heading, _, all) in groups {
            shown.push(Group {
                heading,
                rows: rows.by_ref().take(all.len()).collect(),
                count: all.len(),
            });
        }
        lines.extend(shared_out(
            shown,
            max_rows.saturating_sub(usize::from(more.is_some())),
        ));
        lines.extend(more);
        lines
    }

    fn balancers(&self, max_rows: usize, colours: bool) -> Vec<String> {
        let matching: Vec<_> = self
            .balancers
            .iter()
            .filter(|row| balancers::matches(row, &self.filter))
            .collect();
        let mut rows = indented(balancers::rows(
            &matching,
            BalancerRow::shown_condition,
            colours,
        ));
        let Some(heading) = rows.next() else {
            return Vec::new();
        };
        shared_out(
            vec![Group {
                heading,
                rows: rows.collect(),
                count: matching.len(),
            }],
            max_rows,
        )
    }

    fn state(&self, max_rows: usize) -> Vec<String> {
        // Skip internal types and those that the backend table covers, unless it is empty.
        let is_skipped = |of: BuiltIn| of.is_internal() || OF_BACKENDS.contains(&of);
        let is_shown = |of: &&TypeRecords| {
            self.backends.is_empty()
                || !BuiltIn::named(of.row.state_type.as_str()).is_some_and(is_skipped)
        };
        let shown: Vec<_> = self.state.iter().filter(is_shown).collect();
        if shown.is_empty() {
            return vec!["No other state is shared yet.".into()];
        }
        let cells = shown.iter().flat_map(|of| &of.items).map(|record| {
            [
                record.key.clone(),
                record.source_node.clone(),
                ago(record.age.as_ref()),
                shortened(&record.value),
            ]
        });
        let mut rows = indented(table(&["KEY", "WRITER", "AGE", "VALUE"], cells));
        let mut lines = vec!["State, by type:".into()];
        lines.extend(rows.next());
        let mut groups = Vec::new();
        for TypeRecords { row, items } in shown {
            let count = row.records.max(items.len());
            let heading = format!("{}: {}", clean(&row.state_type), plural(count, "record"));
            groups.push(Group {
                heading,
                rows: rows.by_ref().take(items.len()).collect(),
                count,
            });
        }
        lines.extend(shared_out(groups, max_rows.saturating_sub(lines.len())));
        lines
    }

    fn latencies(&self) -> Vec<String> {
        if self.latencies.is_empty() {
            return vec!["Replication latency: no other node has written anything yet.".into()];
        }
        let cells = self.latencies.iter().map(|row| {
            [
                row.node_id.clone(),
                row.changes.to_string(),
                latency(row.median.as_ref()),
                latency(row.p99.as_ref()),
            ]
        });
        let rows = indented(table(&["WRITTEN BY", "CHANGES", "MEDIAN", "99 %"], cells));
        std::iter::once("Replication latency:".into())
            .chain(rows)
            .collect()
    }
}

/// The pools under which a backend is shown. The empty name stands for no pool.
fn pools_of(backend: &BackendRow) -> BTreeSet<&str> {
    // An older agent names a pool only in the entry.
    let mut pools: BTreeSet<_> = backend
        .pools
        .iter()
        .chain(&backend.entry.pool)
        .map(String::as_str)
        .collect();
    if pools.is_empty() {
        pools.insert("");
    }
    pools
}

/// Each zone's members by status: `zone ams: 9 alive, 1 dead; zone fra: 10 alive`.
fn zones(members: &[MemberPart]) -> String {
    let mut zones: BTreeMap<String, Vec<&MemberPart>> = BTreeMap::new();
    for member in members {
        let zone = member
            .zone
            .as_deref()
            .map_or("no zone".into(), |zone| format!("zone {}", clean(zone)));
        zones.entry(zone).or_default().push(member);
    }
    let zones = zones
        .iter()
        .map(|(zone, members)| format!("{zone}: {}", counted(&members.iter().copied())));
    zones.collect::<Vec<_>>().join("; ")
}

/// The member table, worst status first, so that healthy nodes are the first to be cut.
fn nodes(members: &[MemberPart], max_rows: usize, colours: bool) -> Vec<String> {
    let mut members: Vec<_> = members.iter().collect();
    members.cold_sort_by_cached_key(|node| worst_first(&node.status, &node.node_id));
    let headers = [&MEMBER[..2], &["FOR"], &MEMBER[2..]].concat();
    let cells = members.iter().map(|node| {
        let [node_id, status, rest @ ..] = member(node);
        let since = if node.since_ago.is_none() {
            "-".into()
        } else {
            ago(node.since_ago.as_ref())
        };
        [node_id, status, since].into_iter().chain(rest)
    });
    let mut lines = indented(table(&headers, cells));
    let heading = lines.next().unwrap_or_default();
    let rows = members
        .iter()
        .zip(lines)
        .map(|(node, row)| painted(&node.status, &row, colours));
    shared_out(
        vec![Group {
            heading,
            rows: rows.collect(),
            count: members.len(),
        }],
        max_rows,
    )
}

fn indented(lines: Vec<String>) -> impl Iterator<Item = String> {
    lines.into_iter().map(|line| format!("  {line}"))
}

struct Group {
    heading: String,
    rows: Vec<String>,
    /// Total rows, including those not fetched.
    count: usize,
}

/// Divides `room` rows among the groups, and counts the rows that do not fit.
fn shared_out(groups: Vec<Group>, max_rows: usize) -> Vec<String> {
    let share = max_rows / groups.len().max(1);
    let mut lines = Vec::new();
    for Group {
        heading,
        rows,
        count,
    } in groups
    {
        lines.push(heading);
        let allowed = if count < share {
            count
        } else {
            share.saturating_sub(2).max(1)
        };
        let visible = allowed.min(rows.len());
        lines.extend(rows.into_iter().take(visible));
        if count > visible {
            lines.push(format!("  and {} more", count - visible));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read<T: serde::de::DeserializeOwned>(value: Value) -> T {
        serde_json::from_value(value).unwrap()
    }

    /// Five nodes in two zones, and records of three types.
    fn picture() -> Picture {
        let member = |number: u64| {
            let zone = if number < 3 { "ams" } else { "fra" };
            read::<MemberPart>(
                json!({ "node_id": format!("lb-{number}"), "status": "alive", "zone": zone }),
            )
        };
        let item = |key: &str| {
            read::<RecordRow>(
                json!({ "key": key, "source_node": "lb-2", "value": "up", "age": 1_000 }),
            )
        };
        let of = |name: &str, items: &[&str]| {
            let items: Vec<_> = items.iter().map(|key| item(key)).collect();
            TypeRecords {
                row: read(json!({ "state_type": name, "records": items.len() })),
                items,
            }
        };
        Picture {
            info: read(json!({ "node_id": "lb-1", "cluster": "edge" })),
            members: (1..=5).map(member).collect(),
            state: vec![of("notes", &["web-1"]), of("routes", &["web-1", "web-2"]), of("weights", &["pool"])],
            backends: vec![
                serde_json::from_value(
                    json!({ "name": "web-1", "state": "down", "why": "refused", "entry": { "pool": "web" } }),
                )
                .unwrap(),
            ],
            latencies: vec![read(json!({ "node_id": "lb-2", "changes": 40, "median": 0, "p99": 12 }))],
            events: (0..9).map(|number| format!("event {number}")).collect(),
            ..Picture::default()
        }
    }

    const EVENTS: &str = "Events, newest first:";
    const BACKENDS: &str = "Backends:";
    const STATE: &str = "State, by type:";
    const LATENCIES: &str = "Replication latency:";

    /// The headings of the sections that fit, in order.
    fn parts(view: &Picture, rows: Option<usize>) -> Vec<String> {
        let lines = view.lines(rows.map(|rows| (80, rows)), false);
        assert!(
            rows.is_none_or(|rows| lines.len() == rows && lines[rows - 1] == KEYS),
            "{lines:#?}"
        );
        lines
            .into_iter()
            .filter(|line| [BACKENDS, EVENTS, STATE, LATENCIES].contains(&line.as_str()))
            .collect()
    }

    #[test]
    fn a_small_terminal_shows_some_sections_and_a_large_one_all() {
        let mut view = picture();
        assert_eq!(parts(&view, Some(24)), [BACKENDS, EVENTS]);
        assert_eq!(parts(&view, Some(80)), [BACKENDS, EVENTS, STATE, LATENCIES]);
        assert_eq!(parts(&view, None), [BACKENDS, EVENTS, STATE, LATENCIES]);
        for (first, heading) in [(1, EVENTS), (2, STATE), (3, LATENCIES)] {
            view.first = first;
            assert_eq!(parts(&view, Some(24))[0], heading);
        }
        for rows in 1..60 {
            parts(&view, Some(rows)); // there is no terminal too small
        }
    }

    #[test]
    fn records_are_listed_by_type_with_writer_and_latency() {
        let output = picture().lines(None, false).join("\n");
        for expected in [
            "routes: 2 records\n  web-1  lb-2    1.0 s  up\n  web-2  lb-2    1.0 s  up\nweights: 1 record\n",
            "  WRITTEN BY  CHANGES  MEDIAN  99 %\n  lb-2        40       < 1 ms  12 ms",
        ] {
            assert!(output.contains(expected), "{output}");
        }
    }

    #[test]
    fn a_small_terminal_shows_the_whole_summary_and_the_worst_nodes_with_their_age() {
        let member = |number: usize| {
            let status = match number {
                30 => "dead",
                9..19 => "suspect",
                _ => "alive",
            };
            let id = format!("lb-{number}");
            read::<MemberPart>(
                json!({ "node_id": id, "status": status, "zone": "lon", "since_ago": 12_000 }),
            )
        };
        let text = "Zone lon does not answer (10 nodes); 1 node dead: lb-30; 2 backends down: web-1, web-2";
        let members = (1..=30).map(member).collect();
        let summary = serde_json::from_value(json!({ "level": "bad", "text": text })).unwrap();
        let lines = Picture {
            summary,
            members,
            ..picture()
        }
        .lines(Some((80, 24)), false);
        assert!(
            lines.contains(&"  web-1    down   refused".into()),
            "{lines:#?}"
        );
        assert_eq!(lines[1], "2 backends down: web-1, web-2");
        assert!(
            lines[5].starts_with("  lb-30  dead     12 s") && lines[6].contains("lb-9 "),
            "{lines:#?}"
        );
    }

    #[test]
    fn a_terminal_leads_with_the_headline_and_a_pipe_with_the_whole_summary() {
        let text = "1 node dead: lb-3; no backend takes requests";
        let summary =
            read(json!({ "level": "bad", "text": text, "headline": "No backend is ready" }));
        let view = Picture {
            summary,
            ..picture()
        };
        assert_eq!(
            view.lines(Some((80, 24)), false)[..2],
            ["No backend is ready", text]
        );
        assert_eq!(view.lines(None, false)[0], text);
    }

    #[test]
    fn an_unreadable_list_of_backends_is_not_shown_as_empty() {
        let view = Picture {
            backends: Vec::new(),
            has_unreadable_backends: true,
            ..picture()
        };
        let output = view.lines(None, false).join("\n");
        assert!(
            output.contains("upgrade this command") && !output.contains("No backends"),
            "{output}"
        );
    }

    #[test]
    fn rows_that_do_not_fit_are_counted() {
        let group = |name: &str, count: usize| Group {
            heading: name.into(),
            rows: (0..count.min(9)).map(|row| row.to_string()).collect(),
            count,
        };
        let output = shared_out(vec![group("a", 2), group("b", 100)], 8);
        assert_eq!(output, ["a", "0", "1", "b", "0", "1", "  and 98 more"]);
        assert_eq!(shared_out(vec![group("a", 0)], 0), ["a"]);
    }
}
