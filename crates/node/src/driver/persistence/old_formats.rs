//! Reads the state files of formats 1 to 3 and the journal of format 1, which the releases up to
//! 0.2.0 have written. The first save replaces them with a log.
//!
//! A state file is a first line, a frame for each slice of the snapshot, a frame for the header, an
//! empty frame, and a hash. From format 2 on, the header is a map, and has the slices' optional
//! parts.
//!
//! A journal has the orders since the state file was written. It is a first line, and then a frame
//! for each slice: its length, the time of the write, the slice, and a hash. The hash is keyed with
//! an id from the state file's header, so the journal of another file has no valid frame.

use std::{
    collections::VecDeque,
    hash::Hasher as _,
    io::{self, Read, Seek, SeekFrom},
    net::SocketAddr,
    time::Duration,
};

use bytes::Bytes;
use phalanx_proto::{
    proto::saving::Restoration,
    wire::codec::{self, Packet},
};
use serde::Deserialize;
use siphasher::sip::SipHasher13;

use super::{
    format::{FrameStamp, LogFrame},
    origin::StateOrigin,
    summary::{StateSummary, hours},
};

/// The first line of all three formats.
pub(super) const MAGIC: &[u8; 16] = b"phalanx state 1\n";
const JOURNAL_MAGIC: &[u8] = b"phalanx journal 1\n";
const HASH_LEN: usize = 8;
/// The most that is allocated for a frame before its bytes have been read.
const PREALLOCATED_MAX: usize = 16 << 20;
// The first bytes of a MessagePack map, by its number of entries.
const FIXMAP_FIRST: u8 = 0x80;
const FIXMAP_LAST: u8 = 0x8f;
const MAP_16: u8 = 0xde;
const MAP_32: u8 = 0xdf;

/// The fields of the header that every format has.
#[derive(Deserialize)]
struct OldHeader {
    cluster: String,
    epoch: u64,
    clock: u64,
    written_ms: u64,
    /// Peers and when each was last seen, in Unix milliseconds.
    peers: Vec<(SocketAddr, u64)>,
}

/// The fields that formats 2 and 3 add to the header.
#[derive(Default, Deserialize)]
#[serde(default)]
struct HeaderAdditions {
    /// The optional parts of all slices, sorted by slice and then by position.
    sections: VecDeque<OptionalPart>,
    basis: StateOrigin,
    /// The id of the journal that continues the file.
    journal: Option<u64>,
}

/// An optional part, and its position among all parts of its slice.
#[derive(Deserialize)]
struct OptionalPart {
    slice: usize,
    position: usize,
    kind: u8,
    body: Bytes,
}

/// A state file that has been checked.
pub(super) struct OldStateFile {
    pub(super) summary: StateSummary,
    pub(super) stamp: FrameStamp,
    pub(super) slice_count: usize,
    pub(super) journal_id: Option<u64>,
    optional_parts: VecDeque<OptionalPart>,
    next_index: usize,
}

impl OldStateFile {
    /// Checks the whole file, lets `restoration` preview its slices, and moves to the first. A
    /// damaged file gives `InvalidData` or `UnexpectedEof`.
    pub(super) fn open(
        file: &mut (impl Read + Seek),
        restoration: &mut Restoration,
    ) -> io::Result<Self> {
        let first_frame = SeekFrom::Start(MAGIC.len() as u64);
        file.seek(first_frame)?;
        let (slice_count, header) = verify(file, restoration)?;
        let (header, additions) = decode_header(&header).ok_or(io::ErrorKind::InvalidData)?;
        file.seek(first_frame)?;

        let OldHeader {
            written_ms, clock, ..
        } = header;
        restoration.preview(&Bytes::new(), written_ms);

        let peers = header.peers.into_iter().map(|(peer, last_seen_ms)| {
            let absence = Duration::from_millis(written_ms.saturating_sub(last_seen_ms));
            (peer, hours(absence))
        });
        let summary = StateSummary {
            cluster: header.cluster,
            authorities: Vec::new(),
            epoch: header.epoch,
            origin: additions.basis,
            peers: peers.collect(),
        };

        Ok(Self {
            summary,
            stamp: FrameStamp {
                written_ms,
                uptime_ms: 0,
                clock,
            },
            slice_count,
            journal_id: additions.journal,
            optional_parts: additions.sections,
            next_index: 0,
        })
    }

    /// Reads the next slice, with its optional parts back at their positions.
    pub(super) fn next_slice(&mut self, file: &mut impl Read) -> io::Result<Option<LogFrame>> {
        let index = self.next_index;
        if index == self.slice_count {
            return Ok(None);
        }
        self.next_index += 1;

        let mut slice = read_frame(file)?;
        let optional_parts = &mut self.optional_parts;
        let count = optional_parts.partition_point(|part| part.slice <= index);
        if count > 0 {
            let joined = with_optional_parts(&slice, optional_parts.drain(..count));
            slice = joined.ok_or(io::ErrorKind::InvalidData)?;
        }

        Ok(Some(LogFrame::slice(slice, self.stamp)))
    }
}

/// Checks the hash. Returns the number of slices, and the header.
fn verify(file: &mut impl Read, restoration: &mut Restoration) -> io::Result<(usize, Bytes)> {
    let mut hasher = SipHasher13::new();
    hasher.write(MAGIC);

    let mut frame_count: usize = 0;
    let mut last_frame = Bytes::new();
    loop {
        let frame = read_frame(file)?;
        let len = u32::try_from(frame.len()).map_err(io::Error::other)?;
        hasher.write(&len.to_be_bytes());
        if frame.is_empty() {
            break;
        }

        // The time is in the header, which is the last frame.
        let unknown_time = 0;
        restoration.preview(&last_frame, unknown_time);

        hasher.write(&frame);
        frame_count += 1;
        last_frame = frame;
    }

    // One byte more shows that nothing follows the hash.
    if read_at_most(file, HASH_LEN + 1)? != hasher.finish().to_be_bytes() {
        return Err(io::ErrorKind::InvalidData.into());
    }

    let slice_count = frame_count.checked_sub(1);
    Ok((slice_count.ok_or(io::ErrorKind::InvalidData)?, last_frame))
}

fn read_frame(file: &mut impl Read) -> io::Result<Bytes> {
    let mut len = [0; 4];
    file.read_exact(&mut len)?;
    let len = usize::try_from(u32::from_be_bytes(len)).map_err(io::Error::other)?;

    let frame = read_at_most(file, len)?;
    if frame.len() < len {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(frame.into())
}

fn read_at_most(file: &mut impl Read, len: usize) -> io::Result<Vec<u8>> {
    // A damaged length must not allocate much more than the file has.
    let mut bytes = Vec::with_capacity(len.min(PREALLOCATED_MAX));
    file.take(len as u64).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn decode_header(header: &Bytes) -> Option<(OldHeader, HeaderAdditions)> {
    let marker = *header.first()?;

    // A header that is not a map has no additions.
    let is_map = matches!(marker, FIXMAP_FIRST..=FIXMAP_LAST | MAP_16 | MAP_32);
    let additions = if is_map {
        codec::decode(header).ok()?
    } else {
        HeaderAdditions::default()
    };

    let fields = codec::decode(header).ok()?;
    Some((fields, additions))
}

fn with_optional_parts(
    slice: &Bytes,
    optional_parts: impl Iterator<Item = OptionalPart>,
) -> Option<Bytes> {
    let mut parts = codec::parts(slice).ok()?;
    for part in optional_parts {
        let position = part.position.min(parts.len());
        parts.insert(position, (part.kind, part.body));
    }

    let mut packet = Packet::new();
    for (kind, body) in parts {
        packet.push_raw(kind, &[&body]);
    }
    Some(packet.into_bytes())
}

/// The valid frames of a journal.
#[derive(Default)]
pub(super) struct OldJournal {
    pub(super) frames: Vec<LogFrame>,
    /// A valid frame follows an invalid one, which therefore no crash has cut short.
    pub(super) is_damaged: bool,
}

impl OldJournal {
    /// Parses the journal of the state file with this id.
    pub(super) fn parse(file: &Bytes, id: u64) -> Self {
        let mut journal = Self::default();
        let mut valid_end = JOURNAL_MAGIC.len();
        let mut start = valid_end;

        // After an invalid frame every offset is tried, since the damage may be in its length.
        while start < file.len() {
            let Some((frame, len)) = journal_frame(&file.slice(start..), id) else {
                start += 1;
                continue;
            };

            journal.is_damaged |= start > valid_end;
            journal.frames.push(frame);
            start += len;
            valid_end = start;
        }

        journal
    }
}

/// The frame at the start of `bytes` and its length, if it is valid.
fn journal_frame(bytes: &Bytes, id: u64) -> Option<(LogFrame, usize)> {
    /// No time since 1970 needs the first two bytes. This check keeps the search for frames quick.
    const TIME_MAX_MS: u64 = 1 << 48;

    let (len, after_len) = bytes.split_first_chunk()?;
    let (written_ms, after_time) = after_len.split_first_chunk()?;
    let len = usize::try_from(u32::from_be_bytes(*len)).ok()?;
    let written_ms = u64::from_be_bytes(*written_ms);
    let (slice, after_slice) = after_time.split_at_checked(len)?;
    let (stored_hash, _) = after_slice.split_first_chunk()?;

    let hashed = &bytes[..bytes.len() - after_slice.len()];
    let hash = || SipHasher13::new_with_keys(id, 0).hash(hashed);
    if written_ms >= TIME_MAX_MS || *stored_hash != hash().to_be_bytes() {
        return None;
    }

    let stamp = FrameStamp {
        written_ms,
        ..FrameStamp::default()
    };
    let frame = LogFrame::slice(bytes.slice_ref(slice), stamp);
    Some((frame, hashed.len() + HASH_LEN))
}
