//! The journal: the orders since the state file was written, so that saving one costs the same
//! whatever the size of the state.
//!
//! Format 1 is a first line, and then a frame for each slice of records: its length, the time of
//! the write, the slice, and a hash. The hash is keyed with an id that the state file's header has.
//! So the journal of another file has no valid frame. Reading ends at the first invalid frame,
//! which a crash has cut short.
//!
//! Each write of the state file *compacts* the journal: it drops the frames from before that write.
//! A crash in between is harmless, since restoring a record twice changes nothing.

use std::{
    fs::File,
    io::{self, Write as _},
    path::Path,
};

use bytes::Bytes;
use phalanx_proto::proto::snapshot::SavedOrders;
use siphasher::sip::SipHasher13;

use super::origin::StateOrigin;
use crate::util::{
    clock,
    files::{self, Replacement},
};

const MAGIC: &[u8] = b"phalanx journal 1\n";
const HASH_LEN: usize = 8;
/// The file mode that lets only the owner read and write.
pub(super) const FILE_MODE: u32 = 0o600;

/// A run's journal.
pub(in crate::driver) struct OrderJournal {
    /// The id that the run's state files name.
    id: u64,
    /// `None` until the run has written its state file, and after a failed write.
    open: Option<OpenJournal>,
    /// The frames that the state file may lack.
    frames: Vec<u8>,
    /// The orders that are in the state file or in `frames`.
    saved: SavedOrders,
}

struct OpenJournal {
    file: File,
    /// The origin that the state file states. The journal cannot change it.
    origin: StateOrigin,
}

/// The contents of the journal when a write of the state file began.
pub(super) struct Checkpoint {
    pub(super) id: u64,
    frames_len: usize,
    orders: SavedOrders,
}

/// A slice of records from a journal.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Frame {
    /// When the frame was written, in Unix milliseconds.
    pub(super) written_ms: u64,
    pub(super) slice: Bytes,
}

impl Default for OrderJournal {
    fn default() -> Self {
        Self {
            id: clock::entropy(),
            open: None,
            frames: Vec::new(),
            saved: SavedOrders::default(),
        }
    }
}

impl OrderJournal {
    /// Marks the start of a write of the state file, which will have at least these `orders`.
    pub(super) const fn checkpoint(&self, orders: SavedOrders) -> Checkpoint {
        Checkpoint {
            id: self.id,
            frames_len: self.frames.len(),
            orders,
        }
    }

    /// Drops the frames before a checkpoint, whose state file is on the disk now.
    pub(super) fn compact(
        &mut self,
        path: &Path,
        checkpoint: Checkpoint,
        origin: StateOrigin,
    ) -> io::Result<()> {
        let was_open = self.open.take();
        self.frames.drain(..checkpoint.frames_len);
        if self.frames.is_empty() {
            self.saved = checkpoint.orders;
        }

        let file = match was_open {
            Some(open) if checkpoint.frames_len == 0 && path.exists() => open.file,
            _ => self.replace_file(path)?,
        };
        self.open = Some(OpenJournal { file, origin });
        Ok(())
    }

    fn replace_file(&self, path: &Path) -> io::Result<File> {
        let mut replacement = Replacement::new(path, FILE_MODE)?;
        replacement.write_all(MAGIC)?;
        replacement.write_all(&self.frames)?;

        let file = replacement.handle()?;
        let published = replacement.publish()?;
        files::sync_name(&published)?;
        Ok(file)
    }

    /// Removes the journal of a node that saves no records.
    pub(super) fn remove(&mut self, path: &Path) {
        self.open = None;
        self.frames.clear();
        let _ = files::remove(path); // usually there is none
    }

    /// Whether appending suffices to save a state of this origin.
    #[cfg_attr(
        not(all(feature = "control", unix)),
        expect(dead_code, reason = "only the control socket waits for the disk")
    )]
    pub(super) fn can_append(&self, origin: StateOrigin) -> bool {
        self.open.as_ref().is_some_and(|open| open.origin == origin)
    }

    /// Appends the slices that `next_slice` returns, and waits for the disk. After a failure, only
    /// a compaction makes the journal usable again: a frame that was cut short hides later ones.
    #[cfg_attr(
        not(any(test, all(feature = "control", unix))),
        expect(dead_code, reason = "only the control socket waits for the disk")
    )]
    pub(super) fn append(
        &mut self,
        written_ms: u64,
        mut next_slice: impl FnMut(&mut SavedOrders) -> io::Result<Option<Bytes>>,
    ) -> io::Result<()> {
        let mut open = self.open.take().ok_or(io::ErrorKind::NotFound)?;

        let start = self.frames.len();
        while let Some(slice) = next_slice(&mut self.saved)? {
            let frame = encode_frame(self.id, written_ms, &slice)?;
            self.frames.extend(frame);
        }

        if self.frames.len() > start {
            open.file.write_all(&self.frames[start..])?;
            open.file.sync_data()?;
        }

        self.open = Some(open);
        Ok(())
    }
}

fn encode_frame(id: u64, written_ms: u64, slice: &[u8]) -> io::Result<Vec<u8>> {
    let len = u32::try_from(slice.len()).map_err(io::Error::other)?;
    let mut frame = [&len.to_be_bytes()[..], &written_ms.to_be_bytes(), slice].concat();

    let hash = hash(id, &frame);
    frame.extend(hash);
    Ok(frame)
}

fn hash(id: u64, bytes: &[u8]) -> [u8; HASH_LEN] {
    SipHasher13::new_with_keys(id, 0).hash(bytes).to_be_bytes()
}

/// The valid frames of a journal for the state file with this id.
pub(super) fn parse(file: &Bytes, id: u64) -> Vec<Frame> {
    let mut remaining = file.strip_prefix(MAGIC).unwrap_or_default();

    let mut frames = Vec::new();
    while let Some((written_ms, slice, after_frame)) = split_frame(remaining, id) {
        let slice = file.slice_ref(slice);
        frames.push(Frame { written_ms, slice });
        remaining = after_frame;
    }
    frames
}

/// The time and the slice of the first frame, and the bytes after it.
fn split_frame(bytes: &[u8], id: u64) -> Option<(u64, &[u8], &[u8])> {
    let (len, after_len) = bytes.split_first_chunk()?;
    let (written_ms, after_time) = after_len.split_first_chunk()?;
    let len = usize::try_from(u32::from_be_bytes(*len)).ok()?;
    let (slice, after_slice) = after_time.split_at_checked(len)?;
    let (stored_hash, after_frame) = after_slice.split_first_chunk()?;

    let hashed = &bytes[..bytes.len() - after_slice.len()];
    if *stored_hash != hash(id, hashed) {
        return None;
    }

    Some((u64::from_be_bytes(*written_ms), slice, after_frame))
}

#[cfg(test)]
mod tests {
    use std::{fs, path::PathBuf};

    use super::*;

    fn open_journal(dir: &Path) -> (OrderJournal, PathBuf) {
        let path = dir.join("n.journal");
        let mut journal = OrderJournal::default();
        let checkpoint = journal.checkpoint(SavedOrders::default());
        journal
            .compact(&path, checkpoint, StateOrigin::Synced)
            .unwrap();
        (journal, path)
    }

    fn append(journal: &mut OrderJournal, text: &'static str) {
        let mut slice = Some(Bytes::from(text));
        journal.append(7, |_| Ok(slice.take())).unwrap();
    }

    fn slices(file: &[u8], id: u64) -> Vec<Bytes> {
        let frames = parse(&Bytes::copy_from_slice(file), id);
        frames.into_iter().map(|frame| frame.slice).collect()
    }

    #[test]
    fn a_journal_that_is_cut_or_changed_yields_the_frames_before_that_point() {
        let dir = tempfile::tempdir().unwrap();
        let (mut journal, path) = open_journal(dir.path());
        append(&mut journal, "first");
        let first_end = fs::read(&path).unwrap().len();
        append(&mut journal, "second");
        let intact = fs::read(&path).unwrap();

        assert_eq!(slices(&intact, journal.id), ["first", "second"]);
        for offset in 0..intact.len() {
            let expected = usize::from(offset >= first_end);
            assert_eq!(slices(&intact[..offset], journal.id).len(), expected);

            let mut changed = intact.clone();
            changed[offset] ^= 0x10;
            assert_eq!(slices(&changed, journal.id).len(), expected);
        }
    }

    #[test]
    fn the_journal_of_another_state_file_has_no_frames() {
        let dir = tempfile::tempdir().unwrap();
        let (mut journal, path) = open_journal(dir.path());
        append(&mut journal, "first");

        assert!(slices(&fs::read(path).unwrap(), journal.id ^ 1).is_empty());
    }

    #[test]
    fn a_compaction_keeps_the_frames_from_during_the_write_of_the_state_file() {
        let dir = tempfile::tempdir().unwrap();
        let (mut journal, path) = open_journal(dir.path());
        append(&mut journal, "before");
        let checkpoint = journal.checkpoint(SavedOrders::default());
        append(&mut journal, "during");

        journal
            .compact(&path, checkpoint, StateOrigin::Synced)
            .unwrap();
        append(&mut journal, "after");

        let file = fs::read(path).unwrap();
        assert_eq!(slices(&file, journal.id), ["during", "after"]);
    }

    #[test]
    fn the_bytes_of_format_1_are_read() {
        let file =
            b"phalanx journal 1\n\0\0\0\x02\0\0\0\0\0\0\0\x07hi\x6e\xed\x17\xd1\x67\x3b\x4c\xa3";
        let frame = Frame {
            written_ms: 7,
            slice: "hi".into(),
        };

        assert_eq!(parse(&Bytes::from_static(file), 1), [frame]);
    }
}
