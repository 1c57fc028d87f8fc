//! Resolves the group of `socket-readers`.

use std::{fs, os::unix::fs::MetadataExt as _, path::Path, process::Command};

use crate::display;

const GROUP_EXECUTE: u32 = 0o010;
const OTHERS_EXECUTE: u32 = 0o001;
/// The position of the id in a line of `/etc/group`.
const ID_FIELD_INDEX: usize = 2;

/// Returns the id of a group that is specified by name or number.
pub(super) fn resolve_id(group: &str) -> Result<u32, String> {
    if let Ok(id) = group.parse() {
        return Ok(id);
    }
    if let Some(id) = local_id(group).or_else(|| remote_id(group)) {
        return Ok(id);
    }

    Err(format!(
        "socket-readers {}: there is no such group; create it, or give its number",
        display::quoted(group)
    ))
}

/// A warning if the mode of a directory above the socket denies the group access.
pub(super) fn inaccessible_directory_warning(socket: &Path, group: u32) -> Option<String> {
    let socket = std::path::absolute(socket).ok()?;
    let mut parents = socket.ancestors().skip(1);
    let inaccessible_dir = parents.find(|dir| denies_entry(dir, group))?;

    let dir = display::path(inaccessible_dir);
    Some(format!(
        "socket-readers: the group cannot enter {dir}; allow it with chmod go+x, or move the socket"
    ))
}

fn denies_entry(dir: &Path, group: u32) -> bool {
    let Ok(dir) = dir.metadata() else {
        return false;
    };

    let execute_bit = if dir.gid() == group {
        GROUP_EXECUTE
    } else {
        OTHERS_EXECUTE
    };
    dir.mode() & execute_bit == 0
}

fn local_id(group: &str) -> Option<u32> {
    let entries = fs::read_to_string("/etc/group").ok()?;
    find_id(&entries, group)
}

/// Looks up a group that is not in `/etc/group`. `getgrnam` would need `unsafe`; `getent` queries
/// the same sources, such as LDAP.
fn remote_id(group: &str) -> Option<u32> {
    let output = Command::new("getent")
        .args(["group", "--", group])
        .output()
        .ok()?;
    find_id(&String::from_utf8_lossy(&output.stdout), group)
}

/// Finds a group's id in lines of the form `NAME:PASSWORD:ID:MEMBERS`.
fn find_id(entries: &str, name: &str) -> Option<u32> {
    let entry = entries
        .lines()
        .find(|entry| entry.split(':').next() == Some(name))?;
    let id = entry.split(':').nth(ID_FIELD_INDEX)?;
    id.parse().ok()
}
