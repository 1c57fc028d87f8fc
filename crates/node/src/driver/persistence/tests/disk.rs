//! A model of a disk, which tells what a kill or a power cut would leave of a node's folder.
//!
//! It knows nothing of the format. It remembers each file's bytes at its last flush, and the
//! folder's names at its last flush.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs::{self, File},
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
};

use crate::util::sync::lock;

const SECTOR_LEN: usize = 512;

type Observer = Arc<dyn Fn(&DiskEvent<'_>) + Send + Sync>;

static OBSERVERS: Mutex<BTreeMap<PathBuf, Observer>> = Mutex::new(BTreeMap::new());

pub(in super::super) enum DiskEvent<'a> {
    Changed,
    Flushed(&'a File),
    FolderFlushed,
}

/// Passes an event of a state file to the observer of its folder.
pub(in super::super) fn observe(state_file: &Path, event: &DiskEvent<'_>) {
    let observer = lock(&OBSERVERS).get(state_file.parent().unwrap()).cloned();
    if let Some(observer) = observer {
        observer(event);
    }
}

pub(super) fn set_observer(dir: &Path, observer: impl Fn(&DiskEvent<'_>) + Send + Sync + 'static) {
    lock(&OBSERVERS).insert(dir.into(), Arc::new(observer));
}

pub(super) fn remove_observer(dir: &Path) {
    lock(&OBSERVERS).remove(dir);
}

/// The files of a folder.
pub(super) type FolderImage = BTreeMap<OsString, Vec<u8>>;

pub(super) struct DiskModel {
    dir: PathBuf,
    /// The files are kept open, so that they stay readable and their inodes are not reused.
    flushed_names: BTreeMap<OsString, File>,
    flushed_contents: BTreeMap<u64, (File, Vec<u8>)>,
    /// The files at the previous event.
    previous: FolderImage,
}

impl DiskModel {
    /// Begins with a folder that is flushed.
    pub(super) fn new(dir: &Path) -> Self {
        let mut model = Self {
            dir: dir.into(),
            flushed_names: open_all(dir),
            flushed_contents: BTreeMap::new(),
            previous: read_all(dir),
        };

        for file in open_all(dir).values() {
            model.apply(&DiskEvent::Flushed(file));
        }
        model
    }

    pub(super) fn apply(&mut self, event: &DiskEvent<'_>) {
        match event {
            DiskEvent::Changed => {}
            DiskEvent::Flushed(file) => {
                let flushed = (file.try_clone().unwrap(), contents(file));
                self.flushed_contents.insert(inode(file), flushed);
            }
            DiskEvent::FolderFlushed => self.flushed_names = open_all(&self.dir),
        }
    }

    /// Remembers the files, so that a kill at the next event can interrupt a write.
    pub(super) fn remember_files(&mut self) {
        self.previous = read_all(&self.dir);
    }

    /// The files after a kill during the last append.
    pub(super) fn after_kill(&self, rng: &mut fastrand::Rng) -> FolderImage {
        let mut image = read_all(&self.dir);
        for (name, bytes) in &mut image {
            if let Some(previous) = self.previous.get(name)
                && bytes.starts_with(previous)
            {
                bytes.truncate(rng.usize(previous.len()..=bytes.len()));
            }
        }
        image
    }

    /// The files after a power cut. Anything that was not flushed may be there or not.
    pub(super) fn after_power_cut(&self, rng: &mut fastrand::Rng) -> FolderImage {
        let current_names = open_all(&self.dir);
        let names = if rng.bool() {
            &current_names
        } else {
            &self.flushed_names
        };

        let mut image = FolderImage::new();
        for (name, file) in names {
            let flushed = self.flushed_contents.get(&inode(file));
            let flushed = flushed.map_or_default(|(_, bytes)| bytes.as_slice());
            image.insert(name.clone(), tear(flushed, contents(file), rng));
        }
        image
    }
}

/// Loses all unflushed bytes, or some sectors and the end.
fn tear(flushed: &[u8], mut current: Vec<u8>, rng: &mut fastrand::Rng) -> Vec<u8> {
    if rng.bool() || current.len() < flushed.len() {
        return flushed.into();
    }

    current.truncate(rng.usize(flushed.len()..=current.len()));
    let mut old = flushed.to_vec();
    old.resize(current.len(), 0);

    let sectors = current.chunks_mut(SECTOR_LEN).zip(old.chunks(SECTOR_LEN));
    for (sector, old_sector) in sectors {
        if rng.u8(..8) == 0 {
            sector.copy_from_slice(old_sector);
        }
    }
    current
}

fn open_all(dir: &Path) -> BTreeMap<OsString, File> {
    let entries = fs::read_dir(dir).unwrap().map(Result::unwrap);
    entries
        .map(|entry| (entry.file_name(), File::open(entry.path()).unwrap()))
        .collect()
}

pub(super) fn read_all(dir: &Path) -> FolderImage {
    let files = open_all(dir).into_iter();
    files.map(|(name, file)| (name, contents(&file))).collect()
}

pub(super) fn write_all(dir: &Path, image: &FolderImage) {
    for (name, bytes) in image {
        fs::write(dir.join(name), bytes).unwrap();
    }
}

fn inode(file: &File) -> u64 {
    file.metadata().unwrap().ino()
}

fn contents(file: &File) -> Vec<u8> {
    let len = usize::try_from(file.metadata().unwrap().len()).unwrap();
    let mut bytes = vec![0; len];
    file.read_exact_at(&mut bytes, 0).unwrap();
    bytes
}
