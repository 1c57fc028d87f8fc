//! Resolves the group of `socket-readers`.

use std::{fs, os::unix::fs::MetadataExt as _, path::Path, process::Command};

use crate::shown;

/// The id of a group that is given by name or number.
pub(super) fn id_of(group: &str) -> Result<u32, String> {
    let local = || find(&fs::read_to_string("/etc/group").ok()?, group);
    // `getgrnam` would need `unsafe`. `getent` asks the same sources, such as LDAP.
    let remote = || {
        let output = Command::new("getent").args(["group", "--", group]).output().ok()?;
        find(&String::from_utf8_lossy(&output.stdout), group)
    };
    group.parse().ok().or_else(local).or_else(remote).ok_or_else(|| {
        format!(
            "socket-readers {}: there is no such group; create it, or give its number",
            shown::quoted(group)
        )
    })
}

/// A warning if the mode of a directory above the socket keeps the group out.
pub(super) fn closed_directory(socket: &Path, group: u32) -> Option<String> {
    let is_closed = |dir: &&Path| {
        dir.metadata().is_ok_and(|dir| dir.mode() & (if dir.gid() == group { 0o010 } else { 0o001 }) == 0)
    };
    let dir = shown::path(std::path::absolute(socket).ok()?.ancestors().skip(1).find(is_closed)?);
    Some(format!(
        "socket-readers: the group cannot enter {dir}; allow it with chmod go+x, or move the socket"
    ))
}

fn find(entries: &str, name: &str) -> Option<u32> {
    let entry = entries.lines().find(|entry| entry.split(':').next() == Some(name))?;
    entry.split(':').nth(2)?.parse().ok()
}
