//! The counterpart of `safe_path` for systems without Unix's owners and modes. It follows every
//! link. Its methods must keep the names and signatures that they have in `SafePath`.

use std::{
    ffi::OsStr,
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

/// The path of a file, which need not exist.
#[derive(Debug)]
pub(super) struct PlainPath(PathBuf);

#[expect(clippy::unnecessary_wraps, reason = "the signatures match `SafePath`")]
impl PlainPath {
    pub(super) fn for_target(path: &Path) -> io::Result<Self> {
        Ok(Self(fs::canonicalize(path).unwrap_or_else(|_| path.into())))
    }

    pub(super) fn for_name(path: &Path) -> io::Result<Self> {
        Ok(Self(path.into()))
    }

    pub(super) fn create_folders(path: &Path) -> io::Result<()> {
        fs::create_dir_all(path)
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    pub(super) fn sibling(&self, name: &OsStr) -> Self {
        Self(self.0.with_file_name(name))
    }

    pub(super) fn open(&self) -> io::Result<File> {
        File::open(&self.0)
    }

    pub(super) fn open_to_write(&self) -> io::Result<File> {
        File::options().read(true).write(true).open(&self.0)
    }

    pub(super) fn open_or_create(&self, _mode: u32) -> io::Result<File> {
        File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .open(&self.0)
    }

    pub(super) fn create_new(&self, _mode: u32) -> io::Result<File> {
        File::create_new(&self.0)
    }

    pub(super) fn remove(&self) -> io::Result<()> {
        fs::remove_file(&self.0)
    }

    pub(super) fn remove_folder(&self) -> io::Result<()> {
        fs::remove_dir(&self.0)
    }

    pub(super) fn rename_to(&self, target: &Self) -> io::Result<()> {
        fs::rename(&self.0, &target.0)
    }

    pub(super) fn link_to(&self, target: &Self) -> io::Result<()> {
        fs::hard_link(&self.0, &target.0)
    }

    pub(super) fn create_replacement(&self, draft: &Self, mode: u32) -> io::Result<File> {
        let file = draft.create_new(mode)?;
        if let Ok(metadata) = fs::metadata(&self.0) {
            file.set_permissions(metadata.permissions())?;
        }
        Ok(file)
    }
}
