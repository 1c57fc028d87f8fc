//! The bytes of the state file: a first line, a frame for each slice of the snapshot, a frame for
//! the header, and a hash.
//!
//! Formats 2 and 3 are also valid files of format 1. A downgraded node therefore keeps its state, and
//! there is no second file that could go stale. Readers of format 1 refuse unknown parts and longer
//! arrays, but skip unknown names in a map. So the header is a map, and the slices' optional parts
//! are stored in it.

use std::{
    collections::VecDeque,
    hash::Hasher as _,
    io::{self, Read, Seek, SeekFrom, Write},
    net::SocketAddr,
    ops::Range,
};

use bytes::Bytes;
use phalanx_proto::wire::codec::{self, Malformed, OPTIONAL_FROM, Packet};
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use crate::driver::persistence::{journal::Frame, origin::StateOrigin};

/// The first line names the oldest format whose readers understand the file.
const MAGIC: &[u8] = b"phalanx state 1\n";
const FORMAT: u32 = 3;
/// The end marker: an empty frame, followed by a hash of everything before.
const END: [u8; 4] = [0; 4];
const HASH_LEN: usize = 8;
/// The most that is allocated for a frame before its bytes have been read.
const PREALLOCATED_MAX: usize = 16 << 20;
// The first bytes of a MessagePack map, by its number of entries.
const FIXMAP_FIRST: u8 = 0x80;
const FIXMAP_LAST: u8 = 0x8f;
const MAP_16: u8 = 0xde;
const MAP_32: u8 = 0xdf;

#[derive(Serialize)]
struct StateFileHeader<'a> {
    #[serde(flatten)]
    summary: &'a StateSummary,
    #[serde(flatten)]
    additions: HeaderAdditions,
}

/// The fields of the header that every format has. Their names and order must not change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::driver) struct StateSummary {
    pub(super) cluster: String,
    pub(in crate::driver) epoch: u64,
    pub(in crate::driver) clock: u64,
    /// When the write began, in Unix milliseconds. Times to live have kept running since.
    pub(super) written_ms: u64,
    /// Peers and when each was last seen, in Unix milliseconds.
    pub(super) peers: Vec<(SocketAddr, u64)>,
}

/// The fields that later formats add to the header.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct HeaderAdditions {
    format: u32,
    /// The optional parts of all slices, sorted by slice and then by position.
    sections: Vec<OptionalPart>,
    /// The origin of the records. The field's name is part of the file format.
    #[serde(skip_serializing_if = "StateOrigin::is_synced")]
    basis: StateOrigin,
    /// The id of the journal that continues the file, from format 3 on.
    #[serde(skip_serializing_if = "Option::is_none")]
    journal: Option<u64>,
}

/// An optional part, and its position among all parts of its slice.
#[derive(Serialize, Deserialize)]
struct OptionalPart {
    slice: usize,
    position: usize,
    kind: u8,
    body: Bytes,
}

/// A parsed state file.
#[derive(Default)]
pub(in crate::driver) struct SavedState {
    pub(in crate::driver) summary: StateSummary,
    pub(super) slices: Slices,
    pub(super) origin: StateOrigin,
    pub(super) journal_id: Option<u64>,
    /// The orders that were saved after the file was written.
    pub(super) journal: Vec<Frame>,
}

/// The slices of a file that has been checked. They are read one at a time, because a node may have
/// no room for the whole file beside its records.
#[derive(Default)]
pub(super) struct Slices {
    /// The file, positioned at the next slice.
    file: Option<Box<dyn Read + Send + Sync>>,
    indexes: Range<usize>,
    optional_parts: VecDeque<OptionalPart>,
}

#[derive(Debug, thiserror::Error)]
pub(in crate::driver) enum ParseError {
    #[error("it is not a state file of this version")]
    OtherFormat,
    #[error("it is damaged, or was cut short")]
    Damaged,
    #[error(transparent)]
    Io(io::Error),
}

impl From<io::Error> for ParseError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => Self::Damaged,
            _ => Self::Io(error),
        }
    }
}

/// Writes a state file slice by slice.
pub(super) struct StateWriter<W> {
    out: W,
    hasher: SipHasher13,
    slice_count: usize,
    optional_parts: Vec<OptionalPart>,
}

impl<W: Write> StateWriter<W> {
    pub(super) fn new(out: W) -> io::Result<Self> {
        let mut writer = Self {
            out,
            hasher: SipHasher13::new(),
            slice_count: 0,
            optional_parts: Vec::new(),
        };
        writer.write(MAGIC)?;
        Ok(writer)
    }

    pub(super) fn write_slice(&mut self, slice: &Bytes) -> io::Result<()> {
        let parts = codec::parts(slice).map_err(|Malformed(reason)| io::Error::other(reason))?;

        let mut required = Packet::new();
        for (position, (kind, body)) in parts.into_iter().enumerate() {
            if kind < OPTIONAL_FROM {
                required.push_raw(kind, &[&body]);
            } else {
                // Copied, or every slice would stay in memory until the end.
                let body = Bytes::copy_from_slice(&body);
                self.optional_parts.push(OptionalPart {
                    slice: self.slice_count,
                    position,
                    kind,
                    body,
                });
            }
        }

        self.slice_count += 1;
        self.write_frame(&required.into_bytes())
    }

    pub(super) fn finish(
        mut self,
        summary: &StateSummary,
        origin: StateOrigin,
        journal_id: Option<u64>,
    ) -> io::Result<W> {
        let additions = HeaderAdditions {
            format: FORMAT,
            sections: std::mem::take(&mut self.optional_parts),
            basis: origin,
            journal: journal_id,
        };
        let header = StateFileHeader { summary, additions };
        let encoded = rmp_serde::to_vec_named(&header).map_err(io::Error::other)?;
        self.finish_with_header(&encoded)
    }

    fn finish_with_header(mut self, header: &[u8]) -> io::Result<W> {
        self.write_frame(header)?;
        self.write(&END)?;

        let hash = self.hasher.finish();
        self.out.write_all(&hash.to_be_bytes())?;
        self.out.flush()?;
        Ok(self.out)
    }

    fn write_frame(&mut self, bytes: &[u8]) -> io::Result<()> {
        let len = u32::try_from(bytes.len()).map_err(io::Error::other)?;
        self.write(&len.to_be_bytes())?;
        self.write(bytes)
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.hasher.write(bytes);
        self.out.write_all(bytes)
    }
}

/// Checks the whole file, and decodes its header.
pub(in crate::driver) fn parse(
    mut file: impl Read + Seek + Send + Sync + 'static,
) -> Result<SavedState, ParseError> {
    let (slice_count, header) = verify(&mut file)?;
    let (summary, additions) = decode_header(&header).ok_or(ParseError::Damaged)?;

    file.seek(SeekFrom::Start(MAGIC.len() as u64))?;
    let slices = Slices {
        file: Some(Box::new(file)),
        indexes: 0..slice_count,
        optional_parts: additions.sections.into(),
    };

    Ok(SavedState {
        summary,
        slices,
        origin: additions.basis,
        journal_id: additions.journal,
        journal: Vec::new(),
    })
}

/// Checks the first line and the hash. Returns the number of slices, and the header.
fn verify(file: &mut impl Read) -> Result<(usize, Bytes), ParseError> {
    if read_at_most(file, MAGIC.len())? != MAGIC {
        return Err(ParseError::OtherFormat);
    }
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

        hasher.write(&frame);
        frame_count += 1;
        last_frame = frame;
    }

    // One byte more shows that nothing follows the hash.
    if read_at_most(file, HASH_LEN + 1)? != hasher.finish().to_be_bytes() {
        return Err(ParseError::Damaged);
    }
    let slice_count = frame_count.checked_sub(1).ok_or(ParseError::Damaged)?;
    Ok((slice_count, last_frame))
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

fn decode_header(header: &Bytes) -> Option<(StateSummary, HeaderAdditions)> {
    let marker = *header.first()?;

    // A header that is not a map has no additions.
    let is_map = matches!(marker, FIXMAP_FIRST..=FIXMAP_LAST | MAP_16 | MAP_32);
    let additions = if is_map {
        codec::decode(header).ok()?
    } else {
        HeaderAdditions::default()
    };

    let summary = codec::decode(header).ok()?;
    Some((summary, additions))
}

impl Slices {
    pub(super) fn is_empty(&self) -> bool {
        self.indexes.is_empty()
    }
}

impl Iterator for Slices {
    type Item = io::Result<Bytes>;

    fn next(&mut self) -> Option<Self::Item> {
        let index = self.indexes.next()?;
        let frame = read_frame(self.file.as_mut()?);

        let count = self
            .optional_parts
            .partition_point(|part| part.slice <= index);
        if count == 0 {
            return Some(frame);
        }

        let optional: Vec<_> = self.optional_parts.drain(..count).collect();
        Some(frame.and_then(|frame| {
            with_optional_parts(&frame, &optional)
                .ok_or_else(|| io::Error::other(ParseError::Damaged))
        }))
    }
}

/// Puts a slice's optional parts back at their positions.
fn with_optional_parts(slice: &Bytes, optional: &[OptionalPart]) -> Option<Bytes> {
    let mut parts = codec::parts(slice).ok()?;
    for part in optional {
        let position = part.position.min(parts.len());
        parts.insert(position, (part.kind, part.body.clone()));
    }

    let mut packet = Packet::new();
    for (kind, body) in parts {
        packet.push_raw(kind, &[&body]);
    }
    Some(packet.into_bytes())
}

#[cfg(test)]
mod tests {
    use phalanx_proto::wire::later_version::with_more_fields;

    use super::*;

    fn summary() -> StateSummary {
        let peers = vec![
            (([10, 0, 0, 1], 7_946).into(), 5),
            ("[fd00::1]:7946".parse().unwrap(), 6),
        ];
        StateSummary {
            cluster: "edge".into(),
            epoch: 7,
            clock: 8,
            written_ms: 9,
            peers,
        }
    }

    /// A slice with one part of each of these kinds.
    fn slice(kinds: &[u8]) -> Bytes {
        let mut packet = Packet::new();
        for kind in kinds {
            packet.push(*kind, kind);
        }
        packet.into_bytes()
    }

    fn file(slices: &[Bytes]) -> Bytes {
        let mut writer = StateWriter::new(Vec::new()).unwrap();
        for slice in slices {
            writer.write_slice(slice).unwrap();
        }
        let bytes = writer
            .finish(&summary(), StateOrigin::Synced, None)
            .unwrap();
        bytes.into()
    }

    fn parse(file: &Bytes) -> Result<SavedState, ParseError> {
        super::parse(io::Cursor::new(file.clone()))
    }

    /// The frames of a file, as a reader of format 1 sees them.
    fn frames(file: &Bytes) -> Vec<Bytes> {
        let mut remaining = &file[MAGIC.len()..];
        let frames = std::iter::repeat_with(|| read_frame(&mut remaining).unwrap());
        frames.take_while(|frame| !frame.is_empty()).collect()
    }

    #[test]
    fn a_truncated_or_changed_file_is_never_accepted() {
        let intact = file(&[slice(&[14, 200])]);
        assert_eq!(parse(&intact).unwrap().summary, summary());

        for offset in 0..intact.len() {
            assert!(parse(&intact.slice(..offset)).is_err(), "cut at {offset}");

            let mut changed = intact.to_vec();
            let flipped_bit = 0x10;
            changed[offset] ^= flipped_bit;
            assert!(parse(&changed.into()).is_err(), "changed at {offset}");
        }
    }

    #[test]
    fn optional_parts_keep_their_positions_and_are_hidden_from_readers_of_format_1() {
        // Parts of the kinds from `OPTIONAL_FROM` on, here 200 to 204, are optional.
        let slices = [
            slice(&[200, 14, 201, 202, 34, 203]),
            slice(&[14]),
            slice(&[204]),
        ];
        let file = file(&slices);
        let restored: io::Result<Vec<_>> = parse(&file).unwrap().slices.collect();
        assert_eq!(restored.unwrap(), slices);

        let mut frames = frames(&file);
        let header = frames.pop().unwrap();
        let decoded: StateSummary = rmp_serde::from_slice(&header).unwrap();
        assert_eq!(decoded, summary());
        assert_eq!(frames, [slice(&[14, 34]), slice(&[14]), slice(&[])]);
    }

    #[test]
    fn only_an_unsynced_writer_states_the_origin_and_earlier_readers_skip_it() {
        for origin in [
            StateOrigin::Synced,
            StateOrigin::Restored,
            StateOrigin::Partial,
        ] {
            let writer = StateWriter::new(Vec::new()).unwrap();
            let file = writer.finish(&summary(), origin, None).unwrap().into();
            assert_eq!(parse(&file).unwrap().origin, origin);

            let header = frames(&file).pop().unwrap();
            let field_name = b"basis";
            let has_origin_field = header
                .windows(field_name.len())
                .any(|window| window == field_name);
            assert_eq!(has_origin_field, origin != StateOrigin::Synced);

            let decoded: StateSummary = rmp_serde::from_slice(&header).unwrap();
            assert_eq!(decoded, summary());
        }
    }

    #[test]
    fn unknown_fields_of_the_header_are_skipped() {
        let mut by_name = rmp_serde::to_vec_named(&summary()).unwrap();
        // Adds two entries, `format: 4` and `later: [1]`. The map's first byte has their count.
        by_name[0] += 2;
        by_name.extend(b"\xa6format\x04\xa5later\x91\x01");

        for header in [by_name, with_more_fields(&summary())] {
            let writer = StateWriter::new(Vec::new()).unwrap();
            let file = writer.finish_with_header(&header).unwrap();
            assert_eq!(parse(&file.into()).unwrap().summary, summary());
        }
    }
}
