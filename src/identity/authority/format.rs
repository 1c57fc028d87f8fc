//! The format mark of an authority's directory. It keeps this version from issuing or revoking in a
//! directory whose rules it does not know. A directory without a mark has format 1.

use std::path::Path;

use crate::{
    Error,
    identity::file::{self, Draft, PEM_LEN_MAX, fault, named},
};

const FILE: &str = "ca.format";
/// The first line is this and the oldest format whose readers may use the directory. Further lines
/// are skipped.
const PREFIX: &str = "phalanx authority ";
const FORMAT: u32 = 1;

/// Refuses a directory of a later format.
pub(super) fn check(dir: &Path) -> Result<(), Error> {
    let path = dir.join(FILE);
    if !path.exists() {
        return Ok(());
    }
    let bytes = file::read(&path, "format mark", PEM_LEN_MAX)?;
    let text = String::from_utf8_lossy(&bytes);
    let (text, remedy) = match text
        .strip_prefix(PREFIX)
        .and_then(|rest| rest.lines().next()?.parse().ok())
    {
        Some(FORMAT) => return Ok(()),
        Some(later) if later > FORMAT => (
            format!(
                "the authority has format {later}, and this version knows only format {FORMAT}"
            ),
            "use the newer phalanx that wrote it; nothing was changed",
        ),
        _ => (
            format!("its first line is not \"{PREFIX}{FORMAT}\""),
            "restore it from a backup",
        ),
    };
    Err(fault(named("format mark", &path), text, remedy))
}

/// Writes the mark unless there is one, which may have lines of a later version.
pub(super) fn mark(dir: &Path) -> Result<(), Error> {
    if dir.join(FILE).exists() {
        return Ok(());
    }
    let bytes = format!("{PREFIX}{FORMAT}\n").into_bytes();
    file::write_all(
        dir,
        &[Draft {
            name: FILE,
            bytes,
            secret: false,
        }],
    )
    .map(drop)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::{Authority, NodeId};

    #[test]
    fn an_authority_is_used_without_a_mark_or_with_unknown_lines_but_not_in_a_later_format() {
        let (dir, authority) = (
            tempfile::tempdir().unwrap(),
            Authority::generate("edge").unwrap(),
        );
        let (dir, marker) = (dir.path(), dir.path().join(FILE));
        authority.write_to(dir).unwrap();
        assert_eq!(
            fs::read_to_string(&marker).unwrap(),
            "phalanx authority 1\n"
        );
        fs::remove_file(&marker).unwrap();
        Authority::load(dir).unwrap();

        authority
            .revoke(&authority.issue(&NodeId::new("a").unwrap()).unwrap())
            .unwrap();
        for (text, remedy) in [
            ("phalanx authority 2\n", "use the newer phalanx"),
            ("x", "restore it"),
        ] {
            fs::write(&marker, text).unwrap();
            for refused in [Authority::load(dir).map(drop), authority.write_to(dir)] {
                assert!(refused.unwrap_err().to_string().contains(remedy), "{text}");
            }
            assert!(!dir.join("issued").exists());
        }

        let extended = "phalanx authority 1\r\nlater = true\r\n";
        fs::write(&marker, extended).unwrap();
        authority.write_to(dir).unwrap();
        Authority::load(dir).unwrap();
        assert_eq!(fs::read_to_string(&marker).unwrap(), extended);
    }
}
