//! Parses a reply of HAProxy's runtime socket while it arrives, since the reply for ten thousand
//! servers has 3 MB. Does no I/O.
//!
//! The reply has information on the process, a *row* of `show servers state` for each server, and
//! the servers' statistics as CSV.

use std::{sync::Arc, time::Duration};

use super::runtime_state::{Row, RuntimeState, ServerId, Traffic};

/// The query for a [`RuntimeState`]. Server statistics come last because they quote text from
/// backends.
pub(super) const QUERY: &str = "show cli level;show info;show servers state;show stat -1 4 -1";

const ROWS_HEADER: &str = "# be_id ";
const STATISTICS_HEADER: &str = "# pxname";
/// The columns of `show stat` that a [`Traffic`] is made of.
const TEXT_COLUMNS: [&str; 7] = [
    "svname",
    "status",
    "check_status",
    "last_chk",
    "addr",
    "cookie",
    "tracked",
];
const NUMBER_COLUMNS: [&str; 4] = ["scur", "qcur", "stot", "bck"];

/// The positions of [`TEXT_COLUMNS`] and of [`NUMBER_COLUMNS`].
struct Columns {
    texts: [Option<usize>; 7],
    numbers: [Option<usize>; 4],
}

impl RuntimeState {
    /// Parses the complete reply to a query.
    pub(super) fn parse(reply: &str) -> Self {
        let mut reader = ReplyReader::default();
        reader.read(reply);
        reader.finish()
    }
}

#[derive(Default)]
pub(super) struct ReplyReader<'a> {
    state: RuntimeState,
    /// The rows of the previous reply. New rows share their names, so that all maps of servers have
    /// one copy.
    previous_rows: &'a [Row],
    have_rows_started: bool,
    /// `None` until the statistics begin.
    columns: Option<Columns>,
}

impl<'a> ReplyReader<'a> {
    pub(super) fn with_previous_rows(previous_rows: &'a [Row]) -> Self {
        let mut reader = Self {
            previous_rows,
            ..Self::default()
        };
        reader.state.rows.reserve_exact(previous_rows.len());
        reader
    }

    /// Reads the complete lines of `text`, and returns the rest.
    pub(super) fn read<'t>(&mut self, mut text: &'t str) -> &'t str {
        while self.columns.is_none()
            && let Some((line, rest)) = text.split_once('\n')
        {
            self.read_preamble_line(line);
            text = rest;
        }

        let Some(columns) = &self.columns else {
            return text;
        };

        let mut line = Vec::new();
        while let Some(rest) = read_csv_line(text, &mut line) {
            text = rest;

            let (name, traffic) = parse_traffic(&line, columns);
            // The statistics usually list the servers in the order of the rows.
            let similar_row = self.state.rows.get(self.state.traffic.len());
            let pool = line[0];
            let server_id = shared_id(similar_row, pool, name);
            self.state.traffic.insert(server_id, traffic);
        }

        text
    }

    /// Returns the state, after marking the servers that a busy one tracks, directly or through
    /// others.
    pub(super) fn finish(mut self) -> RuntimeState {
        let servers = &mut self.state.traffic;
        let mut tracked: Vec<_> = servers
            .values()
            .filter(|traffic| traffic.open > 0)
            .filter_map(|traffic| traffic.tracks.clone())
            .collect();

        while let Some(server_id) = tracked.pop() {
            if let Some(traffic) = servers.get_mut(&server_id)
                && !traffic.has_busy_tracker
            {
                traffic.has_busy_tracker = true;
                tracked.extend(traffic.tracks.clone());
            }
        }

        self.state
    }

    /// Reads one of the lines up to the header of the statistics.
    fn read_preamble_line(&mut self, line: &str) {
        let state = &mut self.state;

        if line.starts_with(STATISTICS_HEADER) {
            let position = |name| line.split(',').position(|column| column == name);
            self.columns = Some(Columns {
                texts: TEXT_COLUMNS.map(position),
                numbers: NUMBER_COLUMNS.map(position),
            });
            state.traffic.reserve(state.rows.len());
        } else if !self.have_rows_started {
            self.have_rows_started = line.starts_with(ROWS_HEADER);
            read_info_line(state, line);
        } else if let Some(mut row) = Row::parse(line) {
            // The same position in the previous reply usually has this server, and the last row its
            // section.
            let similar_row = self
                .previous_rows
                .get(state.rows.len())
                .or(state.rows.last());
            row.id = shared_id(similar_row, row.pool(), row.name());
            state.rows.push(row);
        }
    }
}

/// Reads a line of `show cli level` or `show info` into `state`.
fn read_info_line(state: &mut RuntimeState, line: &str) {
    let number_after = |label| line.strip_prefix(label)?.trim().parse::<u32>().ok();

    if state.process.is_none() {
        state.process = number_after("Pid: ");
    }
    if let Some(seconds) = number_after("Uptime_sec: ") {
        state.uptime = Duration::from_secs(seconds.into());
    }
    if line.starts_with("Version: 2.") || line.starts_with("Version: 3.0") {
        state.parses_in_master = true;
    }
    if state.insufficient_level.is_none() {
        let mut low_levels = ["operator", "user"].into_iter();
        state.insufficient_level = low_levels.find(|level| *level == line);
    }
}

/// Builds a server's id, and reuses the strings of the `similar_row` where they are equal.
fn shared_id(similar_row: Option<&Row>, pool: &str, name: &str) -> ServerId {
    let Some(similar_row) = similar_row else {
        return (pool.into(), name.into());
    };

    let (similar_pool, similar_name) = &similar_row.id;
    (
        shared_str(similar_pool, pool),
        shared_str(similar_name, name),
    )
}

fn shared_str(existing: &Arc<str>, text: &str) -> Arc<str> {
    if **existing == *text {
        Arc::clone(existing)
    } else {
        text.into()
    }
}

/// Parses a line of `show stat` into the server's name and its statistics.
fn parse_traffic<'t>(line: &[&'t str], columns: &Columns) -> (&'t str, Traffic) {
    let text = |column| value_in(line, column);
    let number = |column| text(column).parse::<u64>().unwrap_or_default();
    let [
        name,
        status,
        check_status,
        check_detail,
        address,
        cookie,
        tracked,
    ] = columns.texts.map(text);
    let [active, queued, total, backup] = columns.numbers.map(number);

    // Only the status is reliable: after a start, HAProxy 3.4 counts `check_health` up from 0 while
    // the server is up.
    let is_down = status.starts_with("DOWN");
    let accepts_requests = status.starts_with("UP") || status == "no check";

    let traffic = Traffic {
        open: active + queued,
        total,
        address: address.parse().ok(),
        has_cookie: !cookie.is_empty(),
        is_backup: backup > 0,
        accepts_requests,
        is_down,
        tracks: tracked
            .split_once('/')
            .map(|(pool, name)| (pool.into(), name.into())),
        has_busy_tracker: false,
        last_check: describe_last_check(status, check_status, check_detail),
    };
    (name, traffic)
}

/// Describes the last check of a server that has this `status`; `None` without a current result.
fn describe_last_check(status: &str, check_status: &str, detail: &str) -> Option<String> {
    // The prefix marks a check that is in progress.
    let check_status = check_status.trim_start_matches("* ");

    // A server that has left maintenance has the status `NOLB` until its next check, and shows its
    // previous result meanwhile.
    let has_result = !matches!(check_status, "" | "INI");
    let is_result_outdated = status.starts_with("MAINT") || status.starts_with("NOLB");
    if !has_result || is_result_outdated {
        None
    } else if detail.is_empty() {
        Some(check_status.into())
    } else {
        // CSV doubles the quotes inside a value.
        let detail = detail.replace("\"\"", "\"");
        Some(format!("{check_status}: {detail}"))
    }
}

/// The value in a `column` of a line; empty if there is no such column.
fn value_in<'t>(line: &[&'t str], column: Option<usize>) -> &'t str {
    column
        .and_then(|column| line.get(column).copied())
        .unwrap_or_default()
}

/// Reads the next line of several comma-separated values into `line`, and returns the rest of the
/// text; `None` if the line is incomplete. Quotes inside a value stay doubled.
fn read_csv_line<'a>(text: &'a str, line: &mut Vec<&'a str>) -> Option<&'a str> {
    let mut start = 0;
    let mut is_quoted = false;
    line.clear();

    for (offset, byte) in text.bytes().enumerate() {
        if byte == b'"' {
            is_quoted = !is_quoted;
        }

        let ends_line = byte == b'\n';
        let is_separator = !is_quoted && (ends_line || byte == b',');
        if !is_separator {
            continue;
        }

        // A line without a comma, such as a blank one, is skipped.
        if ends_line && line.is_empty() {
            start = offset + 1;
            continue;
        }

        line.push(unquote(&text[start..offset]));
        start = offset + 1;
        if ends_line {
            return Some(&text[start..]);
        }
    }

    None
}

fn unquote(value: &str) -> &str {
    value
        .strip_prefix('"')
        .and_then(|value| value.strip_suffix('"'))
        .unwrap_or(value)
}

#[cfg(test)]
mod tests {
    use super::{super::runtime_state::tests::REPLY_2_6, *};

    #[test]
    fn a_reply_reads_the_same_wherever_it_is_split() {
        let expected = RuntimeState::parse(REPLY_2_6);

        for offset in 0..REPLY_2_6.len() {
            let (first, second) = REPLY_2_6.split_at(offset);
            // The previous rows are shifted by one, so that none matches its position.
            let mut reader = ReplyReader::with_previous_rows(&expected.rows[1..]);
            let rest = reader.read(first).to_owned() + second;
            reader.read(&rest);

            assert_eq!(reader.finish(), expected, "{first}");
        }
    }
}
