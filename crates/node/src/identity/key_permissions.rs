//! Remedies for a key file with wrong permissions. `chmod` does not work on secrets that Kubernetes
//! or Docker mount read-only: their mode is set in the manifest.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// The remedy for a key file that other users may read.
pub(super) fn remedy(path: &Path, owner: u32) -> String {
    if is_mounted_read_only(path) {
        return "it is mounted read-only, where chmod cannot work; set the mode where it comes from: in Kubernetes \
                defaultMode: 0400 at the secret's volume (and fsGroup in the pod's securityContext, unless the process is \
                root), in Docker mode: 0400 and uid at the secret, on a host chmod 600"
            .into();
    }

    let file = path.display();
    let process_uid = rustix::process::geteuid().as_raw();
    let is_root = process_uid == 0;
    if process_uid == owner || is_root {
        return format!("run: chmod 600 {file}");
    }

    // `chmod` alone would lock this process out as well.
    format!("run as root: chown {process_uid} {file} && chmod 600 {file}")
}

pub(super) fn remedy_for_unreadable(path: &Path) -> &'static str {
    if is_mounted_read_only(path) {
        "let the user this process runs as read it: in Kubernetes fsGroup in the pod's securityContext, in Docker uid at the secret"
    } else {
        "let the user this process runs as read it"
    }
}

fn is_mounted_read_only(path: &Path) -> bool {
    // Secrets are links into a directory that is replaced as a whole.
    let Ok(path) = fs::canonicalize(path) else {
        return false;
    };

    // Only Linux has this file, which is enough for containers.
    fs::read_to_string("/proc/self/mountinfo").is_ok_and(|mounts| is_read_only_in(&mounts, &path))
}

/// Whether the mount that contains `path` is read-only, according to the lines of
/// `/proc/self/mountinfo` (proc(5)).
fn is_read_only_in(mounts: &str, path: &Path) -> bool {
    let mut max_depth = 0;
    let mut is_read_only = false;

    for line in mounts.lines() {
        let fields: Vec<_> = line.split(' ').collect();
        let [_, _, _, _, mount_point, mount_options, ..] = fields[..] else {
            continue;
        };
        let superblock_options = fields[fields.len() - 1];

        let mount_point = unescape(mount_point);
        let depth = mount_point.components().count();
        // A later mount hides an earlier one at the same point.
        if path.starts_with(&mount_point) && depth >= max_depth {
            max_depth = depth;
            is_read_only =
                has_read_only_option(mount_options) || has_read_only_option(superblock_options);
        }
    }

    is_read_only
}

fn has_read_only_option(options: &str) -> bool {
    options.split(',').any(|option| option == "ro")
}

/// Decodes the octal escapes of mountinfo, such as `\040` for a space.
fn unescape(text: &str) -> PathBuf {
    const ESCAPES: [(&str, &str); 4] = [
        (r"\040", " "),
        (r"\011", "\t"),
        (r"\012", "\n"),
        (r"\134", "\\"),
    ];

    let mut text = text.to_owned();
    for (code, character) in ESCAPES {
        text = text.replace(code, character);
    }
    text.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_on_the_deepest_and_latest_mount_above_it() {
        let mounts = "\
            21 1 254:0 / / rw,relatime - ext4 /dev/root rw\n\
            30 21 0:42 / /run rw,nosuid shared:5 - tmpfs tmpfs rw\n\
            31 30 0:43 / /run/secrets/key ro,relatime - tmpfs tmpfs rw\n\
            32 21 0:44 / /certs rw - tmpfs tmpfs rw\n\
            33 21 0:45 / /certs ro,relatime master:7 - tmpfs tmpfs rw\n\
            34 21 0:46 / /with\\040blank rw - squashfs /dev/loop0 ro\n\
            nonsense\n";

        for (path, is_read_only) in [
            ("/etc/key.pem", false),
            ("/run/other/key.pem", false),
            ("/run/secrets/key", true),
            ("/run/secrets/keys", false),
            ("/certs/..2026_12_22/tls.key", true),
            ("/with blank/key.pem", true),
        ] {
            let actual = is_read_only_in(mounts, Path::new(path));
            assert_eq!(actual, is_read_only, "{path}");
        }

        assert!(!is_read_only_in("", Path::new("/key.pem")));
    }
}
