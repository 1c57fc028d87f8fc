//! Measures the progress of frames that take long, so that deadlines apply to bytes and a slow link
//! is logged.

use std::{
    pin::pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use bytes::Bytes;
use phalanx_proto::wire::limits::{
    EXCHANGE_RATE_MIN, FRAME_LEN_MAX, FRAME_STEP, FRAME_TIMEOUT, HEADER_TIMEOUT, PROGRESS_INTERVAL,
};
use quinn::{Connection, RecvStream, SendStream};
use tokio::time::{Instant, timeout};

use crate::{
    net::{
        Shared,
        conn::Conn,
        frame::{FrameError, read_body, read_len, write_without_timeout},
        shaper,
    },
    util::{clock, sync::lock},
};

/// A stream is logged as slow if it delivers fewer bytes per second than this, about a megabit,
/// over `SLOW_REPORTS` reports of progress.
const SLOW_RATE: u128 = 128 * 1024;
const SLOW_REPORTS: u32 = 12;
/// From this length on, a frame has its connection watched for a policer, which is a router that
/// drops packets above a rate: see `shaper`.
const LONG_FRAME_LEN: usize = 8 * 1024;
/// An upper bound on the stream data in one packet.
const PACKET_LEN_MAX: u64 = 1_500;
/// The round trips in which QUIC repeats a packet that is lost twice.
const RECOVERY_ROUND_TRIPS: u32 = 8;
/// The maximum time that a peer gains by feigning long round trips.
const RECOVERY_DELAY_MAX: Duration = Duration::from_secs(4);

/// Extends the timeout for a few bytes by the time that the path takes to recover from losses.
pub(super) fn with_recovery_time(base_timeout: Duration, connection: &Connection) -> Duration {
    base_timeout + RECOVERY_DELAY_MAX.min(connection.rtt() * RECOVERY_ROUND_TRIPS)
}

/// Reads the frames of one stream, and measures those that take long.
#[derive(Default)]
pub(super) struct ReceiveProgress {
    /// The reports since the link was last evaluated, and the bytes and the time that they covered.
    reports: u32,
    bytes: usize,
    elapsed: Duration,
    last_report_at: Option<Instant>,
}

impl ReceiveProgress {
    /// Reads a frame that must begin within `start_timeout`, and passes its length so far to
    /// `report` while it takes long.
    pub(super) async fn read_frame(
        &mut self,
        shared: &Shared,
        conn: &Conn,
        recv: &mut RecvStream,
        start_timeout: Duration,
        mut report: impl FnMut(usize) -> Result<(), FrameError>,
    ) -> Result<Option<Bytes>, FrameError> {
        let header_timeout = || with_recovery_time(HEADER_TIMEOUT, &conn.connection);
        let size = read_len(recv, start_timeout, header_timeout, FRAME_LEN_MAX).await?;
        let Some(size) = size else {
            return Ok(None);
        };

        let mut last_report = None;
        let on_step = |len: usize| {
            let now = clock::monotonic();
            // The first step only starts the measurement.
            let (reported_at, len_before) = *last_report.get_or_insert((now, len));
            let elapsed = now.saturating_duration_since(reported_at);
            if elapsed < PROGRESS_INTERVAL {
                return Ok(());
            }

            last_report = Some((now, len));
            let slow_rate = self.add_report(len - len_before, elapsed, now);
            if let Some(rate) = slow_rate {
                shared.log_slow_link(conn, rate);
            }
            report(len)
        };

        let body = read_body(recv, size, FRAME_TIMEOUT, on_step).await?;
        Ok(Some(body))
    }

    /// Adds a report. Returns the bytes per second if enough reports in a row show a slow link.
    fn add_report(&mut self, bytes: usize, elapsed: Duration, now: Instant) -> Option<u128> {
        // After a long gap, the earlier reports are not in a row with this one.
        if let Some(reported_at) = self.last_report_at
            && now.saturating_duration_since(reported_at) > FRAME_TIMEOUT
        {
            *self = Self::default();
        }

        self.reports += 1;
        self.bytes += bytes;
        self.elapsed += elapsed;
        self.last_report_at = Some(now);

        if self.reports < SLOW_REPORTS {
            return None;
        }

        let totals = std::mem::take(self);
        let millis_per_second = 1_000;
        let elapsed_millis = totals.elapsed.as_millis();
        let rate = (totals.bytes as u128 * millis_per_second).checked_div(elapsed_millis)?;
        (rate < SLOW_RATE).then_some(rate)
    }
}

impl Shared {
    fn log_slow_link(&self, conn: &Conn, bytes_per_second: u128) {
        let Some(times) = lock(&self.slow_link_log).record(clock::monotonic()) else {
            return;
        };

        let node = &self.config.node_id;
        let peer = &conn.peer;
        let rtt_ms = conn.connection.rtt().as_millis();
        tracing::warn!(
            target: "phalanx::net",
            %node,
            %peer,
            zone = conn.zone,
            bytes_per_second,
            rtt_ms,
            times,
            advice = "nothing is lost; if the link should carry more, look for loss or a rate limit at either end",
            "the link to a peer is slow; records are still arriving"
        );
    }
}

/// Detects whether a connection is delivering stream data. quinn reports acknowledgements neither
/// per stream nor in bytes, but it sends only as they arrive.
pub(super) struct SendProgress {
    /// The bytes sent, less those that were lost.
    bytes: u64,
    /// The stream frames sent.
    frames: u64,
    /// The UDP datagrams received.
    received: u64,
}

impl SendProgress {
    pub(super) fn sample(connection: &Connection) -> Self {
        let stats = connection.stats();
        Self {
            bytes: stats.udp_tx.bytes.saturating_sub(stats.path.lost_bytes),
            frames: stats.frame_tx.stream,
            received: stats.udp_rx.datagrams,
        }
    }

    /// Begins the next step, and returns `true`, if `FRAME_STEP` bytes have been delivered
    /// since this one began.
    pub(super) fn try_advance(&mut self, connection: &Connection) -> bool {
        let current = Self::sample(connection);

        // Only packets with a stream frame can have carried stream data.
        let sent_bytes = current.bytes.saturating_sub(self.bytes);
        let stream_bytes_max = (current.frames - self.frames) * PACKET_LEN_MAX;
        let delivered = sent_bytes.min(stream_bytes_max);

        let has_received_packet = current.received > self.received;
        let has_advanced = delivered >= FRAME_STEP as u64 && has_received_packet;
        if has_advanced {
            *self = current;
        }

        has_advanced
    }
}

/// Writes a frame of any length. A full window, which is as long as the longest frame, may be ahead
/// of it.
pub(super) async fn write_long(
    shared: &Shared,
    conn: &Conn,
    step_timeout: Duration,
    send: &mut SendStream,
    bytes: Bytes,
) -> Result<(), FrameError> {
    if bytes.len() >= LONG_FRAME_LEN {
        watch_for_policer(shared, conn);
    }

    let write = write_without_timeout(send, bytes);
    let bytes_ahead = FRAME_LEN_MAX as u64;
    while_delivering(&conn.connection, step_timeout, bytes_ahead, write).await
}

/// Starts `shaper::watch` for a connection on a real socket, unless it is running.
fn watch_for_policer(shared: &Shared, conn: &Conn) {
    let Some(socket) = &shared.socket else {
        return;
    };

    let was_watched = conn.is_watched.swap(true, Relaxed);
    if !was_watched {
        let shapers = Arc::clone(&socket.shapers);
        let is_watched = Arc::clone(&conn.is_watched);
        shared.spawn(shaper::watch(shapers, conn.connection.clone(), is_watched));
    }
}

/// Awaits a write for as long as the connection makes progress within each `step_timeout`. That
/// progress may be another stream's, so the wait is also limited by the time that `bytes_ahead`
/// take at the lowest rate.
pub(super) async fn while_delivering<T>(
    connection: &Connection,
    step_timeout: Duration,
    bytes_ahead: u64,
    write: impl Future<Output = Result<T, FrameError>>,
) -> Result<T, FrameError> {
    let mut write = pin!(write);

    // Nearly all writes end here, without reading the statistics.
    if let Ok(result) = timeout(PROGRESS_INTERVAL, &mut write).await {
        return result;
    }

    let mut progress = SendProgress::sample(connection);
    let seconds_at_lowest_rate = bytes_ahead / EXCHANGE_RATE_MIN;
    let seconds_per_step = step_timeout.as_secs().max(1);
    let last_step = seconds_at_lowest_rate / seconds_per_step;
    for _ in 0..=last_step {
        if let Ok(result) = timeout(step_timeout, &mut write).await {
            return result;
        }

        let has_advanced = progress.try_advance(connection);
        if !has_advanced {
            break;
        }
    }

    Err(FrameError::TooSlow)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The slow rates that a series of reports of `bytes` each yields.
    fn slow_rates(bytes: usize, interval: Duration) -> Vec<u128> {
        let started_at = clock::monotonic();
        let mut progress = ReceiveProgress::default();

        let mut rates = Vec::new();
        for index in 0..SLOW_REPORTS {
            let now = started_at + interval * index;
            rates.extend(progress.add_report(bytes, PROGRESS_INTERVAL, now));
        }
        rates
    }

    #[test]
    fn a_link_is_slow_only_if_many_reports_in_a_row_say_so() {
        assert_eq!(slow_rates(4_000, PROGRESS_INTERVAL), [16_000]);
        assert_eq!(slow_rates(100_000, PROGRESS_INTERVAL), [], "fast enough");
        assert_eq!(
            slow_rates(4_000, FRAME_TIMEOUT * 2),
            [],
            "occasional losses"
        );
    }
}
