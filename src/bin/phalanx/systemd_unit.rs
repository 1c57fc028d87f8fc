//! Finds the agent's systemd unit. If it is installed, the commands advise starting the service
//! instead of a second agent.

#[cfg(feature = "agent")]
pub(crate) mod boot_order;

use std::path::{Path, PathBuf};

pub(crate) const START_COMMAND: &str = "systemctl start phalanx-agent";
const AGENT_UNIT: &str = "phalanx-agent.service";

/// The directories of the system's units, relative to the root.
const UNIT_DIRS: [&str; 5] = [
    "etc/systemd/system",
    "run/systemd/system",
    "usr/local/lib/systemd/system",
    "usr/lib/systemd/system",
    "lib/systemd/system",
];

/// Whether the system below `root` has the unit. The file of a masked unit is a device.
pub(crate) fn is_installed(root: &Path) -> bool {
    unit_file(root, AGENT_UNIT).is_some_and(|file| file.is_file())
}

/// The first file with a unit's name, which hides the others.
fn unit_file(root: &Path, unit: &str) -> Option<PathBuf> {
    let mut files = UNIT_DIRS.iter().map(|dir| root.join(dir).join(unit));
    files.find(|file| file.exists())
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
