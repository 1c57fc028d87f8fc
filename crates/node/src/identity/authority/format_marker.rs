//! The format marker of an authority's directory. The marker keeps this version from issuing or
//! revoking in a directory whose rules it does not know. A directory without a marker has format 1.

use std::path::Path;

use phalanx_proto::Error;

use super::builders::public_file;
use crate::identity::file::{self, PEM_LEN_MAX, file_label, identity_error};

const FILE: &str = "ca.format";
/// The first line is this prefix, followed by the oldest format whose readers may use the
/// directory. Further lines are skipped.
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

    let (reason, remedy) = match parse_format(&text) {
        Some(FORMAT) => return Ok(()),
        Some(later) if later > FORMAT => {
            let reason = format!(
                "the authority has format {later}, and this version knows only format {FORMAT}"
            );
            (
                reason,
                "use the newer phalanx that wrote it; nothing was changed",
            )
        }
        _ => {
            let reason = format!("its first line is not \"{PREFIX}{FORMAT}\"");
            (reason, "restore it from a backup")
        }
    };

    let label = file_label("format mark", &path);
    Err(identity_error(label, reason, remedy))
}

fn parse_format(text: &str) -> Option<u32> {
    let after_prefix = text.strip_prefix(PREFIX)?;
    let number = after_prefix.lines().next()?;
    number.parse().ok()
}

/// Writes the marker. An existing one is left alone, since it may have lines of a later version.
pub(super) fn write_marker(dir: &Path) -> Result<(), Error> {
    if dir.join(FILE).exists() {
        return Ok(());
    }

    let bytes = format!("{PREFIX}{FORMAT}\n").into_bytes();
    file::write_all(dir, &[public_file(FILE, bytes)])?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use phalanx_proto::NodeId;

    use super::*;
    use crate::identity::Authority;

    #[test]
    fn an_authority_is_used_without_a_marker_or_with_unknown_lines_but_not_in_a_later_format() {
        let temp_dir = tempfile::tempdir().unwrap();
        let authority = Authority::generate("edge").unwrap();
        let dir = temp_dir.path();
        let marker = dir.join(FILE);

        authority.write_to(dir).unwrap();
        let marker_text = fs::read_to_string(&marker).unwrap();
        assert_eq!(marker_text, "phalanx authority 1\n");

        fs::remove_file(&marker).unwrap();
        Authority::load(dir).unwrap();

        let identity = authority.issue(&NodeId::new("a").unwrap()).unwrap();
        authority.revoke(&identity).unwrap();

        let refused_markers = [
            ("phalanx authority 2\n", "use the newer phalanx"),
            ("x", "restore it"),
        ];
        for (text, remedy) in refused_markers {
            fs::write(&marker, text).unwrap();
            let loaded = Authority::load(dir).map(drop);
            let written = authority.write_to(dir);

            for result in [loaded, written] {
                assert!(result.unwrap_err().to_string().contains(remedy), "{text}");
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
