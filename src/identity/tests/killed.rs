//! Kills a writer at each step, and checks that the old or the new identity or authority remains
//! complete.

use std::{
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use super::*;
use crate::identity::file::killed::{CODE, die_at};

const DIR: &str = "TEST_KILLED_DIR";
const STEP: &str = "TEST_KILLED_AT";

/// Arms the exit in the child process, and returns the directory to write to.
fn doomed() -> Option<PathBuf> {
    let dir = std::env::var_os(DIR)?;
    die_at(std::env::var(STEP).unwrap().parse().unwrap());
    Some(dir.into())
}

/// Reruns a test in a child process that exits at the given step. Returns whether it did.
fn killed(test: &str, dir: &Path, step: u32) -> bool {
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args(["--exact", &format!("identity::tests::killed::slow::{test}")]);
    let status = child
        .env(DIR, dir)
        .env(STEP, step.to_string())
        .stdout(Stdio::null())
        .status()
        .unwrap();
    assert!(status.success() || status.code() == Some(CODE), "{status}");
    !status.success()
}

fn read(dir: &Path) -> Identity {
    let identity = Identity::from_pem_files(
        dir.join("ca.pem"),
        dir.join("cert.pem"),
        dir.join("key.pem"),
    );
    let identity = identity.unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
    identity.with_crl_file(dir.join("crl.pem")).unwrap()
}

mod slow {
    use super::*;

    #[test]
    fn an_identity_is_the_old_or_the_new_one_at_whichever_step_its_writer_dies() {
        const SELF: &str =
            "an_identity_is_the_old_or_the_new_one_at_whichever_step_its_writer_dies";
        if let Some(dir) = doomed() {
            read(&dir.join("next")).write_to(dir.join("here")).unwrap();
            return;
        }
        let old_authority = authority();
        let issue = |authority: &Authority| {
            authority
                .revoke(&authority.issue(&id("gone")).unwrap())
                .unwrap(); // so that there is a list
            authority.issue(&id("a")).unwrap()
        };
        // Renewed by its authority, and replaced by one whose roots are others.
        for next in [issue(&old_authority), issue(&authority())] {
            let (old, mut kept) = (issue(&old_authority), Vec::new());
            for step in 1.. {
                let dir = tempfile::tempdir().unwrap();
                old.write_to(dir.path().join("here")).unwrap();
                next.write_to(dir.path().join("next")).unwrap();
                let was_killed = killed(SELF, dir.path(), step);
                let left = read(&dir.path().join("here"));
                left.check_usable(Policy::default(), clock::wall_now())
                    .unwrap();
                kept.push(left.serial() == old.serial());
                assert!(*kept.last().unwrap() || left.serial() == next.serial());
                // The next writer completes the change.
                next.write_to(dir.path().join("here")).unwrap();
                assert_eq!(
                    (
                        read(&dir.path().join("here")).roots(),
                        left.own.name.clone()
                    ),
                    (next.roots(), next.own.name.clone())
                );
                if !was_killed {
                    break;
                }
            }
            // First the old one, from some step on the new one.
            assert!(
                kept.len() > 10 && kept[0] && !kept[kept.len() - 1],
                "{kept:?}"
            );
            assert!(kept.is_sorted_by_key(|old| !old), "{kept:?}");
        }
    }

    #[test]
    fn an_authority_is_the_old_or_the_new_one_at_whichever_step_its_writer_dies() {
        const SELF: &str =
            "an_authority_is_the_old_or_the_new_one_at_whichever_step_its_writer_dies";
        if let Some(dir) = doomed() {
            let mut authority = Authority::load(&dir).unwrap();
            authority.revoke_node(&id("gone")).unwrap();
            authority.begin_rotation().unwrap();
            authority.write_to(&dir).unwrap();
            return;
        }
        let old = authority();
        old.issue(&id("gone")).unwrap();
        for step in 1.. {
            let dir = tempfile::tempdir().unwrap();
            old.write_to(dir.path()).unwrap();
            let was_killed = killed(SELF, dir.path(), step);
            let loaded = Authority::load(dir.path())
                .unwrap_or_else(|error| panic!("at step {step}: {error}"));
            let roots = pem::certificates(&loaded.ca_pem(), "x").unwrap();
            assert!(roots.len() == 1 || roots.len() == 2);
            loaded
                .issue(&id("n"))
                .unwrap()
                .check_usable(Policy::default(), clock::wall_now())
                .unwrap();
            // The error explains how to remove the stale lock.
            if let Err(error) = loaded.write_to(dir.path()) {
                let lock = dir.path().join(".lock");
                assert!(
                    error
                        .to_string()
                        .contains(&format!("rm {}", lock.display())),
                    "{error}"
                );
                fs::remove_file(lock).unwrap();
                loaded.write_to(dir.path()).unwrap();
            }
            if !was_killed {
                assert!(step > 10 && roots.len() == 2, "after {step} steps");
                break;
            }
        }
    }
}
