//! Kills a writer at each step, and checks that the old or the new identity or authority remains
//! complete.

use std::{
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use super::*;
use crate::identity::file::killed::{EXIT_CODE, exit_at_step};

const DIR_VARIABLE: &str = "TEST_KILLED_DIR";
const STEP_VARIABLE: &str = "TEST_KILLED_AT";

/// Arms the exit in the child process, and returns the directory to write to.
fn arm_exit_if_child() -> Option<PathBuf> {
    let dir = std::env::var_os(DIR_VARIABLE)?;
    let step = std::env::var(STEP_VARIABLE).unwrap().parse().unwrap();
    exit_at_step(step);
    Some(dir.into())
}

/// Reruns a test in a child process that exits at the given step. Returns whether it did.
fn run_killed_at(test: &str, dir: &Path, step: u32) -> bool {
    let test_path = format!("identity::tests::killed::slow::{test}");
    let status = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", &test_path])
        .env(DIR_VARIABLE, dir)
        .env(STEP_VARIABLE, step.to_string())
        .stdout(Stdio::null())
        .status()
        .unwrap();

    assert!(
        status.success() || status.code() == Some(EXIT_CODE),
        "{status}"
    );
    !status.success()
}

fn load_from(dir: &Path) -> Identity {
    let [ca, cert, key] = ["ca.pem", "cert.pem", "key.pem"].map(|name| dir.join(name));
    let identity = Identity::from_pem_files(ca, cert, key)
        .unwrap_or_else(|error| panic!("{}: {error}", dir.display()));
    identity.with_crl_file(dir.join("crl.pem")).unwrap()
}

/// Issues an identity that has a revocation list.
fn issue_with_list(authority: &Authority) -> Identity {
    let revoked = authority.issue(&id("gone")).unwrap();
    authority.revoke(&revoked).unwrap();
    authority.issue(&id("a")).unwrap()
}

mod slow {
    use super::*;

    #[test]
    fn an_identity_is_the_old_or_the_new_one_at_whichever_step_its_writer_dies() {
        const SELF: &str =
            "an_identity_is_the_old_or_the_new_one_at_whichever_step_its_writer_dies";
        if let Some(dir) = arm_exit_if_child() {
            let next = load_from(&dir.join("next"));
            next.write_to(dir.join("here")).unwrap();
            return;
        }

        let old_authority = authority();
        let renewed = issue_with_list(&old_authority);
        let under_other_roots = issue_with_list(&authority());

        for next in [renewed, under_other_roots] {
            let old = issue_with_list(&old_authority);
            let mut is_old_by_step = Vec::new();
            for step in 1.. {
                let dir = tempfile::tempdir().unwrap();
                let target = dir.path().join("here");
                old.write_to(&target).unwrap();
                next.write_to(dir.path().join("next")).unwrap();

                let was_killed = run_killed_at(SELF, dir.path(), step);

                let loaded = load_from(&target);
                assert_usable(&loaded);
                let is_old = loaded.serial() == old.serial();
                assert!(is_old || loaded.serial() == next.serial());
                assert_eq!(loaded.certificate.name, next.certificate.name);
                is_old_by_step.push(is_old);

                // The next writer completes the change.
                next.write_to(&target).unwrap();
                assert_eq!(load_from(&target).roots(), next.roots());

                if !was_killed {
                    break;
                }
            }

            // The old identity remains up to some step, and the new one from then on.
            let switches_once = is_old_by_step.is_sorted_by_key(|is_old| !is_old);
            assert!(is_old_by_step.len() > 10, "{is_old_by_step:?}");
            assert_eq!(is_old_by_step.first(), Some(&true), "{is_old_by_step:?}");
            assert_eq!(is_old_by_step.last(), Some(&false), "{is_old_by_step:?}");
            assert!(switches_once, "{is_old_by_step:?}");
        }
    }

    #[test]
    fn an_authority_is_the_old_or_the_new_one_at_whichever_step_its_writer_dies() {
        const SELF: &str =
            "an_authority_is_the_old_or_the_new_one_at_whichever_step_its_writer_dies";
        if let Some(dir) = arm_exit_if_child() {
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
            let was_killed = run_killed_at(SELF, dir.path(), step);

            let loaded = Authority::load(dir.path())
                .unwrap_or_else(|error| panic!("at step {step}: {error}"));
            let roots = pem::certificates(&loaded.ca_pem(), "x").unwrap();
            assert!(roots.len() == 1 || roots.len() == 2);
            assert_usable(&loaded.issue(&id("n")).unwrap());

            // The error explains how to remove the stale lock.
            if let Err(error) = loaded.write_to(dir.path()) {
                let lock = dir.path().join(".lock");
                let remedy = format!("rm {}", lock.display());
                assert!(error.to_string().contains(&remedy), "{error}");

                fs::remove_file(lock).unwrap();
                loaded.write_to(dir.path()).unwrap();
            }

            if !was_killed {
                assert!(step > 10, "after {step} steps");
                assert!(roots.len() == 2, "after {step} steps");
                break;
            }
        }
    }
}
