//! Directory operations that survive a power failure: a new name is durable only once its directory is synced.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// Renames a file, replacing `to`.
pub(crate) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync(parent(to))
}

/// Creates a directory and its missing parents.
pub(crate) fn create_dir(dir: &Path) -> io::Result<()> {
    let missing: Vec<PathBuf> = dir
        .ancestors()
        .take_while(|dir| !dir.as_os_str().is_empty() && !dir.exists())
        .map(Into::into)
        .collect();
    fs::create_dir_all(dir)?;
    missing.iter().try_for_each(|made| sync(parent(made)))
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
