//! The agent's log: one line per event on standard error, never blocking the node.
//! Under systemd, lines carry a priority (for `journalctl -p warning`) and no timestamp.

use std::{
    fmt,
    io::{self, Write},
    os::unix::fs::MetadataExt,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::SeqCst},
        mpsc::{Receiver, SyncSender, sync_channel},
    },
    thread,
    time::Duration,
};

use tracing::{Event, Level, Subscriber};
use tracing_subscriber::{
    Registry,
    filter::Targets,
    fmt::{FmtContext, FormatEvent, FormatFields, format::Writer},
    layer::SubscriberExt,
    registry::LookupSpan,
    reload,
};

/// Lines buffered while standard error is blocked, as after Ctrl-S.
const QUEUED_LINES_MAX: usize = 4_096;
/// Time allowed for the flush at exit.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// The prefix that gives a line the syslog priority of a warning.
const JOURNAL_WARNING_PREFIX: &str = "<4>";

/// The process's log. Dropping it flushes it.
pub(super) struct Log {
    filter: reload::Handle<Targets, Registry>,
    queue: Queue,
}

impl Log {
    /// Installs the global subscriber.
    pub(super) fn install(targets: Targets) -> Result<Self, String> {
        let start_error = |error: &dyn fmt::Display| format!("cannot start the log: {error}");

        let is_journal = is_journal();
        let warning_prefix = if is_journal {
            JOURNAL_WARNING_PREFIX
        } else {
            ""
        };
        let (queue, lines) = Queue::new(QUEUED_LINES_MAX, warning_prefix);
        let writer = thread::Builder::new().name("phalanx-log".into());
        writer
            .spawn(move || write_queued_lines(&lines, io::stderr()))
            .map_err(|error| start_error(&error))?;

        let (filter, handle) = reload::Layer::new(targets);
        let flush_queue = queue.clone();
        let layer = tracing_subscriber::fmt::layer()
            .with_writer(move || queue.clone())
            .with_ansi(false);
        let registry = tracing_subscriber::registry().with(filter);

        let installed = if is_journal {
            let layer = layer.event_format(JournalFormat);
            tracing::subscriber::set_global_default(registry.with(layer))
        } else {
            tracing::subscriber::set_global_default(registry.with(layer))
        };
        installed.map_err(|error| start_error(&error))?;

        Ok(Self {
            filter: handle,
            queue: flush_queue,
        })
    }

    /// Replaces the filter, and describes the change if there is one.
    pub(super) fn set_filter(&self, targets: Targets) -> Result<Option<String>, String> {
        let Some(current) = self.filter.clone_current() else {
            return Ok(None);
        };
        if current == targets {
            return Ok(None);
        }

        let change = format!(
            "log: {:?} to {:?}",
            current.to_string(),
            targets.to_string()
        );
        self.filter
            .reload(targets)
            .map_err(|error| format!("the log cannot be changed: {error}"))?;
        tracing::info!("{change}");
        Ok(Some(change))
    }
}

impl Drop for Log {
    fn drop(&mut self) {
        let queue = self.queue.clone();
        let (done, acknowledged) = sync_channel(1);

        // A separate thread, because sending blocks while the queue is full.
        let flusher = thread::Builder::new().spawn(move || queue.send_flush(done));
        if flusher.is_ok() {
            let _ = acknowledged.recv_timeout(FLUSH_TIMEOUT);
        }
    }
}

enum QueueItem {
    Line(Vec<u8>),
    /// A flush marker, acknowledged when the writer reaches it.
    Flush(SyncSender<()>),
}

/// A bounded queue of lines that counts those it drops.
#[derive(Clone)]
struct Queue {
    sender: SyncSender<QueueItem>,
    dropped: Arc<AtomicU64>,
    /// The journal's priority prefix for the notice of dropped lines; empty outside the journal.
    warning_prefix: &'static str,
}

impl Queue {
    fn new(size: usize, warning_prefix: &'static str) -> (Self, Receiver<QueueItem>) {
        let (sender, lines) = sync_channel(size);
        let queue = Self {
            sender,
            dropped: Arc::default(),
            warning_prefix,
        };
        (queue, lines)
    }

    /// Queues the count of dropped lines and the flush marker. Blocks while the queue is full.
    fn send_flush(&self, done: SyncSender<()>) {
        let dropped = self.dropped.swap(0, SeqCst);
        // Sending fails only if the writer has ended, and then nothing is left to flush.
        if dropped > 0 {
            let _ = self.sender.send(self.gap_notice(dropped));
        }
        let _ = self.sender.send(QueueItem::Flush(done));
    }

    fn gap_notice(&self, dropped: u64) -> QueueItem {
        let text = format!(
            "{}{dropped} lines are missing here: the log was not read in time\n",
            self.warning_prefix
        );
        QueueItem::Line(text.into())
    }
}

impl Write for Queue {
    /// Queues a complete line, as `tracing_subscriber` writes it.
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        let line = escape_line(text);

        // Report dropped lines at the position of the gap.
        let dropped = self.dropped.swap(0, SeqCst);
        if dropped > 0 {
            let reported = self.sender.try_send(self.gap_notice(dropped));
            if reported.is_err() {
                // The current line is dropped too.
                self.dropped.fetch_add(dropped + 1, SeqCst);
                return Ok(text.len());
            }
        }

        let queued = self.sender.try_send(QueueItem::Line(line));
        if queued.is_err() {
            self.dropped.fetch_add(1, SeqCst);
        }

        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Escapes line breaks and control characters, which may come from a peer, a file or an error.
fn escape_line(text: &[u8]) -> Vec<u8> {
    let text = String::from_utf8_lossy(text);
    let mut line = String::with_capacity(text.len());
    for character in text.trim_end_matches('\n').chars() {
        if needs_escape(character) {
            line.extend(character.escape_default());
        } else {
            line.push(character);
        }
    }

    line.push('\n');
    line.into_bytes()
}

fn needs_escape(character: char) -> bool {
    let is_unicode_separator = matches!(character, '\u{2028}' | '\u{2029}');
    is_unicode_separator || (character.is_control() && character != '\t')
}

fn write_queued_lines(lines: &Receiver<QueueItem>, mut out: impl Write) {
    for item in lines {
        match item {
            QueueItem::Line(line) => _ = out.write_all(&line), // nowhere else to report it
            QueueItem::Flush(done) => _ = done.try_send(()),
        }
    }
}

/// Whether standard error goes to the journal, rather than being redirected by the unit.
fn is_journal() -> bool {
    let stream = std::env::var("JOURNAL_STREAM").unwrap_or_default();
    let Ok(file) = std::fs::metadata("/dev/stderr") else {
        return false;
    };
    stream == format!("{}:{}", file.dev(), file.ino())
}

struct JournalFormat;

impl<S, N> FormatEvent<S, N> for JournalFormat
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        // The priorities of syslog.
        let priority = match *event.metadata().level() {
            Level::ERROR => 3,
            Level::WARN => 4,
            Level::INFO => 6,
            _ => 7,
        };
        write!(writer, "<{priority}>")?;

        tracing_subscriber::fmt::format()
            .without_time()
            .with_level(false)
            .format_event(context, writer, event)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_breaks_in_an_event_are_escaped() {
        let (mut queue, lines) = Queue::new(3, "");
        let event = " WARN error=3 faults:\n  a\r\n\u{1b}[2Jb\u{2028}c\td\n";
        queue.write_all(event.as_bytes()).unwrap();
        drop(queue);

        let mut output = Vec::new();
        write_queued_lines(&lines, &mut output);
        let text = " WARN error=3 faults:\\n  a\\r\\n\\u{1b}[2Jb\\u{2028}c\td\n";
        assert_eq!(String::from_utf8(output).unwrap(), text);
    }

    #[test]
    fn dropped_lines_are_counted_at_the_gap() {
        let (mut queue, lines) = Queue::new(3, "<4>");
        let mut write = |number: u8| queue.write_all(format!("{number}\n").as_bytes()).unwrap();
        for number in 1..=6 {
            write(number);
        }

        let mut output = Vec::new();
        for _ in 0..2 {
            let Ok(QueueItem::Line(line)) = lines.recv() else {
                panic!("at least two lines should be queued")
            };
            output.extend(line);
        }

        write(7);
        drop(queue);
        write_queued_lines(&lines, &mut output);

        let text = "1\n2\n3\n<4>3 lines are missing here: the log was not read in time\n7\n";
        assert_eq!(String::from_utf8(output).unwrap(), text);
    }
}
