//! Reads the files that settings name, without blocking on a FIFO and up to a bound.

use std::{io::Read, path::Path};

use crate::Error;

/// Checks that a path is a regular file. Opens nothing: a FIFO would wait for its writer.
pub(super) fn fault_in_file(path: &Path) -> Option<(String, &'static str)> {
    match std::fs::metadata(path) {
        Ok(metadata) if metadata.is_file() => None,
        Ok(metadata) if metadata.is_dir() => Some(("it is a directory".into(), "name a file")),
        Ok(_) => Some(("it is not a regular file".into(), "name a regular file")),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Some((
            "there is no such file".into(),
            "check the path; in a file it is relative to that file",
        )),
        Err(error) => Some((error.to_string(), "check the path and its permissions")),
    }
}

/// A file's contents, read no further than one byte beyond `max`.
pub(crate) fn read_bounded(path: &Path, max: u64) -> Result<Vec<u8>, Error> {
    let fail = |source, remedy: &str| Error::file("read", path, source, remedy);
    if let Some((reason, remedy)) = fault_in_file(path) {
        return Err(fail(std::io::Error::other(reason), remedy));
    }
    let mut bytes = Vec::new();
    let file = std::fs::File::open(path).map_err(|source| fail(source, "check the permissions"))?;
    // The read is bounded too, since the file may grow after its length is checked.
    let length = file.metadata().map_or(0, |metadata| metadata.len());
    if length <= max {
        file.take(max + 1)
            .read_to_end(&mut bytes)
            .map_err(|source| fail(source, "try again"))?;
    }
    if length > max || bytes.len() as u64 > max {
        let reason = format!(
            "it has {} bytes, more than {max}",
            length.max(bytes.len() as u64)
        );
        return Err(fail(std::io::Error::other(reason), "name the right file"));
    }
    Ok(bytes)
}
