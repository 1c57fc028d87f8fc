//! Resolves the path of a file that phalanx writes, and follows only the symbolic links of root and
//! of its own user.
//!
//! An agent that runs as root may write into a folder of the balancer's user, who could link to any
//! other file. That user could also swap a folder for a link after a check. So each folder is
//! opened relative to its parent, and every operation uses the open folder and follows no link.

use std::{
    ffi::{OsStr, OsString},
    fs::File,
    io::{self, ErrorKind},
    os::{fd::OwnedFd, unix::ffi::OsStrExt as _},
    path::{Component, Path, PathBuf},
    sync::Arc,
};

use phalanx_proto::util::display;
use rustix::{
    fs::{self, AtFlags, CWD, FileType, Mode, OFlags, Stat},
    io::Errno,
    process::geteuid,
};

/// The maximum number of symbolic links that are followed, as in Linux.
const LINKS_MAX: usize = 40;
const ROOT_USER: u32 = 0;
/// The mode of a folder that is created on the way. The umask restricts it further.
const NEW_FOLDER_MODE: u32 = 0o775;
/// Flags that, on Linux, also open a folder which this user may enter but not list.
#[cfg(target_os = "linux")]
const HANDLE_FLAGS: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);
#[cfg(not(target_os = "linux"))]
const HANDLE_FLAGS: OFlags = OFlags::RDONLY.union(OFlags::CLOEXEC);
const FOLDER_FLAGS: OFlags = HANDLE_FLAGS.union(OFlags::DIRECTORY);
/// Without `NONBLOCK`, opening a FIFO that has replaced the file would wait for its other end.
const FILE_FLAGS: OFlags = OFlags::NOFOLLOW
    .union(OFlags::NONBLOCK)
    .union(OFlags::CLOEXEC);

/// A name in an open folder. The file need not exist.
#[derive(Debug)]
pub(super) struct SafePath {
    folder: Arc<OwnedFd>,
    name: OsString,
    /// The path by which the name was reached, for messages.
    path: PathBuf,
}

/// The progress of resolving one path.
struct Resolver {
    folder: OwnedFd,
    path: PathBuf,
    links_followed: usize,
    creates_folders: bool,
}

impl SafePath {
    /// Finds the file that `path` leads to.
    pub(super) fn for_target(path: &Path) -> io::Result<Self> {
        let mut resolver = Resolver::new(path)?;
        let mut name = resolver.enter_parent(path)?;

        while let Some(target) = resolver.link_target(&name)? {
            name = resolver.enter_parent(&target)?;
        }

        Ok(resolver.finish(name))
    }

    /// Resolves the folders of `path`, but does not follow its last component if that is a link.
    pub(super) fn for_name(path: &Path) -> io::Result<Self> {
        let mut resolver = Resolver::new(path)?;
        let name = resolver.enter_parent(path)?;
        Ok(resolver.finish(name))
    }

    /// Creates a folder and its missing parents.
    pub(super) fn create_folders(path: &Path) -> io::Result<()> {
        let mut resolver = Resolver::new(path)?;
        resolver.creates_folders = true;
        resolver.enter(path)
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn sibling(&self, name: &OsStr) -> Self {
        Self {
            folder: Arc::clone(&self.folder),
            name: name.into(),
            path: self.path.with_file_name(name),
        }
    }

    pub(super) fn open(&self) -> io::Result<File> {
        let unused_mode = 0;
        self.open_with(OFlags::RDONLY, unused_mode)
    }

    pub(super) fn open_to_write(&self) -> io::Result<File> {
        let unused_mode = 0;
        self.open_with(OFlags::RDWR, unused_mode)
    }

    pub(super) fn open_or_create(&self, mode: u32) -> io::Result<File> {
        self.open_with(OFlags::WRONLY | OFlags::CREATE, mode)
    }

    pub(super) fn create_new(&self, mode: u32) -> io::Result<File> {
        let flags = OFlags::RDWR | OFlags::APPEND | OFlags::CREATE | OFlags::EXCL;
        self.open_with(flags, mode)
    }

    fn open_with(&self, flags: OFlags, mode: u32) -> io::Result<File> {
        let mode = mode_from_bits(mode);
        let file = fs::openat(&self.folder, &self.name, flags | FILE_FLAGS, mode)?;
        Ok(file.into())
    }

    pub(super) fn remove(&self) -> io::Result<()> {
        Ok(fs::unlinkat(&self.folder, &self.name, AtFlags::empty())?)
    }

    pub(super) fn remove_folder(&self) -> io::Result<()> {
        Ok(fs::unlinkat(&self.folder, &self.name, AtFlags::REMOVEDIR)?)
    }

    pub(super) fn rename_to(&self, target: &Self) -> io::Result<()> {
        fs::renameat(&self.folder, &self.name, &target.folder, &target.name)?;
        Ok(())
    }

    pub(super) fn link_to(&self, target: &Self) -> io::Result<()> {
        let Self { folder, name, .. } = self;
        fs::linkat(folder, name, &target.folder, &target.name, AtFlags::empty())?;
        Ok(())
    }

    #[cfg(feature = "control")]
    pub(super) fn create_folder(&self, mode: u32) -> io::Result<()> {
        Ok(fs::mkdirat(&self.folder, &self.name, mode_from_bits(mode))?)
    }

    #[cfg(feature = "control")]
    pub(super) fn set_group(&self, group: u32) -> io::Result<()> {
        let group = Some(fs::Gid::from_raw(group));
        let flags = AtFlags::SYMLINK_NOFOLLOW;
        fs::chownat(&self.folder, &self.name, None, group, flags)?;
        Ok(())
    }

    /// Sets the mode of a socket or a folder, and refuses a link.
    pub(super) fn set_mode(&self, mode: u32) -> io::Result<()> {
        let stat = self.stat()?;
        if is_link(&stat) {
            return Err(Errno::LOOP.into());
        }

        let mode = mode_from_bits(mode);

        // Linux's `fchmodat` always follows a link, and `fchmod` does not work on a socket's file.
        // The path in `/proc` names the open file itself.
        #[cfg(target_os = "linux")]
        {
            use std::os::fd::AsRawFd as _;

            let flags = HANDLE_FLAGS | OFlags::NOFOLLOW;
            let file = fs::openat(&self.folder, &self.name, flags, Mode::empty())?;
            let proc_path = format!("/proc/self/fd/{}", file.as_raw_fd());
            match fs::chmod(proc_path, mode) {
                Err(Errno::NOENT) => {} // `/proc` is not mounted
                result => return Ok(result?),
            }
        }

        fs::chmodat(&self.folder, &self.name, mode, AtFlags::empty())?;
        Ok(())
    }

    /// Creates `draft` with this file's mode, owner, group and extended attributes, as far as this
    /// user may set them. If there is no such file, the draft gets `mode`.
    pub(super) fn create_replacement(&self, draft: &Self, mode: u32) -> io::Result<File> {
        use std::os::unix::fs::fchown;

        let old_stat = match self.stat() {
            Ok(stat) if !is_link(&stat) => stat,
            _ => return draft.create_new(mode),
        };

        // The draft is private until it has the old file's owner and mode.
        let owner_only_mode = 0o600;
        let file = draft.create_new(owner_only_mode)?;

        // These are separate calls, since a member of the group may set the group, but only root
        // may set the owner.
        let _ = fchown(&file, None, Some(old_stat.st_gid));
        let _ = fchown(&file, Some(old_stat.st_uid), None);

        #[cfg(target_os = "linux")]
        if FileType::from_raw_mode(old_stat.st_mode) == FileType::RegularFile
            && let Ok(old_file) = self.open()
        {
            copy_attributes(&old_file, &file);
        }

        // The mode is set last, because a change of owner clears the set-id bits.
        if let Err(error) = fs::fchmod(&file, Mode::from_raw_mode(old_stat.st_mode)) {
            let _ = draft.remove(); // the caller gets the original error
            return Err(error.into());
        }

        Ok(file)
    }

    fn stat(&self) -> io::Result<Stat> {
        let stat = fs::statat(&self.folder, &self.name, AtFlags::SYMLINK_NOFOLLOW)?;
        Ok(stat)
    }
}

impl Resolver {
    fn new(path: &Path) -> io::Result<Self> {
        // An absolute path must work even if this user may not enter the working directory.
        let root = if path.is_absolute() { "/" } else { "." };
        let folder = fs::openat(CWD, root, FOLDER_FLAGS, Mode::empty())?;

        Ok(Self {
            folder,
            path: PathBuf::new(),
            links_followed: 0,
            creates_folders: false,
        })
    }

    fn finish(self, name: OsString) -> SafePath {
        SafePath {
            folder: Arc::new(self.folder),
            path: self.path.join(&name),
            name,
        }
    }

    /// Enters the folder that contains the last name of `path`, and returns that name.
    fn enter_parent(&mut self, path: &Path) -> io::Result<OsString> {
        let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
            return Err(Errno::ISDIR.into());
        };

        self.enter(parent)?;
        Ok(name.into())
    }

    fn enter(&mut self, path: &Path) -> io::Result<()> {
        for component in path.components() {
            if component == Component::CurDir {
                continue;
            }

            let name = component.as_os_str();
            match self.link_target(name)? {
                // The text of a link such as `/proc/PID/root` does not say where it leads, so the
                // kernel must follow it. Only the kernel creates such links.
                Some(_) if is_in_proc(&self.folder) => self.open_folder(name, FOLDER_FLAGS)?,
                Some(target) => self.enter(&target)?,
                None => self.open_folder(name, FOLDER_FLAGS | OFlags::NOFOLLOW)?,
            }
        }
        Ok(())
    }

    fn open_folder(&mut self, name: &OsStr, flags: OFlags) -> io::Result<()> {
        let mut result = fs::openat(&self.folder, name, flags, Mode::empty());
        if self.creates_folders && matches!(result, Err(Errno::NOENT)) {
            match fs::mkdirat(&self.folder, name, mode_from_bits(NEW_FOLDER_MODE)) {
                // Another process may have created the folder in the meantime.
                Ok(()) | Err(Errno::EXIST) => {
                    result = fs::openat(&self.folder, name, flags, Mode::empty());
                }
                Err(error) => return Err(error.into()),
            }
        }

        self.folder = result?;
        self.path.push(name);
        Ok(())
    }

    /// Reads a link that may be followed. Returns `None` if `name` is missing or is not a link.
    fn link_target(&mut self, name: &OsStr) -> io::Result<Option<PathBuf>> {
        let Some((owner, target)) = read_link(&self.folder, name)? else {
            return Ok(None);
        };

        let own_user = geteuid().as_raw();
        if owner != ROOT_USER && owner != own_user {
            let link = display::path(&self.path.join(name));
            let message = format!(
                "{link} is a symbolic link of user {owner}, and only links of root and of this process's user are \
                 followed; remove it, or if you trust it, run: chown -h {own_user} {link}"
            );
            return Err(io::Error::new(ErrorKind::PermissionDenied, message));
        }

        self.links_followed += 1;
        if self.links_followed > LINKS_MAX {
            return Err(Errno::LOOP.into());
        }

        Ok(Some(target))
    }
}

#[cfg(target_os = "linux")]
fn is_in_proc(folder: &OwnedFd) -> bool {
    fs::fstatfs(folder).is_ok_and(|file_system| file_system.f_type == fs::PROC_SUPER_MAGIC)
}

#[cfg(not(target_os = "linux"))]
fn is_in_proc(_: &OwnedFd) -> bool {
    false
}

/// Returns the owner and the target of a link. Both come from one open file, so that nobody can
/// swap the link in between.
#[cfg(target_os = "linux")]
fn read_link(folder: &OwnedFd, name: &OsStr) -> io::Result<Option<(u32, PathBuf)>> {
    let file = match fs::openat(folder, name, HANDLE_FLAGS | OFlags::NOFOLLOW, Mode::empty()) {
        Err(Errno::NOENT) => return Ok(None),
        result => result?,
    };

    let stat = fs::fstat(&file)?;
    if !is_link(&stat) {
        return Ok(None);
    }

    let target = fs::readlinkat(&file, "", Vec::new())?;
    let target = PathBuf::from(OsStr::from_bytes(target.as_bytes()));
    Ok(Some((stat.st_uid, target)))
}

/// Returns the owner and the target of a link.
#[cfg(not(target_os = "linux"))]
fn read_link(folder: &OwnedFd, name: &OsStr) -> io::Result<Option<(u32, PathBuf)>> {
    let stat = match fs::statat(folder, name, AtFlags::SYMLINK_NOFOLLOW) {
        Err(Errno::NOENT) => return Ok(None),
        stat => stat?,
    };

    if !is_link(&stat) {
        return Ok(None);
    }

    let target = fs::readlinkat(folder, name, Vec::new())?;
    let target = PathBuf::from(OsStr::from_bytes(target.as_bytes()));
    Ok(Some((stat.st_uid, target)))
}

fn is_link(stat: &Stat) -> bool {
    FileType::from_raw_mode(stat.st_mode) == FileType::Symlink
}

#[allow(
    clippy::unnecessary_cast,
    clippy::cast_possible_truncation,
    reason = "macOS has modes of 16 bits"
)]
fn mode_from_bits(bits: u32) -> Mode {
    Mode::from_raw_mode(bits as fs::RawMode)
}

/// Copies the extended attributes that this user may set. Access control lists and security labels
/// are among them.
#[cfg(target_os = "linux")]
fn copy_attributes(from: &File, to: &File) {
    use rustix::fs::{XattrFlags, fgetxattr, flistxattr, fremovexattr, fsetxattr};

    /// Linux's limit for the list of names, and for a value.
    const LEN_MAX: usize = 64 * 1024;

    // Remove the access control list inherited from the directory, which the old file may not have.
    let _ = fremovexattr(to, "system.posix_acl_access");

    let mut name_list = vec![0_u8; LEN_MAX];
    let mut value = vec![0_u8; LEN_MAX];
    let list_len = flistxattr(from, &mut name_list[..]).unwrap_or(0);
    let names = name_list[..list_len]
        .split(|byte| *byte == 0)
        .filter(|name| !name.is_empty());

    for name in names {
        if let Ok(len) = fgetxattr(from, name, &mut value[..]) {
            let _ = fsetxattr(to, name, &value[..len], XattrFlags::empty());
        }
    }
}
