//! Reads the files that settings name, without blocking on a FIFO and up to a bound.

use std::{io::Read, path::Path};

use phalanx_proto::{Error, internals::ErrorInternals};

/// The reason and a remedy, unless `path` is a regular file. Opens nothing: a FIFO would wait for
/// its writer.
pub(super) fn regular_file_error(path: &Path) -> Option<(String, &'static str)> {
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
    if let Some((reason, remedy)) = regular_file_error(path) {
        return Err(fail(std::io::Error::other(reason), remedy));
    }

    let file = std::fs::File::open(path).map_err(|source| fail(source, "check the permissions"))?;
    let file_len = file.metadata().map_or(0, |metadata| metadata.len());

    // The read is bounded too, since the file may grow after its length is checked.
    let mut bytes = Vec::new();
    if file_len <= max {
        file.take(max + 1)
            .read_to_end(&mut bytes)
            .map_err(|source| fail(source, "try again"))?;
    }

    let len = file_len.max(bytes.len() as u64);
    if len > max {
        let reason = format!("it has {len} bytes, more than {max}");
        return Err(fail(std::io::Error::other(reason), "name the right file"));
    }

    Ok(bytes)
}
