//! File access for identities: bounded reads of regular files, permission checks for keys, and
//! atomic writes.

use std::{
    fs::{self, File, Metadata},
    io::{self, Read, Write},
    path::{Path, PathBuf},
};

use phalanx_proto::{Error, internals::ErrorInternals, util::display};
use zeroize::{Zeroize, Zeroizing};

#[cfg(unix)]
use super::key_permissions;
use crate::util::files::{self, Replacement};

/// The longest certificate or key file, in bytes: a bundle of hundreds of certificates fits.
pub(super) const PEM_LEN_MAX: u64 = 1 << 20;
/// The longest revocation list, in bytes: some 200,000 entries.
pub(super) const CRL_LEN_MAX: u64 = 16 << 20;

/// An error about the certificate, key or revocation list with this `label`.
pub(crate) fn identity_error(
    label: impl Into<String>,
    reason: impl Into<String>,
    remedy: impl Into<String>,
) -> Error {
    Error::Identity {
        what: label.into(),
        fault: reason.into(),
        remedy: remedy.into(),
        source: None,
    }
}

/// The contents of a public file.
pub(super) fn read(path: &Path, label: &str, len_max: u64) -> Result<Vec<u8>, Error> {
    let (file, _) = open(path, label)?;
    read_bounded(file, path, label, len_max, Vec::new())
}

/// The contents of a file that only its owner may read, wiped when they are dropped.
pub(super) fn read_secret(
    path: &Path,
    label: &str,
    len_max: u64,
) -> Result<Zeroizing<Vec<u8>>, Error> {
    let (file, metadata) = open(path, label)?;
    // The mode of the opened file counts, so for a symbolic link that of its target.
    check_key_mode(path, label, &metadata)?;

    // The buffer is allocated once: a growing one leaves copies of the secret behind. The extra
    // byte is for the read that finds the end of the file, or finds it too long.
    let expected_len = metadata.len().min(len_max);
    let capacity = usize::try_from(expected_len + 1).unwrap_or(0);
    let buffer = Vec::with_capacity(capacity);
    read_bounded(file, path, label, len_max, buffer).map(Zeroizing::new)
}

/// A file's label in error messages: `private key /etc/lb/key.pem`.
pub(super) fn file_label(label: &str, path: &Path) -> String {
    format!("{label} {}", display::path(path))
}

fn open(path: &Path, label: &str) -> Result<(File, Metadata), Error> {
    // Checked before opening, because opening a device can have side effects.
    let metadata = fs::metadata(path).map_err(|source| read_error(path, source))?;
    check_regular_file(path, label, &metadata)?;

    let mut options = File::options();
    options.read(true);
    // A FIFO swapped in meanwhile would wait for its writer, so the file is opened without
    // blocking, and checked again.
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::custom_flags(&mut options, libc::O_NONBLOCK);
    let file = options
        .open(path)
        .map_err(|source| read_error(path, source))?;

    let metadata = file.metadata().map_err(|source| read_error(path, source))?;
    check_regular_file(path, label, &metadata)?;
    Ok((file, metadata))
}

fn read_bounded(
    file: File,
    path: &Path,
    label: &str,
    len_max: u64,
    mut bytes: Vec<u8>,
) -> Result<Vec<u8>, Error> {
    // One byte beyond the limit shows that the file is too long.
    file.take(len_max + 1)
        .read_to_end(&mut bytes)
        .map_err(|source| read_error(path, source))?;

    if bytes.len() as u64 > len_max {
        let reason = format!("it has more than {len_max} bytes");
        let remedy = "name the right file";
        return Err(identity_error(file_label(label, path), reason, remedy));
    }

    Ok(bytes)
}

fn check_regular_file(path: &Path, label: &str, metadata: &Metadata) -> Result<(), Error> {
    if metadata.is_file() {
        return Ok(());
    }

    let reason = if metadata.is_dir() {
        "it is a directory"
    } else {
        "it is not a regular file"
    };
    let remedy = "name a PEM file";
    Err(identity_error(file_label(label, path), reason, remedy))
}

fn read_error(path: &Path, source: io::Error) -> Error {
    let remedy = match source.kind() {
        io::ErrorKind::NotFound => {
            "check the path; relative paths are relative to the configuration file"
        }
        #[cfg(unix)]
        io::ErrorKind::PermissionDenied => key_permissions::remedy_for_unreadable(path),
        #[cfg(not(unix))]
        io::ErrorKind::PermissionDenied => "let the user this process runs as read it",
        _ => "check the path",
    };
    Error::file("read", path, source, remedy)
}

#[cfg(unix)]
fn check_key_mode(path: &Path, label: &str, metadata: &Metadata) -> Result<(), Error> {
    use std::os::unix::fs::MetadataExt;

    let Some(reason) = mode_problem(metadata.mode(), metadata.uid()) else {
        return Ok(());
    };

    let remedy = key_permissions::remedy(path, metadata.uid());
    Err(identity_error(file_label(label, path), reason, remedy))
}

#[cfg(not(unix))]
#[expect(clippy::unnecessary_wraps, reason = "the signature of the Unix twin")]
fn check_key_mode(_: &Path, _: &str, _: &Metadata) -> Result<(), Error> {
    Ok(())
}

/// Checks the permissions of a key file.
///
/// Only the owner may have access; but a key that root owns may be readable to its group (0640,
/// 0440), as secret stores hand out keys to services that way.
#[cfg(unix)]
fn mode_problem(mode: u32, uid: u32) -> Option<String> {
    const OWNER_ACCESS: u32 = 0o700;
    const GROUP_READ: u32 = 0o040;

    let is_owned_by_root = uid == 0;
    let allowed = if is_owned_by_root {
        OWNER_ACCESS | GROUP_READ
    } else {
        OWNER_ACCESS
    };
    let permissions = mode & 0o777;
    let excess_permissions = permissions & !allowed;
    if excess_permissions == 0 {
        return None;
    }
    Some(format!("other users have access (mode {permissions:04o})"))
}

/// A file to be written.
pub(super) struct PendingFile<'a> {
    pub(super) name: &'a str,
    pub(super) bytes: Vec<u8>,
    /// Only the owner may read the file, and its bytes are wiped from memory on drop.
    pub(super) is_secret: bool,
}

impl Drop for PendingFile<'_> {
    fn drop(&mut self) {
        if self.is_secret {
            self.bytes.zeroize();
        }
    }
}

/// Writes files into `dir`, creating it if needed. All go to temporary files first and are then
/// renamed in order, so a crash leaves each file either old or complete.
pub(super) fn write_all(
    dir: &Path,
    pending_files: &[PendingFile<'_>],
) -> Result<Vec<PathBuf>, Error> {
    prepare_dir(dir)?;
    let paths: Vec<_> = pending_files
        .iter()
        .map(|file| dir.join(file.name))
        .collect();

    let mut staged = Vec::with_capacity(pending_files.len());
    for (path, file) in paths.iter().zip(pending_files) {
        let replacement = stage(path, file).map_err(|source| write_error(path, source))?;
        staged.push(replacement);
    }

    for (path, replacement) in paths.iter().zip(staged) {
        replacement
            .publish()
            .map_err(|source| partial_write_error(path, source))?;
        crash_point();
    }

    files::sync_dir(dir).map_err(|source| partial_write_error(dir, source))?;
    Ok(paths)
}

/// Writes one file, like `write_all`.
#[cfg(feature = "authority")]
pub(super) fn write(
    path: &Path,
    label: &str,
    bytes: Vec<u8>,
    is_secret: bool,
) -> Result<(), Error> {
    let name = path.file_name().and_then(|name| name.to_str());
    let (Some(dir), Some(name)) = (path.parent(), name) else {
        let reason = "it is not a file name";
        let remedy = "name a file";
        return Err(identity_error(file_label(label, path), reason, remedy));
    };

    let dir = if dir.as_os_str().is_empty() {
        Path::new(".")
    } else {
        dir
    };

    let file = PendingFile {
        name,
        bytes,
        is_secret,
    };
    write_all(dir, &[file])?;
    Ok(())
}

/// Creates `dir` if it is missing, and refuses it if anyone may replace its files.
fn prepare_dir(dir: &Path) -> Result<(), Error> {
    files::create_dir(dir).map_err(|source| write_error(dir, source))?;

    #[cfg(unix)]
    {
        use std::os::unix::fs::MetadataExt;

        let metadata = fs::metadata(dir).map_err(|source| write_error(dir, source))?;
        let mode = metadata.mode() & 0o7777;
        let is_world_writable = mode & 0o002 != 0;
        // With the sticky bit, as in /tmp, nobody else can replace what we put there.
        let is_sticky = mode & 0o1000 != 0;

        if is_world_writable && !is_sticky {
            let reason = format!("anyone may replace the files in it (mode {mode:04o})");
            let remedy = format!("run: chmod o-w {}", dir.display());
            return Err(identity_error(file_label("directory", dir), reason, remedy));
        }
    }
    Ok(())
}

fn write_error(path: &Path, source: io::Error) -> Error {
    let remedy =
        "check the directory, its owner and the free space; existing files were left as they were";
    Error::file("write", path, source, remedy)
}

/// The error for a failure after renaming has begun, when some files may have been replaced.
fn partial_write_error(path: &Path, source: io::Error) -> Error {
    let remedy =
        "check the directory, its owner and the free space; some files may have been replaced";
    Error::file("write", path, source, remedy)
}

/// Writes a file to disk under a hidden name.
fn stage(target: &Path, file: &PendingFile<'_>) -> io::Result<Replacement> {
    let mode = if file.is_secret { 0o600 } else { 0o644 };
    let mut replacement = Replacement::without_inheriting(target, mode)?;
    crash_point();

    replacement.write_all(&file.bytes)?;
    replacement.sync()?;
    crash_point();

    Ok(replacement)
}

/// Marks a point in a write at which tests kill the process.
#[cfg(not(test))]
pub(super) const fn crash_point() {}
#[cfg(test)]
pub(super) use self::killed::crash_point;

#[cfg(test)]
pub(super) mod killed {
    //! Simulates a process that is killed in the middle of a write.

    use std::sync::atomic::{AtomicU32, Ordering::SeqCst};

    /// The exit code of such a process.
    pub(in super::super) const EXIT_CODE: i32 = 87;
    /// The number of steps until the process exits; 0 means never.
    static STEPS_REMAINING: AtomicU32 = AtomicU32::new(0);

    /// Makes the process exit at that step without running destructors, as if killed.
    pub(in super::super) fn exit_at_step(step: u32) {
        STEPS_REMAINING.store(step, SeqCst);
    }

    pub(in super::super) fn crash_point() {
        if STEPS_REMAINING.load(SeqCst) == 0 {
            return;
        }

        let was_last = STEPS_REMAINING.fetch_sub(1, SeqCst) == 1;
        if was_last {
            std::process::exit(EXIT_CODE);
        }
    }
}

#[cfg(all(test, unix))]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    const LEN_MAX: u64 = 10;

    fn public_file<'a>(name: &'a str, text: &str) -> PendingFile<'a> {
        PendingFile {
            name,
            bytes: text.into(),
            is_secret: false,
        }
    }

    fn secret_file<'a>(name: &'a str, text: &str) -> PendingFile<'a> {
        PendingFile {
            name,
            bytes: text.into(),
            is_secret: true,
        }
    }

    fn set_mode(path: &Path, mode: u32) {
        let permissions = fs::Permissions::from_mode(mode);
        fs::set_permissions(path, permissions).expect("the test owns the file");
    }

    #[test]
    fn a_key_may_be_readable_only_to_its_owner_or_if_root_owns_it_to_its_group() {
        for (mode, uid, is_allowed) in [
            (0o100_600, 1000, true),
            (0o100_400, 1000, true),
            (0o100_640, 1000, false),
            (0o100_604, 1000, false),
            (0o100_644, 0, false),
            (0o100_640, 0, true),
            (0o100_440, 0, true),
            (0o100_660, 0, false),
            (0o100_601, 0, false),
        ] {
            let problem = mode_problem(mode, uid);
            assert_eq!(problem.is_none(), is_allowed, "{mode:o} of {uid}");
        }
    }

    #[test]
    fn a_link_to_a_world_readable_key_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let key = dir.path().join("key.pem");
        let link = dir.path().join("link.pem");
        fs::write(&key, "x").unwrap();
        symlink(&key, &link).unwrap();

        set_mode(&key, 0o644);
        let error = read_secret(&link, "private key", LEN_MAX)
            .unwrap_err()
            .to_string();
        assert!(error.contains("mode 0644"), "{error}");
        assert!(error.contains("run: chmod 600"), "{error}");

        set_mode(&key, 0o600);
        assert_eq!(**read_secret(&link, "private key", LEN_MAX).unwrap(), *b"x");
    }

    #[test]
    fn a_special_missing_or_oversized_file_is_refused_without_blocking() {
        let dir = tempfile::tempdir().unwrap();
        let fifo = dir.path().join("fifo");
        let status = std::process::Command::new("mkfifo").arg(&fifo).status();
        assert!(status.unwrap().success());

        for (path, expected) in [
            (fifo.as_path(), "it is not a regular file"),
            (dir.path(), "it is a directory"),
            (Path::new("/dev/zero"), "it is not a regular file"),
            (&dir.path().join("none"), "check the path"),
        ] {
            let error = read(path, "certificate", LEN_MAX).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
            assert!(error.contains(&path.display().to_string()), "{error}");
        }

        let oversized = dir.path().join("long");
        fs::write(&oversized, "12345678901").unwrap();
        let error = read(&oversized, "certificate", LEN_MAX)
            .unwrap_err()
            .to_string();
        assert!(error.contains("more than 10 bytes"), "{error}");
    }

    #[test]
    fn files_are_replaced_atomically_and_leave_no_temporary_files() {
        let dir = tempfile::tempdir().unwrap();
        let subdir = dir.path().join("a/b");

        for text in ["old", "new"] {
            let ca = public_file("ca.pem", text);
            let key = secret_file("key.pem", text);

            let paths = write_all(&subdir, &[ca, key]).unwrap();

            let key_mode = fs::metadata(&paths[1]).unwrap().permissions().mode();
            assert_eq!(fs::read_to_string(&paths[1]).unwrap(), text);
            assert_eq!(key_mode & 0o777, 0o600);
            assert_eq!(fs::read_dir(&subdir).unwrap().count(), 2);

            let synced = files::tests::SYNCED.take();
            assert_eq!(synced.last(), Some(&subdir), "after the last rename");
        }
    }

    #[test]
    fn a_failed_write_leaves_the_existing_files() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("ca.pem"), "old").unwrap();
        fs::create_dir(dir.path().join("key.pem")).unwrap(); // a rename over a directory fails
        let files = ["key.pem", "ca.pem"].map(|name| secret_file(name, "new"));

        let error = write_all(dir.path(), &files).unwrap_err().to_string();

        assert!(error.contains("cannot write"), "{error}");
        let ca = fs::read_to_string(dir.path().join("ca.pem")).unwrap();
        assert_eq!(ca, "old");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    #[test]
    fn a_write_that_fails_halfway_does_not_claim_that_nothing_changed() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("key.pem")).unwrap(); // a rename over a directory fails
        let files = ["ca.pem", "key.pem"].map(|name| secret_file(name, "new"));

        let error = write_all(dir.path(), &files).unwrap_err().to_string();

        let ca = fs::read_to_string(dir.path().join("ca.pem")).unwrap();
        assert_eq!(ca, "new");
        assert!(
            error.contains("some files may have been replaced"),
            "{error}"
        );
    }

    #[test]
    fn a_directory_that_anyone_may_change_is_refused() {
        let dir = tempfile::tempdir().unwrap();

        set_mode(dir.path(), 0o777);
        let error = write_all(dir.path(), &[]).unwrap_err().to_string();
        assert!(error.contains("mode 0777"), "{error}");
        assert!(error.contains("chmod o-w"), "{error}");

        set_mode(dir.path(), 0o1777);
        assert!(write_all(dir.path(), &[]).is_ok());
    }
}
