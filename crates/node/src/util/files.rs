//! Replaces files atomically, detects their changes, and makes new names survive a power failure.
//!
//! Every file that phalanx writes, or reads back, goes through these functions. They follow only
//! the symbolic links of root and of the process's user, in any part of a path.

#[cfg(not(unix))]
mod plain_path;
#[cfg(unix)]
mod safe_path;

use std::{
    ffi::OsString,
    fs::{self, File, Metadata},
    io::{self, Read as _, Write},
    path::{Path, PathBuf},
    time::SystemTime,
};

#[cfg(not(unix))]
use self::plain_path::PlainPath as SafePath;
#[cfg(unix)]
use self::safe_path::SafePath;

/// The mode of a new file that is not secret. The umask restricts it further.
const DEFAULT_FILE_MODE: u32 = 0o666;

/// The next contents of a file, in a draft: a hidden temporary file beside it. Dropping the
/// replacement removes the draft and leaves the file unchanged.
#[derive(Debug)]
pub struct Replacement {
    file: File,
    /// `None` once the draft has been renamed.
    draft: Option<SafePath>,
    target: SafePath,
}

impl Replacement {
    /// Begins to replace the file that `path` leads to, and keeps its mode, owner, group and
    /// extended attributes as far as this user may set them. A new file gets `mode`, less the
    /// umask. Another hard link keeps the old contents.
    ///
    /// The draft has a fixed name, so that crashes leave one at most. A file must therefore have
    /// only one writer.
    ///
    /// # Errors
    /// If the draft cannot be created.
    pub fn new(path: &Path, mode: u32) -> io::Result<Self> {
        let target = SafePath::for_target(path)?;
        let draft = draft_of(&target);

        let _ = draft.remove(); // if an old draft remains, the next step fails
        let file = target.create_replacement(&draft, mode)?;

        Ok(Self {
            file,
            draft: Some(draft),
            target,
        })
    }

    /// Begins a file that inherits nothing from the old file. If `path` is a link, the link itself
    /// is replaced. An attacker who has planted the old file or the link must not obtain a key.
    ///
    /// # Errors
    /// If the draft cannot be created.
    pub fn without_inheriting(path: &Path, mode: u32) -> io::Result<Self> {
        let target = SafePath::for_name(path)?;
        let suffix = format!(".{}.tmp", uuid::Uuid::new_v4().simple());
        let draft = target.sibling(&hidden_name(path, &suffix));
        let file = draft.create_new(mode)?;

        Ok(Self {
            file,
            draft: Some(draft),
            target,
        })
    }

    /// Removes the draft that a crash has left after [`new`](Self::new).
    pub(crate) fn remove_draft(path: &Path) -> io::Result<()> {
        draft_of(&SafePath::for_target(path)?).remove()
    }

    /// A handle to the contents, also once they are published.
    #[cfg(all(test, unix))]
    pub(crate) fn handle(&self) -> io::Result<File> {
        self.file.try_clone()
    }

    /// Flushes the contents to disk. Publishing does that too.
    ///
    /// # Errors
    /// If the disk fails or is full.
    pub fn sync(&self) -> io::Result<()> {
        self.file.sync_all()
    }

    /// Renames the draft over the file. Returns the file's resolved path, whose name is durable
    /// only after `sync_name`.
    ///
    /// # Errors
    /// If the draft cannot be flushed or renamed. The file is then unchanged.
    pub fn publish(mut self) -> io::Result<PathBuf> {
        self.sync()?;

        if let Some(draft) = &self.draft {
            draft.rename_to(&self.target)?;
        }
        self.draft = None;

        Ok(self.target.path().into())
    }

    /// Gives the draft the file's name with a hard link, which never replaces an existing file.
    ///
    /// # Errors
    /// If the file exists, or the file system has no hard links.
    pub fn publish_if_absent(&self) -> io::Result<()> {
        self.sync()?;

        match &self.draft {
            Some(draft) => draft.link_to(&self.target),
            None => Ok(()),
        }
    }
}

impl Write for Replacement {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Drop for Replacement {
    fn drop(&mut self) {
        if let Some(draft) = &self.draft {
            let _ = draft.remove(); // the caller gets the original error
        }
    }
}

fn draft_of(target: &SafePath) -> SafePath {
    target.sibling(&hidden_name(target.path(), ".phalanx-new"))
}

/// Replaces a file's contents as [`Replacement::new`] does, and returns its resolved path.
///
/// # Errors
/// If the file cannot be written. It is then unchanged.
pub fn replace(path: &Path, contents: &[u8]) -> io::Result<PathBuf> {
    let mut replacement = Replacement::new(path, DEFAULT_FILE_MODE)?;
    replacement.write_all(contents)?;
    replacement.publish()
}

/// Reads a file that phalanx has written, or whose contents it may copy to another file.
///
/// # Errors
/// If it cannot be read, is not a regular file, or lies behind another user's link.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut contents = Vec::new();
    open(path)?.read_to_end(&mut contents)?;
    Ok(contents)
}

/// Reads a text file as [`read`] does.
///
/// # Errors
/// Fails like that function, and if the file is not UTF-8.
pub fn read_text(path: &Path) -> io::Result<String> {
    let file = open(path)?;
    io::read_to_string(file)
}

/// Opens a regular file for reading.
///
/// # Errors
/// Fails like [`read`].
pub fn open(path: &Path) -> io::Result<File> {
    let file = SafePath::for_target(path)?.open()?;
    if !file.metadata()?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }

    Ok(file)
}

/// Opens an existing file for writing at any offset.
pub(crate) fn open_to_write(path: &Path) -> io::Result<File> {
    SafePath::for_target(path)?.open_to_write()
}

/// Whether `path` still leads to an open file. Only Unix can tell it from a new file of that name.
pub(crate) fn is_at(file: &File, path: &Path) -> bool {
    let (Ok(open), Ok(named)) = (file.metadata(), fs::metadata(path)) else {
        return false;
    };

    #[cfg(unix)]
    {
        use std::os::unix::fs::MetadataExt as _;
        (open.dev(), open.ino()) == (named.dev(), named.ino())
    }
    #[cfg(not(unix))]
    {
        open.len() == named.len()
    }
}

/// Creates an empty file that serves as a flag. An existing file is left unchanged.
///
/// # Errors
/// If it cannot be created, or lies behind another user's link.
pub fn create_marker(path: &Path) -> io::Result<File> {
    SafePath::for_target(path)?.open_or_create(DEFAULT_FILE_MODE)
}

/// Creates a file for reading and appending, with `mode` less the umask.
///
/// # Errors
/// If the name is taken, even by a link, or its folder lies behind another user's link.
pub fn create_new(path: &Path, mode: u32) -> io::Result<File> {
    SafePath::for_name(path)?.create_new(mode)
}

/// Opens or creates a file to take a lock on. It is never a link.
pub fn open_lock(path: &Path) -> io::Result<File> {
    SafePath::for_name(path)?.open_or_create(0o600)
}

/// Like [`open_lock`], and gives a new file to its folder's owner. One run as root must not lock
/// that user out.
pub(crate) fn open_lock_of_folder_owner(path: &Path) -> io::Result<File> {
    let Ok(file) = create_new(path, 0o600) else {
        return open_lock(path); // it exists, or the error recurs
    };

    #[cfg(unix)]
    if let Ok(folder) = fs::metadata(parent(path)) {
        use std::os::unix::fs::{MetadataExt as _, fchown};
        let _ = fchown(&file, Some(folder.uid()), None); // only root may
    }
    Ok(file)
}

/// The bytes that this user may still write beside a file; `None` if that is unknown.
#[cfg_attr(not(unix), expect(unused_variables, reason = "only Unix tells"))]
pub(crate) fn free_space(path: &Path) -> Option<u64> {
    #[cfg(unix)]
    if let Ok(disk) = rustix::fs::statvfs(parent(path))
        && disk.f_blocks > 0
    {
        return Some(disk.f_bavail.saturating_mul(disk.f_frsize));
    }

    None
}

/// Gives a file a second name, durably.
pub(crate) fn link(from: &Path, to: &Path) -> io::Result<()> {
    SafePath::for_target(from)?.link_to(&SafePath::for_name(to)?)?;
    sync_name(to)
}

/// Removes a file, or a link and not its target.
///
/// # Errors
/// If it cannot be removed, or its folder lies behind another user's link.
pub fn remove(path: &Path) -> io::Result<()> {
    SafePath::for_name(path)?.remove()
}

/// Removes an empty directory.
pub fn remove_dir(dir: &Path) -> io::Result<()> {
    SafePath::for_name(dir)?.remove_folder()
}

/// Checks that `path` leads through no link of another user. This is for diagnostics, and for
/// system calls that accept only a path.
///
/// # Errors
/// If it does, or a folder on the way cannot be entered.
pub fn check_links(path: &Path) -> io::Result<()> {
    SafePath::for_target(path).map(drop)
}

/// Sets the mode of a socket or a directory, and never of a link's target.
#[cfg(unix)]
pub fn set_mode(path: &Path, mode: u32) -> io::Result<()> {
    SafePath::for_name(path)?.set_mode(mode)
}

/// Sets the group of a file, and never of a link's target.
#[cfg(all(feature = "control", unix))]
pub fn set_group(path: &Path, group: u32) -> io::Result<()> {
    SafePath::for_name(path)?.set_group(group)
}

/// Creates one directory that only this user may enter.
#[cfg(all(feature = "control", unix))]
pub fn create_private_dir(dir: &Path) -> io::Result<()> {
    SafePath::for_name(dir)?.create_folder(0o700)
}

/// Whether a user is root or the user of this process.
#[cfg(unix)]
pub fn is_trusted_user(user: u32) -> bool {
    const ROOT: u32 = 0;

    user == ROOT || user == rustix::process::geteuid().as_raw()
}

/// A hidden path next to `path`, which patterns such as `include *.conf` do not match.
#[must_use]
pub fn hidden_sibling(path: &Path, purpose: &str) -> PathBuf {
    path.with_file_name(hidden_name(path, &format!(".phalanx-{purpose}")))
}

fn hidden_name(path: &Path, suffix: &str) -> OsString {
    let mut name = OsString::from(".");
    name.push(path.file_name().unwrap_or_default());
    name.push(suffix);
    name
}

/// A snapshot of a file's metadata. The stamp changes once the file has been written or replaced,
/// even if the file's size and modification time were preserved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FileStamp {
    len: u64,
    modified: Option<SystemTime>,
    /// The inode, and the seconds and nanoseconds of its last change.
    #[cfg(unix)]
    inode: (u64, i64, i64),
}

impl FileStamp {
    /// The stamp of a regular file; `None` if there is none.
    #[must_use]
    pub fn for_path(path: &Path) -> Option<Self> {
        #[cfg(unix)]
        use std::os::unix::fs::MetadataExt as _;

        let metadata = fs::metadata(path).ok().filter(Metadata::is_file)?;
        Some(Self {
            len: metadata.len(),
            modified: metadata.modified().ok(),
            #[cfg(unix)]
            inode: (metadata.ino(), metadata.ctime(), metadata.ctime_nsec()),
        })
    }
}

/// Renames a file durably, replacing `to`.
pub(crate) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    rename_without_sync(from, to)?;
    sync_name(to)
}

fn rename_without_sync(from: &Path, to: &Path) -> io::Result<()> {
    let source = SafePath::for_name(from)?;
    let target = SafePath::for_name(to)?;
    source.rename_to(&target)
}

/// Makes a new name durable, by flushing its directory.
pub fn sync_name(path: &Path) -> io::Result<()> {
    sync_dir(parent(path))
}

/// Creates a directory and its missing parents.
///
/// # Errors
/// If one cannot be created, or lies behind another user's link.
pub fn create_dir(dir: &Path) -> io::Result<()> {
    // A relative path's last ancestor is the empty path, which names no directory to create.
    let missing_dirs: Vec<PathBuf> = dir
        .ancestors()
        .take_while(|dir| !dir.as_os_str().is_empty() && !dir.exists())
        .map(Into::into)
        .collect();

    SafePath::create_folders(dir)?;
    for created_dir in &missing_dirs {
        sync_name(created_dir)?;
    }

    Ok(())
}

/// Flushes a directory's entries to disk.
#[cfg_attr(
    not(unix),
    allow(unused_variables, reason = "only Unix can flush a directory")
)]
pub(crate) fn sync_dir(dir: &Path) -> io::Result<()> {
    #[cfg(test)]
    tests::SYNCED.with_borrow_mut(|synced| synced.push(dir.into()));

    // Other systems cannot open a directory.
    #[cfg(unix)]
    if let Err(error) = fs::File::open(dir).and_then(|dir| dir.sync_all()) {
        // Some file systems cannot sync a directory.
        let is_unsupported = matches!(
            error.kind(),
            io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported
        );
        if !is_unsupported {
            return Err(error);
        }
    }

    Ok(())
}

/// The directory that contains `path`. It is `.` for a path that is only a name.
fn parent(path: &Path) -> &Path {
    path.parent()
        .filter(|dir| !dir.as_os_str().is_empty())
        .unwrap_or(Path::new("."))
}

#[cfg(test)]
pub(crate) mod tests {
    use std::cell::RefCell;

    use super::*;

    thread_local! {
        /// The directories that this thread has synced.
        pub(crate) static SYNCED: RefCell<Vec<PathBuf>> = RefCell::default();
    }

    #[cfg(unix)]
    #[test]
    fn a_replaced_file_keeps_everything_but_its_contents() {
        use std::os::unix::fs::{PermissionsExt as _, chown, symlink};

        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("real");
        let link = dir.path().join("link");
        symlink("real", &link).unwrap();
        replace(&link, b"1").unwrap(); // the link's target does not exist yet

        let _ = chown(&path, Some(4_321), Some(1_234)); // only root may
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        let before = mode_and_owners(&path);

        replace(&link, b"2").unwrap();

        assert_eq!(fs::read(&path).unwrap(), b"2");
        assert_eq!(mode_and_owners(&path), before);
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
        let entries = fs::read_dir(dir.path()).unwrap().count();
        assert_eq!(entries, 2, "no draft remains");
    }

    #[cfg(unix)]
    fn mode_and_owners(path: &Path) -> (u32, u32, u32) {
        use std::os::unix::fs::MetadataExt as _;

        let metadata = fs::metadata(path).unwrap();
        (metadata.mode(), metadata.uid(), metadata.gid())
    }

    #[cfg(unix)]
    #[test]
    fn own_links_are_followed_in_every_part_of_a_path_but_not_in_a_loop() {
        use std::os::unix::fs::symlink;

        let dir = tempfile::tempdir().unwrap();
        create_dir(&dir.path().join("real/inner")).unwrap();
        symlink(dir.path().join("real/inner"), dir.path().join("folder")).unwrap();
        symlink("../file", dir.path().join("real/inner/link")).unwrap();

        replace(&dir.path().join("folder/link"), b"1").unwrap();
        assert_eq!(read(&dir.path().join("folder/../file")).unwrap(), b"1");
        assert_eq!(fs::read(dir.path().join("real/file")).unwrap(), b"1");

        symlink("circle", dir.path().join("circle")).unwrap();
        assert!(replace(&dir.path().join("circle"), b"1").is_err());
        assert!(create_dir(&dir.path().join("circle/below")).is_err());
    }

    #[cfg(unix)]
    #[test]
    fn a_folder_that_is_swapped_for_a_link_does_not_redirect_a_replacement() {
        let dir = tempfile::tempdir().unwrap();
        let [folder, moved, other] = ["folder", "moved", "other"].map(|name| dir.path().join(name));
        create_dir(&folder).unwrap();
        create_dir(&other).unwrap();

        let replacement = Replacement::new(&folder.join("f"), 0o600).unwrap();
        fs::rename(&folder, &moved).unwrap();
        std::os::unix::fs::symlink(&other, &folder).unwrap();
        replacement.publish().unwrap();

        assert!(moved.join("f").exists() && !other.join("f").exists());
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_replaced_file_keeps_its_access_control_list() {
        use rustix::fs::{XattrFlags, getxattr, setxattr};

        const VERSION: u32 = 2;
        const NO_ID: u32 = u32::MAX;
        const RIGHTS_SHIFT: u32 = 16;

        // Each entry of the list has a tag, rights and an id.
        let owner = (1, 0o6, NO_ID);
        let user_33 = (2, 0o4, 33);
        let group = (4, 0o0, NO_ID);
        let mask = (16, 0o4, NO_ID);
        let others = (32, 0o0, NO_ID);

        let mut words = vec![VERSION];
        for (tag, rights, id) in [owner, user_33, group, mask, others] {
            let tag_and_rights = tag | (rights << RIGHTS_SHIFT);
            words.extend([tag_and_rights, id]);
        }
        let list: Vec<u8> = words.into_iter().flat_map(u32::to_le_bytes).collect();

        let file = tempfile::NamedTempFile::new().unwrap();
        let attribute = "system.posix_acl_access";
        setxattr(file.path(), attribute, &list, XattrFlags::empty()).unwrap();

        replace(file.path(), b"new").unwrap();

        let mut stored = [0_u8; 256];
        let len = getxattr(file.path(), attribute, &mut stored[..]).unwrap();
        assert_eq!(stored[..len], list);
    }

    #[test]
    fn a_dropped_or_refused_replacement_leaves_the_file_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        replace(&path, b"old").unwrap();
        let stamp = FileStamp::for_path(&path);

        let mut replacement = Replacement::without_inheriting(&path, 0o600).unwrap();
        replacement.write_all(b"new").unwrap();
        let error = replacement.publish_if_absent().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AlreadyExists);

        drop(replacement);
        assert_eq!(fs::read(&path).unwrap(), b"old");
        assert_eq!(FileStamp::for_path(&path), stamp);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);

        replace(&path, b"new").unwrap();
        assert_ne!(FileStamp::for_path(&path), stamp);
    }

    #[test]
    fn the_parent_of_a_renamed_file_or_a_new_directory_is_synced() {
        let dir = tempfile::tempdir().unwrap();
        let nested = dir.path().join("a/b");

        create_dir(&nested).unwrap();
        assert_eq!(SYNCED.take(), [dir.path().join("a"), dir.path().into()]);

        create_dir(&nested).unwrap();
        assert_eq!(SYNCED.take(), Vec::<PathBuf>::new(), "nothing was created");

        fs::write(nested.join("new"), "x").unwrap();
        rename(&nested.join("new"), &nested.join("old")).unwrap();
        assert_eq!(fs::read(nested.join("old")).unwrap(), b"x");
        assert_eq!(SYNCED.take(), [nested]);

        assert_eq!(parent(Path::new("old")), Path::new("."));
    }
}
