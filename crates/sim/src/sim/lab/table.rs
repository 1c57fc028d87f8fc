//! Formats tables of results as Markdown.

use std::{fmt::Write as _, time::Duration};

/// The number of full hours in a virtual time in microseconds.
pub(super) const fn full_hours(micros: u64) -> u64 {
    const MICROS_PER_HOUR: u64 = 3_600_000_000;
    micros / MICROS_PER_HOUR
}

pub(super) struct Table {
    header: Vec<String>,
    rows: Vec<Vec<String>>,
}

impl Table {
    pub(super) fn new(header: &[&str]) -> Self {
        Self {
            header: header.iter().map(|&cell| cell.to_owned()).collect(),
            rows: Vec::new(),
        }
    }

    pub(super) fn add_row(&mut self, cells: Vec<String>) {
        assert_eq!(
            cells.len(),
            self.header.len(),
            "a row has as many cells as the header"
        );
        self.rows.push(cells);
    }

    /// Formats the table with aligned columns, so that it is both valid Markdown and readable on a
    /// terminal.
    pub(super) fn to_markdown(&self) -> String {
        let widths: Vec<_> = (0..self.header.len())
            .map(|column| self.column_width(column))
            .collect();
        let separator: Vec<_> = widths.iter().map(|width| "-".repeat(*width)).collect();

        let mut text = String::new();
        write_line(&mut text, &self.header, &widths);
        write_line(&mut text, &separator, &widths);
        for row in &self.rows {
            write_line(&mut text, row, &widths);
        }

        text
    }

    fn column_width(&self, column: usize) -> usize {
        let rows = self.rows.iter().chain([&self.header]);
        let widths = rows.map(|row| row[column].chars().count());
        widths.max().unwrap_or(0)
    }
}

fn write_line(text: &mut String, cells: &[String], widths: &[usize]) {
    for (cell, width) in cells.iter().zip(widths) {
        let _ = write!(text, "| {cell:<width$} ");
    }
    text.push_str("|\n");
}

/// Formats the median, the 99th percentile and the maximum of sorted durations in seconds.
pub(super) fn describe_seconds(seconds: &[f64]) -> String {
    let median = percentile(seconds, 50.0);
    let p99 = percentile(seconds, 99.0);
    let worst = percentile(seconds, 100.0);
    format!("median {median:.2} s, p99 {p99:.2} s, worst {worst:.2} s")
}

/// The given percentile of sorted values, or NaN if there are none.
pub(super) fn percentile(sorted: &[f64], percent: f64) -> f64 {
    let Some(last) = sorted.len().checked_sub(1) else {
        return f64::NAN;
    };

    #[expect(
        clippy::cast_precision_loss,
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss
    )]
    let index = (last as f64 * percent / 100.0).ceil() as usize;
    sorted[index.min(last)]
}

/// Converts durations to seconds, in ascending order.
pub(super) fn sorted_seconds(durations: impl Iterator<Item = Duration>) -> Vec<f64> {
    let mut seconds: Vec<_> = durations.map(|duration| duration.as_secs_f64()).collect();
    seconds.sort_unstable_by(f64::total_cmp);
    seconds
}
