//! Bad files in place of a key, and what a failed write leaves behind.

use std::{
    fs,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use phalanx::{
    Cluster, Config, Error,
    certs::{Authority, Identity},
};

use crate::support::{
    nodes::{authority, id},
    process::alone,
};

/// Names the directory where this binary is to write, when it is started for that.
const VARIABLE: &str = "ABUSE_WRITES_DIR";

/// This binary once more, to run one of the tests below in a process of its own.
fn again(test: &str, dir: &Path) -> Command {
    let mut command = alone(&format!("abuse::{test}"));
    command.env(VARIABLE, dir).stderr(Stdio::null());
    command
}

fn read(dir: &Path) -> Result<Identity, Error> {
    Identity::from_pem_files(
        dir.join("ca.pem"),
        dir.join("cert.pem"),
        dir.join("key.pem"),
    )
}

fn names(dir: &Path) -> Vec<String> {
    let name =
        |entry: std::io::Result<fs::DirEntry>| entry.unwrap().file_name().into_string().unwrap();
    let mut names: Vec<_> = fs::read_dir(dir).unwrap().map(name).collect();
    names.sort();
    names
}

#[test]
fn c05_whatever_stands_in_a_keys_place_is_told_with_all_other_faults() {
    let dir = tempfile::tempdir().unwrap();
    authority()
        .issue(&id("a"))
        .unwrap()
        .write_to(dir.path())
        .unwrap();
    let put = |name: &str, bytes: &[u8]| {
        let path = dir.path().join(name);
        fs::write(&path, bytes).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        path
    };
    let block = |label: &str| {
        format!("-----BEGIN {label}-----\nAAAA\n-----END {label}-----\n").into_bytes()
    };
    let pipe = dir.path().join("pipe");
    assert!(
        Command::new("mkfifo")
            .arg(&pipe)
            .status()
            .unwrap()
            .success()
    );
    let cases = [
        (dir.path().join("missing"), "there is no such file"),
        // Not even root can read its beginning.
        ("/proc/self/mem".into(), "Input/output error"),
        (dir.path().into(), "it is a directory"),
        (pipe, "it is not a regular file"),
        (put("empty", b""), "it is empty"),
        (put("der", &[0x30, 0x82, 1, 0]), "it is not PEM"),
        (
            put("encrypted", &block("ENCRYPTED PRIVATE KEY")),
            "it is encrypted",
        ),
        (
            put("public", &block("PUBLIC KEY")),
            "it holds no private key, but a public key",
        ),
    ];
    for (key, says) in cases {
        let mut config = Config::default();
        config.enabled = true;
        config.gossip_fanout = 0;
        config.tls.ca = Some(dir.path().join("ca.pem"));
        config.tls.cert = Some(dir.path().join("cert.pem"));
        config.tls.key = Some(key.clone());
        let Err(Error::Config { faults }) = Cluster::new(config) else {
            panic!("{says}")
        };
        let told: Vec<_> = faults
            .iter()
            .map(|fault| (&fault.key[..], &fault.fault[..]))
            .collect();
        assert_eq!(
            (told.len(), told[0].0, told[1].0),
            (2, "gossip-fanout", "tls.key"),
            "{told:?}"
        );
        assert!(told[1].1.contains(says), "{says}: {told:?}");
        assert!(
            faults[1].value.contains(&key.display().to_string()) && !faults[1].remedy.is_empty()
        );
    }
}

#[test]
fn c15_a_directory_that_cannot_be_written_and_a_full_disk_leave_what_was_there() {
    const SELF: &str =
        "files::c15_a_directory_that_cannot_be_written_and_a_full_disk_leave_what_was_there";
    if let Some(dir) = std::env::var_os(VARIABLE) {
        let dir = PathBuf::from(dir);
        let next = read(&dir.join("next")).unwrap();
        return println!("told {}", next.write_to(dir.join("here")).unwrap_err());
    }
    // Two roots: more than the limit below allows a file to have.
    let mut authority = Authority::generate("test").unwrap();
    authority.begin_rotation().unwrap();
    let dir = tempfile::tempdir().unwrap();
    let [here, next] = ["here", "next"].map(|name| dir.path().join(name));
    let first = authority.issue(&id("a")).unwrap();
    first.write_to(&here).unwrap();
    authority.issue(&id("a")).unwrap().write_to(&next).unwrap();
    let before = names(&here);
    // Files are limited to 512 or 1,024 bytes; longer writes fail as on a full disk.
    let binary = again(SELF, dir.path());
    let mut shell = Command::new("sh");
    shell
        .args(["-c", "trap '' XFSZ; ulimit -f 1; exec \"$0\" \"$@\""])
        .arg(binary.get_program());
    shell
        .args(binary.get_args())
        .env(VARIABLE, dir.path())
        .stderr(Stdio::null());
    let output = shell.output().unwrap();
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(
        output.status.success() && said.contains("told cannot write"),
        "{said}"
    );
    assert!(
        said.contains("check the directory, its owner and the free space"),
        "{said}"
    );
    assert_eq!(names(&here), before, "no half file beside them");
    assert_eq!(read(&here).unwrap().serial(), first.serial());
    // Where not even root may make a file.
    let closed = ["/proc/self", "/sys"]
        .map(Path::new)
        .into_iter()
        .find(|dir| dir.exists())
        .unwrap();
    let error = first.write_to(closed).unwrap_err();
    assert!(
        matches!(
            &error,
            Error::File {
                action: "write",
                ..
            }
        ),
        "{error}"
    );
}

#[test]
fn a16_what_is_there_is_replaced_and_not_written_through() {
    let authority = authority();
    let identity = authority.issue(&id("a")).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let (here, elsewhere) = (dir.path().join("here"), dir.path().join("elsewhere"));
    fs::create_dir(&here).unwrap();
    fs::write(&elsewhere, "precious").unwrap();
    // A link to another's file, an open one, one that nobody may write, and one that another
    // process has open.
    symlink(&elsewhere, here.join("key.pem")).unwrap();
    symlink(dir.path().join("nowhere"), here.join("crl.pem")).unwrap();
    fs::write(here.join("ca.pem"), "old").unwrap();
    fs::set_permissions(here.join("ca.pem"), fs::Permissions::from_mode(0o444)).unwrap();
    fs::write(here.join("cert.pem"), "old").unwrap();
    let open = fs::File::open(here.join("cert.pem")).unwrap();
    let paths = identity.write_to(&here).unwrap();
    assert_eq!(fs::read(&elsewhere).unwrap(), b"precious");
    assert!(!dir.path().join("nowhere").exists());
    assert_eq!(
        std::io::read_to_string(open).unwrap(),
        "old",
        "who reads the old one goes on with it"
    );
    let key = fs::symlink_metadata(&paths.key).unwrap();
    assert!(
        key.is_file() && key.permissions().mode() & 0o777 == 0o600,
        "{key:?}"
    );
    assert_eq!(read(&here).unwrap().serial(), identity.serial());
    assert_eq!(names(&here), ["ca.pem", "cert.pem", "crl.pem", "key.pem"]);
}

#[test]
fn a16_a_directory_where_anybody_may_replace_files_is_refused_by_all_that_write() {
    let authority = authority();
    let identity = authority.issue(&id("a")).unwrap();
    let dir = tempfile::tempdir().unwrap();
    let mode = |mode| fs::set_permissions(dir.path(), fs::Permissions::from_mode(mode)).unwrap();
    mode(0o777);
    let refusals = [
        identity.write_to(dir.path()).map(drop),
        authority.write_to(dir.path()),
        authority.write_crl(dir.path().join("crl.pem")),
    ];
    for refusal in refusals {
        let error = refusal.unwrap_err().to_string();
        assert!(
            error.contains(&format!("run: chmod o-w {}", dir.path().display())),
            "{error}"
        );
    }
    assert_eq!(names(dir.path()), [""; 0]);
    mode(0o1777); // as /tmp: only the owner of a file may replace it
    identity.write_to(dir.path()).unwrap();
    assert_eq!(read(dir.path()).unwrap().serial(), identity.serial());
}
