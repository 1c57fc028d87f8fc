//! Prints the demo's timeline, and records which of its checks have passed.

use std::{
    collections::BTreeSet,
    io::{self, IsTerminal, Write},
    path::Path,
    process::ExitCode,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use crate::messages::{format_elapsed, now};

/// The width of a line's text, which precedes a detail such as a measured time.
const TEXT_WIDTH: usize = 68;
/// The width at which quoted text is wrapped.
const QUOTE_WIDTH: usize = 96;
const MICROS_PER_CENTISECOND: u64 = 10_000;
const CENTISECONDS_PER_SECOND: u64 = 100;

// The ANSI codes of the text styles.
const BOLD: &str = "1";
const DIM: &str = "2";
const RED: &str = "31";
const GREEN: &str = "32";
const CYAN: &str = "36";
const BOLD_RED: &str = "1;31";
const BOLD_GREEN: &str = "1;32";

/// An outcome that the demo must see in order to succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Check {
    Joined,
    Health,
    CircuitBreaker,
    Drain,
    CustomType,
    HundredBroadcasts,
    Suspected,
    Dead,
    Rejoined,
    CaughtUp,
    Left,
    ForeignCertificate,
    Impostor,
    Intact,
    Enrolled,
    TokenUsed,
    DrainConfirmed,
    NoLateRequest,
    NoLostRequest,
}

impl Check {
    const ALL: [Self; 19] = [
        Self::Joined,
        Self::Health,
        Self::CircuitBreaker,
        Self::Drain,
        Self::CustomType,
        Self::HundredBroadcasts,
        Self::Suspected,
        Self::Dead,
        Self::Rejoined,
        Self::CaughtUp,
        Self::Left,
        Self::ForeignCertificate,
        Self::Impostor,
        Self::Intact,
        Self::Enrolled,
        Self::TokenUsed,
        Self::DrainConfirmed,
        Self::NoLateRequest,
        Self::NoLostRequest,
    ];

    const fn description(self) -> &'static str {
        match self {
            Self::Joined => "every node joins, and all agree on who is alive",
            Self::Health => "a health record arrives everywhere",
            Self::CircuitBreaker => "a circuit-breaker record arrives everywhere",
            Self::Drain => "a drain order arrives everywhere",
            Self::CustomType => {
                "a record of a type of the program's own arrives everywhere, at its provider too"
            }
            Self::HundredBroadcasts => "each of 100 broadcasts arrives everywhere",
            Self::Suspected => "the killed node is suspected",
            Self::Dead => "the rest see the killed node's death, and only its",
            Self::Rejoined => "the killed node comes back with the same certificate",
            Self::CaughtUp => "it catches up, with what was written while it was away",
            Self::Left => "a node that leaves is seen as left, never as dead",
            Self::ForeignCertificate => {
                "a stranger with a certificate of another authority is refused by the members"
            }
            Self::Impostor => "an impostor whose certificate names another node is refused",
            Self::Intact => "the cluster is whole afterwards, and still spreads news",
            Self::Enrolled => "a new host with nothing but a token gets a certificate, and joins",
            Self::TokenUsed => "the used token is refused",
            Self::DrainConfirmed => {
                "every node confirms a drain, and not before the open requests are answered"
            }
            Self::NoLateRequest => "no request reaches the drained backend after the confirmation",
            Self::NoLostRequest => "no request is lost, although the drained backend is shut down",
        }
    }
}

/// The printed report. Clones share the set of passed checks.
#[derive(Clone)]
pub(crate) struct Report {
    started_at: u64,
    has_colour: bool,
    passed: Arc<Mutex<BTreeSet<Check>>>,
}

impl Report {
    pub(crate) fn new(nodes: usize, dir: &Path, keeps_dir: bool) -> Self {
        let report = Self {
            started_at: now(),
            has_colour: has_colour(&io::stdout()),
            passed: Arc::default(),
        };

        let retention = if keeps_dir {
            "kept"
        } else {
            "removed at the end"
        };
        let location = format!(
            "certificates and configuration in {} ({retention})",
            dir.display()
        );

        let title = report.paint(BOLD, "A secured cluster");
        let location = report.paint(DIM, &location);
        print(&format!(
            "{title}: {nodes} processes, mutual TLS over QUIC on 127.0.0.1, default settings\n{location}\n\n"
        ));

        report
    }

    /// Prints the title of a phase.
    pub(crate) fn heading(&self, title: &str) {
        print(&format!("{}\n", self.paint(BOLD, title)));
    }

    /// Prints an event with the current time.
    pub(crate) fn event(&self, text: &str, detail: &str) {
        self.print_line(" ", text, detail);
    }

    /// Records and prints the result of a check.
    pub(crate) fn check(&self, check: Check, passed: bool, text: &str, detail: &str) {
        if passed {
            self.lock_passed().insert(check);
            self.print_line(&self.paint(GREEN, "✓"), text, detail);
        } else {
            let text = format!("not seen: {text}");
            self.print_line(&self.paint(RED, "✗"), &text, detail);
        }
    }

    /// Prints text from another source, such as a node's reason or error.
    pub(crate) fn quote(&self, source: &str, text: &str) {
        for line in wrap_lines(text, QUOTE_WIDTH) {
            let line = self.paint(DIM, &format!("{source:>8} │ {line}"));
            print(&format!("{:11}{line}\n", ""));
        }
    }

    fn print_line(&self, mark: &str, text: &str, detail: &str) {
        let centis = now().saturating_sub(self.started_at) / MICROS_PER_CENTISECOND;
        let seconds = centis / CENTISECONDS_PER_SECOND;
        let hundredths = centis % CENTISECONDS_PER_SECOND;
        let time = self.paint(DIM, &format!("{seconds:>3}.{hundredths:02} s"));

        let detail = if detail.is_empty() {
            String::new()
        } else {
            self.paint(CYAN, detail)
        };

        let line = format!("{time}  {mark} {text:<TEXT_WIDTH$}  {detail}");
        print(&format!("{}\n", line.trim_end()));
    }

    /// Prints whether all checks have passed, lists those that have not, and returns the exit code.
    pub(crate) fn print_summary(&self, error: Option<&str>) -> ExitCode {
        let missing: Vec<_> = Check::ALL
            .iter()
            .copied()
            .filter(|check| !self.has_passed(*check))
            .collect();
        let elapsed = format_elapsed(self.started_at, now());

        if let Some(error) = error {
            let label = self.paint(RED, "the story broke off:");
            print(&format!("\n{label} {error}\n"));
        }

        if missing.is_empty() && error.is_none() {
            let count = format!("all {} seen", Check::ALL.len());
            let count = self.paint(BOLD_GREEN, &count);
            print(&format!("\n{count} in {elapsed}\n"));
            return ExitCode::SUCCESS;
        }

        let count = format!("{} of {} not seen", missing.len(), Check::ALL.len());
        let count = self.paint(BOLD_RED, &count);
        print(&format!("\n{count} in {elapsed}:\n"));
        for check in missing {
            print(&format!("  ✗ {}\n", check.description()));
        }

        ExitCode::FAILURE
    }

    pub(crate) fn has_passed(&self, check: Check) -> bool {
        self.lock_passed().contains(&check)
    }

    fn lock_passed(&self) -> MutexGuard<'_, BTreeSet<Check>> {
        self.passed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Wraps a string in an ANSI style, if colours are enabled.
    fn paint(&self, code: &str, text: &str) -> String {
        if self.has_colour {
            format!("\u{1b}[{code}m{text}\u{1b}[0m")
        } else {
            text.into()
        }
    }
}

/// Whether to use colours: only on a terminal, and only if `NO_COLOR` is unset or empty.
pub(crate) fn has_colour(out: &impl IsTerminal) -> bool {
    if !out.is_terminal() {
        return false;
    }

    std::env::var_os("NO_COLOR").unwrap_or_default().is_empty()
}

/// Prints without panicking on a closed output, which must not leave processes behind.
fn print(text: &str) {
    let mut out = io::stdout().lock();
    let written = out.write_all(text.as_bytes());
    if written.is_ok() {
        let _ = out.flush();
    }
}

fn wrap_lines(text: &str, width: usize) -> Vec<String> {
    let mut lines = Vec::new();
    let mut line = String::new();

    for word in text.split_whitespace() {
        if !line.is_empty() {
            let is_full = line.chars().count() + word.chars().count() >= width;
            if is_full {
                lines.push(std::mem::take(&mut line));
            } else {
                line.push(' ');
            }
        }
        line.push_str(word);
    }

    lines.push(line);
    lines
}
