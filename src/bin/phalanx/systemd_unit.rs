//! Finds the agent's systemd unit, so that advice starts the service and not a second agent beside
//! it.

use std::path::Path;

pub(crate) const START: &str = "systemctl start phalanx-agent";

/// The directories of the system's units, relative to the root.
const DIRS: [&str; 5] = [
    "etc/systemd/system",
    "run/systemd/system",
    "usr/local/lib/systemd/system",
    "usr/lib/systemd/system",
    "lib/systemd/system",
];

/// Whether the system below `root` has the unit. The first file of its name decides, and a masked
/// one is a device.
pub(crate) fn is_installed(root: &Path) -> bool {
    let mut files = DIRS
        .iter()
        .map(|dir| root.join(dir).join("phalanx-agent.service"));
    files
        .find(|file| file.exists())
        .is_some_and(|file| file.is_file())
}

/// Creates a root directory in which the unit is installed as the Debian package does it.
#[cfg(test)]
pub(crate) fn root_with_unit() -> tempfile::TempDir {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("lib/systemd/system");
    std::fs::create_dir_all(&dir).unwrap();
    std::fs::write(dir.join("phalanx-agent.service"), "").unwrap();
    root
}
