//! Decides whether the process behind a socket may be trusted as the agent.
//!
//! Any user can bind a free path in `/tmp`, and would then receive orders and invent answers. A
//! service's socket differs in that root has reserved its directory for the service's user.

use std::{io, os::unix::fs::MetadataExt as _, path::Path};

use crate::client::protocol::me;

/// The depth to which symbolic links are followed.
const LINKS_MAX: u8 = 8;
const WRITABLE_BY_OTHERS: u32 = 0o022;
const STICKY: u32 = 0o1000;
const ROOT_UID: u32 = 0;

/// Whether the user `listener_uid` may serve at `socket`.
pub(super) fn is_trusted(socket: &Path, listener_uid: u32) -> bool {
    me() == ROOT_UID
        || is_me_or_root(listener_uid)
        || is_reserved(socket, listener_uid, LINKS_MAX).unwrap_or(false)
}

fn is_me_or_root(user: u32) -> bool {
    user == ROOT_UID || user == me()
}

/// Whether every part of the path is protected, so that no other user can have claimed it first.
fn is_reserved(path: &Path, listener_uid: u32, remaining_links: u8) -> io::Result<bool> {
    let path = std::path::absolute(path)?;
    let parents = path.ancestors().skip(1);
    for (ancestor, parent) in path.ancestors().zip(parents) {
        let entry = ancestor.symlink_metadata()?;
        let dir = parent.metadata()?;

        // Only its owner can replace an entry of a sticky directory. A file there may be another
        // user's hard link.
        let is_protected_by_sticky_bit =
            dir.mode() & STICKY != 0 && entry.is_dir() && is_me_or_root(entry.uid());
        let is_protected = dir.mode() & WRITABLE_BY_OTHERS == 0 || is_protected_by_sticky_bit;
        if !is_protected {
            return Ok(false);
        }

        let has_trusted_owner = is_me_or_root(entry.uid()) || entry.uid() == listener_uid;
        if !has_trusted_owner {
            return Ok(false);
        }

        if entry.is_symlink() {
            if remaining_links == 0 {
                return Ok(false);
            }

            let link = ancestor.read_link()?;
            let target = parent.join(link);
            let is_target_reserved = is_reserved(&target, listener_uid, remaining_links - 1)?;
            if !is_target_reserved {
                return Ok(false);
            }
        }
    }

    Ok(true)
}
