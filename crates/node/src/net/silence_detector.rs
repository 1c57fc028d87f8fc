//! Detects, from the counts of a connection, that sent data stays unacknowledged.

use std::time::Duration;

use tokio::time::Instant;

/// How long sent data may stay unacknowledged.
pub(super) const SILENCE_TIMEOUT: Duration = Duration::from_secs(25);

#[derive(Debug, Default)]
pub(super) struct SilenceDetector {
    /// UDP datagrams received.
    packets_received: u64,
    /// Ack-eliciting frames sent.
    frames_sent: u64,
    /// The time since which frames have been sent without any packet arriving.
    silent_since: Option<Instant>,
}

impl SilenceDetector {
    /// Stores the connection's counts, and returns whether the peer has been silent for too long.
    /// quinn retransmits, so a frame sent just before the last received packet is not overlooked.
    pub(super) fn sample(&mut self, packets_received: u64, frames_sent: u64, now: Instant) -> bool {
        if packets_received != self.packets_received {
            *self = Self {
                packets_received,
                frames_sent,
                silent_since: None,
            };
        } else if frames_sent != self.frames_sent {
            self.frames_sent = frames_sent;
            self.silent_since.get_or_insert(now);
        }

        self.silent_since
            .is_some_and(|since| now.saturating_duration_since(since) >= SILENCE_TIMEOUT)
    }

    /// Forgets the current silence, so that the timeout starts again with the next frame sent.
    pub(super) fn reset(&mut self) {
        self.silent_since = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::clock;

    #[test]
    fn only_an_unacknowledged_frame_starts_the_silence_timeout() {
        let mut silence = SilenceDetector::default();
        let started_at = clock::monotonic();
        let after = |seconds| started_at + Duration::from_secs(seconds);

        // The arguments are the packets received and the frames sent so far.
        assert!(!silence.sample(5, 3, after(0)));
        assert!(!silence.sample(5, 3, after(3_600)), "nothing was sent");

        assert!(!silence.sample(5, 4, after(3_605)));
        assert!(!silence.sample(6, 4, after(3_629)), "a packet has arrived");

        assert!(!silence.sample(6, 5, after(3_634)));
        assert!(!silence.sample(6, 7, after(3_658)));
        assert!(
            silence.sample(6, 7, after(3_659)),
            "further frames do not restart the timeout"
        );
    }
}
