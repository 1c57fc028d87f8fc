//! Renders the frames of `phalanx top`, and handles its keys.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
    time::Duration,
};

use phalanx_proto::types::built_in::BuiltIn;

use super::{TopSnapshot, TypeRecords};
use crate::client::{
    backends, balancers,
    event_line::format_item,
    format::{
        MEMBER_HEADERS, ago, colourize, latency, member_cells, plural, sanitize, stale_view_notice,
        status_counts, table, truncated_value, worst_first, wrapped,
    },
    protocol::{
        BackendRow, BalancerRow, LatencyRow, MemberPart, NodeDescription, Summary, SummaryLevel,
        TypeRow,
    },
};

// The sections below the nodes, in the order in which Tab selects them.
const BACKENDS_SECTION: usize = 0;
const EVENTS_SECTION: usize = 1;
const STATE_SECTION: usize = 2;
/// The number of sections. The last one shows the latencies.
const SECTION_COUNT: usize = 4;

/// The rows reserved for the first section.
const SECTION_ROWS: usize = 8;
/// Rows needed to start another section.
const SECTION_ROWS_MIN: usize = 4;
/// The counts by zone get one line for this number of the terminal's rows.
const ROWS_PER_ZONE_LINE: usize = 8;
/// The rows that a group needs besides its items: its heading, and "and N more".
const GROUP_OVERHEAD_ROWS: usize = 2;
/// A group shows at least one item.
const GROUP_ROWS_MIN: usize = GROUP_OVERHEAD_ROWS + 1;

/// The age at which the view is out of date. A poll takes up to two seconds while a node is silent.
const STALE_AFTER: Duration = Duration::from_secs(4);

const ESCAPE: u8 = 0x1b;
const BACKSPACE: u8 = 0x08;
/// Most terminals send this for the backspace key.
const DELETE: u8 = 0x7f;

/// Types of records that the table of backends shows.
const BACKEND_TYPES: [BuiltIn; 4] = [
    BuiltIn::Backend,
    BuiltIn::Health,
    BuiltIn::CircuitBreaker,
    BuiltIn::Drain,
];
const KEY_HELP: &str = "Tab: next section   /: filter   q: quit";

/// The data that `top` shows, and the state of its controls.
#[derive(Default)]
pub(super) struct TopView {
    info: NodeDescription,
    summary: Summary,
    members: Vec<MemberPart>,
    backends: Vec<BackendRow>,
    /// A newer agent has sent a list of backends that this command cannot parse.
    has_unreadable_backends: bool,
    balancers: Vec<BalancerRow>,
    filter: String,
    /// Key presses edit the filter.
    is_typing: bool,
    state: Vec<TypeRecords>,
    latencies: Vec<LatencyRow>,
    events: Vec<String>,
    /// The first section below the nodes.
    first_section: usize,
    /// Time since the agent's last answer.
    since_last_answer: Duration,
}

impl TopView {
    pub(super) fn new(info: NodeDescription, filter: String) -> Self {
        Self {
            info,
            filter,
            ..Self::default()
        }
    }

    pub(super) fn update(&mut self, snapshot: TopSnapshot) {
        self.since_last_answer = Duration::ZERO;

        if !snapshot.events.is_empty() {
            self.events = snapshot.events.iter().rev().map(format_item).collect();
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

    /// Puts the backends first, or the events if there are no backends.
    pub(super) fn select_initial_section(&mut self) {
        self.first_section = if self.backends.is_empty() {
            EVENTS_SECTION
        } else {
            BACKENDS_SECTION
        };
    }

    /// Adds to the time since the agent's last answer.
    pub(super) fn advance_time(&mut self, elapsed: Duration) {
        self.since_last_answer += elapsed;
    }

    /// Handles a key press. Returns `Break` if the user quits.
    pub(super) fn on_key(&mut self, key: u8) -> ControlFlow<()> {
        if self.is_typing {
            self.edit_filter(key);
            return ControlFlow::Continue(());
        }

        match key {
            b'q' | b'Q' => return ControlFlow::Break(()),
            b'/' => {
                self.is_typing = true;
                self.first_section = BACKENDS_SECTION;
            }
            b'\t' => self.first_section = (self.first_section + 1) % SECTION_COUNT,
            _ => {}
        }
        ControlFlow::Continue(())
    }

    /// Edits the filter. Enter keeps the filter, and Escape clears it.
    fn edit_filter(&mut self, key: u8) {
        match key {
            b'\n' | b'\r' => self.is_typing = false,
            ESCAPE => {
                self.is_typing = false;
                self.filter.clear();
            }
            BACKSPACE | DELETE => {
                self.filter.pop();
            }
            b' '..=b'~' => self.filter.push(key.into()),
            _ => {}
        }
    }

    /// Renders a frame of `size` columns and rows, or everything if there is no terminal.
    pub(super) fn lines(&self, size: Option<(usize, usize)>, use_colours: bool) -> Vec<String> {
        let (columns, rows) = size.unwrap_or((usize::MAX, usize::MAX));
        let body_rows = rows.saturating_sub(1); // the last row lists the keys

        let mut lines = self.summary_lines(columns, size.is_some(), use_colours);
        let zone_lines = wrapped(&zones(&self.members), columns);
        let zone_rows = rows / ROWS_PER_ZONE_LINE;
        lines.extend(zone_lines.into_iter().take(zone_rows));

        let quarter_of_free_rows = body_rows.saturating_sub(lines.len()) / 4;
        lines.extend(self.balancers(quarter_of_free_rows, use_colours));

        // Backends have priority over healthy nodes for the available rows.
        let mut node_rows = body_rows.saturating_sub(lines.len() + SECTION_ROWS);
        if self.backends.len() > SECTION_ROWS {
            let quarter_of_body = body_rows / 4;
            node_rows = node_rows.min(quarter_of_body);
        }
        lines.extend(nodes(&self.members, node_rows, use_colours));

        self.push_sections(&mut lines, columns, body_rows, use_colours);

        if size.is_some() {
            lines.resize(body_rows, String::new());
            lines.push(self.footer());
        }
        lines
    }

    /// The cluster's summary and this node's name, or only a notice if the view is out of date.
    fn summary_lines(&self, columns: usize, is_terminal: bool, use_colours: bool) -> Vec<String> {
        if self.since_last_answer >= STALE_AFTER {
            let notice = stale_view_notice(self.since_last_answer);
            return vec![colourize(SummaryLevel::Bad.as_str(), &notice, use_colours)];
        }

        let summary = sanitize(&self.summary.text);
        let headline = sanitize(&self.summary.headline);
        let mut lines = wrapped(&summary, columns);
        // A terminal leads with the headline. Without one the full summary stays the first line,
        // which scripts read.
        if is_terminal && !summary.starts_with(&headline) {
            lines.insert(0, headline);
        }

        let level = self.summary.level.as_str();
        let mut lines: Vec<_> = lines
            .iter()
            .map(|line| colourize(level, line, use_colours))
            .collect();

        let node = sanitize(&self.info.node_id);
        let cluster = sanitize(self.info.cluster.as_deref().unwrap_or("?"));
        let counts = status_counts(&self.members.iter());
        lines.push(format!("{node} of cluster {cluster}: {counts}"));
        lines
    }

    /// Appends as many sections as fit, beginning with the selected one.
    fn push_sections(
        &self,
        lines: &mut Vec<String>,
        columns: usize,
        body_rows: usize,
        use_colours: bool,
    ) {
        for position in 0..SECTION_COUNT {
            let free_rows = body_rows.saturating_sub(lines.len());
            if free_rows < SECTION_ROWS_MIN {
                break;
            }

            // Leave half of the rows to later sections, if that fits one.
            let half = (free_rows / 2).max(SECTION_ROWS);
            let has_space_for_next = free_rows.saturating_sub(half) >= SECTION_ROWS;
            let is_last = position + 1 == SECTION_COUNT || !has_space_for_next;
            let share = if is_last { free_rows } else { half };

            // An empty line precedes each section.
            lines.push(String::new());
            let max_rows = share - 1;

            let section = match (self.first_section + position) % SECTION_COUNT {
                BACKENDS_SECTION => self.backends(columns, max_rows, use_colours),
                EVENTS_SECTION => self.events(),
                STATE_SECTION => self.state(max_rows),
                _ => self.latencies(),
            };
            lines.extend(section.into_iter().take(max_rows));
        }
    }

    fn footer(&self) -> String {
        let filter = sanitize(&self.filter);
        if self.is_typing {
            format!("Filter: {filter}_   Enter: keep   Esc: clear")
        } else if filter.is_empty() {
            KEY_HELP.into()
        } else {
            format!("{KEY_HELP}   showing: {filter}")
        }
    }

    fn events(&self) -> Vec<String> {
        let heading = if self.events.is_empty() {
            "No events yet."
        } else {
            "Events, newest first:"
        };

        let mut lines = vec![heading.to_owned()];
        lines.extend_from_slice(&self.events);
        lines
    }

    fn backends(&self, columns: usize, max_rows: usize, use_colours: bool) -> Vec<String> {
        if self.has_unreadable_backends {
            let notice = "The agent's list of backends cannot be read; upgrade this command.";
            return vec![notice.into()];
        }
        if self.backends.is_empty() {
            let is_every_balancer_ok = self
                .balancers
                .iter()
                .all(|row| row.level == SummaryLevel::Ok);
            let notice = if is_every_balancer_ok {
                "No backends yet."
            } else {
                "No backend is known: a balancer lists its own only while it runs and answers."
            };
            return vec![notice.into()];
        }

        let mut pools = self.matching_pools();
        let backends: Vec<_> = pools
            .iter()
            .flat_map(|pool| pool.backends.iter().copied())
            .collect();
        let table = backends::rows(&backends, BackendRow::condition, columns, use_colours);
        let mut rows = indented(table);

        let heading = if backends.is_empty() {
            "No backend matches the filter."
        } else {
            "Backends:"
        };
        let mut lines = vec![heading.to_owned()];
        let column_headers = rows.next();
        lines.extend(column_headers);

        // Each pool that is shown gets its heading, a row and the count of the rest.
        let free_rows = max_rows.saturating_sub(lines.len());
        let pool_count = pools.len();
        let max_pools = (free_rows / GROUP_ROWS_MIN).max(1);
        pools.truncate(max_pools);
        let omitted_pools = pool_count - pools.len();

        let mut groups = Vec::new();
        for pool in pools {
            let count = pool.backends.len();
            groups.push(Group {
                heading: pool.heading,
                rows: rows.by_ref().take(count).collect(),
                count,
            });
        }

        if omitted_pools == 0 {
            lines.extend(fit_groups(groups, free_rows));
        } else {
            lines.extend(fit_groups(groups, free_rows.saturating_sub(1)));
            lines.push(format!("and {}", plural(omitted_pools, "more pool")));
        }
        lines
    }

    /// The pools with a backend that matches the filter, in the order in which they are shown.
    fn matching_pools(&self) -> Vec<PoolRows<'_>> {
        let mut by_name = BTreeMap::<&str, Vec<&BackendRow>>::new();
        for backend in &self.backends {
            for name in pools_of(backend) {
                by_name.entry(name).or_default().push(backend);
            }
        }

        let mut pools = Vec::new();
        for (name, mut backends) in by_name {
            let ready = backends.iter().filter(|backend| backend.is_ready()).count();
            let size = backends.len();

            backends.retain(|backend| backends::matches(backend, &self.filter));
            if backends.is_empty() {
                continue;
            }

            // Backends that are not ready come first. The second sort is stable, so it keeps the
            // usual order otherwise.
            backends::sort(&mut backends);
            backends.sort_by_key(|backend| backend.is_ready());

            let label = if name.is_empty() {
                "without a pool".into()
            } else {
                format!("pool {}", sanitize(name))
            };
            pools.push(PoolRows {
                heading: format!("{label}: {ready} of {size} ready"),
                is_fully_ready: ready == size,
                is_unnamed: name.is_empty(),
                backends,
            });
        }

        // Pools with a backend that is not ready come first, and named pools before the rest.
        pools.sort_by_key(|pool| (pool.is_fully_ready, pool.is_unnamed));
        pools
    }

    fn balancers(&self, max_rows: usize, use_colours: bool) -> Vec<String> {
        let matching: Vec<_> = self
            .balancers
            .iter()
            .filter(|row| balancers::matches(row, &self.filter))
            .collect();
        let table = balancers::rows(&matching, BalancerRow::shown_condition, use_colours);
        let mut rows = indented(table);
        let Some(heading) = rows.next() else {
            return Vec::new();
        };

        let group = Group {
            heading,
            rows: rows.collect(),
            count: matching.len(),
        };
        fit_groups(vec![group], max_rows)
    }

    fn state(&self, max_rows: usize) -> Vec<String> {
        let visible: Vec<_> = self
            .state
            .iter()
            .filter(|records| self.shows_type(&records.row))
            .collect();
        if visible.is_empty() {
            return vec!["No other state is shared yet.".into()];
        }

        let records = visible.iter().flat_map(|records| &records.items);
        let cells = records.map(|record| {
            [
                record.key.clone(),
                record.source_node.clone(),
                ago(record.age.as_ref()),
                truncated_value(&record.value),
            ]
        });
        let mut rows = indented(table(&["KEY", "WRITER", "AGE", "VALUE"], cells));
        let mut lines = vec!["State, by type:".into()];
        let column_headers = rows.next();
        lines.extend(column_headers);

        let mut groups = Vec::new();
        for TypeRecords { row, items } in visible {
            let count = row.records.max(items.len());
            let heading = format!("{}: {}", sanitize(&row.state_type), plural(count, "record"));
            groups.push(Group {
                heading,
                rows: rows.by_ref().take(items.len()).collect(),
                count,
            });
        }

        lines.extend(fit_groups(groups, max_rows.saturating_sub(lines.len())));
        lines
    }

    /// Whether the section of the state lists a type. It skips internal types and those that the
    /// backend table covers, unless that table is empty.
    fn shows_type(&self, row: &TypeRow) -> bool {
        if self.backends.is_empty() {
            return true;
        }

        let Some(built_in) = BuiltIn::from_name(row.state_type.as_str()) else {
            return true;
        };
        !built_in.is_internal() && !BACKEND_TYPES.contains(&built_in)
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
        let mut lines = vec!["Replication latency:".to_owned()];
        lines.extend(rows);
        lines
    }
}

/// The pools under which a backend is shown. The empty name represents no pool.
fn pools_of(backend: &BackendRow) -> BTreeSet<&str> {
    let mut pools: BTreeSet<_> = backend.pools.iter().map(String::as_str).collect();

    if pools.is_empty() {
        pools.insert("");
    }
    pools
}

/// Each zone's members by status: `zone ams: 9 alive, 1 dead; zone fra: 10 alive`.
fn zones(members: &[MemberPart]) -> String {
    let mut zones: BTreeMap<String, Vec<&MemberPart>> = BTreeMap::new();
    for member in members {
        let zone = match &member.zone {
            Some(zone) => format!("zone {}", sanitize(zone)),
            None => "no zone".into(),
        };
        zones.entry(zone).or_default().push(member);
    }

    let descriptions: Vec<_> = zones
        .iter()
        .map(|(zone, members)| format!("{zone}: {}", status_counts(&members.iter().copied())))
        .collect();
    descriptions.join("; ")
}

/// The member table, worst status first, so that healthy nodes are the first to be cut.
fn nodes(members: &[MemberPart], max_rows: usize, use_colours: bool) -> Vec<String> {
    let mut members: Vec<_> = members.iter().collect();
    members.sort_by_cached_key(|node| worst_first(&node.status, &node.node_id));

    // The usual member table, with one more column: how long the member has had its status.
    let [node_header, status_header, other_headers @ ..] = MEMBER_HEADERS;
    let headers = [&[node_header, status_header, "FOR"][..], &other_headers].concat();
    let cells = members.iter().map(|node| {
        let [node_id, status, rest @ ..] = member_cells(node);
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
        .map(|(node, row)| colourize(&node.status, &row, use_colours));

    let group = Group {
        heading,
        rows: rows.collect(),
        count: members.len(),
    };
    fit_groups(vec![group], max_rows)
}

fn indented(lines: Vec<String>) -> impl Iterator<Item = String> {
    lines.into_iter().map(|line| format!("  {line}"))
}

/// The backends of a pool that match the filter.
struct PoolRows<'a> {
    heading: String,
    is_fully_ready: bool,
    is_unnamed: bool,
    backends: Vec<&'a BackendRow>,
}

/// A heading and the rows below it.
struct Group {
    heading: String,
    rows: Vec<String>,
    /// Total rows, including those not fetched.
    count: usize,
}

/// Divides `max_rows` rows among the groups, and counts the rows that do not fit.
fn fit_groups(groups: Vec<Group>, max_rows: usize) -> Vec<String> {
    let rows_per_group = max_rows / groups.len().max(1);
    let mut lines = Vec::new();
    for group in groups {
        let Group {
            heading,
            rows,
            count,
        } = group;
        lines.push(heading);

        let fits_below_heading = count < rows_per_group;
        let max_items = if fits_below_heading {
            count
        } else {
            // One item is shown even if that exceeds the group's rows.
            rows_per_group.max(GROUP_ROWS_MIN) - GROUP_OVERHEAD_ROWS
        };

        let visible = max_items.min(rows.len());
        lines.extend(rows.into_iter().take(visible));
        if count > visible {
            lines.push(format!("  and {} more", count - visible));
        }
    }

    lines
}

#[cfg(test)]
mod tests {
    use serde_json::Value;
    use serde_json::json;

    use super::*;

    fn from_json<T: serde::de::DeserializeOwned>(value: Value) -> T {
        serde_json::from_value(value).unwrap()
    }

    /// Five nodes in two zones, and records of three types.
    fn sample_view() -> TopView {
        let backend = json!({
            "name": "web-1", "state": "down", "why": "refused", "entry": { "pool": "web" },
        });
        let latency = json!({ "node_id": "lb-2", "changes": 40, "median": 0, "p99": 12 });

        TopView {
            info: from_json(json!({ "node_id": "lb-1", "cluster": "edge" })),
            members: (1..=5).map(alive_member).collect(),
            state: vec![
                type_records("notes", &["web-1"]),
                type_records("routes", &["web-1", "web-2"]),
                type_records("weights", &["pool"]),
            ],
            backends: vec![from_json(backend)],
            latencies: vec![from_json(latency)],
            events: (0..9).map(|number| format!("event {number}")).collect(),
            ..TopView::default()
        }
    }

    fn alive_member(number: u64) -> MemberPart {
        let zone = if number < 3 { "ams" } else { "fra" };
        from_json(json!({ "node_id": format!("lb-{number}"), "status": "alive", "zone": zone }))
    }

    fn type_records(name: &str, keys: &[&str]) -> TypeRecords {
        let record =
            |key| json!({ "key": key, "source_node": "lb-2", "value": "up", "age": 1_000 });
        TypeRecords {
            row: from_json(json!({ "state_type": name, "records": keys.len() })),
            items: keys.iter().map(record).map(from_json).collect(),
        }
    }

    /// A member of a cluster in which lb-30 is dead, and lb-9 to lb-18 are suspect.
    fn member_during_outage(number: usize) -> MemberPart {
        let status = match number {
            30 => "dead",
            9..19 => "suspect",
            _ => "alive",
        };
        let id = format!("lb-{number}");
        from_json(json!({ "node_id": id, "status": status, "zone": "lon", "since_ago": 12_000 }))
    }

    fn group(name: &str, count: usize) -> Group {
        Group {
            heading: name.into(),
            rows: (0..count.min(9)).map(|row| row.to_string()).collect(),
            count,
        }
    }

    const EVENTS: &str = "Events, newest first:";
    const BACKENDS: &str = "Backends:";
    const STATE: &str = "State, by type:";
    const LATENCIES: &str = "Replication latency:";

    /// The headings of the sections that fit, in order.
    fn section_headings(view: &TopView, rows: Option<usize>) -> Vec<String> {
        let lines = view.lines(rows.map(|rows| (80, rows)), false);
        if let Some(rows) = rows {
            assert_eq!(lines.len(), rows, "{lines:#?}");
            assert_eq!(lines[rows - 1], KEY_HELP, "{lines:#?}");
        }

        lines
            .into_iter()
            .filter(|line| [BACKENDS, EVENTS, STATE, LATENCIES].contains(&line.as_str()))
            .collect()
    }

    #[test]
    fn a_small_terminal_shows_some_sections_and_a_large_one_all() {
        let mut view = sample_view();
        assert_eq!(section_headings(&view, Some(24)), [BACKENDS, EVENTS]);

        let all_sections = [BACKENDS, EVENTS, STATE, LATENCIES];
        assert_eq!(section_headings(&view, Some(80)), all_sections);
        assert_eq!(section_headings(&view, None), all_sections);

        for (first, heading) in [(1, EVENTS), (2, STATE), (3, LATENCIES)] {
            view.first_section = first;
            assert_eq!(section_headings(&view, Some(24))[0], heading);
        }

        for rows in 1..60 {
            section_headings(&view, Some(rows)); // no size may cause a panic
        }
    }

    #[test]
    fn records_are_listed_by_type_with_writer_and_latency() {
        let output = sample_view().lines(None, false).join("\n");
        for expected in [
            "routes: 2 records\n  web-1  lb-2    1.0 s  up\n  web-2  lb-2    1.0 s  up\nweights: 1 record\n",
            "  WRITTEN BY  CHANGES  MEDIAN  99 %\n  lb-2        40       < 1 ms  12 ms",
        ] {
            assert!(output.contains(expected), "{output}");
        }
    }

    #[test]
    fn a_small_terminal_shows_the_full_summary_and_the_worst_nodes_with_their_age() {
        let text = "Zone lon does not answer (10 nodes); 1 node dead: lb-30; 2 backends down: web-1, web-2";
        let view = TopView {
            summary: from_json(json!({ "level": "bad", "text": text })),
            members: (1..=30).map(member_during_outage).collect(),
            ..sample_view()
        };

        let lines = view.lines(Some((80, 24)), false);

        assert!(
            lines.contains(&"  web-1    down   refused".into()),
            "{lines:#?}"
        );
        assert_eq!(lines[1], "2 backends down: web-1, web-2");
        assert!(lines[5].starts_with("  lb-30  dead     12 s"), "{lines:#?}");
        assert!(lines[6].contains("lb-9 "), "{lines:#?}");
    }

    #[test]
    fn a_terminal_leads_with_the_headline_and_a_pipe_with_the_full_summary() {
        let text = "1 node dead: lb-3; no backend takes requests";
        let summary =
            from_json(json!({ "level": "bad", "text": text, "headline": "No backend is ready" }));
        let view = TopView {
            summary,
            ..sample_view()
        };

        assert_eq!(
            view.lines(Some((80, 24)), false)[..2],
            ["No backend is ready", text]
        );
        assert_eq!(view.lines(None, false)[0], text);
    }

    #[test]
    fn an_unreadable_list_of_backends_is_not_shown_as_empty() {
        let view = TopView {
            backends: Vec::new(),
            has_unreadable_backends: true,
            ..sample_view()
        };

        let output = view.lines(None, false).join("\n");
        assert!(output.contains("upgrade this command"), "{output}");
        assert!(!output.contains("No backends"), "{output}");
    }

    #[test]
    fn rows_that_do_not_fit_are_counted() {
        let output = fit_groups(vec![group("a", 2), group("b", 100)], 8);
        assert_eq!(output, ["a", "0", "1", "b", "0", "1", "  and 98 more"]);
        assert_eq!(fit_groups(vec![group("a", 0)], 0), ["a"]);
    }
}
