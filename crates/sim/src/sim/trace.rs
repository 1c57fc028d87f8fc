//! The trace of a run. It keeps the last lines, to report a failure, and a hash of all lines, to
//! compare runs. Formatting is lazy.

use std::{collections::VecDeque, fmt, hash::Hasher as _};

use bytes::Bytes;
use phalanx_proto::{NodeId, wire::StreamEvent};
use siphasher::sip::SipHasher13;

/// The number of lines in a failure's report.
const TAIL_LINES: usize = 60;
const MICROS_PER_SECOND: u64 = 1_000_000;

#[derive(Debug)]
pub(crate) enum TraceLine {
    Text(String),
    Message {
        to: NodeId,
        from: NodeId,
        bytes: Bytes,
    },
    Stream {
        node: NodeId,
        peer: NodeId,
        stream: u64,
        input: StreamEvent,
    },
}

#[derive(Debug)]
pub(crate) struct Trace {
    lines: VecDeque<(u64, TraceLine)>,
    hasher: SipHasher13,
    /// Whether every line is printed: `PHALANX_SIM_TRACE=1`, with `-- --nocapture`.
    is_printed: bool,
    /// Whether lines are stored and hashed at all.
    is_enabled: bool,
}

impl Trace {
    pub(crate) fn new() -> Self {
        let is_printed = std::env::var_os("PHALANX_SIM_TRACE").is_some();
        Self {
            lines: VecDeque::new(),
            hasher: SipHasher13::new(),
            is_printed,
            is_enabled: true,
        }
    }

    /// Stops tracing, unless the trace is printed.
    pub(crate) fn turn_off(&mut self) {
        self.is_enabled = self.is_printed;
    }

    pub(crate) fn print_all(&mut self) {
        self.is_printed = true;
        self.is_enabled = true;
    }

    pub(crate) fn is_printed(&self) -> bool {
        self.is_printed
    }

    pub(crate) fn add(&mut self, micros: u64, line: TraceLine) {
        if !self.is_enabled {
            return;
        }

        self.hash_line(micros, &line);
        if self.is_printed {
            println!("{}", TimedLine(micros, &line));
        }

        if self.lines.len() == TAIL_LINES {
            self.lines.pop_front();
        }
        self.lines.push_back((micros, line));
    }

    fn hash_line(&mut self, micros: u64, line: &TraceLine) {
        self.hasher.write_u64(micros);

        match line {
            TraceLine::Text(text) => self.hasher.write(text.as_bytes()),
            TraceLine::Message { to, bytes, .. } => {
                self.hasher.write(to.as_str().as_bytes());
                self.hasher.write(bytes);
            }
            TraceLine::Stream {
                node,
                stream,
                input,
                ..
            } => {
                self.hasher.write(node.as_str().as_bytes());
                self.hasher.write_u64(*stream);
                if let StreamEvent::Frame(bytes) = input {
                    self.hasher.write(bytes);
                }
            }
        }
    }

    pub(crate) fn hash(&self) -> u64 {
        self.hasher.finish()
    }

    /// The last lines, oldest first.
    pub(crate) fn tail(&self) -> String {
        let mut lines = Vec::new();
        for (micros, line) in &self.lines {
            lines.push(TimedLine(*micros, line).to_string());
        }

        lines.join("\n")
    }
}

/// Formats a line with its time in microseconds.
struct TimedLine<'a>(u64, &'a TraceLine);

impl fmt::Display for TimedLine<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(micros, line) = *self;
        let seconds = micros / MICROS_PER_SECOND;
        let fraction = micros % MICROS_PER_SECOND;
        write!(f, "{seconds:>5}.{fraction:06} ")?;

        match line {
            TraceLine::Text(text) => f.write_str(text),
            TraceLine::Message { to, from, bytes } => {
                let len = bytes.len();
                let digest = digest(bytes);
                write!(f, "{to}: {len} bytes {digest:04x} from {from}")
            }
            TraceLine::Stream {
                node,
                peer,
                stream,
                input: StreamEvent::Frame(bytes),
            } => {
                let len = bytes.len();
                write!(f, "{node}: stream {stream} with {peer}: frame of {len}")
            }
            TraceLine::Stream {
                node,
                peer,
                stream,
                input,
            } => {
                write!(f, "{node}: stream {stream} with {peer}: {input:?}")
            }
        }
    }
}

/// A short hash of a message's bytes: enough to distinguish two messages in a trace.
fn digest(bytes: &[u8]) -> u16 {
    let mut hasher = SipHasher13::new();
    hasher.write(bytes);
    u16::try_from(hasher.finish() & 0xffff).unwrap_or_default()
}
