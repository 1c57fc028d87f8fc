//! Format 4 of the state file: a header, and then a log of frames. Numbers are big-endian.
//!
//! ```text
//! header: "phalanx state 4\n", id (8), flushed length (8), hash (8)
//! frame:  length of the body (4), kind (1), wall time (8), uptime (8), version clock (8),
//!         body, hash (8)
//! ```
//!
//! A body is a `StateSummary`, of which the last counts, or a slice of the core. The *flushed
//! length* is updated in place after each flush. A bad frame beyond it was torn by a crash, and
//! ends the log. One before it is damage. A frame's hash is keyed with the file's id and the
//! frame's offset, because a power cut can expose the blocks of a deleted file.

use std::{
    hash::Hasher as _,
    io::{self, BufReader, Read, Seek, SeekFrom},
    ops::Range,
};

use bytes::{Buf as _, BufMut as _, Bytes};
use phalanx_proto::{proto::saving::Restoration, wire::codec};
use siphasher::sip::SipHasher13;

use super::summary::StateSummary;

pub(super) const MAGIC: &[u8; 16] = b"phalanx state 4\n";
const HEADER_LEN: usize = 40;
const PREFIX_LEN: usize = 29;
const HASH_LEN: usize = 8;
const SUMMARY: u8 = 1;
const SLICE: u8 = 2;
/// Small frames are restored in groups of this many bytes.
const GROUP_LEN: u64 = 64 * 1024;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LogFrame {
    kind: u8,
    pub(super) stamp: FrameStamp,
    pub(super) body: Bytes,
}

/// The clocks at the time when a frame was encoded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct FrameStamp {
    /// In Unix milliseconds. Times to live have kept running since.
    pub(super) written_ms: u64,
    /// The sum of the durations of the runs that have written the log.
    pub(super) uptime_ms: u64,
    /// The greatest version seen.
    pub(super) clock: u64,
}

/// The place at which a log's next frame belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LogEnd {
    id: u64,
    pub(super) len: u64,
}

impl LogFrame {
    pub(super) const fn slice(body: Bytes, stamp: FrameStamp) -> Self {
        let kind = SLICE;
        Self { kind, stamp, body }
    }

    pub(super) fn summary(summary: &StateSummary, stamp: FrameStamp) -> Self {
        let body = rmp_serde::to_vec_named(summary).expect("a summary can be encoded");
        Self {
            kind: SUMMARY,
            stamp,
            body: body.into(),
        }
    }

    /// Splits off the first of some frames, without a check of its hash.
    fn split_from(bytes: &mut Bytes) -> Option<Self> {
        let body_len = bytes.try_get_u32().ok()? as usize;
        let kind = bytes.try_get_u8().ok()?;
        let written_ms = bytes.try_get_u64().ok()?;
        let uptime_ms = bytes.try_get_u64().ok()?;
        let clock = bytes.try_get_u64().ok()?;
        if bytes.len() < body_len + HASH_LEN {
            return None;
        }

        let body = bytes.split_to(body_len);
        bytes.advance(HASH_LEN);

        let stamp = FrameStamp {
            written_ms,
            uptime_ms,
            clock,
        };
        Some(Self { kind, stamp, body })
    }
}

impl LogEnd {
    /// The end of a log that has only its header.
    pub(super) const fn new(id: u64) -> Self {
        let len = HEADER_LEN as u64;
        Self { id, len }
    }

    /// The header that states that everything up to here is flushed.
    pub(super) fn header(self) -> Vec<u8> {
        let mut header = MAGIC.to_vec();
        header.put_u64(self.id);
        header.put_u64(self.len);
        header.put_u64(SipHasher13::new().hash(&header));
        header
    }

    /// Encodes a frame for this place, and moves behind it.
    pub(super) fn append(&mut self, frame: &LogFrame) -> Vec<u8> {
        let body_len = u32::try_from(frame.body.len()).expect("slices are bounded");

        let mut bytes = Vec::with_capacity(PREFIX_LEN + frame.body.len() + HASH_LEN);
        bytes.put_u32(body_len);
        bytes.put_u8(frame.kind);
        bytes.put_u64(frame.stamp.written_ms);
        bytes.put_u64(frame.stamp.uptime_ms);
        bytes.put_u64(frame.stamp.clock);
        bytes.put_slice(&frame.body);
        bytes.put_u64(self.hash(&bytes));

        self.len += bytes.len() as u64;
        bytes
    }

    fn hash(self, bytes: &[u8]) -> u64 {
        let mut hasher = SipHasher13::new_with_keys(self.id, self.len);
        hasher.write(bytes);
        hasher.finish()
    }

    fn is_valid(self, frame: &[u8]) -> bool {
        let (hashed, hash) = frame.split_at(frame.len() - HASH_LEN);
        self.hash(hashed).to_be_bytes() == hash
    }
}

/// The result of checking a whole log.
pub(super) struct LogScan {
    /// `None` if no summary is intact.
    pub(super) summary: Option<StateSummary>,
    pub(super) last_stamp: FrameStamp,
    pub(super) end: LogEnd,
    /// Something that had been flushed is lost.
    pub(super) is_damaged: bool,
    /// The places of the intact frames. Empty if there is no slice.
    pub(super) groups: Vec<Range<u64>>,
}

/// Checks every frame, and lets `restoration` preview the slices.
pub(super) fn scan(
    file: &mut (impl Read + Seek),
    restoration: &mut Restoration,
) -> io::Result<LogScan> {
    let mut header = [0; HEADER_LEN];
    file.rewind()?;
    file.read_exact(&mut header)?;

    // The length is read last: another process may be appending.
    let file_len = file.seek(SeekFrom::End(0))?;
    file.seek(SeekFrom::Start(HEADER_LEN as u64))?;
    let mut file = BufReader::new(file);

    let mut fields = &header[MAGIC.len()..];
    let id = fields.get_u64();
    let len = fields.get_u64();
    let is_header_intact = LogEnd { id, len }.header() == header;
    let flushed_len = if is_header_intact { len } else { file_len };

    let mut scan = LogScan {
        summary: None,
        last_stamp: FrameStamp::default(),
        end: LogEnd::new(id),
        is_damaged: !is_header_intact,
        groups: Vec::new(),
    };
    let mut has_slices = false;

    while let Some(mut bytes) = read_frame(&mut file, file_len.saturating_sub(scan.end.len))? {
        let place = scan.end.len..scan.end.len + bytes.len() as u64;
        let is_valid = scan.end.is_valid(&bytes);
        if !is_valid && place.start >= flushed_len {
            break;
        }
        scan.end.len = place.end;

        // Unless the damage is in a length, the frames behind it are still found.
        let frame = if is_valid {
            LogFrame::split_from(&mut bytes)
        } else {
            None
        };
        let Some(frame) = frame else {
            scan.is_damaged = true;
            continue;
        };

        scan.add(&frame, place);
        if frame.kind == SLICE {
            has_slices = true;
            restoration.preview(&frame.body, frame.stamp.written_ms);
        }
    }

    scan.is_damaged |= scan.end.len < flushed_len;
    if !has_slices {
        scan.groups.clear();
    }
    Ok(scan)
}

impl LogScan {
    fn add(&mut self, frame: &LogFrame, place: Range<u64>) {
        self.last_stamp = frame.stamp;

        if frame.kind == SUMMARY {
            match codec::decode(&frame.body) {
                Ok(summary) => self.summary = Some(summary),
                Err(_) => self.is_damaged = true,
            }
        }

        match self.groups.last_mut() {
            Some(group) if group.end == place.start && group.end - group.start < GROUP_LEN => {
                group.end = place.end;
            }
            _ => self.groups.push(place),
        }
    }
}

/// Reads the bytes of a frame; `None` if the file's `remaining` bytes do not have all of it.
fn read_frame(file: &mut impl Read, remaining: u64) -> io::Result<Option<Bytes>> {
    let mut body_len = [0; 4];
    if remaining < body_len.len() as u64 {
        return Ok(None);
    }
    file.read_exact(&mut body_len)?;

    let frame_len = (PREFIX_LEN + HASH_LEN) as u64 + u64::from(u32::from_be_bytes(body_len));
    if frame_len > remaining {
        return Ok(None);
    }

    let mut frame = vec![0; usize::try_from(frame_len).map_err(io::Error::other)?];
    frame[..body_len.len()].copy_from_slice(&body_len);
    file.read_exact(&mut frame[body_len.len()..])?;
    Ok(Some(frame.into()))
}

/// Reads the slices of a group that `scan` has checked, newest first.
pub(super) fn read_group(
    file: &mut (impl Read + Seek),
    group: &Range<u64>,
) -> io::Result<Vec<LogFrame>> {
    let mut bytes = vec![0; usize::try_from(group.end - group.start).map_err(io::Error::other)?];
    file.seek(SeekFrom::Start(group.start))?;
    file.read_exact(&mut bytes)?;

    let mut bytes = Bytes::from(bytes);
    let frames = std::iter::from_fn(|| LogFrame::split_from(&mut bytes));
    let mut slices: Vec<_> = frames.filter(|frame| frame.kind == SLICE).collect();
    slices.reverse();
    Ok(slices)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A log with a summary and three slices, of which two are flushed. Also returns the end of
    /// each frame.
    fn log() -> (Vec<u8>, Vec<usize>) {
        let stamp = FrameStamp::default();
        let slice = |text: &'static str| LogFrame::slice(text.into(), stamp);
        let summary = LogFrame::summary(&StateSummary::default(), stamp);

        let mut end = LogEnd::new(7);
        let mut header = Vec::new();
        let mut frames = Vec::new();
        let mut ends = Vec::new();
        for frame in [summary, slice("first"), slice("second"), slice("third")] {
            header = end.header();
            frames.extend(end.append(&frame));
            ends.push(header.len() + frames.len());
        }
        ([header, frames].concat(), ends)
    }

    /// The slices, newest first, and whether the log is damaged.
    fn read(log: &[u8]) -> (Vec<Bytes>, bool) {
        let mut file = io::Cursor::new(log);
        let scan = scan(&mut file, &mut Restoration::default()).unwrap();

        let groups = scan.groups.iter().rev();
        let frames = groups.flat_map(|group| read_group(&mut file, group).unwrap());
        (frames.map(|frame| frame.body).collect(), scan.is_damaged)
    }

    #[test]
    fn a_changed_or_missing_byte_is_damage_exactly_if_it_was_flushed() {
        let (log, ends) = log();
        assert_eq!(read(&log).0, ["third", "second", "first"]);

        for offset in 0..log.len() {
            let was_flushed = offset < ends[2];

            let mut changed = log.clone();
            changed[offset] ^= 0x10;
            assert_eq!(read(&changed).1, was_flushed, "changed at {offset}");

            if offset >= HEADER_LEN {
                assert_eq!(read(&log[..offset]).1, was_flushed, "cut at {offset}");
            }
        }
    }

    #[test]
    fn the_frames_behind_a_damaged_body_are_read() {
        let (mut log, ends) = log();
        log[ends[0] + PREFIX_LEN] ^= 1;

        assert_eq!(read(&log).0, ["third", "second"]);
    }

    #[test]
    fn a_frame_from_another_place_ends_the_log() {
        let (mut log, ends) = log();
        log.extend_from_within(ends[0]..ends[1]);

        let (slices, is_damaged) = read(&log);
        assert_eq!(slices, ["third", "second", "first"]);
        assert!(!is_damaged);
    }
}
