//! Replaces files atomically, notices their changes, and makes new names survive a power failure.

use std::{
    ffi::OsString,
    fs::{self, File, Metadata},
    io::{self, Write},
    path::{Path, PathBuf},
    time::SystemTime,
};

/// The most symbolic links that are followed, as in Linux.
const LINKS_MAX: usize = 40;

/// The next contents of a file, in a hidden draft beside it. Dropping it removes the draft and leaves the file alone.
#[derive(Debug)]
pub struct Replacement {
    file: File,
    /// `None` once it has been renamed.
    draft: Option<PathBuf>,
    target: PathBuf,
}

impl Replacement {
    /// Begins to replace the file that `path` leads to, and keeps its mode, owner, group and extended attributes as far
    /// as this user may set them. A new file gets `mode`, less the umask. Another hard link keeps the old contents.
    ///
    /// The draft has a fixed name, so that crashes leave one at most. A file must therefore have only one writer.
    ///
    /// # Errors
    /// If the draft cannot be made.
    pub fn of(path: &Path, mode: u32) -> io::Result<Self> {
        let target = follow_links(path);
        let draft = beside(&target, "new");
        let _ = fs::remove_file(&draft); // if it stays, creating it fails
        let Ok(old) = fs::metadata(&target) else { return Self::create(draft, target, mode) };
        let replacement = Self::create(draft, target, 0o600)?;
        replacement.inherit(&old)?;
        Ok(replacement)
    }

    /// Begins a file that takes nothing from its predecessor, and replaces a link and not its target. Whoever has planted
    /// either must not get a key.
    ///
    /// # Errors
    /// If the draft cannot be made.
    pub fn anew(path: &Path, mode: u32) -> io::Result<Self> {
        let draft = hidden(path, &format!(".{}.tmp", uuid::Uuid::new_v4().simple()));
        Self::create(draft, path.into(), mode)
    }

    #[cfg_attr(not(unix), expect(unused_variables, reason = "only Unix has modes"))]
    fn create(draft: PathBuf, target: PathBuf, mode: u32) -> io::Result<Self> {
        let mut options = File::options();
        options.write(true).create_new(true); // never through a link that someone else put there
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, mode);
        Ok(Self { file: options.open(&draft)?, draft: Some(draft), target })
    }

    fn inherit(&self, old: &Metadata) -> io::Result<()> {
        #[cfg(unix)]
        {
            use std::os::unix::fs::{MetadataExt as _, fchown};
            // Apart, since a member of the group may set it, but only root may set the owner.
            let _ = fchown(&self.file, None, Some(old.gid()));
            let _ = fchown(&self.file, Some(old.uid()), None);
        }
        #[cfg(all(feature = "control", target_os = "linux"))]
        copy_attributes(&self.target, &self.file);
        self.file.set_permissions(old.permissions()) // last, because a new owner clears the set-id bits
    }

    /// Flushes the contents to disk. Publishing does that too.
    ///
    /// # Errors
    /// If the disk fails or is full.
    pub fn sync(&self) -> io::Result<()> {
        self.file.sync_all()
    }

    /// Puts the draft in the file's place. Returns that place, whose name is durable only after `sync_name`.
    ///
    /// # Errors
    /// If the draft cannot be flushed or renamed. The file is then as it was.
    pub fn publish(mut self) -> io::Result<PathBuf> {
        self.sync()?;
        if let Some(draft) = &self.draft {
            fs::rename(draft, &self.target)?;
        }
        self.draft = None;
        Ok(self.target.clone())
    }

    /// Gives the draft the file's name by a link, which never replaces a file.
    ///
    /// # Errors
    /// If the file exists, or the file system has no hard links.
    pub fn publish_if_absent(&self) -> io::Result<()> {
        self.sync()?;
        self.draft.as_ref().map_or(Ok(()), |draft| fs::hard_link(draft, &self.target))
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
            let _ = fs::remove_file(draft); // the caller gets the original error
        }
    }
}

/// Replaces a file's contents as [`Replacement::of`] does, and returns its place.
///
/// # Errors
/// If it cannot be written. It is then as it was.
pub fn replace(path: &Path, contents: &[u8]) -> io::Result<PathBuf> {
    let mut replacement = Replacement::of(path, 0o666)?;
    replacement.write_all(contents)?;
    replacement.publish()
}

/// A hidden path next to `path`, which patterns such as `include *.conf` do not match.
#[must_use]
pub fn beside(path: &Path, what: &str) -> PathBuf {
    hidden(path, &format!(".phalanx-{what}"))
}

fn hidden(path: &Path, suffix: &str) -> PathBuf {
    let mut name = OsString::from(".");
    name.push(path.file_name().unwrap_or_default());
    name.push(suffix);
    path.with_file_name(name)
}

/// The end of a chain of symbolic links, which need not exist.
fn follow_links(path: &Path) -> PathBuf {
    let mut path = PathBuf::from(path);
    for _ in 0..LINKS_MAX {
        let Ok(next) = fs::read_link(&path) else { break };
        path = parent(&path).join(next);
    }
    path
}

/// Copies the extended attributes that this user may set. Access control lists and security labels are among them.
#[cfg(all(feature = "control", target_os = "linux"))]
fn copy_attributes(from: &Path, to: &File) {
    use rustix::fs::{XattrFlags, fremovexattr, fsetxattr, getxattr, listxattr};

    /// Linux's limit for the list of names, and for a value.
    const LEN_MAX: usize = 64 * 1024;
    let _ = fremovexattr(to, "system.posix_acl_access"); // the directory's default, which the old file may lack
    let mut names = vec![0_u8; LEN_MAX];
    let mut value = vec![0_u8; LEN_MAX];
    let names_len = listxattr(from, &mut names[..]).unwrap_or(0);
    for name in names[..names_len].split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        if let Ok(len) = getxattr(from, name, &mut value[..]) {
            let _ = fsetxattr(to, name, &value[..len], XattrFlags::empty());
        }
    }
}

/// A file's state at one moment. It differs once the file has been written or replaced, also if its size and its time
/// of modification were kept.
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
    pub fn of(path: &Path) -> Option<Self> {
        #[cfg(unix)]
        use std::os::unix::fs::MetadataExt as _;

        let file = fs::metadata(path).ok().filter(Metadata::is_file)?;
        Some(Self {
            len: file.len(),
            modified: file.modified().ok(),
            #[cfg(unix)]
            inode: (file.ino(), file.ctime(), file.ctime_nsec()),
        })
    }
}

/// Renames a file durably, replacing `to`.
pub(crate) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_name(to)
}

/// Makes a new name durable, by flushing its directory.
pub(crate) fn sync_name(path: &Path) -> io::Result<()> {
    sync(parent(path))
}

/// Creates a directory and its missing parents.
pub(crate) fn create_dir(dir: &Path) -> io::Result<()> {
    let missing: Vec<PathBuf> = dir
        .ancestors()
        .take_while(|dir| !dir.as_os_str().is_empty() && !dir.exists())
        .map(Into::into)
        .collect();
    fs::create_dir_all(dir)?;
    missing.iter().try_for_each(|made| sync_name(made))
}

/// Flushes a directory's entries to disk.
pub(crate) fn sync(dir: &Path) -> io::Result<()> {
    #[cfg(test)]
    tests::SYNCED.with_borrow_mut(|synced| synced.push(dir.into()));
    // Other systems cannot open a directory.
    #[cfg(unix)]
    match fs::File::open(dir).and_then(|dir| dir.sync_all()) {
        // Some file systems cannot sync a directory.
        Err(error) if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) => {}
        synced => return synced,
    }
    Ok(())
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."))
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
        use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, symlink};

        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("real");
        let link = dir.path().join("link");
        symlink("real", &link).unwrap();
        replace(&link, b"1").unwrap(); // the link leads nowhere yet
        let _ = chown(&path, Some(4_321), Some(1_234)); // only root may
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        let rights = || fs::metadata(&path).map(|file| (file.mode(), file.uid(), file.gid())).unwrap();
        let before = rights();
        replace(&link, b"2").unwrap();
        assert_eq!((fs::read(&path).unwrap(), rights()), (b"2".to_vec(), before));
        assert!(fs::symlink_metadata(&link).unwrap().is_symlink());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2, "nothing else is left");
    }

    #[cfg(all(feature = "control", target_os = "linux"))]
    #[test]
    fn a_replaced_file_keeps_its_access_control_list() {
        use rustix::fs::{XattrFlags, getxattr, setxattr};

        // Version 2, then tag, rights and id: the owner, the user 33, the group, the mask and the others.
        let entries = [(1, 6, u32::MAX), (2, 4, 33), (4, 0, u32::MAX), (16, 4, u32::MAX), (32, 0, u32::MAX)];
        let words = entries.into_iter().flat_map(|(tag, rights, id)| [tag | rights << 16, id]);
        let list: Vec<u8> = std::iter::once(2).chain(words).flat_map(u32::to_le_bytes).collect();
        let file = tempfile::NamedTempFile::new().unwrap();
        setxattr(file.path(), "system.posix_acl_access", &list, XattrFlags::empty()).unwrap();
        replace(file.path(), b"new").unwrap();
        let mut kept = [0_u8; 256];
        let len = getxattr(file.path(), "system.posix_acl_access", &mut kept[..]).unwrap();
        assert_eq!(kept[..len], list);
    }

    #[test]
    fn a_replacement_that_is_dropped_or_finds_a_file_changes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("f");
        replace(&path, b"old").unwrap();
        let stamp = FileStamp::of(&path);
        let mut replacement = Replacement::anew(&path, 0o600).unwrap();
        replacement.write_all(b"new").unwrap();
        assert_eq!(replacement.publish_if_absent().unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        drop(replacement);
        assert_eq!((fs::read(&path).unwrap(), FileStamp::of(&path)), (b"old".to_vec(), stamp));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
        replace(&path, b"new").unwrap();
        assert_ne!(FileStamp::of(&path), stamp);
    }

    #[test]
    fn a_renamed_file_and_a_new_directory_are_synced_where_their_names_are() {
        let dir = tempfile::tempdir().unwrap();
        let below = dir.path().join("a/b");
        create_dir(&below).unwrap();
        assert_eq!(SYNCED.take(), [dir.path().join("a"), dir.path().into()]);
        create_dir(&below).unwrap();
        assert_eq!(SYNCED.take(), [""; 0].map(PathBuf::from), "it was there");
        fs::write(below.join("new"), "x").unwrap();
        rename(&below.join("new"), &below.join("old")).unwrap();
        assert_eq!((SYNCED.take(), fs::read(below.join("old")).unwrap()), (vec![below], b"x".to_vec()));
        assert_eq!(parent(Path::new("old")), Path::new("."));
    }
}
